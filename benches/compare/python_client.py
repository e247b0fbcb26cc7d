#!/usr/bin/env python3
"""Compares the CPU cost of `sloop.AsyncClient` with that of `redis.asyncio`. A run takes about three minutes.

    pip install ./src/python redis hiredis
    benches/compare/python_client.py --sloop target/release/sloop

Each client runs with its default settings, in a new process for each measurement. sloop's talks to three nodes, and
redis-py to `redis-server --appendfsync always`. Values have 100 bytes. The tasks cycle through more keys than sloop's
client caches the hashes of, so it hashes every key.

Each round measures all clients, in alternating order. The table has the median operations per second of the client
process's CPU time, and the median and range of the ratios to redis-py with hiredis.
"""

import argparse
import asyncio
import itertools
import multiprocessing
import platform
import sys
import time
from importlib.metadata import version
from pathlib import Path
from statistics import median

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))
# Cargo would take benches/__pycache__ for a member of the workspace.
sys.dont_write_bytecode = True
import harness  # noqa: E402

CLIENTS = ["sloop", "redis-py", "redis-py with hiredis"]
KEYS = [f"user:{n:011}" for n in range(10_000)]
VALUE = b"x" * 100


def connect(name, port):
    """Returns a client, and its functions for GET and PUT."""
    if name == "sloop":
        import sloop

        client = sloop.AsyncClient(f"127.0.0.1:{port}")

        async def get(key):
            assert (await client.get(key)).value == VALUE

        return client, {"GET": get, "PUT": lambda key: client.put(key, VALUE)}

    if name == "redis-py":
        sys.modules["hiredis"] = None
    import redis.asyncio

    assert (name != "redis-py") == redis.utils.HIREDIS_AVAILABLE
    client = redis.asyncio.Redis(host="127.0.0.1", port=port + 9)

    async def get(key):
        assert await client.get(key) == VALUE

    return client, {"GET": get, "PUT": lambda key: client.set(key, VALUE)}


async def repeat(operation, tasks, keys):
    """Applies an operation to each of the keys, and returns the operations per CPU second."""
    count = 0

    async def work():
        nonlocal count
        for key in keys:
            await operation(key)
            count += 1

    started = time.process_time()
    await asyncio.gather(*(work() for _ in range(tasks)))
    return count / (time.process_time() - started)


async def load(name, port):
    client, operations = connect(name, port)
    await repeat(operations["PUT"], 64, iter(KEYS))
    await client.aclose()


async def measure(name, port, operation, tasks, seconds):
    client, operations = connect(name, port)
    keys = itertools.cycle(KEYS)

    def keys_for(seconds):
        until = time.monotonic() + seconds
        return itertools.takewhile(lambda _: time.monotonic() < until, keys)

    await repeat(operations[operation], tasks, keys_for(seconds / 4))
    rate = await repeat(operations[operation], tasks, keys_for(seconds))
    await client.aclose()
    return rate


def run(function, *arguments):
    return asyncio.run(function(*arguments))


def in_new_process(function, *arguments):
    with multiprocessing.get_context("spawn").Pool(1) as pool:
        return pool.apply(run, (function, *arguments))


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--sloop", default="target/release/sloop", help="the binary (%(default)s)")
    parser.add_argument("--port", type=int, default=17600, help="the first of 30 free ports (%(default)s)")
    parser.add_argument("--rounds", type=int, default=5, help="measurements of each case (%(default)s)")
    parser.add_argument("--seconds", type=float, default=2, help="the duration of a measurement (%(default)s)")
    options = parser.parse_args()
    print(f"Python {platform.python_version()}, redis-py {version('redis')}, hiredis {version('hiredis')}\n")

    with harness.Workspace(harness.ROOT / "target") as workspace:
        harness.start_sloop(workspace, options, nodes=3)
        redis = ["redis-server", "--bind", "127.0.0.1", "--port", options.port + 9, "--dir", workspace.path]
        redis += ["--save", "", "--appendonly", "yes", "--appendfsync", "always"]
        workspace.spawn("redis", redis).wait_for("Ready to accept")
        for name in CLIENTS[:2]:
            in_new_process(load, name, options.port)

        print("| Operation | Tasks |", " | ".join(CLIENTS), "| Ratio |\n|---|--:|--:|--:|--:|--:|")
        for operation, tasks in itertools.product(["GET", "PUT"], [1, 64]):
            rates = {name: [] for name in CLIENTS}
            for number in range(options.rounds):
                for name in reversed(CLIENTS) if number % 2 else CLIENTS:
                    rates[name].append(in_new_process(measure, name, options.port, operation, tasks, options.seconds))
            ratios = [ours / theirs for ours, theirs in zip(rates[CLIENTS[0]], rates[CLIENTS[2]], strict=True)]
            cells = [operation, str(tasks), *(f"{round(median(rates[name]), -2):,.0f}" for name in CLIENTS)]
            print("|", " | ".join(cells), f"| {median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f}) |")


if __name__ == "__main__":
    main()
