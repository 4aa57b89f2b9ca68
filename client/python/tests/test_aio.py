"""The client for asyncio."""

import asyncio
import inspect
import threading
from collections.abc import Awaitable, Callable
from typing import Any

import pytest
from cluster import PATIENCE, Cluster, until
from network import Network

from flotilla import Client, InvalidError, LockLostError, UnavailableError, aio, op, prefix

HOUR = 3600  # a lease that hides no leak


def in_loop(test: Callable[[aio.Client, Network], Awaitable[None]]) -> Callable[..., None]:
    def run(cluster: Cluster, network: Network) -> None:
        async def main() -> None:
            async with aio.Client(cluster.placement, timeout=PATIENCE) as kv:
                await asyncio.wait_for(test(kv, network), 3 * PATIENCE)

        asyncio.run(main())

    return run


async def has_records(kv: aio.Client, start: str, count: int) -> None:
    await asyncio.to_thread(until, lambda: len(list(kv._blocking.scan(prefix(start)))) == count)


async def cancel(*tasks: asyncio.Task[Any]) -> None:
    """Cancels again and again, as AnyIO does."""
    while [task for task in tasks if task.cancel()]:
        await asyncio.sleep(0)
    assert all(task.cancelled() for task in tasks)


def test_it_has_the_calls_of_the_blocking_client() -> None:
    for name, method in inspect.getmembers(Client, inspect.isfunction):
        if name == "__init__" or not name.startswith("_"):
            wanted = dict(inspect.signature(method).parameters)
            wanted.pop("reentrant", None)
            assert dict(inspect.signature(getattr(aio.Client, name)).parameters) == wanted


@in_loop
async def test_data_and_sessions(kv: aio.Client, network: Network) -> None:
    sums = await asyncio.gather(*(kv.add("aio/data/a") for _ in range(50)))
    assert sorted(sums) == list(range(1, 51))
    async with kv.session(HOUR) as session:
        ended = asyncio.create_task(session.ended.wait())
        await session.put("aio/data/b", "up")
        records = kv.scan(prefix("aio/data/"), page_size=1)
        assert [record.session async for record in records] == [0, session.id]
        assert not ended.done()
    assert await ended
    assert await kv.get("aio/data/b") is None


@in_loop
async def test_tasks_exclude_each_other(kv: aio.Client, network: Network) -> None:
    async def count(lock: aio.Lock) -> None:
        async with lock:
            before = await kv.add("aio/mutex", 0)
            assert await kv.txn([lock.fence], [op.put("aio/mutex", str(before + 1))])

    locks = [kv.lock("aio/mutex", ttl=HOUR) for _ in range(5)]
    await asyncio.gather(*map(count, locks * 4))
    assert await kv.add("aio/mutex", 0) == 20


@in_loop
async def test_many_waiters_need_few_threads(kv: aio.Client, network: Network) -> None:
    async with kv.lock("aio/many", ttl=HOUR):
        before = threading.active_count()
        tasks = [asyncio.create_task(kv.lock("aio/many", ttl=HOUR).acquire()) for _ in range(500)]
        await has_records(kv, "aio/many", 2)
        assert not await kv.lock("aio/many").acquire(timeout=0.05)
        assert threading.active_count() < before + 50
        await cancel(*tasks)
    await has_records(kv, "aio/many", 0)


@in_loop
async def test_a_task_that_is_cancelled_at_any_request_leaves_nothing(
    kv: aio.Client, network: Network
) -> None:
    async def work() -> None:
        async with kv.lock("aio/cancel/lock", ttl=HOUR), kv.session(HOUR) as session:
            await session.put("aio/cancel/record", "")
        taken = await queue.take(ttl=HOUR)
        assert taken
        await taken.release()

    async def is_cancelled_at(request: int) -> bool:
        task, loop = asyncio.create_task(work()), asyncio.get_running_loop()
        countdown = iter(range(request, -1, -1))

        def count(_: object) -> None:
            if next(countdown, None) == 0:
                asyncio.run_coroutine_threadsafe(cancel(task), loop).exception(PATIENCE)

        network.loses_answer = count
        await asyncio.wait([task])
        network.loses_answer = lambda _: False
        assert task.cancelled() or not task.exception()
        await asyncio.to_thread(until, lambda: not kv._runner._running)
        await has_records(kv, "aio/cancel/", 1)
        return task.cancelled()

    queue = kv.queue("aio/cancel/queue")
    await queue.push("item")
    assert sum([await is_cancelled_at(request) for request in range(20)]) >= 10


