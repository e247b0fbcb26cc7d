"""A Python client for sloop, without dependencies.

    client = Client("127.0.0.1:7600")
    client.put("greeting", "hello", ttl=60)
    assert client.get("greeting").value == b"hello"

Keys and values are bytes, and strings are encoded as UTF-8. All times are in seconds. Keys that start with "=" are
linearizable: they have revisions, exact conditional writes and counters, and can serve as a `Lock`.

A `Client` is thread-safe, and retries failed requests on other nodes. A `Connection` is a single connection to one
node, without retries. This module was written from docs/reference/protocol.md alone.
"""

from __future__ import annotations

import collections
import contextlib
import datetime
import enum
import ipaddress
import itertools
import math
import os
import queue
import random
import re
import socket
import ssl
import struct
import threading
import time
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Callable, Iterable, Iterator, NamedTuple

MAGIC = b"SLOP"
VERSION = 1
GET, PUT, DELETE, SIBLINGS, KEYS, BATCH, PING, INFO, RING = range(0x01, 0x0A)
READ_RESULT, WRITE_RESULT, VERSION_LIST, PAGE, BATCH_RESULT, PONG = 0x81, 0x82, 0x84, 0x85, 0x86, 0x87
NODE_INFO, RING_MAP, ERROR = 0x88, 0x89, 0xFF
EDIT, EDIT_RESULT = 0x0B, 0x8B
# A bit in the kind of a request.
LAST_WRITE_WINS = 0x40
APPLIED, DEDUPLICATED, HAS_REVISION = 1, 2, 8
STRICT, RETRY, STALENESS, TTL, EXPIRY, AFTER, SEND_TIME, WANTS_NAMES = 1, 2, 4, 8, 16, 32, 64, 128
HEDGED, DEGRADED, BEHIND_CONTEXT, SATURATED, HAS_NAMES = 1, 2, 4, 8, 16
LOCAL_QUORUM = 0x80
ANY_STALENESS = UNKNOWN_STALENESS = 0xFFFFFFFF

# A listing pipelines the requests for this many partitions, because even an empty one costs a round trip.
PARTITIONS_IN_FLIGHT = 64

# The write modes that need no context.
BLIND, SIBLING = object(), object()

# Error codes.
PRECONDITION_FAILED, PRECONDITION_FAILED_ON_RETRY = 32, 204
ALREADY_EXPIRED, EDIT_REJECTED = 6, 33
TOO_LATE = 105
OPERATION_AHEAD, OPERATION_TOO_OLD, OPERATION_TOO_OLD_ON_RETRY = 35, 108, 206
# A linearizable key records these rejections of a retry, so no earlier attempt has applied or ever will.
FINAL_CODES = {ALREADY_EXPIRED, PRECONDITION_FAILED, EDIT_REJECTED}
# Errors that a retry may fix, on another node or a little later.
RETRYABLE_CODES = {100, 102, 103, 104, TOO_LATE, 106, 107, 200}

# Bounds of the exponential backoff between attempts.
MIN_BACKOFF, MAX_BACKOFF = 0.01, 0.5
# The maximum for a linearizable key, whose next proposer is ready within a few round trips.
MAX_LINEARIZABLE_BACKOFF = 0.04

# The write mode of a put that waits until its key is absent, and the bounds of one such wait for a lock.
WAIT_UNTIL_ABSENT = b"\6"
MIN_WAIT, MAX_WAIT = 0.2, 60
# The shortest lease. A shorter one would not survive an ordinary fsync.
MIN_LOCK_TTL = 0.1
# Delay before a lock's request is repeated, if it has failed or could not wait at the node.
LOCK_RETRY_DELAY = 0.05
# How long it may take to leave the queue for a lock, or to delete a lost one.
WITHDRAWAL_TIMEOUT = 1
# A revision that no key has.
NO_REVISION = 2**64 - 1

# Maximum size of the pipelined requests that are sent before a response is read.
MAX_PIPELINED_BYTES = 64 * 1024

# How long a client waits for a connection before it also tries the next address, and for a response before it pings.
PROBE_DELAY = 0.25
# A ping does no disk I/O. If nothing arrives within this time plus the time that connecting took, the node is paused or
# the connection was dropped.
PING_TIMEOUT = 0.5
# A retry on a linearizable key is always safe, so it may start sooner. A waiter would lose its place in the queue.
LINEARIZABLE_PING_TIMEOUT = 0.1
# TCP keepalive probes start after this much idle time, and repeat at this interval.
KEEPALIVE = 15


class Error(Exception):
    """The base class of all errors in this module."""

    # Whether a write that failed with this error definitely had no effect. Otherwise its outcome is unknown.
    nothing_written = False
    # Whether a retry may succeed.
    retryable = False


class ProtocolError(Error):
    """The node violated the protocol, or closed the connection."""


class Unavailable(Error):
    """No node responded before the deadline."""

    retryable = True

    def __init__(self, message, nothing_written):
        super().__init__(message)
        self.nothing_written = nothing_written


class ServerError(Error):
    """An error response from a node. docs/reference/protocol.md lists the codes."""

    def __init__(self, code, first, second, message):
        super().__init__(f"{message} (code {code})")
        self.code = code
        self.first = first
        self.second = second
        self.message = message
        self.nothing_written = code < 200
        self.retryable = code in RETRYABLE_CODES


class HasRevision:
    context: bytes

    @property
    def revision(self) -> int:
        """The revision of a linearizable key, which rises with every write. 0 without a value, or for ordinary keys."""
        return int.from_bytes(self.context[5:], "little") if len(self.context) == 13 else 0


class PreconditionFailed(ServerError, HasRevision):
    """A conditional write was rejected, because the key has changed or already has a value."""

    def __init__(self, code, first, second, message, context):
        super().__init__(code, first, second, message)
        # The key's current context.
        self.context = context


class LockError(Error):
    """A `with` block could not acquire its lock in time, or a lock was released without being acquired."""


class LockLost(LockError):
    """The lease of a lock ended before its release, so another client may have held the lock."""


@dataclass(frozen=True)
class Dot:
    actor: int
    counter: int


@dataclass(frozen=True)
class QuorumReport:
    n: int
    required: int
    replicas: int
    fallbacks: int
    hedged: bool
    # Fewer than R replicas responded, which the read's staleness bound allows.
    degraded: bool
    # The read reflects every write that W replicas had acknowledged this long ago. None if no bound is known.
    staleness: float | None
    # The result lacks data that the read's `after` context has seen.
    behind_context: bool
    # The node receives more requests than it can handle.
    saturated: bool
    # The number of zones in which a write is durable. It is 0 for a read.
    zones: int = 0


@dataclass(frozen=True)
class Sibling:
    dot: Dot
    # Seconds since 1970, like time.time().
    written_at: float | None
    # None if the value never expires.
    expires_at: float | None
    value: bytes


