"""The shop that faults.py describes, in Python."""

import asyncio
import contextlib
import itertools
import sys
import time
from collections.abc import Iterator

import sloop


@contextlib.contextmanager
def report(what: str) -> Iterator[None]:
    start, outcome = time.time(), "ok"
    try:
        yield
    except sloop.Error as error:
        print(what, error, file=sys.stderr)
        outcome = "failed" if error.nothing_written else "unknown"
    print(start, time.time(), outcome, what)


async def shop(client: sloop.AsyncClient, closed: asyncio.Task[str], shopper: int) -> None:
    for item in itertools.takewhile(lambda _: not closed.done(), itertools.count()):
        cart = f"python:cart:{shopper}:{item // 20}"
        with report(f"set {cart} {item}"):
            await client.patch(cart, set={str(item): "1"})
        with report("count python:sales"):
            await client.patch("python:sales", add={"n": 1})
        with report("add =python:orders"):
            await client.add("=python:orders")
        await asyncio.sleep(0.05)


async def watch(client: sloop.AsyncClient, closed: asyncio.Task[str], key: str) -> None:
    while not closed.done():
        with report(f"read {key}"):
            await client.get(key)
        await asyncio.sleep(0.05)


async def take_stock(client: sloop.AsyncClient, closed: asyncio.Task[str]) -> None:
    while not closed.done():
        with report("lock =stock"):
            async with client.lock("=stock", ttl=5) as lock:
                start = time.time()
                await asyncio.sleep(0.05)
                end = time.time()
                if lock.owned():
                    print(start, end, "ok hold", lock.token)


async def main() -> None:
    closed = asyncio.create_task(asyncio.to_thread(sys.stdin.read))
    async with sloop.AsyncClient(sys.argv[1]) as client, asyncio.TaskGroup() as group:
        for shopper, key in enumerate(["python:sales", "=python:orders"]):
            group.create_task(shop(client, closed, shopper))
            group.create_task(watch(client, closed, key))
            group.create_task(take_stock(client, closed))


asyncio.run(main())
