#!/usr/bin/env python3
"""Compares what a session costs over its whole life on sloop and on Valkey. A run takes about 20 minutes.

    cargo build --release && benches/compare/sessions.py

It needs matplotlib, and `valkey-server` or `redis-server` 7.2 or later. A session of 300 bytes is created, read,
extended, read again, and left to expire. Sessions start at a fixed rate, and every reply is checked.

Three sloop nodes are compared with a primary and two replicas. Each write to the primary is followed by `WAITAOF 1 1`,
so in both systems it is on two disks before it counts as done. Rounds begin once keys are removed as fast as they are
created. CPU time and bytes cover all three servers and their children. The exit status is 1 if any reply is wrong.

A second part, which takes a minute, sends pipelines of 100 `INCR`s on one key over one connection at a time. Each
pipeline to the primary ends with a `WAIT` and a `WAITAOF`.
"""

import gc
import random
import re
import selectors
import shutil
import socket
import struct
import sys
import time
from collections import deque
from itertools import groupby
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))
# Cargo would take a __pycache__ directory in benches/ for a workspace member.
sys.dont_write_bytecode = True

import harness  # noqa: E402
import resp  # noqa: E402
from resp import bulk, command  # noqa: E402

CONNECTIONS = 48
VALUE_BYTES = 300
TTL_SECONDS = 10

# A round covers a whole cycle of sloop's flushes and compactions.
ROUND_SECONDS = 120

# A session's commands, and its age at each. The second read succeeds only because the session was extended.
STEPS = [(b"SET", 0), (b"GET", 1), (b"EXPIRE", 5), (b"GET", 11)]
LIFETIME_SECONDS = 15

# sloop removes a key two to three minutes after it has expired.
COLLECTION_SECONDS = 180

# If the generator has not run for this long, its schedule moves, so that it does not catch up in a burst.
MAX_PAUSE_SECONDS = 0.01

# Makes Linux report when data has arrived, as a `struct timespec`. Python has no name for this option.
SO_TIMESTAMPNS = 35
TIMESPEC = struct.Struct("ll")

PIPELINE_DEPTH = 100
PIPELINE_SECONDS = 9
PIPELINE_METRICS = {name: harness.METRICS[name] for name in ("ops_per_second", "p99_ms", "cpu_us")}

METRICS = {
    "cpu_us": "Server CPU µs per session",
    "written_kib": "KiB written per session",
    "p99_ms": "p99 latency in ms",
    "p999_ms": "p99.9 latency in ms",
    "rss_mib": "Resident memory in MiB",
}

REPLY = re.compile(rb"\$\d+\r\n.*\r\n|\*2\r\n.*\r\n.*\r\n|(?:[-+:]|\$-).*\r\n")


def connect(workspace, port):
    stream = resp.connect(workspace, port)
    stream.setsockopt(socket.SOL_SOCKET, SO_TIMESTAMPNS, 1)
    return stream


def receive(stream):
    """Returns some data, and the time at which the kernel received it, even if the generator was paused then."""
    data, ancillary, _, _ = stream.recvmsg(65536, socket.CMSG_SPACE(TIMESPEC.size))
    # The first replies may precede the kernel's timestamps, but they belong to the warm-up.
    seconds, nanoseconds = TIMESPEC.unpack(ancillary[0][2]) if ancillary else (time.time(), 0)
    return data or sys.exit("a server has closed its connection"), seconds + nanoseconds / 1e9


