//! What all parts of a replica work on: raft-rs, the members, and what is known of the others (who
//! is alive, who has caught up, whose disk is bad). It knows none of the parts.

use super::ReplicaParts;
use super::by_member::ByMember;
use super::read_quorum::FastestStores;
use super::storage::ReplicaStorage;
use crate::config::Config;
use crate::disk::{Shortage, Shortages};
use crate::effects::{Event, Round};
use crate::error::Error;
use crate::health::peers::SlowStores;
use crate::members::{GroupRecord, ReplicaDesc};
use crate::message::Asker;
use crate::snapshot::SnapshotId;
use crate::transport::{Envelope, Payload};
use crate::types::{GroupId, ReplicaId, StoreId};
use raft::{Progress, ProgressState, RaftLog, RawNode, StateRole};
use std::collections::BTreeMap;
use std::sync::Arc;

const UNKNOWN_PEERS_MAX: usize = 64;
/// For so long the child of a split expects to win its first election.
const FIRST_ELECTION_TICKS: u64 = 3;

pub(crate) struct Core {
    pub(super) raw: RawNode<ReplicaStorage>,
    pub(super) record: GroupRecord,
    pub(super) me: ReplicaDesc,
    pub(super) config: Arc<Config>,
    pub(super) ticks: u64,
    /// This replica has applied its own removal.
    pub(super) removed: bool,
    /// Another group is about to take its state over, on each of its stores.
    pub(crate) frozen: bool,
    /// Its committed entries have had a gap (I1). Nothing more is scheduled for apply.
    pub(super) has_gap: bool,
    /// The ticks for which no log write has ended, although one was running.
    pub(super) write_ticks: u8,
    /// The leader's commit index at the last tick.
    pub(super) commit_at_last_tick: Option<u64>,
    /// The last term in which this leader had raft-rs transfer its leadership.
    pub(super) transfer_term: u64,
    /// The leader was silent for a whole timeout, and this replica did not campaign. That holds
    /// until `election_elapsed` of raft-rs falls below this value.
    pub(super) leader_missing_at: Option<usize>,
    pub(super) disks: Arc<SlowStores>,
    pub(super) fastest: Arc<FastestStores>,
    pub(super) disk_shortages: Shortages,
    /// For metrics; moved into the next round.
    pub(super) events: Vec<Event>,
    /// Snapshots whose blocks the next round deletes.
    pub(super) obsolete_snapshots: Vec<SnapshotId>,
    /// The tick at which each member was last heard.
    last_heard: ByMember<u64>,
    /// Senders that this replica's log does not know as members yet, and their stores.
    unknown_peers: BTreeMap<ReplicaId, StoreId>,
}

impl Core {
    pub(super) fn new(
        parts: &ReplicaParts<'_>,
        raw: RawNode<ReplicaStorage>,
        record: GroupRecord,
        me: ReplicaDesc,
    ) -> Self {
        Core {
            raw,
            record,
            me,
            config: Arc::clone(parts.config),
            ticks: 0,
            removed: false,
            frozen: false,
            has_gap: false,
            write_ticks: 0,
            commit_at_last_tick: None,
            transfer_term: 0,
            leader_missing_at: None,
            disks: Arc::clone(parts.disks),
            fastest: Arc::clone(parts.fastest),
            disk_shortages: Shortages::default(),
            events: Vec::new(),
            obsolete_snapshots: Vec::new(),
            last_heard: ByMember::default(),
            unknown_peers: BTreeMap::new(),
        }
    }

    pub(super) fn group(&self) -> GroupId {
        self.record.desc.group
    }

    pub(super) fn is_leader(&self) -> bool {
        self.raw.raft.state == StateRole::Leader
    }

    /// Whether it has campaigned as soon as it was created, as the child of a split does.
    pub(crate) fn is_about_to_lead(&self) -> bool {
        self.raw.raft.state == StateRole::Candidate && self.ticks < FIRST_ELECTION_TICKS
    }

    /// The leader, as far as it is known.
    pub(super) fn leader(&self) -> Option<ReplicaDesc> {
        self.record.desc.replica(self.leader_id())
    }

    /// 0 = nobody. raft-rs never forgets the leader of a replica that cannot campaign, such as a
    /// learner, so the election timer decides.
    pub(super) fn leader_id(&self) -> ReplicaId {
        let silent = |at| self.raw.raft.election_elapsed >= at;
        let missed = !self.is_leader() && self.leader_missing_at.is_some_and(silent);
        ReplicaId(if missed { raft::INVALID_ID } else { self.raw.raft.leader_id })
    }

    pub(super) fn not_leader(&self) -> Error {
        let leader = self.leader().filter(|l| l.replica != self.me.replica);
        Error::NotLeader { group: self.group(), leader }
    }

    /// Only a leader proposes, and not while raft-rs transfers its leadership.
    pub(super) fn check_may_propose(&self) -> Result<(), Error> {
        match self.raw.raft.lead_transferee {
            _ if !self.is_leader() => Err(self.not_leader()),
            Some(_) => Err(self.busy("leadership is being handed over")),
            None => Ok(()),
        }
    }

    pub(super) fn busy(&self, what: &'static str) -> Error {
        Error::Busy { group: self.group(), what }
    }

    pub(super) fn log(&self) -> &RaftLog<ReplicaStorage> {
        &self.raw.raft.raft_log
    }

    pub(crate) fn commit_index(&self) -> u64 {
        self.log().committed
    }

