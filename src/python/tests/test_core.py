"""The parts without I/O, in virtual time."""

import asyncio
import struct
from dataclasses import replace
from types import SimpleNamespace

import pytest

from sloop import ProtocolError, Ring, RingNode, ServerError, Unavailable, _commands, _listing
from sloop import _protocol as wire
from sloop._config import Address
from sloop._failure import Cause, classify
from sloop._hashing import core_of, partition_of, seahash
from sloop._reach import restrict
from sloop._routing import Router, Target, _advertised
from sloop._session import PING_TIMEOUT, Exchange, Session


def test_hashes_match_the_specification():
    long = b"a key of more than thirty-two bytes: cart:17"
    assert [seahash(key) for key in [b"cart:17", long]] == [0x79202BF24FA69069, 0x8146C84C6B237749]
    assert [partition_of(key, 1024) for key in [b"cart:17", long, b"{cart:17}/apples", b"{}{17}"]] == [
        484,
        517,
        484,
        934,
    ]
    assert core_of(900, 42, 7) == 0


def test_siblings_with_fields_decode_and_reject_every_truncation():
    header = struct.pack("<QQQQ", 7, 8, 2000, 3000)
    names = [b"\x01" + wire.bytes16(b"apples"), b"\x00", b"\x02" + wire.bytes16(b"visits")]
    data = wire.U32.pack(3) + b"".join(header + name + wire.bytes32(b"12") for name in names)
    reader = wire.Reader(data + b"\x2a")
    siblings = reader.named_siblings()
    assert [(it.field, it.is_counter) for it in siblings] == [(b"apples", False), (None, False), (b"visits", True)]
    assert {(it.value, it.dot, it.written_at, it.expires_at) for it in siblings} == {(b"12", (7, 8), 2, 3)}
    assert reader.u8() == 42
    for length in range(len(data)):
        with pytest.raises(ProtocolError, match="truncated"):
            wire.Reader(data[:length]).named_siblings()


def test_only_an_old_node_reports_a_missing_patch_as_a_missed_quorum():
    missed, not_found = ServerError(wire.QUORUM_NOT_MET, 2, 0, ""), ServerError(wire.PATCH_NOT_FOUND, 2, 0, "")
    assert (classify(missed).cause, classify(not_found).cause) == (Cause.NO_QUORUM, Cause.NOT_FOUND)
    assert classify(missed, reports_not_found=False).cause is Cause.NOT_FOUND


def open_session(in_flight=100):
    session = Session(Address("node", 7600), 0)
    welcome = struct.pack("<BHQ16sHHQHIII", 0, 1, 0, b"", 0, 1, 0, 16, 10**6, 10**6, in_flight) + wire.bytes16(b"n1")
    for byte in wire.MAGIC + wire.bytes16(welcome):
        assert not session.is_ready
        session.receive_handshake(bytes([byte]), 0)
    return session


def submit(session, *requests, timeout=1000, waits=False):
    exchange = Exchange(list(requests), timeout, PING_TIMEOUT, 0, waits)
    session.submit(exchange)
    return exchange


def pong(request_id):
    return struct.pack("<IQB", 9, request_id, wire.PONG)


def progress(request_id):
    return struct.pack("<IQB", 9, request_id, wire.PROGRESS)


def trickle(session, chunks):
    """Delivers a chunk every 100 ms, and returns the time of the last one."""
    for index, chunk in enumerate(chunks):
        now = index / 10
        session.data_to_send(now)
        session.check_timeouts(now)
        session.receive(chunk, now)
    return now


def time_of_failure(session, now=0):
    while True:
        session.data_to_send(now)
        due = session.check_timeouts(now)
        if session.is_closed:
            return now
        now = due


def test_responses_may_be_fragmented_and_reordered():
    session = open_session()
    first, second = submit(session, _commands.ping()), submit(session, _commands.ping())
    session.data_to_send(0)
    for byte in pong(2) + pong(1)[:-1]:
        session.receive(bytes([byte]), 0)
    assert (first.remaining, second.remaining, second.responses) == (1, 0, [None])


@pytest.mark.parametrize(
    "data",
    [
        pong(7),
        pong(0),
        b"\xff" * 4,
        bytes(4),
        wire.bytes32(pong(1)[4:] + b"\0"),
        pong(1)[:-1] + b"\x81",
        pong(1)[:-1] + b"?",
    ],
)
def test_malformed_response_closes_the_session(data):
    session = open_session()
    exchange = submit(session, _commands.ping())
    session.data_to_send(0)
    session.receive(data, 0)
    assert session.is_closed and isinstance(exchange.responses[0], Unavailable)


