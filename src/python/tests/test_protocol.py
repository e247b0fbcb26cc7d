"""Checks a running node against docs/PROTOCOL.md, with valid and invalid requests.

    python3 src/python/tests/test_protocol.py 127.0.0.1:7600 [TOKEN]

Every check uses new keys, so the script can run twice on one node. It prints a line for each check, and exits with 0 if
all succeed.
"""

import math
import os
import socket
import struct
import sys
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import sloop
from sloop import SIBLING, Change, Client, Connection, Failure, GuardRefused, ProtocolError

CHECKS = []


def check(function):
    CHECKS.append(function)
    return function


def fresh(name="key"):
    return name.encode() + b":" + os.urandom(8)


def fails(code, action):
    try:
        action()
    except Failure as failure:
        assert failure.code == code, f"code {code} was expected, not {failure.code}: {failure}"
        assert failure.text, "the failure has no message"
        return failure
    raise AssertionError(f"a failure of code {code} was expected")


def closed(action):
    try:
        action()
    except (ProtocolError, ConnectionError):
        return
    raise AssertionError("the node was expected to close the connection")


@check
def the_handshake_reply_describes_the_node(connect):
    with connect() as client:
        welcome, info = client.welcome, client.info()
        assert welcome.version == 1
        assert welcome.core < welcome.cores
        assert welcome.partitions & (welcome.partitions - 1) == 0
        assert 10 * 1024 * 1024 < welcome.request_bytes < welcome.answer_bytes
        assert welcome.in_flight >= 1
        assert (info.name, info.cluster) == (welcome.node, welcome.cluster)
        assert (info.core, info.cores) == (welcome.core, welcome.cores)
        assert (info.salt, info.partitions) == (welcome.salt, welcome.partitions)
        assert info.version and info.uptime_ms >= 0


@check
def the_ring_names_the_owners_of_each_partition(connect):
    with connect() as client:
        ring = client.ring()
        assert ring.partitions == client.welcome.partitions and 1 <= ring.copies <= len(ring.nodes)
        assert len(ring.owners) == ring.partitions * ring.copies
        assert all(owner < len(ring.nodes) for owner in ring.owners)
        [me] = [node for node in ring.nodes if node.name == client.welcome.node]
        assert me.up and (me.cores, me.salt) == (client.welcome.cores, client.welcome.salt)
        known = client.ring(ring.number, ring.hash)
        assert known.owners is None and known.nodes == ring.nodes


@check
def the_hash_matches_the_document(connect):
    long = b"a key of more than thirty-two bytes: cart:17"
    places = [(b"cart:17", 0x79202BF24FA69069, 484), (long, 0x8146C84C6B237749, 517)]
    tagged = [(b"{cart:17}/apples", 0x7920A2F265AFEB5B, 484), (b"{}{17}", 0xE98605A5AA0C9B47, 934)]
    for key, hash, partition in places + tagged:
        assert (sloop.hash_of(key), sloop.partition_of(key, 1024)) == (hash, partition)
    assert sloop.core_of(900, 42, 7) == 3
    with connect() as client:
        assert all(node.id == sloop.seahash(node.name.encode()) for node in client.ring().nodes)
        prefix = fresh("hash")
        names = [prefix + b"k" * length for length in range(60)]
        client.many([sloop.put(name, b"1") for name in names])
        names.sort(key=lambda name: (sloop.partition_of(name, client.welcome.partitions), name))
        assert list(client.list(prefix)) == names, "a listing is ordered by partition"


@check
def a_client_can_choose_a_core_and_each_serves_every_key(connect):
    with connect() as client:
        cores, key = client.welcome.cores, fresh()
        client.put(key, b"1")
    for core in range(cores):
        with connect(core=core) as client:
            assert client.welcome.core < cores
            assert client.get(key).values() == [b"1"]


@check
def ping(connect):
    with connect() as client:
        assert client.ping() is None


@check
def put_get_delete(connect):
    with connect() as client:
        key = fresh()
        absent = client.get(key)
        assert absent.values() == []
        first = client.put(key, b"1")
        assert first.superseded == [] and not first.remembered and first.written_at > 0
        assert first.level.quorum <= first.level.owners + first.level.fallbacks
        second = client.put(key, b"2")
        assert second.superseded == [first.dot]
        found = client.get(key)
        assert found.values() == [b"2"] and found.siblings[0].dot == second.dot
        assert found.siblings[0].written_at == second.written_at
        named = client.get(key, names=True)
        assert len(named.owners) == named.level.owners and found.owners == []
        assert client.delete(key).superseded == [second.dot]
        gone = client.get(key)
        assert gone.values() == []
        assert client.delete(fresh()).superseded == []


