"""The asyncio client."""

import asyncio
import os
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable
from datetime import datetime
from typing import Any, Concatenate, Self

from . import _commands
from ._asyncio import AsyncioBackend
from ._changes import BaseChanges, ChangePage
from ._commands import Quorum
from ._config import DEFAULT_HEDGE_PERCENT, DEFAULT_TIMEOUT, Config
from ._core import Core
from ._listing import Listing
from ._lock import BaseLock
from ._pipeline import BasePipeline
from ._protocol import Request
from ._types import Change, Data, Duration, Entry, Mergeable, WriteResult
from .errors import ClientClosed, Error

__all__ = ["AsyncChanges", "AsyncClient", "AsyncLock", "AsyncPipeline"]


def _awaitable[**P, T](
    command: Callable[P, Request[T]],
) -> Callable[Concatenate[AsyncClient, P], Coroutine[Any, Any, T]]:
    """Turns a command into a method that executes it."""

    async def method(self: AsyncClient, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return await self._get_core().execute(command(*args, **kwargs))

    return _commands.method_of(command, method)


class AsyncClient:
    """An asyncio client for a sloop cluster, with the arguments and methods of `Client`.

    All tasks share one connection to each core of a node. A request can be cancelled at any time without affecting
    others, but a cancelled write may still be applied. The client belongs to one event loop until that loop is closed.
    """

    def __init__(
        self,
        nodes: str | Iterable[str] = "localhost",
        *,
        token: str | bytes | None = None,
        timeout: Duration = DEFAULT_TIMEOUT,
        tls_ca: str | os.PathLike[str] | None = None,
        ssl_context: ssl.SSLContext | None = None,
        routing: bool = True,
        hedge_percent: int = DEFAULT_HEDGE_PERCENT,
    ) -> None:
        self._config = Config(nodes, token, timeout, tls_ca, ssl_context, routing, hedge_percent)
        self._state: tuple[AsyncioBackend, Core] | None = None
        self._pid = os.getpid()
        self._is_closed = False

    def __repr__(self) -> str:
        return f"{type(self).__name__}({str(self._config)!r})"

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        await self.aclose()

    @property
    def is_closed(self) -> bool:
        """Whether `aclose` has been called."""
        return self._is_closed

    async def aclose(self) -> None:
        """Closes all connections. Requests in flight and later ones raise `ClientClosed`, and held locks are lost."""
        if not self._is_closed:
            backend, core = self._bind()
            self._is_closed = True
            await backend.close(core.pool.close)

    get = _awaitable(_commands.get)
    put = _awaitable(_commands.put)
    patch = _awaitable(_commands.patch)
    delete = _awaitable(_commands.delete)
    touch = _awaitable(_commands.touch)
    add = _awaitable(_commands.add)
    siblings = _awaitable(_commands.siblings)
    ping = _awaitable(_commands.ping)
    info = _awaitable(_commands.info)
    ring = _awaitable(_commands.ring)

    async def update(
        self,
        key: Data,
        change: Callable[[Entry], Data | Change | Awaitable[Data | Change]],
        *,
        ttl: Duration | None = None,
        expires_at: float | datetime | None = None,
        quorum: Quorum | None = None,
        staleness: Duration | None = None,
        timeout: Duration | None = None,
    ) -> WriteResult | None:
        """Replaces a key's siblings with the result of `change`, which may be async. See `Client.update`."""
        read = _commands.get(key, quorum=quorum, staleness=staleness, timeout=timeout)
        return await self._get_core().update(read, change, ttl, expires_at)

    async def modify[M: Mergeable](
        self,
        key: Data,
        cls: type[M],
        change: Callable[[M], object],
        *,
        ttl: Duration | None = None,
        expires_at: float | datetime | None = None,
        quorum: Quorum | None = None,
        staleness: Duration | None = None,
        timeout: Duration | None = None,
    ) -> M:
        """Lets `change`, which may be async, mutate a key's merged value, and writes it back. See `Client.modify`."""
        read = _commands.get(key, quorum=quorum, staleness=staleness, timeout=timeout)
        return await self._get_core().modify(read, cls, change, ttl, expires_at)

    async def list(
        self,
        prefix: Data = b"",
        *,
        start: Data = b"",
        end: Data = b"",
        reverse: bool = False,
        limit: int | None = None,
        page_size: int = 1000,
        quorum: Quorum | None = None,
        timeout: Duration | None = None,
    ) -> AsyncIterator[bytes]:
        """Yields the keys that start with `prefix`, for use with `async for`. See `Client.list`."""
        listing = Listing(prefix, start, end, reverse, limit, page_size, quorum, timeout)
        while (keys := await listing.next_keys(self._get_core())) is not None:
            for key in keys:
                yield key

    async def entries(
        self,
        prefix: Data = b"",
        *,
        start: Data = b"",
        end: Data = b"",
        reverse: bool = False,
        limit: int | None = None,
        page_size: int = 128,
        quorum: Quorum | None = None,
        timeout: Duration | None = None,
    ) -> AsyncIterator[tuple[bytes, Entry]]:
        """Yields each key together with its entry, for use with `async for`. See `Client.entries`."""
        listing = Listing(prefix, start, end, reverse, limit, page_size, quorum, timeout)
        while (entries := await listing.next_entries(self._get_core())) is not None:
            for item in entries:
                yield item

    def changes(
        self, prefix: Data = b"", cursor: str | None = None, values: bool = True, follow: bool = True
    ) -> AsyncChanges:
        """Returns the pages of keys that have changed, for use with `async for`. See `Client.changes`."""
        return AsyncChanges(self._get_core, prefix, cursor, values, follow)

    def pipeline(self) -> AsyncPipeline:
        """Returns an empty pipeline, which sends many requests without a task for each."""
        return AsyncPipeline(self._get_core)

    def lock(
        self,
        key: Data,
        ttl: Duration = 10,
        *,
        blocking: bool = True,
        blocking_timeout: Duration | None = None,
        on_lost: Callable[[], object] | None = None,
    ) -> AsyncLock:
        """Returns a lock that is not yet acquired. `on_lost` runs in a task, and may be async. See `Client.lock`."""
        return AsyncLock(self._get_core, asyncio.Event, key, ttl, blocking, blocking_timeout, on_lost)

    def _get_core(self) -> Core:
        if self._is_closed:
            raise ClientClosed("the client is closed")
        if self._state and self._state[0].loop is asyncio.get_running_loop():
            return self._state[1]
        return self._bind()[1]

    def _bind(self) -> tuple[AsyncioBackend, Core]:
        """Returns the state for the running event loop."""
        loop = asyncio.get_running_loop()
        if self._state:
            previous = self._state[0].loop
            if previous is loop:
                return self._state
            if not previous.is_closed() and self._pid == os.getpid():
                raise Error("this AsyncClient is in use by another event loop: create a client for each loop")
        backend = AsyncioBackend(loop)
        self._state = backend, Core(self._config, backend)
        self._pid = os.getpid()
        return self._state


class AsyncChanges(BaseChanges):
    """An async iterator over the pages of the change feed. It can be continued after an exception or a cancellation."""

    def __aiter__(self) -> AsyncChanges:
        return self

    async def __anext__(self) -> ChangePage:
        page = await self._next_page()
        if page is None:
            raise StopAsyncIteration
        return page


class AsyncPipeline(BasePipeline):
    """Queues requests until `execute`, which is the only method to await. See `Pipeline`."""

    async def __aenter__(self) -> AsyncPipeline:
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        self.reset()

    async def execute(self, *, raise_on_error: bool = True) -> list[Any]:
        """Executes the queued requests, and returns the results in order. See `Pipeline.execute`."""
        return await self._execute(raise_on_error)


class AsyncLock(BaseLock[asyncio.Event]):
    """A lock with a lease, which a background task renews. Tasks can share it, but it is not reentrant.

    A task that is cancelled while it waits leaves the queue, and one that is cancelled in `release` still releases.
    """

    async def __aenter__(self) -> AsyncLock:
        await self._enter()
        return self

    async def __aexit__(self, exc_type: object, error: BaseException | None, traceback: object) -> None:
        await self._exit(error)

    async def acquire(self, blocking: bool | None = None, blocking_timeout: Duration | None = None) -> bool:
        """Waits for the lock, and returns False if it stays taken. See `Lock.acquire`."""
        return await self._acquire(blocking, blocking_timeout)

    async def release(self) -> None:
        """Releases the lock, or raises `LockLost` if the lease has ended before. See `Lock.release`."""
        await self._release()

    async def locked(self) -> bool:
        """Returns whether any client holds the lock."""
        return await self._locked()
