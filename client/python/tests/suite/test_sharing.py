"""Clients of all languages share one lock, one sequence and one watch."""

from concurrent.futures import ThreadPoolExecutor

from cluster import PATIENCE, Cluster, until

from flotilla import Client, Record, prefix

from .workers import LANGUAGES, NewWorker, Row, Worker


def await_waiters(kv: Client, lock: str, count: int) -> list[Record]:
    keys = prefix(lock + "#lock#waiter-")
    until(lambda: len(list(kv.scan(keys))) == count)
    return list(kv.scan(keys))


def test_a_lock_has_one_holder(new_worker: NewWorker, key: str) -> None:
    tokens = []

    def count(worker: Worker) -> None:
        for _ in range(5):
            tokens.append(worker("acquire", key).number)
            worker("fenced_put", key, int(worker.value(key) or 0) + 1)
            worker("release")

    workers = [new_worker(language) for language in LANGUAGES * 2]
    with ThreadPoolExecutor(len(workers)) as pool:
        list(pool.map(count, workers))
    assert workers[0].value(key) == str(5 * len(workers))
    assert tokens == sorted(set(tokens))


def test_waiters_get_a_lock_in_order(
    new_worker: NewWorker, key: str, kv: Client, cluster: Cluster
) -> None:
    workers = [new_worker(language) for language in LANGUAGES * 2]
    with kv.lock(key, ttl=PATIENCE):
        for count, worker in enumerate(workers, 1):
            if worker.language == "asyncio":  # the tasks of one client share a place in the queue
                worker("connect", cluster.placement, PATIENCE)
            worker.send("acquire", key)
            await_waiters(kv, key, count)
    for worker in workers:
        assert worker.receive().outcome == "ok", worker.language
        worker("release")


def test_a_waiter_whose_session_ends_gets_the_lock_with_another(
    worker: Worker, key: str, kv: Client, cluster: Cluster
) -> None:
    with kv.lock(key, ttl=PATIENCE) as lock:
        worker.send("acquire", key)
        (waiter,) = await_waiters(kv, key, 1)
        cluster.kv("session", "end", str(waiter.session))
    token = worker.receive().number
    holder = lock.holder()
    assert holder
    assert holder.create_revision == token
    assert holder.session != waiter.session


def test_a_sequence_gives_each_number_once(workers: list[Worker], key: str) -> None:
    starts = []
    for _ in range(20):
        for worker in workers:
            worker.send("next_sequence", key, 3)
        starts += [worker.receive().number for worker in workers]
    assert sorted(starts) == list(range(0, 3 * len(starts), 3))


def test_a_watch_resumes_in_another_language(
    workers: list[Worker], key: str, cluster: Cluster
) -> None:
    cluster.split(key + "m")
    previous = workers[-1]
    previous("snapshot", key)
    for worker in workers * 2:
        token = previous("watch_token").rows[0].value
        rows = [Row(key + name, "1", previous("put", key + name, 1).number) for name in "az"]
        worker("watch", key, token)
        assert sorted(worker.events(2)) == rows
        previous = worker
