"""Writes all artifacts of a release into one directory. It compiles no Rust, and uploads nothing.

`make release` runs it. docs/internals/release.md has the procedure.
"""

import argparse
import os
import platform
import re
import shutil
import subprocess
import sys
import tempfile
from dataclasses import dataclass, field
from pathlib import Path

import jars
import wheels
from project import ROOT, Project, ReleaseError, append, copy_sources, output, run

NOTES = "RELEASE.txt"
CHART = "packaging/helm/flotilla"
# Each part that can be left out, with the program that it needs.
PARTS = {"image": "buildah", "chart": "helm", "crates": "cargo", "jars": "mvn"}
# The files that repeat the version of Cargo.toml.
VERSIONS = [
    ("client/python/pyproject.toml", r'^version = "(.*)"'),
    ("client/java/pom.xml", r"^  <version>(.*)<"),
    (f"{CHART}/Chart.yaml", r"^version: (.*)"),
    (f"{CHART}/Chart.yaml", r'^appVersion: "(.*)"'),
]


@dataclass
class Release:
    project: Project
    programs: Path
    destination: Path
    without: list[str]
    is_trial: bool
    # Why a trial must not be published.
    problems: list[str] = field(default_factory=list)

    def reject(self, problem: str) -> None:
        if not self.is_trial:
            raise ReleaseError(f"{problem} For a build that you do not publish, set TRIAL=yes.")
        self.problems.append(problem)

    def check_inputs(self) -> None:
        """Checks all that does not need the programs, whose build is long."""
        if unknown := set(self.without) - PARTS.keys():
            raise ReleaseError(f"WITHOUT has {min(unknown)}: the parts are {', '.join(PARTS)}")
        for part, program in PARTS.items():
            if part not in self.without and not shutil.which(program):
                raise ReleaseError(f"{program} is missing: install it, or set WITHOUT={part}")
        if not shutil.which("dpkg-gencontrol"):
            raise ReleaseError("the .deb needs dpkg-gencontrol: install dpkg-dev")
        if not (ROOT / ".git").exists():
            raise ReleaseError(f"{ROOT} is not a Git clone: build the release in one")
        for name, pattern in VERSIONS:
            found = re.findall(pattern, (ROOT / name).read_text("utf-8"), re.MULTILINE)
            if found != [self.project.version]:
                raise ReleaseError(f"{name} has the version {found}: set {self.project.version}")
        self.check_destination()
        if output("git", "status", "--porcelain"):
            self.reject("The clone has uncommitted changes: commit or remove them.")

    def check_destination(self) -> None:
        """The directory is replaced, so it must have nothing but an earlier release."""
        if self.destination.is_file():
            raise ReleaseError(f"{self.destination} is a file: set RELEASE_OUT to a directory")
        known: set[str] = set()
        sums = self.destination / "SHA256SUMS"
        if sums.exists() and (self.destination / NOTES).exists():
            known = {sums.name, *re.findall(r"(?m)^\w+  (.*)", sums.read_text())}
        if others := set(files_in(self.destination)) - known:
            raise ReleaseError(
                f"{self.destination} has {min(others)}, which `make release` has not written: "
                "move the file, or set RELEASE_OUT to another directory"
            )

    def build(self) -> None:
        commit = output("git", "rev-parse", "--short=12", "HEAD")
        os.environ.setdefault("SOURCE_DATE_EPOCH", output("git", "log", "-1", "--format=%ct"))
        os.umask(0o022)
        with tempfile.TemporaryDirectory() as directory:
            work = Path(directory)
            result = work / "release"
            self.build_with_programs(commit, work, result)
            self.build_from_sources(work, result)
            (result / NOTES).write_text(self.notes(commit))
            (result / "SHA256SUMS").unlink()
            sums = subprocess.check_output(["sha256sum", *files_in(result)], cwd=result)
            (result / "SHA256SUMS").write_bytes(sums)
            self.check_destination()
            if self.destination.exists():
                shutil.rmtree(self.destination)
            self.destination.parent.mkdir(parents=True, exist_ok=True)
            shutil.move(result, self.destination)
        print(f"release: in {self.destination}:\n{self.notes(commit)}", end="")

    def build_with_programs(self, commit: str, work: Path, result: Path) -> None:
        print("release: the archive, the .deb and the server's wheel", flush=True)
        output(ROOT / "packaging/build", self.programs, result)
        name = f"flotilla-{self.project.version}-linux-{platform.machine()}"
        run("tar", "--extract", f"--file={result / name}.tar.gz", directory=work)
        for program in sorted((work / name / "bin").iterdir()):
            if f"({commit})" not in (version := output(program, "--version")):
                self.reject(f"{version} is not of the commit {commit}: run `make dist`.")
        tree, python = work / name, result / "python"
        for problem in wheels.build_server(self.project, tree, work / "server", python):
            self.reject(problem)
        if "image" not in self.without:
            print("release: the image", flush=True)
            output(ROOT / "packaging/image", self.programs, result)

    def build_from_sources(self, work: Path, result: Path) -> None:
        builders = {
            "client for Python": (wheels.build_client, result / "python"),
            "chart": (build_chart, result),
            "crates": (build_crates, result / "crates"),
            "jars": (jars.build, result / "maven"),
        }
        for index, (part, (builder, destination)) in enumerate(builders.items()):
            if part not in self.without:
                print(f"release: the {part}", flush=True)
                builder(self.project, work / f"part-{index}", destination)

    def notes(self, commit: str) -> str:
        lines = [f"Flotilla {self.project.version}, commit {commit}."]
        if self.is_trial:
            lines += ["This is a trial. Do not publish it.", *self.problems]
        else:
            lines += [f"The programs need Linux with glibc {self.project.oldest_glibc} or newer."]
        if self.without:
            lines += [f"These parts are left out: {', '.join(self.without)}."]
        lines += self.project.unset()
        if not os.environ.get("DEBEMAIL"):
            lines += ["DEBEMAIL is unset: the maintainer of the .deb has no valid address."]
        return "".join(f"{line}\n" for line in lines)


