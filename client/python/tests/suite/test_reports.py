"""A client keeps making progress, and reports losses, its connection state and its calls."""

from pathlib import Path

from cluster import PATIENCE, Cluster, until, write

from flotilla import Client, prefix

from .workers import Row, Worker

WITH_CACHE = ("rust", "java")
CHAINS = 500


def test_chained_calls_all_finish(worker: Worker, key: str, kv: Client) -> None:
    assert worker("chains", key, CHAINS).number == CHAINS
    assert kv.delete_range(prefix(key)) == CHAINS


def test_a_waiter_that_gives_up_hides_no_loss(worker: Worker, key: str, kv: Client) -> None:
    worker("acquire", key)
    worker("abandon_lost")
    assert not worker("await_lost", 0.05).number
    assert not worker("lock_lost").number
    kv.delete(key + "#lock")
    assert worker("await_lost", PATIENCE).number
    assert worker("lock_lost").number


def test_the_observer_sees_each_call_once(worker: Worker, key: str, cluster: Cluster) -> None:
    worker("connect", cluster.placement, PATIENCE)
    worker("observed")
    worker("put", key, 1)
    worker("get", key, "linearizable")
    worker("read_all", key)
    worker("scan", key)
    worker("delete", key)
    worker("mq_create_topic", "observed", worker.language)
    assert worker.attempt("put", "", 1).outcome == "invalid"
    operations = ["put", "get", "txn", "scan", "delete", "put_topic"]
    seen: list[Row] = []
    microseconds = []

    def has_all() -> bool:
        answer = worker("observed")
        seen.extend(answer.rows)
        microseconds.append(answer.number)
        return len(seen) > len(operations)

    until(has_all)
    wanted = [*((operation, "ok") for operation in operations), ("put", "invalid")]
    assert sorted(row[:2] for row in seen) == sorted(wanted)
    assert all(attempts >= 1 for _, outcome, attempts in seen if outcome == "ok")
    assert sum(microseconds) > 0


def test_idle_clients_report_a_lost_a_replaced_and_a_returned_cluster(
    workers: list[Worker], tmp_path: Path
) -> None:
    def states(worker: Worker) -> list[str]:
        seen = [row.value for row in worker("states").rows]
        return seen[1:] if seen[:1] == ["connected"] else seen

    def all_report(state: str) -> None:
        until(lambda: all(states(worker)[-1:] == [state] for worker in workers))
        assert {worker.state() for worker in workers} == {state}

    def ages(value: str) -> list[int]:
        until(lambda: all(it("cache_get", "config/a").rows[0].value == value for it in caches))
        return [worker("cache_get", "config/a").number for worker in caches]

    caches = [worker for worker in workers if worker.language in WITH_CACHE]
    with Cluster(tmp_path, stores=1).running() as cluster:
        cluster.await_feature_level()
        ours = cluster.kv("status")[0]["cluster"]
        cluster.kv("put", "config/a", "old")
        for worker in workers:
            worker("connect", cluster.placement, 10)
            assert worker.value("config/a") == "old"
            worker("listen", f"listener/{worker.language}")
        for worker in caches:
            worker("cache", "config/")

        with cluster.killed(cluster.placement, *cluster.stores):
            all_report("disconnected")
            assert all(age >= 1000 for age in ages("old"))
            with cluster.replacement(tmp_path / "other").running() as other:
                theirs = other.kv("status")[0]["cluster"]
                all_report("other_cluster")
                for worker in workers:
                    worker.send("put", "config/a", "lost")
                for worker in workers:
                    assert worker.receive().outcome in ("not_applied", "invalid"), worker.language
                    text = worker("last_error").rows[0].value
                    assert all(part in text for part in ("another cluster", ours, theirs)), text
                assert all(age >= 1000 for age in ages("old"))

        all_report("connected")
        for worker in workers:
            assert states(worker)[:2] == ["disconnected", "other_cluster"], worker.language
            assert worker.value(f"listener/{worker.language}") == "x"
        with Client(cluster.placement, timeout=PATIENCE) as kv:
            write(kv, "config/a", "new")
        until(lambda: all(age < 2000 for age in ages("new")))
