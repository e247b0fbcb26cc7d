"""Runs a cluster of real processes, each in a network namespace of its own, and injects faults.

Everything lives in private namespaces of this process. The kernel removes all of it when the process ends, in whatever
way it ends.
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

NODES = 4
PORT, HTTP_PORT = 7600, 7601
# Programs that the examination needs, and their Debian packages.
TOOLS = {"ip": "iproute2", "unshare": "util-linux", "setpriv": "util-linux", "mount": "mount"}
UNSHARE = ["unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]

# So many faults are active at the same time. Each lasts for some seconds, and a pause follows it.
FAULTS_AT_ONCE = 2
CUT_SECONDS = 0.5, 6
PAUSE_SECONDS = 0.5, 3
DOWN_SECONDS = 0, 3
BETWEEN_FAULTS_SECONDS = 0.2, 2


def missing():
    """What this machine lacks for the examination, as a sentence; None if nothing is missing."""
    if os.geteuid() != 0:
        return "only root can create network namespaces and cut links: run it with sudo"
    for tool, package in TOOLS.items():
        if shutil.which(tool) is None:
            return f"the program {tool} is missing: install the Debian package {package}"
    if not os.path.exists("/proc/self/schedstat"):
        return "the kernel has no /proc/PID/schedstat (CONFIG_SCHED_INFO), without which no late answer can be judged"
    probe = "ip link add probe type veth && ip rule add from 10.22.1.1 blackhole && mount -t tmpfs probe /run"
    tried = subprocess.run([*UNSHARE, "sh", "-c", probe], capture_output=True, text=True)
    if tried.returncode != 0:
        why = tried.stderr.strip() or f"exit code {tried.returncode}"
        return f"the kernel allows no network namespaces, veth links or routing rules here ({why}): in a container, run it with --privileged"
    return None


def run_in_private_namespaces(environment):
    """Runs this script once more in namespaces of its own, and returns the exit code."""
    command = ["setpriv", "--pdeathsig", "KILL", *UNSHARE, sys.executable, "-B", *sys.argv]
    with subprocess.Popen(command, env={**os.environ, **environment}) as inner:
        # The terminal sends Ctrl-C to the inner process as well, which ends by itself.
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        signal.signal(signal.SIGTERM, lambda *_: inner.kill())
        return inner.wait()


def ip(*lines, namespace=None):
    """Runs commands of ip(8) in one process."""
    where = ["-n", namespace] if namespace else []
    subprocess.run(["ip", *where, "-batch", "-"], input="\n".join(lines), text=True, check=True)


class Node:
    def __init__(self, number, binary, folder):
        self.name, self.binary, self.folder = f"ex{number}", binary, folder
        self.subnet = f"10.22.{number}"
        self.address = f"{self.subnet}.1"
        self.process = None
        # A killed or paused node is faulty: no second fault of that kind hits it.
        self.is_faulty, self.pauses = False, []

    def build_network(self):
        """Connects the namespace of the node to the one of the clients, which routes between all nodes."""
        router = f"{self.subnet}.254"
        ip(
            f"netns add {self.name}",
            f"link add {self.name} type veth peer name eth0 netns {self.name}",
            f"addr add {router}/24 dev {self.name}",
            f"link set {self.name} up",
        )
        ip(
            "link set lo up",
            f"addr add {self.address}/24 dev eth0",
            "link set eth0 up",
            f"route add default via {router}",
            namespace=self.name,
        )

    def start(self, join):
        command = ["ip", "netns", "exec", self.name, self.binary, "serve", "--name", self.name, "--insecure"]
        command += ["--cores", "1", "--no-pin", "--memory", "128MiB", "--anti-entropy-interval", "1s"]
        command += ["--data-dir", f"{self.folder}/{self.name}"]
        command += ["--listen", f"{self.address}:{PORT}", "--http", f"{self.address}:{HTTP_PORT}"]
        if join:
            command += ["--join", ",".join(f"{node.address}:{PORT}" for node in join)]
        with open(f"{self.folder}/{self.name}.log", "ab") as log:
            self.process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def kill(self):
        self.process.kill()
        self.process.wait()

    def unacknowledged(self):
        """Connections on which this node has sent bytes that have not arrived, as far as its kernel knows."""
        with open(f"/proc/{self.process.pid}/net/tcp") as table:
            rows = [line.split() for line in table][1:]
        return {(local, remote) for _, local, remote, _, queues, *_ in rows if not queues.startswith("00000000:")}

    def paused_between(self, start, end):
        """Seconds of that time for which the node was paused."""
        return sum(max(0.0, min(end, to) - max(start, since)) for since, to in self.pauses)

    def open_schedule(self):
        """Opens what the kernel counts about the thread that serves clients: the first one that is called core-*."""
        tasks = f"/proc/{self.process.pid}/task"
        for task in sorted(os.listdir(tasks), key=int):
            with open(f"{tasks}/{task}/comm") as name:
                if name.read().startswith("core-"):
                    return open(f"{tasks}/{task}/schedstat", "rb", buffering=0)
        raise ProcessLookupError(f"{self.name} has no thread that is called core-*")


def starved(schedule):
    """Seconds since its start for which a thread was ready to run and got no processor; None if it has ended."""
    try:
        return int(os.pread(schedule.fileno(), 100, 0).split()[1]) / 1e9
    except ProcessLookupError:
        return None


class Cluster:
    def __init__(self, binary, folder, seed):
        self.nodes = [Node(number, binary, folder) for number in range(1, NODES + 1)]
        self.random = random.Random(f"{seed} faults")
        self.cuts, self.began = collections.Counter(), time.monotonic()
        # Faults for people: [from, to, text].
        self.faults, self.counts = [], collections.Counter()

    def now(self):
        """Seconds since the start of the examination."""
        return time.monotonic() - self.began

    def start(self):
        settings = {"ip_forward": 1, "conf/all/rp_filter": 0, "conf/default/rp_filter": 0}
        for name, value in settings.items():
            with open(f"/proc/sys/net/ipv4/{name}", "w") as setting:
                setting.write(str(value))
        ip("link set lo up")
        for node in self.nodes:
            node.build_network()
        for node in self.nodes:
            node.start(join=self._others(node))

    def stop(self):
        for node in self.nodes:
            node.kill()

    def _others(self, node):
        return [other for other in self.nodes if other is not node]

    def find_ended(self):
        """Names a node that has ended by itself; None if there is none."""
        for node in self.nodes:
            if not node.is_faulty and node.process.poll() is not None:
                return f"{node.name} ended by itself with code {node.process.returncode}: see {node.name}.log"
        return None

    async def inject_faults(self, until):
        """Injects faults until then. All of them are over when it returns."""
        await asyncio.gather(*(self._inject_one_by_one(until) for _ in range(FAULTS_AT_ONCE)))

    async def _inject_one_by_one(self, until):
        faults = [self._cut_one_way, self._cut_both_ways, self._isolate, self._mute, self._kill, self._pause]
        while self.now() < until:
            await self.random.choice(faults)()
            await self._sleep(BETWEEN_FAULTS_SECONDS)

    async def _sleep(self, bounds):
        await asyncio.sleep(self.random.uniform(*bounds))

    @contextlib.contextmanager
    def _noted(self, kind, text):
        fault = [self.now(), float("inf"), text]
        self.faults.append(fault)
        self.counts[kind] += 1
        yield
        fault[1] = self.now()

    async def _cut_one_way(self):
        one, other = self.random.sample(self.nodes, 2)
        await self._cut("link cut one way", f"{other.name} receives nothing from {one.name}", [(one, other)])

    async def _cut_both_ways(self):
        one, other = self.random.sample(self.nodes, 2)
        ways = [(one, other), (other, one)]
        await self._cut("link cut both ways", f"{one.name} and {other.name} receive nothing from each other", ways)

    async def _isolate(self):
        one = self.random.choice(self.nodes)
        ways = [way for way in itertools.permutations(self.nodes, 2) if one in way]
        await self._cut("node isolated", f"{one.name} is isolated from the other nodes", ways)

    async def _mute(self):
        one = self.random.choice(self.nodes)
        text = f"the other nodes receive nothing from {one.name}"
        await self._cut("node muted", text, [(one, other) for other in self._others(one)])

    async def _cut(self, kind, text, ways):
        """Drops all packets on these ways for a while, each from one node to another. Clients reach all nodes."""
        with self._noted(kind, text):
            self._change_rules("add", [way for way in ways if not self.cuts[way]])
            self.cuts.update(ways)
            await self._sleep(CUT_SECONDS)
            self.cuts.subtract(ways)
            self._change_rules("del", [way for way in ways if not self.cuts[way]])

    def _change_rules(self, verb, ways):
        if ways:
            ip(*(f"rule {verb} from {one.address} to {other.address} blackhole" for one, other in ways))

    @contextlib.contextmanager
    def _faulty_node(self):
        node = self.random.choice([node for node in self.nodes if not node.is_faulty])
        node.is_faulty = True
        yield node
        node.is_faulty = False

    async def _kill(self):
        with self._faulty_node() as node, self._noted("kill -9", f"{node.name} is killed and started again"):
            node.kill()
            await self._sleep(DOWN_SECONDS)
            node.start(join=self._others(node))

    async def _pause(self):
        with self._faulty_node() as node, self._noted("pause", f"{node.name} is paused (SIGSTOP)"):
            since = self.now()
            node.pauses.append((since, float("inf")))
            node.process.send_signal(signal.SIGSTOP)
            await self._sleep(PAUSE_SECONDS)
            node.process.send_signal(signal.SIGCONT)
            node.pauses[-1] = since, self.now()
