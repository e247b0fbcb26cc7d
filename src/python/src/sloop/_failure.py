"""The classification of failed attempts. It is a port of hedging/failure.rs, which describes the causes."""

from enum import Enum, auto
from typing import NamedTuple

from . import _protocol as wire
from .errors import Error, ServerError


class Cause(Enum):
    GONE = auto()
    OVERLOADED = auto()
    LATE = auto()
    NO_QUORUM = auto()
    NOT_FOUND = auto()
    STALE = auto()
    DISK = auto()
    UNAVAILABLE = auto()
    NUMBER = auto()
    CONFLICT = auto()
    FINAL = auto()

    @property
    def is_missed_quorum(self) -> bool:
        return self in (Cause.NO_QUORUM, Cause.NOT_FOUND, Cause.STALE)


class Failure(NamedTuple):
    """What a failed attempt means for the next one."""

    cause: Cause
    may_have_written: bool
    time: int = 0
    """The delay that an overloaded node asks for, or how long a late request was in transit, in microseconds."""


_CODES = {
    Cause.GONE: (wire.SHUTTING_DOWN, wire.TOO_MANY_CONNECTIONS),
    Cause.OVERLOADED: (wire.OVERLOADED,),
    Cause.LATE: (wire.TOO_LATE,),
    Cause.NO_QUORUM: (wire.NO_MAJORITY, wire.QUORUM_NOT_MET, wire.PATCH_NOT_FOUND),
    Cause.STALE: (wire.TOO_STALE, wire.BEHIND_CONTEXT),
    Cause.DISK: (wire.DISK_FULL, wire.WAL_FAILED, wire.UNREADABLE),
    Cause.NUMBER: (wire.OPERATION_AHEAD, wire.OPERATION_TOO_OLD),
    Cause.CONFLICT: (wire.PRECONDITION_FAILED, wire.EDIT_REJECTED, wire.ALREADY_EXPIRED),
}
_CAUSES = {code: cause for cause, codes in _CODES.items() for code in codes}


def classify(error: Error, reports_not_found: bool = True) -> Failure:
    """Classifies an error. `reports_not_found` is whether its node has the feature `NOT_FOUND`."""
    may_have_written = not error.nothing_written
    if not isinstance(error, ServerError):
        return Failure(Cause.GONE if error.retryable else Cause.FINAL, may_have_written)
    # An older node reports a lost RPC in the same way. That mistake only keeps further lookups strict.
    is_old_not_found = not reports_not_found and (error.code, error.second) == (wire.QUORUM_NOT_MET, 0)
    if (error.code == wire.PATCH_NOT_FOUND or is_old_not_found) and error.first > 1:
        return Failure(Cause.NOT_FOUND, may_have_written)
    cause = _CAUSES.get(error.code, Cause.UNAVAILABLE if 100 <= error.code < 200 else Cause.FINAL)
    return Failure(cause, may_have_written, 1000 * error.first if cause in (Cause.OVERLOADED, Cause.LATE) else 0)
