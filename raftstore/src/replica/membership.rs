//! Membership changes: how this replica applies them and, as the leader, drives them forward.
//! [`crate::members`] describes the whole flow.
//!
//! Once a tick the leader invites learners that it has never heard from, proposes the switch when
//! all joining members have caught up, and leaves a joint configuration. It decides by the
//! replicated description only, so a new leader continues where the last one stopped.

use super::by_member::ByMember;
use super::recover::ForcedRecovery;
use super::storage::{CHANGE, LEAVE, conf_state};
use super::{Replica, StepError};
use crate::completion::{Answer, Reply};
use crate::effects::{Event, Round};
use crate::error::Error;
use crate::log::GroupWrite;
use crate::members::{
    Change, ChangeOutcome, ChangeRefusal, ChangeRequest, GroupDesc, GroupRecord, Live, OperationId,
    ReplicaDesc, ReplicaRole, begin, codec, leave_joint, may_switch, switch,
};
use crate::transport::{Envelope, Payload};
use crate::types::{EntryKind, LogEntry, LogPosition, ReplicaId, StoreId};
use bytes::Bytes;
use raft::eraftpb::{
    ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2, ConfState, Entry,
    EntryType,
};
use raft::{ProgressState, StateRole};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

/// Limit for `unknown_peers`.
const UNKNOWN_PEERS_MAX: usize = 64;
/// For how many election timeouts a leader that is being removed tries to transfer leadership
/// first.
const TRANSFER_TIMEOUTS: u64 = 3;

/// What a replica knows about the other members, and about changes in progress.
#[derive(Default)]
pub(super) struct MembershipState {
    pub(super) ticks: u64,
    /// A tick has passed since the group was last examined.
    due: bool,
    /// The tick at which each member was last heard.
    last_heard: ByMember<u64>,
    /// Senders that this replica's log does not know as members yet, and their stores.
    unknown_peers: BTreeMap<ReplicaId, StoreId>,
    /// Removed senders that were informed of their removal since the last tick.
    notified_removed: BTreeSet<ReplicaId>,
    /// Callers whose membership entry is being applied, by its index.
    callers: VecDeque<(u64, Vec<Reply>)>,
    /// The leader's commit index at the last tick.
    commit_at_last_tick: Option<u64>,
    /// The tick at which this leader first saw the present joint configuration.
    joint_since: Option<u64>,
    /// It was logged that the group has diverged by two recoveries.
    divergence_logged: bool,
    /// A recovery without the majority is in progress.
    pub(super) forced_recovery: Option<Box<ForcedRecovery>>,
    /// This replica has applied its own removal.
    pub(super) removed: bool,
}

impl MembershipState {
    pub(super) fn tick(&mut self) {
        self.ticks += 1;
        self.due = true;
        self.notified_removed.clear();
    }

    /// A message arrived from `replica` on `store`.
    pub(super) fn note_heard(&mut self, replica: ReplicaId, store: StoreId, is_member: bool) {
        if is_member {
            *self.last_heard.entry(replica) = self.ticks;
        } else if self.unknown_peers.len() < UNKNOWN_PEERS_MAX {
            self.unknown_peers.insert(replica, store);
        }
    }

    /// Corrects `last_heard` after a time without ticks, by the ticks since each member's *store*
    /// was heard. A member that was silent before stays silent, because its store may be alive
    /// while the replica is not.
    pub(super) fn correct_last_heard(&mut self, others: &[(ReplicaId, u64)]) {
        for (member, silence) in others {
            let Some(before) = self.last_heard.get(*member).copied() else { continue };
            match self.ticks.checked_sub(*silence) {
                Some(at) => *self.last_heard.entry(*member) = at.min(before),
                None => self.last_heard.retain(|one| one != *member),
            }
        }
    }

    /// Answers the callers whose entries are applied.
    pub(super) fn applied(&mut self, index: u64) {
        while self.callers.front().is_some_and(|(at, _)| *at <= index) {
            let (_, callers) = self.callers.pop_front().expect("just seen");
            callers.into_iter().for_each(|reply| reply.send(Ok(Answer::Accepted)));
        }
    }

    pub(super) fn await_applied(&self) -> bool {
        !self.callers.is_empty()
    }

    pub(super) fn close(&mut self, error: &Error) {
        let callers = self.callers.drain(..).flat_map(|(_, callers)| callers);
        callers.for_each(|reply| reply.send(Err(error.clone())));
    }
}

