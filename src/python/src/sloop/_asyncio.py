"""The backend of `AsyncClient`: asyncio transports that all tasks share."""

import asyncio
import inspect
import math
import ssl
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from time import monotonic
from typing import Any, cast

from ._backend import Backend, Connection, Endpoint, configure_socket, look_up
from ._config import Address
from ._session import PROBE_DELAY, Exchange, Session
from .errors import Error

READ_BYTES = 64 * 1024
# The resolution of hedge delays. A timer costs about as much as a request, so it must not fire for every few of them.
HEDGE_TIMER_INTERVAL = 0.01


def _wake(future: asyncio.Future[None]) -> None:
    if not future.done():
        future.set_result(None)


class TransportConnection(Connection, asyncio.BufferedProtocol):
    """A multiplexed connection. Only callbacks of the event loop touch it, so a cancelled task cannot corrupt it."""

    def __init__(self, endpoint: Endpoint, backend: AsyncioBackend) -> None:
        super().__init__(endpoint, Session(endpoint.address, monotonic()))
        self._loop = backend.loop
        self._backend = backend
        self._transport: asyncio.Transport | None = None
        self._is_flush_scheduled = False
        # One timer serves all requests, because a timer for each would cost about as much as the request itself.
        self._timer: asyncio.TimerHandle | None = None
        self._timer_due = math.inf
        self.handshake_done: asyncio.Future[None] = self._loop.create_future()
        self.handshake_error: Exception | None = None
        self.closed: asyncio.Future[None] = self._loop.create_future()

    def is_usable(self) -> bool:
        return not self.session.is_closed

    def interrupt(self) -> None:
        self.close()

    def close(self) -> None:
        self.session.close("the client is closed")
        if self._timer:
            self._timer.cancel()
        if self._transport:
            self._transport.abort()
            self._transport = None

    def submit(self, exchange: Exchange) -> None:
        self.session.submit(exchange)
        if not self.session.is_waiting:
            self._flush()
        elif not self._is_flush_scheduled:
            # Other tasks are using the connection, so their requests can probably share a system call.
            self._is_flush_scheduled = True
            self._loop.call_soon(self._flush)
        if exchange.deadline < self._timer_due:
            self._set_timer(min(exchange.deadline, monotonic() + PROBE_DELAY))

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._backend.buffer

    def buffer_updated(self, nbytes: int) -> None:
        data = self._backend.buffer[:nbytes].tobytes()
        if not self.session.is_ready:
            self._continue_handshake(data)
            return
        self.session.receive(data, monotonic())
        if self.session.is_closed:
            self.close()
        elif self.session.has_unsent:
            self._flush()

    def connection_lost(self, exc: Exception | None) -> None:
        if not self.session.is_ready:
            self._continue_handshake(b"")
        self.session.close(str(exc or "the node closed the connection"))
        self._transport = None
        self.close()
        _wake(self.closed)

    def _continue_handshake(self, data: bytes) -> None:
        try:
            self.session.receive_handshake(data, monotonic())
        except Error as error:
            self.handshake_error = self.handshake_error or error
        if self.session.is_ready or self.handshake_error:
            _wake(self.handshake_done)

    def _flush(self) -> None:
        self._is_flush_scheduled = False
        # A transport logs a warning about writes between a failure and `connection_lost`.
        if self._transport and not self._transport.is_closing() and (data := self.session.data_to_send(monotonic())):
            self._transport.write(data)

    def _set_timer(self, due: float) -> None:
        if self._timer:
            self._timer.cancel()
        self._timer_due = due
        self._timer = self._loop.call_later(max(due - monotonic(), 0.001), self._on_timer)

    def _on_timer(self) -> None:
        # Input was last polled at about this time. If other callbacks have blocked since, the node is not to blame.
        polled_at, self._timer_due = self._timer_due, math.inf
        self._flush()
        due = self.session.check_timeouts(polled_at)
        if self.session.is_closed:
            self.close()
        elif self.session.is_waiting or self.session.has_unsent:
            self._set_timer(due)


