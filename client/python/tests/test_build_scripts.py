"""The Makefile and scripts/, in small clones with a mock cargo. Nothing is compiled."""

import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest
from cluster import PATIENCE, until

ROOT = Path(__file__).parents[3]
LONG_AGO = (1e9, 1e9)
# Like cargo, the mock compiles by modification times, and splits CXX at spaces. The "program" is a
# copy of main.rs. If HOLD is set, the mock creates that file and waits until it is removed.
CARGO = r"""#!/usr/bin/env bash
set -euo pipefail
trap 'exit 130' INT # Otherwise bash continues if Ctrl-C comes just as a command exits.
if [ -n "${HOLD:-}" ]; then
  echo $$ >"$HOLD.new" && mv "$HOLD.new" "$HOLD"
  for _ in {1..1200}; do [ -e "$HOLD" ] && sleep 0.05; done
fi
if [[ $* = *librocksdb-sys* ]]; then
  out=$CARGO_TARGET_DIR/librocksdb-sys
  mkdir -p "$out"
  echo truncated >"$out/librocksdb.a"
  echo "{\"out_dir\":\"$out\"}"
  [ -z "${FAIL:-}" ] || exit 101
  $CXX complete >"$out/librocksdb.a"
elif [ "$1" = build ]; then
  [ "$CARGO_TARGET_DIR/program" -nt main.rs ] || cp main.rs "$CARGO_TARGET_DIR/program"
  git -C benches describe "${DESCRIBE_FLAGS[@]}" >"$CARGO_TARGET_DIR/commit" || true
else
  [[ $1 != *test ]] || env >"$CARGO_TARGET_DIR/environment"
  [ -z "${FAIL:-}" ] || exit 101
fi
"""


def write_program(path: Path, text: str) -> None:
    path.parent.mkdir(exist_ok=True)
    path.write_text(text)
    path.chmod(0o755)


def is_running(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2][0] != "Z"
    except OSError:
        return False


class Machine:
    """Clones that share one build directory."""

    def __init__(self, root: Path, cleanup: ExitStack) -> None:
        self.root = root
        self.target = root / "target"
        self.hold = root / "hold"
        self._cleanup = cleanup
        # The flags that the macro `commit!` gives to `git describe`.
        macro = (ROOT / "raftstore/base/src/version.rs").read_text()
        flags = " ".join(re.findall(r'"--[^"]+"', macro))
        write_program(root / "bin/cargo", CARGO.replace('"${DESCRIBE_FLAGS[@]}"', flags))
        (root / "bin/python3").symlink_to(Path(sys.executable).resolve())
        self._environment = {
            "PATH": f"{root / 'bin'}:{os.environ['PATH']}",
            "HOME": str(root),
            "CARGO_TARGET_DIR": str(self.target),
            "CXX": "echo",
        }

    def unpack(self, name: str, source: str = "") -> Path:
        """A tree as from a source archive: it has no .git, and its files are old."""
        tree = self.root / name
        shutil.copytree(ROOT / "scripts", tree / "scripts")
        for directory in ("benches", "packaging"):
            (tree / directory).mkdir()
        for file in ("Makefile", "Cargo.lock", "benches/targets.mk", "packaging/targets.mk"):
            shutil.copy(ROOT / file, tree / file)
        for installer in ("deps", "deps-nextest"):
            write_program(tree / "scripts" / installer, "#!/bin/sh\n")
        (tree / "main.rs").write_text(source or name)
        os.utime(tree / "main.rs", LONG_AGO)
        return tree

    def start(self, tree: Path, *command: str, **variables: str) -> subprocess.Popen[str]:
        """Starts a command in a process group of its own, as an interactive shell does."""
        process = subprocess.Popen(
            ["env", "--default-signal=INT", *command],
            cwd=tree,
            env=self._environment | variables,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
        )

        def stop() -> None:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)

        self._cleanup.enter_context(process)
        self._cleanup.callback(stop)
        return process

    def start_held(self, tree: Path, *command: str) -> subprocess.Popen[str]:
        """Returns when the command has called cargo, which waits until `hold` is removed."""
        process = self.start(tree, *command, HOLD=str(self.hold))
        until(self.hold.exists)
        return process

    def run(self, tree: Path, *command: str, fails: bool = False, **variables: str) -> str:
        process = self.start(tree, *command, **variables)
        output = process.communicate(timeout=PATIENCE)[0]
        assert (process.returncode != 0) == fails, output
        return output

    def commit(self, tree: Path) -> str:
        git = ["git", "-c", "user.name=test", "-c", "user.email=test@example.com"]
        for command in (["init"], ["add", "."], ["commit", "--allow-empty", "--message", "test"]):
            self.run(tree, *git, *command)
        return self.run(tree, "git", "rev-parse", "--short=12", "HEAD").strip()

    def build(self, tree: Path, result: str = "program") -> str:
        self.run(tree, "make", "build")
        return (self.target / result).read_text().strip()

    def rocksdb(self) -> list[str]:
        return [file.read_text().strip() for file in self.target.glob("rocksdb/*/librocksdb.a")]


