"""The jars: what Maven Central requires, and their use in another project."""

import shutil
import zipfile
from pathlib import Path
from xml.etree import ElementTree

import pytest
from artifacts import CHECKS, RELEASE, artifact, run, version

JARS = ["flotilla-client", "flotilla-junit", "flotilla-rheakv", "flotilla-rocketmq-auth"]


def file_of(name: str, suffix: str) -> Path:
    return artifact(f"maven/**/{name}-{version()}{suffix}")


def field(name: str, path: str) -> str | None:
    """The text of an element in a module's POM."""
    return ElementTree.parse(file_of(name, ".pom")).findtext(path, namespaces={"": "*"})


@pytest.mark.parametrize("name", JARS)
def test_jars_have_what_maven_central_requires(name: str) -> None:
    for suffix, content in [("", ".class"), ("-sources", ".java"), ("-javadoc", "index.html")]:
        with zipfile.ZipFile(file_of(name, f"{suffix}.jar")) as jar:
            assert any(entry.endswith(content) for entry in jar.namelist()), suffix
        for checksum in ("md5", "sha1"):
            file_of(name, f"{suffix}.jar.{checksum}")
    for path in ("name", "description"):
        assert field(name, path), path
    inherited = ["licenses/license/url", "developers/developer/name"]
    if "repository is unset" not in (RELEASE / "RELEASE.txt").read_text():
        inherited += ["url", "scm/url", "scm/connection"]
    for path in inherited:
        assert field("flotilla-parent", path), path


def test_jars_in_a_maven_project(programs: Path, tmp_path: Path) -> None:
    shutil.copytree(CHECKS / "user", tmp_path, dirs_exist_ok=True)
    # A local repository of its own has no jars of earlier builds.
    shutil.copytree(RELEASE / "maven", "repository")
    printed = run(
        "mvn",
        "--batch-mode",
        "--no-transfer-progress",
        f"-Dmaven.repo.local={tmp_path}/repository",
        f"-Dflotilla.group={field('flotilla-parent', 'groupId')}",
        f"-Dflotilla.version={version()}",
        "test",
        FLOTILLA_KVSERVER=str(programs / "kvserver"),
    )
    assert "Tests run: 2, Failures: 0, Errors: 0, Skipped: 0" in printed


def test_jars_on_the_module_path(playground: str) -> None:
    # The jar for RocketMQ contains the client, so it cannot be a module next to it.
    path = ":".join(str(file_of(name, ".jar")) for name in JARS if "rocketmq" not in name)
    run("java", "--module-path", path, "--validate-modules")
    flags = ["--module-path", path, "--add-modules=flotilla.client"]
    assert run("java", *flags, CHECKS / "user/Hello.java", playground) == "hello\n"


@pytest.mark.parametrize("name", ["flotilla-client", "flotilla-rocketmq-auth"])
def test_jars_that_need_no_other_jar(name: str, playground: str) -> None:
    source = CHECKS / "user/Hello.java"
    assert run("java", "-cp", file_of(name, ".jar"), source, playground) == "hello\n"