impl Replica {
    /// Handles an operator's request.
    pub(crate) fn change_members(&mut self, request: &ChangeRequest, reply: Reply) {
        let operation = request.operation;
        if operation.is_reserved() {
            let refusal = ChangeRefusal::OperationReserved { operation };
            return reply.send(Err(Error::Refused { group: self.group(), refusal }));
        }
        match self.check_change(request) {
            Ok(ChangeOutcome::AlreadyAccepted) => reply.send(Ok(Answer::Accepted)),
            Ok(ChangeOutcome::Next(next)) => {
                let rebuilds = |change: &&Change| matches!(change, Change::Rebuild { .. });
                let rebuilds = request.changes.iter().filter(rebuilds);
                self.events.extend(rebuilds.map(|_| Event::RebuildBegun));
                self.propose_members(&next, vec![reply]);
            }
            Err(error) => reply.send(Err(error)),
        }
    }

    fn check_change(&mut self, request: &ChangeRequest) -> Result<ChangeOutcome, Error> {
        let group = self.group();
        if !self.is_leader() {
            return Err(self.not_leader());
        }
        if self.raw.raft.lead_transferee.is_some() {
            return Err(Error::Busy { group, what: "leadership is being handed over" });
        }
        crate::planted!("second_change_while_pending", self.raw.raft.pending_conf_index = 0);
        if self.is_change_blocked() {
            let what = "an earlier membership change may not be applied here yet";
            return Err(Error::Busy { group, what });
        }
        let is_live = |replica| self.is_live(replica);
        let live = Live { me: self.me.replica, is_live: &is_live };
        begin(&self.record.desc, request, &live)
            .map_err(|refusal| Error::Refused { group, refusal })
    }

    /// Whether no membership change may be proposed yet. This leader may not have applied the
    /// latest one; or no entry of its own term is committed, and then a change could conflict with
    /// one that another leader has proposed.
    fn is_change_blocked(&self) -> bool {
        self.raw.raft.has_pending_conf() || !self.raw.raft.commit_to_current_term()
    }

    /// A membership change is in progress, or may be.
    pub(super) fn is_changing_members(&self) -> bool {
        self.record.desc.membership.pending.is_some() || self.is_switching_members()
    }

    /// The configuration is changing right now, or may be. This does not include the time in which
    /// joining members catch up, which has no limit.
    pub(super) fn is_switching_members(&self) -> bool {
        self.record.desc.is_joint() || self.is_change_blocked()
    }

    pub(super) fn is_live(&self, replica: ReplicaId) -> bool {
        let recent = |at: &u64| self.members.ticks - at <= self.config.election_ticks as u64;
        replica == self.me.replica || self.members.last_heard.get(replica).is_some_and(recent)
    }

    /// Ticks since `replica` was last heard.
    pub(super) fn ticks_silent(&self, replica: ReplicaId) -> Option<u64> {
        self.members.last_heard.get(replica).map(|at| self.members.ticks - at)
    }

    fn propose_members(&mut self, next: &GroupDesc, callers: Vec<Reply>) {
        let data = if self.record.desc.is_joint() { LEAVE } else { CHANGE };
        let entry = Entry {
            entry_type: EntryType::EntryConfChangeV2,
            data: Bytes::from_static(data),
            context: codec::encode(next),
            ..Entry::default()
        };
        self.propose_entry(entry, EntryKind::Membership, callers);
    }

    /// Applies a committed membership entry to raft-rs and to the record, unless that happened
    /// before a restart. Returns the members for the state machine.
    pub(super) fn apply_members(
        &mut self,
        entry: &LogEntry,
        callers: Vec<Reply>,
        round: &mut Round,
    ) -> Arc<GroupDesc> {
        let (group, index) = (self.group(), entry.index);
        // A leader of this cluster encoded it, and its checksum was verified after every transfer
        // and read.
        let mut next = codec::decode(&entry.data)
            .unwrap_or_else(|e| panic!("group {group}: committed entry {index}: {e}"));
        next.membership.position = LogPosition { index, term: entry.term };
        let known = &self.record.desc.membership;
        // A recovery has superseded this entry. Its callers get the error that the outcome is
        // unknown.
        let superseded = index < known.position.index;
        let callers = if superseded { Vec::new() } else { callers };
        self.members.callers.push_back((index, callers));
        let adopted = index <= known.position.index;
        crate::planted!("members_applied_twice", let adopted = false);
        if adopted {
            if index == known.position.index {
                self.on_recovery_applied(round);
            }
            return Arc::new(next);
        }
        let version = known.version + 1;
        assert_eq!(next.membership.version, version, "group {group}: I13 at entry {index}");
        for step in conf_changes(&self.record.desc, &next) {
            let applied = self.raw.apply_conf_change(&step);
            applied.unwrap_or_else(|e| panic!("group {group}: I13 at entry {index}: {e}"));
        }
        let held = self.raw.raft.prs().conf().to_conf_state();
        let before = &self.record.desc;
        assert_eq!(
            sorted(held),
            conf_state(&next),
            "group {group}: I13 at entry {index}: {before:?} becomes {next:?}"
        );
        self.events.push(Event::MembersChanged);
        self.adopt_and_record(next, round);
        Arc::clone(&self.record.desc)
    }

