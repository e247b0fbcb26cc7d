#!/usr/bin/env python3
"""Compares the server CPU time of a rate limiter on a counter with one on a sliding window. A run takes about 30 s.

    cargo build --release && benches/compare/limiter.py

Both limiters are scripts, and run on three nodes. Every call is admitted, so every call writes. A window is a sorted
set of 100 timestamps, of which each call removes one and adds one. The exit status is 1 if any reply is wrong.
"""

import argparse
import hashlib
import socket
import sys
import time
from pathlib import Path
from statistics import median

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))
# Cargo would take a __pycache__ directory in benches/ for a workspace member.
sys.dont_write_bytecode = True

import harness  # noqa: E402
from resp import command  # noqa: E402
from sessions import CONNECTIONS  # noqa: E402

KEYS_PER_CONNECTION = 10
ENTRIES = 100
ROUNDS = 5
# The clients supply the time, in microseconds. It advances by one step per call, which keeps each window's size fixed.
START, STEP = 1_800_000_000_000_000, 600_001

SCRIPTS = {
    "counter": b"""
        local count = redis.call('INCR', KEYS[1])
        if count == 1 then redis.call('PEXPIRE', KEYS[1], 600000) end
        return count""",
    "window": b"""
        redis.call('ZREMRANGEBYSCORE', KEYS[1], '-inf', ARGV[2])
        local count = redis.call('ZCARD', KEYS[1])
        if count >= tonumber(ARGV[3]) then return -1 end
        redis.call('ZADD', KEYS[1], ARGV[1], ARGV[1])
        redis.call('PEXPIRE', KEYS[1], 600000)
        return count + 1""",
}


def timestamp(step):
    return b"%d" % (START + step * STEP)


class Load:
    """Calls one limiter, with one call in flight on each connection."""

    def __init__(self, workspace, ports, name):
        self.name, self.calls_per_key = name, 0
        self.sha = hashlib.sha1(SCRIPTS[name]).hexdigest().encode()
        self.streams = []
        for number in range(CONNECTIONS):
            connection = workspace.enter_context(socket.create_connection(("127.0.0.1", ports[number % len(ports)])))
            self.streams.append(workspace.enter_context(connection.makefile("rwb")))
        self.exchange([command(b"SCRIPT", b"LOAD", SCRIPTS[name])] * CONNECTIONS, b"$40\r\n%s\r\n" % self.sha)
        if name == "window":
            entries = [timestamp(-age) for age in range(ENTRIES) for _ in ["score", "member"]]
            self.on_all_keys([b"ZADD"], entries, ENTRIES)

    def exchange(self, requests, expected):
        for stream, request in zip(self.streams, requests):
            stream.write(request)
            stream.flush()
        for stream in self.streams:
            reply = stream.readline()
            if reply.startswith(b"$"):
                reply += stream.readline()
            if reply != expected:
                sys.exit(f"the {self.name} returned {reply}, not {expected}")

    def on_all_keys(self, before, after, expected):
        for i in range(KEYS_PER_CONNECTION):
            keys = [f"{self.name}:{number}:{i}".encode() for number in range(CONNECTIONS)]
            self.exchange([command(*before, key, *after) for key in keys], b":%d\r\n" % expected)

    def run(self, seconds):
        """Continues the load, and returns the number of calls."""
        first, end = self.calls_per_key, time.monotonic() + seconds
        while time.monotonic() < end:
            self.calls_per_key += 1
            arguments = [timestamp(self.calls_per_key), timestamp(self.calls_per_key - ENTRIES), b"%d" % ENTRIES]
            expected = ENTRIES if self.name == "window" else self.calls_per_key
            self.on_all_keys([b"EVALSHA", self.sha, b"1"], arguments, expected)
        return (self.calls_per_key - first) * KEYS_PER_CONNECTION * CONNECTIONS


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--sloop", type=Path, default=harness.ROOT / "target/release/sloop", help="the binary")
    add("--dir", type=Path, default=harness.ROOT / "target", help="where to store the data, on a disk")
    add("--port", type=harness.positive, default=18700, help="the first of 30 free ports (default: %(default)s)")
    add("--seconds", type=float, default=2, help="duration of a measurement (default: %(default)s)")
    options = parser.parse_args()
    costs = {name: [] for name in SCRIPTS}
    with harness.Workspace(options.dir) as workspace:
        cluster = harness.start_sloop(workspace, options, nodes=3)
        loads = [Load(workspace, [port + 2 for port in cluster.ports], name) for name in SCRIPTS]
        for load in loads:
            load.run(options.seconds / 2)
        for _, load in harness.alternate(ROUNDS, loads):
            before = cluster.settle(2)
            calls = load.run(options.seconds)
            costs[load.name].append((cluster.settle(2) - before) * 1e6 / calls)
    for name, values in costs.items():
        print(f"{name}: {harness.summarize(values)} µs of server CPU time per call")
    print(f"A window costs {median(costs['window']) / median(costs['counter']):.2f} times as much as a counter.")


if __name__ == "__main__":
    main()
