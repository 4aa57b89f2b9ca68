//! What a replica tells about itself: to its shard, in its status, and in gauges.

use super::Replica;
use crate::clock::Time;
use crate::members::{GroupRecord, ReplicaDesc};
use crate::status::{GroupView, PeerProgress, ReplicaStatus, Role, ShardGauges};
use crate::types::{HardState, Nanos, ReplicaId};
use raft::{ProgressState, StateRole};

/// Which results its shard must report to a replica at once; others can wait until the replica has
/// something else to do. It is computed whenever the shard has processed the replica.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NotifyInterest {
    /// Log writes that became durable. False only for a follower of a known leader: on any other
    /// replica the own disk may complete a quorum.
    pub(crate) awaits_persisted: bool,
    /// Applied entries: reads, or the callers of a membership change, wait for them.
    pub(crate) awaits_applied: bool,
    /// A leader has an entry that is not committed yet. This is for the shard's
    /// `ProposalScheduler`.
    pub(crate) has_uncommitted_entry: bool,
}

impl Replica {
    pub(crate) fn id(&self) -> ReplicaId {
        self.core.me.replica
    }

    pub(crate) fn record(&self) -> &GroupRecord {
        &self.core.record
    }

    pub(crate) fn is_leader(&self) -> bool {
        self.core.is_leader()
    }

    pub(crate) fn leader(&self) -> Option<ReplicaDesc> {
        self.core.leader()
    }

    /// The record of the tombstone, once this replica has applied its own removal.
    pub(crate) fn removal(&self) -> Option<GroupRecord> {
        self.core.removed.then(|| GroupRecord { removed: true, ..self.core.record.clone() })
    }

    pub(crate) fn notify_interest(&self) -> NotifyInterest {
        let (raft, log) = (&self.core.raw.raft, self.core.log());
        let follows = raft.state == StateRole::Follower && raft.leader_id != raft::INVALID_ID;
        NotifyInterest {
            awaits_persisted: !follows
                || self.installs.writing()
                || self.installs.awaits_install()
                || self.reads.awaits_applied(),
            awaits_applied: self.reads.awaits_applied()
                || self.members.awaits_applied()
                || self.installs.awaits_install(),
            has_uncommitted_entry: self.core.is_leader() && log.last_index() > log.committed,
        }
    }

    /// The term of this leader's lease and how long it will last, if there is one.
    pub(crate) fn lease(&self, time: Time) -> Option<(u64, Nanos)> {
        Some((self.core.raw.raft.term, self.lease.left(&self.core, time)?))
    }

    /// Whether a lease read that arrives now can be served at once.
    pub(crate) fn serves_by_lease(&mut self, time: Time) -> bool {
        self.lease.is_valid(&self.core, time) && self.apply.applied() >= self.core.log().committed
    }

    /// Whether the state here is at most `bound` old.
    pub(crate) fn is_fresh(&self, bound: Nanos, time: Time) -> bool {
        !self.installs.installing() && self.reads.is_fresh(bound, time)
    }

    /// What the store publishes of this replica.
    pub(crate) fn group_view(&self) -> GroupView {
        self.role.view(&self.core)
    }

    /// Term and vote as last handed to the log writer.
    pub(crate) fn hard_state(&self) -> HardState {
        self.log_writes.last_hard_state()
    }

    pub(crate) fn status(&self) -> ReplicaStatus {
        let raft = &self.core.raw.raft;
        let role = match raft.state {
            StateRole::Leader => Role::Leader,
            StateRole::Follower => Role::Follower,
            StateRole::Candidate => Role::Candidate,
            StateRole::PreCandidate => Role::PreCandidate,
        };
        let terms = self.core.raw.store().terms();
        let (ticks_silent, ticks_to_campaign) = self.timer.elapsed_and_timeout();
        ReplicaStatus {
            group: self.core.group(),
            replica: self.core.me.replica,
            role,
            term: raft.term,
            leader: self.core.leader(),
            commit: raft.raft_log.committed,
            applied: raft.raft_log.applied,
            persisted: self.core.log().persisted,
            durable_applied: self.truncation.durable_applied(),
            first_index: terms.truncated().index + 1,
            last_index: raft.raft_log.last_index(),
            last_term: raft.raft_log.last_term(),
            cache_bytes: self.core.raw.store().cache_bytes(),
            waiting_proposals: self.proposals.waiting(),
            waiting_reads: self.reads.waiting(),
            proposal_bytes: self.proposals.bytes(),
            // The shard fills this in.
            apply_bytes: 0,
            parked: self.apply.parked(),
            installing: self.installs.installing(),
            asleep: self.hibernation.asleep(),
            lease_ms: None,
            damage: None,
            priority: self.core.record.desc.priority(self.core.me.replica),
            ticks_silent,
            ticks_to_campaign,
            barred: self.core.record.desc.never_leads(self.core.me.replica)
                && !self.timer.campaigned_as_last_resort(),
            transfer_to: self.transfers.target(),
            peers: if self.core.is_leader() { self.peers() } else { Vec::new() },
        }
    }

    /// This replica's contribution to the gauges.
    pub(crate) fn levels(&self, time: Time) -> ShardGauges {
        let count = u64::from;
        let leads = self.core.is_leader();
        let paused = |p: &raft::Progress| leads && is_paused(p);
        ShardGauges {
            replicas: 1,
            asleep: count(self.hibernation.asleep()),
            leased: count(self.lease(time).is_some()),
            changing: count(leads && self.core.is_changing_members()),
            transferring: count(self.transfers.target().is_some()),
            paused: self.core.raw.raft.prs().iter().filter(|(_, p)| paused(p)).count() as u64,
            snapshots: count(self.offers.is_making()) + count(!self.installs.idle()),
            waiting_proposals: self.proposals.waiting() as u64,
            waiting_reads: self.reads.waiting() as u64,
            cache_bytes: self.core.raw.store().cache_bytes() as u64,
            ..ShardGauges::default()
        }
    }

    /// The replication progress of the other members.
    fn peers(&self) -> Vec<PeerProgress> {
        let prs = self.core.raw.raft.prs();
        let others =
            self.core.record.desc.replicas.iter().filter(|r| r.replica != self.core.me.replica);
        let progress_of = |member: &ReplicaDesc| {
            let progress = prs.get(member.replica.0)?;
            Some(PeerProgress {
                replica: member.replica,
                store: member.store,
                role: member.role,
                matched: progress.matched,
                next: progress.next_idx,
                state: match progress.state {
                    ProgressState::Probe => "probe",
                    ProgressState::Replicate => "replicate",
                    ProgressState::Snapshot => "snapshot",
                },
                in_flight: progress.ins.count(),
                paused: is_paused(progress),
                ticks_silent: self.core.ticks_silent(member.replica),
            })
        };
        others.filter_map(progress_of).collect()
    }
}

/// A probing leader also waits after each message, but not for long.
fn is_paused(progress: &raft::Progress) -> bool {
    match progress.state {
        ProgressState::Probe => false,
        ProgressState::Replicate => progress.ins.full(),
        ProgressState::Snapshot => true,
    }
}
