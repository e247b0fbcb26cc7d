"""Tests a running node against docs/reference/protocol.md, with valid and invalid requests.

    python3 src/python/tests/test_protocol.py 127.0.0.1:7600 [TOKEN]

Every test uses new keys, so the script can run repeatedly on the same node.
"""

import contextlib
import math
import os
import socket
import struct
import sys
import threading
import time
import unittest
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest import mock

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import sloop
from sloop import SIBLING, Change, Client, Connection, PreconditionFailed, ProtocolError, ServerError

if len(sys.argv) not in (2, 3):
    sys.exit(__doc__)
NODE = sys.argv[1]
TOKEN = "".join(sys.argv[2:]).encode()


def unique_key(name="key"):
    return name.encode() + b":" + os.urandom(8)


def fails(code, action):
    """Asserts that `action` raises a `ServerError` with this code, and returns the error."""
    try:
        action()
    except ServerError as error:
        assert error.code == code, f"expected code {code}, not {error.code}: {error}"
        assert error.message, "the error has no message"
        return error
    raise AssertionError(f"expected an error with code {code}")


def handshake_error(handshake):
    """Returns the error with which the node rejects a handshake. The node must then close the connection."""
    with socket.create_connection(sloop.host_and_port(NODE), 10) as raw:
        raw.sendall(handshake)
        reply = bytearray()
        while more := raw.recv(1024):
            reply += more
    assert reply[:4] == b"SLOP" and struct.unpack_from("<H", reply, 4)[0] == len(reply) - 6
    reader = sloop.Reader(bytes(reply[6:]))
    assert reader.u8() == 1
    error = reader.error()
    reader.end()
    return error


