"""The commands of both clients, against one node."""

import inspect
import math
import os
import pickle
import struct
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta

import pytest

import raw
import sloop
from harness import wait_until
from sloop import Change, PreconditionFailed, ServerError, WriteMode


class Tags(set):
    @classmethod
    def from_bytes(cls, data):
        return cls(data.decode().split())

    def to_bytes(self):
        return " ".join(sorted(self))

    def merge(self, other):
        self.update(other)


def test_put_get_delete(client, key):
    assert not client.get(key) and client.get(key).value is None
    first = client.put(key, "häh?")
    entry = client.get(key.encode())
    assert entry.siblings == [sloop.Sibling("häh?".encode(), first.dot, first.written_at, None)]
    assert (entry.quorum_report.replicas, first.quorum_report.zones, entry.revision) == (1, 1, 0)
    assert client.put(bytearray(key.encode()), memoryview(b"")).superseded == [first.dot]
    assert client.get(key) and client.get(key).value == b""
    client.delete(key)
    assert not client.get(key)
    assert [version.value for version in client.siblings(key).versions] == [None]


@pytest.mark.parametrize("prefix", ["", "="])
def test_largest_key_and_value(client, key, prefix):
    key, value = (prefix + key).ljust(1040, "k"), os.urandom(1024) * 10 * 1024
    client.put(key, value)
    assert client.get(key).value == value
    client.delete(key)


def test_node_commands(client):
    assert client.ping() is None
    assert (client.info().name, client.info().cores) == ("n1", 2)
    assert client.ring().replicas_of("key") == ["n1"]


def test_request_options(client, key):
    written = client.put(key, "1", quorum="local", strict=True, timeout=timedelta(days=1))
    entry = client.get(key, quorum=1, staleness=math.inf, after=written, replica_names=True)
    assert (entry.value, entry.replica_names) == (b"1", ["n1"])
    with pytest.raises(ServerError) as raised:
        client.get(key, quorum=5)
    assert (raised.value.code, raised.value.first, raised.value.retryable) == (31, 5, False)
    with pytest.raises(ServerError, match="code 13"):
        client.get("another key", after=written)


def test_expiry(client, key):
    for ttl in [60, timedelta(minutes=1)]:
        written = client.put(key, "1", ttl=ttl)
        assert round(written.expires_at - written.written_at) == 60
    later = round(written.written_at) + 600
    for expires_at in [later, datetime.fromtimestamp(later, UTC)]:
        assert client.put(key, "1", expires_at=expires_at).expires_at == later == client.get(key).expires_at
    assert client.put(key, "1", ttl=math.inf).expires_at is None
    client.put(key, "1", ttl=1e-9)
    wait_until(lambda: not client.get(key))


def test_contexts_replace_what_they_have_seen(client, key):
    absent = client.get(key)
    first = client.put(key, "a", context=absent)
    wait_until(lambda: client.put(f"{key}:clock", "").written_at > first.written_at)
    client.put(key, "b", context=absent.context)
    both = client.get(key)
    assert (sorted(both.values()), both.value) == ([b"a", b"b"], b"b")
    client.put(key, "c", context=WriteMode.SIBLING)
    client.delete(key, context=both)
    assert client.get(key).values() == [b"c"]


def test_ordinary_key_rejects_edits_and_preconditions(client, key):
    written = client.put(key, "1")
    pipeline = client.pipeline().add(key).touch(key, 60).put(key, "2", if_absent=True).delete(key, if_unchanged=written)
    for error in pipeline.execute(raise_on_error=False):
        assert error.code == 34 and f"={key}" in error.message
    assert client.get(key).siblings == [sloop.Sibling(b"1", written.dot, written.written_at, None)]


def test_failed_precondition_has_the_context(client, key):
    key = f"={key}"
    stale = client.put(key, "1", if_absent=True)
    client.put(key, "2", if_unchanged=stale)
    with pytest.raises(PreconditionFailed):
        client.delete(key, if_unchanged=stale)
    with pytest.raises(PreconditionFailed) as raised:
        client.put(key, "3", if_absent=True)
    error = pickle.loads(pickle.dumps(raised.value))
    assert (error.context, error.nothing_written, str(error)) == (client.get(key).context, True, str(raised.value))
    client.put(key, "3", if_unchanged=error)


def test_touch_changes_only_the_expiry(client, key):
    key = f"={key}"
    assert not client.touch(key, 60)
    written = client.put(key, "ada", ttl=60)
    assert client.touch(key, 3600).expires_at == client.get(key).expires_at > written.expires_at
    assert client.touch(key, math.inf) and client.get(key).expires_at is None
    assert client.get(key).value == b"ada"


