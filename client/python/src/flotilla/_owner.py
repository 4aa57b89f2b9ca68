"""Who may enter a lock again, who may release it, and who would wait for itself.

A thread of a pool or of an event loop runs many tasks, and a task can move between the threads of
a pool. So the owner is a thread together with the task, the pool job and the context that it runs.
"""

import asyncio
import inspect
import sys
import threading
from contextvars import ContextVar
from types import FrameType
from typing import Any

from ._signal import Latch

# The module and the function that call each job of a pool.
_POOLS = (
    ("concurrent.futures.thread", "run"),
    ("anyio._backends._asyncio", "run"),
    ("multiprocessing.pool", "worker"),
)
_MARK: ContextVar[None] = ContextVar("flotilla_owner")


def _job_of(frame: FrameType | None) -> FrameType | None:
    """The first frame of the job in which a thread pool runs `frame`, if one does."""
    while frame and (caller := frame.f_back):
        if (caller.f_globals.get("__name__"), caller.f_code.co_name) in _POOLS:
            return frame
        frame = caller
    return None


def _pool_job() -> FrameType | None:
    return _job_of(inspect.currentframe())


def _task() -> asyncio.Task[Any] | None:
    try:
        return asyncio.current_task()
    except RuntimeError:  # this thread runs no event loop
        return None


class Owner:
    """The caller that acquires a lock."""

    def __init__(self) -> None:
        self.released = Latch()
        self._thread = threading.current_thread()
        self._job = _pool_job()
        self._task = _task()
        self._mark = _MARK.set(None)

    def is_this_thread(self) -> bool:
        return self._thread is threading.current_thread()

    def is_caller(self) -> bool:
        """Whether the running code is certainly the owner's."""
        if not (self.is_this_thread() and self._job is _pool_job() and self._task is _task()):
            return False
        # Greenlets and the tasks of other libraries inherit all variables, but have their own
        # context. Only the context that has set a variable can reset it.
        try:
            _MARK.reset(self._mark)
        except ValueError:
            return False
        self._mark = _MARK.set(None)
        return True

    def stops_with_this_thread(self) -> bool:
        """Whether the owner cannot continue while this thread blocks."""
        return self.is_this_thread() and self._job is _pool_job()

    def may_be_this_task(self) -> bool:
        """Whether the owner is a pool job that has ended, and the caller may have awaited it."""
        return self._has_ended() and bool(_pool_job() or _task())

    def allows_release(self) -> bool:
        """A task or a job of a pool passes the lock on to others only when it ends."""
        if self._task and not self._task.done() and _task() not in (self._task, None):
            return False
        return self.is_this_thread() or (self._has_ended() and bool(_pool_job()))

    def _has_ended(self) -> bool:
        running = _job_of(sys._current_frames().get(self._thread.ident or 0))
        return self._job is not None and running is not self._job
