#!/usr/bin/env python3
"""Compares three nodes of sloop with three nodes of Cassandra under YCSB. A run takes about 30 minutes.

    cargo build --release && benches/ycsb/compare.py

It needs Python 3.15 with matplotlib, Java 25, Maven 3.10, jemalloc, 12 GiB of memory, and Java 17 for Cassandra 5.0,
which runs on nothing later. It fetches YCSB and Cassandra from Maven Central. Both systems store three replicas, wait
for two, and fsync a write before they acknowledge it. The comparison has three parts:

  space      Loads the records, runs the same number of operations of workload A on both, and measures the data
             directories. This part always runs, because it also warms up Cassandra's JVMs.
  workloads  Runs workloads A, B and C as fast as 64 threads can.
  stalls     Runs workload B at a fixed rate through one node, while the other two take turns to stall.

The systems are measured in alternating rounds. CPU time includes the background work that follows a measurement, but
not the JIT compiler of Cassandra's JVMs. The exit status is 1 if any operation fails.
"""

import ctypes.util
import itertools
import os
import re
import shutil
import signal
import sys
import threading
import time
from contextlib import contextmanager, nullcontext, suppress
from pathlib import Path
from statistics import median

HERE = Path(__file__).resolve().parent
sys.path.insert(0, str(HERE.parent))
# Cargo would take a __pycache__ directory in benches/ for a workspace member.
sys.dont_write_bytecode = True

import harness  # noqa: E402

JAVA_RELEASE = 25
NODES = 3
VALUE_BYTES = 1000
THREADS = 64
READ_PROPORTIONS = {"A": 0.5, "B": 0.95, "C": 1.0}
WORKLOAD_NAMES = {"A": "A: 50% updates", "B": "B: 5% updates", "C": "C: reads only"}
PERCENTILES = [50, 75, 90, 95, 98, 99, 99.5, 99.8, 99.9]
# After the load, the data directories are measured this many times, each time after half as many operations as records.
SPACE_STEPS = 5
# On a slow machine there are fewer steps, because none starts once Cassandra has been busy for this long.
SPACE_SECONDS = 450
# The directories are measured once more after at least this long without requests.
IDLE_SECONDS = 60
# sloop flushes and compacts a few seconds after its last write, which must not slow down Cassandra's next measurement.
PAUSE_SECONDS = 10
# Each timed measurement follows a warm-up of the client. Cassandra needs up to 5 s to apply a new `speculative_retry`.
WARMUP_SECONDS = 6
# The optimising compiler would compete with the servers for the CPUs throughout such short runs.
CLIENT_JVM_OPTIONS = (
    "-XX:TieredStopAtLevel=1 -XX:+UseSerialGC -Xms1g -Xmx1g -Xmn900m -XX:+AlwaysPreTouch -XX:+PerfDisableSharedMem"
)

# Once per second, one of two nodes stops for this long, as it would in a long garbage collection.
STALL_SECONDS = 0.2
# So many threads that each has longer than a stall between two operations. A slow operation then delays no other one.
STALL_THREADS = 256
MAX_STALL_RATE = 1000
# Cassandra's default `speculative_retry`, and a setting that suits this experiment better.
DEFAULT_POLICY = "99p"
TUNED_POLICY = "MIN(99p,3ms)"


def check_tools(options):
    """Exits unless the tools are installed, and returns the versions of Java."""
    if not all(map(shutil.which, ["java", "javac", "mvn"])) or java_release("javac") < JAVA_RELEASE:
        sys.exit(f"this comparison needs a JDK for Java {JAVA_RELEASE} or later and Maven on the PATH")
    if options.sloop_only:
        return {"java": java_version("java")}
    java = options.cassandra_java
    if not java or not shutil.which(java) or java_release(java) != 17:
        sys.exit("Cassandra 5.0 needs Java 17: install openjdk-17-jre-headless, or pass --cassandra-java")
    if not ctypes.util.find_library("jemalloc"):
        sys.exit("Cassandra is slower without jemalloc: install it (Debian package libjemalloc2)")
    return {"java": java_version("java"), "cassandra_java": java_version(java)}


