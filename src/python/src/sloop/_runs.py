"""Combines consecutive requests for one key, so that they share a round trip."""

import copy
from collections import deque
from itertools import islice, takewhile
from typing import Any

from . import _protocol as wire
from ._protocol import Request
from .errors import Error, ProtocolError, Unavailable

# The limits of a pipeline request (section 3 of the protocol reference).
MAX_REQUESTS, MAX_BYTES = 1024, 30_000
# How fast the length of the runs recovers with each that is completed in full.
GROWTH = 8


def _may_join(request: Request[Any], first: Request[Any]) -> bool:
    return (
        request.is_linearizable
        and request.kind in (wire.GET, wire.PUT, wire.DELETE, wire.EDIT)
        and request.mode != wire.WAIT_UNTIL_ABSENT
        and request.operation is None
        and not request.flags & ~(wire.SEND_TIME | wire.TTL | wire.EXPIRY)
        and request.timeout == first.timeout
    )


class Runs:
    """The requests for one key that have no response yet.

    Equal gets share one request. On a linearizable key, a write takes the following requests along in a pipeline.
    """

    __slots__ = ("_indexes", "_length", "_limit", "_responses", "requests")

    def __init__(self, responses: list[Any]) -> None:
        self._responses = responses
        # The index in `responses` for each request.
        self._indexes: deque[int] = deque()
        self.requests: deque[Request[Any]] = deque()
        self._limit = MAX_REQUESTS
        # The number of requests that the current run stands for.
        self._length = 1

    def append(self, index: int, request: Request[Any]) -> None:
        self._indexes.append(index)
        self.requests.append(request)

    def start(self) -> Request[Any]:
        """Returns the request that stands for the next run."""
        first, self._length = self.requests[0], 1
        if len(self.requests) == 1:
            return first
        if first.kind == wire.GET:
            self._length = sum(1 for _ in takewhile(first.__eq__, self.requests))
        elif _may_join(first, first):
            parts: list[bytes] = []
            size = 0
            for request in islice(self.requests, self._limit):
                size += len(request.head) + len(request.tail) + len(request.mode) + 24
                if size > MAX_BYTES or not _may_join(request, first):
                    break
                parts.append(request.encode_in_pipeline())
            if len(parts) > 1:
                self._length = len(parts)
                tail = wire.U32.pack(len(parts)) + b"".join(parts)
                return Request(wire.PIPELINE, first.head, first.key, 0, wire.SEND_TIME, first.timeout, tail=tail)
        return first

    def finish(self, sent: Request[Any], response: Any) -> None:
        """Stores the responses of the requests that a run has completed, and removes those requests."""
        failure = None
        for each in [response] if self._length == 1 else self._split(sent, response):
            self.requests.popleft()
            self._responses[self._indexes.popleft()] = each
            if isinstance(each, Error) and (each.retryable or not each.nothing_written):
                failure = failure or each
        # A write with an unknown outcome could overtake the key's next request, and an outage would cost each of them
        # another timeout.
        if failure:
            self.requests.clear()
            for index in self._indexes:
                message = f"not sent, because an earlier request for the key failed: {failure}"
                self._responses[index] = Unavailable(message)

    def _split(self, sent: Request[Any], response: Any) -> list[Any]:
        """Turns the response to a run into those of its leading requests."""
        if sent.kind != wire.PIPELINE:
            count = 1 if isinstance(response, Error) else self._length
            responses = [response, *(copy.copy(response) for _ in range(count - 1))]
        elif isinstance(response, list) and 0 < len(response) <= self._length:
            responses = response
            self._limit = min(2 * len(response) if len(response) < self._length else GROWTH * self._limit, MAX_REQUESTS)
        elif isinstance(response, Error) and response.nothing_written:
            # Unless this is an outage, the cluster may be too old, or any one of the requests may be the reason.
            responses = [response] if response.retryable else []
            self._limit = 1
        else:
            if not isinstance(response, Error):
                response = ProtocolError("the response to a pipeline does not match its requests")
                response.nothing_written = False
            responses = [copy.copy(response) for _ in range(self._length)]
            for request, error in zip(self.requests, responses, strict=False):
                error.nothing_written = request.kind not in wire.WRITES
        return responses
