"""Runs a cluster of real processes, each in its own network namespace, and injects faults.

Everything lives in private namespaces of this process, so the kernel cleans up however the process exits.
"""

import asyncio
import collections
import contextlib
import itertools
import os
import random
import shutil
import signal
import subprocess
import sys
import time

import launcher

NODES = 4
# The required programs, and their Debian packages.
TOOLS = {"ip": "iproute2", "unshare": "util-linux", "setpriv": "util-linux", "mount": "mount"}
UNSHARE = ["unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]

# The number of concurrent faults, followed by the ranges of their durations and of the pause after each.
CONCURRENT_FAULTS = 2
CUT_SECONDS = 0.5, 6
PAUSE_SECONDS = 0.5, 3
DOWN_SECONDS = 0, 3
BETWEEN_FAULTS_SECONDS = 0.2, 2


def missing_prerequisite():
    """Describes what this machine lacks to run the test, or returns None if nothing is missing."""
    if os.geteuid() != 0:
        return "only root can create network namespaces and cut links: run it with sudo"
    for tool, package in TOOLS.items():
        if shutil.which(tool) is None:
            return f"the program {tool} is missing: install the Debian package {package}"
    if not os.path.exists("/proc/self/schedstat"):
        return "the kernel has no /proc/PID/schedstat (CONFIG_SCHED_INFO), which the deadline check needs"
    probe = "ip link add probe type veth && ip rule add from 10.22.1.1 blackhole && mount -t tmpfs probe /run"
    result = subprocess.run([*UNSHARE, "sh", "-c", probe], capture_output=True, text=True)
    if result.returncode != 0:
        reason = result.stderr.strip() or f"exit code {result.returncode}"
        return f"cannot create network namespaces, veth links or routes ({reason}): in a container, use --privileged"
    return None


def run_in_private_namespaces(environment):
    """Runs this script again in new namespaces, and returns its exit code."""
    command = ["setpriv", "--pdeathsig", "KILL", *UNSHARE, sys.executable, "-B", *sys.argv]
    with subprocess.Popen(command, env={**os.environ, **environment}) as inner:
        # The terminal also sends Ctrl-C to the inner process, which then exits.
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        signal.signal(signal.SIGTERM, lambda *_: inner.kill())
        return inner.wait()


def ip(*lines, namespace=None):
    """Runs ip(8) commands as one batch."""
    where = ["-n", namespace] if namespace else []
    subprocess.run(["ip", *where, "-batch", "-"], input="\n".join(lines), text=True, check=True)


class Node(launcher.Node):
    def __init__(self, number, binary, directory):
        self.subnet = f"10.22.{number}"
        options = ["--insecure", "--cores", "1", "--memory", "128MiB", "--anti-entropy-interval", "1s"]
        super().__init__(binary, directory, f"ex{number}", f"{self.subnet}.1", launcher.PORT, options)
        # Whether the node is killed or paused, which exempts it from another such fault.
        self.is_faulty = False
        self.pauses = []

    def build_network(self):
        """Connects the node's namespace to that of the clients, which routes between all nodes."""
        router = f"{self.subnet}.254"
        ip(
            f"netns add {self.name}",
            f"link add {self.name} type veth peer name eth0 netns {self.name}",
            f"addr add {router}/24 dev {self.name}",
            f"link set {self.name} up",
        )
        ip(
            "link set lo up",
            f"addr add {self.ip}/24 dev eth0",
            "link set eth0 up",
            f"route add default via {router}",
            namespace=self.name,
        )

    def spawn(self, command):
        """Starts a process in the node's namespace."""
        return super().spawn(["ip", "netns", "exec", self.name, *command])

    def unacknowledged(self):
        """Returns the node's TCP connections that have unacknowledged data in their send queue."""
        with open(f"/proc/{self.process.pid}/net/tcp") as table:
            rows = [line.split() for line in table][1:]
        return {(local, remote) for _, local, remote, _, queues, *_ in rows if not queues.startswith("00000000:")}

    def paused_between(self, start, end):
        """Returns for how many seconds of this interval the node was paused."""
        return sum(max(0.0, min(end, to) - max(start, since)) for since, to in self.pauses)

    def open_schedstat(self):
        """Opens the scheduler statistics of the worker thread, which is the first one named core-*."""
        tasks = f"/proc/{self.process.pid}/task"
        for task in sorted(os.listdir(tasks), key=int):
            with open(f"{tasks}/{task}/comm") as name:
                if name.read().startswith("core-"):
                    return open(f"{tasks}/{task}/schedstat", "rb", buffering=0)
        raise ProcessLookupError(f"{self.name} has no thread named core-*")


def run_queue_delay(schedstat):
    """Returns the total seconds that a thread has been runnable without getting a CPU, or None if it has exited."""
    try:
        return int(os.pread(schedstat.fileno(), 100, 0).split()[1]) / 1e9
    except ProcessLookupError:
        return None


class Cluster:
    def __init__(self, nodes, seed=0):
        self.nodes = nodes
        self.random = random.Random(f"{seed} faults")
        self.cuts = collections.Counter()
        self.started_at = time.monotonic()
        # [start, end, description] of each fault, for reports.
        self.faults = []
        self.counts = collections.Counter()

    def now(self):
        """Returns the seconds since the start of the test."""
        return time.monotonic() - self.started_at

    def start(self):
        settings = {"ip_forward": 1, "conf/all/rp_filter": 0, "conf/default/rp_filter": 0}
        for name, value in settings.items():
            with open(f"/proc/sys/net/ipv4/{name}", "w") as setting:
                setting.write(str(value))
        ip("link set lo up")
        for node in self.nodes:
            node.build_network()
            node.peers = [peer for peer in self.nodes if peer is not node]
        for node in self.nodes:
            node.start()

    def stop(self):
        for node in self.nodes:
            node.kill()

    def find_exited(self):
        """Describes a node that has exited unexpectedly, or returns None if there is none."""
        for node in self.nodes:
            if not node.is_faulty and node.process.poll() is not None:
                return f"{node.name} exited with code {node.process.returncode}: see {node.name}.log"
        return None

    async def inject_faults(self, until):
        """Injects faults until the given time. All of them are healed when this returns."""
        await asyncio.gather(*(self._inject_one_by_one(until) for _ in range(CONCURRENT_FAULTS)))

    async def _inject_one_by_one(self, until):
        faults = [self._cut_one_way, self._cut_both_ways, self._isolate, self._mute, self._kill, self._pause]
        while self.now() < until:
            await self.random.choice(faults)()
            await self._sleep(BETWEEN_FAULTS_SECONDS)

    async def _sleep(self, bounds):
        await asyncio.sleep(self.random.uniform(*bounds))

    @contextlib.contextmanager
    def _recorded(self, kind, text):
        fault = [self.now(), float("inf"), text]
        self.faults.append(fault)
        self.counts[kind] += 1
        yield
        fault[1] = self.now()

    async def _cut_one_way(self):
        first, other = self.random.sample(self.nodes, 2)
        await self._cut("link cut one way", f"{other.name} receives nothing from {first.name}", [(first, other)])

    async def _cut_both_ways(self):
        first, other = self.random.sample(self.nodes, 2)
        links = [(first, other), (other, first)]
        await self._cut("link cut both ways", f"{first.name} and {other.name} receive nothing from each other", links)

    async def _isolate(self):
        first = self.random.choice(self.nodes)
        links = [link for link in itertools.permutations(self.nodes, 2) if first in link]
        await self._cut("node isolated", f"{first.name} is isolated from the other nodes", links)

    async def _mute(self):
        first = self.random.choice(self.nodes)
        text = f"the other nodes receive nothing from {first.name}"
        await self._cut("node muted", text, [(first, other) for other in first.peers])

    async def _cut(self, kind, text, links):
        """Drops all packets on these directed links for a while. Clients can still reach all nodes."""
        with self._recorded(kind, text):
            self.change_rules("add", [link for link in links if not self.cuts[link]])
            self.cuts.update(links)
            await self._sleep(CUT_SECONDS)
            self.cuts.subtract(links)
            self.change_rules("del", [link for link in links if not self.cuts[link]])

    def change_rules(self, verb, links):
        if links:
            ip(*(f"rule {verb} from {first.ip} to {other.ip} blackhole" for first, other in links))

    @contextlib.contextmanager
    def _faulty_node(self):
        node = self.random.choice([node for node in self.nodes if not node.is_faulty])
        node.is_faulty = True
        yield node
        node.is_faulty = False

    async def _kill(self):
        with self._faulty_node() as node, self._recorded("kill -9", f"{node.name} is killed and started again"):
            node.kill()
            await self._sleep(DOWN_SECONDS)
            node.start()

    async def _pause(self):
        with self._faulty_node() as node, self._recorded("pause", f"{node.name} is paused (SIGSTOP)"):
            since = self.now()
            node.pauses.append((since, float("inf")))
            node.process.send_signal(signal.SIGSTOP)
            await self._sleep(PAUSE_SECONDS)
            node.process.send_signal(signal.SIGCONT)
            node.pauses[-1] = since, self.now()
