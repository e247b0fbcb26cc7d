"""The servers of a group of rows, which start when they are first used, and a meter for their CPU time."""

import argparse
import itertools
import os
import resource
import signal
import subprocess
import time
from functools import cached_property
from http.client import HTTPConnection
from pathlib import Path

import harness
import launcher
import resp
import sloop

# Each cluster gets this many ports.
PORTS = 30
DRIVER_SOURCES = Path(__file__).parent / "drivers"


class Redis:
    """A primary with two replicas, which all fsync every write."""

    def __init__(self, workspace: harness.Workspace, port: int) -> None:
        self.cluster = harness.start_redis(workspace, port, "redis-server", "--auto-aof-rewrite-percentage", 0)
        self.resp = resp.Client(workspace, port)


class Nodes:
    """Three nodes with one core each, and a client for each of their interfaces."""

    def __init__(self, workspace: harness.Workspace, options: argparse.Namespace, settings: tuple[str, ...]) -> None:
        self._workspace, self._options, self._settings = workspace, options, settings
        self.path = workspace.path
        self._env = launcher.ENV | {"SLOOP_ADDR": f"127.0.0.1:{options.port}"}
        self._drivers: dict[str, subprocess.Popen[bytes]] = {}
        self._start()

    def _start(self) -> None:
        port = self._options.port
        self.cluster = harness.start_sloop(self._workspace, self._options, 3, settings=self._settings)
        self.python = self._workspace.enter_context(sloop.Client(f"127.0.0.1:{port}", timeout=30))
        self.http = HTTPConnection("127.0.0.1", port + 1)
        self._workspace.callback(self.http.close)
        self.resp = resp.Client(self._workspace, port + 2)

    def restart(self) -> None:
        """Restarts the nodes, so that they have all data on disk and none in their caches."""
        self.cluster.settle(10)
        for pid in self.cluster.pids:
            os.kill(pid, signal.SIGTERM)
        for pid in self.cluster.pids:
            os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
        self._start()
        self.cluster.settle(10)

    def driver(self, language: str) -> subprocess.Popen[bytes]:
        """Returns the process that runs the Go or TypeScript client. It exits when its input is closed."""
        if language not in self._drivers:
            command: list[str | Path] = ["node", DRIVER_SOURCES / "driver.mts"]
            if language == "go":
                command = [self.path / "driver"]
                harness.output_of("go", "build", "-C", DRIVER_SOURCES, "-buildvcs=false", "-o", *command)
            command += [f"127.0.0.1:{port + 1}" for port in self.cluster.ports]
            process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
            self._drivers[language] = self._workspace.enter_context(process)
        return self._drivers[language]

    def run(self, *words: object, stdin: bytes = b"") -> bytes:
        """Runs `sloop`, which must succeed, and returns its output."""
        command = [self._options.sloop, *map(str, words)]
        return subprocess.run(command, input=stdin, capture_output=True, env=self._env, check=True).stdout

    def busiest_thread(self, *words: object) -> float:
        """Runs `sloop`, which must succeed, and returns the most CPU seconds that one of its threads took."""
        command, nanoseconds = [self._options.sloop, *map(str, words)], 0
        process = self._workspace.spawn(f"sloop {words[0]}", command, self._env)
        # The main thread remains visible after its exit, until `finish` has reaped it.
        while True:
            has_exited = os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT | os.WNOHANG)
            for file in Path(f"/proc/{process.pid}/task").glob("*/schedstat"):
                try:
                    nanoseconds = max(nanoseconds, int(file.read_text().split()[0]))
                except FileNotFoundError, ProcessLookupError:
                    continue
            if has_exited:
                process.finish()
                return nanoseconds / 1e9
            time.sleep(0.005)


class Meter:
    """Measures the CPU time of a server, of the commands that end meanwhile, and optionally of this process."""

    def __init__(self, server: Nodes | Redis, includes_client: bool = False) -> None:
        self._server, self._includes_client = server, includes_client
        self.microseconds = 0.0

    def __enter__(self) -> Meter:
        self.microseconds -= self._read()
        return self

    def __exit__(self, *_: object) -> None:
        self.microseconds += self._read()

    def _read(self) -> float:
        if isinstance(self._server, Redis):
            # Otherwise the replicas' work would count towards a later measurement.
            self._server.resp.call("WAIT", 2, 0)
        commands = resource.getrusage(resource.RUSAGE_CHILDREN)
        client = time.process_time() if self._includes_client else 0
        return (self._server.cluster.cpu_seconds() + commands.ru_utime + commands.ru_stime + client) * 1e6


class Servers:
    """Starts servers, which run until `workspace` is closed."""

    def __init__(self, workspace: harness.Workspace, options: argparse.Namespace) -> None:
        self._workspace, self._options = workspace, options
        self._ports = itertools.count(options.port, PORTS)
        self._prefixes = itertools.count()
        self._nodes: dict[tuple[str, ...], Nodes] = {}
        self.is_quick: bool = options.quick

    def nodes(self, *settings: str, name: str = "") -> Nodes:
        """Returns the cluster with this name and these options of `sloop serve`."""
        key = (name, *settings)
        if key not in self._nodes:
            options = argparse.Namespace(sloop=self._options.sloop, port=next(self._ports))
            self._nodes[key] = Nodes(self._directory(), options, ("--drain-period", "0s", *settings))
        return self._nodes[key]

    @cached_property
    def redis(self) -> Redis:
        return Redis(self._directory(), next(self._ports))

    def scale(self, count: int) -> int:
        """Returns how many of `count` keys or operations to use."""
        return max(count // 200, 2) if self.is_quick else count

    def new_keys(self, count: int, prefix: str = "") -> list[str]:
        """Returns unused keys. No other key starts with their `prefix_of`."""
        number = next(self._prefixes)
        return [f"{prefix}job{number}:{i:06}" for i in range(count)]

    def _directory(self) -> harness.Workspace:
        return self._workspace.enter_context(harness.Workspace(self._workspace.path))


def prefix_of(keys: list[str]) -> str:
    return keys[0].rstrip("0123456789")
