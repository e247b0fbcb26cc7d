"""The same operations through each interface. One that lacks an operation has no method for it."""

import json
from base64 import b64decode
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import Any, cast
from urllib.parse import urlencode

import dumps
from rows import WrongResult, expect
from servers import Nodes, prefix_of

import resp

# What a key holds: a value, fields and counters, or nothing.
Content = bytes | dict[str, str] | None
# The number of keys in a pipeline or batch.
BATCH_KEYS = 100
TAKE_SCRIPT = """if tonumber(redis.call('HGET', KEYS[1], ARGV[1])) >= 1 then
    return redis.call('HINCRBY', KEYS[1], ARGV[1], -1)
end"""


def batches(keys: list[str]) -> Iterator[list[str]]:
    return (keys[i : i + BATCH_KEYS] for i in range(0, len(keys), BATCH_KEYS))


class Python:
    """The Python client, which also prepares and checks the keys for HTTP and the CLI."""

    def __init__(self, nodes: Nodes) -> None:
        self.client = nodes.python

    def put(self, key: str, value: bytes) -> None:
        self.client.put(key, value)

    def get(self, key: str) -> Content:
        return self.client.get(key).value

    def delete(self, key: str) -> None:
        self.client.delete(key)

    def patch(self, key: str, name: str, value: str) -> None:
        self.client.patch(key, set={name: value})

    def count(self, key: str, name: str) -> None:
        self.client.patch(key, add={name: 1})

    def take(self, key: str, name: str) -> None:
        """Decrements a field on the condition that it is positive."""
        self.client.patch(key, if_fields={name: {">=": 1}}, add={name: -1})

    def get_fields(self, key: str) -> Content:
        entry = self.client.get(key)
        counters = {name.decode(): str(count) for name, count in entry.counters.items()}
        return {name.decode(): value.decode() for name, value in entry.fields.items()} | counters

    def add(self, key: str) -> None:
        self.client.add(key)

    def swap(self, key: str, value: bytes) -> None:
        self.client.put(key, value, if_revision=self.client.get(key).revision)

    def put_many(self, keys: list[str], content: Content) -> None:
        for batch in batches(keys):
            pipeline = self.client.pipeline()
            for key in batch:
                if isinstance(content, dict):
                    pipeline.patch(key, set=content)
                elif content is None:
                    pipeline.delete(key)
                else:
                    pipeline.put(key, content)
            pipeline.execute()

    def delete_many(self, keys: list[str]) -> None:
        self.put_many(keys, None)

    def get_many(self, keys: list[str]) -> list[Content]:
        values: list[Content] = []
        for batch in batches(keys):
            pipeline = self.client.pipeline()
            for key in batch:
                pipeline.get(key)
            values += [entry.value for entry in pipeline.execute()]
        return values

    def list_keys(self, prefix: str) -> list[str]:
        return [key.decode() for key in self.client.list(prefix)]

    def last(self, prefix: str, limit: int) -> list[Content]:
        """Returns the values of the highest keys, in descending order of their keys."""
        return [entry.value for _, entry in self.client.entries(prefix, reverse=True, limit=limit)]

    def changes(self, prefix: str, cursor: str) -> dict[str, Content]:
        pages = self.client.changes(prefix, cursor, follow=False)
        return {key.decode(): entry.value if entry else None for page in pages for key, entry in page}


