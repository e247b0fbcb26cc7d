"""The change feed, against real nodes and against scripted responses."""

import asyncio
import itertools
import os
import signal
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

import sloop
from harness import LIMIT, local_cluster, sees, wait_until
from sloop import _protocol as wire
from sloop._changes import MERGED_KEYS, POLL_INTERVAL
from sloop._core import Core
from sloop._protocol import CatchUpStatus, ChangedKeys


def apply(pages, copy):
    """Applies pages to a copy, and returns the last cursor."""
    for page in pages:
        for key, entry in page:
            if entry:
                copy[key.decode()] = entry.value or entry.fields
            else:
                copy.pop(key.decode(), None)
    return page.cursor


def test_existing_keys_come_first_and_a_cursor_continues(client, key):
    for n in range(40):
        client.put(f"{key}:{n}", "old")
    client.put(f"outside:{key}", "1")
    copy = {}
    cursor = apply(client.changes(key, follow=False), copy)
    assert copy == {f"{key}:{n}": b"old" for n in range(40)}

    client.put(f"{key}:0", "new")
    client.delete(f"{key}:1")
    client.patch(f"{key}:cart", set={"apples": "2"})
    [page] = client.changes(key, cursor, follow=False)
    assert page.complete and page.caught_up and len(page) == 3
    apply([page], copy)
    assert (copy[f"{key}:0"], copy[f"{key}:cart"]) == (b"new", {b"apples": b"2"}) and f"{key}:1" not in copy


@pytest.mark.parametrize("values", [True, False])
def test_follows_from_now(client, key, values):
    client.put(f"={key}:before", "1")
    changes = client.changes(f"={key}", cursor="now", values=values)
    first = next(changes)
    assert len(first) == 0 and first.cursor != "now"

    client.add(f"={key}:after", 7)
    [(name, entry)] = next(changes)
    assert name == f"={key}:after".encode()
    assert entry.value == b"7" if values else entry is None
    assert len(next(changes)) == 0


def test_invalid_cursors(client, key):
    for cursor in ["nonsense", "é", next(client.changes(f"other:{key}", "now")).cursor]:
        with pytest.raises(sloop.InvalidCursor):
            next(client.changes(key, cursor))


def test_feed_must_be_enabled(connect, new_directory):
    with local_cluster(new_directory(), 1, "--cores", "1") as [node]:
        wait_until(lambda: sees(node, 1))
        with pytest.raises(sloop.ChangesDisabled, match="change_retention"):
            next(connect(node.ip).changes())


def test_expired_cursor_is_not_retried():
    error = wire.Reader(wire.U16.pack(51) + bytes(16) + wire.bytes16(b"expired")).error()
    assert isinstance(error, sloop.CursorExpired) and not error.retryable


class Script:
    """Stands in for the cluster. It answers requests for changes from a list, and gets with `value`."""

    def __init__(self):
        self.responses = []
        self.value = b"v"
        self.get_errors = []
        self.cursors, self.flags, self.gets = [], [], []

    def add(self, keys, cursor, has_more=False, unresponsive=0, quorum=0, status=None):
        keys = [str(key).encode() for key in keys]
        self.responses.append(ChangedKeys(keys, cursor, has_more, unresponsive, quorum, status))

    async def execute(self, request):
        reader = wire.Reader(request.head)
        reader.bytes16()
        self.cursors.append(reader.text16())
        self.flags.append(request.flags & (wire.STRICT | wire.RETRY))
        if isinstance(response := self.responses.pop(0), Exception):
            raise response
        return response

    async def execute_all(self, requests, raise_on_error):
        if self.get_errors:
            raise self.get_errors.pop()
        self.gets += [(request.key, request.quorum) for request in requests]
        return [sloop.Entry([sloop.Sibling(self.value, sloop.Dot(1, 1), 0, None)], b"", None, []) for _ in requests]


@pytest.fixture
def script(monkeypatch):
    script = Script()
    monkeypatch.setattr(Core, "execute", script.execute)
    monkeypatch.setattr(Core, "execute_all", script.execute_all)
    return script


def test_first_cursor_comes_before_any_key(connect, script):
    script.add([], "1", has_more=True)
    script.add(range(1025), "2")
    pages = connect("node").changes(follow=False)
    assert [(len(page), page.cursor) for page in pages] == [(0, "1"), (1024, "1"), (1, "2")]


def test_responses_are_merged_but_pages_are_not(connect, script):
    script.add(["a", "=b"], "1", has_more=True, quorum=2)
    script.add(["a", "c"], "2")
    script.add(["a"], "3", unresponsive=1)
    changes = connect("node").changes(cursor="0")
    pages = [(len(page), page.cursor, page.complete) for page in itertools.islice(changes, 2)]
    assert pages == [(3, "2", True), (1, "3", False)]
    assert script.cursors == ["0", "1", "2"]
    assert sorted(script.gets[:3]) == [(b"=b", 0), (b"a", 2), (b"c", 2)] and script.gets[3:] == [(b"a", 0)]


def test_cursor_advances_only_with_the_last_of_its_keys(connect, script):
    script.add(range(3100), "new")
    pages = list(connect("node").changes(cursor="old", follow=False))
    assert [len(page) for page in pages] == [1024, 1024, 1024, 28]
    assert [page.cursor for page in pages] == ["old"] * 3 + ["new"]
    assert not any(page.complete for page in pages)


