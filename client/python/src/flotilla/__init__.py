"""The client of the Flotilla key-value store. Begin with `Client`."""

from . import op, when
from ._client import ABSENT, Client
from ._lock import Lock
from ._session import Session
from ._snapshot import Snapshot
from ._txn import OpResult, TxnResult
from ._watch import Event, Watch
from .errors import (
    CompactedError,
    ConflictError,
    CrossRegionError,
    FlotillaError,
    InvalidError,
    LockLostError,
    NotAppliedError,
    RefusedError,
    SessionExpiredError,
    UnavailableError,
    UnknownOutcomeError,
)
from .records import Range, Record, prefix

__all__ = [
    "ABSENT",
    "Client",
    "CompactedError",
    "ConflictError",
    "CrossRegionError",
    "Event",
    "FlotillaError",
    "InvalidError",
    "Lock",
    "LockLostError",
    "NotAppliedError",
    "OpResult",
    "Range",
    "Record",
    "RefusedError",
    "Session",
    "SessionExpiredError",
    "Snapshot",
    "TxnResult",
    "UnavailableError",
    "UnknownOutcomeError",
    "Watch",
    "op",
    "prefix",
    "when",
]
