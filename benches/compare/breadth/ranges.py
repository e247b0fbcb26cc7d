"""The rows for reading the last keys of a hash tag. `small` and `large` refer to the number of keys with that tag."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial

import dumps
from interfaces import DRIVERS, Cli, Driver, Http, Python, call_each
from operations import MAX_PROCESSES
from rows import Job, Row, expect
from servers import Meter, Nodes, Servers

PAGE_KEYS = 10
PAGES = 300


@dataclass(frozen=True)
class Tag:
    prefix: str
    count: int

    def fill(self, servers: Servers) -> dict[str, bytes]:
        """Stores the keys unless they exist, and returns the last page, starting with the highest key."""
        nodes, count = servers.nodes(), servers.scale(self.count)
        values = {f"{self.prefix}{i:08}": b"%0100d" % i for i in range(count)}
        if not nodes.python.get(next(iter(values))):
            nodes.run("load", stdin=dumps.encode(values))
            nodes.cluster.settle(0 if servers.is_quick else 10)
        return dict(list(values.items())[: -PAGE_KEYS - 1 : -1])


def read_pages(interface: Callable[[Nodes], object], tag: Tag, servers: Servers, client: bool = False) -> float:
    page, reader = list(tag.fill(servers).values()), interface(servers.nodes())
    count = servers.scale(MAX_PROCESSES if interface is Cli else PAGES)
    with Meter(servers.nodes(), client) as meter:
        pages = call_each(reader, "last", [tag.prefix] * count, PAGE_KEYS)
    expect("the pages", pages, [page] * count)
    return (meter.microseconds + (reader.microseconds if isinstance(reader, Driver) else 0)) / count


def get_pages(tag: Tag, servers: Servers) -> float:
    page, reader, count = tag.fill(servers), Python(servers.nodes()), servers.scale(PAGES)
    with Meter(servers.nodes()) as meter:
        for _ in range(count):
            expect("the values", reader.get_many(list(page)), list(page.values()))
    return meter.microseconds / count


def rows_of(name: str, prefix: str) -> Iterator[Row]:
    binary = {}
    for size, count in {"small": 100, "large": 100_000}.items():
        tag = Tag(f"{prefix}{{{size}}}/", count)
        binary[size] = Job(f"binary, {size}", partial(read_pages, Python, tag))
        yield Row(f"{name}/{size}/binary", binary[size], Job("reading the keys", partial(get_pages, tag)))
        yield Row(f"{name}/{size}/python", Job("python", partial(read_pages, Python, tag, client=True)), binary[size])
        interfaces: dict[str, Callable[[Nodes], object]] = {"http": Http, **DRIVERS, "cli": Cli}
        for label, interface in interfaces.items():
            yield Row(f"{name}/{size}/{label}", Job(label, partial(read_pages, interface, tag)), binary[size])
    yield Row(f"{name}/growth", binary["large"], binary["small"], goal=2)


ROWS = [*rows_of("range", prefix=""), *rows_of("linearizable-range", prefix="=")]