def test_only_sent_writes_have_unknown_outcomes():
    session = open_session(in_flight=3)
    exchange = submit(session, _commands.get("a"), _commands.put("b", ""), _commands.put("c", ""))
    session.data_to_send(0)
    session.close("broken")
    assert [error.nothing_written for error in exchange.responses] == [True, False, True]


def test_waiters_leave_room_for_other_requests():
    session = open_session(in_flight=5)
    waiters = [submit(session, _commands.put("=a", "", if_absent=True, wait=True), waits=True) for _ in range(4)]
    release = submit(session, _commands.delete("=a"))
    session.data_to_send(0)
    assert [exchange.sent for exchange in [*waiters, release]] == [1, 1, 0, 0, 1]
    session.receive(pong(1), 0)
    session.data_to_send(0)
    assert [exchange.sent for exchange in waiters] == [1, 1, 1, 0]


def test_cancelled_request_is_not_sent():
    session = open_session()
    session.cancel(submit(session, _commands.put("a", "")), "cancelled")
    assert session.data_to_send(0) == b""


@pytest.mark.parametrize(("size", "seconds"), [(1, 0.75), (1_000_000, 0.5)])
def test_dead_connection_is_detected_quickly(size, seconds):
    session = open_session()
    submit(session, _commands.put("a", bytes(size)))
    assert time_of_failure(session) == pytest.approx(seconds, abs=0.01)


def test_change_feed_leaves_a_shared_connection_early():
    session = open_session()
    get, feed = submit(session, _commands.get("a")), Exchange([_commands.changed_keys(b"", "", 0)], 1000, 0.1, 0)
    session.submit(feed)
    due = 0
    while feed.remaining:
        now = due
        session.data_to_send(now)
        due = session.check_timeouts(now)
    assert now == pytest.approx(0.35, abs=0.01) and isinstance(feed.responses[0], Unavailable)
    assert get.remaining and not session.is_closed


def test_slow_upload_is_not_a_failure():
    session = open_session()
    upload = submit(session, _commands.put("a", bytes(1_000_000)), timeout=1)
    behind = submit(session, _commands.ping(), timeout=1)
    trickle(session, [pong(2), *[progress(1)] * 100, pong(1), pong(3)])
    assert upload.responses == behind.responses == [None]
    assert upload.transfer_time == pytest.approx(10)


def test_slow_download_is_not_a_failure():
    session = open_session()
    exchange = submit(session, _commands.get("a"), timeout=1)
    frame = wire.bytes32(struct.pack("<QBHQQ", 1, wire.ERROR, 1, 0, 0) + wire.bytes16(bytes(50_000)))
    trickle(session, [frame[start : start + 500] for start in range(0, len(frame), 500)])
    assert exchange.responses[0].code == 1


@pytest.mark.parametrize(("reports", "seconds"), [(0, 2.8), (100, 5)])
def test_stalled_upload_is_a_failure(reports, seconds):
    session = open_session()
    submit(session, _commands.put("a", bytes(10_000_000)))
    stalled_at = trickle(session, [pong(2), *[progress(1)] * reports])
    assert time_of_failure(session, stalled_at) - stalled_at == pytest.approx(seconds, abs=0.01)


def new_router(down="", local_reads=False):
    """Returns a router with connections to a and b in the east, and c and d in the west. d is not a replica."""
    router = Router([Address("a", 7600)])
    for name in "adcb":
        router.on_open(Target(name, 0), Address(name, 7600))
    router.on_ring(new_ring(down, local_reads), "a", 0)
    return router


def new_ring(down="", local_reads=False):
    nodes = [
        RingNode(i, name, (f"10.0.0.{i + 1}", 7600), 1, 0, name not in down, "east" if name in "ab" else "west")
        for i, name in enumerate("abcd")
    ]
    return Ring(1, 1, 16, 3, nodes, (2, 0, 1) * 16, local_reads, False)


def node_for(router, key="key", tried=(), now=0, **options):
    return router.route(_commands.get(key, **options), tried, now).target.node


def test_replicas_come_before_other_nodes():
    router = new_router()
    assert [node_for(router, tried=tried) for tried in ["", "c", "ca", "cab"]] == list("cabd")
    assert router.route(_commands.get("key"), "abcd", 0).is_last_resort
    assert node_for(new_router(down="c")) == "a"


