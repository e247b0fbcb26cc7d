"""Retries and reconnects, with a proxy that injects faults between the client and a node."""

import contextlib
import socket
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

import raw
import sloop
from harness import DROP_REQUEST, DROP_RESPONSE, LIMIT, Fault, Proxy, local_cluster, sees, wait_until
from sloop import WriteMode, _commands
from sloop import _protocol as wire


def flags_of(frame):
    return frame[16 + int.from_bytes(frame[13:15], "little")]


def test_retries_apply_once(proxied, proxy, key):
    faults = [DROP_REQUEST, DROP_RESPONSE, Fault(False, 100), Fault(False, 102), Fault(True, 200)]
    for count, fault in enumerate(faults, 1):
        proxy.faults.append(fault)
        written = proxied.put(key, str(count), context=WriteMode.SIBLING)
        assert (len(proxied.get(key).siblings), written.deduplicated) == (count, fault.is_forwarded)
        proxy.faults.append(fault)
        added = proxied.add(f"={key}")
        assert (added.sum, added.deduplicated) == (count, fault.is_forwarded)
    assert len(proxy.writes) == 4 * len(faults)


def test_pipeline_retries_apply_once(proxied, proxy, key):
    proxy.faults += [Fault(True, 200), Fault(False, 100), DROP_RESPONSE]
    names = [f"{key}:{n}" for n in range(10)]
    pipeline = proxied.pipeline()
    for name in names:
        pipeline.put(name, name, context=WriteMode.SIBLING).get(name)
    assert [entry.values() for entry in pipeline.execute()[1::2]] == [[name.encode()] for name in names]
    assert not proxy.faults


def test_pipeline_error_covers_all_writes(client, key):
    key = f"={key}"
    client.put(key, "1")
    with pytest.raises(sloop.PreconditionFailed) as raised:
        client.pipeline().put(key, "2", if_absent=True).get(key).execute()
    assert raised.value.nothing_written
    with pytest.raises(sloop.PreconditionFailed, match="other writes") as raised:
        client.pipeline().put(key, "2", if_absent=True).add(f"{key}:count").execute()
    assert not raised.value.nothing_written


def test_pipeline_stops_for_a_key_after_an_unknown_outcome(proxied, proxy, key):
    key = f"={key}"
    proxy.faults.append(Fault(False, 201))
    pipeline = proxied.pipeline().put(key, "1").put(key, "2").add(f"{key}:count").add(f"{key}:count")
    unknown, skipped, _, added = pipeline.execute(raise_on_error=False)
    assert not unknown.nothing_written and skipped.nothing_written and added.sum == 2
    assert not proxied.get(key)


def test_combined_writes_apply_once(proxied, proxy, key):
    proxied.get(key)
    proxy.faults.append(DROP_RESPONSE)
    added = proxied.pipeline().add(f"={key}").add(f"={key}").execute()
    assert [(each.sum, each.deduplicated) for each in added] == [(1, True), (2, True)]
    proxy.faults.append(DROP_RESPONSE)
    proxied.pipeline().patch(key, add={"n": 1}).patch(key, add={"n": 2}).execute()
    assert proxied.get(key).counters == {b"n": 3}
    proxy.faults.append(Fault(False, 201))
    with pytest.raises(sloop.Error) as raised:
        proxied.pipeline().add(f"={key}").add(f"={key}").execute()
    assert not raised.value.nothing_written


def test_failed_write_says_whether_it_may_take_effect(proxied, proxy, key):
    # A write under which a disk fails is repeated.
    for code, attempts, text in [(201, 2, "may still take effect"), (101, 1, "nothing was written")]:
        proxy.faults.extend(Fault(False, code) for _ in range(attempts))
        with pytest.raises(sloop.ServerError, match=text):
            proxied.put(key, "1")


def test_pipeline_times_out_only_once(connect, node):
    pipeline = connect(f"{node.ip}:1", timeout=0.05).pipeline().add("=key").add("=key")
    first, second = map(str, pipeline.execute(raise_on_error=False))
    assert first.startswith("cannot connect") and second.startswith("not sent")


