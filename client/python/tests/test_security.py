"""TLS, tokens and denials, against a secure playground."""

import asyncio
import os
import shutil
import ssl
import subprocess
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest
from cluster import PATIENCE, Cluster, program, read, until, write
from test_fork import in_child

from flotilla import Client, DeniedError, InvalidError, UnavailableError, _batch, aio, op, prefix
from flotilla.mq import MqClient
from flotilla.proto.kv_pb2 import Request
from flotilla.testing import TestCluster

pytestmark = pytest.mark.filterwarnings("ignore:.*multi-threaded.*fork:DeprecationWarning")


def run_kv(*arguments: object) -> str:
    command = [program("kv"), *map(str, arguments)]
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout


@dataclass
class Playground:
    """A running `kvserver playground --secure`."""

    address: str
    root: Path

    @property
    def ca(self) -> Path:
        return self.root / "ca.pem"

    @property
    def authority(self) -> Path:
        return self.root.parent.parent

    def auth(self, *arguments: str) -> str:
        flags = ["--placement", self.address, "--timeout=60s", "--tls-dir", self.root]
        return run_kv(*flags, "auth", *arguments)

    def add_user(self, name: str, *grants: str) -> str:
        """Returns its token."""
        self.auth("user", "add", name)
        self.auth("grant", name, *grants)
        return self.auth("token", "create", name).strip()


@pytest.fixture(scope="module")
def secure() -> Iterator[Playground]:
    with TestCluster.start("--secure", "--regions=1", program=program("kvserver")) as cluster:
        assert cluster.tls_dir
        yield Playground(cluster.address, cluster.tls_dir)


def test_a_token_has_only_its_grants(secure: Playground) -> None:
    token = secure.add_user("billing", "read:billing/", "write:billing/")
    with Client(secure.address, tls_ca=secure.ca, token=token, timeout=PATIENCE) as kv:
        write(kv, "billing/a", "1")
        with kv.lock("billing/lock"):
            assert read(kv, "billing/a") == b"1"
        assert in_child(lambda: kv.add("billing/a")) == 2
        calls: list[Callable[[], object]] = [
            lambda: kv.put("payroll/a", "1"),
            lambda: kv.txn(then=[op.put("billing/a", "9"), op.put("payroll/a", "1")]),
            lambda: list(kv.scan(prefix(""))),
            lambda: kv.snapshot(prefix("payroll/")),
            lambda: kv.add_key_group("billing/"),
        ]
        for denied in calls:
            with pytest.raises(DeniedError, match="billing"):
                denied()
        assert read(kv, "billing/a") == b"2"
        with kv.watch(prefix("billing/")) as watch:
            write(kv, "billing/b")
            assert [event.key for event in watch.poll(PATIENCE)] == [b"billing/b"]
            secure.auth("revoke", "billing", "read:billing/")
            with pytest.raises(DeniedError):
                watch.poll(PATIENCE)


def test_a_denied_key_fails_no_other_call_of_a_shared_request(secure: Playground) -> None:
    token = secure.add_user("shop", "read:shop/", "write:shop/")

    async def run() -> list[type]:
        async with aio.Client(
            secure.address, tls_ca=secure.ca, token=token, timeout=PATIENCE
        ) as kv:
            keys = ["bank/a", "shop/a"] * 20
            calls = [*(kv.put(key, "1") for key in keys), *map(kv.add, keys)]
            return list(map(type, await asyncio.gather(*calls, return_exceptions=True)))

    assert asyncio.run(run()) == [DeniedError, int] * 40