def test_only_linearizable_writes_ignore_distance():
    router = new_router()
    router.on_ring(new_ring(), "c", 0.05)
    assert (node_for(router), node_for(router, "=key")) == ("a", "a")
    assert router.route(_commands.delete("=key"), (), 0).target.node == "c"
    router.on_ring(new_ring(), "c", 0.003)
    assert node_for(router) == "c"


def test_local_quorums_stay_in_the_region():
    assert node_for(new_router(), quorum="local") == "a"
    router = new_router(local_reads=True)
    assert (node_for(router), node_for(router, quorum=2), node_for(router, "=key")) == ("a", "c", "c")
    assert node_for(router, tried="ab") == "a"


def test_liveness_from_an_isolated_node_is_ignored():
    router = new_router()
    router.on_ring(new_ring(down="abc"), "d", 0)
    assert node_for(router) == "c"


def test_failed_node_is_reconnected_after_a_backoff():
    router = new_router()
    router.on_close(Target("c", 0))
    router.on_failure("c", 0)
    assert (node_for(router, now=0.05), router.wanted) == ("a", [])
    router.on_ring(new_ring(), "a", 0)
    assert (node_for(router, now=0.2), router.wanted) == ("a", [(Target("c", 0), Address("10.0.0.3", 7600))])
    router.on_open(*router.wanted.pop())
    assert node_for(router, now=0.2) == "c"


def test_change_feed_has_a_standby_and_stays_with_it():
    router, request = Router([Address("a", 7600)]), _commands.changed_keys(b"", "", 0)
    router.on_open(Target("a", 0), Address("a", 7600))
    router.on_ring(new_ring(down="b"), "a", 0)
    assert router.route(request, (), 0).target.node == "a"
    [(standby, address)] = router.wanted
    assert standby.node == "c"
    router.on_open(standby, address)

    router.on_close(Target("a", 0))
    router.on_failure("a", 0)
    assert router.route(request, (), 0) == (standby, False)
    router.on_open(Target("a", 0), Address("a", 7600))
    assert router.route(request, (), 60) == (standby, False)


@pytest.mark.parametrize(
    ("keys", "seconds", "expected"),
    [(0, 0, [64, 128, 256, 512, 64]), (3, 0, [64, 128, 256, 512, 64]), (33, 0, [64] * 16), (0, 1, [64] * 16)],
)
def test_listing_asks_for_more_partitions_while_pages_are_small_and_fast(monkeypatch, keys, seconds, expected):
    chunks = []

    def keys_of(partition):
        return [b"%d/%d" % (partition, n) for n in range(keys)]

    async def count_partitions(_):
        return 1024

    async def execute_all(requests, raise_on_error):
        chunks.append(len(requests))
        return [wire.Page(None, b"", keys_of(request.partition)) for request in requests]

    async def list_all():
        core = SimpleNamespace(count_partitions=count_partitions, execute_all=execute_all, timeout=5)
        listing, listed = _listing.Listing(b"", b"", b"", False, None, 1000, None, None), []
        while (page := await listing.next_keys(core)) is not None:
            listed += page
        return listed

    monkeypatch.setattr(_listing, "monotonic", lambda: seconds * len(chunks))
    assert asyncio.run(list_all()) == [key for partition in range(1024) for key in keys_of(partition)]
    assert chunks == expected


@pytest.mark.parametrize(
    ("seeds", "advertised", "dialed"),
    [
        (["127.0.0.1:7600"], ["10.8.0.1:7600", "10.8.0.2:7600"], [False, False]),
        (["::1:1", "::ffff:127.0.0.1:1", "0.0.0.0:1"], ["10.8.0.1:7600", "10.8.0.2:7600"], [False, False]),
        (["127.0.0.1:9000"], ["127.0.0.1:7600", "127.0.0.1:7610"], [False, False]),
        (["127.0.0.1:7600"], ["127.0.0.1:7600", "10.8.0.2:7600"], [True, False]),
        (["127.0.0.1:7600"], ["127.0.0.1:7600", "127.0.0.1:7610"], [True, False]),
        (["127.0.0.1:9000", "10.8.0.1:7600"], ["10.8.0.1:7600", "10.8.0.2:7600"], [True, True]),
    ],
)
def test_token_stays_in_a_tunnel(seeds, advertised, dialed):
    def parse(text):
        host, _, port = text.rpartition(":")
        return Address(host, int(port))

    ring = new_router().ring
    nodes = [replace(node, address=parse(text)) for node, text in zip(ring.nodes, advertised, strict=False)]
    restricted = restrict(replace(ring, nodes=nodes), [parse(seed) for seed in seeds])
    assert [_advertised(node) is not None for node in restricted.nodes] == dialed
