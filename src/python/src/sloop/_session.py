"""The state of one connection, without I/O: framing, multiplexing, timeouts and failure detection."""

import math
from collections import deque
from collections.abc import Callable
from typing import Any, NamedTuple

from . import _commands
from ._config import DEFAULT_PORT, Address
from ._effects import Send
from ._protocol import MAGIC, PROGRESS, QUERIES, SHUTTING_DOWN, U16, U32, U64, WRITES, Reader, Request, Welcome
from .errors import PermissionDenied, ProtocolError, ServerError, TLSError, Unavailable

# How long a client waits for a response before it pings, and for a connection before it also tries the next address.
PROBE_DELAY = 0.25
# A ping does no disk I/O. If nothing arrives within this time, the node is paused or the connection was dropped.
PING_TIMEOUT = 0.5
# A ping has to wait for the requests before it, so its timeout allows for uploading them at this many bytes per second.
MIN_BANDWIDTH = 16_000
# The allowance covers at most this much, because the node reports the progress of a longer upload.
MAX_UNREPORTED_BYTES = 32 * 1024
# An upload of this size starts with a ping, which reveals a dead connection without that allowance.
LARGE_UPLOAD_BYTES = 8192
# A response above this size may need noticeable time to cross a slow link.
LARGE_RESPONSE_BYTES = 16 * 1024
# A transfer may pause for the minimum plus the time that it has already taken, up to the maximum.
MIN_PAUSE, MAX_PAUSE = 0.2, 5.0

PORT_HINT = f"this is the port of the binary protocol ({DEFAULT_PORT} by default)"

_UNANSWERED = object()


class Exchange:
    """Requests that are pipelined on one connection. It times out if none of them is answered for `timeout` seconds."""

    __slots__ = (
        "attempts",
        "deadline",
        "is_submitted",
        "on_done",
        "ping_timeout",
        "remaining",
        "requests",
        "responses",
        "sent",
        "timeout",
        "transfer_time",
        "waits",
    )

    def __init__(
        self,
        requests: list[Request[Any]],
        timeout: float,
        ping_timeout: float,
        now: float,
        waits: bool = False,
        attempts: list[Send] | None = None,
    ) -> None:
        self.requests = requests
        # How each request is sent, if it belongs to a call.
        self.attempts = attempts
        self.is_submitted = False
        # Whether a request may stay in the node's queue for a key until the timeout.
        self.waits = waits
        self.timeout = timeout
        self.ping_timeout = ping_timeout
        self.deadline = now + timeout
        # For how long the timeout has stood still, because the connection was transferring a large frame.
        self.transfer_time = 0.0
        self.sent = 0
        # Once `remaining` is 0, there is a response or an `Error` for each request.
        self.responses: list[Any] = [_UNANSWERED] * len(requests)
        self.remaining = len(requests)
        self.on_done: Callable[[], object] | None = None


class _Transfer(NamedTuple):
    """A request or response that is crossing the network ("Progress reports" in the protocol reference)."""

    request_id: int
    started_at: float
    progress_at: float

    @property
    def stalls_at(self) -> float:
        return self.progress_at + min(MIN_PAUSE + self.progress_at - self.started_at, MAX_PAUSE)

    def time_since_progress(self, now: float) -> float:
        """Returns how much of the time since the last progress counts as part of the transfer."""
        return min(now, self.stalls_at) - self.progress_at