def java_version(program):
    return harness.output_of(program, "--version").splitlines()[0]


def java_release(program):
    return int(re.search(r" (\d+)", java_version(program))[1])


def fetch(workspace, project):
    """Downloads the dependencies of a Maven project, and returns the paths of their jars."""
    listing = workspace.path / f"{project}.classpath"
    command = ["mvn", "--batch-mode", "--quiet", "--file", HERE / project / "pom.xml", "dependency:build-classpath"]
    workspace.spawn("Maven", [*command, "-DincludeScope=runtime", f"-Dmdep.outputFile={listing}"]).finish()
    return [Path(jar) for jar in listing.read_text().split(":")]


def find_jar(jars, artifact):
    """Returns a jar of the local Maven repository, whose directory is named after its version."""
    return next(jar for jar in jars if jar.parent.parent.name == artifact)


def start_cassandra(workspace, options, jars):
    """Starts nodes on 127.0.0.1 to 127.0.0.3, because Cassandra's driver expects all of them to use the same port."""
    template = (HERE / "cassandra/cassandra.yaml").read_text()
    port, jemalloc = options.port + 30, ctypes.util.find_library("jemalloc")
    nodes = []
    for i in range(NODES):
        directory = workspace.path / f"cassandra-{i + 1}"
        directory.mkdir()
        config = directory.with_suffix(".yaml")
        token = -(2**63) + i * 2**64 // NODES
        config.write_text(template.format(address=f"127.0.0.{i + 1}", port=port, storage_port=port + 1, token=token))
        command = [options.cassandra_java, f"@{HERE / 'cassandra/jvm.options'}", f"-javaagent:{find_jar(jars, 'jamm')}"]
        command += [f"-Dlogback.configurationFile={HERE}/cassandra/logback.xml"]
        command += [f"-Dcassandra.config={config.as_uri()}", f"-Dcassandra.libjemalloc={jemalloc}"]
        command += [f"-Dcassandra.storagedir={directory}", f"-Dcassandra.triggers_dir={directory}"]
        command += ["-cp", ":".join(map(str, jars)), "org.apache.cassandra.service.CassandraDaemon"]
        print(f"starting Cassandra node {i + 1}", flush=True)
        nodes.append(workspace.spawn(directory.name, command, env={"LD_PRELOAD": jemalloc}))
        nodes[i].wait_for("Startup complete")
    for i, other in itertools.permutations(range(NODES), 2):
        nodes[i].wait_for(f"127.0.0.{other + 1}:{port + 1} is now UP")
    directories = [workspace.path / node.name for node in nodes]
    return harness.Cluster("Cassandra", [node.pid for node in nodes], [port] * NODES, directories)


def jit_seconds(cluster):
    """Returns the CPU time of the JIT compiler's threads, which a server that has run for hours no longer needs."""
    ticks = 0
    for pid in cluster.pids:
        for thread in Path(f"/proc/{pid}/task").iterdir():
            with suppress(FileNotFoundError, ProcessLookupError):
                stat = (thread / "stat").read_text()
                if re.search(r"\(C[12] Compiler", stat):
                    ticks += sum(harness.cpu_ticks(stat)[:2])
    return ticks / os.sysconf("SC_CLK_TCK")


def disk_usage(cluster):
    """Returns the allocated size of all data directories, and that of the write-ahead logs in them."""
    total = log = 0
    for directory in cluster.directories:
        for parent, _, names in os.walk(directory):
            for name in names:
                with suppress(FileNotFoundError):
                    path = Path(parent, name)
                    size = path.stat().st_blocks * 512
                    total += size
                    if path.relative_to(directory).parts[0] in ("wal", "commitlog"):
                        log += size
    return {"disk_mib": total / harness.MIB, "log_mib": log / harness.MIB}