def test_memory_is_bounded(connect, script):
    script.add(range(MERGED_KEYS), "1", has_more=True)
    script.add([], "2")
    pages = connect("node").changes(cursor="0", values=False, follow=False)
    assert [(len(page), page.complete) for page in pages] == [(MERGED_KEYS, False), (0, True)]
    assert not script.gets

    script.add(range(1024), "1")
    script.add(range(14), "2")
    pages = connect("node").changes(cursor="0")
    assert len(next(pages)) == 1024
    script.value = bytes(2 * 1024 * 1024)
    assert [len(page) for page in itertools.islice(pages, 4)] == [8, 2, 2, 2]


def test_iterator_that_does_not_follow_waits_for_the_proof(connect, script, monkeypatch):
    monkeypatch.setattr("sloop._changes.MAX_WAIT", 0)
    for cursor in "12":
        script.add([], cursor, status=CatchUpStatus(False, 0, ["n4", "n5"]))
    script.add(["a"], "3", unresponsive=1, status=CatchUpStatus(True, 0, []))
    changes = connect("node").changes(cursor="0", follow=False)
    assert [page.waiting_for for page in itertools.islice(changes, 2)] == [("n4", "n5")] * 2
    with pytest.raises(sloop.Unavailable, match="without n4, n5"):
        next(changes)
    assert [(len(page), page.caught_up) for page in changes] == [(1, True)]
    assert script.flags == [wire.STRICT, wire.STRICT | wire.RETRY, wire.STRICT | wire.RETRY]


def test_async_follower_catches_up(node, key):
    async def main():
        async with sloop.AsyncClient(node.ip, timeout=LIMIT) as client:
            changes = client.changes(key, "now")
            assert not (await anext(changes)).caught_up
            await client.put(key, "1")
            changes.catch_up()
            page = await anext(changes)
            assert page.caught_up and [name for name, _ in page] == [key.encode()]
            assert not (await anext(changes)).caught_up

    asyncio.run(main())


def test_continues_after_errors_without_a_gap(connect, script):
    script.add(["a"], "1", has_more=True)
    script.responses.append(sloop.Unavailable("names"))
    script.add(["b"], "2")
    script.get_errors.append(sloop.Unavailable("values"))
    changes = connect("node").changes(cursor="0", follow=False)
    for message in ["names", "values"]:
        with pytest.raises(sloop.Unavailable, match=message):
            next(changes)
    [page] = changes
    assert ([key for key, _ in page], page.cursor, page.complete) == ([b"a", b"b"], "2", False)
    assert script.cursors == ["0", "1", "1"]


def test_idle_consumer_waits_between_polls(connect, script):
    for cursor in "123":
        script.add([], cursor)
    started_at = time.monotonic()
    assert len(list(itertools.islice(connect("node").changes(), 3))) == 3
    assert time.monotonic() - started_at >= 1.9 * POLL_INTERVAL


def test_one_task_at_a_time_and_cancellation_leaves_no_gap(node, key):
    async def main():
        async with sloop.AsyncClient(node.ip, timeout=LIMIT) as client:
            changes = client.changes(key, "now")
            await anext(changes)
            await client.put(key, "1")
            waiting = asyncio.ensure_future(anext(changes))
            await asyncio.sleep(0)
            with pytest.raises(sloop.Error, match="another thread or task"):
                await anext(changes)
            waiting.cancel()
            await asyncio.wait([waiting])
            assert [name for name, _ in await anext(changes)] == [key.encode()]

    asyncio.run(main())


@pytest.fixture(scope="module")
def nodes(new_directory):
    with local_cluster(new_directory(), 3, "--cores", "1", "--change-retention", "1h") as nodes:
        yield nodes


@pytest.mark.parametrize("fault", [signal.SIGSTOP, signal.SIGKILL], ids=["paused", "killed"])
@pytest.mark.detects_failures
def test_consumer_leaves_its_only_seed(connect, nodes, destinations, key, fault, monkeypatch):
    wait_until(lambda: all(sees(node, 3) for node in nodes))
    # Only the feed's own ping timeout is short enough for this test.
    monkeypatch.setattr("sloop._driver.PING_TIMEOUT", 4 * LIMIT)
    changes = connect(nodes[0].ip, timeout=4 * LIMIT).changes(key, "now")
    wait_until(lambda: next(changes).complete)
    victim = next(node for node in nodes if node.name == destinations[""][0])
    victim.process.send_signal(fault)
    os.waitid(os.P_PID, victim.process.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
    try:
        connect([node.ip for node in nodes if node is not victim], routing=False).put(key, "1")
        with ThreadPoolExecutor(1) as thread:
            page = thread.submit(wait_until, lambda: next(changes)).result(LIMIT)
        assert [entry.value for _, entry in page] == [b"1"] and not page.complete
        changes.catch_up()
        wait_until(lambda: next(changes).caught_up)
    finally:
        if fault == signal.SIGKILL:
            victim.kill()
            victim.start()
        victim.process.send_signal(signal.SIGCONT)
    wait_until(lambda: next(changes).complete)
