"""The attempts of tasks at one store. Those that wait for a thread share their request.

A lane has the attempts of one kind for one region. The lanes of a region take turns on half of the
threads, so a slow region leaves threads for the others. Each call keeps its own deadline, retries
and outcome.
"""

from __future__ import annotations

import copy
import logging
import threading
import time
from collections import OrderedDict, deque
from collections.abc import Callable, Hashable, Iterable
from dataclasses import dataclass, field
from functools import partial

from . import _batch
from ._deadline import Deadline
from ._pool import Pool
from ._signal import Latch, Promise
from ._status import failed
from ._tasks import wait
from .errors import UnavailableError
from .proto import kv_pb2 as pb

_THREADS = 8
_REGION_THREADS = 4
_LANE_THREADS = 2
_UNSHARED_LANE_THREADS = 3
_MEMBERS_MAX = 256
# A store admits a request as a whole, and the writes of other clients wait for it.
_BYTES_MAX = 64 << 10

OnShared = Callable[[int, int], None]
"""Gets the writer of the stamp that is sent, and the number of later writes in the request."""


@dataclass(eq=False, slots=True)
class Attempt:
    request: pb.Request
    deadline: Deadline
    send: Callable[[pb.Request, Deadline], pb.Response]  # blocks
    group: Hashable  # only attempts of one group share a request; None shares with nobody
    risks_outcome: bool  # whether a missing answer would make a known outcome unknown
    on_shared: OnShared | None
    queued_since: float
    answer: Promise[pb.Response | None] = field(default_factory=Promise)


@dataclass
class _Lane:
    key: Hashable
    is_shared: bool
    waiting: OrderedDict[Attempt, None] = field(default_factory=OrderedDict)
    jobs: int = 0  # in the pool, or among the turns of its region


@dataclass
class _Region:
    id: int
    lanes: dict[Hashable, _Lane] = field(default_factory=dict)
    turns: deque[_Lane] = field(default_factory=deque)  # wait for the end of a job
    jobs: int = 0  # in the pool


class Outbox:
    """`orphans` gets the answers of writes that are in flight, but no longer awaited."""

    def __init__(
        self, orphans: set[Latch], is_suspect: Callable[[], bool], standby: Pool | None = None
    ) -> None:
        self._orphans = orphans
        self._is_suspect = is_suspect
        self._pool = Pool("send", _THREADS, standby)
        self._regions: dict[int, _Region] = {}
        self._lacks_threads = False
        self._lock = threading.Lock()

    async def send(self, attempt: Attempt) -> pb.Response | None:
        """None means that the attempt was not served, and must be repeated without a group."""
        answer = attempt.answer
        try:
            lane = self._add(attempt)
        except RuntimeError as error:
            if not self._lacks_threads:
                self._lacks_threads = True
                logging.getLogger("flotilla").warning("no thread can send requests: %s", error)
            return failed(pb.Error.BUSY, str(error))
        self._lacks_threads = False
        try:
            await wait(attempt.deadline.left(), answer)
        finally:
            is_unsent = not answer.is_set() and self._withdraw(lane, attempt)
        if is_unsent:
            return failed(pb.Error.BUSY, "the client was busy with earlier requests to the store")
        return answer.result() if answer.is_set() else failed(pb.Error.UNKNOWN, "no answer in time")

    def _add(self, attempt: Attempt) -> _Lane:
        request = attempt.request
        kind = attempt.group and _batch.kind_of(request)
        key = request.epoch.version, attempt.group, kind
        with self._lock:
            region = self._regions.get(request.region) or _Region(request.region)
            lane = region.lanes.get(key) or _Lane(key, kind is not None)
            if lane.jobs < (_LANE_THREADS if lane.is_shared else _UNSHARED_LANE_THREADS):
                if region.jobs < _REGION_THREADS:
                    self._pool.submit(partial(self._serve, region, lane))
                    region.jobs += 1
                else:
                    region.turns.append(lane)
                lane.jobs += 1
                self._regions[region.id], region.lanes[key] = region, lane
            lane.waiting[attempt] = None
        return lane

    def _withdraw(self, lane: _Lane, attempt: Attempt) -> bool:
        with self._lock:
            if attempt in lane.waiting:
                del lane.waiting[attempt]
                return True
        if attempt.request.writes or attempt.request.txns:
            keep_until_set(self._orphans, attempt.answer)
        return False

    def _serve(self, region: _Region, lane: _Lane) -> None:
        """Sends one request. The lane then queues behind the other lanes."""
        members: list[Attempt] = []
        try:
            with self._lock:
                members = _take(lane)
                # Under the lock, because a caller that gives up reads its stamp.
                request = _merge(members) if members else None
            if request:
                self._exchange(region, request, members)
        except BaseException as error:
            for member in members:
                member.answer.fail(copy.copy(error).with_traceback(error.__traceback__))
        with self._lock:
            if lane.waiting:
                region.turns.append(lane)
            else:
                lane.jobs -= 1
                if not lane.jobs:
                    del region.lanes[lane.key]
            if region.turns:
                self._pool.submit(partial(self._serve, region, region.turns.popleft()))
            else:
                region.jobs -= 1
                if not region.jobs:
                    del self._regions[region.id]

    def _exchange(self, region: _Region, request: pb.Request, members: list[Attempt]) -> None:
        longest = max(members, key=lambda member: member.deadline.end)
        response = longest.send(request, longest.deadline)
        if response.error.kind in (pb.Error.CLOSED, pb.Error.UNKNOWN):
            for member in members:
                member.deadline.learn_patience(longest.deadline)
            if self._is_suspect():
                self._return_waiting(self._regions.values(), response.error.message)
            elif longest.deadline.allows_retry():  # else the request only had too little time
                self._return_waiting([region], response.error.message)
        answers = _batch.divide(request, response, len(members))
        for member, answer in zip(members, answers, strict=True):
            member.answer.succeed(answer)

    def _return_waiting(self, regions: Iterable[_Region], why: str) -> None:
        """The store may no longer serve these regions, so the callers choose again."""
        refusal = failed(pb.Error.CLOSED, why)
        with self._lock:
            for lane in (lane for region in regions for lane in region.lanes.values()):
                while lane.waiting:
                    lane.waiting.popitem(last=False)[0].answer.succeed(refusal)


def keep_until_set(latches: set[Latch], latch: Latch) -> None:
    latches.add(latch)
    latch.listeners.add(lambda: latches.discard(latch))
    if latch.is_set():
        latches.discard(latch)


def _take(lane: _Lane) -> list[Attempt]:
    members: list[Attempt] = []
    size, now = 0, time.monotonic()
    while lane.waiting and len(members) < (_MEMBERS_MAX if lane.is_shared else 1):
        attempt = next(iter(lane.waiting))
        size += attempt.request.ByteSize()
        if members and size > _BYTES_MAX:
            break
        del lane.waiting[attempt]
        if attempt.risks_outcome and not attempt.deadline.allows_start(now - attempt.queued_since):
            late = "the client was busy until too little time was left, nothing was applied"
            attempt.answer.fail(UnavailableError(late))
        else:
            members.append(attempt)
    return members


def _merge(members: list[Attempt]) -> pb.Request:
    request = _batch.merge([member.request for member in members])
    writer = request.stamp.writer
    for later, member in enumerate(reversed(members)):
        if member.on_shared:
            member.on_shared(writer, later)
    return request