class Load:
    """An open-loop generator. Latency lasts from sending a command until the kernel has its reply, so it does not
    include the generator's own pauses."""

    def __init__(self, workspace, ports, rate, waits):
        self.rate, self.waits, self.random = rate, waits, random.Random(1)
        self.values = self.random.randbytes(4 * harness.MIB).hex().encode()
        self.selector, self.connections = selectors.DefaultSelector(), []
        for number in range(CONNECTIONS):
            stream = connect(workspace, ports[number % len(ports)])
            self.connections.append((stream, deque(), bytearray()))
            self.selector.register(stream, selectors.EVENT_READ, self.connections[-1])
        self.sent, self.failed, self.started_at = [0] * len(STEPS), 0, time.monotonic()
        self.last_active = self.started_at
        # Until when each session is sure to exist. Pauses of the generator can delay a command beyond that.
        self.exists_until = {}

    def send(self, name, session):
        scrambled = session * 0x9E3779B97F4A7C15 % 2**64
        key, offset = b"session:%016x" % scrambled, scrambled % (len(self.values) - VALUE_BYTES)
        value, ttl = self.values[offset : offset + VALUE_BYTES], b"%d" % TTL_SECONDS
        arguments, reply = {
            b"SET": ([value, b"EX", ttl], b"+OK"),
            b"GET": ([], bulk(value)),
            b"EXPIRE": ([ttl], b":1"),
        }[name]
        now = time.monotonic()
        if name != b"SET" and now > self.exists_until[session]:
            reply = b""
        elif name != b"GET":
            self.exists_until[session] = now + TTL_SECONDS - 1
        stream, pending, _ = self.random.choice(self.connections)
        request = command(name, key, *arguments)
        if self.waits and name != b"GET":
            request += command(b"WAITAOF", b"1", b"1", b"0")
            pending.append((None, reply))
            reply = b"*2"
        pending.append((time.time(), reply))
        stream.sendall(request)

    def receive(self, latencies):
        for ready, _ in self.selector.select(0):
            stream, pending, buffer = ready.data
            data, received_at = receive(stream)
            buffer += data
            while reply := REPLY.match(buffer):
                sent_at, expected = pending.popleft()
                if not buffer.startswith(expected):
                    print(f"expected {expected[:20]}, but received {reply[0][:200]}", file=sys.stderr)
                    self.failed += 1
                if sent_at:
                    latencies.append(received_at - sent_at)
                del buffer[: reply.end()]

    def run(self, seconds):
        """Continues the load, and returns the sorted latencies."""
        latencies, end = [], time.monotonic() + seconds
        while (now := time.monotonic()) < end:
            if now - self.last_active > MAX_PAUSE_SECONDS:
                self.started_at += now - self.last_active
            self.last_active = now
            for step, (name, age) in enumerate(STEPS):
                while self.started_at + age + self.sent[step] / self.rate <= now:
                    # An unread reply would get the timestamp of the next one on its connection.
                    self.receive(latencies)
                    self.send(name, self.sent[step])
                    if step == len(STEPS) - 1:
                        del self.exists_until[self.sent[step]]
                    self.sent[step] += 1
            self.receive(latencies)
            time.sleep(0.001)
        return sorted(latencies) or sys.exit(f"there was no reply for {seconds} s")


def written_kib(cluster):
    files = [Path(f"/proc/{pid}/io").read_text() for pid in cluster.pids]
    return sum(int(re.search(r"^write_bytes: (\d+)", text, re.MULTILINE)[1]) for text in files) / 1024


