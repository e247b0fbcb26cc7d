"""The part of a pipeline that collects requests."""

from collections.abc import Callable
from typing import Any, Concatenate

from . import _commands
from ._core import Core
from ._protocol import Request


def _queued[B: BasePipeline, **P](command: Callable[P, Request[Any]]) -> Callable[Concatenate[B, P], B]:
    """Turns a command into a method that queues it."""

    def method(self: B, /, *args: P.args, **kwargs: P.kwargs) -> B:
        self._requests.append(command(*args, **kwargs))
        return self

    return _commands.method_of(command, method, returns="Self")


class BasePipeline:
    """What `Pipeline` and `AsyncPipeline` have in common."""

    def __init__(self, get_core: Callable[[], Core]) -> None:
        self._get_core = get_core
        self._requests: list[Request[Any]] = []

    def __len__(self) -> int:
        return len(self._requests)

    def __bool__(self) -> bool:
        return True

    get = _queued(_commands.get)
    put = _queued(_commands.put)
    patch = _queued(_commands.patch)
    delete = _queued(_commands.delete)
    touch = _queued(_commands.touch)
    add = _queued(_commands.add)

    def reset(self) -> None:
        """Discards the queued requests."""
        self._requests = []

    async def _execute(self, raise_on_error: bool) -> list[Any]:
        requests = self._requests
        self.reset()
        return await self._get_core().execute_all(requests, raise_on_error)
