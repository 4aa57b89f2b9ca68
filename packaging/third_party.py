#!/usr/bin/env python3
"""Prints the licence texts of the third-party code in the programs.

Usage: cargo metadata --format-version 1 --filter-platform TARGET | third_party.py PROGRAM...

It follows the normal dependencies of the programs' crates. The list can be longer than what the
linker keeps. The texts come from the crates' own files, including those of bundled C libraries.
"""

import json
import re
import sys
from collections import defaultdict
from pathlib import Path
from typing import Any

Crate = dict[str, Any]

APACHE = Path(__file__).resolve().parents[1] / "LICENSE"
LICENCE_FILE = re.compile(r"(?i)(un)?licen[cs]e|copying|copyright|notice")
# These directories of the bundled libraries are not compiled.
UNUSED_DIRECTORIES = {"contrib", "examples", "programs", "tests"}
# RocksDB offers the GPL or the Apache License. Flotilla uses it under the Apache License.
UNUSED_CHOICE = re.compile(r"/rocksdb/(COPYING|.*/COPYING\.A?GPLv\d)$")
HEADER = """Third-party software in Flotilla

Flotilla's programs contain the Rust crates below, the C and C++ libraries that these bundle, and
Rust's standard library. Each text follows the list of the components to which it applies.
"""


def dependencies(metadata: Crate, programs: list[str]) -> list[Crate]:
    """The third-party crates that the programs depend on."""
    crates = {crate["id"]: crate for crate in metadata["packages"]}
    edges = {node["id"]: node["deps"] for node in metadata["resolve"]["nodes"]}
    owners = {
        target["name"]: member
        for member in metadata["workspace_members"]
        for target in crates[member]["targets"]
        if target["kind"] == ["bin"]
    }
    waiting, found = [owners[program] for program in programs], set()
    while waiting:
        if (crate := waiting.pop()) not in found:
            found.add(crate)
            normal = (e for e in edges[crate] if any(k["kind"] is None for k in e["dep_kinds"]))
            waiting.extend(edge["pkg"] for edge in normal)
    return [crates[crate] for crate in sorted(found) if crates[crate]["source"]]


def own_files(crate: Crate) -> dict[str, Path]:
    """The licence files of a crate, by their relative paths."""
    root = Path(crate["manifest_path"]).parent
    return {
        str(file.relative_to(root)): file
        for file in sorted(root.rglob("*"))
        if LICENCE_FILE.match(file.name)
        and file.is_file()
        and not UNUSED_DIRECTORIES & set(file.relative_to(root).parts)
        and not UNUSED_CHOICE.search(str(file))
    }


def substitute_files(crate: Crate, crates: list[Crate]) -> dict[str, Path]:
    """The texts for a crate that was published without any."""
    for other in crates:
        is_sibling = all(other[key] == crate[key] for key in ("repository", "license"))
        if crate["repository"] and is_sibling and (files := own_files(other)):
            return {f"{name} of {other['name']}": file for name, file in files.items()}
    if "Apache-2.0" in re.split(r" OR |/", crate["license"]):
        return {"Apache-2.0": APACHE}
    sys.exit(f"package: the crate {crate['name']} has no text of its licence {crate['license']}")


def main() -> None:
    crates = dependencies(json.load(sys.stdin), sys.argv[1:])
    users = defaultdict(list)
    users[APACHE.read_bytes().strip()].append("Rust's standard library (MIT OR Apache-2.0)")
    for crate in crates:
        for name, file in (own_files(crate) or substitute_files(crate, crates)).items():
            user = f"{crate['name']} {crate['version']} ({crate['license']}): {name}"
            users[file.read_bytes().strip()].append(user)
    sys.stdout.buffer.write(HEADER.encode())
    for text, names in users.items():
        title = "\n".join(["", "=" * 80, *names, "-" * 80, ""])
        sys.stdout.buffer.write(title.encode() + text + b"\n")


if __name__ == "__main__":
    main()
