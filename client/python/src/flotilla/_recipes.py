"""Election and barrier. They use the same records as the recipes of the Rust client."""

from __future__ import annotations

from dataclasses import dataclass

from . import _fork, op
from ._deadline import Deadline
from ._lock import Lock
from ._observer import blocking
from ._txn import Executor, OpResult
from ._wait import Wait, wait_for
from .errors import NotAppliedError, RefusedError, UnknownOutcomeError
from .proto import kv_pb2 as pb
from .records import Data, Range, check_number, to_bytes, to_key


@dataclass(frozen=True)
class Leader:
    """The leader of an election.

    Attributes:
        context: What it has told about itself, such as its address.
        token: Its term, which is greater than that of every earlier leader.
    """

    context: bytes
    token: int


class Election:
    """For candidates and observers. Whoever holds the lock with the election's name leads."""

    def __init__(self, executor: Executor, name: Data) -> None:
        self._executor = executor
        self._name = name
        self._key = _record_key(name, b"#lock")

    def candidate(self, context: Data = b"", *, ttl: float = 10.0) -> Lock:
        """A candidate, which campaigns when you acquire it and resigns when you release it.

        It leads until then, or until its event `lost` is set. Observers see `context`.
        """
        return Lock(self._executor, self._name, ttl, context)

    @blocking
    async def leader(self, *, timeout: float | None = None) -> Leader | None:
        """The current leader, if there is one."""
        return await self._leader(timeout)

    async def _leader(self, timeout: float | None = None) -> Leader | None:
        record = (
            await _run(self._executor, op.get(self._key), self._executor.deadline(timeout))
        ).record
        return Leader(record.value, record.create_revision) if record else None

    @blocking
    async def leader_after(self, token: int = 0, *, timeout: float | None = None) -> Leader | None:
        """Waits for a leader with a greater token. None after `timeout` seconds, which may be 0."""
        return await self._leader_after(token, Wait(timeout))

    async def _leader_after(self, token: int, wait: Wait) -> Leader | None:
        async def newer() -> Leader | None:
            leader = await self._leader()
            return leader if leader and leader.token > token else None

        return await wait_for(self._executor, Range.of(self._key), newer, wait)


class Barrier:
    """One party at a barrier, which lets a fixed number of parties continue, round after round.

    Each thread needs its own. In a forked child it is a new party that has not arrived.
    """

    def __init__(self, executor: Executor, name: Data, parties: int) -> None:
        check_number("parties", parties, 1, 2**32 - 1)
        self._executor = executor
        self._key = _record_key(name, b"#barrier")  # counts all arrivals
        self._parties = parties
        self._goal: int | None = None  # the count that completes the round in which it has arrived
        self._in_doubt = False
        _fork.register(self)

    def _after_fork(self) -> None:
        self._goal, self._in_doubt = None, False

    @blocking
    async def wait(self, *, timeout: float | None = None) -> bool:
        """Arrives, and returns whether all parties have arrived within `timeout` seconds.

        If not, the arrival still counts, and the next call continues to wait. After an arrival
        with an unknown outcome, every call raises UnknownOutcomeError.
        """
        _fork.detect()
        return await self._wait(Wait(timeout))

    async def _wait(self, wait: Wait) -> bool:
        async def complete() -> bool | None:
            self._goal = self._goal or await self._arrive(wait)
            return await self._count(op.get(self._key)) >= self._goal or None

        if not await wait_for(self._executor, Range.of(self._key), complete, wait):
            return False
        self._goal = None
        return True

    async def _arrive(self, wait: Wait) -> int:
        if self._in_doubt:
            raise UnknownOutcomeError(f"an arrival at {self._key!r} may or may not have counted")
        # It reads first, so that an outage does not leave the arrival in doubt.
        await self._count(op.get(self._key))
        self._in_doubt = True
        try:
            count = await self._count(op.add(self._key), wait.for_write(self._executor))
        except NotAppliedError:
            self._in_doubt = False
            raise
        self._in_doubt = False
        return ((count - 1) // self._parties + 1) * self._parties

    async def _count(self, operation: pb.Op, deadline: Deadline | None = None) -> int:
        record = (await _run(self._executor, operation, deadline)).record
        try:
            return int(record.value) if record else 0
        except ValueError:
            raise RefusedError(f"the value of {self._key!r} is not a number") from None


def _record_key(name: Data, suffix: bytes) -> bytes:
    return to_key(to_bytes("name", name, 1) + suffix)


async def _run(executor: Executor, operation: pb.Op, deadline: Deadline | None = None) -> OpResult:
    return (await executor.run(pb.Txn(then=[operation]), deadline or executor.deadline())).results[
        0
    ]