def test_flags_of_retries(proxied, proxy, key):
    # An hour in transit means that the client's clock has stopped.
    proxy.faults += [Fault(False, 100), Fault(False, wire.TOO_LATE, 3_600_000), DROP_REQUEST]
    proxied.put(key, "1")
    strict = [wire.SEND_TIME, wire.SEND_TIME | wire.AGE, wire.AGE]
    expected = [flags | wire.STRICT for flags in strict] + [wire.RETRY | wire.AGE]
    assert list(map(flags_of, proxy.writes)) == expected


def test_age_counts_from_the_first_attempt():
    request = _commands.put("k", "1", operation=b"id")
    for now, age in [(7, 0), (7.25, 0.25), (9, 2)]:
        expected = raw.put(b"k", b"1", operation=b"id", deadline=1, sent_at=now, age=age)
        assert request.encode(1, 1, now) == raw.frame(1, expected)
    for request in _commands.get("k"), _commands.put("=k", "1"):
        assert [flags_of(request.encode(1, 1, now)) for now in (7, 9)] == [wire.SEND_TIME] * 2


def test_patch_that_may_have_run_is_only_looked_up(proxied, proxy, key):
    for fault in DROP_RESPONSE, Fault(True, 200), Fault(False, 104), Fault(False, 102):
        proxy.faults.append(fault)
        written = proxied.patch(key, add={"n": 1})
        assert (written.deduplicated, written.incomplete) == (fault.is_forwarded, False)
    for fault in DROP_REQUEST, Fault(False, 200):
        proxy.faults.append(fault)
        with pytest.raises(sloop.Error, match="may or may not have been applied") as raised:
            proxied.patch(key, add={"n": 1})
        assert not raised.value.nothing_written
    assert proxied.get(key).counters == {b"n": 4}


def test_last_lookup_is_not_strict(proxied, proxy, key):
    proxy.faults.append(Fault(True, 200))
    assert proxied.patch(key, add={"n": 1}).deduplicated
    assert [flags_of(frame) & wire.STRICT for frame in proxy.writes] == [wire.STRICT, 0]


def test_write_without_operation_id_is_not_strict(proxied, proxy, key):
    proxied.put(key, "1", operation=b"")
    assert not flags_of(proxy.writes[0]) & wire.STRICT


