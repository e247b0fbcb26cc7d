"""Builds requests from their arguments.

Each public function defines the signature and the documentation of a method of both clients and their pipelines.
"""

import inspect
import math
import struct
from collections.abc import Callable, Iterable, Mapping
from datetime import datetime
from typing import Any, Literal, get_args

from . import _protocol as wire
from ._arguments import MAX_VALUE_BYTES, to_bytes, to_int, to_key, to_seconds, to_timeout, wrong_type
from ._condition import Condition, encode_condition
from ._hash import MARKER, MAX_HASH_FIELDS
from ._protocol import ChangedKeys, Page, Request, bytes16, bytes32
from ._types import Data, Duration, EditResult, Entry, NodeInfo, Ring, VersionList, WriteMode, WriteResult
from .errors import ArgumentError, ArgumentTypeError, PreconditionFailed

type Context = Entry | WriteResult | VersionList | PreconditionFailed | bytes
type Quorum = int | Literal["local"]

type ByName[T] = Mapping[str, T] | Mapping[bytes, T]

MAX_CONTEXT_BYTES = 512 * 1024
MAX_OPERATION_BYTES = 64
MAX_FIELDS, MAX_FIELDS_BYTES, MAX_FIELD_NAME_BYTES = 1000, 1024 * 1024, 255
MAX_TTL = 100 * 365 * 86_400


def get(
    key: Data,
    *,
    quorum: Quorum | None = None,
    staleness: Duration | None = None,
    after: Context | None = None,
    replica_names: bool = False,
    timeout: Duration | None = None,
) -> Request[Entry]:
    """Reads a key. The result is falsy, and its `value` is None, if the key has no value.

    Args:
        key: 1 to 1,040 bytes. A str is encoded as UTF-8.
        quorum: The number of replicas to wait for, or "local" for a majority of those in the client's region. The
            default is the cluster's R.
        staleness: How old the data may be if too few replicas respond, or `math.inf` for any age.
        after: An earlier result for this key, which the read must not be older than.
        replica_names: Whether to return the names of the replicas that responded.
        timeout: Overrides the client's timeout.
    """
    request: Request[Entry] = _for_key(wire.GET, key, quorum, timeout)
    if staleness is not None:
        request.flags |= wire.STALENESS
        milliseconds = 1000 * to_seconds("staleness", staleness, allow_zero=True)
        request.bound = wire.U32.pack(int(min(milliseconds, wire.ANY_STALENESS)))
    if after is not None:
        request.flags |= wire.AFTER
        request.mode = _context("after", after)
    if replica_names:
        request.flags |= wire.WANTS_NAMES
    return request


