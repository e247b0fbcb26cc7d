"""What the benchmarks in Python share: servers, resource accounting, results and plots."""

import argparse
import ctypes
import importlib.util
import json
import os
import platform
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from datetime import date
from pathlib import Path
from statistics import median
from typing import TypeVar

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "src/tools/system-tests"))
import launcher

ROOT = Path(__file__).resolve().parent.parent
MIB = 1 << 20
STARTUP_SECONDS = 600
STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
LIBC = ctypes.CDLL(None)
T = TypeVar("T")

# The figures of every measurement, and their headings in tables and plots.
METRICS = {
    "ops_per_second": "Operations per second",
    "p99_ms": "p99 latency in ms",
    "cpu_us": "Server CPU µs per operation",
    "rss_mib": "Resident memory in MiB",
}
SLOOP_COLOR, PEER_COLOR = "#0072b2", "#d55e00"


def positive(text: str) -> int:
    """Parses an option that has to be a positive integer."""
    if not text.isdecimal() or int(text) == 0:
        raise argparse.ArgumentTypeError(f"{text!r} is not a positive integer")
    return int(text)


def option_parser(description, port):
    """Returns a parser for the options that all of them have."""
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--sloop", type=Path, default=ROOT / "target/release/sloop", help="the binary (default: target/release/sloop)")
    add("--dir", type=Path, default=ROOT / "target", help="where to store the data, on a disk (default: target)")
    add("--output", type=Path, default=ROOT / "results", help="where to write results and plots (default: results)")
    add("--port", type=positive, default=port, help="the first of 40 free ports (default: %(default)s)")
    add("--rounds", type=positive, help="measurements of each case (default: 3)")
    add("--quick", action="store_true", help="only check that the comparison works, with one round and little data")
    add("--report", action="store_true", help="measure nothing, but print and plot the results in --output again")
    return parser


def require(programs: dict[str, str]) -> None:
    """Exits unless all of these programs, given with their Debian packages, are installed."""
    for program, package in programs.items():
        if not shutil.which(program):
            sys.exit(f"{program} is not on the PATH: install it (Debian package {package})")


def prepare(options: argparse.Namespace) -> None:
    """Exits unless nodes can be started, and makes signals end this script in a way that cleans up."""
    require({"setpriv": "util-linux", "findmnt": "util-linux"})
    options.sloop = options.sloop.absolute()
    if not shutil.which(options.sloop):
        sys.exit(f"{options.sloop} is not an executable: run `cargo build --release`, or pass --sloop")
    for number in STOP_SIGNALS:
        signal.signal(number, interrupt)


def main(name, options, measure, report, has_plots=True):
    """Calls `measure(workspace, options, results)` and then `report(results)`, and cleans up however they end."""
    if sys.version_info < (3, 15):
        sys.exit(f"this script needs Python 3.15 or later, but this is {platform.python_version()}")
    if has_plots and not importlib.util.find_spec("matplotlib"):
        sys.exit("the plots need matplotlib: install it with pip")
    results = Results(options.output / f"{name}.json")
    options.rounds = options.rounds or (1 if options.quick else 3)
    if options.report:
        results.load()
    else:
        prepare(options)
        with Workspace(options.dir) as workspace:
            results.start(options)
            measure(workspace, options, results)
    report(results)
    print(f"\nThe raw results are in {results.path}{', with the plots next to them' if has_plots else ''}.")
    if failed := sum(run.get("failed", 0) for run in results.runs):
        sys.exit(f"{failed} operations failed, so these results are not valid")


def interrupt(number, _frame):
    # A second Ctrl-C must not interrupt the cleanup.
    for other in STOP_SIGNALS:
        signal.signal(other, signal.SIG_IGN)
    sys.exit(128 + number)


def output_of(*command):
    """Runs a short command and returns its output, or exits if it fails."""
    command = [str(argument) for argument in command]
    result = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False)
    if result.returncode != 0:
        sys.exit(f"`{' '.join(command)}` failed:\n{result.stdout}")
    return result.stdout.strip()


