"""Token-aware routing, without I/O: chooses the node and core for a request, and which connections to open."""

import ipaddress
import math
import random
from collections import defaultdict
from collections.abc import Collection, Hashable
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

from ._call import Route
from ._config import Address
from ._hashing import core_of, partition_of
from ._protocol import CHANGES, LOCAL_QUORUM, WRITES, Request
from ._types import Ring, RingNode

# Maximum number of cores with connections. Requests for other cores share the open connections.
MAX_TARGETS = 256
# Bounds of the exponential backoff before reconnecting to a failed node.
MIN_RECONNECT_DELAY, MAX_RECONNECT_DELAY = 0.1, 5.0
# How long to wait before requesting a core again, after the connection ended up at another one or was rejected.
CORE_BACKOFF = 30.0
# How long a write that looks for a majority waits for a new connection, and for one to a node that has failed before.
DIAL_WAIT, REDIAL_WAIT = 0.5, 0.1
# How often such writes connect to a node at most. They ignore its backoff, during which it may have come back.
REDIAL_INTERVAL = MIN_RECONNECT_DELAY
# How many nodes from the ring to try, if no seed node responds.
MAX_FALLBACK_ADDRESSES = 8
# Shorter round trips occur within one site, and count as equal.
MIN_RTT_MS = 4


class Target(NamedTuple):
    """The destination of a connection: one core of one node."""

    node: str
    core: int


class Choice(NamedTuple):
    target: Target | None
    """The best open connection, if there is any."""
    is_last_resort: bool
    """The target has failed, has already been tried, or is in the wrong region."""


@dataclass(slots=True)
class CachedRoute(Route):
    """A route that all requests of a kind share, until the ring or the connections change."""

    target: Target | None = None
    """What `Router.route` has chosen for their first attempts, unless that is a last resort."""


@dataclass(slots=True)
class _Health:
    failures: int = 0
    connect_after: float = -math.inf
    avoid_until: float = -math.inf
    full_until: float = -math.inf
    is_connecting: bool = False
    dialed_at: float = -math.inf
    connect_time: float = 0.0
    """The duration of the latest handshake."""
    rtt: float = math.inf
    """The lowest sample since the last failure. Queueing only adds to a sample, so this part is due to distance."""


