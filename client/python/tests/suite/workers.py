"""Starts the driver of each language, and calls its workers."""

import json
import os
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from cluster import PATIENCE, program, until


def _java() -> list[str]:
    built = Path(program("../java/flotilla-tests"))
    class_path = f"{built / 'classes'}:{(built / 'classpath').read_text()}"
    options = ["-XX:-UsePerfData", "-Xmx256m", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC"]
    return ["java", *options, "-cp", class_path, "flotilla.suite.Driver"]


COMMANDS: dict[str, Callable[[], list[str]]] = {
    "python": lambda: [sys.executable, str(Path(__file__).with_name("driver.py"))],
    "asyncio": lambda: [sys.executable, "-m", "suite.aio_driver"],
    "rust": lambda: [program("examples/suite_driver")],
    "java": _java,
}
LANGUAGES = os.environ.get("SUITE_LANGUAGES", ",".join(COMMANDS)).split(",")
LEASE = 30
POLL = 0.1


class Row(NamedTuple):
    """A record or an event."""

    key: str
    value: str
    revision: int


class Answer(NamedTuple):
    """What a driver has answered."""

    outcome: str
    number: int
    rows: list[Row]


class Driver(NamedTuple):
    """The process of one language."""

    pid: int
    port: int

    def cpu_seconds(self) -> float:
        return (self._stat(14) + self._stat(15)) / os.sysconf("SC_CLK_TCK")

    def threads(self) -> int:
        return self._stat(20)

    def resident_bytes(self) -> int:
        return self._stat(24) * os.sysconf("SC_PAGE_SIZE")

    def _stat(self, field: int) -> int:
        """The fields have the numbers of proc_pid_stat(5)."""
        return int(Path(f"/proc/{self.pid}/stat").read_text().rpartition(")")[2].split()[field - 3])


class Worker:
    """One connection to a driver. Calling it runs a request that must succeed."""

    def __init__(self, language: str, driver: Driver) -> None:
        self.driver = driver
        self.language = language
        self._socket = socket.create_connection(("127.0.0.1", driver.port), timeout=2 * PATIENCE)
        self._lines = self._socket.makefile("rb")

    def __call__(self, *request: object) -> Answer:
        answer = self.attempt(*request)
        assert answer.outcome == "ok", (self.language, request)
        return answer

    def attempt(self, *request: object) -> Answer:
        self.send(*request)
        return self.receive()

    def send(self, *request: object) -> None:
        self._socket.sendall(json.dumps(request).encode() + b"\n")

    def receive(self) -> Answer:
        line = self._lines.readline()
        assert line, f"the {self.language} driver has closed the connection"
        outcome, number, rows = json.loads(line)
        return Answer(outcome, number, [Row(*row) for row in rows])

    def connect(self, addresses: str, timeout: float) -> None:
        """With a short timeout, a busy machine can need several attempts."""
        until(lambda: self.attempt("connect", addresses, timeout).outcome == "ok")

    def value(self, key: str) -> str | None:
        rows = self("get", key, "linearizable").rows
        return rows[0].value if rows else None

    def state(self) -> str:
        return self("connection_state").rows[0].value

    def events(self, count: int) -> list[Row]:
        """Polls until at least `count` events have arrived."""
        events: list[Row] = []

        def complete() -> bool:
            while len(events) < count and (rows := self("poll").rows):
                events.extend(rows)
            return len(events) >= count

        until(complete)
        return events

    def close(self) -> None:
        self._lines.close()
        self._socket.close()


NewWorker = Callable[[str], Worker]


@contextmanager
def driver(language: str, addresses: str) -> Iterator[Driver]:
    """Runs a driver."""
    command = [*COMMANDS[language](), addresses, *map(str, (PATIENCE, LEASE, POLL))]
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, cwd=Path(__file__).parents[1]
    ) as process:
        try:
            assert process.stdout
            port = process.stdout.readline()
            assert port, f"the {language} driver has exited"
            yield Driver(process.pid, int(port))
        finally:
            process.kill()
