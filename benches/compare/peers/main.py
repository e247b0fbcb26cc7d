#!/usr/bin/env python3
"""Compares sloop's three ports with Valkey and PostgreSQL at equal durability. A run takes under two minutes.

    benches/run peers
    benches/run peers --cases create-16 put-16-4000

It needs `gcc`, `valkey-server`, and PostgreSQL's `postgres` and `initdb`. Each system has three nodes, and acknowledges
a write once two have fsynced it. Valkey and PostgreSQL serve reads from their primary alone.

A case is OPERATION-CONNECTIONS, or OPERATION-CONNECTIONS-BYTES for values of other than 100 bytes. The operation is
`put`, `get`, or `create` for a put-if-absent of a new key. Each connection has one request in flight. The table has the
medians of rounds in which the systems take turns. CPU time covers all three nodes, but not the load generator.

The exit status is 1 if a request fails, or if a get does not return a value of its key.
"""

import argparse
import itertools
import math
import re
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from typing import NamedTuple, cast

ROOT = Path(__file__).resolve().parents[3]
sys.path[1:1] = [str(ROOT / path) for path in ("benches", "benches/compare", "src/python/src")]
# Cargo would take a __pycache__ directory in benches/ for a workspace member.
sys.dont_write_bytecode = True

import systems  # noqa: E402
from load import Generator  # noqa: E402
from systems import Operation, System  # noqa: E402

import harness  # noqa: E402

PART = "peers"
KEYS = 3000
VALUE_BYTES = 100
# A value must hold its key, and must fit in a row of PostgreSQL that is stored inline.
MIN_VALUE_BYTES, MAX_VALUE_BYTES = 16, 8000
MAX_CONNECTIONS = 256
PRELOAD_CONNECTIONS = 33
# A round of creates ends early if it has used this many keys per millisecond.
MAX_CREATES_PER_MILLISECOND = 100


class Case(NamedTuple):
    operation: Operation
    connections: int
    value_bytes: int = VALUE_BYTES

    def __str__(self) -> str:
        connections = f"{self.connections} connection{'s' if self.connections > 1 else ''}"
        size = f" of {self.value_bytes:,} bytes" if self.value_bytes != VALUE_BYTES else ""
        return f"{self.operation.capitalize()}s{size}, {connections}"


def parse_case(text: str) -> Case:
    if not (match := re.fullmatch(r"(put|get|create)-(\d+)(?:-(\d+))?", text)):
        raise argparse.ArgumentTypeError(f"{text!r} is not a case such as get-16 or put-16-4000")
    case = Case(cast(Operation, match[1]), int(match[2]), int(match[3] or VALUE_BYTES))
    if not (1 <= case.connections <= MAX_CONNECTIONS and MIN_VALUE_BYTES <= case.value_bytes <= MAX_VALUE_BYTES):
        limits = f"1 to {MAX_CONNECTIONS} connections, and values of {MIN_VALUE_BYTES} to {MAX_VALUE_BYTES} bytes"
        raise argparse.ArgumentTypeError(f"{text!r} must have {limits}")
    return case


class Comparison:
    def __init__(self, workspace: harness.Workspace, options: argparse.Namespace) -> None:
        self._generator = Generator(workspace.path)
        self._systems = systems.start(workspace, options)
        self._rounds: int = options.rounds
        self._milliseconds: int = 50 if options.quick else options.milliseconds
        self._new_keys = (b"%012x" % (i * 0x9E3779B97F4A7C15 % 2**48) for i in itertools.count())
        self._keys = list(itertools.islice(self._new_keys, KEYS // 10 if options.quick else KEYS))
        self._stored_bytes = 0

    def _preload(self, value_bytes: int) -> None:
        for system in self._systems:
            with ExitStack() as stack:
                streams = [system.connect(stack, i) for i in range(PRELOAD_CONNECTIONS)]
                self._generator.run(system, streams, "put", value_bytes, self._keys, math.inf, is_sequential=True)
        self._stored_bytes = value_bytes

    def measure(self, case: Case) -> Iterator[tuple[int, System, dict[str, float]]]:
        """Yields the figures of each round and system."""
        if case.value_bytes != self._stored_bytes:
            self._preload(case.value_bytes)
        with ExitStack() as stack:
            streams = {it: [it.connect(stack, i) for i in range(case.connections)] for it in self._systems}

            def run(system: System, milliseconds: int) -> dict[str, float]:
                keys, is_create = self._keys, case.operation == "create"
                if is_create:
                    keys = list(itertools.islice(self._new_keys, MAX_CREATES_PER_MILLISECOND * milliseconds))
                return self._generator.run(
                    system, streams[system], case.operation, case.value_bytes, keys, milliseconds / 1000, is_create
                )

            # The warm-up lets PostgreSQL's new backends plan their statements and fill their caches.
            for system in self._systems:
                run(system, math.ceil(self._milliseconds / 2))
            for number, system in harness.alternate(self._rounds, self._systems):
                yield number, system, run(system, self._milliseconds)


def measure(workspace: harness.Workspace, options: argparse.Namespace, results: harness.Results) -> None:
    harness.require({"gcc": "gcc", "valkey-server": "valkey-server"})
    harness.require(dict.fromkeys(["postgres", "initdb"], "postgresql, in /usr/lib/postgresql/VERSION/bin"))
    for program in "valkey-server", "postgres":
        results.setup["versions"][program] = harness.output_of(program, "--version")
    comparison = Comparison(workspace, options)
    for case in options.cases:
        for number, system, figures in comparison.measure(case):
            results.add(PART, str(case), system.name, number, figures)


def report(results: harness.Results) -> None:
    def cell(case: str, system: str) -> str:
        rates, costs = (results.values(it, case=case, system=system) for it in ("ops_per_second", "cpu_us"))
        return f"{harness.format_number(median(rates))} ({harness.format_number(median(costs))} µs)" if rates else ""

    names = results.distinct("system", PART)
    print("\nEach cell has the operations per second and, in parentheses, the server CPU time per operation.\n")
    print("| Workload |", " | ".join(names), "|")
    print("|---|" + "--:|" * len(names))
    for case in results.distinct("case", PART):
        print(f"| {case} |", " | ".join(cell(case, name) for name in names), "|")


def main() -> None:
    parser = harness.option_parser(__doc__, port=18700)
    add = parser.add_argument
    cases = [parse_case(f"{operation}-{count}") for operation in ("put", "get") for count in (1, 16, 256)]
    add("--cases", type=parse_case, nargs="+", default=cases, metavar="CASE", help="(default: those of the manual)")
    add("--milliseconds", type=harness.positive, default=600, help="per round and system (default: %(default)s)")
    harness.main("peers", parser.parse_args(), measure, report, has_plots=False)


if __name__ == "__main__":
    main()
