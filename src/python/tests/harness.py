"""Real nodes, a proxy that injects faults, and an adapter that lets one test drive either client."""

import asyncio
import collections
import contextlib
import inspect
import os
import random
import re
import socket
import struct
import subprocess
import threading
import time
from pathlib import Path

import sloop
from sloop import _protocol as wire

REPOSITORY = Path(__file__).resolve().parents[3]
SLOOP = os.environ.get("SLOOP", REPOSITORY / "target/debug/sloop")
HTTP_PORT, REDIS_PORT = 7601, 7602

# The limit for anything that should happen at once. It only matters if a test fails.
LIMIT = 60


def wait_until(condition):
    give_up_at = time.monotonic() + LIMIT
    while not (result := condition()):
        assert time.monotonic() < give_up_at, f"timed out waiting for {inspect.getsource(condition).strip()}"
        time.sleep(0.01)
    return result


def run_sloop(*arguments, cwd):
    return subprocess.run([SLOOP, *arguments], cwd=cwd, check=True, stdout=subprocess.PIPE, text=True).stdout


class Node:
    """A process that listens on the default ports of its own loopback address."""

    def __init__(self, name, ip, directory, options):
        self.name, self.ip, self.directory = name, ip, directory
        self.command = ["setpriv", "--pdeathsig", "KILL", SLOOP, "serve", "--name", name, "--data-dir", name]
        self.command += ["--listen", f"{ip}:{sloop.DEFAULT_PORT}", "--http", f"{ip}:{HTTP_PORT}"]
        self.command += ["--redis", f"{ip}:{REDIS_PORT}", "--no-pin", "--memory", "256MiB", "--partitions", "128"]
        self.command += [option.format(name=name) for option in options]
        self.start()

    def start(self):
        env = {name: value for name, value in os.environ.items() if not name.startswith("SLOOP_")}
        with open(self.directory / f"{self.name}.log", "ab") as log:
            self.process = subprocess.Popen(self.command, cwd=self.directory, env=env, stdout=log, stderr=log)

    def kill(self):
        self.process.kill()
        self.process.wait()

    def sees(self, count, **options):
        """Returns whether the node serves clients, and sees this many live nodes in the ring."""
        assert self.process.poll() is None, (self.directory / f"{self.name}.log").read_text()
        with (
            contextlib.suppress(sloop.Unavailable),
            sloop.Client(self.ip, routing=False, timeout=1, **options) as client,
        ):
            return sum(node.up for node in client.ring().nodes) == count

    def replicas_of(self, key):
        """Returns the nodes and cores that replicate a key, as this node reports them."""
        output = run_sloop("cluster", "ring", key, "--http", f"{self.ip}:{HTTP_PORT}", cwd=self.directory)
        return [(name, int(core)) for name, core in re.findall(r"^replica +(\S+) .* core (\d+)", output, re.MULTILINE)]


@contextlib.contextmanager
def local_cluster(directory, size, *options):
    """Starts the nodes n1, n2 and so on. In `options`, "{name}" stands for a node's name."""
    subnet = f"127.{random.randrange(1, 255)}.{random.randrange(255)}"
    ips = [f"{subnet}.{number}" for number in range(1, size + 1)]
    if size > 1:
        options += "--join", ",".join(f"{ip}:{sloop.DEFAULT_PORT}" for ip in ips)
    with contextlib.ExitStack() as stack:
        nodes = []
        for number, ip in enumerate(ips, 1):
            nodes.append(Node(f"n{number}", ip, directory, options))
            stack.callback(nodes[-1].kill)
        yield nodes


class Blocking:
    """Wraps an object of the asyncio client, whose event loop runs in another thread, in the interface of `Client`."""

    def __init__(self, target, loop):
        self._target, self._loop = target, loop

    def __getattr__(self, name):
        value = getattr(self._target, "aclose" if name == "close" else name)
        if not callable(value):
            return value
        return lambda *arguments, **keywords: self._wrap(value(*arguments, **keywords))

    def __enter__(self):
        return self.__getattr__("__aenter__")()

    def __exit__(self, *exc_info):
        return self.__getattr__("__aexit__")(*exc_info)

    def _wrap(self, value):
        if inspect.iscoroutine(value):
            value = asyncio.run_coroutine_threadsafe(value, self._loop).result()
        if inspect.isasyncgen(value):
            return self._wrap(_collect(value))
        is_async = isinstance(value, (sloop.AsyncClient, sloop.AsyncLock, sloop.AsyncPipeline))
        return Blocking(value, self._loop) if is_async else value


