"""A member's role and lease, from answers that come in any order. No I/O and no clock."""

from __future__ import annotations

import math
from collections.abc import Collection
from dataclasses import dataclass

from ..proto import mq_pb2 as pb


@dataclass(frozen=True)
class Candidate:
    """It takes no messages, and copies and confirms none."""


@dataclass(frozen=True)
class Slave:
    """It copies from this master only, after cutting off what that does not have."""

    epoch: int
    master: pb.SetMember


@dataclass(frozen=True)
class Master:
    """It takes messages. `epoch` is a fencing token: no other process is ever master with it."""

    epoch: int


Role = Candidate | Slave | Master
"""What a broker is to be."""


class RoleTracker:
    """The state of one member. All times are seconds of one monotonic clock."""

    def __init__(self, member: int) -> None:
        self.set = pb.BrokerSet()  # the newest that it has seen
        self.taken: Role = Candidate()
        self.role_epoch = 0  # for MemberReport
        self.fenced = False
        self._id = member
        self._assigned: Role = Candidate()  # what the epoch makes of it, whatever the lease
        self._lease_start, self._lease_end = math.inf, -math.inf
        # In-sync sets that it has asked for. Until a newer one is known, each may be in force.
        self._proposed: set[frozenset[int]] = set()

    def answered(self, answer: pb.BrokerSet, sent: float, now: float) -> None:
        """Takes the answer to a heartbeat or a proposal that was sent at `sent`."""
        if answer.epoch < self.set.epoch:
            return
        if answer.epoch > self.set.epoch:
            self._lease_start, self._lease_end = math.inf, -math.inf
            master = next((each for each in answer.members if each.id == answer.master), None)
            if master is not None and master.id != self._id:
                self._assigned = Slave(answer.epoch, master)
            elif master is not None and not answer.successor:
                self._assigned = Master(answer.epoch)
            else:
                self._assigned = Candidate()
        # Earlier leases began before this epoch did. A tenth is left for the drift of clocks.
        lease = answer.lease_ms / 1000
        self._lease_start = min(self._lease_start, now + lease if answer.lease_holders else now)
        self._lease_end = max(self._lease_end, sent + lease * 0.9)
        if answer.in_sync_epoch > self.set.in_sync_epoch:
            self._proposed.clear()
        if answer.in_sync_epoch >= self.set.in_sync_epoch:
            self.set = answer

    def next_role(self, now: float) -> Role | None:
        """The role to pass to the broker, if it has another. Set `taken` after that."""
        due = self._due(now)
        if due != self.taken:
            # It is no master during a callback, even if the lease comes back meanwhile.
            self.taken = Candidate()
            return due
        if self.taken == self._assigned:
            self.role_epoch = self.set.epoch
        return None

    def changes_in(self, now: float) -> float | None:
        """The time until the role changes without an answer."""
        ends = (self._lease_start, self._lease_end)
        return min((end - now for end in ends if now < end < math.inf), default=None)

    def master_epoch(self, now: float) -> int | None:
        """Its epoch, if it has taken the master's role and its lease runs."""
        if isinstance(self.taken, Master) and self.taken == self._due(now):
            return self.taken.epoch
        return None

    def propose(self, ids: Collection[int]) -> None:
        self._proposed.add(frozenset(ids))

    def acknowledges(self, copies: Collection[int], now: float) -> bool:
        """Whether it may acknowledge a message that it and these slaves have."""
        return self.master_epoch(now) is not None and all(
            self._suffice(copies, in_sync) for in_sync in (self.set.in_sync, *self._proposed)
        )

    def _suffice(self, copies: Collection[int], in_sync: Collection[int]) -> bool:
        slaves = set(in_sync) - {self.set.master}
        match self.set.policy.acknowledge:
            case "any-slave":
                return not slaves.isdisjoint(copies)
            case "other-room":
                # As bytes, since only the case of ASCII letters does not count.
                rooms = {each.id: each.room.encode().lower() for each in self.set.members}
                own = rooms.get(self.set.master)
                others = {rooms.get(slave) for slave in slaves.intersection(copies)}
                return bool(own and others - {own, b"", None})
            case _:
                return slaves.issubset(copies)

    def _due(self, now: float) -> Role:
        leased = self._lease_start <= now < self._lease_end
        if self.fenced or (isinstance(self._assigned, Master) and not leased):
            return Candidate()
        return self._assigned
