"""What the calls of one client know about slow nodes, and how many hedges they may send.

It is a port of hedging/hedger.rs and the parts of that crate which it uses. Times are in microseconds. Threads share a
`Hedger` without a mutex, since a race only loses a sample or a token.
"""

from collections.abc import Sequence

# These are those of wire/timeouts.rs.
DEFAULT_HEDGE_DELAY, MAX_HEDGE_DELAY = 25_000, 250_000
PING_INTERVAL, PING_TIMEOUT = 100_000, 200_000
PROBE_TIMEOUT = 1_000_000

MIN_HEDGE_DELAY = 1_000
# How long a node gets no hedges after it has reported that it is saturated.
SATURATION_COOLDOWN = 100_000
# A late response adds the penalty to a node's score, and each response to a read subtracts 1. A node that reaches the
# threshold is slow until its score is back to 0.
LATE_PENALTY, SLOW_THRESHOLD, MAX_SLOWNESS = 4, 12, 16
# The budget is a token bucket, to which each success adds its percentage.
HEDGE_COST, MAX_TOKENS = 100, 12_800
# A histogram has four buckets per power of two, from 32 microseconds to 2 s. Its counts are halved when their sum
# reaches the maximum, and its p99 is computed at this interval.
BUCKETS, MAX_SAMPLES, RECOMPUTE_INTERVAL = 64, 1_024, 32


