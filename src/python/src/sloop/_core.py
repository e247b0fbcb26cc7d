"""What both clients do with a request: retries, operation IDs, pipelines, listings and read-modify-write."""

import copy
import math
import os
import random
from collections import defaultdict, deque
from collections.abc import Awaitable, Callable
from datetime import datetime
from time import monotonic
from typing import Any

from . import _commands
from . import _protocol as wire
from ._arguments import MAX_KEY_BYTES, check_callable, to_bytes, to_int, wrong_type
from ._backend import Backend, Connection
from ._commands import MAX_VALUE_BYTES, Quorum
from ._config import Config
from ._hashing import hash_tag, partition_of
from ._pool import Pool, target_of
from ._protocol import Page, Request
from ._routing import Target
from ._runs import Runs
from ._session import PING_TIMEOUT, Exchange
from ._types import Change, Data, Duration, Entry, InspectedEntry, Mergeable, WriteResult, check_no_fields
from ._writers import Writers, disambiguate
from .errors import Error, ServerError, SiblingsError

# Bounds of the exponential backoff between attempts.
MIN_BACKOFF, MAX_BACKOFF = 0.01, 0.5
# After this error code the backoff grows faster and without a limit, so that retries add little to an overload.
OVERLOADED = 100
OVERLOAD_BACKOFF_FACTOR = 4
# The maximum for a linearizable key, whose next proposer is ready within a few round trips.
MAX_LINEARIZABLE_BACKOFF = 0.04
# A retry on a linearizable key is always safe, so it may start sooner. A waiter would lose its place in the queue.
LINEARIZABLE_PING_TIMEOUT = 0.1
# A write must reach the change feed within a second, of which a node may spend 200 ms waiting for an unresponsive node.
FEED_PING_TIMEOUT = 0.1
# A patch cannot be sent to a second node, so it stays with one that is merely slow.
PATCH_PING_TIMEOUT = 2.0
# How many lookups may fail after the search for a majority, before the outcome of a patch is reported as unknown.
MAX_LOOKUPS = 3
# A strict attempt gets at least this long, plus its round trips, so that a write is not failed for being merely slow.
MIN_STRICT_TIMEOUT = 0.5
# The bytes per second at which a strict attempt is expected to copy its values to the other replicas.
COPY_BANDWIDTH = 1_000_000
# The replication factor that is assumed if the ring is not known.
USUAL_REPLICAS = 3
# After these errors, another coordinator may succeed.
NODE_FAILURES = frozenset({wire.SHUTTING_DOWN, wire.NO_MAJORITY, wire.QUORUM_NOT_MET})
# A search for a majority also passes over a node that cannot write.
UNFIT_CODES = frozenset({wire.DISK_FULL, wire.WAL_FAILED})
# A listing pipelines the requests for this many partitions, because even an empty one costs a round trip.
PARTITIONS_IN_FLIGHT = 64
# That number doubles while the pages have at most this many keys on average, and take at most this part of the timeout.
SMALL_PAGE_KEYS, FAST_PAGES_SHARE = 32, 0.05
MAX_PARTITIONS_IN_FLIGHT = 512
# A linearizable key records these rejections of a retry, so no earlier attempt has applied or ever will.
FINAL_CODES = frozenset({wire.ALREADY_EXPIRED, wire.PRECONDITION_FAILED, wire.EDIT_REJECTED})


