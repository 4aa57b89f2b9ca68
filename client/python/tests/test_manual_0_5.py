"""The Python examples of version 0.5's manual work with today's package and servers.

The README of `tests/fixtures/0.5` says when an example may change.
"""

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from cluster import PATIENCE, program
from pages import blocks

from flotilla.testing import TestCluster

MANUAL = Path(__file__).parents[3] / "tests/fixtures/0.5/manual"


@pytest.fixture(scope="module")
def address() -> Iterator[str]:
    with TestCluster.start(program=program("kvserver")) as cluster:
        yield cluster.address


def examples(page: str) -> list[str]:
    return blocks(MANUAL / f"{page}.txt")


def python(*arguments: str) -> str:
    return subprocess.check_output([sys.executable, *arguments], text=True, timeout=PATIENCE)


def test_the_examples_of_the_readmes_run(address: str) -> None:
    sources = examples("README.md") + examples("client/python/README.md")
    assert len(sources) == 6
    printed = "".join(python("-c", it.replace("127.0.0.1:7100", address)) for it in sources)
    for line in ["b'hello'", "range(0, 100)", "b'resize 17'", "['orders']", "b'paid'"]:
        assert line in printed.splitlines()


@pytest.mark.parametrize(
    ("name", "last_line"),
    [
        ("service_discovery", "instances: 10.0.0.2:8080"),
        ("leader_election", "write of worker-1: rejected"),
        ("consumer_offsets", "committed offset 100, lag 150"),
    ],
)
def test_an_example_program_runs(address: str, name: str, last_line: str) -> None:
    path = MANUAL / f"client/python/examples/{name}.py.txt"
    assert python(str(path), address).splitlines()[-1] == last_line


def test_the_tests_of_the_testing_guide_pass(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    sources = examples("docs/guides/testing.md")
    for name, source in zip(["test_orders.py", "conftest.py"], sources, strict=True):
        (tmp_path / name).write_text(source)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("FLOTILLA_KVSERVER", program("kvserver"))
    assert "2 passed in" in python("-m", "pytest", "-q", "-Werror", "-p", "no:cacheprovider")
