"""The observer, the log, and what a holder learns when a background task fails."""

import asyncio
import logging
import threading
import time
import traceback
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import pytest
from cluster import PATIENCE, Cluster, until, write
from network import Network
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import HistogramDataPoint, InMemoryMetricReader
from relay import Relay
from test_aio import HOUR, in_loop
from test_detours import divert

from flotilla import CallReport, Client, ConflictError, UnavailableError, aio, prefix
from flotilla._connectivity import Connectivity
from flotilla.mq import MqClient
from flotilla.proto.kv_pb2 import Request


def test_opentelemetry_gets_the_calls_of_both_clients(cluster: Cluster) -> None:
    reader = InMemoryMetricReader()
    durations = MeterProvider([reader]).get_meter("test").create_histogram("calls", unit="s")

    def observer(call: CallReport) -> None:
        durations.record(call.duration, {"call": f"{call.operation} {call.outcome}"})

    async def in_tasks() -> None:
        async with aio.Client(cluster.placement, timeout=PATIENCE, observer=observer) as kv:
            async with kv.lock("otel"):
                await asyncio.gather(*(kv.put(f"otel/{n}", "") for n in range(3)))
            assert len([it async for it in kv.scan(prefix("otel/"), page_size=1)]) == 3

    asyncio.run(in_tasks())
    with Client(cluster.placement, timeout=PATIENCE, observer=observer) as kv:
        with kv.lock("otel"), pytest.raises(ConflictError):
            kv.put("otel/0", "", if_revision=0)
        assert next(kv.scan(prefix("otel/")))
    data = reader.get_metrics_data()
    assert data
    counts = {
        point.attributes["call"]: point.count
        for point in data.resource_metrics[0].scope_metrics[0].metrics[0].data.data_points
        if isinstance(point, HistogramDataPoint) and point.attributes and point.sum > 0
    }
    assert counts == {
        "acquire ok": 2,
        "release ok": 2,
        "put ok": 3,
        "put conflict": 1,
        "scan ok": 2,
    }


def test_an_observer_sees_retries_and_may_call_and_raise(
    cluster: Cluster, network: Network
) -> None:
    def observer(call: CallReport) -> None:
        seen.append((call, kv.get("observed")))
        raise RuntimeError

    seen: list[tuple[CallReport, object]] = []
    with Client(cluster.placement, timeout=PATIENCE, observer=observer) as kv:
        network.lose_next_answer(lambda _: None)
        assert kv.add("observed") == 1
    ((call, record),) = seen
    assert (call.operation, call.outcome, call.attempts >= 2) == ("add", "ok", True)
    assert record


def test_a_blocking_call_runs_on_the_stack_of_its_caller(kv: Client, network: Network) -> None:
    files: list[str] = []
    network.loses_request = lambda _: files.extend(it.name for it in traceback.extract_stack())
    kv.get("stack")
    assert "test_a_blocking_call_runs_on_the_stack_of_its_caller" in files


