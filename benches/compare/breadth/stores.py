"""The rows for commands that read or write a whole store, or must avoid doing so."""

import gzip
import time
import zlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from functools import lru_cache, partial
from pathlib import Path
from random import Random
from typing import cast

import dumps
from interfaces import Redis
from rows import Job, Row, expect
from servers import Meter, Nodes, Servers

BLOCK_BYTES = 256 * 1024


@lru_cache(maxsize=2)
def generate(prefix: str, count: int, size: int) -> dict[str, bytes]:
    """Returns keys with different values, which gzip shrinks to about a third, like typical JSON."""
    random = Random(0)
    names = ["id", "user", "title", "updated", "quantity", "currency", "country", "enabled"]
    members = (f"{random.choice(names)}_{random.choice(names)}:{random.getrandbits(14)}," for _ in range(100_000))
    text = "".join(members).encode()
    starts = (random.randrange(len(text) - size) for _ in range(count))
    return {f"{prefix}{i:08}": text[start : start + size] for i, start in enumerate(starts)}


@dataclass(frozen=True)
class Store:
    """The contents of a cluster. It has few partitions, so that each is as full as in a store eight times its size."""

    count: int
    size: int = 100
    prefix: str = "user:"

    def values(self, servers: Servers) -> dict[str, bytes]:
        return generate(self.prefix, servers.scale(self.count), self.size)

    def nodes(self, servers: Servers) -> Nodes:
        return servers.nodes("--partitions", "128", "--memory", "256MiB", name=repr(self))

    def fill(self, servers: Servers) -> Nodes:
        """Returns the cluster, which has exactly these contents, and has nothing in its caches."""
        nodes, values = self.nodes(servers), self.values(servers)
        if not nodes.python.get(next(iter(values))):
            nodes.run("load", stdin=dumps.encode(values))
        if not servers.is_quick:
            nodes.restart()
        return nodes


def new_file(nodes: Nodes) -> Path:
    (file := nodes.path / "backup").unlink(missing_ok=True)
    return file


def list_keys(nodes: Nodes, values: dict[str, bytes]) -> None:
    expect("the listing", sorted(nodes.run("keys").decode().splitlines()), list(values))


def dump(nodes: Nodes, values: dict[str, bytes]) -> None:
    expect("the dump", dumps.decode(nodes.run("dump")), values)


def back_up(nodes: Nodes, values: dict[str, bytes]) -> None:
    nodes.run("backup", "create", file := new_file(nodes))
    expect("the backup", dumps.decode(gzip.decompress(file.read_bytes())), values)


def read(store: Store, command: Callable[[Nodes, dict[str, bytes]], None], servers: Servers) -> float:
    nodes, values = store.fill(servers), store.values(servers)
    with Meter(nodes) as meter:
        command(nodes, values)
    return meter.microseconds / len(values)


def scan_redis_twice(store: Store, servers: Servers) -> float:
    """Reads everything as often as a quorum does."""
    redis, values = servers.redis, store.values(servers)
    if not redis.resp.call("EXISTS", next(iter(values))):
        redis.resp.call("FLUSHALL")
        redis.resp.pipeline([("SET", key, value) for key, value in values.items()])
    with Meter(redis) as meter:
        keys = Redis(redis.resp).list_keys("")
        for i in range(0, len(keys), 1000):
            batch = keys[i : i + 1000]
            expect("what Redis has", redis.resp.call("MGET", *batch), [values[key] for key in batch])
    return 2 * meter.microseconds / len(values)


