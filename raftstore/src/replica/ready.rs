//! Handles the `Ready` of raft-rs: `ready` → `advance_append_async` → `on_persist_ready`. No other
//! file takes part in this.
//!
//! 1. Take the ready, and make its entries visible in `ReplicaStorage` before advancing: raft-rs
//!    then drops its own copies and reads them from there.
//! 2. A leader's messages are sent at once, unless this ready, or an earlier one that is not
//!    durable yet, changes term or vote. All other messages are held until this and every earlier
//!    ready is durable. A follower's answer to a read confirms only its term, and waits only for that.
//! 3. Term, vote and entries are written to the log in one write. The commit index causes no
//!    write. It goes with entries now and then, so that a start replays without waiting for a leader.
//! 4. Committed entries are scheduled for apply; confirmed reads wait until their index is applied.

use super::Replica;
use super::core::Core;
use super::storage::from_raft;
use crate::clock::Time;
use crate::effects::Round;
use crate::log::GroupWrite;
use crate::message::LogTask;
use crate::transport::Envelope;
use crate::types::{HardState, LogEntry, Nanos, StoreId};
use raft::eraftpb::{Entry, Message, MessageType};
use raft::{ReadState, Ready, StateRole};
use smallvec::SmallVec;

/// How many readies are handled in one round. The first may make entries of a group with a single
/// voter committed at once, which the next one delivers.
const READIES_MAX: usize = 4;

/// How far the commit index grows before it is written with the next entries.
const COMMIT_STEP: u64 = 16;

/// Answers to reads overtake at most so many log writes, and only for so many ticks. Each answer lets
/// the leader send another append, and a follower whose disk hangs must not count as active.
const OVERTAKEN_WRITES_MAX: usize = 32;
const OVERTAKING_TICKS: u8 = 2;

/// The log writes that belong to readies: which are not durable yet, and the last term and vote.
pub(crate) struct LogWrites {
    /// Numbers of the readies, ascending; 0 = the group's creation.
    unpersisted: SmallVec<u64, 2>,
    /// The last ready that changed term or vote.
    last_vote_ready: u64,
    /// As last handed to the log writer.
    last_hard_state: HardState,
}

impl LogWrites {
    pub(super) fn new(hard_state: HardState) -> Self {
        let (unpersisted, last_vote_ready) = (SmallVec::new(), 0);
        LogWrites { unpersisted, last_vote_ready, last_hard_state: hard_state }
    }

    /// The group's creation is being written to the log. No message may leave before it is durable.
    pub(crate) fn expect_creation(&mut self) {
        self.unpersisted.push(0);
    }

    /// Hands the write of the ready `number` to the log writer. The `held` messages leave when it
    /// and all earlier ones are durable.
    #[inline]
    fn submit(
        &mut self,
        core: &mut Core,
        number: u64,
        write: Option<GroupWrite>,
        held: Vec<(StoreId, Envelope)>,
        round: &mut Round,
    ) {
        let (ready, write) = match write {
            Some(write) => {
                self.unpersisted.push(number);
                (number, write)
            }
            None if self.all_persisted() => {
                round.send_all(held);
                return core.raw.on_persist_ready(number);
            }
            None if held.is_empty() => return,
            None => (0, GroupWrite { group: core.group(), ..GroupWrite::default() }),
        };
        let (shard, replica) = (round.shard, core.me.replica);
        round.log.push(LogTask { shard, replica, write, ready, held, created: Vec::new() });
    }

    pub(super) fn last_hard_state(&self) -> HardState {
        self.last_hard_state
    }

    /// Every write is durable.
    pub(super) fn all_persisted(&self) -> bool {
        self.unpersisted.is_empty()
    }

    pub(super) fn is_persisted(&self, number: u64) -> bool {
        !self.unpersisted.contains(&number)
    }

    /// Whether the writes advance fast enough that answers to reads need not wait for them.
    fn may_be_overtaken(&self, core: &Core) -> bool {
        self.unpersisted.len() <= OVERTAKEN_WRITES_MAX && core.write_ticks < OVERTAKING_TICKS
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

    /// Notes `commit`, which a write of entries up to there or beyond may hold. Returns whether it
    /// should.
    fn note_commit(&mut self, commit: u64) -> bool {
        let due = commit >= self.last_hard_state.commit + COMMIT_STEP;
        if due {
            self.last_hard_state.commit = commit;
        }
        due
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
            if !self.core.raw.has_ready() || self.core.removed || self.is_log_start_unpersisted() {
                break;
            }
            self.handle_ready(time, apply_full, round);
        }
        self.outbox.request_fetches(&mut self.core, round);
    }

