"""What each client does by itself, on a healthy cluster."""

import subprocess
from pathlib import Path

from cluster import PATIENCE, Cluster, metric, until, write

from flotilla import Client, prefix
from flotilla._token import Token

from .workers import Row, Worker


def test_an_empty_value_is_not_a_delete(worker: Worker, key: str) -> None:
    revision = worker("put", key, "").number
    for consistency in ("linearizable", "lease", "follower"):
        assert worker("get", key, consistency).rows == [Row(key, "", revision)]
    assert worker("delete", key).number > revision
    assert worker.value(key) is None


def test_limits(worker: Worker, key: str) -> None:
    longest, largest = key.ljust(4096, "k"), "v" * 2**20
    for record in [("", ""), (longest + "k", ""), (key, largest + "v")]:
        assert worker.attempt("put", *record).outcome == "invalid"
    worker("put", longest, largest)
    assert worker.value(longest) == largest


def test_a_transaction_applies_all_or_nothing(worker: Worker, key: str) -> None:
    a, b = key + "a", key + "b"
    revision = worker("swap", [[a, 1, 0], [b, "x", 0]]).number
    assert worker.attempt("swap", [[a, 2, revision], [b, 2, 0]]).outcome == "not_applied"
    assert worker.attempt("increment", b).outcome == "not_applied"
    assert worker("read_all", key).rows == [Row(a, "1", revision), Row(b, "x", revision)]


def test_calls_follow_a_split(worker: Worker, key: str, cluster: Cluster) -> None:
    keys = [key + name for name in "azé"]  # as signed bytes, the last would be the first
    worker("watch", key)
    rows = [Row(each, "0", worker("put", each, 0).number) for each in keys]
    assert worker.events(3) == rows
    cluster.split(keys[1])
    assert worker("multi_get", [key, *keys[::-1]]).rows == rows[::-1]
    assert worker("scan", key).rows == rows
    assert worker("scan", key, True).rows == rows[::-1]
    assert worker.attempt("swap", rows).outcome == "cross_region"
    rows = [Row(each, "1", worker("increment", each).number) for each in keys]
    assert sorted(worker.events(3)) == rows


def test_a_range_delete_takes_only_what_its_caller_meant(
    worker: Worker, key: str, kv: Client, cluster: Cluster
) -> None:
    def left() -> list[str]:
        return [row.key.removeprefix(key) for row in worker("scan", key).rows]

    worker("put", key + "a", 1)
    worker("acquire", key + "n")
    worker("next_sequence", key + "z", 1)
    cluster.split(key + "m")
    assert worker.attempt("delete_prefix", "").outcome == "invalid"
    for options in [[], ["keep_locks"], ["include_sequences"]]:
        assert worker.attempt("delete_prefix", key, *options).outcome == "protected"
    assert left() == ["a", "n#lock", "z#seq"]
    assert worker("delete_prefix", key, "keep_locks", "keep_sequences").number == 1
    assert worker("delete_prefix", key, "keep_locks", "include_sequences").number == 1
    assert left() == ["n#lock"]
    assert worker("delete_prefix", key, "include_locks").number == 1

    write(kv, "/oxen")
    write(kv, "/oxia/suite")
    assert worker.attempt("delete_prefix", "/ox").outcome == "protected"
    assert worker("delete_prefix", "/ox", "keep_services").number == 1
    assert worker("delete_prefix", "/oxia/suite").number == 1


def test_a_new_sequence_begins_high_after_a_load_and_at_0_after_a_reset(
    workers: list[Worker], tmp_path: Path
) -> None:
    dump = tmp_path / "dump"
    dump.write_text('{"key":"a","value":"1","mod_revision":1}\n')
    with Cluster(tmp_path, stores=1).running() as cluster:
        cluster.await_feature_level()
        cluster.kv("load", str(dump))
        for worker in workers:
            name = worker.language
            worker("connect", cluster.placement, PATIENCE)
            latest = worker("latest_sequence", name).number
            assert 10**12 <= latest <= worker("next_sequence", name, 1).number, name
            worker("reset_sequence", name)
            assert worker("latest_sequence", name).number == 0
            assert worker("next_sequence", name, 1).number == 0


