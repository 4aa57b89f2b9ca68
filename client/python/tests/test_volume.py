"""Many tasks share requests, and many watches, locks and sessions share threads."""

import asyncio
import threading
import time
from collections import Counter
from collections.abc import Awaitable, Iterable
from itertools import count
from typing import Any

import pytest
from cluster import PATIENCE, Cluster, until, write
from network import Network
from test_aio import HOUR, has_records, in_loop

from flotilla import Client, RefusedError, UnavailableError, aio, prefix
from flotilla._deadline import Deadline
from flotilla._retry import call
from flotilla._tasks import block, wait
from flotilla._write import write_once
from flotilla.proto.kv_pb2 import Op, Request, Session, Txn, Write

MANY = 200


async def outcomes(calls: Iterable[Awaitable[object]]) -> list[Any]:
    return await asyncio.gather(*calls, return_exceptions=True)


def test_a_burst_with_the_default_timeout_has_only_known_outcomes(
    kv: Client, cluster: Cluster
) -> None:
    async def burst() -> list[object]:
        async with aio.Client(cluster.placement) as client:
            await client.put("burst", "", timeout=PATIENCE)
            return await outcomes(client.put(f"burst/{n}", "x") for n in range(20_000))

    kinds = Counter(map(type, asyncio.run(burst())))
    assert set(kinds) <= {int, UnavailableError}
    assert kinds[int] > 0
    assert kv.delete_range(prefix("burst/")) == kinds[int]


@in_loop
async def test_only_a_write_among_queued_calls_reserves_time(
    kv: aio.Client, network: Network
) -> None:
    async def put_late(queued: float) -> int:
        deadline = Deadline(HOUR, queued)
        deadline.end = time.monotonic() + HOUR / 5
        return await write_once(kv._blocking._router, Write(key=b"volume/late"), deadline)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("flotilla._deadline._RESERVE_SECONDS_MAX", HOUR)
        assert await put_late(queued=0)
        with pytest.raises(UnavailableError):
            await put_late(queued=HOUR / 2)
        patch.setattr(kv._blocking._router, "backlog", 1)
        with pytest.raises(UnavailableError):
            await put_late(queued=0)


def test_pauses_that_share_a_timer_end_independently(monkeypatch: pytest.MonkeyPatch) -> None:
    async def run() -> None:
        for others in (0, 2):
            first, *rest = (asyncio.create_task(wait(0.01)) for _ in range(1 + others))
            await asyncio.sleep(0)
            first.cancel()
            await asyncio.wait_for(outcomes([first, *rest]), PATIENCE)
            assert not any(task.cancelled() for task in rest)

    monkeypatch.setattr("flotilla._tasks._TICK_SECONDS", 0.2)
    asyncio.run(run())


@in_loop
async def test_waiting_calls_share_requests(kv: aio.Client, network: Network) -> None:
    requests: list[Request] = []
    network.loses_request = requests.append
    keys = [f"volume/shared/{n}" for n in range(1000)]
    revisions = await outcomes(kv.put(key, key) for key in keys)
    records = await outcomes(map(kv.get, keys))
    assert [record.mod_revision for record in records] == revisions
    assert [record.value.decode() for record in records] == keys
    assert sorted(await outcomes(kv.add("volume/sum") for _ in keys)) == list(range(1, 1001))
    assert len(requests) < 1000


@in_loop
async def test_shared_puts_outlive_lost_requests_and_answers(
    kv: aio.Client, network: Network
) -> None:
    requests, answers = count(), count()
    network.loses_request = lambda request: request.writes and next(requests) in (1, 4)
    network.loses_answer = lambda request: request.writes and next(answers) % 2 == 0
    keys = [f"volume/lost/{n}" for n in range(MANY)]
    async with kv.watch(prefix("volume/lost/")) as watch:
        revisions = await outcomes(kv.put(key, "") for key in keys)
        events = [(await anext(watch))[0] for _ in keys]
    assert {it.key.decode(): it.revision for it in events} == dict(
        zip(keys, revisions, strict=True)
    )