@pytest.mark.parametrize("step", ["_session.Session._renew", "_lock.Lock._watch"])
def test_a_background_task_that_fails_gives_up_its_lock(
    kv: Client, step: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(f"flotilla.{step}", Mock(side_effect=MemoryError))
    monkeypatch.setattr("flotilla._session._INTERVAL_MAX", 1.0)
    lock = kv.lock(step, ttl=HOUR)
    assert lock.acquire()
    assert lock.lost.wait(PATIENCE)
    until(lambda: lock.holder() is None and "MemoryError" in caplog.text)


def test_a_session_is_renewed_while_no_thread_can_start(
    kv: Client, network: Network, monkeypatch: pytest.MonkeyPatch
) -> None:
    def note_renewal(request: Request) -> None:
        if request.HasField("renew"):
            senders.append(threading.current_thread().name)

    senders: list[str] = []
    network.loses_answer = note_renewal
    monkeypatch.setattr("flotilla._pool.IDLE_SECONDS", 0.01)
    monkeypatch.setattr("flotilla._session._INTERVAL_MAX", 0.5)
    with kv.session(HOUR) as session, monkeypatch.context() as patch:
        session.put("standby", "")
        until(lambda: kv._router.standby._threads)
        patch.setattr(threading.Thread, "start", Mock(side_effect=RuntimeError("no thread")))
        until(lambda: senders.count("flotilla-standby") >= 2)
    until(lambda: not kv._router.standby._threads)


def test_a_lack_of_threads_tells_the_holder_and_leaves_the_client_usable(
    kv: Client, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(kv._router.standby, "submit", Mock(side_effect=RuntimeError("no thread")))
    monkeypatch.setattr("flotilla._pool.IDLE_SECONDS", 0.01)
    lock = kv.lock("threadless", ttl=3)
    assert lock.acquire()
    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", Mock(side_effect=RuntimeError("no thread")))
        assert lock.lost.wait(PATIENCE)
        until(lambda: lock.holder() is None)
    assert "no thread can send requests" in caplog.text
    with kv.lock("threadless", ttl=HOUR), kv.watch("threadless") as watch:
        write(kv, "threadless")
        assert watch.poll(PATIENCE)


@in_loop
async def test_a_listener_first_gets_the_present_state(kv: aio.Client, network: Network) -> None:
    await kv.get("listened")
    states: asyncio.Queue[str] = asyncio.Queue()
    kv.add_connection_listener(states.put)
    assert await states.get() == "connected"


@in_loop
async def test_a_release_first_sets_lost(kv: aio.Client, network: Network) -> None:
    lock = kv.lock("released/first", ttl=HOUR)
    await lock.acquire()
    release = asyncio.create_task(lock.release())
    await asyncio.sleep(0)
    assert lock.lost.is_set()
    await release


def test_a_watch_logs_and_raises_while_its_cluster_is_replaced(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "flotilla")
    with (
        Cluster(tmp_path, stores=1).running() as cluster,
        Client(cluster.placement, timeout=PATIENCE) as kv,
    ):
        cluster.await_feature_level()
        watch = kv.watch("key")
        with (
            cluster.killed(cluster.placement, *cluster.stores),
            cluster.replacement(tmp_path / "other").running(),
        ):
            until(lambda: "another cluster" in caplog.text)
            with pytest.raises(UnavailableError, match="another cluster"):
                watch.poll(PATIENCE)
            with pytest.raises(UnavailableError, match="another cluster"):
                kv.lock("key").acquire()
        until(lambda: "connected to the cluster again" in caplog.text)
        revision = write(kv, "key")
        assert next(watch)[0].revision == revision
        assert caplog.text.count("another cluster") == caplog.text.count("cluster again") == 1
        states: list[str] = []
        kv.add_connection_listener(lambda _: until(lambda: states))  # it delays no other
        kv.add_connection_listener(states.append)
    until(lambda: states == ["connected", "closed"])


def test_a_given_address_relays_to_silent_stores_until_they_answer(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "flotilla")
    with (
        Cluster(tmp_path, stores=1).running() as cluster,
        closing(Relay(cluster.reserve(), store := cluster.stores[0])) as port,
        closing(Relay(cluster.reserve(), store)) as direct,
        Client(port.address, timeout=PATIENCE) as kv,
        MqClient(port.address, timeout=PATIENCE) as mq,
    ):
        cluster.await_feature_level()
        direct.packet_max = 0
        divert(monkeypatch, store, direct.address)
        kv.put("key", "")
        mq.create_log(log="relayed")
        direct.packet_max = float("inf")
        routers = [kv._router, mq._router]

        def are_direct() -> bool:
            kv.get("key")
            mq.describe_server()
            return all(router.health.way_to(store) == store for router in routers)

        until(are_direct)
    assert caplog.text.count(f"relays through {port.address}") == len(routers)


def test_a_listener_needs_no_new_thread_and_ends_its_own(monkeypatch: pytest.MonkeyPatch) -> None:
    def threads() -> set[threading.Thread]:
        return {each for each in threading.enumerate() if each.name == "flotilla-listener"}

    monkeypatch.setattr("flotilla._pool.IDLE_SECONDS", 0.01)
    connectivity, before = Connectivity(lambda: "no answer"), threads()
    states: list[str] = []
    connectivity.listen(states.append)
    time.sleep(0.1)
    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", Mock(side_effect=RuntimeError("no thread")))
        connectivity.heard()
        connectivity.close()
    until(lambda: states[-2:] == ["connected", "closed"])
    until(lambda: threads() <= before)
