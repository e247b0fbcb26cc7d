"""The change feed: polls for the names of changed keys, gets their entries, and returns both in pages."""

import math
import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from itertools import islice
from time import monotonic

from . import _commands
from ._arguments import MAX_KEY_BYTES, to_bytes, wrong_type
from ._core import Core
from ._protocol import RETRY, STRICT, ChangedKeys
from ._types import Data, Entry
from .errors import Error, Unavailable

# The time between the requests of a consumer that has caught up.
POLL_INTERVAL = 0.05
# Responses are merged until they have this many keys, so that the replicas' reports of one write cost one get.
MERGED_KEYS = 8192
# The size of values is unknown at first, so a page is read in growing batches until they have about `PAGE_BYTES`.
FIRST_SAMPLE_KEYS, MAX_PAGE_KEYS = 8, 1024
PAGE_BYTES = 4 * 1024 * 1024
MAX_CURSOR_BYTES = 60_000
# How long `follow=False` waits for nodes without any progress, in seconds.
MAX_WAIT = 60.0
# Progress dips when a shard misses a poll. If it stays lower for this many seconds, the work has started again.
RESTART_DELAY = 10.0
# The stages of catching up, as the flags of the next request.
FOLLOWING, STARTING, CATCHING_UP = 0, STRICT, STRICT | RETRY


@dataclass(frozen=True, slots=True)
class ChangePage:
    """Some keys that have changed, possibly none. Iterating yields `(key, entry)` pairs in no particular order.

    The entry is what a get returns, so it is falsy if the key has been deleted. With `values=False`, it is None.
    """

    _changes: list[tuple[bytes, Entry | None]] = field(repr=False)
    cursor: str
    """Where to continue after a restart. Save it once you have applied the page."""
    complete: bool
    """This page and the earlier ones reflect every full write that was acknowledged before you asked for the page.

    It is false while a node does not respond, and while the feed works through a backlog, including its last page.
    """
    caught_up: bool = False
    """This page and the earlier ones reflect every write that was acknowledged before the last call of `catch_up`."""
    waiting_for: tuple[str, ...] = ()
    """The nodes that `caught_up` is waiting for."""

    def __iter__(self) -> Iterator[tuple[bytes, Entry | None]]:
        return iter(self._changes)

    def __len__(self) -> int:
        return len(self._changes)


