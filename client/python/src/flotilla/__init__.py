"""The client of Flotilla. Begin with `Client`, `aio.Client` or `mq.MqClient`."""

from . import op, when
from ._client import ABSENT, Client
from ._connectivity import ConnectionState
from ._key_groups import KeyGroup
from ._lock import Lock
from ._observer import CallReport
from ._queue import Queue, Taken
from ._reads import Consistency, Stale
from ._recipes import Barrier, Election, Leader
from ._session import Session
from ._snapshot import Snapshot
from ._txn import OpResult, TxnResult
from ._watch import Event, Watch
from .errors import (
    BusyError,
    CompactedError,
    ConflictError,
    CrossRegionError,
    DeniedError,
    FencedError,
    FlotillaError,
    ForkError,
    InvalidError,
    LockLostError,
    NotAppliedError,
    NotFoundError,
    ProtectedError,
    RefusedError,
    SessionExpiredError,
    UnavailableError,
    UnknownOutcomeError,
)
from .records import Range, Record, prefix

__all__ = [
    "ABSENT",
    "Barrier",
    "BusyError",
    "CallReport",
    "Client",
    "CompactedError",
    "ConflictError",
    "ConnectionState",
    "Consistency",
    "CrossRegionError",
    "DeniedError",
    "Election",
    "Event",
    "FencedError",
    "FlotillaError",
    "ForkError",
    "InvalidError",
    "KeyGroup",
    "Leader",
    "Lock",
    "LockLostError",
    "NotAppliedError",
    "NotFoundError",
    "OpResult",
    "ProtectedError",
    "Queue",
    "Range",
    "Record",
    "RefusedError",
    "Session",
    "SessionExpiredError",
    "Snapshot",
    "Stale",
    "Taken",
    "TxnResult",
    "UnavailableError",
    "UnknownOutcomeError",
    "Watch",
    "op",
    "prefix",
    "when",
]
