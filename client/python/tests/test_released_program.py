"""Programs that use what the package gained in version 0.4.

Do not adapt them to a changed package: a failure here means that users' programs break.
"""

import asyncio
from concurrent.futures import ThreadPoolExecutor

from cluster import PATIENCE, Cluster

from flotilla import Client, aio, op, prefix


def test_a_worker_with_threads_runs(kv: Client) -> None:
    jobs = kv.queue("released/threads/jobs")
    jobs.push("report")
    lock = kv.lock("released/threads/owner", ttl=PATIENCE, reentrant=False)
    assert lock.acquire()

    job = jobs.take(ttl=PATIENCE)
    assert job is not None
    job.release()
    job = jobs.take(ttl=PATIENCE, timeout=PATIENCE)
    assert job is not None
    with kv.watch(prefix("released/threads/done"), lossy=True) as watch:
        kv.put("released/threads/done", job.item)
        assert [event.key for event in next(watch)] == [b"released/threads/done"]
    assert not job.lost.is_set()
    assert job.acknowledge()

    with ThreadPoolExecutor(1) as pool:
        pool.submit(lock.release).result()


def test_a_worker_with_asyncio_runs(cluster: Cluster) -> None:
    async def work(kv: aio.Client, mq: aio.MqClient) -> None:
        jobs = kv.queue("released/aio/jobs")
        await jobs.push("report")
        job = await jobs.take(ttl=PATIENCE)
        assert job is not None
        async with job, kv.lock("released/aio/owner", ttl=PATIENCE) as lock:
            result = await kv.txn([lock.fence], [op.put("released/aio/done", job.item)])
            assert result.succeeded
            await mq.log_appender("released").append(job.item)

    async def main() -> None:
        async with (
            aio.Client(cluster.placement, timeout=PATIENCE) as kv,
            aio.MqClient(cluster.placement, timeout=PATIENCE) as mq,
            kv.watch(prefix("released/aio/workers/")) as watch,
            kv.session(ttl=PATIENCE) as session,
        ):
            await session.put("released/aio/workers/7", "up")
            assert [event.key for event in await anext(watch)] == [b"released/aio/workers/7"]
            await mq.create_log(log="released")
            await work(kv, mq)
            assert [entry.body async for entry in mq.log_reader("released")] == [b"report"]

    asyncio.run(main())
