"""What the client does next for a `Call`. Times are in microseconds on the monotonic clock."""

from dataclasses import dataclass


@dataclass(slots=True)
class Connect:
    """Take a connection to `node`, or else the best one. The `avoided` nodes are a last resort.

    If there is a `probe`, also read the key from that node in the background, for `Hedger.on_probe`.
    """

    node: str | None
    avoided: tuple[str, ...]
    probe: str | None


@dataclass(slots=True)
class Standby:
    """Find an open connection to a node that is not `avoided`, without waiting, or else open one for later."""

    avoided: tuple[str, ...]


@dataclass(slots=True)
class Send:
    """Send an attempt to the node that is connected, and then wait."""

    timeout: int
    """How long the node may take."""
    has_send_time: bool
    max_delay: int | None
    """How long the attempt may be in transit, if that is less than the timeout."""
    is_strict: bool
    is_retry: bool
    """Whether another attempt may have been applied, so that a patch is only looked up."""
    has_new_number: bool
    """Whether the client gives the operation a new number, which later attempts keep."""


@dataclass(slots=True)
class Wait:
    """Wait for the result of an attempt, or until `Call.wake_at`."""


@dataclass(slots=True)
class Discover:
    """Unless a replica outside `tried` is connected, dial those replicas and the seed nodes, and wait for one."""

    tried: tuple[str, ...]
    until: int


@dataclass(slots=True)
class Ping:
    """Ping a node, and wait for its answer."""

    node: str
    until: int


@dataclass(slots=True)
class Succeed:
    """Return the last reply. A write is incomplete if it may be applied twice."""

    is_hedged: bool
    is_incomplete: bool


@dataclass(slots=True)
class Fail:
    """Raise the `error`. If the write may have been applied, `unknown` is the failure that has left this open.

    Both count the call's failures from 0.
    """

    error: int
    unknown: int | None


@dataclass(slots=True)
class TimeOut:
    """Fail because the deadline has passed. A write may have been applied."""


WAIT = Wait()

type Effect = Connect | Standby | Send | Wait | Discover | Ping | Succeed | Fail | TimeOut