class ProtocolTest(unittest.TestCase):
    def setUp(self):
        self.conn = Connection(NODE, token=TOKEN)
        self.addCleanup(self.conn.close)

    def test_handshake_reply_describes_the_node(self):
        welcome = self.conn.welcome
        info = self.conn.info()
        assert welcome.version == 1
        assert welcome.core < welcome.cores
        assert welcome.partitions & (welcome.partitions - 1) == 0
        assert 10 * 1024 * 1024 < welcome.request_bytes < welcome.response_bytes
        assert welcome.in_flight >= 1
        assert (info.name, info.cluster) == (welcome.node, welcome.cluster)
        assert (info.core, info.cores) == (welcome.core, welcome.cores)
        assert (info.salt, info.partitions) == (welcome.salt, welcome.partitions)
        assert info.version and info.uptime_ms >= 0

    def test_ring_lists_the_replicas_of_each_partition(self):
        ring = self.conn.ring()
        assert ring.partitions == self.conn.welcome.partitions and 1 <= ring.replication_factor <= len(ring.nodes)
        assert len(ring.replicas) == ring.partitions * ring.replication_factor
        assert all(index < len(ring.nodes) for index in ring.replicas)
        [me] = [node for node in ring.nodes if node.name == self.conn.welcome.node]
        assert me.up and (me.cores, me.salt) == (self.conn.welcome.cores, self.conn.welcome.salt)
        known = self.conn.ring(ring.number, ring.hash)
        assert known.replicas is None and known.nodes == ring.nodes

    def test_hash_matches_the_specification(self):
        long = b"a key of more than thirty-two bytes: cart:17"
        plain = [(b"cart:17", 0x79202BF24FA69069, 484), (long, 0x8146C84C6B237749, 517)]
        tagged = [(b"{cart:17}/apples", 0x7920A2F265AFEB5B, 484), (b"{}{17}", 0xE98605A5AA0C9B47, 934)]
        for key, hash, partition in plain + tagged:
            assert (sloop.hash_of(key), sloop.partition_of(key, 1024)) == (hash, partition)
        assert sloop.core_of(900, 42, 7) == 0
        assert all(node.id == sloop.seahash(node.name.encode()) for node in self.conn.ring().nodes)
        prefix = unique_key("hash")
        names = [prefix + b"k" * length for length in range(60)]
        self.conn.batch([sloop.put(name, b"1") for name in names])
        names.sort(key=lambda name: (sloop.partition_of(name, self.conn.welcome.partitions), name))
        assert list(self.conn.list(prefix)) == names, "a listing is ordered by partition"

    def test_every_core_serves_every_key(self):
        key = unique_key()
        self.conn.put(key, b"1")
        for core in range(self.conn.welcome.cores):
            with Connection(NODE, token=TOKEN, core=core) as pinned:
                assert pinned.welcome.core < self.conn.welcome.cores
                assert pinned.get(key).values() == [b"1"]

    def test_ping(self):
        assert self.conn.ping() is None

    def test_put_get_delete(self):
        key = unique_key()
        absent = self.conn.get(key)
        assert absent.values() == []
        first = self.conn.put(key, b"1")
        assert first.superseded == [] and not first.deduplicated and first.written_at > 0
        report = first.quorum_report
        assert report.required <= report.replicas + report.fallbacks
        assert report.zones >= 1 and report.staleness is None
        second = self.conn.put(key, b"2")
        assert second.superseded == [first.dot]
        entry = self.conn.get(key)
        assert entry.values() == [b"2"] and entry.siblings[0].dot == second.dot
        assert entry.siblings[0].written_at == second.written_at
        named = self.conn.get(key, replica_names=True)
        assert len(named.replica_names) == named.quorum_report.replicas and entry.replica_names == []
        assert self.conn.delete(key).superseded == [second.dot]
        gone = self.conn.get(key)
        assert gone.values() == []
        assert self.conn.delete(unique_key()).superseded == []

    def test_keys_and_values_are_arbitrary_bytes(self):
        for key in [unique_key()[:1] + bytes(range(256)), unique_key() + b"/../%2f\n", unique_key() + b"k" * 1000]:
            for value in [b"", b"\0", bytes(range(256)) * 5, os.urandom(100_000)]:
                self.conn.put(key, value)
                assert self.conn.get(key).values() == [value]

    def test_largest_key_and_value_fit(self):
        key, value = unique_key().ljust(1040, b"k"), os.urandom(1024) * 10 * 1024
        self.conn.put(key, value)
        assert self.conn.get(key).values() == [value]
        self.conn.delete(key)

    def test_concurrent_writes_are_siblings_until_resolved(self):
        key = unique_key()
        self.conn.put(key, b"old")
        context = self.conn.get(key).context
        self.conn.put(key, b"a", context=context)
        self.conn.put(key, b"b", context=context)
        both = self.conn.get(key)
        assert sorted(both.values()) == [b"a", b"b"]
        third = self.conn.put(key, b"c", context=SIBLING)
        assert third.superseded == []
        merged = self.conn.put(key, b"ab", context=both.context)
        assert sorted(merged.superseded, key=repr) == sorted((s.dot for s in both.siblings), key=repr)
        assert sorted(self.conn.get(key).values()) == [b"ab", b"c"]
        self.conn.put(key, b"all", context=self.conn.get(key).context)
        assert self.conn.get(key).values() == [b"all"]

    def test_delete_with_context_keeps_unseen_values(self):
        key = unique_key()
        self.conn.put(key, b"seen")
        context = self.conn.get(key).context
        self.conn.put(key, b"unseen", context=SIBLING)
        self.conn.delete(key, context=context)
        assert self.conn.get(key).values() == [b"unseen"]

    def test_write_context_works_for_the_next_write(self):
        key = unique_key()
        written = self.conn.put(key, b"1", context=self.conn.get(key).context)
        written = self.conn.put(key, b"2", context=written.context)
        assert self.conn.get(key).values() == [b"2"]
        self.conn.delete(key, context=written.context)
        assert self.conn.get(key).values() == []

    def test_context_of_absent_key_supersedes_nothing(self):
        key = unique_key()
        absent = self.conn.get(key)
        self.conn.put(key, b"first", context=absent.context)
        self.conn.put(key, b"second", context=absent.context)
        assert sorted(self.conn.get(key).values()) == [b"first", b"second"]

    def test_invalid_contexts_are_rejected(self):
        key, other = unique_key(), unique_key()
        self.conn.put(key, b"1")
        self.conn.put(other, b"1")
        context = self.conn.get(key).context
        fails(13, lambda: self.conn.put(other, b"2", context=context))
        fails(10, lambda: self.conn.put(key, b"2", context=context[:-1] + bytes([context[-1] ^ 1])))
        fails(10, lambda: self.conn.delete(key, context=b"\2nonsense"))
        fails(11, lambda: self.conn.put(key, b"2", context=b"\xee" + context[1:]))
        fails(10, lambda: self.conn.put(key, b"2", context=b""))
        assert self.conn.get(key).values() == [b"1"]

    def test_operation_id_deduplicates_retries(self):
        key, operation = unique_key(), os.urandom(8)
        first = self.conn.put(key, b"1", operation=operation)
        again = self.conn.put(key, b"1", operation=operation, retry=True)
        assert again.deduplicated and not first.deduplicated
        assert (again.dot, again.written_at) == (first.dot, first.written_at)
        fails(30, lambda: self.conn.put(key, b"other", operation=operation))
        fails(30, lambda: self.conn.delete(key, operation=operation))
        self.conn.put(key, b"2", context=again.context)
        assert self.conn.get(key).values() == [b"2"]
        late = self.conn.put(key, b"1", operation=operation, retry=True)
        assert late.deduplicated and late.written_at is None, "another write has replaced it since"
        assert self.conn.get(key).values() == [b"2"]
        assert not self.conn.put(unique_key(), b"1", operation=operation).deduplicated, "an id belongs to one key"
        gone = os.urandom(8)
        assert self.conn.delete(key, operation=gone).dot == self.conn.delete(key, operation=gone, retry=True).dot

    def test_siblings_returns_all_versions(self):
        key, operation = unique_key(), os.urandom(8)
        assert self.conn.siblings(key).versions == []
        first = self.conn.put(key, b"1", operation=operation)
        second = self.conn.put(key, b"2", context=SIBLING, operation=b"")
        stored = self.conn.siblings(key)
        by_dot = {version.dot: version for version in stored.versions}
        assert set(by_dot) == {first.dot, second.dot}
        assert (by_dot[first.dot].value, by_dot[first.dot].operation) == (b"1", operation)
        assert (by_dot[second.dot].value, by_dot[second.dot].operation) == (b"2", b"")
        assert all(version.node == self.conn.welcome.node for version in stored.versions)
        self.conn.delete(key, context=stored.context)
        [tombstone] = self.conn.siblings(key).versions
        assert tombstone.value is None and tombstone.written_at > 0

    def test_batch_responds_in_order(self):
        names = [unique_key() for _ in range(50)]
        written = self.conn.batch([sloop.put(name, name) for name in names])
        assert all(isinstance(result, sloop.WriteResult) for result in written)
        invalid = sloop.put(names[1], b"new", context=b"\1bad")
        requests = [sloop.get(names[0]), invalid, sloop.get(unique_key()), sloop.get(names[2])]
        first, error, absent, last = self.conn.batch(requests)
        assert first.values() == [names[0]] and absent.values() == [] and last.values() == [names[2]]
        assert isinstance(error, ServerError) and error.code == 10
        assert self.conn.batch([]) == []
        assert [entry.values() for entry in self.conn.batch(map(sloop.get, names))] == [[name] for name in names]

    def test_batch_limits_are_enforced(self):
        fails(1, lambda: self.conn.batch([sloop.siblings(b"a long enough key")] * 3))
        fails(1, lambda: self.conn.batch([sloop.get(b"k")] * 1025))
        name = unique_key()
        fails(2, lambda: self.conn.batch([sloop.put(name, b"1"), sloop.get(b"")]))
        assert self.conn.get(name).values() == [], "a batch with one malformed request writes nothing"
        values = [sloop.put(unique_key(), bytes(16_000)) for _ in range(1024)]
        assert all(isinstance(result, sloop.WriteResult) for result in self.conn.batch(values))
        assert len(self.conn.batch([sloop.get(b"k")] * 1024)) == 1024

    def test_oversized_result_in_batch_fails_alone(self):
        names, value = [unique_key() for _ in range(8)], bytes(10 * 1024 * 1024)
        for name in names:
            self.conn.put(name, value)
        outcomes = self.conn.batch([sloop.get(name) for name in names])
        codes = [outcome.code if isinstance(outcome, ServerError) else 0 for outcome in outcomes]
        assert codes == [0] * 6 + [203] * 2, codes
        assert self.conn.get(names[-1]).values() == [value]
        self.conn.batch([sloop.put(name, b"") for name in names])

    def test_listing_returns_every_key_once(self):
        prefix = unique_key("list") + b":"
        names = {prefix + str(n).encode() for n in range(300)}
        self.conn.batch([sloop.put(name, b"1") for name in names])
        self.conn.put(prefix + b"gone", b"1")
        self.conn.delete(prefix + b"gone")
        listed = list(self.conn.list(prefix))
        assert len(listed) == len(names) and set(listed) == names
        assert list(self.conn.list(unique_key("none"))) == []

    def test_keys_with_one_hash_tag_are_sorted(self):
        prefix = b"{" + unique_key("cart") + b"}/"
        names = [prefix + str(n).encode() for n in range(100, 200)]
        self.conn.batch([sloop.put(name, b"1") for name in names])
        self.conn.delete(names.pop())
        for limit in [7, 100, 1000]:
            assert list(self.conn.list(prefix, limit, quorum=1)) == names
        partition = sloop.partition_of(prefix, self.conn.welcome.partitions)
        page = self.conn.execute(sloop.keys(partition, prefix, after=names[3], limit=1))
        assert (page.keys, page.next, page.quorum_report.replicas >= 1) == ([names[4]], names[4], True)
        for limit in [0, 1001]:
            fails(1, lambda: self.conn.execute(sloop.keys(partition, prefix, limit=limit)))
        fails(1, lambda: self.conn.execute(sloop.keys(self.conn.welcome.partitions)))

    def test_requests_are_pipelined(self):
        names = [unique_key() for _ in range(3000)]
        written = self.conn.pipeline(sloop.put(name, name) for name in names)
        assert all(isinstance(result, sloop.WriteResult) for result in written)
        entries = self.conn.pipeline(sloop.get(name) for name in names)
        assert [entry.values() for entry in entries] == [[name] for name in names]

    def test_requests_may_arrive_coalesced_or_fragmented(self):
        key = unique_key()
        frames = [sloop.frame(n, sloop.put(key, b"1")) for n in range(101, 151)]
        self.conn.socket.sendall(b"".join(frames))
        assert sorted(self.conn.receive()[0] for _ in frames) == list(range(101, 151))
        for byte in frames[0]:
            self.conn.socket.sendall(bytes([byte]))
        assert self.conn.receive()[0] == 101

    def test_length_errors_report_the_limit(self):
        error = fails(2, lambda: self.conn.get(b""))
        assert (error.first, error.second) == (0, 1040)
        error = fails(2, lambda: self.conn.put(b"k" * 1041, b""))
        assert (error.first, error.second) == (1041, 1040)
        error = fails(3, lambda: self.conn.put(b"k", bytes(10 * 1024 * 1024 + 1)))
        assert (error.first, error.second) == (10_485_761, 10_485_760)
        error = fails(4, lambda: self.conn.put(b"k", b"", operation=b"x" * 65))
        assert (error.first, error.second) == (65, 64)
        assert error.nothing_written
        self.conn.ping()

    def test_local_read_sees_local_write(self):
        key = unique_key()
        written = self.conn.put(key, b"a", quorum="local")
        assert written.quorum_report.required == written.quorum_report.n // 2 + 1
        assert len(self.conn.get(key, quorum="local").siblings) == 1

    def test_quorum_above_replication_factor_is_rejected(self):
        key = unique_key()
        n = self.conn.put(key, b"1", quorum=1).quorum_report.n
        error = fails(31, lambda: self.conn.get(key, quorum=n + 1))
        assert (error.first, error.second) == (n + 1, n)
        fails(31, lambda: self.conn.put(key, b"2", quorum=255))
        assert self.conn.get(key, quorum=n, strict=True, deadline=2).values() == [b"1"]

    def test_sibling_limit_is_enforced(self):
        key = unique_key()
        for n in range(100):
            self.conn.put(key, str(n).encode(), context=SIBLING)
        error = fails(20, lambda: self.conn.put(key, b"101", context=SIBLING))
        assert (error.first, error.second) == (101, 100)
        self.conn.put(key, b"one", context=self.conn.get(key).context)
        assert self.conn.get(key).values() == [b"one"]

    def test_conditional_write_fails_if_key_changed(self):
        key = unique_key()
        self.conn.put(key, b"1", if_absent=True)
        seen = self.conn.get(key).context
        assert fails(32, lambda: self.conn.put(key, b"2", if_absent=True)).context == seen
        self.conn.put(key, b"2", if_unchanged=seen)
        error = fails(32, lambda: self.conn.put(key, b"3", if_unchanged=seen))
        assert error.nothing_written and error.context == self.conn.get(key).context
        fails(32, lambda: self.conn.delete(key, if_unchanged=seen))
        fails(204, lambda: self.conn.put(key, b"3", if_absent=True, operation=b"another", retry=True))
        self.conn.delete(key, if_unchanged=error.context)
        assert self.conn.get(key).values() == []

    def test_values_expire(self):
        key, other = unique_key(), unique_key()
        written = self.conn.put(key, b"1", ttl=1)
        assert round(written.expires_at - written.written_at, 3) == 1
        [sibling] = self.conn.get(key).siblings
        assert (sibling.value, sibling.expires_at) == (b"1", written.expires_at)
        self.conn.put(other, b"2", expires_at=written.written_at + 3_600)
        limit = time.monotonic() + 5
        while self.conn.get(key).values():
            assert time.monotonic() < limit, "the value is still there"
        assert self.conn.get(other).values() == [b"2"]
        self.conn.put(key, b"3", if_absent=True)
        assert self.conn.get(key).siblings[0].expires_at is None, "a write does not inherit an expiry"
        fails(1, lambda: self.conn.put(key, b"4", ttl=101 * 365 * 86_400))
        fails(1, lambda: self.conn.put(key, b"4", ttl=1, expires_at=1))
        fails(6, lambda: self.conn.put(key, b"4", expires_at=written.written_at))

    def test_malformed_body_keeps_the_connection_open(self):
        put = sloop.put(unique_key(), b"1").body()
        two_expiries = sloop.bytes16(b"k") + struct.pack("<BBI", 0, sloop.TTL | sloop.EXPIRY, 0)
        bodies = [(0x55, b""), (sloop.PUT, put[:-1]), (sloop.PUT, put + b"\0"), (sloop.PING, b"\0"), (sloop.GET, b"")]
        # Only a get may have the flag "after".
        unknown_flag = sloop.bytes16(b"k") + struct.pack("<BBI", 0, sloop.AFTER, 0) + b"\0\0\0"
        for kind, body in [*bodies, (sloop.GET, two_expiries), (sloop.DELETE, unknown_flag)]:
            fails(1, lambda: self.conn.execute(sloop.Request(kind, body)))
        self.conn.ping()

    def test_invalid_frame_length_closes_the_connection(self):
        for length in [8, 0, 0xFFFFFFFF]:
            with Connection(NODE, token=TOKEN) as conn:
                conn.send(sloop.ping())
                conn.socket.sendall(struct.pack("<I", length) + b"\0" * 9)
                assert conn.receive() == (1, None), "the earlier request gets its response"
                fails(1, conn.receive)
                self.assertRaises((ProtocolError, ConnectionError), conn.receive)

    def test_half_close(self):
        key = unique_key()
        id = self.conn.send(sloop.put(key, b"last words"))
        self.conn.socket.shutdown(socket.SHUT_WR)
        response_id, written = self.conn.receive()
        assert response_id == id and isinstance(written, sloop.WriteResult)
        self.assertRaises((ProtocolError, ConnectionError), self.conn.receive)
        with Connection(NODE, token=TOKEN) as other:
            assert other.get(key).values() == [b"last words"]

    def test_invalid_handshakes_are_rejected(self):
        for noise in [b"GET / HTTP/1.1\r\n\r\n", b"\x16\x03\x01", b"SLOP\xff\xff", b"SLAP"]:
            assert handshake_error(noise).code == 1

    def test_version_error_lists_the_supported_versions(self):
        body = struct.pack("<HHQBH", 7, 9, 0, 0, 0xFFFF) + sloop.bytes16(TOKEN)
        error = handshake_error(b"SLOP" + sloop.bytes16(body))
        assert (error.code, error.first, error.second) == (41, 1, 1)

    def test_handshake_may_be_extended_and_fragmented(self):
        body = struct.pack("<HHQBH", 1, 3, 0, 0, 0xFFFF) + sloop.bytes16(TOKEN) + b"of a later version"
        with socket.create_connection(sloop.host_and_port(NODE), 10) as raw:
            for byte in b"SLOP" + sloop.bytes16(body):
                raw.sendall(bytes([byte]))
            reply = raw.recv(7)
        assert reply[:4] == b"SLOP" and reply[6] == 0

    def test_wrong_token_is_rejected(self):
        if TOKEN:
            fails(40, lambda: Connection(NODE, token=b"not it"))
            fails(40, lambda: Connection(NODE))

    def test_delayed_request_is_rejected(self):
        key = unique_key()
        self.conn.put(key, b"in time", sent_at=100)
        assert fails(105, lambda: self.conn.put(key, b"late", sent_at=90)).first >= 10_000
        assert fails(105, lambda: self.conn.put(key, b"late", sent_at=99, max_delay=0.5)).nothing_written
        self.conn.put(key, b"late, but there is time", sent_at=99, max_delay=5, context=SIBLING)
        assert len(self.conn.get(key).siblings) == 2


