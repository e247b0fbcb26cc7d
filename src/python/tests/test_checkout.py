"""Interrupts the checkout of the manual at every step, and checks that no stock or order is lost."""

import itertools
import json
import os
from collections.abc import Iterator
from functools import partial
from typing import Any

import pytest

from launcher import Node
from recipes import CRASHES, Recipe, Step, load

# Enough for two checkouts, for one, and for none because the second item is short.
STOCKS = [(4, 2), (2, 1), (2, 0)]
QUANTITIES = (2, 1)


@pytest.fixture(scope="module")
def recipe(node: Node) -> Iterator[dict[str, Any]]:
    yield from load("docs/checkout.md", node)


class Shop(Recipe):
    """New items and one order. A call of `fulfil` is a step too."""

    def __init__(self, recipe: dict[str, Any], stock: tuple[int, int]) -> None:
        self.fulfilled: set[str] = set()
        super().__init__(recipe, fulfil=self.fulfilled.add)
        # The hash tag saves the recovery from scanning all partitions.
        self.prefix = f"=item:{{{os.urandom(8).hex()}}}"
        self.order = f"=order of {self.prefix}"
        self.stock = {f"{self.prefix}{index}": left for index, left in enumerate(stock)}
        self.cart = dict(zip(self.stock, QUANTITIES, strict=True))
        self.answers: set[bool] = set()
        for item, left in self.stock.items():
            self.client.patch(item, set={"left": str(left)})

    def check_out(self) -> None:
        self.answers.add(self.scope["check_out"](self.order, self.cart))

    def recover(self, min_age: int = 0) -> None:
        self.scope["recover"](self.prefix, min_age)

    def pause_for_recovery(self, step: Step) -> Any:
        self.run(self.recover)
        return step()

    def pause_for_second_submission(self, step: Step) -> Any:
        self.run(self.check_out)
        return step()

    def audit(self) -> bytes | None:
        """Recovers, checks the books, and returns the state of the order."""
        self.run(self.recover)
        self.deliver_late_steps()
        self.run(self.recover)
        order = self.client.get(self.order).fields
        is_placed = order.get(b"state") == b"placed"
        assert not is_placed or json.loads(order[b"cart"]) == self.cart
        assert self.fulfilled == ({self.order} if is_placed else set())
        assert self.answers <= {is_placed}
        for item, initial in self.stock.items():
            left = initial - is_placed * self.cart[item]
            assert left >= 0 and self.client.get(item).fields == {b"left": b"%d" % left}
        return order.get(b"state")


FAULTS = [*CRASHES, "pause_for_recovery", "pause_for_second_submission"]


@pytest.mark.parametrize("stock", STOCKS)
@pytest.mark.parametrize("fault", FAULTS)
def test_checkout_survives_a_fault_at_every_step(recipe: dict[str, Any], stock: tuple[int, int], fault: str) -> None:
    states = []
    for step in itertools.count():
        shop = Shop(recipe, stock)
        is_interrupted = shop.run(shop.check_out, step, getattr(shop, fault))
        states.append(shop.audit())
        shop.run(shop.check_out)
        assert states[-1] in (shop.audit(), None), "a second submission does not change the decision"
        if not is_interrupted:
            break
    assert (len(states), states[-1]) == ((9, b"placed") if all(stock) else (7, b"cancelled"))


# After these steps of the checkout, both items are held, and the order is undecided or placed.
@pytest.mark.parametrize(("last_step", "state"), [(1, b"cancelled"), (2, b"placed")])
@pytest.mark.parametrize("fault", FAULTS[:4])
def test_recovery_survives_a_fault_at_every_step(
    recipe: dict[str, Any], last_step: int, state: bytes, fault: str
) -> None:
    for step in itertools.count():
        shop = Shop(recipe, STOCKS[1])
        shop.run(shop.check_out, last_step, shop.crash_after)
        is_interrupted = shop.run(shop.recover, step, getattr(shop, fault))
        assert shop.audit() == state
        if not is_interrupted:
            break
    assert step >= 6


def test_recovery_leaves_a_running_checkout_alone(recipe: dict[str, Any]) -> None:
    shop = Shop(recipe, STOCKS[1])

    def recover_first(step: Step) -> Any:
        shop.run(partial(shop.recover, min_age=3600))
        return step()

    shop.run(shop.check_out, 2, recover_first)
    assert shop.audit() == b"placed"
