//! What a replica tells about itself: what its store publishes, its status, and gauges.

use super::Replica;
use crate::clock::Time;
use crate::members::ReplicaDesc;
use crate::status::{GroupView, PeerProgress, ReplicaStatus, Role, ShardGauges};
use crate::types::{HardState, ReplicaId};
use raft::{ProgressState, StateRole};

impl Replica {
    /// What the store publishes of this replica.
    pub(crate) fn group_view(&self) -> GroupView {
        GroupView {
            record: self.record.clone(),
            leader: self.record.desc.replica(ReplicaId(self.role.published.leader)),
            term: self.role.published.term,
            leading: self.role.published.role == StateRole::Leader,
        }
    }

    /// Term and vote as last handed to the log writer.
    pub(crate) fn hard_state(&self) -> HardState {
        self.log_writes.last_hard_state
    }

    pub(crate) fn status(&self) -> ReplicaStatus {
        let raft = &self.raw.raft;
        let role = match raft.state {
            StateRole::Leader => Role::Leader,
            StateRole::Follower => Role::Follower,
            StateRole::Candidate => Role::Candidate,
            StateRole::PreCandidate => Role::PreCandidate,
        };
        let terms = self.raw.store().terms();
        let (ticks_silent, ticks_to_campaign) = self.timer.elapsed_and_timeout();
        ReplicaStatus {
            group: self.group(),
            replica: self.me.replica,
            role,
            term: raft.term,
            leader: self.leader(),
            commit: raft.raft_log.committed,
            applied: raft.raft_log.applied,
            persisted: self.persisted(),
            durable_applied: self.durable.own(),
            first_index: terms.truncated().index + 1,
            last_index: raft.raft_log.last_index(),
            last_term: raft.raft_log.last_term(),
            cache_bytes: self.raw.store().cache_bytes(),
            waiting_proposals: self.proposals.waiting(),
            waiting_reads: self.reads.waiting(),
            proposal_bytes: self.proposals.bytes(),
            // The shard fills this in.
            apply_bytes: 0,
            parked: self.apply.parked(),
            installing: self.snapshots.installing(),
            asleep: self.asleep(),
            lease_ms: None,
            damage: None,
            priority: self.record.desc.priority(self.me.replica),
            ticks_silent,
            ticks_to_campaign,
            barred: self.record.desc.never_leads(self.me.replica)
                && !self.timer.campaigned_as_last_resort(),
            transfer_to: self.transfer_to(),
            peers: if self.is_leader() { self.peers() } else { Vec::new() },
        }
    }

    /// This replica's contribution to the gauges.
    pub(crate) fn levels(&self, time: Time) -> ShardGauges {
        let count = u64::from;
        let leads = self.is_leader();
        let paused = |p: &raft::Progress| leads && is_paused(p);
        ShardGauges {
            replicas: 1,
            asleep: count(self.asleep()),
            leased: count(self.lease_left(time).is_some()),
            changing: count(leads && self.is_changing_members()),
            transferring: count(self.transfer_to().is_some()),
            paused: self.raw.raft.prs().iter().filter(|(_, p)| paused(p)).count() as u64,
            snapshots: count(self.offers.is_making()) + count(!self.snapshots.idle()),
            waiting_proposals: self.proposals.waiting() as u64,
            waiting_reads: self.reads.waiting() as u64,
            cache_bytes: self.raw.store().cache_bytes() as u64,
            ..ShardGauges::default()
        }
    }

    /// The replication progress of the other members.
    fn peers(&self) -> Vec<PeerProgress> {
        let prs = self.raw.raft.prs();
        let others = self.record.desc.replicas.iter().filter(|r| r.replica != self.me.replica);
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
                ticks_silent: self.ticks_silent(member.replica),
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
