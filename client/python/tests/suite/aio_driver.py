"""The driver of the asyncio client. Its workers pass each call to one event loop."""

import asyncio
import inspect
import sys
import threading
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from functools import partial
from typing import Any

from flotilla import aio

from .driver import Reply, Worker, main

LOOP = asyncio.new_event_loop()


def in_loop(function: Callable[..., Any], *args: object, **kwargs: object) -> Any:
    """Calls it in the event loop, and awaits or iterates over what it returns."""

    async def run() -> object:
        value = function(*args, **kwargs)
        if inspect.isawaitable(value):
            value = await value
        if isinstance(value, AsyncIterator) and not isinstance(value, aio.Watch):
            return [each async for each in value]
        return value

    return wrap(asyncio.run_coroutine_threadsafe(run(), LOOP).result())


def wrap(value: object) -> Any:
    return Proxy(value) if type(value).__module__.startswith("flotilla.aio") else value


class Proxy:
    """Lets a worker's thread use an object of `flotilla.aio`."""

    def __init__(self, target: Any) -> None:
        self.target = target

    def __getattr__(self, name: str) -> Any:
        value = getattr(self.target, name)
        return partial(in_loop, value) if callable(value) else wrap(value)

    def __enter__(self) -> Any:
        return in_loop(self.target.__aenter__)

    def __exit__(self, *raised: object) -> None:
        in_loop(self.target.__aexit__, *raised)


class AioWorker(Worker):
    """Overrides the methods whose calls differ in asyncio."""

    client: Any
    lock: Any = None
    new_client = staticmethod(partial(in_loop, aio.Client))
    new_mq_client = staticmethod(partial(in_loop, aio.MqClient))

    def chains(self, start: str, count: int) -> Reply:
        async def chain(key: str) -> None:
            await self.client.target.get(key)
            await self.client.target.put(key, "x")

        chains = [chain(f"{start}{number}") for number in range(count)]
        return len(in_loop(asyncio.gather, *chains)), []

    def await_lost(self, wait: float) -> Reply:
        async def is_told() -> bool:
            with suppress(asyncio.TimeoutError):
                return bool(await asyncio.wait_for(self.lock.target.lost.wait(), wait))
            return False

        return int(in_loop(is_told)), []

    def listen(self, key: str | None = None) -> Reply:
        async def listener(state: str) -> None:
            if key and state == "connected":
                await self.client.target.put(key, "x")
            self.record_state(state)

        self.opened.callback(self.client.add_connection_listener(listener))
        return 0, []


if __name__ == "__main__":
    threading.Thread(target=LOOP.run_forever, daemon=True).start()
    main(AioWorker, *sys.argv[1:])
