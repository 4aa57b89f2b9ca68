"""Makes `fork` safe: a child gets its own identities and connections, or a ForkError.

gRPC works in a child only if no thread was waiting for a call at the fork. Otherwise the child can
crash or hang in any later call, also on a new channel. So a fork has three steps:

1. Before it, new calls wait, calls in flight finish, and streams that can resume are interrupted.
2. In the parent, calls continue and the streams resume.
3. In the child, each `ForkAware` object drops the identities, mutexes and channels of the parent.
   If step 1 left a call open, every call of the child raises ForkError.
"""

import os
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from typing import Protocol
from weakref import WeakSet

import grpc

from .errors import ForkError

_CAN_FORK = hasattr(os, "register_at_fork")
_DRAIN_SECONDS = 3.0  # longer than an attempt at a silent server
_REMEDY = "fork before the first call, or use the start method 'spawn' of multiprocessing"


class ForkAware(Protocol):
    def _after_fork(self) -> None:
        """Runs in the child. It must not call gRPC, or wait for a mutex of the parent."""


class _Process:
    """The gRPC calls of this process. The state is global because a fork is."""

    def __init__(self, unusable: str = "") -> None:
        self.pid = os.getpid()
        self.unusable = unusable  # why gRPC cannot be used
        self.changed = threading.Condition()
        self.forks: set[int] = set()  # the threads that are forking
        self.calls = 0
        self.streams: dict[grpc.Call, Callable[[], object] | None] = {}  # how to interrupt each
        self.pollers: WeakSet[threading.Thread] = WeakSet()  # gRPC's threads for streams


_process = _Process()
_objects: WeakSet[ForkAware] = WeakSet()
_channels: WeakSet[grpc.Channel] = WeakSet()
_inherited: list[object] = []  # never freed: their destructors would close the parent's calls
_resetting: dict[int, threading.Lock] = {}  # by process id, so that no child inherits a locked one


def register(target: ForkAware) -> None:
    detect()
    _objects.add(target)


def register_channel(channel: grpc.Channel) -> None:
    _channels.add(channel)
    _keep_grpc_running()
    _install_parent_hooks()


@cache
def _keep_grpc_running() -> grpc.Channel:
    """A channel that never connects, and is never closed.

    After its last channel, gRPC shuts down in the background. A fork during that time can leave a
    timer thread behind, for which gRPC's fork handler then waits without end.
    """
    return grpc.insecure_channel("127.0.0.1:0", ())


@cache
def _install_parent_hooks() -> None:
    # With GRPC_ENABLE_FORK_SUPPORT=1, the first channel installs a hook that pauses gRPC's threads.
    # Step 1 needs those threads, and the hook that is installed last runs first.
    if _CAN_FORK:
        os.register_at_fork(before=_before_fork, after_in_parent=_after_fork_in_parent)


def detect() -> None:
    """Runs step 3 if it is due. A server written in C can fork without Python's fork hooks."""
    global _process
    if _process.pid == (pid := os.getpid()):
        return
    with _resetting.setdefault(pid, threading.Lock()):
        if _process.pid != pid:
            _inherited.extend([*_channels, *_process.streams])
            for target in list(_objects):
                target._after_fork()
            _process = _Process(_why_unusable(_process))


def keep(inherited: object) -> None:
    """Keeps the parent's tasks alive in the child, where their clean-up must never run."""
    _inherited.append(inherited)


def set_in_child(event: threading.Event) -> None:
    """Sets an inherited event, whose mutex may be locked. Callers may have a reference to it."""
    type(event).__init__(event)
    event.set()


@contextmanager
def rpc(*, ends_calls: bool = False) -> Iterator[None]:
    """Surrounds each use of gRPC, so that no fork happens during it. It must not be nested.

    A use that `ends_calls` may begin while a fork waits for calls.
    """
    detect()
    process = _process
    if process.unusable:
        raise ForkError(process.unusable)
    with process.changed:
        process.changed.wait_for(lambda: not process.forks or (ends_calls and process.calls))
        process.calls += 1
    try:
        yield
    finally:
        with process.changed:
            process.calls -= 1
            process.changed.notify_all()


def track(stream: grpc.Call, interrupt: Callable[[], object] | None) -> None:
    """Records a stream, inside the `rpc` that opened it. Without `interrupt` it cannot resume."""
    process = _process

    def ended(poller: threading.Thread | None) -> None:
        with process.changed:
            del process.streams[stream]
            if poller:
                process.pollers.add(poller)
            process.changed.notify_all()

    with process.changed:
        process.streams[stream] = interrupt
    if not stream.add_callback(lambda: ended(threading.current_thread())):
        ended(None)


def _why_unusable(parent: _Process) -> str:
    if parent.unusable:
        return parent.unusable
    support = os.environ.get("GRPC_ENABLE_FORK_SUPPORT", "")
    if _channels and support.lower() in ("0", "f", "false", "n", "no"):
        cause = f"GRPC_ENABLE_FORK_SUPPORT is {support}"
        return f"gRPC cannot be used after a fork, because {cause}: unset it, or {_REMEDY}"
    if parent.calls or parent.streams:
        cause = "the parent had an open stream or call at the fork"
        return f"gRPC cannot be used in this process, because {cause}: close it first, {_REMEDY}"
    return ""


def _before_fork() -> None:
    detect()
    process, end = _process, time.monotonic() + _DRAIN_SECONDS

    def left() -> float:
        return max(0.0, end - time.monotonic())

    with process.changed:
        process.forks.add(threading.get_ident())
        if process.unusable or not process.changed.wait_for(lambda: not process.calls, left()):
            return
        interrupts = [interrupt for interrupt in process.streams.values() if interrupt]
        if len(interrupts) < len(process.streams):
            return  # the child cannot use gRPC in any case
    for interrupt in interrupts:
        interrupt()
    with process.changed:
        process.changed.wait_for(lambda: not process.streams, left())
        pollers = list(process.pollers)
    for poller in pollers:
        poller.join(left())


def _after_fork_in_parent() -> None:
    with _process.changed:
        _process.forks.discard(threading.get_ident())
        _process.changed.notify_all()


if _CAN_FORK:
    os.register_at_fork(after_in_child=detect)
