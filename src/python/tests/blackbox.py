"""Examines sloop from outside: real processes, cut links, pauses and kills, and a judge that shares no code with sloop.

    sudo python3 src/python/tests/blackbox.py --duration 10m --seed 7 --sloop target/release/sloop

Exit codes: 0 the cluster kept every promise; 1 it broke one; 2 the examination cannot run on this machine.
docs/SIMULATION.md says what is judged.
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

import sloop
from clients import LATE_MAX, Client, Record, numbers
from checker import Violation
from nodes import NODES, PORT, Cluster, missing, run_in_private_namespaces

CLIENTS = 16
# Seconds with faults in a round. Then all faults end, and the keys of the round are judged at rest.
ROUND_SECONDS = 50
# All copies must be equal so long after the last fault.
REST_SECONDS_MAX = 60
PROGRESS_SECONDS = 10
# Violations of one kind that a round shows.
SHOWN_MAX = 5
FOLDER = "SLOOP_EXAMINATION_FOLDER"


class Examination:
    def __init__(self, options, folder):
        self.options, self.folder = options, folder
        self.cluster = Cluster(options.sloop, folder, options.seed)
        self.found, self.latest, self.totals = collections.Counter(), (0.0, ""), collections.Counter()
        # Values of all keys of earlier rounds, as they were at rest.
        self.settled = {}

    def say(self, text):
        print(f"{self.cluster.now():6.0f} s  {text}", flush=True)

    def run(self):
        clock = datetime.datetime.now().strftime("%H:%M:%S.%f")[:-3]
        self.say(f"{NODES} nodes start at {clock}, seed {self.options.seed}")
        self.cluster.start()
        ring = self.wait_for_cluster()
        self.say(f"{NODES} nodes serve {CLIENTS} clients, faults begin")
        seconds = self.options.duration
        rounds = max(1, round(seconds / ROUND_SECONDS))
        for number in range(rounds):
            record = Record(self.cluster, ring, number)
            asyncio.run(self.run_clients(record, self.cluster.now() + seconds / rounds))
            if self.cluster.find_ended() is None:
                self.judge_rest(record)
            if (ended := self.cluster.find_ended()) is not None:
                record.violations.append(Violation("a node ended by itself", detail=ended))
            self.report(record)
            if ended is not None:
                break
        self.cluster.stop()
        return self.conclude()

    def wait_for_cluster(self):
        """Waits until all nodes have the same ring with all of them in it, and returns it."""
        while self.cluster.now() < REST_SECONDS_MAX:
            rings = [self.ask_all(node, [sloop.ring()]) for node in self.cluster.nodes]
            if None not in rings and all(len(ring.nodes) == NODES and ring.hash == rings[0][0].hash for [ring] in rings):
                # Without it no late answer could be judged.
                for node in self.cluster.nodes:
                    node.open_schedule().close()
                return rings[0][0]
            time.sleep(0.1)
        raise SystemExit(f"the nodes did not form a cluster within {REST_SECONDS_MAX} s: see {self.folder}/*.log")

    def ask_all(self, node, calls):
        """The answers of a node to these calls, in their order; None if one of them failed."""
        try:
            with sloop.Connection(f"{node.address}:{PORT}") as connection:
                return connection.pipeline(calls)
        except (OSError, sloop.Error):
            return None

    async def run_clients(self, record, until):
        """Lets clients work under faults until then, or until a node ends by itself."""
        watch = asyncio.create_task(record.watch_own_process())
        faults = asyncio.create_task(self.cluster.inject_faults(until))
        clients = [Client(number, self.cluster, record, self.options.seed) for number in range(CLIENTS)]
        working = asyncio.gather(*(client.run(faults.done) for client in clients))
        while not working.done():
            await asyncio.wait([working], timeout=PROGRESS_SECONDS)
            self.say(f"{listed(record.counts)}; {len(record.violations)} violations")
            if self.cluster.find_ended() is not None:
                return
        await asyncio.gather(working, faults)
        await self.wait_for_answers(record, clients)
        watch.cancel()

    async def wait_for_answers(self, record, clients):
        """Waits until every call has its answer, also those that no client waits for any more."""
        limit = self.cluster.now() + 10
        while unanswered := [call for client in clients for call in client.connections.unanswered()]:
            if limit < self.cluster.now():
                for node, sent, deadline_ms in unanswered:
                    detail = f"{node.name} has not answered a call of {sent:.3f} s with a deadline of {deadline_ms} ms"
                    record.violations.append(Violation("a call is never answered", detail=detail))
                return
            await asyncio.sleep(0.05)

    def judge_rest(self, record):
        """Waits until all copies are equal, and judges what can be read then."""
        done = sum(write.is_acknowledged() for write in record.writes)
        if done <= len(record.writes) / 2:
            detail = f"{done} of {len(record.writes)} were acknowledged"
            record.violations.append(Violation("most writes fail", detail=detail))
        limit = self.cluster.now() + REST_SECONDS_MAX
        self.wait_for_delivery(limit)
        unequal = self.find_unequal(record, record.keys)
        while unequal and self.cluster.now() < limit and self.cluster.find_ended() is None:
            time.sleep(0.2)
            unequal = self.find_unequal(record, list(unequal))
        for key, copies in unequal.items():
            held = "; ".join(f"{name} {describe(versions)}" for name, versions in copies.items())
            record.violations.append(Violation("copies of a key stay different", key, detail=held))
        found = self.read_all([*record.keys, *self.settled])
        if found is None:
            detail = f"no read of all {len(record.keys) + len(self.settled)} keys succeeded for {REST_SECONDS_MAX} s"
            record.violations.append(Violation("keys cannot be read from all owners", detail=detail))
            return
        for key in record.keys:
            present = record.end_read(key, self.cluster.nodes[-1], self.cluster.now(), found[key])
            record.violations.extend(record.histories[key].judge_rest(set(present)))
        # Nobody has written the keys of earlier rounds since they were judged.
        for key, before in self.settled.items():
            if (now := sorted(found[key].values())) != before:
                detail = f"it held {before}, and holds {now}"
                record.violations.append(Violation("a key changed though nobody wrote it", key, detail=detail))
        self.settled = {key: sorted(answer.values()) for key, answer in found.items()}

    def wait_for_delivery(self, limit):
        """Waits until all has arrived that nodes sent each other before. After a cut the kernel sends it again, up to
        several seconds later, and a forwarded write in it is done only then."""
        waiting = {node: node.unacknowledged() for node in self.cluster.nodes}
        while any(waiting.values()) and self.cluster.now() < limit and self.cluster.find_ended() is None:
            time.sleep(0.05)
            waiting = {node: before & node.unacknowledged() for node, before in waiting.items()}

    def find_unequal(self, record, keys):
        """Keys whose copies differ: {key: {node: versions}}."""
        copies = {key: {} for key in keys}
        for node in self.cluster.nodes:
            answers = self.ask_all(node, [sloop.siblings(key) for key in keys]) or [None] * len(keys)
            for key, answer in zip(keys, answers):
                # A node that does not own a key holds a copy only until the owners have it.
                if answer is None or answer.copies or node.name in record.owners[key]:
                    versions = answer and frozenset((copy.dot, copy.operation, copy.value) for copy in answer.copies)
                    copies[key][node.name] = versions
        return {key: held for key, held in copies.items() if None in held.values() or len(set(held.values())) > 1}

    def read_all(self, keys):
        """What all owners together hold of every key: {key: answer}; None if they cannot be read."""
        limit = self.cluster.now() + REST_SECONDS_MAX
        while self.cluster.now() < limit and self.cluster.find_ended() is None:
            answers = self.ask_all(self.cluster.nodes[-1], [sloop.get(key, quorum=3, strict=True) for key in keys])
            if answers is not None:
                return dict(zip(keys, answers))
            time.sleep(0.2)
        return None

    def report(self, record):
        """Shows the violations of a round, and keeps the whole history of their keys in files."""
        self.totals.update(record.counts)
        self.latest = max(self.latest, record.latest)
        shown = collections.Counter()
        for violation in record.violations:
            shown[violation.what] += 1
            if shown[violation.what] <= SHOWN_MAX:
                self.show(record, violation)
        self.found.update(shown)
        self.say(f"the cluster is at rest, {len(record.keys)} keys are judged: {len(record.violations)} violations")

    def show(self, record, violation):
        print(f"\nVIOLATION: {violation.what}")
        if violation.detail:
            print(f"  {violation.detail}")
        if violation.key:
            path = f"{self.folder}/{violation.key.decode()}.history"
            with open(path, "w") as file:
                history = record.histories.get(violation.key)
                file.writelines(self.tell(history.writes, history.reads) if history else [])
            print(f"  key {violation.key.decode()}, all that was done with it: {path}")
            sys.stdout.writelines(self.tell(violation.writes))
        sys.stdout.flush()

    def tell(self, writes, reads=()):
        """Lines that tell these writes and reads in their order, with the faults around them."""
        steps = [(read.sent, f"read on {read.node}: showed {numbers(read.shown)}") for read in reads]
        for write in writes:
            name = f"{'delete' if write.is_delete else 'put'} #{write.number}"
            basis = f"with the context of {write.source}" if write.source else write.basis
            for at, one in enumerate(write.tries):
                asked = f"{name} {basis}" if at == 0 else f"retry of {name}"
                steps.append((one.sent, f"{asked}, on {one.node}: {one.told}"))
        first, last = min(steps, default=(0,))[0], max(steps, default=(0,))[0]
        for since, to, text in self.cluster.faults:
            if since <= last + 1 and first - 1 <= to:
                steps.append((since, f"-- {text} until {to:.3f} s"))
        return [f"  {moment:9.3f} s  {text}\n" for moment, text in sorted(steps)]

    def conclude(self):
        nodes, judge = (sum(resource.getrusage(who)[:2]) for who in (resource.RUSAGE_CHILDREN, resource.RUSAGE_SELF))
        print(f"\nfaults: {listed(self.cluster.counts)}")
        print(f"clients: {listed(self.totals)}")
        print(f"latest answer: {self.latest[0]:.2f} s after its deadline, {LATE_MAX} s are allowed ({self.latest[1]})")
        print(f"processor time: {nodes:.0f} s of the nodes, {judge:.0f} s of clients and judge, in {self.cluster.now():.0f} s")
        print(f"violations: {listed(self.found) or 'none'}")
        if not self.found:
            return 0
        again = f"--duration {self.options.duration:g}s --seed {self.options.seed} --sloop {self.options.sloop}"
        print(f"the same faults again: sudo python3 {sys.argv[0]} {again}")
        return 1


def describe(versions):
    """Versions of a key that one node holds; None if the node did not answer."""
    if versions is None:
        return "does not answer"
    texts = (f"{dot.actor:016x}:{dot.counter} {'a tombstone' if value is None else value}" for dot, _, value in versions)
    return f"holds {', '.join(sorted(texts)) or 'nothing'}"


def listed(counts):
    return ", ".join(f"{count} x {what}" for what, count in sorted(counts.items()))


def duration(text):
    """Seconds of a time such as 90s, 10m or 2h."""
    units = {"s": 1, "m": 60, "h": 3600}
    if text[-1:] not in units:
        raise argparse.ArgumentTypeError(f"{text!r} is not a time such as 90s or 10m")
    return float(text[:-1]) * units[text[-1]]


def parse():
    parser = argparse.ArgumentParser(description="Examines sloop from outside, under faults of real processes.")
    parser.add_argument("--duration", type=duration, default="1m", help="how long faults are injected (1m)")
    parser.add_argument("--seed", type=int, default=random.randrange(2**32), help="decides the faults and the requests")
    parser.add_argument("--sloop", default="target/release/sloop", help="the binary (target/release/sloop)")
    return parser.parse_args()


def main():
    options = parse()
    if folder := os.environ.get(FOLDER):
        # The names of namespaces are files in /run/netns. They vanish with the private mount.
        subprocess.run(["mount", "-t", "tmpfs", "examination", "/run"], check=True)
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
        return Examination(options, folder).run()
    why = missing()
    if why is None and not os.access(options.sloop, os.X_OK):
        why = f"{options.sloop} is no program: build it with `cargo build --release`, or name another one by --sloop"
    if why is not None:
        print(f"blackbox.py cannot run: {why}", file=sys.stderr)
        return 2
    folder = tempfile.mkdtemp(prefix="sloop-examination-")
    code = run_in_private_namespaces({FOLDER: folder})
    if code == 0:
        shutil.rmtree(folder)
    else:
        print(f"logs of the nodes and histories of keys: {folder}")
    return code


if __name__ == "__main__":
    sys.exit(main())
