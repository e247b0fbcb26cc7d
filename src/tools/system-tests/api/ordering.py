"""Writes keys with both Python clients in a split cluster, deletes them again, and prints them.

The arguments are the addresses of the nodes, of which the first is in the minority and the last in the majority.
"""

import asyncio
import sys

import sloop

KEYS = 12
TIMEOUT = 30


def keys(prefix: str) -> list[str]:
    return [f"{prefix}:{i}" for i in range(KEYS)]


def write(name: str, client: sloop.Client) -> None:
    puts, patches, updates, pipelined = (keys(f"{name}-{way}") for way in ("put", "patch", "update", "pipeline"))
    pipeline = client.pipeline()
    for key in pipelined:
        pipeline.put(key, "ann").patch(key, add={"n": 1})
    results = pipeline.execute()
    results += [client.put(key, "ann") for key in puts]
    results += [client.patch(key, set={"a": "1"}) for key in patches]
    results += [client.update(key, lambda _: "ann") for key in updates]
    assert all(result.quorum_report.replicas >= 2 for result in results), name
    for key in puts + patches + updates + pipelined:
        client.delete(key)
        print(key)


async def write_concurrently(seed: str) -> None:
    async def put_and_delete(key: str) -> None:
        await client.put(key, "ann")
        await client.delete(key)
        print(key)

    async with sloop.AsyncClient(seed, timeout=TIMEOUT) as client:
        await asyncio.gather(*map(put_and_delete, keys("asyncio")))


def main() -> None:
    seeds = sys.argv[1:]
    for name, nodes in ("minority", seeds[:1]), ("majority", seeds[-1:]), ("unrouted", seeds):
        with sloop.Client(nodes, timeout=TIMEOUT, routing=name != "unrouted") as client:
            write(name, client)
    asyncio.run(write_concurrently(seeds[0]))


if __name__ == "__main__":
    main()
