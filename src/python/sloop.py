"""A Python client for sloop, without dependencies.

    client = Client("127.0.0.1:7600")
    client.put("greeting", "hello", ttl=60)
    assert client.get("greeting").value == b"hello"

Keys and values are bytes, and strings are encoded as UTF-8. All times are in seconds.

A `Client` is thread-safe, and retries failed requests on other nodes. A `Connection` is a single connection to one
node, without retries. This module was written from docs/reference/protocol.md alone.
"""

from __future__ import annotations

import datetime
import enum
import ipaddress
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
APPLIED, DEDUPLICATED = 1, 2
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
ALREADY_EXPIRED = 6
TOO_LATE = 105
# Errors that a retry may fix, on another node or a little later.
RETRYABLE_CODES = {100, 102, 103, 104, TOO_LATE, 106, 107, 200}

# Bounds of the exponential backoff between attempts.
MIN_BACKOFF, MAX_BACKOFF = 0.01, 0.5

# Maximum size of the pipelined requests that are sent before a response is read.
MAX_PIPELINED_BYTES = 64 * 1024

# How long a client waits for a connection before it also tries the next address, and for a response before it pings.
PROBE_DELAY = 0.25
# A ping does no disk I/O. If nothing arrives within this time plus the time that connecting took, the node is paused or
# the connection was dropped.
PING_TIMEOUT = 0.5
# TCP keepalive probes start after this much idle time, and repeat at this interval.
KEEPALIVE = 15


class Error(Exception):
    """The base class of all errors in this module."""

    # Whether a write that failed with this error definitely had no effect.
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


class PreconditionFailed(ServerError):
    """A conditional write was rejected, because the key has changed or already has a value."""

    def __init__(self, code, first, second, message, context):
        super().__init__(code, first, second, message)
        # The key's current context.
        self.context = context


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
class Entry:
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
class WriteResult:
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
        """Adds to a counter atomically."""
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

        This is not a transaction: if another client writes the key in between, both values remain as siblings.

        The key keeps its expiry (`Entry.expires_at`) unless `ttl` or `expires_at` is given; `ttl=math.inf` removes it.
        If the key expires between the read and the write, nothing is written and the result is None.
        """
        entry = self.get(key)
        value = change(entry)
        if value is Change.KEEP:
            return None
        if value is Change.DELETE:
            return self.delete(key, context=entry)
        return self._replace(key, value, entry, ttl, expires_at)

    def modify(self, key, cls, change: Callable[[Any], Any], ttl=None, expires_at=None) -> Any:
        """Reads a key as a value of type `cls`, lets `change` mutate the value, writes it back, and returns it.

        The type defines serialization with `cls.from_bytes(data)` and `value.to_bytes()`, and conflict resolution with
        `value.merge(other)`. An absent key starts as `cls()`. Expiry is handled as in `update`.
        """
        entry = self.get(key)
        value = entry.merged(cls) if entry else cls()
        change(value)
        data = to_bytes(value.to_bytes())
        if entry.values() != [data] or ttl is not None or expires_at is not None:
            self._replace(key, data, entry, ttl, expires_at)
        return value

    def _replace(self, key, value, entry, ttl, expires_at):
        """Replaces the entry's siblings. Returns None if their expiry was to be kept, but has passed."""
        if ttl is not None or expires_at is not None:
            return self.put(key, value, context=entry, ttl=ttl, expires_at=expires_at)
        try:
            return self.put(key, value, context=entry, expires_at=entry.expires_at)
        except ServerError as error:
            if error.code == ALREADY_EXPIRED and error.nothing_written:
                return None
            raise

    def execute_all(self, requests: Iterable[Request]) -> list:
        """Executes requests, with retries until the deadline. Returns a response or an `Error` for each of them."""
        requests = list(requests)
        responses = [None] * len(requests)
        pending = list(range(len(requests)))
        timeouts = [request.options.get("deadline") for request in requests if request.options]
        timeout = max(filter(None, timeouts), default=self.deadline)
        deadline = time.monotonic() + timeout
        backoff = MIN_BACKOFF
        while pending:
            # Leave half of the remaining time for another node.
            attempt_timeout = max(deadline - time.monotonic(), MIN_BACKOFF) / min(len(self.nodes), 2)
            attempts = ((i, requests[i].for_attempt(responses[i], attempt_timeout)) for i in pending)
            node, received, error = self._attempt(self._current, attempts, attempt_timeout)
            for i in pending:
                response = received.get(i, error)
                if isinstance(response, Error) and isinstance(responses[i], Error):
                    response.nothing_written &= responses[i].nothing_written
                responses[i] = response
            attempted = len(pending)
            pending = [i for i in pending if getattr(responses[i], "retryable", False)]
            if pending:
                self._current = (node + 1) % len(self.nodes)
                if len(pending) < attempted:
                    deadline = time.monotonic() + timeout
                if time.monotonic() + backoff >= deadline:
                    break
                time.sleep(backoff)
                backoff = min(2 * backoff, MAX_BACKOFF)
        return responses

    def _attempt(self, node, requests, timeout):
        """Sends (index, request) pairs to the node with this index, or to the next one that responds. Returns the index
        of that node, the responses by request index, and the error that applies to the remaining requests."""
        responses = {}
        connection = None
        try:
            node, connection = self._connect(node, timeout)
            # A new connection is known to work, so it is not pinged, and a retry may take as long as a slow link needs.
            for index, response in connection.stream(requests, heartbeat=connection.last_id > 0):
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
        if not getattr(result, "is_passing", False):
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
            self._ping_timeout = PING_TIMEOUT + time.monotonic() - started_at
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
        if not self._has_input(self._ping_timeout):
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
    """A request: its kind, and a body that consists of `head`, the encoded `options` if any, and `tail`."""

    kind: int
    head: bytes = b""
    options: dict | None = None
    tail: bytes = b""

    def body(self):
        return self.head + (b"" if self.options is None else request_options(**self.options)) + self.tail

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


