"""Runs the Python and Java code of the manual on `kvserver playground`."""

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from cluster import PATIENCE, program
from pages import blocks
from suite.workers import LANGUAGES

from flotilla.testing import TestCluster

ROOT = Path(__file__).parents[3]
DOCUMENTED_ADDRESS = "127.0.0.1:7100"


@pytest.fixture(scope="module")
def address() -> Iterator[str]:
    with TestCluster.start(program=program("kvserver")) as cluster:
        yield cluster.address


def output(*command: str | Path) -> str:
    return subprocess.check_output(command, text=True, timeout=PATIENCE)


def test_the_python_programs_print_what_the_manual_says(address: str) -> None:
    greeting, _ = blocks(ROOT / "docs/manual/your-program.md")
    [offsets] = blocks(ROOT / "docs/manual/offsets.md")
    for source, printed in [(greeting, "b'hello'\n"), (offsets, "150\n")]:
        assert output(sys.executable, "-c", source.replace(DOCUMENTED_ADDRESS, address)) == printed


def test_the_test_of_the_manual_passes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    _, source = blocks(ROOT / "docs/manual/your-program.md")
    (tmp_path / "test_orders.py").write_text(source)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("FLOTILLA_KVSERVER", program("kvserver"))
    assert "1 passed in" in output(sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider")


if "java" in LANGUAGES:

    def test_the_java_programs_print_hello(address: str, tmp_path: Path) -> None:
        [statements] = blocks(ROOT / "docs/manual/your-program.md", "java")
        around = "import flotilla.client.*;\nvoid main() throws Exception {{\n{}}}\n"
        of_manual = around.format(statements.replace(DOCUMENTED_ADDRESS, address))
        java = ["java", "-XX:-UsePerfData", "-XX:TieredStopAtLevel=1"]
        java += ["-cp", program("../java/flotilla-client.jar")]
        for source in [of_manual, blocks(ROOT / "client/java/README.md", "java")[0]]:
            (tmp_path / "Hello.java").write_text(source)
            assert output(*java, tmp_path / "Hello.java", address) == "hello\n"
