"""Counts calls in memory, and reports them in the background."""

from __future__ import annotations

import logging
import operator
import re
import threading
from collections import Counter, deque

from .. import _fork
from ..errors import BusyError, InvalidError
from ..proto import mq_pb2 as pb
from ..proto.mq_pb2_methods import Methods
from ..records import check_number
from ._log import unique_id

_FLUSH_SECONDS = 0.2
_COUNTERS_MAX = 100_000  # pairs of tenant and API that wait for the next flush
_REPORT_COUNTERS_MAX = 1000
_CALLS_MAX = 2**32 - 1
_NAME_BYTES_MAX = 128
_CONTROL = re.compile(r"[\x00-\x1f\x7f-\x9f]")

_logger = logging.getLogger("flotilla.mq")


class UsageRecorder:
    """Meters calls: each that it takes counts exactly once, through outages of any length.

    It reports every 200 ms. What is not reported ends with the process: close it before that.
    After a fork, each process reports only the calls that it has recorded itself.
    """

    def __init__(self, mq: Methods) -> None:
        self._mq = mq
        self._closed = threading.Event()
        self._reset()
        _fork.register(self)

    def _after_fork(self) -> None:
        if self._closed.is_set():
            _fork.set_in_child(self._closed)
        else:
            self._closed = threading.Event()
        self._reset()

    def _reset(self) -> None:
        self._id = unique_id()
        self._counters: Counter[tuple[str, str]] = Counter()
        self._counting = threading.Lock()
        # A report stays as it is until it is answered, since it may have been counted.
        self._reports: deque[tuple[int, list[pb.UsageCounter]]] = deque()
        self._sequence = 0
        self._flushing = threading.Lock()
        self._running = False  # the first `record` of a process starts the thread

    def __enter__(self) -> UsageRecorder:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Takes no more calls, and flushes. If that raises, `flush` can still be repeated."""
        _fork.detect()
        with self._counting:
            if self._closed.is_set():
                return
            self._closed.set()
        self.flush()

    def record(self, tenant: str, api: str, calls: int = 1) -> None:
        """Counts calls, without waiting. Raises BusyError if 100,000 other counters wait."""
        # A report that the servers refuse would hold up all later ones.
        for field, name in (("tenant", tenant), ("api", api)):
            if _CONTROL.search(name) or not 1 <= len(name.encode()) <= _NAME_BYTES_MAX:
                raise InvalidError(
                    f"{field}: {name[: _NAME_BYTES_MAX + 1]!r}, "
                    f"must be 1 to {_NAME_BYTES_MAX} bytes without control characters"
                )
        calls = operator.index(calls)
        check_number("calls", calls, 0, _CALLS_MAX)
        _fork.detect()
        with self._counting:
            if self._closed.is_set():
                raise InvalidError("the recorder is closed")
            if len(self._counters) >= _COUNTERS_MAX and (tenant, api) not in self._counters:
                raise BusyError(f"{_COUNTERS_MAX} counters wait: flush them first")
            self._counters[tenant, api] += calls
            if not self._running:
                threading.Thread(target=self._run, name="flotilla-metering", daemon=True).start()
                self._running = True

    def flush(self) -> None:
        """Returns when all that was recorded before is durable. Each report has the timeout.

        An error loses nothing: flush again, and do not record those calls again.
        """
        _fork.detect()
        with self._flushing:
            self._send()  # first, so that the reports do not pile up during an outage
            with self._counting:
                taken, self._counters = self._counters, Counter()
            counters = [
                pb.UsageCounter(tenant=tenant, api=api, calls=min(left, _CALLS_MAX))
                for (tenant, api), calls in taken.items()
                for left in range(calls, 0, -_CALLS_MAX)
            ]
            for at in range(0, len(counters), _REPORT_COUNTERS_MAX):
                self._sequence += 1
                self._reports.append((self._sequence, counters[at : at + _REPORT_COUNTERS_MAX]))
            self._send()

    def _send(self) -> None:
        while self._reports:
            sequence, counters = self._reports[0]
            self._mq.record_usage(recorder=self._id, sequence=sequence, counters=counters)
            self._reports.popleft()

    def _run(self) -> None:
        while not self._closed.wait(_FLUSH_SECONDS):
            try:
                self.flush()
            except Exception as error:  # the reports stay, so the next flush repeats them
                _logger.warning("metered calls are not reported yet: %s", error)