def test_a_record_with_a_ttl_expires(worker: Worker, key: str) -> None:
    worker("watch", key)
    worker("put", key, "short", 1)
    assert [event.value for event in worker.events(2)] == ["short", ""]


def test_a_watch_reports_changes_that_no_replica_has(worker: Worker, key: str) -> None:
    worker("watch", key, Token.at(prefix(key), 2**60).text(None))
    until(lambda: worker.attempt("poll").outcome == "compacted")


def test_closed_watches_leave_nothing_on_either_side(
    worker: Worker, key: str, kv: Client, cluster: Cluster
) -> None:
    def resources() -> float:
        subscriptions = sum(metric(store, "watch_subscriptions") for store in cluster.stores)
        return subscriptions + worker.driver.threads()

    before = resources()
    for _ in range(150):
        worker("watch", key)
    until(lambda: resources() < before + 50)
    revision = write(kv, key, "1")
    assert worker.events(1) == [Row(key, "1", revision)]


def test_the_end_of_a_session_deletes_its_records(worker: Worker, key: str) -> None:
    worker("open_session", 10 * PATIENCE)
    worker("session_put", key, "up")
    assert worker.value(key) == "up"
    worker("end_session")
    assert worker.value(key) is None


def test_an_owner_is_told_that_its_session_has_ended(
    workers: list[Worker], key: str, kv: Client, cluster: Cluster
) -> None:
    for worker in workers:
        worker("open_session", 9)
        worker("session_put", key, "up")
        assert not worker("session_ended").number
        record = kv.get(key)
        assert record
        cluster.kv("session", "end", str(record.session))
    until(lambda: all(worker("session_ended").number for worker in workers))
    for worker in workers:
        assert worker.attempt("session_put", key, "up").outcome == "not_applied"


def test_a_renewal_by_id_notices_the_loss_of_any_part(
    worker: Worker, key: str, kv: Client, cluster: Cluster
) -> None:
    def renews() -> bool:
        return subprocess.run(cluster.command("session", "renew", session)).returncode == 0

    cluster.split(key + "m")
    for lost in "az":
        # The owner's first renewal, which would end the session everywhere, comes after 30 s.
        worker("open_session", 10 * PATIENCE)
        worker("session_put", key + "a", "up")
        worker("session_put", key + "z", "up")
        record = kv.get(key + "a")
        assert record
        session = str(record.session)
        assert renews()
        cluster.kv("session", "end", session, "--prefix", key + lost)
        assert len(worker("scan", key).rows) == 1
        assert not renews()
        worker("end_session")


def test_a_holder_is_told_that_its_record_is_deleted(worker: Worker, key: str, kv: Client) -> None:
    worker("acquire", key)
    worker("fenced_put", key, 1)
    assert not worker("lock_lost").number
    kv.delete(key + "#lock")
    until(lambda: worker("lock_lost").number)
    assert worker.attempt("fenced_put", key, 2).outcome == "not_applied"
    assert worker.value(key) == "1"


def test_a_waiter_that_gives_up_leaves_no_record(worker: Worker, key: str, kv: Client) -> None:
    with kv.lock(key, ttl=PATIENCE):
        assert worker.attempt("acquire", key, 0.3).outcome == "not_applied"
    until(lambda: not worker("scan", key).rows)


def test_giving_up_races_with_acquiring(worker: Worker, key: str, kv: Client) -> None:
    for millis in range(1, 30, 2):
        with kv.lock(key, ttl=PATIENCE):
            worker.send("acquire", key, millis / 1000, 10 * PATIENCE)
        if worker.receive().outcome == "ok":
            worker("fenced_put", key, millis)
            worker("release")
        until(lambda: not worker("scan", key + "#").rows)
