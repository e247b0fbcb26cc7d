"""Decides whether a cluster kept its promises, from what its clients sent and what they were shown and told.

The judge shares no rule with the store: it knows no version vectors and no joins. It knows which value each write
carried, which values the writer had seen, and which values can be read after all faults are over.
"""

from __future__ import annotations

from dataclasses import dataclass, field

BLIND, SIBLING, CONTEXT = "blind", "sibling", "context"
DONE, REFUSED, UNKNOWN = "done", "refused", "unknown"


@dataclass(eq=False)
class Try:
    """One request of a write. The outcome stays unknown when no answer came, or one that leaves it open."""

    node: str
    sent: float
    # A node that does not own the key forwards the write, to a second owner when the first one is silent.
    is_forwarded: bool = False
    outcome: str = UNKNOWN
    # The answer, as text for people.
    told: str = "no answer"
    # When the node that was asked had answered or died. No version is created later, except by a forwarded write.
    ended: float = float("inf")
    # Owners that had stored the write when it was acknowledged.
    owners: int = 0
    # Dots of the versions that this write replaced. None where the answer cannot name all of them.
    superseded: list | None = None


@dataclass(eq=False)
class Write:
    """One operation of a client: a put of a value that no other write carries, or a delete."""

    number: int
    key: bytes
    is_delete: bool
    basis: str
    # Writes that the client replaces: it had been shown their values, or had written them.
    seen: tuple = ()
    # Where the context came from, as text for people.
    source: str = ""
    tries: list = field(default_factory=list)
    # The first acknowledged write that replaced this one: (time of its answer, its owners, the write).
    replaced: tuple | None = None

    def value(self):
        return b"%d:%s" % (self.number, b"x" * (self.number % 100))

    def is_acknowledged(self):
        return any(one.outcome is DONE for one in self.tries)

    def possible_tries(self):
        return [one for one in self.tries if one.outcome is not REFUSED]

    def may_have_copies(self):
        """Whether the cluster may have created more than one version for the write."""
        possible = self.possible_tries()
        may_be_rewritten = self.basis is BLIND and not self.is_delete and any(t.superseded is None for t in possible)
        return len(possible) > 1 or any(one.is_forwarded for one in possible) or may_be_rewritten

    def known_superseded(self):
        """Dots of all that a blind write replaced; None where the answer cannot name all of it."""
        return None if self.may_have_copies() else next((one.superseded for one in self.possible_tries()), None)


@dataclass(frozen=True)
class Read:
    """A read, how many owners it heard, and the writes whose values it showed."""

    node: str
    sent: float
    owners: int
    shown: tuple


@dataclass(frozen=True)
class Violation:
    """A broken promise: which one, about which key, and the writes that show it."""

    what: str
    key: bytes = b""
    writes: tuple = ()
    detail: str = ""


class KeyHistory:
    """All writes and reads of one key, and the dots that answers gave to versions."""

    def __init__(self, key):
        self.key, self.writes, self.reads, self.by_dot = key, [], [], {}

    def acknowledge(self, write, one):
        """Notes that one try of a write was answered with success."""
        for seen in write.seen:
            if seen.replaced is None:
                seen.replaced = one.ended, one.owners, write

    def judge_read(self, read, copies):
        """Judges a read of this key, which has so many owners."""
        detail = f"the read of {read.sent:.3f} s on {read.node} heard {read.owners} owners"
        if len(set(read.shown)) < len(read.shown):
            yield Violation("a read shows two versions of one write", self.key, tuple(dict.fromkeys(read.shown)), detail)
        for write in read.shown:
            # Another copy of a replaced write may be shown until the owners have exchanged what they hold.
            if write.replaced is None or write.may_have_copies():
                continue
            answered, replaced_on, by = write.replaced
            if answered < read.sent and replaced_on + read.owners > copies:
                yield Violation("a read shows a value that was replaced before", self.key, (write, by), detail)

    def judge_rest(self, present):
        """Judges the key after all faults. `present` are the writes whose values can be read then."""
        yield from self._judge_refused()
        yield from self._judge_lost(present)
        for write in self.writes:
            if write.is_acknowledged():
                yield from self._judge_returned(write, present)

    def _judge_refused(self):
        """No read shows a write of which every answer said that nothing was written."""
        for write in dict.fromkeys(write for read in self.reads for write in read.shown):
            if not write.possible_tries():
                yield Violation("a read shows a write that was refused", self.key, (write,))

    def _judge_lost(self, present):
        """Every acknowledged value is present, or a chain of writes leads from it to a present one or to a delete. Each
        write of the chain replaced the one before."""
        accounted, horizon, started = set(), 0.0, 0
        by_start = sorted((write for write in self.writes if write.tries), key=lambda write: write.tries[0].sent)
        open_ends = [write for write in self.writes if write in present or (write.is_delete and write.possible_tries())]
        while open_ends:
            write = open_ends.pop()
            if write in accounted:
                continue
            accounted.add(write)
            open_ends.extend(write.seen)
            if write.basis is BLIND:
                superseded = write.known_superseded()
                if superseded is not None and all(dot in self.by_dot for dot in superseded):
                    open_ends.extend(self.by_dot[dot] for dot in superseded)
                else:
                    # It may have replaced every write that began before it ended.
                    horizon = max([horizon, *map(last_moment, write.possible_tries())])
            while started < len(by_start) and by_start[started].tries[0].sent < horizon:
                open_ends.append(by_start[started])
                started += 1
        for write in self.writes:
            if not write.is_delete and write.is_acknowledged() and write not in accounted:
                successors = [other for other in self.writes if write in other.seen]
                yield Violation("an acknowledged write is lost", self.key, (write, *successors))

    def _judge_returned(self, write, present):
        """What an acknowledged write replaced is gone, whichever try of it wrote it."""
        for seen in write.seen:
            # Two copies of a blind write may have replaced different versions. Such a write may return.
            if seen in present and not (seen.basis is BLIND and seen.may_have_copies()):
                what = "deleted" if write.is_delete else "replaced"
                yield Violation(f"a value that was {what} is back", self.key, (seen, write))
        for dot in (write.basis is BLIND and write.known_superseded()) or ():
            seen = self.by_dot.get(dot)
            if seen in present and not seen.may_have_copies():
                yield Violation("a value that an answer calls superseded is there", self.key, (seen, write))


def last_moment(one):
    """The last moment at which a try may have created a version. A forwarded write may wait behind a cut link."""
    return float("inf") if one.is_forwarded else one.ended