@check
def keys_and_values_are_any_bytes(connect):
    with connect() as client:
        for key in [fresh()[:1] + bytes(range(256)), fresh() + b"/../%2f\n", fresh() + b"k" * 1000]:
            for value in [b"", b"\0", bytes(range(256)) * 5, os.urandom(100_000)]:
                client.put(key, value)
                assert client.get(key).values() == [value]


@check
def the_largest_value_and_key_fit(connect):
    with connect() as client:
        key, value = fresh().ljust(1024, b"k"), os.urandom(1024) * 10 * 1024
        client.put(key, value)
        assert client.get(key).values() == [value]
        client.delete(key)


@check
def concurrent_writes_are_siblings_until_a_write_has_seen_them(connect):
    with connect() as client:
        key = fresh()
        client.put(key, b"old")
        context = client.get(key).context
        client.put(key, b"a", context=context)
        client.put(key, b"b", context=context)
        both = client.get(key)
        assert sorted(both.values()) == [b"a", b"b"]
        third = client.put(key, b"c", context=SIBLING)
        assert third.superseded == []
        merged = client.put(key, b"ab", context=both.context)
        assert sorted(merged.superseded, key=repr) == sorted((s.dot for s in both.siblings), key=repr)
        assert sorted(client.get(key).values()) == [b"ab", b"c"]
        client.put(key, b"all", context=client.get(key).context)
        assert client.get(key).values() == [b"all"]


@check
def a_delete_with_a_context_keeps_values_that_it_has_not_seen(connect):
    with connect() as client:
        key = fresh()
        client.put(key, b"seen")
        context = client.get(key).context
        client.put(key, b"unseen", context=SIBLING)
        client.delete(key, context=context)
        assert client.get(key).values() == [b"unseen"]


@check
def the_context_of_a_write_can_be_used_for_the_next_one(connect):
    with connect() as client:
        key = fresh()
        written = client.put(key, b"1", context=client.get(key).context)
        written = client.put(key, b"2", context=written.context)
        assert client.get(key).values() == [b"2"]
        client.delete(key, context=written.context)
        assert client.get(key).values() == []


@check
def the_context_of_an_absent_key_replaces_nothing(connect):
    with connect() as client:
        key = fresh()
        absent = client.get(key)
        client.put(key, b"first", context=absent.context)
        client.put(key, b"second", context=absent.context)
        assert sorted(client.get(key).values()) == [b"first", b"second"]


@check
def contexts_are_checked(connect):
    with connect() as client:
        key, other = fresh(), fresh()
        client.put(key, b"1")
        client.put(other, b"1")
        context = client.get(key).context
        fails(13, lambda: client.put(other, b"2", context=context))
        fails(10, lambda: client.put(key, b"2", context=context[:-1] + bytes([context[-1] ^ 1])))
        fails(10, lambda: client.delete(key, context=b"\2nonsense"))
        fails(11, lambda: client.put(key, b"2", context=b"\xee" + context[1:]))
        fails(10, lambda: client.put(key, b"2", context=b""))
        assert client.get(key).values() == [b"1"]


@check
def an_operation_is_done_once(connect):
    with connect() as client:
        key, operation = fresh(), os.urandom(8)
        first = client.put(key, b"1", operation=operation)
        again = client.put(key, b"1", operation=operation, retry=True)
        assert again.remembered and not first.remembered
        assert (again.dot, again.written_at) == (first.dot, first.written_at)
        fails(30, lambda: client.put(key, b"other", operation=operation))
        fails(30, lambda: client.delete(key, operation=operation))
        client.put(key, b"2", context=again.context)
        assert client.get(key).values() == [b"2"]
        late = client.put(key, b"1", operation=operation, retry=True)
        assert late.remembered and late.written_at is None, "another write has replaced it since"
        assert client.get(key).values() == [b"2"]
        assert not client.put(fresh(), b"1", operation=operation).remembered, "an id belongs to one key"
        gone = os.urandom(8)
        assert client.delete(key, operation=gone).dot == client.delete(key, operation=gone, retry=True).dot


