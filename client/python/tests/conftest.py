"""One cluster for all tests. Each has keys of its own."""

from collections.abc import Iterator

import grpc
import pytest
from cluster import PATIENCE, Cluster, until
from network import Network

from flotilla import Client, RefusedError


@pytest.fixture(scope="session")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("cluster"), stores=3).running() as cluster:

        def has_its_feature_level() -> bool:
            try:
                with Client(cluster.placement, timeout=PATIENCE) as kv:
                    return kv.add("ready") > 0
            except RefusedError:
                return False

        until(has_its_feature_level)
        yield cluster


@pytest.fixture
def kv(cluster: Cluster) -> Iterator[Client]:
    with Client(cluster.placement, timeout=PATIENCE) as client:
        yield client


@pytest.fixture
def network(monkeypatch: pytest.MonkeyPatch) -> Network:
    network = Network()
    connect = grpc.insecure_channel
    monkeypatch.setattr(
        grpc, "insecure_channel", lambda *given: grpc.intercept_channel(connect(*given), network)
    )
    return network
