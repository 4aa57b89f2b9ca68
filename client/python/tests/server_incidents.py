"""Incidents of other systems with health checks and admission, on servers with default settings.

The cases of each kind share a cluster, so most of them also run after an earlier failure.
"""

import json
import os
import shutil
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPConnection
from typing import Any

import grpc
import pytest
from cluster import PATIENCE, Cluster, metric, read, until, write
from isolated_cluster import UNSHARE
from machines import Case, Machines, case_runner

from flotilla import Client, prefix
from flotilla.proto import kv_pb2 as pb

GIVES_WAY = "a leader gives way"
# The detectors need at most 5 s of evidence.
FAULT_SECONDS = 7
# What the request for the metrics holds of the memory budget.
SCRAPE_BYTES = 16_384
LARGE = os.urandom(500_000)


def leader_of(machines: Machines) -> str:
    """Asks the stores, because placement may be down."""
    leaders: list[str] = []

    def has_one() -> bool:
        leaders[:] = [each for each in machines.stores if metric(each, "raft_leading_groups")]
        return len(leaders) == 1

    until(has_one)
    return leaders[0]


def followers(cluster: Cluster, leader: str) -> list[str]:
    return [store for store in cluster.stores if store != leader]


def logged(machines: Machines, text: str) -> set[str]:
    return {line for line in machines.logs() if text in line}


@contextmanager
def writing(cluster: Cluster, size: int = 100, pause: float = 0.05) -> Iterator[None]:
    """No write may fail."""
    done = threading.Event()

    def repeat() -> None:
        while not done.wait(pause):
            write(kv, "steady", LARGE[:size])

    with Client(cluster.placement, timeout=PATIENCE) as kv, ThreadPoolExecutor() as pool:
        write(kv, "steady")
        writer = pool.submit(repeat)
        try:
            yield
        finally:
            done.set()
        writer.result()


@contextmanager
def stable_leader(machines: Machines) -> Iterator[str]:
    """The leader must not give way, and placement must not move it."""
    leader, moves = leader_of(machines), logged(machines, GIVES_WAY)
    transfers = metric(leader, "raft_transfers_begun_total")
    yield leader
    assert logged(machines, GIVES_WAY) == moves, leader
    assert metric(leader, "raft_transfers_begun_total") == transfers, leader


def a_pause_of_all_stores_is_no_stall(machines: Machines) -> None:
    """https://github.com/cockroachdb/cockroach/pull/101648: a pause counts as a disk stall."""
    with stable_leader(machines), writing(machines, pause=0.005):
        for seconds in (1, 1, 4):
            with machines.paused(*machines.stores):
                time.sleep(seconds)
            time.sleep(1)


def reordered_packets_move_no_leader(machines: Machines) -> None:
    """https://github.com/tikv/tikv/issues/18677: delay in the network raises the slow score."""
    with stable_leader(machines) as leader, writing(machines, 30_000, pause=0.01):
        with machines.narrowed(leader, "3mbit", "numgen random mod 10 0"):
            time.sleep(FAULT_SECONDS)
            assert "dropped 0," in machines.shell(leader, "tc -s qdisc show dev eth0")
        time.sleep(3)  # the window of the loss detector
        for store in followers(machines, leader):
            assert "OFOQueue" in machines.shell(store, "nstat -as TcpExtTCPOFOQueue")


def losses_of_another_program_move_no_leader(machines: Machines) -> None:
    """A variant of https://github.com/tikv/tikv/issues/18677: only a scraper's packets suffer."""
    scraper = """if True:
        import http.client, sys, time
        server = http.client.HTTPConnection(sys.argv[1], source_address=("", int(sys.argv[2])))
        for _ in range(3000):
            server.request("GET", "/readyz")
            server.getresponse().read()
            time.sleep(0.02)
    """
    with stable_leader(machines) as leader, writing(machines), ExitStack() as stack:
        for store in machines.stores:
            side = "sport" if store == leader else "dport"
            packets = f"tcp {side} 5000-5003 numgen random mod 6 0"
            stack.enter_context(machines.dropping(store, packets))
        for port, store in enumerate(followers(machines, leader) * 2, start=5000):
            command = [*machines.enter[leader], sys.executable, "-c", scraper, store, str(port)]
            stack.callback(stack.enter_context(subprocess.Popen(command)).kill)
        time.sleep(FAULT_SECONDS)


def feeding_a_restarted_store_moves_no_leader(machines: Machines) -> None:
    """https://github.com/tikv/tikv/issues/18605: a store returns, and a healthy one is evicted."""
    with stable_leader(machines) as leader, writing(machines), ExitStack() as stack:
        kv = stack.enter_context(Client(machines.placement, timeout=PATIENCE))
        with machines.killed(followers(machines, leader)[0]):
            for number in range(20):
                write(kv, f"missed/{number}", LARGE)
            stack.enter_context(machines.narrowed(leader, "10mbit"))


