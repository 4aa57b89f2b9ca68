"""A member's role and lease, at chosen times and with answers in chosen order."""

import pytest

from flotilla.mq import Candidate, Master, Slave, pb
from flotilla.mq._role import RoleTracker


def answer(epoch: int, master: int, **more: object) -> pb.BrokerSet:
    rooms = ["east", "EAST", "west", ""]
    members = [pb.SetMember(id=at, room=room) for at, room in enumerate(rooms, 1)]
    fields = {"epoch": epoch, "master": master, "members": members, "lease_ms": 10_000, **more}
    return pb.BrokerSet(**fields)  # type: ignore[arg-type]


def master_of(first: pb.BrokerSet) -> RoleTracker:
    tracker = RoleTracker(1)
    tracker.answered(first, 0, 0)
    assert tracker.next_role(0) == Master(1)
    assert tracker.master_epoch(0) is None
    tracker.taken = Master(1)
    return tracker


def test_a_late_master_after_slave_does_not_win() -> None:
    tracker = master_of(answer(1, 1))
    tracker.answered(answer(2, 2), 0, 0)
    tracker.answered(answer(1, 1), 0, 0)
    assert (tracker.master_epoch(0), tracker.role_epoch) == (None, 0)
    assert tracker.next_role(0) == Slave(2, pb.SetMember(id=2, room="EAST"))


def test_a_lease_waits_for_the_last_and_counts_from_the_sending() -> None:
    tracker = RoleTracker(1)
    tracker.answered(answer(1, 1, lease_holders=[7]), sent=0, now=1)
    tracker.answered(answer(1, 1, lease_holders=[7]), sent=5, now=8)
    assert (tracker.next_role(10), tracker.changes_in(10)) == (None, 1)
    assert tracker.next_role(11) == Master(1)
    tracker.taken = Master(1)
    assert [tracker.master_epoch(now) for now in (13.9, 14)] == [1, None]
    assert tracker.next_role(14) == Candidate()


def test_a_master_with_a_successor_stops() -> None:
    tracker = master_of(answer(1, 1))
    tracker.answered(answer(2, 1, successor=2), 0, 0)
    assert not tracker.acknowledges([2], 0)
    assert tracker.next_role(0) == Candidate()


@pytest.mark.parametrize(
    ("rule", "enough", "too_few"),
    [("all", [2, 3, 4], [2, 3]), ("any-slave", [2], [1, 5]), ("other-room", [3], [2, 4])],
)
def test_the_policy_says_who_must_have_a_message(
    rule: str, enough: list[int], too_few: list[int]
) -> None:
    policy = pb.ElectionPolicy(acknowledge=rule)
    tracker = master_of(answer(1, 1, in_sync=[1, 2, 3, 4], policy=policy))
    assert tracker.acknowledges(enough, 0)
    assert not tracker.acknowledges(too_few, 0)


def test_a_proposal_counts_until_a_newer_set_is_known() -> None:
    tracker = master_of(answer(1, 1, in_sync=[1, 2], in_sync_epoch=1))
    tracker.propose([1, 3])
    assert [tracker.acknowledges(copies, 0) for copies in ([2], [3], [2, 3])] == [0, 0, 1]
    tracker.answered(answer(1, 1, in_sync=[1, 3], in_sync_epoch=2), 0, 0)
    tracker.answered(answer(1, 1, in_sync=[1, 2], in_sync_epoch=1), 0, 0)
    assert tracker.acknowledges([3], 0)
