"""Starts the releases before the latest. `make python-long` and `make test-long` select it."""

from pathlib import Path

import pytest
from test_programs import playground_port, upgrade_and_go_back


@pytest.mark.parametrize(("version", "level"), [("0.2", 3), ("0.3", 4)])
def test_a_released_version_refuses_an_upgraded_cluster_and_leaves_its_data(
    tmp_path: Path, version: str, level: int
) -> None:
    upgrade_and_go_back(tmp_path, playground_port(tmp_path.parent), version, level)
