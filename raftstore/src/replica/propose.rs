//! Proposals: commands are queued for this round, then wait for the outcome of their entry.
//!
//! A proposal is identified by index, term and kind of its entry. If that very entry is committed
//! at the index, the proposal was successful; if another one is, it will never be applied. (raft-rs
//! replaces a configuration change that it refuses by an empty entry of the same index and term, so
//! the kind matters, too.) A replica that steps down keeps its callers waiting for one more
//! election timeout, because most of their entries are still committed. After that they get the
//! error that the outcome is unknown.
//!
//! The bytes of commands count against `group_proposal_bytes_max` from their proposal until they
//! are applied, so that a group without progress leaves memory for the others.

use super::core::Core;
use super::storage::{CHANGE, LEAVE, members_entry};
use crate::commands::{COMMAND_OVERHEAD, pack};
use crate::completion::Reply;
use crate::effects::Event;
use crate::error::Error;
use crate::members::{ChangeRefusal, GroupDesc};
use crate::prefetch::prefetch;
use crate::types::{EntryKind, GroupId, LogEntry, Nanos};
use bytes::Bytes;
use raft::eraftpb::{Entry, Message, MessageType};
use std::collections::VecDeque;

/// An entry with fewer commands than this is small: most of its cost is fixed.
const SMALL_ENTRY_COMMANDS: usize = 16;

struct Proposal {
    index: u64,
    term: u64,
    kind: EntryKind,
    callers: Vec<Reply>,
    /// The commands' bytes; 0 for membership changes.
    bytes: usize,
    proposed: Option<Nanos>,
    /// Set when the replica steps down.
    expires: Option<Nanos>,
}

/// The callers of a committed entry, as far as it was proposed here.
#[derive(Default)]
pub(super) struct ResolvedProposal {
    /// One for each command, or empty if nobody waits here.
    pub(super) callers: Vec<Reply>,
    /// When it was proposed, if it was proposed here.
    pub(super) proposed: Option<Nanos>,
}

/// The commands that were received here and are not applied yet.
#[derive(Default)]
pub(crate) struct ProposalQueue {
    queued: Vec<(Bytes, Reply)>,
    /// Ascending by index.
    pending: VecDeque<Proposal>,
    /// Index and bytes of entries that are committed and not known to be applied.
    unapplied: VecDeque<(u64, usize)>,
    /// The bytes of all commands in the three lists above.
    bytes: usize,
}

impl ProposalQueue {
    /// Whether one more command fits into the group's limit. A single command always does.
    pub(crate) fn fits_limit(&self, core: &Core, command: &Bytes) -> bool {
        let held = self.bytes;
        held == 0 || held + command.len() <= core.config.group_proposal_bytes_max
    }

    /// Queues a command for the next entry.
    pub(crate) fn queue(&mut self, core: &mut Core, command: Bytes, reply: Reply) {
        if !self.fits_limit(core, &command) {
            let what = crate::error::limit::GROUP_PROPOSALS;
            core.events.push(Event::WriteRefused);
            return reply.send(Err(core.busy(what)));
        }
        self.bytes += command.len();
        if self.queued.is_empty() {
            self.queued.reserve(SMALL_ENTRY_COMMANDS / 2);
        }
        self.queued.push((command, reply));
    }

    /// Whether the queued commands and one more are still a small entry.
    pub(crate) fn may_batch_more(&self) -> bool {
        self.queued.len() < SMALL_ENTRY_COMMANDS
    }

    /// The commands that wait, as long as they are a small entry.
    pub(super) fn queued_commands(&self) -> impl Iterator<Item = &Bytes> {
        self.queued.iter().take(SMALL_ENTRY_COMMANDS).map(|(command, _)| command)
    }

    pub(super) fn prefetch(&self) {
        self.queued_commands().for_each(prefetch);
        self.pending.front().into_iter().for_each(prefetch);
        self.unapplied.front().into_iter().for_each(prefetch);
    }

    /// Whether commands wait to be proposed.
    pub(crate) fn has_queued(&self) -> bool {
        !self.queued.is_empty()
    }

