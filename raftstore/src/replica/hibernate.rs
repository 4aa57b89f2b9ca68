//! When an idle group hibernates, and how its replicas wake. `shard/hibernate.rs` detects the
//! failure of stores in the meantime.
//!
//! 1. A leader hibernates after `hibernate_ticks` without any activity, if its live members are a
//!    quorum and have all of its entries. It asks the others to do the same.
//! 2. A follower whose log equals the leader's hibernates, too. One that lags, or that the message
//!    did not reach, no longer hears from its leader; so it asks for votes, which wakes the others.
//!
//! A hibernating replica only receives no ticks. No guarantee of the protocol depends on it.

use super::core::Core;
use crate::effects::Round;
use crate::members::ReplicaDesc;
use crate::transport::Payload;
use crate::types::{LogPosition, ReplicaId};
use raft::{ProgressState, StateRole};

/// Whether the replica hibernates, and what that depends on.
#[derive(Default)]
pub(crate) struct HibernateState {
    idle_ticks: u64,
    asleep: bool,
    /// As of the last tick: fewer than a quorum of the voters are on stores that are alive.
    lost_quorum: bool,
}

impl HibernateState {
    pub(super) fn reset(&mut self) {
        (self.idle_ticks, self.asleep) = (0, false);
    }

    /// Whether it hibernates and needs no ticks.
    pub(crate) fn asleep(&self) -> bool {
        self.asleep
    }

    /// Notes whether a leader has lost its quorum. Such a leader must stay awake, because only then
    /// does it notice that and step down.
    pub(crate) fn set_lost_quorum(&mut self, lost_quorum: bool) {
        self.lost_quorum = lost_quorum;
    }

    pub(super) fn has_lost_quorum(&self) -> bool {
        self.lost_quorum
    }

    /// Once a tick, on a leader: hibernates when the group has been idle for long enough.
    /// `allowed` by the settings and by all other parts. Returns whether it hibernates now.
    pub(super) fn drive(&mut self, core: &Core, allowed: bool, round: &mut Round) -> bool {
        if !allowed || self.lost_quorum || !is_idle_leader(core) {
            self.reset();
            return false;
        }
        self.idle_ticks += 1;
        if self.idle_ticks <= core.config.hibernate_ticks {
            return false;
        }
        let log = core.log();
        let last = LogPosition { index: log.last_index(), term: core.raw.raft.term };
        let desc = &core.record.desc;
        let others = desc.replicas.iter().filter(|r| r.replica != core.me.replica);
        for other in others.filter(|r| core.is_live(r.replica)) {
            round.send(other.store, core.envelope(other.replica, Payload::Sleep(last)));
        }
        self.asleep = true;
        true
    }

    /// The leader hibernates, and tells the last index that it has. Returns whether this replica,
    /// which must be quiescent, does the same.
    pub(super) fn follow(&mut self, core: &Core, from: ReplicaId, last: LogPosition) -> bool {
        let raft = &core.raw.raft;
        let log = &raft.raft_log;
        let follows =
            raft.state == StateRole::Follower && (raft.leader_id, raft.term) == (from.0, last.term);
        let caught_up = log.last_index() == last.index && log.committed == last.index;
        let sleeps = follows && caught_up && core.config.hibernate_ticks > 0;
        self.asleep |= sleeps;
        sleeps
    }
}

fn is_idle_leader(core: &Core) -> bool {
    let raft = &core.raw.raft;
    let last = raft.raft_log.last_index();
    // A member that is down wakes the group when it comes back. A learner that never came up
    // still has to be invited, so the leader stays awake for it.
    let caught_up = |r: &ReplicaDesc| {
        let has = raft.prs().get(r.replica.0).is_some_and(|p| {
            let holds = p.matched == last && p.committed_index >= last;
            holds && p.state != ProgressState::Snapshot
        });
        has || r.replica == core.me.replica || (r.role.votes() && !core.is_live(r.replica))
    };
    core.is_leader()
        && raft.commit_to_current_term()
        && raft.raft_log.committed == last
        && !core.is_changing_members()
        && core.record.desc.replicas.iter().all(caught_up)
}