def read_rows(name: str, store: Store, command: Callable[[Nodes, dict[str, bytes]], None], goal: int) -> Iterator[Row]:
    job = Job(name, partial(read, store, command))
    yield Row(name, job, Job("Redis reads twice", partial(scan_redis_twice, store)), goal)
    tenth = replace(store, count=store.count // 10)
    yield Row(f"{name}/growth", job, Job("a tenth of the keys", partial(read, tenth, command)), goal=1.3)


def list_ten(store: Store, is_redis_port: bool, servers: Servers) -> float:
    """Lists the ten keys that have a certain prefix, without a hash tag."""
    nodes, prefix, count = store.fill(servers), f"{store.prefix}0000001", servers.scale(20)
    expected = [key.encode() for key in store.values(servers) if key.startswith(prefix)]
    with Meter(nodes) as meter:
        for _ in range(count):
            if is_redis_port:
                keys = cast(list[bytes], nodes.resp.call("KEYS", prefix.removeprefix("=db0/") + "*"))
                expect("the listing", sorted(b"=db0/" + key for key in keys), expected)
            else:
                expect("the listing", sorted(nodes.python.list(prefix)), expected)
    return meter.microseconds / count


def list_ten_row(interface: str, store: Store) -> Row:
    is_redis_port, tenth = interface == "redis", replace(store, count=store.count // 10)
    floor = Job("a tenth of the keys", partial(list_ten, tenth, is_redis_port))
    return Row(f"list-ten/{interface}/growth", Job(interface, partial(list_ten, store, is_redis_port)), floor, goal=2)


def delete(store: Store, servers: Servers) -> float:
    nodes = store.fill(servers)
    with Meter(nodes) as meter:
        nodes.run("del", "--prefix", store.prefix, "--yes")
    list_keys(nodes, {})
    return meter.microseconds / len(store.values(servers))


def write(store: Store, is_restore: bool, servers: Servers) -> float:
    """Loads or restores keys that the cluster does not have."""
    nodes, values = store.nodes(servers), store.values(servers)
    words, stdin = ["load"], dumps.encode(values)
    if is_restore:
        nodes.run(*words, stdin=stdin)
        words, stdin = ["backup", "restore", "-", "--yes"], nodes.run("backup", "create", "-")
    nodes.run("del", "--prefix", store.prefix, "--yes")
    with Meter(nodes) as meter:
        nodes.run(*words, stdin=stdin)
    dump(nodes, values)
    return meter.microseconds / len(values)


def load_job(store: Store) -> Job:
    return Job("sloop load", partial(write, store, False))


def busiest_thread(store: Store, servers: Servers) -> float:
    nodes = store.fill(servers)
    seconds = nodes.busiest_thread("backup", "create", file := new_file(nodes))
    expect("the backup", dumps.decode(gzip.decompress(file.read_bytes())), store.values(servers))
    return seconds * 1000


def zlib_thread(store: Store, servers: Servers) -> float:
    data, started_at = dumps.encode(store.values(servers)), time.process_time()
    for start in range(0, len(data), BLOCK_BYTES):
        zlib.compress(data[start : start + BLOCK_BYTES], level=2)
    return (time.process_time() - started_at) * 1000


USERS, DELETED, DOCUMENTS = Store(300_000), Store(100_000), Store(2000, size=50_000)
REDIS_USERS = replace(USERS, prefix="=db0/user:")
RESTORED = {"small": Store(10_000), "large": Store(100, size=100_000)}

ROWS = [
    *read_rows("keys", USERS, list_keys, goal=3),
    *read_rows("dump", USERS, dump, goal=5),
    *read_rows("backup", REDIS_USERS, back_up, goal=6),
    list_ten_row("binary", USERS),
    list_ten_row("redis", REDIS_USERS),
    Row("del", Job("del", partial(delete, DELETED)), load_job(DELETED), goal=1),
    Row(
        "compress",
        Job("busiest thread", partial(busiest_thread, DOCUMENTS)),
        Job("zlib on one thread", partial(zlib_thread, DOCUMENTS)),
        goal=0.6,
        unit="ms",
    ),
    *(
        Row(f"restore/{size}/cli", Job("restore", partial(write, store, True)), load_job(store))
        for size, store in RESTORED.items()
    ),
]
