"""The rows for Redis commands in pipelines. Every reply must equal that of Redis."""

import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from functools import partial
from random import Random
from statistics import median

from rows import Job, Row, expect
from servers import Meter, Nodes, Redis, Servers

from resp import Command, Reply

# Returns the commands of a step, given its key and its number.
Step = Callable[[str, int], list[Command]]

SUM_SCRIPT = "local total = 0 for n = 1, tonumber(ARGV[1]) do total = total + n end return total"
SESSIONS_PER_SECOND, SESSIONS_PER_TICK, SESSION_TTL = 3000, 100, 5


@dataclass(frozen=True)
class Load:
    """`count` steps that take turns on `keys` keys, in pipelines of `depth` steps. `fill` first prepares each key."""

    step: Step
    count: int
    depth: int = 20
    keys: int = 50
    fill: Callable[[str], Command] | None = None
    # Whether each pipeline has keys of its own, so that they do not grow any further.
    has_fresh_keys: bool = False

    def run(self, server: Nodes | Redis, keys: list[str], count: int) -> tuple[float, list[Reply]]:
        """Returns the CPU time per step, and the replies."""
        replies = server.resp.pipeline([self.fill(key) for key in keys]) if self.fill else []
        with Meter(server) as meter:
            for first in range(0, count, self.depth):
                suffix = f":{first}" if self.has_fresh_keys else ""
                steps = range(first, min(first + self.depth, count))
                replies += server.resp.pipeline(
                    [it for i in steps for it in self.step(keys[i % len(keys)] + suffix, i)]
                )
        return meter.microseconds / count, replies

    def on_sloop(self, servers: Servers) -> float:
        keys, count = servers.new_keys(self.keys), servers.scale(self.count)
        cost, replies = self.run(servers.nodes(), keys, count)
        for reply, expected in zip(replies, self.run(servers.redis, keys, count)[1], strict=True):
            expect("a reply", reply, expected)
        return cost

    def on_redis(self, servers: Servers) -> float:
        return self.run(servers.redis, servers.new_keys(self.keys), servers.scale(self.count))[0]


def against_redis(name: str, load: Load, goal: float | None = None) -> Row:
    return Row(name, Job("sloop", load.on_sloop), Job("Redis", load.on_redis), goal)


def on_one_key(name: str, depth: int, step: Step) -> Row:
    load = Load(step, count=6000, depth=depth, keys=1, has_fresh_keys=True)
    return Row(name, Job("one key", load.on_sloop), Job("distinct keys", replace(load, keys=depth).on_sloop), goal=1)


def fill_hash(fields: int) -> Callable[[str], Command]:
    return lambda key: ["HSET", key, *(word for i in range(fields) for word in (f"field{i}", f"{i:020}"))]


def fill_sorted_set(members: int) -> Callable[[str], Command]:
    return lambda key: ["ZADD", key, *(word for i in range(members) for word in (str(i), f"member{i}"))]


def fill_with(command: str, elements: int) -> Callable[[str], Command]:
    return lambda key: [command, key, *(f"member{i}" for i in range(elements))]


def collection_loads(elements: int) -> dict[str, Load]:
    """Returns loads that read or change one element at a time, and keep each collection at its size."""

    def pick(i: int) -> int:
        return i * 7717 % elements

    hashes, sorted_sets = fill_hash(elements), fill_sorted_set(elements)
    lists, sets = fill_with("RPUSH", elements), fill_with("SADD", elements)
    table: dict[str, tuple[Callable[[str], Command], Step]] = {
        "hash-get": (hashes, lambda key, i: [["HGET", key, f"field{pick(i)}"]]),
        "hash-set": (hashes, lambda key, i: [["HSET", key, f"field{pick(i)}", f"new{i:017}"]]),
        "list-index": (lists, lambda key, i: [["LINDEX", key, pick(i)]]),
        "list-range": (lists, lambda key, i: [["LRANGE", key, -10, -1]]),
        "list-queue": (lists, lambda key, i: [["LPOP", key] if i % 2 else ["RPUSH", key, f"new{i}"]]),
        "set-member": (sets, lambda key, i: [["SISMEMBER", key, f"member{pick(i)}"]]),
        "set-change": (sets, lambda key, i: [["SREM" if i % 2 else "SADD", key, f"new{i // 2}"]]),
        "zset-score": (sorted_sets, lambda key, i: [["ZSCORE", key, f"member{pick(i)}"]]),
        "zset-change": (sorted_sets, lambda key, i: [["ZINCRBY", key, 3, f"member{pick(i)}"]]),
    }
    # Without pipelining, no two commands can share the cost of reading or writing their key.
    return {name: Load(step, count=400, depth=1, keys=1, fill=fill) for name, (fill, step) in table.items()}


def collection_rows() -> Iterator[Row]:
    small_loads, large_loads = collection_loads(100), collection_loads(10_000)
    for name in small_loads:
        small = against_redis(f"collection/{name}/small", small_loads[name])
        large = against_redis(f"collection/{name}/large", large_loads[name])
        small = replace(small, job=replace(small.job, name="100 elements"))
        yield from (small, large, Row(f"collection/{name}/growth", large.job, small.job))