class _Call:
    """A request, and what is known about its attempts.

    A sloppy write on one side of a partition is concurrent with the client's next write on the other side. A write with
    the default quorum is therefore strict until every coordinator has failed, or half of its timeout has passed.

    A second attempt of a patch could count an add twice, or bring a removed field back. Once an attempt may have been
    stored, the others only look up its operation ID. Lookups search for a majority too. If none answers, they settle
    for fallbacks at the node that has taken the patch.
    """

    __slots__ = (
        "connection",
        "failed_lookups",
        "has_node_failed",
        "is_incomplete",
        "is_missed_by_majority",
        "last_resort",
        "may_have_written",
        "next_node",
        "request",
        "response",
        "seeks_majority",
        "tried",
        "unknown_outcome",
        "writer",
    )

    def __init__(self, request: Request[Any], writer: int | None = None) -> None:
        self.request = request
        # The slot of the writer that provides the operation IDs for a linearizable key.
        self.writer = writer
        self.connection: Connection | None = None
        self.response: Any = None
        self.tried: tuple[str, ...] = ()
        self.may_have_written = False
        self.is_incomplete = False
        is_default_write = request.kind in wire.WRITES and not request.quorum and not request.flags & wire.STRICT
        # Without an operation ID, a write that a strict attempt has stored could not go on to the fallbacks.
        self.seeks_majority = is_default_write and not request.is_linearizable and request.operation != b""
        # Whether the last error is a reason to look for another coordinator.
        self.has_node_failed = False
        # The node at which a search ends: the one that may have stored the patch, or else the first that has answered.
        self.last_resort: str | None = None
        # Whether a majority has answered a lookup, and lacks the patch. The client's next write would miss it too.
        self.is_missed_by_majority = False
        # The node for the next attempt, if routing does not choose it.
        self.next_node: str | None = None
        # The error of a patch that is being looked up.
        self.unknown_outcome: Error | None = None
        self.failed_lookups = 0

    @property
    def is_searching(self) -> bool:
        """Whether the latest attempt was part of a search for a majority."""
        return self.seeks_majority and self.request.strict_timeout is not None

    def prepare_retry(self, error: Error) -> bool:
        """Records a failed attempt, and returns whether to make another."""
        request = self.request
        code = error.code if isinstance(error, ServerError) else None
        node = target_of(self.connection).node if self.connection else None
        is_unfit = code in UNFIT_CODES and self.is_searching and self.last_resort is not None
        self.has_node_failed = node is not None and (code is None or code in NODE_FAILURES or is_unfit)
        if code in (wire.NO_MAJORITY, wire.QUORUM_NOT_MET):
            self.last_resort = self.last_resort or node
        if request.kind not in wire.WRITES:
            error.nothing_written = True
        elif self.unknown_outcome:
            self.response = self.unknown_outcome
            self.failed_lookups += code in NODE_FAILURES and not self.is_searching
            if isinstance(error, ServerError) and code == wire.QUORUM_NOT_MET:
                self.is_missed_by_majority |= error.first > 1 and error.second == 0
        elif not error.nothing_written:
            self.may_have_written = True
            if request.kind == wire.PATCH:
                # A lookup cannot tell whether an attempt before this one has run too.
                self.is_incomplete = bool(request.flags & wire.RETRY)
                request.is_lookup = True
                self.unknown_outcome = error
                # The nodes that have refused the patch may still find it.
                self.tried, self.last_resort = (), node
            else:
                self.is_incomplete = not request.is_linearizable
            request.flags |= wire.RETRY
            error.args = (f"{error}; the write may or may not have been applied, and may still take effect",)
        elif self.may_have_written and not (request.is_linearizable and code in FINAL_CODES):
            error.nothing_written = False
            error.args = (f"an earlier attempt may have been applied; the last one failed: {error}",)
        elif "nothing was written" not in str(error).lower():
            error.args = (f"{error}; nothing was written",)
        if code in (wire.OPERATION_AHEAD, wire.OPERATION_TOO_OLD):
            # The next attempt gets an ID with the corrected time, unless this one has to be kept.
            error.retryable = self.writer is not None and not self.may_have_written
        if code == wire.TOO_LATE:
            # The monotonic clock stops while a machine is suspended. Afterwards, every send time seems too old.
            request.flags &= ~wire.SEND_TIME
        if node and (self.has_node_failed or not self.is_searching):
            # Once every node has been tried, they take turns again.
            self.tried = (node,) if node in self.tried else (*self.tried, node)
        is_safe = bool(request.operation) or not self.may_have_written
        return (error.retryable or is_unfit) and is_safe and self.failed_lookups < MAX_LOOKUPS


def _may_have_had_effect(request: Request[Any], response: object) -> bool:
    return not response.nothing_written if isinstance(response, Error) else request.kind in wire.WRITES