@dataclass(frozen=True)
class Entry(HasRevision):
    """The result of a read. It is falsy if the key has no value."""

    quorum_report: QuorumReport
    context: bytes
    siblings: list
    # The replicas that responded, if the read asked for `replica_names`.
    replica_names: list = field(default_factory=list)

    def __bool__(self):
        return bool(self.siblings)

    @property
    def value(self) -> bytes | None:
        """The most recently written value (last write wins), or None if the key has none."""
        latest = max(self.siblings, key=lambda s: (s.written_at, s.dot.actor, s.dot.counter), default=None)
        return latest and latest.value

    @property
    def expires_at(self) -> float | None:
        """When the last sibling expires. None if one of them never does, or if the key has no value."""
        times = [sibling.expires_at for sibling in self.siblings]
        return None if None in times else max(times, default=None)

    def values(self) -> list[bytes]:
        """Returns the values of all siblings. There are several after concurrent writes."""
        return [sibling.value for sibling in self.siblings]

    def merged(self, cls) -> Any:
        """Merges all siblings into one value of type `cls`, or returns None if there are none. See `Client.modify`."""
        merged = None
        for value in map(cls.from_bytes, self.values()):
            if merged is None:
                merged = value
            else:
                merged.merge(value)
        return merged


@dataclass(frozen=True)
class WriteResult(HasRevision):
    quorum_report: QuorumReport
    deduplicated: bool
    dot: Dot
    written_at: float | None
    expires_at: float | None
    context: bytes
    superseded: list
    # Whether the cluster may have created several versions for this write, in which case `superseded` is partial.
    incomplete: bool = False


@dataclass(frozen=True)
class EditResult:
    """The result of `touch` or `add`. It is falsy if a touch found no value."""

    quorum_report: QuorumReport
    applied: bool
    deduplicated: bool
    # The counter after an add.
    sum: int
    expires_at: float | None
    # As in `Entry`.
    revision: int = 0

    def __bool__(self):
        return self.applied


@dataclass(frozen=True)
class VersionInfo:
    dot: Dot
    node: str
    written_at: float | None
    expires_at: float | None
    operation: bytes
    value: bytes | None


@dataclass(frozen=True)
class VersionList:
    context: bytes
    versions: list


@dataclass(frozen=True)
class Page:
    quorum_report: QuorumReport
    # The key after which the next page starts, or empty on the partition's last page.
    next: bytes
    keys: list


@dataclass(frozen=True)
class Welcome:
    version: int
    features: int
    cluster: int
    core: int
    cores: int
    salt: int
    partitions: int
    request_bytes: int
    response_bytes: int
    in_flight: int
    node: str


@dataclass(frozen=True)
class NodeInfo:
    name: str
    version: str
    cluster: int
    cores: int
    core: int
    salt: int
    partitions: int
    uptime_ms: int


@dataclass(frozen=True)
class RingNode:
    id: int
    name: str
    address: tuple
    cores: int
    salt: int
    up: bool


@dataclass(frozen=True)
class Ring:
    number: int
    hash: int
    partitions: int
    replication_factor: int
    nodes: list
    replicas: list | None

    def replicas_of(self, key):
        """Returns the names of a key's replicas, in the order of its preference list."""
        start = partition_of(key, self.partitions) * self.replication_factor
        return [self.nodes[index].name for index in self.replicas[start : start + self.replication_factor]]


class Change(enum.Enum):
    """What the callback of `Client.update` can return instead of a new value."""

    DELETE = "delete"
    KEEP = "keep"


class Commands:
    """The commands of both `Client` and `Connection`. See the functions `put` and `request_options` for options."""

    def pipeline(self, requests: Iterable[Request]) -> list:
        """Pipelines requests, such as `[sloop.put("a", "1"), sloop.get("b")]`, and returns their responses in order.
        If any of them fails, raises the first error once all have finished."""
        responses = self.execute_all(requests)
        for response in responses:
            if isinstance(response, Error):
                raise response
        return responses

    def execute(self, request: Request):
        [response] = self.pipeline([request])
        return response

    def get(self, key, **options) -> Entry:
        """Reads a key."""
        return self.execute(get(key, **options))

    def put(self, key, value, **options) -> WriteResult:
        """Writes a value."""
        return self.execute(put(key, value, **options))

    def delete(self, key, **options) -> WriteResult:
        """Deletes a key, whether or not it has a value."""
        return self.execute(delete(key, **options))

    def touch(self, key, ttl, **options) -> EditResult:
        """Changes the expiry of a key's value, if it has one."""
        return self.execute(touch(key, ttl, **options))

    def add(self, key, delta=1, **options) -> EditResult:
        """Adds to a counter atomically. On a linearizable key, the count is exact even while nodes fail."""
        return self.execute(add(key, delta, **options))

    def list(self, prefix=b"", limit=1000, **options) -> Iterator[bytes]:
        """Yields all keys with this prefix, ordered by partition and then by key. `limit` is the page size."""
        prefix = to_bytes(prefix)
        partitions = range(self.info().partitions)
        if hash_tag(prefix):
            partitions = [partition_of(prefix, len(partitions))]
        for start in range(0, len(partitions), PARTITIONS_IN_FLIGHT):
            chunk = partitions[start : start + PARTITIONS_IN_FLIGHT]
            pages = self.pipeline(keys(partition, prefix, limit=limit, **options) for partition in chunk)
            for partition, page in zip(chunk, pages):
                yield from page.keys
                while page.next:
                    page = self.execute(keys(partition, prefix, page.next, limit, **options))
                    yield from page.keys

    def siblings(self, key) -> VersionList:
        """Returns all versions of a key that one node stores, including tombstones."""
        return self.execute(siblings(key))

    def ping(self):
        return self.execute(ping())

    def info(self) -> NodeInfo:
        return self.execute(info())

    def ring(self, number=0, hash=0) -> Ring:
        return self.execute(ring(number, hash))