def put(
    key: Data,
    value: Data,
    *,
    ttl: Duration | None = None,
    expires_at: float | datetime | None = None,
    context: Context | WriteMode = WriteMode.BLIND,
    if_absent: bool = False,
    if_present: bool = False,
    if_unchanged: Context | None = None,
    if_revision: int | None = None,
    wait: bool = False,
    quorum: Quorum | None = None,
    strict: bool = False,
    operation: Data | None = None,
    retry: bool = False,
    timeout: Duration | None = None,
) -> Request[WriteResult]:
    """Writes a value. By default, it replaces all values of the key and never expires.

    Args:
        key: 1 to 1,040 bytes. A str is encoded as UTF-8.
        value: At most 10 MiB. A str is encoded as UTF-8.
        ttl: The value's time to live, of at most 100 years, or `math.inf` for no expiry.
        expires_at: The value's expiry time, as a `datetime` or like `time.time()`. It must be in the future.
        context: An earlier result for this key, to replace only the values that it has seen, or `WriteMode.SIBLING`
            to replace nothing. On a linearizable key, a context is a precondition.
        if_absent: Writes only if a linearizable key has no value.
        if_present: Writes only if a linearizable key has a value.
        if_unchanged: Writes only if a linearizable key has not changed since this result.
        if_revision: Writes only if a linearizable key has this revision. 0 means that it has no value.
        wait: With `if_absent`, queues until a linearizable key has no value, for most of the timeout (up to 60 s).
        quorum: The number of replicas to wait for, or "local" for a majority of those in the client's region. The
            default is the cluster's W.
        strict: Disables the sloppy quorum, so that fallback nodes do not count.
        operation: The operation ID, of at most 64 bytes, by which nodes deduplicate retries. By default, the client
            chooses one. An empty ID disables deduplication, and with it the retries after an unknown outcome.
        retry: Whether you have sent this `operation` before.
        timeout: Overrides the client's timeout.

    Raises:
        PreconditionFailed: If a condition does not hold.
    """
    request: Request[WriteResult] = _for_write(wire.PUT, key, quorum, strict, operation, retry, timeout)
    data = to_bytes("value", value, MAX_VALUE_BYTES)
    # A second marker escapes the first.
    if data.startswith(MARKER) and request.is_linearizable and not data.startswith(2 * MARKER):
        raise ArgumentError(
            f"the value of a = key cannot begin with {MARKER!r}, which marks a hash or another Redis type: "
            "write fields with a patch, or put a byte of your own in front"
        )
    request.tail = bytes32(data)
    has_condition = if_absent or if_present or if_unchanged is not None or if_revision is not None
    if has_condition or context is not WriteMode.BLIND:
        request.mode = _write_mode(context, if_absent, if_present, if_unchanged, if_revision)
    else:
        request.mode = wire.BLIND
    if wait:
        if not if_absent:
            raise ArgumentError("wait=True needs if_absent=True")
        request.mode = wire.WAIT_UNTIL_ABSENT
    if ttl is not None or expires_at is not None:
        _set_expiry(request, ttl, expires_at)
    return request


