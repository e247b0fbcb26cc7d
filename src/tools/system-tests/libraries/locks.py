"""Runs redis-py's Lock and the rate limiter of Flask-Limiter against three nodes that are killed, paused and cut off.

    sudo /var/tmp/sloop-pip-tools/bin/python src/tools/system-tests/libraries/locks.py --sloop target/release/sloop

The test fails if a lock has two holders within their leases, or if more attempts pass a limit than it allows. Valkey
does not rule these out during a failover, so its violations are only reported.
"""

import argparse
import collections
import contextlib
import itertools
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import limits
import redis
from sessions import wait_until

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from launcher import REDIS_PORT
from namespaces import Cluster, Node, missing_prerequisite, run_in_private_namespaces

LEASE_SECONDS = 1
LIMIT = limits.parse("10/day")
TIMEOUT_SECONDS = 2
SENTINEL_PORT = 26379
VALKEY = f"""
port {REDIS_PORT}
appendonly yes
appendfsync always
min-replicas-to-write 1
min-replicas-max-lag 1
repl-diskless-sync-delay 0
"""
SENTINEL = """
sentinel monitor main {primary} 2
sentinel down-after-milliseconds main 1000
sentinel failover-timeout main 2000
"""


class Workload:
    CLIENTS = 6

    def __init__(self):
        self.is_over = threading.Event()
        # The periods in which a client was entitled to the lock.
        self.leases = []
        # The user of each attempt that has passed the limit.
        self.passed = []
        self.user = 0

    def run(self, node):
        # Each error leads to a new client, because redis-py would stay with a primary and a Sentinel that are cut off.
        while not self.is_over.is_set():
            with contextlib.suppress(redis.RedisError), node.connect() as client:
                self.use(client)

    def use(self, client):
        storage = limits.storage.RedisStorage("redis://", connection_pool=client.connection_pool)
        limiter = limits.strategies.FixedWindowRateLimiter(storage)
        while not self.is_over.wait(0.005):
            self.attempt(limiter)
            lock, asked_at = client.lock("lock", timeout=LEASE_SECONDS), time.monotonic()
            if lock.acquire(blocking=False):
                acquired_at = time.monotonic()
                try:
                    self.attempt(limiter)
                    lock.reacquire()
                finally:
                    # Expiry times are whole milliseconds.
                    self.leases.append((acquired_at, min(time.monotonic(), asked_at + LEASE_SECONDS - 0.005)))
                lock.release()

    def attempt(self, limiter):
        user = self.user
        if limiter.hit(LIMIT, str(user)):
            self.passed.append(user)
        else:
            self.user = max(self.user, user + 1)

    def wait_for_progress(self):
        leases, user = len(self.leases) + 10, self.user + 3
        wait_until("locks are taken and limits are reached", lambda: len(self.leases) >= leases and self.user >= user)

    def check(self, cluster):
        leases = sorted((start, end) for start, end in self.leases if start < end)
        held_until = itertools.accumulate((end for _, end in leases), max)
        overlaps = sum(start < end for (start, _), end in zip(leases[1:], held_until))
        passed = collections.Counter(self.passed).values()
        exceeded = sum(count > LIMIT.amount for count in passed)
        print(f"{len(leases)} leases, {overlaps} of them granted while the lock had another holder")
        print(f"{self.user} limits of {LIMIT.amount} reached, {exceeded} exceeded, at most {max(passed)} passed")
        return overlaps == 0 and max(passed) == LIMIT.amount


class SloopNode(Node):
    def connect(self):
        return redis.Redis.from_url(f"redis://{self.ip}:{REDIS_PORT}", socket_timeout=TIMEOUT_SECONDS)

    def wait_for_failover(self, failed):
        """Returns at once, because there is no primary."""