class Client(Commands):
    """A thread-safe client for a cluster.

    `nodes` is a list or a comma-separated string of "host:port" addresses. The client connects to the first node that
    responds, giving each a head start of 250 ms, and uses it until it fails. Requests are retried for up to `deadline`
    seconds. `tls_ca` is the path of the CA that signed the nodes' certificates; without it, connections are plaintext.
    """

    def __init__(self, nodes, token="", deadline=5.0, tls_ca=None):
        self.nodes = [node.strip() for node in (nodes.split(",") if isinstance(nodes, str) else nodes)]
        # Spread the clients over the nodes.
        random.shuffle(self.nodes)
        self.token = token
        self.deadline = deadline
        self.tls = ssl.create_default_context(cafile=tls_ca) if tls_ca else None
        # The index of the node in use.
        self._current = 0
        # The pool of idle connections, each with its node index and the id of the process that opened it.
        self._idle = []
        # The cluster id from the first connection. A node at the same address may later belong to another cluster.
        self._cluster = None
        self._writers = Writers()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.close()

    def close(self):
        """Closes the idle connections. The client reconnects if it is used again."""
        idle, self._idle = self._idle, []
        for _, connection in idle:
            connection.close()

    def update(self, key, change: Callable[[Entry], Any], ttl=None, expires_at=None) -> WriteResult | None:
        """Reads a key, passes the entry to `change`, and replaces all of the entry's siblings with the returned value.
        `Change.DELETE` deletes them instead, and `Change.KEEP` writes nothing.

        On a linearizable key this is atomic: it writes by compare-and-set, and starts again if another write came in
        between, so `change` may run several times. On an ordinary key, both values then remain as siblings.

        The key keeps its expiry (`Entry.expires_at`) unless `ttl` or `expires_at` is given; `ttl=math.inf` removes it.
        If an ordinary key expires between the read and the write, nothing is written and the result is None.
        """
        keeps_expiry = ttl is None and expires_at is None
        backoff = 0.001
        while True:
            entry = self.get(key)
            value = change(entry)
            if value is Change.KEEP:
                return None
            try:
                if value is Change.DELETE:
                    return self.delete(key, context=entry)
                expiry = entry.expires_at if keeps_expiry else expires_at
                return self.put(key, value, context=entry, ttl=ttl, expires_at=expiry)
            except ServerError as error:
                has_expired = keeps_expiry and error.code == ALREADY_EXPIRED
                if not (error.nothing_written and (has_expired or error.code == PRECONDITION_FAILED)):
                    raise
            if not is_linearizable(key):
                return None
            time.sleep(backoff * random.uniform(1, 2))
            backoff = min(2 * backoff, MAX_LINEARIZABLE_BACKOFF)

    def modify(self, key, cls, change: Callable[[Any], Any], ttl=None, expires_at=None) -> Any:
        """Reads a key as a value of type `cls`, lets `change` mutate the value, writes it back, and returns it.

        The type defines serialization with `cls.from_bytes(data)` and `value.to_bytes()`, and conflict resolution with
        `value.merge(other)`. An absent key starts as `cls()`. Concurrent writes and expiry are handled as in `update`.
        """
        value = None

        def apply(entry):
            nonlocal value
            value = entry.merged(cls) if entry else cls()
            change(value)
            data = to_bytes(value.to_bytes())
            return Change.KEEP if entry.values() == [data] and ttl is None and expires_at is None else data

        self.update(key, apply, ttl, expires_at)
        return value

    def lock(self, key: str | bytes, ttl: float | datetime.timedelta = 10, **options) -> Lock:
        """Returns the lock that a linearizable key represents, not yet acquired. See `Lock` for the options."""
        return Lock(self, key, ttl, **options)

    def execute_all(self, requests: Iterable[Request]) -> list:
        """Executes requests, with retries until the deadline. Returns a response or an `Error` for each of them.
        Requests for the same linearizable key are executed one after the other."""
        rounds = collections.defaultdict(dict)
        counts = collections.Counter()
        for index, request in enumerate(requests):
            rounds[counts[request.linearizable_key]][index] = request
            if key := request.linearizable_key:
                counts[key] += 1
        responses = {}
        for round in rounds.values():
            writers = {i: self._take_writer(each.linearizable_key) for i, each in round.items() if each.needs_writer}
            try:
                responses |= self._execute_with_retries(round, writers)
            finally:
                for writer in writers.values():
                    writer.close()
        return [responses[index] for index in range(len(responses))]

    def _take_writer(self, key: bytes) -> Writer:
        # A forked process must not repeat the operation IDs of its parent.
        if self._writers.pid != os.getpid():
            self._writers = Writers()
        return Writer(self._writers, key)

    def _execute_with_retries(self, requests: dict[int, Request], writers: dict[int, Writer]) -> dict[int, Any]:
        """Returns a response or an `Error` for each index. `writers` provide the operation IDs of their requests."""
        responses = dict.fromkeys(requests)
        pending = list(requests)
        timeouts = [request.options.get("deadline") for request in requests.values() if request.options]
        timeout = max(filter(None, timeouts), default=self.deadline)
        deadline = time.monotonic() + timeout
        waits = any(request.mode == WAIT_UNTIL_ABSENT for request in requests.values())
        is_linearizable = all(request.linearizable_key for request in requests.values())
        # An attempt with too little time would only turn "nothing was written" into an unknown outcome.
        max_backoff, min_time = (MAX_LINEARIZABLE_BACKOFF, timeout / 10) if is_linearizable else (MAX_BACKOFF, 0)
        ping_timeout = LINEARIZABLE_PING_TIMEOUT if is_linearizable and not waits else PING_TIMEOUT
        backoff = MIN_BACKOFF
        while pending:
            for i in pending:
                # An operation keeps its ID once an attempt may have applied. Until then, it gets an up-to-date one.
                if i in writers and (responses[i] is None or responses[i].nothing_written):
                    requests[i] = requests[i]._replace(operation=writers[i].next_id())
            # Leave half of the remaining time for another node, unless the node is meant to use it for waiting.
            attempt_timeout = max(deadline - time.monotonic(), MIN_BACKOFF) / (1 if waits else min(len(self.nodes), 2))
            attempts = ((i, requests[i].for_attempt(responses[i], attempt_timeout)) for i in pending)
            node, received, error = self._attempt(self._current, attempts, attempt_timeout, ping_timeout, waits)
            for i in pending:
                response = received.get(i, error)
                code = getattr(response, "code", None)
                is_final = requests[i].linearizable_key and code in FINAL_CODES
                may_have_written = isinstance(responses[i], Error) and not responses[i].nothing_written
                if may_have_written and getattr(response, "nothing_written", False) and not is_final:
                    response.nothing_written = False
                    if requests[i].operation is not None:
                        response.args = (f"an earlier attempt may have been applied; the last one failed: {response}",)
                if i in writers:
                    writers[i].writers.learn_time(response)
                    if code in (OPERATION_AHEAD, OPERATION_TOO_OLD):
                        response.retryable = response.nothing_written
                responses[i] = response
            attempted = len(pending)
            pending = [i for i in pending if getattr(responses[i], "retryable", False)]
            if pending:
                self._current = (node + 1) % len(self.nodes)
                if len(pending) < attempted:
                    deadline = time.monotonic() + timeout
                if time.monotonic() + backoff + min_time >= deadline:
                    break
                time.sleep(backoff)
                backoff = min(2 * backoff, max_backoff)
        return responses

    def _attempt(self, node, requests, timeout, ping_timeout, waits):
        """Sends (index, request) pairs to the node with this index, or to the next one that responds. Returns the index
        of that node, the responses by request index, and the error that applies to the remaining requests."""
        responses = {}
        connection = None
        try:
            node, connection = self._connect(node, timeout)
            connection.ping_timeout = ping_timeout
            # A new connection is known to work, so it is not pinged, and a retry may take as long as a slow link needs.
            for index, response in connection.stream(requests, heartbeat=waits or connection.last_id > 0):
                responses[index] = response
            self._idle.append(((node, os.getpid()), connection))
            return node, responses, None
        except (OSError, Error) as cause:
            error = cause
        if connection is not None:
            # The node may still execute the requests that it has received.
            error = Unavailable(f"{self.nodes[node]}: {error}", nothing_written=False)
            connection.close()
        # The idle connections are probably broken too.
        self.close()
        return node, responses, error

    def _connect(self, node, timeout):
        """Returns (node index, connection): an idle connection of this process to the node with this index, or else a
        new one to the first node from that index on that responds."""
        try:
            while True:
                pool_key, connection = self._idle.pop()
                if pool_key == (node, os.getpid()):
                    connection.socket.settimeout(timeout)
                    return node, connection
                connection.close()
        except IndexError:
            pass
        order = [(node + offset) % len(self.nodes) for offset in range(len(self.nodes))]
        winner, connection = race([partial(self._open, self.nodes[index], timeout) for index in order], timeout)
        self._current = order[winner]
        self._cluster = connection.welcome.cluster
        return order[winner], connection

    def _open(self, node, timeout):
        """Connects to the first address of `node` that responds."""
        try:
            addresses = [info[4][0] for info in socket.getaddrinfo(*host_and_port(node), type=socket.SOCK_STREAM)]
        except OSError as cause:
            raise Unavailable(f"{node}: {cause}", nothing_written=True) from cause
        random.shuffle(addresses)
        return race([partial(self._open_at, node, address, timeout) for address in addresses], timeout)[1]

    def _open_at(self, node, address, timeout):
        try:
            connection = Connection(node, self.token, timeout=timeout, tls=self.tls, address=address)
            if self._cluster not in (None, connection.welcome.cluster):
                connection.close()
                raise ProtocolError("the node now belongs to another cluster: restart this program to use it")
            return connection
        except (OSError, ProtocolError) as cause:
            raise Unavailable(f"{node}: {cause}", nothing_written=True) from cause