def a_lossy_follower_moves_no_leader(machines: Machines) -> None:
    """https://github.com/etcd-io/etcd/issues/9563: a broken follower causes elections."""
    with stable_leader(machines) as leader, writing(machines):
        follower = followers(machines, leader)[0]
        for packets, seconds in (("", 3), ("numgen random mod 2 0", FAULT_SECONDS)):
            with machines.dropping(follower, packets):
                time.sleep(seconds)
        assert leader_of(machines) == leader


def a_lossy_leader_gives_way_without_placement(machines: Machines) -> None:
    """https://github.com/tikv/tikv/issues/19760: without PD, a slow store keeps its leaders."""
    with writing(machines, 20_000), machines.killed(machines.placement):
        leader = leader_of(machines)
        with machines.dropping(leader, "numgen random mod 10 0"):
            until(lambda: leader_of(machines) != leader)


def leaders_with_only_heartbeats_give_way_in_turn(machines: Machines) -> None:
    """https://github.com/hashicorp/raft/issues/612: a leader sends heartbeats, but no entries."""
    with Client(machines.placement, timeout=PATIENCE) as kv:
        for _ in range(2):
            write(kv, "jumbo", LARGE[:20_000])
            leader = leader_of(machines)
            with machines.dropping(leader, "ip length gt 8500"):
                write(kv, "jumbo", LARGE[:20_000])
                assert leader_of(machines) != leader
    assert logged(machines, "only heartbeats have reached a quorum")
    doctor = subprocess.run(machines.command("doctor"), capture_output=True, text=True)
    assert "only heartbeats" in doctor.stdout, doctor.stdout


@pytest.fixture(scope="module")
def run_case(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callable[[Case], str]]:
    if not shutil.which("nft") or subprocess.run([*UNSHARE, "true"]).returncode:
        pytest.skip("these cases need nftables and network namespaces")
    with case_runner(tmp_path_factory.mktemp("machines")) as run:
        yield run


@pytest.mark.parametrize(
    "case",
    [
        reordered_packets_move_no_leader,
        losses_of_another_program_move_no_leader,
        a_pause_of_all_stores_is_no_stall,
        feeding_a_restarted_store_moves_no_leader,
        a_lossy_follower_moves_no_leader,
        a_lossy_leader_gives_way_without_placement,
        leaders_with_only_heartbeats_give_way_in_turn,
    ],
)
def test_health(run_case: Callable[[Case], str], case: Case) -> None:
    if failure := run_case(case):
        pytest.fail(failure, pytrace=False)


class Caller:
    """One connection to the leader of a key, without the client's retries and limits."""

    def __init__(self, cluster: Cluster, key: str) -> None:
        self.store = cluster.leader(key)
        self._key = key.encode()
        options = [("grpc.use_local_subchannel_pool", 1), ("grpc.http2.bdp_probe", 0)]
        self._channel = grpc.insecure_channel(self.store, options)
        self.call = self._method(self._channel.unary_unary, "Call", pb.Response)
        self.stream = self._method(self._channel.stream_stream, "Stream", pb.ResponseFrame)
        routes = self._method(self._channel.unary_unary, "Routes", pb.RoutesResponse)
        self._region = routes(pb.RoutesRequest(start=self._key, limit=1)).regions[0]

    def put(self, size: int) -> pb.Request:
        batch = pb.WriteBatch(writes=[pb.Write(key=self._key, value=LARGE[:size])])
        return self._request(writes=batch.SerializeToString())

    def get(self) -> pb.Request:
        return self._request(gets=pb.Gets(keys=[self._key]))

    def close(self) -> None:
        self._channel.close()

    def _request(self, **fields: Any) -> pb.Request:
        return pb.Request(region=self._region.region, epoch=self._region.epoch, **fields)

    @staticmethod
    def _method(kind: Any, name: str, answer: Any) -> Any:
        path = f"/flotilla.kv.v1.Kv/{name}"
        return kind(path, lambda message: message.SerializeToString(), answer.FromString)


def frames(requests: list[pb.Request]) -> Iterator[pb.RequestFrame]:
    for number, request in enumerate(requests, start=1):
        frame = pb.RequestFrame(requests=[request])
        frame.requests[0].id = number
        yield frame


def total(cluster: Cluster, name: str) -> float:
    return sum(metric(store, name) for store in cluster.stores)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """One region, and no clients of other tests."""
    with Cluster(tmp_path_factory.mktemp("permits"), stores=3).running() as cluster:
        cluster.await_feature_level()
        yield cluster


@contextmanager
def no_leak(cluster: Cluster) -> Iterator[None]:
    """Afterwards the leader's store holds nothing, and admits a large write."""
    store = cluster.leader("permit")
    yield
    until(lambda: total(cluster, "raft_proposal_bytes") == 0)
    until(lambda: total(cluster, "watch_subscriptions") == 0)
    # The streams from other stores keep buffers, which count in the same budget.
    with cluster.killed(*followers(cluster, store)):
        until(lambda: metric(store, "server_memory_used_bytes") <= SCRAPE_BYTES)
    cluster.lead("permit", store)
    with Client(cluster.placement, timeout=PATIENCE) as kv:
        write(kv, "permit", LARGE)
        assert read(kv, "permit") == LARGE


