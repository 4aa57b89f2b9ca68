"""A machine on which a package can be installed, and on which the commands of its units run.

Its root is an overlay of this machine's root, so no change reaches the real files. systemd does not
run. A service gets the unit's user, state directory, environment, umask and read-only root. strace
records the system calls that the unit's filter would reject.
"""

import os
import re
import shlex
import string
from collections import defaultdict
from pathlib import Path

from sandbox import PATIENCE, Host, Process, Word, bind, new_directory, overlay, run

PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"


def assignments(file: Path) -> dict[str, list[str]]:
    """The values of each name in a unit or an environment file."""
    values = defaultdict(list)
    for name, value in re.findall(r"(?m)^(\w+)=(.*)", file.read_text()):
        values[name].append(value)
    return values


def system_calls(name: str) -> set[str]:
    """The calls in one of systemd's sets, such as @system-service."""
    if not name.startswith("@"):
        return {name}
    members = re.findall(r"(?m)^ +([@\w-]+)$", run("systemd-analyze", "syscall-filter", name))
    return set().union(*map(system_calls, members))


class Machine(Host):
    """A host with a root file system of its own."""

    def __init__(self) -> None:
        super().__init__()
        self.root = overlay(Path("/"))
        for directory in ("dev", "run", "tmp"):
            run("mount", "--types", "tmpfs", "tmpfs", self.root / directory)
        for device in ("null", "urandom"):
            (self.root / "dev" / device).touch()
            bind(f"/dev/{device}", self.root / "dev" / device, writable=True)
        bind("/proc", self.root / "proc")
        # The configuration of some container images makes dpkg leave out man pages.
        for file in self.root.glob("etc/dpkg/dpkg.cfg.d/*"):
            file.unlink()

    def run(self, *command: Word) -> str:
        """Runs a command as root."""
        return run(*self.enter, "chroot", self.root, *command, env={"PATH": PATH})

    def upload(self, file: Path) -> str:
        """Copies a file to the machine, and returns its path there."""
        run("cp", file, self.root / "tmp")
        return f"/tmp/{file.name}"

    def edit(self, name: str, **values: str) -> None:
        """Removes the comment sign from settings in /etc/flotilla/NAME, and sets their values."""
        file = self.root / "etc/flotilla" / name
        text = file.read_text()
        for key, value in values.items():
            # The sample's quotes and brackets stay, so the server checks the sample's type.
            sample = rf'(?m)^#({key} ?= ?\[?"?).*?("?\]?)$'
            text, count = re.subn(sample, rf"\g<1>{value}\g<2>", text)
            assert count == 1, f"{name} has no sample of {key}"
        file.write_text(text)

    def allow_insecure(self) -> None:
        """Lets all servers of the machine run without TLS and roles."""
        files = [f"/etc/flotilla/{name}" for name in ("store.toml", "placement.toml", "mqgate.env")]
        self.run("sed", "-i", "-E", "s/^#(insecure = |FLOTILLA_INSECURE=)/\\1/", *files)


class Service(Process):
    """The command of an installed unit."""

    def __init__(self, machine: Machine, name: str) -> None:
        places = (machine.root / prefix / "lib/systemd/system" for prefix in ("", "usr/local"))
        (file,) = (file for place in places for file in place.glob(f"flotilla-{name}.service"))
        self.machine, self.unit = machine, assignments(file)
        (user,), (mode,) = self.unit["User"], self.unit["StateDirectoryMode"]
        state = f"var/lib/{self.unit['StateDirectory'][0]}"
        machine.run("install", "--directory", "--owner", user, "--mode", mode, f"/{state}")

        root, self.tmp = new_directory(), new_directory()
        self.tmp.chmod(0o1777)
        run("mount", "--rbind", machine.root, root)
        run("mount", "--options", "remount,bind,ro", root)
        bind(machine.root / state, root / state, writable=True)
        bind(self.tmp, root / "tmp", writable=True)

        env = {"PATH": PATH}
        for path in self.unit["EnvironmentFile"]:
            env |= {key: values[-1] for key, values in assignments(Path(f"{root}{path}")).items()}
        allow, deny = self.unit["SystemCallFilter"]
        allowed = system_calls(allow) - system_calls(deny.removeprefix("~"))
        command: list[Word] = [*machine.enter, "chroot", root]
        command += ["setpriv", f"--reuid={user}", f"--regid={user}", "--clear-groups", "--nnp"]
        command += ["strace", "-fqq", "--seccomp-bpf", "--signal=none", "--output=/tmp/rejected"]
        command += ["--output-append-mode"]
        command += ["--trace=!" + ",".join(f"?{call}" for call in sorted(allowed))]
        umask = os.umask(int(self.unit["UMask"][0], 8))
        start = string.Template(self.unit["ExecStart"][0]).substitute(env)
        super().__init__([*command, *shlex.split(start)], env)
        os.umask(umask)
        self.wrappers, self.env = command, env

    def pid(self) -> str:
        """The server's process id, or an empty string if it has exited."""
        if self.child.poll() is not None:
            return ""
        return run("pgrep", "--parent", str(self.child.pid)).strip()

    def final_codes(self) -> list[str]:
        """The exit codes after which systemd does not restart the service."""
        return " ".join(self.unit["RestartPreventExitStatus"]).split()

    def before_stop(self) -> tuple[int, str]:
        """Runs the unit's ExecStop. Returns its exit code and its output."""
        (line,) = self.unit["ExecStop"]
        assert line.startswith("-"), "a failure of ExecStop must not mark the unit as failed"
        main = {"MAINPID": pid} if (pid := self.pid()) else {}
        process = Process([*self.wrappers, *shlex.split(line[1:])], self.env | main)
        limit = min(PATIENCE, int(self.unit["TimeoutStopSec"][0]))
        return process.child.wait(limit), process.log.read_text()

    def reload(self) -> None:
        """Runs the unit's ExecReload."""
        self.machine.run(*shlex.split(self.unit["ExecReload"][0].replace("$MAINPID", self.pid())))

    def finish(self) -> None:
        """Stops the service. It must exit with 0, and must have made only allowed system calls."""
        self.check_running()
        assert self.stop() == 0, self.log.read_text()
        assert not self.rejected_calls(), self.rejected_calls()

    def rejected_calls(self) -> list[str]:
        """The system calls that the unit's filter would have rejected."""
        # strace prints `???` for a thread that the exit of the process has interrupted.
        return re.findall(r"(?m)^\d+ +\w+\(.*", (self.tmp / "rejected").read_text())
