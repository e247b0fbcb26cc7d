"""Checks and converts the arguments of the public methods."""

import math
from datetime import timedelta

from .errors import ArgumentError, ArgumentTypeError

MAX_KEY_BYTES = 1040
MAX_VALUE_BYTES = 10 * 1024 * 1024


def wrong_type(name: str, expected: str, value: object) -> ArgumentTypeError:
    return ArgumentTypeError(f"{name} must be {expected}, not {'None' if value is None else type(value).__name__}")


def to_bytes(name: str, value: object, limit: int) -> bytes:
    """Converts text or a buffer to at most `limit` bytes."""
    if isinstance(value, str):
        try:
            data = value.encode()
        except UnicodeEncodeError as error:
            raise ArgumentError(f"{name} cannot be encoded as UTF-8 ({error.reason}): pass bytes instead") from None
    elif isinstance(value, (bytes, bytearray, memoryview)):
        data = bytes(value)
    else:
        raise wrong_type(name, "str or bytes", value)
    if len(data) > limit:
        raise ArgumentError(f"{name} has {len(data):,} bytes, but the limit is {limit:,}")
    return data


def to_key(key: object) -> bytes:
    data = to_bytes("key", key, MAX_KEY_BYTES)
    if not data:
        raise ArgumentError("key must not be empty")
    return data


def to_int(name: str, value: object, lowest: int, highest: int) -> int:
    if not isinstance(value, int) or isinstance(value, bool):
        raise wrong_type(name, "an int", value)
    if not lowest <= value <= highest:
        raise ArgumentError(f"{name} must be between {lowest} and {highest}, not {_abbreviate(value)}")
    return value


def to_seconds(name: str, value: object, *, allow_zero: bool = False) -> float:
    """Converts a number or a `timedelta` to a positive number of seconds, which may be infinite."""
    if isinstance(value, timedelta):
        value = value.total_seconds()
    if not isinstance(value, (int, float)) or isinstance(value, bool):
        raise wrong_type(name, "a number of seconds or a timedelta", value)
    try:
        seconds = float(value)
    except OverflowError:
        raise ArgumentError(f"{name} is out of range: it is {_abbreviate(int(value))}") from None
    if not (seconds >= 0 if allow_zero else seconds > 0):
        raise ArgumentError(f"{name} must be {'at least' if allow_zero else 'more than'} 0 seconds, not {seconds:g}")
    return seconds


def to_timeout(value: object) -> float:
    seconds = to_seconds("timeout", value)
    if seconds == math.inf:
        raise ArgumentError("timeout must be finite")
    return seconds


def check_callable(name: str, value: object) -> None:
    if not callable(value):
        raise wrong_type(name, "a function", value)


def _abbreviate(number: int) -> str:
    return str(number) if number.bit_length() <= 128 else f"a number of {number.bit_length()} bits"
