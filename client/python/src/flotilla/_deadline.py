"""The time that a call has: for each attempt, for the pauses between them, and in all."""

from __future__ import annotations

import random
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager

from ._tasks import wait

_ATTEMPT_FIRST = 1.0
_PAUSE_FIRST = 0.01
_PAUSE_MAX = 0.3
_ANSWER_SECONDS = 0.1
_RESERVE_SECONDS_MAX = 2.5
_NO_WAYS: frozenset[tuple[str, str]] = frozenset()

_thread = threading.local()


@contextmanager
def cancelled_by(event: threading.Event) -> Iterator[None]:
    """The event ends the deadlines that this thread creates in the block."""
    _thread.cancelled = event
    try:
        yield
    finally:
        del _thread.cancelled


class Deadline:
    """Belongs to one call, which has already `queued` for some of its seconds."""

    def __init__(self, seconds: float, queued: float = 0.0) -> None:
        self.end = time.monotonic() + seconds - queued
        self.queued = queued
        # On a slow link, a large message delays a probe too. So a call is patient on these ways.
        self.abandoned_ways: frozenset[tuple[str, str]] = _NO_WAYS
        self._seconds = seconds
        self._attempt = _ATTEMPT_FIRST
        self._pause = _PAUSE_FIRST
        self._leaderless_since: float | None = None
        self._cancelled: threading.Event | None = getattr(_thread, "cancelled", None)

    def left(self) -> float:
        if self._cancelled and self._cancelled.is_set():
            return 0.0
        return max(0.0, self.end - time.monotonic())

    def allows_retry(self) -> bool:
        """A retry without time for its answer would only turn "not applied" into "unknown"."""
        return self.left() > min(_ANSWER_SECONDS, self._seconds / 8)

    def allows_start(self, queued: float) -> bool:
        """The same after `queued` seconds in a queue. Under such load, answers can take as long."""
        reserve = min(queued, _RESERVE_SECONDS_MAX, self._seconds / 4)
        return self.left() > max(reserve, min(_ANSWER_SECONDS, self._seconds / 8))

    def learn_patience(self, other: Deadline) -> None:
        """A request that this call has shared with the other has failed."""
        self.abandoned_ways |= other.abandoned_ways
        self._attempt = max(self._attempt, other._attempt)

    def attempt(self) -> float:
        """How long to wait for one server, so that a silent one leaves time for others."""
        return min(self._attempt, self.left())

    def attempt_timed_out(self) -> None:
        """The server may only be slow, so the next one gets longer."""
        self._attempt *= 2

    async def wait_for_leader(self) -> None:
        """Pauses for at most a quarter of the outage so far, so a new leader is found soon."""
        now = time.monotonic()
        if self._leaderless_since is None:
            self._leaderless_since = now
        most = min(max((now - self._leaderless_since) / 4, _PAUSE_FIRST), _PAUSE_MAX)
        await wait(min(random.uniform(most / 2, most), self.left()))

    async def back_off(self) -> None:
        await wait(min(random.uniform(self._pause / 2, self._pause), self.left()))
        self._pause = min(self._pause * 2, _PAUSE_MAX)