@pytest.fixture
def machine(tmp_path: Path) -> Iterator[Machine]:
    with ExitStack() as cleanup:
        yield Machine(tmp_path, cleanup)


def test_a_source_archive_has_no_commit_even_inside_another_repository(machine: Machine) -> None:
    assert machine.build(machine.unpack("outer/flotilla"), "commit") == ""
    machine.commit(machine.root / "outer")
    assert machine.build(machine.root / "outer/flotilla", "commit") == ""


def test_a_shallow_clone_with_a_tag_has_its_commit_and_no_releases(machine: Machine) -> None:
    origin, clone = machine.unpack("origin"), machine.root / "clone"
    machine.commit(origin)
    commit = machine.commit(origin)
    machine.run(origin, "git", "tag", "v9")
    machine.run(origin, "git", "clone", "--depth=1", origin.as_uri(), str(clone))
    assert machine.build(clone, "commit") == commit
    assert "git fetch --unshallow" in machine.run(clone, "make", "released")


def test_a_clone_does_not_get_the_programs_of_another(machine: Machine) -> None:
    first, second = machine.unpack("first"), machine.unpack("second")
    assert [machine.build(tree) for tree in (first, second, first)] == ["first", "second", "first"]


def test_a_clone_with_the_same_sources_is_not_compiled_again(machine: Machine) -> None:
    first, second = machine.unpack("first", "same"), machine.unpack("second", "same")
    machine.build(first)
    compiled = (machine.target / "program").stat().st_mtime_ns
    machine.build(second)
    assert (machine.target / "program").stat().st_mtime_ns == compiled


def test_a_program_that_names_its_commit_is_compiled_in_each_clone(machine: Machine) -> None:
    first, second = (machine.unpack(name, "flotilla_base::version!()") for name in "ab")
    machine.build(first)
    compiled = (machine.target / "program").stat().st_mtime_ns
    machine.build(second)
    assert (machine.target / "program").stat().st_mtime_ns > compiled


def test_a_file_that_changed_after_the_other_clones_build_is_compiled(machine: Machine) -> None:
    first, second = machine.unpack("first", "old"), machine.unpack("second", "new")
    machine.build(first)
    (first / "main.rs").write_text("new")
    os.utime(first / "main.rs", LONG_AGO)
    assert machine.build(second) == "new"


def test_an_archive_that_replaces_a_tree_is_compiled_once(machine: Machine) -> None:
    tree = machine.unpack("flotilla", "old")
    assert machine.build(tree) == "old"
    shutil.rmtree(tree)
    assert machine.build(machine.unpack("flotilla", "new")) == "new"
    compiled = (machine.target / "program").stat().st_mtime_ns
    machine.build(tree)
    assert (machine.target / "program").stat().st_mtime_ns == compiled


def test_a_second_clone_waits_for_the_make_of_the_first(machine: Machine) -> None:
    first, second = machine.unpack("first"), machine.unpack("second")
    machine.run(first, "make", "prepare")
    running = machine.start_held(first, "make", "build")
    machine.run(first, "make", "prepare")
    waiting = machine.start(second, "make", "build")
    assert waiting.stdout
    assert f"waiting for make in {first}" in waiting.stdout.readline()
    machine.hold.unlink()
    assert (running.wait(PATIENCE), waiting.wait(PATIENCE)) == (0, 0)
    assert (machine.target / "program").read_text() == "second"


def test_a_failed_or_killed_build_leaves_no_library_and_no_lock(machine: Machine) -> None:
    first, second = machine.unpack("first"), machine.unpack("second")
    machine.run(first, "make", "build", fails=True, FAIL="1")
    killed = machine.start_held(first, "make", "build")
    os.killpg(killed.pid, signal.SIGKILL)
    killed.wait()
    assert machine.rocksdb() == []
    assert machine.build(second) == "second"
    assert machine.rocksdb() == ["complete"]


def test_the_path_of_a_clone_may_have_spaces(machine: Machine) -> None:
    assert machine.build(machine.unpack("my projects/flotilla", "source")) == "source"
    assert machine.rocksdb() == ["complete"]


@pytest.mark.parametrize("variable", ["CARGO_TARGET_DIR", "HOME"])
def test_a_build_directory_with_spaces_is_refused(machine: Machine, variable: str) -> None:
    variables = {"CARGO_TARGET_DIR": "", variable: str(machine.root / "my cache")}
    output = machine.run(machine.unpack("clone"), "make", "build", fails=True, **variables)
    assert "set CARGO_TARGET_DIR" in output
    assert not list(machine.root.glob("my*"))


def steps(machine: Machine, *phases: str) -> list[str]:
    return ["scripts/steps.py", str(machine.target / "reports"), *phases]


def test_a_failed_step_fails_the_run_and_stops_later_phases(machine: Machine) -> None:
    command = steps(machine, "help | idle: fmt", "build")
    output = machine.run(machine.unpack("clone"), *command, fails=True, FAIL="1")
    assert "fmt  FAILED" in output
    assert "==> make build" not in output


