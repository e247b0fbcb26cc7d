"""Combines the consecutive requests for one key of a pipeline, so that they share a round trip.

Equal gets share one request. On a linearizable key, a write takes the following requests along in a pipeline request.
The writes of an ordinary key become one write with the same effect, and share its response.
"""

import copy
from collections.abc import Iterable, Iterator
from dataclasses import replace
from itertools import islice, takewhile
from typing import Any

from . import _protocol as wire
from ._commands import MAX_FIELDS
from ._protocol import Request
from .errors import Error, ProtocolError, Unavailable

# The limits of a pipeline request (section 3 of the protocol reference).
MAX_REQUESTS, MAX_BYTES, MAX_BYTES_IF_LARGE = 1024, 250_000, 1_000_000
# How fast the length of the runs recovers with each that is completed in full.
GROWTH = 8

# A request, and the number of requests that it stands for.
Run = tuple[Request[Any], int]


class Runs:
    """The requests for one key.

    Writes are combined only with `combines_writes`, because all of a run may then have an unknown outcome, which is
    reported for the first.
    """

    __slots__ = ("_done", "_indexes", "_length", "_limit", "_requests", "_responses")

    def __init__(self, responses: list[Any], combines_writes: bool) -> None:
        self._responses = responses
        # The index in `responses` for each request.
        self._indexes: list[int] = []
        self._requests: list[Request[Any]] = []
        # The number of requests that have a response, and that the current run stands for.
        self._done, self._length = 0, 1
        # The maximum length of a run that starts with a write.
        self._limit = MAX_REQUESTS if combines_writes else 1

    @property
    def is_done(self) -> bool:
        return self._done == len(self._requests)

    def append(self, index: int, request: Request[Any]) -> None:
        self._indexes.append(index)
        self._requests.append(request)

    def pending(self) -> Iterator[Request[Any]]:
        """Returns the requests that have no response yet."""
        return (self._requests[index] for index in range(self._done, len(self._requests)))

    def start(self) -> Request[Any]:
        """Returns the request that stands for the next run."""
        first, run = self._requests[self._done], None
        if self._done + 1 < len(self._requests):
            requests = islice(self.pending(), self._limit)
            if first.kind == wire.GET:
                run = first, sum(1 for _ in takewhile(first.__eq__, self.pending()))
            elif first.is_linearizable:
                run = _pipeline(first, requests)
            elif first.kind == wire.PUT and first.mode == wire.BLIND:
                run = _merge_puts(first, requests)
            elif first.kind == wire.PATCH:
                run = _merge_patches(first, requests)
        request, self._length = run or (first, 1)
        return request

    def finish(self, sent: Request[Any], response: Any) -> None:
        """Stores the responses of the requests that a run has completed, which may be only the leading ones."""
        failure = None
        for each in [response] if self._length == 1 else self._split(sent, response):
            self._responses[self._indexes[self._done]] = each
            self._done += 1
            if _stops_key(each):
                failure = failure or each
        if failure:
            message = f"not sent, because an earlier request for the key failed: {failure}"
            for index in self._indexes[self._done :]:
                self._responses[index] = Unavailable(message)
            self._done = len(self._requests)

    def _split(self, sent: Request[Any], response: Any) -> list[Any]:
        if _stops_key(response):
            return [response]
        if isinstance(response, Error) and sent.kind in wire.WRITES:
            # Any one of the requests may be the reason.
            self._limit = 1
            return []
        if sent.kind != wire.PIPELINE:
            return [response, *(copy.copy(response) for _ in range(self._length - 1))]
        if not isinstance(response, list) or not 0 < len(response) <= self._length:
            error = ProtocolError("the response to a pipeline does not match its requests")
            error.nothing_written = False
            return [error]
        self._limit = min(2 * len(response) if len(response) < self._length else GROWTH * self._limit, MAX_REQUESTS)
        return response


def _stops_key(response: object) -> bool:
    """An unknown write could overtake the next request of its key, and an outage would cost each one a timeout."""
    return isinstance(response, Error) and (response.retryable or not response.nothing_written)


def _size(request: Request[Any]) -> int:
    """Returns an upper bound on the size of a request in a pipeline, in bytes."""
    return len(request.head) + len(request.tail) + len(request.mode) + 24


def _fitting(first: Request[Any], requests: Iterable[Request[Any]]) -> Iterator[Request[Any]]:
    """Yields the leading requests that fit into one."""
    free = min(max(8 * _size(first), MAX_BYTES), MAX_BYTES_IF_LARGE)
    for request in requests:
        free -= _size(request)
        if free < 0:
            return
        yield request


def _pipeline(first: Request[Any], requests: Iterable[Request[Any]]) -> Run | None:
    def may_join(request: Request[Any]) -> bool:
        return (
            request.kind in (wire.GET, wire.PUT, wire.DELETE, wire.EDIT)
            and request.mode != wire.WAIT_UNTIL_ABSENT
            and request.operation is None
            and not request.flags & ~(wire.SEND_TIME | wire.TTL | wire.EXPIRY)
            and request.timeout == first.timeout
        )

    joined = list(takewhile(may_join, _fitting(first, requests)))
    if len(joined) < 2:
        return None
    tail, counts_flags = bytearray(wire.U32.pack(len(joined))), []
    for request in joined:
        tail += request.encode_in_pipeline()
        counts_flags += [len(tail) - len(request.tail) + offset for offset in request.counts_flags]
    pipeline: Request[Any] = Request(wire.PIPELINE, first.head, first.key, 0, wire.SEND_TIME, first.timeout)
    pipeline.tail, pipeline.counts_flags = bytes(tail), counts_flags
    return pipeline, len(joined)


def _alike(first: Request[Any], requests: Iterable[Request[Any]]) -> Iterator[Request[Any]]:
    """Yields the leading writes that differ from the first only in their value or changes, and have no ID."""

    def options(request: Request[Any]) -> object:
        return request.kind, request.quorum, request.flags, request.timeout, request.bound, request.mode

    wanted = options(first)
    return takewhile(lambda request: request.operation is None and options(request) == wanted, requests)


def _merge_puts(first: Request[Any], requests: Iterable[Request[Any]]) -> Run | None:
    """The last put of a series goes alone, so that the contexts of the others do not cover it."""
    puts = list(_alike(first, requests))
    return (replace(puts[-2]), len(puts) - 1) if len(puts) > 2 else None


def _merge_patches(first: Request[Any], requests: Iterable[Request[Any]]) -> Run | None:
    """Only amounts of the same sign are summed, so that the patch is refused if any one would overflow."""
    merged: dict[bytes, bytes] = {}
    count = 0
    for patch in _alike(first, _fitting(first, requests)):
        changes = {name: both for name, change in patch.changes if (both := _merge_changes(merged.get(name), change))}
        if len(changes) < len(patch.changes) or len(merged) + len(changes) > MAX_FIELDS:
            break
        merged.update(changes)
        count += 1
    return (replace(first, tail=wire.field_changes(merged.items())), count) if count > 1 else None


def _merge_changes(earlier: bytes | None, later: bytes) -> bytes | None:
    if earlier is None or earlier[:1] == later[:1] == wire.SET_FIELD:
        return later
    if earlier[:1] == later[:1] == wire.ADD_TO_FIELD:
        a, b = (int.from_bytes(change[1:], "little", signed=True) for change in (earlier, later))
        if (a < 0) == (b < 0) and -(2**63) <= a + b < 2**63:
            return wire.ADD_TO_FIELD + (a + b).to_bytes(8, "little", signed=True)
    return None