class Writers:
    """The source of a client's operation IDs for linearizable keys, which consist of a writer and a number.

    A key stores the last result of each writer, so a writer has one operation in flight per key. Its numbers ascend,
    and stay close to the cluster time in microseconds, of which the local clock gives only the first estimate.
    """

    def __init__(self) -> None:
        self.pid = os.getpid()
        self.mutex = threading.Lock()
        # The ID of the writer in slot 0, the (key, slot) pairs in use, and the last number of any writer.
        self.first = random.SystemRandom().getrandbits(64)
        self.busy: set[tuple[bytes, int]] = set()
        self.last = 0
        # The cluster time minus the monotonic clock.
        self.offset = (time.time_ns() - time.monotonic_ns()) // 1000

    def now(self) -> int:
        return time.monotonic_ns() // 1000 + self.offset

    def learn_time(self, response: Any) -> None:
        """Corrects the estimate of the cluster time, if the response to a write reveals that it is wrong."""
        code = getattr(response, "code", None)
        if code in (OPERATION_AHEAD, OPERATION_TOO_OLD, OPERATION_TOO_OLD_ON_RETRY):
            cluster_time = response.second
        elif isinstance(response, WriteResult) and response.written_at and not response.deduplicated:
            cluster_time = int(response.written_at * 1e6)
        elif isinstance(response, EditResult) and response.applied and response.revision and not response.deduplicated:
            # A new revision is the cluster time, unless the key's previous revision was higher.
            cluster_time = response.revision
        else:
            return
        with self.mutex:
            if code == OPERATION_TOO_OLD:
                self.offset += max(max(response.first, cluster_time) + 1 - self.now(), 0)
            elif abs(cluster_time - self.now()) > 1_000_000:
                self.offset += cluster_time - self.now()
                if cluster_time < self.last:
                    # A writer's numbers must not decrease, so new writers take over.
                    self.first, self.last = random.SystemRandom().getrandbits(64), 0


class Writer:
    """The exclusive use of the lowest writer that is idle on a key, which keeps the key's list of results short."""

    def __init__(self, writers: Writers, key: bytes) -> None:
        self.writers, self.key = writers, key
        with writers.mutex:
            self.slot = next(slot for slot in itertools.count() if (key, slot) not in writers.busy)
            writers.busy.add((key, self.slot))

    def next_id(self) -> bytes:
        """Returns the ID of a new operation. An earlier one with an unknown outcome applies before it, or never."""
        writers = self.writers
        with writers.mutex:
            writers.last = max(writers.last + 1, writers.now())
            return struct.pack("<QQ", writers.first ^ self.slot, writers.last)

    def close(self) -> None:
        with self.writers.mutex:
            self.writers.busy.remove((self.key, self.slot))


