"""Records, transactions, counters and scans."""

import subprocess
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from cluster import PATIENCE, Cluster, write

from flotilla import (
    ABSENT,
    Client,
    ConflictError,
    CrossRegionError,
    InvalidError,
    ProtectedError,
    Range,
    Record,
    RefusedError,
    op,
    prefix,
    when,
)
from flotilla._deadline import Deadline
from flotilla._token import Token


def test_the_example_of_the_readme_runs(cluster: Cluster) -> None:
    readme = (Path(__file__).parent.parent / "README.md").read_text()
    example = readme.split("```python")[1].split("```")[0]
    before, after = example.split('"127.0.0.1:7100"')
    program = f"{before}{cluster.placement!r}, timeout={PATIENCE}{after}"
    output = subprocess.check_output([sys.executable, "-c", program], text=True)
    assert "Event(key=b'app/brokers/a'" in output
    assert cluster.kv("get", "app/job/state")[0]["value"] == "done"


def test_put_get_delete(kv: Client) -> None:
    revision = kv.put("plain/ä", b"")
    assert kv.get("plain/ä") == Record("plain/ä".encode(), b"", revision, revision, 1, 0)
    assert kv.delete("plain/ä") > revision
    assert kv.get("plain/ä") is None


def test_expected_revisions(kv: Client) -> None:
    first = kv.put("cas", "1", if_revision=ABSENT)
    second = kv.put("cas", "2", if_revision=first)
    for stale in (ABSENT, first):
        with pytest.raises(ConflictError) as conflict:
            kv.put("cas", "3", if_revision=stale)
        assert conflict.value.current == Record(b"cas", b"2", second, first, 2, 0)
        with pytest.raises(ConflictError):
            kv.delete("cas", if_revision=stale)
        with pytest.raises(ConflictError):
            kv.get("cas", if_revision=stale)
    kv.delete("cas", if_revision=second)
    assert kv.get("cas", if_revision=ABSENT) is None


def test_a_transaction_runs_one_branch(kv: Client) -> None:
    keys = prefix("txn/")
    then = [op.put("txn/a", "1"), op.append("txn/a", "2", ","), op.put_sequential("txn/q", "x")]
    first = kv.txn([when.absent(keys)], then, [op.get(keys)])
    assert first
    assert first.results[2].records[0].key == b"txn/q%020d" % first.revision
    second = kv.txn([when.absent(keys)], then, [op.get(keys)])
    assert not second
    assert [record.value for record in second.results[0].records] == [b"1,2", b"x"]
    assert kv.txn([when.exists("txn/a"), when.value("txn/a", "<", "2"), when.version(keys, ">", 0)])
    assert not kv.txn([when.create_revision(keys, "!=", first.revision)])
    (gone,) = kv.txn(then=[op.delete(keys, previous=True)]).results
    assert (gone.deleted, gone.records) == (2, second.results[0].records)


def test_a_transaction_stays_in_one_region(kv: Client, cluster: Cluster) -> None:
    both = [op.add("cross/a"), op.add("cross/z")]
    kv.txn(then=both)
    cluster.split("cross/m")
    with pytest.raises(CrossRegionError) as refusal:
        kv.txn(then=both)
    assert refusal.value.keys == (b"cross/a", b"cross/z")
    cluster.merge("cross/m")
    assert [one.records[0].value for one in kv.txn(then=both).results] == [b"2", b"2"]


def test_counters_refuse_overflow_and_text(kv: Client) -> None:
    assert kv.add("counter", 2**63 - 1) == 2**63 - 1
    write(kv, "counter/text", "x")
    for key in ("counter", "counter/text"):
        with pytest.raises(RefusedError):
            kv.add(key)
    assert kv.add("counter", -(2**63)) == -1


def test_sequences_are_shared_with_kv(kv: Client, cluster: Cluster) -> None:
    assert kv.latest_sequence("ids") == 0
    assert kv.next_sequence("ids", 10) == range(10)
    cluster.kv("seq", "next", "ids")
    assert kv.latest_sequence("ids") == 11
    kv.reset_sequence("ids")
    assert kv.next_sequence("ids") == range(1)


@pytest.mark.parametrize("reverse", [False, True])
def test_a_scan_survives_splits_and_merges(kv: Client, cluster: Cluster, reverse: bool) -> None:
    stem = f"scan/{reverse}/"
    keys = sorted((f"{stem}{i:02}".encode() for i in range(40)), reverse=reverse)
    kv.txn(then=[op.put(key, key) for key in keys])
    seen = []
    for record in kv.scan(prefix(stem), reverse=reverse, page_size=3):
        seen.append(record.value)
        if len(seen) == 4:
            cluster.split(stem + "10", stem + "20", stem + "30")
        if len(seen) == 14:
            cluster.merge(stem + "20")
    assert seen == keys
    first = kv.scan(prefix(stem), reverse=reverse, keys_only=True, limit=12)
    assert [(record.key, record.value) for record in first] == [(key, b"") for key in keys[:12]]
    assert kv.delete_range(prefix(stem)) == 40
    assert not list(kv.scan(prefix(stem), reverse=reverse))