def test_calls_and_renewals_under_two_grants_outlive_their_merging(
    secure: Playground, monkeypatch: pytest.MonkeyPatch
) -> None:
    token = secure.add_user("ends", "read:a/", "write:a/", "read:z/", "write:z/")
    keys = [f"{end}/{n}" for n in range(10) for end in "az"]
    merge = _batch.merge
    spanning: list[Request] = []

    def note_merge(requests: list[Request]) -> Request:
        merged = merge(requests)
        if merged.renew.start < b"m" < merged.renew.end:
            spanning.append(merged)
        return merged

    async def run() -> None:
        async with aio.Client(
            secure.address, tls_ca=secure.ca, token=token, timeout=PATIENCE
        ) as kv:
            revisions = await asyncio.gather(*(kv.put(key, "") for key in keys))
            records = await asyncio.gather(*map(kv.get, keys))
            assert [record and record.mod_revision for record in records] == revisions
            locks = [kv.lock(key, ttl=3600) for key in keys]
            assert all(await asyncio.gather(*(lock.acquire() for lock in locks)))
            until(lambda: spanning)
            claims = [lock._blocking._holds[0]._claims[0] for lock in locks]
            latest = max(claim.until for claim in claims)
            until(lambda: all(claim.until > latest for claim in claims))
            assert not any(lock.lost.is_set() for lock in locks)

    monkeypatch.setattr(_batch, "merge", note_merge)
    monkeypatch.setattr("flotilla._session._INTERVAL_MAX", 1.0)
    asyncio.run(run())


def test_a_caller_without_a_valid_identity_is_denied(secure: Playground) -> None:
    for token in [None, "unknown"]:
        kv = Client(secure.address, tls_ca=secure.ca, token=token, timeout=PATIENCE)
        with kv, pytest.raises(DeniedError):
            kv.put("a", "1")


def test_the_mq_client_takes_variables(secure: Playground, monkeypatch: pytest.MonkeyPatch) -> None:
    token = secure.add_user("reader", "mq-read:shop")
    monkeypatch.setenv("FLOTILLA_TLS_DIR", str(secure.root))
    with MqClient(secure.address, timeout=PATIENCE) as root:
        store = root.describe_server().name
    # An argument overrides the variable of its pair.
    monkeypatch.setenv("FLOTILLA_TOKEN", token)
    with MqClient.at(store, tls_ca=secure.ca, timeout=PATIENCE) as reader:
        assert not reader.get_offsets(cluster="shop", group="billing").offsets
        with pytest.raises(DeniedError, match="reader"):
            reader.list_configs(cluster="bank", kind="topic")