def sized_rows(size: str, elements: int, count: int) -> Iterator[Row]:
    """Yields the rows for strings of 100 bytes per element, and for hashes and sorted sets."""

    def fill_string(key: str) -> Command:
        return ["SET", key, b"v" * 100 * elements]

    def transaction(key: str, i: int) -> list[Command]:
        return [["MULTI"], ["HINCRBY", key, "visits", i], ["EXPIRE", key, 600], ["EXEC"]]

    hashes, sets = fill_hash(elements), fill_sorted_set(elements)
    table: dict[str, tuple[Callable[[str], Command], Step]] = {
        "expire": (fill_string, lambda key, i: [["EXPIRE", key, 600 + i]]),
        "exists": (fill_string, lambda key, i: [["EXISTS", key]]),
        "append": (fill_string, lambda key, i: [["APPEND", key, "v"]]),
        "getrange": (fill_string, lambda key, i: [["GETRANGE", key, 10, 19]]),
        "hmget": (hashes, lambda key, i: [["HMGET", key, "field0", f"field{i % elements}"]]),
        "multi": (hashes, transaction),
        "zincrby": (sets, lambda key, i: [["ZINCRBY", key, 7, f"member{i % elements}"]]),
        "zscore": (sets, lambda key, i: [["ZSCORE", key, f"member{i % elements}"]]),
        "zrange": (sets, lambda key, i: [["ZRANGE", key, 0, 9, "REV", "WITHSCORES"]]),
    }
    for name, (fill, step) in table.items():
        # Reads are so cheap that what the servers still do for the fill would outweigh a few of them.
        is_write = name in ("expire", "append", "multi", "zincrby")
        yield against_redis(f"{name}/{size}/redis", Load(step, count if is_write else 10_000, fill=fill))


def session_memory(server: Nodes | Redis, seconds: float) -> float:
    """Creates, reads, extends and reads sessions, and returns the median resident MiB of the last quarter."""
    samples, started_at = [], time.monotonic()

    def sessions(tick: int) -> list[tuple[str, bytes]]:
        random = Random(tick)
        count = SESSIONS_PER_TICK if tick >= 0 else 0
        return [(f"session:{random.getrandbits(64):016x}", random.randbytes(300)) for _ in range(count)]

    for tick in range(int(seconds * SESSIONS_PER_SECOND / SESSIONS_PER_TICK)):
        steps: list[tuple[Command, Reply]] = []
        steps += [(["SET", key, value, "EX", SESSION_TTL], b"OK") for key, value in sessions(tick)]
        steps += [(["EXPIRE", key, SESSION_TTL], 1) for key, _ in sessions(tick - 2)]
        steps += [(["GET", key], value) for key, value in sessions(tick - 1) + sessions(tick - 3)]
        expect("the replies", server.resp.pipeline([command for command, _ in steps]), [reply for _, reply in steps])
        samples.append(server.cluster.rss_mib())
        time.sleep(max(started_at + tick * SESSIONS_PER_TICK / SESSIONS_PER_SECOND - time.monotonic(), 0))
    return median(samples[len(samples) * 3 // 4 :])


def memory_of(server: Callable[[Servers], Nodes | Redis], seconds: int, servers: Servers) -> float:
    return session_memory(server(servers), 0.2 if servers.is_quick else seconds)


def idle(server: Callable[[Servers], Nodes | Redis], servers: Servers) -> float:
    """Returns the CPU milliseconds per second of servers without requests."""
    cluster, seconds = server(servers).cluster, 0.2 if servers.is_quick else 3
    before = cluster.settle(10)
    time.sleep(seconds)
    return (cluster.cpu_seconds() - before) * 1000 / seconds


ROWS = [
    against_redis("pipeline", Load(lambda key, i: [["SET", key, f"{i:0100}"]], 20_000, depth=1000, keys=1000)),
    on_one_key("incr", 1000, lambda key, i: [["INCR", key]]),
    on_one_key("hset", 100, lambda key, i: [["HSET", key, f"field{i}", f"value{i}"]]),
    on_one_key("zadd", 100, lambda key, i: [["ZADD", key, i, f"member{i}"]]),
    against_redis("lua", Load(lambda key, i: [["EVAL", SUM_SCRIPT, 1, key, 4000]], 2000, keys=20), goal=10),
    against_redis(
        "hget", Load(lambda key, i: [["HGET", key, f"field{i * 7 % 1000}"]], 30_000, fill=fill_hash(1000)), 8
    ),
    # Redis levels off as soon as the first sessions have expired.
    Row(
        "memory",
        Job("sloop", partial(memory_of, Servers.nodes, 75)),
        Job("Redis", partial(memory_of, lambda servers: servers.redis, 15)),
        goal=2.5,
        unit="MiB",
        rounds=1,
    ),
    Row(
        "idle",
        Job("sloop", partial(idle, Servers.nodes)),
        Job("Redis", partial(idle, lambda servers: servers.redis)),
        unit="ms",
    ),
    *sized_rows("small", elements=5, count=2000),
    *sized_rows("large", elements=1000, count=500),
    against_redis(
        "expire/huge/redis",
        Load(
            lambda key, i: [["EXPIRE", key, 600 + i]], 200, depth=1, keys=1, fill=lambda key: ["SET", key, bytes(10**7)]
        ),
    ),
    *collection_rows(),
]
