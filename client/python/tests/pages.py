"""Reads the code of documentation pages."""

import re
from pathlib import Path


def blocks(page: Path, language: str = "python") -> list[str]:
    pattern = rf"^```{language}[^\n]*\n(.*?)^```"
    return re.findall(pattern, page.read_text(), re.DOTALL | re.MULTILINE)