def test_concurrent_adds_are_counted_once(client, key):
    with ThreadPoolExecutor(8) as threads:
        assert sorted(threads.map(lambda _: client.add(f"={key}").sum, range(40))) == list(range(1, 41))


def test_own_operation_id_deduplicates(client, key):
    operation = struct.pack("<QQ", 1, round(1e6 * client.put(f"{key}:clock", "").written_at))
    key = f"={key}"
    assert client.add(key, -2, operation=operation, ttl=60).expires_at
    again = client.add(key, -2, operation=operation, ttl=60, retry=True)
    assert (again.sum, again.deduplicated, client.get(key).value) == (-2, True, b"-2")


def test_compare_and_set_needs_the_current_revision(client, key):
    key = f"={key}"
    first = client.put(key, "1", if_revision=0).revision
    second = client.add(key).revision
    with pytest.raises(PreconditionFailed) as raised:
        client.delete(key, if_revision=first)
    assert 0 < first < second == raised.value.revision == client.get(key).revision
    assert client.delete(key, if_revision=second).revision == 0
    assert client.put(key, "3", if_absent=True, wait=True).revision > second


def test_update_puts_deletes_or_keeps(client, other, key):
    def add_sibling_and_delete(entry):
        other.put(key, "concurrent", context=WriteMode.SIBLING)
        return Change.DELETE

    for _ in range(2):
        assert client.update(key, lambda entry: str(int(entry.value or 0) + 1))
    assert client.update(key, lambda entry: Change.KEEP) is None
    assert client.get(key).value == b"2"
    client.update(key, add_sibling_and_delete)
    assert client.get(key).values() == [b"concurrent"]


def test_update_does_not_replace_values_that_it_has_not_looked_at(client, key):
    for value in "a", "a":
        client.put(key, value, context=WriteMode.SIBLING)
    assert client.update(key, lambda entry: entry.value + b"!"), "equal siblings hide nothing"
    client.put(key, "b", context=WriteMode.SIBLING)
    for change in (
        lambda entry: entry.value + b"!",
        lambda entry: entry.value if entry and repr(entry) and not entry.expires_at and not entry.fields else "",
        lambda entry: Change.DELETE if entry.value else Change.KEEP,
    ):
        with pytest.raises(sloop.SiblingsError, match="has 2 values") as raised:
            client.update(key, change)
        assert raised.value.nothing_written
    assert client.update(key, lambda entry: entry.value and Change.KEEP) is None
    client.update(key, lambda entry: b"".join(sorted(entry.values())) if entry.value else b"")
    assert client.get(key).values() == [b"a!b"]


def test_linearizable_update_restarts_after_a_conflict(client, other, key):
    def double(entry):
        if not entry:
            other.put(f"={key}", "21")
        return str(2 * int(entry.value or 0))

    client.update(f"={key}", double)
    assert client.get(f"={key}").value == b"42"


def test_modify_merges_siblings(client, key):
    assert client.get(key).merged(Tags) is None
    assert client.modify(key, Tags, lambda tags: tags.add("red")) == {"red"}
    client.put(key, "blue green", context=WriteMode.SIBLING)
    assert client.modify(key, Tags, lambda tags: tags.remove("red")) == {"blue", "green"}
    entry = client.get(key)
    assert entry.values() == [b"blue green"]
    client.modify(key, Tags, lambda tags: tags.add("blue"))
    assert client.get(key).siblings == entry.siblings, "nothing has changed, so nothing is written"


def test_update_keeps_the_latest_expiry(client, key):
    later = client.put(key, "red", ttl=7200).expires_at
    client.put(key, "blue", ttl=3600, context=WriteMode.SIBLING)
    assert client.update(key, lambda entry: "red").expires_at == later
    client.modify(key, Tags, lambda tags: None, ttl=9000)
    assert client.get(key).expires_at > later, "a new expiry is written although the value is the same"
    assert client.update(key, lambda entry: "red", ttl=math.inf).expires_at is None
    client.put(key, "blue", ttl=3600, context=WriteMode.SIBLING)
    assert client.update(key, lambda entry: "red").expires_at is None, "one sibling never expired"


def test_update_does_not_revive_an_expired_value(client, other, key):
    seen = []

    def wait_for_expiry(entry):
        seen.append(entry.value)
        wait_until(lambda: not other.get(key))
        return "new" if entry else Change.KEEP

    # On a busy machine, the value may expire even before the update reads it.
    while b"old" not in seen:
        client.put(key, "old", ttl=0.1 * (1 + len(seen)))
        assert client.update(key, wait_for_expiry) is None
    assert not client.get(key)


