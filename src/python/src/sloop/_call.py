"""The state machine that decides every attempt of a request, without I/O.

It is a port of hedging/call/, which gives the reasons for the rules. The simulator tests that one, and tests/replay.py
checks that this one makes the same decisions. Times are in microseconds on the monotonic clock.
"""

import copy
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

from ._effects import WAIT, Connect, Discover, Effect, Fail, Ping, Send, Standby, Succeed, TimeOut
from ._failure import Cause, Failure
from ._hedger import DEFAULT_HEDGE_DELAY, PING_TIMEOUT, Hedger

# These are those of wire/timeouts.rs.
WRITE_HEDGE_DELAY, BYPASS_DELAY, STRAGGLER_TIMEOUT, MAX_FAILOVER_DELAY = 50_000, 250_000, 500_000, 40_000

MIN_BACKOFF, MAX_BACKOFF = 10_000, 500_000
OVERLOAD_BACKOFF_FACTOR = 4
# If this many nodes have failed, the cause is not just one coordinator that is cut off from the cluster.
MAX_TRIED = 3
# The error of a node's estimate of the time in transit.
CLOCK_RESOLUTION = 2_000
# How far transfers can postpone a deadline.
MAX_TRANSFER_TIME = 480_000_000
# A write above this size may need noticeable time to cross a slow link.
LARGE_FRAME_BYTES = 16 * 1024
# The replication factor that is assumed until the ring is known.
USUAL_REPLICAS = 3

# A write is a put or delete of an ordinary key, a proposal any write of a linearizable key, and a query any other read.
type Kind = Literal["Get", "Changes", "Query", "Write", "Patch", "Proposal"]
WRITE_KINDS = frozenset({"Write", "Patch", "Proposal"})

_CONNECT, _SUCCEED = Connect(None, (), None), Succeed(False, False)


@dataclass(slots=True)
class Profile:
    """The properties of a request that its attempts depend on."""

    kind: Kind
    id: Literal["None", "Fixed", "Numbered"]
    """The operation ID. The client chooses a numbered one from its estimate of the cluster time."""
    timeout: int
    bytes: int
    is_batch: bool
    has_default_quorum: bool
    is_repeat: bool
    """Whether the caller has marked the request as a retry."""
    may_wait: bool
    """Whether the request may stay in a node's queue for a key until its timeout."""
    is_patient: bool
    """Whether the call waits out an outage until its deadline, rather than fail after three missed quorums."""


@dataclass(slots=True)
class Route:
    """What the client knows about the nodes for a request."""

    live_replicas: Sequence[str]
    replication_factor: int | None
    network_time: int
    may_seek_majority: bool