def patch(
    key: Data,
    *,
    set: ByName[Data] | None = None,
    remove: Iterable[str | bytes] | None = None,
    add: ByName[int] | None = None,
    replace: bool = False,
    ttl: Duration | None = None,
    expires_at: float | datetime | None = None,
    if_fields: Condition | None = None,
    if_absent: bool = False,
    if_present: bool = False,
    if_unchanged: Context | None = None,
    if_revision: int | None = None,
    quorum: Quorum | None = None,
    strict: bool = False,
    operation: Data | None = None,
    retry: bool = False,
    timeout: Duration | None = None,
) -> Request[WriteResult]:
    """Changes some fields of a key atomically, and leaves the others alone. `get` returns them all.

    A name may occur only once. An ordinary key holds up to 1,000 fields and 1 MiB, and their names have 1 to 255 bytes
    of UTF-8. The fields of a linearizable key are a Redis hash of up to 10 MiB, in which `add` changes
    a field that holds a decimal number. The other arguments and the errors are those of `put`.

    Args:
        set: The new values of fields.
        remove: The fields and counters to remove. A concurrent set or add wins.
        add: The amounts to add to counters, which are 64-bit integers. An acknowledged add counts exactly once, and
            one with an unknown outcome at most once. On an ordinary key, an add fails if its name is that of a field
            and of no counter. On a linearizable key, the result has the new `counts`.
        replace: Removes all fields of a linearizable key that the patch does not set or add to. If none is left, that
            deletes the key.
        ttl: The time to live of the key, whose fields and counters all expire together, or `math.inf` to clear it. On
            its own, it renews the key. A patch without `ttl` or `expires_at` leaves the expiry alone.
        if_fields: Writes only if the fields of a linearizable key pass all tests of a dict such as
            `{"left": {">=": 1}, "holder": {"exists": False}}`, or those of any dict in a list. The operators are "=",
            "!=", "<", "<=", ">", ">=" and "exists". An int compares as a number, and text or bytes bytewise. A field
            that is missing, or is compared with an int and holds none, passes no comparison but "!=". If the condition
            does not hold, `PreconditionFailed.fields` has the current values.
    """
    for name, argument in ("set", set), ("add", add):
        if argument is not None and not isinstance(argument, Mapping):
            raise wrong_type(name, "a dict", argument)
    if remove is not None and (isinstance(remove, (str, bytes)) or not isinstance(remove, Iterable)):
        raise wrong_type("remove", "a list of names", remove)
    request: Request[WriteResult] = _for_write(wire.PATCH, key, quorum, strict, operation, retry, timeout)
    is_hash = request.is_linearizable
    max_fields, max_bytes = (MAX_HASH_FIELDS, MAX_VALUE_BYTES) if is_hash else (MAX_FIELDS, MAX_FIELDS_BYTES)
    mode = _write_mode(WriteMode.BLIND, if_absent, if_present, if_unchanged, if_revision)
    if not isinstance(replace, bool):
        raise wrong_type("replace", "True or False", replace)
    if not is_hash and (mode != wire.BLIND or if_fields is not None or replace):
        raise ArgumentError('a patch with a condition or replace needs a linearizable key, which starts with "="')
    changes = [(_field_name(field, is_hash), wire.REMOVE_FIELD) for field in remove or ()]
    size = 0
    for field, value in set.items() if set else ():
        data = to_bytes(f"the value of {field!r}", value, max_bytes)
        size += len(data)
        changes.append((_field_name(field, is_hash), wire.SET_FIELD + bytes32(data)))
    for field, amount in add.items() if add else ():
        data = struct.pack("<q", to_int(f"the amount for {field!r}", amount, -(2**63), 2**63 - 1))
        changes.append((_field_name(field, is_hash), wire.ADD_TO_FIELD + data))
    if not changes and not replace and ttl is None and expires_at is None:
        raise ArgumentError("the patch is empty: pass set, remove, add, replace or ttl")
    if len(changes) > max_fields:
        raise ArgumentError(f"a patch can change at most {max_fields:,} fields, not {len(changes):,}")
    if is_hash:
        size += sum(len(name) - wire.U32.size for name, _ in changes)
    if size > max_bytes:
        raise ArgumentError(f"the fields have {size:,} bytes, but the limit is {max_bytes:,}")
    request.tail = wire.field_changes(changes)
    if is_hash:
        request.kind, request.mode = wire.EDIT, b"\0"
        condition = b"" if if_fields is None else encode_condition(if_fields, max_bytes - size)
        flags = (ttl == math.inf) | wire.REPLACE * replace | wire.HAS_CONDITION * bool(condition)
        if add:
            flags |= wire.WANTS_COUNTS
            request.counts_flags = (len(wire.PATCH_HASH + mode),)
        request.tail = wire.PATCH_HASH + mode + bytes([flags]) + request.tail + condition
    else:
        request.changes, request.mode = changes, wire.CLEAR_TTL if ttl == math.inf else b"\0"
    _set_expiry(request, ttl, expires_at)
    return request


def delete(
    key: Data,
    *,
    context: Context | Literal[WriteMode.BLIND] = WriteMode.BLIND,
    if_unchanged: Context | None = None,
    if_revision: int | None = None,
    quorum: Quorum | None = None,
    strict: bool = False,
    operation: Data | None = None,
    retry: bool = False,
    timeout: Duration | None = None,
) -> Request[WriteResult]:
    """Deletes a key, whether or not it has a value. The arguments and errors are those of `put`."""
    request: Request[WriteResult] = _for_write(wire.DELETE, key, quorum, strict, operation, retry, timeout)
    request.mode = _write_mode(context, False, False, if_unchanged, if_revision)
    if request.mode == wire.SIBLING:
        raise ArgumentError("a delete with WriteMode.SIBLING would delete nothing")
    return request


def touch(
    key: Data,
    ttl: Duration,
    *,
    operation: Data | None = None,
    retry: bool = False,
    timeout: Duration | None = None,
) -> Request[EditResult]:
    """Makes the value of a linearizable key expire after `ttl`, or never if that is `math.inf`.

    A key without a value stays absent, and the result is then falsy. The other arguments are those of `put`.
    """
    request: Request[EditResult] = _for_write(wire.EDIT, key, None, False, operation, retry, timeout)
    request.mode = b"\0"
    request.tail = wire.TOUCH + b"\0"
    _set_expiry(request, to_seconds("ttl", ttl), None)
    return request


