//! The newest entries that a start has read, kept for the replay that follows.
//!
//! raft-engine reads and checks a whole write, with the entries of all groups, to return one entry.
//! A replay goes group by group, so it would read the log once for each busy group.

use crate::log::GroupWrite;
use crate::types::{GroupId, LogEntry};
use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use std::time::Duration;

/// The entries of so many of the last files are kept.
pub(super) const FILES: u64 = 8;
/// From the start until the memory is freed.
pub(super) const LIFETIME: Duration = Duration::from_secs(15);

/// For each group some entries in a row. Whether the log still has an index is not known here.
#[derive(Default)]
pub(super) struct ReplayCache(Mutex<FxHashMap<GroupId, Vec<LogEntry>>>);

impl ReplayCache {
    pub fn insert(&self, group: GroupId, entries: Vec<LogEntry>) {
        if !entries.is_empty() {
            self.0.lock().insert(group, entries);
        }
    }

    pub fn get(&self, group: GroupId, index: u64) -> Option<LogEntry> {
        let groups = self.0.lock();
        let entries = groups.get(&group)?;
        let offset = index.checked_sub(entries.first()?.index)?;
        entries.get(usize::try_from(offset).ok()?).cloned()
    }

    /// Forgets the entries that `writes` replace.
    pub fn invalidate(&self, writes: &[GroupWrite]) {
        let mut groups = self.0.lock();
        for write in writes {
            if let Some(entries) = groups.get_mut(&write.group)
                && let Some(first) = write.append.first()
            {
                entries.truncate(entries.partition_point(|entry| entry.index < first.index));
            }
        }
    }

    pub fn clear(&self) {
        // Freed after the lock, for which the log writer may wait.
        let groups = std::mem::take(&mut *self.0.lock());
        drop(groups);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::{LogStore, RaftEngineLog, RaftEngineLogOptions};
    use crate::members::{GroupDesc, GroupRecord};
    use crate::types::{EntryKind, ReplicaId, StoreId};
    use std::ops::Range;

    const GROUP: GroupId = GroupId(1);

    fn entries(indexes: Range<u64>, term: u64) -> Vec<LogEntry> {
        let data = |index: u64| vec![(index + term) as u8; 1 << 10].into();
        let entry = |index| LogEntry { index, term, kind: EntryKind::Normal, data: data(index) };
        indexes.map(entry).collect()
    }

    #[test]
    fn reads_after_a_start_are_right_before_within_and_behind_the_cache() {
        let dir = tempfile::tempdir().unwrap();
        let options = RaftEngineLogOptions { sync: false, file_bytes: 4 << 10 };
        let open = || RaftEngineLog::open(dir.path(), options.clone()).unwrap();
        let write = |append| GroupWrite { group: GROUP, append, ..GroupWrite::default() };
        let record = GroupRecord::new(GroupDesc::of_voters(GROUP, [StoreId(1)]), ReplicaId(1));
        let log = open();
        log.write(&[GroupWrite { record: Some(record), ..write(Vec::new()) }]).unwrap();
        (1..61).for_each(|index| log.write(&[write(entries(index..index + 1, 1))]).unwrap());
        drop(log);

        let log = open();
        let cached = |index| log.replay_cache.get(GROUP, index).is_some();
        assert!(!cached(1) && cached(59) && cached(60));
        log.write(&[write(entries(60..63, 2))]).unwrap();
        let expected = [entries(1..60, 1), entries(60..63, 2)].concat();
        for _ in 0..2 {
            let mut read = Vec::new();
            log.entries(GROUP, 1, 63, usize::MAX, &mut read).unwrap();
            assert_eq!(read, expected);
            log.replay_cache.clear();
        }
    }
}
