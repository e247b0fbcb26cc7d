"""Operation IDs for linearizable keys, which consist of a writer and a number (section 5 of the protocol reference)."""

import itertools
import secrets
import struct
import threading
import time

from ._protocol import OPERATION_AHEAD, OPERATION_TOO_OLD, OPERATION_TOO_OLD_ON_RETRY
from ._types import EditResult, WriteResult
from .errors import ServerError

# The estimate of the cluster time is corrected if it is wrong by more than this many microseconds.
MAX_CLOCK_ERROR = 1_000_000
# A node takes an ID of 16 bytes for a writer and a number if the number is below this.
NUMBER_LIMIT = 1 << 52


def escape(operation: bytes) -> bytes:
    """Lengthens a caller's ID if it is in the range of numbered ones, as one in 4,096 random IDs of 16 bytes is."""
    is_reserved = len(operation) == 16 and int.from_bytes(operation[8:], "little") < NUMBER_LIMIT
    return operation + b"\0" if is_reserved else operation


class Writers:
    """The writers of a client. It is thread-safe.

    A key stores the last result of each writer, so a writer has one operation in flight per key. Its numbers ascend,
    and stay close to the cluster time in microseconds, of which the local clock gives only the first estimate.
    """

    def __init__(self) -> None:
        self._mutex = threading.Lock()
        # The ID of the writer in slot 0, the (key, slot) pairs in use, and the last number of any writer.
        self._first = secrets.randbits(64)
        self._busy: set[tuple[bytes, int]] = set()
        self._last = 0
        # The cluster time minus the monotonic clock.
        self._offset = (time.time_ns() - time.monotonic_ns()) // 1000

    def take(self, key: bytes) -> int:
        """Reserves the lowest slot whose writer is idle on a key, which keeps the key's list of results short."""
        with self._mutex:
            slot = next(slot for slot in itertools.count() if (key, slot) not in self._busy)
            self._busy.add((key, slot))
            return slot

    def give_back(self, key: bytes, slot: int) -> None:
        with self._mutex:
            self._busy.remove((key, slot))

    def next_id(self, slot: int) -> bytes:
        """Returns the ID of a new operation. An earlier one with an unknown outcome applies before it, or never."""
        with self._mutex:
            self._last = max(self._last + 1, self._now())
            return struct.pack("<QQ", self._first ^ slot, self._last)

    def learn_time(self, response: object) -> None:
        """Corrects the estimate of the cluster time, if the response to a write reveals that it is wrong."""
        if isinstance(response, ServerError):
            if response.code == OPERATION_TOO_OLD:
                with self._mutex:
                    self._offset += max(max(response.first, response.second) + 1 - self._now(), 0)
            elif response.code in (OPERATION_AHEAD, OPERATION_TOO_OLD_ON_RETRY):
                self._set_time(response.second)
        elif isinstance(response, WriteResult) and response.written_at and not response.deduplicated:
            self._set_time(int(response.written_at * 1e6))
        elif isinstance(response, EditResult) and response.applied and response.revision and not response.deduplicated:
            # A new revision is the cluster time, unless the key's previous revision was higher.
            self._set_time(response.revision)

    def _set_time(self, cluster_time: int) -> None:
        with self._mutex:
            if abs(cluster_time - self._now()) > MAX_CLOCK_ERROR:
                self._offset += cluster_time - self._now()
                if cluster_time < self._last:
                    # A writer's numbers must not decrease, so new writers take over.
                    self._first = secrets.randbits(64)
                    self._last = 0

    def _now(self) -> int:
        return time.monotonic_ns() // 1000 + self._offset
