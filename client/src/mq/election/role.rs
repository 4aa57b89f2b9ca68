//! A member's role and lease, from answers that come in any order. No I/O and no clock.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::mq::pb;

/// What a broker is to be.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Role {
    /// It takes no messages, and copies and confirms none.
    #[default]
    Candidate,
    /// It copies from this master only, after cutting off what that does not have.
    Slave {
        /// The set's.
        epoch: u64,
        /// Id, address and room.
        master: pb::SetMember,
    },
    /// It takes messages.
    Master {
        /// The set's: a fencing token, which no other process is ever master with.
        epoch: u64,
    },
}

/// The state of one member. All times are those of one monotonic clock.
#[derive(Debug, Default)]
pub struct RoleTracker {
    id: u64,
    set: pb::BrokerSet,
    /// What the epoch makes of it, whatever the lease.
    assigned: Role,
    lease: std::ops::Range<Duration>,
    taken: Role,
    taken_epoch: u64,
    /// In-sync sets that it has asked for. Until a newer one is known, each may be in force.
    proposed: BTreeSet<Vec<u64>>,
    fenced: bool,
}

impl RoleTracker {
    /// A candidate.
    pub fn new(id: u64) -> RoleTracker {
        RoleTracker { id, ..RoleTracker::default() }
    }

    /// The newest that it has seen.
    pub fn set(&self) -> &pb::BrokerSet {
        &self.set
    }

    /// Takes the answer to a heartbeat or a proposal that was sent at `sent`.
    pub fn answered(&mut self, set: pb::BrokerSet, sent: Duration, now: Duration) {
        if set.epoch < self.set.epoch {
            return;
        }
        if set.epoch > self.set.epoch {
            let epoch = set.epoch;
            self.lease = Duration::MAX..Duration::ZERO;
            self.assigned = match set.member(set.master) {
                Some(master) if master.id != self.id => {
                    Role::Slave { epoch, master: master.clone() }
                }
                Some(_) if set.successor == 0 => Role::Master { epoch },
                _ => Role::Candidate,
            };
        }
        // Earlier leases began before this epoch did. A tenth is left for the drift of clocks.
        let lease = Duration::from_millis(set.lease_ms);
        let start = if set.lease_holders.is_empty() { now } else { now + lease };
        self.lease = self.lease.start.min(start)..self.lease.end.max(sent + lease * 9 / 10);
        if set.in_sync_epoch > self.set.in_sync_epoch {
            self.proposed.clear();
        }
        if set.in_sync_epoch >= self.set.in_sync_epoch {
            self.set = set;
        }
    }

    /// Makes it a candidate for good.
    pub fn fence(&mut self) {
        self.fenced = true;
    }

    /// Whether it was [fenced](Self::fence).
    pub fn is_fenced(&self) -> bool {
        self.fenced
    }

    /// The role that it should have now.
    fn due(&self, now: Duration) -> &Role {
        match &self.assigned {
            _ if self.fenced => &Role::Candidate,
            Role::Master { .. } if !self.lease.contains(&now) => &Role::Candidate,
            role => role,
        }
    }

    /// The role to pass to the broker, if it has another. Call [`taken`](Self::taken) after that.
    pub fn next_role(&mut self, now: Duration) -> Option<Role> {
        let due = self.due(now).clone();
        if due != self.taken {
            // It is no master during a callback, even if the lease comes back meanwhile.
            self.taken = Role::Candidate;
            return Some(due);
        }
        if self.taken == self.assigned {
            self.taken_epoch = self.set.epoch;
        }
        None
    }

    /// The broker has this role now.
    pub fn taken(&mut self, role: Role) {
        self.taken = role;
    }

    /// For [`pb::MemberReport::role_epoch`].
    pub fn role_epoch(&self) -> u64 {
        self.taken_epoch
    }

    /// When the role changes next without an answer.
    pub fn deadline(&self, now: Duration) -> Option<Duration> {
        [self.lease.start, self.lease.end].into_iter().filter(|time| *time > now).min()
    }

    /// Its epoch, if it has taken the master's role and its lease runs.
    pub fn master_epoch(&self, now: Duration) -> Option<u64> {
        match self.taken {
            Role::Master { epoch } if self.taken == *self.due(now) => Some(epoch),
            _ => None,
        }
    }

    /// The request for another in-sync set; `None` unless it is master.
    pub fn propose(&mut self, ids: &[u64], now: Duration) -> Option<pb::AlterInSyncSetRequest> {
        let request = pb::AlterInSyncSetRequest {
            set: self.set.name.clone(),
            master: self.id,
            epoch: self.master_epoch(now)?,
            in_sync_epoch: self.set.in_sync_epoch,
            in_sync: ids.to_vec(),
        };
        self.proposed.insert(ids.to_vec());
        Some(request)
    }

    /// Whether it may acknowledge a message that it and these slaves have.
    pub fn acknowledges(&self, copies: &[u64], now: Duration) -> bool {
        let with = |ids: &Vec<u64>| pb::BrokerSet { in_sync: ids.clone(), ..self.set.clone() };
        self.master_epoch(now).is_some()
            && self.set.acknowledges(copies)
            && self.proposed.iter().all(|ids| with(ids).acknowledges(copies))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(epoch: u64, master: u64) -> pb::BrokerSet {
        let members = [1, 2].map(|id| pb::SetMember { id, ..Default::default() }).to_vec();
        pb::BrokerSet { epoch, master, members, lease_ms: 1_000, ..Default::default() }
    }

    #[test]
    fn a_late_master_after_slave_does_not_win() {
        let (mut tracker, now) = (RoleTracker::new(1), Duration::ZERO);
        tracker.answered(set(1, 1), now, now);
        let slow = tracker.next_role(now).unwrap();
        assert_eq!(slow, Role::Master { epoch: 1 });
        tracker.answered(set(2, 2), now, now);
        tracker.answered(set(1, 1), now, now);
        tracker.taken(slow);
        assert_eq!(tracker.master_epoch(now), None);
        assert!(matches!(tracker.next_role(now), Some(Role::Slave { epoch: 2, .. })));
    }
}
