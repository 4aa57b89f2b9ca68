"""The three outcomes and exactly once, with lost answers and dead servers."""

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import count

import pytest
from cluster import PATIENCE, Cluster, read, until, write
from network import Network

from flotilla import (
    Client,
    InvalidError,
    UnavailableError,
    UnknownOutcomeError,
    Watch,
    op,
    prefix,
)
from flotilla._deadline import Deadline
from flotilla._retry import call
from flotilla._tasks import block
from flotilla.proto import kv_pb2 as pb


def test_a_plain_put_is_not_repeated(kv: Client, network: Network) -> None:
    answers = count(1)
    network.loses_answer = lambda request: request.writes and next(answers)
    revision = kv.put("lost/put", "x")
    assert next(answers) <= 2  # a slow store's answer is lost by a timeout instead
    record = kv.get("lost/put")
    assert record
    assert (record.value, record.mod_revision, record.version) == (b"x", revision, 1)


def test_a_put_that_arrives_after_its_repetition_is_refused(kv: Client, network: Network) -> None:
    late = pb.Request()

    def delay_first_write(request: pb.Request) -> bool:
        is_first = bool(request.writes) and not late.writes
        if is_first:
            late.CopyFrom(request)
        return is_first

    network.loses_request = delay_first_write
    kv.put("lost/late", "old")
    kv.put("lost/late", "new")
    with pytest.raises(UnavailableError):
        block(call(kv._router, b"lost/late", late, Deadline(1)))
    assert read(kv, "lost/late") == b"new"


def test_a_put_is_settled_after_a_split(kv: Client, cluster: Cluster, network: Network) -> None:
    def split(request: pb.Request) -> bool:
        if request.writes:
            cluster.split("lost/settled/m")
        return bool(request.writes)

    network.loses_answer = split
    revision = kv.put("lost/settled/z", "x")
    record = kv.get("lost/settled/z")
    assert record
    assert record.mod_revision == revision


def test_counters_are_exact_with_lost_answers(kv: Client, network: Network) -> None:
    answers = count()
    network.loses_answer = lambda _: next(answers) % 3 == 0
    with ThreadPoolExecutor(8) as pool:
        assert sorted(pool.map(kv.add, ["lost/sum"] * 100)) == list(range(1, 101))


def test_the_first_answer_comes_after_a_split(
    kv: Client, cluster: Cluster, network: Network
) -> None:
    network.lose_next_answer(lambda _: cluster.split("lost/split/m"))
    result = kv.txn(then=[op.add("lost/split/z"), op.add("lost/split/a")])
    assert [one.records[0].value for one in result.results] == [b"1", b"1"]
    assert cluster.region("lost/split/a")["region"] != cluster.region("lost/split/z")["region"]


def test_a_forgotten_answer_is_unknown(kv: Client, network: Network) -> None:
    def expire(request: pb.Request) -> None:
        session = pb.Session(id=request.txns[0].once.session)
        end = pb.Txn(session=session, then=[pb.Op(kind=pb.Op.END_SESSION, key=b"lost/once")])
        block(call(kv._router, b"lost/once", pb.Request(txns=[end]), Deadline(PATIENCE)))

    network.lose_next_answer(expire)
    with pytest.raises(UnknownOutcomeError, match="expired"):
        kv.add("lost/once")
    # This one meets the same expired session, but with its first attempt.
    assert kv.add("lost/once") == 2


def test_at_the_deadline_only_writes_are_unknown(kv: Client, network: Network) -> None:
    kv.add("lost/all")
    network.loses_request = lambda _: True
    with pytest.raises(UnavailableError):
        kv.get("lost/all", timeout=0.1)
    with pytest.raises(UnknownOutcomeError):
        kv.add("lost/all", timeout=1)


@pytest.mark.parametrize("fault", ["killed", "paused"])
def test_all_goes_on_through_split_merge_and_a_dead_leader(
    kv: Client, cluster: Cluster, fault: str
) -> None:
    keys = [f"{fault}/sum/{name}" for name in "az"]
    border = f"{fault}/sum/m"
    sums: dict[str, list[int]] = {key: [] for key in keys}
    seen: dict[str, list[int]] = {key: [] for key in keys}
    stop = threading.Event()

    def add(key: str) -> None:
        while not stop.wait(0.02):
            sums[key].append(kv.add(key))

    def follow(watch: Watch) -> None:
        for (event,) in watch:
            assert event.record
            seen[event.key.decode()].append(int(event.record.value))

    def progress() -> None:
        goal = {key: len(sums[key]) + 5 for key in keys}
        until(
            lambda: (
                any(job.done() for job in jobs) or all(len(seen[key]) > goal[key] for key in keys)
            )
        )

    with (
        ThreadPoolExecutor(5) as pool,
        kv.watch(prefix(f"{fault}/sum/")) as watch,
        kv.lock(f"{fault}/the", ttl=PATIENCE) as lock,
        kv.session(ttl=9) as session,
    ):
        session.put(f"{fault}/up", "yes")
        jobs = [pool.submit(follow, watch), *(pool.submit(add, key) for key in keys * 2)]
        try:
            progress()
            cluster.split(border)
            progress()
            with getattr(cluster, fault)(cluster.leader(border)):
                progress()
            cluster.merge(border)
            progress()
        finally:
            stop.set()
        for job in jobs[1:]:
            job.result()
        until(lambda: jobs[0].done() or all(len(seen[key]) >= len(sums[key]) for key in keys))
        until(lambda: session.remaining() > 7)
        assert read(kv, f"{fault}/up") == b"yes"
        assert not lock.lost.is_set()
    jobs[0].result()
    for key in keys:
        assert seen[key] == sorted(sums[key]) == list(range(1, len(sums[key]) + 1))


def test_stores_are_enough(kv: Client, cluster: Cluster) -> None:
    kv.add("alone")
    addresses = [cluster.placement, cluster.stores[0]]
    with cluster.killed(cluster.placement), Client(addresses, timeout=PATIENCE) as new:
        assert (kv.add("alone"), new.add("alone")) == (2, 3)


@pytest.fixture(scope="module")
def other(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("other"), stores=1).running() as cluster:
        yield cluster


def test_another_cluster_is_never_used(kv: Client, cluster: Cluster, other: Cluster) -> None:
    ours = cluster.kv("status")[0]["cluster"]
    with Client(other.stores, cluster_id=ours) as wrong, pytest.raises(UnavailableError):
        wrong.put("foreign", "x", timeout=0.3)
    with Client([other.placement, cluster.placement], cluster_id=ours, timeout=PATIENCE) as named:
        write(named, "foreign", "ours")

    def two_clusters_are_refused() -> bool:
        with Client([other.placement, cluster.placement], timeout=PATIENCE) as unnamed:
            try:
                unnamed.get("foreign")
            except InvalidError as error:
                return "several clusters" in str(error)
        return False  # the second address was too slow

    until(two_clusters_are_refused)
    assert other.kv("scan", "f", "g") == []
    assert (read(kv, "foreign"), kv.cluster_id) == (b"ours", ours)


def test_a_put_that_finds_no_connection_is_repeated(other: Cluster) -> None:
    with Client(other.placement, timeout=PATIENCE) as kv, ThreadPoolExecutor() as pool:
        assert kv.get("late") is None
        with other.killed(other.stores[0]):
            with pytest.raises(UnavailableError):
                kv.get("late", timeout=0.5)
            put = pool.submit(kv.put, "late", "x")
        assert kv.get("late", if_revision=put.result())