class Http:
    def __init__(self, nodes: Nodes) -> None:
        self.connection = nodes.http

    def _send(self, method: str, path: str, body: bytes | None = None, headers: dict[str, str] | None = None) -> Any:
        self.connection.request(method, path, body, headers or {})
        response = self.connection.getresponse()
        text = response.read()
        expect(f"the status of {method} {path} ({text[:200]!r})", response.status, 200)
        return json.loads(text)

    def put(self, key: str, value: bytes) -> None:
        self._send("PUT", f"/kv/{key}", value, {"Content-Type": "application/octet-stream"})

    def get(self, key: str) -> Content:
        return b64decode(self._send("GET", f"/kv/{key}")["valueBase64"])

    def delete(self, key: str) -> None:
        self._send("DELETE", f"/kv/{key}")

    def patch(self, key: str, name: str, value: str) -> None:
        self._send("PATCH", f"/kv/{key}", json.dumps({"set": {name: value}}).encode())

    def count(self, key: str, name: str) -> None:
        self._send("PATCH", f"/kv/{key}", json.dumps({"add": {name: 1}}).encode())

    def take(self, key: str, name: str) -> None:
        self._send("PATCH", f"/kv/{key}", json.dumps({"if": {name: {">=": 1}}, "add": {name: -1}}).encode())

    def get_fields(self, key: str) -> Content:
        return dict(self._send("GET", f"/kv/{key}")["fields"])

    def add(self, key: str) -> None:
        self._send("POST", f"/kv/{key}?add=1")

    def swap(self, key: str, value: bytes) -> None:
        revision = self._send("GET", f"/kv/{key}")["revision"]
        self._send("PUT", f"/kv/{key}", value, {"If-Match": f'"{revision}"'})

    def get_many(self, keys: list[str]) -> list[Content]:
        responses = [self._send("POST", "/batch/get", json.dumps({"keys": it}).encode()) for it in batches(keys)]
        return [b64decode(result["valueBase64"]) for response in responses for result in response["results"]]

    def list_keys(self, prefix: str) -> list[str]:
        keys, query = [], {"prefix": prefix}
        while True:
            page = self._send("GET", f"/kv/?{urlencode(query)}")
            keys += [entry["key"] for entry in page["keys"]]
            if page["next"] is None:
                return keys
            query["cursor"] = page["next"]

    def last(self, prefix: str, limit: int) -> list[Content]:
        query = urlencode({"prefix": prefix, "reverse": "true", "limit": limit, "values": "true"})
        return [b64decode(entry["valueBase64"]) for entry in self._send("GET", f"/kv/?{query}")["keys"]]

    def changes(self, prefix: str, cursor: str) -> dict[str, Content]:
        keys, query = set(), {"prefix": prefix, "cursor": cursor}
        while True:
            page = self._send("GET", f"/changes?{urlencode(query)}")
            keys |= {entry["key"] for entry in page["keys"]}
            if page["complete"]:
                return dict(zip(sorted(keys), self.get_many(sorted(keys)), strict=True))
            query["cursor"] = page["cursor"]


class Cli:
    def __init__(self, nodes: Nodes) -> None:
        self.run, self.path = nodes.run, nodes.path

    def put(self, key: str, value: bytes) -> None:
        self.run("put", key, "--file", "-", stdin=value)

    def get(self, key: str) -> Content:
        return self.run("get", key)

    def delete(self, key: str) -> None:
        self.run("del", key)

    def patch(self, key: str, name: str, value: str) -> None:
        self.run("patch", key, "--set", f"{name}={value}")

    def count(self, key: str, name: str) -> None:
        self.run("patch", key, "--add", f"{name}=1")

    def take(self, key: str, name: str) -> None:
        self.run("patch", key, "--if", json.dumps({name: {">=": 1}}), "--add", f"{name}=-1")

    def get_fields(self, key: str) -> Content:
        return dict(line.split("=", 1) for line in self.run("get", key).decode().splitlines())

    def add(self, key: str) -> None:
        self.run("add", key)

    def swap(self, key: str, value: bytes) -> None:
        self.run("put", key, "--file", "-", "--if-revision", int(self.run("get", key, "--revision")), stdin=value)

    def put_many(self, keys: list[str], value: bytes) -> None:
        self.run("load", stdin=dumps.encode(dict.fromkeys(keys, value)))

    def delete_many(self, keys: list[str]) -> None:
        self.run("del", "--prefix", prefix_of(keys), "--yes")

    def get_many(self, keys: list[str]) -> list[Content]:
        return list(dumps.decode(self.run("dump", "--prefix", prefix_of(keys))).values())

    def list_keys(self, prefix: str) -> list[str]:
        return self.run("keys", "--prefix", prefix).decode().splitlines()

    def last(self, prefix: str, limit: int) -> list[Content]:
        lines = self.run("keys", "--prefix", prefix, "--reverse", "--limit", limit, "--values").splitlines()
        return [line.split(b"\t")[1] for line in lines]

    def changes(self, prefix: str, cursor: str) -> dict[str, Content]:
        (file := self.path / "cursor").write_text(cursor)
        return dict(dumps.decode(self.run("changes", "--prefix", prefix, "--cursor-file", file)))


