//! Checks messages from other replicas before raft-rs processes them.
//!
//! raft-rs panics on about 25 kinds of messages that a correct peer never sends. A malformed
//! message is dropped here; one that proves damage quarantines this replica, not the whole store.
//!
//! Every later leader's log has all entries that a majority has acknowledged. If that is not so,
//! some store has lost what it acknowledged, for example because its folder was replaced by an
//! older copy. Some messages reveal this:
//!
//! - A heartbeat says that this replica has acknowledged more than its log holds: this replica has
//!   lost entries.
//! - A leader has other entries at indexes that are committed here: some replica has lost entries,
//!   and others were committed in their place.
//! - A response or a vote request has a commit index that this leader's log does not reach, or that
//!   has another entry here: the same, seen by the leader.

use super::core::Core;
use super::{Replica, codec, probe, vote};
use crate::clock::Time;
use crate::effects::Event;
use crate::members::{self, GroupRecord, Quarantine};
use crate::transport::{Envelope, Payload};
use crate::types::{ReplicaId, StoreId};
use bytes::Bytes;
use raft::eraftpb::{Message, MessageType};
use raft::{INVALID_INDEX, StateRole};

/// Why a message was not processed.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum StepError {
    /// Malformed, misaddressed, or of no use now. Raft tolerates the loss.
    Dropped(String),
    /// The message says that this replica was removed. Contains the record of its tombstone.
    Removed(Box<GroupRecord>),
    /// The sender was removed from the group, or may have outdated members, and must be informed.
    SenderRemoved(ReplicaId),
    /// The message proves that this replica must be quarantined: it has lost entries that it had
    /// acknowledged, or its committed entries contradict those of another replica.
    Quarantined(Quarantine),
}

fn dropped(reason: impl Into<String>) -> Result<(), StepError> {
    Err(StepError::Dropped(reason.into()))
}

impl Replica {
    /// Processes a message from `store`. `no_entries`: why entries are refused at present.
    pub(crate) fn step(
        &mut self,
        store: StoreId,
        envelope: Envelope,
        no_entries: Option<&'static str>,
        time: Time,
    ) -> Result<(), StepError> {
        let (core, from) = (&mut self.core, envelope.from);
        // All other messages must be meant for this replica, and show that their sender is alive.
        if !matches!(envelope.payload, Payload::Members(_) | Payload::Alive(_) | Payload::Damaged) {
            let is_member = check_sender(core, store, &envelope)?;
            core.note_heard(from, store, is_member);
        }
        match envelope.payload {
            Payload::Raft { bytes, .. } => {
                return self.step_raft(store, from, &bytes, no_entries, time);
            }
            Payload::DurableApplied(index) => self.truncation.on_peer_index(from, index),
            Payload::AskIndex { number, by_lease } => {
                self.reads.on_index_request(core, from, number, by_lease);
            }
            Payload::ReadIndex { number, position } => {
                self.reads.on_index_response(core, number, position);
            }
            Payload::SnapshotFailed => self.offers.on_fetch_failed(core, from),
            Payload::Sleep(last) => {
                if self.is_quiescent() && self.hibernation.follow(&self.core, from, last) {
                    // Its log is complete, so the remains of an earlier snapshot are of no use.
                    self.installs.discard_found(&mut self.core);
                }
            }
            // The sender need not be known: members are sent only once they are committed.
            Payload::Members(bytes) => {
                let desc = members::codec::decode(&bytes).map_err(StepError::Dropped)?;
                self.members.on_members_message(core, from, desc)?;
            }
            // The sender may have outdated members, so the message may be addressed to a replica
            // that this one has replaced, and it may not know the leader: it is sent the members.
            Payload::Damaged => {
                check_sender(core, store, &Envelope { to: core.me.replica, ..envelope })?;
                if !core.is_leader() {
                    return Err(StepError::SenderRemoved(from));
                }
                self.rebuild_damaged(from);
            }
            // Heartbeats between stores are not for replicas; the shard handles them.
            Payload::Alive(_) => {}
        }
        Ok(())
    }

