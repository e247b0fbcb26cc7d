"""The change feed: polls for the names of changed keys, gets their entries, and returns both in pages."""

import math
import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from time import monotonic

from . import _commands
from ._arguments import MAX_KEY_BYTES, to_bytes, wrong_type
from ._core import Core
from ._protocol import ChangedKeys
from ._types import Data, Entry
from .errors import Error

# The time between the requests of a consumer that has caught up.
POLL_INTERVAL = 0.05
# Responses are merged until they have this many keys, so that the replicas' reports of one write cost one get.
MERGED_KEYS = 8192
# The size of values is unknown at first, so pages start small, and grow until their values have about `PAGE_BYTES`.
FIRST_PAGE_KEYS, MAX_PAGE_KEYS = 16, 1024
PAGE_BYTES = 4 * 1024 * 1024
MAX_CURSOR_BYTES = 60_000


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
        self._keys: dict[bytes, None] = {}
        self._quorum = 0
        self._latest = ChangedKeys([], self._cursor, has_more=True, unresponsive=0, quorum=0)
        self._is_merging = True
        self._page_keys = FIRST_PAGE_KEYS
        self._poll_at = -math.inf
        self._has_ended = False
        self._in_use = threading.Lock()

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
        while self._is_merging:
            await self._request_keys(core)
        keys = list(self._keys)
        changes: list[tuple[bytes, Entry | None]]
        if self._values and keys:
            keys = keys[: self._page_keys]
            changes = list(zip(keys, await self._get(core, keys), strict=True))
        else:
            changes = [(key, None) for key in keys]
        for key in keys:
            del self._keys[key]
        if self._keys:
            return ChangePage(changes, self._cursor, complete=False)

        has_caught_up = not self._latest.has_more
        self._cursor = self._latest.cursor
        self._quorum = 0
        self._is_merging = True
        self._has_ended = has_caught_up and not self._follow
        return ChangePage(
            changes, self._cursor, complete=is_current and has_caught_up and not self._latest.unresponsive
        )

    async def _request_keys(self, core: Core) -> None:
        if (delay := self._poll_at - monotonic()) > 0:
            await core.backend.sleep(delay)
        sent_at = monotonic()
        response = await core.execute(_commands.changed_keys(self._prefix, self._latest.cursor))
        self._keys.update(dict.fromkeys(response.keys))
        self._quorum = max(self._quorum, response.quorum)
        # The first cursor gets a page of its own. A consumer that applied keys before it had one would start again
        # without a cursor after a crash, and never learn which of those keys have been deleted.
        self._is_merging = response.has_more and len(self._keys) < MERGED_KEYS and self._latest.cursor != ""
        self._latest = response
        if not response.has_more:
            self._poll_at = sent_at + POLL_INTERVAL

    async def _get(self, core: Core, keys: list[bytes]) -> list[Entry]:
        """Gets keys in a pipeline, and adapts the size of the next page to their values."""
        requests = [_commands.get_changed(key, self._quorum) for key in keys]
        entries: list[Entry] = await core.execute_all(requests, raise_on_error=True)
        size = sum(len(sibling.value) + len(sibling.field or b"") for entry in entries for sibling in entry.siblings)
        fitting = max(len(keys) * PAGE_BYTES // max(size, 1), 1)
        self._page_keys = min(max(self._page_keys, 2 * len(keys)), fitting, MAX_PAGE_KEYS)
        return entries