@pytest.mark.parametrize(
    "number", [1 << 40, time.time_ns() // 1000 + 3_600_000_000, (1 << 52) - 1], ids=["past", "near", "future"]
)
def test_random_id_that_looks_numbered_applies_once(client, key, number):
    operation = b"anything" + number.to_bytes(8, "little")
    assert [client.add(f"={key}", operation=operation).sum for _ in range(2)] == [1, 1]


def test_write_is_incomplete_if_another_attempt_may_run(proxied, proxy, key):
    proxy.faults.append(Fault(False, 100))
    assert not proxied.put(key, "1").incomplete
    proxy.faults.append(DROP_REQUEST)
    assert proxied.delete(key).incomplete
    proxy.faults.append(DROP_REQUEST)
    assert proxied.pipeline().put(key, "2").execute()[0].incomplete
    proxy.faults.append(DROP_REQUEST)
    assert not proxied.put(f"={key}", "1").incomplete


def test_write_without_operation_id_is_not_repeated(proxied, proxy, key):
    key = f"={key}"
    proxy.faults.append(DROP_RESPONSE)
    with pytest.raises(sloop.Unavailable) as raised:
        proxied.add(key, operation=b"")
    assert not raised.value.nothing_written and proxied.get(key).value == b"1"


@pytest.mark.parametrize("code", [101, wire.OPERATION_TOO_OLD, wire.OPERATION_TOO_OLD_ON_RETRY])
def test_outcome_stays_unknown(proxied, proxy, key, code):
    proxy.faults += [DROP_RESPONSE, Fault(False, code)]
    with pytest.raises(sloop.ServerError, match=f"code {code}") as raised:
        proxied.add(f"={key}")
    assert not raised.value.nothing_written and proxied.get(f"={key}").value == b"1"


def test_rejected_linearizable_retry_is_final(proxied, proxy, key):
    proxied.put(f"={key}", "1")
    proxy.faults.append(DROP_RESPONSE)
    with pytest.raises(sloop.PreconditionFailed) as raised:
        proxied.put(f"={key}", "2", if_absent=True)
    assert raised.value.nothing_written


def test_retries_end_at_the_timeout(proxied, proxy, key):
    proxy.faults += [Fault(False, 100)] * 1000
    with pytest.raises(sloop.Error) as raised:
        proxied.put(key, "1", timeout=0.1)
    assert raised.value.retryable and not proxied.get(key)


@pytest.mark.parametrize("factor", [0, 2])
def test_wrong_clock_is_corrected(connect, node, key, monkeypatch, factor):
    now = time.time_ns()
    with monkeypatch.context() as patch:
        patch.setattr(time, "time_ns", lambda: factor * now)
        client = connect(node.ip)
        client.ping()
    assert [client.add(f"={key}").sum for _ in range(2)] == [1, 2]


@pytest.mark.parametrize("size", [1, 2 * 1024 * 1024])
@pytest.mark.detects_failures
def test_silently_dropped_connection(proxied, proxy, key, size):
    proxied.ping()
    proxy.silence()
    # A client that only waits for its timeout would fail.
    proxied.put(key, bytes(size), context=WriteMode.SIBLING)
    assert proxied.get(key).values() == [bytes(size)]


def test_node_reports_the_progress_of_an_upload(proxied, proxy, key):
    proxy.has_progress.clear()
    proxied.put(key, bytes(5000))
    assert proxy.has_progress.is_set() and len(proxy.writes) == 1


def test_paused_seed_is_skipped(connect, node, in_order):
    # The kernel completes connections to a listener that never accepts them, as it does for a paused node.
    with socket.create_server(("127.0.0.1", 0)) as paused:
        connect([f"127.0.0.1:{paused.getsockname()[1]}", node.ip], timeout=9).ping()


def test_paused_address_of_a_name_is_skipped(connect, node, in_order, hosts):
    hosts["nodes"] = ["127.0.0.1", "127.0.0.2"]
    with socket.create_server(("127.0.0.1", 0)) as paused:
        port = paused.getsockname()[1]
        with contextlib.closing(Proxy(node, "127.0.0.2", port)):
            connect(f"nodes:{port}", timeout=9, routing=False).ping()


@pytest.fixture(scope="module")
def foreign_node(new_directory):
    with local_cluster(new_directory(), 1, "--cores", "1") as [node]:
        wait_until(lambda: sees(node, 1))
        yield node


def test_node_of_another_cluster_is_rejected(proxied, proxy, foreign_node):
    def is_rejected():
        with pytest.raises(sloop.Unavailable) as raised:
            proxied.get("key", timeout=0.1)
        return "belongs to another cluster" in str(raised.value)

    proxied.ping()
    proxy.node = foreign_node
    proxy.disconnect()
    wait_until(is_rejected)


def test_close_ends_requests_in_flight(proxied, proxy, key):
    proxied.put(f"={key}", "taken")
    with ThreadPoolExecutor(1) as thread:
        waiting = thread.submit(proxied.put, f"={key}", "next", if_absent=True, wait=True)
        wait_until(lambda: len(proxy.writes) == 2)
        proxied.close()
        error = waiting.exception(LIMIT / 2)
    assert isinstance(error, sloop.ClientClosed) and not error.nothing_written


def test_connections_use_keepalive(connect, node, monkeypatch):
    options = {}
    monkeypatch.setattr(
        socket.socket, "setsockopt", lambda _, level, name, value: options.update({(level, name): value})
    )
    connect(node.ip).ping()
    assert options[socket.SOL_SOCKET, socket.SO_KEEPALIVE] and options[socket.IPPROTO_TCP, socket.TCP_KEEPIDLE] < 60