class AsyncioBackend(Backend):
    multiplexes = True

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        # All connections read into this buffer, and copy their input out of it at once.
        self.buffer = memoryview(bytearray(READ_BYTES))
        self._background: set[asyncio.Future[Any]] = set()
        self._shielded: set[asyncio.Future[Any]] = set()
        self._transports: set[asyncio.Future[Any]] = set()
        # The races that end at a given time. As on a connection, one timer serves them all.
        self._races: dict[asyncio.Future[None], float] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._timer_due = math.inf

    @property
    def has_stopped(self) -> bool:
        return self.loop.is_closed()

    async def resolve(self, address: Address) -> list[str]:
        found: Future[list[str]] = Future()

        def run() -> None:
            if found.set_running_or_notify_cancel():
                try:
                    found.set_result(look_up(address))
                except OSError as error:
                    found.set_exception(error)

        # A lookup cannot be cancelled. In the loop's executor, it would keep the program from exiting.
        threading.Thread(target=run, name="sloop", daemon=True).start()
        return await asyncio.wrap_future(found)

    async def connect(self, endpoint: Endpoint, tls: ssl.SSLContext | None, hello: bytes, timeout: float) -> Connection:
        connection = TransportConnection(endpoint, self)
        name = endpoint.tls_name if tls else None
        try:
            async with asyncio.timeout(timeout):
                transport, _ = await self.loop.create_connection(
                    lambda: connection, endpoint.ip, endpoint.address.port, ssl=tls, server_hostname=name
                )
                _track(connection.closed, self._transports)
                if not transport.is_closing():
                    configure_socket(transport.get_extra_info("socket"))
                    transport.write(hello)
                await connection.handshake_done
            if connection.handshake_error:
                raise connection.handshake_error
        except BaseException:
            connection.close()
            raise
        return connection

    async def race(self, exchanges: dict[TransportConnection, Exchange], until: float) -> None:
        future = self.loop.create_future()
        on_done = partial(_wake, future)
        for connection, exchange in exchanges.items():
            exchange.on_done = on_done
            if not exchange.remaining:
                on_done()
            elif not exchange.is_submitted:
                connection.submit(exchange)
        self._races[future] = until
        if until + HEDGE_TIMER_INTERVAL < self._timer_due:
            self._set_timer(until)
        try:
            await future
        except asyncio.CancelledError:
            for connection, exchange in exchanges.items():
                connection.session.cancel(exchange, "cancelled")
            raise
        finally:
            del self._races[future]

    def _set_timer(self, due: float) -> None:
        if self._timer:
            self._timer.cancel()
        now = monotonic()
        self._timer_due = max(due, now + HEDGE_TIMER_INTERVAL)
        self._timer = self.loop.call_later(self._timer_due - now, self._on_timer)

    def _on_timer(self) -> None:
        # Input was last polled at about this time. If other callbacks have blocked since, the node is not to blame.
        polled_at, self._timer_due, self._timer = self._timer_due, math.inf, None
        due = math.inf
        for future, until in self._races.items():
            if until <= polled_at:
                _wake(future)
            elif until < due:
                due = until
        if due < math.inf:
            self._set_timer(due)

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    @staticmethod
    def event() -> asyncio.Event:
        return asyncio.Event()

    async def wait(self, event: asyncio.Event, timeout: float) -> bool:
        if not event.is_set():
            with suppress(TimeoutError):
                async with asyncio.timeout(None if timeout == math.inf else timeout):
                    await event.wait()
        return event.is_set()

    def spawn(self, work: Coroutine[Any, Any, None]) -> None:
        _track(self.loop.create_task(work), self._background)

    async def shield[T](self, work: Coroutine[Any, Any, T]) -> T:
        task = self.loop.create_task(work)
        _track(task, self._shielded)
        return await asyncio.shield(task)

    async def call(self, function: Callable[..., Any], *arguments: object) -> Any:
        result = function(*arguments)
        return await result if inspect.isawaitable(result) else result

    async def close(self, close_pool: Callable[[], None]) -> None:
        """Lets the releases of locks finish, closes the pool, and waits for the end of all tasks and transports."""
        try:
            if self._shielded:
                await asyncio.wait(self._shielded)
        finally:
            close_pool()
            if self._timer:
                self._timer.cancel()
            # The caller may be the `on_lost` callback of a lock.
            tasks = self._background - {asyncio.current_task()}
            for task in tasks:
                # A task that is cancelled before its first step would skip its `finally` blocks.
                self.loop.call_soon(task.cancel)
        if tasks or self._transports:
            await asyncio.wait(tasks | self._transports)


def _track(future: asyncio.Future[Any], pending: set[asyncio.Future[Any]]) -> None:
    pending.add(future)
    future.add_done_callback(pending.discard)