    pub(super) fn election_ticks(&self) -> u64 {
        self.config.election_ticks as u64
    }

    /// The message `payload` from this replica.
    pub(super) fn envelope(&self, to: ReplicaId, payload: Payload) -> Envelope {
        Envelope { group: self.group(), from: self.me.replica, to, payload }
    }

    pub(super) fn asker(&self, round: &Round) -> Asker {
        Asker { shard: round.shard, group: self.group(), replica: self.me.replica }
    }

    /// Whether this many committed entries may be read on the shard's own thread.
    pub(super) fn may_read_inline(&self, entries: u64) -> bool {
        const FEW: u64 = 16;
        const ENTRIES_MAX: u64 = 1_024;
        const BYTES_MAX: u64 = 16 << 20;
        let average = || {
            let storage = self.raw.store();
            let held = storage.terms().last_index() - storage.terms().truncated().index;
            storage.log_bytes() / held.max(1)
        };
        entries <= FEW || (entries <= ENTRIES_MAX && entries * average() <= BYTES_MAX)
    }

    /// Whether it must not lead, because it has priority 0 and other voters do not.
    pub(super) fn never_leads(&self) -> bool {
        crate::planted!("priority_zero_campaigns", return false);
        self.record.desc.never_leads(self.me.replica)
    }

    /// A member that was invited has an empty log. The others' logs do not contain how their
    /// state began, so it needs a snapshot first.
    pub(super) fn needs_initial_snapshot(&self) -> bool {
        self.raw.store().terms().last_index() == 0 && !self.record.desc.begins_empty()
    }

    /// Whether no membership change may be proposed yet. This leader may not have applied the
    /// latest one; or no entry of its own term is committed, and then a change could conflict with
    /// one that another leader has proposed.
    pub(super) fn is_change_blocked(&self) -> bool {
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

    /// Makes raft-rs request a snapshot from the leader, if one is needed. raft-rs forgets the
    /// request when the term changes.
    pub(super) fn request_initial_snapshot(&mut self) {
        if self.needs_initial_snapshot() {
            self.raw.raft.pending_request_snapshot = 1;
        }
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

    /// The members have changed: forgets those who left, and unknown peers that are known now.
    pub(super) fn forget_former_peers(&mut self) {
        let (desc, replica_max) = (&self.record.desc, self.record.desc.replica_max());
        self.unknown_peers.retain(|replica, _| *replica > replica_max);
        self.last_heard.retain(|replica| desc.replica(replica).is_some());
    }

    pub(super) fn is_live(&self, replica: ReplicaId) -> bool {
        let recent = |at: &u64| self.ticks - at <= self.election_ticks();
        replica == self.me.replica || self.last_heard.get(replica).is_some_and(recent)
    }

    /// Ticks since `replica` was last heard.
    pub(super) fn ticks_silent(&self, replica: ReplicaId) -> Option<u64> {
        self.last_heard.get(replica).map(|at| self.ticks - at)
    }

    /// Everybody to whom this replica sends, with their stores: the other members, and peers that
    /// its log does not know yet.
    pub(crate) fn recipients(&self) -> impl Iterator<Item = (ReplicaId, StoreId)> {
        let members = self.record.desc.replicas.iter().map(|r| (r.replica, r.store));
        let unknown_peers = self.unknown_peers.iter().map(|(replica, store)| (*replica, *store));
        members.chain(unknown_peers).filter(|(replica, _)| *replica != self.me.replica)
    }

    /// The store to which messages for `replica` are sent.
    pub(super) fn store_of(&self, replica: ReplicaId) -> Option<StoreId> {
        let member = self.record.desc.replica(replica).map(|r| r.store);
        member.or_else(|| self.unknown_peers.get(&replica).copied())
    }

    /// Whether `replica` has every entry that this leader had committed at the last tick. After a
    /// snapshot its progress is only known once it has acknowledged the next entry.
    pub(super) fn has_caught_up(&self, replica: ReplicaId) -> bool {
        let commit = self.commit_at_last_tick.unwrap_or(self.log().committed);
        self.progress(replica)
            .is_some_and(|p| p.state != ProgressState::Snapshot && p.matched >= commit)
    }

    pub(super) fn progress(&self, replica: ReplicaId) -> Option<&Progress> {
        self.raw.raft.prs().get(replica.0)
    }

    /// No message reaches `store`: the leader stops streaming entries to its replica.
    pub(crate) fn unreachable(&mut self, store: StoreId) {
        if let Some(peer) = self.record.desc.on_store(store)
            && self.is_leader()
        {
            self.raw.report_unreachable(peer.replica.0);
        }
    }

    /// How short of disk space `store` is, if it is.
    pub(super) fn shortage_at(&self, store: StoreId) -> Option<Shortage> {
        self.disk_shortages.get(&store).copied()
    }

    /// Whether `store` gets no entries, because it is severely short of disk space and the others
    /// are enough for a quorum.
    pub(super) fn withholds_entries_from(&self, store: StoreId) -> bool {
        self.shortage_at(store).is_some_and(Shortage::is_severe) && self.has_quorum_with_space()
    }

    /// Whether live voters on stores with enough disk space are a quorum.
    pub(super) fn has_quorum_with_space(&self) -> bool {
        let has_space =
            |r: &ReplicaDesc| self.shortage_at(r.store).is_none() && self.is_live(r.replica);
        self.record.desc.has_quorum(has_space)
    }
}