    /// An applied entry makes `next` the members: adopts them and writes the record.
    fn adopt_and_record(&mut self, next: GroupDesc, round: &mut Round) {
        self.adopt(next, round);
        if self.members.removed {
            return;
        }
        let (group, record) = (self.group(), Some(self.record.clone()));
        round.write(self.me.replica, 0, GroupWrite { group, record, ..GroupWrite::default() });
        let campaigns =
            matches!(self.raw.raft.state, StateRole::Candidate | StateRole::PreCandidate);
        if (self.is_leader() && self.me.role.learns()) || (campaigns && self.never_leads()) {
            let term = self.raw.raft.term;
            self.raw.raft.become_follower(term, 0);
        }
    }

    /// Makes `next` the members. The caller still has to write the record.
    pub(super) fn adopt(&mut self, next: GroupDesc, round: &mut Round) {
        let before = std::mem::replace(&mut self.record.desc, Arc::new(next));
        let desc = &self.record.desc;
        let replica_max = desc.replica_max();
        self.members.unknown_peers.retain(|replica, _| *replica > replica_max);
        self.members.last_heard.retain(|replica| desc.replica(replica).is_some());
        self.durable.retain(|replica| desc.replica(replica).is_some());
        self.acked_since_heartbeat.retain(|replica| desc.replica(ReplicaId(*replica)).is_some());
        self.members.joint_since = None;
        self.lease.on_voters_changed();
        if self.is_leader() {
            let left = |r: &&ReplicaDesc| self.record.desc.replica(r.replica).is_none();
            for gone in before.replicas.iter().filter(left) {
                round.send(gone.store, self.members_message(gone.replica));
            }
        }
        let Some(me) = self.record.desc.replica(self.me.replica) else {
            // Otherwise the removed leader would be a quorum by itself, and would go on answering
            // reads.
            self.members.removed = true;
            crate::planted!("removed_leader_serves", self.members.removed = !self.is_leader());
            return;
        };
        self.me = me;
        round.views.push(self.group_view());
    }

    /// A member reports that it is damaged. It is rebuilt if the others are a quorum without it.
    pub(crate) fn rebuild_damaged(&mut self, replica: ReplicaId) {
        if !self.config.rebuild_damaged || self.record.desc.replica(replica).is_none() {
            return;
        }
        // If all ids are used up, the saturated one is refused as already used.
        let new = ReplicaId(self.record.desc.replica_max().0.saturating_add(1));
        let request = ChangeRequest {
            operation: OperationId::of_rebuild(replica),
            changes: vec![Change::Rebuild { replica, new }],
            force: false,
        };
        match self.check_change(&request) {
            Ok(ChangeOutcome::AlreadyAccepted) => {}
            Ok(ChangeOutcome::Next(next)) => {
                let (group, id) = (self.group().0, replica.0);
                tracing::warn!(group, replica = id, new = new.0, "rebuilds a damaged replica");
                self.events.push(Event::RebuildBegun);
                self.propose_members(&next, Vec::new());
            }
            // The damaged replica reports again later.
            Err(error) => tracing::debug!(replica = replica.0, %error, "not rebuilt yet"),
        }
    }

    /// The message that tells `to` the members. `to` may have been removed, or may not have joined
    /// yet.
    pub(super) fn members_message(&self, to: ReplicaId) -> Envelope {
        members_message(&self.record, to)
    }

    /// Informs a removed sender of its removal, at most once a tick; always while hibernating, when
    /// no ticks pass.
    pub(crate) fn notify_removed(&mut self, from: ReplicaId, store: StoreId, round: &mut Round) {
        // The members that a forced recovery makes are not final before they are durable and
        // applied.
        if self.members.forced_recovery.is_none()
            && (self.members.notified_removed.insert(from) || self.asleep())
        {
            round.send(store, self.members_message(from));
        }
    }

