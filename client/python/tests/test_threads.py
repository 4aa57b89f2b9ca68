"""The blocking client in thread pools, with green threads, and in threads that wait."""

import asyncio
import contextvars
import subprocess
import sys
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from multiprocessing.pool import ThreadPool
from types import SimpleNamespace

import pytest
from cluster import PATIENCE, Cluster, until
from network import Network

from flotilla import Client, InvalidError, Lock, UnavailableError, aio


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
    def refused(call: Callable[..., object], *arguments: object) -> None:
        with pytest.raises(RuntimeError, match="another task"):
            call(*arguments)

    async def in_tasks(lock: Lock) -> None:
        async def intrude() -> None:
            refused(lock.acquire)
            with pytest.raises(RuntimeError, match="does not hold"):
                lock.release()

        with lock, lock:
            await asyncio.create_task(intrude())
            refused(contextvars.copy_context().run, lock.acquire)  # as a greenlet or a task of Trio

    for lock in [kv.lock("tasks", ttl=PATIENCE), kv.election("tasks").candidate(ttl=PATIENCE)]:
        asyncio.run(in_tasks(lock))
        with ThreadPoolExecutor(1) as pool:
            assert pool.submit(lock.acquire).result()
            refused(pool.submit(lock.acquire).result)  # as `run_in_executor`
            refused(pool.submit(contextvars.copy_context().run, lock.acquire).result)  # `to_thread`
            pool.submit(lock.release).result()
        with ThreadPool(1) as threads:
            assert threads.apply(lock.acquire)
            refused(threads.apply, lock.acquire)
            threads.apply(lock.release)
        assert lock.holder() is None


def test_no_caller_waits_for_itself_without_a_limit(
    kv: Client, cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def in_asyncio() -> None:
        async with (
            aio.Client(cluster.placement, timeout=PATIENCE) as client,
            client.lock("itself", ttl=PATIENCE) as held,
        ):
            for again in (held, client.lock("itself"), client.election("itself").candidate()):
                with pytest.raises(RuntimeError, match="wait for itself"):
                    await again.acquire()
            other = asyncio.create_task(held.acquire())
            assert not (await asyncio.wait([other], timeout=0.2))[0]
            await held.release()
            assert await other

    monkeypatch.setattr("flotilla._lock._HANDOVER_SECONDS", 0.01)
    with kv.lock("itself", ttl=PATIENCE, reentrant=False) as plain:
        for again in (plain, kv.lock("itself")):
            with pytest.raises(RuntimeError, match="wait for itself"):
                again.acquire()
            assert not again.acquire(timeout=0.05)
    lock = kv.lock("itself", ttl=PATIENCE)
    with ThreadPoolExecutor(1) as first, ThreadPoolExecutor(1) as second:
        first.submit(lock.acquire).result()
        with pytest.raises(RuntimeError, match="wait for itself"):
            second.submit(lock.acquire).result()
        second.submit(lock.release).result()
    asyncio.run(in_asyncio())

    monkeypatch.setattr("flotilla._lock._HANDOVER_SECONDS", PATIENCE)
    assert plain.acquire()
    threading.Timer(0.1, plain.release).start()
    assert plain.acquire()


SIGNALS = """
import signal, sys, time
import flotilla

def interrupt(handler):
    signal.signal(signal.SIGALRM, lambda *_: handler())
    signal.setitimer(signal.ITIMER_REAL, 0.2)

with flotilla.Client(sys.argv[1], timeout=60) as kv:
    watch = kv.watch("signals")
    interrupt(lambda: time.sleep(0.5))
    assert watch.poll(0.5) == []
    interrupt(kv.close)
    assert list(watch) == []
"""


def test_a_wait_ends_if_its_time_passes_in_a_signal_handler_or_that_closes_the_client(
    cluster: Cluster,
) -> None:
    subprocess.run([sys.executable, "-c", SIGNALS, cluster.placement], timeout=PATIENCE, check=True)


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