class Lock:
    """A lock with a lease, which a background thread renews. It is not reentrant, and threads may share it.

        with client.lock("=report", ttl=10) as lock:
            write_report(lock.token)

    `ttl` is how long the lock stays taken if this process dies. To survive the failure of a node, it should be 3 s or
    more. `blocking` and `blocking_timeout` are the defaults for `acquire`. `on_lost` is called in a background thread
    if `lost` is set before the release. docs/concepts/linearizable.md specifies the writes, which all clients share.
    """

    def __init__(
        self,
        client: Client,
        key: str | bytes,
        ttl: float | datetime.timedelta,
        blocking: bool = True,
        blocking_timeout: float | None = None,
        on_lost: Callable[[], Any] | None = None,
    ) -> None:
        self.client, self.key, self.ttl = client, to_bytes(key), to_seconds(ttl)
        self.blocking, self.blocking_timeout, self.on_lost = blocking, blocking_timeout, on_lost
        if not is_linearizable(key):
            raise ValueError(f'a lock needs a linearizable key, but {key!r} does not start with "="')
        if not MIN_LOCK_TTL <= self.ttl < math.inf:
            raise ValueError(f"the ttl of a lock must be finite and at least {MIN_LOCK_TTL} s, not {ttl}")
        # The fencing token of the latest acquisition, which is higher than that of every earlier holder.
        self.token: int | None = None
        # Set when the lease ends before its release, even if no node is reachable.
        self.lost = threading.Event()
        # Held from `acquire` to `release`, so that one thread at a time uses the state below.
        self._turn = threading.Lock()
        self._renewer: threading.Thread | None = None
        # The key's last known revision with our value: 0 if it cannot have the value, NO_REVISION if that is unknown.
        self._revision = 0
        # The time until which the lease is certain to last. The mutex ensures that nobody sees a lost one come back.
        self._held_until = -math.inf
        self._mutex = threading.RLock()
        self._pid = os.getpid()

    def __enter__(self) -> Lock:
        if not self.acquire():
            raise LockError(f"the lock {self.key!r} is taken")
        return self

    def __exit__(self, exception_type, *_) -> None:
        try:
            self.release()
        except Error:
            if exception_type is None:
                raise

    def acquire(self, blocking: bool | None = None, blocking_timeout: float | None = None) -> bool:
        """Waits for the lock, in turn with other waiters. Returns False if it is still taken after `blocking_timeout`,
        or at once without `blocking`. Raises an `Error` if a majority of the key's replicas stays unreachable."""
        timeout = self.blocking_timeout if blocking_timeout is None else blocking_timeout
        if not (self.blocking if blocking is None else blocking):
            timeout = 0
        timeout = threading.TIMEOUT_MAX if timeout is None else min(max(timeout, 0), threading.TIMEOUT_MAX)
        give_up_at = time.monotonic() + timeout
        if not self._turn.acquire(timeout=timeout):
            return False
        self._writer, self._pid = self.client._take_writer(self.key), os.getpid()
        token = 0
        try:
            while True:
                left = give_up_at - time.monotonic()
                deadline = min(self.client.deadline, max(left, WITHDRAWAL_TIMEOUT)) if timeout else self.client.deadline
                if token := self._put_if_absent(min(left, MAX_WAIT), deadline):
                    self._start(token)
                    return True
                if time.monotonic() >= give_up_at:
                    return False
                if left < MIN_WAIT:
                    time.sleep(LOCK_RETRY_DELAY)
        finally:
            if not token:
                with contextlib.suppress(Error):
                    self._give_back(WITHDRAWAL_TIMEOUT)

    def owned(self) -> bool:
        """Returns whether the lease is certain to be valid, without asking a node. It counts as lost 80% of `ttl` after
        the last successful renewal was sent, or when a renewal finds that someone else has changed the key."""
        if self._pid != os.getpid():
            return False
        with self._mutex:
            return time.monotonic() < self._held_until

    def locked(self) -> bool:
        """Returns whether any client holds the lock."""
        return bool(self.client.get(self.key))

    def release(self) -> None:
        """Releases the lock, but never that of another holder. Raises `LockLost` if the lease has ended before. After
        any other error, the lock may stay taken until its lease expires."""
        if self._renewer is None or self._pid != os.getpid():
            raise LockError(f"the lock {self.key!r} was not acquired by this process")
        lost, renewer = self.lost, self._renewer
        with self._mutex:
            if not self.owned():
                lost.set()
            self._ended.set()
            held_until, self._held_until, self._renewer = self._held_until, -math.inf, None
        renewer.join()
        deadline = WITHDRAWAL_TIMEOUT if lost.is_set() else self.client.deadline
        try:
            if not self._give_back(deadline) and time.monotonic() < held_until:
                lost.set()
        except Error:
            if not lost.is_set():
                raise
        if lost.is_set():
            raise LockLost(f"lost the lock {self.key!r}: it was not renewed in time, or someone has changed the key")

    def _put_if_absent(self, wait: float, deadline: float) -> int:
        """Makes one attempt to acquire the lock. Returns the fencing token, or 0 if the attempt has failed."""
        self._value, self._revision, self._leased_at = os.urandom(16).hex().encode(), NO_REVISION, time.monotonic()
        waits = wait >= MIN_WAIT
        options = {"if_absent": True, "wait": waits, "deadline": wait if waits else deadline}
        try:
            self._revision = self._write(put(self.key, self._value, ttl=self.ttl, **options)).revision
        except Error as error:
            if not error.nothing_written:
                self._delete(deadline)
                if not (waits or self._revision):
                    raise
            else:
                self._revision = 0
                if waits and error.retryable:
                    # The outage may have begun only at the end of the wait. If it lasts, this read fails.
                    self._read_revision(deadline)
                elif not isinstance(error, PreconditionFailed):
                    raise
        token = self._revision
        # The lease has started at an unknown point of the wait.
        return token if time.monotonic() - self._leased_at < self.ttl / 4 or self._renew(deadline) else 0

    def _start(self, token: int) -> None:
        if self.lost.is_set():
            self.lost = threading.Event()
        self.token, self._held_until, self._ended = token, self._leased_at + 0.8 * self.ttl, threading.Event()
        events = self.lost, self._ended
        self._renewer = threading.Thread(target=self._keep, args=events, daemon=True)
        self._renewer.start()
        # A renewal can block for longer than the lease lasts, so a second thread reports its end.
        threading.Thread(target=self._watch, args=events, daemon=True).start()

    def _keep(self, lost: threading.Event, ended: threading.Event) -> None:
        """Renews the lease until it is released or lost."""
        while not ended.wait(self._leased_at + self.ttl / 4 - time.monotonic()) and self.owned():
            left = max(self._held_until - time.monotonic(), MIN_BACKOFF)
            try:
                is_renewed = self._renew(min(left, self.client.deadline))
            except Error:
                ended.wait(LOCK_RETRY_DELAY)
                continue
            with self._mutex:
                if self.owned() and is_renewed:
                    self._held_until = self._leased_at + 0.8 * self.ttl
                elif not ended.is_set():
                    self._held_until = -math.inf
                    lost.set()
                    ended.set()

    def _watch(self, lost: threading.Event, ended: threading.Event) -> None:
        while not ended.wait(max(self._held_until - time.monotonic(), 0)):
            with self._mutex:
                if not (self.owned() or ended.is_set()):
                    lost.set()
                    ended.set()
        if lost.is_set() and self.on_lost:
            self.on_lost()

    def _renew(self, deadline: float) -> bool:
        """Starts a new lease. Returns False if the key no longer has our value."""
        while self._revision:
            sent_at = time.monotonic()
            request = put(self.key, self._value, if_revision=self._revision, ttl=self.ttl, deadline=deadline)
            try:
                self._revision, self._leased_at = self._write(request).revision, sent_at
                return True
            except PreconditionFailed:
                # An earlier renewal with an unknown outcome may have changed the revision.
                self._read_revision(deadline)
        return False

    def _give_back(self, deadline: float) -> bool:
        """Deletes the key if it has our value, returns whether it had, and lets the next thread use this object."""
        try:
            while self._revision:
                if self._delete(deadline):
                    return True
            return False
        finally:
            self._writer.close()
            self._turn.release()

    def _delete(self, deadline: float) -> bool:
        """Deletes our last known revision, or else finds out the current one. With NO_REVISION, this withdraws a put
        that is still under way: the key records the rejection of a retry, and then ignores the writer's earlier IDs."""
        is_unknown = self._revision == NO_REVISION
        try:
            self._write(delete(self.key, if_revision=self._revision, retry=is_unknown, deadline=deadline))
            return True
        except PreconditionFailed:
            self._read_revision(deadline)
            return False

    def _read_revision(self, deadline: float) -> None:
        entry = self.client.get(self.key, deadline=deadline)
        self._revision = entry.revision if entry.value == self._value else 0

    def _write(self, request: Request) -> WriteResult:
        """All writes have the same writer, so that one with an unknown outcome cannot apply after a later one."""
        response = self.client._execute_with_retries({0: request}, {0: self._writer})[0]
        if isinstance(response, Error):
            raise response
        return response


def race(attempts, timeout):
    """Returns the index and the connection of the first attempt that succeeds, and closes the other connections.

    Attempts start in order, each 250 ms after the previous one or as soon as that fails (RFC 8305, §5). An error that
    is not retryable, such as a wrong token, ends the race. No attempt starts after `timeout` seconds.
    """
    if len(attempts) == 1:
        return 0, attempts[0]()
    results = queue.SimpleQueue()
    # The attempt that acquires this lock wins. It is never released.
    finish_line = threading.Lock()

    def run(index):
        try:
            connection = attempts[index]()
        except Exception as error:
            return results.put((index, error))
        if finish_line.acquire(blocking=False):
            results.put((index, connection))
        else:
            connection.close()

    deadline = time.monotonic() + timeout
    started = 0
    errors = []
    while True:
        may_start = started < len(attempts) and (started == 0 or time.monotonic() < deadline)
        if may_start:
            threading.Thread(target=run, args=[started], daemon=True).start()
            started += 1
        elif len(errors) == started:
            # A host name often has an IPv6 address on which nothing listens, so any other error is more informative.
            raise min(errors, key=lambda error: isinstance(error.__cause__, ConnectionRefusedError))
        try:
            index, result = results.get(timeout=PROBE_DELAY if may_start else None)
        except queue.Empty:
            continue
        if not isinstance(result, Exception):
            return index, result
        if not getattr(result, "retryable", False):
            finish_line.acquire(blocking=False)
            raise result
        errors.append(result)


