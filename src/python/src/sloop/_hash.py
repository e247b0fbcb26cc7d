"""Decodes the fields of a linearizable key, which are stored as one value (section 3 of the protocol reference)."""

import re

MARKER = b"\xffsloop"
HASH_PREFIX = MARKER + b"*"
MAX_HASH_FIELDS = 1024

_LENGTH = re.compile(rb"(0|[1-9][0-9]{0,7})\r\n")


def decode_hash(value: bytes) -> dict[bytes, bytes]:
    """Returns the fields in the order of their creation, or none unless the value is exactly one hash."""
    header = _LENGTH.match(value, len(HASH_PREFIX)) if value.startswith(HASH_PREFIX) else None
    if header is None or int(header[1]) % 2:
        return {}
    offset, bulks = header.end(), []
    for _ in range(int(header[1])):
        length = _LENGTH.match(value, offset + 1) if value.startswith(b"$", offset) else None
        if length is None:
            return {}
        end = length.end() + int(length[1])
        if not value.startswith(b"\r\n", end):
            return {}
        bulks.append(value[length.end() : end])
        offset = end + 2
    fields: dict[bytes, bytes] = {}
    for name, data in zip(bulks[::2], bulks[1::2], strict=True):
        # A put can store a name twice. Patches and Redis commands use the first.
        fields.setdefault(name, data)
    return fields if offset == len(value) else {}
