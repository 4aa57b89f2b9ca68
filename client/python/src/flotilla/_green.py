"""Green threads. gRPC serves streams in a thread that never yields, which would stop all others."""

import importlib
import sys
from functools import cache

from .errors import InvalidError


def prepare_for_streams() -> None:
    """Makes gRPC cooperate with gevent. Raises under eventlet, which gRPC does not support."""
    if _has_eventlet():
        raise InvalidError(
            "locks, watches and streams would hang with eventlet's threads: use gevent or asyncio"
        )
    prepare_for_background_calls()


def prepare_for_background_calls() -> None:
    """Under gevent, a call in the background then blocks no other thread."""
    if _has_gevent():
        _init_gevent()


def calls_block_threads() -> bool:
    """Whether all threads stop while one waits for a gRPC call."""
    return _has_eventlet() or (_has_gevent() and not _init_gevent.cache_info().currsize)


def _has_eventlet() -> bool:
    eventlet = sys.modules.get("eventlet.patcher")
    return bool(eventlet and eventlet.is_monkey_patched("thread"))


def _has_gevent() -> bool:
    gevent = sys.modules.get("gevent.monkey")
    return bool(gevent and gevent.is_module_patched("threading"))


@cache
def _init_gevent() -> None:
    importlib.import_module("grpc.experimental.gevent").init_gevent()
