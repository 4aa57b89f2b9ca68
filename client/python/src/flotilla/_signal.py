"""Events for which both threads and tasks can wait, with `_tasks.wait`."""

import threading
from collections.abc import Callable
from typing import Generic, TypeVar

_T = TypeVar("_T")


class Signal(threading.Event):
    """An event for users. It calls its listeners in the thread that sets it."""

    def __init__(self) -> None:
        super().__init__()
        self.listeners: set[Callable[[], object]] = set()

    def set(self) -> None:
        super().set()
        for listener in self.listeners.copy():
            listener()


class Latch:
    """A cheaper `Signal`. It has no mutex, so a signal handler or a finalizer can set it."""

    def __init__(self) -> None:
        self.listeners: set[Callable[[], object]] = set()
        self._is_set = False

    def is_set(self) -> bool:
        return self._is_set

    def set(self) -> None:
        self._is_set = True
        for listener in self.listeners.copy():
            listener()

    def clear(self) -> None:
        self._is_set = False


class Promise(Latch, Generic[_T]):
    """Set when a result or an error is there. No waiter can cancel it."""

    _value: _T
    error: BaseException | None = None

    def succeed(self, value: _T) -> None:
        self._value = value
        self.set()

    def fail(self, error: BaseException) -> None:
        self.error = error
        self.set()

    def fulfil(self, job: Callable[[], _T]) -> None:
        try:
            self._value = job()
        except BaseException as error:
            self.error = error
        self.set()

    def result(self) -> _T:
        if self.error:
            raise self.error
        return self._value
