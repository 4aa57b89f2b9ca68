//! Schedules committed entries for apply, in order and within limits.
//!
//! While the apply queue is full, committed entries are *parked*: only their indexes are kept, and
//! the entries are read again (from the cache or the log) when there is room.

use super::Replica;
use super::propose::ResolvedProposal;
use super::storage::{EntryFetch, from_raft};
use crate::apply::ApplyEntry;
use crate::commands::unpack;
use crate::effects::Round;
use crate::error::LogError;
use crate::message::{ApplyTask, Committed, Fetched};
use crate::types::{EntryKind, LogEntry, LogPosition, Nanos};
use raft::StateRole;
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
    /// Reads of old entries for followers that the reader thread is working on.
    pub(super) fetches: Vec<EntryFetch>,
}

impl ApplyScheduler {
    pub(super) fn new(applied: u64) -> Self {
        ApplyScheduler {
            scheduled_index: applied,
            committed_index: applied,
            applied_index: applied,
            fetches: Vec::new(),
        }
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

    /// The state machine has loaded it.
    pub(super) fn on_snapshot_loaded(&mut self, index: u64) {
        self.applied_index = index;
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
        let Some(last) = entries.last().map(|e| e.index) else { return };
        let nothing_parked = self.apply.scheduled_index == self.apply.committed_index;
        self.apply.committed_index = last;
        let held = self.snapshots.installing() || self.is_recovery_unpersisted();
        if nothing_parked && !apply_full && !held {
            self.schedule(entries.into_iter().map(from_raft), round);
        }
    }

    /// Whether committed entries wait for room in the apply queue.
    pub(crate) fn has_parked(&self) -> bool {
        let held = self.snapshots.installing() || self.is_recovery_unpersisted();
        self.apply.scheduled_index < self.apply.committed_index && !held
    }

    /// Schedules one portion of the parked entries.
    pub(crate) fn unpark(&mut self, round: &mut Round) -> Result<(), LogError> {
        if self.has_parked() && !self.members.removed {
            let (low, high) = (self.apply.scheduled_index + 1, self.apply.committed_index + 1);
            let entries = self.raw.store().read(low, high, PARKED_BYTES)?;
            self.schedule(entries.into_iter(), round);
        }
        Ok(())
    }

    fn schedule(&mut self, entries: impl ExactSizeIterator<Item = LogEntry>, round: &mut Round) {
        let group = self.group();
        let mut bytes = 0;
        let (mut notice, mut proposed) = (None, None);
        let mut committed = Vec::with_capacity(entries.len());
        for entry in entries {
            assert_eq!(entry.index, self.apply.scheduled_index + 1, "apply order has a hole");
            self.apply.scheduled_index = entry.index;
            bytes += entry.data.len() + 64;
            let raft = &self.raw.raft;
            if raft.state == StateRole::Leader && entry.term == raft.term {
                notice = self.role.announce_leader(raft.term).or(notice);
            }
            committed.push(self.committed_entry(entry, &mut proposed, round));
            if self.members.removed {
                break;
            }
        }
        let commit = self.commit_position();
        let (shard, replica, entries) = (round.shard, self.me.replica, committed);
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
        let group = self.group();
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

    /// The commit index that the state machine may store. It is never beyond what this replica's
    /// own log has persisted: after a crash the log could otherwise end before its stored commit
    /// index.
    fn commit_position(&self) -> LogPosition {
        let log = &self.raw.raft.raft_log;
        let index = log.committed.min(log.persisted);
        let term = log.term(index).expect("a committed index has a term");
        LogPosition { index, term }
    }

    /// Everything up to `index` is applied and its callers are answered.
    pub(crate) fn on_applied(&mut self, index: u64) {
        if index > self.apply.applied_index {
            self.apply.applied_index = index;
            self.raw.advance_apply_to(index);
            self.proposals.applied(index);
        }
        self.serve_reads();
        self.members.applied(index);
    }

    /// The reader thread has read old entries for a follower.
    pub(crate) fn on_fetched(&mut self, fetched: Fetched) {
        let waiting = &mut self.apply.fetches;
        let Some(at) = waiting.iter().position(|wanted| wanted.low == fetched.low) else { return };
        let wanted = waiting.swap_remove(at);
        // An error means that they were truncated meanwhile: raft-rs asks again after the
        // follower's next heartbeat response.
        if let Ok(entries) = fetched.entries {
            self.raw.mut_store().put_fetched(entries);
            self.raw.on_entries_fetched(wanted.context);
            self.raw.mut_store().drop_fetched();
        }
    }
}