def measure_round(options, cluster, load):
    seconds = 1 if options.quick else options.seconds
    cpu_seconds, kib, started = cluster.cpu_seconds(), written_kib(cluster), load.sent[0]
    latencies = load.run(seconds)
    sessions = load.sent[0] - started
    failed, load.failed = load.failed, 0
    return {
        "cpu_us": (cluster.cpu_seconds() - cpu_seconds) * 1e6 / sessions,
        "written_kib": (written_kib(cluster) - kib) / sessions,
        "p99_ms": latencies[len(latencies) * 99 // 100] * 1000,
        "p999_ms": latencies[len(latencies) * 999 // 1000] * 1000,
        "rss_mib": cluster.rss_mib(),
        "failed": failed,
    }


def start(workspace, options, program):
    """Starts sloop or another server, and returns it with the Redis ports that accept writes."""
    if program != "sloop":
        cluster = harness.start_redis(workspace, options.port + 30, program)
        return cluster, cluster.ports
    cluster = harness.start_sloop(workspace, options, nodes=3)
    return cluster, [port + 2 for port in cluster.ports]


def send_pipelines(workspace, ports, key, seconds, waits):
    """Increments a new key through each port in turn. Returns the latencies, and the number of wrong pipelines."""
    request = command(b"INCR", key) * PIPELINE_DEPTH
    if waits:
        # A replica answers the first request for its offset before its fsync. Without another, which the WAIT causes,
        # each pipeline would wait for the replicas' report of every second.
        request += command(b"WAIT", b"1", b"0") + command(b"WAITAOF", b"1", b"1", b"0")
    latencies, failed = [], 0
    for port in ports:
        stream, end = connect(workspace, port), time.monotonic() + seconds / len(ports)
        while time.monotonic() < end:
            data, count, sent_at = b"", len(latencies) * PIPELINE_DEPTH, time.time()
            stream.sendall(request)
            while data.count(b"\n") < PIPELINE_DEPTH + (4 if waits else 0):
                part, received_at = receive(stream)
                data += part
            latencies.append(received_at - sent_at)
            last = b"\n:%d\r\n" % (count + PIPELINE_DEPTH)
            failed += not data.startswith(b":%d\r\n" % (count + 1)) or last not in data or b"-" in data
    return latencies, failed


def measure_pipelines(workspace, options, program):
    """Returns the server's name and its figures."""
    cluster, ports = start(workspace, options, program)
    waits, seconds = program != "sloop", 1 if options.quick else PIPELINE_SECONDS
    # A new replica acknowledges nothing until it has rewritten its AOF.
    send_pipelines(workspace, ports, b"warm-up", 1, waits)
    cpu_seconds = cluster.settle(5)
    latencies, failed = send_pipelines(workspace, ports, b"counter", seconds, waits)
    count = len(latencies) * PIPELINE_DEPTH
    return cluster.name, {
        "ops_per_second": count / sum(latencies),
        "p99_ms": sorted(latencies)[len(latencies) * 99 // 100] * 1000,
        "cpu_us": (cluster.cpu_seconds() - cpu_seconds) * 1e6 / count,
        "failed": failed,
    }


def warm_up(workspace, options, program):
    """Starts a server, and loads it until it removes keys as fast as they are created."""
    is_sloop = program == "sloop"
    cluster, ports = start(workspace, options, program)
    load = Load(workspace, ports, options.rate, waits=not is_sloop)
    load.run(LIFETIME_SECONDS + (COLLECTION_SECONDS if is_sloop and not (options.quick or options.cold) else 0))
    return cluster, load


def measure(workspace, options, results):
    peer = "valkey-server" if shutil.which("valkey-server") else "redis-server"
    harness.require({peer: "valkey-server"})
    version = results.setup["versions"][peer] = harness.output_of(peer, "--version")
    if tuple(map(int, re.search(r"v=(\d+)\.(\d+)", version).groups())) < (7, 2):
        sys.exit(f"{peer} is too old for WAITAOF: install Valkey, or Redis 7.2 or later")
    # The generator creates no reference cycles.
    gc.disable()
    for number, program in harness.alternate(options.rounds, ["sloop", peer]):
        with harness.Workspace(workspace.path) as inner:
            name, figures = measure_pipelines(inner, options, program)
        results.add("pipelines", f"{PIPELINE_DEPTH} INCRs on one key", name, number, figures)
    if options.only_pipelines:
        return
    # An idle cluster would go on collecting keys during the other's round, so only consecutive rounds share one.
    for program, rounds in groupby(harness.alternate(options.rounds, ["sloop", peer]), key=lambda turn: turn[1]):
        with harness.Workspace(workspace.path) as inner:
            cluster, load = warm_up(inner, options, program)
            for number, _ in rounds:
                figures = measure_round(options, cluster, load)
                results.add("sessions", f"{options.rate:,} per second", cluster.name, number, figures)


def report(results):
    results.print_table("pipelines", PIPELINE_METRICS)
    if results.distinct("case", "sessions"):
        results.print_table("sessions", METRICS)
        results.plot_bars("sessions", "The whole life of a session on three nodes, with writes on two disks", METRICS)


def main():
    parser = harness.option_parser(__doc__, port=18600)
    add = parser.add_argument
    add("--rate", type=harness.positive, default=1000, help="new sessions per second (default: 1000)")
    add("--seconds", type=harness.positive, default=ROUND_SECONDS, help="per round of sessions (default: %(default)s)")
    add("--cold", action="store_true", help="do not wait until sloop removes keys, which understates its costs")
    add("--only-pipelines", action="store_true", help="leave out the sessions")
    harness.main("sessions", parser.parse_args(), measure, report)


if __name__ == "__main__":
    main()