@pytest.mark.parametrize("has_quorum", [True, False])
def test_cancelled_and_refused_calls_leak_nothing(cluster: Cluster, has_quorum: bool) -> None:
    """https://github.com/tikv/tikv/issues/20009: early returns and cancellations leak."""
    cancelled = 'request_errors_total(?=.*"cancelled")'
    # The connection stays open, so its end cannot hide a leak.
    with closing(Caller(cluster, "permit")) as caller, no_leak(cluster):
        until(lambda: not caller.call(caller.put(50_000)).HasField("error"))
        misrouted, malformed = caller.put(50_000), caller.put(0)
        misrouted.region += 1000
        malformed.writes = b"\xff" * 50_000
        requests = [caller.put(50_000), caller.get(), misrouted, malformed] * 50
        with cluster.paused(*([] if has_quorum else followers(cluster, caller.store))):
            stream = caller.stream(frames(requests), timeout=PATIENCE)
            calls = [caller.call.future(each, timeout=PATIENCE) for each in requests]
            assert calls[102].result().HasField("error")
            next(stream)
            for call in [stream, *calls]:
                call.cancel()
        if not has_quorum:
            until(lambda: metric(caller.store, cancelled))


def test_a_store_recovers_from_a_full_limit(cluster: Cluster) -> None:
    """https://github.com/tikv/tikv/issues/20074: a full quota never drains, and all get `busy`."""
    with closing(Caller(cluster, "permit")) as caller, no_leak(cluster):
        before = metric(caller.store, "server_busy_total")
        requests = [caller.put(1)] * 10_000 + [caller.put(len(LARGE))] * 160
        burst = [frame.requests[0] for frame in frames(requests)]
        sent = [burst[:10_000], *([request] for request in burst[10_000:])]
        with cluster.paused(*followers(cluster, caller.store)):
            stream = caller.stream((pb.RequestFrame(requests=x) for x in sent), timeout=PATIENCE)
            answers = list(next(stream).responses)
        answers += [answer for frame in stream for answer in frame.responses]
        assert sorted(answer.id for answer in answers) == [request.id for request in burst]
        busy = sum("BUSY" in str(answer.error) for answer in answers)
        assert 0 < busy == metric(caller.store, "server_busy_total") - before


def test_readers_that_leave_with_unread_answers_leak_nothing(cluster: Cluster) -> None:
    """https://github.com/tikv/tikv/issues/10411: a dropped change feed keeps its quota."""
    with no_leak(cluster), ExitStack() as stack:
        kv = stack.enter_context(Client(cluster.placement, timeout=PATIENCE))
        stack.enter_context(kv.watch(prefix("feed")))
        caller = stack.enter_context(closing(Caller(cluster, "feed")))
        # A gateway keeps its stream of watches, and so its buffer, until `no_leak` kills it.
        gateway = followers(cluster, caller.store)[0]
        http = stack.enter_context(closing(HTTPConnection(gateway, timeout=PATIENCE)))
        http.request("POST", "/v1/watch", json.dumps({"prefix": "feed"}))
        assert b"progress" in stack.enter_context(http.getresponse()).readline()
        for _ in range(20):
            write(kv, "feed", LARGE)
        stream = caller.stream(frames([caller.get()] * 40), timeout=PATIENCE)
        until(lambda: metric(caller.store, "server_memory_used_bytes") > 4 * len(LARGE))
        assert stream.is_active()


def test_a_flood_starves_neither_a_session_nor_a_large_write(cluster: Cluster) -> None:
    """https://github.com/etcd-io/etcd/issues/11886: renewed leases expire under load."""
    done = threading.Event()

    def flood() -> int:
        with closing(Caller(cluster, "flood")) as caller:
            burst = [frame.requests[0] for frame in frames([caller.put(100)] * 2000)]
            applied = 0
            while not done.is_set():
                for frame in caller.stream(iter([pb.RequestFrame(requests=burst)]), PATIENCE):
                    applied += sum(not each.HasField("error") for each in frame.responses)
            return applied

    with (
        no_leak(cluster),
        Client(cluster.placement, timeout=PATIENCE) as kv,
        kv.session(ttl=6) as session,
        ThreadPoolExecutor() as pool,
    ):
        session.put("flood/owner", "alive")
        floods = [pool.submit(flood) for _ in range(4)]
        try:
            kv.put("flood/clock", "", ttl=7)
            until(lambda: write(kv, "flood/large", LARGE) and not kv.get("flood/clock"))
            assert read(kv, "flood/owner") == b"alive"
        finally:
            done.set()
        assert all(each.result() for each in floods)