class Process:
    """A child process whose output goes to a file. It is killed if this script dies."""

    def __init__(self, name, command, log, env):
        self.name, self.log = name, log
        with log.open("w") as output:
            self.child = subprocess.Popen(
                ["setpriv", "--pdeathsig", "KILL", *map(str, command)],
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                env=launcher.ENV | env,
                process_group=0,
            )
        self.pid = self.child.pid

    def fail(self, reason):
        tail = "\n".join(self.log.read_text().splitlines()[-30:])
        sys.exit(f"{self.name} {reason}. Its output ends with:\n{tail}")

    def wait_for(self, text):
        """Waits until the process has printed `text`, and returns its output so far."""
        deadline = time.monotonic() + STARTUP_SECONDS
        while True:
            status = self.child.poll()
            if text in (output := self.log.read_text()):
                return output
            if status is not None:
                self.fail(f"exited with status {status}")
            if time.monotonic() > deadline:
                self.fail(f"has not started after {STARTUP_SECONDS} s")
            time.sleep(0.01)

    def finish(self) -> str:
        """Waits until the process has exited successfully, and returns its output."""
        if (status := self.child.wait()) != 0:
            self.fail(f"exited with status {status}")
        return self.log.read_text()

    def stop(self):
        if self.child.poll() is None:
            os.killpg(self.pid, signal.SIGKILL)
            self.child.wait()


class Workspace(ExitStack):
    """A temporary directory, and the processes that are stopped before it is removed."""

    def __init__(self, parent: Path) -> None:
        super().__init__()
        parent.mkdir(parents=True, exist_ok=True)
        if file_system(parent) in ("tmpfs", "ramfs"):
            sys.exit(f"{parent} is in memory, where fsync costs nothing: pass a directory on a disk as --dir")
        self.path = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="bench-", dir=parent))).absolute()

    def spawn(self, name: str, command: Sequence[object], env: dict[str, str] | None = None) -> Process:
        process = Process(name, command, self.path / f"{name}.log", env or {})
        self.callback(process.stop)
        return process


def file_system(path):
    return output_of("findmnt", "--noheadings", "--output", "FSTYPE", "--target", path).split()[-1]


def cpu_ticks(stat):
    """Returns the user and system time in a `stat` file of /proc, followed by those of the terminated children."""
    return [int(field) for field in stat.rpartition(")")[2].split()[11:15]]


def process_seconds(pid):
    """Returns the CPU time of a process and its children, such as an AOF rewrite."""
    # Ticks are too coarse for short measurements, but terminated children have no clock.
    clock = ctypes.c_int()
    if error := LIBC.clock_getcpuclockid(int(pid), ctypes.byref(clock)):
        raise OSError(error, os.strerror(error))
    seconds = time.clock_gettime(clock.value)
    seconds += sum(cpu_ticks(Path(f"/proc/{pid}/stat").read_text())[2:]) / os.sysconf("SC_CLK_TCK")
    for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split():
        with suppress(OSError):
            seconds += process_seconds(child)
    return seconds


@dataclass
class Cluster:
    """The running nodes of one system."""

    name: str
    pids: list[int]
    ports: list[int]
    directories: list[Path]

    def rss_mib(self) -> float:
        """Returns the resident memory of all nodes, or exits if one of them has died."""
        kib = 0
        for pid in self.pids:
            try:
                kib += int(Path(f"/proc/{pid}/status").read_text().split("VmRSS:")[1].split()[0])
            except FileNotFoundError, IndexError:
                sys.exit(f"a node of {self.name} has died (process {pid})")
        return kib / 1024

    def cpu_seconds(self) -> float:
        self.rss_mib()
        return sum(process_seconds(pid) for pid in self.pids)

    def settle(self, seconds: int) -> float:
        """Waits for at most `seconds` until the nodes are nearly idle, and returns their CPU time."""
        now = self.cpu_seconds()
        for _ in range(seconds * 4):
            time.sleep(0.25)
            before, now = now, self.cpu_seconds()
            if now - before < 0.05:
                break
        return now


