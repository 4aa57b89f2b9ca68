"""Consumers that take and acknowledge lose no item."""

import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from cluster import PATIENCE, Cluster, until

from flotilla import Client, prefix

from .workers import LANGUAGES, NewWorker, Row, Worker

WITH_QUEUES = [language for language in LANGUAGES if language in ("python", "asyncio", "rust")]
WITH_POP = [language for language in WITH_QUEUES if language != "asyncio"]


@pytest.mark.parametrize("language", WITH_QUEUES)
def test_an_item_outlives_the_session_of_its_consumer(
    language: str, new_worker: NewWorker, key: str, kv: Client, cluster: Cluster
) -> None:
    cluster.split(key + "#queue/")  # between the locks and the items
    first, second = new_worker(language), new_worker(language)
    kv.queue(key).push("a")
    kv.queue(key).push("")
    assert first("take", key, 0).rows[0].value == "a"
    (lock,) = kv.scan(prefix(key + "#queue-"))
    assert second("take", key, 0).rows[0].value == ""
    assert second("acknowledge").number
    assert not second("take", key, 0.1).rows
    second.send("take", key, PATIENCE)
    cluster.kv("session", "end", str(lock.session))
    assert second.receive().rows[0].value == "a"
    assert [second("acknowledge").number, first("acknowledge").number] == [1, 0]
    until(lambda: not list(kv.scan(prefix(key))))


def test_each_item_goes_to_one_consumer(new_worker: NewWorker, key: str, kv: Client) -> None:
    def consume(worker: Worker) -> None:
        for _ in range(5):
            items.append(int(worker("take", key, PATIENCE).rows[0].value))
            assert worker("acknowledge").number

    items: list[int] = []
    with ThreadPoolExecutor() as pool:
        consumers = [pool.submit(consume, new_worker(language)) for language in WITH_QUEUES * 2]
        for item in range(5 * len(consumers)):
            kv.queue(key).push(str(item))
    for consumer in consumers:
        consumer.result()
    assert sorted(items) == list(range(5 * len(consumers)))


def test_a_pop_waits_through_an_outage(
    new_worker: NewWorker, key: str, kv: Client, cluster: Cluster
) -> None:
    workers = [new_worker(language) for language in WITH_POP]
    for worker in workers:
        worker.connect(cluster.placement, 3)
        kv.queue(key).push("item")
    with cluster.paused(*cluster.stores):
        for worker in workers:
            worker.send("pop", key, 2 * PATIENCE)
        time.sleep(4)  # the outage is longer than a call of the workers
    for worker in workers:
        assert worker.receive() == ("ok", 0, [Row("", "item", 0)]), worker.language
    assert not list(kv.scan(prefix(key)))
