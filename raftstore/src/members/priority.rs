//! Election priorities, as in SOFAJRaft: which of several possible leaders is preferred.
//!
//! They are part of the replicated description ([`super::Membership::priorities`]), so every
//! replica knows all of them, and they survive restarts. They are used by the election timer
//! (`replica/election.rs`), by a leader that is not the preferred one, and when a leader
//! transfer is requested (both in `replica/transfer.rs`).

use super::{GroupDesc, ReplicaDesc};
use crate::types::ReplicaId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fmt;

/// The election priority of a member.
///
/// - −1 ([`Priority::OFF`], the default): it campaigns as if there were no priorities; a member
///   with a positive priority takes over its leadership.
/// - 0 ([`Priority::NEVER`]): it votes but does not lead. Fewer than half of the voters may have
///   it, so that the others can always elect a leader. There may be more after a recovery or a
///   cancelled request; then changes that would increase their share are refused. If none of the
///   others can be elected (because only replicas of priority 0 have the complete log, or no other
///   can campaign), it is elected as a last resort, and transfers leadership as soon as one of them
///   can lead.
/// - 1 and more: the largest is preferred. The others wait one election timeout longer for each
///   larger priority in the group, so that a group with a quorum always gets a leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Priority(pub i32);

impl Priority {
    /// No priority.
    pub const OFF: Priority = Priority(-1);
    /// Leads only as a last resort.
    pub const NEVER: Priority = Priority(0);

    /// Whether the value is allowed: −1 or more.
    #[must_use]
    pub const fn is_valid(self) -> bool {
        self.0 >= Priority::OFF.0
    }

    /// The rank of a leader with this priority: it transfers leadership to a member of a larger
    /// rank. `None` = it must not lead.
    #[must_use]
    pub const fn rank(self) -> Option<i32> {
        match self {
            Priority::NEVER => None,
            Priority::OFF => Some(0),
            Priority(priority) => Some(priority),
        }
    }
}

/// How long a replica has been waiting for a leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Wait {
    /// Randomized election timeouts since the last message of a leader, from 1.
    pub(crate) timeouts: u32,
    /// The time without any candidate that could win, in shortest election timeouts: no replica
    /// with a sufficient log has asked for a vote. Counted from the last message of a leader if
    /// only replicas with too short a log have asked. Other replicas may be alive that cannot
    /// campaign.
    pub(crate) in_vain: u32,
}

impl Wait {
    /// The wait of a replica that lets all others campaign one timeout earlier.
    pub(crate) fn behind_slow(self) -> Wait {
        // A randomized timeout may be twice as long as the shortest.
        let (timeouts, in_vain) = (self.timeouts.saturating_sub(1), self.in_vain.saturating_sub(2));
        Wait { timeouts, in_vain }
    }
}

impl Default for Priority {
    fn default() -> Self {
        Priority::OFF
    }
}

impl fmt::Display for Priority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl GroupDesc {
    /// The priority of a member.
    #[must_use]
    pub fn priority(&self, replica: ReplicaId) -> Priority {
        self.membership.priorities.get(&replica).copied().unwrap_or_default()
    }

    /// Whether `from` is a better leader than `to`: it has a larger rank, or `to` must not lead.
    #[must_use]
    pub fn prefers(&self, from: ReplicaId, to: ReplicaId) -> bool {
        let rank = |replica| self.priority(replica).rank();
        rank(to).is_none() || rank(from) > rank(to)
    }

    /// Whether `replica` has priority 0 and other voters have not. (After a cancelled request all
    /// voters may have priority 0; then they campaign normally.)
    pub(crate) fn never_leads(&self, replica: ReplicaId) -> bool {
        self.priority(replica) == Priority::NEVER
            && self.voters_priorities().any(|priority| priority != Priority::NEVER)
    }

    /// Whether `replica` may campaign after this wait.
    pub(crate) fn may_campaign(&self, replica: ReplicaId, wait: Wait) -> bool {
        if self.never_leads(replica) {
            crate::planted!("priority_zero_campaigns", return true);
            return self.is_last_resort(replica, wait);
        }
        let own = self.priority(replica);
        let turn = 1 + self.ranks_above(own);
        let patient = wait.timeouts >= turn;
        crate::planted!("target_never_decays", let patient = false);
        own == Priority::OFF || turn == 1 || patient
    }