def start_sloop(
    workspace: Workspace, options: argparse.Namespace, nodes: int, cores: int = 1, settings: Sequence[object] = ()
) -> Cluster:
    """Starts a cluster, with `settings` as options of `sloop serve`. Each node's Redis port is 2 above its port."""
    ports = [options.port + 10 * i for i in range(nodes)]
    addresses = [("127.0.0.1", port) for port in ports]
    memory = [] if "--memory" in settings else ["--memory", "2GiB"]
    settings = ["--cores", cores, "--log-level", "error", *memory, *settings]
    started = workspace.enter_context(launcher.cluster(options.sloop, workspace.path, addresses, *settings))
    for node in started:
        node.wait_until_ready()
    pids = [node.process.pid for node in started]
    return Cluster("sloop", pids, ports, [workspace.path / node.name for node in started])


def start_redis(workspace: Workspace, port: int, program: str, *settings: object) -> Cluster:
    """Starts Redis or Valkey with two replicas on the next ports. All three fsync every write."""
    pids = []
    for node in range(3):
        (directory := workspace.path / str(node)).mkdir()
        words = [program, "--bind", "127.0.0.1", "--port", port + node, "--dir", directory, "--save", "", *settings]
        words += ["--appendonly", "yes", "--appendfsync", "always", "--repl-diskless-sync-delay", 0]
        process = workspace.spawn(f"{program}-{node}", words + (["--replicaof", "127.0.0.1", port] if node else []))
        process.wait_for("Finished with success" if node else "Ready to accept connections")
        pids.append(process.pid)
    return Cluster(program.removesuffix("-server").capitalize(), pids, [port], [workspace.path])


def alternate(rounds: int, items: Sequence[T]) -> Iterator[tuple[int, T]]:
    """Yields each round's number with each item. Every other round is reversed, which cancels out a steady drift."""
    for number in range(1, rounds + 1):
        for item in items if number % 2 else reversed(items):
            yield number, item


def describe_machine(directory):
    model = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    return {
        "cpu": model[1] if model else platform.machine(),
        "cpus": len(os.sched_getaffinity(0)),
        "memory_mib": os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") // MIB,
        "kernel": platform.release(),
        "file_system": file_system(directory),
    }


def format_number(value: float) -> str:
    """Formats a number with three significant digits."""
    rounded = float(f"{value:.3g}")
    return f"{rounded:,.0f}" if rounded >= 100 else f"{rounded:#.3g}"