def test_the_largest_records_pass(kv: Client) -> None:
    records = [(b"large/%04090d" % i, bytes([i]) * 2**20) for i in range(5)]
    for key, value in records:
        kv.put(key, value, ttl=3600)
    assert [(record.key, record.value) for record in kv.scan(prefix("large/"))] == records
    assert [
        (record.key, record.value) for record in kv.snapshot(prefix("large/")).records
    ] == records
    assert kv.txn([when.exists(records[0][0])] + [when.absent("large/")] * 1023)
    assert kv.delete_range(prefix("large/")) == 5


def test_an_attempt_waits_longer_after_a_timeout() -> None:
    deadline = Deadline(30)
    assert deadline.attempt() == 1
    for seconds in (2, 4, 8, 16):
        deadline.attempt_timed_out()
        assert deadline.attempt() == seconds
    deadline.attempt_timed_out()
    assert deadline.attempt() <= 30


def test_many_threads_get_large_results_of_transactions(kv: Client) -> None:
    kv.put("large-result", b"x" * (1 << 20))

    def run(number: int) -> int:
        result = kv.txn(then=[op.put(f"large-result{number}", "1"), op.get("large-result")])
        return len(result.results[1].records[0].value)

    with ThreadPoolExecutor(24) as threads:
        assert set(threads.map(run, range(24))) == {1 << 20}


def test_prefixes_that_end_in_the_last_byte() -> None:
    assert prefix(b"a\xff") == Range(b"a\xff", b"b")
    assert prefix(b"\xff") == Range(b"\xff")
    assert prefix("") == Range()


@pytest.mark.parametrize(
    ("message", "call"),
    [
        ("key: 0 bytes", lambda kv: kv.get("")),
        ("key: 4097 bytes", lambda kv: kv.delete("k" * 4097)),
        ("value: 1048577 bytes", lambda kv: kv.put("k", bytes(2**20 + 1))),
        ("ttl in seconds: 0.999", lambda kv: kv.put("k", "", ttl=0.999)),
        ("ttl in seconds: nan", lambda kv: kv.session(float("nan"))),
        ("revision: -1", lambda kv: kv.put("k", "", if_revision=-1)),
        ("timeout in seconds: 0", lambda kv: kv.get("k", timeout=0)),
        ("end: b'a'", lambda kv: kv.scan(Range("b", "a"))),
        ("limit: -1", lambda kv: kv.scan(limit=-1)),
        ("operations: 0", lambda kv: kv.txn()),
        ("operations: 1025", lambda kv: kv.txn(then=[op.get("k")] * 1025)),
        ("at most 4194304", lambda kv: kv.txn(then=[op.put("k", bytes(2**20))] * 4)),
        ("session", lambda kv: kv.txn(then=[op.put("k", "", ephemeral=True)])),
        ("amount", lambda kv: kv.add("k", 2**63)),
        ("step: 0", lambda kv: kv.next_sequence("k", 0)),
        ("name: 0 bytes", lambda kv: kv.lock("")),
        ("must be the token", lambda kv: kv.watch("k", after="w1.ä")),
        ("not of Range", lambda kv: kv.watch("k", after=kv.snapshot("l").token)),
        ("of cluster x", lambda kv: kv.watch("k", after=Token.at(Range.of("k"), 1).text("x"))),
        ("HOST:PORT", lambda _: Client("")),
        ("closed", lambda kv: kv.close() or kv.get("k")),
    ],
)
def test_bad_input_is_named(kv: Client, message: str, call: Callable[[Client], object]) -> None:
    with pytest.raises(InvalidError, match=message):
        call(kv)


def test_only_the_word_all_deletes_everything(kv: Client) -> None:
    for everything in (prefix(""), Range()):
        with pytest.raises(InvalidError, match="delete_all"):
            op.delete(everything)
    kv.next_sequence("all/ids")
    with pytest.raises(ProtectedError):
        kv.delete_all()
    with pytest.raises(ProtectedError) as raised:
        kv.txn(then=[op.delete(prefix("all/"))])
    assert raised.value.key == b"all/ids#seq"
    assert kv.txn(then=[op.delete(prefix("all/"), include_sequences=True)]).results[0].deleted == 1
