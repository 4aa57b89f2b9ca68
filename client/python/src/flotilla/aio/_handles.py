"""Sessions and watches for asyncio."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Generator
from typing import Any

from .. import _session, _tasks, _watch
from .._signal import Signal
from .._wait import seconds_of
from ._runner import Handle, Runner, in_task


class Flag:
    """Like an `asyncio.Event` that the client sets. `is_set` does not depend on the loop."""

    def __init__(self, signal: Signal) -> None:
        self._signal = signal

    def is_set(self) -> bool:
        """Whether it is set."""
        return self._signal.is_set()

    async def wait(self) -> bool:
        """Waits until it is set, and returns True."""
        await _tasks.wait(math.inf, self._signal)
        return True


class Session(Handle[_session.Session]):
    """Like `flotilla.Session`. A thread renews it, so a busy event loop does not let it expire."""

    put = in_task(_session.Session.put)
    txn = in_task(_session.Session.txn)

    async def __aenter__(self) -> Session:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    @property
    def id(self) -> int:
        """What `Record.session` names."""
        return self._blocking.id

    @property
    def ended(self) -> Flag:
        """Set when it is closed, or a region has expired it."""
        return Flag(self._blocking.ended)

    def remaining(self) -> float:
        """For how many seconds it cannot expire."""
        return self._blocking.remaining()

    async def close(self) -> None:
        """Ends it and deletes its records, even if the task is cancelled."""
        # A cancelled write of the session is refused if it arrives after this.
        self._blocking.ended.set()
        await self._runner.finish(self._blocking._close)


class Watch:
    """Like `flotilla.Watch`. It starts with `async with`, with `await`, or at the first read.

    A cancelled read loses no event.
    """

    def __init__(self, runner: Runner, start: Callable[[], Awaitable[_watch.Watch]]) -> None:
        self._runner = runner
        self._start = start
        self._starting = asyncio.Lock()
        self._blocking: _watch.Watch | None = None
        self._closed = False

    def __await__(self) -> Generator[Any, None, Watch]:
        return self.__aenter__().__await__()

    async def __aenter__(self) -> Watch:
        await self._started()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def __aiter__(self) -> Watch:
        return self

    async def __anext__(self) -> list[_watch.Event]:
        if events := await self.poll(None):
            return events
        raise StopAsyncIteration

    @property
    def token(self) -> str:
        """With this any client resumes after the events that were handed out."""
        if not self._blocking:
            raise RuntimeError("a watch has no token before it starts: use `async with`")
        return self._blocking.token

    @property
    def connected(self) -> bool:
        """Whether stores were serving all of its keys when it was last read."""
        return bool(self._blocking and self._blocking.connected)

    async def poll(self, timeout: float | None) -> list[_watch.Event]:
        """The events of the next revision. Empty after `timeout` seconds, or if it is closed."""
        seconds, watch = seconds_of(timeout), self._blocking or await self._started()
        await self._runner.share_loop()
        return await watch._poll(seconds)

    async def close(self) -> None:
        """Ends it, also for a task that waits."""
        self._closed = True
        if self._blocking:
            self._blocking.close()

    async def _started(self) -> _watch.Watch:
        async with self._starting:
            if not self._blocking:
                # After a cancellation nothing refers to the blocking watch, which closes it.
                self._blocking = await self._start()
                if self._closed:
                    await self.close()
            return self._blocking
