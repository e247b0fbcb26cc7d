"""Encodes requests and decodes responses, without I/O. It follows docs/reference/protocol.md."""

import functools
import ipaddress
import struct
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

from ._effects import Send
from ._hash import HASH_PREFIX
from ._types import (
    Dot,
    EditResult,
    Entry,
    NodeInfo,
    QuorumReport,
    Ring,
    RingNode,
    Sibling,
    VersionInfo,
    VersionList,
    WriteResult,
    revision_of,
)
from .errors import (
    AuthenticationError,
    ChangesDisabled,
    CursorExpired,
    InvalidCursor,
    PermissionDenied,
    PreconditionFailed,
    ProtocolError,
    ServerError,
)

MAGIC = b"SLOP"
VERSION = 1
ANY_CORE = 0xFFFF
# The feature with which a node reports that a request is still arriving.
PROGRESS_REPORTS = 2
# The feature with which a node sends the fields of a key.
FIELDS = 4
# The feature with which a node sends the expiry of a key's fields, and lets a patch clear it.
KEY_TTL = 8
# The feature with which a node serves the change feed.
CHANGE_FEED = 16
# The feature with which a node looks up a patch, says that a refused write has left nothing, and announces a shutdown.
LOOKUP = 32
# The feature with which a page can have the values of its keys.
LISTED_VALUES = 64
# The feature with which a node patches linearizable keys, and knows IF_PRESENT.
HASHES = 256
LARGE_HASHES = 4096
# The feature with which a node has an error of its own for a patch that a lookup has not found.
NOT_FOUND = 512
# The feature with which a node serves ranges, tests the fields of a linearizable key, and returns their counts.
QUERIES = 2048

# Kinds of requests.
GET, PUT, DELETE, SIBLINGS, KEYS, PING, INFO, RING, EDIT = 0x01, 0x02, 0x03, 0x04, 0x05, 0x07, 0x08, 0x0A, 0x0B
PIPELINE, PATCH, CHANGES, RANGE = 0x0C, 0x0E, 0x0F, 0x12
WRITES = frozenset({PUT, PATCH, DELETE, EDIT, PIPELINE})
_WITH_OPTIONS = WRITES | {GET, KEYS, RANGE, CHANGES}

# Kinds of responses.
READ_RESULT, WRITE_RESULT, VERSION_LIST, PAGE, PONG = 0x81, 0x82, 0x84, 0x85, 0x87
NODE_INFO, RING_MAP, EDIT_RESULT, PROGRESS, CHANGED_KEYS, ERROR = 0x88, 0x89, 0x8B, 0x8C, 0x8F, 0xFF
OUTCOMES = 0x8D

# Request options.
STRICT, RETRY, STALENESS, TTL, EXPIRY, AFTER, SEND_TIME, WANTS_NAMES = 1, 2, 4, 8, 16, 32, 64, 128
# Only a put, a patch or a delete has AGE, only a listing has VALUES, and only a get has AFTER.
AGE = VALUES = 32
LOCAL_QUORUM = 0x80
ANY_STALENESS = 0xFFFFFFFF
MAX_DEADLINE = 60.0

# The tags of write modes and of edits.
BLIND, SIBLING, CONTEXT, IF_UNCHANGED, IF_ABSENT, IF_REVISION, WAIT_UNTIL_ABSENT = (bytes([tag]) for tag in range(7))
IF_PRESENT = b"\x08"
TOUCH, ADD, PATCH_HASH = b"\0", b"\1", b"\5"
SET_FIELD, REMOVE_FIELD, ADD_TO_FIELD = b"\0", b"\1", b"\2"
# The flag of a patch that clears the TTL.
CLEAR_TTL = b"\2"
_LOOK_UP = 8
# The flags of a patch of a linearizable key, in which 1 clears the TTL.
REPLACE, HAS_CONDITION, WANTS_COUNTS = 2, 4, 8

