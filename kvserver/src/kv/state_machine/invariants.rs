//! The invariants that each apply checks before it writes anything.
//!
//! A violation is a bug of Flotilla: apply refuses a client's bad command before these checks. The
//! replica is quarantined with its earlier state, and the other regions of the store continue.

use crate::kv::apply::ApplyOutput;
use crate::kv::record::GroupState;
use crate::kv::region::RegionMeta;
use crate::kv::reshape::Reshaped;
use flotilla_raftstore::GroupApply;

/// Checks that the entries after the first `skip` follow the index `applied`, and are committed.
#[inline]
pub(super) fn check_input(task: &GroupApply, skip: usize, mut applied: u64) -> Result<(), String> {
    for entry in &task.entries[skip..] {
        let index = entry.position.index;
        if index != applied + 1 {
            return Err(format!("I1: entry {index} follows entry {applied}"));
        }
        applied = index;
    }
    match task.commit.index {
        commit if commit < applied => {
            Err(format!("I4: it gets entry {applied}, but only {commit} is committed"))
        }
        _ => Ok(()),
    }
}

/// Checks what apply has made of the region `meta` in the state `before`.
pub(super) fn check_output(
    meta: &RegionMeta,
    before: &GroupState,
    done: &ApplyOutput,
) -> Result<(), String> {
    // A plain write has just had its key compared with the range.
    done.changes.check_keys(|key| !done.has_transactions || meta.contains(key))?;
    check_progress(before, &done.state)?;
    let (Some(parent), Some(Reshaped::Split(children))) = (&done.meta, &done.reshaped) else {
        return Ok(());
    };
    // The children are in descending order.
    let mut end = &meta.end;
    for (child, state) in children {
        check_progress(before, state)?;
        if std::mem::replace(&mut end, &child.start) != &child.end {
            return Err(format!("I11: its child {} does not border the next part", child.region));
        }
    }
    if (&parent.start, &parent.end) != (&meta.start, end) {
        return Err("I11: the parts of its split do not cover its keys".to_owned());
    }
    done.children.iter().try_for_each(|child| child.check_keys(|key| meta.contains(key)))
}

fn check_progress(before: &GroupState, after: &GroupState) -> Result<(), String> {
    if after.revision < before.revision || after.epoch.version < before.epoch.version {
        return Err(format!("I19: its state goes back from {before:?} to {after:?}"));
    }
    Ok(())
}

/// Stops the replica before the entry `first`.
#[cold]
pub(super) fn stop(task: &mut GroupApply, first: u64, violation: &str) {
    task.fail(first, format!("{violation}; report this bug"));
}