def test_the_summary_has_every_skipped_test_and_no_old_result(machine: Machine) -> None:
    tree = machine.unpack("clone")
    (tree / "new.xml").write_text("""<testsuite>
        <testcase classname="a" name="passes"/>
        <testcase classname="a" name="python"><skipped message="no shell"/></testcase>
        <testcase classname="a" name="rust"><system-err>not run: no Java</system-err></testcase>
    </testsuite>""")
    with (tree / "Makefile").open("a") as makefile:
        makefile.write("report:\n\tcp new.xml $(REPORTS)\n")
    (machine.target / "reports").mkdir(parents=True)
    shutil.copy(tree / "new.xml", machine.target / "reports/old.xml")
    output = machine.run(tree, *steps(machine, "report"))
    for line in ("a python: no shell", "a rust: no Java", "1 passed, 0 failed, 2 skipped"):
        assert line in output
    output = machine.run(tree, *steps(machine, "report"), fails=True, FLOTILLA_SKIPS="fail")
    assert "may skip no test" in output


def test_lints_fail_make_test_only_in_ci(machine: Machine) -> None:
    tree = machine.unpack("clone")
    assert "-- --cap-lints warn" in machine.run(tree, "make", "--dry-run", "test")
    assert "-- -D warnings" in machine.run(tree, "make", "--dry-run", "test", CI="true")


@pytest.mark.parametrize("cause", ["Ctrl-C", "kill"])
@pytest.mark.parametrize("target", ["test", "timed-steps"])
def test_an_interrupted_run_fails_and_leaves_no_process(
    machine: Machine, cause: str, target: str
) -> None:
    tree = machine.unpack("clone")
    write_program(tree / "scripts/seams", "#!/bin/sh\necho make seams\n")
    with (tree / "Makefile").open("a") as makefile:
        makefile.write("timed-steps:\n\t@scripts/steps.py $(REPORTS) 'fmt seams'\n")
    make = machine.start_held(tree, "make", target)
    cargo = int(machine.hold.read_text())
    if cause == "kill":
        make.terminate()
    else:
        os.killpg(make.pid, signal.SIGINT)
    output = make.communicate(timeout=PATIENCE / 4)[0]
    assert make.returncode != 0
    assert "make seams" not in output
    assert not is_running(cargo)


def unpack_for_tests(machine: Machine) -> Path:
    """A tree in which `make test` reaches the test runner."""
    tree = machine.unpack("clone")
    shutil.copytree(ROOT / ".config", tree / ".config")
    (tree / "raftstore/src").mkdir(parents=True)
    return tree


@pytest.mark.parametrize("target", ["test", "check", "doc-tests", "fuzz", "examples"])
def test_the_users_settings_do_not_reach_the_tests(machine: Machine, target: str) -> None:
    settings = ["FLOTILLA_PLACEMENT=127.0.0.1:1", "FLOTILLA_STORAGE=memory", "CLICOLOR_FORCE=1"]
    settings.append("COLUMNS=40")
    kept = ["FLOTILLA_RELEASED=old", "FLOTILLA_SKIPS=fail"]
    machine.run(unpack_for_tests(machine), "env", *settings, *kept, "make", target, "P=base")
    environment = (machine.target / "environment").read_text().splitlines()
    assert [line for line in settings + kept if line in environment] == kept
    assert any(line.startswith("FLOTILLA_BIN=") for line in environment)


@pytest.mark.parametrize("given", ["/my files", "/josé", "/dev/shm"])
def test_tests_get_a_tmpdir_on_a_disk_that_needs_no_quotes(machine: Machine, given: str) -> None:
    output = machine.run(ROOT, "scripts/test-env", "printenv", "TMPDIR", TMPDIR=given)
    assert output.splitlines()[-1] in ("/tmp", "/var/tmp")


@pytest.mark.parametrize("given", ["/disk-2/t", "disk-2/t"])
def test_tests_get_the_users_tmpdir_as_an_absolute_path(machine: Machine, given: str) -> None:
    command = ["printenv", "TMPDIR"]
    output = machine.run(Path("/"), str(ROOT / "scripts/test-env"), *command, TMPDIR=given)
    assert output == "/disk-2/t\n"


def test_cdpath_does_not_lead_the_scripts_into_another_project(machine: Machine) -> None:
    tree, other = unpack_for_tests(machine), machine.unpack("other")
    machine.run(tree, "make", "test", CDPATH=str(other))
    assert (other / "main.rs").stat().st_mtime == LONG_AGO[1]


def test_parallel_make_passes_after_the_build_directory_is_deleted(machine: Machine) -> None:
    tree = unpack_for_tests(machine)
    machine.build(tree)
    shutil.rmtree(machine.target)
    assert "all passed" in machine.run(tree, "make", "-j8", "test")
    assert machine.rocksdb() == ["complete"]