@check
def siblings_show_all_versions(connect):
    with connect() as client:
        key, operation = fresh(), os.urandom(8)
        assert client.siblings(key).copies == []
        first = client.put(key, b"1", operation=operation)
        second = client.put(key, b"2", context=SIBLING, operation=b"")
        copies = client.siblings(key)
        by_dot = {copy.dot: copy for copy in copies.copies}
        assert set(by_dot) == {first.dot, second.dot}
        assert (by_dot[first.dot].value, by_dot[first.dot].operation) == (b"1", operation)
        assert (by_dot[second.dot].value, by_dot[second.dot].operation) == (b"2", b"")
        assert all(copy.node == client.welcome.node for copy in copies.copies)
        client.delete(key, context=copies.context)
        [tombstone] = client.siblings(key).copies
        assert tombstone.value is None and tombstone.written_at > 0


@check
def a_batch_answers_each_request_in_order(connect):
    with connect() as client:
        names = [fresh() for _ in range(50)]
        written = client.many([sloop.put(name, name) for name in names])
        assert all(isinstance(one, sloop.Written) for one in written)
        mixed = [sloop.get(names[0]), sloop.put(names[1], b"new", context=b"\1bad"), sloop.get(fresh()), sloop.get(names[2])]
        one, two, three, four = client.many(mixed)
        assert one.values() == [names[0]] and three.values() == [] and four.values() == [names[2]]
        assert isinstance(two, Failure) and two.code == 10
        assert client.many([]) == []
        assert [found.values() for found in client.many([sloop.get(name) for name in names])] == [[name] for name in names]


@check
def a_batch_has_a_maximum_size_and_no_other_requests(connect):
    with connect() as client:
        fails(1, lambda: client.many([sloop.siblings(b"a long enough key")] * 3))
        fails(1, lambda: client.many([sloop.get(b"k")] * 1025))
        name = fresh()
        fails(2, lambda: client.many([sloop.put(name, b"1"), sloop.get(b"")]))
        assert client.get(name).values() == [], "a batch with one malformed request writes nothing"
        values = [sloop.put(fresh(), bytes(16_000)) for _ in range(1024)]
        assert all(isinstance(one, sloop.Written) for one in client.many(values))
        assert len(client.many([sloop.get(b"k")] * 1024)) == 1024


@check
def an_outcome_that_does_not_fit_in_a_frame_is_refused_in_its_place(connect):
    with connect() as client:
        names, value = [fresh() for _ in range(8)], bytes(10 * 1024 * 1024)
        for name in names:
            client.put(name, value)
        outcomes = client.many([sloop.get(name) for name in names])
        codes = [outcome.code if isinstance(outcome, Failure) else 0 for outcome in outcomes]
        assert codes == [0] * 6 + [203] * 2, codes
        assert client.get(names[-1]).values() == [value]
        client.many([sloop.put(name, b"") for name in names])


@check
def a_listing_names_every_key_once(connect):
    with connect() as client:
        prefix = fresh("list") + b":"
        names = {prefix + str(n).encode() for n in range(300)}
        client.many([sloop.put(name, b"1") for name in names])
        client.put(prefix + b"gone", b"1")
        client.delete(prefix + b"gone")
        listed = list(client.list(prefix))
        assert len(listed) == len(names) and set(listed) == names
        assert list(client.list(fresh("none"))) == []


@check
def keys_with_one_tag_are_listed_in_their_order(connect):
    with connect() as client:
        prefix = b"{" + fresh("cart") + b"}/"
        names = [prefix + str(n).encode() for n in range(100, 200)]
        client.many([sloop.put(name, b"1") for name in names])
        client.delete(names.pop())
        for limit in [7, 100, 1000]:
            assert list(client.list(prefix, limit, quorum=1)) == names
        partition = sloop.partition_of(prefix, client.welcome.partitions)
        page = client.ask(sloop.keys(partition, prefix, after=names[3], limit=1))
        assert (page.keys, page.next, page.level.owners >= 1) == ([names[4]], names[4], True)
        for limit in [0, 1001]:
            fails(1, lambda: client.ask(sloop.keys(partition, prefix, limit=limit)))
        fails(1, lambda: client.ask(sloop.keys(client.welcome.partitions)))


