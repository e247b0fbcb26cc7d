"""The results of requests, and the other types in the signatures of the clients."""

import enum
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any, NamedTuple, Protocol, Self

from ._hash import decode_hash
from ._hashing import partition_of
from .errors import ArgumentError

type Data = str | bytes | bytearray | memoryview
type Duration = float | timedelta


class Mergeable(Protocol):
    """A value that can resolve its own conflicts, for `Entry.merged` and `Client.modify`."""

    @classmethod
    def from_bytes(cls, data: bytes, /) -> Self:
        """Deserializes a value."""

    def to_bytes(self) -> Data:
        """Serializes the value."""

    def merge(self, other: Self, /) -> object:
        """Merges a concurrently written value into this one, in place."""


class WriteMode(enum.Enum):
    """What a write replaces if it has no context."""

    BLIND = "blind"
    """All values that were acknowledged before."""
    SIBLING = "sibling"
    """Nothing: the value is added as a sibling."""


class Change(enum.Enum):
    """What the callback of `Client.update` can return instead of a new value."""

    DELETE = "delete"
    KEEP = "keep"


class Dot(NamedTuple):
    """The unique ID of a version."""

    actor: int
    counter: int


@dataclass(frozen=True, slots=True)
class QuorumReport:
    """Describes the replicas that took part in a request."""

    n: int
    """The replication factor."""
    required: int
    """The R or W that was used."""
    replicas: int
    """The number of replicas that responded."""
    fallbacks: int
    """The number of fallback nodes that stood in for replicas."""
    hedged: bool
    """An extra node was queried because the first was slow."""
    degraded: bool
    """A read had fewer than R responses, or a write without a context may have left earlier values as siblings."""
    behind_context: bool
    """The result lacks a write that the read's `after` context includes."""
    saturated: bool
    """The node receives more requests than it can handle."""
    staleness: float | None
    """The read reflects every write that W replicas had acknowledged this many seconds ago. None if that is unknown."""
    zones: int
    """The number of zones in which a write is durable, or 0 for a read."""


def revision_of(context: bytes) -> int:
    """Returns the revision in the context of a linearizable key, or 0 for an ordinary key."""
    return int.from_bytes(context[5:], "little") if len(context) == 13 else 0


# The results of reads and writes are not frozen, because that would triple the cost of creating them.
@dataclass(slots=True)
class Sibling:
    """One of the values of a key. Times are in seconds since 1970, like `time.time()`."""

    value: bytes
    dot: Dot
    written_at: float
    """When the write was first sent."""
    expires_at: float | None
    """None if the value never expires."""
    field: bytes | None = None
    """The name of the field, or None for the value of a put."""
    is_counter: bool = False
    """Whether the field is a counter, whose value is its count in decimal."""


@dataclass(slots=True)
class Entry:
    """The result of a read. It is falsy if the key has no value and no field."""

    siblings: list[Sibling]
    context: bytes = field(repr=False)
    """An opaque description of the versions that were read. It can be saved, and passed to a later write."""
    quorum_report: QuorumReport = field(repr=False)
    replica_names: list[str] = field(repr=False)
    """The replicas that responded, if the read asked for `replica_names`."""
    fields_expire_at: float | None = None
    """When the fields and counters expire, if a patch has given the key a TTL, which outlasts the last field."""

    def __bool__(self) -> bool:
        return bool(self.siblings)

    @property
    def value(self) -> bytes | None:
        """The most recently written value, or None if the key has none. Fields of an ordinary key are left out."""
        for sibling in reversed(self._by_time()):
            if sibling.field is None:
                return sibling.value
        return None

    @property
    def fields(self) -> dict[bytes, bytes]:
        """The value of each field. After concurrent sets it is the latest, and `siblings` has them all.

        A linearizable key has them in the order of their creation, including the numbers that patches add to.
        """
        if self.revision:
            return decode_hash(self.siblings[0].value)
        latest = {each.field: each.value for each in self._by_time() if each.field and not each.is_counter}
        return dict(sorted(latest.items()))

    @property
    def counters(self) -> dict[bytes, int]:
        """The count of each counter field."""
        return {each.field: int(each.value) for each in self.siblings if each.field and each.is_counter}

    def _by_time(self) -> list[Sibling]:
        if len(self.siblings) <= 1:
            return self.siblings
        return sorted(self.siblings, key=lambda sibling: (sibling.written_at, sibling.dot))

    @property
    def expires_at(self) -> float | None:
        """When the last sibling expires. None if one of them never does, or if the key has no value."""
        times = [sibling.expires_at for sibling in self.siblings if sibling.expires_at is not None]
        return max(times, default=None) if len(times) == len(self.siblings) else None

    @property
    def revision(self) -> int:
        """The revision of a linearizable key, which rises with every write. 0 without a value, or for ordinary keys."""
        return revision_of(self.context)

    def values(self) -> list[bytes]:
        """Returns the values of all siblings other than fields. There are several after concurrent writes."""
        return [sibling.value for sibling in self.siblings if sibling.field is None]

    def merged[M: Mergeable](self, cls: type[M]) -> M | None:
        """Merges all siblings into one value of type `cls`, or returns None if there are none."""
        check_no_fields(self)
        if not self.siblings:
            return None
        merged, *others = map(cls.from_bytes, self.values())
        for other in others:
            merged.merge(other)
        return merged


