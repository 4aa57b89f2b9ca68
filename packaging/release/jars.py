"""Builds the jars, with their sources and Javadoc, in the layout of a Maven repository."""

from pathlib import Path

from project import Project, copy_sources, run

MODULES = ["client", "junit", "rheakv", "rocketmq-auth"]
# Without these attributes, Maven would append the name of each module to the URLs.
PROJECT_ATTRIBUTE = 'child.project.url.inherit.append.path="false"'
URLS = """\
  <url>{url}</url>
  <scm child.scm.url.inherit.append.path="false" child.scm.connection.inherit.append.path="false"
       child.scm.developerConnection.inherit.append.path="false">
    <url>{url}</url>
    <connection>scm:git:{url}</connection>
    <developerConnection>scm:git:{url}</developerConnection>
    <tag>v{version}</tag>
  </scm>
"""


def build(project: Project, work: Path, destination: Path) -> None:
    copy_sources(work, "LICENSE", "client/java", "client/proto")
    source = work / "client/java"
    apply_settings(project, source)
    run(
        "mvn",
        "--batch-mode",
        "--quiet",
        "--activate-profiles=release",
        f"--projects={','.join(MODULES)}",
        "--also-make",
        # `make java` runs the tests. The user's local repository must not get these jars.
        "-Dmaven.test.skip",
        "-Dmaven.install.skip",
        f"-DaltDeploymentRepository=release::{destination.as_uri()}",
        "deploy",
        directory=source,
    )
    # Maven Central writes these itself.
    for file in list(destination.rglob("maven-metadata.xml*")):
        file.unlink()


def apply_settings(project: Project, source: Path) -> None:
    """Writes the group and the URLs into the POMs. The Java packages keep their names."""
    for pom in source.rglob("pom.xml"):
        text = pom.read_text("utf-8")
        text = text.replace("<groupId>flotilla<", f"<groupId>{project.maven_group}<")
        if project.repository and pom.parent == source:
            urls = URLS.format(url=project.repository, version=project.version)
            text = text.replace("<project ", f"<project {PROJECT_ATTRIBUTE} ", 1)
            text = text.replace("  <licenses>", f"{urls}  <licenses>", 1)
            text = text.replace("</developer>", f"<url>{project.repository}</url></developer>", 1)
        pom.write_text(text, "utf-8")
