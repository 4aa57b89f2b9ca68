//! Keeps an in-memory state in files: one for each group, rewritten completely at each sync.
//!
//! ```text
//! DIR/group-ID    format u8 = 1, group, applied index, applied term, commit index, commit term u64,
//!                 then what the state machine saves, then the CRC-32C of all before u32
//! ```
//!
//! Numbers are little endian. A new file is written and synced under a temporary name, then
//! renamed. Entries applied after the last sync are in the log.

use super::{AppliedState, ByGroup, GroupApply, Lane, LeaderStop, StateMachine, Unfinished};
use crate::durable;
use crate::error::{Error, Fatal};
use crate::free::{FREE_BYTES, OpenWatcher, WatchedFile};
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
/// A file is synced after every so many bytes.
const SYNC_BYTES: usize = 1 << 20;
const PREFIX: &str = "group-";

/// Makes an in-memory state machine durable, using its snapshots. The state machine needs only
/// `apply`, `snapshot_save` and `snapshot_load`, and `snapshot_save` must write the *current*
/// state.
///
/// Each sync writes the complete state of every group that has changed. Applies continue meanwhile,
/// unless the inner state machine makes them wait. If `snapshot_save` returns `None`, the last file
/// stays, and so does the log after it. All other calls are passed on to the inner state machine.
pub struct StateFiles<M> {
    dir: PathBuf,
    machine: M,
    groups: Mutex<FxHashMap<GroupId, Arc<Group>>>,
    watcher: OpenWatcher,
}

#[derive(Default)]
struct Group {
    /// Locked while the file is written or deleted, and before `progress`. Has the file if it is large,
    /// and this process has written it.
    file: Mutex<Option<WatchedFile>>,
    /// Locked during an apply, so that it never lags behind the state.
    progress: Mutex<Progress>,
}

/// How far a group is applied and saved.
#[derive(Debug, Default)]
struct Progress {
    /// The last applied entry of each term since the saved state.
    term_ends: Vec<LogPosition>,
    commit: LogPosition,
    /// The applied index of the state in its file.
    saved: u64,
    /// The state may contain a part of the entry after the applied one, so it must not be saved.
    failed: bool,
}

impl Progress {
    fn saved_at(applied: LogPosition, commit: LogPosition) -> Progress {
        Progress { term_ends: vec![applied], commit, saved: applied.index, failed: false }
    }

    fn applied(&self) -> u64 {
        self.term_ends.last().map_or(0, |end| end.index)
    }

    /// Notes that the first `count` entries of `apply` were given to the state machine.
    fn note(&mut self, apply: &GroupApply, count: usize) {
        self.failed |= apply.failure.is_some();
        let last = apply.applied().unwrap_or_default().index;
        let given = apply.entries.iter().take(count).map(|entry| entry.position);
        for position in given.take_while(|position| position.index <= last) {
            self.term_ends.pop_if(|end| end.term == position.term);
            self.term_ends.push(position);
            self.commit = apply.commit;
        }
    }

    /// The position of an entry that is applied and not saved.
    fn position(&self, index: u64) -> Option<LogPosition> {
        let end = self.term_ends.iter().find(|end| end.index >= index)?;
        Some(LogPosition { index, term: end.term })
    }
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
                Ok((applied, commit, mut state)) => {
                    machine.snapshot_load(group, applied, &mut state)?;
                    let progress = Mutex::new(Progress::saved_at(applied, commit));
                    groups.insert(group, Arc::new(Group { progress, ..Group::default() }));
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
        let (groups, watcher) = (Mutex::new(groups), OpenWatcher::new());
        Ok(Arc::new(StateFiles { dir: dir.to_owned(), machine, groups, watcher }))
    }

    /// The inner state machine.
    pub fn machine(&self) -> &M {
        &self.machine
    }

    fn path(&self, group: GroupId) -> PathBuf {
        self.dir.join(format!("{PREFIX}{group}"))
    }

    fn group(&self, group: GroupId) -> Arc<Group> {
        Arc::clone(self.groups.lock().entry(group).or_default())
    }

    /// Calls `apply`, and notes how far it has come.
    fn track(
        &self,
        batch: &mut [GroupApply],
        apply: impl FnOnce(&mut [GroupApply]) -> Result<Vec<Unfinished>, Fatal>,
    ) -> Result<Vec<Unfinished>, Fatal> {
        let groups: Vec<Arc<Group>> = batch.iter().map(|apply| self.group(apply.group)).collect();
        let locked: Vec<_> = groups.iter().map(|group| group.progress.lock()).collect();
        let unfinished = apply(batch)?;
        let mut rests = unfinished.iter().peekable();
        for (apply, mut progress) in batch.iter().zip(locked) {
            let rest = rests.next_if(|rest| rest.group == apply.group);
            progress.note(apply, rest.map_or(usize::MAX, |rest| rest.applied));
        }
        Ok(unfinished)
    }

    /// Writes the group's state to its file, if it has changed.
    fn save(&self, id: GroupId, group: &Group) -> Result<(), Fatal> {
        let mut file = group.file.lock();
        let applied = match &*group.progress.lock() {
            progress if progress.failed || progress.applied() <= progress.saved => return Ok(()),
            progress => progress.applied(),
        };
        let mut bytes = vec![0; HEAD_BYTES];
        let Some(index) = self.machine.snapshot_save(id, &mut bytes)? else { return Ok(()) };
        let (position, commit) = match &*group.progress.lock() {
            progress if progress.failed => return Ok(()),
            progress => (progress.position(index).filter(|_| index >= applied), progress.commit),
        };
        let position = position.ok_or_else(|| {
            let reason = format!("it is of entry {index}, applied is entry {applied}");
            Fatal::new(format!("save the state of group {id}"), reason)
        })?;
        self.write(id, &mut file, position, commit, bytes)?;
        let mut progress = group.progress.lock();
        progress.saved = index;
        progress.term_ends.retain(|end| end.index >= index);
        Ok(())
    }

