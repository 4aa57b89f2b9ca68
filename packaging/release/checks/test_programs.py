"""The archive, the .deb, the image and the chart."""

import platform
import re
import subprocess
from pathlib import Path

from artifacts import CHECKS, RELEASE, artifact, put_and_get, run, version


def test_every_file_has_its_checksum() -> None:
    checked = run("env", "--chdir", RELEASE, "LC_ALL=C", "sha256sum", "--check", "SHA256SUMS")
    files = {str(path.relative_to(RELEASE)) for path in RELEASE.rglob("*") if path.is_file()}
    assert set(re.findall(r"(?m)^(.*): OK$", checked)) == files - {"SHA256SUMS"}


def test_archive(programs: Path) -> None:
    put_and_get(programs)


def test_jemalloc_allows_the_largest_pages_of_this_architecture(programs: Path) -> None:
    command = ["env", "_RJEM_MALLOC_CONF=stats_print:true", str(programs / "kvserver"), "--version"]
    statistics = subprocess.run(command, capture_output=True, text=True, check=True).stderr
    page_bytes = 65536 if platform.machine() == "aarch64" else 4096
    assert f"Page size: {page_bytes}\n" in statistics


def test_deb(tmp_path: Path) -> None:
    """`make test-packages` and `make test-shipped` also run its scripts and units."""
    run("dpkg-deb", "--extract", artifact("flotilla_*.deb"), "root")
    put_and_get(tmp_path / "root/usr/bin")


def test_image(tmp_path: Path) -> None:
    storage = [f"--root={tmp_path}/root", f"--runroot={tmp_path}/run", "--storage-driver=vfs"]
    buildah = ["buildah", *storage]
    # buildah derives a name from the path, and allows only some characters in it.
    Path("image.tar").symlink_to(artifact("flotilla-image-*.tar"))
    container = run(*buildah, "from", "--quiet", "oci-archive:image.tar").strip()
    try:
        script = (CHECKS / "put-and-get").read_text()
        printed = run(*buildah, "run", "--isolation=chroot", container, "--", "sh", "-c", script)
        assert printed.strip() == "hello"
    finally:
        run(*buildah, "rm", container)
        run(*buildah, "rmi", "--all")


def test_chart() -> None:
    """`make test-packages` installs the chart's sources, and runs the peers."""
    chart = artifact("flotilla-*.tgz")
    value = "--set=image.repository=localhost/flotilla,tls.secretName=flotilla-tls"
    run("helm", "lint", "--strict", chart, value)
    manifests = run("helm", "template", "flotilla", chart, value)
    assert "kind: StatefulSet" in manifests
    assert set(re.findall(r'image: "?([^"\s]+)', manifests)) == {f"localhost/flotilla:{version()}"}
