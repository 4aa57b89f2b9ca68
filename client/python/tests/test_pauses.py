"""The pauses between the attempts of a call."""

import time
from unittest.mock import AsyncMock

import pytest

from flotilla._deadline import Deadline
from flotilla._tasks import block


def test_the_pause_without_a_leader_grows_with_the_outage(monkeypatch: pytest.MonkeyPatch) -> None:
    pauses: list[float] = []
    with monkeypatch.context() as patch:
        patch.setattr(time, "monotonic", lambda: sum(pauses))
        patch.setattr("flotilla._deadline.wait", AsyncMock(side_effect=pauses.append))
        deadline = Deadline(60)
        while sum(pauses) < 5:
            outage = sum(pauses)
            block(deadline.wait_for_leader())
            assert pauses[-1] <= min(max(outage / 4, 0.01), 0.3)
    assert pauses[-1] >= 0.15
