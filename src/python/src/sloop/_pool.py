"""The connection pool: finds the cluster, keeps the ring up to date, and opens the connections that routing wants."""

import contextlib
import copy
import logging
import math
import os
import random
import ssl
import threading
from collections import defaultdict, deque
from collections.abc import Awaitable, Callable, Collection
from dataclasses import dataclass, field
from functools import partial
from time import monotonic
from typing import Any

from . import _commands
from ._backend import Backend, Connection, Endpoint, Event
from ._config import Address, Config
from ._protocol import (
    ANY_CORE,
    CHANGE_FEED,
    CHANGES,
    FIELDS,
    HASHES,
    KEY_TTL,
    LARGE_HASHES,
    LISTED_VALUES,
    LOOKUP,
    NOT_FOUND,
    PROGRESS_REPORTS,
    QUERIES,
    TOO_MANY_CONNECTIONS,
    Request,
    handshake,
)
from ._reach import is_local, restrict
from ._routing import REDIAL_INTERVAL, CachedRoute, Router, Target
from ._session import PING_TIMEOUT, PORT_HINT, PROBE_DELAY, Exchange
from ._types import Ring
from .errors import AuthenticationError, ClientClosed, Error, ServerError, TLSError, Unavailable

log = logging.getLogger("sloop")

# The ring is refreshed at this interval while the client is in use.
REFRESH_INTERVAL = 3.0
# How long to wait for a handshake before giving other nodes another chance. It may still finish in the background.
HANDSHAKE_WAIT = 2.0
# The timeout of a connection attempt in the background, which does not depend on that of any request.
CONNECT_TIMEOUT = 10.0
# Minimum interval between searches for a better seed node while there is a connection.
FAILOVER_INTERVAL = 1.0
# The additional connections of a burst of threads are closed after this much idle time.
SPARE_IDLE_TIMEOUT = 60.0
# How long a thread waits for a free connection to a full node, before it takes a slot that another client may need.
SHARED_CONNECTION_WAIT = 0.25
# The interval at which a write that looks for a majority checks for new connections.
SEARCH_INTERVAL = 0.002
# OpenSSL's verification codes for a certificate that is not valid for the host name or the IP address.
NAME_MISMATCH = (62, 64)


def target_of(connection: Connection) -> Target:
    return Target(connection.session.welcome.node, connection.session.welcome.core)


@dataclass
class _Discovery:
    """A search for a node that responds, which all callers that need a connection share."""

    addresses: list[Address]
    finished: Event
    error: Error | None = None
    # The addresses that are waiting for the name server.
    resolving: set[Address] = field(default_factory=set)

    def describe(self, errors: list[Error]) -> str:
        """Explains why each address has failed. `errors` are those of the first addresses."""
        unresolved = "cannot resolve the host name: no response from the name server"
        reasons = [
            f"{address}: {unresolved if address in self.resolving else error}"
            for address, error in zip(self.addresses, errors, strict=False)
        ]
        return "cannot connect to " + "; ".join(reasons)


@dataclass(eq=False)
class _Waiter:
    """A thread that waits for another one to hand over its connection."""

    served: Event
    connection: Connection | None = None