class Session:
    """The protocol state of a connection. Its driver moves the bytes, and calls `check_timeouts` when that is due."""

    welcome: Welcome

    def __init__(self, address: Address, now: float) -> None:
        self.address = address
        self.is_ready = False
        self.is_closed = False
        # Whether the node has announced its shutdown, after which it starts no request that it has not answered.
        self._is_shut_down = False
        # The duration of the handshakes, which is an upper bound of the round-trip time.
        self.connect_time = 0.0
        # When input last arrived, or a request ended a period in which none was expected.
        self.active_at = now
        self._input = bytearray()
        self._exchanges: set[Exchange] = set()
        self._unsent: deque[Exchange] = deque()
        # Waiters get only half of the window, because the request for which they wait may need the same connection.
        self._unsent_waiters: deque[Exchange] = deque()
        self._waiters_in_flight = 0
        self._last_id = 0
        # For each request ID: the exchange, the index in it, and the bytes sent up to the end of the request.
        self._in_flight: dict[int, tuple[Exchange, int, int]] = {}
        self._sent_bytes = 0
        # The node has read at least this much, because it has answered the request that ends there.
        self._delivered_bytes = 0
        # The unanswered ping, if any: its ID, its send time, and the bytes sent before it.
        self._ping: tuple[int, float, int] | None = None
        # Timeouts stand still during a transfer.
        self._transfer: _Transfer | None = None

    @property
    def is_waiting(self) -> bool:
        """Whether a request has been sent, but not answered yet."""
        return bool(self._in_flight)

    @property
    def has_unsent(self) -> bool:
        return bool(self._unsent or self._unsent_waiters)

    def submit(self, exchange: Exchange) -> None:
        exchange.is_submitted = True
        self._exchanges.add(exchange)
        (self._unsent_waiters if exchange.waits else self._unsent).append(exchange)
        if self.is_closed:
            self.cancel(exchange, "the connection is closed")

    def cancel(self, exchange: Exchange, reason: str) -> None:
        """Fails the unanswered requests of an exchange. Those that are still queued will not be sent."""
        if exchange not in self._exchanges:
            return
        for index, request in enumerate(exchange.requests):
            if exchange.responses[index] is _UNANSWERED:
                error = exchange.responses[index] = Unavailable(f"{self.address}: {reason}")
                error.nothing_written = self._is_shut_down or index >= exchange.sent or request.kind not in WRITES
        self._finish(exchange)

    def transfer_time(self, exchange: Exchange, now: float) -> float:
        """Returns for how long the timeout of an exchange has stood still, including the current transfer."""
        if self._transfer and exchange.remaining:
            return exchange.transfer_time + self._transfer.time_since_progress(now)
        return exchange.transfer_time

    def close(self, reason: str) -> None:
        self.is_closed = True
        for exchange in list(self._exchanges):
            self.cancel(exchange, reason)

    def data_to_send(self, now: float) -> bytes:
        """Encodes as many queued requests as the node accepts, and a ping if one is due."""
        if not self._in_flight and not self._ping:
            self.active_at = now
            # Most requests are alone on their connection, and need none of the limits below.
            if len(self._unsent) == 1 and not (self._unsent_waiters or self._transfer):
                exchange = self._unsent[0]
                left = exchange.deadline - now
                if exchange.remaining == 1 and left > exchange.timeout / 4:
                    return self._encode_next(self._unsent.pop(), left, now)
        frames = []
        if self._in_flight and not self._ping and now >= self.active_at + PROBE_DELAY:
            frames.append(self._encode_ping(now))
        # The node stops reading at its limit, so one slot is left for a ping.
        limit = max(self.welcome.in_flight - 1, 1)
        while len(self._in_flight) < limit:
            may_wait = self._unsent_waiters and 2 * self._waiters_in_flight < limit
            unsent = self._unsent_waiters if may_wait else self._unsent
            if not unsent:
                break
            exchange = unsent[0]
            left = exchange.deadline - now + (self._transfer.time_since_progress(now) if self._transfer else 0)
            # A request that was sent just before its deadline would have an unknown outcome.
            if left <= (0 if exchange.sent else exchange.timeout / 4):
                self.cancel(exchange, f"could not send the request within {exchange.timeout:.3g} s")
            if exchange.remaining:
                frames.append(self._encode_next(exchange, left, now))
            if not exchange.remaining or exchange.sent == len(exchange.requests):
                unsent.popleft()
        return b"".join(frames)

    def check_timeouts(self, now: float) -> float:
        """Fails the exchanges that have timed out, and closes the session if a ping has.

        Returns the time at which to call this method and `data_to_send` again.
        """
        if self._transfer and now < self._transfer.stalls_at:
            return min(self._transfer.stalls_at, now + PROBE_DELAY)
        self._end_transfer(now)
        if self._ping:
            _, sent_at, position = self._ping
            timeout = max((exchange.ping_timeout for exchange in self._exchanges), default=PING_TIMEOUT)
            undelivered = min(max(position - self._delivered_bytes, 0), MAX_UNREPORTED_BYTES)
            expected_at = max(sent_at, self.active_at) + self.connect_time + undelivered / MIN_BANDWIDTH
            due = expected_at + timeout
            if now >= due:
                self.close("the node stopped responding")
            # The change feed does not wait for the longer ping timeouts of other tasks that share the connection.
            for exchange in [each for each in self._exchanges if each.requests[0].is_for_feed]:
                if now >= expected_at + exchange.ping_timeout:
                    self.cancel(exchange, "the node stopped responding")
                else:
                    due = min(due, expected_at + exchange.ping_timeout)
        else:
            due = self.active_at + PROBE_DELAY if self._in_flight else math.inf
        for exchange in list(self._exchanges):
            if now >= exchange.deadline:
                self.cancel(exchange, f"no response within {exchange.timeout:.3g} s")
            else:
                due = min(due, exchange.deadline)
        return min(due, now + PROBE_DELAY)

    def receive_handshake(self, data: bytes, now: float) -> None:
        """Processes input until `is_ready`, where empty `data` is its end. Raises an `Error` if the handshake fails."""
        if not data:
            raise Unavailable(f"the connection was closed during the handshake: check that {PORT_HINT}")
        reply = self._input
        reply += data
        if not MAGIC.startswith(reply[:4]):
            if reply.startswith(b"HTTP"):
                raise ProtocolError(f"this port speaks HTTP: check that {PORT_HINT}")
            if reply.startswith(b"-"):
                raise ProtocolError(f"this port speaks the Redis protocol: check that {PORT_HINT}")
            raise ProtocolError(f"the reply {bytes(reply[:20])!r} is not from a sloop node: check that {PORT_HINT}")
        if len(reply) < 6 or len(reply) < (end := 6 + U16.unpack_from(reply, 4)[0]):
            return
        try:
            self.welcome = Reader(bytes(reply[6:end])).handshake_reply()
        except PermissionDenied:
            raise TLSError("the node requires TLS: pass the path of the cluster's CA certificate as tls_ca") from None
        del reply[:end]
        self.is_ready = True
        self.connect_time = now - self.active_at
        self.active_at = now

    def receive(self, data: bytes, now: float) -> None:
        """Processes input. A violation of the protocol closes the session."""
        self.active_at = now
        buffer: bytes | bytearray = data
        if self._input:
            self._input += data
            buffer = self._input
        start, size = 0, len(buffer)
        try:
            while size - start >= 4:
                (length,) = U32.unpack_from(buffer, start)
                if length > self.welcome.response_bytes:
                    raise ProtocolError(f"a response has the invalid length {length}")
                end = start + 4 + length
                if end > size:
                    if length > LARGE_RESPONSE_BYTES and size - start >= 12:
                        self._on_progress(U64.unpack_from(buffer, start + 4)[0], now)
                    break
                request_id, response = Reader(bytes(buffer[start + 4 : end])).frame()
                if buffer[start + 12] == PROGRESS:
                    self._on_progress(request_id, now)
                else:
                    self._on_response(request_id, response, now)
                start = end
        except ProtocolError as error:
            self.close(str(error))
        if buffer is self._input:
            del self._input[:start]
        elif start < size:
            self._input += buffer[start:]

    def _on_progress(self, request_id: int, now: float) -> None:
        started_at = self._transfer.started_at if self._transfer and now < self._transfer.stalls_at else now
        self._end_transfer(now)
        self._transfer = _Transfer(request_id, started_at, now)

    def _end_transfer(self, now: float) -> None:
        """Postpones all deadlines by the time for which they have stood still since the last progress."""
        if self._transfer:
            elapsed = self._transfer.time_since_progress(now)
            self._transfer = None
            for exchange in self._exchanges:
                exchange.deadline += elapsed
                exchange.transfer_time += elapsed

    def _on_response(self, request_id: int, response: object, now: float) -> None:
        if self._transfer and self._transfer.request_id == request_id:
            self._end_transfer(now)
        if entry := self._in_flight.pop(request_id, None):
            exchange, index, position = entry
            self._waiters_in_flight -= exchange.waits
            if exchange.remaining:
                exchange.responses[index] = response
                exchange.remaining -= 1
                exchange.deadline = now + exchange.timeout
                if not exchange.remaining:
                    self._finish(exchange)
        elif self._ping and self._ping[0] == request_id:
            position = self._ping[2]
            self._ping = None
        elif request_id == 0:
            self._is_shut_down = isinstance(response, ServerError) and response.code == SHUTTING_DOWN
            raise ProtocolError(f"the node closed the connection: {response}")
        else:
            raise ProtocolError(f"a response has the unknown ID {request_id}")
        if position > self._delivered_bytes:
            self._delivered_bytes = position

    def _encode_next(self, exchange: Exchange, left: float, now: float) -> bytes:
        """Encodes the next request of an exchange that has `left` seconds, after a ping if it is a large upload."""
        index = exchange.sent
        self._last_id += 1
        request_id = self._last_id
        attempt = exchange.attempts[index] if exchange.attempts else None
        request = exchange.requests[index]
        if request.counts_flags and not self.welcome.features & QUERIES:
            request = request.without_counts()
        # The node gives up a little earlier than the client, so that its more precise error arrives in time.
        frame = request.encode(request_id, 0.9 * left, now, attempt)
        size = len(frame)
        if self._sent_bytes + size - self._delivered_bytes > LARGE_UPLOAD_BYTES and not self._ping:
            frame = self._encode_ping(now) + frame
        self._sent_bytes += size
        self._in_flight[request_id] = exchange, index, self._sent_bytes
        self._waiters_in_flight += exchange.waits
        exchange.sent += 1
        return frame

    def _encode_ping(self, now: float) -> bytes:
        self._last_id += 1
        self._ping = self._last_id, now, self._sent_bytes
        return _commands.ping().encode(self._last_id, 0, now)

    def _finish(self, exchange: Exchange) -> None:
        exchange.remaining = 0
        self._exchanges.remove(exchange)
        if exchange.on_done:
            exchange.on_done()