@check
def calls_are_pipelined(connect):
    with connect() as client:
        names = [fresh() for _ in range(3000)]
        written = client.pipeline(sloop.put(name, name) for name in names)
        assert all(isinstance(one, sloop.Written) for one in written)
        found = client.pipeline(sloop.get(name) for name in names)
        assert [one.values() for one in found] == [[name] for name in names]


@check
def requests_may_arrive_together_or_byte_by_byte(connect):
    with connect() as client:
        key = fresh()
        frames = [sloop.frame(n, sloop.put(key, b"1")) for n in range(101, 151)]
        client.socket.sendall(b"".join(frames))
        assert sorted(client.receive()[0] for _ in frames) == list(range(101, 151))
        for byte in frames[0]:
            client.socket.sendall(bytes([byte]))
        assert client.receive()[0] == 101


@check
def a_value_out_of_bounds_is_named(connect):
    with connect() as client:
        failure = fails(2, lambda: client.get(b""))
        assert (failure.first, failure.second) == (0, 1024)
        failure = fails(2, lambda: client.put(b"k" * 1025, b""))
        assert (failure.first, failure.second) == (1025, 1024)
        failure = fails(3, lambda: client.put(b"k", bytes(10 * 1024 * 1024 + 1)))
        assert (failure.first, failure.second) == (10_485_761, 10_485_760)
        failure = fails(4, lambda: client.put(b"k", b"", operation=b"x" * 65))
        assert (failure.first, failure.second) == (65, 64)
        assert failure.nothing_written
        client.ping()


@check
def a_quorum_beyond_the_copies_is_refused(connect):
    with connect() as client:
        key = fresh()
        copies = client.put(key, b"1", quorum=1).level.n
        failure = fails(31, lambda: client.get(key, quorum=copies + 1))
        assert (failure.first, failure.second) == (copies + 1, copies)
        fails(31, lambda: client.put(key, b"2", quorum=255))
        assert client.get(key, quorum=copies, strict=True, deadline=2).values() == [b"1"]


@check
def too_many_siblings_are_refused_and_a_context_helps(connect):
    with connect() as client:
        key = fresh()
        for n in range(100):
            client.put(key, str(n).encode(), context=SIBLING)
        failure = fails(20, lambda: client.put(key, b"101", context=SIBLING))
        assert (failure.first, failure.second) == (101, 100)
        client.put(key, b"one", context=client.get(key).context)
        assert client.get(key).values() == [b"one"]


@check
def a_conditional_write_is_refused_if_the_key_has_changed(connect):
    with connect() as client:
        key = fresh()
        client.put(key, b"1", if_absent=True)
        seen = client.get(key).context
        assert fails(32, lambda: client.put(key, b"2", if_absent=True)).context == seen
        client.put(key, b"2", if_unchanged=seen)
        failure = fails(32, lambda: client.put(key, b"3", if_unchanged=seen))
        assert failure.nothing_written and failure.context == client.get(key).context
        fails(32, lambda: client.delete(key, if_unchanged=seen))
        fails(204, lambda: client.put(key, b"3", if_absent=True, operation=b"another", retry=True))
        client.delete(key, if_unchanged=failure.context)
        assert client.get(key).values() == []


@check
def a_value_expires_at_the_time_of_its_write(connect):
    with connect() as client:
        key, others = fresh(), fresh()
        written = client.put(key, b"1", ttl=1)
        assert round(written.expires_at - written.written_at, 3) == 1
        [sibling] = client.get(key).siblings
        assert (sibling.value, sibling.expires_at) == (b"1", written.expires_at)
        client.put(others, b"2", until=written.written_at + 3_600)
        limit = time.monotonic() + 5
        while client.get(key).values():
            assert time.monotonic() < limit, "the value is still there"
        assert client.get(others).values() == [b"2"]
        client.put(key, b"3", if_absent=True)
        assert client.get(key).siblings[0].expires_at is None, "each write says its own expiry"
        fails(1, lambda: client.put(key, b"4", ttl=0.999))
        fails(1, lambda: client.put(key, b"4", ttl=1, until=1))
        fails(6, lambda: client.put(key, b"4", until=written.written_at))