    /// Packs the queued commands into as few entries as their size allows. With `batch`, a few
    /// commands stay queued until there are more. Returns the index of the last entry.
    pub(crate) fn propose_queued(
        &mut self,
        core: &mut Core,
        batch: bool,
        now: Nanos,
    ) -> Option<u64> {
        let leads = core.is_leader() && core.raw.raft.lead_transferee.is_none();
        if self.queued.is_empty() || (batch && leads && self.may_batch_more()) {
            return None;
        }
        // Refused, all that a split has turned away would come again and again, and slow the
        // election down.
        if core.is_about_to_lead() {
            return None;
        }
        let mut rest = std::mem::take(&mut self.queued);
        if let Err(error) = core.check_may_propose() {
            self.bytes -= bytes_of(&rest);
            fail(rest.into_iter().map(|(_, reply)| reply).collect(), &error);
            return None;
        }
        let mut last = None;
        while !rest.is_empty() {
            let tail = rest.split_off(count_for_one_entry(core, &rest));
            last = self.propose_commands(core, rest, now).or(last);
            rest = tail;
        }
        last
    }

    fn propose_commands(
        &mut self,
        core: &mut Core,
        queued: Vec<(Bytes, Reply)>,
        now: Nanos,
    ) -> Option<u64> {
        let bytes = bytes_of(&queued);
        let entry =
            Entry { data: pack(queued.iter().map(|(command, _)| command)), ..Entry::default() };
        // `collect` would reuse the larger allocation of `queued` and then shrink it, which costs
        // more.
        let mut callers = Vec::with_capacity(queued.len());
        callers.extend(queued.into_iter().map(|(_, reply)| reply));
        let index = self.propose_entry(core, entry, EntryKind::Normal, callers);
        match index.and(self.pending.back_mut()) {
            Some(pending) => (pending.bytes, pending.proposed) = (bytes, Some(now)),
            None => self.bytes -= bytes,
        }
        index
    }

    /// Proposes `next` as the members.
    pub(super) fn propose_members(
        &mut self,
        core: &mut Core,
        next: &GroupDesc,
        callers: Vec<Reply>,
    ) {
        let data = if core.record.desc.is_joint() { LEAVE } else { CHANGE };
        self.propose_entry(core, members_entry(data, next), EntryKind::Membership, callers);
    }

    /// Proposes one entry, whose outcome the callers get. Returns its index, unless raft-rs refuses
    /// it.
    fn propose_entry(
        &mut self,
        core: &mut Core,
        entry: Entry,
        kind: EntryKind,
        callers: Vec<Reply>,
    ) -> Option<u64> {
        let mut message = Message::default();
        message.set_msg_type(MessageType::MsgPropose);
        message.from = core.me.replica.0;
        message.entries = vec![entry].into();
        if core.raw.raft.step(message).is_err() {
            let what = crate::error::limit::GROUP_UNCOMMITTED;
            core.events.push(Event::WriteRefused);
            fail(callers, &core.busy(what));
            return None;
        }
        let index = core.log().last_index();
        self.register(core, index, kind, callers);
        Some(index)
    }

    /// Registers the callers of the entry at `index`, which is the last in the log and has the
    /// present term.
    pub(super) fn register(
        &mut self,
        core: &Core,
        index: u64,
        kind: EntryKind,
        callers: Vec<Reply>,
    ) {
        let term = core.raw.raft.term;
        self.fail_overwritten(index, core.group());
        let (bytes, proposed, expires) = (0, None, None);
        let pending = Proposal { index, term, kind, callers, bytes, proposed, expires };
        self.pending.push_back(pending);
    }

    /// Removes the proposal at the index of a committed entry. Its callers are returned if it is
    /// the same entry, and get an error otherwise.
    pub(super) fn resolve(&mut self, entry: &LogEntry, group: GroupId) -> ResolvedProposal {
        let at = self.pending.binary_search_by_key(&entry.index, |pending| pending.index);
        let Some(pending) = at.ok().and_then(|at| self.pending.remove(at)) else {
            return ResolvedProposal::default();
        };
        let same = pending.kind == entry.kind && pending.term == entry.term;
        crate::planted!("outcome_by_index_only", let same = pending.kind == entry.kind);
        if same {
            self.unapplied.push_back((entry.index, pending.bytes));
            return ResolvedProposal { callers: pending.callers, proposed: pending.proposed };
        }
        self.bytes -= pending.bytes;
        let error = if pending.kind == EntryKind::Membership && pending.term == entry.term {
            // raft-rs refused the change and put an empty entry in its place.
            Error::Refused { group, refusal: ChangeRefusal::NotApplied }
        } else {
            // Another leader's entry is committed at this index, so ours never will be.
            Error::NotLeader { group, leader: None }
        };
        fail(pending.callers, &error);
        ResolvedProposal::default()
    }

