"""A client for sloop in Python. It needs no other package.

    client = Client("127.0.0.1:7600")
    client.put("greeting", "hello", ttl=60)
    assert client.get("greeting").value == b"hello"

Keys and values are bytes, and text is encoded as UTF-8. All times are in seconds.

A `Client` tries again on other nodes, and any number of threads can share it. A `Connection` is one connection to one
node. It speaks the protocol of docs/PROTOCOL.md, from which this file was written, and nothing more.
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
GET, PUT, DELETE, SIBLINGS, KEYS, MANY, PING, INFO, RING = range(0x01, 0x0A)
FOUND, WRITTEN, COPIES, PAGE, MANY_OUTCOMES, PONG = 0x81, 0x82, 0x84, 0x85, 0x86, 0x87
INFO_ANSWER, RING_ANSWER, FAILURE = 0x88, 0x89, 0xFF
STRICT, RETRY, STALENESS, TTL, EXPIRY, AFTER, SENT, ASKS_NAMES = 1, 2, 4, 8, 16, 32, 64, 128
HEDGED, REDUCED, UNSEEN, SATURATED, HAS_NAMES = 1, 2, 4, 8, 16
ANY_STALENESS = UNPROVEN = 0xFFFFFFFF

# An empty partition costs a listing a round trip, so it asks for some at the same time.
PARTITIONS_AT_ONCE = 64

# Causality of a write: a context, or one of these two.
BLIND, SIBLING = object(), object()

# Codes of a conditional write that was refused, and of a refused retry.
GUARD_REFUSED, GUARD_REFUSED_RETRY = 32, 204
ALREADY_EXPIRED = 6
TOO_LATE = 105
# Another node can do what failed with one of these codes, or the same node a little later.
PASSING = {100, 102, 103, 104, TOO_LATE, 106, 107, 200}

# Pauses between two tries of a client. Each is twice as long as the one before.
PAUSE_MIN, PAUSE_MAX = 0.01, 0.5

# Bytes of calls that a client sends before it reads the answers.
AHEAD_BYTES = 64 * 1024

# A client waits this long for an address before it also tries the next one, and for an answer before it sends a ping.
QUIET = 0.25
# A ping needs no disk. If nothing arrives within this time plus the time that connecting took, the node is paused or
# the connection was dropped.
PING_MAX = 0.5
# TCP keepalive probes start after this much idle time, and repeat at this interval.
KEEPALIVE = 15


class Error(Exception):
    """Any error of this module."""

    # Whether a write that failed with this error was certainly not done.
    nothing_written = False
    # Whether another try may succeed.
    is_passing = False


class ProtocolError(Error):
    """The node sent bytes that the document does not allow, or closed the connection."""


class NoAnswer(Error):
    """No node answered before the deadline."""

    is_passing = True

    def __init__(self, text, nothing_written):
        super().__init__(text)
        self.nothing_written = nothing_written


class Failure(Error):
    """The node refused, or could not. docs/PROTOCOL.md lists the codes."""

    def __init__(self, code, first, second, text):
        super().__init__(f"{text} (code {code})")
        self.code, self.first, self.second, self.text = code, first, second, text
        self.nothing_written, self.is_passing = code < 200, code in PASSING


class GuardRefused(Failure):
    """A conditional write was refused: the key has changed, or has a value."""

    def __init__(self, code, first, second, text, context):
        super().__init__(code, first, second, text)
        # The context of the key as it is now.
        self.context = context


@dataclass(frozen=True)
class Dot:
    actor: int
    counter: int


@dataclass(frozen=True)
class Level:
    n: int
    quorum: int
    owners: int
    fallbacks: int
    hedged: bool
    # Fewer than R owners answered, as the client accepts.
    reduced: bool
    # The read has every write that W owners had acknowledged this long ago; None if nothing is proven.
    staleness: float | None
    # The reply lacks something that the context of the read has seen.
    unseen: bool
    # The node gets more work than it can do.
    saturated: bool


@dataclass(frozen=True)
class Sibling:
    dot: Dot
    # Seconds since 1970, as of time.time().
    written_at: float | None
    # None for never.
    expires_at: float | None
    value: bytes


@dataclass(frozen=True)
class Found:
    """What a read has found. It is false if the key has no value."""

    level: Level
    context: bytes
    siblings: list
    # The names of the owners that responded, if the read asked for `names`.
    owners: list = field(default_factory=list)

    def __bool__(self):
        return bool(self.siblings)

    @property
    def value(self) -> bytes | None:
        """The latest value; None if the key has none."""
        latest = max(self.siblings, key=lambda one: (one.written_at, one.dot.actor, one.dot.counter), default=None)
        return latest and latest.value

    @property
    def expires_at(self) -> float | None:
        """When the last value expires; None if one of them never does, or if the key has none."""
        times = [sibling.expires_at for sibling in self.siblings]
        return None if None in times else max(times, default=None)

    def values(self) -> list[bytes]:
        """All values. There are several if clients have written the key at the same time."""
        return [sibling.value for sibling in self.siblings]

    def merged(self, kind) -> Any:
        """All values, merged into one of this type; None if the key has no value. See `Client.modify`."""
        merged = None
        for value in map(kind.from_bytes, self.values()):
            if merged is None:
                merged = value
            else:
                merged.merge(value)
        return merged


@dataclass(frozen=True)
class Written:
    level: Level
    remembered: bool
    dot: Dot
    written_at: float | None
    expires_at: float | None
    context: bytes
    superseded: list
    # Whether the cluster may have created more than one version for this write, so that `superseded` may lack some.
    incomplete: bool = False


@dataclass(frozen=True)
class Copy:
    dot: Dot
    node: str
    written_at: float | None
    expires_at: float | None
    operation: bytes
    value: bytes | None


@dataclass(frozen=True)
class Copies:
    context: bytes
    copies: list


@dataclass(frozen=True)
class Page:
    level: Level
    # The next page of the partition begins behind this key; empty for the last page.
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
    answer_bytes: int
    in_flight: int
    node: str


@dataclass(frozen=True)
class Info:
    name: str
    version: str
    cluster: int
    cores: int
    core: int
    salt: int
    partitions: int
    uptime_ms: int


@dataclass(frozen=True)
class Node:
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
    copies: int
    nodes: list
    owners: list | None

    def owners_of(self, key):
        """Names of the nodes that own a key, in the order in which to ask them."""
        at = partition_of(key, self.partitions) * self.copies
        return [self.nodes[owner].name for owner in self.owners[at : at + self.copies]]


class Change(enum.Enum):
    """What `Client.update` can do with a key instead of writing a value."""

    DELETE = "delete"
    KEEP = "keep"


class Calls:
    """What both a client and a connection can be asked. The functions `get`, `put` and `delete` of this module explain
    the options."""

    def pipeline(self, calls: Iterable[Call]) -> list:
        """Sends many calls at once, such as `[sloop.put("a", "1"), sloop.get("b")]`. Returns their answers in order, or
        raises the first error when all have ended."""
        answers = self.exchange(calls)
        for answer in answers:
            if isinstance(answer, Error):
                raise answer
        return answers

    def ask(self, call: Call):
        [answer] = self.pipeline([call])
        return answer

    def get(self, key, **options) -> Found:
        """Reads a key."""
        return self.ask(get(key, **options))

    def put(self, key, value, **options) -> Written:
        """Writes a value."""
        return self.ask(put(key, value, **options))

    def delete(self, key, **options) -> Written:
        """Deletes a key. It need not have a value."""
        return self.ask(delete(key, **options))

    def list(self, prefix=b"", limit=1000, **options) -> Iterator[bytes]:
        """All keys of the cluster with this prefix, by partition, then by key. `limit` is for each page."""
        prefix, partitions = to_bytes(prefix), range(self.info().partitions)
        if tag_of(prefix):
            partitions = [partition_of(prefix, len(partitions))]
        for at in range(0, len(partitions), PARTITIONS_AT_ONCE):
            some = partitions[at : at + PARTITIONS_AT_ONCE]
            pages = self.pipeline(keys(partition, prefix, limit=limit, **options) for partition in some)
            for partition, page in zip(some, pages):
                yield from page.keys
                while page.next:
                    page = self.ask(keys(partition, prefix, page.next, limit, **options))
                    yield from page.keys

    def siblings(self, key) -> Copies:
        """All versions of a key on one node, also deleted ones."""
        return self.ask(siblings(key))

    def ping(self):
        return self.ask(ping())

    def info(self) -> Info:
        return self.ask(info())

    def ring(self, number=0, hash=0) -> Ring:
        return self.ask(ring(number, hash))


class Client(Calls):
    """Reads and writes the keys of a cluster. Any number of threads can share a client.

    `nodes` are addresses, "host:port", in a list or in one text with commas. The client uses the first one to respond,
    giving each a head start of 250 ms, until that node fails. It tries again until `deadline` seconds are over.
    `tls_ca` is the file with the CA of the nodes' certificates; without it, connections are not encrypted.
    """

    def __init__(self, nodes, token="", deadline=5.0, tls_ca=None):
        self.nodes = [node.strip() for node in (nodes.split(",") if isinstance(nodes, str) else nodes)]
        # Otherwise all clients would use the first node.
        random.shuffle(self.nodes)
        self.token, self.deadline = token, deadline
        self.tls = ssl.create_default_context(cafile=tls_ca) if tls_ca else None
        # The node in use, and connections that no thread uses now: each with its node and its process.
        self._at, self._idle = 0, []
        # The cluster of the first connection. Later, a node at the same address may belong to another one.
        self._cluster = None

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.close()

    def close(self):
        """Closes the connections. The client opens new ones if it is used again."""
        idle, self._idle = self._idle, []
        for _, connection in idle:
            connection.close()

    def update(self, key, change: Callable[[Found], Any], ttl=None, until=None) -> Written | None:
        """Reads a key, and calls `change` with what it found. Writes the value that `change` returns, in place of all
        values that it was shown. `Change.DELETE` deletes them, and `Change.KEEP` writes nothing.

        This is no transaction: if another client writes the key meanwhile, both values stay, and the next read finds
        both.

        The key keeps its expiry (`Found.expires_at`), unless `ttl` or `until` sets one; `ttl=math.inf` removes it. If
        the kept expiry passes between the read and the write, nothing is written, and the result is None.
        """
        found = self.get(key)
        value = change(found)
        if value is Change.KEEP:
            return None
        if value is Change.DELETE:
            return self.delete(key, context=found)
        return self._replace(key, value, found, ttl, until)

    def modify(self, key, kind, change: Callable[[Any], Any], ttl=None, until=None) -> Any:
        """Reads a key as a value of type `kind`, lets `change` alter the value in place, writes it, and returns it.

        The type says how values are stored and merged: `kind.from_bytes(data)`, `value.to_bytes()`, and
        `value.merge(other)`, which takes over what `other` has. An absent key begins with `kind()`. The expiry is
        handled as in `update`.
        """
        found = self.get(key)
        value = found.merged(kind) if found else kind()
        change(value)
        data = to_bytes(value.to_bytes())
        if found.values() != [data] or ttl is not None or until is not None:
            self._replace(key, data, found, ttl, until)
        return value

    def _replace(self, key, value, found, ttl, until):
        """Replaces the values that were found. Returns None if their expiry was to be kept, and has passed."""
        if ttl is not None or until is not None:
            return self.put(key, value, context=found, ttl=ttl, until=until)
        try:
            return self.put(key, value, context=found, until=found.expires_at)
        except Failure as failure:
            if failure.code == ALREADY_EXPIRED and failure.nothing_written:
                return None
            raise

    def exchange(self, calls: Iterable[Call]) -> list:
        """Sends calls until all have ended, or the time is over. Returns an answer or an `Error` for each."""
        calls = list(calls)
        answers, left = [None] * len(calls), list(range(len(calls)))
        deadlines = [call.terms["deadline"] for call in calls if call.terms and call.terms.get("deadline")]
        deadline = max(deadlines, default=self.deadline)
        ends, pause = time.monotonic() + deadline, PAUSE_MIN
        while left:
            # Half of the time is for another node.
            wait = max(ends - time.monotonic(), PAUSE_MIN) / min(len(self.nodes), 2)
            tries = ((at, calls[at].again(answers[at], wait)) for at in left)
            node, heard, error = self._try(self._at, tries, wait)
            for at in left:
                answer = heard.get(at, error)
                if isinstance(answer, Error) and isinstance(answers[at], Error):
                    answer.nothing_written &= answers[at].nothing_written
                answers[at] = answer
            tried, left = len(left), [at for at in left if getattr(answers[at], "is_passing", False)]
            if left:
                self._at = (node + 1) % len(self.nodes)
                if len(left) < tried:
                    ends = time.monotonic() + deadline
                if ends <= time.monotonic() + pause:
                    break
                time.sleep(pause)
                pause = min(2 * pause, PAUSE_MAX)
        return answers

    def _try(self, node, calls, wait):
        """Sends calls, each with its place, to the node of this index, or to the next one that responds. Returns the
        index of that node, the answers by place, and the error of the other calls."""
        answers, connection = {}, None
        try:
            node, connection = self._connect(node, wait)
            # A new connection has just shown that it works, so a retry may take as long as a slow link needs.
            for place, answer in connection.stream(calls, watch=connection.last > 0):
                answers[place] = answer
            self._idle.append(((node, os.getpid()), connection))
            return node, answers, None
        except (OSError, Error) as reason:
            # A node that ends a connection may still do what was sent before.
            error = reason if connection is None else NoAnswer(f"{self.nodes[node]}: {reason}", nothing_written=False)
        if connection is not None:
            connection.close()
        # The idle ones are probably broken, too.
        self.close()
        return node, answers, error

    def _connect(self, node, wait):
        """Returns an idle connection of this process to the node of this index, or else a new one to the first node
        from there on that responds. The index of the connected node comes first."""
        try:
            while True:
                user, connection = self._idle.pop()
                if user == (node, os.getpid()):
                    connection.socket.settimeout(wait)
                    return node, connection
                connection.close()
        except IndexError:
            pass
        order = [(node + offset) % len(self.nodes) for offset in range(len(self.nodes))]
        winner, connection = race([partial(self._open, self.nodes[index], wait) for index in order], wait)
        self._at, self._cluster = order[winner], connection.welcome.cluster
        return order[winner], connection

    def _open(self, node, wait):
        """Connects to the first address of `node` that responds."""
        try:
            addresses = [info[4][0] for info in socket.getaddrinfo(*host_and_port(node), type=socket.SOCK_STREAM)]
        except OSError as reason:
            raise NoAnswer(f"{node}: {reason}", nothing_written=True) from reason
        random.shuffle(addresses)
        return race([partial(self._open_at, node, address, wait) for address in addresses], wait)[1]

    def _open_at(self, node, address, wait):
        try:
            connection = Connection(node, self.token, timeout=wait, tls=self.tls, address=address)
            if self._cluster not in (None, connection.welcome.cluster):
                connection.close()
                raise ProtocolError("the node belongs to another cluster now: restart this program to use it")
            return connection
        except (OSError, ProtocolError) as reason:
            raise NoAnswer(f"{node}: {reason}", nothing_written=True) from reason


def race(attempts, timeout):
    """Returns the index and the connection of the first attempt that succeeds, and closes the other connections.

    Attempts start in order, each 250 ms after the previous one, or as soon as one fails (RFC 8305, section 5). An error
    that another try cannot fix, such as a wrong token, ends the race. No attempt starts after `timeout` seconds.
    """
    if len(attempts) == 1:
        return 0, attempts[0]()
    # Whoever takes the lock has won. It is never released.
    results, finish_line = queue.SimpleQueue(), threading.Lock()

    def run(index):
        try:
            connection = attempts[index]()
        except Exception as error:
            return results.put((index, error))
        if finish_line.acquire(blocking=False):
            results.put((index, connection))
        else:
            connection.close()

    ends, started, errors = time.monotonic() + timeout, 0, []
    while True:
        may_start = started < len(attempts) and (started == 0 or time.monotonic() < ends)
        if may_start:
            threading.Thread(target=run, args=[started], daemon=True).start()
            started += 1
        elif len(errors) == started:
            # A name often has an IPv6 address on which nothing listens. Any other error says more.
            raise min(errors, key=lambda error: isinstance(error.__cause__, ConnectionRefusedError))
        try:
            index, result = results.get(timeout=QUIET if may_start else None)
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


class Connection(Calls):
    """A connection to one node. It tries nothing again, and one thread uses it at a time.

    `node` is "host:port". `address` chooses one of the host's IP addresses.
    """

    def __init__(self, node, token="", core=0xFFFF, timeout=10, tls=None, address=None):
        host, port = host_and_port(node)
        began = time.monotonic()
        self.socket = socket.create_connection((address or host, port), timeout)
        self.last = 0
        # The first byte of the next answer, if `_has_input` has read it.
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
            self.socket.sendall(hello(to_bytes(token), core))
            if (magic := self._receive(4)) != MAGIC:
                raise ProtocolError(f"this is no sloop node: {magic!r}")
            self.welcome = Reader(self._receive(int.from_bytes(self._receive(2), "little"))).greeting()
            self._ping_max = PING_MAX + time.monotonic() - began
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
        data, self._peeked = bytearray(self._peeked), b""
        while len(data) < length:
            more = self.socket.recv(min(length - len(data), 1 << 20))
            if not more:
                raise ProtocolError("the node closed the connection")
            data += more
        return bytes(data)

    def _has_input(self, seconds):
        """Waits until the next answer starts to arrive, for this long at most."""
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
        if not self._has_input(self._ping_max):
            raise TimeoutError("the node stopped responding")

    def send(self, call):
        """Sends one call and returns its id; `receive` gets the answer."""
        self.last += 1
        self.socket.sendall(frame(self.last, call))
        return self.last

    def receive(self):
        """The next answer, whichever call it belongs to: (id, answer)."""
        length = int.from_bytes(self._receive(4), "little")
        if not 9 <= length <= self.welcome.answer_bytes:
            raise ProtocolError(f"a frame of {length} bytes")
        reader = Reader(self._receive(length))
        call, kind = reader.u64(), reader.u8()
        answer = reader.outcome(kind)
        reader.end()
        if call == 0:
            raise answer
        return call, answer

    def stream(self, calls, watch=False):
        """Sends calls, each with its place, as many at once as the node takes. Yields (place, answer).

        With `watch`, pings tell a slow node from a dead connection, which then fails in less than a second on a fast link.
        """
        places, ahead, is_large = {}, 0, False
        for place, call in calls:
            # A node reads no further calls while too many of its answers are unread.
            while places and (len(places) == self.welcome.in_flight or ahead > AHEAD_BYTES):
                yield self._next(places, watch and not is_large)
            # A ping behind a large call would wait for its upload, so it goes first.
            size = len(call.head) + len(call.rest)
            is_large = size > AHEAD_BYTES
            if watch and is_large:
                self._check_alive()
            ahead = ahead + size if places else size
            places[self.send(call)] = place
        while places:
            yield self._next(places, watch and not is_large)

    def _next(self, places, watch):
        """Waits for the answer to one of the calls in `places`, and skips those to pings. Returns (place, answer)."""
        began = time.monotonic()
        while True:
            # The node would not read a ping beyond its limit of calls.
            if watch and len(places) < self.welcome.in_flight and not self._has_input(QUIET):
                if time.monotonic() - began >= self.socket.gettimeout():
                    raise TimeoutError("timed out")
                self._check_alive()
            id, answer = self.receive()
            if id in places:
                return places.pop(id), answer

    def exchange(self, calls: Iterable[Call]) -> list:
        """The answers to calls, in their order. A failure is an answer, too."""
        answers = dict(self.stream(enumerate(calls)))
        return [answers[place] for place in range(len(answers))]

    def many(self, calls: Iterable[Call]) -> list:
        """Sends gets and puts as a batch. A failure of one of them is in its place, but an invalid one fails all."""
        return self.ask(many(list(calls)))


class Call(NamedTuple):
    """A request: its kind, and a body with terms in the middle, if it has any."""

    kind: int
    head: bytes = b""
    terms: dict | None = None
    rest: bytes = b""

    def body(self):
        return self.head + (b"" if self.terms is None else terms(**self.terms)) + self.rest

    def again(self, earlier, wait):
        """The call for one try, which a client waits for so long. `earlier` is what became of the last try."""
        if self.terms is None:
            return self
        changed = {"deadline": 0.9 * min(self.terms.get("deadline") or wait, wait)}
        if isinstance(earlier, Error) and not earlier.nothing_written:
            changed["retry"] = True
        # The clock of a machine stands still while the machine is suspended. Then nodes find all calls too late.
        if getattr(earlier, "code", None) != TOO_LATE:
            changed["sent"] = time.monotonic()
        return self._replace(terms=self.terms | changed)


def get(key, **options):
    """A call that reads a key. Its options, as those of `put`, are the arguments of `terms`."""
    return Call(GET, bytes16(to_bytes(key)), options)


def put(key, value, context=BLIND, if_unchanged=None, if_absent=False, operation=None, **options):
    """A call that writes a value.

    It replaces what the node has; with `context`, only what an earlier answer (`Found`, `Written`) has seen; with
    `SIBLING`, nothing. `if_absent` and `if_unchanged=found` are conditions: if they do not hold, the call fails with
    `GuardRefused`. `operation` names the write, so that it is done once however often it is sent; b"" is no name.
    """
    operation = os.urandom(8) if operation is None else operation
    rest = causality(context, if_unchanged, if_absent) + bytes16(operation) + bytes32(to_bytes(value))
    return Call(PUT, bytes16(to_bytes(key)), options, rest)


def delete(key, context=BLIND, if_unchanged=None, operation=None, **options):
    """A call that deletes a key. See `put`."""
    operation = os.urandom(8) if operation is None else operation
    return Call(DELETE, bytes16(to_bytes(key)), options, causality(context, if_unchanged) + bytes16(operation))


def siblings(key):
    return Call(SIBLINGS, bytes16(to_bytes(key)))


def keys(partition, prefix=b"", after=b"", limit=1000, **options):
    head = struct.pack("<H", partition) + bytes16(prefix) + bytes16(after) + struct.pack("<H", limit)
    return Call(KEYS, head, options)


def many(calls):
    return Call(MANY, struct.pack("<I", len(calls)) + b"".join(bytes([call.kind]) + call.body() for call in calls))


def ping():
    return Call(PING)


def info():
    return Call(INFO)


def ring(number=0, hash=0):
    return Call(RING, struct.pack("<QQ", number, hash))


def terms(
    quorum=0,
    strict=False,
    retry=False,
    deadline=0,
    staleness=None,
    ttl=None,
    until=None,
    sent=None,
    begin=0,
    after=None,
    names=False,
):
    """The terms of a call. All times are in seconds.

    - `quorum`: how many replicas to wait for; 0 for R and W of the cluster.
    - `strict`: only owners of the key count, no fallbacks.
    - `deadline`: when the node has to answer; 0 for 5 seconds.
    - `staleness`: a read accepts data that is this old, if too few owners respond; `math.inf` for any age.
    - `after`: a read shows no older state than this answer (`Found`, `Written`).
    - `names`: the answer to a read names the owners that responded.
    - `ttl`: the value expires after this time, a number or a `timedelta`; `math.inf` for never.
    - `until`: the value expires at this time, as of `time.time()`, or a `datetime`. It must be in the future.
    - `retry`, `sent`, `begin`: whether the call was sent before, when it is sent now, as of `time.monotonic()`, and how
      long it can be on its way. A `Client` sets them by itself.
    """
    flags = (STRICT if strict else 0) | (RETRY if retry else 0) | (ASKS_NAMES if names else 0)
    rest = b""
    if staleness is not None:
        flags |= STALENESS
        rest += struct.pack("<I", int(min(1000 * staleness, ANY_STALENESS)))
    if ttl not in (None, math.inf):
        flags |= TTL
        rest += struct.pack("<Q", round(1000 * (ttl.total_seconds() if isinstance(ttl, datetime.timedelta) else ttl)))
    if until is not None:
        flags |= EXPIRY
        rest += struct.pack("<Q", round(1000 * (until.timestamp() if isinstance(until, datetime.datetime) else until)))
    if sent is not None:
        flags |= SENT
        rest += struct.pack("<IH", int(1000 * sent) % 2**32, int(1000 * begin))
    if after is not None:
        flags |= AFTER
        rest += bytes32(context_of(after))
    return struct.pack("<BBI", quorum, flags, round(1000 * deadline)) + rest


def causality(context, if_unchanged=None, if_absent=False):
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


def context_of(seen):
    """The context of an answer, or a context that was saved as bytes."""
    return seen if isinstance(seen, bytes) else seen.context


def to_bytes(data):
    if isinstance(data, str):
        return data.encode()
    if isinstance(data, (bytes, bytearray, memoryview)):
        return bytes(data)
    raise TypeError(f"keys and values are bytes or text, not {type(data).__name__}")


def bytes16(data):
    return struct.pack("<H", len(data)) + data


def bytes32(data):
    return struct.pack("<I", len(data)) + data


def hello(token=b"", core=0xFFFF):
    return MAGIC + bytes16(struct.pack("<HHQBH", VERSION, VERSION, 0, 0, core) + bytes16(token))


def frame(id, call):
    body = call.body()
    return struct.pack("<IQB", 9 + len(body), id, call.kind) + body


class Reader:
    """Takes fields from the front of a message."""

    def __init__(self, data):
        self.data, self.at = data, 0

    def take(self, length):
        if len(self.data) - self.at < length:
            raise ProtocolError(f"{length} bytes are needed, {len(self.data) - self.at} are left")
        self.at += length
        return self.data[self.at - length : self.at]

    def u8(self):
        return self.take(1)[0]

    def u16(self):
        return int.from_bytes(self.take(2), "little")

    def u32(self):
        return int.from_bytes(self.take(4), "little")

    def u64(self):
        return int.from_bytes(self.take(8), "little")

    def u128(self):
        return int.from_bytes(self.take(16), "little")

    def time(self):
        """Seconds since 1970; None for no time."""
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
        if self.at != len(self.data):
            raise ProtocolError(f"{len(self.data) - self.at} bytes are left over")

    def dot(self):
        return Dot(self.u64(), self.u64())

    def level(self):
        counts = [self.u8() for _ in range(4)]
        flags, stale_ms = self.u8(), self.u32()
        hedged, reduced, unseen, saturated = (bool(flags & flag) for flag in (HEDGED, REDUCED, UNSEEN, SATURATED))
        return Level(*counts, hedged, reduced, None if stale_ms == UNPROVEN else stale_ms / 1000, unseen, saturated)

    def sibling(self):
        return Sibling(self.dot(), self.time(), self.time(), self.bytes32())

    def copy(self):
        dot, node, times, operation = self.dot(), self.text16(), (self.time(), self.time()), self.bytes16()
        return Copy(dot, node, *times, operation, self.bytes32() if self.flag() else None)

    def address(self):
        family = self.u8()
        if family not in (4, 6):
            raise ProtocolError(f"unknown family of an address {family}")
        return ipaddress.ip_address(self.take(4 if family == 4 else 16)), self.u16()

    def node(self):
        return Node(self.u64(), self.text16(), self.address(), self.u16(), self.u64(), self.flag())

    def ring(self):
        number, hash, partitions, copies = self.u64(), self.u64(), self.u16(), self.u8()
        nodes = self.list(self.node)
        return Ring(number, hash, partitions, copies, nodes, self.list(self.u16) if self.flag() else None)

    def greeting(self):
        """What the node says behind `SLOP` and the length: its welcome, or the failure that is raised."""
        if self.u8() != 0:
            raise self.failure()
        numbers = self.u16, self.u64, self.u128, self.u16, self.u16, self.u64, self.u16
        limits = self.u32, self.u32, self.u32
        return Welcome(*(read() for read in numbers + limits), self.text16())

    def failure(self):
        code, *fields = self.u16(), self.u64(), self.u64(), self.text16()
        if code not in (GUARD_REFUSED, GUARD_REFUSED_RETRY):
            return Failure(code, *fields)
        return GuardRefused(code, *fields, self.bytes32())

    def outcome(self, kind=None):
        """One answer of any kind. A failure is returned, not raised."""
        kind = self.u8() if kind is None else kind
        if kind == FOUND:
            # The flags of a level are behind its four counts.
            has_names = self.data[self.at + 4] & HAS_NAMES
            found = Found(self.level(), self.bytes32(), self.list(self.sibling))
            return replace(found, owners=self.list(self.text16)) if has_names else found
        if kind == WRITTEN:
            level, remembered = self.level(), self.flag()
            dot, times = self.dot(), (self.time(), self.time())
            context, superseded = self.bytes32(), self.list(self.dot)
            named = [dot for dot in superseded if dot.counter != 0]
            return Written(level, remembered, dot, *times, context, named, len(named) < len(superseded))
        if kind == COPIES:
            return Copies(self.bytes32(), self.list(self.copy))
        if kind == PAGE:
            return Page(self.level(), self.bytes16(), self.list(self.bytes16))
        if kind == MANY_OUTCOMES:
            return self.list(self.outcome)
        if kind == PONG:
            return None
        if kind == INFO_ANSWER:
            numbers = self.u128, self.u16, self.u16, self.u64, self.u16, self.u64
            return Info(self.text16(), self.text16(), *(read() for read in numbers))
        if kind == RING_ANSWER:
            return self.ring()
        if kind == FAILURE:
            return self.failure()
        raise ProtocolError(f"unknown kind of answer {kind:#x}")


def seahash(data):
    def diffuse(x):
        x = x * 0x6EED0E9DA4D94A4F % 2**64
        return (x ^ x >> 32 >> (x >> 60)) * 0x6EED0E9DA4D94A4F % 2**64

    lanes = [0x16F11FE89B0D677C, 0xB480A793D8E6C86C, 0x6FE2E5AAF078EBC9, 0x14F994A4C5259381]
    for at in range(0, len(data), 8):
        lanes = lanes[1:] + [diffuse(lanes[0] ^ int.from_bytes(data[at : at + 8], "little"))]
    return diffuse(lanes[0] ^ lanes[1] ^ lanes[2] ^ lanes[3] ^ len(data))


def tag_of(key):
    """What stands between the first `{` and the next `}`. It decides the partition of the key."""
    tag = re.search(rb"{(.*?)}", key, re.DOTALL)
    return tag[1] if tag else b""


def hash_of(key):
    """The place of a key on the ring."""
    whole, tag = seahash(key), tag_of(key)
    return seahash(tag) >> 48 << 48 | whole % 2**48 if tag else whole


def partition_of(key, partitions):
    return hash_of(key) * partitions >> 64


def core_of(partition, salt, cores):
    return seahash(struct.pack("<QH", salt, partition)) % cores