def test_changed_files_are_used_and_invalid_ones_are_not(
    secure: Playground, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("flotilla._credentials._RELOAD_SECONDS", 0.0)
    secure.add_user("auditor", "read:*")
    run_kv("cert", "user", secure.authority, "auditor")
    shutil.copytree(secure.authority / "users/auditor", tmp_path, dirs_exist_ok=True)
    with Client(secure.address, tls_dir=tmp_path, timeout=PATIENCE) as kv:
        with kv.watch("reloaded") as watch:
            # This certificate does not belong to the key.
            shutil.copy(secure.root / "cert.pem", tmp_path)
            with pytest.raises(DeniedError, match="auditor"):
                write(kv, "reloaded")
            shutil.copy(secure.root / "key.pem", tmp_path)
            write(kv, "reloaded", "as root")
            assert watch.poll(PATIENCE)
        assert in_child(lambda: read(kv, "reloaded")) == b"as root"


def test_a_server_that_is_revoked_later_loses_its_connections(
    secure: Playground, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("flotilla._credentials._RELOAD_SECONDS", 0.0)
    shutil.copytree(secure.root, tmp_path, dirs_exist_ok=True)
    revoked = tmp_path / "revoked.pem"
    nodes = "".join(file.read_text() for file in secure.authority.glob("nodes/*/cert.pem"))
    for text in ("garbage", nodes[:-100], nodes + nodes[:100]):
        revoked.write_text(text)
        with pytest.raises(InvalidError, match=r"revoked\.pem"):
            Client(secure.address, tls_dir=tmp_path)
    revoked.write_text("\n")

    def is_refused() -> bool:
        with pytest.raises(UnavailableError) as raised:
            kv.get("revoked", timeout=1)
        return "is revoked" in str(raised.value)

    with (
        Client(secure.address, tls_dir=secure.root, timeout=PATIENCE) as other,
        Client(secure.address, tls_dir=tmp_path, timeout=PATIENCE) as kv,
        kv.watch("revoked") as watch,
    ):
        revoked.write_text(nodes)
        until(is_refused)
        write(other, "revoked")
        assert not watch.poll(1)
        shutil.copy(secure.root / "cert.pem", revoked)
        assert watch.poll(PATIENCE)
        assert in_child(lambda: read(kv, "revoked")) == b""


def test_a_server_cannot_pass_the_check_with_one_certificate_and_serve_with_another(
    secure: Playground, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    shutil.copytree(secure.root, tmp_path, dirs_exist_ok=True)
    shutil.copy(next(secure.authority.glob("nodes/*/cert.pem")), tmp_path / "revoked.pem")
    shown = ssl.PEM_cert_to_DER_cert((secure.root / "cert.pem").read_text())
    monkeypatch.setattr(ssl.SSLSocket, "getpeercert", lambda *_, **__: shown)

    def fails_the_handshake() -> bool:
        with pytest.raises(UnavailableError) as raised:
            kv.get("revoked", timeout=1)
        return "CERTIFICATE_VERIFY_FAILED" in str(raised.value)

    with Client(secure.address, tls_dir=tmp_path) as kv:
        until(fails_the_handshake)


def test_a_failed_handshake_says_which_side_is_wrong(
    secure: Playground, cluster: Cluster, tmp_path: Path
) -> None:
    run_kv("cert", "init", tmp_path, "--hosts", "localhost")
    stranger = tmp_path / "users/root"
    shutil.copy(secure.ca, stranger)
    address = secure.address
    for client, reason in [
        (Client(address), "requires TLS"),
        (Client(cluster.placement, tls_ca=secure.ca), "does not use TLS"),
        (Client(address, tls_ca=tmp_path / "ca.pem"), "server's certificate is not from a CA"),
        (Client(address, tls_ca=secure.ca, tls_node_name="other.name"), "lacks the name other"),
        (Client(address, tls_dir=stranger), "rejects the client's certificate"),
    ]:
        with client:
            # On a busy machine, a short call can end before the handshake does.
            for timeout in [0.5, 2, 10, PATIENCE]:
                with pytest.raises(UnavailableError) as raised:
                    client.put("a", "1", timeout=timeout)
                if reason in str(raised.value):
                    break
            assert reason in str(raised.value)


def test_invalid_settings_are_rejected_at_once(secure: Playground) -> None:
    address, key = secure.address, secure.root / "key.pem"
    cases: list[tuple[Callable[[], Client], str]] = [
        (lambda: Client(address, token="secret"), "only over TLS"),
        (lambda: Client(address, tls_ca=secure.ca, tls_dir=secure.root), "only one"),
        (lambda: Client(address, tls_ca=key), "key.pem: has no valid certificate"),
        (lambda: Client(address, tls_dir=secure.authority), "key.pem: No such file"),
        (lambda: Client(address, tls_ca=secure.ca, token_file=key), "key.pem: not a token"),
        (lambda: Client(address, tls_ca=secure.ca, token_file=os.devnull), "not a token"),
    ]
    for create, reason in cases:
        with pytest.raises(InvalidError, match=reason):
            create()


def test_a_holder_that_loses_its_grants_gives_its_lock_up(
    secure: Playground, caplog: pytest.LogCaptureFixture
) -> None:
    grants = ["read:held/", "write:held/"]
    token = secure.add_user("holder", *grants)
    with (
        Client(secure.address, tls_ca=secure.ca, token=token, timeout=PATIENCE) as kv,
        Client(secure.address, tls_dir=secure.root, timeout=PATIENCE) as root,
    ):
        lock = kv.lock("held/lock", ttl=3)
        assert lock.acquire()
        secure.auth("revoke", "holder", *grants)
        assert lock.lost.wait(PATIENCE)
        assert root.lock("held/lock").acquire(timeout=PATIENCE)
        assert "cannot be watched" in caplog.text