def add(
    key: Data,
    delta: int = 1,
    *,
    ttl: Duration | None = None,
    expires_at: float | datetime | None = None,
    operation: Data | None = None,
    retry: bool = False,
    timeout: Duration | None = None,
) -> Request[EditResult]:
    """Adds to the counter in a linearizable key atomically, and returns the new `sum`.

    A counter is a signed 64-bit integer in decimal text, or 0 if the key has no value. It keeps its expiry, so `ttl`
    and `expires_at` apply only if the add creates it. The other arguments are those of `put`.
    """
    request: Request[EditResult] = _for_write(wire.EDIT, key, None, False, operation, retry, timeout)
    request.mode = b"\0"
    request.tail = wire.ADD + struct.pack("<q", to_int("delta", delta, -(2**63), 2**63 - 1))
    _set_expiry(request, ttl, expires_at)
    return request


def siblings(key: Data) -> Request[VersionList]:
    """Returns the versions of a key that one node stores, including tombstones. `routing=False` selects the node."""
    key = to_key(key)
    return Request(wire.SIBLINGS, bytes16(key), key)


def ping() -> Request[None]:
    """Checks that a node responds, and raises an `Error` if none does."""
    return Request(wire.PING)


def info() -> Request[NodeInfo]:
    """Describes one of the nodes to which the client is connected."""
    return Request(wire.INFO)


def ring() -> Request[Ring]:
    """Returns the nodes of the cluster, and the replicas of each partition."""
    return ring_since(None)


def ring_since(known: Ring | None) -> Request[Ring]:
    """Asks for the ring. The response omits the replicas if they are those of `known`."""
    return Request(wire.RING, struct.pack("<QQ", known.number, known.hash) if known else bytes(16))


def page(
    partition: int, prefix: bytes, after: bytes, limit: int, quorum: Quorum | None, timeout: Duration | None
) -> Request[Page]:
    """Asks for the keys of a partition that follow `after`."""
    head = wire.U16.pack(partition) + bytes16(prefix) + bytes16(after) + wire.U16.pack(limit)
    seconds = None if timeout is None else to_timeout(timeout)
    return Request(wire.KEYS, head, b"", _quorum(quorum), wire.SEND_TIME, seconds, partition=partition)


def changed_keys(prefix: bytes, cursor: str, flags: int) -> Request[ChangedKeys]:
    """Asks for the keys that have changed since `cursor`. The `flags` start to catch up, or continue that."""
    head = bytes16(prefix) + bytes16(cursor.encode())
    return Request(wire.CHANGES, head, flags=wire.SEND_TIME | flags, is_for_feed=True)


def get_changed(key: bytes, quorum: int) -> Request[Entry]:
    """Reads a key that the change feed has reported. `quorum` applies only if it is an ordinary key."""
    request: Request[Entry] = Request(wire.GET, bytes16(key), key, flags=wire.SEND_TIME, is_for_feed=True)
    if not request.is_linearizable:
        request.quorum = quorum
    return request


def method_of[F: Callable[..., Any]](command: Callable[..., Any], method: F, returns: str | None = None) -> F:
    """Gives a method the name, documentation and parameters of a command, for `help` and `inspect`."""
    signature = inspect.signature(command)
    parameters = [inspect.Parameter("self", inspect.Parameter.POSITIONAL_ONLY), *signature.parameters.values()]
    result = returns or get_args(signature.return_annotation)[0]
    method.__name__ = method.__qualname__ = command.__name__
    method.__doc__ = command.__doc__
    method.__dict__["__signature__"] = inspect.Signature(parameters, return_annotation=result)
    return method


def _for_key[T](kind: int, key: Data, quorum: Quorum | None, timeout: Duration | None) -> Request[T]:
    key = to_key(key)
    seconds = None if timeout is None else to_timeout(timeout)
    required = 0 if quorum is None else _quorum(quorum)
    return Request(kind, wire.U16.pack(len(key)) + key, key, required, wire.SEND_TIME, seconds)


