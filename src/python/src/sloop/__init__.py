"""A client for sloop, a replicated key-value store.

    import sloop

    with sloop.Client("localhost") as client:
        client.put("greeting", "hello", ttl=60)
        assert client.get("greeting").value == b"hello"

`AsyncClient` has the same methods for asyncio. Keys and values are bytes, and strings are encoded as UTF-8. All times
are in seconds. Keys that start with "=" are linearizable: only they have revisions, conditional writes, `touch`, `add`
and locks.
"""

from ._changes import ChangePage
from ._condition import Condition
from ._config import DEFAULT_PORT
from ._types import (
    Change,
    Dot,
    EditResult,
    Entry,
    Mergeable,
    NodeInfo,
    QuorumReport,
    Ring,
    RingNode,
    Sibling,
    VersionInfo,
    VersionList,
    WriteMode,
    WriteResult,
)
from .aio import AsyncChanges, AsyncClient, AsyncLock, AsyncPipeline
from .client import Changes, Client, Lock, Pipeline
from .errors import (
    ArgumentError,
    ArgumentTypeError,
    AuthenticationError,
    ChangesDisabled,
    ClientClosed,
    CursorExpired,
    Error,
    InvalidCursor,
    LockError,
    LockLost,
    PermissionDenied,
    PreconditionFailed,
    ProtocolError,
    ServerError,
    SiblingsError,
    TLSError,
    Unavailable,
)

__version__ = "0.6.0"

__all__ = [
    "DEFAULT_PORT",
    "ArgumentError",
    "ArgumentTypeError",
    "AsyncChanges",
    "AsyncClient",
    "AsyncLock",
    "AsyncPipeline",
    "AuthenticationError",
    "Change",
    "ChangePage",
    "Changes",
    "ChangesDisabled",
    "Client",
    "ClientClosed",
    "Condition",
    "CursorExpired",
    "Dot",
    "EditResult",
    "Entry",
    "Error",
    "InvalidCursor",
    "Lock",
    "LockError",
    "LockLost",
    "Mergeable",
    "NodeInfo",
    "PermissionDenied",
    "Pipeline",
    "PreconditionFailed",
    "ProtocolError",
    "QuorumReport",
    "Ring",
    "RingNode",
    "ServerError",
    "Sibling",
    "SiblingsError",
    "TLSError",
    "Unavailable",
    "VersionInfo",
    "VersionList",
    "WriteMode",
    "WriteResult",
    "__version__",
]
