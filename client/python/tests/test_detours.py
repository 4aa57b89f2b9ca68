"""How the client avoids a store that it cannot reach."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from unittest.mock import Mock, call

import grpc
import pytest
from cluster import PATIENCE, Cluster, read, until, write
from relay import Relay

from flotilla import Client, CompactedError, Range, UnavailableError, UnknownOutcomeError
from flotilla._token import Token
from flotilla.mq import MqClient
from flotilla.proto.kv_pb2 import RoutesRequest, RoutesResponse


def divert(monkeypatch: pytest.MonkeyPatch, server: str, to: str) -> None:
    """Makes new channels for a server connect to another address."""
    dial = grpc.insecure_channel
    monkeypatch.setattr(
        grpc, "insecure_channel", lambda at, options: dial(to if at == server else at, options)
    )


@pytest.fixture
def without_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Only a probe can end the wait for a silent store."""
    monkeypatch.setattr("flotilla._deadline._ATTEMPT_FIRST", 10 * PATIENCE)
    monkeypatch.setattr("flotilla._watch._SILENCE_SECONDS", 10 * PATIENCE)
    monkeypatch.setattr("flotilla._channels._CHANNEL_OPTIONS", [("grpc.enable_http_proxy", 0)])


@pytest.fixture
def path(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> Iterator[Relay]:
    """The direct way of new clients to the leader of the key "path"."""
    with closing(Relay(cluster.reserve(), cluster.leader("path"))) as relay:
        divert(monkeypatch, relay.target, relay.address)
        yield relay


def test_a_store_that_has_failed_gets_no_put_until_it_answers_a_probe(
    kv: Client, cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    write(kv, "suspect", "0")
    leader = cluster.leader("suspect")
    with monkeypatch.context() as patch:
        patch.setattr(kv._router.health, "start_probe", lambda *_, **__: False)
        patch.setattr(kv._router, "way_to", sent := Mock(wraps=kv._router.way_to))
        for store in cluster.stores:
            with kv._router.way_to(store) as connection:
                kv._router.health.answered(connection)
        with kv._router.way_to(leader) as connection:
            kv._router.health.failed(connection)
        sent.reset_mock()
        patch.setattr(kv._router.health, "failed", Mock())  # slow followers stay usable
        # The put succeeds if the leader moves.
        with suppress(UnknownOutcomeError, UnavailableError):
            kv.put("suspect", "1", timeout=1)
    assert sent.called
    assert leader not in [each.args[0] for each in sent.call_args_list]
    until(lambda: not kv._router.is_suspect(leader))


def test_a_client_goes_around_a_store_and_returns(
    kv: Client, cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    leader, relay_address = cluster.leader("around"), cluster.reserve()
    divert(monkeypatch, leader, relay_address)
    with kv.watch("around") as watch:
        revision = kv.put("around", "1")
        assert [event.revision for event in watch.poll(PATIENCE)] == [revision]
    assert kv.add("around") == 2

    def has_returned() -> bool:
        assert read(kv, "around") == b"2"
        return kv._router.health.way_to(now := cluster.leader("around")) == now

    with closing(Relay(relay_address, leader)):
        until(has_returned)


def test_a_watch_is_not_compacted_while_a_replica_is_unreachable(
    kv: Client, cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    leader = cluster.leader("unreachable")
    follower = next(store for store in cluster.stores if store != leader)
    relay_address = cluster.reserve()
    divert(monkeypatch, follower, relay_address)
    monkeypatch.setattr("flotilla._router._RELAYS_MAX", 0)  # nor through another store
    token = Token.at(Range.of("unreachable"), 2**60).text(None)
    with kv.watch("unreachable", after=token, lossy=True) as watch, pytest.raises(CompactedError):
        watch.poll(PATIENCE)
    with monkeypatch.context() as patch:
        patch.setattr("flotilla._watch._RESTART_SECONDS", 0.5)
        with kv.watch("unreachable", after=token) as watch, pytest.raises(CompactedError):
            watch.poll(PATIENCE)
    with kv.watch("unreachable", after=token) as watch:
        assert watch.poll(1.5) == []
        with closing(Relay(relay_address, follower)), pytest.raises(CompactedError):
            watch.poll(PATIENCE)


@pytest.mark.usefixtures("without_timeouts")
def test_a_watch_and_a_snapshot_leave_a_store_that_answers_no_probe(cluster: Cluster) -> None:
    with (
        Client(cluster.placement, timeout=PATIENCE) as watcher,
        Client(cluster.placement, timeout=PATIENCE) as reader,
        watcher.watch("silent") as watch,
    ):
        write(reader, "silent", "0")
        assert watch.poll(PATIENCE)
        with cluster.paused(cluster.leader("silent")):
            assert [record.value for record in reader.snapshot("silent").records] == [b"0"]
            revision = write(reader, "silent", "1")
            assert [event.revision for event in watch.poll(PATIENCE)] == [revision]


@pytest.mark.usefixtures("without_timeouts")
@pytest.mark.parametrize("operation", ["get", "put", "add"])
def test_a_waiting_call_leaves_a_silent_way(kv: Client, path: Relay, operation: str) -> None:
    key = f"path/{operation}"
    kv.put(key, "0")
    assert kv.add(key) == 1
    path.drop_open_connections()
    if operation == "put":
        kv.put(key, "2")
    if operation == "add":
        assert kv.add(key) == 2
    assert read(kv, key) == (b"1" if operation == "get" else b"2")


@pytest.mark.usefixtures("without_timeouts")
@pytest.mark.parametrize("writer", ["itself", "another client"])
def test_a_watch_leaves_a_silent_way(
    kv: Client, cluster: Cluster, path: Relay, writer: str
) -> None:
    with Client(cluster.placement, timeout=PATIENCE) as other:
        write(other, "path/watched")
        path.spare_open_connections()
        with kv.watch("path/watched") as watch:
            for _ in range(2):
                revision = write(kv if writer == "itself" else other, "path/watched")
                assert [event.revision for event in watch.poll(PATIENCE)] == [revision]
                path.drop_open_connections()


@pytest.mark.usefixtures("without_timeouts")
def test_calls_outlast_a_pause_of_all_stores(kv: Client, cluster: Cluster) -> None:
    kv.put("pause/put", "0")
    assert kv.add("pause/add") == 1
    with ThreadPoolExecutor() as pool, cluster.paused(*cluster.stores):
        put, add = pool.submit(kv.put, "pause/put", "1"), pool.submit(kv.add, "pause/add")
        until(lambda: all(map(kv._router.health.is_suspect, cluster.stores)))
    record = kv.get("pause/put")
    assert record
    assert (record.mod_revision, add.result()) == (put.result(), 2)


def test_a_path_that_drops_large_packets_keeps_its_detour(
    kv: Client, path: Relay, monkeypatch: pytest.MonkeyPatch
) -> None:
    path.packet_max = 1400
    revision = kv.put("path/large", bytes(10_000))
    record = kv.get("path/large")
    assert record
    assert record.mod_revision == revision
    monkeypatch.setattr(
        kv._router.health, "end_probe", ended := Mock(wraps=kv._router.health.end_probe)
    )
    until(lambda: kv.get("path/large") and ended.call_count >= 3)
    assert call(path.target, path.target) not in ended.call_args_list


def test_a_name_that_did_not_resolve_gets_a_new_channel(
    kv: Client, cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patch:
        # Nothing listens at this name server.
        divert(patch, cluster.placement, f"dns://{cluster.reserve()}/placement.test:1")
        with pytest.raises(UnavailableError):
            kv.get("named", timeout=0.2)
    assert kv.get("named") is None


def test_a_request_for_routes_takes_a_detour(
    kv: Client, cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    store, router = cluster.stores[0], kv._router
    divert(monkeypatch, store, cluster.reserve())
    kv.get("routes")

    def gives_routes() -> bool:
        router.is_suspect(store)  # starts a probe, as a look-up does
        return isinstance(router._ask(store, RoutesRequest(limit=1)), RoutesResponse)

    until(gives_routes)


def test_a_write_that_a_relay_refuses_is_not_applied(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    with MqClient(cluster.placement, timeout=PATIENCE) as mq:
        mq.describe_server()
        mq._use_only([cluster.reserve()])  # like a store that has left the cluster
        monkeypatch.setattr(mq._router.health, "way_to", lambda _: cluster.placement)
        monkeypatch.setattr("flotilla._mq_calls._PAUSE_SECONDS", PATIENCE)  # only one attempt
        monkeypatch.setattr("flotilla._mq_calls.time", Mock())
        with pytest.raises(UnavailableError, match="no store"):
            mq.create_log(log="unforwarded")