    fn step_raft(
        &mut self,
        store: StoreId,
        from: ReplicaId,
        bytes: &Bytes,
        no_entries: Option<&'static str>,
        time: Time,
    ) -> Result<(), StepError> {
        let (message, stamp) = codec::decode(bytes).map_err(StepError::Dropped)?;
        if message.from != from.0 || message.to != self.core.me.replica.0 || message.term == 0 {
            return dropped("a message whose header contradicts its envelope");
        }
        self.check(&message, no_entries)?;
        let core = &mut self.core;
        if let Some(why) = vote::promise_violation(core, &self.lease, &message, time) {
            return dropped(why);
        }
        self.outbox.note_acknowledged(core, &message);
        self.timer.note_vote_request(core, &message);
        match message.get_msg_type() {
            MessageType::MsgRequestPreVote if self.contests_pre_vote(&message, time) => {
                return Ok(());
            }
            MessageType::MsgRequestVote => self.note_rival(&message),
            _ => {}
        }
        let core = &mut self.core;
        core.request_initial_snapshot();
        match message.get_msg_type() {
            MessageType::MsgSnapshot => {
                return self.installs.on_offer(core, store, message).map_err(StepError::Dropped);
            }
            MessageType::MsgAppendResponse => {
                if message.reject
                    && let Some(health) = &mut self.transfers.health
                {
                    health.was_rejected = true;
                }
                clear_snapshot_request(core, &message);
                probe::end_if_accepted(core, &message);
            }
            _ => {}
        }
        vote::commit_by_vote(core, &message);
        let (kind, from, term) = (message.get_msg_type(), message.from, message.term);
        match kind {
            MessageType::MsgHeartbeatResponse => {
                end_snapshot_request(core, &message);
                self.reads.note_answer(core, store, &message);
                probe::step_heartbeat_response(core, message, self.outbox.has_acknowledged(from));
            }
            // The remaining errors mean "no such peer" or "proposal dropped": nothing to do.
            _ => _ = core.raw.step(message),
        }
        if kind == MessageType::MsgTimeoutNow && core.raw.raft.state != StateRole::Follower {
            core.events.push(Event::ElectionBegun);
        }
        self.lease.note_stamp(core, kind, from, term, stamp, time);
        Ok(())
    }

    fn check(&self, message: &Message, no_entries: Option<&str>) -> Result<(), StepError> {
        let log = self.core.log();
        let current = message.term >= self.core.raw.raft.term;
        check_committed(&self.core, message)?;
        match message.get_msg_type() {
            MessageType::MsgAppend => check_append(&self.core, message, no_entries),
            MessageType::MsgHeartbeat if current && message.commit > log.last_index() => {
                // The leader received our acknowledgement of an index that we no longer have.
                Err(StepError::Quarantined(Quarantine::lost(format!(
                    "the leader knows index {} as acknowledged here, but the log ends at {}",
                    message.commit,
                    log.last_index()
                ))))
            }
            MessageType::MsgAppendResponse => check_append_response(&self.core, message),
            MessageType::MsgTimeoutNow if !self.may_campaign() => {
                dropped("told to campaign while far behind in applying, or about to stop")
            }
            MessageType::MsgTimeoutNow if self.core.never_leads() => {
                dropped("told to campaign with priority 0")
            }
            _ => Ok(()),
        }
    }
}

/// Whether the sender is a member. An unknown sender may have been added by an entry that has
/// not arrived yet.
fn check_sender(core: &Core, store: StoreId, envelope: &Envelope) -> Result<bool, StepError> {
    let desc = &core.record.desc;
    let sender = desc.replica(envelope.from);
    if sender.is_none() && desc.has_left(envelope.from) {
        return Err(StepError::SenderRemoved(envelope.from));
    }
    if envelope.to != core.me.replica || sender.is_some_and(|r| r.store != store) {
        return Err(StepError::Dropped(format!(
            "from replica {} on store {store} to replica {}: not ours",
            envelope.from, envelope.to
        )));
    }
    Ok(sender.is_some())
}

#[inline]
fn check_append(core: &Core, message: &Message, no_entries: Option<&str>) -> Result<(), StepError> {
    if let Some(why) = no_entries
        && !message.entries.is_empty()
    {
        return dropped(why);
    }
    let mut previous = (message.index, message.log_term);
    for entry in &message.entries {
        let follows = entry.index == previous.0 + 1 && entry.term >= previous.1;
        if !follows || entry.term > message.term {
            return dropped(format!("entry {} does not follow {previous:?}", entry.index));
        }
        previous = (entry.index, entry.term);
    }
    check_contradiction(core, message)
}

