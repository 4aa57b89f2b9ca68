"""Who may enter a re-entrant lock again, and who may release it.

The owner is a thread. But a thread of a pool or of an event loop runs many tasks, and a task can
move between the threads of a pool.
"""

import inspect
import sys
import threading
import warnings
import weakref
from contextvars import ContextVar
from types import FrameType

_POOLS = ("concurrent.futures.thread", "anyio._backends._asyncio")
_OWNERS: ContextVar[tuple["weakref.ref[Owner]", ...]] = ContextVar("flotilla_locks", default=())


def _job_of(frame: FrameType | None) -> FrameType | None:
    """The first frame of the job in which a thread pool runs `frame`, if one does."""
    while frame and (caller := frame.f_back):
        if caller.f_code.co_name == "run" and caller.f_globals.get("__name__") in _POOLS:
            return frame
        frame = caller
    return None


def _pool_job() -> FrameType | None:
    return _job_of(inspect.currentframe())


class Owner:
    """The caller that has acquired a lock."""

    def __init__(self) -> None:
        self._thread = threading.current_thread()
        self._job = _pool_job()
        _OWNERS.set((*(owner for owner in _OWNERS.get() if owner()), weakref.ref(self)))

    def is_this_thread(self) -> bool:
        return self._thread is threading.current_thread()

    def allows_release(self) -> bool:
        """A job of a pool passes the lock on to other jobs only when it ends."""
        if self.is_this_thread():
            return True
        running = _job_of(sys._current_frames().get(self._thread.ident or 0))
        return bool(self._job and _pool_job()) and running is not self._job

    def check_reentry(self, key: bytes) -> None:
        """Raises or warns if the owner's thread now runs another task."""
        same_context = weakref.ref(self) in _OWNERS.get()
        message = (
            f"{key!r} is held by another task of this thread: give each task its own Lock, "
            "or use flotilla.aio"
        )
        if self._job and not same_context:
            raise RuntimeError(message)
        # This can be one caller, for example with a pool of one thread.
        if not same_context or self._job is not _pool_job():
            warnings.warn(message, RuntimeWarning, stacklevel=4)