def host_and_port(node):
    host, _, port = node.rpartition(":")
    return host.strip("[]"), int(port)


class Connection(Commands):
    """A connection to one node. It does not retry, and is not thread-safe.

    `node` is "host:port". `address` selects one of the host's IP addresses.
    """

    def __init__(self, node, token="", core=0xFFFF, timeout=10, tls=None, address=None):
        host, port = host_and_port(node)
        started_at = time.monotonic()
        self.socket = socket.create_connection((address or host, port), timeout)
        self.last_id = 0
        self.ping_timeout = PING_TIMEOUT
        # The first byte of the next response, if `_has_input` has read it.
        self._peeked = b""
        try:
            self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            # macOS calls the idle time TCP_KEEPALIVE.
            for option in ["TCP_KEEPIDLE", "TCP_KEEPALIVE", "TCP_KEEPINTVL"]:
                if hasattr(socket, option):
                    self.socket.setsockopt(socket.IPPROTO_TCP, getattr(socket, option), KEEPALIVE)
            if tls is not None:
                self.socket = tls.wrap_socket(self.socket, server_hostname=host)
            self.socket.sendall(handshake(to_bytes(token), core))
            if (magic := self._receive(4)) != MAGIC:
                raise ProtocolError(f"not a sloop node: {magic!r}")
            self.welcome = Reader(self._receive(int.from_bytes(self._receive(2), "little"))).handshake_reply()
            self._connect_time = time.monotonic() - started_at
        except BaseException:
            self.close()
            raise

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.close()

    def close(self):
        self.socket.close()

    def _receive(self, length):
        data = bytearray(self._peeked)
        self._peeked = b""
        while len(data) < length:
            more = self.socket.recv(min(length - len(data), 1 << 20))
            if not more:
                raise ProtocolError("the node closed the connection")
            data += more
        return bytes(data)

    def _has_input(self, seconds):
        """Waits at most this long for the next response to start arriving, and returns whether it has."""
        timeout = self.socket.gettimeout()
        self.socket.settimeout(min(seconds, timeout))
        try:
            self._peeked = self._peeked or self._receive(1)
        except TimeoutError:
            return False
        finally:
            self.socket.settimeout(timeout)
        return True

    def _check_alive(self):
        """Sends a ping, and raises `TimeoutError` unless something arrives soon."""
        self.send(ping())
        if not self._has_input(self.ping_timeout + self._connect_time):
            raise TimeoutError("the node stopped responding")

    def send(self, request):
        """Sends a request, and returns its correlation id. `receive` returns the response."""
        self.last_id += 1
        self.socket.sendall(frame(self.last_id, request))
        return self.last_id

    def receive(self):
        """Returns the next (correlation id, response). Responses may arrive in any order."""
        length = int.from_bytes(self._receive(4), "little")
        if not 9 <= length <= self.welcome.response_bytes:
            raise ProtocolError(f"invalid frame length {length}")
        reader = Reader(self._receive(length))
        id = reader.u64()
        response = reader.response()
        reader.end()
        if id == 0:
            raise response
        return id, response

    def stream(self, requests, heartbeat=False):
        """Pipelines (index, request) pairs, up to the node's limit, and yields (index, response) pairs.

        With `heartbeat`, pings distinguish a slow node from a dead connection, which is then detected in less than a
        second on a fast link.
        """
        in_flight = {}
        in_flight_bytes = 0
        is_large = False
        for index, request in requests:
            # A node stops reading requests while too many of its responses are unread.
            while in_flight and (len(in_flight) == self.welcome.in_flight or in_flight_bytes > MAX_PIPELINED_BYTES):
                yield self._next(in_flight, heartbeat and not is_large)
            # A ping behind a large request would have to wait for the upload, so it is sent first.
            size = len(request.head) + len(request.tail)
            is_large = size > MAX_PIPELINED_BYTES
            if heartbeat and is_large:
                self._check_alive()
            in_flight_bytes = in_flight_bytes + size if in_flight else size
            in_flight[self.send(request)] = index
        while in_flight:
            yield self._next(in_flight, heartbeat and not is_large)

    def _next(self, in_flight, heartbeat):
        """Returns the next (index, response) for a request in `in_flight`, and skips the responses to pings."""
        started_at = time.monotonic()
        while True:
            # The node would not read a ping that exceeds its limit of requests in flight.
            if heartbeat and len(in_flight) < self.welcome.in_flight and not self._has_input(PROBE_DELAY):
                if time.monotonic() - started_at >= self.socket.gettimeout():
                    raise TimeoutError("timed out")
                self._check_alive()
            id, response = self.receive()
            if id in in_flight:
                return in_flight.pop(id), response

    def execute_all(self, requests: Iterable[Request]) -> list:
        """Returns a response or a `ServerError` for each request, in order."""
        responses = dict(self.stream(enumerate(requests)))
        return [responses[index] for index in range(len(responses))]

    def batch(self, requests: Iterable[Request]) -> list:
        """Sends gets and puts as one batch. Each of them can fail separately, but a malformed one fails the batch."""
        return self.execute(batch(list(requests)))


class Request(NamedTuple):
    """A request: its kind, and the parts of its body in order. Those that are None are omitted."""

    kind: int
    head: bytes = b""
    options: dict | None = None
    mode: bytes = b""
    operation: bytes | None = None
    tail: bytes = b""

    @property
    def linearizable_key(self) -> bytes | None:
        key = self.head[2:] if self.kind & ~LAST_WRITE_WINS in (GET, PUT, DELETE, EDIT) else b""
        return key if is_linearizable(key) else None

    @property
    def needs_writer(self) -> bool:
        """Whether this is a write of a linearizable key without an operation ID, which a `Client` then provides."""
        return self.operation == b"" and self.linearizable_key is not None

    def body(self):
        options = b"" if self.options is None else request_options(**self.options)
        operation = b"" if self.operation is None else bytes16(self.operation)
        return self.head + options + self.mode + operation + self.tail

    def for_attempt(self, previous, timeout):
        """Returns the request for one attempt with this timeout. `previous` is the result of the last attempt."""
        if self.options is None:
            return self
        overrides = {"deadline": 0.9 * min(self.options.get("deadline") or timeout, timeout)}
        if isinstance(previous, Error) and not previous.nothing_written:
            overrides["retry"] = True
        # The monotonic clock stops while a machine is suspended. Afterwards, every send time seems too old to a node.
        if getattr(previous, "code", None) != TOO_LATE:
            overrides["sent_at"] = time.monotonic()
        return self._replace(options=self.options | overrides)


def get(key, **options):
    """Builds a request that reads a key. See `request_options` for the options."""
    return Request(GET, bytes16(to_bytes(key)), options)