class Pool:
    """The connections of a client. It is thread-safe, and never holds its mutex while it waits."""

    def __init__(self, config: Config, backend: Backend) -> None:
        self.is_closed = False
        self.router = Router(config.seeds)
        self._config = config
        self._backend = backend
        self._mutex = threading.RLock()
        self._connections: dict[Target, list[Connection]] = {}
        self._waiters: defaultdict[str, deque[_Waiter]] = defaultdict(deque)
        # The targets to which a spare connection is being opened.
        self._growing: set[Target] = set()
        self._discovery: _Discovery | None = None
        self._next_failover = -math.inf
        # The seed nodes to which searches are connecting, and until when they wait for them.
        self._dialing: set[Address] = set()
        self._seeds_awaited_until = -math.inf
        self._seeds_dialed_at = -math.inf
        self._next_refresh = monotonic() + REFRESH_INTERVAL
        # The cluster ID from the first connection. A node at the same address may later belong to another cluster.
        self._cluster: int | None = None
        self._resolved_seeds: list[Address] | None = None

    async def checkout(
        self,
        request: Request[Any],
        tried: Collection[str],
        deadline: float,
        held: dict[Target, Connection],
        node: str | None = None,
    ) -> Connection:
        """Returns the connection for a request, to `node` if possible. It is then in `held`, for one `release`."""
        may_fail_over = True
        while True:
            now = monotonic()
            with self._mutex:
                if self.is_closed:
                    raise ClientClosed("the client is closed")
                chosen = self.router.target_at(request, node) if node else None
                target, is_last_resort = (chosen, False) if chosen else self.router.route(request, tried, now)
                discovery = self._discover(now) if target is None or (is_last_resort and may_fail_over) else None
                if self.router.wanted or now >= self._next_refresh:
                    self._start_background_work(now)
                free = self._claim(target) if target and not (discovery or held) else None
            if free and target:
                if self._if_usable(free):
                    held[target] = free
                    return free
            elif discovery and target:
                may_fail_over = False
                await self._backend.wait(discovery.finished, min(PROBE_DELAY, (deadline - now) / 2))
            elif discovery:
                await self._wait_for(discovery, deadline)
            elif target and (connection := held.get(target) or await self.take(target, deadline, held.values())):
                held[target] = connection
                return connection

    def checkout_at_once(
        self, request: Request[Any], route: CachedRoute, held: dict[Target, Connection], now: float
    ) -> Connection | None:
        """Does what `checkout` does for a first attempt, or returns None if that takes more than a free connection."""
        with self._mutex:
            # The change feed needs the router every time, to keep a standby connection.
            if route.target is None and request.kind != CHANGES:
                choice = self.router.route(request, (), now)
                route.target = None if choice.is_last_resort else choice.target
            target = route.target
            if target is None or self.is_closed or self.router.wanted or now >= self._next_refresh:
                return None
            free = self._claim(target)
        if free and self._if_usable(free):
            held[target] = free
            return free
        return None

    def describe_route(self, request: Request[Any]) -> CachedRoute:
        return self.router.describe(request, self._mutex)

    def targets(self, requests: list[Request[Any]]) -> list[Target | None]:
        """Returns the best open connection for each request."""
        now = monotonic()
        with self._mutex:
            return [self.router.route(request, (), now).target for request in requests]

    def standby(self, request: Request[Any], avoided: Collection[str]) -> Target | None:
        """Returns a healthy open connection to a node that is not `avoided`, or else opens one for later."""
        now = monotonic()
        with self._mutex:
            if self.is_closed:
                return None
            target, is_last_resort = self.router.route(request, avoided, now)
            if is_last_resort:
                self._discover(now)
            self._start_background_work(now)
        return None if is_last_resort else target

    def is_connected(self, node: str) -> bool:
        with self._mutex:
            return any(target.node == node for target in self._connections)

    async def ask(self, node: str, request: Request[Any], question: Request[Any], until: float) -> bool:
        """Returns whether a node answers a question `until` the given time, over its connection for `request`."""
        with self._mutex:
            target = self.router.target_at(request, node)
        with contextlib.suppress(Error):
            if target and monotonic() < until and (connection := await self.take(target, until)):
                is_interrupted = True
                try:
                    now = monotonic()
                    exchange = Exchange([question], until - now, PING_TIMEOUT, now)
                    await self._backend.exchange({connection: exchange})
                    is_interrupted = False
                    return not isinstance(exchange.responses[0], Unavailable)
                finally:
                    self.release(connection, is_interrupted)
        return False

    async def discover(
        self, request: Request[Any], tried: Collection[str], until: float
    ) -> tuple[list[str], list[str]]:
        """Returns the connected nodes, best first, and the key's replicas, once one outside `tried` is connected.

        Routing takes what is connected and seems up, but in a partition the replicas that seem down may be the
        majority. This connects to them and to the seed nodes, and waits for that at most `until` the given time.
        """
        router = self.router
        dialed_with_ring = None
        while True:
            now = monotonic()
            with self._mutex:
                replicas = router.replicas(request)
                untried = {node.name: node for node in replicas if node.name not in tried}
                found = router.connected(), [node.name for node in replicas]
                if self.is_closed or (replicas and not untried) or not untried.keys().isdisjoint(found[0]):
                    return found
                # Once more when the ring arrives. Any further dials would keep it waiting for nodes that are down.
                if dialed_with_ring != bool(replicas):
                    dialed_with_ring = bool(replicas)
                    router.want_replicas(request, untried.values(), now)
                    self._dial_seeds(now)
                    self._start_background_work(now)
                is_dialing = any(router.is_awaited(name, now) for name in untried)
                is_dialing |= bool(self._dialing) and now < self._seeds_awaited_until
                if not is_dialing or now >= until:
                    return found
            await self._backend.sleep(SEARCH_INTERVAL)

    def _dial_seeds(self, now: float) -> None:
        """Connects to the seed nodes without a connection, unless that was tried recently."""
        if now >= self._seeds_dialed_at + REDIAL_INTERVAL:
            wait = self.router.dial_wait(self._seeds_dialed_at > -math.inf)
            self._seeds_dialed_at = now
            for address in set(self.router.addresses()) - self._dialing:
                self._seeds_awaited_until = now + wait
                self._dialing.add(address)
                self._backend.spawn_or_run(self._dial_seed(address))

    async def _dial_seed(self, address: Address) -> None:
        try:
            await self._open(_Discovery([address], self._backend.event()), address)
        except Error as error:
            log.info("cannot connect to %s: %s", address, error)
        finally:
            with self._mutex:
                self._dialing.discard(address)

    def release(self, connection: Connection, is_interrupted: bool) -> None:
        """Returns a connection to the pool. `is_interrupted` means that an exception has ended its use."""
        with self._mutex:
            connection.users -= 1
            if self.is_closed or (is_interrupted and not self._backend.multiplexes):
                self._discard(connection)
            elif connection.session.is_closed:
                self._discard(connection)
                self._on_failure(target_of(connection).node)
            elif self._waiters and (waiters := self._waiters.get(target_of(connection).node)):
                connection.users += 1
                waiter = waiters.popleft()
                waiter.connection = connection
                waiter.served.set()

    def on_rejection(self, connection: Connection) -> None:
        with self._mutex:
            self.router.on_rejection(target_of(connection))

    def close(self) -> None:
        with self._mutex:
            self.is_closed = True
            for connection in self._all():
                if connection.users:
                    connection.interrupt()
                else:
                    self._discard(connection)
            if self._discovery:
                self._discovery.finished.set()

    def close_inherited(self) -> None:
        """Closes a forked child's copies of the sockets. The mutex may be held by a thread that no longer exists."""
        for connection in self._all():
            connection.close()

    def _all(self) -> list[Connection]:
        return [connection for connections in self._connections.values() for connection in connections]

    async def take(self, target: Target, deadline: float, held: Collection[Connection] = ()) -> Connection | None:
        """Checks out a connection to a target, or to any core of a full node. Returns None if the caller must retry."""
        with self._mutex:
            if target not in self._connections:
                return None
            candidates = self._connections[target]
            if is_full := self.router.is_full(target.node, monotonic()):
                candidates = candidates + [each for each in self._all() if target_of(each).node == target.node]
            for connection in candidates:
                if connection in held:
                    return connection
                if is_free := connection.users == 0 or self._backend.multiplexes:
                    connection.users += 1
                    break
            if must_wait := is_full and not is_free:
                waiter = _Waiter(self._backend.event())
                self._waiters[target.node].append(waiter)
        if must_wait:
            shared = await self._wait_for_release(target.node, waiter, deadline)
            return shared or await self._open_another(connection, ANY_CORE, deadline)
        if not is_free:
            return await self._open_another(connection, target.core, deadline)
        return self._if_usable(connection)

    def take_free(self, target: Target) -> Connection | None:
        """Checks out a connection without waiting. If other threads use them all, it opens one for later."""
        with self._mutex:
            free = self._claim(target)
            if free is None and target in self._connections and target not in self._growing:
                self._growing.add(target)
                self._backend.spawn_or_run(self._open_spare(self._connections[target][0], target))
        return free and self._if_usable(free)

    def _claim(self, target: Target) -> Connection | None:
        for connection in self._connections.get(target, ()):
            if not connection.users or self._backend.multiplexes:
                connection.users += 1
                return connection
        return None

    async def _open_spare(self, busy: Connection, target: Target) -> None:
        try:
            with contextlib.suppress(Error):
                is_full = self.router.is_full(target.node, monotonic())
                if not is_full and (spare := await self._open_another(busy, target.core, math.inf)):
                    self.release(spare, is_interrupted=False)
        finally:
            with self._mutex:
                self._growing.discard(target)

    def _if_usable(self, connection: Connection) -> Connection | None:
        """Returns a connection that was just checked out, or discards it if it has broken."""
        is_usable = False
        try:
            is_usable = connection.is_usable()
        finally:
            if not is_usable:
                with self._mutex:
                    connection.users -= 1
                    self._discard(connection)
        return connection if is_usable else None

    async def _wait_for_release(self, node: str, waiter: _Waiter, deadline: float) -> Connection | None:
        """Returns the connection that a queued waiter gets, or None if none is released soon."""
        is_interrupted = True
        try:
            await self._backend.wait(waiter.served, min(SHARED_CONNECTION_WAIT, (deadline - monotonic()) / 2))
            is_interrupted = False
        finally:
            with self._mutex:
                if waiter.connection is None:
                    self._waiters[node].remove(waiter)
                elif is_interrupted:
                    self.release(waiter.connection, is_interrupted=False)
        return waiter.connection

    def _add(self, connection: Connection) -> None:
        target = target_of(connection)
        with self._mutex:
            if self.is_closed:
                connection.close()
                raise ClientClosed("the client is closed")
            self.router.on_open(target, connection.endpoint.address, connection.session.connect_time)
            connections = self._connections.setdefault(target, [])
            if connection.users or not connections:
                connections.append(connection)
            else:
                connection.close()

    def _discard(self, connection: Connection) -> None:
        target = target_of(connection)
        connections = self._connections.get(target, [])
        if connection in connections:
            connections.remove(connection)
            if not connections:
                del self._connections[target]
                self.router.on_close(target)
        connection.close()

    def _on_failure(self, node: str) -> None:
        log.info("lost a connection to node %s", node)
        now = monotonic()
        self.router.on_failure(node, now)
        self._next_refresh = now
        # Other idle connections are probably broken too, if they lead to this node or a firewall has forgotten them.
        for other in self._all():
            if not other.users and (target_of(other).node == node or now - other.session.active_at > REFRESH_INTERVAL):
                self._discard(other)

    def _start_background_work(self, now: float) -> None:
        while self.router.wanted:
            self._backend.spawn_or_run(self._open_wanted(*self.router.wanted.pop()))
        if now >= self._next_refresh:
            self._next_refresh = now + REFRESH_INTERVAL
            for _, *spares in list(self._connections.values()):
                for spare in spares:
                    if not spare.users and now - spare.session.active_at > SPARE_IDLE_TIMEOUT:
                        self._discard(spare)
            if self._config.routing and self._connections:
                self._backend.spawn_or_run(self._refresh(random.choice(list(self._connections))))

    def _discover(self, now: float) -> _Discovery | None:
        """Starts a discovery or returns the current one. Returns None if the open connections have to do."""
        if self._discovery is None and (not self._connections or now >= self._next_failover):
            if self._connections:
                self._next_failover = now + FAILOVER_INTERVAL
            if addresses := self.router.addresses():
                discovery = self._discovery = _Discovery(addresses, self._backend.event())
                self._backend.spawn_or_run(self._run_discovery(discovery))
                return discovery
        return self._discovery

    async def _run_discovery(self, discovery: _Discovery) -> None:
        try:
            errors = await self._race([partial(self._open, discovery, address) for address in discovery.addresses])
            if errors:
                error = discovery.error = copy.copy(_most_relevant(errors))
                error.args = (discovery.describe(errors),)
                error.retryable = not isinstance(error, AuthenticationError) and any(each.retryable for each in errors)
        finally:
            with self._mutex:
                self._discovery = None
            discovery.finished.set()

    async def _wait_for(self, discovery: _Discovery, deadline: float) -> None:
        is_finished = await self._backend.wait(discovery.finished, deadline - monotonic())
        if self._connections or self.is_closed:
            return
        if discovery.error:
            raise discovery.error
        if not is_finished or monotonic() >= deadline:
            raise Unavailable(discovery.describe([_no_response()] * len(discovery.addresses)))

    async def _race(self, attempts: list[Callable[[], Awaitable[object]]]) -> list[Error]:
        """Waits until one of the attempts succeeds. If none does, returns the errors of those that were started.

        Each starts 250 ms after the previous one, or as soon as that fails (RFC 8305, §5). A wrong token ends the race.
        """
        outcomes: dict[int, Error | None] = {}
        changed = self._backend.event()

        async def run(index: int) -> None:
            try:
                await attempts[index]()
                outcomes[index] = None
            except Error as error:
                outcomes[index] = error
            changed.set()

        for index in range(len(attempts)):
            if self.is_closed:
                return []
            is_last = index == len(attempts) - 1
            self._backend.spawn_or_run(run(index))
            until = monotonic() + (HANDSHAKE_WAIT if is_last else PROBE_DELAY)
            while await self._backend.wait(changed, until - monotonic()):
                changed.clear()
                known = outcomes.copy()
                if None in known.values() or self.is_closed:
                    return []
                if any(isinstance(error, AuthenticationError) for error in known.values()):
                    return [known.get(i) or _no_response() for i in range(index + 1)]
                if len(known) == len(attempts) or (index in known and not is_last):
                    break
        return [outcomes.get(i) or _no_response() for i in range(len(attempts))]

    async def _open(self, discovery: _Discovery, address: Address) -> None:
        """Adds a connection to the first IP address of a host that responds."""
        discovery.resolving.add(address)
        try:
            ips = [address.host] if address.is_ip else await self._backend.resolve(address)
        except OSError as error:
            raise Unavailable(f"cannot resolve the host name: {_describe(error)}") from error
        finally:
            discovery.resolving.discard(address)
        random.shuffle(ips)
        if len(ips) == 1:
            await self._open_at(address, ips[0], ANY_CORE)
        elif errors := await self._race([partial(self._open_at, address, ip, ANY_CORE) for ip in ips]):
            raise _most_relevant(errors)

    async def _open_wanted(self, wanted: Target, address: Address) -> None:
        reached = None
        try:
            ip = address.host
            with self._mutex:
                # The address is that of an open connection if the node advertises none, and may then be a host name.
                ip = next((each.endpoint.ip for each in self._all() if each.endpoint.address == address), ip)
            reached = await self._open_core(wanted, address, ip)
        except Error as error:
            log.info("cannot connect to node %s at %s: %s", wanted.node, address, error)
        finally:
            with self._mutex:
                self.router.on_connect_finished(wanted, reached, monotonic())

    async def _open_core(self, wanted: Target, address: Address, ip: str) -> Target:
        """Connects to a core, or settles for another core of a full node. Returns the one that requests will use."""
        try:
            return await self._open_at(address, ip, wanted.core)
        except Error as error:
            if not _is_full(error):
                raise
        with self._mutex:
            self.router.on_full(wanted.node, monotonic())
            other = next((target for target in self._connections if target.node == wanted.node), None)
        return other or await self._open_at(address, ip, ANY_CORE)

    async def _open_at(self, address: Address, ip: str, core: int) -> Target:
        # Certificates need not cover the addresses in the ring, so that of any seed node is accepted there as well.
        seeds = self._config.seeds
        names = [address.host] if address in seeds else [address.host, *dict.fromkeys(seed.host for seed in seeds)]
        while True:
            try:
                connection = await self._connect(Endpoint(address, ip, names.pop(0)), core, CONNECT_TIMEOUT)
                break
            except TLSError as error:
                if not names or getattr(error.__cause__, "verify_code", None) not in NAME_MISMATCH:
                    raise
        try:
            if self._config.routing:
                await self._fetch_ring(connection)
            if connection.session.is_closed:
                raise Unavailable("the connection broke after the handshake")
        except BaseException:
            connection.close()
            raise
        self._add(connection)
        return target_of(connection)

    async def _open_another(self, busy: Connection, core: int, deadline: float) -> Connection | None:
        """Opens a connection because other threads use the existing ones. Returns None if the node is full."""
        timeout = min(2 * PING_TIMEOUT + 4 * busy.session.connect_time, max(deadline - monotonic(), 0.001))
        node = target_of(busy).node
        try:
            connection = await self._connect(busy.endpoint, core, timeout)
        except Error as error:
            with self._mutex:
                if not _is_full(error):
                    self._on_failure(node)
                elif core != ANY_CORE:
                    self.router.on_full(node, monotonic())
                    return None
            error.args = (f"cannot connect to {busy.endpoint.address}: {error}",)
            raise
        connection.users = 1
        self._add(connection)
        return connection

    async def _connect(self, endpoint: Endpoint, core: int, timeout: float) -> Connection:
        features = PROGRESS_REPORTS | FIELDS | KEY_TTL | CHANGE_FEED | LOOKUP | HASHES | NOT_FOUND
        features |= LARGE_HASHES | LISTED_VALUES | QUERIES
        hello = handshake(self._config.token, core, features)
        try:
            connection = await self._backend.connect(endpoint, self._config.tls, hello, timeout)
        except ssl.SSLCertVerificationError as error:
            raise TLSError(f"the node's certificate was rejected: {error.verify_message}") from error
        except TimeoutError as error:
            raise _no_response() from error
        except OSError as error:
            if type(error) is ssl.SSLError:
                hint = f"check that the node has a certificate, and that {PORT_HINT}"
                raise TLSError(f"the TLS handshake failed ({error.reason}): {hint}") from error
            raise Unavailable(_describe(error)) from error
        if self._cluster not in (None, connection.session.welcome.cluster):
            connection.close()
            raise Unavailable("the node now belongs to another cluster: create a new client to use it")
        self._cluster = connection.session.welcome.cluster
        return connection

    async def _refresh(self, target: Target) -> None:
        with contextlib.suppress(Error):
            if connection := await self.take(target, math.inf):
                try:
                    await self._fetch_ring(connection)
                finally:
                    self.release(connection, is_interrupted=False)

    async def _fetch_ring(self, connection: Connection) -> None:
        """Updates the ring. If that fails, routing continues with the previous one, or without any."""
        sent_at = monotonic()
        exchange = Exchange([_commands.ring_since(self.router.ring)], HANDSHAKE_WAIT, PING_TIMEOUT, sent_at)
        await self._backend.exchange({connection: exchange})
        rtt = min(monotonic() - sent_at, connection.session.connect_time)
        if isinstance(ring := exchange.responses[0], Ring):
            if self._config.token and not self._config.tls and is_local(connection.endpoint.ip):
                ring = restrict(ring, await self._resolve_seeds())
            with self._mutex:
                self.router.on_ring(ring, target_of(connection).node, rtt)

    async def _resolve_seeds(self) -> list[Address]:
        """Returns the IP addresses of the seed nodes, leaving out the names that cannot be resolved."""
        if self._resolved_seeds is None:
            resolved: list[Address] = []
            for seed in self._config.seeds:
                with contextlib.suppress(OSError):
                    ips = [seed.host] if seed.is_ip else await self._backend.resolve(seed)
                    resolved += [Address(ip, seed.port) for ip in ips]
            self._resolved_seeds = resolved
        return self._resolved_seeds


def _is_full(error: Error) -> bool:
    return isinstance(error, ServerError) and error.code == TOO_MANY_CONNECTIONS


def _no_response() -> Unavailable:
    return Unavailable(f"no response to the handshake: check that the node is running, and that {PORT_HINT}")


def _describe(error: OSError) -> str:
    if isinstance(error, ConnectionError) and error.errno:
        return os.strerror(error.errno)
    return error.strerror or str(error) or "the connection was closed"


def _most_relevant(errors: list[Error]) -> Error:
    """Chooses the error that stands for several failed attempts."""
    # A host name often has an IPv6 address on which nothing listens, so any other error is more informative.
    return min(
        errors,
        key=lambda error: (
            not isinstance(error, AuthenticationError),
            isinstance(error.__cause__, OSError) and not isinstance(error.__cause__, (ssl.SSLError, TimeoutError)),
            not error.retryable,
        ),
    )
