#!/usr/bin/env python3
"""Checks that every crate in Cargo.lock can be used under a permissive licence.

Usage: scripts/licences.py

It reads the SPDX expression of each crate from `cargo metadata`: for all features and platforms,
and also for the crates that only builds and tests use. A crate without an expression fails.
"""

import doctest
import json
import re
import subprocess
import sys
from pathlib import Path

PERMISSIVE = {
    "0BSD",
    "Apache-2.0",
    "Apache-2.0 WITH LLVM-exception",
    "BSD-2-Clause",
    "BSD-3-Clause",
    "BSL-1.0",
    "ISC",
    "MIT",
    "Unicode-3.0",
    "Unlicense",
    "Zlib",
}


def is_permissive(expression: str) -> bool:
    """Whether a user can satisfy the SPDX expression with permissive licences alone.

    WITH binds most tightly, then AND, then OR. Old crates write `/` for OR.

    >>> is_permissive("GPL-3.0-only OR MIT"), is_permissive("GPL-3.0-only/MIT")
    (True, True)
    >>> is_permissive("MIT AND ISC"), is_permissive("MIT AND GPL-3.0-only")
    (True, False)
    >>> is_permissive("MIT OR ISC AND MPL-2.0"), is_permissive("(MIT OR ISC) AND MPL-2.0")
    (True, False)
    >>> is_permissive("Apache-2.0 WITH LLVM-exception"), is_permissive("MIT WITH Commons-Clause")
    (True, False)
    >>> [is_permissive(wrong) for wrong in ("", "MIT OR", "(MIT", "MIT)", "MIT ISC", "MIT OR AND")]
    [False, False, False, False, False, False]
    """
    # In reverse order, so that `pop` takes the next one.
    words: list[str] = re.findall(r"[()]|[^\s()]+", expression.replace("/", " OR "))[::-1]

    def take(word: str) -> bool:
        return words[-1:] == [word] and bool(words.pop())

    def name() -> str:
        if not words or words[-1] in ("(", ")", "AND", "OR", "WITH"):
            raise ValueError(expression)
        return words.pop()

    def licence() -> bool:
        if take("("):
            inner = alternatives()
            if not take(")"):
                raise ValueError(expression)
            return inner
        found = name()
        return (f"{found} WITH {name()}" if take("WITH") else found) in PERMISSIVE

    def conjunction() -> bool:
        result = licence()
        while take("AND"):
            result &= licence()
        return result

    def alternatives() -> bool:
        result = conjunction()
        while take("OR"):
            result |= conjunction()
        return result

    try:
        return alternatives() and not words
    except ValueError:
        return False


def main() -> int:
    if doctest.testmod().failed:
        return 1
    command = ["cargo", "metadata", "--locked", "--all-features", "--format-version", "1"]
    crates = json.loads(subprocess.check_output(command, cwd=Path(__file__).parent))["packages"]
    refused = [crate for crate in crates if not is_permissive(crate["license"] or "")]
    for crate in refused:
        print(
            f"licences: {crate['name']} {crate['version']} has the licence {crate['license']};"
            " use another crate, or add the licence to scripts/licences.py if it is permissive",
            file=sys.stderr,
        )
    print(f"licences: {len(crates) - len(refused)} of {len(crates)} crates are permissive")
    return 1 if refused else 0


if __name__ == "__main__":
    sys.exit(main())
