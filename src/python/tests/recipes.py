"""Runs a recipe of the manual, with a fault in place of one of its steps."""

import itertools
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

CRASHES = ["crash_before", "crash_after", "crash_and_arrive_late"]


class Crash(BaseException):
    """The end of a process, which a recipe cannot catch."""


def load(page: str, node: Node) -> Iterator[dict[str, Any]]:
    """Yields the names that a page defines, with a `client` for this node."""
    with sloop.Client(node.ip, timeout=LIMIT) as client:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(sloop, "Client", lambda _: client)
            scope = run_examples(page)
        scope["client"] = client
        yield scope


class Recipe:
    """A step is a get, a patch, a delete, or a call of a function that `stand_ins` replaces."""

    def __init__(self, scope: dict[str, Any], **stand_ins: Callable[..., Any]) -> None:
        self.client, self.scope, self.stand_ins = scope["client"], scope, stand_ins
        self.late: list[Step] = []

    def run(self, process: Callable[[], None], at: int = -1, fault: Fault | None = None) -> bool:
        """Runs a process with a fault in place of one step. Returns whether it has reached that step."""
        steps = itertools.count()

        def as_step(function: Callable[..., Any]) -> Callable[..., Any]:
            def step(*arguments: Any, **keywords: Any) -> Any:
                perform = partial(function, *arguments, **keywords)
                return fault(perform) if next(steps) == at and fault else perform()

            return step

        client = SimpleNamespace({name: as_step(getattr(self.client, name)) for name in ("get", "patch", "delete")})
        client.entries = self.client.entries
        with pytest.MonkeyPatch.context() as patch, suppress(Crash):
            patch.setitem(self.scope, "client", client)
            for name, function in self.stand_ins.items():
                patch.setitem(self.scope, name, as_step(function))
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

    def deliver_late_steps(self) -> None:
        while self.late:
            with suppress(sloop.PreconditionFailed):
                self.late.pop(0)()
