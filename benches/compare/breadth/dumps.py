"""The input of `sloop load`, and the output of `sloop dump`, `sloop changes` and backups, for values that are text."""

import json


def encode(values: dict[str, bytes]) -> bytes:
    entries = [{"key": key, "siblings": [{"value": value.decode()}]} for key, value in values.items()]
    lines = [{"sloop": "dump", "format": 1}, *entries, {"keys": len(entries)}]
    return "".join(json.dumps(line) + "\n" for line in lines).encode()


def decode(dump: bytes) -> dict[str, bytes]:
    lines = map(json.loads, dump.splitlines())
    return {line["key"]: line["siblings"][0]["value"].encode() for line in lines if "key" in line}
