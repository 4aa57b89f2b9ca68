"""Runs the example programs, and the examples of the README, on `kvserver playground`."""

import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from cluster import PATIENCE, program

from flotilla.testing import TestCluster

PACKAGE = Path(__file__).parent.parent
README_EXAMPLES = re.findall(
    r"^```python\n(.*?)^```", (PACKAGE / "README.md").read_text(), re.DOTALL | re.MULTILINE
)
DOCUMENTED_PORT = 7100


@pytest.fixture(scope="module")
def playground() -> Iterator[int]:
    """The base port of a playground with default settings."""
    with TestCluster.start("--stores=3", program=program("kvserver")) as cluster:
        yield int(cluster.address.rpartition(":")[2])


def python(*arguments: str) -> list[str]:
    command = [sys.executable, *arguments]
    return subprocess.check_output(command, text=True, timeout=PATIENCE).splitlines()


def example(name: str, port: int) -> list[str]:
    return python(str(PACKAGE / "examples" / f"{name}.py"), f"127.0.0.1:{port}")


def test_service_discovery_follows_the_instances(playground: int) -> None:
    assert example("service_discovery", playground) == [
        "instances: 10.0.0.1:8080",
        "instances: 10.0.0.1:8080, 10.0.0.2:8080",
        "instances: 10.0.0.2:8080",
    ]


def test_leader_election_rejects_the_former_leader(playground: int) -> None:
    assert example("leader_election", playground) == [
        "worker-1 is the leader",
        "write of worker-1: applied",
        "worker-2 is the leader",
        "write of worker-2: applied",
        "write of worker-1: rejected",
    ]


def test_consumer_offsets_resumes_after_its_commit(playground: int) -> None:
    first = example("consumer_offsets", playground)
    assert first == ["resuming at offset 0", "committed offset 100, lag 150"]
    second = example("consumer_offsets", playground)
    assert second == ["resuming at offset 100", "committed offset 200, lag 50"]


def test_every_example_of_the_readme_runs_as_written(playground: int) -> None:
    def reserved(address: re.Match[str]) -> str:
        return f"127.0.0.1:{int(address[1]) - DOCUMENTED_PORT + playground}"

    assert len(README_EXAMPLES) >= 3
    for source in README_EXAMPLES:
        python("-c", re.sub(r"127\.0\.0\.1:(71\d\d)", reserved, source))