    /// Another store has sent the members. They may no longer include this replica.
    pub(super) fn on_members_message(&mut self, desc: GroupDesc) -> Result<(), StepError> {
        let (new, known) = (&desc.membership, &self.record.desc.membership);
        if desc.group != self.group() || new.version < known.version {
            return Ok(());
        }
        let same = new.version == known.version && new.position != known.position;
        if same || self.record.desc.diverged_from(&desc) {
            // Two replicas were each made the only voter, by two recoveries. Neither may remove the
            // other's replicas; the operator must decide.
            if !std::mem::replace(&mut self.members.divergence_logged, true) {
                let group = desc.group.0;
                tracing::error!(group, "two recoveries of one group: stop one of them for good");
            }
            return Ok(());
        }
        if desc.has_left(self.me.replica) || desc.is_being_replaced(self.me.replica) {
            let record = GroupRecord { removed: true, ..GroupRecord::new(desc, self.me.replica) };
            return Err(StepError::Removed(Box::new(record)));
        }
        // These members were applied somewhere, so their entry is committed. The leader that knew
        // this may be gone.
        let LogPosition { index, term } = desc.membership.position;
        self.raw.raft.raft_log.maybe_commit(index, term);
        // From now on this replica also sends to the new members. If they have removed it they
        // answer that, and perhaps nobody else is left who could.
        for member in &desc.replicas {
            if self.record.desc.replica(member.replica).is_none() {
                self.members.note_heard(member.replica, member.store, false);
            }
        }
        Ok(())
    }

    /// The record of the tombstone, once this replica has applied its own removal.
    pub(crate) fn removal(&self) -> Option<GroupRecord> {
        self.members.removed.then(|| GroupRecord { removed: true, ..self.record.clone() })
    }

    /// Everybody to whom this replica sends, with their stores: the other members, and peers that
    /// its log does not know yet.
    pub(crate) fn recipients(&self) -> impl Iterator<Item = (ReplicaId, StoreId)> {
        let members = self.record.desc.replicas.iter().map(|r| (r.replica, r.store));
        let unknown_peers =
            self.members.unknown_peers.iter().map(|(replica, store)| (*replica, *store));
        members.chain(unknown_peers).filter(|(replica, _)| *replica != self.me.replica)
    }

    /// The store to which messages for `replica` are sent.
    pub(super) fn store_of(&self, replica: ReplicaId) -> Option<StoreId> {
        let member = self.record.desc.replica(replica).map(|r| r.store);
        member.or_else(|| self.members.unknown_peers.get(&replica).copied())
    }

    /// The commit index at the last tick, or the present one if no tick has passed as leader.
    pub(super) fn commit_at_last_tick(&self) -> u64 {
        self.members.commit_at_last_tick.unwrap_or(self.raw.raft.raft_log.committed)
    }

    /// Once a tick. Every replica ends a leader transfer whose outcome is known; a leader also
    /// drives membership changes, transfers and hibernation.
    pub(crate) fn drive_group(&mut self, round: &mut Round) {
        if !std::mem::take(&mut self.members.due) {
            return;
        }
        self.finish_transfer();
        if !self.is_leader() {
            self.members.commit_at_last_tick = None;
            return;
        }
        self.drive_members(round);
        self.drive_transfer();
        self.drive_hibernation(round);
        self.members.commit_at_last_tick = Some(self.raw.raft.raft_log.committed);
    }

    fn drive_members(&mut self, round: &mut Round) {
        self.invite_learners(round);
        let desc = &self.record.desc;
        let nothing = desc.membership.pending.is_none() && !desc.is_joint();
        if nothing || self.is_change_blocked() || self.raw.raft.lead_transferee.is_some() {
            return;
        }
        if desc.is_joint() {
            return self.leave_joint();
        }
        let is_live = |replica| self.is_live(replica);
        let live = Live { me: self.me.replica, is_live: &is_live };
        if self.have_joining_caught_up(self.commit_at_last_tick()) && may_switch(desc, &live) {
            let next = switch(desc, self.me.replica);
            self.propose_members(&next, Vec::new());
        }
    }

    /// A learner that was never heard may not exist yet. This message makes its store create it.
    fn invite_learners(&self, round: &mut Round) {
        for member in self.record.desc.replicas.iter().filter(|r| r.role.learns()) {
            let progress = self.raw.raft.prs().get(member.replica.0);
            if progress.is_some_and(|p| p.matched == 0) && !self.is_live(member.replica) {
                round.send(member.store, self.members_message(member.replica));
            }
        }
    }

