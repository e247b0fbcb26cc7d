"""Routing and failover, against four nodes of which three replicate each key."""

import contextlib
import os
import signal
import socket
from concurrent.futures import ThreadPoolExecutor

import pytest

from harness import LIMIT, Proxy, local_cluster, replicas_of, sees, wait_until
from sloop import WriteMode
from sloop._config import Address
from sloop._hashing import core_of, partition_of
from sloop._hedger import Hedger


@pytest.fixture(scope="module")
def cluster(new_directory):
    with local_cluster(new_directory(), 4, "--cores", "2") as nodes:
        yield {node.name: node for node in nodes}


@pytest.fixture
def nodes(cluster, monkeypatch):
    # Reads go to the nearest replica, and a busy machine must not make a node look distant.
    monkeypatch.setattr("sloop._routing.MIN_RTT_MS", 1000 * LIMIT)
    wait_until(lambda: all(sees(node, 4) for node in cluster.values()))
    return cluster


def targets(ring, key):
    """Returns the replicas of a key with their cores, in the order of its preference list."""
    partition = partition_of(key.encode(), ring.partitions)
    return [(node.name, core_of(partition, node.salt, node.cores)) for node in ring.preference_list(partition)]


def wait_for_route(client, destinations, key, expected):
    """Reads a key until the client has opened a connection to one of the expected targets, and uses it."""
    wait_until(lambda: client.get(key) is not None and destinations[key] in expected)


def test_requests_go_to_the_replicas_core(connect, nodes, destinations, key):
    client, unrouted = connect(nodes["n1"].ip), connect(nodes["n1"].ip, routing=False)
    ring = client.ring()
    names = [name for name in (f"{key}:{n}" for n in range(1000)) if "n1" not in ring.replicas_of(name)][:4]
    unrouted.put(names[0], "1")
    assert destinations[names[0]][0] == "n1"

    for name in names:
        wait_for_route(client, destinations, f"={name}", replicas_of(nodes["n1"], f"={name}")[:1])
        replicas = replicas_of(nodes["n1"], name)
        assert targets(ring, name) == replicas
        wait_for_route(client, destinations, name, replicas)
        client.put(name, "1")
        assert destinations[name] in replicas


def test_unreachable_replicas_are_not_needed(connect, nodes, destinations, key, monkeypatch):
    with socket.create_server(("127.0.0.1", 0)) as unresponsive:
        monkeypatch.setattr("sloop._routing._advertised", lambda node: Address(*unresponsive.getsockname()))
        client = connect(nodes["n1"].ip)
        for n in range(5):
            client.put(f"{key}:{n}", "1")
            assert destinations[f"{key}:{n}"][0] == "n1"


def test_token_stays_in_a_tunnel(connect, nodes, destinations, key):
    with contextlib.closing(Proxy(nodes["n1"])) as tunnel:
        client = connect(tunnel.address, token="secret")
        ring = client.ring()
        # This client waits for its connections to other nodes, by when the first would have opened some too.
        without_token = connect(tunnel.address)
        names = [name for name in (f"{key}:{n}" for n in range(1000)) if "n1" not in ring.replicas_of(name)][:4]
        for name in names:
            client.get(name)
            wait_for_route(without_token, destinations, name, targets(ring, name))
            client.get(name)
            assert destinations[name][0] == "n1"


def test_killed_seed_loses_no_write(connect, nodes, destinations, key):
    counter = f"={key}"
    proposer = targets(connect(nodes["n1"].ip).ring(), counter)[0]
    victim = nodes[proposer[0]]
    client = connect(victim.ip)

    def work(n):
        if n == 6:
            victim.kill()
        client.put(f"{key}:{n}", "once", context=WriteMode.SIBLING)
        return client.add(counter).sum

    try:
        with ThreadPoolExecutor(4) as threads:
            assert sorted(threads.map(work, range(16))) == list(range(1, 17))
        assert all(set(client.get(f"{key}:{n}").values()) == {b"once"} for n in range(16))
    finally:
        victim.kill()
        victim.start()
    wait_for_route(client, destinations, counter, [proposer])


@pytest.mark.parametrize("routing", [True, False])
@pytest.mark.detects_failures
def test_paused_node_is_avoided(connect, nodes, destinations, key, routing):
    client = connect([node.ip for node in nodes.values()], routing=routing)
    client.put(key, "1", quorum=3)
    victim = nodes[destinations[key][0]]
    victim.process.send_signal(signal.SIGSTOP)
    os.waitid(os.P_PID, victim.process.pid, os.WSTOPPED)
    try:
        # A client that only waits for its timeout would need half of it.
        with ThreadPoolExecutor(1) as thread:
            assert thread.submit(client.get, key, timeout=4 * LIMIT).result(LIMIT).value == b"1"
        assert destinations[key][0] != victim.name
    finally:
        victim.process.send_signal(signal.SIGCONT)


@pytest.mark.parametrize("is_write", [False, True], ids=["get", "put"])
def test_request_to_a_paused_node_is_hedged(connect, nodes, destinations, key, is_write, monkeypatch):
    # Ping timeouts are long in this test, so only a hedge gets past the node.
    monkeypatch.setattr("sloop._driver.Hedger", Hedger)
    client = connect([node.ip for node in nodes.values()])
    client.put(key, "1", quorum=3)
    replicas = targets(client.ring(), key)
    wait_until(
        lambda: client.get(f"{key}:{os.urandom(4).hex()}") is not None and set(replicas) <= {*destinations.values()}
    )
    wait_for_route(client, destinations, key, replicas[:1])
    victim = nodes[replicas[0][0]]
    victim.process.send_signal(signal.SIGSTOP)
    os.waitid(os.P_PID, victim.process.pid, os.WSTOPPED)
    try:
        result = client.put(key, "2") if is_write else client.get(key)
        assert destinations[key][0] != victim.name and (is_write or result.value == b"1")
    finally:
        victim.process.send_signal(signal.SIGCONT)
