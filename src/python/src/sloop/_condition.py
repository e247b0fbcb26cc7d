"""Checks and encodes the condition of a patch (section 3 of the protocol reference)."""

import struct
from collections.abc import Mapping, Sequence
from typing import Any, Literal

from ._arguments import MAX_VALUE_BYTES, to_bytes, to_int, wrong_type
from ._protocol import U32, bytes32
from ._types import Data
from .errors import ArgumentError

type Tests = Mapping[Literal["=", "!=", "<", "<=", ">", ">=", "exists"], int | Data]
# The names are str or bytes. With a union of two mappings, mypy could not infer the operators of a literal.
type Alternative = Mapping[Any, Tests]
type Condition = Alternative | Sequence[Alternative]

MAX_TESTS = 1024

_EXISTS, _IS_MISSING = b"\0", b"\1"
_COMPARISONS = {"=": b"\2", "!=": b"\3", "<": b"\4", "<=": b"\5", ">": b"\6", ">=": b"\7"}
_NUMBER, _BYTES = b"\0", b"\1"


def encode_condition(condition: object, max_bytes: int) -> bytes:
    """Encodes a `Condition`, of which no part may be empty. Its names and operands may take `max_bytes`."""
    alternatives = [condition] if isinstance(condition, (Mapping, str, bytes)) else condition
    if not isinstance(alternatives, Sequence):
        raise wrong_type("if_fields", "a dict or a list of dicts", condition)
    if not alternatives:
        raise ArgumentError("if_fields must not be an empty list: pass None for no condition")
    parts, count, size = [U32.pack(len(alternatives))], 0, 0
    for alternative in alternatives:
        encoded = []
        for field, tests in _members("if_fields", alternative, '{"left": {">=": 1}}').items():
            name = to_bytes("a field name", field, MAX_VALUE_BYTES)
            for operator, operand in _members(f"the tests of {field!r}", tests, '{"=": "open"}').items():
                head, data = _test(field, operator, operand)
                encoded.append(bytes32(name) + head + data)
                count, size = count + 1, size + len(name) + len(data)
                if count > MAX_TESTS:
                    raise ArgumentError(f"if_fields can have at most {MAX_TESTS:,} tests")
                if size > max_bytes:
                    raise ArgumentError(f"the fields and if_fields can have {MAX_VALUE_BYTES:,} bytes together")
        parts += [U32.pack(len(encoded)), *encoded]
    return b"".join(parts)


def _members(what: str, value: object, example: str) -> Mapping[object, object]:
    if not isinstance(value, Mapping):
        raise wrong_type(what, f"a dict such as {example}", value)
    if not value:
        raise ArgumentError(f"{what} must be a dict such as {example}, not an empty one")
    return value


def _test(field: object, operator: object, operand: object) -> tuple[bytes, bytes]:
    """Returns the encoding of a test up to the bytes of its operand, and those."""
    what = f"the operand of {operator!r} for {field!r}"
    if operator == "exists":
        if not isinstance(operand, bool):
            raise wrong_type(what, "True or False", operand)
        return _EXISTS if operand else _IS_MISSING, b""
    if not isinstance(operator, str) or operator not in _COMPARISONS:
        raise ArgumentError(f"{field!r} has the unknown operator {operator!r}: use {', '.join(_COMPARISONS)} or exists")
    if isinstance(operand, (str, bytes, bytearray, memoryview)):
        data = to_bytes(what, operand, MAX_VALUE_BYTES)
        return _COMPARISONS[operator] + _BYTES + U32.pack(len(data)), data
    if not isinstance(operand, int) or isinstance(operand, bool):
        raise wrong_type(what, "an int, str or bytes", operand)
    return _COMPARISONS[operator] + _NUMBER + struct.pack("<q", to_int(what, operand, -(2**63), 2**63 - 1)), b""
