"""Interrupts the checkout of the manual at every step, and checks that no stock or order is lost."""

import itertools
import json
import os
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest

import sloop
from harness import LIMIT, run_examples
from launcher import Node

type Step = Callable[[], Any]
type Fault = Callable[[Step], Any]

# Enough for two checkouts, for one, and for none because the second item is short.
STOCKS = [(4, 2), (2, 1), (2, 0)]
QUANTITIES = (2, 1)


class Crash(BaseException):
    """The end of a process, which the recipe cannot catch."""


@pytest.fixture(scope="module")
def recipe(node: Node) -> Iterator[dict[str, Any]]:
    with pytest.MonkeyPatch.context() as patch, sloop.Client(node.ip, timeout=LIMIT) as client:
        patch.setattr(sloop, "Client", lambda _: client)
        yield run_examples("docs/checkout.md") | {"real_client": client}


class Shop:
    """New items and one order. A step is a get, a patch or a call of `fulfil`."""

    def __init__(self, recipe: dict[str, Any], stock: tuple[int, int]) -> None:
        self.client, self.scope = recipe["real_client"], recipe["check_out"].__globals__
        # The hash tag saves the recovery from scanning all partitions.
        self.prefix = f"=item:{{{os.urandom(8).hex()}}}"
        self.order = f"=order of {self.prefix}"
        self.stock = {f"{self.prefix}{index}": left for index, left in enumerate(stock)}
        self.cart = dict(zip(self.stock, QUANTITIES, strict=True))
        self.fulfilled: set[str] = set()
        self.answers: set[bool] = set()
        self.late: list[Step] = []
        for item, left in self.stock.items():
            self.client.patch(item, set={"left": str(left)})

    def check_out(self) -> None:
        self.answers.add(self.scope["check_out"](self.order, self.cart))

    def recover(self, min_age: int = 0) -> None:
        self.scope["recover"](self.prefix, min_age)

    def run(self, process: Callable[[], None], at: int = -1, fault: Fault | None = None) -> bool:
        """Runs a process with a fault in place of one step. Returns whether it has reached that step."""
        steps = itertools.count()

        def as_step(function: Callable[..., Any]) -> Callable[..., Any]:
            def step(*arguments: Any, **keywords: Any) -> Any:
                perform = partial(function, *arguments, **keywords)
                return fault(perform) if next(steps) == at and fault else perform()

            return step

        client = SimpleNamespace(get=as_step(self.client.get), patch=as_step(self.client.patch))
        client.entries = self.client.entries
        with pytest.MonkeyPatch.context() as patch, suppress(Crash):
            patch.setitem(self.scope, "client", client)
            patch.setitem(self.scope, "fulfil", as_step(self.fulfilled.add))
            process()
        return next(steps) > at

    def crash_before(self, step: Step) -> None:
        raise Crash

    def crash_after(self, step: Step) -> None:
        with suppress(sloop.PreconditionFailed):
            step()
        raise Crash

    def crash_and_arrive_late(self, step: Step) -> None:
        self.late.append(step)
        raise Crash

    def pause_for_recovery(self, step: Step) -> Any:
        self.run(self.recover)
        return step()

    def pause_for_second_submission(self, step: Step) -> Any:
        self.run(self.check_out)
        return step()

    def audit(self) -> bytes | None:
        """Recovers, checks the books, and returns the state of the order."""
        self.run(self.recover)
        for step in self.late:
            with suppress(sloop.PreconditionFailed):
                step()
        self.late.clear()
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


FAULTS = ["crash_before", "crash_after", "crash_and_arrive_late", "pause_for_recovery", "pause_for_second_submission"]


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