/// Whether a leader has other entries at indexes that are committed here. The entry before its
/// new ones counts, too: raft-rs does not compare it if it is committed.
fn check_contradiction(core: &Core, message: &Message) -> Result<(), StepError> {
    let raft = &core.raw.raft;
    let log = &raft.raft_log;
    if message.term < raft.term || message.index > log.committed {
        return Ok(());
    }
    let known = log.first_index() - 1..=log.committed;
    let previous = (message.index, message.log_term);
    let sent = message.entries.iter().map(|entry| (entry.index, entry.term));
    let mut all = [previous].into_iter().chain(sent).take_while(|(i, _)| *i <= log.committed);
    let other = |(index, term): &(u64, u64)| {
        known.contains(index) && log.term(*index).is_ok_and(|own| own != *term)
    };
    let Some((index, term)) = all.find(other) else { return Ok(()) };
    let own = log.term(index).unwrap_or_default();
    let (commit, commit_term) = log.commit_info();
    Err(StepError::Quarantined(Quarantine::conflict(&format!(
        "index {index} is committed here with an entry of term {own} (all up to {commit}, term \
             {commit_term}), and replica {}, which leads term {}, has one of term {term} there",
        message.from, message.term
    ))))
}

/// Whether the sender's commit index is beyond this leader's log, or names another entry.
fn check_committed(core: &Core, message: &Message) -> Result<(), StepError> {
    let raft = &core.raw.raft;
    let log = &raft.raft_log;
    let (index, term) = (message.commit, message.commit_term);
    let lacks = index > log.last_index();
    // Only vote messages contain the term of the committed entry.
    if raft.state != StateRole::Leader || (!lacks && term == 0) {
        return Ok(());
    }
    let kind = message.get_msg_type();
    let asks = matches!(kind, MessageType::MsgRequestVote | MessageType::MsgRequestPreVote);
    // A vote request has a term that is one above what its sender knew before. A later leader
    // may have committed entries that need not be here.
    let later = message.term > raft.term + u64::from(asks);
    let own = log.term(index).unwrap_or_default();
    if later || (!lacks && (index + 1 < log.first_index() || own == term)) {
        return Ok(());
    }
    let here = match lacks {
        true => format!("ends at {}", log.last_index()),
        false => format!("has an entry of term {own} and not {term} there"),
    };
    Err(StepError::Quarantined(Quarantine::conflict(&format!(
        "replica {} knows index {index} as committed, and the log of this one, which leads term {}, \
             {here} (committed up to {})",
        message.from, raft.term, log.committed
    ))))
}

fn check_append_response(core: &Core, message: &Message) -> Result<(), StepError> {
    let raft = &core.raw.raft;
    if raft.state != StateRole::Leader || message.term != raft.term {
        return Ok(());
    }
    if !message.reject && message.index > raft.raft_log.last_index() {
        return dropped("acknowledges an index that was never sent");
    }
    // A delayed rejection would move `next_idx` back behind `matched`.
    let matched = raft.prs().get(message.from).map_or(0, |p| p.matched);
    if message.reject && message.index <= matched && message.request_snapshot == 0 {
        return dropped("rejects what it has acknowledged since");
    }
    Ok(())
}

/// A follower's response shows that it has the snapshot that it requested. Without this raft-rs
/// would send it another one.
fn clear_snapshot_request(core: &mut Core, message: &Message) {
    if let Some(progress) = core.raw.raft.mut_prs().get_mut(message.from)
        && !message.reject
        && message.index >= progress.pending_request_snapshot
    {
        progress.pending_request_snapshot = INVALID_INDEX;
    }
}

/// The empty replica of a child requests a snapshot, and may then get its state from its own store's
/// split. Its heartbeat response shows that. raft-rs would still send it nothing but a snapshot, and a
/// child with two such followers would commit nothing until then.
#[inline]
fn end_snapshot_request(core: &mut Core, response: &Message) {
    let raft = &mut core.raw.raft;
    if response.term == raft.term
        && let Some(progress) = raft.mut_prs().get_mut(response.from)
        && (1..=response.commit).contains(&progress.pending_request_snapshot)
    {
        progress.pending_request_snapshot = INVALID_INDEX;
        progress.become_probe();
        progress.next_idx = progress.matched.max(response.commit) + 1;
    }
}
