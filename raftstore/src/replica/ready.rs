//! Handles the `Ready` of raft-rs: `ready` → `advance_append_async` → `on_persist_ready`. No other
//! file takes part in this.
//!
//! 1. Take the ready, and make its entries visible in `ReplicaStorage` before advancing: raft-rs
//!    then drops its own copies and reads them from there.
//! 2. A leader's messages are sent at once, unless this ready, or an earlier one that is not
//!    durable yet, changes term or vote. All other messages are held until this and every earlier
//!    ready is durable.
//! 3. Term, vote and entries are written to the log in one write. A change of the commit index
//!    alone is not written.
//! 4. Committed entries are scheduled for apply; confirmed reads wait until their index is applied.

use super::storage::{EntryFetch, from_raft};
use super::{Replica, codec};
use crate::clock::Time;
use crate::effects::Round;
use crate::log::GroupWrite;
use crate::message::{FetchTask, LogTask};
use crate::transport::{Envelope, Payload};
use crate::types::{HardState, LogEntry, ReplicaId, StoreId};
use raft::eraftpb::{Entry, Message, MessageType};
use raft::{ReadState, Ready};
use std::collections::VecDeque;

/// How many readies are handled in one round. The first may make entries of a group with a single
/// voter committed at once, which the next one delivers.
const READIES_MAX: usize = 4;

/// The log writes that belong to readies: which are not durable yet, and the last term and vote.
pub(super) struct LogWrites {
    /// Numbers of the readies, ascending; 0 = the group's creation.
    unpersisted: VecDeque<u64>,
    /// The last ready that changed term or vote.
    last_vote_ready: u64,
    /// Term and vote as last handed to the log writer.
    pub(super) last_hard_state: HardState,
}

impl LogWrites {
    pub(super) fn new(hard_state: HardState) -> Self {
        let (unpersisted, last_vote_ready) = (VecDeque::new(), 0);
        LogWrites { unpersisted, last_vote_ready, last_hard_state: hard_state }
    }

    /// The write of the ready `number` is handed to the log writer.
    pub(super) fn begin(&mut self, number: u64) {
        self.unpersisted.push_back(number);
    }

    /// Every write is durable.
    pub(super) fn all_persisted(&self) -> bool {
        self.unpersisted.is_empty()
    }

    pub(super) fn is_persisted(&self, number: u64) -> bool {
        !self.unpersisted.contains(&number)
    }

    /// Notes term and vote of the ready. Returns whether they have changed.
    fn note_vote(&mut self, ready: &Ready) -> bool {
        let Some(hs) = ready.hs() else { return false };
        let last = self.last_hard_state;
        let changed = (hs.term, hs.vote) != (last.term, last.vote);
        if changed {
            self.last_hard_state = HardState { term: hs.term, vote: hs.vote, commit: hs.commit };
            self.last_vote_ready = ready.number();
        }
        changed
    }

    /// A snapshot up to `index` is installed. Returns the hard state to be written with it.
    pub(super) fn commit_snapshot(&mut self, index: u64) -> HardState {
        self.last_hard_state.commit = index;
        self.last_hard_state
    }

    pub(super) fn shrink(&mut self) {
        self.unpersisted.shrink_to_fit();
    }
}

impl Replica {
    /// Handles everything that raft-rs has ready. Between `ready` and `advance_append_async` no
    /// message may be stepped, nothing proposed and no tick given: raft-rs panics if its log has
    /// grown since the ready was made.
    pub(crate) fn handle_readies(&mut self, time: Time, apply_full: bool, round: &mut Round) {
        for _ in 0..READIES_MAX {
            // Nothing may be written behind the write that begins a snapshot's install before that
            // is durable.
            if !self.raw.has_ready() || self.members.removed || self.snapshots.writing() {
                break;
            }
            self.handle_ready(time, apply_full, round);
        }
        for fetch in self.raw.mut_store().take_fetches() {
            // raft-rs repeats its request with every heartbeat response. A follower that needs the
            // same entries as another one asks again later.
            if self.apply.fetches.iter().any(|waiting| waiting.low == fetch.low) {
                continue;
            }
            if !self.is_fetch_useful(fetch.low) {
                continue;
            }
            let (shard, group, replica) = (round.shard, self.group(), self.me.replica);
            let EntryFetch { low, high, bytes_max, .. } = fetch;
            let task = FetchTask { shard, group, replica, low, high, bytes_max };
            self.apply.fetches.push(fetch);
            round.fetch.push(task);
        }
    }

    /// Whether a follower that accepts entries needs those from `low` on. For the others they would
    /// be read in vain, again and again.
    fn is_fetch_useful(&self, low: u64) -> bool {
        let peers = self.raw.raft.prs().iter().filter(|(_, progress)| progress.next_idx == low);
        let mut stores = peers.filter_map(|(id, _)| self.store_of(ReplicaId(*id))).peekable();
        stores.peek().is_none() || stores.any(|store| !self.refuses_catch_up(store))
    }

