"""The client for Lograft, a replicated key-value store for configuration and coordination.

Start with `Client`, or with `AsyncClient` under asyncio:

    client = lograft.Client()
    with client.lock("jobs/report") as lock:
        client.set("report", "done", fenced_by=lock)
"""

from ._async_client import AsyncClient
from ._client import Client
from ._data import Change, Entries, Entry, PastChange, Schema, Snapshot, Stale
from ._errors import (
    CompactedError,
    ConditionFailedError,
    Error,
    InvalidArgumentError,
    LeaseExpiredError,
    LockHeldError,
    LockLostError,
    PermissionDeniedError,
    RejectedError,
    UnavailableError,
    UnknownOutcomeError,
)
from ._feeds import AsyncMirror, AsyncParsedMirror, AsyncWatch, Mirror, ParsedMirror, Watch
from ._holds import AsyncLease, AsyncLock, Lease, Lock
from ._imports import Report
from ._native import __version__
from ._registration import AsyncRegistration, Registration
from ._txn import AsyncTxn, Condition, Key, Txn, TxnResult, key

__all__ = [
    "AsyncClient",
    "AsyncLease",
    "AsyncLock",
    "AsyncMirror",
    "AsyncParsedMirror",
    "AsyncRegistration",
    "AsyncTxn",
    "AsyncWatch",
    "Change",
    "Client",
    "CompactedError",
    "Condition",
    "ConditionFailedError",
    "Entries",
    "Entry",
    "Error",
    "InvalidArgumentError",
    "Key",
    "Lease",
    "LeaseExpiredError",
    "Lock",
    "LockHeldError",
    "LockLostError",
    "Mirror",
    "ParsedMirror",
    "PastChange",
    "PermissionDeniedError",
    "Registration",
    "RejectedError",
    "Report",
    "Schema",
    "Snapshot",
    "Stale",
    "Txn",
    "TxnResult",
    "UnavailableError",
    "UnknownOutcomeError",
    "Watch",
    "__version__",
    "key",
]
