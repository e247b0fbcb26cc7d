"""Requests exactly as they are given, for these tests and those in src/tools/system-tests.

Unlike the clients, this module does not check arguments, route or retry. It shares only their decoder.
"""

import os
import socket
import struct
from typing import NamedTuple

from sloop import Error, ProtocolError, WriteMode
from sloop import _protocol as wire
from sloop._config import parse_address
from sloop._hashing import hash_tag, partition_of
from sloop._protocol import bytes16, bytes32

BATCH, RING, BATCH_RESULT = 0x06, 0x09, 0x86

# A node stops reading while too many of its responses are unread, so a pipeline has at most this many in flight.
MAX_IN_FLIGHT = 128


class Request(NamedTuple):
    kind: int
    body: bytes = b""


def frame(request_id, request):
    return struct.pack("<IQB", 9 + len(request.body), request_id, request.kind) + request.body


def options(
    quorum=0,
    strict=False,
    retry=False,
    deadline=0,
    ttl=None,
    expires_at=None,
    sent_at=None,
    max_delay=0,
    replica_names=False,
    age=0,
):
    """Encodes the options of a request. All times are in seconds."""
    flags = wire.STRICT * strict | wire.RETRY * retry | wire.WANTS_NAMES * replica_names
    rest = b""
    if ttl is not None:
        flags |= wire.TTL
        rest += struct.pack("<Q", round(1000 * ttl))
    if expires_at is not None:
        flags |= wire.EXPIRY
        rest += struct.pack("<Q", round(1000 * expires_at))
    if sent_at is not None:
        flags |= wire.SEND_TIME
        rest += struct.pack("<IH", int(1000 * sent_at), int(1000 * max_delay))
    if age:
        flags |= wire.AGE
        rest += struct.pack("<I", int(1000 * age))
    return struct.pack("<BBI", quorum, flags, round(1000 * deadline)) + rest


def write_head(key, context=WriteMode.BLIND, if_unchanged=None, if_absent=False, operation=None, **others):
    if if_absent:
        mode = wire.IF_ABSENT
    elif if_unchanged is not None:
        mode = wire.IF_UNCHANGED + bytes32(if_unchanged)
    elif isinstance(context, bytes):
        mode = wire.CONTEXT + bytes32(context)
    else:
        mode = {WriteMode.BLIND: wire.BLIND, WriteMode.SIBLING: wire.SIBLING}[context]
    return bytes16(key) + options(**others) + mode + bytes16(os.urandom(8) if operation is None else operation)


def get(key, **others):
    return Request(wire.GET, bytes16(key) + options(**others))


def put(key, value, context=WriteMode.BLIND, **others):
    return Request(wire.PUT, write_head(key, context, **others) + bytes32(value))


def delete(key, context=WriteMode.BLIND, **others):
    return Request(wire.DELETE, write_head(key, context, **others))


def siblings(key):
    return Request(wire.SIBLINGS, bytes16(key))


def keys(partition, prefix=b"", after=b"", limit=1000, **others):
    head = struct.pack("<H", partition) + bytes16(prefix) + bytes16(after) + struct.pack("<H", limit)
    return Request(wire.KEYS, head + options(**others))


def batch(requests):
    parts = [bytes([request.kind]) + request.body for request in requests]
    return Request(BATCH, struct.pack("<I", len(parts)) + b"".join(parts))


def ping():
    return Request(wire.PING)


def info():
    return Request(wire.INFO)


def ring(number=0, hash=0):
    return Request(RING, struct.pack("<QQ", number, hash))


class Reader(wire.Reader):
    """Also decodes batches, which the clients do not send."""

    def response(self, kind):
        if kind == BATCH_RESULT:
            return self.list_of(lambda: self.response(self.u8()))
        return super().response(kind)


def command(build):
    return lambda self, *arguments, **keywords: self.execute(build(*arguments, **keywords))


class Connection:
    """A blocking connection to the node at "HOST:PORT"."""

    def __init__(self, node, token=b"", core=wire.ANY_CORE):
        self.socket = socket.create_connection(parse_address(node), 10)
        self.input = self.socket.makefile("rb")
        self.last_id = 0
        try:
            self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self.socket.sendall(wire.handshake(token, core))
            if (magic := self._read(4)) != wire.MAGIC:
                raise ProtocolError(f"not a sloop node: {magic!r}")
            self.welcome = Reader(self._read(int.from_bytes(self._read(2), "little"))).handshake_reply()
        except BaseException:
            self.close()
            raise

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.close()

    def close(self):
        self.input.close()
        self.socket.close()

    def _read(self, length):
        data = self.input.read(length)
        if len(data) < length:
            raise ProtocolError("the node closed the connection")
        return data

    def send(self, request):
        """Sends a request, and returns its ID."""
        self.last_id += 1
        self.socket.sendall(frame(self.last_id, request))
        return self.last_id

    def receive(self):
        """Returns the next (request ID, response). Responses may arrive in any order."""
        length = int.from_bytes(self._read(4), "little")
        if not 9 <= length <= self.welcome.response_bytes:
            raise ProtocolError(f"invalid frame length {length}")
        request_id, response = Reader(self._read(length)).frame()
        if request_id == 0:
            raise response
        return request_id, response

    def pipeline(self, requests):
        """Returns the responses in the order of the requests, or raises the first error."""
        ids, responses = [], {}
        for request in requests:
            if len(ids) - len(responses) == min(MAX_IN_FLIGHT, self.welcome.in_flight):
                responses.update([self.receive()])
            ids.append(self.send(request))
        while len(responses) < len(ids):
            responses.update([self.receive()])
        for request_id in ids:
            if isinstance(responses[request_id], Error):
                raise responses[request_id]
        return [responses[request_id] for request_id in ids]

    def execute(self, request):
        return self.pipeline([request])[0]

    def list(self, prefix, limit=1000, **others):
        """Yields all keys with this prefix, ordered by partition and then by key."""
        count = self.welcome.partitions
        partitions = [partition_of(prefix, count)] if hash_tag(prefix) else range(count)
        pages = self.pipeline(keys(partition, prefix, limit=limit, **others) for partition in partitions)
        for partition, page in zip(partitions, pages, strict=True):
            yield from page.keys
            while page.next:
                page = self.execute(keys(partition, prefix, page.next, limit, **others))
                yield from page.keys

    get = command(get)
    put = command(put)
    delete = command(delete)
    siblings = command(siblings)
    batch = command(batch)
    ping = command(ping)
    info = command(info)
    ring = command(ring)