    fn handle_ready(&mut self, time: Time, apply_full: bool, round: &mut Round) {
        let mut ready = self.raw.ready();
        let number = ready.number();
        let install = !ready.snapshot().is_empty();
        let vote_changed = self.log_writes.note_vote(&ready);
        let entries = log_entries(ready.take_entries());
        let messages = ready.take_messages();
        let persisted_messages = ready.take_persisted_messages();
        let read_states = ready.take_read_states();
        let committed = ready.take_committed_entries();
        let install = install.then(|| self.install_write(number, round));
        for entry in &entries {
            self.raw.mut_store().append(entry.clone());
        }
        self.raw.advance_append_async(ready);

        // The only voter of a group becomes leader before its own vote is durable.
        let vote_unpersisted = !self.log_writes.is_persisted(self.log_writes.last_vote_ready);
        crate::planted!("sole_voter_sends_early", let vote_unpersisted = false);
        let mut held = Vec::with_capacity(persisted_messages.len());
        self.send(persisted_messages, time, |store, envelope| held.push((store, envelope)));
        if vote_changed || vote_unpersisted {
            self.send(messages, time, |store, envelope| held.push((store, envelope)));
        } else {
            self.send(messages, time, |store, envelope| round.send(store, envelope));
        }
        match install {
            Some(write) => {
                assert!(entries.is_empty(), "a snapshot is stepped alone");
                self.submit_write(number, write, held, round);
            }
            None => self.write_ready(number, vote_changed, entries, held, round),
        }

        self.schedule_committed(committed, apply_full, round);
        if self.members.removed {
            return;
        }
        for ReadState { index, request_ctx } in read_states {
            self.on_read_state(&request_ctx, index, round);
        }
        self.serve_reads();
        self.on_role_change(time.now, round);
    }

    fn write_ready(
        &mut self,
        number: u64,
        vote_changed: bool,
        entries: Vec<LogEntry>,
        held: Vec<(StoreId, Envelope)>,
        round: &mut Round,
    ) {
        let writes = vote_changed || !entries.is_empty();
        if !writes && self.log_writes.all_persisted() {
            round.send_all(held);
            self.raw.on_persist_ready(number);
            return;
        }
        if !writes && held.is_empty() {
            return;
        }
        let ready = if writes { number } else { 0 };
        let write = GroupWrite {
            group: self.group(),
            hard_state: vote_changed.then_some(self.log_writes.last_hard_state),
            append: entries,
            record: self.recovery_record(number),
            ..GroupWrite::default()
        };
        self.submit_write(ready, write, held, round);
    }

    /// Hands the write of the ready `ready` to the log writer; 0 = there is nothing to write, only
    /// `held` messages wait for earlier writes.
    fn submit_write(
        &mut self,
        ready: u64,
        write: GroupWrite,
        held: Vec<(StoreId, Envelope)>,
        round: &mut Round,
    ) {
        if ready > 0 {
            self.log_writes.begin(ready);
        }
        let (shard, replica) = (round.shard, self.me.replica);
        round.log.push(LogTask { shard, replica, write, ready, held, created: Vec::new() });
    }

    /// Every ready up to `number` is durable.
    pub(crate) fn on_persisted(&mut self, number: u64) {
        let unpersisted = &mut self.log_writes.unpersisted;
        while unpersisted.pop_front_if(|n| *n <= number).is_some() {}
        if number > 0 {
            self.raw.on_persist_ready(number);
            self.snapshots.persisted(number);
        }
    }

    /// Passes each message that must be sent to `send`, in order, with its destination.
    fn send(
        &mut self,
        messages: Vec<Message>,
        time: Time,
        mut send: impl FnMut(StoreId, Envelope),
    ) {
        for message in &messages {
            if is_redundant_heartbeat(message, &mut self.acked_since_heartbeat) {
                continue;
            }
            let to = ReplicaId(message.to);
            let Some(store) = self.store_of(to) else { continue };
            let bulk =
                message.get_msg_type() == MessageType::MsgAppend && !message.entries.is_empty();
            if bulk && self.withholds_entries_from(store) {
                continue;
            }
            let bytes = codec::encode(message, self.stamp_for(message, time));
            let payload = Payload::Raft { bytes, bulk };
            send(store, self.envelope(to, payload));
        }
    }
}

/// A new vector: `collect` would reuse the larger allocation of raft-rs and then shrink it, which
/// costs more.
fn log_entries(entries: Vec<Entry>) -> Vec<LogEntry> {
    let mut taken = Vec::with_capacity(entries.len());
    taken.extend(entries.into_iter().map(from_raft));
    taken
}

/// Whether `message` is a heartbeat that can be left out, because its receiver has acknowledged an
/// append since the last heartbeat was due. That peer knows its leader, and its response would
/// cause an append and one more response, four messages in all. The next heartbeat is sent unless
/// the peer has acknowledged another append by then, so a peer hears nothing for two intervals at
/// most.
fn is_redundant_heartbeat(message: &Message, acknowledged: &mut Vec<u64>) -> bool {
    if message.get_msg_type() != MessageType::MsgHeartbeat || !message.context.is_empty() {
        return false;
    }
    let before = acknowledged.len();
    acknowledged.retain(|peer| *peer != message.to);
    acknowledged.len() < before
}
