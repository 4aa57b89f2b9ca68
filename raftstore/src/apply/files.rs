//! Keeps an in-memory state in files: one for each group, rewritten completely at each sync.
//!
//! ```text
//! DIR/group-ID    format u8 = 1, group, applied index, applied term, commit index, commit term u64,
//!                 then what the state machine saves, then the CRC-32C of all before u32
//! ```
//!
//! Numbers are little endian. A new file is written and synced under a temporary name, then
//! renamed. Entries applied after the last sync are in the log.

use super::{AppliedState, GroupApply, LeaderStop, StateMachine};
use crate::durable;
use crate::error::{Error, Fatal};
use crate::members::GroupDesc;
use crate::types::{GroupId, LogPosition, ReplicaId};
use bytes::{Buf, BufMut};
use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use std::fs;
use std::io::{self, ErrorKind, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

const FORMAT: u8 = 1;
const HEAD_BYTES: usize = 1 + 5 * 8;
const CRC_BYTES: usize = 4;
const PREFIX: &str = "group-";

/// Makes an in-memory state machine durable, using its snapshots. The state machine needs only
/// `apply`, `snapshot_save` and `snapshot_load`, and `snapshot_save` must write the *current*
/// state.
///
/// For small states: each sync writes the complete state of every group that has changed, and
/// applies wait while it is copied to memory. All other calls are passed on to the inner state
/// machine.
pub struct StateFiles<M> {
    dir: PathBuf,
    machine: M,
    /// Locked during applies, so that a save sees the state between two of them.
    groups: Mutex<FxHashMap<GroupId, Progress>>,
    /// Only one file is written or deleted at a time. Locked before `groups`.
    save_lock: Mutex<()>,
}

/// How far a group is applied and saved.
#[derive(Clone, Copy, Debug, Default)]
struct Progress {
    applied: LogPosition,
    commit: LogPosition,
    /// The applied index of the state in its file.
    saved: u64,
    /// The state may contain a part of the entry after `applied`, so it must not be saved.
    failed: bool,
}

impl<M: StateMachine> StateFiles<M> {
    /// Loads the states in `dir` into `machine`; the folder is created if it is missing. The caller
    /// must have locked the store's data folder.
    ///
    /// A damaged file is renamed to end in `.damaged`. The state of its group is then rebuilt from
    /// the log, or the replica is quarantined if the log is truncated.
    ///
    /// # Errors
    /// The folder cannot be used, a file has a newer format, or the state machine rejects one.
    pub fn open(dir: &Path, machine: M) -> Result<Arc<Self>, Fatal> {
        let failed = |e: io::Error| Fatal::new(format!("open the states in {}", dir.display()), e);
        flotilla_base::private::create_dir(dir).map_err(failed)?;
        // The log is truncated up to the state that is read here, so file names must be durable,
        // too.
        durable::sync(dir).map_err(failed)?;
        let mut groups = FxHashMap::default();
        for entry in fs::read_dir(dir).map_err(failed)? {
            let path = entry.map_err(failed)?.path();
            let Some(group) = group_of(&path) else { continue };
            let bytes = fs::read(&path).map_err(failed)?;
            match decode(group, &bytes) {
                Ok((progress, mut state)) => {
                    machine.snapshot_load(group, progress.applied, &mut state)?;
                    groups.insert(group, progress);
                }
                Err(Unreadable::Newer(format)) => {
                    let reason = format!(
                        "{} is of format {format}: start the newer version",
                        path.display()
                    );
                    return Err(Fatal::new("open a state", reason));
                }
                Err(Unreadable::Damaged(reason)) => {
                    tracing::error!(group = group.0, path = %path.display(), reason, "state damaged, put aside");
                    fs::rename(&path, path.with_extension("damaged")).map_err(failed)?;
                }
            }
        }
        let dir = dir.to_owned();
        let (groups, save_lock) = (Mutex::new(groups), Mutex::default());
        Ok(Arc::new(StateFiles { dir, machine, groups, save_lock }))
    }

    /// The inner state machine.
    pub fn machine(&self) -> &M {
        &self.machine
    }

    fn path(&self, group: GroupId) -> PathBuf {
        self.dir.join(format!("{PREFIX}{group}"))
    }

    /// Writes the group's state to its file, if it has changed. The caller holds `save_lock`.
    fn save(&self, group: GroupId) -> Result<(), Fatal> {
        let mut bytes = Vec::new();
        let progress = {
            let groups = self.groups.lock();
            let changed =
                |progress: &&Progress| progress.applied.index > progress.saved && !progress.failed;
            let Some(progress) = groups.get(&group).filter(changed) else { return Ok(()) };
            encode_head(group, progress, &mut bytes);
            let saved = self.machine.snapshot_save(group, &mut bytes)?;
            if saved != Some(progress.applied.index) {
                let reason =
                    format!("it is of {saved:?}, applied is entry {}", progress.applied.index);
                return Err(Fatal::new(format!("save the state of group {group}"), reason));
            }
            *progress
        };
        bytes.put_u32_le(crc32c::crc32c(&bytes));
        durable::replace(&self.path(group), "new", &bytes)
            .map_err(|e| Fatal::new(format!("save the state of group {group}"), e))?;
        if let Some(now) = self.groups.lock().get_mut(&group) {
            now.saved = progress.applied.index;
        }
        Ok(())
    }
}

fn group_of(path: &Path) -> Option<GroupId> {
    let digits = path.file_name()?.to_str()?.strip_prefix(PREFIX)?;
    digits.parse().ok().map(GroupId)
}

fn encode_head(group: GroupId, progress: &Progress, out: &mut Vec<u8>) {
    let Progress { applied, commit, .. } = progress;
    out.put_u8(FORMAT);
    for number in [group.0, applied.index, applied.term, commit.index, commit.term] {
        out.put_u64_le(number);
    }
}

enum Unreadable {
    Newer(u8),
    Damaged(&'static str),
}

/// The progress and the state in a file.
fn decode(group: GroupId, bytes: &[u8]) -> Result<(Progress, &[u8]), Unreadable> {
    let Some(rest) = bytes.len().checked_sub(CRC_BYTES).filter(|rest| *rest >= HEAD_BYTES) else {
        return Err(Unreadable::Damaged("it is cut short"));
    };
    let (content, mut crc) = bytes.split_at(rest);
    if crc.get_u32_le() != crc32c::crc32c(content) {
        return Err(Unreadable::Damaged("its checksum does not match"));
    }
    let (mut head, state) = content.split_at(HEAD_BYTES);
    match head.get_u8() {
        FORMAT => {}
        newer => return Err(Unreadable::Newer(newer)),
    }
    if head.get_u64_le() != group.0 {
        return Err(Unreadable::Damaged("it is of another group"));
    }
    let mut position = || LogPosition { index: head.get_u64_le(), term: head.get_u64_le() };
    let (applied, commit) = (position(), position());
    Ok((Progress { applied, commit, saved: applied.index, failed: false }, state))
}

impl<M: StateMachine> StateMachine for StateFiles<M> {
    fn apply(&self, batch: &mut [GroupApply]) -> Result<(), Fatal> {
        let mut groups = self.groups.lock();
        self.machine.apply(batch)?;
        for apply in &*batch {
            let progress = groups.entry(apply.group).or_default();
            progress.failed = apply.failure.is_some();
            if let Some(applied) = apply.applied() {
                (progress.applied, progress.commit) = (applied, apply.commit);
            }
        }
        Ok(())
    }

    fn snapshot_save(&self, group: GroupId, out: &mut dyn Write) -> Result<Option<u64>, Fatal> {
        self.machine.snapshot_save(group, out)
    }

    fn snapshot_load(
        &self,
        group: GroupId,
        position: LogPosition,
        from: &mut dyn Read,
    ) -> Result<(), Fatal> {
        let _one_at_a_time = self.save_lock.lock();
        self.groups.lock().remove(&group);
        self.machine.snapshot_load(group, position, from)?;
        let progress = Progress { applied: position, commit: position, saved: 0, failed: false };
        self.groups.lock().insert(group, progress);
        self.save(group)
    }

    fn recovered(&self, group: GroupId) -> AppliedState {
        let progress = self.groups.lock().get(&group).copied().unwrap_or_default();
        let applied = if progress.failed { progress.saved } else { progress.applied.index };
        AppliedState { applied, commit: progress.commit }
    }

    fn sync(&self) -> Result<(), Fatal> {
        let groups: Vec<GroupId> = self.groups.lock().keys().copied().collect();
        for group in groups {
            let _one_at_a_time = self.save_lock.lock();
            self.save(group)?;
        }
        self.machine.sync()
    }

    fn destroy(&self, group: GroupId) -> Result<(), Fatal> {
        let _one_at_a_time = self.save_lock.lock();
        self.groups.lock().remove(&group);
        let deleted = match fs::remove_file(self.path(group)) {
            Err(e) if e.kind() != ErrorKind::NotFound => Err(e),
            _ => durable::sync(&self.dir),
        };
        deleted.map_err(|e| Fatal::new(format!("delete the state of group {group}"), e))?;
        self.machine.destroy(group)
    }

    fn log_needed(&self, group: GroupId) -> u64 {
        self.machine.log_needed(group)
    }

    fn may_wait(&self) -> bool {
        self.machine.may_wait()
    }

    fn on_leader_start(&self, group: GroupId, term: u64) {
        self.machine.on_leader_start(group, term);
    }

    fn before_handover(&self, group: GroupId) -> Option<bytes::Bytes> {
        self.machine.before_handover(group)
    }

    fn on_leader_stop(&self, group: GroupId, reason: LeaderStop) {
        self.machine.on_leader_stop(group, reason);
    }

    fn on_following_start(&self, group: GroupId, leader: ReplicaId, term: u64) {
        self.machine.on_following_start(group, leader, term);
    }

    fn on_following_stop(&self, group: GroupId, leader: ReplicaId, term: u64) {
        self.machine.on_following_stop(group, leader, term);
    }

    fn on_membership(&self, group: GroupId, members: &GroupDesc) {
        self.machine.on_membership(group, members);
    }

    fn on_error(&self, group: GroupId, error: &Error) {
        self.machine.on_error(group, error);
    }
}

#[cfg(test)]
#[path = "files_test.rs"]
mod tests;