# Flags in responses.
_HEDGED, _DEGRADED, _BEHIND_CONTEXT, _SATURATED, _HAS_NAMES, _HAS_FIELDS, _HAS_KEY_TTL = 1, 2, 4, 8, 16, 32, 64
_HAS_READS = 16
_IS_REPEAT, _HAS_COUNTS = 1, 2
_HAS_VALUE, _HAS_FIELD = 1, 2
_COUNTER = 2
_APPLIED, _DEDUPLICATED = 1, 2
_HAS_REPLICAS, _HAS_REGIONS = 1, 2
_LOCAL_READS, _LOCAL_WRITES = 1, 2
_HAS_MORE, _HAS_CATCH_UP = 1, 2

# Error codes.
ALREADY_EXPIRED = 6
PRECONDITION_FAILED = 32
EDIT_REJECTED = 33
OPERATION_AHEAD = 35
LEASE_FROM_FUTURE = 36
UNAUTHORIZED = 40
PERMISSION_DENIED = 42
INVALID_CURSOR = 50
CURSOR_EXPIRED = 51
CHANGES_DISABLED = 52
OVERLOADED = 100
DISK_FULL = 101
SHUTTING_DOWN = 102
TOO_MANY_CONNECTIONS = 103
NO_MAJORITY = 104
TOO_LATE = 105
TOO_STALE = 106
BEHIND_CONTEXT = 107
OPERATION_TOO_OLD = 108
CLOCKS_DISAGREE = 109
QUORUM_NOT_MET = 200
WAL_FAILED = 201
UNREADABLE = 202
OPERATION_TOO_OLD_ON_RETRY = 206
PATCH_NOT_FOUND = 207
# The messages of these errors already say that nothing was written.
SAYS_NOTHING_WRITTEN = frozenset(
    {PRECONDITION_FAILED, LEASE_FROM_FUTURE, NO_MAJORITY, TOO_LATE, OPERATION_TOO_OLD, CLOCKS_DISAGREE}
)

_ERROR_CLASSES = {
    UNAUTHORIZED: AuthenticationError,
    PERMISSION_DENIED: PermissionDenied,
    INVALID_CURSOR: InvalidCursor,
    CURSOR_EXPIRED: CursorExpired,
    CHANGES_DISABLED: ChangesDisabled,
}

U16, U32, U64 = struct.Struct("<H"), struct.Struct("<I"), struct.Struct("<Q")
_HEADER = struct.Struct("<IQB")
_OPTIONS = struct.Struct("<BBI")
_FRAME_START = struct.Struct("<QB")
_SEND_TIME = struct.Struct("<IH")
_COUNT = struct.Struct("<q")
_DOT = struct.Struct("<QQ")
_READ = struct.Struct("<9sI")
_SIBLING = struct.Struct("<QQQQI")
# Up to the length of the name, which only a field has.
_NAMED_SIBLING = struct.Struct("<QQQQBH")
_WRITE = struct.Struct("<9sBQQQQI")
_EDIT = struct.Struct("<9sBqQQ")
_ERROR = struct.Struct("<HQQ")
_WELCOME = struct.Struct("<HQ16sHHQHIII")
_INFO = struct.Struct("<16sHHQHQQ")
_RING = struct.Struct("<QQHB")
_NODE = struct.Struct("<HHQ?")
_CHANGED_KEYS = struct.Struct("<BBH")


def bytes16(data: bytes) -> bytes:
    return U16.pack(len(data)) + data


def bytes32(data: bytes) -> bytes:
    return U32.pack(len(data)) + data


def handshake(token: bytes, core: int, features: int = 0) -> bytes:
    """Encodes the first message of a connection."""
    return MAGIC + bytes16(struct.pack("<HHQBH", VERSION, VERSION, features, 0, core) + bytes16(token))


def field_changes(changes: Collection[tuple[bytes, bytes]]) -> bytes:
    """Encodes the list of a patch, given the encoded name and change of each field."""
    return U32.pack(len(changes)) + b"".join([name + change for name, change in changes])


