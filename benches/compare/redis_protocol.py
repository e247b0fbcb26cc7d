#!/usr/bin/env python3
"""Measures sloop's Redis port with `redis-benchmark`. A run takes less than three minutes.

    benches/compare/redis_protocol.py --sloop target/release/sloop

One node with one core is compared with `redis-server --appendfsync always`. Both run on one CPU, and the load generator
on another. On three nodes, which share all CPUs with the generator, the Redis port is compared with the binary protocol
under `sloop bench`. All keys exist and have 100 bytes, and there are 64 connections.

Each round measures both sides, in alternating order. The table has the medians of the rounds, and the range of the
throughput ratios. CPU time includes all threads and children, and the background work that follows a measurement.
"""

import argparse
import csv
import json
import os
import re
import socket
import subprocess
import tempfile
import time
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from statistics import median

CONNECTIONS = 64
VALUE_BYTES = 100

# The name, the number of operations in a round, and the arguments of redis-benchmark.
CASES = [
    ("SET", 50_000, "-t set"),
    ("GET", 120_000, "-t get"),
    ("SET -P 16", 200_000, "-P 16 -t set"),
    ("GET -P 16", 500_000, "-P 16 -t get"),
    ("INCR of one key", 50_000, "incr counter"),
    ("GET -k 0", 12_000, "-k 0 -t get"),
]

# The same for three nodes, and the workload of `sloop bench`.
CLUSTER_CASES = [("SET", 20_000, "-t set", "put"), ("GET", 50_000, "-t get", "get")]


def on_cpus(cpus):
    return ["taskset", "--cpu-list", cpus] if cpus else []


def spawn(stack, command):
    """Starts a server that runs until `stack` is closed."""
    env = {name: value for name, value in os.environ.items() if not name.startswith("SLOOP_")}
    process = stack.enter_context(subprocess.Popen(map(str, command), stdout=subprocess.PIPE, text=True, env=env))
    stack.callback(process.terminate)
    return process


def read_until(process, text):
    output = ""
    for line in process.stdout:
        output += line
        if text in line:
            return output
    raise SystemExit(f"a server did not start:\n{output}")


def start_sloop(stack, options, directory, nodes, cpus):
    """Returns the process ids and the Redis ports of a new cluster."""
    command = [options.sloop, "dev", "--nodes", nodes, "--base-port", options.port, "--memory", "2GiB"]
    command += ["--log-level", "error", "--data-dir", directory / "sloop"]
    output = read_until(spawn(stack, on_cpus(cpus) + command), "Ctrl-C")
    found = re.findall(r"redis://[\d.]+:(\d+) +process (\d+)", output)
    return [int(pid) for _, pid in found], [int(port) for port, _ in found]


def start_redis(stack, options, directory):
    port = options.port + 9
    command = ["redis-server", "--bind", "127.0.0.1", "--port", port, "--dir", directory, "--save", ""]
    command += ["--appendonly", "yes", "--appendfsync", "always"]
    process = spawn(stack, on_cpus(options.server_cpus) + command)
    read_until(process, "Ready to accept connections")
    return [process.pid], [port]


def cpu_seconds(pids):
    """Returns the CPU time of these processes and of their children, such as an AOF rewrite."""
    seconds = 0
    for pid in pids:
        try:
            ticks = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:15]
            children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
        except (FileNotFoundError, ProcessLookupError):
            continue
        seconds += sum(map(int, ticks)) / os.sysconf("SC_CLK_TCK") + cpu_seconds(children)
    return seconds


def settle(pids):
    """Waits for up to 2 s until the processes are nearly idle, and returns their CPU time."""
    now = cpu_seconds(pids)
    for _ in range(20):
        time.sleep(0.1)
        before, now = now, cpu_seconds(pids)
        if now - before < 0.025:
            break
    return now


def preload(port, keys):
    """Writes the keys that `redis-benchmark -r KEYS` uses."""
    command = b"*3\r\n$3\r\nSET\r\n$16\r\nkey:%%012d\r\n$%d\r\n%s\r\n" % (VALUE_BYTES, b"x" * VALUE_BYTES)
    commands = b"".join(command % key for key in range(keys))
    subprocess.run(["redis-cli", "-p", str(port), "--pipe"], input=commands, stdout=subprocess.DEVNULL, check=True)


def redis_benchmark(ports, cpus, keys, arguments, operations):
    """Divides the connections and operations among the ports, and returns the operations per second."""
    common = f"--csv -r {keys} -d {VALUE_BYTES} -c {CONNECTIONS // len(ports)} -n {operations // len(ports)}"
    commands = [on_cpus(cpus) + f"redis-benchmark -p {port} {common} {arguments}".split() for port in ports]
    rates = []
    for process in [subprocess.Popen(c, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) for c in commands]:
        output, errors = process.communicate()
        if process.returncode != 0:
            raise SystemExit(f"redis-benchmark {arguments} failed: {errors}")
        rates.append(float(list(csv.reader(output.splitlines()))[-1][1]))
    return min(rates) * len(ports)


