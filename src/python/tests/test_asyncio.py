"""What only the asyncio client has to cope with: multiplexing, cancellation and event loops."""

import asyncio
import gc

import pytest

import sloop
from harness import LIMIT, wait_until


@pytest.fixture
def run(proxy):
    """Runs a coroutine function with a client that connects through the proxy."""

    async def with_client(function):
        async with sloop.AsyncClient(proxy.address, routing=False, timeout=LIMIT) as client:
            await function(client)
        assert asyncio.all_tasks() == {asyncio.current_task()}

    return lambda function: asyncio.run(with_client(function))


def test_cancellation_does_not_affect_other_tasks(run, proxy, key):
    async def main(client):
        names = [f"{key}:{n}" for n in range(20)]
        await asyncio.gather(*(client.put(name, name) for name in names))
        # Every second task is cancelled, each time after more iterations of the event loop.
        for steps in range(10):
            tasks = [asyncio.create_task(client.get(name)) for name in names]
            for _ in range(steps):
                await asyncio.sleep(0)
            for task in tasks[::2]:
                task.cancel()
            assert [entry.value.decode() for entry in await asyncio.gather(*tasks[1::2])] == names[1::2]

    run(main)
    assert len(proxy.sockets) == 2, "all tasks share one connection"


def test_cancellation_while_connecting(run):
    async def main(client):
        first, second = asyncio.create_task(client.ping()), asyncio.create_task(client.ping())
        await asyncio.sleep(0)
        first.cancel()
        await second

    run(main)


@pytest.mark.parametrize("steps", range(4))
def test_closing_while_connecting_leaves_no_task(run, steps):
    async def main(client):
        ping = asyncio.create_task(client.ping())
        for _ in range(steps):
            await asyncio.sleep(0)
        ping.cancel()
        await client.aclose()
        await asyncio.wait([ping])

    run(main)


def test_slow_request_does_not_block_others(run, proxy, key):
    async def main(client):
        await client.put(f"={key}", "first")
        waiting = asyncio.create_task(client.put(f"={key}", "second", if_absent=True, wait=True))
        await asyncio.to_thread(wait_until, lambda: len(proxy.writes) == 2)
        await client.delete(f"={key}")
        await waiting
        assert (await client.get(f"={key}")).value == b"second"

    run(main)


@pytest.mark.parametrize("cancellations", [1, 2])
def test_cancelled_waiter_leaves_the_queue(run, proxy, other, key, cancellations):
    async def main(client):
        waiting = asyncio.create_task(client.lock(f"={key}", 3600).acquire())
        await asyncio.to_thread(wait_until, lambda: proxy.writes)
        for _ in range(cancellations):
            waiting.cancel()
            await asyncio.sleep(0)
        with pytest.raises(asyncio.CancelledError):
            await waiting

    with other.lock(f"={key}", 3600):
        run(main)
    with other.lock(f"={key}", 3600, blocking=False):
        pass


def test_cancelled_release_still_releases(run, other, key):
    async def main(client):
        lock = client.lock(f"={key}", 3600)
        await lock.acquire()
        releasing = asyncio.create_task(lock.release())
        await asyncio.sleep(0)
        releasing.cancel()

    run(main)
    assert not other.get(f"={key}")


def test_callbacks_may_be_async(run, key):
    async def main(client):
        lost = asyncio.Event()

        async def on_lost():
            lost.set()

        async def change(entry):
            return (await client.info()).name

        await client.update(key, change)
        assert (await client.get(key)).value == b"n1"
        with pytest.raises(sloop.LockLost):
            async with client.lock(f"={key}", 3600, on_lost=on_lost):
                await client.aclose()
                assert lost.is_set()

    run(main)


# A loop that is closed before its client leaves the sockets to the garbage collector.
@pytest.mark.filterwarnings("ignore::ResourceWarning")
def test_client_belongs_to_one_loop(node):
    client = sloop.AsyncClient(node.ip, timeout=LIMIT)

    async def use_in_two_loops():
        await client.ping()
        with pytest.raises(sloop.Error, match="in use by another event loop"):
            await asyncio.to_thread(asyncio.run, client.ping())

    async def use_and_close():
        async with client:
            await client.ping()

    asyncio.run(use_in_two_loops())
    asyncio.run(use_and_close())
    gc.collect()


@pytest.mark.filterwarnings("ignore::ResourceWarning")
def test_lock_is_lost_with_its_loop(node, other, key):
    async def release_and_acquire():
        async with client:
            with pytest.raises(sloop.LockLost, match="event loop"):
                await lock.release()
            other.delete(f"={key}")
            async with lock:
                pass

    client = sloop.AsyncClient(node.ip, timeout=LIMIT)
    lock = client.lock(f"={key}", 3600, blocking=False)
    assert asyncio.run(lock.acquire())
    asyncio.run(release_and_acquire())
    gc.collect()
