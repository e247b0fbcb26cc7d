"""The interface through which the shared code does I/O.

Routing, retries and locks are written once, as coroutines that await nothing but a `Backend`. The backend of
`AsyncClient` suspends them like any asyncio code. That of `Client` blocks instead, so they finish in a single step and
need no event loop.
"""

import math
import socket
import ssl
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine
from typing import Any, ClassVar, NamedTuple, Protocol

from ._config import Address
from ._session import Exchange, Session

# TCP keepalive probes start after this many idle seconds, and repeat at this interval.
KEEPALIVE = 15


class Event(Protocol):
    """What `threading.Event` and `asyncio.Event` have in common."""

    def set(self) -> None: ...

    def clear(self) -> None: ...

    def is_set(self) -> bool: ...


class Endpoint(NamedTuple):
    """Where to connect."""

    address: Address
    ip: str
    tls_name: str
    """The name for which the node's certificate must be valid."""


class Connection(ABC):
    """A socket that drives a `Session`."""

    def __init__(self, endpoint: Endpoint, session: Session) -> None:
        self.endpoint = endpoint
        self.session = session
        # The number of callers that have checked the connection out of the pool.
        self.users = 0

    @abstractmethod
    def is_usable(self) -> bool:
        """Returns whether the connection is still open, as far as is known without waiting."""

    @abstractmethod
    def interrupt(self) -> None:
        """Fails the requests of the connection's users."""

    @abstractmethod
    def close(self) -> None:
        """Closes a connection that has no users."""


class Backend(ABC):
    """Sockets, timers and background work, either with threads or with asyncio."""

    multiplexes: ClassVar[bool]
    """Whether a connection can have several users at once."""

    @property
    def has_stopped(self) -> bool:
        """Whether the backend can no longer do I/O, because its event loop is closed."""
        return False

    @abstractmethod
    async def resolve(self, address: Address) -> list[str]:
        """Returns the IP addresses of a host, or raises `OSError`."""

    @abstractmethod
    async def connect(self, endpoint: Endpoint, tls: ssl.SSLContext | None, hello: bytes, timeout: float) -> Connection:
        """Connects, sends the handshake `hello` and waits for the reply. Raises `OSError` or `Error`."""

    @abstractmethod
    async def race(self, exchanges: dict[Any, Exchange], until: float) -> None:
        """Starts or continues an exchange on each of these connections, until one has ended or the time has come."""

    async def exchange(self, exchanges: dict[Any, Exchange]) -> None:
        """Runs an exchange on each of these connections concurrently, until all have finished or failed."""
        while active := {connection: exchange for connection, exchange in exchanges.items() if exchange.remaining}:
            await self.race(active, math.inf)

    @abstractmethod
    async def sleep(self, seconds: float) -> None: ...

    @staticmethod
    @abstractmethod
    def event() -> Event: ...

    @abstractmethod
    async def wait(self, event: Any, timeout: float) -> bool:
        """Waits for at most `timeout` seconds until an event is set, and returns whether it is."""

    @abstractmethod
    def spawn(self, work: Coroutine[Any, Any, None]) -> None:
        """Runs a coroutine in the background."""

    def spawn_or_run(self, work: Coroutine[Any, Any, None]) -> None:
        """Runs a short-lived coroutine, in the background if that is possible."""
        self.spawn(work)

    @abstractmethod
    async def shield[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Runs a coroutine, which continues if the caller is cancelled."""

    @abstractmethod
    async def call(self, function: Callable[..., Any], *arguments: object) -> Any:
        """Calls a function of the application, and returns its result."""


def look_up(address: Address) -> list[str]:
    """Returns the IP addresses of a host. It blocks for as long as the name server takes."""
    return list({str(info[4][0]) for info in socket.getaddrinfo(*address, type=socket.SOCK_STREAM)})


def configure_socket(sock: socket.socket) -> None:
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    # macOS calls the idle time TCP_KEEPALIVE.
    for option in ["TCP_KEEPIDLE", "TCP_KEEPALIVE", "TCP_KEEPINTVL"]:
        if hasattr(socket, option):
            sock.setsockopt(socket.IPPROTO_TCP, getattr(socket, option), KEEPALIVE)
