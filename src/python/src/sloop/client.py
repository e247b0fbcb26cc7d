"""The blocking client."""

import os
import ssl
import threading
from collections.abc import Callable, Iterable, Iterator
from datetime import datetime
from typing import Any, Concatenate, Self

from . import _commands
from ._changes import BaseChanges, ChangePage
from ._commands import Quorum
from ._config import DEFAULT_HEDGE_PERCENT, DEFAULT_TIMEOUT, Config
from ._core import Core
from ._listing import Listing
from ._lock import BaseLock
from ._pipeline import BasePipeline
from ._protocol import Request
from ._threads import ThreadBackend, run
from ._types import Change, Data, Duration, Entry, Mergeable, WriteResult
from .errors import ClientClosed

__all__ = ["Changes", "Client", "Lock", "Pipeline"]


def _blocking[**P, T](command: Callable[P, Request[T]]) -> Callable[Concatenate[Client, P], T]:
    """Turns a command into a method that executes it."""

    def method(self: Client, /, *args: P.args, **kwargs: P.kwargs) -> T:
        request = command(*args, **kwargs)
        return run(self._get_core().execute(request))

    return _commands.method_of(command, method)


class Client:
    """A client for a sloop cluster. Threads can share it, and it stays usable in a forked process.

    It connects on first use, sends each request to a replica of its key, and retries on other nodes until the timeout.

    Args:
        nodes: The addresses of some nodes, as a list or separated by commas. Each is "HOST" or "HOST:PORT".
        token: The authentication token.
        timeout: The time limit of a request in seconds, including its retries. It stands still while a large value
            keeps moving over a slow link.
        tls_ca: The path of the CA certificate that signed the nodes' certificates. It enables TLS.
        ssl_context: Enables TLS with your own settings, instead of `tls_ca`.
        routing: Whether to connect to the replicas of each key. If false, the client uses one of `nodes` at a time.
        hedge_percent: The maximum percentage of requests that also go to a second node because the first is slow. One
            further hedge per second is always allowed, as is any around an unresponsive node. 0 disables hedging.

    Raises:
        ArgumentError: If an argument is invalid, or `tls_ca` cannot be loaded.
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
        # The state for each process ID. A forked child must use neither its parent's sockets nor its operation IDs.
        self._cores: dict[int, Core] = {}
        self._is_closed = False

    def __repr__(self) -> str:
        return f"{type(self).__name__}({str(self._config)!r})"

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.close()

    @property
    def is_closed(self) -> bool:
        """Whether `close` has been called."""
        return self._is_closed

    def close(self) -> None:
        """Closes all connections. Requests in flight and later ones raise `ClientClosed`, and held locks are lost."""
        if not self._is_closed:
            core = self._get_core()
            self._is_closed = True
            core.pool.close()

    get = _blocking(_commands.get)
    put = _blocking(_commands.put)
    patch = _blocking(_commands.patch)
    delete = _blocking(_commands.delete)
    touch = _blocking(_commands.touch)
    add = _blocking(_commands.add)
    siblings = _blocking(_commands.siblings)
    ping = _blocking(_commands.ping)
    info = _blocking(_commands.info)
    ring = _blocking(_commands.ring)

    def update(
        self,
        key: Data,
        change: Callable[[Entry], Data | Change],
        *,
        ttl: Duration | None = None,
        expires_at: float | datetime | None = None,
        quorum: Quorum | None = None,
        staleness: Duration | None = None,
        timeout: Duration | None = None,
    ) -> WriteResult | None:
        """Reads a key, passes the entry to `change`, and replaces all of the entry's siblings with the returned value.

        `Change.DELETE` deletes them instead, and `Change.KEEP` writes nothing, in which case the result is None. A
        value for a key that has fields raises `ArgumentError`, because it would replace them. If the key has different
        values and `change` reads `entry.value` but not `entry.values()`, nothing is written: `SiblingsError` is raised.

        On a linearizable key this is atomic: it writes by compare-and-set, and starts again if another write came in
        between, so `change` may run several times. On an ordinary key, both values then remain as siblings.

        The key keeps its expiry (`Entry.expires_at`) unless `ttl` or `expires_at` is given; `ttl=math.inf` removes it.
        If an ordinary key expires between the read and the write, nothing is written and the result is None.

        `quorum`, `staleness` and `timeout` apply to the read, as in `get`. With `quorum=1`, the update needs only one
        replica, and the values that it has missed remain as siblings. The write has the same timeout, and uses the
        cluster's W, or a local quorum if the read does.
        """
        read = _commands.get(key, quorum=quorum, staleness=staleness, timeout=timeout)
        return run(self._get_core().update(read, change, ttl, expires_at))

    def modify[M: Mergeable](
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
        """Reads a key as a `Mergeable` of type `cls`, lets `change` mutate the value, writes it back, and returns it.

        An absent key starts as `cls()`. Concurrent writes, expiry and the options are handled as in `update`.
        """
        read = _commands.get(key, quorum=quorum, staleness=staleness, timeout=timeout)
        return run(self._get_core().modify(read, cls, change, ttl, expires_at))

    def list(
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
    ) -> Iterator[bytes]:
        """Yields the keys that start with `prefix`, ordered by partition and then by key.

        Keys with one hash tag share a partition, so they come in byte order. `start`, `end` and `reverse` need a prefix
        that has a complete tag, such as "order:{ann}/". A listing reflects earlier writes, but is not a snapshot.

        Args:
            prefix: The prefix of the keys.
            start: The lowest key to include, in either direction. It is a whole key, with the prefix.
            end: The lowest key that is too high to be included, also a whole key.
            reverse: Whether to start with the highest key.
            limit: The maximum number of keys in all.
            page_size: The maximum number of keys per request, from 1 to 1,000.
            quorum: Applies to each request, as in `get`.
            timeout: Overrides the client's timeout, which applies to each request.
        """
        listing = Listing(prefix, start, end, reverse, limit, page_size, quorum, timeout)
        while (keys := run(listing.next_keys(self._get_core()))) is not None:
            yield from keys

    def entries(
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
    ) -> Iterator[tuple[bytes, Entry]]:
        """Yields each key that `list` would, together with the entry that `get` would return for it."""
        listing = Listing(prefix, start, end, reverse, limit, page_size, quorum, timeout)
        while (entries := run(listing.next_entries(self._get_core()))) is not None:
            yield from entries

    def changes(
        self, prefix: Data = b"", cursor: str | None = None, values: bool = True, follow: bool = True
    ) -> Changes:
        """Returns an iterator over pages of the keys that start with `prefix` and have changed.

        A key may be reported more than once. Once the iterator has caught up, it polls 20 times per second, and yields
        a page each time, even an empty one. Its errors include `CursorExpired`, `InvalidCursor` and `ChangesDisabled`.

        Args:
            prefix: The prefix of the keys. A cursor is valid only for the same prefix.
            cursor: The `cursor` of the last page that you have applied, or "now" to skip the existing keys.
                Without one, all existing keys come first.
            values: Whether to get each key. Otherwise every entry is None.
            follow: Whether to wait for further changes. Otherwise the iterator calls `catch_up`, and ends there.
        """
        return Changes(self._get_core, prefix, cursor, values, follow)

    def pipeline(self) -> Pipeline:
        """Returns an empty pipeline, which sends many requests without waiting for each response."""
        return Pipeline(self._get_core)

    def lock(
        self,
        key: Data,
        ttl: Duration = 10,
        *,
        blocking: bool = True,
        blocking_timeout: Duration | None = None,
        on_lost: Callable[[], object] | None = None,
    ) -> Lock:
        """Returns the lock that a linearizable key represents, not yet acquired.

        Args:
            key: A key that starts with "=".
            ttl: How long the lock stays taken if this process dies. To survive the failure of a node, use 3 s or more.
            blocking: The default for `Lock.acquire`.
            blocking_timeout: The default for `Lock.acquire`.
            on_lost: Is called in a background thread if the lease ends before its release.
        """
        return Lock(self._get_core, threading.Event, key, ttl, blocking, blocking_timeout, on_lost)

    def _get_core(self) -> Core:
        if self._is_closed:
            raise ClientClosed("the client is closed")
        pid = os.getpid()
        core = self._cores.get(pid)
        if core is None:
            # These steps are atomic without a mutex, which another thread might hold during a fork.
            core = self._cores.setdefault(pid, Core(self._config, ThreadBackend()))
            for parent in self._cores.copy():
                if parent != pid and (inherited := self._cores.pop(parent, None)):
                    inherited.pool.close_inherited()
        return core


class Changes(BaseChanges):
    """An iterator over the pages of the change feed. After an exception, it can be continued without a gap."""

    def __iter__(self) -> Changes:
        return self

    def __next__(self) -> ChangePage:
        page = run(self._next_page())
        if page is None:
            raise StopIteration
        return page


class Pipeline(BasePipeline):
    """Queues requests until `execute`. Its commands are those of `Client`, but return the pipeline.

    It is not a transaction. Requests for the same key run in order, and all others concurrently.
    """

    def __enter__(self) -> Pipeline:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.reset()

    def execute(self, *, raise_on_error: bool = True) -> list[Any]:
        """Executes the queued requests, empties the pipeline, and returns the results in order.

        If requests fail, the first error is raised once all have finished. Without `raise_on_error`, each error takes
        the place of its result instead. The `nothing_written` of a raised error covers the whole pipeline.

        After a timeout or an unknown outcome, the later requests for the same key fail without being sent. To tell
        them apart, each write of a repeated key takes a round trip without `raise_on_error`. With it, they share one.
        """
        return run(self._execute(raise_on_error))


class Lock(BaseLock[threading.Event]):
    """A lock with a lease, which a background thread renews. Threads can share it, but it is not reentrant.

    As a context manager, it raises `LockError` if it cannot be acquired, and `LockLost` at the end if it was lost.
    """

    def __enter__(self) -> Lock:
        run(self._enter())
        return self

    def __exit__(self, exc_type: object, error: BaseException | None, traceback: object) -> None:
        run(self._exit(error))

    def acquire(self, blocking: bool | None = None, blocking_timeout: Duration | None = None) -> bool:
        """Waits for the lock, in turn with other waiters.

        Returns False if it is still taken after `blocking_timeout`, or at once without `blocking`. Raises an `Error` if
        the wait ends during an outage, and `LockLost` if the response takes most of the `ttl`.
        """
        return run(self._acquire(blocking, blocking_timeout))

    def release(self) -> None:
        """Releases the lock, but never that of another holder.

        Raises `LockLost` if the lease has ended before. After any other error, the lock may stay taken until its lease
        expires.
        """
        run(self._release())

    def locked(self) -> bool:
        """Returns whether any client holds the lock."""
        return run(self._locked())