class InspectedEntry(Entry):
    """Stands in for an entry, and adds the name of each attribute that is read to `used`."""

    __slots__ = ("_target",)

    def __init__(self, entry: Entry, used: set[str]) -> None:
        self._target = entry, used

    def __getattribute__(self, name: str) -> Any:
        entry, used = object.__getattribute__(self, "_target")
        used.add(name)
        return getattr(entry, name)

    # The inherited methods would count as a look at the siblings.
    def __bool__(self) -> bool:
        return self.__bool__()

    def __repr__(self) -> str:
        return self.__repr__()


def check_no_fields(entry: Entry) -> None:
    if any(sibling.field for sibling in entry.siblings):
        raise ArgumentError("the key has fields, which a new value would replace: use a patch")


@dataclass(slots=True)
class WriteResult:
    """The result of a put, a patch or a delete."""

    dot: Dot
    written_at: float | None
    """When the write was first sent. None if another attempt had applied it, and it has already been replaced."""
    expires_at: float | None
    deduplicated: bool
    """An earlier attempt with the same operation ID had already applied the write."""
    superseded: list[Dot]
    """The versions that the write replaced."""
    incomplete: bool
    """The write was sent more than once: `superseded` may be partial, and a value can return."""
    context: bytes = field(repr=False)
    quorum_report: QuorumReport = field(repr=False)
    counts: dict[bytes, int] = field(default_factory=dict)
    """The new value of each field to which a patch of a linearizable key has added.

    It is empty while nodes of 0.5.0 may be in the cluster, and for a retry so late that the key has dropped the counts.
    """

    @property
    def revision(self) -> int:
        """The new revision of a linearizable key, as in `Entry`."""
        return revision_of(self.context)


@dataclass(slots=True)
class EditResult:
    """The result of `touch` or `add`. It is falsy if a touch found no value."""

    applied: bool
    deduplicated: bool
    sum: int
    """The counter after an add."""
    expires_at: float | None
    revision: int
    """The new revision of a linearizable key, as in `Entry`."""
    quorum_report: QuorumReport = field(repr=False)

    def __bool__(self) -> bool:
        return self.applied


@dataclass(frozen=True, slots=True)
class VersionInfo:
    """A version as one node stores it."""

    dot: Dot
    node: str
    """The node that wrote the version."""
    written_at: float | None
    expires_at: float | None
    operation: bytes
    value: bytes | None
    """None for a tombstone."""
    field: bytes | None = None
    """The name of the field, or None for the value of a put. It is empty for the tombstone with the key's TTL."""
    is_counter: bool = False
    """Whether the field is a counter, whose value is its count in decimal."""


@dataclass(frozen=True, slots=True)
class VersionList:
    """All versions of a key that one node stores."""

    context: bytes = field(repr=False)
    versions: list[VersionInfo]


@dataclass(frozen=True, slots=True)
class NodeInfo:
    """Describes a node, and the core that responded."""

    name: str
    version: str
    cluster: int
    cores: int
    core: int
    salt: int
    partitions: int
    uptime_ms: int
    time_ms: int


@dataclass(frozen=True, slots=True)
class RingNode:
    """A member of the cluster."""

    id: int
    name: str
    address: tuple[str, int]
    """The IP address and port that the node advertises."""
    cores: int
    salt: int
    up: bool
    """Whether requests are routed to the node. It is false while the node is down or slow."""
    region: str = ""


@dataclass(frozen=True, slots=True)
class Ring:
    """The layout of the cluster: its nodes, and the replicas of each partition."""

    number: int
    hash: int
    partitions: int
    replication_factor: int
    nodes: list[RingNode]
    replicas: tuple[int, ...] = field(repr=False)
    """Indexes into `nodes`: `replication_factor` consecutive entries for each partition."""
    local_reads: bool
    """The cluster's default R is a local quorum."""
    local_writes: bool
    """The cluster's default W is a local quorum."""

    def replicas_of(self, key: str | bytes) -> list[str]:
        """Returns the names of a key's replicas, in the order of its preference list."""
        partition = partition_of(key.encode() if isinstance(key, str) else key, self.partitions)
        return [node.name for node in self.preference_list(partition)]

    def preference_list(self, partition: int) -> list[RingNode]:
        """Returns the replicas of a partition, starting with the one that usually coordinates."""
        start = partition * self.replication_factor
        return [self.nodes[index] for index in self.replicas[start : start + self.replication_factor]]