@in_loop
async def test_a_leader_is_told_of_its_loss(kv: aio.Client, network: Network) -> None:
    election = kv.election("aio/chief")
    observer, term = asyncio.create_task(election.leader_after()), election.candidate(ttl=HOUR)
    await term.acquire()
    leader = await observer
    assert leader
    assert (leader.token, term.lost.is_set()) == (term.token, False)
    await asyncio.gather(term.lost.wait(), kv.delete("aio/chief#lock"))
    with pytest.raises(LockLostError):
        await term.release()


@in_loop
async def test_a_cancelled_read_loses_no_event(kv: aio.Client, network: Network) -> None:
    async with kv.watch("aio/watched") as watch:
        reader = asyncio.create_task(watch.poll(None))
        await asyncio.sleep(0.05)
        await cancel(reader)
        revision = await kv.put("aio/watched", "")
        async with kv.watch("aio/watched", after=watch.token) as resumed:
            assert (await anext(resumed))[0].revision == revision
        assert (await anext(watch))[0].revision == revision
        assert await watch.poll(0) == []
    assert [events async for events in watch] == []


@in_loop
async def test_an_exception_returns_a_taken_item(kv: aio.Client, network: Network) -> None:
    async def consume(parse: Callable[[bytes], object]) -> object:
        taken = await queue.take(ttl=HOUR, timeout=0)
        assert taken
        async with taken:
            return parse(taken.item)

    queue = kv.queue("aio/jobs")
    await queue.push("text")
    with pytest.raises(ValueError, match="text"):
        await consume(int)
    assert await consume(bytes.decode) == "text"
    await has_records(kv, "aio/jobs", 0)


@in_loop
async def test_a_cancelled_arrival_counts_once(kv: aio.Client, network: Network) -> None:
    first, second = kv.barrier("aio/meet", 2), kv.barrier("aio/meet", 2)
    task = asyncio.create_task(first.wait())
    await has_records(kv, "aio/meet", 1)
    await cancel(task)
    assert not await first.wait(timeout=0.05)
    assert all(await asyncio.gather(first.wait(), second.wait()))
    assert await kv.add("aio/meet#barrier", 0) == 2


@in_loop
async def test_the_timeout_includes_the_wait_for_a_turn(kv: aio.Client, network: Network) -> None:
    proceed = threading.Event()
    await kv.get("aio/busy")
    network.loses_request = lambda _: not proceed.wait(PATIENCE)
    reads = asyncio.gather(*(kv.get("aio/busy") for _ in range(600)))
    await asyncio.sleep(0)
    with pytest.raises(UnavailableError, match="busy"):
        await kv.put("aio/busy", "", timeout=0.05)
    proceed.set()
    await reads
    assert await kv.get("aio/busy") is None


@in_loop
async def test_closing_ends_the_tasks_that_wait(kv: aio.Client, network: Network) -> None:
    await kv.lock("aio/close/lock", ttl=HOUR).acquire()
    watch = await kv.watch("aio/close/watch")
    waits = asyncio.gather(
        watch.poll(None),
        kv.queue("aio/close/queue").take(),
        kv.barrier("aio/close/barrier", 2).wait(),
        *(kv.lock("aio/close/lock").acquire() for _ in range(2)),
        return_exceptions=True,
    )
    await has_records(kv, "aio/close/", 3)
    await kv.close()
    assert [type(result) for result in await waits] == [list, *[InvalidError] * 4]


@in_loop
async def test_a_cancelled_write_is_not_repeated_after_its_lock_is_released(
    kv: aio.Client, network: Network
) -> None:
    sent = threading.Event()

    def loses(request: object) -> bool:
        if is_late := "stale value" in str(request):
            sent.set()
        return is_late

    async def work() -> None:
        async with kv.lock("aio/late", ttl=HOUR):
            await kv.txn(then=[op.put("aio/late", "stale value")], timeout=HOUR)

    network.loses_request = loses
    task = asyncio.create_task(work())
    assert await asyncio.to_thread(sent.wait, PATIENCE)
    await cancel(task)
    async with kv.lock("aio/late", ttl=HOUR):
        network.loses_request = lambda _: False
        await asyncio.sleep(0.5)  # longer than the pause before a retry
        assert await kv.get("aio/late") is None