@check
def a_malformed_body_fails_and_the_connection_stays_open(connect):
    with connect() as client:
        put = sloop.put(fresh(), b"1").body()
        two_expiries = sloop.bytes16(b"k") + struct.pack("<BBI", 0, sloop.TTL | sloop.EXPIRY, 0)
        bodies = [(0x55, b""), (sloop.PUT, put[:-1]), (sloop.PUT, put + b"\0"), (sloop.PING, b"\0"), (sloop.GET, b"")]
        # Only a get may have the flag "after".
        unknown_flag = sloop.bytes16(b"k") + struct.pack("<BBI", 0, sloop.AFTER, 0) + b"\0\0\0"
        for kind, body in [*bodies, (sloop.GET, two_expiries), (sloop.DELETE, unknown_flag)]:
            fails(1, lambda: client.ask(sloop.Call(kind, body)))
        client.ping()


@check
def a_length_out_of_bounds_ends_the_connection_with_a_reason(connect):
    for length in [8, 0, 0xFFFFFFFF]:
        with connect() as client:
            client.send(sloop.ping())
            client.socket.sendall(struct.pack("<I", length) + b"\0" * 9)
            assert client.receive() == (1, None), "the earlier request is answered"
            fails(1, client.receive)
            closed(client.receive)


@check
def the_sending_side_may_be_closed_first(connect):
    with connect() as client:
        key = fresh()
        call = client.send(sloop.put(key, b"last words"))
        client.socket.shutdown(socket.SHUT_WR)
        answered, written = client.receive()
        assert answered == call and isinstance(written, sloop.Written)
        closed(client.receive)
    with connect() as client:
        assert client.get(key).values() == [b"last words"]


def refusal(connect, hello):
    """The failure with which the node refuses these first bytes. The node must then close the connection."""
    with socket.create_connection(connect.address, 10) as client:
        client.sendall(hello)
        answer = bytearray()
        while more := client.recv(1024):
            answer += more
    assert answer[:4] == b"SLOP" and struct.unpack_from("<H", answer, 4)[0] == len(answer) - 6
    reader = sloop.Reader(bytes(answer[6:]))
    assert reader.u8() == 1
    failure = reader.failure()
    reader.end()
    return failure


@check
def invalid_handshakes_are_refused(connect):
    for noise in [b"GET / HTTP/1.1\r\n\r\n", b"\x16\x03\x01", b"SLOP\xff\xff", b"SLAP"]:
        assert refusal(connect, noise).code == 1


@check
def an_unknown_version_is_refused_with_the_known_ones(connect):
    body = struct.pack("<HHQBH", 7, 9, 0, 0, 0xFFFF) + sloop.bytes16(connect.token)
    failure = refusal(connect, b"SLOP" + sloop.bytes16(body))
    assert (failure.code, failure.first, failure.second) == (41, 1, 1)


@check
def a_handshake_may_be_longer_and_arrive_byte_by_byte(connect):
    body = struct.pack("<HHQBH", 1, 3, 0, 0, 0xFFFF) + sloop.bytes16(connect.token) + b"of a later version"
    with socket.create_connection(connect.address, 10) as client:
        for byte in b"SLOP" + sloop.bytes16(body):
            client.sendall(bytes([byte]))
        greeting = client.recv(7)
    assert greeting[:4] == b"SLOP" and greeting[6] == 0


@check
def a_wrong_token_is_refused(connect):
    if connect.token:
        fails(40, lambda: Connection(connect.addr, token=b"not it"))
        fails(40, lambda: Connection(connect.addr))


@check
def a_request_that_arrives_too_late_is_refused(connect):
    with connect() as client:
        key = fresh()
        client.put(key, b"in time", sent=100)
        assert fails(105, lambda: client.put(key, b"late", sent=90)).first >= 10_000
        assert fails(105, lambda: client.put(key, b"late", sent=99, begin=0.5)).nothing_written
        client.put(key, b"late, but there is time", sent=99, begin=5, context=SIBLING)
        assert len(client.get(key).siblings) == 2


@check
def text_is_encoded_and_other_types_are_refused(connect):
    with connect.client() as client:
        key = fresh("text").hex()
        client.put(key, "häh?")
        assert (client.get(key).value, client.get(key.encode()).value) == ("häh?".encode(), "häh?".encode())
        for wrong in [5, None, ["text"]]:
            try:
                client.put(key, wrong)
            except TypeError:
                continue
            raise AssertionError(f"{wrong!r} was written")