class Ycsb:
    """Runs YCSB's own client with the bindings in binding/."""

    def __init__(self, workspace, options, jars):
        self.workspace, self.options = workspace, options
        classes = workspace.path / "classes"
        self.classpath = ":".join(map(str, [classes, *jars]))
        sources = sorted(HERE.glob("binding/*.java"))
        command = ["javac", "--release", str(JAVA_RELEASE), "-cp", self.classpath, "-d", classes, *sources]
        workspace.spawn("javac", command).finish()

    def load(self, cluster):
        return self.run(cluster, "-load", "INSERT", {"operationcount": self.options.records})

    def workload(self, cluster, name, properties):
        reads = READ_PROPORTIONS[name]
        return self.run(cluster, "-t", "READ", {"readproportion": reads, "updateproportion": 1 - reads} | properties)

    def timed(self, cluster, name, seconds, properties=None):
        warmup = min(WARMUP_SECONDS, seconds)
        timing = {"operationcount": 10**9, "maxexecutiontime": seconds, "warmup.seconds": warmup}
        return self.workload(cluster, name, timing | (properties or {}))

    def run(self, cluster, phase, main_operation, properties):
        """Returns the figures of one run. Its `p99_ms` is that of `main_operation`."""
        properties = {
            "db": "SloopBinding" if cluster.name == "sloop" else "CassandraBinding",
            "port": cluster.ports[0],
            "workload": "WarmedUpWorkload",
            "threadcount": THREADS,
            "recordcount": self.options.records,
            "fieldcount": 1,
            "fieldlength": VALUE_BYTES,
            "requestdistribution": "zipfian",
            "hdrhistogram.percentiles": ",".join(map(str, PERCENTILES)),
            "cassandra.speculative_retry": DEFAULT_POLICY,
        } | properties
        command = ["java", *CLIENT_JVM_OPTIONS.split(), "-cp", self.classpath, "site.ycsb.Client", phase]
        for name, value in properties.items():
            command += ["-p", f"{name}={value}"]
        client = self.workspace.spawn("YCSB", command)
        client.wait_for("The warm-up has finished")
        cpu_before, jit_before = cluster.cpu_seconds(), jit_seconds(cluster)
        output = client.finish()
        cpu, jit = cluster.settle(10) - cpu_before, jit_seconds(cluster) - jit_before

        rows = re.findall(r"^\[([\w-]+)\], ([^,]+), ([\d.E]+)$", output, re.MULTILINE)
        reported = {(operation, name): float(value) for operation, name, value in rows}
        counts = {key: int(count) for key, count in reported.items() if key[1].startswith("Return=")}
        succeeded = sum(count for (_, name), count in counts.items() if name == "Return=OK")
        if succeeded == 0:
            client.fail(f"completed no operation on {cluster.name}")
        latencies = {}
        for (operation, name), micros in reported.items():
            percentile = re.match(r"([\d.]+)\w*PercentileLatency", name)
            if percentile and operation == main_operation:
                latencies[f"p{percentile[1]}_ms"] = micros / 1000
            elif percentile and operation == "UPDATE" and percentile[1] == "99":
                latencies["update_p99_ms"] = micros / 1000
        if failure := re.search("The first failure: .*", output):
            print(failure[0], file=sys.stderr)
        return {
            "operations": succeeded,
            "writes": counts.get(("INSERT", "Return=OK"), 0) + counts.get(("UPDATE", "Return=OK"), 0),
            "failed": sum(counts.values()) - succeeded,
            "ops_per_second": reported["OVERALL", "Throughput(ops/sec)"],
            "cpu_us": (cpu - jit) / succeeded * 1e6,
            "jit_cpu_us": jit / succeeded * 1e6,
            "rss_mib": cluster.rss_mib(),
        } | latencies


@contextmanager
def stalling(pids):
    """Stops these processes in turn, one of them every second."""
    done = threading.Event()

    def stall():
        for pid in itertools.cycle(pids):
            if done.wait(1 - STALL_SECONDS):
                return
            os.kill(pid, signal.SIGSTOP)
            done.wait(STALL_SECONDS)
            os.kill(pid, signal.SIGCONT)

    thread = threading.Thread(target=stall)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()


