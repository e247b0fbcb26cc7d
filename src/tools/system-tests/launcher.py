"""Starts sloop nodes for all tests and benchmarks that are written in Python."""

import contextlib
import os
import socket
import subprocess
from http.client import HTTPConnection
from pathlib import Path

PORT, HTTP_PORT, REDIS_PORT = 7600, 7601, 7602
# The caller may choose the I/O backend, but its other settings must not reach the nodes.
ENV = {name: value for name, value in os.environ.items() if not name.startswith("SLOOP_") or name == "SLOOP_IO_BACKEND"}


class Node:
    """A `sloop serve` process. HTTP and Redis use the two ports after `port`. In `options`, "{name}" is its name."""

    def __init__(self, binary, directory, name, ip, port, options):
        self.binary = os.path.abspath(binary) if os.path.dirname(binary) else binary
        self.directory, self.log = Path(directory), Path(directory, f"{name}.log")
        self.name, self.ip, self.port = name, ip, port
        # The address at which `request` reaches the node, which differs if its ports are forwarded.
        self.client_ip = ip
        self.options = [str(option).replace("{name}", name) for option in options]
        self.peers = []

    def start(self):
        command = [self.binary, "serve", "--name", self.name, "--data-dir", self.name, "--no-pin", *self.options]
        for port, option in enumerate(["--listen", "--http", "--redis"], self.port):
            command += [option, f"{self.ip}:{port}"]
        if self.peers:
            command += ["--join", ",".join(f"{peer.ip}:{peer.port}" for peer in self.peers)]
        self.process = self.spawn(command)

    def spawn(self, command):
        """Starts a process that writes to the node's log, and is killed when the calling thread exits."""
        command = ["setpriv", "--pdeathsig", "KILL", *command]
        with self.log.open("ab") as log:
            return subprocess.Popen(command, cwd=self.directory, env=ENV, stdout=log, stderr=log)

    def kill(self):
        self.process.kill()
        self.process.wait()

    def wait_until_ready(self, *options):
        for condition in ["ready", "no-transfers"]:
            command = [self.binary, "wait", "--for", condition, "--http", f"{self.ip}:{self.port + 1}", *options]
            if subprocess.run(command, env=ENV, stdout=subprocess.DEVNULL).returncode != 0:
                raise RuntimeError(f"{self.name} is not ready. Its log is:\n{self.log.read_text()}")

    def request(self, method, path, body=None, headers=None):
        """Sends an HTTP request, which must succeed, and returns the body of the response."""
        with contextlib.closing(HTTPConnection(self.client_ip, self.port + 1, timeout=60)) as connection:
            connection.request(method, path, body, headers or {})
            response = connection.getresponse()
            text = response.read().decode()
        assert response.status == 200, f"{method} {path}: {text}"
        return text

    def metric(self, name):
        """Returns the sum of the series of a metric, or the value of one series if `name` includes its labels."""
        lines = self.request("GET", "/metrics").splitlines()
        return sum(float(line.split()[-1]) for line in lines if line.startswith((name + " ", name + "{")))


@contextlib.contextmanager
def cluster(binary, directory, addresses, *options):
    """Starts the nodes n1, n2 and so on at these pairs of IP address and port, and kills them afterwards."""
    nodes = [Node(binary, directory, f"n{number}", *address, options) for number, address in enumerate(addresses, 1)]
    with contextlib.ExitStack() as stack:
        for node in nodes:
            # This fails if the port is in use, so that another cluster is never mistaken for this one.
            socket.create_server((node.ip, node.port)).close()
            node.peers = [peer for peer in nodes if peer is not node]
            node.start()
            stack.callback(node.kill)
        yield nodes