    /// Whether all joining members are alive and have every entry up to `commit`.
    fn have_joining_caught_up(&self, commit: u64) -> bool {
        let caught_up = |member: &ReplicaDesc| {
            let progress = self.raw.raft.prs().get(member.replica.0);
            // After a snapshot its progress is only known once it has acknowledged the next entry.
            let has =
                progress.is_some_and(|p| p.state != ProgressState::Snapshot && p.matched >= commit);
            has && self.is_live(member.replica)
        };
        let mut joining =
            self.record.desc.replicas.iter().filter(|r| r.role == ReplicaRole::Joining);
        crate::planted!("promote_at_once", return true);
        joining.all(caught_up)
    }

    /// Leaves the joint configuration. A leader that will not be a voter afterwards first tries to
    /// transfer leadership to a member that will be, for a limited time.
    fn leave_joint(&mut self) {
        let since = *self.members.joint_since.get_or_insert(self.members.ticks);
        let patience = TRANSFER_TIMEOUTS * self.config.election_ticks as u64;
        let future_voter = |r: &ReplicaDesc| r.role.votes() && self.is_live(r.replica);
        let may_wait = self.members.ticks - since < patience;
        if !self.me.role.votes() && may_wait && self.record.desc.replicas.iter().any(future_voter) {
            return self.hand_over();
        }
        let next = leave_joint(&self.record.desc);
        self.propose_members(&next, Vec::new());
    }
}

/// The message with the members in `record`, for `to`.
pub(crate) fn members_message(record: &GroupRecord, to: ReplicaId) -> Envelope {
    let payload = Payload::Members(codec::encode(&record.desc));
    Envelope { group: record.desc.group, from: record.replica, to, payload }
}

/// The raft-rs configuration changes that lead from one description to the next.
fn conf_changes(old: &GroupDesc, new: &GroupDesc) -> Vec<ConfChangeV2> {
    if old.is_joint() {
        return vec![ConfChangeV2::default()];
    }
    let mut singles = Vec::new();
    for member in &new.replicas {
        let before = old.replica(member.replica).map(|r| r.role);
        let kind = match member.role {
            ReplicaRole::Voter if before == Some(ReplicaRole::Voter) => continue,
            ReplicaRole::Voter | ReplicaRole::Incoming => ConfChangeType::AddNode,
            role if role.learns() && before.is_some_and(ReplicaRole::learns) => continue,
            ReplicaRole::Learner | ReplicaRole::Joining | ReplicaRole::Demoting => {
                ConfChangeType::AddLearnerNode
            }
            ReplicaRole::Outgoing => ConfChangeType::RemoveNode,
        };
        singles.push(single(member.replica, kind));
    }
    for gone in old.replicas.iter().filter(|r| new.replica(r.replica).is_none()) {
        singles.push(single(gone.replica, ConfChangeType::RemoveNode));
    }
    let change = |changes: Vec<ConfChangeSingle>, transition| {
        let mut change = ConfChangeV2::default();
        change.set_transition(transition);
        change.set_changes(changes.into());
        change
    };
    if new.is_joint() {
        return vec![change(singles, ConfChangeTransition::Explicit)];
    }
    singles.into_iter().map(|one| change(vec![one], ConfChangeTransition::Auto)).collect()
}

/// The raft-rs configuration changes that leave only the survivors of a group without a quorum.
pub(super) fn forced_conf_changes(old: &GroupDesc, new: &GroupDesc) -> Vec<ConfChangeV2> {
    let stays = |r: &&ReplicaDesc| new.replica(r.replica).is_some();
    let gone = old.replicas.iter().filter(|r| !stays(r));
    let mut singles: Vec<_> = gone.map(|r| single(r.replica, ConfChangeType::RemoveNode)).collect();
    singles.extend(new.replicas.iter().map(|r| match r.role.learns() {
        true => single(r.replica, ConfChangeType::AddLearnerNode),
        false => single(r.replica, ConfChangeType::AddNode),
    }));
    let mut enter = ConfChangeV2::default();
    enter.set_transition(ConfChangeTransition::Explicit);
    enter.set_changes(singles.into());
    let leave = ConfChangeV2::default;
    old.is_joint().then(leave).into_iter().chain([enter, leave()]).collect()
}

fn single(replica: ReplicaId, kind: ConfChangeType) -> ConfChangeSingle {
    let mut single = ConfChangeSingle::default();
    single.set_change_type(kind);
    single.node_id = replica.0;
    single
}

pub(super) fn sorted(mut state: ConfState) -> ConfState {
    for ids in [
        &mut state.voters,
        &mut state.voters_outgoing,
        &mut state.learners,
        &mut state.learners_next,
    ] {
        ids.sort_unstable();
    }
    state
}