def measure_space(ycsb, clusters, options, results):
    steps, writes = 1 if options.quick else SPACE_STEPS, {}
    # Cassandra comes first, because the time that it takes may limit the number of steps.
    for cluster in reversed(clusters):
        started = time.monotonic()
        figures = ycsb.load(cluster)
        writes[cluster.name] = figures["total_writes"] = figures["writes"]
        results.add("space", "load", cluster.name, 1, figures | disk_usage(cluster))
        for step in range(1, steps + 1):
            figures = ycsb.workload(cluster, "A", {"operationcount": options.records // 2})
            writes[cluster.name] += figures["writes"]
            figures |= {"total_writes": writes[cluster.name]} | disk_usage(cluster)
            results.add("space", f"step {step}", cluster.name, 1, figures)
            if cluster.name == "Cassandra" and time.monotonic() - started > SPACE_SECONDS:
                steps = step
                break
    time.sleep(1 if options.quick else IDLE_SECONDS)
    for cluster in clusters:
        results.add("space", "idle", cluster.name, 1, {"total_writes": writes[cluster.name]} | disk_usage(cluster))


def measure_workloads(ycsb, clusters, options, results):
    for number, (name, cluster) in harness.alternate(options.rounds, list(itertools.product(WORKLOAD_NAMES, clusters))):
        results.add("workloads", WORKLOAD_NAMES[name], cluster.name, number, ycsb.timed(cluster, name, options.seconds))
        if cluster.name == "sloop" and name != "C" and len(clusters) > 1 and not options.quick:
            time.sleep(PAUSE_SECONDS)


def stall_rate(clusters, results):
    """Returns a rate that saturates neither system: at most half of the slower one's throughput under workload A."""
    warm = [run for run in results.runs if run["case"].startswith("step") or run["case"] == WORKLOAD_NAMES["A"]]
    best = [max(run["ops_per_second"] for run in warm if run["system"] == cluster.name) for cluster in clusters]
    # YCSB cannot pace a thread to less than one operation in 2 s.
    return max(STALL_THREADS // 2, min(MAX_STALL_RATE, int(min(best) / 2) // 50 * 50))


def measure_stalls(ycsb, clusters, options, results):
    series = []
    for cluster in clusters:
        series += [(cluster, "undisturbed", DEFAULT_POLICY), (cluster, "stalling", DEFAULT_POLICY)]
        if cluster.name == "Cassandra":
            series.append((cluster, f"stalling, speculative_retry = {TUNED_POLICY}", TUNED_POLICY))
    rate = results.setup["settings"]["stall_rate"] = stall_rate(clusters, results)
    # Latency counts from the time at which an operation was due.
    paced = {"target": rate, "threadcount": STALL_THREADS, "measurement.interval": "intended", "routing": "false"}
    for number, (cluster, case, policy) in harness.alternate(options.rounds, series):
        with nullcontext() if case == "undisturbed" else stalling(cluster.pids[1:]):
            figures = ycsb.timed(cluster, "B", options.stall_seconds, paced | {"cassandra.speculative_retry": policy})
        results.add("stalls", case, cluster.name, number, figures)


def measure(workspace, options, results):
    versions, settings = results.setup["versions"], results.setup["settings"]
    versions |= check_tools(options)
    settings |= {"value_bytes": VALUE_BYTES, "threads": THREADS}
    print("fetching and compiling", flush=True)
    jars = fetch(workspace, "binding")
    versions["ycsb"] = find_jar(jars, "core").parent.name
    ycsb = Ycsb(workspace, options, jars)
    clusters = [harness.start_sloop(workspace, options, NODES, options.cores)]
    if not options.sloop_only:
        versions["cassandra_driver"] = find_jar(jars, "java-driver-core").parent.name
        jars = fetch(workspace, "cassandra")
        versions["cassandra"] = find_jar(jars, "cassandra-all").parent.name
        clusters.append(start_cassandra(workspace, options, jars))
    measure_space(ycsb, clusters, options, results)
    if "workloads" not in options.skip:
        measure_workloads(ycsb, clusters, options, results)
    if "stalls" not in options.skip:
        measure_stalls(ycsb, clusters, options, results)


def plot_space(results):
    with harness.plot(results.path.with_name("ycsb-space.svg"), "Data directories of three nodes", 3) as figure:
        axes = figure.subplots()
        for system in reversed(results.distinct("system", "space")):
            where = {"part": "space", "system": system}
            writes = results.values("total_writes", **where)
            total, log = results.values("disk_mib", **where), results.values("log_mib", **where)
            color = harness.color_of(system)
            without_log = [a - b for a, b in zip(total, log)]
            axes.plot(writes[:-1], total[:-1], "o-", color=color, label=system)
            axes.plot(writes[:-1], without_log[:-1], ".:", color=color, label=f"{system} without its log")
            axes.plot(writes[-1], total[-1], "x", color=color, markersize=8, label=f"{system} once idle")
        axes.set(xlabel="Writes, including the initial load", ylabel="MiB", ylim=(0, None))
        axes.xaxis.set_major_formatter("{x:,.0f}")
        figure.legend(loc="outside right center")


def plot_stalls(results):
    title = f"Read latency while two of three replicas take turns to stall for {STALL_SECONDS * 1000:.0f} ms"
    with harness.plot(results.path.with_name("ycsb-stalls.svg"), title, 3.6) as figure:
        axes = figure.subplots()
        tail = [100 / (100 - percentile) for percentile in PERCENTILES]
        for system in results.distinct("system", "stalls"):
            for case, style in zip(results.distinct("case", "stalls"), [":", "o-", "s--"]):
                where = {"part": "stalls", "system": system, "case": case}
                if results.values("round", **where):
                    latencies = [median(results.values(f"p{p}_ms", **where)) for p in PERCENTILES]
                    label = f"{system}, {case}".replace(", speculative", ",\nspeculative")
                    axes.plot(tail, latencies, style, color=harness.color_of(system), markersize=4, label=label)
        rate = results.setup["settings"]["stall_rate"]
        axes.set(xscale="log", yscale="log", xlabel=f"Percentile, at {rate:,} operations per second", ylabel="ms")
        axes.set_xticks(tail, map(str, PERCENTILES))
        axes.minorticks_off()
        axes.yaxis.set_major_formatter("{x:g}")
        axes.grid(alpha=0.3)
        figure.legend(loc="outside right center", handlelength=3)


def report(results):
    columns = {"total_writes": "Writes so far", "disk_mib": "Data directories in MiB", "log_mib": "Of which logs"}
    results.print_table("space", columns)
    plot_space(results)
    if results.distinct("case", "workloads"):
        results.print_table("workloads", harness.METRICS)
        results.plot_bars("workloads", "YCSB on three nodes with quorum reads and durable quorum writes")
    if results.distinct("case", "stalls"):
        results.print_table("stalls", {f"p{p}_ms": f"Read p{p} in ms" for p in (50, 99, 99.9)})
        plot_stalls(results)


def main():
    parser = harness.option_parser(__doc__, port=18700)
    add, positive = parser.add_argument, harness.positive
    add("--records", type=positive, help="number of records (default: 200000)")
    add("--seconds", type=positive, help="duration of each measurement of a workload (default: 15)")
    add("--stall-seconds", type=positive, help="duration of each measurement of stalls (default: 20)")
    cores = max(1, len(os.sched_getaffinity(0)) // NODES)
    add("--cores", type=positive, default=cores, help="cores of each sloop node (default: a third of the CPUs)")
    add("--skip", action="append", default=[], choices=["workloads", "stalls"], help="leave out a part; repeatable")
    add("--sloop-only", action="store_true", help="leave out Cassandra")
    java = min(Path("/usr/lib/jvm").glob("*-17-*/bin/java"), default=None)
    add("--cassandra-java", type=Path, default=java, help="`java` of Java 17 (default: the one in /usr/lib/jvm)")
    options = parser.parse_args()
    options.records = options.records or (2000 if options.quick else 200_000)
    options.seconds = options.seconds or (2 if options.quick else 15)
    options.stall_seconds = options.stall_seconds or (2 if options.quick else 20)
    if options.records < 2 * THREADS:
        parser.error(f"--records must be at least {2 * THREADS}")
    harness.main("ycsb", options, measure, report)


if __name__ == "__main__":
    main()
