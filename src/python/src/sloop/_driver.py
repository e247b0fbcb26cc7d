"""Performs the effects of a `Call`, which decides every attempt of a request, on the client's connections."""

import math
import random
from dataclasses import replace
from time import monotonic
from typing import Any

from . import _commands
from . import _protocol as wire
from ._backend import Backend, Connection
from ._call import WRITE_KINDS, Call, Kind, Profile
from ._config import Config
from ._effects import WAIT, Connect, Discover, Effect, Fail, Ping, Send, Standby, Succeed, TimeOut, Wait
from ._failure import Cause, Failure, classify
from ._hedger import PROBE_TIMEOUT, Hedger
from ._pool import Pool
from ._protocol import Request
from ._routing import Target
from ._session import PING_TIMEOUT, Exchange
from ._types import Entry, WriteResult
from ._writers import Writers
from .errors import Error, ServerError, Unavailable

# A retry on a linearizable key is always safe, so it may start sooner. A waiter would lose its place in the queue.
LINEARIZABLE_PING_TIMEOUT = 0.1
# A write must reach the change feed within a second, of which a node may spend 200 ms waiting for an unresponsive node.
FEED_PING_TIMEOUT = 0.1
# A patch cannot be sent to a second node, so it stays with one that is merely slow.
PATCH_PING_TIMEOUT = 2.0
# The minimum interval at which a timer checks whether a transfer is still postponing it.
MIN_RECHECK_INTERVAL = 0.005

_KINDS: dict[int, Kind] = dict.fromkeys(wire.WRITES, "Write")
_KINDS |= {wire.GET: "Get", wire.CHANGES: "Changes", wire.PATCH: "Patch"}


def clock() -> int:
    """Returns the monotonic clock in microseconds, as calls need it."""
    return int(1e6 * monotonic())


def ping_timeout(request: Request[Any]) -> float:
    """Returns how long a silent node that has the request may take to answer a ping."""
    if request.is_for_feed:
        return FEED_PING_TIMEOUT
    if request.is_linearizable and request.mode != wire.WAIT_UNTIL_ABSENT:
        return LINEARIZABLE_PING_TIMEOUT
    return PATCH_PING_TIMEOUT if request.kind == wire.PATCH else PING_TIMEOUT


def explain(error: Error, request: Request[Any], may_have_written: bool) -> Error:
    """Makes the error of a request say whether any of its attempts may have had an effect."""
    if request.kind not in wire.WRITES:
        error.nothing_written = True
    elif not error.nothing_written:
        error.args = (f"{error}; the write may or may not have been applied, and may still take effect",)
    elif may_have_written:
        error.nothing_written = False
        error.args = (f"an earlier attempt may have been applied; the last one failed: {error}",)
    elif not (isinstance(error, ServerError) and error.code in wire.SAYS_NOTHING_WRITTEN):
        error._unexplained = str(error)
        error.args = (f"{error}; nothing was written",)
    return error


