"""A watch: a subscription for each region, on a stream for each store.

A thread for each stream only receives. The caller's thread does all else, so a caller that does not
read holds the stores back, and nothing piles up here.
"""

from __future__ import annotations

import math
import random
import threading
import time
import weakref
from collections import deque
from dataclasses import dataclass
from itertools import count, groupby
from queue import Empty, SimpleQueue

import grpc

from . import _fork, _green
from ._deadline import Deadline
from ._health import AbandonedError, Waiter
from ._retry import redirect
from ._router import Route, Router, is_denial
from ._token import Token
from .errors import CompactedError, DeniedError, InvalidError, RefusedError, UnavailableError
from .proto import kv_pb2 as pb
from .proto.watch_pb2 import Subscribe, WatchRequest, WatchResponse, WatchUpdate
from .records import Range, Record, to_record

_SILENCE_SECONDS = 4.0  # for a store that answers probes
_QUICK_HEARTBEAT_LEVEL = 5  # from this feature level on, a store sends something every 400 ms
_QUIET_SECONDS = 0.5  # so long after such a message, the store gets a probe
# On a slow link, a large message delays a probe too. So the next stream on an abandoned way stays.
_PATIENT_SECONDS = 10.0
_HEALTHY_MESSAGES = 5  # so many messages end that time
_TICK_SECONDS = 0.1
_UNREAD_MAX = 16  # messages of a stream
_RESTART_SECONDS = 30.0  # how long an unreachable replica is awaited, if another lacks the changes


@dataclass(frozen=True, slots=True)
class Event:
    """A change of a key. `record` is what was written, or None if the key was deleted."""

    key: bytes
    revision: int
    record: Record | None


class _Stream:
    """Puts a store's messages into the inbox, and at last how the stream has ended."""

    def __init__(
        self, router: Router, store: int, inbox: _Inbox, patience: dict[tuple[str, str], float]
    ) -> None:
        self.store = store
        self.room = threading.Semaphore(_UNREAD_MAX)
        self.requests: SimpleQueue[WatchRequest | None] = SimpleQueue()
        self.interrupted = False  # by a fork
        self.denial: DeniedError | None = None
        quiet = _QUIET_SECONDS if router.level >= _QUICK_HEARTBEAT_LEVEL else math.inf
        with router.way_to(router.addresses[store]) as connection:
            patient_until = patience.get(connection.way, -math.inf)
            self.waiter = Waiter(connection, patient_until, quiet, is_endless=True)
            requests = iter(self.requests.get, None)
            self._call = connection.watch.Changes(requests, metadata=router.metadata(connection))
            _fork.track(self._call, self._interrupt)
        threading.Thread(
            target=self._read, args=[router, inbox], name="flotilla-watch", daemon=True
        ).start()

    def close(self) -> None:
        self._call.cancel()
        self.requests.put(None)
        self.room.release(_UNREAD_MAX)

    def _interrupt(self) -> None:
        self.interrupted = True
        self._call.cancel()

    def _read(self, router: Router, inbox: _Inbox) -> None:
        try:
            with router.monitored(self.waiter):
                for number, response in enumerate(self._call, 1):
                    if response.updates:
                        self.waiter.heard = math.inf  # waiting for the caller is no silence
                        self.room.acquire()
                        inbox.put((self, response))
                    self.waiter.heard = time.monotonic()
                    if number == _HEALTHY_MESSAGES:
                        self.waiter.patient_until = -math.inf
        except grpc.RpcError as failure:
            if is_denial(failure):
                self.denial = DeniedError(failure.details())
        inbox.put((self, self._call.code()))


_Inbox = SimpleQueue[tuple[_Stream, WatchResponse | grpc.StatusCode] | None]


@dataclass
class _Subscription:
    keys: Range
    route: Route
    store: int
    confirmed: bool = False


def _close_all(streams: dict[int, _Stream]) -> None:
    for stream in streams.values():
        stream.close()