class Call:
    """One request, from its first attempt to its result. A round is an attempt together with its hedge.

    Each input is a method that returns the next effect. Its driver keeps `route` up to date.
    """

    # Most calls succeed at once, so the state of the others starts out in the class.
    _phase: Literal["Connecting", "Waiting", "Hedging", "Discovering", "Pinging", "Rotating", "BackingOff"]
    _quorum: Literal["Seeking", "Strict", "Requested"] = "Requested"
    _rounds = 0
    _is_missed_by_majority = False
    _transfer_time = 0
    # How far the transfers of earlier rounds have postponed the deadline.
    _postponed = 0
    _hedge_at: int | None = None
    _is_hedged = False
    _accepts_slow = False
    _is_searching = False
    _slow: tuple[str, ...] = ()
    _tried: tuple[str, ...] = ()
    # The tried nodes and those that have failed a ping, and the node that is being pinged.
    _excluded: tuple[str, ...] = ()
    _pinged = ""
    # The end of the discovery or the backoff.
    _until = 0
    _overloaded: tuple[str, ...] = ()
    _next_node: str | None = None
    _last_resort: str | None = None
    _failures = 0
    _failure = Failure(Cause.FINAL, False)
    _unknown: int | None = None
    _backoff = MIN_BACKOFF
    _jitter = 0
    _has_send_time = True
    _is_numbered = False

    def __init__(self, profile: Profile, route: Route, hedger: Hedger, now: int) -> None:
        self.profile = profile
        self.route = route
        self._hedger = hedger
        self._is_tracked = hedger.is_enabled and profile.kind != "Proposal"
        self._deadline = now + profile.timeout
        # The attempts without a result, each with the time of sending plus the network time.
        self._in_flight: dict[str, int] = {}
        if profile.kind in ("Write", "Patch") and profile.has_default_quorum and profile.id != "None":
            self._quorum = "Seeking"

    def split(self, profile: Profile, node: str, since: int) -> Call:
        """Returns the call of one request of this batch, which has failed at `node`. Its timeout starts at `since`."""
        call = copy.copy(self)
        call.profile, call._in_flight, call._deadline = profile, {node: self._in_flight[node]}, since + profile.timeout
        if call._deadline > self._deadline:
            call._backoff = min(self._backoff, MAX_BACKOFF)
        return call

    @property
    def deadline(self) -> int:
        return self._deadline + self._transfer_time

    @property
    def wake_at(self) -> int:
        """When `on_timer` is due, if the call is connecting or waiting."""
        if self._phase == "BackingOff":
            return self._until
        if self._hedge_at is not None and self._hedge_at < self._deadline:
            return self._hedge_at + self._transfer_time
        return self._deadline + self._transfer_time

    def set_transfer_time(self, time: int) -> None:
        """Records for how long the connections of this round have been transferring large frames."""
        self._transfer_time = min(time, MAX_TRANSFER_TIME - self._postponed)

    def start(self, now: int) -> Effect:
        """Starts a round."""
        self._phase = "Connecting"
        probe = None
        if self._is_tracked:
            self._slow, probe = self._hedger.avoid(self.route.live_replicas, now)
        if not (self._failures or self._slow or probe):
            return _CONNECT
        self._is_hedged = self._is_searching = False
        node, self._next_node = self._next_node, None
        overloaded, self._overloaded = self._overloaded, ()
        return Connect(node, self._tried + self._slow + overloaded, probe)

    def on_connected(self, node: str, now: int) -> Effect:
        """Takes a connection, in answer to `Connect` or `Standby`."""
        if self._phase == "Hedging":
            return self._hedge(node, now)
        if self._phase == "Rotating":
            return self._retry_after(self._delay(), now)
        route, max_delay = self.route, None
        if self._quorum == "Seeking":
            self._is_searching = route.may_seek_majority
        if self._is_tracked:
            self._hedger.on_request(node, now + route.network_time)
            if (delay := self._hedge_delay(now)) is not None:
                self._hedge_at = now + delay
                if self.profile.kind == "Write":
                    max_delay = delay
                elif len(route.live_replicas) > 1:
                    max_delay = delay if delay > PING_TIMEOUT else PING_TIMEOUT
        return self._send(node, max_delay, now)

    def on_no_standby(self, now: int) -> Effect:
        if self._phase == "Rotating":
            if self.profile.kind == "Proposal":
                self._tried = ()
            return self._retry_after(self._backoff, now)
        if not self._accepts_slow:
            return self._find_standby(accepts_slow=True)
        self._phase, self._hedge_at = "Waiting", None
        return WAIT

    def on_replied(self, node: str, is_saturated: bool, now: int) -> Succeed:
        profile = self.profile
        if self._is_tracked:
            self._hedger.on_success(node, is_saturated, now)
            if not profile.is_batch:
                latency = max(now - self._in_flight[node] - self._transfer_time, 0)
                if profile.kind == "Get":
                    self._hedger.on_read(node, latency)
                elif profile.kind in WRITE_KINDS:
                    self._hedger.on_write(node, latency)
        if not self._is_hedged and self._unknown is None:
            return _SUCCEED
        return Succeed(self._is_hedged, profile.kind == "Write" or (self._is_lookup() and profile.is_repeat))

    def on_failed(self, node: str | None, failure: Failure, jitter: int, now: int) -> Effect:
        """Takes the failure of the attempt at `node`, or else of `Connect`. `jitter` is a random number below 1,000."""
        self._jitter, self._hedge_at = jitter, None
        self._record(node, failure)
        has_alternative = self.profile.kind != "Proposal" and len(self.route.live_replicas) > 1
        if has_alternative and failure.cause is Cause.OVERLOADED:
            self._overloaded = () if node is None else (node,)
        if node is not None:
            sent_at = self._in_flight.pop(node) - self.route.network_time
            if failure.cause is Cause.LATE:
                self._has_send_time &= failure.time <= max(now - sent_at, 0) + CLOCK_RESOLUTION
            if self._is_tracked:
                self._hedger.on_failure(node)
        if self._in_flight and (self.profile.kind in WRITE_KINDS or failure.cause is not Cause.FINAL):
            return WAIT
        if not failure.cause.is_missed_quorum:
            self._deadline += self._transfer_time
            self._postponed += self._transfer_time
        self._transfer_time = 0
        return self._end_round(now)

    def on_discovered(self, connected: Sequence[str], replicas: Sequence[str], now: int) -> Effect:
        """Takes the `connected` nodes, best first, and the key's `replicas`, including those that seem down."""
        untried = [node for node in connected if node not in self._excluded]
        candidates = [node for node in untried if node in replicas]
        if not replicas or len(self._excluded) < len(replicas):
            candidates += untried
        if not candidates or not self.route.may_seek_majority:
            return self._on_coordinator(None, now)
        if self.profile.kind not in WRITE_KINDS:
            return self._on_coordinator(candidates[0], now)
        self._phase, self._pinged = "Pinging", candidates[0]
        others = sum(node != self._pinged and node not in self._excluded for node in replicas)
        share = max((self._until - now) // (others + 1), PING_TIMEOUT + self.route.network_time)
        return Ping(self._pinged, min(self._until, now + share))

    def on_pinged(self, has_answered: bool, now: int) -> Effect:
        if has_answered or now >= self._until:
            return self._on_coordinator(self._pinged if has_answered else None, now)
        self._phase, self._excluded = "Discovering", (*self._excluded, self._pinged)
        return Discover(self._excluded, self._until)

    def on_timer(self, now: int) -> Effect:
        if now < self.wake_at:
            return WAIT
        if self._phase == "BackingOff":
            return self.start(now) if now + self.profile.timeout // 10 < self._deadline else self._fail()
        if now >= self.deadline:
            return self._fail() if self._is_lookup() else TimeOut()
        self._hedger.on_late(next(iter(self._in_flight)))
        return self._find_standby(accepts_slow=not self._slow)

    def _find_standby(self, accepts_slow: bool) -> Effect:
        self._phase, self._accepts_slow = "Hedging", accepts_slow
        return Standby((*self._tried, *(() if accepts_slow else self._slow), *self._in_flight))

    def _hedge(self, node: str, now: int) -> Effect:
        if not self._hedger.may_hedge(next(iter(self._in_flight)), node, now):
            self._phase, self._hedge_at = "Waiting", now + DEFAULT_HEDGE_DELAY - self._transfer_time
            return WAIT
        self._hedge_at, self._is_hedged = None, True
        return self._send(node, None, now)

    def _send(self, node: str, max_delay: int | None, now: int) -> Effect:
        profile, route = self.profile, self.route
        self._phase = "Waiting"
        self._in_flight[node] = now + route.network_time
        timeout = max(self._deadline + self._transfer_time - now, 0)
        if self._is_searching:
            timeout = self._strict_timeout(timeout)
        elif self._hedge_at is None and self._saves_time():
            timeout = min(max(timeout // 2, BYPASS_DELAY + route.network_time + profile.bytes), timeout)
        if has_new_number := profile.id == "Numbered" and not self._is_numbered:
            self._is_numbered = True
        is_strict = self._quorum != "Requested" and route.may_seek_majority
        is_retry = (self._is_hedged or self._unknown is not None) and profile.kind in WRITE_KINDS
        return Send(timeout, self._has_send_time, max_delay, is_strict, is_retry, has_new_number)

    def _saves_time(self) -> bool:
        profile = self.profile
        is_repeatable = profile.kind != "Patch" and (profile.id != "None" or profile.kind not in WRITE_KINDS)
        is_first = not (self._failures or self._is_hedged)
        return is_first and is_repeatable and not profile.may_wait and len(self.route.live_replicas) > 1

    def _strict_timeout(self, left: int) -> int:
        profile, route = self.profile, self.route
        majority = (route.replication_factor or USUAL_REPLICAS) // 2 + 1
        budget = max(left - profile.timeout // 2, 0)
        minimum = min(STRAGGLER_TIMEOUT, max(budget, profile.timeout // 10)) + route.network_time + profile.bytes
        return min(max(budget // max(majority - self._rounds, 1), minimum), left)

    def _hedge_delay(self, now: int) -> int | None:
        profile, hedger, network_time = self.profile, self._hedger, self.route.network_time
        if profile.kind == "Get" and not profile.is_batch:
            return min(profile.timeout // 2, network_time + hedger.read_delay)
        if profile.kind in ("Get", "Changes"):
            return network_time + BYPASS_DELAY
        if profile.kind != "Write" or profile.is_batch or profile.id == "None" or not self._has_send_time:
            return None
        min_wait = STRAGGLER_TIMEOUT if profile.bytes > LARGE_FRAME_BYTES else WRITE_HEDGE_DELAY
        max_wait = (self._deadline - now) // 2 - network_time
        usual = hedger.write_latency(self.route.live_replicas)
        return network_time + max(min(4 * usual, max_wait), 2 * hedger.read_delay, min_wait)

    def _record(self, node: str | None, failure: Failure) -> None:
        self._failure = failure
        self._failures += 1
        nodes = () if node is None else (node,)
        if self._has_node_failed() or (failure.cause is Cause.DISK and failure.may_have_written):
            self._tried += nodes
        if self._is_searching and failure.cause.is_missed_quorum and self._last_resort is None:
            self._last_resort = node
        if self._is_lookup():
            self._is_missed_by_majority |= self._is_searching and failure.cause is Cause.NOT_FOUND
        elif failure.may_have_written and self.profile.kind in WRITE_KINDS:
            self._unknown = self._failures - 1
            if self._is_lookup():
                self._tried, self._last_resort = nodes, node

    def _has_node_failed(self) -> bool:
        cause = self._failure.cause
        is_unfit = cause is Cause.DISK and self._is_searching and (self._last_resort, self._unknown) != (None, None)
        return cause is Cause.GONE or cause.is_missed_quorum or is_unfit

    def _end_round(self, now: int) -> Effect:
        profile, cause = self.profile, self._failure.cause
        if (self._unknown is not None and profile.id == "None") or now >= self._deadline:
            return self._fail()
        if cause is Cause.CONFLICT and profile.kind == "Proposal":
            self._unknown = None
            return self._fail()
        if cause is Cause.NUMBER and profile.id == "Numbered" and self._unknown is None:
            self._is_numbered = False
            return self._retry_after(0, now)
        if profile.kind == "Proposal" and self._has_node_failed():
            return self._rotate()
        if self._is_searching and self._has_node_failed():
            return self._discover(now)
        if cause.is_missed_quorum and len(self._tried) < MAX_TRIED:
            return self._discover(now)
        if cause in (Cause.GONE, Cause.LATE, Cause.OVERLOADED):
            return self._retry_after(self._delay(), now)
        if self._is_lookup():
            self._next_node, self._last_resort = self._last_resort, None
            return self._fail() if self._next_node is None else self._retry_after(0, now)
        if profile.is_patient and (cause.is_missed_quorum or cause is Cause.UNAVAILABLE):
            self._tried = ()
            return self._retry_after(self._backoff, now)
        return self._fail()

    def _discover(self, now: int) -> Effect:
        if not self.route.may_seek_majority:
            return self._on_coordinator(None, now)
        self._phase, self._excluded = "Discovering", self._tried
        self._until = max(self._deadline - self.profile.timeout // 2, now + (self._deadline - now) // 10)
        return Discover(self._tried, self._until)

    def _on_coordinator(self, node: str | None, now: int) -> Effect:
        self._next_node = node
        if not self._is_searching:
            return self._rotate() if node is None else self._retry_after(0, now)
        if node is not None and self._deadline - now > self.profile.timeout // 2:
            self._rounds += 1
        else:
            self._quorum = "Strict" if self._is_missed_by_majority else "Requested"
            if node is None or self._is_lookup():
                self._next_node, self._last_resort, self._tried = self._last_resort, None, ()
        return self._retry_after(self._delay(), now)

    def _rotate(self) -> Effect:
        self._phase = "Rotating"
        return Standby(self._tried)

    def _delay(self) -> int:
        must_wait = self._failure.cause in (Cause.OVERLOADED, Cause.GONE)
        return max(self._backoff, self._failure.time) if must_wait else 0

    def _retry_after(self, delay: int, now: int) -> Effect:
        retry_at = now + delay + delay * self._jitter // 1000
        is_proposal = self.profile.kind == "Proposal"
        min_time = self.profile.timeout // 10 if is_proposal or delay else 0
        if retry_at + min_time >= self._deadline:
            return self._fail()
        if self._failure.cause is Cause.OVERLOADED:
            self._backoff = delay * OVERLOAD_BACKOFF_FACTOR
        else:
            self._backoff = min(2 * self._backoff, MAX_FAILOVER_DELAY if is_proposal else MAX_BACKOFF)
        if not delay:
            return self.start(now)
        self._phase, self._until = "BackingOff", retry_at
        return WAIT

    def _fail(self) -> Effect:
        if self._unknown is not None and self._is_lookup():
            return Fail(self._unknown, self._unknown)
        return Fail(self._failures - 1, self._unknown)

    def _is_lookup(self) -> bool:
        return self._unknown is not None and self.profile.kind == "Patch"
