"""A cluster for your tests, with any test framework. `pytest_flotilla` has fixtures over it."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import tempfile
import time
import uuid
import weakref
from collections.abc import Sequence
from importlib import metadata
from pathlib import Path
from typing import Any

from ._client import Client
from .errors import DeniedError, FlotillaError, UnavailableError

__all__ = ["StartError", "TestCluster"]

_PROGRAM = "FLOTILLA_KVSERVER"
_SERVER_PACKAGE = "flotilla-server"
_RUNNING = "FLOTILLA_TEST_CLUSTER"
# Variables give the defaults, so that the caller's flags override them.
_DEFAULTS = {"FLOTILLA_BASE_PORT": "0", "FLOTILLA_STORES": "1", "FLOTILLA_PARENT_PIPE": "1"}
_READY = re.compile(r"^ready (placement=.*?)(?: tls-dir=(.*))?\n", re.MULTILINE)
# The playground gives up after 120 s, and says why.
_START_SECONDS = 150.0
_STOP_SECONDS = 30.0
_CALL_SECONDS = 30.0
_OUTPUT_BYTES_MAX = 64 << 10


class StartError(FlotillaError):
    """The tests cannot have their cluster."""


class TestCluster:
    """A playground of this process, or a cluster that is already running.

    Attributes:
        address: HOST:PORT for `Client` and `kv --placement`. Commas separate several.
        tls_dir: The files of the user root, in a playground with `--secure`.
        rocketmq: HOST:PORT of the name server, in a playground with `--rocketmq`.
        oxia: HOST:PORT of an Oxia gate, in a playground with `--oxia`.
    """

    __test__ = False  # Otherwise pytest takes this class for a group of tests.

    def __init__(self, address: str) -> None:
        self.address = address
        self.tls_dir: Path | None = None
        self.rocketmq: str | None = None
        self.oxia: str | None = None
        self._playground: _Playground | None = None

    @classmethod
    def from_environment(cls, *flags: str) -> TestCluster:
        """The cluster at $FLOTILLA_TEST_CLUSTER if that is set, and otherwise `start(*flags)`."""
        address = _variable(_RUNNING)
        return cls.at(address) if address else cls.start(*flags)

    @classmethod
    def start(
        cls,
        *flags: str,
        program: str | os.PathLike[str] | None = None,
        timeout: float = _START_SECONDS,
    ) -> TestCluster:
        """Starts `kvserver playground` on free ports, and waits until it is ready.

        The playground ends at `close`, or with this process.

        Args:
            *flags: Flags of `kvserver playground`. Without `--stores` it has one store.
            program: The path of kvserver. By default $FLOTILLA_KVSERVER, or else that of the
                installed package flotilla-server, or else from $PATH.
            timeout: Seconds until it raises StartError.
        """
        playground = _Playground(_find(program), flags)
        try:
            words, tls_dir = playground.wait_until_ready(timeout).groups()
        except BaseException:
            playground.stop()
            raise
        addresses = dict(re.findall(r"(\S+?)=(\S+)", words))
        cluster = cls(addresses["placement"])
        cluster.tls_dir = Path(tls_dir) if tls_dir else None
        cluster.rocketmq, cluster.oxia = addresses.get("rocketmq"), addresses.get("oxia")
        cluster._playground = playground
        return cluster

    @classmethod
    def at(cls, address: str, *, timeout: float = _CALL_SECONDS) -> TestCluster:
        """A running cluster, once it answers. This class never stops it or deletes its data."""
        cluster = cls(address)
        with cluster.client(timeout=timeout) as client:
            try:
                client.get(cluster.new_prefix())
            except DeniedError:
                pass  # The user may have grants for other keys.
            except UnavailableError as error:
                raise StartError(
                    f"no cluster answers at {address}: start it, or correct {_RUNNING} ({error})"
                ) from None
        return cluster

    def client(self, **settings: Any) -> Client:
        """A new client with these arguments of `Client`. In a secure playground it is root.

        Its timeout is 30 s by default, because test machines are often busy.
        """
        if self._playground and not settings.keys() & {"tls_dir", "tls_ca", "token", "token_file"}:
            unfit = ["FLOTILLA_TOKEN", "FLOTILLA_TOKEN_FILE"]
            unfit += [] if self.tls_dir else ["FLOTILLA_TLS_DIR", "FLOTILLA_TLS_CA"]
            if name := next(filter(_variable, unfit), None):
                raise StartError(f"{name} is for another cluster than the playground: unset it")
        if self.tls_dir and "tls_ca" not in settings:
            settings.setdefault("tls_dir", self.tls_dir)
        settings.setdefault("timeout", _CALL_SECONDS)
        return Client(self.address, **settings)

    def new_prefix(self) -> str:
        """A prefix `test/…/` for keys, which no other test and no other run gets."""
        return f"test/{uuid.uuid4().hex}/"

    def close(self) -> None:
        """Stops the playground, if this object has started one."""
        if self._playground:
            self._playground.stop()

    def __enter__(self) -> TestCluster:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def _variable(name: str) -> str:
    return os.environ.get(name, "").strip()


def _packaged_program() -> str | None:
    """The kvserver of the server's wheel. PATH lacks it unless the environment is activated."""
    try:
        package = metadata.distribution(_SERVER_PACKAGE)
    except metadata.PackageNotFoundError:
        return None
    listed = [str(file) for file in package.files or [] if file.name == "kvserver"]
    # `pip install --target` moves the programs after it has listed them.
    files = map(package.locate_file, ["bin/kvserver", *listed])
    return next(filter(shutil.which, (os.path.normpath(str(file)) for file in files)), None)


