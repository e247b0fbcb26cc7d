"""What a row of the table consists of."""

from collections.abc import Callable
from dataclasses import dataclass

from servers import Servers


@dataclass(frozen=True, eq=False)
class Job:
    """One round of a measurement. It checks its results, and returns a figure, of which less is better."""

    name: str
    run: Callable[[Servers], float]


@dataclass(frozen=True)
class Row:
    """A job, its floor, and the highest acceptable ratio between them.

    Neighbouring rows whose names differ only after the last slash form a group, which shares its servers and jobs.
    """

    name: str
    job: Job
    floor: Job
    goal: float | None = None
    unit: str = "µs"
    rounds: int = 3

    @property
    def group(self) -> str:
        return self.name.rsplit("/", 1)[0]


class WrongResult(Exception):
    """A job has received something else than it should."""


def expect(what: str, found: object, expected: object) -> None:
    if found != expected:
        raise WrongResult(f"{what} is {found!r:.200}, not {expected!r:.200}")
