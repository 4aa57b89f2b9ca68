//! A follower whose log position is unknown gets one append at a time, the *probe*.
//!
//! raft-rs sends the probe again after each heartbeat response, with up to 1 MiB of entries. On a
//! narrow link these copies arrive faster than they leave, and the queue never drains. So a probe is
//! repeated without entries. It follows the first one on the same connection, and its response shows
//! whether that one was lost.

use super::core::Core;
use raft::ProgressState;
use raft::eraftpb::{Message, MessageType};

/// Gives a heartbeat response to raft-rs.
#[inline]
pub(super) fn step_heartbeat_response(core: &mut Core, response: Message) {
    match empty_probe(core, &response) {
        Some(probe) => step_while_probing(core, response, probe),
        // The errors mean "no such peer": nothing to do.
        None => _ = core.raw.step(response),
    }
}

/// `None` unless a probe to the sender of `response` is unanswered, and the log can continue it.
#[inline]
fn empty_probe(core: &Core, response: &Message) -> Option<Message> {
    let raft = &core.raw.raft;
    let progress = raft.prs().get(response.from).filter(|progress| progress.paused)?;
    let is_current = core.is_leader() && response.term == raft.term;
    let is_probed = progress.state == ProgressState::Probe
        && progress.pending_request_snapshot == raft::INVALID_INDEX
        && progress.next_idx >= raft.raft_log.first_index();
    if !is_current || !is_probed {
        return None;
    }
    let index = progress.next_idx - 1;
    Some(Message {
        msg_type: MessageType::MsgAppend,
        from: raft.id,
        to: response.from,
        term: raft.term,
        index,
        log_term: raft.raft_log.term(index).ok()?,
        commit: raft.raft_log.committed,
        ..Message::default()
    })
}

#[cold]
fn step_while_probing(core: &mut Core, response: Message, probe: Message) {
    let set_state = |core: &mut Core, state| {
        if let Some(progress) = core.raw.raft.mut_prs().get_mut(probe.to) {
            (progress.state, progress.paused) = (state, true);
        }
    };
    // This is the only state in which raft-rs sends nothing after a heartbeat response.
    set_state(core, ProgressState::Snapshot);
    let _ = core.raw.step(response);
    set_state(core, ProgressState::Probe);
    core.raw.raft.msgs.push(probe);
}

/// Call it before raft-rs gets the append response `response`. raft-rs ignores a response that
/// acknowledges nothing new, so an accepted empty probe would leave the follower paused.
#[inline]
pub(super) fn end_if_accepted(core: &mut Core, response: &Message) {
    let raft = &mut core.raw.raft;
    if !response.reject
        && response.term == raft.term
        && let Some(progress) = raft.mut_prs().get_mut(response.from)
        && progress.state == ProgressState::Probe
        && (progress.matched, progress.next_idx) == (response.index, response.index + 1)
    {
        progress.become_replicate();
        if core.is_leader() && response.index < core.log().last_index() {
            core.raw.raft.send_append(response.from);
        }
    }
}