    /// `bytes` is the state, after room for the head.
    fn write(
        &self,
        group: GroupId,
        file: &mut Option<WatchedFile>,
        applied: LogPosition,
        commit: LogPosition,
        mut bytes: Vec<u8>,
    ) -> Result<(), Fatal> {
        let mut head = &mut bytes[..HEAD_BYTES];
        head.put_u8(FORMAT);
        for number in [group.0, applied.index, applied.term, commit.index, commit.term] {
            head.put_u64_le(number);
        }
        bytes.put_u32_le(crc32c::crc32c(&bytes));
        let new = self
            .replace_in_steps(&self.path(group), &bytes)
            .map_err(|e| Fatal::new(format!("save the state of group {group}"), e))?;
        if let Some(old) = std::mem::replace(file, new) {
            self.watcher.free_if_unopened(&old);
        }
        Ok(())
    }

    /// As [`durable::replace`]. To sync or free a large file at once would delay the syncs of the log, and so
    /// every group. Returns the new file if it is large.
    fn replace_in_steps(&self, path: &Path, bytes: &[u8]) -> io::Result<Option<WatchedFile>> {
        let unfinished = path.with_extension("new");
        let mut file = flotilla_base::private::create_file(&unfinished)?;
        let large = (bytes.len() as u64 > FREE_BYTES).then(|| file.try_clone()).transpose()?;
        let watched = large.map(|file| self.watcher.watch(file, &unfinished));
        for step in bytes.chunks(SYNC_BYTES) {
            file.write_all(step)?;
            durable::synced(file.sync_all())?;
        }
        fs::rename(&unfinished, path)?;
        durable::sync(&self.dir)?;
        Ok(watched)
    }
}

fn group_of(path: &Path) -> Option<GroupId> {
    let digits = path.file_name()?.to_str()?.strip_prefix(PREFIX)?;
    digits.parse().ok().map(GroupId)
}

enum Unreadable {
    Newer(u8),
    Damaged(&'static str),
}

/// The applied position, the commit and the state in a file.
fn decode(group: GroupId, bytes: &[u8]) -> Result<(LogPosition, LogPosition, &[u8]), Unreadable> {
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
    Ok((position(), position(), state))
}

impl<M: StateMachine> ByGroup for StateFiles<M> {
    fn apply_turn(&self, batch: &mut [GroupApply], lane: Lane) -> Result<Vec<Unfinished>, Fatal> {
        self.track(batch, |batch| match self.machine.by_group() {
            Some(machine) => machine.apply_turn(batch, lane),
            None => self.machine.apply(batch).map(|()| Vec::new()),
        })
    }

    fn is_leader_start_long(&self, group: GroupId) -> bool {
        self.machine.by_group().is_some_and(|machine| machine.is_leader_start_long(group))
    }
}

impl<M: StateMachine> StateMachine for StateFiles<M> {
    fn apply(&self, batch: &mut [GroupApply]) -> Result<(), Fatal> {
        self.track(batch, |batch| self.machine.apply(batch).map(|()| Vec::new())).map(drop)
    }

    fn by_group(&self) -> Option<&dyn ByGroup> {
        self.machine.by_group().map(|_| self as &dyn ByGroup)
    }

    fn snapshot_save(&self, group: GroupId, out: &mut dyn Write) -> Result<Option<u64>, Fatal> {
        self.machine.snapshot_save(group, out)
    }

    fn snapshot_send(&self, group: GroupId, out: &mut dyn Write) -> Result<Option<u64>, Fatal> {
        self.machine.snapshot_send(group, out)
    }

    fn snapshot_load(
        &self,
        group: GroupId,
        position: LogPosition,
        from: &mut dyn Read,
    ) -> Result<(), Fatal> {
        let mut bytes = vec![0; HEAD_BYTES];
        from.read_to_end(&mut bytes)
            .map_err(|e| Fatal::new(format!("load the state of group {group}"), e))?;
        let known = self.group(group);
        let mut file = known.file.lock();
        self.machine.snapshot_load(group, position, &mut &bytes[HEAD_BYTES..])?;
        self.write(group, &mut file, position, position, bytes)?;
        *known.progress.lock() = Progress::saved_at(position, position);
        Ok(())
    }

    fn recovered(&self, group: GroupId) -> AppliedState {
        let known = self.groups.lock().get(&group).cloned().unwrap_or_default();
        let progress = known.progress.lock();
        AppliedState { applied: progress.saved, commit: progress.commit }
    }

    fn sync(&self) -> Result<(), Fatal> {
        let groups = self.groups.lock().clone();
        groups.iter().try_for_each(|(id, group)| self.save(*id, group))?;
        self.machine.sync()
    }

    fn destroy(&self, group: GroupId) -> Result<(), Fatal> {
        let known = self.groups.lock().remove(&group).unwrap_or_default();
        let mut file = known.file.lock();
        *known.progress.lock() = Progress::default();
        let deleted = match fs::remove_file(self.path(group)) {
            Err(e) if e.kind() != ErrorKind::NotFound => Err(e),
            _ => durable::sync(&self.dir),
        };
        deleted.map_err(|e| Fatal::new(format!("delete the state of group {group}"), e))?;
        if let Some(old) = file.take() {
            self.watcher.free_if_unopened(&old);
        }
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
