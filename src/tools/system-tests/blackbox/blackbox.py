"""A Jepsen-style black-box test: real processes, network partitions, pauses and crashes, and a checker that shares no
code with sloop.

    sudo "$(which python3)" src/tools/system-tests/blackbox/blackbox.py \\
        --duration 10m --seed 7 --sloop target/release/sloop

The exit code is 0 if all guarantees held, 1 if one was violated, and 2 if the test cannot run on this machine.
docs/internals/testing.md lists the checks.
"""

import argparse
import asyncio
import collections
import datetime
import os
import random
import resource
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
sys.path.insert(0, str(Path(__file__).resolve().parents[3] / "python/src"))
sys.path.insert(0, str(Path(__file__).resolve().parents[3] / "python/tests"))

import raw
import sloop
from checker import Violation
from clients import MAX_OVERRUN, Client, Recorder, format_writes
from namespaces import NODES, Cluster, Node, missing_prerequisite, run_in_private_namespaces

CLIENTS = 16
# Duration of the faults in one round. Then all faults are healed, and the final state of the round's keys is checked.
ROUND_SECONDS = 50
# All replicas must converge within this time after the last fault.
SETTLE_SECONDS = 60
PROGRESS_SECONDS = 10
# Maximum number of violations of one kind that are printed per round.
MAX_PRINTED = 5
DIRECTORY_VARIABLE = "SLOOP_BLACKBOX_DIR"


