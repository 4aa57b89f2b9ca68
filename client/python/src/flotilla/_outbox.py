"""The attempts of tasks at one store. Those that wait for a thread share their request.

A lane has the attempts of one kind for one region. It can occupy only some of the threads, so a
slow region leaves threads for the others. Each call keeps its own deadline, retries and outcome.
"""

from __future__ import annotations

import copy
import threading
from collections import OrderedDict
from collections.abc import Callable, Hashable
from dataclasses import dataclass, field

from . import _batch
from ._deadline import Deadline
from ._pool import Pool
from ._signal import Latch, Promise
from ._status import failed
from ._tasks import wait
from .errors import UnavailableError
from .proto import kv_pb2 as pb

_THREADS = 8
_LANE_THREADS = 2
_UNSHARED_LANE_THREADS = 4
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
    answer: Promise[pb.Response | None] = field(default_factory=Promise)


@dataclass
class _Lane:
    key: Hashable
    is_shared: bool
    waiting: OrderedDict[Attempt, None] = field(default_factory=OrderedDict)
    jobs: int = 0


class Outbox:
    """`orphans` gets the answers of writes that are in flight, but no longer awaited."""

    def __init__(self, orphans: set[Latch]) -> None:
        self._orphans = orphans
        self._pool = Pool("send", _THREADS)
        self._lanes: dict[Hashable, _Lane] = {}
        self._lock = threading.Lock()

    async def send(self, attempt: Attempt) -> pb.Response | None:
        """None means that the attempt was not served, and must be repeated without a group."""
        answer = attempt.answer
        try:
            lane = self._add(attempt)
        except RuntimeError as error:
            return failed(pb.Error.BUSY, str(error))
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
        key = request.region, request.epoch.version, attempt.group, kind
        with self._lock:
            lane = self._lanes.get(key) or _Lane(key, kind is not None)
            if lane.jobs < (_LANE_THREADS if lane.is_shared else _UNSHARED_LANE_THREADS):
                self._pool.submit(lambda: self._serve(lane))
                lane.jobs += 1
                self._lanes[key] = lane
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

    def _serve(self, lane: _Lane) -> None:
        """Sends one request. The lane then queues behind the other lanes."""
        members: list[Attempt] = []
        try:
            with self._lock:
                members = _take(lane)
                # Under the lock, because a caller that gives up reads its stamp.
                request = _merge(members) if members else None
            if request:
                self._exchange(request, members)
        except BaseException as error:
            for member in members:
                member.answer.fail(copy.copy(error).with_traceback(error.__traceback__))
        with self._lock:
            if lane.waiting:
                self._pool.submit(lambda: self._serve(lane))
                return
            lane.jobs -= 1
            if not lane.jobs:
                del self._lanes[lane.key]

    def _exchange(self, request: pb.Request, members: list[Attempt]) -> None:
        longest = max(members, key=lambda member: member.deadline.end)
        response = longest.send(request, longest.deadline)
        if response.error.kind in (pb.Error.CLOSED, pb.Error.UNKNOWN):
            for member in members:
                member.deadline.learn_patience(longest.deadline)
            self._return_waiting(failed(pb.Error.CLOSED, response.error.message))
        answers = _batch.divide(request, response, len(members))
        for member, answer in zip(members, answers, strict=True):
            member.answer.succeed(answer)

    def _return_waiting(self, refusal: pb.Response) -> None:
        """The store may be dead, so the callers choose again."""
        with self._lock:
            for lane in self._lanes.values():
                while lane.waiting:
                    lane.waiting.popitem(last=False)[0].answer.succeed(refusal)


def keep_until_set(latches: set[Latch], latch: Latch) -> None:
    latches.add(latch)
    latch.listeners.add(lambda: latches.discard(latch))
    if latch.is_set():
        latches.discard(latch)


def _take(lane: _Lane) -> list[Attempt]:
    members: list[Attempt] = []
    size = 0
    while lane.waiting and len(members) < (_MEMBERS_MAX if lane.is_shared else 1):
        attempt = next(iter(lane.waiting))
        size += attempt.request.ByteSize()
        if members and size > _BYTES_MAX:
            break
        del lane.waiting[attempt]
        if attempt.risks_outcome and not attempt.deadline.allows_start():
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
