"""What both clients do with a request: operation IDs, pipelines and read-modify-write."""

import copy
import os
import random
from collections import defaultdict
from collections.abc import Awaitable, Callable, Coroutine
from datetime import datetime
from typing import Any

from . import _commands
from . import _protocol as wire
from ._arguments import MAX_VALUE_BYTES, check_callable, to_bytes, wrong_type
from ._backend import Backend
from ._config import Config
from ._driver import Driver, explain
from ._pool import Pool
from ._protocol import Request
from ._rounds import Rounds
from ._runs import Runs
from ._types import Change, Duration, Entry, InspectedEntry, Mergeable, WriteResult, check_no_fields
from ._writers import Writers, escape
from .errors import Error, ServerError, SiblingsError

# The length of the random operation ID that a write of an ordinary key gets.
OPERATION_BYTES = 8
# The maximum delay before an update reads a linearizable key again, after a concurrent write has changed it.
MAX_CONFLICT_BACKOFF = 0.04


def _may_have_had_effect(request: Request[Any], response: object) -> bool:
    return not response.nothing_written if isinstance(response, Error) else request.kind in wire.WRITES


class Core:
    """The state of a client in one process or event loop."""

    def __init__(self, config: Config, backend: Backend) -> None:
        self.timeout = config.timeout
        self.backend = backend
        self.pool = Pool(config, backend)
        self.writers = Writers()
        self._driver = Driver(config, backend, self.pool, self.writers)
        self._partitions = 0

    def execute[T](self, request: Request[T], writer: int | None = None) -> Coroutine[Any, Any, T]:
        """Executes a request with retries. `writer` is a slot that the caller has reserved for a linearizable key."""
        if request.kind in wire.WRITES and writer is None:
            if request.is_linearizable:
                return self._propose(request)
            if request.operation is None:
                request.operation = os.urandom(OPERATION_BYTES)
        return self._driver.execute(request, writer)

    async def _propose[T](self, request: Request[T]) -> T:
        reserved = self._identify(request)
        try:
            response: T = await self._driver.execute(request, reserved)
            return response
        finally:
            if reserved is not None:
                self.writers.give_back(request.key, reserved)

    async def execute_all(self, requests: list[Request[Any]], raise_on_error: bool) -> list[Any]:
        """Executes requests concurrently, except that those for the same key run in order."""
        if len({request.key for request in requests}) == len(requests):
            responses = await self._execute_round(requests)
        else:
            responses = await self._execute_runs(requests, raise_on_error)
        for error in responses:
            if raise_on_error and isinstance(error, Error):
                if error.nothing_written and any(map(_may_have_had_effect, requests, responses, strict=True)):
                    error.nothing_written = False
                    cause = error._unexplained or error
                    error.args = (f"one request failed ({cause}); other writes of the pipeline may have been applied",)
                raise error
        return responses

    async def _execute_runs(self, requests: list[Request[Any]], combines_writes: bool) -> list[Any]:
        """Returns the response or `Error` of each request. Each round has the next run of every key."""
        responses: list[Any] = [None] * len(requests)
        by_key: defaultdict[bytes | int, Runs] = defaultdict(lambda: Runs(responses, combines_writes))
        for index, request in enumerate(requests):
            by_key[request.key or index].append(index, request)
        pending = list(by_key.values())
        while pending:
            sent = [runs.start() for runs in pending]
            for runs, request, response in zip(pending, sent, await self._execute_round(sent), strict=True):
                if request.kind == wire.PIPELINE and isinstance(response, list):
                    for part, outcome in zip(runs.pending(), response, strict=False):
                        if isinstance(outcome, Error):
                            explain(outcome, part, may_have_written=False)
                runs.finish(request, response)
            pending = [runs for runs in pending if not runs.is_done]
        return responses

    async def _execute_round(self, requests: list[Request[Any]]) -> list[Any]:
        """Returns the response or `Error` of each request, which all have different keys."""
        writers: list[int | None] = []
        try:
            writers += map(self._identify, requests)
            return await Rounds(self._driver, requests, writers).run()
        finally:
            for request, writer in zip(requests, writers, strict=False):
                if writer is not None:
                    self.writers.give_back(request.key, writer)

    def _identify(self, request: Request[Any]) -> int | None:
        """Gives a write an operation ID, or reserves and returns the slot of the writer that numbers it."""
        if request.operation is None:
            if request.kind in wire.WRITES:
                if request.is_linearizable:
                    return self.writers.take(request.key)
                request.operation = os.urandom(OPERATION_BYTES)
        elif request.operation and request.is_linearizable:
            request.operation = escape(request.operation)
        return None

    async def count_partitions(self, timeout: float | None) -> int:
        """Returns the cluster's number of partitions, which never changes."""
        if not self._partitions:
            request = _commands.info()
            request.timeout = timeout
            self._partitions = (await self.execute(request)).partitions
        return self._partitions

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
            backoff = min(2 * backoff, MAX_CONFLICT_BACKOFF)