def put(
    key,
    value,
    context=BLIND,
    if_unchanged=None,
    if_absent=False,
    operation=None,
    if_revision=None,
    wait=False,
    **options,
):
    """Builds a request that writes a value. See `request_options` for the options.

    By default, the value replaces all versions that the coordinator has. With an `Entry` or `WriteResult` as `context`,
    it replaces only what that has seen, and with `SIBLING` it replaces nothing. `if_absent` and `if_unchanged=entry`
    make the write conditional; it then raises `PreconditionFailed` unless they hold. `operation` is the idempotency key
    that deduplicates retries. It is random by default, and b"" disables deduplication.

    On a linearizable key, `if_revision` and `context` are conditions too, and revision 0 means that the key is absent.
    `wait` makes an `if_absent` put wait for its turn, for most of its `deadline` (at most 60 s). `operation` must be a
    writer and a number as in docs/reference/protocol.md; by default, a `Client` provides them.
    """
    if wait and not if_absent:
        raise ValueError("only a put with if_absent=True can wait")
    mode = write_mode(context, if_unchanged, if_revision, if_absent)
    return write(PUT, key, options, WAIT_UNTIL_ABSENT if wait else mode, operation, bytes32(to_bytes(value)))


def delete(key, context=BLIND, if_unchanged=None, operation=None, if_revision=None, **options):
    """Builds a request that deletes a key. The arguments are those of `put`."""
    return write(DELETE, key, options, write_mode(context, if_unchanged, if_revision), operation)


def touch(key, ttl, last_write_wins=False, operation=None, **options):
    """Builds a request that makes a key's value expire after `ttl`, or never if that is `math.inf`.

    A touch never brings back a deleted value. It fails if the key has siblings, unless `last_write_wins` lets only the
    most recent write count. `operation` is as in `put`.
    """
    return edit(key, b"\0\0", last_write_wins, operation, options | {"ttl": ttl})


def add(key, delta=1, operation=None, **options):
    """Builds a request that adds to a counter: a signed 64-bit integer in decimal text, or 0 if the key has no value.

    The counter keeps its expiry, so `ttl` and `expires_at` apply only if the add creates it. Of several siblings, the
    most recent one counts. `operation` is as in `put`.
    """
    return edit(key, b"\1" + delta.to_bytes(8, "little", signed=True), True, operation, options)


def edit(key, change, last_write_wins, operation, options):
    return write(EDIT | LAST_WRITE_WINS if last_write_wins else EDIT, key, options, b"\0", operation, change)


def write(kind, key, options, mode, operation, tail=b""):
    if operation is None:
        operation = b"" if is_linearizable(key) else os.urandom(8)
    elif operation and is_linearizable(key):
        # The application may have sent its own ID before.
        options = {"retry": True} | options
    return Request(kind, bytes16(to_bytes(key)), options, mode, operation, tail)


def siblings(key):
    return Request(SIBLINGS, bytes16(to_bytes(key)))


def keys(partition, prefix=b"", after=b"", limit=1000, **options):
    head = struct.pack("<H", partition) + bytes16(prefix) + bytes16(after) + struct.pack("<H", limit)
    return Request(KEYS, head, options)


def batch(requests):
    body = b"".join(bytes([request.kind]) + request.body() for request in requests)
    return Request(BATCH, struct.pack("<I", len(requests)) + body)


def ping():
    return Request(PING)


def info():
    return Request(INFO)


def ring(number=0, hash=0):
    return Request(RING, struct.pack("<QQ", number, hash))


def request_options(
    quorum=0,
    strict=False,
    retry=False,
    deadline=0,
    staleness=None,
    ttl=None,
    expires_at=None,
    sent_at=None,
    max_delay=0,
    after=None,
    replica_names=False,
):
    """Encodes the options of a request. All times are in seconds.

    - `quorum`: the number of replicas to wait for, 0 for the cluster's R or W, or `"local"` for a majority of the
      replicas in the region of the node.
    - `strict`: disables the sloppy quorum, so that fallback nodes do not count.
    - `deadline`: the time within which the node must respond, or 0 for 5 seconds.
    - `staleness`: how old the data of a read may be if too few replicas respond; `math.inf` for any age.
    - `after`: an `Entry` or `WriteResult` that the read must not be older than (monotonic reads, read your writes).
    - `replica_names`: asks for the names of the replicas that responded to a read.
    - `ttl`: the value's time to live, as a number or a `timedelta`; `math.inf` for no expiry.
    - `expires_at`: the value's expiry time, like `time.time()` or as a `datetime`. It must be in the future.
    - `retry`, `sent_at`, `max_delay`: whether the request was sent before, the current `time.monotonic()`, and how long
      the request may be in transit. A `Client` sets the first two itself.
    """
    if quorum == "local":
        quorum = LOCAL_QUORUM
    elif not isinstance(quorum, int) or quorum == LOCAL_QUORUM:
        raise ValueError(f'the quorum must be a number of replicas or "local", not {quorum!r}')
    flags = (STRICT if strict else 0) | (RETRY if retry else 0) | (WANTS_NAMES if replica_names else 0)
    rest = b""
    if staleness is not None:
        flags |= STALENESS
        rest += struct.pack("<I", int(min(1000 * staleness, ANY_STALENESS)))
    if ttl not in (None, math.inf):
        flags |= TTL
        rest += struct.pack("<Q", round(1000 * to_seconds(ttl)))
    if expires_at is not None:
        flags |= EXPIRY
        seconds = expires_at.timestamp() if isinstance(expires_at, datetime.datetime) else expires_at
        rest += struct.pack("<Q", round(1000 * seconds))
    if sent_at is not None:
        flags |= SEND_TIME
        rest += struct.pack("<IH", int(1000 * sent_at) % 2**32, int(1000 * max_delay))
    if after is not None:
        flags |= AFTER
        rest += bytes32(context_of(after))
    return struct.pack("<BBI", quorum, flags, round(1000 * deadline)) + rest


def write_mode(context, if_unchanged, if_revision, if_absent=False):
    if (context is not BLIND) + (if_unchanged is not None) + (if_revision is not None) + if_absent > 1:
        raise ValueError("give only one of context, if_unchanged, if_revision and if_absent")
    if if_revision is not None:
        return struct.pack("<BQ", 5, if_revision)
    if if_absent:
        return b"\4"
    if if_unchanged is not None:
        return b"\3" + bytes32(context_of(if_unchanged))
    if context is BLIND:
        return b"\0"
    if context is SIBLING:
        return b"\1"
    return b"\2" + bytes32(context_of(context))


def context_of(source):
    """Returns the context of a result, or a context that was saved as bytes."""
    return source if isinstance(source, bytes) else source.context


def is_linearizable(key: str | bytes) -> bool:
    return to_bytes(key).startswith(b"=")


def to_seconds(duration: float | datetime.timedelta) -> float:
    return duration.total_seconds() if isinstance(duration, datetime.timedelta) else duration


def to_bytes(data):
    if isinstance(data, str):
        return data.encode()
    if isinstance(data, (bytes, bytearray, memoryview)):
        return bytes(data)
    raise TypeError(f"keys and values must be bytes or str, not {type(data).__name__}")


def bytes16(data):
    return struct.pack("<H", len(data)) + data


def bytes32(data):
    return struct.pack("<I", len(data)) + data