@dataclass(slots=True)
class Request[T]:
    """A request whose response is a `T`. It holds the encoded parts of the body that are the same in every attempt."""

    kind: int
    head: bytes = b""
    """The fields before the options."""
    key: bytes = b""
    """The key by which the request is routed, if any."""
    quorum: int = 0
    flags: int = 0
    timeout: float | None = None
    bound: bytes = b""
    """The staleness bound of a read, or the expiry of a write."""
    mode: bytes = b""
    """The context of a read, the mode of a write, or the flags of a patch or an edit."""
    operation: bytes | None = None
    """The operation ID of a write. None until the client has chosen one."""
    tail: bytes = b""
    """The value of a put, or the changes of a patch or an edit."""
    partition: int | None = None
    """The partition by which a listing is routed."""
    first_sent: float | None = None
    """When the first attempt was encoded, on the monotonic clock."""
    is_for_feed: bool = False
    """Whether the change feed waits for the response, so that the request must leave a paused node early."""
    changes: Sequence[tuple[bytes, bytes]] = ()
    """The encoded name and change of each field in the `tail` of a patch."""
    counts_flags: Sequence[int] = ()
    """The offsets in `tail` of the flags that have `WANTS_COUNTS`."""

    @property
    def is_linearizable(self) -> bool:
        return self.key[:1] == b"="

    def encode(self, request_id: int, deadline: float, now: float, attempt: Send | None = None) -> bytes:
        """Returns the frame for one attempt, which the node must answer within `deadline` seconds."""
        body = self.head
        if self.kind in _WITH_OPTIONS:
            flags, max_delay_ms, is_lookup = self.flags, 0, False
            if attempt:
                if attempt.is_strict:
                    flags |= STRICT
                if is_lookup := attempt.is_retry:
                    flags |= RETRY
                if not attempt.has_send_time:
                    flags &= ~SEND_TIME
                if attempt.max_delay:
                    max_delay_ms = min(attempt.max_delay // 1000, 0xFFFF)
                # The rest is for the network.
                if (limit := 0.9e-6 * attempt.timeout) < deadline:
                    deadline = limit
            deadline_ms = int(1000 * (deadline if deadline < MAX_DEADLINE else MAX_DEADLINE)) or 1
            age_ms = 0
            if self.first_sent is None:
                self.first_sent = now
            elif self.kind in (PUT, PATCH, DELETE) and not self.is_linearizable:
                age_ms = min(int(1000 * (now - self.first_sent)), 0xFFFFFFFF)
            if age_ms > 0:
                flags |= AGE
            body += _OPTIONS.pack(self.quorum, flags, deadline_ms) + self.bound
            if flags & SEND_TIME:
                body += _SEND_TIME.pack(int(1000 * now) & 0xFFFFFFFF, max_delay_ms)
            if age_ms > 0:
                body += U32.pack(age_ms)
            if self.kind == PATCH:
                body += bytes([self.mode[0] | _LOOK_UP * is_lookup])
            else:
                body += self.mode
            if self.operation is not None:
                body += bytes16(self.operation)
        return _HEADER.pack(9 + len(body) + len(self.tail), request_id, self.kind) + body + self.tail

    def without_counts(self) -> Request[T]:
        """Returns a copy for a node without the feature `QUERIES`, which would reject the request for counts."""
        tail = bytearray(self.tail)
        for offset in self.counts_flags:
            tail[offset] &= ~WANTS_COUNTS
        return replace(self, tail=bytes(tail), counts_flags=())

    def encode_in_pipeline(self) -> bytes:
        """Returns the kind and the body. The timeout, the send time and the operation ID are the pipeline's."""
        options = _OPTIONS.pack(self.quorum, self.flags & ~SEND_TIME, 0) + self.bound
        operation = bytes16(b"") if self.kind in WRITES else b""
        return bytes([self.kind]) + self.head + options + self.mode + operation + self.tail


class Welcome(NamedTuple):
    """A node's reply to the handshake."""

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


class Page(NamedTuple):
    """A part of the listing of one partition."""

    quorum_report: QuorumReport
    next: bytes
    """The key after which the next page starts, or empty on the partition's last page."""
    keys: list[bytes]
    reads: Sequence[tuple[bytes, Entry]] = ()
    """The entries of most keys, if the request has asked for values."""


class CatchUpStatus(NamedTuple):
    """How far a consumer has come since it started to catch up."""

    is_done: bool
    progress: int
    waiting_for: list[str]


class ChangedKeys(NamedTuple):
    """The names of the keys that have changed between two cursors."""

    keys: list[bytes]
    cursor: str
    has_more: bool
    unresponsive: int
    """The number of members whose logs were not read."""
    quorum: int
    """The R with which to get the ordinary keys, or 0 for the default."""
    catch_up: CatchUpStatus | None = None


@functools.lru_cache(maxsize=256)
def _quorum_report(data: bytes, is_write: bool) -> QuorumReport:
    """Decodes a report. Most responses have one of a few reports, so they share the objects."""
    n, required, replicas, fallbacks, flags, staleness_ms = struct.unpack("<5BI", data)
    is_known = staleness_ms != ANY_STALENESS
    return QuorumReport(
        n,
        required,
        replicas,
        fallbacks,
        hedged=bool(flags & _HEDGED),
        degraded=bool(flags & _DEGRADED),
        behind_context=bool(flags & _BEHIND_CONTEXT),
        saturated=bool(flags & _SATURATED),
        staleness=staleness_ms / 1000 if is_known and not is_write else None,
        # A write reports its zones in place of a staleness bound.
        zones=(staleness_ms if is_known else 1) if is_write else 0,
    )


class Reader:
    """A cursor that decodes the fields of a message. Its methods raise `ProtocolError` if the message is malformed."""

    __slots__ = ("_data", "_offset")

    def __init__(self, data: bytes) -> None:
        self._data = data
        self._offset = 0

    def frame(self) -> tuple[int, Any]:
        """Reads what follows the length of a frame. Returns the request ID, and the response or `ServerError`."""
        try:
            request_id, kind = _FRAME_START.unpack_from(self._data, self._offset)
        except struct.error:
            raise self._truncated(_FRAME_START.size) from None
        self._offset += _FRAME_START.size
        response = self.response(kind)
        if self._offset != len(self._data):
            raise ProtocolError(f"a response has {len(self._data) - self._offset} trailing bytes")
        return request_id, response

    def handshake_reply(self) -> Welcome:
        """Reads what follows `SLOP` and the length. Returns the node's welcome, or raises its error."""
        if self.u8() != 0:
            raise self.error()
        version, features, cluster, *numbers = self.unpack(_WELCOME)
        return Welcome._make([version, features, int.from_bytes(cluster, "little"), *numbers, self.text16()])

    def response(self, kind: int) -> Any:
        if kind == READ_RESULT:
            return self.entry()
        if kind == WRITE_RESULT:
            return self.write_result()
        if kind == EDIT_RESULT:
            return self.edit_result()
        if kind == ERROR:
            return self.error()
        if kind == OUTCOMES:
            return self.list_of(lambda: self.response(self.u8()))
        if kind in (PONG, PROGRESS):
            return None
        if kind == PAGE:
            return self.page()
        if kind == CHANGED_KEYS:
            return self.changed_keys()
        if kind == VERSION_LIST:
            return VersionList(self.bytes32(), self.list_of(self.version))
        if kind == NODE_INFO:
            name, version = self.text16(), self.text16()
            cluster, *numbers = self.unpack(_INFO)
            return NodeInfo(name, version, int.from_bytes(cluster, "little"), *numbers)
        if kind == RING_MAP:
            return self.ring()
        raise ProtocolError(f"a response has the unknown kind {kind:#x}")

    def entry(self) -> Entry:
        """Reads the result of a get. Gets are frequent, so the usual parts are read without calling other methods."""
        siblings, data = [], self._data
        try:
            report, length = _READ.unpack_from(data, self._offset)
            start = self._offset + _READ.size
            offset = start + length
            context, flags = data[start:offset], report[4]
            if not flags & _HAS_FIELDS:
                (count,) = U32.unpack_from(data, offset)
                offset += U32.size
                for _ in range(count):
                    actor, counter, written_ms, expires_ms, size = _SIBLING.unpack_from(data, offset)
                    start = offset + _SIBLING.size
                    offset = start + size
                    dot, expires_at = Dot(actor, counter), expires_ms / 1000 or None
                    siblings.append(Sibling(data[start:offset], dot, written_ms / 1000, expires_at))
        except struct.error:
            raise ProtocolError(f"a response is truncated: it ends after {len(data)} bytes") from None
        if offset > len(data):
            raise self._truncated(offset - self._offset)
        self._offset = offset
        if flags & _HAS_FIELDS:
            siblings = self.named_siblings()
        names = self.list_of(self.text16) if flags & _HAS_NAMES else []
        fields_expire_at = self.u64() / 1000 if flags & _HAS_KEY_TTL else None
        if length == 13 and siblings and siblings[0].value.startswith(HASH_PREFIX):
            fields_expire_at = siblings[0].expires_at
        return Entry(siblings, context, _quorum_report(report, False), names, fields_expire_at)

    def named_siblings(self) -> list[Sibling]:
        """Reads the siblings of a key with fields. There may be thousands, so the loop calls no other method."""
        count = self.u32()
        siblings, data, offset = [], self._data, self._offset
        try:
            for _ in range(count):
                actor, counter, written_ms, expires_ms, kind, length = _NAMED_SIBLING.unpack_from(data, offset)
                offset += _NAMED_SIBLING.size
                if kind:
                    name, offset = data[offset : offset + length], offset + length
                else:
                    name, offset = None, offset - U16.size
                start = offset + U32.size
                offset = start + U32.unpack_from(data, offset)[0]
                dot, expires_at = Dot(actor, counter), expires_ms / 1000 or None
                siblings.append(Sibling(data[start:offset], dot, written_ms / 1000, expires_at, name, kind == _COUNTER))
        except struct.error:
            raise self._truncated(offset + _NAMED_SIBLING.size - self._offset) from None
        self.take(offset - self._offset)
        return siblings

    def page(self) -> Page:
        report, after, keys = self.take(9), self.bytes16(), self.list_of(self.bytes16)
        reads = self.list_of(self.listed_read) if report[4] & _HAS_READS else []
        return Page(_quorum_report(report, False), after, keys, reads)

    def listed_read(self) -> tuple[bytes, Entry]:
        key, kind = self.bytes16(), self.u8()
        if kind != READ_RESULT:
            raise ProtocolError(f"a page has a read of the unknown kind {kind:#x}")
        return key, self.entry()

    def field(self) -> tuple[bytes | None, bool]:
        kind = self.u8()
        return self.bytes16() if kind else None, kind == _COUNTER

    def write_result(self) -> WriteResult:
        report, flags, actor, counter, written_ms, expires_ms, length = self.unpack(_WRITE)
        context = self.take(length)
        superseded = self.list_of(self.dot)
        incomplete = bool(superseded) and superseded[-1].counter == 0
        if incomplete:
            superseded.pop()
        counts = dict(self.list_of(lambda: (self.bytes32(), self.unpack(_COUNT)[0]))) if flags & _HAS_COUNTS else {}
        return WriteResult(
            Dot(actor, counter),
            written_ms / 1000 or None,
            expires_ms / 1000 or None,
            flags & _IS_REPEAT > 0,
            superseded,
            incomplete,
            context,
            _quorum_report(report, True),
            counts,
        )

    def edit_result(self) -> EditResult:
        report, flags, total, expires_ms, revision = self.unpack(_EDIT)
        applied, deduplicated = bool(flags & _APPLIED), bool(flags & _DEDUPLICATED)
        expires_at = expires_ms / 1000 or None
        return EditResult(applied, deduplicated, total, expires_at, revision, _quorum_report(report, True))

    def changed_keys(self) -> ChangedKeys:
        flags, quorum, unresponsive = self.unpack(_CHANGED_KEYS)
        cursor = self.text16()
        page = ChangedKeys(self.list_of(self.bytes16), cursor, bool(flags & _HAS_MORE), unresponsive, quorum)
        if not flags & _HAS_CATCH_UP:
            return page
        return page._replace(catch_up=CatchUpStatus(bool(self.u8()), self.unpack(U32)[0], self.list_of(self.text16)))

    def error(self) -> ServerError:
        code, first, second = self.unpack(_ERROR)
        message = self.text16()
        if code == PRECONDITION_FAILED:
            context = self.bytes32()
            fields = dict(self.list_of(lambda: (self.bytes32(), self.bytes32()))) if second == 1 else None
            return PreconditionFailed(code, first, second, message, context, revision_of(context), fields)
        return _ERROR_CLASSES.get(code, ServerError)(code, first, second, message)

    def version(self) -> VersionInfo:
        fields = self.dot(), self.text16(), self.u64() / 1000 or None, self.u64() / 1000 or None, self.bytes16()
        flags = self.u8()
        name, is_counter = self.field() if flags & _HAS_FIELD else (None, False)
        return VersionInfo(*fields, self.bytes32() if flags & _HAS_VALUE else None, name, is_counter)

    def ring(self) -> Ring:
        """Reads a ring. Its `replicas` are empty if the request has named the same layout."""
        number, layout_hash, partitions, n = self.unpack(_RING)
        nodes = self.list_of(self.node)
        flags = self.u8()
        replicas: tuple[int, ...] = ()
        if flags & _HAS_REPLICAS:
            replicas = self.unpack(struct.Struct(f"<{self.u32()}H"))
            if len(replicas) != partitions * n or max(replicas, default=0) >= len(nodes):
                raise ProtocolError("the replicas in a ring do not match its nodes and partitions")
        defaults = 0
        if flags & _HAS_REGIONS:
            defaults = self.u8()
            nodes = [replace(node, region=self.text16()) for node in nodes]
        local_reads, local_writes = bool(defaults & _LOCAL_READS), bool(defaults & _LOCAL_WRITES)
        return Ring(number, layout_hash, partitions, n, nodes, replicas, local_reads, local_writes)

    def node(self) -> RingNode:
        node_id, name, family = self.u64(), self.text16(), self.u8()
        if family not in (4, 6):
            raise ProtocolError(f"a ring has the unknown address family {family}")
        ip = ipaddress.ip_address(self.take(4 if family == 4 else 16))
        port, cores, salt, up = self.unpack(_NODE)
        return RingNode(node_id, name, (str(ip), port), cores, salt, up)

    def dot(self) -> Dot:
        return Dot(*self.unpack(_DOT))

    def list_of[T](self, read: Callable[[], T]) -> list[T]:
        return [read() for _ in range(self.unpack(U32)[0])]

    def text16(self) -> str:
        return self.bytes16().decode(errors="replace")

    def bytes16(self) -> bytes:
        return self.take(self.unpack(U16)[0])

    def bytes32(self) -> bytes:
        return self.take(self.u32())

    def u8(self) -> int:
        return self.take(1)[0]

    def u32(self) -> int:
        number: int = self.unpack(U32)[0]
        return number

    def u64(self) -> int:
        number: int = self.unpack(U64)[0]
        return number

    def unpack(self, layout: struct.Struct) -> tuple[Any, ...]:
        try:
            fields = layout.unpack_from(self._data, self._offset)
        except struct.error:
            raise self._truncated(layout.size) from None
        self._offset += layout.size
        return fields

    def take(self, length: int) -> bytes:
        data = self._data[self._offset : self._offset + length]
        if len(data) < length:
            raise self._truncated(length)
        self._offset += length
        return data

    def _truncated(self, length: int) -> ProtocolError:
        return ProtocolError(f"a response is truncated: it has {len(self._data) - self._offset} of {length} bytes")
