"""Checks a client-side history against the guarantees of the cluster.

The checker shares no logic with the store, and knows nothing about version vectors or merging. It knows only which
value each write carried, which values its client had seen, and which values can be read after all faults are healed.
"""

from dataclasses import dataclass, field

BLIND, SIBLING, CONTEXT = "blind", "sibling", "context"
DONE, REJECTED, UNKNOWN = "done", "rejected", "unknown"


@dataclass(eq=False)
class Attempt:
    """One request of a write. Its outcome is unknown if there was no response, or an indeterminate error."""

    node: str
    sent: float
    # A node that is not a replica forwards the write, and forwards it again if the first replica does not respond.
    is_forwarded: bool = False
    outcome: str = UNKNOWN
    # The response, for humans.
    description: str = "no response"
    # When the contacted node responded or died. Only a forwarded write can create a version after that.
    ended: float = float("inf")
    # The number of replicas that had stored the write when it was acknowledged.
    replicas: int = 0
    # The dots of the versions that this write superseded, or None if the response does not list all of them.
    superseded: list | None = None


@dataclass(eq=False)
class Write:
    """One client operation: a put of a unique value, or a delete."""

    number: int
    key: bytes
    is_delete: bool
    mode: str
    # The writes that this one supersedes, because its client had read or written them.
    seen: tuple = ()
    # Where the context came from, for humans.
    source: str = ""
    attempts: list = field(default_factory=list)
    # The first acknowledged write that superseded this one: (time of its response, its replica count, the write).
    replaced: tuple | None = None

    def value(self):
        return b"%d:%s" % (self.number, b"x" * (self.number % 100))

    def is_acknowledged(self):
        return any(attempt.outcome is DONE for attempt in self.attempts)

    def possible_attempts(self):
        return [attempt for attempt in self.attempts if attempt.outcome is not REJECTED]

    def may_be_duplicated(self):
        """Whether the cluster may have created more than one version for this write."""
        possible = self.possible_attempts()
        is_incomplete = any(attempt.outcome is DONE and attempt.superseded is None for attempt in possible)
        return len(possible) > 1 or any(attempt.is_forwarded for attempt in possible) or is_incomplete

    def known_superseded(self):
        """Returns the dots that a blind write superseded, or None if they are not all known."""
        if self.may_be_duplicated():
            return None
        return next((attempt.superseded for attempt in self.possible_attempts()), None)


@dataclass(frozen=True)
class Read:
    """A read, the number of replicas that responded to it, and the writes whose values it returned."""

    node: str
    sent: float
    replicas: int
    observed: tuple


@dataclass(frozen=True)
class Violation:
    """A violated guarantee, with the key and the writes that demonstrate it."""

    kind: str
    key: bytes = b""
    writes: tuple = ()
    detail: str = ""


class KeyHistory:
    """All writes and reads of one key, and the writes by the dots of their versions."""

    def __init__(self, key):
        self.key = key
        self.writes = []
        self.reads = []
        self.by_dot = {}

    def acknowledge(self, write, attempt):
        """Records that an attempt of a write has succeeded."""
        for seen in write.seen:
            if seen.replaced is None:
                seen.replaced = attempt.ended, attempt.replicas, write

    def check_read(self, read, replication_factor):
        """Yields the violations in one read of this key."""
        detail = f"{read.replicas} replicas responded to the read of {read.sent:.3f} s on {read.node}"
        if len(set(read.observed)) < len(read.observed):
            yield Violation("duplicate versions of one write", self.key, tuple(dict.fromkeys(read.observed)), detail)
        for write in read.observed:
            # A duplicate of a superseded write may be visible until the replicas have converged.
            if write.replaced is None or write.may_be_duplicated():
                continue
            acknowledged_at, write_replicas, by = write.replaced
            # The two quorums intersect if R + W > N.
            if acknowledged_at < read.sent and write_replicas + read.replicas > replication_factor:
                yield Violation("stale read", self.key, (write, by), detail)

    def check_final_state(self, present):
        """Yields the violations in the final state. `present` are the writes whose values can be read in it."""
        yield from self._check_rejected()
        yield from self._check_lost(present)
        for write in self.writes:
            if write.is_acknowledged():
                yield from self._check_resurrected(write, present)

    def _check_rejected(self):
        """No read may return a write whose attempts have all definitely failed."""
        for write in dict.fromkeys(write for read in self.reads for write in read.observed):
            if not write.possible_attempts():
                yield Violation("read of a rejected write", self.key, (write,))

    def _check_lost(self, present):
        """Every acknowledged value must be present, or start a chain of superseding writes that ends in a present value
        or in a delete."""
        accounted = set()
        horizon = 0.0
        started = 0
        by_start = sorted((write for write in self.writes if write.attempts), key=lambda write: write.attempts[0].sent)
        stack = [write for write in self.writes if write in present or (write.is_delete and write.possible_attempts())]
        while stack:
            write = stack.pop()
            if write in accounted:
                continue
            accounted.add(write)
            stack.extend(write.seen)
            if write.mode is BLIND:
                superseded = write.known_superseded()
                if superseded is not None and all(dot in self.by_dot for dot in superseded):
                    stack.extend(self.by_dot[dot] for dot in superseded)
                else:
                    # It may have superseded every write that started before it finished.
                    horizon = max([horizon, *map(latest_effect, write.possible_attempts())])
            while started < len(by_start) and by_start[started].attempts[0].sent < horizon:
                stack.append(by_start[started])
                started += 1
        for write in self.writes:
            if not write.is_delete and write.is_acknowledged() and write not in accounted:
                successors = [other for other in self.writes if write in other.seen]
                yield Violation("lost write", self.key, (write, *successors))

    def _check_resurrected(self, write, present):
        """Values that an acknowledged write has superseded must be gone, whichever of its attempts took effect."""
        for seen in write.seen:
            # Two duplicates of a blind write may have superseded different versions, so such a write may reappear.
            if seen in present and not (seen.mode is BLIND and seen.may_be_duplicated()):
                verb = "deleted" if write.is_delete else "overwritten"
                yield Violation(f"{verb} value resurrected", self.key, (seen, write))
        for dot in (write.mode is BLIND and write.known_superseded()) or ():
            seen = self.by_dot.get(dot)
            if seen in present and not seen.may_be_duplicated():
                yield Violation("value reported as superseded is present", self.key, (seen, write))


def latest_effect(attempt):
    """Returns the latest time at which an attempt may have created a version. A partition can delay a forwarded one."""
    return float("inf") if attempt.is_forwarded else attempt.ended
