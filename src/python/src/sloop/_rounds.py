"""Performs the effects of many calls in rounds, so that the requests of a pipeline share their round trips.

Requests that are alike and go to the same connection start as one `Call`. One that fails continues on its own. Nothing
is hedged, since a request may wait for thousands of others.
"""

import copy
import random
from collections.abc import Hashable
from dataclasses import dataclass, replace
from time import monotonic
from typing import Any

from . import _protocol as wire
from ._backend import Connection
from ._call import Call
from ._driver import Driver, clock, error_of, finish, ping_timeout
from ._effects import Connect, Discover, Effect, Fail, Ping, Send, Standby, TimeOut, Wait
from ._hedger import Hedger
from ._protocol import Request
from ._routing import Target
from ._session import Exchange
from .errors import Error

# Calls whose backoffs end within this many seconds of each other share a round.
WAKE_SLACK = 0.002

_NO_HEDGING = Hedger(0)


@dataclass(slots=True)
class _Batch:
    """A call, its next effect, and the indexes of its requests."""

    call: Call
    effect: Effect
    indexes: list[int]
    errors: list[Error]


class Rounds:
    """Requests for different keys. `writers` has the slot that numbers the operation of each, if any."""

    def __init__(self, driver: Driver, requests: list[Request[Any]], writers: list[int | None]) -> None:
        self._driver = driver
        self._requests = requests
        self._writers = writers
        self._responses: list[Any] = [None] * len(requests)
        # The timeouts start again whenever some request has finished.
        self._since = clock()

    async def run(self) -> list[Any]:
        """Returns the response or `Error` of each request."""
        batches = self._start()
        while batches := await self._advance(batches):
            waiting = [batch for batch in batches if isinstance(batch.effect, Wait)]
            if len(waiting) < len(batches):
                batches = await self._attempt([batch for batch in batches if isinstance(batch.effect, Connect)])
                batches += waiting
            else:
                wake_at = min(batch.call.wake_at for batch in waiting) / 1e6 + WAKE_SLACK
                await self._driver.backend.sleep(max(wake_at - monotonic(), 0))
        return self._responses

    def _start(self) -> list[_Batch]:
        driver = self._driver
        groups: dict[Hashable, list[int]] = {}
        for index, (request, target) in enumerate(
            zip(self._requests, driver.pool.targets(self._requests), strict=True)
        ):
            options = request.kind, request.quorum, request.flags, request.timeout, request.is_linearizable
            may_wait = request.mode == wire.WAIT_UNTIL_ABSENT
            ids = not request.operation, self._writers[index] is None
            groups.setdefault((target, options, may_wait, ids), []).append(index)
        batches = []
        for indexes in groups.values():
            first = self._requests[indexes[0]]
            size = max(len(self._requests[index].tail) for index in indexes)
            profile = replace(driver.profile(first, self._writers[indexes[0]]), bytes=size, is_batch=True)
            call = Call(profile, driver.pool.describe_route(first), _NO_HEDGING, self._since)
            batches.append(_Batch(call, call.start(self._since), indexes, []))
        return batches

    async def _advance(self, batches: list[_Batch]) -> list[_Batch]:
        """Performs effects until every call has failed, backs off or wants to connect. Returns those that go on."""
        pongs: dict[str, bool] = {}
        for batch in batches:
            while isinstance(batch.effect, (Discover, Ping, Standby)):
                request = self._requests[batch.indexes[0]]
                batch.effect = await self._driver.search(batch.call, batch.effect, request, pongs)
        now = clock()
        for batch in batches:
            if isinstance(batch.effect, Wait):
                batch.effect = batch.call.on_timer(now)
            if isinstance(batch.effect, (Fail, TimeOut)):
                for index in batch.indexes:
                    errors = batch.errors if len(batch.indexes) == 1 else list(map(copy.copy, batch.errors))
                    self._responses[index] = error_of(batch.effect, batch.call, self._requests[index], errors)
        return [batch for batch in batches if isinstance(batch.effect, (Connect, Wait))]

    async def _attempt(self, batches: list[_Batch]) -> list[_Batch]:
        """Makes one attempt of each call, and returns those that go on."""
        held: dict[Target, Connection] = {}
        sending: dict[Connection, list[_Batch]] = {}
        unconnected = []
        is_interrupted = True
        try:
            for batch in batches:
                assert isinstance(batch.effect, Connect)
                request = self._requests[batch.indexes[0]]
                batch.effect, connection = await self._driver.connect(
                    batch.call, batch.effect, request, held, batch.errors
                )
                if connection:
                    sending.setdefault(connection, []).append(batch)
                else:
                    unconnected.append(batch)
            exchanges = {connection: self._exchange(group) for connection, group in sending.items()}
            await self._driver.backend.exchange(exchanges)
            is_interrupted = False
        finally:
            for connection in set(held.values()):
                self._driver.pool.release(connection, is_interrupted)
        if any(not isinstance(each, Error) for exchange in exchanges.values() for each in exchange.responses):
            self._since = clock()
        else:
            self._since += int(1e6 * max((exchange.transfer_time for exchange in exchanges.values()), default=0))
        jitter = random.randrange(1000)
        for connection, group in sending.items():
            unconnected += self._take_results(connection, group, exchanges[connection].responses, jitter)
        return unconnected

    def _exchange(self, batches: list[_Batch]) -> Exchange:
        requests: list[Request[Any]] = []
        attempts: list[Send] = []
        for batch in batches:
            assert isinstance(batch.effect, Send)
            for index in batch.indexes:
                requests.append(self._requests[index])
                if batch.effect.has_new_number and (writer := self._writers[index]) is not None:
                    requests[-1].operation = self._driver.writers.next_id(writer)
            attempts += [batch.effect] * len(batch.indexes)
        now, waits = monotonic(), any(request.mode == wire.WAIT_UNTIL_ABSENT for request in requests)
        timeout = max(max(batch.call.deadline for batch in batches) / 1e6 - now, 0.001)
        samples = requests if waits else [self._requests[batch.indexes[0]] for batch in batches]
        return Exchange(requests, timeout, max(map(ping_timeout, samples)), now, waits, attempts)

    def _take_results(
        self, connection: Connection, batches: list[_Batch], responses: list[Any], jitter: int
    ) -> list[_Batch]:
        """Stores the replies from one connection, and returns a call for each request that has failed."""
        driver, node, remaining = self._driver, connection.session.welcome.node, iter(responses)
        failed = []
        for batch in batches:
            success = batch.call.on_replied(node, False, clock())
            for index, response in zip(batch.indexes, remaining, strict=False):
                if self._writers[index] is not None:
                    driver.writers.learn_time(response)
                if not isinstance(response, Error):
                    self._responses[index] = finish(success, response) if success.is_incomplete else response
                    continue
                request, errors = self._requests[index], list(map(copy.copy, batch.errors))
                call = batch.call.split(driver.profile(request, self._writers[index]), node, self._since)
                call.route = driver.pool.describe_route(request)
                failed.append(
                    _Batch(call, driver.on_error(call, connection, response, errors, jitter), [index], errors)
                )
        return failed