def test_listing_returns_every_key_once(client, key):
    plain = [f"{key}/{n}".encode() for n in range(200)]
    tagged = [f"{{{key}}}/{n}".encode() for n in range(100, 120)]
    with client.pipeline() as pipeline:
        for name in plain + tagged:
            pipeline.put(name, "1")
        pipeline.execute()
    assert sorted(client.list(key, page_size=2)) == sorted(plain)
    assert list(client.list(f"{{{key}}}", page_size=7, quorum=1)) == tagged


def test_pipeline_orders_requests_for_one_key(client, key):
    pipeline = client.pipeline()
    for name in [f"={key}:a", f"={key}:b"]:
        pipeline.put(name, "5").add(name).touch(name, 60).add(name).get(name).delete(name).get(name)
    results = pipeline.execute()
    for _, first, _, second, entry, _, absent in [results[:7], results[7:]]:
        assert (first.sum, second.sum, entry.value, absent.value) == (6, 7, b"7", None)
    assert pipeline.execute() == []


def test_pipeline_on_a_linearizable_key_shares_rounds(client, key):
    key, pipeline = f"={key}", client.pipeline()
    for _ in range(1500):
        pipeline.add(key).get(key)
    results = pipeline.execute()
    added, entries = results[::2], results[1::2]
    assert [each.sum for each in added] == [int(entry.value) for entry in entries] == list(range(1, 1501))
    assert [each.revision for each in added] == [entry.revision for entry in entries]
    assert added[0].quorum_report == client.add(key).quorum_report
    # The writes of one round have consecutive revisions, and a new round starts at the current time.
    assert added[9].revision - added[0].revision == 9


def test_pipeline_isolates_failed_and_large_requests(client, key):
    key, value = f"={key}", b"v" * 100_000
    with pytest.raises(sloop.PreconditionFailed, match="other writes"):
        client.pipeline().add(key).put(key, "0", if_absent=True).add(key).execute()
    with pytest.raises(sloop.ServerError, match="other writes"):
        client.pipeline().add(key).put(key, "x", context=WriteMode.SIBLING).add(key).execute()
    assert client.get(key).value == b"4"
    results = client.pipeline().put(key, value).touch(key, 60).get(key).get(key).delete(key).get(key).execute()
    assert [results[index].value for index in (2, 3, 5)] == [value, value, None]


def test_pipeline_merges_the_puts_of_an_ordinary_key(client, key):
    pipeline = client.pipeline()
    for number in range(100):
        pipeline.put(key, str(number))
    *written, entry = pipeline.get(key).execute()
    assert entry.values() == [b"99"] and len({each.context for each in written}) == 2
    client.put(key, "late", context=written[0])
    assert sorted(client.get(key).values()) == [b"99", b"late"]


def test_pipeline_merges_the_patches_of_an_ordinary_key(client, key):
    pipeline = client.pipeline()
    for number in range(1, 101):
        pipeline.patch(key, add={"n": number, "gone": 1}, set={"last": str(number)})
    written = pipeline.patch(key, remove=["gone"]).execute()
    assert written[0].context == written[99].context != written[100].context
    for amount in 1, 2**63 - 100, 2, -3:
        pipeline.patch(key, add={"n": amount})
    with pytest.raises(sloop.ServerError, match="other writes"):
        pipeline.execute()
    entry = client.get(key)
    assert (entry.counters, entry.fields) == ({b"n": 5050}, {b"last": b"100"})


def test_pipeline_finishes_despite_errors(client, key):
    key = f"={key}"
    client.put(key, "1")
    with pytest.raises(PreconditionFailed):
        client.pipeline().put(key, "2", if_absent=True).put(key, "3").execute()
    error, entry = client.pipeline().put(key, "2", if_absent=True).get(key).execute(raise_on_error=False)
    assert isinstance(error, PreconditionFailed) and entry.value == b"3"


def test_pipeline_exceeds_the_window(connect, node, key):
    with raw.Connection(node.ip) as connection:
        count = connection.welcome.in_flight + 100
    client = connect(node.ip, routing=False)
    client.put(f"{key}:{count - 1}", "last")
    pipeline = client.pipeline()
    for n in range(count):
        pipeline.get(f"{key}:{n}")
    assert [entry.value for entry in pipeline.execute()] == [None] * (count - 1) + [b"last"]


@pytest.mark.parametrize(
    ("blocking", "asynchronous"),
    [(sloop.Client, sloop.AsyncClient), (sloop.Lock, sloop.AsyncLock), (sloop.Pipeline, sloop.AsyncPipeline)],
)
def test_clients_have_the_same_documented_interface(blocking, asynchronous):
    def interface(cls):
        methods = [(name, method) for name, method in inspect.getmembers(cls, callable) if name[0] != "_"]
        assert all(method.__doc__ for _, method in methods)
        return {
            name.replace("aclose", "close"): [
                (p.name, p.kind, p.default) for p in inspect.signature(m).parameters.values()
            ]
            for name, m in [*methods, ("constructor", cls)]
        }

    assert interface(blocking) == interface(asynchronous)
    assert list(inspect.signature(sloop.Client().put).parameters)[:3] == ["key", "value", "ttl"]


