"""The exceptions of this package, which all derive from `Error`."""

from typing import Any

__all__ = [
    "ArgumentError",
    "ArgumentTypeError",
    "AuthenticationError",
    "ChangesDisabled",
    "ClientClosed",
    "CursorExpired",
    "Error",
    "InvalidCursor",
    "LockError",
    "LockLost",
    "PermissionDenied",
    "PreconditionFailed",
    "ProtocolError",
    "ServerError",
    "SiblingsError",
    "TLSError",
    "Unavailable",
]


class Error(Exception):
    """The base class of all errors.

    Attributes:
        nothing_written: Whether the request definitely had no effect. Otherwise the outcome of a write is unknown.
        retryable: Whether the same request may succeed later. The client has already retried it until its timeout.
    """

    nothing_written: bool = True
    retryable: bool = False
    # The message before the client has added that nothing was written.
    _unexplained: str = ""

    def __reduce__(self) -> tuple[Any, ...]:
        # The default would call the constructor with only the message.
        return _restore, (type(self), self.args), self.__dict__


def _restore(cls: type[Error], args: tuple[Any, ...]) -> Error:
    return cls.__new__(cls, *args)


class ArgumentError(Error, ValueError):
    """An argument has an invalid value, or conflicts with another one."""


class ArgumentTypeError(Error, TypeError):
    """An argument has the wrong type."""


class SiblingsError(Error):
    """The function of an `update` has read only `Entry.value` of a key with several values. Nothing was written."""


class ClientClosed(Error, RuntimeError):
    """The client was used after it was closed, or was closed while the request was in flight."""


class Unavailable(Error):
    """No node responded before the timeout."""

    retryable = True


class ProtocolError(Error):
    """The other side does not speak sloop's binary protocol, usually because the port is wrong."""


class TLSError(Error):
    """The node's certificate was rejected, or only one side uses TLS."""


class ServerError(Error):
    """An error response from a node.

    Attributes:
        code: The error code. Section 6 of the protocol reference lists the codes.
        first: The first detail of the error, such as a size. Its meaning depends on the code.
        second: The second detail, such as a limit.
        message: The node's description of the error.
    """

    def __init__(self, code: int, first: int, second: int, message: str) -> None:
        hint = "; it may also be out of inodes or quota" if code == 101 else ""
        super().__init__(f"{message}{hint} (code {code})")
        self.code = code
        self.first = first
        self.second = second
        self.message = message
        self.nothing_written = code < 200
        # A full disk (101) takes an operator to fix, and an old operation ID (108) stays old. 200 is a missed quorum.
        self.retryable = 100 <= code <= 200 and code not in (101, 108)


class AuthenticationError(ServerError):
    """The token is missing or wrong."""


class PermissionDenied(ServerError):
    """The token does not permit the request."""


class PreconditionFailed(ServerError):
    """A conditional write was rejected, because its condition does not hold.

    Attributes:
        context: The key's current context.
        revision: The key's current revision, as in `Entry`.
        fields: The current values of those fields in `if_fields` that exist. None if another condition has failed,
            or if the values exceed 64 KiB, or 1 KiB after a retry.
    """

    def __init__(
        self,
        code: int,
        first: int,
        second: int,
        message: str,
        context: bytes,
        revision: int,
        fields: dict[bytes, bytes] | None = None,
    ) -> None:
        super().__init__(code, first, second, message)
        self.context = context
        self.revision = revision
        self.fields = fields


class InvalidCursor(ServerError):
    """The cursor of a change feed is malformed, or is from another cluster or for another prefix."""


class CursorExpired(ServerError):
    """The changes since a cursor are no longer known. Start again without a cursor, into an empty copy."""


class ChangesDisabled(ServerError):
    """The change feed is off, because `change_retention` is not set on every node."""


class LockError(Error):
    """A `with` block could not acquire its lock in time, or a lock was released without being acquired."""


class LockLost(LockError):
    """The lease of a lock ended before its release, so another client may have held the lock."""