class ValkeyNode(Node):
    """A server and a Sentinel. Only cuts affect the Sentinel, because a pause would disable it for 30 s (TILT mode)."""

    def start(self):
        directory = Path(self.directory, self.name)
        if not directory.exists():
            directory.mkdir()
            self.addresses = [node.ip for node in [self, *self.peers]]
            primary = f"{min(self.addresses)} {REDIS_PORT}"
            role = "" if self.ip == min(self.addresses) else f"replicaof {primary}"
            common = f"dir {directory}\nprotected-mode no"
            (directory / "server.conf").write_text(common + VALKEY + role)
            (directory / "sentinel.conf").write_text(common + SENTINEL.format(primary=primary))
            self.spawn([self.binary, directory / "sentinel.conf", "--sentinel"])
            self.sentinel = redis.Redis(self.ip, SENTINEL_PORT)
            # With the default periods, a former primary accepts commands for another 8 s or more after it is back.
            periods = "SENTINEL DEBUG publish-period 200 info-period 200".split()
            wait_for_reply("Sentinel has started", lambda: self.sentinel.execute_command(*periods))
        self.process = self.spawn([self.binary, directory / "server.conf"])

    def connect(self):
        sentinels = [(address, SENTINEL_PORT) for address in self.addresses]
        return redis.Sentinel(sentinels, socket_timeout=TIMEOUT_SECONDS).master_for("main")

    def primary(self):
        return self.sentinel.sentinel_masters()["main"]

    def wait_for_failover(self, failed):
        wait_for_reply(f"{failed.name} is not the primary", lambda: self.primary()["ip"] != failed.ip)

    def wait_until_ready(self):
        wait_for_reply(f"{self.name} sees a primary with two replicas", self.is_ready)

    def is_ready(self):
        primary = self.primary()
        replicas = self.sentinel.sentinel_slaves("main")
        peers = [primary, *replicas, *self.sentinel.sentinel_sentinels("main")]
        if len(peers) < 5 or any(peer["is_sdown"] or peer["is_disconnected"] for peer in peers):
            return False
        with redis.Redis(primary["ip"], REDIS_PORT) as server:
            return server.info("replication").get("min_slaves_good_slaves") == 2


def wait_for_reply(description, condition):
    def holds():
        with contextlib.suppress(redis.ConnectionError):
            return condition()

    wait_until(description, holds)


@contextlib.contextmanager
def killed(cluster, node):
    node.kill()
    yield
    node.start()


@contextlib.contextmanager
def paused(cluster, node):
    node.process.send_signal(signal.SIGSTOP)
    yield
    node.process.send_signal(signal.SIGCONT)


@contextlib.contextmanager
def cut_off(cluster, node):
    """Drops all packets between a node and its peers. Clients can still reach it."""
    links = [link for link in itertools.permutations(cluster.nodes, 2) if node in link]
    cluster.change_rules("add", links)
    yield
    cluster.change_rules("del", links)


def wait_until_healthy(cluster):
    for node in cluster.nodes:
        assert node.process.poll() is None, f"{node.name} has exited on its own"
        node.wait_until_ready()


def inject_faults(cluster, workload, options):
    workload.wait_for_progress()
    for number, fault in zip(range(options.faults), itertools.cycle([killed, paused, cut_off])):
        # Nine faults cover each kind on each node.
        node = cluster.nodes[(number + number // 3) % 3]
        with fault(cluster, node):
            time.sleep(options.fault_seconds)
            for other in node.peers:
                other.wait_for_failover(node)
            workload.wait_for_progress()
        wait_until_healthy(cluster)
        workload.wait_for_progress()


def test(workload, options, directory):
    # Named network namespaces are files in /run/netns, so they disappear with this private mount.
    subprocess.run(["mount", "-t", "tmpfs", "locks", "/run"], check=True)
    kind = SloopNode if options.sloop else ValkeyNode
    cluster = Cluster([kind(number, options.sloop or options.valkey, directory) for number in [1, 2, 3]])
    cluster.start()
    wait_until_healthy(cluster)
    with ThreadPoolExecutor(workload.CLIENTS) as threads:
        runs = threads.map(workload.run, itertools.islice(itertools.cycle(cluster.nodes), workload.CLIENTS))
        try:
            inject_faults(cluster, workload, options)
        finally:
            workload.is_over.set()
    list(runs)
    return 0 if workload.check(cluster) or options.valkey else 1


def main(workload, description):
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    server = parser.add_mutually_exclusive_group(required=True)
    server.add_argument("--sloop", help="path of the binary")
    server.add_argument("--valkey", help="path of valkey-server, to test it with two replicas and three Sentinels")
    parser.add_argument("--faults", type=int, default=6, help="number of faults (default: %(default)s)")
    parser.add_argument("--fault-seconds", type=float, default=0, help="minimum duration of a fault (default: 0)")
    options = parser.parse_args()
    if directory := os.environ.get("LOCKS_DIRECTORY"):
        return test(workload, options, directory)
    if reason := missing_prerequisite():
        return f"{parser.prog} cannot run: {reason}"
    directory = tempfile.mkdtemp(prefix="sloop-locks-")
    if run_in_private_namespaces({"LOCKS_DIRECTORY": directory}) != 0:
        return f"the test has failed: the logs of the nodes are in {directory}"
    shutil.rmtree(directory)
    return 0


if __name__ == "__main__":
    sys.exit(main(Workload(), __doc__))