def sloop_bench(options, keys, arguments, operations):
    addresses = ",".join(f"127.0.0.1:{options.port + 10 * node}" for node in range(3))
    common = f"--json --distribution uniform --keys {keys} --value-size {VALUE_BYTES} --connections {CONNECTIONS}"
    command = f"bench --addr {addresses} {common} --operations {operations} {arguments}"
    return json.loads(subprocess.check_output([options.sloop, *command.split()]))["throughput"]


def print_row(*cells):
    print(f"{cells[0]:<16}" + "".join(f"{cell:>14}" for cell in cells[1:]), flush=True)


def print_header(title, ours, theirs):
    print(f"\n{title}")
    print_row("", f"{ours} op/s", f"{theirs} op/s", "ratio", "range", f"{ours} us/op", f"{theirs} us/op", "ratio")


def compare(options, name, operations, ours, theirs):
    """Prints one row. Each side is the process ids of a server, and a function that puts load on it."""
    operations = round(operations * options.scale)
    rates, costs = ([], []), ([], [])
    for i in range(options.rounds):
        for side in (i % 2, 1 - i % 2):
            pids, run = (ours, theirs)[side]
            before = cpu_seconds(pids)
            rates[side].append(run(operations))
            costs[side].append((settle(pids) - before) * 1e6 / operations)
    ratios = [a / b for a, b in zip(*rates)]
    cpu = [median(side) for side in costs]
    cells = [f"{median(side):,.0f}" for side in rates]
    cells += [f"{median(ratios):.2f}", f"{min(ratios):.2f} to {max(ratios):.2f}", f"{cpu[0]:.1f}", f"{cpu[1]:.1f}"]
    print_row(name, *cells, f"{cpu[0] / cpu[1]:.2f}" if cpu[1] else "-")


def time_flush(options, port):
    """Prints the latency of FLUSHDB on an empty database, while another one has keys."""
    with socket.create_connection(("127.0.0.1", port)) as connection, connection.makefile("rb") as replies:

        def call(command):
            start = time.perf_counter()
            connection.sendall(command)
            if (reply := replies.readline()) != b"+OK\r\n":
                raise SystemExit(f"{command} failed: {reply}")
            return time.perf_counter() - start

        call(b"*2\r\n$6\r\nSELECT\r\n$1\r\n1\r\n")
        seconds = median(call(b"*1\r\n$7\r\nFLUSHDB\r\n") for _ in range(options.rounds))
    print(f"FLUSHDB of an empty database takes {seconds * 1e3:.0f} ms", flush=True)


def measure_one_node(stack, options, directory):
    keys = round(1_000_000 * options.scale)
    servers = [start_sloop(stack, options, directory, 1, options.server_cpus), start_redis(stack, options, directory)]
    for pids, ports in servers:
        preload(ports[0], keys)
        settle(pids)
    print_header(f"One node, {keys:,} keys", "sloop", "Redis")
    for name, operations, arguments in CASES:
        load = (options.generator_cpus, keys, arguments)
        sides = [(pids, partial(redis_benchmark, ports, *load)) for pids, ports in servers]
        compare(options, name, operations, *sides)
    time_flush(options, options.port + 2)


def measure_three_nodes(stack, options, directory):
    keys = round(100_000 * options.scale)
    pids, ports = start_sloop(stack, options, directory, 3, None)
    preload(ports[0], keys)
    sloop_bench(options, keys, "--preload", 1)
    settle(pids)
    print_header(f"Three nodes, {keys:,} keys", "RESP", "binary")
    for name, operations, arguments, workload in CLUSTER_CASES:
        resp = partial(redis_benchmark, ports, None, keys, arguments)
        binary = partial(sloop_bench, options, keys, f"--workload {workload}")
        compare(options, name, operations, (pids, resp), (pids, binary))
    time_flush(options, ports[0])


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--sloop", default="target/release/sloop", help="the binary (default: %(default)s)")
    parser.add_argument("--dir", default="target", help="a directory on a disk, for the data (default: %(default)s)")
    parser.add_argument("--port", type=int, default=18600, help="the first of 30 free ports (default: %(default)s)")
    parser.add_argument("--server-cpus", default="0", help="CPUs of a single node and of Redis (default: %(default)s)")
    parser.add_argument("--generator-cpus", default="1", help="CPUs of their load generator (default: %(default)s)")
    parser.add_argument("--rounds", type=int, default=3, help="measurements of each case (default: %(default)s)")
    parser.add_argument("--scale", type=float, default=1, help="factor for the numbers of keys and operations")
    options = parser.parse_args()
    for measure in (measure_one_node, measure_three_nodes):
        with tempfile.TemporaryDirectory(dir=options.dir) as directory, ExitStack() as stack:
            measure(stack, options, Path(directory))


if __name__ == "__main__":
    main()
