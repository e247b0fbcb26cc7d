"""Listings and ranges, which read one page after another."""

from collections import deque
from time import monotonic

from . import _commands
from . import _protocol as wire
from ._arguments import MAX_KEY_BYTES, to_bytes, to_int, wrong_type
from ._commands import Quorum
from ._core import Core
from ._hashing import hash_tag, partition_of
from ._protocol import Page, Request
from ._types import Data, Duration, Entry
from .errors import ArgumentError

# A listing pipelines the requests for this many partitions, because even an empty one costs a round trip.
PARTITIONS_IN_FLIGHT = 64
# That number doubles while the pages have at most this many keys on average, and take at most this part of the timeout.
SMALL_PAGE_KEYS, FAST_PAGES_SHARE = 32, 0.05
MAX_PARTITIONS_IN_FLIGHT = 512
# A page leaves out large values. This many of them are fetched, and held in memory, at once.
GETS_IN_FLIGHT = 16

_UNLIMITED = 2**64


class Listing:
    """A cursor over the keys with a prefix, ordered by partition and then by key. Use only one of its two methods."""

    def __init__(
        self,
        prefix: Data,
        start: Data,
        end: Data,
        reverse: bool,
        limit: int | None,
        page_size: int,
        quorum: Quorum | None,
        timeout: Duration | None,
    ) -> None:
        self._prefix = to_bytes("prefix", prefix, MAX_KEY_BYTES)
        self._bounds = _bounds(self._prefix, start, end, reverse)
        self._remaining = _UNLIMITED if limit is None else to_int("limit", limit, 0, _UNLIMITED)
        self._page_size = to_int("page_size", page_size, 1, 1000)
        self._quorum: Quorum | None = quorum
        self._timeout = timeout
        self._with_values = False
        self._partitions: range | None = None
        self._in_flight = PARTITIONS_IN_FLIGHT
        self._pages: deque[tuple[int, Page]] = deque()
        # The partition and position at which the page that was taken last continues.
        self._next: tuple[int, bytes] | None = None
        # The rest of that page, with the entries that it has brought along.
        self._listed: deque[tuple[bytes, Entry | None]] = deque()

    async def next_keys(self, core: Core) -> list[bytes] | None:
        """Returns the next keys, of which there may be none, or None at the end of the listing."""
        page = await self._next_page(core)
        if page is None:
            return None
        keys = page.keys[: self._remaining]
        self._remaining -= len(keys)
        return keys

    async def next_entries(self, core: Core) -> list[tuple[bytes, Entry]] | None:
        """Works like `next_keys`, but also returns the entry of each key."""
        self._with_values = True
        if not (self._listed and self._remaining):
            page = await self._next_page(core)
            if page is None:
                return None
            reads = dict(page.reads)
            self._listed.extend((key, reads.get(key)) for key in page.keys)
        entries: dict[bytes, Entry | None] = {}
        gets: list[Request[Entry]] = []
        while self._listed and len(entries) < self._remaining and len(gets) < GETS_IN_FLIGHT:
            key, entry = self._listed.popleft()
            entries[key] = entry
            if entry is None:
                quorum = None if key.startswith(b"=") else self._quorum
                gets.append(_commands.get(key, quorum=quorum, timeout=self._timeout))
        entries.update(zip([get.key for get in gets], await core.execute_all(gets, raise_on_error=True), strict=True))
        # A key may have been deleted since it was listed.
        found = [(key, entry) for key, entry in entries.items() if entry]
        self._remaining -= len(found)
        return found

    async def _next_page(self, core: Core) -> Page | None:
        if not self._remaining:
            return None
        if self._partitions is None:
            self._partitions = range(await core.count_partitions(self._request(0, b"").timeout))
            if hash_tag(self._prefix):
                partition = partition_of(self._prefix, len(self._partitions))
                self._next, self._partitions = (partition, b""), range(0)
        if self._next:
            self._pages.appendleft((self._next[0], await core.execute(self._request(*self._next))))
        elif not self._pages:
            chunk = self._partitions[: self._in_flight]
            if not chunk:
                return None
            self._pages.extend(zip(chunk, await self._first_pages(core, chunk), strict=True))
            self._partitions = self._partitions[len(chunk) :]
        partition, page = self._pages.popleft()
        self._next = (partition, page.next) if page.next else None
        return page

    async def _first_pages(self, core: Core, chunk: range) -> list[Page]:
        """Reads the first page of each partition, and decides how many partitions to read next."""
        requests, started_at = [self._request(partition, b"") for partition in chunk], monotonic()
        self._in_flight = PARTITIONS_IN_FLIGHT
        pages: list[Page] = await core.execute_all(requests, raise_on_error=True)
        # A node reads only a few pages at once, and the timeout of the others runs meanwhile.
        is_fast = monotonic() - started_at <= FAST_PAGES_SHARE * (requests[0].timeout or core.timeout)
        if is_fast and sum(len(page.keys) for page in pages) <= SMALL_PAGE_KEYS * len(pages):
            self._in_flight = min(2 * len(chunk), MAX_PARTITIONS_IN_FLIGHT)
        return pages

    def _request(self, partition: int, after: bytes) -> Request[Page]:
        limit = min(self._page_size, self._remaining)
        request = _commands.page(partition, self._prefix, after, limit, self._quorum, self._timeout)
        if self._bounds:
            request.kind, request.head = wire.RANGE, request.head + self._bounds
        if self._with_values:
            request.flags |= wire.VALUES
        return request


def _bounds(prefix: bytes, start: object, end: object, reverse: object) -> bytes:
    """Encodes what a range has beyond a listing, which is nothing without a start, an end and `reverse`."""
    start, end = to_bytes("start", start, MAX_KEY_BYTES), to_bytes("end", end, MAX_KEY_BYTES)
    if not isinstance(reverse, bool):
        raise wrong_type("reverse", "True or False", reverse)
    if not (start or end or reverse):
        return b""
    if not hash_tag(prefix):
        raise ArgumentError(
            'start, end and reverse need a prefix with a complete hash tag, such as "order:{ann}/", '
            "because only keys with the same text in braces are stored in order"
        )
    return wire.bytes16(start) + wire.bytes16(end) + bytes([reverse])
