"""The rows named OPERATION/SIZE/INTERFACE: each operation on small and large keys, through each interface.

`binary` is the nodes' share of what the Python client does. Its floor is Redis, and it is the floor of the others.
"""

import json
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from functools import partial

from interfaces import DRIVERS, Cli, Content, Driver, Http, Python, Redis, call_each
from rows import Job, Row, expect
from servers import Meter, Nodes, Servers, prefix_of

SIZES = {"small": 100, "large": 100_000}
FIELDS = {"small": 5, "large": 900}
# A process for each key is so slow that the CLI gets fewer of them.
MAX_PROCESSES = 8
# Node.js optimises code only after many calls, so the drivers make this many times as many.
DRIVER_FACTOR = 5


@dataclass(frozen=True)
class Operation:
    """Calls a method of an interface for `count` keys, which hold `before` and must then hold `after`."""

    method: str
    count: int
    before: Content
    after: Content
    arguments: tuple[object, ...] = ()
    prefix: str = ""
    # The workload of `sloop bench` that does the same.
    workload: str | None = None

    @property
    def is_for_many(self) -> bool:
        return self.method.endswith("_many") or self.method in ("list_keys", "changes")


def operations(size: str) -> dict[str, Operation]:
    old, new = b"o" * SIZES[size], b"n" * SIZES[size]
    fields = {f"field{i}": f"value{i:015}" for i in range(FIELDS[size])}
    few, many = (100, 3000) if size == "small" else (20, 50)
    table = {
        "put": Operation("put", few, None, new, (new,)),
        "get": Operation("get", few, old, old),
        "delete": Operation("delete", few, old, None),
        "patch": Operation("patch", few, fields, fields | {"field0": "new"}, ("field0", "new")),
        "count": Operation("count", few, fields, fields | {"visits": "1"}, ("visits",)),
        "fields": Operation("get_fields", few, fields, fields),
        "cas": Operation("swap", few, old, new, (new,), prefix="="),
        "condition": Operation("take", few, fields | {"left": "7"}, fields | {"left": "6"}, ("left",), prefix="="),
        "put-many": Operation("put_many", many, None, new, (new,), workload="put"),
        "get-many": Operation("get_many", many, old, old, workload="get"),
        "delete-many": Operation("delete_many", many, old, None),
        "list": Operation("list_keys", many, old, old),
        "changes": Operation("changes", many, old, old),
    }
    if size == "small":
        table["add"] = Operation("add", few, b"41", b"42", prefix="=")
    return table


def apply(operation: Operation, interface: object, keys: list[str], cursor: str) -> None:
    """Runs the operation, and checks what it returns."""
    before, arguments = operation.before, operation.arguments
    if not operation.is_for_many:
        results = call_each(interface, operation.method, keys, *arguments)
    else:
        method = getattr(interface, operation.method)
        if operation.method == "list_keys":
            return expect("the listing", sorted(method(prefix_of(keys))), keys)
        if operation.method == "changes":
            return expect("the feed", method(prefix_of(keys), cursor), dict.fromkeys(keys, before))
        results = method(keys, *arguments)
    if operation.method.startswith("get"):
        expect("what was read", results, [before] * len(keys))


def measure(
    operation: Operation, keys: list[str], meter: Meter, interface: object, checker: Python | Redis, cursor: str = ""
) -> float:
    if operation.before is not None:
        checker.put_many(keys, operation.before)
    with meter:
        apply(operation, interface, keys, cursor)
    if operation.after is not operation.before:
        is_fields = isinstance(operation.after, dict)
        found = [checker.get_fields(key) for key in keys] if is_fields else checker.get_many(keys)
        expect("what was written", found, [operation.after] * len(keys))
    return (meter.microseconds + (interface.microseconds if isinstance(interface, Driver) else 0)) / len(keys)


def through(
    interface: Callable[[Nodes], object], operation: Operation, servers: Servers, client: bool = False
) -> float:
    keys, cursor = servers.new_keys(servers.scale(operation.count), operation.prefix), ""
    if operation.method == "changes":
        nodes = servers.nodes("--change-retention", "1h")
        cursor = next(nodes.python.changes(prefix_of(keys), "now")).cursor
    else:
        nodes = servers.nodes()
    return measure(operation, keys, Meter(nodes, client), interface(nodes), Python(nodes), cursor)