@in_loop
async def test_one_member_spoils_no_shared_request(kv: aio.Client, network: Network) -> None:
    await kv.put("volume/large", bytes(1 << 20))
    records = await outcomes(kv.get("volume/large") for _ in range(12))  # more than one response
    assert [len(record.value) for record in records] == [1 << 20] * 12
    sums = await outcomes(map(kv.add, ["volume/number", "volume/large"] * 10))
    assert list(map(type, sums)) == [int, RefusedError] * 10
    await kv.delete("volume/large")


@in_loop
async def test_threads_do_not_grow_with_what_tasks_hold(kv: aio.Client, network: Network) -> None:
    before = threading.active_count()
    names = [f"volume/held/{n}" for n in range(MANY)]
    watches = await outcomes(map(kv.watch, names))
    reads = asyncio.gather(*map(anext, watches))
    locks = [kv.lock(name, ttl=HOUR) for name in names]
    assert await outcomes(lock.acquire() for lock in locks) == [True] * MANY
    waiters = asyncio.gather(*(kv.lock(name, ttl=HOUR).acquire() for name in names))
    sessions = [kv.session(HOUR) for _ in names]
    await has_records(kv, "volume/held/", 2 * MANY)
    assert threading.active_count() < before + 50
    revisions = await outcomes(it.put(name, "") for it, name in zip(sessions, names, strict=True))
    assert [event.revision for (event,) in await reads] == revisions
    await asyncio.gather(*(lock.release() for lock in locks))
    assert all(await waiters)


def test_threads_do_not_grow_with_what_a_thread_holds(kv: Client) -> None:
    before = threading.active_count()
    names = [f"volume/blocking/{n}" for n in range(40)]
    watches = [kv.watch(name + "#lock") for name in names]
    locks = [kv.lock(name, ttl=HOUR) for name in names]
    assert all(lock.acquire() for lock in locks)
    until(lambda: threading.active_count() < before + 15)
    kv.delete_range(prefix("volume/blocking/"), include_locks=True)
    assert all(lock.lost.wait(PATIENCE) for lock in locks)
    assert all(watch.poll(PATIENCE) for watch in watches)


def test_a_watch_that_is_not_read_delays_no_other(
    kv: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("flotilla._watch_stream._UNREAD_BYTES_MAX", 2000)
    revisions = []
    with kv.watch("volume/unread") as unread, kv.watch("volume/unread") as read:
        for _ in range(30):
            revisions.append(write(kv, "volume/unread", bytes(1000)))
            assert next(read)[0].revision == revisions[-1]
        assert unread._inbox._bytes < 5000
        assert [next(unread)[0].revision for _ in revisions] == revisions


@in_loop
async def test_locks_share_renewals_and_end_one_by_one(kv: aio.Client, network: Network) -> None:
    def end_one_member(request: Request) -> None:
        if len(request.renew.sessions) > 1 and first.acquire(blocking=False):
            ended.append(session := request.renew.sessions[-1])
            end = Op(kind=Op.END_SESSION, key=request.renew.start)
            request = Request(txns=[Txn(session=Session(id=session), then=[end])])
            block(call(kv._blocking._router, end.key, request, Deadline(PATIENCE)))

    first = threading.Lock()
    ended: list[int] = []
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("flotilla._session._INTERVAL_MAX", 1.0)
        locks = [kv.lock(f"volume/renewed/{n}", ttl=HOUR) for n in range(30)]
        await asyncio.gather(*(lock.acquire() for lock in locks))
    sessions = [lock._blocking._holds[0] for lock in locks]
    network.loses_request = end_one_member
    await asyncio.to_thread(until, lambda: any(it.ended.is_set() for it in sessions))
    await has_records(kv, "volume/renewed/", len(locks) - 1)
    assert [it.id for it in sessions if it.ended.is_set()] == ended