@check
def a_client_puts_deletes_or_keeps_what_it_has_read(connect):
    with connect.client() as client:
        key = fresh()
        count = lambda found: str(int(found.value or 0) + 1)
        assert client.update(key, count) and client.update(key, count)
        assert client.get(key).value == b"2"
        assert client.update(key, lambda found: Change.KEEP) is None

        def meanwhile(found):
            client.put(key, b"of another client", context=SIBLING)
            return Change.DELETE

        client.update(key, meanwhile)
        assert client.get(key).values() == [b"of another client"], "an update replaces what it was shown"
        client.update(key, lambda found: Change.DELETE)
        assert not client.get(key) and client.get(key).value is None


class Tags(set):
    """A type of values that merges siblings by union."""

    @classmethod
    def from_bytes(cls, data):
        return cls(data.decode().split())

    def to_bytes(self):
        return " ".join(sorted(self))

    def merge(self, other):
        self.update(other)


@check
def typed_values_merge_their_siblings(connect):
    with connect.client() as client:
        key = fresh()
        assert client.get(key).merged(Tags) is None
        assert client.modify(key, Tags, lambda tags: tags.add("red")) == {"red"}
        client.put(key, "blue green", context=SIBLING)
        assert client.get(key).merged(Tags) == {"red", "blue", "green"}
        client.modify(key, Tags, lambda tags: tags.remove("red"))
        found = client.get(key)
        assert found.values() == [b"blue green"]
        client.modify(key, Tags, lambda tags: tags.add("blue"))
        assert client.get(key) == found, "nothing has changed, so nothing is written"


@check
def updates_keep_the_latest_expiry_unless_they_set_one(connect):
    with connect.client() as client:
        key = fresh()
        expiries = lambda: [sibling.expires_at for sibling in client.get(key).siblings]
        later = client.put(key, "red", ttl=7200).expires_at
        client.put(key, "blue", ttl=3600, context=SIBLING)
        client.modify(key, Tags, lambda tags: tags.add("green"))
        assert expiries() == [later]
        client.update(key, lambda found: "red")
        assert expiries() == [later]

        client.modify(key, Tags, lambda tags: None, ttl=9000)
        assert expiries()[0] > later, "a new expiry is written although the value is the same"
        client.update(key, lambda found: "red", ttl=math.inf)
        assert expiries() == [None]
        client.put(key, "blue", ttl=3600, context=SIBLING)
        client.update(key, lambda found: "red")
        assert expiries() == [None], "one sibling never expired"


@check
def an_update_does_not_revive_a_value_that_expires_meanwhile(connect):
    with connect.client() as client:
        key = fresh()

        def outlast(found):
            while client.get(key):
                time.sleep(0.05)
            return "new" if found else Change.KEEP

        client.put(key, "old", ttl=1)
        assert client.update(key, outlast) is None
        assert not client.get(key)


@check
def threads_share_a_client(connect):
    with connect.client() as client, ThreadPoolExecutor(8) as threads:
        prefix = b"{" + fresh("thread") + b"}"
        names = [prefix + str(n).encode() for n in range(100, 300)]
        written = list(threads.map(lambda name: client.put(name, name), names))
        assert len({one.dot for one in written}) == 200
        assert [found.value for found in client.pipeline(map(sloop.get, client.list(prefix)))] == names


@check
def a_refused_guard_has_its_own_error(connect):
    with connect.client() as client:
        key = fresh()
        client.put(key, "1", if_absent=True)
        found = client.get(key)
        try:
            client.pipeline([sloop.get(key), sloop.put(key, "2", if_absent=True)])
        except GuardRefused as refused:
            assert refused.context == found.context
        else:
            raise AssertionError("the key has a value")
        client.put(key, "2", if_unchanged=found)


class Connect:
    def __init__(self, addr, token):
        host, _, port = addr.rpartition(":")
        self.addr, self.token, self.address = addr, token, (host.strip("[]"), int(port))

    def __call__(self, **options):
        return Connection(self.addr, token=self.token, **options)

    def client(self):
        return Client(self.addr, token=self.token)


def main(addr, token=""):
    failed = 0
    for function in CHECKS:
        name = function.__name__.replace("_", " ")
        try:
            function(Connect(addr, token.encode()))
            print(f"ok      {name}", flush=True)
        except Exception:
            failed += 1
            print(f"FAILED  {name}\n{traceback.format_exc()}", flush=True)
    print(f"{len(CHECKS) - failed} of {len(CHECKS)} checks succeeded")
    return 1 if failed else 0


if __name__ == "__main__":
    if len(sys.argv) not in (2, 3):
        sys.exit(__doc__)
    sys.exit(main(*sys.argv[1:]))
