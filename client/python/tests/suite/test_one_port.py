"""One reachable address is enough, with TLS and roles, in both deployments."""

import shutil
import subprocess
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import NamedTuple

import pytest
from cluster import PATIENCE, program, until
from isolated_cluster import UNSHARE, isolated_cluster

from .workers import Row, Worker


class Port(NamedTuple):
    """The forwarded port, and how to be a user there."""

    address: str
    token: str
    certs: Path


@pytest.fixture(scope="module", params=["peers", "placement"])
def port(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Port]:
    if subprocess.run([*UNSHARE, "true"]).returncode:
        pytest.skip("this user cannot create a network namespace")
    directory = tmp_path_factory.mktemp("isolated")
    with isolated_cluster(directory, request.param) as (address, token):
        yield Port(address, token, directory / "certs")


def test_a_user_has_all_calls_and_only_its_grants(port: Port, worker: Worker) -> None:
    key = f"app/{worker.language}/"
    worker(
        "connect", port.address, PATIENCE, {"ca": str(port.certs / "ca.pem"), "token": port.token}
    )
    worker("put", key + "data/old", "0")
    assert [row.value for row in worker("snapshot", key + "data/").rows] == ["0"]
    worker("open_session", PATIENCE)
    worker("acquire", key + "lock")
    rows = [
        Row(f"{key}data/{method}", "1", worker(method, f"{key}data/{method}", 1).number)
        for method in ("put", "session_put", "fenced_put")
    ]
    assert worker.events(len(rows)) == rows
    # With the calls at the leader, these reach a second store.
    for _ in range(4):
        assert worker("get", rows[0].key, "follower").rows == rows[:1]
    worker("release")
    worker("mq_create_topic", "shop", worker.language)
    until(lambda: worker.language in [row.key for row in worker("mq_topics", "shop").rows])
    assert worker.state() == "connected"
    assert worker.attempt("put", "payroll", 1).outcome == "denied"
    assert worker.attempt("mq_create_topic", "bank", "loans").outcome == "denied"


def test_a_certificate_names_the_user(port: Port, worker: Worker) -> None:
    files = {name: str(port.certs / f"users/root/{name}.pem") for name in ("ca", "cert", "key")}
    worker("connect", port.address, PATIENCE, files)
    worker("put", "payroll", worker.language)
    assert worker.value("payroll") == worker.language


def test_a_server_of_another_ca_is_not_used(
    port: Port, workers: list[Worker], tmp_path: Path
) -> None:
    subprocess.check_output([program("kv"), "cert", "init", tmp_path, "--hosts=localhost"])
    for worker in workers:
        worker.send(
            "connect", port.address, 1, {"ca": str(tmp_path / "ca.pem"), "token": port.token}
        )
    lazy = [worker for worker in workers if worker.receive().outcome == "ok"]
    for worker in lazy:
        worker.send("put", "app/stranger", 1)
    for worker in lazy:
        assert worker.receive().outcome not in ("ok", "unknown"), worker.language


def test_a_revoked_server_is_not_used(port: Port, workers: list[Worker], tmp_path: Path) -> None:
    def revoking(owner: str) -> dict[str, str]:
        directory = shutil.copytree(port.certs / "users/root", tmp_path / owner)
        shutil.copy(port.certs / owner / "cert.pem", directory / "revoked.pem")
        return {name: str(directory / f"{name}.pem") for name in ("ca", "cert", "key", "revoked")}

    def is_refused(worker: Worker) -> bool:
        if worker.attempt("connect", port.address, 1, node).outcome == "ok":
            assert worker.attempt("put", "revoked", 1).outcome == "not_applied", worker.language
        return "is revoked" in worker("last_error").rows[0].value

    user, node = revoking("users/root"), revoking("nodes/localhost")
    for worker in workers:
        worker("connect", port.address, PATIENCE, user)
        assert worker.value("revoked") is None
        until(partial(is_refused, worker))


def test_kv_writes_and_reads(port: Port) -> None:
    kv = [program("kv"), f"--placement={port.address}", "--timeout=30s"]
    kv.append(f"--tls-dir={port.certs / 'users/root'}")
    subprocess.check_output([*kv, "put", "tool", "relayed"])
    assert b"relayed" in subprocess.check_output([*kv, "get", "tool"])


def test_kv_loads_secrets(port: Port, tmp_path: Path) -> None:
    def kv(*arguments: str) -> subprocess.CompletedProcess[str]:
        flags = [f"--placement={port.address}", f"--tls-dir={port.certs / 'users/root'}"]
        command = [program("kv"), *flags, "--timeout=10s", *arguments]
        return subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)

    (tmp_path / "secret").write_text("s3cret")
    until(lambda: kv("mq", "user", "put", "billing", "--secret-file=secret").returncode == 0)
    kv("dump", "--prefix", "/mq-auth/user/", "--file=users").check_returncode()
    loaded = kv("load", "users", "--with-users")
    assert loaded.returncode == 0, loaded.stderr
    assert "through a relay" in loaded.stderr
