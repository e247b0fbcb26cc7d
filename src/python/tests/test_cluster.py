"""Routing and failover, against four nodes of which three replicate each key."""

import signal
import socket
from concurrent.futures import ThreadPoolExecutor

import pytest

from harness import LIMIT, local_cluster, wait_until
from sloop import WriteMode
from sloop._config import Address
from sloop._hashing import core_of, partition_of


@pytest.fixture(scope="module")
def cluster(new_directory):
    with local_cluster(new_directory(), 4, "--cores", "2") as nodes:
        yield {node.name: node for node in nodes}


@pytest.fixture
def nodes(cluster):
    wait_until(lambda: all(node.sees(4) for node in cluster.values()))
    return cluster


def reaches_first_replica(client, destinations, key):
    ring = client.ring()
    partition = partition_of(key.encode(), ring.partitions)
    first = ring.preference_list(partition)[0]
    client.get(key)
    return destinations[key] == (first.name, core_of(partition, first.salt, first.cores))


def test_requests_go_to_the_replicas_core(connect, nodes, destinations, key):
    def forwarded_by(client):
        before = sum(node.metric("sloop_requests_forwarded_total") for node in nodes.values())
        for name in names:
            client.put(name, "1")
        return sum(node.metric("sloop_requests_forwarded_total") for node in nodes.values()) - before

    client = connect(nodes["n1"].ip)
    ring = client.ring()
    names = [name for name in (f"{key}:{n}" for n in range(1000)) if "n1" not in ring.replicas_of(name)][:10]
    assert forwarded_by(connect(nodes["n1"].ip, routing=False)) >= len(names)

    def reaches_replica(name):
        client.get(name)
        node, core = destinations[name]
        salt = next(member.salt for member in ring.nodes if member.name == node)
        return node in ring.replicas_of(name) and core == core_of(partition_of(name.encode(), 128), salt, 2)

    wait_until(lambda: all(map(reaches_replica, names)))
    assert forwarded_by(client) == 0
    wait_until(lambda: all(reaches_first_replica(client, destinations, f"={name}") for name in names))


def test_unreachable_replicas_are_not_needed(connect, nodes, destinations, key, monkeypatch):
    with socket.create_server(("127.0.0.1", 0)) as unresponsive:
        monkeypatch.setattr("sloop._routing._advertised", lambda node: Address(*unresponsive.getsockname()))
        client = connect(nodes["n1"].ip)
        for n in range(10):
            client.put(f"{key}:{n}", "1")
            assert destinations[f"{key}:{n}"][0] == "n1"


def test_killed_seed_loses_no_write(connect, nodes, destinations, key):
    counter = f"={key}"
    victim = nodes[connect(nodes["n1"].ip).ring().replicas_of(counter)[0]]
    client = connect(victim.ip)

    def work(n):
        if n == 10:
            victim.kill()
        client.put(f"{key}:{n}", "once", context=WriteMode.SIBLING)
        return client.add(counter).sum

    try:
        with ThreadPoolExecutor(4) as threads:
            assert sorted(threads.map(work, range(40))) == list(range(1, 41))
        assert all(set(client.get(f"{key}:{n}").values()) == {b"once"} for n in range(40))
    finally:
        victim.kill()
        victim.start()
    wait_until(lambda: reaches_first_replica(client, destinations, counter))


@pytest.mark.parametrize("routing", [True, False])
@pytest.mark.detects_failures
def test_paused_node_is_avoided(connect, nodes, destinations, key, routing):
    client = connect([node.ip for node in nodes.values()], routing=routing)
    client.put(key, "1", quorum=3)
    victim = nodes[destinations[key][0]]
    victim.process.send_signal(signal.SIGSTOP)
    try:
        # A client that only waits for its timeout would need half of it.
        with ThreadPoolExecutor(1) as thread:
            assert thread.submit(client.get, key, timeout=4 * LIMIT).result(LIMIT).value == b"1"
        assert destinations[key][0] != victim.name
    finally:
        victim.process.send_signal(signal.SIGCONT)