def handshake(token=b"", core=0xFFFF):
    return MAGIC + bytes16(struct.pack("<HHQBH", VERSION, VERSION, 0, 0, core) + bytes16(token))


def frame(id, request):
    body = request.body()
    return struct.pack("<IQB", 9 + len(body), id, request.kind) + body


class Reader:
    """A cursor that decodes the fields of a message."""

    def __init__(self, data):
        self.data = data
        self.offset = 0

    def take(self, length):
        if len(self.data) - self.offset < length:
            raise ProtocolError(f"truncated message: needs {length} bytes, has {len(self.data) - self.offset}")
        self.offset += length
        return self.data[self.offset - length : self.offset]

    def u8(self):
        return self.take(1)[0]

    def u16(self):
        return int.from_bytes(self.take(2), "little")

    def u32(self):
        return int.from_bytes(self.take(4), "little")

    def u64(self):
        return int.from_bytes(self.take(8), "little")

    def i64(self):
        return int.from_bytes(self.take(8), "little", signed=True)

    def u128(self):
        return int.from_bytes(self.take(16), "little")

    def time(self):
        """Reads a time as seconds since 1970, or None if it is absent."""
        return self.u64() / 1000 or None

    def bytes16(self):
        return self.take(self.u16())

    def bytes32(self):
        return self.take(self.u32())

    def text16(self):
        return self.bytes16().decode("utf-8")

    def flag(self):
        flags = self.u8()
        if flags > 1:
            raise ProtocolError(f"unknown flags {flags:#x}")
        return flags == 1

    def list(self, read):
        return [read() for _ in range(self.u32())]

    def end(self):
        if self.offset != len(self.data):
            raise ProtocolError(f"{len(self.data) - self.offset} trailing bytes")

    def dot(self):
        return Dot(self.u64(), self.u64())

    def quorum_report(self, is_write=False):
        counts = [self.u8() for _ in range(4)]
        flags = self.u8()
        staleness_ms = self.u32()
        is_known = staleness_ms != UNKNOWN_STALENESS
        staleness = staleness_ms / 1000 if is_known and not is_write else None
        # A write reports its zones in place of a staleness bound.
        zones = (staleness_ms if is_known else 1) if is_write else 0
        hedged, degraded, behind, saturated = (bool(flags & f) for f in (HEDGED, DEGRADED, BEHIND_CONTEXT, SATURATED))
        return QuorumReport(*counts, hedged, degraded, staleness, behind, saturated, zones)

    def sibling(self):
        return Sibling(self.dot(), self.time(), self.time(), self.bytes32())

    def version(self):
        fields = self.dot(), self.text16(), self.time(), self.time(), self.bytes16()
        return VersionInfo(*fields, self.bytes32() if self.flag() else None)

    def address(self):
        family = self.u8()
        if family not in (4, 6):
            raise ProtocolError(f"unknown address family {family}")
        return ipaddress.ip_address(self.take(4 if family == 4 else 16)), self.u16()

    def node(self):
        return RingNode(self.u64(), self.text16(), self.address(), self.u16(), self.u64(), self.flag())

    def ring(self):
        fields = self.u64(), self.u64(), self.u16(), self.u8(), self.list(self.node)
        return Ring(*fields, self.list(self.u16) if self.flag() else None)

    def handshake_reply(self):
        """Reads what follows `SLOP` and the length. Returns the node's welcome, or raises its error."""
        if self.u8() != 0:
            raise self.error()
        numbers = self.u16, self.u64, self.u128, self.u16, self.u16, self.u64, self.u16
        limits = self.u32, self.u32, self.u32
        return Welcome(*(read() for read in numbers + limits), self.text16())

    def error(self):
        code, *fields = self.u16(), self.u64(), self.u64(), self.text16()
        if code not in (PRECONDITION_FAILED, PRECONDITION_FAILED_ON_RETRY):
            return ServerError(code, *fields)
        return PreconditionFailed(code, *fields, self.bytes32())

    def response(self):
        """Reads a response of any kind. An error is returned, not raised."""
        kind = self.u8()
        if kind == READ_RESULT:
            # The flags of a quorum report follow its four counts.
            has_names = self.data[self.offset + 4] & HAS_NAMES
            entry = Entry(self.quorum_report(), self.bytes32(), self.list(self.sibling))
            return replace(entry, replica_names=self.list(self.text16)) if has_names else entry
        if kind == WRITE_RESULT:
            report = self.quorum_report(is_write=True)
            fields = report, self.flag(), self.dot(), self.time(), self.time(), self.bytes32()
            superseded = self.list(self.dot)
            known = [dot for dot in superseded if dot.counter != 0]
            return WriteResult(*fields, known, len(known) < len(superseded))
        if kind == EDIT_RESULT:
            report, flags = self.quorum_report(is_write=True), self.u8()
            fields = report, bool(flags & APPLIED), bool(flags & DEDUPLICATED), self.i64(), self.time()
            return EditResult(*fields, self.u64() if flags & HAS_REVISION else 0)
        if kind == VERSION_LIST:
            return VersionList(self.bytes32(), self.list(self.version))
        if kind == PAGE:
            return Page(self.quorum_report(), self.bytes16(), self.list(self.bytes16))
        if kind == BATCH_RESULT:
            return self.list(self.response)
        if kind == PONG:
            return None
        if kind == NODE_INFO:
            numbers = self.u128, self.u16, self.u16, self.u64, self.u16, self.u64
            return NodeInfo(self.text16(), self.text16(), *(read() for read in numbers))
        if kind == RING_MAP:
            return self.ring()
        if kind == ERROR:
            return self.error()
        raise ProtocolError(f"unknown response kind {kind:#x}")


def seahash(data):
    def diffuse(x):
        x = x * 0x6EED0E9DA4D94A4F % 2**64
        return (x ^ x >> 32 >> (x >> 60)) * 0x6EED0E9DA4D94A4F % 2**64

    lanes = [0x16F11FE89B0D677C, 0xB480A793D8E6C86C, 0x6FE2E5AAF078EBC9, 0x14F994A4C5259381]
    for offset in range(0, len(data), 8):
        lanes = lanes[1:] + [diffuse(lanes[0] ^ int.from_bytes(data[offset : offset + 8], "little"))]
    return diffuse(lanes[0] ^ lanes[1] ^ lanes[2] ^ lanes[3] ^ len(data))


def hash_tag(key):
    """Returns the bytes between the first `{` and the next `}`, which determine the key's partition."""
    tag = re.search(rb"{(.*?)}", key, re.DOTALL)
    return tag[1] if tag else b""


def hash_of(key):
    """Returns the key's position on the ring."""
    key_hash = seahash(key)
    tag = hash_tag(key)
    return seahash(tag) >> 48 << 48 | key_hash % 2**48 if tag else key_hash


def partition_of(key, partitions):
    return hash_of(key) * partitions >> 64


def core_of(partition, salt, cores):
    block, offset = divmod(partition, 16)
    shuffle = seahash(struct.pack("<QH", salt, block))
    slot = (offset * (shuffle | 1) + (shuffle >> 8)) % 16
    return (block * 16 + (slot ^ (slot >> 2))) % cores
