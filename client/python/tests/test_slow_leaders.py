"""A call waits at a slow leader. It leaves a store that is silent or has a successor."""

import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import Any

import grpc
import pytest
from cluster import PATIENCE, until

from flotilla import _fork
from flotilla._credentials import Credentials
from flotilla._deadline import Deadline
from flotilla._health import Waiter
from flotilla._retry import Repeat, call
from flotilla._router import Router
from flotilla._tasks import block
from flotilla._write import write_once
from flotilla.proto import kv_pb2 as pb
from flotilla.proto.kv_pb2_grpc import KvServicer, add_KvServicer_to_server

CLUSTER = "0123456789abcdef" * 2
SICK, OTHER = 1, 2
CALLS = 40
WAIT_MAX = 1.5


class Stores:
    """Fake stores with one region. The sick ones hold requests until they are released."""

    def __init__(self, count: int = 2) -> None:
        self.sick = {SICK}
        self.leader = SICK
        self.level = 5
        self.is_silent = False
        self.held: list[pb.Request] = []
        self.released = threading.Event()
        self.addresses: dict[int, str] = {}
        self._servers = [grpc.server(ThreadPoolExecutor(2 * CALLS)) for _ in range(count)]
        for store, server in enumerate(self._servers, SICK):
            add_KvServicer_to_server(Store(self, store), server)  # type: ignore[abstract]
            self.addresses[store] = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
            server.start()

    def close(self) -> None:
        self.released.set()
        for server in self._servers:
            server.stop(None).wait()


class Store(KvServicer):
    """It forwards nothing, so a probe through it fails."""

    def __init__(self, stores: Stores, store: int) -> None:
        self._stores, self._store = stores, store

    def Routes(self, _: pb.RoutesRequest, context: Any) -> pb.RoutesResponse:  # noqa: N802
        stores = self._stores
        if "flotilla-forward" in dict(context.invocation_metadata()):
            context.abort(grpc.StatusCode.UNAVAILABLE, "no way")
        if self._store in stores.sick and stores.is_silent:
            stores.released.wait()
        replicas = [pb.Replica(store=store) for store in stores.addresses]
        return pb.RoutesResponse(
            cluster=CLUSTER,
            regions=[pb.Region(region=1, replicas=replicas, leader_store=stores.leader)],
            stores=[pb.Store(store=store, address=at) for store, at in stores.addresses.items()],
            feature_level=stores.level,
        )

    def Call(self, request: pb.Request, _: Any) -> pb.Response:  # noqa: N802
        stores = self._stores
        asks_for_basis = request.HasField("settle") and not request.settle.HasField("stamp")
        if self._store in stores.sick and not asks_for_basis and request.gets.keys != [b"quick"]:
            stores.held.append(request)
            stores.released.wait()
        elif self._store != stores.leader:
            response = pb.Response(error=pb.Error(kind=pb.Error.NOT_LEADER))
            response.error.leader.store = stores.leader
            response.error.leader.address = stores.addresses[stores.leader]
            return response
        response = pb.Response(revision=self._store, fences=0, settled=0)
        for _ in request.txns:
            response.results.add()
        return response


@pytest.fixture
def stores() -> Iterator[Stores]:
    with closing(Stores()) as stores:
        yield stores


@pytest.fixture
def router(stores: Stores) -> Iterator[Router]:
    with closing(Router([stores.addresses[OTHER]], CLUSTER, Credentials())) as router:
        yield router


@pytest.fixture
def pool(stores: Stores) -> Iterator[ThreadPoolExecutor]:
    with ThreadPoolExecutor(CALLS) as pool:
        yield pool
        stores.released.set()


def put(router: Router) -> int:
    """Each of these calls returns the store that has served it."""
    return block(write_once(router, pb.Write(key=b"key"), Deadline(PATIENCE)))


def txn(router: Router) -> int:
    request = pb.Request(txns=[pb.Txn()])
    return block(call(router, b"key", request, Deadline(PATIENCE), Repeat.REMEMBERED))[1].revision


def get(router: Router, key: bytes = b"key") -> int:
    request = pb.Request()
    request.gets.keys.append(key)
    return block(call(router, key, request, Deadline(PATIENCE)))[1].revision


Operation = Callable[[Router], int]
each_operation = pytest.mark.parametrize("operation", [put, txn, get])


