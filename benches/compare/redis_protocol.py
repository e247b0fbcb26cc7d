#!/usr/bin/env python3
"""Compares sloop's Redis port with Redis under `redis-benchmark`. A run takes about three minutes.

    cargo build --release && benches/compare/redis_protocol.py

It needs `redis-server`, `redis-cli`, `redis-benchmark` and matplotlib. One node with one core is compared with
`redis-server --appendfsync always`, so both fsync a write before they acknowledge it. Both run on one CPU, and the load
generator on another. On three nodes, which share all CPUs with the generator, the Redis port is then compared with the
binary protocol under `sloop bench`, which uses ordinary keys rather than linearizable ones. All keys exist and have
100 bytes, and there are 64 connections.

The two sides are measured in alternating rounds. CPU time includes all threads and children, and the background work
that follows a measurement. The exit status is 1 if any operation fails.
"""

import csv
import json
import subprocess
import sys
from functools import partial
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))
# Cargo would take a __pycache__ directory in benches/ for a workspace member.
sys.dont_write_bytecode = True

import harness  # noqa: E402

CONNECTIONS = 64
VALUE_BYTES = 100
KEYS = 1_000_000
CLUSTER_KEYS = 100_000

# The name, the number of operations in a round, and the arguments of redis-benchmark.
CASES = [
    ("SET", 100_000, "-t set"),
    ("GET", 200_000, "-t get"),
    ("SET, 16 pipelined", 400_000, "-P 16 -t set"),
    ("GET, 16 pipelined", 1_000_000, "-P 16 -t get"),
    ("INCR of one key", 50_000, "incr counter"),
    ("GET, new connection", 12_000, "-k 0 -t get"),
]

# The same for three nodes, and the workload of `sloop bench`.
CLUSTER_CASES = [("SET", 20_000, "-t set", "put"), ("GET", 50_000, "-t get", "get")]


def scaled(options, count):
    return count // 20 if options.quick else count


def redis_ports(sloop):
    return [port + 2 for port in sloop.ports]


def start_redis(workspace, options):
    port, directory = options.port + 30, workspace.path / "redis"
    directory.mkdir()
    command = ["redis-server", "--bind", "127.0.0.1", "--port", port, "--dir", directory, "--save", ""]
    command += ["--appendonly", "yes", "--appendfsync", "always"]
    process = workspace.spawn("Redis", harness.on_cpus(options.server_cpus) + command)
    process.wait_for("Ready to accept connections")
    return harness.Cluster("Redis", [process.pid], [port], [directory])


def preload(port, keys):
    """Writes the keys that `redis-benchmark -r KEYS` uses."""
    command = b"*3\r\n$3\r\nSET\r\n$16\r\nkey:%%012d\r\n$%d\r\n%s\r\n" % (VALUE_BYTES, b"x" * VALUE_BYTES)
    commands = b"".join(command % key for key in range(keys))
    result = subprocess.run(["redis-cli", "-p", str(port), "--pipe"], input=commands, capture_output=True, check=False)
    if result.returncode != 0:
        sys.exit(f"loading the keys through port {port} failed:\n{(result.stderr + result.stdout)[-1000:].decode()}")


def redis_benchmark(workspace, ports, cpus, keys, arguments, operations):
    """Divides the connections and operations among the ports, and returns the throughput and the highest p99."""
    common = f"--csv -r {keys} -d {VALUE_BYTES} -c {CONNECTIONS // len(ports)} -n {operations // len(ports)}"
    clients = []
    for port in ports:
        command = harness.on_cpus(cpus) + f"redis-benchmark -p {port} {common} {arguments}".split()
        clients.append(workspace.spawn(f"redis-benchmark-{port}", command))
    # redis-benchmark exits with status 1 as soon as a command fails.
    rows = [next(csv.DictReader(client.finish().splitlines()[-2:])) for client in clients]
    return {
        "ops_per_second": min(float(row["rps"]) for row in rows) * len(ports),
        "p99_ms": max(float(row["p99_latency_ms"]) for row in rows),
    }


def sloop_bench(options, sloop, keys, arguments, operations):
    addresses = ",".join(f"127.0.0.1:{port}" for port in sloop.ports)
    common = f"--json --distribution uniform --keys {keys} --value-size {VALUE_BYTES} --connections {CONNECTIONS}"
    command = f"bench --addr {addresses} {common} --operations {operations} {arguments}"
    result = json.loads(harness.output_of(options.sloop, *command.split()).splitlines()[-1])
    p99_us = max(latency["p99_us"] for latency in result["latencies"].values())
    return {"ops_per_second": result["throughput"], "p99_ms": p99_us / 1000}


def compare(options, results, part, case, operations, sides):
    """Measures each side, which is a name, a cluster, and a function that puts load on it."""
    operations = scaled(options, operations)
    for number, (name, cluster, run) in harness.alternate(options.rounds, sides):
        before = cluster.cpu_seconds()
        figures = run(operations)
        figures |= {"cpu_us": (cluster.settle(5) - before) / operations * 1e6, "rss_mib": cluster.rss_mib()}
        results.add(part, case, name, number, {"operations": operations} | figures)


def measure_one_node(workspace, options, results):
    keys = scaled(options, KEYS)
    sloop = harness.start_sloop(workspace, options, nodes=1, cpus=options.server_cpus)
    redis = start_redis(workspace, options)
    servers = [(sloop, redis_ports(sloop)), (redis, redis.ports)]
    for server, ports in servers:
        preload(ports[0], keys)
        server.settle(10)
    for case, operations, arguments in CASES:
        load = (options.generator_cpus, keys, arguments)
        sides = [(server.name, server, partial(redis_benchmark, workspace, ports, *load)) for server, ports in servers]
        compare(options, results, "one node", case, operations, sides)


def measure_three_nodes(workspace, options, results):
    keys = scaled(options, CLUSTER_KEYS)
    sloop = harness.start_sloop(workspace, options, nodes=3)
    ports = redis_ports(sloop)
    preload(ports[0], keys)
    sloop_bench(options, sloop, keys, "--preload", 1)
    sloop.settle(10)
    for case, operations, arguments, workload in CLUSTER_CASES:
        sides = [
            ("Redis protocol", sloop, partial(redis_benchmark, workspace, ports, None, keys, arguments)),
            ("binary protocol", sloop, partial(sloop_bench, options, sloop, keys, f"--workload {workload}")),
        ]
        compare(options, results, "three nodes", case, operations, sides)


def measure(workspace, options, results):
    harness.require({"redis-server": "redis-server", "redis-cli": "redis-tools", "redis-benchmark": "redis-tools"})
    for program in ("redis-server", "redis-benchmark"):
        results.setup["versions"][program] = harness.output_of(program, "--version")
    results.setup["settings"] |= {"connections": CONNECTIONS, "value_bytes": VALUE_BYTES, "keys": scaled(options, KEYS)}
    for measure_part in (measure_one_node, measure_three_nodes):
        with harness.Workspace(workspace.path) as inner:
            measure_part(inner, options, results)


def report(results):
    results.print_table("one node", harness.METRICS)
    results.plot_bars("one node", "redis-benchmark on one node with durable writes")
    if results.distinct("case", "three nodes"):
        results.print_table("three nodes", harness.METRICS)


def main():
    parser = harness.option_parser(__doc__, port=18600)
    parser.add_argument("--server-cpus", default="0", help="CPUs of a single node and of Redis (default: %(default)s)")
    parser.add_argument("--generator-cpus", default="1", help="CPUs of their load generator (default: %(default)s)")
    harness.main("redis-benchmark", parser.parse_args(), measure, report)


if __name__ == "__main__":
    main()
