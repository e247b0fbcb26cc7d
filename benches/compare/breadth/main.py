#!/usr/bin/env python3
"""Measures each feature through each interface, as a ratio to a floor from the same run. A run takes a few minutes.

    benches/run breadth
    benches/run breadth lua put/large http

It needs `redis-server`, and `go` and `node` for the rows of those clients. A name selects the rows that have all of its
parts, so `http` selects every row of that interface. A figure is the CPU time per key, command or page of three nodes,
or of Redis with two replicas, and of the `sloop` command or a client if the row is about those. It is the median of
rounds that alternate with the floor's.

The exit status is 1 if a result is wrong, or if a row misses its goal without `--quick`.
"""

import argparse
import subprocess
import sys
from collections import defaultdict
from itertools import groupby
from pathlib import Path
from statistics import median

ROOT = Path(__file__).resolve().parents[3]
sys.path[1:1] = [str(ROOT / path) for path in ("benches", "benches/compare", "src/python/src")]
# Cargo would take a __pycache__ directory in benches/ for a workspace member.
sys.dont_write_bytecode = True

import commands  # noqa: E402
import operations  # noqa: E402
import ranges  # noqa: E402
import stores  # noqa: E402
from rows import Job, Row, WrongResult  # noqa: E402
from servers import Servers  # noqa: E402

import harness  # noqa: E402
import resp  # noqa: E402
import sloop  # noqa: E402

ROWS = [*commands.ROWS, *stores.ROWS, *operations.ROWS, *ranges.ROWS]
LINE = "{:<37}{:>10}{:>10} {:<4}{:>7}{:>6}  {}"


def select(names: list[str]) -> list[Row]:
    selected = set()
    for name in names:
        matches = {row.name for row in ROWS if set(name.split("/")) <= set(row.name.split("/"))}
        if not matches:
            sys.exit(f"there is no row {name!r}: --list shows them")
        selected |= matches
    return [row for row in ROWS if row.name in selected or not names]


def measure(rows: list[Row], servers: Servers) -> list[Row]:
    """Measures and prints a group of rows, and returns those that miss their goal."""
    jobs = list(dict.fromkeys(job for row in rows for job in (row.job, row.floor)))
    figures: dict[Job, list[float]] = defaultdict(list)
    for _, job in harness.alternate(1 if servers.is_quick else rows[0].rounds, jobs):
        try:
            figures[job].append(job.run(servers))
        except (WrongResult, resp.ErrorReply, sloop.Error) as error:
            sys.exit(f"{rows[0].group} ({job.name}) failed: {error}")
        except subprocess.CalledProcessError as error:
            sys.exit(f"{rows[0].group} ({job.name}) failed: {error.stderr.decode()}{error.stdout[-1000:]!r}")
    missed = []
    for row in rows:
        measured, floor = median(figures[row.job]), median(figures[row.floor])
        ratio, note = measured / floor, row.floor.name
        if row.goal and ratio > row.goal and not servers.is_quick:
            missed.append(row)
            note += ": MISSED"
        cells = [harness.format_number(it) for it in (measured, floor, ratio)]
        print(LINE.format(row.name, *cells[:2], row.unit, cells[2], row.goal or "", note), flush=True)
    return missed


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("names", nargs="*", metavar="NAME", help="the rows to measure (default: all)")
    add("--list", action="store_true", help="only print the names of the rows")
    add("--quick", action="store_true", help="only check that the rows work, with one round and little data")
    add("--sloop", type=Path, default=ROOT / "target/release/sloop", help="the binary")
    add("--dir", type=Path, default=ROOT / "target", help="where to store the data, on a disk")
    add("--port", type=harness.positive, default=19000, help="the first of 400 free ports (default: %(default)s)")
    options = parser.parse_intermixed_args()
    rows = select(options.names)
    if options.list:
        print(*(row.name for row in rows), sep="\n")
        return
    harness.require({"redis-server": "redis-server"})
    for interface, (program, package) in {"go": ("go", "golang"), "typescript": ("node", "nodejs")}.items():
        if any(row.name.endswith(f"/{interface}") for row in rows):
            harness.require({program: package})
    harness.prepare(options)
    print(LINE.format("Row", "Measured", "Floor", "", "Ratio", "Goal", "The floor is"))
    groups = [list(group) for _, group in groupby(rows, lambda row: row.group)]
    missed = []
    # New servers keep a group from paying for the compactions of the one before it.
    for sharing in [groups] if options.quick else [[group] for group in groups]:
        with harness.Workspace(options.dir) as workspace:
            servers = Servers(workspace, options)
            for group in sharing:
                missed += measure(group, servers)
    if missed:
        sys.exit(f"these rows missed their goal: {', '.join(row.name for row in missed)}")


if __name__ == "__main__":
    main()