class Driver:
    """Executes single requests, and performs the effects that those of a pipeline have in common with them."""

    def __init__(self, config: Config, backend: Backend, pool: Pool, writers: Writers) -> None:
        self.backend = backend
        self.pool = pool
        self.writers = writers
        self._timeout = config.timeout
        self._hedger = Hedger(config.hedge_percent)
        # All gets with the default quorum and timeout have the same profile.
        self._get_profile = self.profile(Request(wire.GET), None)

    def profile(self, request: Request[Any], writer: int | None) -> Profile:
        """Describes a request. `writer` is the slot that numbers its operation, if any."""
        kind = _KINDS.get(request.kind, "Query")
        return Profile(
            "Proposal" if kind in WRITE_KINDS and request.is_linearizable else kind,
            "Numbered" if writer is not None else "Fixed" if request.operation else "None",
            int(1e6 * (request.timeout or self._timeout)),
            len(request.tail),
            False,
            not request.quorum and not request.flags & wire.STRICT,
            request.flags & wire.RETRY > 0,
            request.mode == wire.WAIT_UNTIL_ABSENT,
            True,
        )

    async def execute(self, request: Request[Any], writer: int | None) -> Any:
        """Returns the response to a request, or raises its `Error`."""
        pool, seconds = self.pool, monotonic()
        now = int(1e6 * seconds)
        is_plain_get = request.kind == wire.GET and not request.quorum and request.timeout is None
        route = pool.describe_route(request)
        call = Call(self._get_profile if is_plain_get else self.profile(request, writer), route, self._hedger, now)
        effect = call.start(now)
        errors: list[Error] = []
        # The connections that are checked out, with their attempts.
        flights: dict[Connection, Exchange] = {}
        held: dict[Target, Connection] = {}
        response: Any = None
        is_interrupted = True
        try:
            is_routed = type(effect) is Connect and not (effect.avoided or effect.probe)
            if is_routed and (connection := pool.checkout_at_once(request, route, held, seconds)):
                effect = call.on_connected(connection.session.welcome.node, now)
                if type(effect) is Send:
                    flights[connection], effect = self._exchange(call, effect, request, writer), WAIT
            while True:
                if type(effect) is Wait and flights:
                    await self.backend.race(flights, _wake_at(call, flights))
                    effect, response = self._take_result(call, flights, held, writer, errors)
                elif type(effect) is Succeed:
                    is_interrupted = False
                    return finish(effect, response) if effect.is_hedged or effect.is_incomplete else response
                elif type(effect) is Connect:
                    if effect.probe:
                        self.backend.spawn_or_run(self._probe(request, effect.probe))
                    effect, connection = await self.connect(call, effect, request, held, errors)
                    if connection and type(effect) is Send:
                        flights[connection], effect = self._exchange(call, effect, request, writer), WAIT
                elif type(effect) is Standby and flights:
                    effect = self._hedge(call, effect, request, flights, held)
                elif type(effect) is Wait:
                    await self.backend.sleep(max(call.wake_at / 1e6 - monotonic(), 0))
                    call.route = pool.describe_route(request)
                    effect = call.on_timer(clock())
                elif isinstance(effect, (Fail, TimeOut)):
                    is_interrupted = False
                    raise error_of(effect, call, request, errors)
                else:
                    effect = await self.search(call, effect, request, {})
        finally:
            for connection, exchange in flights.items():
                connection.session.cancel(exchange, "cancelled")
            for connection in held.values():
                pool.release(connection, is_interrupted)

    async def connect(
        self, call: Call, effect: Connect, request: Request[Any], held: dict[Target, Connection], errors: list[Error]
    ) -> tuple[Effect, Connection | None]:
        """Checks out a connection into `held`, and returns it with the next effect, unless that fails."""
        try:
            connection = await self.pool.checkout(request, effect.avoided, call.deadline / 1e6, held, effect.node)
        except Error as error:
            errors.append(error)
            failure = Failure(Cause.GONE if error.retryable else Cause.FINAL, may_have_written=False)
            return call.on_failed(None, failure, random.randrange(1000), clock()), None
        if errors or call.route.replication_factor is None:
            call.route = self.pool.describe_route(request)
        return call.on_connected(connection.session.welcome.node, clock()), connection

    async def search(self, call: Call, effect: Effect, request: Request[Any], pongs: dict[str, bool]) -> Effect:
        """Performs an effect of the search for the next coordinator. The requests of a pipeline share `pongs`."""
        pool = self.pool
        if isinstance(effect, Discover):
            connected, replicas = await pool.discover(request, effect.tried, effect.until / 1e6)
            call.route = pool.describe_route(request)
            return call.on_discovered(connected, replicas, clock())
        if isinstance(effect, Ping):
            if effect.node not in pongs:
                pongs[effect.node] = await pool.ask(effect.node, request, _commands.ping(), effect.until / 1e6)
            return call.on_pinged(pongs[effect.node], clock())
        assert isinstance(effect, Standby)
        target = pool.standby(request, effect.avoided)
        return call.on_connected(target.node, clock()) if target else call.on_no_standby(clock())

    def on_error(self, call: Call, connection: Connection, error: Error, errors: list[Error], jitter: int) -> Effect:
        """Keeps the error of an attempt, and tells the call."""
        errors.append(error)
        if error.retryable:
            self.pool.on_rejection(connection)
        welcome = connection.session.welcome
        return call.on_failed(welcome.node, classify(error, welcome.features & wire.NOT_FOUND > 0), jitter, clock())

    def _exchange(self, call: Call, attempt: Send, request: Request[Any], writer: int | None) -> Exchange:
        if attempt.has_new_number and writer is not None:
            request.operation = self.writers.next_id(writer)
        now, waits = monotonic(), request.mode == wire.WAIT_UNTIL_ABSENT
        return Exchange([request], max(call.deadline / 1e6 - now, 0.001), ping_timeout(request), now, waits, [attempt])

    def _take_result(
        self,
        call: Call,
        flights: dict[Connection, Exchange],
        held: dict[Target, Connection],
        writer: int | None,
        errors: list[Error],
    ) -> tuple[Effect, Any]:
        """Tells the call of an attempt that has ended, or else of its timer. Returns the next effect, and the reply."""
        now, finished, transfer_time = monotonic(), None, 0.0
        for connection, exchange in flights.items():
            if exchange.transfer_time or exchange.remaining:
                transfer_time = max(transfer_time, connection.session.transfer_time(exchange, now))
            if not exchange.remaining:
                finished = finished or connection
        if transfer_time:
            call.set_transfer_time(int(1e6 * transfer_time))
        if finished is None:
            return call.on_timer(int(1e6 * now)), None
        exchange = flights.pop(finished)
        response = exchange.responses[0]
        if writer is not None:
            self.writers.learn_time(response)
        if isinstance(response, Error):
            self.pool.release(held.pop(next(key for key in held if held[key] is finished)), is_interrupted=False)
            call.route = self.pool.describe_route(exchange.requests[0])
            return self.on_error(call, finished, response, errors, random.randrange(1000)), None
        report = getattr(response, "quorum_report", None)
        is_saturated = report is not None and report.saturated
        return call.on_replied(finished.session.welcome.node, is_saturated, int(1e6 * now)), response

    def _hedge(
        self,
        call: Call,
        standby: Standby,
        request: Request[Any],
        flights: dict[Connection, Exchange],
        held: dict[Target, Connection],
    ) -> Effect:
        """Offers the call a second node, and sends the attempt that it asks for."""
        target = self.pool.standby(request, standby.avoided)
        if target is None or (connection := self.pool.take_free(target)) is None:
            return call.on_no_standby(clock())
        held[target] = connection
        effect = call.on_connected(target.node, clock())
        if not isinstance(effect, Send):
            self.pool.release(held.pop(target), is_interrupted=False)
            return effect
        flights[connection] = self._exchange(call, effect, request, None)
        return WAIT

    async def _probe(self, request: Request[Any], node: str) -> None:
        """Reads the request's key from an avoided node, to find out whether it has recovered."""
        if not request.key:
            return
        if not self.pool.is_connected(node):
            return self._hedger.forget(node)
        get = _commands.get(request.key)
        due_at = clock() + self.pool.describe_route(get).network_time
        has_responded = await self.pool.ask(node, get, get, (due_at + PROBE_TIMEOUT) / 1e6)
        now = clock()
        self._hedger.on_probe(node, max(now - due_at, 0) if has_responded else None, now)


def _wake_at(call: Call, flights: dict[Connection, Exchange]) -> float:
    """Returns when the call may hedge, in seconds. Its deadline is left to the exchanges, which know what was sent."""
    wake_at = call.wake_at
    if wake_at >= call.deadline:
        return math.inf
    for exchange in flights.values():
        if exchange.transfer_time:
            return max(wake_at / 1e6, monotonic() + MIN_RECHECK_INTERVAL)
    return (wake_at + 1) / 1e6


def finish(effect: Succeed, response: Any) -> Any:
    """Adds to a response what only the client knows."""
    if effect.is_hedged and isinstance(response, (Entry, WriteResult)):
        response.quorum_report = replace(response.quorum_report, hedged=True)
    if effect.is_incomplete and isinstance(response, WriteResult):
        response.incomplete = True
    return response


def error_of(effect: Fail | TimeOut, call: Call, request: Request[Any], errors: list[Error]) -> Error:
    """Returns the error with which a call has ended."""
    if isinstance(effect, Fail):
        return explain(errors[effect.error], request, effect.unknown is not None)
    error = Unavailable(f"no response within {call.profile.timeout / 1e6:.3g} s")
    error.nothing_written = False
    return explain(error, request, may_have_written=True)
