"""Runs a shop in each language through a kill, a pause, a cut and a rolling restart of three nodes.

    sudo "$(which python3)" src/tools/system-tests/clients/faults.py --sloop target/debug/sloop [LANGUAGE..]

A shop gets the nodes' addresses, and works until its input ends. It fills carts, adds to an ordinary and a linearizable
counter, reads both, and holds a lock that all shops share. It prints `START END OUTCOME KIND ARGUMENT..` for each
request, and whenever it has held the lock. The Rust shop is built by `cargo build --example shop`.

Each count must lie between the acknowledged adds and those plus the unknown ones, and likewise each cart. The lock must
never have two holders, every read must succeed within 1.5 s, and no request may fail during the restart.
"""

import argparse
import collections
import contextlib
import itertools
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import applications
import launcher
from applications import HERE, ROOT
from namespaces import Cluster, Node, missing_prerequisite, run_in_private_namespaces

LANGUAGES = ["rust", "python", "typescript", "go"]
MAX_READ_SECONDS = 1.5
# Each fault outlasts the timeout of a request, so a client that does not fail over cannot wait it out.
FAULT_SECONDS = 7
# The time for the clients to return to a node, and for the requests of one phase to end before the next.
CALM_SECONDS = 6
DIRECTORY_VARIABLE = "SLOOP_SHOPS_DIR"


class Event(NamedTuple):
    start: float
    end: float
    outcome: str
    kind: str
    arguments: list[str]

    @classmethod
    def parse(cls, line: str) -> Event:
        start, end, outcome, kind, *arguments = line.split()
        return cls(float(start), float(end), outcome, kind, arguments)


def build(language: str, sloop: Path, directory: Path) -> list[str]:
    """Returns the command of a shop."""
    if language == "typescript":
        return applications.typescript(directory, {"shop": (HERE / "shop.ts").read_text()})["shop"]
    if language == "go":
        return applications.go(directory, {"shop": (HERE / "shop/main.go").read_text()})["shop"]
    if language == "python":
        return ["env", f"PYTHONPATH={ROOT / 'src/python/src'}", sys.executable, "-B", str(HERE / "shop.py")]
    return [str(sloop.parent / "examples/shop")]


def inject_faults(cluster: Cluster) -> dict[str, tuple[float, float]]:
    """Returns the start and the end of each fault."""
    phases = {}

    @contextlib.contextmanager
    def phase(name: str) -> Iterator[None]:
        time.sleep(CALM_SECONDS)
        start = time.time()
        yield
        for node in cluster.nodes:
            node.wait_until_ready()
        phases[name] = start, time.time()

    killed, paused, isolated = cluster.nodes
    with phase("kill"):
        killed.kill()
        time.sleep(FAULT_SECONDS)
        killed.start()
    with phase("pause"):
        paused.process.send_signal(signal.SIGSTOP)
        time.sleep(FAULT_SECONDS)
        paused.process.send_signal(signal.SIGCONT)
    with phase("cut"):
        links = [link for link in itertools.permutations(cluster.nodes, 2) if isolated in link]
        cluster.change_rules("add", links)
        time.sleep(FAULT_SECONDS)
        cluster.change_rules("del", links)
    with phase("restart"):
        for node in cluster.nodes:
            node.process.terminate()
            node.process.wait()
            node.start()
            node.wait_until_ready()
    return phases


def check_data(events: list[Event], node: Node) -> Iterator[str]:
    """Compares the counters and carts of one shop with its writes."""
    writes = collections.defaultdict(list)
    for event in events:
        if event.kind in ("set", "count", "add"):
            writes[event.kind, event.arguments[0]].append(event)
    for (kind, key), history in writes.items():
        acknowledged = [event for event in history if event.outcome == "ok"]
        possible = [event for event in history if event.outcome != "failed"]
        if kind == "add":
            count = int(node.request("GET", f"/kv/{key}", headers={"Accept": "application/octet-stream"}))
        else:
            [entry] = json.loads(node.request("POST", "/batch/get?r=3", json.dumps({"keys": [key]})))["results"]
            count = entry.get("counters", {}).get("n", 0)
        if kind == "set":
            items = set(entry.get("fields", {}))
            if not {it.arguments[1] for it in acknowledged} <= items <= {it.arguments[1] for it in possible}:
                yield f"{key} has the wrong items: {sorted(items)}"
        else:
            print(f"  {key} is {count}: {len(acknowledged)} acknowledged, {len(possible) - len(acknowledged)} unknown")
            if not len(acknowledged) <= count <= len(possible):
                yield f"{key} has the wrong count"


