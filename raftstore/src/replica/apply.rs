//! Schedules committed entries for apply, in order and within limits.
//!
//! While the apply queue is full, committed entries are *parked*: only their indexes are kept, and
//! the entries are read again (from the cache or the log) when there is room.

use super::Replica;
use super::core::Core;
use super::propose::ResolvedProposal;
use super::storage::from_raft;
use crate::apply::ApplyEntry;
use crate::apply::task::QUEUE_BYTES_PER_ENTRY;
use crate::commands::unpack;
use crate::effects::Round;
use crate::error::LogError;
use crate::message::{ApplyTask, Committed};
use crate::types::{EntryKind, LogEntry, LogPosition, Nanos};
use raft::eraftpb::Entry;

/// Bytes read back at once for parked entries.
const PARKED_BYTES: usize = 1 << 20;

/// Tracks how far the log is committed, scheduled for apply, and applied.
pub(super) struct ApplyScheduler {
    /// The last index that was handed to the apply worker.
    scheduled_index: u64,
    /// The last index that may be handed to the apply worker: committed, persisted, and delivered
    /// by a ready.
    committed_index: u64,
    /// The last applied index.
    applied_index: u64,
}

impl ApplyScheduler {
    pub(super) fn new(applied: u64) -> Self {
        let (scheduled_index, committed_index) = (applied, applied);
        ApplyScheduler { scheduled_index, committed_index, applied_index: applied }
    }

    pub(super) fn applied(&self) -> u64 {
        self.applied_index
    }

    /// Everything up to `index` was handed to the apply worker.
    pub(super) fn has_scheduled(&self, index: u64) -> bool {
        self.scheduled_index >= index
    }

    /// How many committed entries are not scheduled yet.
    pub(super) fn parked(&self) -> u64 {
        self.committed_index - self.scheduled_index
    }

    /// Everything that a ready delivered is applied.
    pub(super) fn is_caught_up(&self) -> bool {
        self.scheduled_index == self.committed_index && self.applied_index == self.scheduled_index
    }

    /// A snapshot is being installed that holds the state up to `index`.
    pub(super) fn skip_to_snapshot(&mut self, index: u64) {
        (self.scheduled_index, self.committed_index) = (index, index);
    }

    /// The state machine has reached `index`, by entries or by a snapshot.
    pub(super) fn on_applied(&mut self, core: &mut Core, index: u64) {
        self.applied_index = index;
        core.raw.advance_apply_to(index);
    }
}

impl Replica {
    /// Schedules a ready's committed entries, or parks them.
    pub(super) fn schedule_committed(
        &mut self,
        entries: Vec<Entry>,
        apply_full: bool,
        round: &mut Round,
    ) {
        let Some(last) = entries.last().map(|e| e.index).filter(|_| !self.core.has_gap) else {
            return;
        };
        crate::planted!("apply_skips_entry", let entries = entries[entries.len() - 1..].to_vec());
        let nothing_parked = self.apply.parked() == 0;
        self.apply.committed_index = last;
        if nothing_parked && !apply_full && !self.is_apply_held() {
            self.schedule(entries.into_iter().map(from_raft), round);
        }
    }

    /// The reason to quarantine the replica, if its committed entries have had a gap.
    pub(crate) fn gap(&self) -> Option<String> {
        let last = self.apply.scheduled_index;
        self.core
            .has_gap
            .then(|| format!("I1: its entries have a gap after {last}; report this bug"))
    }

    /// Whether committed entries wait for room in the apply queue.
    pub(crate) fn has_parked(&self) -> bool {
        self.apply.parked() > 0 && !self.is_apply_held()
    }

    fn is_apply_held(&self) -> bool {
        self.installs.installing() || self.recovery.is_unpersisted(&self.log_writes)
    }

    /// Schedules one portion of the parked entries.
    pub(crate) fn unpark(&mut self, round: &mut Round) -> Result<(), LogError> {
        if self.has_parked() && !self.core.removed {
            let (low, high) = (self.apply.scheduled_index + 1, self.apply.committed_index + 1);
            let entries = self.core.raw.store().read(low, high, PARKED_BYTES)?;
            self.schedule(entries.into_iter(), round);
        }
        Ok(())
    }

    fn schedule(&mut self, entries: impl ExactSizeIterator<Item = LogEntry>, round: &mut Round) {
        let group = self.core.group();
        let mut bytes = 0;
        let (mut notice, mut proposed) = (None, None);
        let mut committed = Vec::with_capacity(entries.len());
        for entry in entries {
            if entry.index != self.apply.scheduled_index + 1 {
                self.core.has_gap = true;
                self.apply.committed_index = self.apply.scheduled_index;
                break;
            }
            self.apply.scheduled_index = entry.index;
            bytes += entry.data.len() + QUEUE_BYTES_PER_ENTRY;
            if self.core.is_leader() && entry.term == self.core.raw.raft.term {
                notice = self.role.announce_leader(entry.term).or(notice);
            }
            committed.push(self.committed_entry(entry, &mut proposed, round));
            if self.core.removed {
                break;
            }
        }
        let commit = commit_position(&self.core);
        let (shard, replica, entries) = (round.shard, self.core.me.replica, committed);
        let task = ApplyTask { shard, group, replica, entries, commit, bytes, proposed, notice };
        round.apply.push(task);
    }

    /// `first` receives the time at which the first entry was proposed that has waiting callers
    /// here.
    fn committed_entry(
        &mut self,
        entry: LogEntry,
        first: &mut Option<Nanos>,
        round: &mut Round,
    ) -> Committed {
        let group = self.core.group();
        let ResolvedProposal { callers, proposed } = self.proposals.resolve(&entry, group);
        if let Some(Nanos(at)) = proposed {
            round.seen.replicated.push(Nanos(round.now.0.saturating_sub(at)));
            first.get_or_insert(Nanos(at));
        }
        let position = LogPosition { index: entry.index, term: entry.term };
        if entry.kind == EntryKind::Membership {
            let members = Some(self.apply_members(&entry, callers, round));
            let entry = ApplyEntry { position, commands: Vec::new(), members };
            return Committed { entry, callers: Vec::new() };
        }
        // A leader of this cluster packed it, and its checksum was verified after every transfer
        // and read.
        let commands = unpack(&entry.data)
            .unwrap_or_else(|e| panic!("group {group}: committed entry {}: {e}", entry.index));
        Committed { entry: ApplyEntry { position, commands, members: None }, callers }
    }

    /// Everything up to `index` is applied and its callers are answered.
    pub(crate) fn on_applied(&mut self, index: u64) {
        if index > self.apply.applied() {
            self.apply.on_applied(&mut self.core, index);
            self.proposals.applied(index);
        }
        self.serve_reads();
        self.members.applied(index);
    }

    /// Answers every read that can be served now.
    pub(super) fn serve_reads(&mut self) {
        if !self.installs.installing() {
            self.reads.serve(self.apply.applied());
        }
    }
}

/// The commit index that the state machine may store. It is never beyond what this replica's
/// own log has persisted: after a crash the log could otherwise end before its stored commit
/// index.
fn commit_position(core: &Core) -> LogPosition {
    let log = core.log();
    let index = log.committed.min(log.persisted);
    let term = log.term(index).expect("a committed index has a term");
    LogPosition { index, term }
}
