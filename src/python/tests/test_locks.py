"""The locks of both clients."""

import os
import socket
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

import sloop
from harness import LIMIT, SLOOP, Fault, wait_until

# A lease that outlasts every test.
LONG_TTL = 3600


@pytest.fixture
def key(key):
    return f"={key}"


def test_holders_exclude_each_other(client, other, key):
    shared = client.lock(key, LONG_TTL)
    tokens = []

    def hold(lock):
        with lock:
            tokens.append(lock.token)
            assert lock.owned() and lock.locked() and other.get(key).revision == lock.token == tokens[-1]

    with ThreadPoolExecutor(6) as threads:
        list(threads.map(hold, [shared, shared, client.lock(key, LONG_TTL), other.lock(key, LONG_TTL)] * 3))
    assert len(tokens) == 12 and tokens == sorted(set(tokens))
    assert not (shared.locked() or shared.owned() or shared.lost.is_set())


def test_lock_excludes_the_cli(client, node, key):
    command = [SLOOP, "lock", "--addr", f"{node.ip}:7600", "--timeout", "0s", key, "--", "true"]
    with client.lock(key, LONG_TTL):
        assert subprocess.run(command, capture_output=True).returncode != 0
    subprocess.run(command, check=True)


def test_waiter_that_gives_up_leaves_the_queue(client, key):
    waiter = client.lock(key, LONG_TTL, blocking=False)
    with client.lock(key, LONG_TTL) as holder:
        with pytest.raises(sloop.LockError, match="is taken"), waiter:
            pass
        assert not waiter.acquire(blocking=True, blocking_timeout=0.25)
        assert not holder.acquire(blocking_timeout=0.01), "a lock is not reentrant"
    assert waiter.acquire()
    waiter.release()


def test_unknown_acquisition_is_resolved(proxied, proxy, key):
    proxy.faults.append(Fault(True, 206))
    with proxied.lock(key, LONG_TTL, blocking=False) as lock:
        assert lock.token == proxied.get(key).revision
    assert not lock.locked()


def test_block_does_not_start_with_a_lost_lease(client, key, monkeypatch):
    # Every response arrives too late to be trusted.
    monkeypatch.setattr("sloop._lock.TRUSTED_FRACTION", 0)
    with pytest.raises(sloop.LockLost, match="while acquiring"), client.lock(key, LONG_TTL):
        pytest.fail("the block has run without the lock")
    assert not client.get(key)


def test_lease_is_renewed(client, key, monkeypatch):
    monkeypatch.setattr("sloop._lock.RENEWAL_FRACTION", 0.05 / LONG_TTL)
    with client.lock(key, LONG_TTL) as lock:
        first = client.get(key)
        wait_until(lambda: client.get(key).expires_at > first.expires_at)
        assert client.get(key).value == first.value and lock.owned()


def test_release_notices_an_overwrite(client, key):
    lock = client.lock(key, LONG_TTL)
    with pytest.raises(sloop.LockLost), lock:
        client.put(key, "other")
    assert client.get(key).value == b"other"
    client.delete(key)
    with pytest.raises(ZeroDivisionError), lock:
        assert not lock.lost.is_set()
        client.put(key, "other")
        raise ZeroDivisionError


def test_renewal_notices_an_overwrite(client, key):
    called = threading.Event()
    with pytest.raises(sloop.LockLost), client.lock(key, 1, on_lost=called.set) as lock:
        client.put(key, "other")
        assert called.wait(LIMIT) and lock.lost.is_set() and not lock.owned()
    assert client.get(key).value == b"other"


def test_loss_is_reported_without_a_node(proxied, proxy, key):
    called = threading.Event()
    with pytest.raises(sloop.LockLost), proxied.lock(key, 0.3, on_lost=called.set) as lock:
        proxy.faults += [Fault(False, 100)] * 10_000
        assert called.wait(LIMIT) and not lock.owned()
        proxy.faults.clear()


def test_closing_the_client_loses_the_lock(client, key):
    called = threading.Event()
    with pytest.raises(sloop.LockLost), client.lock(key, 0.5, on_lost=called.set) as lock:
        client.close()
        assert called.wait(LIMIT) and lock.lost.is_set()


def test_waiter_outlasts_an_outage(client, key, monkeypatch):
    execute = sloop._core.Core.execute
    failures = [sloop.Unavailable("no node responds") for _ in range(5)]

    async def lose_response(*arguments):
        if len(failures) == 5:
            await execute(*arguments)
        if failures:
            failures[-1].nothing_written = False
            raise failures.pop()
        return await execute(*arguments)

    monkeypatch.setattr("sloop._core.Core.execute", lose_response)
    with client.lock(key, LONG_TTL, blocking_timeout=LIMIT):
        assert client.get(key).value.decode().startswith(f"host={socket.gethostname()} pid={os.getpid()} ")


def test_suspend_counts_against_the_lease(client, other, key, monkeypatch):
    def suspend(seconds):
        monkeypatch.setattr(time, "clock_gettime", lambda clock: read(clock) + seconds * (clock == time.CLOCK_BOOTTIME))

    read = time.clock_gettime
    lock = client.lock(key, LONG_TTL)
    assert lock.acquire()
    suspend(LONG_TTL / 2)
    wait_until(lambda: other.get(key).revision > lock.token)
    assert lock.owned()
    suspend(2 * LONG_TTL)
    assert not lock.owned()
    wait_until(lock.lost.is_set)
    with pytest.raises(sloop.LockLost):
        lock.release()