class Tags(set):
    """A value type that merges siblings by union."""

    @classmethod
    def from_bytes(cls, data):
        return cls(data.decode().split())

    def to_bytes(self):
        return " ".join(sorted(self))

    def merge(self, other):
        self.update(other)


class ClientTest(unittest.TestCase):
    def setUp(self):
        self.client = Client(NODE, token=TOKEN)
        self.addCleanup(self.client.close)

    def test_only_strings_and_bytes_are_accepted(self):
        key = unique_key("text").hex()
        self.client.put(key, "häh?")
        assert (self.client.get(key).value, self.client.get(key.encode()).value) == ("häh?".encode(), "häh?".encode())
        for invalid in [5, None, ["text"]]:
            self.assertRaises(TypeError, self.client.put, key, invalid)

    def test_update_puts_deletes_or_keeps(self):
        key = unique_key()
        count = lambda entry: str(int(entry.value or 0) + 1)
        assert self.client.update(key, count) and self.client.update(key, count)
        assert self.client.get(key).value == b"2"
        assert self.client.update(key, lambda entry: Change.KEEP) is None

        def concurrent_update(entry):
            self.client.put(key, b"of another client", context=SIBLING)
            return Change.DELETE

        self.client.update(key, concurrent_update)
        assert self.client.get(key).values() == [b"of another client"], "an update replaces only what it has read"
        self.client.update(key, lambda entry: Change.DELETE)
        assert not self.client.get(key) and self.client.get(key).value is None

    def test_typed_values_merge_their_siblings(self):
        key = unique_key()
        assert self.client.get(key).merged(Tags) is None
        assert self.client.modify(key, Tags, lambda tags: tags.add("red")) == {"red"}
        self.client.put(key, "blue green", context=SIBLING)
        assert self.client.get(key).merged(Tags) == {"red", "blue", "green"}
        self.client.modify(key, Tags, lambda tags: tags.remove("red"))
        entry = self.client.get(key)
        assert entry.values() == [b"blue green"]
        self.client.modify(key, Tags, lambda tags: tags.add("blue"))
        assert self.client.get(key) == entry, "nothing has changed, so nothing is written"

    def test_update_keeps_the_latest_expiry(self):
        key = unique_key()
        expiries = lambda: [sibling.expires_at for sibling in self.client.get(key).siblings]
        later = self.client.put(key, "red", ttl=7200).expires_at
        self.client.put(key, "blue", ttl=3600, context=SIBLING)
        self.client.modify(key, Tags, lambda tags: tags.add("green"))
        assert expiries() == [later]
        self.client.update(key, lambda entry: "red")
        assert expiries() == [later]

        self.client.modify(key, Tags, lambda tags: None, ttl=9000)
        assert expiries()[0] > later, "a new expiry is written although the value is the same"
        self.client.update(key, lambda entry: "red", ttl=math.inf)
        assert expiries() == [None]
        self.client.put(key, "blue", ttl=3600, context=SIBLING)
        self.client.update(key, lambda entry: "red")
        assert expiries() == [None], "one sibling never expired"

    def test_update_does_not_revive_an_expired_value(self):
        key = unique_key()

        def wait_for_expiry(entry):
            while self.client.get(key):
                time.sleep(0.05)
            return "new" if entry else Change.KEEP

        self.client.put(key, "old", ttl=1)
        assert self.client.update(key, wait_for_expiry) is None
        assert not self.client.get(key)

    def test_threads_share_a_client(self):
        prefix = b"{" + unique_key("thread") + b"}"
        names = [prefix + str(n).encode() for n in range(100, 300)]
        with ThreadPoolExecutor(8) as threads:
            written = list(threads.map(lambda name: self.client.put(name, name), names))
        assert len({result.dot for result in written}) == 200
        assert [entry.value for entry in self.client.pipeline(map(sloop.get, self.client.list(prefix)))] == names

    def test_touch_changes_only_the_expiry(self):
        key = unique_key()
        assert not self.client.touch(key, 60)
        written = self.client.put(key, "ada", ttl=60)
        assert self.client.touch(key, 3_600).expires_at == self.client.get(key).expires_at > written.expires_at
        assert self.client.touch(key, math.inf) and self.client.get(key).expires_at is None
        self.client.put(key, "bob", context=SIBLING)
        fails(33, lambda: self.client.touch(key, 60))
        assert self.client.touch(key, 60, last_write_wins=True)

    def test_concurrent_adds_are_counted_once(self):
        key = unique_key()
        with ThreadPoolExecutor(8) as threads:
            sums = list(threads.map(lambda _: self.client.add(key).sum, range(40)))
        assert sorted(sums) == list(range(1, 41))
        assert self.client.add(key, -42, operation=b"once").sum == -2
        again = self.client.add(key, -42, operation=b"once", retry=True)
        assert (again.sum, again.deduplicated, self.client.get(key).value) == (-2, True, b"-2")

    def test_failed_precondition_has_its_own_error(self):
        key = unique_key()
        self.client.put(key, "1", if_absent=True)
        entry = self.client.get(key)
        with self.assertRaises(PreconditionFailed) as raised:
            self.client.pipeline([sloop.get(key), sloop.put(key, "2", if_absent=True)])
        assert raised.exception.context == entry.context
        self.client.put(key, "2", if_unchanged=entry)


