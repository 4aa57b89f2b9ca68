"""A user's tests. Each uses another part of grpcio or protobuf."""

import asyncio

import pytest

import flotilla.aio
from flotilla import Client, ConflictError, prefix
from flotilla.mq import MqClient, pb
from flotilla.testing import TestCluster


def test_put_and_get(flotilla_client: Client) -> None:
    revision = flotilla_client.put("greeting", "hello")
    with pytest.raises(ConflictError):
        flotilla_client.put("greeting", "goodbye", if_revision=revision + 1)
    record = flotilla_client.get("greeting")
    assert record is not None
    assert record.value == b"hello"


def test_a_watch_sees_the_key_of_a_session(flotilla_client: Client) -> None:
    with flotilla_client.watch(prefix("brokers/")) as watch, flotilla_client.session() as session:
        session.put("brokers/a", "up")
        assert [event.key for event in next(watch)] == [b"brokers/a"]


def test_asyncio(flotilla_cluster: TestCluster) -> None:
    async def count() -> list[int]:
        async with flotilla.aio.Client(flotilla_cluster.address, timeout=30) as client:
            return await asyncio.gather(*(client.add("hits") for _ in range(10)))

    assert sorted(asyncio.run(count())) == list(range(1, 11))


def test_topics(flotilla_cluster: TestCluster) -> None:
    with MqClient(flotilla_cluster.address, timeout=30) as mq:
        mq.put_topic(name="orders", config=pb.TopicConfig(read_queues=4, write_queues=4))
        pages = mq.list_configs(kind="topic")
        assert "orders" in [config.name for page in pages for config in page.configs]