def through_redis_port(operation: Operation, servers: Servers) -> float:
    interface, keys = Redis(servers.nodes().resp), servers.new_keys(servers.scale(operation.count))
    return measure(operation, keys, Meter(servers.nodes()), interface, interface)


def on_redis(operation: Operation, servers: Servers) -> float:
    interface, keys = Redis(servers.redis.resp), servers.new_keys(servers.scale(operation.count))
    # A SCAN would otherwise visit the keys of earlier rounds.
    servers.redis.resp.call("FLUSHALL")
    return measure(operation, keys, Meter(servers.redis), interface, interface)


def bench(operation: Operation, size: int, servers: Servers) -> float:
    """Runs `sloop bench`, which counts the command's own CPU time too."""
    nodes, count = servers.nodes(), servers.scale(operation.count)
    words = ["bench", "--workload", operation.workload, "--keys", count, "--value-size", size, "--json"]
    words += ["--connections", 4, "--pipeline", 25]
    if operation.before is not None:
        nodes.run(*words, "--preload", "--operations", 0)
    with Meter(nodes) as meter:
        report = json.loads(nodes.run(*words, "--operations", count))
    expect(
        "the operations, errors and misses", [report[it] for it in ("operations", "errors", "misses")], [count, 0, 0]
    )
    return meter.microseconds / count


def start_process(binary: Job, processes: int, servers: Servers) -> float:
    nodes, count = servers.nodes(), servers.scale(MAX_PROCESSES)
    with Meter(nodes) as meter:
        for _ in range(count * processes):
            nodes.run("--version")
    return meter.microseconds / count + binary.run(servers)


def rows_of(name: str, operation: Operation, size: int) -> Iterator[Row]:
    binary = Job("binary", partial(through, Python, operation))
    if hasattr(Redis, operation.method):
        redis = Job("Redis", partial(on_redis, operation))
        yield Row(f"{name}/binary", binary, redis)
        yield Row(f"{name}/redis", Job("redis", partial(through_redis_port, operation)), redis)
    else:
        reads = replace(operation, method="get_many")
        yield Row(f"{name}/binary", binary, Job("reading the keys", partial(through, Python, reads)))
    if operation.workload:
        yield Row(f"{name}/rust", Job("rust", partial(bench, operation, size)), binary)
    yield Row(f"{name}/python", Job("python", partial(through, Python, operation, client=True)), binary)
    if hasattr(Http, operation.method):
        yield Row(f"{name}/http", Job("http", partial(through, Http, operation)), binary)
    if operation.method not in ("put_many", "delete_many"):
        longer = operation if operation.is_for_many else replace(operation, count=operation.count * DRIVER_FACTOR)
        for language, driver in DRIVERS.items():
            yield Row(f"{name}/{language}", Job(language, partial(through, driver, longer)), binary)
    if operation.is_for_many:
        yield Row(f"{name}/cli", Job("cli", partial(through, Cli, operation)), binary)
    else:
        few = replace(operation, count=MAX_PROCESSES)
        floor = Job(
            "binary and sloop --version", partial(start_process, binary, 2 if operation.method == "swap" else 1)
        )
        yield Row(f"{name}/cli", Job("cli", partial(through, Cli, few)), floor)


def fetch(method: str, accept: str, servers: Servers) -> float:
    """Requests a value of 1 MB over HTTP."""
    nodes, (key,), count = servers.nodes(), servers.new_keys(1), servers.scale(100)
    Http(nodes).put(key, b"v" * 10**6)
    with Meter(nodes) as meter:
        for _ in range(count):
            nodes.http.request(method, f"/kv/{key}", headers={"Accept": accept})
            response = nodes.http.getresponse()
            expect(
                "the status and size", (response.status, len(response.read())), (200, 0 if method == "HEAD" else 10**6)
            )
    return meter.microseconds / count


ROWS = [
    row
    for size in SIZES
    for name, operation in operations(size).items()
    for row in rows_of(f"{name}/{size}", operation, SIZES[size])
]
ROWS.append(
    Row(
        "head/huge/http",
        Job("HEAD", partial(fetch, "HEAD", "*/*")),
        Job("a GET of the raw value", partial(fetch, "GET", "application/octet-stream")),
        goal=1,
    )
)