class BaseChanges:
    """What `Changes` and `AsyncChanges` have in common.

    The state changes only after a request has succeeded, so an error or a cancellation leaves no gap.
    """

    def __init__(
        self, get_core: Callable[[], Core], prefix: Data, cursor: str | None, values: bool, follow: bool
    ) -> None:
        if cursor is not None and not isinstance(cursor, str):
            raise wrong_type("cursor", 'the cursor of a page, "now" or None', cursor)
        to_bytes("cursor", cursor or "", MAX_CURSOR_BYTES)
        self._get_core = get_core
        self._prefix = to_bytes("prefix", prefix, MAX_KEY_BYTES)
        self._values = values
        self._follow = follow
        # The application has received all keys before this cursor.
        self._cursor = cursor or ""
        # The keys between `_cursor` and `_latest.cursor` that it has not received, and the quorum for their gets.
        self._keys: set[bytes] = set()
        self._quorum = 0
        self._latest = ChangedKeys([], self._cursor, has_more=True, unresponsive=0, quorum=0)
        self._is_merging = True
        self._sampled_keys = self._sampled_bytes = 0
        self._stage = FOLLOWING if follow else STARTING
        self._calls = 0
        self._progress, self._give_up_at = -1, math.inf
        self._progress_seen_at = -math.inf
        self._poll_at = -math.inf
        self._has_ended = False
        self._in_use = threading.Lock()

    def catch_up(self) -> None:
        """Asks for a page that has `caught_up` with every write that has been acknowledged with the default W or more.

        That needs all but W - 1 of each partition's replicas and fallbacks. Until they respond, the pages name them in
        `waiting_for`. With `follow=False`, the iterator raises `Unavailable` after a minute without progress.
        """
        self._calls += 1
        self._stage = STARTING

    async def _next_page(self) -> ChangePage | None:
        """Returns the next page, or None at the end."""
        if not self._in_use.acquire(blocking=False):
            raise Error("another thread or task is waiting for the next page: call changes() once for each consumer")
        try:
            return None if self._has_ended else await self._read_page(self._get_core())
        finally:
            self._in_use.release()

    async def _read_page(self, core: Core) -> ChangePage:
        # A response from an earlier call says nothing about the writes since then.
        is_current = self._is_merging
        if self._is_merging:
            self._check_progress()
        while self._is_merging:
            await self._request_keys(core)
        changes: list[tuple[bytes, Entry | None]]
        changes = list(await self._get(core)) if self._values else [(key, None) for key in self._keys]
        changes.sort(key=lambda change: change[0])
        status = self._latest.catch_up
        waiting_for = tuple(status.waiting_for if status else ())
        if len(changes) < len(self._keys):
            self._keys.difference_update(key for key, _ in changes)
            return ChangePage(changes, self._cursor, complete=False, waiting_for=waiting_for)

        is_at_end = not self._latest.has_more
        has_answer = is_at_end and self._stage != STARTING
        caught_up = has_answer and status is not None and status.is_done
        self._keys = set()
        self._cursor = self._latest.cursor
        self._quorum = self._sampled_keys = self._sampled_bytes = 0
        self._is_merging = True
        # A cluster that has not been upgraded to 0.5 reports no status.
        self._has_ended = not self._follow and (caught_up or (has_answer and status is None))
        if caught_up:
            self._stage = FOLLOWING
        complete = is_current and is_at_end and not self._latest.unresponsive
        return ChangePage(changes, self._cursor, complete, caught_up, waiting_for)

    def _check_progress(self) -> None:
        """Raises if an iterator that is meant to end has been waiting for too long."""
        status = self._latest.catch_up
        if self._follow or status is None or not status.waiting_for:
            self._progress = -1
            return
        now, has_advanced = monotonic(), status.progress > self._progress
        if status.progress >= self._progress or now >= self._progress_seen_at + RESTART_DELAY:
            self._progress, self._progress_seen_at = status.progress, now
        if has_advanced:
            self._give_up_at = now + MAX_WAIT
        elif now >= self._give_up_at:
            self._progress = -1
            nodes = ", ".join(status.waiting_for)
            raise Unavailable(f"acknowledged writes could be missing without {nodes}: bring them back, and try again")

    async def _request_keys(self, core: Core) -> None:
        if (delay := self._poll_at - monotonic()) > 0:
            await core.backend.sleep(delay)
        sent_at = monotonic()
        calls, stage = self._calls, self._stage
        response = await core.execute(_commands.changed_keys(self._prefix, self._latest.cursor, stage))
        # Another thread or task may have called `catch_up` since the request was sent.
        if stage == STARTING and calls == self._calls:
            self._stage = CATCHING_UP
        self._keys.update(response.keys)
        self._quorum = max(self._quorum, response.quorum)
        # The first cursor gets a page of its own. A consumer that applied keys before it had one would start again
        # without a cursor after a crash, and never learn which of those keys have been deleted.
        self._is_merging = response.has_more and len(self._keys) < MERGED_KEYS and self._latest.cursor != ""
        self._latest = response
        if not response.has_more:
            self._poll_at = sent_at + POLL_INTERVAL

    async def _get(self, core: Core) -> list[tuple[bytes, Entry]]:
        """Gets the keys of one page, in pipelines that at most double the number of keys read so far.

        The order of a set is random, so those are a fair sample of the sizes of the values.
        """
        changes: list[tuple[bytes, Entry]] = []
        unread = list(islice(self._keys, MAX_PAGE_KEYS))
        end = self._sampled_bytes + PAGE_BYTES
        while unread and self._sampled_bytes < end:
            fitting = max(self._sampled_keys * PAGE_BYTES // max(self._sampled_bytes, 1), 1)
            count = min(self._sampled_keys, fitting) or FIRST_SAMPLE_KEYS
            keys, unread = unread[:count], unread[count:]
            requests = [_commands.get_changed(key, self._quorum) for key in keys]
            entries: list[Entry] = await core.execute_all(requests, raise_on_error=True)
            self._sampled_keys += len(keys)
            self._sampled_bytes += sum(len(it.value) + len(it.field or b"") for e in entries for it in e.siblings)
            changes += zip(keys, entries, strict=True)
        return changes
