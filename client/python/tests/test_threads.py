"""The blocking client in thread pools, with green threads, and in threads that wait."""

import contextvars
import subprocess
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
from cluster import PATIENCE, Cluster, until
from network import Network

from flotilla import Client, InvalidError, UnavailableError


def test_a_lock_moves_between_the_threads_of_pools(kv: Client) -> None:
    lock = kv.lock("pool/moves", ttl=PATIENCE)
    with ThreadPoolExecutor(1) as first, ThreadPoolExecutor(1) as second:
        first.submit(lock.acquire).result()
        second.submit(lock.release).result()
        lock.__enter__()
        with pytest.raises(RuntimeError, match="does not hold"):
            second.submit(lock.release).result()
        second.submit(lock.__exit__, None).result()
    assert lock.holder() is None


def test_no_job_releases_the_lock_of_a_running_job(kv: Client) -> None:
    def hold() -> None:
        with lock, pytest.raises(RuntimeError, match="does not hold"):
            pool.submit(lock.release).result()

    lock = kv.lock("pool/running", ttl=PATIENCE)
    with ThreadPoolExecutor(2) as pool:
        pool.submit(hold).result()


def test_another_task_of_the_same_thread_is_not_the_holder(kv: Client) -> None:
    lock = kv.lock("pool/tasks", ttl=PATIENCE)
    with ThreadPoolExecutor(1) as pool:
        assert pool.submit(lock.acquire).result()
        with pytest.raises(RuntimeError, match="another task"):
            pool.submit(contextvars.copy_context().run, lock.acquire).result()  # as `to_thread`
        with pytest.warns(RuntimeWarning, match="another task"):
            assert pool.submit(lock.acquire).result()


def test_a_lock_that_is_not_reentrant_has_no_thread(kv: Client) -> None:
    lock = kv.lock("pool/plain", ttl=PATIENCE, reentrant=False)
    assert [lock.acquire(), lock.acquire(timeout=0)] == [True, False]
    with ThreadPoolExecutor(1) as pool:
        pool.submit(lock.release).result()
    assert lock.holder() is None


def test_waits_without_a_limit_survive_an_outage(
    network: Network, cluster: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    with ThreadPoolExecutor(5) as pool, Client(cluster.placement, timeout=2) as kv:
        for name in ("outage/pop", "outage/take"):
            kv.queue(name).push("item", timeout=PATIENCE)
        network.loses_request = lambda _: True
        calls: list[Callable[[], object]] = [
            kv.lock("outage/lock").acquire,
            kv.election("outage/lock").leader_after,
            kv.queue("outage/pop").pop,
            kv.queue("outage/take").take,
            kv.barrier("outage/barrier", 1).wait,
        ]
        waiting = [pool.submit(call) for call in calls]
        with pytest.raises(UnavailableError):
            kv.queue("outage/pop").pop(timeout=0.1)
        until(lambda: caplog.text.count("waiting for the cluster") >= len(calls))
        network.loses_request = lambda _: False
        assert all(each.result(PATIENCE) for each in waiting)


GEVENT = """
from gevent import joinall, monkey, sleep, spawn
monkey.patch_all()
import sys
import flotilla

def count(lock):
    with lock:
        before = int(kv.get("green").value)
        sleep(0.05)
        kv.put("green", str(before + 1))

with flotilla.Client(sys.argv[1], timeout=60) as kv:
    kv.put("green", "0")
    with kv.session(ttl=60) as session:
        session.put("green/session", "")
    assert kv.get("green/session") is None
    assert kv.connection_state() == "connected"
    with kv.watch("green", after=kv.snapshot("green").token) as watch:
        locks = [kv.lock("green", ttl=60) for _ in range(2)]
        joinall([spawn(count, lock) for lock in locks * 2], raise_error=True)
        assert [int(next(watch)[0].record.value) for _ in range(4)] == [1, 2, 3, 4]
"""


def test_locks_and_watches_work_with_gevent(cluster: Cluster) -> None:
    subprocess.run([sys.executable, "-c", GEVENT, cluster.placement], timeout=PATIENCE, check=True)


def test_streams_are_rejected_with_eventlet(kv: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    patcher = SimpleNamespace(is_monkey_patched=lambda name: name == "thread")
    monkeypatch.setitem(sys.modules, "eventlet.patcher", patcher)
    with pytest.raises(InvalidError, match="eventlet"):
        kv.lock("eventlet").acquire()
    with pytest.raises(InvalidError, match="eventlet"):
        kv.watch("eventlet")
    assert kv.lock("eventlet").holder() is None


LATE_CLOSE = """
import atexit, sys, threading

def stop_inside_the_mutex():
    thread = threading.Thread(target=kv._executor.streams.lock.acquire)
    thread.start()
    thread.join()

atexit.register(stop_inside_the_mutex)
import flotilla

def hold():
    with kv.watch("late"), kv.session():
        yield

kv = flotilla.Client(sys.argv[1], timeout=60)
held = hold()
next(held)
"""


def test_a_close_at_the_exit_waits_for_no_stopped_thread(cluster: Cluster) -> None:
    command = [sys.executable, "-c", LATE_CLOSE, cluster.placement]
    subprocess.run(command, timeout=PATIENCE, check=True)
