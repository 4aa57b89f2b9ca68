"""A cluster whose stores each have a network namespace, so that real packets can be lost.

Placement and the cases run in a further namespace, which has only the bridge between the stores.
"""

import itertools
import os
import subprocess
import sys
import traceback
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from multiprocessing.connection import Connection, Pipe
from pathlib import Path

from cluster import Cluster, program, until
from isolated_cluster import UNSHARE
from relay import host_and_port

MTU = 9001
_TABLES = itertools.count()


class Machines(Cluster):
    """Three stores with one region, on links with jumbo frames."""

    def __init__(self, folder: Path, cleanup: ExitStack) -> None:
        subprocess.check_call(["ip", "link", "set", "lo", "up"])
        super().__init__(folder, stores=0)
        self.placement = "10.79.0.100:7100"
        self.stores = [f"10.79.0.{n}:71{n}0" for n in (1, 2, 3)]
        self.enter: dict[str, list[str]] = {self.placement: []}
        self.shell(
            self.placement,
            f"""ip link add br0 address 02:79:00:00:00:64 mtu {MTU} up type bridge
            ip address add 10.79.0.100/24 dev br0""",
        )
        for store in self.stores:
            self._add_machine(store, cleanup)

    def shell(self, server: str, script: str) -> str:
        return subprocess.check_output([*self.enter[server], "sh", "-ec", script], text=True)

    def logs(self) -> list[str]:
        return sorted(
            f"{line} ({path.stem})"
            for path in self._folder.glob("*.log")
            for line in path.read_text().splitlines()
        )

    @contextmanager
    def dropping(self, store: str, packets: str) -> Iterator[None]:
        """The bridge drops these packets from a store to the other stores."""
        rule = f"ip saddr {host_and_port(store)[0]} {packets} counter drop"
        with self._rule(self.placement, "bridge", "forward", rule):
            yield

    @contextmanager
    def narrowed(self, store: str, rate: str, packets: str = "") -> Iterator[None]:
        """These packets from a store to the other stores wait in a queue. The rest passes them."""
        self.shell(
            store,
            f"""tc qdisc add dev eth0 root handle 1: htb
            tc class add dev eth0 parent 1: classid 1:1 htb rate {rate} quantum {MTU}""",
        )
        rule = f'ip daddr 10.79.0.1-10.79.0.3 {packets} counter meta priority set "1:1"'
        try:
            with self._rule(store, "ip", "postrouting", rule):
                yield
        finally:
            # Deleting the queue would drop its packets.
            until(lambda: "backlog 0b" in self.shell(store, "tc -s qdisc show dev eth0"))
            self.shell(store, "tc qdisc delete dev eth0 root")

    @contextmanager
    def _rule(self, server: str, family: str, hook: str, rule: str) -> Iterator[None]:
        table = f"table {family} fault{next(_TABLES)}"
        chain = f"chain c {{ type filter hook {hook} priority 0; {rule}; }}"
        self.shell(server, f"nft '{table} {{ {chain}; }}'")
        try:
            yield
            assert "packets 0 " not in self.shell(server, f"nft list {table}"), "nothing matched"
        finally:
            self.shell(server, f"nft delete {table}")

    def _add_machine(self, store: str, cleanup: ExitStack) -> None:
        command = ["unshare", "--net", "cat"]
        pid = cleanup.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE)).pid
        until(lambda: not Path(f"/proc/{pid}/ns/net").samefile("/proc/self/ns/net"))
        self.enter[store] = ["nsenter", "--net", f"--target={pid}"]
        host, port = host_and_port(store)
        self.shell(
            self.placement,
            f"""ip link add p{port} mtu {MTU} type veth peer name eth0 mtu {MTU} netns {pid}
            ip link set p{port} master br0 up""",
        )
        self.shell(
            store,
            f"""ip link set lo up
            ip address add {host}/24 dev eth0
            ip link set eth0 gso_max_segs 1 up""",
        )

    def _start(self, address: str) -> None:
        if address == self.placement:
            super()._start(address)
            return
        directory = self._directory(address)
        command = [*self.enter[address], program("kvserver"), "run", f"--addr={address}"]
        command += [f"--placement={self.placement}", f"--dir={directory}"]
        with directory.with_suffix(".log").open("ab") as log:
            self._processes[address] = subprocess.Popen(command, stdout=log, stderr=log)


Case = Callable[[Machines], None]


@contextmanager
def case_runner(folder: Path) -> Iterator[Callable[[Case], str]]:
    """Yields a function that runs a case. It returns a failure with the servers' logs, or ""."""
    ours, theirs = Pipe()

    def run(case: Case) -> str:
        ours.send(case)
        return str(ours.recv())

    command = [*UNSHARE, sys.executable, __file__, str(folder), str(theirs.fileno())]
    with subprocess.Popen(command, pass_fds=[theirs.fileno()]), ours:
        theirs.close()
        yield run


def serve(folder: str, descriptor: str) -> None:
    """Runs inside the namespace, until the connection is closed."""
    os.environ.update(FLOTILLA_INSECURE="true", FLOTILLA_BOOTSTRAP="auto")
    with ExitStack() as cleanup, Connection(int(descriptor)) as parent, suppress(EOFError):
        machines = Machines(Path(folder), cleanup)
        cleanup.enter_context(machines.running())
        machines.kv("schedulers", "on", "leaders", "hot-regions", "slow-stores", "load-split")
        machines.await_feature_level()
        while case := parent.recv():
            earlier = set(machines.logs())
            try:
                case(machines)
                parent.send("")
            except Exception:
                logs = [line for line in machines.logs() if line not in earlier]
                parent.send("\n".join([traceback.format_exc(), *logs]))


if __name__ == "__main__":
    serve(*sys.argv[1:])