class Router:
    """A client's view of the cluster. It is not thread-safe."""

    def __init__(self, seeds: list[Address]) -> None:
        self.ring: Ring | None = None
        # Connections that would improve a route. The caller opens them, and then calls `on_connect_finished`.
        self.wanted: list[tuple[Target, Address]] = []
        # The random order spreads clients over the nodes.
        self._seeds = random.sample(seeds, len(seeds))
        self._nodes: dict[str, RingNode] = {}
        # The open targets with their addresses. Requests without a key use the first healthy one.
        self._open: dict[Target, Address] = {}
        self._names: dict[Address, str] = {}
        self._health: defaultdict[str, _Health] = defaultdict(_Health)
        self._misassigned: dict[Target, float] = {}
        # The region of the first node, in which requests with a local quorum stay.
        self._region: str | None = None
        self._routes: dict[tuple[int | None, bool, bool], Choice] = {}
        self._descriptions: dict[Hashable, CachedRoute] = {}

    def route(self, request: Request[Any], tried: Collection[str], now: float) -> Choice:
        """Returns the best open connection for a request, and adds a better one to `wanted`.

        In order of preference, that is the right core of the nearest live replica, another core of that replica,
        another replica, or any node, which forwards the request. To write a linearizable key, the first live replica
        takes the place of the nearest, because it is the proposer.
        """
        if request.kind == CHANGES:
            self._want_standby(now)
        partition, needs_proposer, is_local = None, False, False
        if ring := self.ring:
            partition = partition_of(request.key, ring.partitions) if request.key else request.partition
            needs_proposer = request.kind in WRITES and request.is_linearizable
            is_local = self._is_local(request)
        kind = partition, needs_proposer, is_local
        if tried:
            return self._choose(*kind, tried, now)
        route = self._routes.get(kind)
        if route is None:
            route = self._choose(*kind, tried, now)
            if not route.is_last_resort:
                self._routes[kind] = route
        return route

    def describe(self, request: Request[Any], mutex: AbstractContextManager[object]) -> CachedRoute:
        """Returns what a call needs to know about the nodes for a request. Only a cache miss takes the `mutex`."""
        key, ring = request.key, self.ring
        partition = partition_of(key, ring.partitions) if ring and key else request.partition
        kind = partition, request.kind, request.quorum, key[:1] == b"=", not key
        route = self._descriptions.get(kind)
        if route is None:
            with mutex:
                if self.ring is not ring:
                    return self.describe(request, mutex)
                route = self._descriptions[kind] = self._describe(request, partition)
        return route

    def _describe(self, request: Request[Any], partition: int | None) -> CachedRoute:
        ring, is_local = self.ring, self._is_local(request)
        replicas = ring.preference_list(partition) if ring and partition is not None else []
        inside = [node for node in replicas if not is_local or node.region == self._region]
        # The round trips lead to the nearest replica, and from there to the others, which a write may need twice.
        rtts = sorted(self._rtt(node.name) for node in inside or replicas if node.up)
        rtts = rtts or [self._rtt(target.node) for target in self._open][:1] or [0]
        quorum = rtts[0] + rtts[-1] if len(rtts) > 1 else 0
        network_time = 1250 * (rtts[0] + quorum * (1 + (request.kind in WRITES)))
        # A local quorum does not look for a majority, since it stays in its region.
        is_replicated = ring is None or ring.replication_factor > 1
        may_seek = is_replicated and bool(request.key) and not request.is_linearizable and not is_local
        live = [node.name for node in inside if node.up]
        return CachedRoute(live, ring.replication_factor if ring else None, network_time, may_seek)

    def _rtt(self, name: str) -> int:
        """Returns the round trip to a node in milliseconds, which is 0 within one site. A handshake takes two."""
        health = self._health[name]
        return _distance(health.connect_time / 2 if health.rtt == math.inf else health.rtt)

    def _forget_routes(self) -> None:
        self._routes.clear()
        self._descriptions.clear()

    def _is_local(self, request: Request[Any]) -> bool:
        if request.quorum or self.ring is None:
            return request.quorum == LOCAL_QUORUM
        is_default = self.ring.local_writes if request.kind in WRITES else self.ring.local_reads
        return is_default and not request.is_linearizable

    def replicas(self, request: Request[Any]) -> list[RingNode]:
        """Returns the replicas of a request's key, including those that seem down, or none without a ring."""
        return self.ring.preference_list(partition_of(request.key, self.ring.partitions)) if self.ring else []

    def target_at(self, request: Request[Any], name: str) -> Target | None:
        """Returns the best open connection to a node for a request."""
        node = self._nodes.get(name)
        if node and (exact := self._exact_target(request, node)) in self._open:
            return exact
        return next((target for target in self._open if target.node == name), None)

    def connected(self) -> list[str]:
        """Returns the nodes with an open connection: those that seem up first, and then the nearest."""

        def rank(name: str) -> tuple[bool, int]:
            return name in self._nodes and not self._nodes[name].up, _distance(self._health[name].rtt)

        return sorted(dict.fromkeys(target.node for target in self._open), key=rank)

    def want_replicas(self, request: Request[Any], replicas: Collection[RingNode], now: float) -> None:
        """Asks for connections to some replicas, even during their backoff."""
        for node in replicas:
            if now >= self._health[node.name].dialed_at + REDIAL_INTERVAL:
                self._want(self._exact_target(request, node), _advertised(node), now, ignores_backoff=True)

    def is_awaited(self, name: str, now: float) -> bool:
        """Returns whether a connection to a node is being opened, and is still worth waiting for."""
        health = self._health[name]
        return health.is_connecting and now < health.dialed_at + self.dial_wait(health.failures > 0)

    def dial_wait(self, is_redial: bool) -> float:
        """Returns how long a search waits for a new connection, which needs a handshake and the ring."""
        connect_time = max((health.connect_time for health in self._health.values()), default=0)
        return 2 * connect_time + (REDIAL_WAIT if is_redial else DIAL_WAIT)

    def _exact_target(self, request: Request[Any], node: RingNode) -> Target:
        partition = partition_of(request.key, self.ring.partitions) if self.ring else 0
        return Target(node.name, core_of(partition, node.salt, node.cores))

    def addresses(self) -> list[Address]:
        """Returns the addresses at which to look for a node, in order of preference.

        These are the seed nodes without a connection, and other members if there is no connection at all.
        """
        connected = {target.node for target in self._open}
        addresses = [seed for seed in self._seeds if self._names.get(seed) not in connected]
        addresses.sort(key=lambda seed: self._health[self._names[seed]].failures if seed in self._names else 0)
        if not connected:
            nodes = sorted(self._nodes.values(), key=lambda node: (not node.up, node.region != self._region))
            others = [address for address in map(_advertised, nodes) if address and address not in addresses]
            addresses += others[:MAX_FALLBACK_ADDRESSES]
        return addresses

    def on_open(self, target: Target, address: Address, connect_time: float = 0) -> None:
        self._open.setdefault(target, address)
        self._names[address] = target.node
        health = self._health[target.node]
        health.failures = 0
        health.connect_time = connect_time
        health.avoid_until = -math.inf
        self._forget_routes()

    def on_close(self, target: Target) -> None:
        """Records that the last connection to a target has closed."""
        del self._open[target]
        self._forget_routes()

    def on_connect_finished(self, wanted: Target, reached: Target | None, now: float) -> None:
        """Records the outcome of opening a wanted connection. A failure does not affect the open ones."""
        self._health[wanted.node].is_connecting = False
        if reached is None:
            self._back_off(wanted.node, now)
        elif reached != wanted:
            self._misassigned[wanted] = now + CORE_BACKOFF
        else:
            self._misassigned.pop(wanted, None)
        self._forget_routes()

    def on_full(self, node: str, now: float) -> None:
        """Records that a node has had no room for a connection to a particular core."""
        self._health[node].full_until = now + CORE_BACKOFF

    def is_full(self, node: str, now: float) -> bool:
        """Returns whether a node has recently rejected a connection to a particular core."""
        return now < self._health[node].full_until

    def on_failure(self, node: str, now: float) -> None:
        """Records that a connection has broken, so that requests avoid its node for a while."""
        health = self._back_off(node, now)
        health.avoid_until = health.connect_after
        health.rtt = math.inf
        self._forget_routes()

    def on_rejection(self, target: Target) -> None:
        """Records that a node could not serve a request, so that it is no longer the default."""
        if target in self._open:
            self._open[target] = self._open.pop(target)
            self._forget_routes()

    def on_ring(self, ring: Ring, source: str, rtt: float) -> None:
        """Adopts the ring that a node has reported after `rtt` seconds."""
        health = self._health[source]
        distance = _distance(health.rtt)
        health.rtt = min(health.rtt, rtt)
        # Routes also change when a backoff ends, which is checked only here.
        has_backoffs = self._misassigned or any(self._health[name].failures for name in self._nodes)
        if has_backoffs or _distance(health.rtt) != distance:
            self._forget_routes()
        if not ring.replicas:
            if self.ring is None or (self.ring.number, self.ring.hash) != (ring.number, ring.hash):
                return
            ring = replace(ring, replicas=self.ring.replicas)
        nodes = {node.name: node for node in ring.nodes}
        # A node that sees most nodes as down is probably cut off itself, so its view of liveness is ignored. If it
        # sees exactly half as down, either side may be at fault.
        up = sum(node.up for node in ring.nodes)
        if 2 * up <= len(nodes):
            for name, node in nodes.items():
                was_up = name not in self._nodes or self._nodes[name].up
                nodes[name] = replace(node, up=2 * up == len(nodes) if name == source else was_up)
        ring = replace(ring, nodes=list(nodes.values()))
        region = nodes[source].region if self._region is None and source in nodes else self._region
        if (ring, region) != (self.ring, self._region):
            self.ring, self._nodes, self._region = ring, nodes, region
            self._forget_routes()

    def _choose(
        self, partition: int | None, needs_proposer: bool, is_local: bool, tried: Collection[str], now: float
    ) -> Choice:
        def objections(name: str) -> tuple[bool, bool, bool]:
            # The local quorums of another region do not intersect those of this client's other requests.
            node = self._nodes.get(name)
            is_abroad = is_local and node is not None and node.region != self._region
            has_failed = now < self._health[name].avoid_until or (node is not None and not node.up)
            return is_abroad, name in tried, has_failed

        if self.ring and partition is not None:
            replicas = [node for node in self.ring.preference_list(partition) if not any(objections(node.name))]
            if not needs_proposer:
                replicas.sort(key=lambda node: _distance(self._health[node.name].rtt))
            is_improving = False
            for node in replicas:
                exact = Target(node.name, core_of(partition, node.salt, node.cores) if node.cores > 1 else 0)
                if exact in self._open:
                    return Choice(exact, False)
                other = next((target for target in self._open if target.node == node.name), None)
                is_improving = is_improving or self._want(
                    exact, _advertised(node) or (other and self._open[other]), now
                )
                if other:
                    return Choice(other, False)
        best = min(self._open, key=lambda target: objections(target.node), default=None)
        return Choice(best, best is None or any(objections(best.node)))

    def _want_standby(self, now: float) -> None:
        """Asks for a connection to a second live node, which requests without a key would otherwise never open."""
        live = [node for node in self._nodes.values() if node.up]
        connected = {target.node for target in self._open}
        if sum(node.name in connected for node in live) >= 2:
            return
        for node in sorted(live, key=lambda node: node.region != self._region):
            if node.name not in connected and self._want(Target(node.name, 0), _advertised(node), now):
                return

    def _want(self, target: Target, address: Address | None, now: float, ignores_backoff: bool = False) -> bool:
        """Asks for a connection, one at a time for each node. Returns whether one is being opened."""
        health = self._health[target.node]
        is_allowed = (ignores_backoff or now >= health.connect_after) and now >= self._misassigned.get(
            target, -math.inf
        )
        if self.is_full(target.node, now) and any(other.node == target.node for other in self._open):
            is_allowed = False
        if address and is_allowed and not health.is_connecting and 0 < len(self._open) < MAX_TARGETS:
            health.is_connecting = True
            health.dialed_at = now
            self.wanted.append((target, address))
        # A node that has failed before may not respond, so the next replica is connected too.
        return health.is_connecting and not health.failures

    def _back_off(self, node: str, now: float) -> _Health:
        health = self._health[node]
        if now >= health.connect_after:
            health.connect_after = now + min(MIN_RECONNECT_DELAY * 2 ** min(health.failures, 10), MAX_RECONNECT_DELAY)
            health.failures += 1
        return health


def _advertised(node: RingNode) -> Address | None:
    """Returns the address of a node, or None if it cannot be dialed."""
    host, port = node.address
    return Address(host, port) if port and not ipaddress.ip_address(host).is_unspecified else None


def _distance(rtt: float) -> int:
    """Rounds a round-trip time to three significant bits, so that nodes that are about equally near share the load.

    A node without a sample counts as near, so that the client connects to it before it settles for a distant one.
    """
    milliseconds = 0 if rtt == math.inf else int(1000 * rtt)
    if milliseconds < MIN_RTT_MS:
        return 0
    dropped_bits = milliseconds.bit_length() - 3
    return milliseconds >> dropped_bits << dropped_bits
