#!/usr/bin/env python3
"""Counts the system calls of a lone Redis SET on three nodes with one core each. A run takes less than a minute.

    cargo build --release && benches/compare/syscalls.py

It needs strace, and permission to attach it to the nodes. One connection sends each SET after the reply to the previous
one. All threads count, so timers and gossip add more to the result the slower the machine is. The exit status is 1 if a
SET takes more than 45 calls, or 0.1 calls of `membarrier`.
"""

import argparse
import signal
import socket
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))
# Cargo would take a __pycache__ directory in benches/ for a workspace member.
sys.dont_write_bytecode = True

import harness  # noqa: E402

SETS = 3000
MAX_CALLS = 45
MAX_BARRIERS = 0.1


def send_sets(stream):
    replies = stream.makefile("rb")
    for number in range(SETS):
        stream.sendall(b"*3\r\n$3\r\nSET\r\n$8\r\n%08d\r\n$5\r\nvalue\r\n" % number)
        if (reply := replies.readline()) != b"+OK\r\n":
            sys.exit(f"a SET has failed: {reply!r}")


def count_calls(workspace, options):
    """Returns the calls per SET by name, and their total."""
    cluster = harness.start_sloop(workspace, options, nodes=3)
    stream = workspace.enter_context(socket.create_connection(("127.0.0.1", cluster.ports[0] + 2)))
    send_sets(stream)
    summary = workspace.path / "summary"
    words = ["strace", "-f", "-c", "-U", "name,calls", "-S", "calls", "-o", summary]
    strace = workspace.spawn("strace", words + [f"--attach={pid}" for pid in cluster.pids])
    for pid in cluster.pids:
        strace.wait_for(f"Process {pid} attached")
    send_sets(stream)
    strace.child.send_signal(signal.SIGINT)
    strace.child.wait()
    rows = [line.split() for line in summary.read_text().splitlines()]
    return {name: int(calls) / SETS for name, calls in rows if calls.isdecimal()}


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--sloop", type=Path, default=harness.ROOT / "target/release/sloop", help="the binary")
    parser.add_argument("--dir", type=Path, default=harness.ROOT / "target", help="where to store the data, on a disk")
    parser.add_argument("--port", type=harness.positive, default=18700, help="the first of 30 free ports")
    options = parser.parse_args()
    options.sloop = options.sloop.absolute()
    harness.require({"strace": "strace", "setpriv": "util-linux", "findmnt": "util-linux"})
    with harness.Workspace(options.dir) as workspace:
        calls = count_calls(workspace, options)
    for name, count in calls.items():
        if count >= 0.05 or name == "membarrier":
            print(f"{name:20}{count:6.2f}")
    sys.exit(calls["total"] > MAX_CALLS or calls.get("membarrier", 0) >= MAX_BARRIERS)


if __name__ == "__main__":
    main()