class Results:
    """The raw results. The file is rewritten after each measurement, so that a late failure loses nothing."""

    def __init__(self, path):
        self.path, self.setup, self.runs = path, {}, []

    def start(self, options):
        self.path.parent.mkdir(parents=True, exist_ok=True)
        self.setup = {
            "date": date.today().isoformat(),
            "machine": describe_machine(options.dir),
            "versions": {"sloop": output_of(options.sloop, "--version")},
            "settings": {name: value for name, value in vars(options).items() if not isinstance(value, Path)},
        }

    def load(self):
        if not self.path.exists():
            sys.exit(f"{self.path} does not exist: run the comparison first, or pass its directory as --output")
        stored = json.loads(self.path.read_text())
        self.setup, self.runs = stored["setup"], stored["runs"]

    def add(self, part, case, system, number, figures):
        """Records the figures of round `number`."""
        figures = {name: round(value, 3) for name, value in figures.items()}
        self.runs.append({"part": part, "case": case, "system": system, "round": number} | figures)
        runs = ",\n".join(json.dumps(run) for run in self.runs)
        partial = self.path.with_suffix(".partial")
        partial.write_text(f'{{"setup": {json.dumps(self.setup, indent=2)},\n"runs": [\n{runs}\n]}}\n')
        partial.replace(self.path)
        names = [name for name in [*METRICS, "disk_mib"] if name in figures]
        shown = ", ".join(f"{name} {format_number(figures[name])}" for name in names)
        failures = f", {figures['failed']} FAILED" if figures.get("failed") else ""
        print(f"{part}, {case}, round {number}, {system}: {shown}{failures}", flush=True)

    def distinct(self, key, part):
        """Returns the cases or systems of a part, in the order in which they were first measured."""
        return list(dict.fromkeys(run[key] for run in self.runs if run["part"] == part))

    def values(self, metric, **where):
        return [run[metric] for run in self.runs if where.items() <= run.items()]

    def print_table(self, part, metrics):
        """Prints the median and the range of each metric as a Markdown table."""
        rows = [[part.capitalize(), "System", *metrics.values()]]
        for case in self.distinct("case", part):
            for system in self.distinct("system", part):
                if self.values("round", part=part, case=case, system=system):
                    cells = [summarize(self.values(name, part=part, case=case, system=system)) for name in metrics]
                    rows.append([case, system, *cells])
        widths = [max(map(len, column)) for column in zip(*rows)]
        rows.insert(1, ["-" * width for width in widths])
        print()
        for row in rows:
            print("| " + " | ".join(cell.ljust(width) for cell, width in zip(row, widths)) + " |")

    def plot_bars(self, part, title, metrics=METRICS):
        """Plots the median of each metric as a bar, and the range of the rounds as a line."""
        cases, systems = self.distinct("case", part), self.distinct("system", part)
        with plot(self.path.with_suffix(".svg"), title, height=1.5 + 0.48 * len(cases)) as figure:
            panels = figure.subplots(1, len(metrics), sharey=True)
            for axes, (metric, heading) in zip(panels, metrics.items()):
                for i, system in enumerate(systems):
                    for row, case in enumerate(cases):
                        values = self.values(metric, part=part, case=case, system=system)
                        if not values:
                            continue
                        y = row + 0.38 * (i - (len(systems) - 1) / 2)
                        axes.barh(y, median(values), 0.36, color=color_of(system), label=None if row else system)
                        axes.plot([min(values), max(values)], [y, y], color="black", linewidth=0.8)
                        label = format_number(median(values))
                        axes.annotate(label, (max(values), y), (3, 0), textcoords="offset points", va="center")
                axes.set(title=heading, xticks=[], xlim=(0, 1.45 * max(self.values(metric, part=part))))
                axes.spines["bottom"].set_visible(False)
                axes.tick_params(left=False)
            panels[0].set_yticks(range(len(cases)), cases)
            panels[0].invert_yaxis()
            figure.legend(*panels[0].get_legend_handles_labels(), loc="outside lower center", ncols=len(systems))


def summarize(values):
    text = format_number(median(values))
    return f"{text} ({format_number(min(values))} to {format_number(max(values))})" if len(values) > 1 else text


def color_of(system):
    return SLOOP_COLOR if system == "sloop" else PEER_COLOR


@contextmanager
def plot(path, title, height):
    """Yields an empty figure that is `height` inches high, and then saves it as a small, reproducible SVG file."""
    import matplotlib
    from matplotlib.figure import Figure

    style = {"font.size": 9, "axes.titlesize": 9, "axes.spines.top": False, "axes.spines.right": False}
    style |= {"legend.frameon": False, "svg.fonttype": "none", "svg.hashsalt": "sloop"}
    style |= {"font.sans-serif": ["DejaVu Sans"], "axes.titlelocation": "left"}
    with matplotlib.rc_context(style):
        figure = Figure(figsize=(9, height), layout="constrained")
        figure.suptitle(title, fontweight="bold")
        yield figure
        figure.savefig(path, metadata={"Date": None})
    path.write_text(re.sub(r" +\n", "\n", path.read_text()))