class Watch:
    """Yields the events of one revision at a time: all, once, and for each key in order.

    It outlasts any outage, and ends when it is closed, which any thread may do. It raises
    CompactedError if the next changes are gone, and DeniedError if the user may not read the keys.
    After a fork each process gets all later events.
    """

    def __init__(self, router: Router, token: Token, *, lossy: bool = False) -> None:
        _green.prepare_for_streams()
        self._router = router
        # A caller that only reads again after CompactedError need not wait for a dead replica.
        self._lossy = lossy
        self._token = token
        self._inbox: _Inbox = SimpleQueue()
        self._streams: dict[int, _Stream] = {}
        self._subscriptions: dict[int, _Subscription] = {}
        self._ids = count(1)
        self._patient_until: dict[tuple[str, str], float] = {}  # by way
        self._ready: deque[tuple[Range, int, list[Event]]] = deque()
        self._subscribe_at = 0.0  # infinite while all keys have a subscription
        self._doubted: bytes | None = None  # a key whose route may be out of date
        # By region: why it is not served, and the stores that were tried since.
        self._refusals: dict[int, tuple[RefusedError, set[int], float]] = {}
        self._error: Exception | None = None
        self._closed = False
        self._lock = threading.RLock()
        self._close_streams = weakref.finalize(self, _close_all, self._streams)
        _fork.register(self)
        self._subscribe_all(Deadline(_TICK_SECONDS))

    def _after_fork(self) -> None:
        self._streams.clear()
        self._subscriptions.clear()
        self._ready.clear()
        self._inbox, self._lock = SimpleQueue(), threading.RLock()
        self._subscribe_at = 0.0

    def __enter__(self) -> Watch:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __iter__(self) -> Watch:
        return self

    def __next__(self) -> list[Event]:
        if events := self.poll(math.inf):
            return events
        raise StopIteration

    def close(self) -> None:
        """Ends it, also for a thread that waits."""
        _fork.detect()
        self._stop()
        with self._lock:
            self._close_streams()

    def _stop(self) -> None:
        """Makes `poll` return. It does not block."""
        self._closed = True
        self._inbox.put(None)

    @property
    def token(self) -> str:
        """With this any client resumes after the events that were handed out."""
        return self._token.text(self._router.cluster)

    @property
    def connected(self) -> bool:
        """Whether stores were serving all of its keys when it was last read."""
        confirmed = all(each.confirmed for each in self._subscriptions.copy().values())
        return confirmed and self._subscribe_at == math.inf and not self._closed

    def poll(self, timeout: float) -> list[Event]:
        """The events of the next revision. Empty after `timeout` seconds, or if it is closed."""
        _fork.detect()
        deadline = Deadline(timeout)
        if not self._lock.acquire(timeout=min(deadline.left(), threading.TIMEOUT_MAX)):
            return []
        try:
            while not self._closed:
                if self._ready:
                    keys, revision, events = self._ready.popleft()
                    self._token = self._token.raised(keys, revision)
                    if events:
                        return events
                elif self._error:
                    raise self._error
                elif not self._receive(deadline) and not deadline.left():
                    break
            return []
        finally:
            self._lock.release()

    def _receive(self, deadline: Deadline) -> bool:
        """Takes a message, if one comes. Only with nothing ready, so that the token is current."""
        for stream in list(self._streams.values()):
            if time.monotonic() > stream.waiter.heard + _SILENCE_SECONDS:
                self._lose(stream, grpc.StatusCode.DEADLINE_EXCEEDED)
        if time.monotonic() >= self._subscribe_at:
            self._subscribe_all(Deadline(max(deadline.attempt(), _TICK_SECONDS)))
        wait = min(deadline.attempt(), max(0.0, self._subscribe_at - time.monotonic()))
        try:
            received = self._inbox.get(timeout=wait)
        except Empty:
            return False
        match received:
            case stream, WatchResponse() as response:
                stream.room.release()
                for update in response.updates:
                    self._take(update)
            case stream, grpc.StatusCode() as code if stream in self._streams.values():
                self._lose(stream, code)
        return True

    def _take(self, update: WatchUpdate) -> None:
        subscription = self._subscriptions.get(update.id)
        if subscription is None:
            return
        for revision, records in groupby(update.events, lambda record: record.mod_revision):
            events = [Event(r.key, revision, to_record(r) if r.found else None) for r in records]
            self._ready.append((subscription.keys, revision, events))
        self._ready.append((subscription.keys, update.revision, []))
        if not update.HasField("error"):
            subscription.confirmed = True
            self._refusals.pop(subscription.route.region.region, None)
            return
        if update.compacted:
            self._note_refusal(subscription, CompactedError(update.error.message))
        elif update.error.kind == pb.Error.INVALID:
            self._error = InvalidError(update.error.message)
        elif update.error.reason == pb.Error.DENIED:
            self._error = DeniedError(update.error.message)
        self._end(update.id, update.error)

    def _lose(self, stream: _Stream, code: grpc.StatusCode) -> None:
        self._streams.pop(stream.store).close()
        self._error = self._error or stream.denial
        connection = stream.waiter.connection
        if connection.is_abandoned or code is grpc.StatusCode.DEADLINE_EXCEEDED:
            self._patient_until[connection.way] = time.monotonic() + _PATIENT_SECONDS
            self._subscribe_at = 0.0  # the silence was pause enough
        if stream.interrupted or (connection.is_abandoned and self._router.is_usable(stream.store)):
            self._subscriptions = {
                number: subscription
                for number, subscription in self._subscriptions.items()
                if subscription.store != stream.store
            }
            self._subscribe_soon()
            return
        self._router.health.failed(connection)
        too_old = RefusedError(f"store {stream.store} is too old for watches: upgrade it")
        for number, subscription in list(self._subscriptions.items()):
            if subscription.store == stream.store:
                self._note_refusal(
                    subscription, too_old if code is grpc.StatusCode.UNIMPLEMENTED else None
                )
                self._end(number, pb.Error())

    def _note_refusal(self, subscription: _Subscription, error: RefusedError | None) -> None:
        """Once one replica has refused, the watch fails if each other refuses too.

        Without `error` the replica is unreachable. It may still have the changes.
        """
        region = subscription.route.region
        if error:
            self._refusals.setdefault(region.region, (error, set(), time.monotonic()))
        if region.region in self._refusals:
            first, tried, since = self._refusals[region.region]
            is_late = time.monotonic() - since > _RESTART_SECONDS
            if error or self._lossy or is_late or not isinstance(first, CompactedError):
                tried.add(subscription.store)
            if all(replica.store in tried for replica in region.replicas):
                self._error = first

    def _end(self, number: int, error: pb.Error) -> None:
        subscription = self._subscriptions.pop(number)
        if not redirect(self._router, subscription.route, subscription.store, error):
            self._doubted = subscription.keys.start
        self._subscribe_soon()

    def _subscribe_soon(self) -> None:
        soon = time.monotonic() + random.uniform(0.5, 1.5) * _TICK_SECONDS
        self._subscribe_at = min(self._subscribe_at, soon)

    def _subscribe_all(self, deadline: Deadline) -> None:
        """Subscribes to all keys that have no subscription."""
        self._subscribe_at = math.inf
        ends = {each.keys.start: each.keys.end for each in self._subscriptions.values()}
        rest: Range | None = self._token.keys
        try:
            if self._doubted is not None:
                self._router.look_up(self._doubted, deadline)
                self._doubted = None
            while rest:
                if rest.start not in ends:
                    route = self._router.route(rest.start, deadline)
                    self._subscribe(route)
                    ends[rest.start] = route.keys.end
                rest = rest.after(ends[rest.start])
        except (UnavailableError, AbandonedError):
            self._subscribe_soon()
        except DeniedError as denial:
            self._error = denial

    def _subscribe(self, route: Route) -> None:
        keys = route.keys & self._token.keys
        assert keys, "the route is that of a watched key"
        for number, other in list(self._subscriptions.items()):
            if other.keys & keys:
                del self._subscriptions[number]
                self._streams[other.store].requests.put(WatchRequest(cancel=[number]))
                self._subscribe_soon()  # it may have had keys beyond this region
        store, region = self._router.pick(route), route.region
        if refusal := self._refusals.get(region.region):
            store = random.choice(
                [r.store for r in region.replicas if r.store not in refusal[1]] or [store]
            )
        if store in self._router.addresses and store not in self._streams:
            self._streams[store] = _Stream(self._router, store, self._inbox, self._patient_until)
        number = next(self._ids)
        self._subscriptions[number] = _Subscription(keys, route, store)
        if store not in self._streams:
            self._end(number, pb.Error())
            return
        subscribe = Subscribe(
            id=number,
            region=region.region,
            epoch=region.epoch,
            start=keys.start,
            end=keys.end,
            after=self._token.spans(keys),
            any_replica=refusal is not None,
            keys_only=self._token.keys_only,
        )
        self._streams[store].requests.put(WatchRequest(subscribe=[subscribe]))
