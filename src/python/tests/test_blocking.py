"""What only the blocking client has to cope with: forks and signals."""

import asyncio
import os
import signal
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import sloop
from harness import LIMIT, wait_until


@pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")
def test_forked_child_has_its_own_state(other, key):
    def count():
        for _ in range(20):
            other.add(f"={key}")

    with other.lock(f"={key}:lock", 3600) as lock:
        if (child := os.fork()) == 0:
            status = 1
            try:
                signal.setitimer(signal.ITIMER_REAL, LIMIT)
                count()
                status = lock.owned() or lock.acquire(blocking=False)
                other.close()
            finally:
                os._exit(status)
        count()
        assert os.waitpid(child, 0)[1] == 0
    assert other.get(f"={key}").value == b"40"


def test_interrupted_waiter_leaves_the_queue(other, proxy, key):
    def interrupt():
        wait_until(lambda: proxy.writes)
        signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)

    # Unlike SIGINT, this signal is not ignored in a background job.
    previous = signal.signal(signal.SIGUSR1, signal.default_int_handler)
    with sloop.Client(proxy.address, routing=False, timeout=LIMIT) as client, ThreadPoolExecutor(1) as thread:
        lock = client.lock(f"={key}", 3600)
        with other.lock(f"={key}", 3600), pytest.raises(KeyboardInterrupt):
            thread.submit(interrupt)
            lock.acquire()
        signal.signal(signal.SIGUSR1, previous)
        assert lock.acquire(blocking=False)
        lock.release()


def test_works_without_new_threads(other, key, monkeypatch):
    def fail(thread):
        raise RuntimeError("can't create new thread at interpreter shutdown")

    monkeypatch.setattr(threading.Thread, "start", fail)
    for n in range(10):
        assert other.add(f"={key}:{n}").sum == 1


def test_works_inside_an_event_loop(other, key):
    async def change(entry):
        return "value"

    async def main():
        assert list(other.list(key)) == []
        with pytest.raises(sloop.ArgumentTypeError, match="use AsyncClient"):
            other.update(key, change)

    asyncio.run(main())