def put(key, value, context=BLIND, if_unchanged=None, if_absent=False, operation=None, **options):
    """Builds a request that writes a value. See `request_options` for the options.

    By default, the value replaces all versions that the coordinator has. With an `Entry` or `WriteResult` as `context`,
    it replaces only what that has seen, and with `SIBLING` it replaces nothing. `if_absent` and `if_unchanged=entry`
    make the write conditional; it then raises `PreconditionFailed` unless they hold. `operation` is the idempotency key
    that deduplicates retries. It is random by default, and b"" disables deduplication.
    """
    operation = os.urandom(8) if operation is None else operation
    tail = write_mode(context, if_unchanged, if_absent) + bytes16(operation) + bytes32(to_bytes(value))
    return Request(PUT, bytes16(to_bytes(key)), options, tail)


def delete(key, context=BLIND, if_unchanged=None, operation=None, **options):
    """Builds a request that deletes a key. The arguments are those of `put`."""
    operation = os.urandom(8) if operation is None else operation
    return Request(DELETE, bytes16(to_bytes(key)), options, write_mode(context, if_unchanged) + bytes16(operation))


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
    operation = os.urandom(8) if operation is None else operation
    kind = EDIT | LAST_WRITE_WINS if last_write_wins else EDIT
    return Request(kind, bytes16(to_bytes(key)), options, b"\0" + bytes16(operation) + change)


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
        rest += struct.pack("<Q", round(1000 * (ttl.total_seconds() if isinstance(ttl, datetime.timedelta) else ttl)))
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


def write_mode(context, if_unchanged=None, if_absent=False):
    if (context is not BLIND) + (if_unchanged is not None) + if_absent > 1:
        raise ValueError("give only one of context, if_unchanged and if_absent")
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
            return EditResult(report, bool(flags & APPLIED), bool(flags & DEDUPLICATED), self.i64(), self.time())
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