class Core:
    """The state of a client in one process or event loop."""

    def __init__(self, config: Config, backend: Backend) -> None:
        self.timeout = config.timeout
        self.backend = backend
        self.pool = Pool(config, backend)
        self.writers = Writers()

    async def execute[T](self, request: Request[T], writer: int | None = None) -> T:
        """Executes a request with retries. `writer` is a slot that the caller has reserved for a linearizable key."""
        call = _Call(request, writer)
        await self._run([call])
        if isinstance(call.response, Error):
            raise call.response
        response: T = call.response
        return response

    async def execute_all(self, requests: list[Request[Any]], raise_on_error: bool) -> list[Any]:
        """Executes requests concurrently, except that those for the same key run in order."""
        responses: list[Any] = [None] * len(requests)
        by_key: defaultdict[bytes | int, Runs] = defaultdict(lambda: Runs(responses, raise_on_error))
        for index, request in enumerate(requests):
            by_key[request.key or index].append(index, request)
        pending = list(by_key.values())
        while pending:
            calls = [_Call(runs.start()) for runs in pending]
            await self._run(calls)
            for runs, call in zip(pending, calls, strict=True):
                if call.request.kind == wire.PIPELINE and isinstance(call.response, list):
                    for request, response in zip(runs.pending(), call.response, strict=False):
                        if isinstance(response, Error):
                            # This adds to the message whether anything was written.
                            _Call(request).prepare_retry(response)
                runs.finish(call.request, call.response)
            pending = [runs for runs in pending if not runs.is_done]
        for error in responses:
            if raise_on_error and isinstance(error, Error):
                if error.nothing_written and any(map(_may_have_had_effect, requests, responses, strict=True)):
                    error.nothing_written = False
                    cause = str(error).removesuffix("; nothing was written")
                    error.args = (f"one request failed ({cause}); other writes of the pipeline may have been applied",)
                raise error
        return responses

    async def _run(self, calls: list[_Call]) -> None:
        """Gives each call an operation ID if it needs one, and then a response or an `Error`."""
        reserved = []
        try:
            for call in calls:
                request = call.request
                if request.kind in wire.WRITES and request.operation is None and call.writer is None:
                    if request.is_linearizable:
                        call.writer = self.writers.take(request.key)
                        reserved.append((request.key, call.writer))
                    else:
                        request.operation = os.urandom(8)
                elif request.operation and request.is_linearizable and call.writer is None:
                    request.operation = disambiguate(request.operation)
            await self._retry(calls)
        finally:
            for key, writer in reserved:
                self.writers.give_back(key, writer)

    async def _retry(self, calls: list[_Call]) -> None:
        timeout, is_linearizable, waits = 0.0, True, False
        for call in calls:
            request = call.request
            timeout = max(timeout, request.timeout or self.timeout)
            is_linearizable = is_linearizable and request.is_linearizable
            waits = waits or request.mode == wire.WAIT_UNTIL_ABSENT
        ping_timeout = LINEARIZABLE_PING_TIMEOUT if is_linearizable and not waits else PING_TIMEOUT
        if any(call.request.kind == wire.PATCH for call in calls):
            ping_timeout = PATCH_PING_TIMEOUT
        elif calls[0].request.is_for_feed:
            ping_timeout = FEED_PING_TIMEOUT
        deadline = monotonic() + timeout
        backoff = MIN_BACKOFF
        while True:
            deadline += await self._attempt(calls, deadline, timeout, waits, ping_timeout)
            pending = []
            for call in calls:
                if call.writer is not None:
                    self.writers.learn_time(call.response)
                if isinstance(call.response, Error) and call.prepare_retry(call.response):
                    pending.append(call)
                    if call.connection:
                        self.pool.on_rejection(call.connection)
                elif call.is_incomplete and isinstance(call.response, WriteResult):
                    call.response.incomplete = True
            if not pending:
                return
            if len(pending) < len(calls):
                deadline = monotonic() + timeout
                backoff = min(backoff, MAX_BACKOFF)
            calls = pending
            pongs: dict[str, bool] = {}
            has_moved = [await self._continue_search(call, deadline, timeout, pongs) for call in calls]
            is_overloaded = isinstance(calls[0].response, ServerError) and calls[0].response.code == OVERLOADED
            # An attempt with too little time would only turn "nothing was written" into an unknown outcome.
            if monotonic() + backoff + timeout / 10 >= deadline and not self.pool.is_closed:
                return
            if all(has_moved):
                continue
            await self.backend.sleep(backoff * random.uniform(0.5, 1))
            if is_overloaded:
                backoff *= OVERLOAD_BACKOFF_FACTOR
            else:
                backoff = min(2 * backoff, MAX_LINEARIZABLE_BACKOFF if is_linearizable else MAX_BACKOFF)

    async def _continue_search(self, call: _Call, deadline: float, timeout: float, pongs: dict[str, bool]) -> bool:
        """Chooses the coordinator after a node has failed, and whether a write settles for a sloppy quorum.

        Returns whether the next attempt differs from the last, so that it needs no backoff.
        """
        request, now, until = call.request, monotonic(), deadline - timeout / 2
        if not call.has_node_failed or not (call.is_searching or isinstance(call.response, ServerError)):
            return False
        if self.pool.router.may_seek_majority(request):
            waits_until = max(until, now + (deadline - now) / 10)
            call.next_node = await self.pool.find_coordinator(request, call.tried, waits_until, pongs)
        if not call.is_searching:
            return False
        call.seeks_majority = call.next_node is not None and monotonic() < until
        if not call.seeks_majority:
            request.strict_timeout = math.inf if call.is_missed_by_majority else None
            if call.next_node is None or request.is_lookup:
                call.next_node, call.tried = call.last_resort, ()
        return True

    def _strict_timeout(self, call: _Call, connection: Connection, deadline: float, timeout: float) -> float | None:
        """Returns the timeout of a write's next attempt, or None unless that is strict in order to find a majority."""
        request, session, router = call.request, connection.session, self.pool.router
        if not router.may_seek_majority(request):
            return None
        # Only a minority of the replicas can be cut off from the majority.
        replicas = router.ring.replication_factor if router.ring else USUAL_REPLICAS
        budget = deadline - timeout / 2 - monotonic()
        share = budget / max(replicas // 2 + 1 - len(call.tried), 1)
        # The minimum must not take the time of the sloppy attempt.
        minimum = min(MIN_STRICT_TIMEOUT, max(0.9 * budget, timeout / 10))
        return max(0.9 * share, minimum + 4 * session.connect_time + len(request.tail) / COPY_BANDWIDTH)

    async def _attempt(
        self, calls: list[_Call], deadline: float, total_timeout: float, waits: bool, ping_timeout: float
    ) -> float:
        """Sends each call to the best node for it, and stores the response or an `Error`.

        Returns the time spent on transferring large frames, which does not count towards the timeout.
        """
        pool = self.pool
        held: dict[Target, Connection] = {}
        transfer_time = 0.0
        is_interrupted = True
        try:
            groups: dict[Connection, list[_Call]] = {}
            try:
                for call in calls:
                    call.connection = await pool.checkout(call.request, call.tried, deadline, held, call.next_node)
                    call.next_node = None
                    groups.setdefault(call.connection, []).append(call)
                    if call.seeks_majority:
                        call.request.strict_timeout = self._strict_timeout(
                            call, call.connection, deadline, total_timeout
                        )
                    # An operation keeps its ID once an attempt may have applied. Until then, it gets a current one.
                    if call.writer is not None and not call.may_have_written:
                        call.request.operation = self.writers.next_id(call.writer)
            except Error as error:
                for call in calls:
                    call.connection = None
                    call.response = copy.copy(error)
            else:
                now = monotonic()
                timeout = max(deadline - now, MIN_BACKOFF)
                if not waits and pool.router.has_several_nodes:
                    # Leave half of the remaining time for another node.
                    timeout /= 2
                exchanges = {
                    connection: Exchange([call.request for call in group], timeout, ping_timeout, now, waits)
                    for connection, group in groups.items()
                }
                await self.backend.exchange(exchanges)
                for connection, group in groups.items():
                    exchange = exchanges[connection]
                    transfer_time = max(transfer_time, exchange.transfer_time)
                    for index, call in enumerate(group):
                        call.response = exchange.responses[index]
            is_interrupted = False
            return transfer_time
        finally:
            for connection in set(held.values()):
                pool.release(connection, is_interrupted)

    async def update(
        self,
        read: Request[Entry],
        change: Callable[[Entry], Any],
        ttl: Duration | None,
        expires_at: float | datetime | None,
    ) -> WriteResult | None:
        check_callable("change", change)

        async def apply(entry: Entry) -> Any:
            values = entry.values()
            if len(values) < 2 or len(set(values)) < 2:
                return await self.backend.call(change, entry)
            used: set[str] = set()
            result = await self.backend.call(change, InspectedEntry(entry, used))
            if result is not Change.KEEP and "value" in used and used.isdisjoint(("values", "siblings", "merged")):
                raise SiblingsError(
                    f"the key has {len(values)} values from concurrent writes, and an update of entry.value would lose "
                    'the others: merge entry.values(), or use a key that starts with "="'
                )
            return result

        return await self._update(read, apply, ttl, expires_at)

    async def modify[M: Mergeable](
        self,
        read: Request[Entry],
        cls: type[M],
        change: Callable[[M], object],
        ttl: Duration | None,
        expires_at: float | datetime | None,
    ) -> M:
        check_callable("change", change)
        if not all(hasattr(cls, method) for method in ("from_bytes", "to_bytes", "merge")):
            raise wrong_type("cls", "a class with the methods from_bytes, to_bytes and merge", cls)
        value: M

        async def apply(entry: Entry) -> bytes | Change:
            nonlocal value
            merged = entry.merged(cls)
            value = cls() if merged is None else merged
            await self.backend.call(change, value)
            data = to_bytes("the result of to_bytes()", value.to_bytes(), MAX_VALUE_BYTES)
            return Change.KEEP if entry.values() == [data] and ttl is None and expires_at is None else data

        await self._update(read, apply, ttl, expires_at)
        return value

    async def _update(
        self,
        read: Request[Entry],
        change: Callable[[Entry], Awaitable[Any]],
        ttl: Duration | None,
        expires_at: float | datetime | None,
    ) -> WriteResult | None:
        keeps_expiry = ttl is None and expires_at is None
        backoff = 0.001
        while True:
            entry = await self.execute(copy.copy(read))
            value = await change(entry)
            if value is Change.KEEP:
                return None
            if value is Change.DELETE:
                request = _commands.delete(read.key, context=entry)
            elif isinstance(value, (str, bytes, bytearray, memoryview)):
                check_no_fields(entry)
                expiry = entry.expires_at if keeps_expiry else expires_at
                request = _commands.put(read.key, value, context=entry, ttl=ttl, expires_at=expiry)
            else:
                raise wrong_type("the result of change", "str, bytes, Change.KEEP or Change.DELETE", value)
            request.timeout = read.timeout
            if read.quorum == wire.LOCAL_QUORUM:
                request.quorum = read.quorum
            try:
                return await self.execute(request)
            except ServerError as error:
                has_expired = keeps_expiry and error.code == wire.ALREADY_EXPIRED
                if not (error.nothing_written and (has_expired or error.code == wire.PRECONDITION_FAILED)):
                    raise
            if not request.is_linearizable:
                return None
            await self.backend.sleep(backoff * random.uniform(1, 2))
            backoff = min(2 * backoff, MAX_LINEARIZABLE_BACKOFF)


class Listing:
    """A cursor over the keys with a prefix, ordered by partition and then by key."""

    def __init__(self, prefix: Data, page_size: int, quorum: Quorum | None, timeout: Duration | None) -> None:
        self._prefix = to_bytes("prefix", prefix, MAX_KEY_BYTES)
        self._options = to_int("page_size", page_size, 1, 1000), quorum, timeout
        self._partitions: range | None = None
        self._in_flight = PARTITIONS_IN_FLIGHT
        self._pages: deque[tuple[int, Page]] = deque()
        # The partition and position at which the page that was returned last continues.
        self._next: tuple[int, bytes] | None = None

    async def next_page(self, core: Core) -> list[bytes] | None:
        """Returns the next keys, of which there may be none, or None at the end of the listing."""
        if self._partitions is None:
            request = _commands.info()
            request.timeout = self._request(0, b"").timeout
            self._partitions = range((await core.execute(request)).partitions)
            if hash_tag(self._prefix):
                partition = partition_of(self._prefix, len(self._partitions))
                self._partitions = range(partition, partition + 1)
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
        return page.keys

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
        return _commands.page(partition, self._prefix, after, *self._options)
