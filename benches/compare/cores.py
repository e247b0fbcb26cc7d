#!/usr/bin/env python3
"""Measures cost and throughput against the number of cores per node. On two CPUs, a run takes up to three minutes.

    cargo build --release && benches/compare/cores.py

It needs matplotlib, `redis-benchmark` and `wrk`. Three nodes serve writes and reads on each port: from `sloop bench`,
which routes them to their cores, and from the other two tools, which cannot. Each core gets the same number of
connections and keys, so if the cores shared nothing, an operation would cost the same whatever their number.

With four or more CPUs, the load gets a quarter of them and the nodes the rest. Once workers outnumber their CPUs,
throughput cannot grow, and the cost includes their competition. --separate shows how much that is, in a minute more.
"""

import os
import re
import sys
import time
import urllib.request
from argparse import ArgumentTypeError
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from statistics import median

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))
# Cargo would take a __pycache__ directory in benches/ for a workspace member.
sys.dont_write_bytecode = True

import harness  # noqa: E402

NODES = 3
CONNECTIONS_PER_CORE = 16
KEYS_PER_CORE = 1000
MIB_PER_CORE = 256
VALUE_BYTES = 100
WARMUP_SECONDS = 0.2
LOAD_START_SECONDS = 30

PORTS = {"binary": harness.SLOOP_COLOR, "Redis": harness.PEER_COLOR, "HTTP": "#009e73"}
OPERATIONS = ["writes", "reads"]
METRICS = {name: harness.METRICS[name] for name in ["cpu_us", "ops_per_second"]}

# Sends requests for the keys of `sloop bench`. The arguments are the method, the number of keys and a seed.
WRK_SCRIPT = f"""
function init(args)
  method, keys = args[1], tonumber(args[2])
  body = method == "PUT" and string.rep("v", {VALUE_BYTES}) or nil
  math.randomseed(args[3] * 1000 + number)
end
function setup(thread)
  threads = (threads or 0) + 1
  thread:set("number", threads)
end
function request()
  local path = string.format("/kv/user%012d", math.random(keys) - 1)
  return wrk.format(method, path, {{Accept = "application/octet-stream"}}, body)
end
"""


