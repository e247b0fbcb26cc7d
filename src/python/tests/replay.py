"""Checks that `Call` makes the same decisions as the Rust one: replay.py SIMULATOR SCENARIO:SEED...

The simulator's trace has every input of its clients' calls, and the effect. This gives the same inputs to Python.
"""

import dataclasses
import json
import subprocess
import sys
from collections import Counter, defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parents[1] / "src"))

from sloop._call import Call, Profile, Route
from sloop._effects import Effect
from sloop._failure import classify
from sloop._hedger import Hedger
from sloop._protocol import Reader
from sloop.errors import Error, Unavailable

# That of the simulator's clients.
HEDGE_PERCENT = 20
# The replay proves little unless the traces have all of these.
REQUIRED = {"Connect", "Standby", "Send", "Wait", "Discover", "Ping", "Succeed", "Fail", "TimeOut", "probe", "hedged"}


def events(simulator: str, scenario: str, seed: str) -> Iterator[tuple[int, str, dict[str, Any]]]:
    """Yields the time, the client and the record of each line about a call."""
    command = [simulator, "--scenario", scenario, "--seed", seed, "--trace"]
    for line in subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout.splitlines():
        words = line.split(maxsplit=3)
        if words[2:3] == ["call"]:
            yield int(words[0].replace(".", "")), words[1], json.loads(words[3])


def decode_error(node: str | None, encoded: str | None) -> Error:
    if encoded:
        return Reader(bytes.fromhex(encoded)).error()
    lost = Unavailable("the connection was lost")
    lost.nothing_written = node is None
    return lost


def handle(call: Call, name: str, arguments: list[Any], now: int) -> Effect:
    if name == "failed":
        node, encoded, jitter = arguments
        return call.on_failed(node, classify(decode_error(node, encoded)), jitter, now)
    effect: Effect = getattr(call, name if name == "start" else f"on_{name}")(*arguments, now)
    return effect


def replay(simulator: str, run: str, seen: Counter[str]) -> None:
    hedgers: defaultdict[str, Hedger] = defaultdict(lambda: Hedger(HEDGE_PERCENT))
    calls: dict[str, Call] = {}
    for now, client, record in events(simulator, *run.split(":")):
        if "profile" in record:
            calls[client] = Call(Profile(*record["profile"]), Route(*record["route"]), hedgers[client], now)
            seen["calls"] += 1
        elif "probe" in record:
            hedgers[client].on_probe(record["probe"][0], record["probe"][1], now)
            seen["probe"] += 1
        else:
            effect = handle(calls[client], record["input"][0], record["input"][1:], now)
            actual = json.loads(json.dumps([type(effect).__name__, *dataclasses.astuple(effect)]))
            if (actual, calls[client].wake_at) != (record["effect"], record["wake"]):
                sys.exit(f"{run}, {client} at {now}: Python has {actual} until {calls[client].wake_at}, Rust {record}")
            seen[actual[0]] += 1
            seen["hedged"] += actual[:2] == ["Succeed", True]


def main(simulator: str, *runs: str) -> None:
    seen: Counter[str] = Counter()
    for run in runs:
        replay(simulator, run, seen)
    print(dict(seen))
    if missing := REQUIRED - set(+seen):
        sys.exit(f"the traces lack {sorted(missing)}: choose other seeds")


if __name__ == "__main__":
    main(*sys.argv[1:])
