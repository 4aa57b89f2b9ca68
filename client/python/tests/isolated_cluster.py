"""A cluster with TLS and roles in its own network namespace, behind one forwarded port."""

import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from cluster import Cluster, program, until
from relay import Relay, host_and_port

UNSHARE = ["unshare", "--map-root-user", "--net"]
GRANTS = ["read:app/", "write:app/", "mq-admin:shop"]


@contextmanager
def isolated_cluster(directory: Path, deployment: str) -> Iterator[tuple[str, str]]:
    """Yields the forwarded address, and the token of a user with `GRANTS`.

    The servers' own ports are reserved outside too, so connections to them are refused there.
    """
    reserve = Cluster(directory, stores=0).reserve
    # A peer also uses the port after its own.
    address, *servers = [reserve() for _ in range(10)][::2]
    with socket.create_server(host_and_port(address)) as listener:
        port = listener.fileno()
        command = [*UNSHARE, sys.executable, __file__, str(port), deployment, *servers]
        pipe = subprocess.PIPE
        with subprocess.Popen(
            command, cwd=directory, stdin=pipe, stdout=pipe, text=True, pass_fds=[port]
        ) as process:
            assert process.stdout
            token = process.stdout.readline().strip()
            assert token, "the cluster has not started"
            yield address, token


def serve(listener: str, deployment: str, placement: str, *stores: str) -> None:
    """Runs inside the namespace, until its input is closed."""
    entry = stores[0] if deployment == "peers" else placement

    def start(name: str, address: str, *flags: str) -> None:
        port = host_and_port(address)[1]
        command = [program(name), "run", f"--addr={address}", f"--dir={port}", *flags]
        command += ["--tls-dir=certs/nodes/localhost", "--roles-from-start=true"]
        with Path(f"{port}.log").open("wb") as log:
            process = running.enter_context(subprocess.Popen(command, stdout=log, stderr=log))
        running.callback(process.kill)

    def kv(*arguments: str) -> subprocess.CompletedProcess[str]:
        flags = [f"--placement={entry}", "--timeout=30s", "--tls-dir=certs/users/root"]
        command = [program("kv"), *flags, *arguments]
        return subprocess.run(command, stdout=subprocess.PIPE, text=True)

    subprocess.check_call(["ip", "link", "set", "lo", "up"])
    subprocess.check_output([program("kv"), "cert", "init", "certs", "--hosts=localhost"])
    subprocess.check_output([program("kv"), "mq", "key", "add", "secrets.key"])
    with ExitStack() as running:
        join = f"--peers={','.join(stores)}"
        if deployment != "peers":
            start("placement", placement, "--regions=1", f"--stores={len(stores)}")
            join = f"--placement={placement}"
        for store in stores:
            start("kvserver", store, join, "--secrets-key-file=secrets.key")
        until(lambda: kv("add", "ready").returncode == 0)
        until(lambda: kv("auth", "user", "add", "app").returncode == 0)
        kv("auth", "grant", "app", *GRANTS).check_returncode()
        Relay("", entry, socket.socket(fileno=int(listener)))
        print(kv("auth", "token", "create", "app").stdout.strip(), flush=True)
        sys.stdin.read()


if __name__ == "__main__":
    serve(*sys.argv[1:])
