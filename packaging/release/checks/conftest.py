"""Fixtures of `make release-check`. Each check runs in a directory outside the checkout."""

import os
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from artifacts import RELEASE, artifact, run


def pytest_configure() -> None:
    if not (RELEASE / "RELEASE.txt").exists():
        raise pytest.UsageError(f"{RELEASE} has no release: run `make release`")


@pytest.fixture(autouse=True)
def _outside(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


@pytest.fixture(autouse=True, scope="session")
def _clean_environment() -> Iterator[None]:
    """No variable may lead a check to another cluster, to other programs or to the checkout."""
    with pytest.MonkeyPatch.context() as patch:
        for name in list(os.environ):
            if name.startswith("FLOTILLA_") or name in ("PYTHONPATH", "CLASSPATH"):
                patch.delenv(name)
        yield


@pytest.fixture(scope="session")
def programs(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The directory of the programs, in the unpacked archive."""
    prefix = tmp_path_factory.mktemp("archive")
    run("tar", "-xf", artifact("flotilla-[0-9]*.tar.gz"), "-C", prefix, "--strip-components=1")
    return prefix / "bin"


@pytest.fixture
def playground(programs: Path) -> Iterator[str]:
    """The address of a new cluster."""
    command = [str(programs / "kvserver"), "playground", "--base-port=0", "--stores=1"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            lines = (re.match(r"ready placement=(\S+)", line) for line in process.stdout or [])
            ready = next(filter(None, lines), None)
            assert ready, "the playground has exited before it was ready"
            yield ready[1]
        finally:
            process.terminate()
            process.communicate()
