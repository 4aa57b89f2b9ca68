//! Loads every group's log at a start, and compares what raft-engine recovered with what must
//! exist.
//!
//! The local state of a group, stored with every write of the group, says which entries it has.
//! Other entries that raft-engine recovered are obsolete (see [`remove_truncated`]). Missing or bad
//! entries are reported as the group's `damage`; other groups are loaded normally.

use super::Engine;
use super::codec::{LOCAL_STATE, RECORD, decode_group_record, decode_local_state};
use super::replay_cache::ReplayCache;
use super::scan::{EntriesByGroup, GroupEntries, ScannedEntry};
use crate::error::LogError;
use crate::log::GroupLog;
use crate::log::extent::Extent;
use crate::log::folder::LOST_FILES_ADVICE;
use crate::log::groups::{Loaded, RaftLocalState};
use crate::types::{EntryKind, GroupId};
use raft_engine::{Command, LogBatch};

/// Every group that `engine` holds, in order. Fills `cache`.
pub(super) fn load(
    engine: &Engine,
    mut entries_by_group: EntriesByGroup,
    cache: &ReplayCache,
) -> Result<Vec<Loaded>, LogError> {
    let mut ids = engine.raft_groups();
    ids.sort_unstable();
    let mut removals = LogBatch::default();
    let mut groups = Vec::with_capacity(ids.len());
    for id in ids {
        let entries = entries_by_group.remove(&id).unwrap_or_default();
        let (loaded, local_state) = load_group(engine, GroupId(id), &entries)?;
        if loaded.log.damage.is_none() {
            remove_truncated(engine, id, &local_state, &mut removals);
            cache.insert(GroupId(id), entries.into_newest());
        }
        groups.push(loaded);
    }
    if let Some((id, _)) = entries_by_group.first_key_value() {
        return Err(unusable(GroupId(*id), "raft-engine does not know it, but its entries"));
    }
    // Synced, because of two unsynced writes a power cut may keep only the second, which damages
    // the log.
    engine.write(&mut removals, true).map_err(|e| LogError::Io(format!("write the log: {e}")))?;
    Ok(groups)
}

/// Removes entries that were truncated before. raft-engine may have forgotten the truncation: the
/// file that contained it can be deleted while copies of the entries still exist.
fn remove_truncated(
    engine: &Engine,
    id: u64,
    local_state: &RaftLocalState,
    removals: &mut LogBatch,
) {
    let (Some(first), Some(last)) = (engine.first_index(id), engine.last_index(id)) else {
        return;
    };
    let RaftLocalState { truncated, last_index, .. } = local_state;
    if truncated.index == *last_index {
        // The log is empty: entries after its end were overwritten before.
        removals.add_command(id, Command::Compact { index: last.max(*last_index) + 1 });
    } else if first <= truncated.index {
        removals.add_command(id, Command::Compact { index: truncated.index + 1 });
    }
}

fn load_group(
    engine: &Engine,
    group: GroupId,
    entries: &GroupEntries,
) -> Result<(Loaded, RaftLocalState), LogError> {
    let value = |key, name: &str| {
        engine
            .get(group.0, key)
            .ok_or_else(|| unusable(group, &format!("its {name} is missing; it")))
    };
    let record = decode_group_record(group, &value(RECORD, "record")?)
        .map_err(|why| unusable(group, &format!("its record is bad: {why}; it")))?;
    let local_state = decode_local_state(&value(LOCAL_STATE, "local state")?)
        .map_err(|why| unusable(group, &format!("{why}; it")))?;
    let mut log = GroupLog {
        group,
        record,
        hard_state: local_state.hard_state,
        truncated: local_state.truncated,
        last_index: local_state.truncated.index,
        terms: Vec::new(),
        memberships: Vec::new(),
        installing: local_state.installing,
        damage: None,
    };
    let mut extent = Extent::new(local_state.truncated);
    log.damage = take_entries(entries, &local_state, &mut log, &mut extent)
        .and_then(|()| check_recovered(engine, group, &local_state))
        .err();
    if let Some(reason) = &log.damage {
        tracing::error!(group = group.0, reason, "the log of a group is damaged: quarantined");
    }
    Ok((Loaded { log, extent }, local_state))
}

/// Takes every entry that must exist according to the local state; the error says what is damaged.
fn take_entries(
    entries: &GroupEntries,
    local_state: &RaftLocalState,
    log: &mut GroupLog,
    extent: &mut Extent,
) -> Result<(), String> {
    let RaftLocalState { truncated, last_index, .. } = local_state;
    let mut before = truncated.term;
    for index in truncated.index + 1..=*last_index {
        let Some(seen) = entries.get(index) else {
            let missing = (index..=*last_index).take_while(|at| entries.get(*at).is_none());
            let end = missing.last().unwrap_or(index);
            return Err(format!("entries {index} to {end} are missing"));
        };
        let (term, kind, bytes) = match seen {
            ScannedEntry::Whole { term, kind, bytes, .. } => (*term, *kind, *bytes),
            ScannedEntry::Damaged(why) => return Err(format!("entry {index}: {why}")),
        };
        if term < before {
            return Err(format!("entry {index} has term {term} after term {before}"));
        }
        if log.terms.is_empty() || term > before {
            log.terms.push((index, term));
        }
        if kind == EntryKind::Membership {
            log.memberships.push(index);
        }
        before = term;
        extent.push(index, bytes);
        log.last_index = index;
    }
    if truncated.index < *last_index && entries.end() > last_index + 1 {
        return Err(format!("entries behind the last one, {last_index}, came back"));
    }
    Ok(())
}

/// Checks that raft-engine has recovered the same entries.
fn check_recovered(
    engine: &Engine,
    group: GroupId,
    local_state: &RaftLocalState,
) -> Result<(), String> {
    let RaftLocalState { truncated, last_index, .. } = local_state;
    if truncated.index == *last_index {
        return Ok(());
    }
    let (first, last) = (engine.first_index(group.0), engine.last_index(group.0));
    if first.is_some_and(|first| first <= truncated.index + 1) && last == Some(*last_index) {
        return Ok(());
    }
    Err(format!(
        "raft-engine recovered the entries {first:?} to {last:?} instead of {} to {last_index}",
        truncated.index + 1
    ))
}

fn unusable(group: GroupId, what: &str) -> LogError {
    LogError::Io(format!(
        "the log's group {group} cannot be used: {what} must be there; {LOST_FILES_ADVICE}"
    ))
}
