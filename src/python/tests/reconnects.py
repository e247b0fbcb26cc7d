"""Tests that the client recovers from paused nodes and silently dropped connections.

    python3 src/python/tests/reconnects.py 127.0.0.1:7600

The deadline is far longer than the test may take, so a client that only waits for timeouts fails.
"""

import contextlib
import socket
import sys
import threading
import time
import unittest
from pathlib import Path
from unittest import mock

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import sloop

NODE = sys.argv.pop()
DEADLINE, LIMIT = 60, 20


class Firewall:
    """A proxy for the node that can silently drop its open connections, or limit their bandwidth."""

    def __init__(self, host="127.0.0.1", port=0, bytes_per_second=float("inf")):
        self.bytes_per_second = bytes_per_second
        self.listener = socket.create_server((host, port))
        self.address = "%s:%d" % self.listener.getsockname()
        self.sockets = []
        self.dropped = set()
        threading.Thread(target=self.accept, daemon=True).start()

    def accept(self):
        while True:
            downstream, upstream = self.listener.accept()[0], socket.create_connection(sloop.host_and_port(NODE))
            self.sockets += [downstream, upstream]
            for ends in [(downstream, upstream), (upstream, downstream)]:
                threading.Thread(target=self.forward, args=ends, daemon=True).start()

    def forward(self, source, target):
        with contextlib.suppress(OSError):
            while (data := source.recv(1 << 16)) and source not in self.dropped:
                time.sleep(len(data) / self.bytes_per_second)
                target.sendall(data)

    def drop_all(self):
        self.dropped.update(self.sockets)


class Reconnects(unittest.TestCase):
    def setUp(self):
        self.started = time.monotonic()
        # Addresses are tried in the order given.
        patch = mock.patch("random.shuffle")
        patch.start()
        self.addCleanup(patch.stop)
        # The kernel completes connections to a listener that never accepts them, as it does for a paused node.
        self.paused = socket.create_server(("127.0.0.1", 0))
        self.addCleanup(self.paused.close)
        self.port = self.paused.getsockname()[1]

    def tearDown(self):
        self.assertLess(time.monotonic() - self.started, LIMIT)

    def test_paused_node(self):
        with sloop.Client([f"127.0.0.1:{self.port}", NODE], deadline=DEADLINE) as client:
            client.ping()

    def test_paused_node_behind_a_name(self):
        Firewall("127.0.0.2", self.port)
        resolve = socket.getaddrinfo

        def two_addresses(host, *arguments, **options):
            hosts = ["127.0.0.1", "127.0.0.2"] if host == "nodes.test" else [host]
            return [info for host in hosts for info in resolve(host, *arguments, **options)]

        with mock.patch("socket.getaddrinfo", two_addresses):
            with sloop.Client(f"nodes.test:{self.port}", deadline=DEADLINE) as client:
                client.ping()

    def test_dropped_connection_with_one_address(self):
        firewall = Firewall()
        with sloop.Client(firewall.address, deadline=DEADLINE) as client:
            for key, value in [("small", b"v"), ("large", bytes(10 << 20))]:
                client.ping()
                firewall.drop_all()
                client.put(key, value, context=sloop.SIBLING)
                self.assertTrue(client.get(key).values() == [value], key)

    def test_upload_slower_than_the_ping_timeout(self):
        with sloop.Client(Firewall(bytes_per_second=64_000).address, deadline=DEADLINE) as client:
            client.ping()
            client.put("slow", bytes(60_000))

    def test_keepalive(self):
        with sloop.Connection(NODE) as connection:
            self.assertTrue(connection.socket.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE))
            self.assertLess(connection.socket.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE), 60)


unittest.main()
