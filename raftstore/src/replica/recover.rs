//! Recovers a group that has lost its quorum, from this replica alone. `members/recover.rs`
//! describes the whole flow.
//!
//! raft-rs has no such operation, so its state is changed directly while the replica follows
//! nobody: term, configuration, one entry and the commit index. The next ready delivers all of
//! that, and it goes to the log in one write together with the record. Until this write is durable,
//! the replica applies nothing. Until the entry is applied as well, the replica does not campaign
//! and tells nobody that they were removed. So a crash before that leaves everything as it was.

use super::Replica;
use super::membership::{forced_conf_changes, sorted};
use super::storage::{CHANGE, conf_state};
use crate::clock::Time;
use crate::completion::{Answer, Reply};
use crate::effects::Round;
use crate::error::Error;
use crate::members::{
    ChangeRefusal, GroupDesc, GroupRecord, RecoverRequest, ReplicaDesc, codec, recovered_members,
};
use crate::types::{EntryKind, LogPosition, ReplicaId};
use bytes::Bytes;
use raft::eraftpb::{Entry, EntryType};

/// A recovery whose entry is not applied yet.
pub(super) struct ForcedRecovery {
    /// The ready whose write contains the recovery, once it is being written.
    ready: Option<u64>,
    removed: Vec<ReplicaDesc>,
}

impl Replica {
    /// Makes this replica the only voter, if nobody leads. Answers with [`Answer::Accepted`] when
    /// that is durable and applied.
    pub(crate) fn recover(
        &mut self,
        request: &RecoverRequest,
        reply: Reply,
        time: Time,
        round: &mut Round,
    ) {
        if self.members.forced_recovery.is_some() {
            let what = "a recovery is being written";
            return reply.send(Err(Error::Busy { group: self.group(), what }));
        }
        let desc = &self.record.desc;
        let known = desc.membership.operations.contains(&request.operation);
        // Otherwise the id belongs to another operation.
        if known && desc.has_quorum(|member| !request.excludes(member)) {
            return reply.send(Ok(Answer::Accepted));
        }
        match self.check_recovery(request, time) {
            Ok(next) => self.force_leader(next, reply, round),
            Err(error) => reply.send(Err(error)),
        }
    }

    fn check_recovery(&self, request: &RecoverRequest, time: Time) -> Result<GroupDesc, Error> {
        let group = self.group();
        let leader = self.leader_id();
        // The leader may be considered alive although its store is lost. Only a lost store counts:
        // a replica that was given up because of damage may be healthy if it leads.
        let lost = |r: ReplicaDesc| request.lost.contains(&r.store);
        if leader != ReplicaId::default() && !self.record.desc.replica(leader).is_some_and(lost) {
            return Err(Error::Refused { group, refusal: ChangeRefusal::Led { leader } });
        }
        // A leader may have a lease that relies on this promise.
        if self.vote_withheld(time) {
            let what = "it has promised to help nobody but its leader for a moment still; if that stays so, \
                        a lost store still runs: stop it";
            return Err(Error::Busy { group, what });
        }
        if self.needs_initial_snapshot() {
            let refusal = ChangeRefusal::NeverBegan { replica: self.me.replica };
            return Err(Error::Refused { group, refusal });
        }
        if self.snapshots.installing() || self.raw.raft.raft_log.unstable_snapshot().is_some() {
            return Err(Error::Busy { group, what: "its state is being replaced by a snapshot" });
        }
        // Committed entries may change the members, even if they are not durable here yet. An entry
        // that is not known to be committed has changed nobody's vote and is superseded: see
        // `apply_members`.
        if !self.apply.has_scheduled(self.raw.raft.raft_log.committed) {
            return Err(Error::Busy { group, what: "committed entries wait to be applied" });
        }
        recovered_members(&self.record.desc, self.me.replica, request)
            .map_err(|refusal| Error::Refused { group, refusal })
    }

    /// Makes `next` the members, with this replica as the only voter. So it becomes the leader.
    fn force_leader(&mut self, mut next: GroupDesc, reply: Reply, round: &mut Round) {
        let (group, replica) = (self.group().0, self.me.replica.0);
        let raft = &mut self.raw.raft;
        let last = raft.raft_log.last_index();
        crate::planted!("recovery_drops_tail", let last = raft.raft_log.committed);
        let (index, term) = (last + 1, raft.term + 1);
        tracing::warn!(group, replica, index, term, "goes on without a lost majority");
        next.membership.position = LogPosition { index, term };
        raft.become_follower(term, raft::INVALID_ID);
        for step in forced_conf_changes(&self.record.desc, &next) {
            let applied = self.raw.apply_conf_change(&step);
            applied.unwrap_or_else(|e| panic!("group {group}: forced members: {e}"));
        }
        let raft = &mut self.raw.raft;
        let held = sorted(raft.prs().conf().to_conf_state());
        assert_eq!(held, conf_state(&next), "group {group}: forced members: {next:?}");
        raft.raft_log.append(&[Entry {
            entry_type: EntryType::EntryConfChangeV2,
            data: Bytes::from_static(CHANGE),
            context: codec::encode(&next),
            index,
            term,
            ..Entry::default()
        }]);
        raft.raft_log.commit_to(index);
        self.register_proposal(index, EntryKind::Membership, vec![reply]);
        let before = self.record.desc.replicas.iter().copied();
        let removed = before.filter(|r| r.replica != self.me.replica).collect();
        self.members.forced_recovery = Some(Box::new(ForcedRecovery { ready: None, removed }));
        self.adopt(next, round);
    }

    /// The recovery's entry is applied, and therefore durable. Now the removed members may be
    /// informed.
    pub(super) fn on_recovery_applied(&mut self, round: &mut Round) {
        for removed in
            self.members.forced_recovery.take().into_iter().flat_map(|recovery| recovery.removed)
        {
            round.send(removed.store, self.members_message(removed.replica));
        }
    }

    /// The record, if the ready `number` is the one that writes the recovery.
    pub(super) fn recovery_record(&mut self, number: u64) -> Option<GroupRecord> {
        let recovery =
            self.members.forced_recovery.as_mut().filter(|recovery| recovery.ready.is_none())?;
        recovery.ready = Some(number);
        Some(self.record.clone())
    }

    /// Whether entries must not be applied yet, because a recovery that is not durable has made
    /// them committed. Even entries that are already on disk could be overwritten by another leader
    /// after a crash that undoes the recovery.
    pub(super) fn is_recovery_unpersisted(&self) -> bool {
        crate::planted!("recovery_applied_early", return false);
        let unwritten = |recovery: &ForcedRecovery| {
            recovery.ready.is_none_or(|number| !self.log_writes.is_persisted(number))
        };
        self.members.forced_recovery.as_deref().is_some_and(unwritten)
    }
}