    /// An install, and the creation of a child, move the start of the log. Nothing may be written
    /// behind such a write before it is durable.
    fn is_log_start_unpersisted(&self) -> bool {
        let creating = self.log_writes.unpersisted.first() == Some(&0);
        self.installs.writing() || (creating && self.core.log().first_index() > 1)
    }

    fn handle_ready(&mut self, time: Time, apply_full: bool, round: &mut Round) {
        // 1. Take everything out, and advance.
        let mut ready = self.core.raw.ready();
        let number = ready.number();
        let install = !ready.snapshot().is_empty();
        let vote_changed = self.log_writes.note_vote(&ready);
        let entries = log_entries(ready.take_entries());
        let messages = ready.take_messages();
        let mut persisted_messages = ready.take_persisted_messages();
        let read_states = ready.take_read_states();
        let committed = ready.take_committed_entries();
        let install = install.then(|| self.install_write(number, round));
        for entry in &entries {
            self.core.raw.mut_store().append(entry.clone());
        }
        self.core.raw.advance_append_async(ready);

        // 2. Messages. The only voter of a group becomes leader before its own vote is durable.
        let vote_unpersisted = !self.log_writes.is_persisted(self.log_writes.last_vote_ready);
        crate::planted!("sole_voter_sends_early", let vote_unpersisted = false);
        let Replica { core, lease, outbox, log_writes, .. } = self;
        let is_term_durable = !(vote_changed || vote_unpersisted);
        let is_writing = !(entries.is_empty() && log_writes.all_persisted());
        if is_term_durable
            && is_writing
            && persisted_messages.iter().any(answers_read)
            && log_writes.may_be_overtaken(core)
        {
            let early = persisted_messages.extract_if(.., |sent| answers_read(sent)).collect();
            outbox.send(core, lease, early, time, |to, sent| round.send(to, sent));
        }
        let mut held = Vec::with_capacity(persisted_messages.len());
        outbox.send(core, lease, persisted_messages, time, |to, sent| held.push((to, sent)));
        if !is_term_durable {
            outbox.send(core, lease, messages, time, |to, sent| held.push((to, sent)));
        } else {
            outbox.send(core, lease, messages, time, |to, sent| round.send(to, sent));
        }

        // 3. The log write.
        assert!(install.is_none() || entries.is_empty(), "a snapshot is stepped alone");
        let mut write = install;
        if write.is_none() && (vote_changed || !entries.is_empty()) {
            let changed = vote_changed || self.log_writes.note_commit(core.log().committed);
            write = Some(GroupWrite {
                group: core.group(),
                hard_state: changed.then_some(self.log_writes.last_hard_state()),
                append: entries,
                record: self.recovery.record_to_write(core, number),
                ..GroupWrite::default()
            });
        }
        self.log_writes.submit(core, number, write, held, round);

        // 4. Committed entries and confirmed reads.
        self.schedule_committed(committed, apply_full, round);
        if self.core.removed {
            return;
        }
        for ReadState { index, request_ctx } in read_states {
            self.reads.on_read_state(&self.core, &request_ctx, index, round);
        }
        self.serve_reads();
        if let Some(before) = self.role.publish(&mut self.core, round) {
            self.on_role_change(before, time.now);
        }
    }

    /// Role, term or leader have changed: reads fail, and proposals wait for a limited time only.
    fn on_role_change(&mut self, before: StateRole, now: Nanos) {
        let core = &mut self.core;
        self.transfers.finish(core);
        self.reads.fail_all(&core.not_leader(), core.group());
        if before == StateRole::Leader {
            let patience = core.election_ticks() * core.config.tick_interval_ms;
            self.proposals.step_down(Nanos(now.0 + patience * 1_000_000));
        }
    }

    /// Every ready up to `number` is durable.
    pub(crate) fn on_persisted(&mut self, number: u64) {
        self.core.write_ticks = 0;
        let unpersisted = &mut self.log_writes.unpersisted;
        unpersisted.drain(..unpersisted.iter().take_while(|n| **n <= number).count());
        if number > 0 {
            self.core.raw.on_persist_ready(number);
            self.installs.persisted(number);
        }
    }
}

fn answers_read(message: &Message) -> bool {
    message.get_msg_type() == MessageType::MsgHeartbeatResponse && !message.context.is_empty()
}

/// A new vector: `collect` would reuse the larger allocation of raft-rs and then shrink it, which
/// costs more.
fn log_entries(entries: Vec<Entry>) -> Vec<LogEntry> {
    let mut taken = Vec::with_capacity(entries.len());
    taken.extend(entries.into_iter().map(from_raft));
    taken
}
