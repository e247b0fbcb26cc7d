"""Nodes that have no room for a connection between each client and each core."""

import contextlib
import socket
from concurrent.futures import ThreadPoolExecutor

import launcher
import sloop
from harness import LIMIT, local_cluster, run_sloop, sees, wait_until

KEYS = [f"key:{number}" for number in range(32)]
REJECTIONS = 'sloop_connections_rejected_total{{limit="{}"}}'


@contextlib.contextmanager
def limited_cluster(directory, size, cores, max_connections):
    options = ["--cores", cores, "--max-connections", max_connections]
    with local_cluster(directory, size, *options, memory_mib=96 * cores) as nodes:
        wait_until(lambda: all(sees(node, size) for node in nodes))
        for node in nodes:
            node.wait_until_ready()
        yield nodes


def connect_redis(node, stack):
    """Returns whether the node accepts a Redis client, which then stays connected."""
    sock = stack.enter_context(socket.create_connection((node.ip, launcher.REDIS_PORT), LIMIT))
    sock.sendall(b"PING\r\n")
    return sock.recv(100) == b"+PONG\r\n"


def test_routing_connections_give_way_to_first_ones(new_directory, connect):
    with limited_cluster(new_directory(), 1, 8, 64) as [node], contextlib.ExitStack() as stack:
        clients = []

        def read_all(client):
            return not any(client.get(key).values() for key in KEYS)

        for _ in range(12):
            clients.append(connect(node.ip))
            assert read_all(clients[-1])
        wait_until(lambda: all(map(read_all, clients)) and node.metric(REJECTIONS.format("routing")))

        run_sloop("put", "greeting", "hello", "--addr", f"{node.ip}:{node.port}", cwd=node.directory)
        assert all(connect_redis(node, stack) for _ in range(40))
        assert all(map(read_all, clients))
        assert node.metric(REJECTIONS.format("clients")) == 0
        assert node.metric(REJECTIONS.format("routing")) <= 2 * len(clients)


def test_threads_share_the_connections_of_a_full_node(new_directory):
    with limited_cluster(new_directory(), 1, 2, 2) as [node], sloop.Client(node.ip, timeout=LIMIT) as client:

        def count(_):
            for _ in range(20):
                client.add("=counter")
                pipeline = client.pipeline()
                for key in KEYS[:8]:
                    pipeline.get(key)
                pipeline.execute()

        with ThreadPoolExecutor(8) as threads:
            list(threads.map(count, range(8)))
        assert client.add("=counter", 0).sum == 160
        assert 0 < node.metric(REJECTIONS.format("routing")) <= 10


def test_client_connects_once_to_a_full_replica(new_directory, connect, destinations):
    with limited_cluster(new_directory(), 2, 2, 8) as [seed, full], contextlib.ExitStack() as stack:
        for _ in range(7):
            wait_until(lambda: connect_redis(full, stack))
        client = connect(seed.ip)

        def has_reached_full_node():
            for key in KEYS:
                client.put(f"={key}", "")
            return any(node == full.name for node, _ in destinations.values())

        wait_until(has_reached_full_node)
