"""The pauses between the attempts of a call."""

import time

import pytest

from flotilla._deadline import Deadline


def test_the_pause_without_a_leader_grows_with_the_outage(monkeypatch: pytest.MonkeyPatch) -> None:
    pauses: list[float] = []
    with monkeypatch.context() as patch:
        patch.setattr(time, "monotonic", lambda: sum(pauses))
        patch.setattr(time, "sleep", pauses.append)
        deadline = Deadline(60)
        while sum(pauses) < 5:
            outage = sum(pauses)
            deadline.wait_for_leader()
            assert pauses[-1] <= min(max(outage / 4, 0.01), 0.3)
    assert pauses[-1] >= 0.15
