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

import launcher
import sloop
from sloop import _protocol as wire

REPOSITORY = Path(__file__).resolve().parents[3]
SLOOP = os.environ.get("SLOOP", REPOSITORY / "target/debug/sloop")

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


def sees(node, count, **options):
    """Returns whether the node serves clients, and sees this many live nodes in the ring."""
    assert node.process.poll() is None, node.log.read_text()
    with (
        contextlib.suppress(sloop.Unavailable),
        sloop.Client(node.ip, routing=False, timeout=1, **options) as client,
    ):
        return sum(member.up for member in client.ring().nodes) == count


def replicas_of(node, key):
    """Returns the nodes and cores that replicate a key, as this node reports them."""
    output = run_sloop("cluster", "ring", key, "--http", f"{node.ip}:{launcher.HTTP_PORT}", cwd=node.directory)
    return [(name, int(core)) for name, core in re.findall(r"^replica +(\S+) .* core (\d+)", output, re.MULTILINE)]


def local_cluster(directory, size, *options, memory_mib=256):
    """Returns a `launcher.cluster` whose nodes listen on the default ports of their own loopback addresses."""
    subnet = f"127.{random.randrange(1, 255)}.{random.randrange(255)}"
    addresses = [(f"{subnet}.{number}", sloop.DEFAULT_PORT) for number in range(1, size + 1)]
    return launcher.cluster(
        SLOOP, directory, addresses, "--memory", f"{memory_mib}MiB", "--partitions", "128", *options
    )


def examples(page, language):
    """Returns the code blocks of a page, padded so that their line numbers are those in the page."""
    text = (REPOSITORY / page).read_text()
    blocks = list(re.finditer(rf"^```{language}\n(.*?)^```$", text, re.MULTILINE | re.DOTALL))
    assert blocks
    return ["\n" * text.count("\n", 0, block.start(1)) + block[1] for block in blocks]


def run_examples(page):
    """Runs the Python examples of a page, of which later ones continue the earlier ones, and returns their names."""
    scope = {"__name__": "__main__"}
    for example in examples(page, "python"):
        exec(compile(example, REPOSITORY / page, "exec"), scope)
    return scope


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

    def __iter__(self):
        return self

    def __next__(self):
        try:
            return self.__getattr__("__anext__")()
        except StopAsyncIteration:
            raise StopIteration from None

    def _wrap(self, value):
        if inspect.iscoroutine(value):
            value = asyncio.run_coroutine_threadsafe(value, self._loop).result()
        if inspect.isasyncgen(value):
            return self._wrap(_collect(value))
        is_async = isinstance(value, (sloop.AsyncChanges, sloop.AsyncClient, sloop.AsyncLock, sloop.AsyncPipeline))
        return Blocking(value, self._loop) if is_async else value


async def _collect(items):
    return [item async for item in items]


# A fault of the proxy: whether the node gets the request, and the error code that the client gets in place of the
# response. With None, the connection is closed instead. `first` is the error's first number.
Fault = collections.namedtuple("Fault", ["is_forwarded", "code", "first"], defaults=[0])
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
                    replaced[frame[4:12]] = fault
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
                _, code, first = replaced.pop(frame[4:12])
                if code is None:
                    return
                error = struct.pack("<BHQQ", wire.ERROR, code, first, time.time_ns() // 1000)
                frame = wire.bytes32(frame[4:12] + error + wire.bytes16(b"injected"))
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
