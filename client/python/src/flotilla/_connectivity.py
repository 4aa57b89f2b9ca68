"""The connection state of a client, its listeners, and the thread that notices a loss.

Every answer of the cluster counts. If there is none for a while, the thread asks the servers.
A client that is idle, holds nothing and is not asked for its state sends nothing.
"""

from __future__ import annotations

import logging
import math
import threading
import time
import weakref
from collections.abc import Callable
from contextlib import suppress
from typing import Literal

from . import _fork, _green
from ._pool import Pool
from .errors import UnavailableError

ConnectionState = Literal["connected", "disconnected", "other_cluster", "closed"]
"""Whether a server of the client's cluster has answered in the last few seconds."""

Listener = Callable[[ConnectionState], object]

_TICK_SECONDS = 0.5
_QUIET_SECONDS = 1.5  # without an answer, before the servers are asked
_LOSS_SECONDS = 3.0
_LOSS_ROUNDS = 2  # one round can fail because this process was paused
_DOUBT_SECONDS = 10.0  # the thread runs for so long after a failed attempt
_FOREIGN_SECONDS = 10.0  # an answer of another cluster counts for so long

_logger = logging.getLogger("flotilla")


class Connectivity:
    """`ask` asks the servers once, and returns why they have failed."""

    def __init__(self, ask: Callable[[], str]) -> None:
        self.dependents: weakref.WeakSet[object] = weakref.WeakSet()  # open sessions and watches
        self._ask = ask
        self._state: ConnectionState | None = None  # None before the first answer or loss
        self._heard = self._doubted = self._foreign_at = -math.inf
        self._foreign = ""
        self._failed_rounds = 0
        self._silent_since = 0.0
        self._after_fork()
        _fork.register(self)

    def _after_fork(self) -> None:
        self._listeners: dict[object, Listener] = {}
        self._is_polled = self._is_running = False
        self._lock = threading.RLock()
        self.dependents.clear()

    def state(self) -> ConnectionState:
        _fork.detect()
        _green.prepare_for_background_calls()
        self._is_polled = True
        self._start()
        return self._state or "disconnected"

    def subscribe(self, post: Listener) -> Callable[[], None]:
        """`post` gets the state and each change, and must not block. Returns what removes it."""
        _fork.detect()
        _green.prepare_for_background_calls()
        key = object()
        with self._lock:
            if self._state:
                post(self._state)
            if self._state != "closed":
                self._listeners[key] = post
        self._start()

        def remove() -> None:
            self._listeners.pop(key, None)

        return remove

    def listen(self, listener: Listener) -> Callable[[], None]:
        """Like `subscribe`, for a listener that may block. It delays only its own events."""
        pool = Pool("listener")

        def tell(state: ConnectionState) -> None:
            try:
                listener(state)
            except Exception:
                _logger.exception("a connection listener has failed")

        def post(state: ConnectionState) -> None:
            pool.submit(lambda: tell(state))

        # Otherwise a change would be lost while the process cannot start a thread.
        pool.keep_thread_for(post)
        return self.subscribe(post)

    def add_dependent(self, dependent: object) -> None:
        if not _green.calls_block_threads():
            self.dependents.add(dependent)
            self._start()

    def heard(self) -> None:
        """A server of the cluster has answered."""
        self._heard, self._failed_rounds = time.monotonic(), 0
        if self._state != "connected":
            self._change("connected")

    def heard_other_cluster(self, explanation: str) -> None:
        self._foreign, self._foreign_at = explanation, time.monotonic()

    def doubt(self) -> None:
        """An attempt has failed."""
        self._doubted = time.monotonic()
        self._start()

    def check_cluster(self) -> None:
        """Raises if only another cluster answers."""
        if self._state == "other_cluster" and self._hears_other_cluster():
            raise UnavailableError(self._foreign)

    def close(self) -> None:
        self._change("closed")

    def _hears_other_cluster(self) -> bool:
        return self._foreign_at > max(self._heard, time.monotonic() - _FOREIGN_SECONDS)

    def _change(self, state: ConnectionState, why: str = "") -> None:
        with self._lock:
            old = self._state
            if old in (state, "closed"):
                return
            self._state = state
            for post in self._listeners.copy().values():
                with suppress(RuntimeError):  # its event loop is closed, or the process exits
                    post(state)
            if state == "closed":
                self._listeners.clear()
        if state in ("disconnected", "other_cluster"):
            _logger.warning("no connection to the cluster: %s", why)
        elif state == "connected" and old:
            _logger.info("connected to the cluster again")

    def _start(self) -> None:
        # If no thread can start, the next failed attempt tries again.
        with self._lock, suppress(RuntimeError):
            if not self._is_running and self._state != "closed":
                self._failed_rounds = 0
                arguments = [weakref.WeakMethod(self._check)]
                name = "flotilla-connection"
                threading.Thread(target=_repeat, args=arguments, name=name, daemon=True).start()
                self._is_running = True

    def _check(self) -> bool:
        """Returns whether the thread is still needed."""
        start, heard = time.monotonic(), self._heard
        with self._lock:
            is_doubted = self._doubted > max(heard, start - _DOUBT_SECONDS)
            is_needed = is_doubted or self._is_polled or self._listeners or self.dependents
            if self._state == "closed" or not is_needed:
                self._is_running = False
                return False
        if start < heard + _QUIET_SECONDS:
            return True
        try:
            why = self._ask()
        except Exception as error:
            why = str(error)
        if self._heard == heard:
            if not self._failed_rounds:
                self._silent_since = start - _QUIET_SECONDS
            self._failed_rounds += 1
            is_long = time.monotonic() >= self._silent_since + _LOSS_SECONDS
            if is_long and self._failed_rounds >= _LOSS_ROUNDS:
                if self._hears_other_cluster():
                    self._change("other_cluster", self._foreign)
                else:
                    self._change("disconnected", why)
        return True


def _repeat(reference: weakref.WeakMethod[Callable[[], bool]]) -> None:
    """The reference is weak, so that the thread ends with a client that nobody has closed."""
    while (check := reference()) and check():
        del check
        time.sleep(_TICK_SECONDS)
