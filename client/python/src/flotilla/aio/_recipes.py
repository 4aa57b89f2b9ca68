"""Locks, elections, queues and barriers for asyncio."""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial

from .. import _lock, _queue, _recipes, _tasks
from .._owner import Owner
from .._signal import Promise
from .._tasks import Slots
from .._wait import Wait
from ..errors import FlotillaError
from ..proto import kv_pb2 as pb
from ..records import Data
from ._handles import Flag
from ._runner import Handle, Runner, in_task


class Lock(Handle[_lock.Lock]):
    """Used like `asyncio.Lock`: tasks can share it, any task can release it, and none re-enters.

    If the holder acquires it again without a timeout, it gets RuntimeError after 3 s.
    """

    def __init__(self, runner: Runner, new: Callable[[], _lock.Lock]) -> None:
        super().__init__(runner, new())
        # Each acquisition has its own blocking lock, because a cancelled one may still be running.
        self._new = new
        self._local = Slots()
        self._held = False

    holder = in_task(_lock.Lock.holder)

    async def __aenter__(self) -> Lock:
        await self.acquire()
        return self

    async def __aexit__(self, raised: object, *_: object) -> None:
        try:
            await self.release()
        except FlotillaError:
            if raised is None:
                raise

    @property
    def token(self) -> int:
        """The fencing token of the last acquisition."""
        return self._blocking.token

    @property
    def fence(self) -> pb.Condition:
        """Holds only while this acquisition has the lock: for transactions in the lock's region."""
        return self._blocking.fence

    @property
    def lost(self) -> Flag:
        """Set unless the last acquisition certainly holds the lock."""
        return Flag(self._blocking.lost)

    async def acquire(self, *, timeout: float | None = None) -> bool:
        """Takes the lock. False after `timeout` seconds, or 0. A cancelled call holds nothing."""
        with self._runner.observe("acquire"):
            return await self._acquire(Wait(timeout), self._new())

    async def _acquire(self, wait: Wait, lock: _lock.Lock) -> bool:
        async def undo(held: bool) -> None:
            if held:
                await lock._release()

        await self._blocking._refuse_nesting(wait, Owner.is_caller)
        if not await self._local.acquire(wait.left()):
            return False
        try:
            if await self._runner.wait(
                lock._key, partial(lock._acquire, owner=Owner()), wait, undo
            ):
                self._blocking, self._held = lock, True
            return self._held
        finally:
            if not self._held:
                self._local.release()

    async def release(self) -> None:
        """Releases, even if the task is cancelled. Raises LockLostError if the lock was lost."""
        if not self._held:
            raise RuntimeError("cannot release a lock that is not held")
        self._held = False
        self._blocking.lost.set()
        try:
            with self._runner.observe("release"):
                await self._runner.finish(self._blocking._release)
        finally:
            self._local.release()


class Election(Handle[_recipes.Election]):
    """Like `flotilla.Election`."""

    leader = in_task(_recipes.Election.leader)

    def candidate(self, context: Data = b"", *, ttl: float = 10.0) -> Lock:
        """A candidate, which campaigns when you acquire it and resigns when you release it."""
        executor, name = self._blocking._executor, self._blocking._name
        return Lock(self._runner, lambda: _lock.Lock(executor, name, ttl, context, reentrant=False))

    async def leader_after(
        self, token: int = 0, *, timeout: float | None = None
    ) -> _recipes.Leader | None:
        """Waits for a leader with a greater token. None after `timeout` seconds, which may be 0."""
        work = partial(self._blocking._leader_after, token)
        with self._runner.observe("leader_after"):
            return await self._runner.wait((self._blocking._key, token), work, Wait(timeout))


class Taken(Handle[_queue.Taken]):
    """Like `flotilla.Taken`. A task that is cancelled in its `async with` releases the item."""

    _is_released = False

    async def __aenter__(self) -> Taken:
        return self

    async def __aexit__(self, raised: object, *_: object) -> None:
        if not self._is_released:
            await (self.acknowledge() if raised is None else self.release())

    @property
    def item(self) -> bytes:
        """What the producer has pushed."""
        return self._blocking.item

    @property
    def lost(self) -> Flag:
        """Set when another consumer may get the item."""
        return Flag(self._blocking.lost)

    async def acknowledge(self) -> bool:
        """Deletes the item. False if it was deleted before."""
        self._is_released = True
        with self._runner.observe("acknowledge"):
            return await self._runner.finish(self._blocking._acknowledge)

    async def release(self) -> None:
        """Lets the next consumer take the item."""
        self._is_released = True
        self._blocking.lost.set()
        with self._runner.observe("release"):
            await self._runner.finish(self._blocking._release)


class Queue(Handle[_queue.Queue]):
    """Like `flotilla.Queue`. It has no `pop`, because a cancelled one would lose its item."""

    push = in_task(_queue.Queue.push)

    async def take(self, *, ttl: float = 10.0, timeout: float | None = None) -> Taken | None:
        """Waits for the oldest item that nobody has taken. None after `timeout` seconds, or 0."""

        async def undo(taken: _queue.Taken | None) -> None:
            if taken:
                await taken._release()

        work = partial(self._blocking._take, ttl)
        with self._runner.observe("take"):
            taken = await self._runner.wait(self._blocking._stem, work, Wait(timeout), undo)
        return Taken(self._runner, taken) if taken else None


class Barrier(Handle[_recipes.Barrier]):
    """Like `flotilla.Barrier`. Each task needs its own."""

    _pending: Promise[bool] | None = None  # the wait of a cancelled task continues

    async def wait(self, *, timeout: float | None = None) -> bool:
        """Arrives, and returns whether all parties have arrived within `timeout` seconds.

        After a timeout or a cancellation the arrival still counts, and the next call continues.
        """
        with self._runner.observe("wait"):
            wait = Wait(timeout)
            while not await self._step(wait):
                if not wait.left():
                    return False
            return True

    async def _step(self, wait: Wait) -> bool:
        """The result of the earlier wait, or else of a new one."""
        self._runner.check_open()
        seconds = wait.left() if self._pending else math.inf
        pending = self._pending or self._runner.spawn(self._blocking._wait(wait), wait)
        self._pending = pending
        await _tasks.wait(seconds, pending)
        self._runner.check_open()
        if not pending.is_set() or self._pending is not pending:
            return False
        self._pending = None
        return pending.result()