class BlackBoxTest:
    def __init__(self, options, directory):
        self.options = options
        self.directory = directory
        self.cluster = Cluster([Node(number, options.sloop, directory) for number in range(1, NODES + 1)], options.seed)
        self.violation_counts = collections.Counter()
        self.totals = collections.Counter()
        self.worst_overrun = 0.0, ""
        # The final values of all keys from earlier rounds.
        self.settled = {}

    def log(self, text):
        print(f"{self.cluster.now():6.0f} s  {text}", flush=True)

    def run(self):
        clock = datetime.datetime.now().strftime("%H:%M:%S.%f")[:-3]
        self.log(f"{NODES} nodes start at {clock}, seed {self.options.seed}")
        self.cluster.start()
        ring = self.wait_for_cluster()
        self.log(f"{NODES} nodes serve {CLIENTS} clients, faults begin")
        seconds = self.options.duration
        rounds = max(1, round(seconds / ROUND_SECONDS))
        for number in range(rounds):
            recorder = Recorder(self.cluster, ring, number)
            asyncio.run(self.run_clients(recorder, self.cluster.now() + seconds / rounds))
            if self.cluster.find_exited() is None:
                self.check_final_state(recorder)
            if (exited := self.cluster.find_exited()) is not None:
                recorder.violations.append(Violation("a node exited unexpectedly", detail=exited))
            self.report(recorder)
            if exited is not None:
                break
        self.cluster.stop()
        return self.summarize()

    def wait_for_cluster(self):
        """Waits until all nodes report the same ring, which contains all of them, and returns it."""
        while self.cluster.now() < SETTLE_SECONDS:
            rings = [self.query(node, [raw.ring()]) for node in self.cluster.nodes]
            hashes = {responses and responses[0].hash for responses in rings}
            if None not in rings and len(hashes) == 1 and all(len(ring.nodes) == NODES for [ring] in rings):
                # Fail early if the scheduler statistics that the deadline check needs are unavailable.
                for node in self.cluster.nodes:
                    node.open_schedstat().close()
                return rings[0][0]
            time.sleep(0.1)
        raise SystemExit(f"the nodes did not form a cluster within {SETTLE_SECONDS} s: see {self.directory}/*.log")

    def query(self, node, requests):
        """Returns a node's responses to these requests in order, or None if any of them fails."""
        try:
            with raw.Connection(f"{node.ip}:{node.port}") as connection:
                return connection.pipeline(requests)
        except OSError, sloop.Error:
            return None

    async def run_clients(self, recorder, until):
        """Runs the clients under faults until the given time, or until a node exits unexpectedly."""
        stall_detector = asyncio.create_task(recorder.detect_stalls())
        faults = asyncio.create_task(self.cluster.inject_faults(until))
        clients = [Client(number, self.cluster, recorder, self.options.seed) for number in range(CLIENTS)]
        working = asyncio.gather(*(client.run(faults.done) for client in clients))
        while not working.done():
            await asyncio.wait([working], timeout=PROGRESS_SECONDS)
            self.log(f"{format_counts(recorder.counts)}; {len(recorder.violations)} violations")
            if self.cluster.find_exited() is not None:
                return
        await asyncio.gather(working, faults)
        await self.wait_for_responses(recorder, clients)
        stall_detector.cancel()

    async def wait_for_responses(self, recorder, clients):
        """Waits until every request has a response, including those whose clients have timed out."""
        limit = self.cluster.now() + 10
        while in_flight := [request for client in clients for request in client.connections.in_flight()]:
            if self.cluster.now() > limit:
                for node, sent, deadline_ms in in_flight:
                    detail = f"{node.name}, request of {sent:.3f} s, deadline {deadline_ms} ms"
                    recorder.violations.append(Violation("request without a response", detail=detail))
                return
            await asyncio.sleep(0.05)

    def check_final_state(self, recorder):
        """Waits until all replicas have converged, and checks the values that can be read then."""
        done = sum(write.is_acknowledged() for write in recorder.writes)
        if done <= len(recorder.writes) / 2:
            detail = f"{done} of {len(recorder.writes)} were acknowledged"
            recorder.violations.append(Violation("most writes fail", detail=detail))
        limit = self.cluster.now() + SETTLE_SECONDS
        self.wait_for_delivery(limit)
        divergent = self.find_divergent(recorder, recorder.keys)
        while divergent and self.cluster.now() < limit and self.cluster.find_exited() is None:
            time.sleep(0.2)
            divergent = self.find_divergent(recorder, list(divergent))
        for key, replicas in divergent.items():
            detail = "; ".join(f"{name} {describe(versions)}" for name, versions in replicas.items())
            recorder.violations.append(Violation("replicas do not converge", key, detail=detail))
        entries = self.read_all([*recorder.keys, *self.settled])
        if entries is None:
            detail = f"no read of all {len(recorder.keys) + len(self.settled)} keys succeeded for {SETTLE_SECONDS} s"
            recorder.violations.append(Violation("keys cannot be read from all replicas", detail=detail))
            return
        for key in recorder.keys:
            present = recorder.end_read(key, self.cluster.nodes[-1], self.cluster.now(), entries[key])
            recorder.violations.extend(recorder.histories[key].check_final_state(set(present)))
        # The keys of earlier rounds have not been written since they were checked.
        for key, before in self.settled.items():
            if (now := sorted(entries[key].values())) != before:
                detail = f"it held {before}, and holds {now}"
                recorder.violations.append(Violation("a key changed without a write", key, detail=detail))
        self.settled = {key: sorted(entry.values()) for key, entry in entries.items()}

    def wait_for_delivery(self, limit):
        """Waits until all data in flight between nodes has arrived. After a partition, TCP may take several seconds to
        retransmit it, and a forwarded write among it is executed only then."""
        waiting = {node: node.unacknowledged() for node in self.cluster.nodes}
        while any(waiting.values()) and self.cluster.now() < limit and self.cluster.find_exited() is None:
            time.sleep(0.05)
            waiting = {node: before & node.unacknowledged() for node, before in waiting.items()}

    def find_divergent(self, recorder, keys):
        """Returns the keys whose replicas differ, as {key: {node: versions}}."""
        stored = {key: {} for key in keys}
        for node in self.cluster.nodes:
            responses = self.query(node, [raw.siblings(key) for key in keys]) or [None] * len(keys)
            for key, response in zip(keys, responses, strict=True):
                # A node that is not a replica stores a key only until it has handed it off.
                if response is None or response.versions or node.name in recorder.replicas[key]:
                    versions = response and frozenset((v.dot, v.operation, v.value) for v in response.versions)
                    stored[key][node.name] = versions
        return {key: nodes for key, nodes in stored.items() if None in nodes.values() or len(set(nodes.values())) > 1}

    def read_all(self, keys):
        """Reads every key from all of its replicas. Returns {key: entry}, or None if that keeps failing."""
        limit = self.cluster.now() + SETTLE_SECONDS
        while self.cluster.now() < limit and self.cluster.find_exited() is None:
            responses = self.query(self.cluster.nodes[-1], [raw.get(key, quorum=3, strict=True) for key in keys])
            if responses is not None:
                return dict(zip(keys, responses, strict=True))
            time.sleep(0.2)
        return None

    def report(self, recorder):
        """Prints the violations of a round, and saves the full history of their keys to files."""
        self.totals.update(recorder.counts)
        self.worst_overrun = max(self.worst_overrun, recorder.worst_overrun)
        counts = collections.Counter()
        for violation in recorder.violations:
            counts[violation.kind] += 1
            if counts[violation.kind] <= MAX_PRINTED:
                self.print_violation(recorder, violation)
        self.violation_counts.update(counts)
        self.log(f"checked the final state of {len(recorder.keys)} keys: {len(recorder.violations)} violations")

    def print_violation(self, recorder, violation):
        print(f"\nVIOLATION: {violation.kind}")
        if violation.detail:
            print(f"  {violation.detail}")
        if violation.key:
            path = f"{self.directory}/{violation.key.decode()}.history"
            with open(path, "w") as file:
                history = recorder.histories.get(violation.key)
                file.writelines(self.format_timeline(history.writes, history.reads) if history else [])
            print(f"  key {violation.key.decode()}, full history: {path}")
            sys.stdout.writelines(self.format_timeline(violation.writes))
        sys.stdout.flush()

    def format_timeline(self, writes, reads=()):
        """Formats these writes and reads in chronological order, along with the faults around them."""
        events = [(read.sent, f"read on {read.node}: returned {format_writes(read.observed)}") for read in reads]
        for write in writes:
            name = f"{'delete' if write.is_delete else 'put'} #{write.number}"
            mode = f"with the context of {write.source}" if write.source else write.mode
            for index, attempt in enumerate(write.attempts):
                request = f"{name} {mode}" if index == 0 else f"retry of {name}"
                events.append((attempt.sent, f"{request}, on {attempt.node}: {attempt.description}"))
        first = min(events, default=(0,))[0]
        last = max(events, default=(0,))[0]
        for start, end, text in self.cluster.faults:
            if start <= last + 1 and end >= first - 1:
                events.append((start, f"-- {text} until {end:.3f} s"))
        return [f"  {timestamp:9.3f} s  {text}\n" for timestamp, text in sorted(events)]

    def summarize(self):
        nodes, own = (sum(resource.getrusage(who)[:2]) for who in (resource.RUSAGE_CHILDREN, resource.RUSAGE_SELF))
        print(f"\nfaults: {format_counts(self.cluster.counts)}")
        print(f"clients: {format_counts(self.totals)}")
        overrun, text = self.worst_overrun
        print(f"slowest response: {overrun:.2f} s after its deadline, the limit is {MAX_OVERRUN} s ({text})")
        print(f"CPU time: {nodes:.0f} s for the nodes, {own:.0f} s for the test, in {self.cluster.now():.0f} s")
        print(f"violations: {format_counts(self.violation_counts) or 'none'}")
        if not self.violation_counts:
            return 0
        arguments = f"--duration {self.options.duration:g}s --seed {self.options.seed} --sloop {self.options.sloop}"
        print(f"to repeat the same faults: sudo {sys.executable} {sys.argv[0]} {arguments}")
        return 1


