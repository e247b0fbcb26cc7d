"""The backend of `Client`: blocking I/O, and threads for background work."""

import contextlib
import inspect
import select
import socket
import ssl
import threading
import time
from collections.abc import Callable, Collection, Coroutine
from time import monotonic
from typing import Any

from ._backend import Backend, Connection, Endpoint, configure_socket, look_up
from ._config import Address
from ._session import Exchange, Session
from .errors import ArgumentTypeError

# This is more than a TLS record, so a read leaves no decrypted data behind, which polling would miss.
READ_BYTES = 64 * 1024
WRITE_BYTES = 256 * 1024
_WOULD_BLOCK = BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError


def run[T](work: Coroutine[Any, Any, T]) -> T:
    """Runs a coroutine of the shared code, which never suspends with this backend."""
    try:
        work.send(None)
    except StopIteration as stop:
        result: T = stop.value
        return result
    raise AssertionError("a coroutine of the blocking client has suspended")


class SocketConnection(Connection):
    """A non-blocking socket that one thread uses at a time."""

    def __init__(self, endpoint: Endpoint, session: Session, sock: socket.socket) -> None:
        super().__init__(endpoint, session)
        self.socket = sock
        self.output = memoryview(b"")
        # Polling this is much cheaper than a read that fails. Windows lacks it.
        self.input_poll = select.poll() if hasattr(select, "poll") else None
        if self.input_poll:
            self.input_poll.register(sock, select.POLLIN)

    def is_usable(self) -> bool:
        # The node may have closed an idle connection. Noticing that now spares a write an unknown outcome.
        read_at = monotonic()
        if not self.input_poll or self.input_poll.poll(0):
            self.read()
        if self.session.is_waiting:
            self.session.check_timeouts(read_at)
        return not self.session.is_closed and not self.output

    def interrupt(self) -> None:
        with contextlib.suppress(OSError):
            # The method of `SSLSocket` would also discard the TLS state, which the other thread is using.
            socket.socket.shutdown(self.socket, socket.SHUT_RDWR)

    def close(self) -> None:
        self.socket.close()

    def read(self) -> None:
        """Passes the available input to the session."""
        try:
            while data := self.socket.recv(READ_BYTES):
                self.session.receive(data, monotonic())
                if not self.session.is_waiting or self.session.is_closed:
                    return
            self.session.close("the node closed the connection")
        except _WOULD_BLOCK:
            pass
        except OSError as error:
            self.session.close(str(error))

    def write(self, now: float) -> None:
        """Sends as much of the session's output as the socket accepts."""
        try:
            while output := self.output or memoryview(self.session.data_to_send(now)):
                self.output = output
                self.output = output[self.socket.send(output[:WRITE_BYTES]) :]
                if not self.output and not self.session.has_unsent:
                    return
        except _WOULD_BLOCK:
            pass
        except OSError as error:
            self.session.close(str(error))


def _wait_for_io(connections: Collection[SocketConnection], timeout: float) -> None:
    first, *others = connections
    if first.input_poll and not (others or first.output):
        first.input_poll.poll(1000 * timeout)
    # `select` cannot handle high file descriptors, but Windows has nothing else.
    elif hasattr(select, "poll"):
        poll = select.poll()
        for connection in connections:
            poll.register(connection.socket, select.POLLIN | select.POLLOUT if connection.output else select.POLLIN)
        poll.poll(1000 * timeout)
    else:
        writers = [connection.socket for connection in connections if connection.output]
        select.select([connection.socket for connection in connections], writers, [], timeout)


class ThreadBackend(Backend):
    multiplexes = False

    async def resolve(self, address: Address) -> list[str]:
        return look_up(address)

    async def connect(self, endpoint: Endpoint, tls: ssl.SSLContext | None, hello: bytes, timeout: float) -> Connection:
        session = Session(endpoint.address, monotonic())
        sock = socket.create_connection((endpoint.ip, endpoint.address.port), timeout)
        try:
            configure_socket(sock)
            if tls:
                sock = tls.wrap_socket(sock, server_hostname=endpoint.tls_name)
            sock.sendall(hello)
            while not session.is_ready:
                session.receive_handshake(sock.recv(READ_BYTES), monotonic())
            sock.setblocking(False)
        except BaseException:
            sock.close()
            raise
        return SocketConnection(endpoint, session, sock)

    async def race(self, exchanges: dict[SocketConnection, Exchange], until: float) -> None:
        for connection, exchange in exchanges.items():
            if not exchange.is_submitted:
                connection.session.submit(exchange)
        # Timeouts go by the time of the last read, so that the node is not blamed while this thread waits for the GIL.
        read_at = monotonic()
        while True:
            due, is_over = until, False
            for connection, exchange in exchanges.items():
                connection.write(monotonic())
                due = min(due, connection.session.check_timeouts(read_at))
                is_over = is_over or not exchange.remaining
            if is_over:
                return
            _wait_for_io(exchanges, max(due - monotonic(), 0.001))
            read_at = monotonic()
            for connection, exchange in exchanges.items():
                connection.read()
                is_over = is_over or not exchange.remaining
            if is_over or read_at >= until:
                return

    async def sleep(self, seconds: float) -> None:
        time.sleep(seconds)

    @staticmethod
    def event() -> threading.Event:
        return threading.Event()

    async def wait(self, event: threading.Event, timeout: float) -> bool:
        return event.wait(min(timeout, threading.TIMEOUT_MAX))

    def spawn(self, work: Coroutine[Any, Any, None]) -> None:
        threading.Thread(target=run, args=[work], name="sloop", daemon=True).start()

    def spawn_or_run(self, work: Coroutine[Any, Any, None]) -> None:
        try:
            self.spawn(work)
        except RuntimeError:
            # The process has too many threads, or is exiting: Python starts none while it shuts down.
            run(work)

    async def shield[T](self, work: Coroutine[Any, Any, T]) -> T:
        return await work

    async def call(self, function: Callable[..., Any], *arguments: object) -> Any:
        result = function(*arguments)
        if inspect.iscoroutine(result):
            result.close()
            raise ArgumentTypeError("Client cannot call an async function: use AsyncClient")
        return result