    /// Whether `replica`, which has priority 0, may campaign as a last resort: there was no leader
    /// for so long that every other voter had time to campaign and win. A randomized timeout is one
    /// to two times the shortest.
    pub(crate) fn is_last_resort(&self, replica: ReplicaId, wait: Wait) -> bool {
        let turns = self.ranks_above(Priority::NEVER).max(1);
        crate::planted!("last_resort_missing", return false);
        self.never_leads(replica) && wait.in_vain > 2 * turns
    }

    /// The number of different priorities among the voters that are larger than `own`.
    fn ranks_above(&self, own: Priority) -> u32 {
        let larger: BTreeSet<Priority> = self.voters_priorities().filter(|p| *p > own).collect();
        larger.len() as u32
    }

    fn voters_priorities(&self) -> impl Iterator<Item = Priority> + '_ {
        let votes = |r: &&ReplicaDesc| r.role.votes() || r.role.votes_in_old_config();
        self.replicas.iter().filter(votes).map(|r| self.priority(r.replica))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::members::ReplicaRole;
    use crate::types::{GroupId, StoreId};

    fn desc(priorities: &[i32]) -> GroupDesc {
        let ids = || (1..).map(ReplicaId).zip(priorities);
        let member = |(replica, _)| {
            let ReplicaId(store) = replica;
            ReplicaDesc { replica, store: StoreId(store), role: ReplicaRole::Voter }
        };
        let mut desc = GroupDesc::new(GroupId(1), ids().map(member).collect());
        desc.membership.priorities = ids().map(|(id, p)| (id, Priority(*p))).collect();
        desc
    }

    /// After how many shortest timeouts each member campaigns, if there was no possible candidate
    /// in any of them, or in all.
    fn waits(priorities: &[i32], in_vain: bool) -> Vec<Option<u32>> {
        let desc = desc(priorities);
        let wait = |timeouts| Wait { timeouts, in_vain: if in_vain { timeouts } else { 0 } };
        let first = |id| (1..20).find(|timeouts| desc.may_campaign(id, wait(*timeouts)));
        desc.replicas.iter().map(|r| first(r.replica)).collect()
    }

    #[test]
    fn the_preferred_campaigns_first_and_nobody_waits_for_ever() {
        assert_eq!(waits(&[-1, -1, -1], false), [Some(1); 3]);
        assert_eq!(waits(&[3, 100, 1], false), [Some(2), Some(1), Some(3)]);
        assert_eq!(waits(&[5, 5, 1], true), [Some(1), Some(1), Some(2)]);
        assert_eq!(waits(&[0, 7, -1], false), [None, Some(1), Some(1)]);
    }

    /// A randomized timeout may be twice as long as the shortest.
    #[test]
    fn priority_zero_is_elected_where_nobody_else_can_be_after_all_others_had_their_turn() {
        assert_eq!(waits(&[0, -1], true), [Some(3), Some(1)]);
        assert_eq!(waits(&[0, 7, -1], true), [Some(3), Some(1), Some(1)]);
        assert_eq!(waits(&[0, 7, 8], true), [Some(5), Some(2), Some(1)]);
        assert_eq!(waits(&[0, 7, 8, 9, 0], true), [Some(7), Some(3), Some(2), Some(1), Some(7)]);
        assert_eq!(waits(&[0, 0], false), [Some(1); 2]);
        let slow = Wait { timeouts: 4, in_vain: 4 }.behind_slow();
        assert_eq!(slow, Wait { timeouts: 3, in_vain: 2 });
    }

    #[test]
    fn a_learner_keeps_nobody_waiting() {
        let mut desc = desc(&[9, 1]);
        desc.replicas[0].role = ReplicaRole::Learner;
        assert!(desc.may_campaign(ReplicaId(2), Wait { timeouts: 1, in_vain: 0 }));
    }

    #[test]
    fn leadership_goes_up_only() {
        let desc = desc(&[0, -1, 1, 1, 2]);
        let prefers = |from, to| desc.prefers(ReplicaId(from), ReplicaId(to));
        assert!(prefers(2, 1) && prefers(1, 1));
        assert!(prefers(3, 2) && !prefers(2, 3));
        assert!(!prefers(3, 4) && !prefers(4, 3));
        assert!(prefers(5, 4) && !prefers(1, 2));
    }
}