def test_patch_changes_only_what_it_names(client, key):
    client.patch(key, set={"a": "1", "b": b"\xff"}, add={"n": 2}, ttl=3600)
    *_, entry = client.pipeline().patch(key, remove=["a"], add={"n": -5}).get(key).execute()
    assert (entry.fields, entry.counters, entry.value) == ({b"b": b"\xff"}, {b"n": -3}, None)
    assert {version.field for version in client.siblings(key).versions} == {b"", b"b", b"n", None}
    for mistake in [{}, {"remove": "a"}, {"set": {"a": 1}}, {"add": {"a": 1.5}}, {"add": {"b": 1}, "remove": ["b"]}]:
        with pytest.raises(sloop.Error) as error:
            client.patch(key, **mistake)
        assert error.value.nothing_written
    client.patch(key, remove=[*entry.fields, *entry.counters])
    assert not client.get(key)


def test_ttl_of_a_patch_belongs_to_the_key(client, key):
    first = client.patch(key, set={"a": "1"}, add={"n": 2}, ttl=3600).expires_at
    renewed, _, entry = client.pipeline().patch(key, ttl=7200).patch(key, set={"b": "2"}).get(key).execute()
    assert first < renewed.expires_at == entry.fields_expire_at == entry.expires_at
    client.patch(key, ttl=math.inf)
    assert client.get(key).fields_expire_at is None
    client.patch(key, ttl=0.001)
    wait_until(lambda: not client.get(key))


def test_patch_of_a_linearizable_key_takes_conditions(client, monkeypatch):
    key, fields = "=patched", {b"z": b"\r\n" * 100, b"\xff" * 300: b"", b"": b"1"}
    client.delete(key)
    with pytest.raises(sloop.PreconditionFailed, match="has no value"):
        client.patch(key, set=fields, if_present=True)
    created = client.patch(key, set=fields, if_absent=True, ttl=3600)
    *_, entry = (
        client.pipeline().patch(key, add={"": 1}, if_unchanged=created).patch(key, add={"": 2}).get(key).execute()
    )
    assert list(entry.fields.items()) == list({**fields, b"": b"4"}.items())
    assert entry.fields_expire_at == created.expires_at
    for condition in [{"if_absent": True}, {"if_revision": created.revision}]:
        with pytest.raises(sloop.PreconditionFailed):
            client.patch(key, remove=["z"], **condition)
    assert client.patch(key, ttl=math.inf).expires_at is None
    assert client.patch(key, remove=fields).revision == 0
    monkeypatch.setattr("sloop._commands.MARKER", b"\0")
    for other in [entry.value + b"!", entry.value[:-1], b"text"]:
        client.put(key, other)
        assert client.get(key).fields == {}


def test_bytes_cannot_pass_for_fields(client, key):
    value = b"\xffsloop*2\r\n$5\r\nadmin\r\n$1\r\n1\r\n"
    with pytest.raises(sloop.ArgumentError, match="cannot begin with"):
        client.put(f"={key}", value)
    assert not client.get(f"={key}")
    for name, allowed in [(key, value), (f"={key}", b"\xffsloop" + value)]:
        client.put(name, allowed)
        assert (client.get(name).value, client.get(name).fields) == (allowed, {})


def test_hash_can_have_more_fields_than_a_patch(client, key):
    for start in (0, 1000):
        client.patch(f"={key}", set={str(i): "v" for i in range(start, start + 1000)})
    assert list(client.get(f"={key}").fields) == [b"%d" % i for i in range(2000)]


def test_patch_of_a_name_that_a_put_has_stored_twice_is_visible(client, monkeypatch):
    monkeypatch.setattr("sloop._commands.MARKER", b"\0")
    client.put("=twice", b"\xffsloop*4\r\n$1\r\na\r\n$1\r\n1\r\n$1\r\na\r\n$1\r\n2\r\n")
    client.patch("=twice", set={"a": "new"})
    assert client.get("=twice").fields == {b"a": b"new"}


def test_update_does_not_replace_fields(client, key):
    client.put(key, "v1")
    client.patch(key, add={"logins": 41})
    with pytest.raises(sloop.ArgumentError, match="has fields"):
        client.update(key, lambda _: "v2")
    assert client.update(key, lambda _: Change.KEEP) is None
    assert client.get(key).counters == {b"logins": 41}
    client.update(key, lambda _: Change.DELETE)
    assert not client.get(key)