    /// Everything up to `index` is applied.
    pub(super) fn applied(&mut self, index: u64) {
        while let Some((_, bytes)) = self.unapplied.pop_front_if(|(at, _)| *at <= index) {
            self.bytes -= bytes;
        }
    }

    /// The replica no longer leads. From now on callers wait for a limited time only.
    pub(super) fn step_down(&mut self, expires: Nanos) {
        for pending in &mut self.pending {
            pending.expires.get_or_insert(expires);
        }
    }

    /// Answers callers whose outcome was not known in time.
    pub(super) fn expire(&mut self, now: Nanos, group: GroupId) {
        let over = |p: &Proposal| p.expires.is_some_and(|at| at <= now);
        if self.pending.iter().any(over) {
            let late: VecDeque<Proposal>;
            (late, self.pending) = self.pending.drain(..).partition(over);
            for pending in late {
                self.bytes -= pending.bytes;
                let error = Error::Unknown { group };
                crate::planted!(
                    "refused_on_step_down",
                    let error = Error::NotLeader { group, leader: None }
                );
                fail(pending.callers, &error);
            }
        }
    }

    /// Another leader's entries have overwritten those from `index` on. The outcome is unknown, not
    /// negative: the new entries may be lost again, and the old ones may be committed by a member
    /// that still has them (Raft paper, figure 8).
    fn fail_overwritten(&mut self, index: u64, group: GroupId) {
        let kept = self.pending.partition_point(|pending| pending.index < index);
        for stale in self.pending.drain(kept..) {
            self.bytes -= stale.bytes;
            fail(stale.callers, &Error::Unknown { group });
        }
    }

    pub(super) fn close(&mut self, group: GroupId, error: &Error) {
        for (_, reply) in self.queued.drain(..) {
            reply.send(Err(error.clone()));
        }
        for pending in std::mem::take(&mut self.pending) {
            fail(pending.callers, &Error::Unknown { group });
        }
        self.unapplied.clear();
        self.bytes = 0;
    }

    pub(super) fn shrink(&mut self) {
        self.pending.shrink_to_fit();
    }

    pub(super) fn waiting(&self) -> usize {
        self.queued.len() + self.pending.iter().map(|p| p.callers.len()).sum::<usize>()
    }

    /// Whether callers wait for entries of the log.
    pub(crate) fn has_pending(&self) -> bool {
        !self.pending.is_empty()
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }
}

fn fail(callers: Vec<Reply>, error: &Error) {
    for caller in callers {
        caller.send(Err(error.clone()));
    }
}

fn bytes_of(commands: &[(Bytes, Reply)]) -> usize {
    commands.iter().map(|(command, _)| command.len()).sum()
}

/// How many of the queued commands fit into one entry; at least one.
fn count_for_one_entry(core: &Core, queued: &[(Bytes, Reply)]) -> usize {
    let mut bytes = 0;
    let fit = queued.iter().take_while(|(command, _)| {
        bytes += command.len() + COMMAND_OVERHEAD;
        bytes <= core.config.entry_bytes_max
    });
    fit.count().max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_another_committed_entry_tells_that_a_write_never_will_be_applied() {
        let group = GroupId(1);
        let mut proposals = ProposalQueue::default();
        let waits = |proposals: &mut ProposalQueue, index: u64| {
            let (reply, outcome) = Reply::pending();
            let (term, kind, callers) = (2, EntryKind::Normal, vec![reply]);
            let pending =
                Proposal { index, term, kind, callers, bytes: 1, proposed: None, expires: None };
            proposals.bytes += pending.bytes;
            proposals.pending.push_back(pending);
            outcome
        };
        let (below, at, above) =
            (waits(&mut proposals, 4), waits(&mut proposals, 5), waits(&mut proposals, 6));
        proposals.fail_overwritten(5, group);
        for overwritten in [at, above] {
            assert_eq!(overwritten.wait(Default::default()), Some(Err(Error::Unknown { group })));
        }
        assert_eq!(proposals.bytes, 1);
        let entry = LogEntry { index: 4, term: 3, kind: EntryKind::Normal, data: Bytes::new() };
        proposals.resolve(&entry, group);
        let never = Error::NotLeader { group, leader: None };
        assert_eq!(below.wait(Default::default()), Some(Err(never)));
        assert_eq!(proposals.bytes, 0);
    }
}