def check_requests(events: list[Event], phases: dict[str, tuple[float, float]]) -> Iterator[str]:
    for event in events:
        if event.kind == "read" and (event.outcome != "ok" or event.end - event.start > MAX_READ_SECONDS):
            yield f"a read took {event.end - event.start:.2f} s: {event}"
    for name, (start, end) in phases.items():
        during = [event for event in events if event.start < end and event.end > start]
        failed = [event for event in during if event.outcome != "ok"]
        read, write = (
            max((event.end - event.start for event in during if event.kind in kinds), default=0)
            for kinds in [("read",), ("set", "count", "add")]
        )
        print(f"  {name}: {len(failed)} of {len(during)} failed; slowest read {read:.2f} s, write {write:.2f} s")
        if name == "restart":
            yield from (f"the restart failed a request: {event}" for event in failed)
        succeeded = {event.kind for event in during if event.outcome == "ok" and event.start > start}
        for kind in {"set", "count", "add", "read", "hold"} - succeeded:
            yield f"no {kind} succeeded during the {name}"


def check_lock(events: list[Event]) -> Iterator[str]:
    holds = sorted(event for event in events if event.kind == "hold")
    print(f"the lock was held {len(holds)} times")
    for earlier, later in itertools.pairwise(holds):
        if later.start < earlier.end or int(later.arguments[0]) <= int(earlier.arguments[0]):
            yield f"the lock had two holders, or its token did not rise: {earlier} and {later}"


def test(sloop: Path, languages: list[str], directory: Path) -> list[str]:
    """Returns the violations."""
    commands = {language: build(language, sloop, directory / language) for language in languages}
    cluster = Cluster([Node(number, sloop, directory) for number in range(1, 4)])
    cluster.start()
    for node in cluster.nodes:
        node.wait_until_ready()
    shops = []
    for language, command in commands.items():
        port = launcher.HTTP_PORT if language in ("typescript", "go") else launcher.PORT
        addresses = ",".join(f"{node.ip}:{port}" for node in cluster.nodes)
        with open(directory / f"{language}.out", "w") as out, open(directory / f"{language}.log", "w") as log:
            shops.append(subprocess.Popen([*command, addresses], stdin=subprocess.PIPE, stdout=out, stderr=log))
    phases = inject_faults(cluster)

    violations = []
    for language, shop in zip(languages, shops, strict=True):
        shop.communicate(timeout=60)
        if shop.returncode != 0:
            violations.append(f"{language}: the shop exited with code {shop.returncode}")
    everything = []
    for language in languages:
        print(language)
        events = [Event.parse(line) for line in (directory / f"{language}.out").read_text().splitlines()]
        found = [*check_data(events, cluster.nodes[0]), *check_requests(events, phases)]
        violations += [f"{language}: {violation}" for violation in found]
        everything += events
    cluster.stop()
    return [*violations, *check_lock(everything)]


def main() -> int:
    parser = argparse.ArgumentParser(description="Runs a shop in each language through node failures.")
    parser.add_argument("--sloop", type=Path, default=ROOT / "target/debug/sloop", help="the binary")
    parser.add_argument("languages", nargs="*", choices=LANGUAGES, help="all by default")
    options = parser.parse_args()
    if directory := os.environ.get(DIRECTORY_VARIABLE):
        # Named network namespaces are files in /run/netns, so they disappear with this private mount.
        subprocess.run(["mount", "-t", "tmpfs", "shops", "/run"], check=True)
        violations = test(options.sloop.absolute(), options.languages or LANGUAGES, Path(directory))
        print("\n".join(violations) or "no violations")
        return 1 if violations else 0
    if reason := missing_prerequisite():
        print(f"faults.py cannot run: {reason}", file=sys.stderr)
        return 2
    directory = tempfile.mkdtemp(prefix="sloop-shops-")
    code: int = run_in_private_namespaces({DIRECTORY_VARIABLE: directory})
    if code == 0:
        shutil.rmtree(directory)
    else:
        print(f"the logs of the nodes and the shops are in {directory}")
    return code


if __name__ == "__main__":
    sys.exit(main())