class _Latencies:
    """A decaying histogram of one node's read latency."""

    __slots__ = ("_counts", "_samples", "p99")

    def __init__(self) -> None:
        self._counts = [0] * BUCKETS
        self._samples = 0
        self.p99 = DEFAULT_HEDGE_DELAY

    def add(self, latency: int) -> bool:
        """Records a sample, and returns whether that has changed the p99."""
        octave = latency.bit_length() - 6
        bucket = 4 * octave + (latency >> octave + 3 & 3) if latency > 32 else 0
        self._counts[bucket if bucket < BUCKETS else BUCKETS - 1] += 1
        self._samples += 1
        if self._samples >= MAX_SAMPLES:
            self._counts = [count // 2 for count in self._counts]
            self._samples = sum(self._counts)
        if self._samples >= RECOMPUTE_INTERVAL and self._samples % RECOMPUTE_INTERVAL:
            return False
        previous, self.p99 = self.p99, self._percentile_99()
        return self.p99 != previous

    def _percentile_99(self) -> int:
        # From ten samples on, rounding up leaves out a single outlier, such as the first read of a connection.
        slower = (self._samples + 90) // 100
        for bucket in reversed(range(BUCKETS)):
            slower -= self._counts[bucket]
            if slower < 0:
                octave, quarter = divmod(bucket + 1, 4)
                return 4 + quarter << octave + 3
        return DEFAULT_HEDGE_DELAY


class Hedger:
    """Tracks the latency of each node, and the client's hedge budget of `percent` of all requests. 0 disables it."""

    def __init__(self, percent: int) -> None:
        self.is_enabled = percent > 0
        # How long a get may take before it is hedged: twice the usual p99.
        self.read_delay = 2 * DEFAULT_HEDGE_DELAY
        self._percent = percent
        self._tokens = 0
        self._latencies: dict[str, _Latencies] = {}
        self._write_latencies: dict[str, int] = {}
        # The earliest time at which each node could have answered a request since its last response.
        self._waiting_since: dict[str, int] = {}
        self._slowness: dict[str, int] = {}
        self._slow: set[str] = set()
        self._saturated_until: dict[str, int] = {}
        self._succeeded_at = 0
        self._probe_at = 0

    def avoid(self, replicas: Sequence[str], now: int) -> tuple[tuple[str, ...], str | None]:
        """Returns the `replicas` to avoid, which are none if all are slow, and one that is due for a probe."""
        slow: tuple[str, ...] = ()
        if self._slow or self._waiting_since:
            for node in replicas:
                if node in self._slow or now - self._waiting_since.get(node, now) >= PING_TIMEOUT:
                    slow += (node,)
        if not slow:
            return (), None
        probe = None
        if now >= self._probe_at:
            probe, self._probe_at = slow[0], now + PROBE_TIMEOUT
        return slow if len(slow) < len(replicas) else (), probe

    def write_latency(self, replicas: Sequence[str]) -> int:
        """Returns the mean latency of writes at the fastest of `replicas`, or of all nodes if there are none."""
        fastest = None
        for node in replicas or list(self._write_latencies):
            mean = self._write_latencies.get(node)
            if mean is not None and (fastest is None or mean < fastest):
                fastest = mean
        return fastest or 0

    def may_hedge(self, slow: str, other: str, now: int) -> bool:
        """Returns whether a request that is waiting for `slow` may go to `other`, and charges the budget if so."""
        if now - self._waiting_since.get(slow, now) >= PING_TIMEOUT:
            return True
        if now < self._saturated_until.get(other, 0) or self._tokens < HEDGE_COST:
            return False
        self._tokens -= HEDGE_COST
        return True

    def on_request(self, node: str, due_at: int) -> None:
        if due_at < self._waiting_since.setdefault(node, due_at):
            self._waiting_since[node] = due_at

    def on_late(self, node: str) -> None:
        slowness = self._slowness[node] = min(self._slowness.get(node, 0) + LATE_PENALTY, MAX_SLOWNESS)
        if slowness >= SLOW_THRESHOLD:
            self._slow.add(node)

    def on_failure(self, node: str) -> None:
        self._waiting_since.pop(node, None)

    def on_success(self, node: str, is_saturated: bool, now: int) -> None:
        self._waiting_since.pop(node, None)
        if self._tokens < MAX_TOKENS:
            # A client with little traffic earns one hedge per second.
            for_pause = min(now - self._succeeded_at, 1_000_000) // 10_000
            self._tokens = min(self._tokens + max(self._percent, for_pause), MAX_TOKENS)
        self._succeeded_at = now
        if is_saturated:
            self._saturated_until[node] = now + SATURATION_COOLDOWN

    def on_read(self, node: str, latency: int) -> None:
        if slowness := self._slowness.get(node):
            self._slowness[node] = slowness - 1
            if slowness == 1:
                self._slow.discard(node)
        if (self._latencies.get(node) or self._latencies.setdefault(node, _Latencies())).add(latency):
            self._update_read_delay()

    def on_write(self, node: str, latency: int) -> None:
        # The weights are those of TCP's smoothed round-trip time (RFC 6298).
        latency = min(latency, MAX_HEDGE_DELAY)
        self._write_latencies[node] = (7 * self._write_latencies.get(node, latency) + latency) // 8

    def on_probe(self, node: str, latency: int | None, now: int) -> None:
        """Records the end of a probe, with its latency unless it got no response."""
        if latency is None or latency > self.read_delay:
            self.on_late(node)
        if latency is not None:
            self._waiting_since.pop(node, None)
            self.on_read(node, latency)
        self._probe_at = now + PING_INTERVAL

    def forget(self, node: str) -> None:
        """Forgets a node that cannot be probed for lack of a connection, so that the next request reconnects to it."""
        for known in self._latencies, self._write_latencies, self._waiting_since, self._slowness:
            known.pop(node, None)
        self._slow.discard(node)
        self._update_read_delay()

    def _update_read_delay(self) -> None:
        """Takes the 33rd percentile of the nodes' p99s, which a slow network raises, but a slow minority does not."""
        p99s = sorted([latencies.p99 for latencies in list(self._latencies.values())]) or [DEFAULT_HEDGE_DELAY]
        self.read_delay = 2 * min(max(p99s[(len(p99s) - 1) // 3], MIN_HEDGE_DELAY), MAX_HEDGE_DELAY)
