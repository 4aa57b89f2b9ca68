"""One request, from its first attempt to one of the three outcomes."""

import math
import time
from collections.abc import Callable
from enum import Enum, auto
from functools import partial

import grpc

from . import errors
from ._deadline import Deadline
from ._health import Connection, Waiter
from ._observer import count_attempt
from ._outbox import Attempt, OnShared
from ._route import Route
from ._router import Router
from ._status import describe, failed, is_denial, not_accepted
from ._tasks import may_block
from .proto import kv_pb2 as pb
from .records import Range

# An error that says where to go is followed without a pause, so many times a call.
_REDIRECTS_MAX = 3
_FAILURES_PER_LOOK_UP = 3
_BYTE_SECONDS = 8e-6  # on a slow link, of 1 Mbit/s
_LEADER_MISSING = (pb.Error.NOT_LEADER, pb.Error.CLOSED, pb.Error.UNKNOWN)
# A leader that hears nobody steps down, and then gives these answers to its last requests.
_DEAF_ANSWERS = (pb.Error.NOT_LEADER, pb.Error.UNKNOWN)
_ANY_REPLICA = (pb.Request.FOLLOWER, pb.Request.STALE)


class Repeat(Enum):
    """Whether a request may be sent again after an attempt of unknown outcome."""

    FREELY = auto()  # reads, and what does no harm twice
    NEVER = auto()  # plain writes: a late duplicate could undo a newer write
    REMEMBERED = auto()  # transactions with Once


class TicketExpiredError(errors.UnavailableError):
    """The session of a Once is gone, and no attempt was applied."""


async def call(
    router: Router,
    key: bytes,
    request: pb.Request | Callable[[Range], pb.Request],
    deadline: Deadline,
    repeat: Repeat = Repeat.FREELY,
    before_attempt: Callable[[Route], None] = lambda _: None,
    on_shared: OnShared | None = None,
) -> tuple[Range, pb.Response]:
    """Has the key's region serve a request, and returns the region's keys with the response.

    A request that depends on the region's keys is passed as a function of them.
    A thread sends its attempts itself. A task passes them to the outbox of the store.
    """
    in_doubt = False
    failures = 0
    hinted = alone = False
    why = "no time was left"
    try:
        while deadline.allows_retry() if failures else deadline.left():
            route = router.cached(key) or await router.route(key, deadline)
            before_attempt(route)
            message = request(route.keys) if callable(request) else request
            # A leader that is slow to answer still lets sessions expire, so renewals follow hints.
            insist = hinted and message.HasField("renew") and router.is_reached(route.store)
            # A follower may lag behind, so every second attempt goes to the leader.
            follower = message.consistency in _ANY_REPLICA and failures % 2 == 0
            store = route.store if insist else router.pick(route, follower=follower)
            message.region = route.region.region
            message.epoch.CopyFrom(route.region.epoch)
            count_attempt(is_retry=failures > 0)
            send = partial(_attempt, router, store, repeat, None if follower else key)
            if may_block():
                response = send(message, deadline)
            else:
                risks_outcome = repeat is not Repeat.FREELY and not in_doubt
                # The first calls of a burst have not queued, but their answers are late too.
                queued = math.inf if router.backlog else deadline.queued
                if risks_outcome and not deadline.allows_start(queued):
                    break
                group = None if alone else (repeat is Repeat.NEVER, follower)
                outbox = router.outbox(store, renewals=message.HasField("renew"))
                since = time.monotonic() - queued
                attempt = Attempt(message, deadline, send, group, risks_outcome, on_shared, since)
                if (own := await outbox.send(attempt)) is None:
                    alone = True
                    continue
                response = own
            route.learn_basis(message, response)
            answer = response.results[0] if response.results else response
            if not answer.HasField("error"):
                return route.keys, response
            error = answer.error
            why = error.message
            remembered = error.reason and error.reason != pb.Error.DENIED
            if response.results and error.kind == pb.Error.REFUSED and remembered:
                in_doubt = False  # such a refusal is remembered, so it holds for all attempts
            raise_if_final(error)
            if error.kind == pb.Error.UNKNOWN or error.kind not in pb.Error.Kind.values():
                in_doubt = repeat is not Repeat.FREELY
            redirected = redirect(router, route, store, error)
            hinted = error.leader.store != 0
            if in_doubt and repeat is Repeat.NEVER:
                break
            failures += 1
            if not redirected or failures > _REDIRECTS_MAX:
                if error.kind in _LEADER_MISSING:
                    await deadline.wait_for_leader()
                else:
                    await deadline.back_off()
            if failures % _FAILURES_PER_LOOK_UP == 0 and error.kind != pb.Error.BUSY:
                await router.look_up(key, deadline)
                router.connectivity.check_cluster()
    except errors.NotAppliedError as refusal:
        if not in_doubt:
            raise
        why = str(refusal)
    if in_doubt:
        raise errors.UnknownOutcomeError(f"the write at {key!r} may or may not be applied: {why}")
    raise errors.UnavailableError(f"no store served {key!r} in time, nothing was applied: {why}")


