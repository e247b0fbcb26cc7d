"""Interrupts the billing and the cart of the manual at every step, and checks that no call or item is lost."""

import itertools
import os
from collections.abc import Iterator
from functools import partial
from typing import Any

import pytest

from launcher import Node
from recipes import CRASHES, Recipe, Step, load


@pytest.fixture(scope="module")
def billing(node: Node) -> Iterator[dict[str, Any]]:
    yield from load("docs/application/choose-a-key.md", node)


@pytest.fixture(scope="module")
def carts(node: Node) -> Iterator[dict[str, Any]]:
    yield from load("docs/concepts/fields.md", node)


class Account(Recipe):
    """A new customer, with the calls that it has made and the invoices that `bill` has returned."""

    def __init__(self, scope: dict[str, Any]) -> None:
        super().__init__(scope)
        self.customer = os.urandom(8).hex()
        self.calls = 0
        self.invoices: dict[str, int] = {}

    def call(self) -> None:
        self.scope["count_call"](self.customer)
        self.calls += 1

    def bill(self, month: str) -> None:
        calls = self.scope["bill"](self.customer, month)
        assert self.invoices.setdefault(month, calls) == calls, "an invoice never changes"

    def pause_for(self, month: str, step: Step) -> Any:
        self.run(self.call)
        self.run(partial(self.bill, month))
        self.run(self.call)
        return step()

    def pause_for_the_same_month(self, step: Step) -> Any:
        return self.pause_for("february", step)

    def pause_for_the_next_month(self, step: Step) -> Any:
        return self.pause_for("march", step)


@pytest.mark.parametrize("fault", [*CRASHES, "pause_for_the_same_month", "pause_for_the_next_month"])
def test_billing_survives_a_fault_at_every_step(billing: dict[str, Any], fault: str) -> None:
    for step in itertools.count():
        account = Account(billing)
        account.call()
        account.bill("january")
        account.call()
        is_interrupted = account.run(partial(account.bill, "february"), step, getattr(account, fault))
        account.call()
        account.bill("february")
        account.deliver_late_steps()
        for month in "january", "february", "march", "april":
            account.bill(month)
        assert sum(account.invoices.values()) == account.calls
        if not is_interrupted:
            break
    assert (step, account.invoices) == (4, {"january": 1, "february": 1, "march": 1, "april": 0})


@pytest.mark.parametrize("fault", CRASHES)
def test_cart_becomes_an_order_despite_a_crash_at_every_step(carts: dict[str, Any], fault: str) -> None:
    for step in itertools.count():
        recipe, user = Recipe(carts), os.urandom(8).hex()
        check_out = partial(carts["check_out"], user, f"{user}/1")
        carts["add_to_cart"](user, "tea", 2)
        is_interrupted = recipe.run(check_out, step, getattr(recipe, fault))
        was_ordered = bool(recipe.client.get(f"=order:{user}/1"))
        carts["remove_from_cart"](user, "tea")
        carts["add_to_cart"](user, "cup", 1)
        items = check_out()
        assert items == ({"tea": 2} if was_ordered else {"cup": 1})
        carts["add_to_cart"](user, "tea", 1)
        recipe.deliver_late_steps()
        assert check_out() == items, "an order takes no items from an earlier or a later cart"
        assert carts["show_cart"](user) == ({b"tea": b"1", b"cup": b"1"} if was_ordered else {b"tea": b"1"})
        if not is_interrupted:
            break
    assert step == 4


@pytest.mark.parametrize("step", range(4))
def test_overlapping_checkouts_agree_and_lose_no_item(carts: dict[str, Any], step: int) -> None:
    user, orders = os.urandom(8).hex(), []

    def check_out() -> None:
        orders.append(carts["check_out"](user, user))

    def check_out_meanwhile(step: Step) -> Any:
        recipe.run(partial(carts["add_to_cart"], user, "cup", 1))
        recipe.run(check_out)
        return step()

    recipe = Recipe(carts)
    carts["add_to_cart"](user, "tea", 2)
    assert recipe.run(check_out, step, check_out_meanwhile)
    assert orders[0] == orders[1]
    assert sorted([*orders[0], *map(bytes.decode, carts["show_cart"](user))]) == ["cup", "tea"]