def _find(program: str | os.PathLike[str] | None) -> str:
    name = os.fspath(program or _variable(_PROGRAM) or _packaged_program() or "kvserver")
    if found := shutil.which(name):
        return found
    raise StartError(
        f"cannot find the program {name}: install the wheel {_SERVER_PACKAGE} of a release, add "
        f"the directory of kvserver to PATH, or set {_PROGRAM} to its path. It needs Linux. On "
        f"other systems, set {_RUNNING} to the HOST:PORT of a running cluster"
    )


class _Playground:
    """The process. It exits when its standard input closes, so also if this process is killed."""

    def __init__(self, program: str, flags: Sequence[str]) -> None:
        # A variable such as FLOTILLA_DIR is meant for another cluster.
        inherited = {
            name: value
            for name, value in os.environ.items()
            if not name.startswith("FLOTILLA_") or name == "FLOTILLA_CORES"
        }
        self._command = [program, "playground", *flags]
        # Unlike a pipe, a file never blocks its writer.
        self._output = tempfile.TemporaryFile()  # noqa: SIM115
        try:
            self._process = subprocess.Popen(
                self._command,
                env=inherited | _DEFAULTS,
                stdin=subprocess.PIPE,
                stdout=self._output,
                stderr=subprocess.STDOUT,
                # After Ctrl-C, the tests' own clean-up still needs the cluster.
                start_new_session=True,
            )
        except OSError as error:
            self._output.close()
            raise StartError(f"cannot run {program}: {error}") from None
        _PLAYGROUNDS.add(self)

    def wait_until_ready(self, timeout: float) -> re.Match[str]:
        deadline = time.monotonic() + timeout
        while (code := self._process.poll()) is None and time.monotonic() < deadline:
            if ready := _READY.search(self._last_output()):
                return ready
            time.sleep(0.02)
        what = f"is not ready after {timeout:g} s" if code is None else f"exited with code {code}"
        raise StartError(f"`{' '.join(self._command)}` {what}. Its output:\n{self._last_output()}")

    def _last_output(self) -> str:
        file = self._output.fileno()
        start = max(0, os.fstat(file).st_size - _OUTPUT_BYTES_MAX)
        return os.pread(file, _OUTPUT_BYTES_MAX, start).decode(errors="replace")

    def close_input(self) -> None:
        if self._process.stdin:
            self._process.stdin.close()

    def stop(self) -> None:
        self.close_input()
        self._process.terminate()
        try:
            self._process.wait(_STOP_SECONDS)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()
        self._output.close()


_PLAYGROUNDS: weakref.WeakSet[_Playground] = weakref.WeakSet()


def _close_inputs() -> None:
    """A forked child must not keep a playground alive after the death of its parent."""
    for playground in _PLAYGROUNDS:
        playground.close_input()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_close_inputs)