class Driver:
    """The Go or TypeScript client, in a process that drivers/ implements. Keys and values must be text.

    It has the methods of `Python` except `put_many` and `delete_many`. Use `call_each` for those that take one key.
    """

    def __init__(self, language: str, nodes: Nodes) -> None:
        self._process = nodes.driver(language)
        # The client's CPU time for the calls so far, without that for talking to this process.
        self.microseconds = 0

    def call(self, method: str, calls: Iterable[Sequence[object]]) -> list[Any]:
        """Calls a method once for each sequence of arguments, and returns the results."""
        requests, responses = self._process.stdin, self._process.stdout
        assert requests and responses
        texts = [[it.decode() if isinstance(it, bytes) else str(it) for it in arguments] for arguments in calls]
        requests.write(json.dumps({"method": method, "calls": texts}).encode() + b"\n")
        requests.flush()
        if not (line := responses.readline()):
            raise WrongResult(f"the client has exited with status {self._process.wait()}")
        response = json.loads(line)
        self.microseconds += response["microseconds"]
        results: list[Any] = response["results"]
        if method == "get":
            return [value.encode() for value in results]
        if method == "last":
            return [[value.encode() for value in page] for page in results]
        return results

    def get_many(self, keys: list[str]) -> list[Content]:
        values = {key: value for batch in self.call("get_many", batches(keys)) for key, value in batch.items()}
        return [values[key].encode() for key in keys]

    def list_keys(self, prefix: str) -> list[str]:
        return list(self.call("list_keys", [[prefix]])[0])

    def changes(self, prefix: str, cursor: str) -> dict[str, Content]:
        return {key: value.encode() for key, value in self.call("changes", [[prefix, cursor]])[0].items()}


DRIVERS: dict[str, Callable[[Nodes], Driver]] = {it: partial(Driver, it) for it in ("go", "typescript")}


def call_each(interface: object, method: str, keys: list[str], *arguments: object) -> list[Any]:
    """Calls a method of an interface for one key after another, and returns the results."""
    if isinstance(interface, Driver):
        return interface.call(method, [(key, *arguments) for key in keys])
    return [getattr(interface, method)(key, *arguments) for key in keys]


class Redis:
    """The closest Redis commands, for sloop's Redis port and for Redis itself."""

    def __init__(self, client: resp.Client) -> None:
        self.client = client

    def put(self, key: str, value: bytes) -> None:
        self.client.call("SET", key, value)

    def get(self, key: str) -> Content:
        return cast(bytes, self.client.call("GET", key))

    def delete(self, key: str) -> None:
        self.client.call("DEL", key)

    def patch(self, key: str, name: str, value: str) -> None:
        self.client.call("HSET", key, name, value)

    def count(self, key: str, name: str) -> None:
        self.client.call("HINCRBY", key, name, 1)

    def take(self, key: str, name: str) -> None:
        self.client.call("EVAL", TAKE_SCRIPT, 1, key, name)

    def get_fields(self, key: str) -> Content:
        words = [word.decode() for word in cast(list[bytes], self.client.call("HGETALL", key))]
        return dict(zip(words[::2], words[1::2], strict=True))

    def add(self, key: str) -> None:
        self.client.call("INCR", key)

    def swap(self, key: str, value: bytes) -> None:
        self.client.pipeline([("WATCH", key), ("GET", key)])
        self.client.pipeline([("MULTI",), ("SET", key, value), ("EXEC",)])

    def put_many(self, keys: list[str], content: bytes | dict[str, str]) -> None:
        for batch in batches(keys):
            if isinstance(content, dict):
                words = [word for field in content.items() for word in field]
                self.client.pipeline([("HSET", key, *words) for key in batch])
            else:
                self.client.call("MSET", *(word for key in batch for word in (key, content)))

    def delete_many(self, keys: list[str]) -> None:
        for batch in batches(keys):
            self.client.call("DEL", *batch)

    def get_many(self, keys: list[str]) -> list[Content]:
        return [value for batch in batches(keys) for value in cast(list[bytes], self.client.call("MGET", *batch))]

    def list_keys(self, prefix: str) -> list[str]:
        keys, cursor = [], b"0"
        while True:
            reply = self.client.call("SCAN", cursor, "MATCH", f"{prefix}*", "COUNT", 1000)
            cursor, page = cast(tuple[bytes, list[bytes]], reply)
            keys += [key.decode() for key in page]
            if cursor == b"0":
                return keys
