"""What a type checker must infer and reject in an application. mypy checks this file, and nothing runs it."""

from typing import assert_type

import sloop


class Cart(set[str]):
    @classmethod
    def from_bytes(cls, data: bytes) -> Cart:
        return cls(data.decode().split())

    def to_bytes(self) -> str:
        return " ".join(self)

    def merge(self, other: Cart) -> None:
        self.update(other)


def blocking(client: sloop.Client) -> None:
    assert_type(client.get("key", quorum="local").value, bytes | None)
    assert_type(client.modify("key", Cart, lambda cart: cart.add("plums")), Cart)
    assert_type(client.pipeline().put("key", b"value", ttl=1).get("key"), sloop.Pipeline)
    for page in client.changes("cart:", cursor="now"):
        assert_type((len(page), page.cursor, page.complete), tuple[int, str, bool])
        for key, entry in page:
            assert_type(key, bytes)
            assert_type(entry.fields if entry else None, dict[bytes, bytes] | None)
    assert_type(list(client.entries("{ann}/", reverse=True, limit=10)), list[tuple[bytes, sloop.Entry]])
    assert_type(client.patch("=item", add={"left": -1}, if_fields={"left": {">=": 1}}).counts, dict[bytes, int])
    is_free: sloop.Condition = [{"holder": {"exists": False}}, {"holder": {"=": "ann"}, "until": {"<": 17}}]
    client.pipeline().patch("=job", set={"holder": "bob"}, replace=True, if_fields=is_free)
    # In strict mode, an unnecessary `ignore` is an error.
    client.put("key", 1)  # type: ignore[arg-type]
    client.put("key", "value", ex=60)  # type: ignore[call-arg]
    client.put("key", "value", context=None)  # type: ignore[arg-type]
    client.patch("=item", replace=True, if_fields={"left": {"==": 0}})  # type: ignore[dict-item]


async def asynchronous(client: sloop.AsyncClient) -> None:
    assert_type(await client.add("=key"), sloop.EditResult)
    assert_type([key async for key in client.list()], list[bytes])
    assert_type([entry async for _, entry in client.entries()], list[sloop.Entry])
    assert_type([page async for page in client.changes(follow=False)], list[sloop.ChangePage])
    assert_type(await anext(client.changes()), sloop.ChangePage)
    async with client.lock("=key") as lock:
        await lock.lost.wait()
    client.ping()  # type: ignore[unused-coroutine]
