"""A region that hangs or fails does not disturb the other regions of its store."""

import threading
import time
from collections.abc import Iterator

import pytest
from cluster import PATIENCE, until

from flotilla._deadline import Deadline
from flotilla._outbox import Attempt, Outbox
from flotilla._status import failed
from flotilla.proto import kv_pb2 as pb


@pytest.fixture
def resumed() -> Iterator[threading.Event]:
    yield (event := threading.Event())
    event.set()


def renew(
    outbox: Outbox, region: int, key: int, after: threading.Event | None, *, fails: bool = False
) -> Attempt:
    """Adds a renewal with a ticket, which has its own lane."""

    def send(*_: object) -> pb.Response:
        if after:
            after.wait()
        return failed(pb.Error.UNKNOWN, "") if fails else pb.Response()

    request = pb.Request(region=region, renew=pb.Renew(tickets=[1], start=bytes([key])))
    attempt = Attempt(request, Deadline(PATIENCE), send, "group", False, None, time.monotonic())
    outbox._add(attempt)
    return attempt


def test_the_lanes_of_a_stuck_region_leave_threads_for_others(resumed: threading.Event) -> None:
    outbox = Outbox(set(), lambda: False)
    stuck = [renew(outbox, 1, key, resumed) for key in range(20)]
    until(renew(outbox, 2, 0, None).answer.is_set)
    resumed.set()
    until(lambda: not outbox._regions)
    assert [it.answer.result() for it in stuck] == [pb.Response()] * 20


@pytest.mark.parametrize(
    ("cause", "returned"),
    [("timeout", [False, False]), ("region", [True, False]), ("store", [True, True])],
)
def test_a_failure_returns_only_the_calls_that_it_concerns(
    cause: str, returned: list[bool], resumed: threading.Event
) -> None:
    outbox, failure = Outbox(set(), lambda: cause == "store"), threading.Event()
    failing = renew(outbox, 1, 99, failure, fails=True)
    regions = [[renew(outbox, region, key, resumed) for key in range(9)] for region in (1, 2)]
    if cause == "timeout":
        failing.deadline.end = 0
    failure.set()
    until(failing.answer.is_set)
    assert [attempts[-1].answer.is_set() for attempts in regions] == returned
