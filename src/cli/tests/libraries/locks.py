"""Runs redis-py's Lock and the rate limiter of Flask-Limiter against three nodes, while nodes are killed and paused.

    /var/tmp/sloop-pip-tools/bin/python src/cli/tests/libraries/locks.py --sloop target/release/sloop --faults 50

The test fails if a lock has two holders within their leases, or if more attempts pass a limit than it allows.
"""

import argparse
import collections
import contextlib
import itertools
import os
import signal
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import limits
import redis
from sessions import HOST, Cluster, wait_until

LEASE_SECONDS = 1
LIMIT = limits.parse("10/day")


class Workload:
    def __init__(self):
        self.is_over = threading.Event()
        # The periods in which a client was entitled to the lock.
        self.leases = []
        # The user of each attempt that has passed the limit.
        self.passed = []
        self.user = 0

    def run(self, url):
        client = redis.Redis.from_url(url)
        limiter = limits.strategies.FixedWindowRateLimiter(limits.storage.storage_from_string(url))
        while not self.is_over.wait(0.005):
            with contextlib.suppress(redis.RedisError):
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

    def check(self):
        leases = sorted((start, end) for start, end in self.leases if start < end)
        for earlier, later in itertools.pairwise(leases):
            assert earlier[1] <= later[0], f"the lock had two holders, during {earlier} and {later}"
        [(user, passed)] = collections.Counter(self.passed).most_common(1)
        assert passed == LIMIT.amount, f"{passed} attempts of user {user} have passed the limit of {LIMIT}"
        print(f"{len(leases)} leases without an overlap, {self.user} limits reached and none exceeded")


def inject_faults(cluster, workload, count):
    for number, port in zip(range(count), itertools.cycle(cluster.PORTS)):
        workload.wait_for_progress()
        if number % 2:
            cluster.nodes[port].send_signal(signal.SIGSTOP)
            workload.wait_for_progress()
            cluster.nodes[port].send_signal(signal.SIGCONT)
        else:
            cluster.kill_node(port)
            workload.wait_for_progress()
            cluster.start_node(port)
        cluster.wait_until_ready()


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--sloop", required=True, type=os.path.abspath, help="path of the binary")
    parser.add_argument("--faults", type=int, default=6, help="number of kills and pauses (default: %(default)s)")
    options = parser.parse_args()
    workload = Workload()
    with tempfile.TemporaryDirectory(prefix="sloop-locks-") as directory, contextlib.ExitStack() as cleanup:
        cluster = Cluster(options.sloop, Path(directory), cleanup)
        cluster.start()
        urls = [f"redis://:{cluster.token}@{HOST}:{port + 2}?socket_timeout=2" for port in cluster.PORTS * 2]
        runs = cleanup.enter_context(ThreadPoolExecutor(len(urls))).map(workload.run, urls)
        cleanup.callback(workload.is_over.set)
        inject_faults(cluster, workload, options.faults)
    list(runs)
    workload.check()


if __name__ == "__main__":
    main()
