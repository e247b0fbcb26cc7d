"""Tests a running node against docs/reference/protocol.md, with valid and invalid requests.

    python3 src/tools/system-tests/api/conformance.py 127.0.0.1:7600 [TOKEN]

Every test uses new keys, so the script can run repeatedly on the same node. The Rust tests run it against a real node
and against the in-memory one.
"""

import os
import socket
import struct
import sys
import time
import unittest
from functools import partial
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[3] / "python/src"))
sys.path.insert(0, str(Path(__file__).resolve().parents[3] / "python/tests"))

import raw
from raw import Connection
from sloop import ProtocolError, ServerError, WriteMode, WriteResult
from sloop import _protocol as wire
from sloop._config import parse_address
from sloop._hashing import partition_of, seahash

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
    with socket.create_connection(parse_address(NODE), 10) as sock:
        sock.sendall(handshake)
        reply = bytearray()
        while more := sock.recv(1024):
            reply += more
    assert reply[:4] == b"SLOP" and struct.unpack_from("<H", reply, 4)[0] == len(reply) - 6
    reader = raw.Reader(bytes(reply[6:]))
    assert reader.u8() == 1
    error = reader.error()
    assert len(reply) == 6 + 1 + 18 + len(wire.bytes16(error.message.encode())), "the reply has trailing bytes"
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
        assert not known.replicas and known.nodes == ring.nodes

    def test_node_hashes_as_specified(self):
        assert all(node.id == seahash(node.name.encode()) for node in self.conn.ring().nodes)
        prefix = unique_key("hash")
        names = [prefix + b"k" * length for length in range(60)]
        self.conn.batch([raw.put(name, b"1") for name in names])
        names.sort(key=lambda name: (partition_of(name, self.conn.welcome.partitions), name))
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
        third = self.conn.put(key, b"c", context=WriteMode.SIBLING)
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
        self.conn.put(key, b"unseen", context=WriteMode.SIBLING)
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
        second = self.conn.put(key, b"2", context=WriteMode.SIBLING, operation=b"")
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
        written = self.conn.batch([raw.put(name, name) for name in names])
        assert all(isinstance(result, WriteResult) for result in written)
        invalid = raw.put(names[1], b"new", context=b"\1bad")
        requests = [raw.get(names[0]), invalid, raw.get(unique_key()), raw.get(names[2])]
        first, error, absent, last = self.conn.batch(requests)
        assert first.values() == [names[0]] and absent.values() == [] and last.values() == [names[2]]
        assert isinstance(error, ServerError) and error.code == 10
        assert self.conn.batch([]) == []
        assert [entry.values() for entry in self.conn.batch(map(raw.get, names))] == [[name] for name in names]

    def test_batch_limits_are_enforced(self):
        fails(1, lambda: self.conn.batch([raw.siblings(b"a long enough key")] * 3))
        fails(1, lambda: self.conn.batch([raw.get(b"k")] * 1025))
        name = unique_key()
        fails(2, lambda: self.conn.batch([raw.put(name, b"1"), raw.get(b"")]))
        assert self.conn.get(name).values() == [], "a batch with one malformed request writes nothing"
        values = [raw.put(unique_key(), bytes(16_000)) for _ in range(1024)]
        assert all(isinstance(result, WriteResult) for result in self.conn.batch(values))
        assert len(self.conn.batch([raw.get(b"k")] * 1024)) == 1024

    def test_oversized_result_in_batch_fails_alone(self):
        names, value = [unique_key() for _ in range(8)], bytes(10 * 1024 * 1024)
        for name in names:
            self.conn.put(name, value)
        outcomes = self.conn.batch([raw.get(name) for name in names])
        codes = [outcome.code if isinstance(outcome, ServerError) else 0 for outcome in outcomes]
        assert codes == [0] * 6 + [203] * 2, codes
        assert self.conn.get(names[-1]).values() == [value]
        self.conn.batch([raw.put(name, b"") for name in names])

    def test_listing_returns_every_key_once(self):
        prefix = unique_key("list") + b":"
        names = {prefix + str(n).encode() for n in range(300)}
        self.conn.batch([raw.put(name, b"1") for name in names])
        self.conn.put(prefix + b"gone", b"1")
        self.conn.delete(prefix + b"gone")
        listed = list(self.conn.list(prefix))
        assert len(listed) == len(names) and set(listed) == names
        assert list(self.conn.list(unique_key("none"))) == []

    def test_keys_with_one_hash_tag_are_sorted(self):
        prefix = b"{" + unique_key("cart") + b"}/"
        names = [prefix + str(n).encode() for n in range(100, 200)]
        self.conn.batch([raw.put(name, b"1") for name in names])
        self.conn.delete(names.pop())
        for limit in [7, 100, 1000]:
            assert list(self.conn.list(prefix, limit, quorum=1)) == names
        partition = partition_of(prefix, self.conn.welcome.partitions)
        page = self.conn.execute(raw.keys(partition, prefix, after=names[3], limit=1))
        assert (page.keys, page.next, page.quorum_report.replicas >= 1) == ([names[4]], names[4], True)
        for limit in [0, 1001]:
            fails(1, partial(self.conn.execute, raw.keys(partition, prefix, limit=limit)))
        fails(1, lambda: self.conn.execute(raw.keys(self.conn.welcome.partitions)))

    def test_requests_are_pipelined(self):
        names = [unique_key() for _ in range(3000)]
        written = self.conn.pipeline(raw.put(name, name) for name in names)
        assert all(isinstance(result, WriteResult) for result in written)
        entries = self.conn.pipeline(raw.get(name) for name in names)
        assert [entry.values() for entry in entries] == [[name] for name in names]

    def test_requests_may_arrive_coalesced_or_fragmented(self):
        key = unique_key()
        frames = [raw.frame(n, raw.put(key, b"1")) for n in range(101, 151)]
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
        written = self.conn.put(key, b"a", quorum=wire.LOCAL_QUORUM)
        assert written.quorum_report.required == written.quorum_report.n // 2 + 1
        assert len(self.conn.get(key, quorum=wire.LOCAL_QUORUM).siblings) == 1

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
            self.conn.put(key, str(n).encode(), context=WriteMode.SIBLING)
        error = fails(20, lambda: self.conn.put(key, b"101", context=WriteMode.SIBLING))
        assert (error.first, error.second) == (101, 100)
        self.conn.put(key, b"one", context=self.conn.get(key).context)
        assert self.conn.get(key).values() == [b"one"]

    def test_conditional_write_fails_if_key_changed(self):
        key = unique_key("=key")
        put, delete = partial(self.conn.put, key, operation=b""), partial(self.conn.delete, key, operation=b"")
        put(b"1", if_absent=True)
        seen = self.conn.get(key).context
        assert fails(32, lambda: put(b"2", if_absent=True)).context == seen
        put(b"2", if_unchanged=seen)
        error = fails(32, lambda: put(b"3", if_unchanged=seen))
        assert error.nothing_written and error.context == self.conn.get(key).context
        fails(32, lambda: delete(if_unchanged=seen))
        operation = struct.pack("<QQ", 1, round(1e6 * self.conn.get(key).siblings[0].written_at))
        fails(32, lambda: put(b"3", if_absent=True, operation=operation, retry=True))
        delete(if_unchanged=error.context)
        assert self.conn.get(key).values() == []

    def test_ordinary_key_rejects_preconditions(self):
        key = unique_key()
        context = self.conn.put(key, b"1").context
        fails(34, lambda: self.conn.put(key, b"2", if_absent=True))
        fails(34, lambda: self.conn.put(key, b"2", if_unchanged=context))
        fails(34, lambda: self.conn.delete(key, if_unchanged=context))
        assert self.conn.get(key).values() == [b"1"]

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
        self.conn.put(key, b"3")
        assert self.conn.get(key).siblings[0].expires_at is None, "a write does not inherit an expiry"
        fails(1, lambda: self.conn.put(key, b"4", ttl=101 * 365 * 86_400))
        fails(1, lambda: self.conn.put(key, b"4", ttl=1, expires_at=1))
        fails(6, lambda: self.conn.put(key, b"4", expires_at=written.written_at))

    def test_malformed_body_keeps_the_connection_open(self):
        put = raw.put(unique_key(), b"1").body
        two_expiries = wire.bytes16(b"k") + struct.pack("<BBI", 0, wire.TTL | wire.EXPIRY, 0)
        bodies = [(0x55, b""), (wire.PUT, put[:-1]), (wire.PUT, put + b"\0"), (wire.PING, b"\0"), (wire.GET, b"")]
        missing_age = wire.bytes16(b"k") + struct.pack("<BBI", 0, wire.AGE, 0) + b"\0\0\0"
        for kind, body in [*bodies, (wire.GET, two_expiries), (wire.DELETE, missing_age)]:
            fails(1, partial(self.conn.execute, raw.Request(kind, body)))
        self.conn.ping()

    def test_invalid_frame_length_closes_the_connection(self):
        for length in [8, 0, 0xFFFFFFFF]:
            with Connection(NODE, token=TOKEN) as conn:
                conn.send(raw.ping())
                conn.socket.sendall(struct.pack("<I", length) + b"\0" * 9)
                assert conn.receive() == (1, None), "the earlier request gets its response"
                fails(1, conn.receive)
                self.assertRaises((ProtocolError, ConnectionError), conn.receive)

    def test_half_close(self):
        key = unique_key()
        id = self.conn.send(raw.put(key, b"last words"))
        self.conn.socket.shutdown(socket.SHUT_WR)
        response_id, written = self.conn.receive()
        assert response_id == id and isinstance(written, WriteResult)
        self.assertRaises((ProtocolError, ConnectionError), self.conn.receive)
        with Connection(NODE, token=TOKEN) as other:
            assert other.get(key).values() == [b"last words"]

    def test_invalid_handshakes_are_rejected(self):
        for noise in [b"GET / HTTP/1.1\r\n\r\n", b"\x16\x03\x01", b"SLOP\xff\xff", b"SLAP"]:
            assert handshake_error(noise).code == 1

    def test_version_error_lists_the_supported_versions(self):
        body = struct.pack("<HHQBH", 7, 9, 0, 0, 0xFFFF) + wire.bytes16(TOKEN)
        error = handshake_error(b"SLOP" + wire.bytes16(body))
        assert (error.code, error.first, error.second) == (41, 1, 1)

    def test_handshake_may_be_extended_and_fragmented(self):
        body = struct.pack("<HHQBH", 1, 3, 0, 0, 0xFFFF) + wire.bytes16(TOKEN) + b"of a later version"
        with socket.create_connection(parse_address(NODE), 10) as sock:
            for byte in b"SLOP" + wire.bytes16(body):
                sock.sendall(bytes([byte]))
            reply = sock.recv(7)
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
        self.conn.put(key, b"late, but there is time", sent_at=99, max_delay=5, context=WriteMode.SIBLING)
        assert len(self.conn.get(key).siblings) == 2


if __name__ == "__main__":
    unittest.main(argv=sys.argv[:1])