def describe(versions):
    """Formats the versions of a key on one node, which are None if the node did not respond."""
    if versions is None:
        return "does not respond"
    texts = (f"{dot.actor:016x}:{dot.counter} {'tombstone' if value is None else value}" for dot, _, value in versions)
    return f"holds {', '.join(sorted(texts)) or 'nothing'}"


def format_counts(counts):
    return ", ".join(f"{count} x {kind}" for kind, count in sorted(counts.items()))


def duration(text):
    """Parses a duration such as 90s, 10m or 2h into seconds."""
    units = {"s": 1, "m": 60, "h": 3600}
    if text[-1:] not in units:
        raise argparse.ArgumentTypeError(f"{text!r} is not a duration such as 90s or 10m")
    return float(text[:-1]) * units[text[-1]]


def parse():
    parser = argparse.ArgumentParser(description="Tests a cluster of real sloop processes under fault injection.")
    parser.add_argument("--duration", type=duration, default="1m", help="how long faults are injected (1m)")
    parser.add_argument("--seed", type=int, default=random.randrange(2**32), help="seed of the faults and the requests")
    parser.add_argument("--sloop", default="target/release/sloop", help="the binary (target/release/sloop)")
    return parser.parse_args()


def main():
    options = parse()
    if directory := os.environ.get(DIRECTORY_VARIABLE):
        # Named network namespaces are files in /run/netns, so they disappear with this private mount.
        subprocess.run(["mount", "-t", "tmpfs", "blackbox", "/run"], check=True)
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
        return BlackBoxTest(options, directory).run()
    reason = missing_prerequisite()
    if reason is None and not os.access(options.sloop, os.X_OK):
        reason = f"{options.sloop} is not executable: run `cargo build --release`, or pass another binary with --sloop"
    if reason is not None:
        print(f"blackbox.py cannot run: {reason}", file=sys.stderr)
        return 2
    directory = tempfile.mkdtemp(prefix="sloop-blackbox-")
    code = run_in_private_namespaces({DIRECTORY_VARIABLE: directory})
    if code == 0:
        shutil.rmtree(directory)
    else:
        print(f"node logs and key histories: {directory}")
    return code


if __name__ == "__main__":
    sys.exit(main())
