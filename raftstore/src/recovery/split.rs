//! Replays splits whose children have a log and no state, because the store stopped before a sync.
//!
//! A child's log begins behind the position of its split, and is not cut before its state is durable.
//! That the log exists proves that the parent's entry at that position is committed.

use crate::apply::{GroupApply, StateMachine};
use crate::error::Fatal;
use crate::log::{GroupLog, LogStore, committed};
use crate::types::LogPosition;

/// Bytes of entries that are applied at once.
const STEP_BYTES: usize = 1 << 20;

/// Gives every such child its state, durably. One whose parent is damaged stays without, and is
/// quarantined by the checks that follow.
pub(super) fn replay_splits(
    groups: &[GroupLog],
    log: &dyn LogStore,
    state_machine: &dyn StateMachine,
) -> Result<(), Fatal> {
    let Some(reshape) = state_machine.reshape() else { return Ok(()) };
    crate::planted!("split_not_replayed", return Ok(()));
    let applied = |group: &GroupLog| state_machine.recovered(group.group).applied;
    let lacks_state = |g: &&GroupLog| g.truncated.index > 0 && applied(g) == 0;
    let mut children: Vec<&GroupLog> = groups.iter().filter(lacks_state).collect();
    if children.is_empty() {
        return Ok(());
    }
    // A parent may be such a child itself. Its log begins earlier.
    children.sort_by_key(|child| child.truncated.index);
    for child in children.into_iter().filter(lacks_state) {
        let split = child.truncated;
        let is_parent = |parent: &&GroupLog| {
            let replayable = (parent.truncated.index..split.index).contains(&applied(parent));
            if !replayable || parent.last_index < split.index {
                return false;
            }
            let entries = committed::read(log, parent.group, split.index..=split.index, 0);
            let entries = entries.iter().flatten().filter(|entry| entry.position == split);
            entries.flat_map(|entry| &entry.commands).any(|c| reshape.splits_off(c, child.group))
        };
        if let Some(parent) = groups.iter().find(is_parent) {
            replay(parent, split, log, state_machine)?;
        }
    }
    state_machine.sync()
}

/// Applies the entries of `parent` up to `split`, as far as they can be read and applied.
fn replay(
    parent: &GroupLog,
    split: LogPosition,
    log: &dyn LogStore,
    state_machine: &dyn StateMachine,
) -> Result<(), Fatal> {
    let state = state_machine.recovered(parent.group);
    let commit = if state.commit.index > split.index { state.commit } else { split };
    let mut next = state.applied + 1;
    while let Ok(entries) = committed::read(log, parent.group, next..=split.index, STEP_BYTES) {
        next += entries.len() as u64;
        let mut batch = [GroupApply::new(parent.group, entries, commit)];
        state_machine.apply(&mut batch)?;
        if batch[0].failure.is_some() {
            break;
        }
    }
    Ok(())
}
