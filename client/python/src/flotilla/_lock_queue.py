"""The queue of a lock's waiters, with the records that `kv.proto` describes.

It decides only who tries next. Mutual exclusion depends on the lock's own record alone.
"""

from __future__ import annotations

import secrets
from contextlib import AsyncExitStack

from . import op, when
from ._scan import Scan
from ._session import Session
from ._signal import Signal
from ._txn import Executor
from .proto import kv_pb2 as pb
from .records import KEY_BYTES_MAX, Range, prefix

WAITER = b"#waiter-"  # follows the key of the lock

# A dead waiter delays the others for its lease, so the lease is short even if the lock's is long.
_TTL_MAX = 10.0
_NUMBER_DIGITS = 20
_POSITION_BYTES = _NUMBER_DIGITS + 1 + 16


class LockQueue:
    """The queue as one contender sees it. The end of its `with` block leaves the queue."""

    def __init__(self, executor: Executor, lock: bytes, ttl: float) -> None:
        self._executor = executor
        self._ttl = min(ttl, _TTL_MAX)
        fits = len(lock + WAITER) + _POSITION_BYTES <= KEY_BYTES_MAX
        self._keys = prefix(lock + WAITER) if fits else None
        # The record has its own session, so that a holder never depends on the queue's region.
        self._entry: tuple[bytes, Session] | None = None

    async def __aenter__(self) -> LockQueue:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._leave()

    def ahead(self) -> Range | None:
        """The keys of the waiters that go first: all of them, until the contender has entered."""
        return Range(self._keys.start, self._entry[0]) if self._keys and self._entry else self._keys

    async def last_ahead(self) -> bytes | None:
        """The key of the waiter that is directly ahead."""
        if not (keys := self.ahead()):
            return None
        request = pb.Request(scan=pb.Scan(limit=1, reverse=True, keys_only=True))
        last = await Scan(self._executor.router, keys, request, self._executor.deadline).page()
        return last[0].key if last else None

    async def enter(self, context: bytes) -> bytes | None:
        """Enters at the end, unless the contender's record is there. Returns `last_ahead()`."""
        if self._entry and (self.expired.is_set() or not await self._exists(self._entry[0])):
            await self._leave()
        if self._keys and not self._entry:
            last = (await self.last_ahead() or b"").removeprefix(self._keys.start)[:_NUMBER_DIGITS]
            number = int(last) + 1 if last.isdigit() else 1
            key = self._keys.start + b"%0*d-%016x" % (_NUMBER_DIGITS, number, secrets.randbits(64))
            async with AsyncExitStack() as undo:
                session = Session(self._executor, self._ttl, key)
                undo.push_async_callback(session._close)
                await session._run(pb.Txn(then=[op.put(key, context, ephemeral=True)]))
                self._entry = key, session
                undo.pop_all()
        return await self.last_ahead()

    @property
    def expired(self) -> Signal:
        """Set when the contender's record has expired, as it does after a long pause."""
        return self._entry[1].ended if self._entry else Signal()

    async def _exists(self, key: bytes) -> bool:
        txn = pb.Txn(conditions=[when.exists(key)])
        return (await self._executor.run(txn, self._executor.deadline())).succeeded

    async def _leave(self) -> None:
        entry, self._entry = self._entry, None
        if entry:
            await entry[1]._close()
