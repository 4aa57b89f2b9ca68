"""Finds the artifacts of the release in $RELEASE_OUT, and runs commands."""

import os
import subprocess
from pathlib import Path

CHECKS = Path(__file__).resolve().parent
RELEASE = Path(os.environ["RELEASE_OUT"]).resolve()


def artifact(pattern: str) -> Path:
    found = list(RELEASE.glob(pattern))
    assert len(found) == 1, f"{RELEASE} must have one {pattern}, but has {found}"
    return found[0]


def version() -> str:
    return artifact("flotilla-[0-9]*.tar.gz").name.split("-")[1]


def run(*command: str | Path, **variables: str) -> str:
    """Returns the standard output of a command that must succeed."""
    result = subprocess.run(command, env=os.environ | variables, stdout=subprocess.PIPE, text=True)
    assert result.returncode == 0, f"{command} has failed:\n{result.stdout}"
    return result.stdout


def put_and_get(programs: Path) -> None:
    assert {"kvserver", "placement", "kv", "mqgate"} <= {file.name for file in programs.iterdir()}
    assert run(programs / "mqgate", "--version").startswith(f"mqgate {version()} ")
    assert run(CHECKS / "put-and-get", PATH=f"{programs}:{os.defpath}").strip() == "hello"