def too_old_to_tell():
    return ServerError(206, 0, time.time_ns() // 1000, "the operation number is too old")


@contextlib.contextmanager
def replaced_responses(*errors):
    """Lets the node execute the next requests, but replaces their responses. An `OSError` breaks the connection."""
    errors, receive = list(errors), Connection.receive

    def replace(connection):
        id, response = receive(connection)
        if response is None or not errors:
            return id, response
        if isinstance(errors[0], OSError):
            raise errors.pop(0)
        return id, errors.pop(0)

    with mock.patch.object(Connection, "receive", replace):
        yield
    assert not errors


class LinearizableTest(unittest.TestCase):
    # A lease that outlasts every test.
    LONG_TTL = 3_600

    def setUp(self):
        self.client = Client(NODE, token=TOKEN, deadline=30)
        self.addCleanup(self.client.close)
        self.key = unique_key("=key")

    def test_compare_and_set_needs_the_current_revision(self):
        client, key = self.client, self.key
        assert client.get(key).revision == 0 == client.put(unique_key(), "ordinary").revision
        first = client.put(key, "1", if_revision=0).revision
        second = client.add(key).revision
        error = fails(32, lambda: client.delete(key, if_revision=first))
        assert 0 < first < second == error.revision == client.get(key).revision and error.nothing_written
        assert client.delete(key, if_revision=second).revision == 0
        assert client.put(key, "3", if_absent=True, wait=True).revision > second
        fails(34, lambda: client.put(unique_key(), "1", if_revision=0))
        self.assertRaises(ValueError, client.put, key, "4", wait=True)

    def test_threads_and_pipelines_count_exactly(self):
        with ThreadPoolExecutor(8) as threads:
            assert sorted(threads.map(lambda _: self.client.add(self.key).sum, range(24))) == list(range(1, 25))
        *added, entry = self.client.pipeline([sloop.add(self.key)] * 3 + [sloop.get(self.key)])
        assert [result.sum for result in added] == [25, 26, 27] and entry.value == b"27"

    def test_update_starts_again_after_a_conflict(self):
        def double(entry):
            if not entry:
                self.client.put(self.key, "21")
            return str(2 * int(entry.value or 0))

        self.client.update(self.key, double)
        assert self.client.get(self.key).value == b"42"

    def test_retries_apply_at_most_once(self):
        with replaced_responses(OSError(), ServerError(200, 2, 1, "quorum not met")):
            added = self.client.add(self.key)
        assert (added.sum, added.deduplicated) == (1, True)
        with replaced_responses(OSError()):
            assert fails(32, lambda: self.client.put(self.key, "0", if_absent=True)).nothing_written
        for error in [too_old_to_tell(), ServerError(108, 0, 0, "too old"), ServerError(101, 0, 0, "disk full")]:
            with replaced_responses(OSError(), error):
                assert not fails(error.code, lambda: self.client.add(self.key)).nothing_written
        assert self.client.get(self.key).value == b"4"

    def test_wrong_clock_is_corrected(self):
        for count, now in enumerate([0, 2 * time.time_ns()], 1):
            with mock.patch("time.time_ns", return_value=now):
                client = Client(NODE, token=TOKEN, deadline=30)
            with client:
                assert client.add(self.key).sum == count
                assert abs(client._writers.now() / 1e6 - time.time()) < 600

    def test_forked_process_has_its_own_writers(self):
        with self.client.lock(self.key, self.LONG_TTL) as lock:
            writer_of = lambda: self.client._take_writer(b"=" + os.urandom(8)).next_id()[:8]
            parent = writer_of()
            if (child := os.fork()) == 0:
                os._exit(writer_of() == parent or lock.owned())
            assert os.waitpid(child, 0)[1] == 0 and writer_of() == parent

    def test_lock_excludes_others_with_increasing_tokens(self):
        shared = self.client.lock(self.key, self.LONG_TTL)
        tokens = []

        def hold(lock):
            with lock:
                tokens.append(lock.token)
                assert lock.owned() and self.client.get(self.key).revision == lock.token == tokens[-1]

        with ThreadPoolExecutor(4) as threads:
            list(threads.map(hold, [shared] * 4 + [self.client.lock(self.key, self.LONG_TTL) for _ in range(4)]))
        assert tokens == sorted(set(tokens)) and not (shared.locked() or shared.owned() or shared.lost.is_set())
        self.assertRaises(sloop.LockError, shared.release)
        self.assertRaises(ValueError, self.client.lock, "ordinary")

    def test_waiter_that_gives_up_leaves_the_queue(self):
        def interrupt_once(connection, *arguments):
            if not interrupted:
                # The connection stays open, and with it the waiting put.
                interrupted.append(connection)
                self.addCleanup(connection.close)
                raise KeyboardInterrupt
            return next_response(connection, *arguments)

        interrupted, next_response = [], Connection._next
        other = self.client.lock(self.key, self.LONG_TTL, blocking=False)
        with self.client.lock(self.key, self.LONG_TTL), mock.patch("sloop.WITHDRAWAL_TIMEOUT", 30):
            self.assertRaises(sloop.LockError, other.__enter__)
            assert not other.acquire(blocking=True, blocking_timeout=0.3)
            with mock.patch.object(Connection, "_next", interrupt_once):
                self.assertRaises(KeyboardInterrupt, other.acquire, blocking=True)
        assert other.acquire()
        other.release()

    def test_unknown_acquisition_is_resolved(self):
        lock = self.client.lock(self.key, self.LONG_TTL)
        with replaced_responses(too_old_to_tell()):
            assert lock.acquire(blocking=False)
        assert lock.token == self.client.get(self.key).revision
        lock.release()
        assert not lock.locked()

    def test_lease_is_renewed(self):
        with self.client.lock(self.key, 5) as lock:
            first = self.client.get(self.key)
            while (entry := self.client.get(self.key)).revision == first.revision:
                time.sleep(0.05)
            assert entry.value == first.value and entry.expires_at > first.expires_at and lock.owned()

    def test_overwritten_lock_is_lost(self):
        called = threading.Event()
        with self.assertRaises(sloop.LockLost), self.client.lock(self.key, self.LONG_TTL) as lock:
            self.client.put(self.key, "other")
        self.client.delete(self.key)
        with self.assertRaises(sloop.LockLost), self.client.lock(self.key, 1, on_lost=called.set) as lock:
            self.client.put(self.key, "other")
            assert called.wait(30) and lock.lost.is_set() and not lock.owned()
        assert self.client.get(self.key).value == b"other"

    def test_loss_is_reported_while_a_renewal_hangs(self):
        lock = self.client.lock(self.key, 0.4)
        lock.acquire()
        resume = threading.Event()
        with mock.patch.object(lock, "_renew", lambda _: resume.wait()):
            is_reported = lock.lost.wait(30)
            resume.set()
        assert is_reported
        self.assertRaises(sloop.LockLost, lock.release)


if __name__ == "__main__":
    unittest.main(argv=sys.argv[:1])