def divide_cpus():
    """Returns the CPUs of the nodes and those of the load, which are the same on a small machine."""
    cpus = sorted(os.sched_getaffinity(0))
    if len(cpus) < 4:
        return cpus, cpus

    def physical_core(cpu):
        siblings = Path(f"/sys/devices/system/cpu/cpu{cpu}/topology/thread_siblings_list").read_text()
        return int(re.match(r"\d+", siblings)[0])

    # This keeps the hyperthreads of a physical core on the same side.
    cpus.sort(key=physical_core)
    return cpus[len(cpus) // 4 :], cpus[: len(cpus) // 4]


SERVER_CPUS, LOAD_CPUS = divide_cpus()


def default_cores():
    """Returns the powers of two up to the number of cores that uses all CPUs, or up to 8, followed by that number."""
    most = max(8, len(SERVER_CPUS) // NODES)
    return [1 << power for power in range((most - 1).bit_length())] + [most]


def start_clusters(workspace, options, count, cores):
    """Starts `count` clusters, and returns the nodes of each."""
    os.sched_setaffinity(0, SERVER_CPUS)
    clusters = []
    for number in range(1, count + 1):
        (directory := workspace.path / str(number)).mkdir()
        addresses = [(f"127.0.0.{number}", options.port + 10 * i) for i in range(NODES)]
        settings = ["--cores", cores, "--memory", f"{MIB_PER_CORE * cores}MiB", "--log-level", "error"]
        cluster = harness.launcher.cluster(options.sloop, directory, addresses, *settings)
        clusters.append(workspace.enter_context(cluster))
    os.sched_setaffinity(0, LOAD_CPUS)
    for nodes in clusters:
        for node in nodes:
            node.wait_until_ready()
    return clusters


class Load:
    """The commands that put load on one cluster. Each core gets its own generators, as a cluster of one core does."""

    def __init__(self, options, nodes, cores, script):
        self.nodes, self.script, self.keys = nodes, script, KEYS_PER_CORE * cores
        self.cores = cores
        self.bench = [options.bench or options.sloop, "bench", "--keys", self.keys, "--value-size", VALUE_BYTES]
        self.bench += ["--addr", ",".join(f"{node.ip}:{node.port}" for node in nodes)]
        self.bench += ["--connections", NODES * CONNECTIONS_PER_CORE, "--threads", 1]

    def preloads(self, ports):
        """Yields the commands that write the keys of these ports."""
        if ports != ["Redis"]:
            yield [*self.bench, "--preload", "--operations", 0]
        if "Redis" in ports:
            # The keys are random, so this leaves about 5% of them to the measured writes.
            yield [*self.redis(self.nodes[0], "set", 3 * self.keys), "-P", 16]

    def redis(self, node, command, count):
        words = ["redis-benchmark", "-h", node.ip, "-p", node.port + 2, "-t", command, "-n", count, "-q"]
        return [*words, "-c", CONNECTIONS_PER_CORE, "-r", self.keys, "-d", VALUE_BYTES]

    def commands(self, port, operation):
        """Returns commands that run until they are stopped."""
        return [command for seed in range(self.cores) for command in self.generators(port, operation, seed)]

    def generators(self, port, operation, seed):
        is_write = operation == "writes"
        if port == "binary":
            return [[*self.bench, "--workload", "put" if is_write else "get", "--duration", "1h", "--seed", seed]]
        if port == "Redis":
            return [self.redis(node, "set" if is_write else "get", 2_000_000_000) for node in self.nodes]
        wrk = ["wrk", "-t", 1, "-c", CONNECTIONS_PER_CORE, "-d", "1h", "-s", self.script]
        arguments = ["--", "PUT" if is_write else "GET", self.keys]
        return [[*wrk, f"http://{node.ip}:{node.port + 1}", *arguments, node.port + seed] for node in self.nodes]


def count_operations(node):
    """Returns the time, and a node's completed operations by outcome."""
    counts = Counter()
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(f"http://{node.ip}:{node.port + 1}/metrics", timeout=60) as response:
        now, text = time.monotonic(), response.read().decode()
    for outcome, count in re.findall(r'^sloop_operations_total\{.*outcome="(\w+)".* (\d+)$', text, re.MULTILINE):
        counts[outcome] += int(count)
    return now, counts


def scrape(nodes):
    """Counts the operations of all nodes at the same time."""
    with ThreadPoolExecutor(len(nodes)) as pool:
        return list(pool.map(count_operations, nodes))


@contextmanager
def running(workspace, commands, nodes):
    """Keeps the nodes under load for the duration of the block, and exits if a generator has ended by itself."""
    # The requests of the previous load must not be mistaken for those of this one.
    previous, idle = None, [counts for _, counts in scrape(nodes)]
    while idle != previous:
        previous, idle = idle, [counts for _, counts in scrape(nodes)]
    processes = [workspace.spawn(f"load-{number}", command) for number, command in enumerate(commands)]
    deadline = time.monotonic() + LOAD_START_SECONDS
    while any(later == earlier for earlier, (_, later) in zip(idle, scrape(nodes))):
        if time.monotonic() > deadline:
            processes[0].fail(f"has not reached every node after {LOAD_START_SECONDS} s")
    time.sleep(WARMUP_SECONDS)
    yield
    for process in processes:
        if process.child.poll() is not None:
            process.fail(f"exited with status {process.child.returncode}")
        process.stop()


def sample(nodes, seconds):
    """Measures nodes under load. They count the operations themselves, so that all ports are measured alike."""
    servers = harness.Cluster("sloop", [node.process.pid for node in nodes], [], [])
    before = scrape(nodes)
    # CPU time is sampled between the scrapes, which have a cost of their own.
    start, cpu_seconds = time.monotonic(), servers.cpu_seconds()
    time.sleep(seconds)
    busy_cpus = (servers.cpu_seconds() - cpu_seconds) / (time.monotonic() - start)
    throughput = failed = 0
    for node, (start, earlier), (end, later) in zip(nodes, before, scrape(nodes)):
        counts = later - earlier
        if not counts["ok"]:
            sys.exit(f"{node.name} has completed no operation. Its log is:\n{node.log.read_text()}")
        throughput += counts["ok"] / (end - start)
        failed += counts.total() - counts["ok"]
    return {"ops_per_second": throughput, "cpu_us": busy_cpus * 1e6 / throughput, "failed": failed}


def describe(clusters, cores):
    name = f"{cores} cores" if cores > 1 else "1 core"
    return f"{clusters} clusters of {name}" if clusters > 1 else name


def measure(workspace, options, results):
    programs = {"Redis": {"redis-benchmark": "redis-tools"}, "HTTP": {"wrk": "wrk"}}
    for port in options.ports:
        harness.require(programs.get(port, {}))
    results.setup["cpus"] = {"servers": SERVER_CPUS, "load": LOAD_CPUS}
    (script := workspace.path / "requests.lua").write_text(WRK_SCRIPT)
    shapes = [(1, cores) for cores in options.cores]
    if options.separate and options.cores[-1] > 1:
        shapes.append((options.cores[-1], 1))
    for number, (count, cores) in harness.alternate(options.rounds, shapes):
        with harness.Workspace(workspace.path) as inner:
            clusters = start_clusters(inner, options, count, cores)
            all_nodes = [node for nodes in clusters for node in nodes]
            loads = [Load(options, nodes, cores, script) for nodes in clusters]
            for load in loads:
                for command in load.preloads(options.ports):
                    inner.spawn("preload", command).finish()
            for port in options.ports:
                for operation in OPERATIONS:
                    commands = [command for load in loads for command in load.commands(port, operation)]
                    with running(inner, commands, all_nodes):
                        figures = sample(all_nodes, options.seconds)
                    figures |= {"clusters": count, "cores": cores}
                    results.add("cores", f"{port} {operation}", describe(count, cores), number, figures)


def print_ratios(results, cores):
    """Prints the cost on the most cores, relative to the fewest and to separate clusters."""
    most = describe(1, cores[-1])
    for baseline in describe(1, cores[0]), describe(cores[-1], 1):
        if baseline == most or not results.values("cpu_us", system=baseline):
            continue
        print(f"\nCPU time per operation on {most}, relative to {baseline}:")
        for case in results.distinct("case", "cores"):
            cost, base = (median(results.values("cpu_us", case=case, system=system)) for system in (most, baseline))
            print(f"  {case}: {cost / base:.2f}")


def plot_panel(axes, results, cores, metric, operation):
    """Plots the median of each port as a line, and the range of the rounds as bars."""
    for port, color in PORTS.items():
        case = f"{port} {operation}"
        series = [results.values(metric, case=case, clusters=1, cores=count) for count in cores]
        if not all(series):
            continue
        axes.plot(cores, [median(values) for values in series], "o-", color=color, markersize=4, label=port)
        axes.vlines(cores, list(map(min, series)), list(map(max, series)), color=color, linewidth=0.8)
        if cores[-1] > 1 and (values := results.values(metric, case=case, clusters=cores[-1])):
            axes.plot(cores[-1], median(values), "x", color=color, label=f"{port}, {describe(cores[-1], 1)}")
    axes.set_xscale("log", base=2)
    axes.set_xticks(cores, map(str, cores))
    axes.minorticks_off()
    left, right = axes.get_xlim()
    if (limit := len(results.setup["cpus"]["servers"]) / NODES) < cores[-1]:
        axes.axvspan(max(left, limit), right, color="0.94", zorder=0, label="workers outnumber CPUs")
    axes.set(title=f"{METRICS[metric]}, {operation}", xlim=(left, right), ylim=(0, None))


def report(results):
    cores = sorted(set(results.values("cores", clusters=1)))
    cpus = results.setup["cpus"]
    results.print_table("cores", METRICS)
    print_ratios(results, cores)
    sharing = "shared with the load" if cpus["servers"] == cpus["load"] else "of their own"
    machine = f"{len(cpus['servers'])} CPUs {sharing}"
    if crowded := [count for count in cores if NODES * count > len(cpus["servers"])]:
        print(f"\nThe nodes had {machine}, which their workers outnumber from {describe(1, crowded[0])} per node.")
        print("Those results cannot show how throughput scales.")
    with harness.plot(results.path.with_suffix(".svg"), f"Three nodes on {machine}", height=6) as figure:
        panels = figure.subplots(len(METRICS), len(OPERATIONS), sharex=True)
        for row, metric in zip(panels, METRICS):
            for axes, operation in zip(row, OPERATIONS):
                plot_panel(axes, results, cores, metric, operation)
        for axes in panels[-1]:
            axes.set_xlabel("Cores per node")
        figure.legend(*panels[0][0].get_legend_handles_labels(), loc="outside lower center", ncols=4)


def parse_cores(text):
    return sorted({harness.positive(count) for count in text.split(",")})


def parse_ports(text):
    names = {port.lower(): port for port in PORTS}
    try:
        return [names[name] for name in text.lower().split(",")]
    except KeyError as error:
        raise ArgumentTypeError(f"{error} is not one of {', '.join(names)}") from None


def main():
    parser = harness.option_parser(__doc__, port=18700)
    add = parser.add_argument
    add("--cores", type=parse_cores, help="cores per node, such as 1,8 (default: up to 8, or until all CPUs are used)")
    add("--ports", type=parse_ports, default=list(PORTS), help="the ports to measure (default: binary,redis,http)")
    add("--seconds", type=harness.positive, default=1, help="length of each measurement (default: %(default)s)")
    add("--separate", action="store_true", help="also run as many one-core clusters at once as the most --cores")
    add("--bench", type=Path, help="the binary for `sloop bench`, which does not route in 0.1.0 (default: --sloop)")
    options = parser.parse_args()
    options.cores = options.cores or ([1, 3] if options.quick else default_cores())
    harness.main("cores", options, measure, report)


if __name__ == "__main__":
    main()