def _for_write[T](
    kind: int,
    key: Data,
    quorum: Quorum | None,
    strict: bool,
    operation: Data | None,
    retry: bool,
    timeout: Duration | None,
) -> Request[T]:
    request: Request[T] = _for_key(kind, key, quorum, timeout)
    if strict:
        request.flags |= wire.STRICT
    if operation is not None:
        request.operation = to_bytes("operation", operation, MAX_OPERATION_BYTES)
    # A linearizable key deduplicates only retries, and the application may have sent its own ID before.
    if retry or (request.operation and request.is_linearizable):
        request.flags |= wire.RETRY
    return request


def _field_name(name: object, is_hash: bool) -> bytes:
    if is_hash:
        return bytes32(to_bytes("a field name", name, MAX_VALUE_BYTES))
    return bytes16(to_bytes("a field name", name, MAX_FIELD_NAME_BYTES))


def _quorum(quorum: object) -> int:
    if quorum is None:
        return 0
    if quorum == "local":
        return wire.LOCAL_QUORUM
    if isinstance(quorum, str):
        raise ArgumentError(f'quorum must be a number of replicas or "local", not {quorum!r}')
    return to_int("quorum", quorum, 1, wire.LOCAL_QUORUM - 1)


def _set_expiry(request: Request[Any], ttl: Duration | None, expires_at: object) -> None:
    if ttl is not None:
        if expires_at is not None:
            raise ArgumentError("pass only one of ttl and expires_at")
        seconds = to_seconds("ttl", ttl)
        if seconds == math.inf:
            return
        if seconds > MAX_TTL:
            raise ArgumentError(f"ttl must be at most 100 years, not {seconds:g} seconds: use math.inf for no expiry")
        request.flags |= wire.TTL
        request.bound = wire.U64.pack(round(1000 * seconds) or 1)
    elif expires_at is not None:
        if isinstance(expires_at, datetime):
            # The year 1 or 9999 can be out of range in the local time zone.
            expires_at = expires_at.timestamp() if 1970 <= expires_at.year < 9999 else math.inf
        if not isinstance(expires_at, (int, float)) or isinstance(expires_at, bool):
            raise wrong_type("expires_at", "a datetime or a number of seconds since 1970", expires_at)
        if not 1 <= expires_at < 10**11:
            raise ArgumentError("expires_at must be within the next 100 years, as a datetime or in seconds since 1970")
        request.flags |= wire.EXPIRY
        request.bound = wire.U64.pack(round(1000 * expires_at))


def _write_mode(context: object, if_absent: bool, if_present: bool, if_unchanged: object, if_revision: object) -> bytes:
    if context is None:
        raise ArgumentTypeError("context must not be None: pass the result of a get, or omit it to replace all values")
    conditions = bool(if_absent) + bool(if_present) + (if_unchanged is not None) + (if_revision is not None)
    if (context is not WriteMode.BLIND) + conditions > 1:
        raise ArgumentError("pass only one of context, if_absent, if_present, if_unchanged and if_revision")
    if if_present:
        return wire.IF_PRESENT
    if if_absent:
        return wire.IF_ABSENT
    if if_unchanged is not None:
        return wire.IF_UNCHANGED + _context("if_unchanged", if_unchanged)
    if if_revision is not None:
        return wire.IF_REVISION + wire.U64.pack(to_int("if_revision", if_revision, 0, 2**64 - 1))
    if context is WriteMode.BLIND:
        return wire.BLIND
    if context is WriteMode.SIBLING:
        return wire.SIBLING
    return wire.CONTEXT + _context("context", context)


def _context(name: str, source: object) -> bytes:
    if isinstance(source, (Entry, WriteResult, VersionList, PreconditionFailed)):
        return bytes32(source.context)
    if isinstance(source, (bytes, bytearray, memoryview)):
        return bytes32(to_bytes(name, source, MAX_CONTEXT_BYTES))
    raise wrong_type(name, "an Entry, a WriteResult or the bytes of their context", source)