async def _collect(items):
    return [item async for item in items]


# A fault of the proxy: whether the node gets the request, and the error code that the client gets in place of the
# response. With None, the connection is closed instead.
Fault = collections.namedtuple("Fault", ["is_forwarded", "code"])
DROP_REQUEST, DROP_RESPONSE = Fault(False, None), Fault(True, None)


class Proxy:
    """Forwards connections to a node. Each of `faults` applies to one write, in order."""

    def __init__(self, node, host="127.0.0.1", port=0):
        self.node = node
        self.faults = collections.deque()
        # The frames of all writes.
        self.writes = []
        # If cleared, each write trickles to the node until that has reported its progress.
        self.has_progress = threading.Event()
        self.has_progress.set()
        self.sockets = []
        self._silenced = set()
        self._listener = socket.create_server((host, port))
        self.address = "{}:{}".format(*self._listener.getsockname())
        self._threads = []
        self._start(self._accept)

    def silence(self):
        """Discards all further data on the open connections, like a firewall that has forgotten them."""
        self._silenced.update(self.sockets)

    def disconnect(self):
        for sock in self.sockets:
            _shut_down(sock)

    def close(self):
        _shut_down(self._listener)
        self._threads[0].join()
        self.disconnect()
        for thread in self._threads:
            thread.join()
        for sock in [self._listener, *self.sockets]:
            sock.close()

    def _start(self, function, *arguments):
        def run():
            with contextlib.suppress(OSError):
                function(*arguments)
            for sock in arguments[:2]:
                if sock not in self._silenced:
                    _shut_down(sock)

        self._threads.append(threading.Thread(target=run))
        self._threads[-1].start()

    def _accept(self):
        while True:
            client = self._listener.accept()[0]
            node = socket.create_connection((self.node.ip, sloop.DEFAULT_PORT))
            for sock in client, node:
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self.sockets += [client, node]
            replaced = {}
            self._start(self._forward_requests, client, node, replaced)
            self._start(self._forward_responses, node, client, replaced)

    def _forward_requests(self, client, node, replaced):
        for frame in self._frames(client, node):
            if frame[12] in wire.WRITES:
                self.writes.append(frame)
                if self.faults:
                    fault = self.faults.popleft()
                    if fault == DROP_REQUEST:
                        return
                    replaced[frame[4:12]] = fault.code
                    if not fault.is_forwarded:
                        frame = struct.pack("<I8sB", 9, frame[4:12], wire.PING)
                while len(frame) > 1 and not self.has_progress.wait(0.005):
                    node.sendall(frame[:1])
                    frame = frame[1:]
            node.sendall(frame)

    def _forward_responses(self, node, client, replaced):
        for frame in self._frames(node, client):
            if frame[12] == wire.PROGRESS:
                self.has_progress.set()
            elif frame[4:12] in replaced:
                if (code := replaced.pop(frame[4:12])) is None:
                    return
                error = struct.pack("<BHQQ", wire.ERROR, code, 0, time.time_ns() // 1000) + wire.bytes16(b"injected")
                frame = wire.bytes32(frame[4:12] + error)
            client.sendall(frame)

    def _frames(self, source, target):
        """Forwards the handshake, and then yields each frame."""
        with source.makefile("rb") as stream:
            head = stream.read(6)
            target.sendall(head + stream.read(int.from_bytes(head[4:], "little")))
            while head := stream.read(4):
                length = int.from_bytes(head, "little")
                if len(body := stream.read(length)) == length and source not in self._silenced:
                    yield head + body


def _shut_down(sock):
    with contextlib.suppress(OSError):
        sock.shutdown(socket.SHUT_RDWR)