def files_in(directory: Path) -> list[str]:
    files = (path for path in directory.rglob("*") if not path.is_dir())
    return sorted(str(file.relative_to(directory)) for file in files)


def build_chart(project: Project, work: Path, destination: Path) -> None:
    copy_sources(work, CHART)
    if url := project.repository:
        append(work / CHART / "Chart.yaml", f'home: "{url}"\nsources: ["{url}"]\n')
    output("helm", "package", f"--destination={destination}", work / CHART)


def build_crates(project: Project, work: Path, destination: Path) -> None:
    """`make release-check` compiles the crates, so this step does not."""
    flags = ["--quiet", "--locked", "--no-verify", "--allow-dirty", f"--target-dir={work}"]
    run("cargo", "package", *flags, *(f"--package={crate}" for crate in project.crates))
    destination.mkdir()
    for crate in project.crates:
        shutil.copy(work / f"package/{crate}-{project.version}.crate", destination)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("programs", type=Path, help="the directory of the programs")
    parser.add_argument("output", type=Path, help="the directory of the release")
    parser.add_argument("--without", default="", help=f"some of: {' '.join(PARTS)}")
    parser.add_argument("--trial", choices=["yes", "no"], default="no", help="allow any programs")
    parser.add_argument("--only-check", action="store_true", help="check the inputs, and exit")
    flags = parser.parse_args()
    try:
        release = Release(
            Project.read(),
            flags.programs.resolve(),
            flags.output.resolve(),
            flags.without.split(),
            is_trial=flags.trial == "yes",
        )
        release.check_inputs()
        if not flags.only_check:
            release.build()
    except ReleaseError as error:
        sys.exit(f"release: {error}")
    except subprocess.CalledProcessError as error:
        sys.exit(f"release: {error.cmd[0]} has failed with code {error.returncode}: see above")


if __name__ == "__main__":
    main()
