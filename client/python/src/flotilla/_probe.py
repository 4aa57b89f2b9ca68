"""Finds a way to a store by asking it for routes, which risks no write."""

import threading
import time
from collections.abc import Callable, Sequence
from queue import Empty

from ._signal import Mailbox
from ._tasks import may_block
from .proto.kv_pb2 import RoutesRequest

_HEAD_START = 0.15  # of the direct way before the first relay, and of each relay before the next
_RELAY_SECONDS = 4 * _HEAD_START  # after a direct failure: the store may start again meanwhile
_PROBE_SECONDS = 2.0

# It fills a packet, so that a path which drops only large packets fails the probe.
REQUEST = RoutesRequest(end=b"\xff" * 1500, limit=1)


def in_background(job: Callable[..., object], *arguments: object) -> bool:
    """False if no thread can start, and the caller must not block."""
    try:
        threading.Thread(target=job, args=arguments, name="flotilla-routes", daemon=True).start()
    except RuntimeError:  # the interpreter is exiting, and an atexit handler still makes calls
        if not may_block():
            return False
        job(*arguments)
    return True


def find_way(
    address: str,
    current: str,
    relays: Sequence[str],
    reaches: Callable[[str], bool],
    allowance: float = 0.0,
) -> str | None:
    """The best server through which a store answers. `reaches` tries one, and may block.

    The direct way and the current one start at once. The direct way wins if it answers at most a
    head start after a relay: a store that was only paused answers on all ways at the same moment.
    Distant relays get `allowance` seconds more.
    """
    results: Mailbox[tuple[str, bool]] = Mailbox()
    waiting = [relay for relay in relays if relay != current]
    running: set[str] = set()

    def start(server: str) -> float:
        running.add(server)
        if not in_background(lambda: results.put((server, reaches(server)))):
            results.put((server, reaches(server)))
        return time.monotonic() + _HEAD_START

    found: str | None = None
    end = time.monotonic() + _PROBE_SECONDS
    next_start = max(map(start, {address, current}))
    while (address in running if found else running or waiting) and time.monotonic() < end:
        if waiting and (not running or time.monotonic() >= next_start):
            next_start = start(waiting.pop(0))
        try:
            until = min(end, next_start) if waiting else end
            server, answered = results.get(timeout=max(0.0, until - time.monotonic()))
        except Empty:
            continue
        running.remove(server)
        if server == address and answered:
            return address
        if answered and not found:
            found, waiting, end = server, [], time.monotonic() + _HEAD_START
        elif running.isdisjoint((address, current)):  # a slow relay may be the only way
            end = min(end, time.monotonic() + _RELAY_SECONDS + allowance)
    return found