def redirect(router: Router, route: Route, store: int, error: pb.Error) -> bool:
    """Corrects the routes after a store's error. True if that has said where to go."""
    router.learn(error.regions)
    if error.leader.store not in (0, store):
        if error.leader.address:
            router.addresses[error.leader.store] = error.leader.address
            router.health.named_as_leader(error.leader.address)
        route.store = error.leader.store
        is_mute = router.is_mute(route, error.leader.store)
        return router.is_usable(error.leader.store) and not is_mute
    if error.kind not in (pb.Error.BUSY, pb.Error.DISK_FULL):
        route.pass_over(store)
    return router.cached(route.keys.start) is not route


def _attempt(
    router: Router,
    store: int,
    repeat: Repeat,
    key: bytes | None,
    request: pb.Request,
    deadline: Deadline,
) -> pb.Response:
    """Sends once. A failed call comes back as the error that asks for the same treatment.

    The request is meant for the leader of `key`, or for a follower if that is None.
    """
    address = router.addresses.get(store)
    if address is None:
        return failed(pb.Error.CLOSED, f"the address of store {store} is not known")
    try:
        with router.way_to(address, deadline.attempt()) as connection:
            leads = None if key is None else (store, key)
            response = _send(router, connection, request, deadline, repeat, leads)
    except grpc.RpcError as failure:
        if is_denial(failure):
            raise errors.DeniedError(failure.details()) from None
        router.connectivity.doubt()
        kind = pb.Error.CLOSED if not_accepted(failure) else pb.Error.UNKNOWN
        if connection.is_abandoned:
            deadline.abandoned_ways |= {connection.way}
            return failed(kind, f"{address} does not answer")
        return failed(kind, f"{address}: {router.credentials.explain(address, describe(failure))}")
    router.connectivity.heard()
    skipped = len(response.results) != len(request.txns) or response.reverse != request.scan.reverse
    if skipped and not response.HasField("error"):
        return failed(pb.Error.REFUSED, f"the store at {address} is too old for this: upgrade it")
    return response


def _send(
    router: Router,
    connection: Connection,
    request: pb.Request,
    deadline: Deadline,
    repeat: Repeat,
    leads: tuple[int, bytes] | None = None,
) -> pb.Response:
    """Makes the gRPC call, and records how it ends.

    With `leads`, a store and a key, the call waits as long as that store answers probes and leads
    the key's region. A timer ends the other calls that may be repeated.
    """
    waiter = Waiter(connection, is_request=True)
    timeout = deadline.left()
    limit = deadline.attempt() + len(request.writes) * _BYTE_SECONDS
    if connection.way in deadline.abandoned_ways:
        waiter.patient_until = waiter.heard + limit
    if repeat is Repeat.NEVER and not request.stamp.writer:
        waiter.patient_until = math.inf
    elif leads and router.can_end_calls():
        waiter.leader, waiter.key = leads
    else:
        timeout = min(timeout, limit)
    metadata = router.metadata(connection)
    if request.HasField("renew"):
        metadata += (("flotilla-renewals", "1"),)  # the user's quotas do not refuse such a call
    request.forward = connection.server != connection.address
    try:
        with router.monitored(waiter):
            response = connection.kv.Call(request, timeout=timeout, metadata=metadata)
    except grpc.RpcError as failure:
        if failure.code() is grpc.StatusCode.DEADLINE_EXCEEDED:
            deadline.attempt_timed_out()
            router.health.timed_out(waiter)
        else:
            if connection.is_abandoned and time.monotonic() >= waiter.patient_until > -math.inf:
                deadline.attempt_timed_out()
            router.health.failed(connection)
        raise
    if response.error.kind == pb.Error.CLOSED:
        router.health.failed(connection)
    elif response.error.kind in _DEAF_ANSWERS:
        router.health.refused(waiter)
    else:
        router.health.answered(connection)
    return response


def raise_if_final(error: pb.Error) -> None:
    match error.kind, error.reason:
        case pb.Error.INVALID, _:
            raise errors.InvalidError(error.message)
        case pb.Error.REFUSED, pb.Error.CROSS_REGION:
            raise errors.CrossRegionError(error.message, tuple(error.keys))
        case pb.Error.REFUSED, pb.Error.SESSION_EXPIRED:
            raise errors.SessionExpiredError(error.message)
        case pb.Error.REFUSED, pb.Error.DENIED:
            raise errors.DeniedError(error.message)
        case pb.Error.REFUSED, pb.Error.PROTECTED:
            raise errors.ProtectedError(error.message, *error.keys[:1])
        case pb.Error.REFUSED, _:
            raise errors.RefusedError(error.message)
        case pb.Error.UNKNOWN, pb.Error.SESSION_EXPIRED | pb.Error.SEQUENCE_FORGOTTEN:
            raise TicketExpiredError(error.message)