@each_operation
def test_calls_wait_at_a_slow_leader(
    stores: Stores, router: Router, pool: ThreadPoolExecutor, operation: Operation
) -> None:
    results = [pool.submit(operation, router) for _ in range(CALLS)]
    until(lambda: len(stores.held) >= CALLS)
    time.sleep(WAIT_MAX)
    assert get(router, b"quick") == SICK, "the waiting calls must not keep others from the leader"
    time.sleep(0.3)
    stores.released.set()
    assert [result.result() for result in results] == [SICK] * CALLS
    assert len(stores.held) == CALLS


@each_operation
@pytest.mark.parametrize("fault", ["silent", "hung", "hung, but answers other calls"])
def test_many_calls_leave_a_store_that_has_a_successor(
    stores: Stores, router: Router, pool: ThreadPoolExecutor, operation: Operation, fault: str
) -> None:
    results = [pool.submit(operation, router) for _ in range(CALLS)]
    until(lambda: len(stores.held) >= CALLS)
    stores.is_silent, stores.leader = fault == "silent", OTHER
    end = time.monotonic() + WAIT_MAX
    while not all(result.done() for result in results):
        assert time.monotonic() < end
        if fault == "hung, but answers other calls":
            with router.way_to(stores.addresses[SICK]) as connection:
                router.health.answered(connection)
        time.sleep(0.02)
    assert [result.result() for result in results] == [OTHER] * CALLS


@pytest.mark.parametrize("fault", ["silent", "hung", "silent under a watch"])
def test_the_second_sick_store_of_five_is_passed_over(fault: str) -> None:
    with (
        closing(Stores(5)) as stores,
        closing(Router([stores.addresses[OTHER]], CLUSTER, Credentials())) as router,
    ):
        route = block(router.route(b"key", Deadline(PATIENCE)))
        stores.sick.add(5)  # the replica that is next in turn
        stores.is_silent, stores.leader = fault != "hung", OTHER
        if fault == "silent under a watch":
            with router.way_to(stores.addresses[SICK]) as connection:
                pass
            with router.monitored(Waiter(connection, is_endless=True)):
                until(lambda: connection.is_abandoned)
            route.pass_over(SICK)
            assert stores.sick.isdisjoint(router.pick(route) for _ in range(50))
        else:
            assert get(router) == OTHER
            assert len(stores.held) == 1


def test_a_call_leaves_a_silent_way_a_second_time(stores: Stores, router: Router) -> None:
    deadline = Deadline(PATIENCE)
    block(router.route(b"key", deadline))
    deadline.abandoned_ways |= {(stores.addresses[SICK],) * 2}
    stores.is_silent, stores.leader = True, OTHER
    start = time.monotonic()
    assert block(call(router, b"key", pb.Request(), deadline))[1].revision == OTHER
    assert 1 <= time.monotonic() - start < WAIT_MAX


def test_a_follower_read_leaves_a_hung_follower_and_keeps_the_connection(
    stores: Stores, router: Router
) -> None:
    stores.leader = OTHER
    with router.way_to(stores.addresses[SICK]) as connection:
        pass
    start, request = time.monotonic(), pb.Request(consistency=pb.Request.FOLLOWER)
    assert block(call(router, b"key", request, Deadline(PATIENCE)))[1].revision == OTHER
    assert time.monotonic() - start < WAIT_MAX
    assert (len(stores.held), connection.is_abandoned) == (1, False)


def test_below_level_5_a_read_leaves_a_silent_store_and_a_put_stays(
    stores: Stores, router: Router, pool: ThreadPoolExecutor
) -> None:
    stores.level = 4
    written = pool.submit(put, router)
    until(lambda: stores.held)
    stores.is_silent, stores.leader = True, OTHER
    assert pool.submit(get, router).result(WAIT_MAX) == OTHER
    stores.released.set()
    assert written.result() == SICK


def test_without_a_monitor_a_call_leaves_a_silent_store(
    stores: Stores, router: Router, pool: ThreadPoolExecutor, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("flotilla._green.calls_block_threads", lambda: True)
    monkeypatch.setattr(router, "_start_monitor", lambda: None)
    block(router.route(b"key", Deadline(PATIENCE)))
    stores.is_silent, stores.leader = True, OTHER
    assert pool.submit(get, router).result(WAIT_MAX) == OTHER


def test_a_call_at_a_hung_store_ends_before_a_fork(
    stores: Stores, router: Router, pool: ThreadPoolExecutor
) -> None:
    pool.submit(get, router)
    until(lambda: stores.held)
    try:
        _fork._before_fork()
        assert _fork._process.calls == 0
    finally:
        _fork._after_fork_in_parent()
