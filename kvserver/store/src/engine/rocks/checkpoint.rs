//! RocksDB below the memtable: a checkpoint is one or two SST files that the database ingests atomically.
//!
//! Nothing of it goes through RocksDB's own WAL and memtable. Only files of one column family are
//! ingested atomically, so the data and the applied state of all groups are in it together: the
//! `System` records are packed into one record, [`SYSTEM_KEY`], which sorts first and which no user
//! can write, since user keys are not empty. It holds all `System` records that are newer than
//! those in their own column family. [`merge_system_records`] moves them there when the database is
//! opened.
//!
//! A file with that record overlaps all data below its last key, so its compaction rewrites that data.
//! If that would be most of the work, as with ascending keys, the record gets a file of its own.
//! RocksDB adds both files with one record of its manifest. A data file that overlaps no other goes
//! straight to the last level.
//!
//! A file that spans much data must begin in level 0, because the compaction of that level cuts it into
//! narrow files. In a lower level its compaction would rewrite all that data at once, and could fill the disk.
//!
//! A small checkpoint is one synced write through RocksDB's WAL instead, together with the packed
//! `System` records of the last file, if any: an SST file for a few records would cost more syncs
//! and leave many small files.
//!
//! One thread at a time makes a checkpoint; any thread may read.

use super::LOWEST_KEY;
use super::options::{COMPRESSION, LEVEL_0_FILES_MAX, compaction_bytes_max, file_options};
use super::packed::{PackedMap, Packer};
use super::read::{FrozenRocks, RocksSnapshot, RocksView};
use super::system_changes::{SystemChanges, packed_bytes};
use crate::engine::memtable::{Base, BaseSnapshot, GroupCheckpoint, Merged, Throttle};
use crate::engine::{
    CACHE_BYTES, Column, Frozen, Histogram, KeyRange, OpenError, Order, PageBuilder, Pair,
    RangeMove, RangeStats, RecordIter, RocksEngine, RocksLimits, View, Visitor, group_of,
    remove_if_exists,
};
use bytes::Bytes;
use flotilla_raftstore::{Fatal, GroupId};
use parking_lot::Mutex;
use rocksdb::{DBCompressionType, SstFileWriter, WriteBatch};
use rustix::fs::{Advice, fadvise};
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

/// In the data column family.
pub(super) const SYSTEM_KEY: &[u8] = b"";
/// The files of the running checkpoint, in the database's folder.
const FILES: [&str; 2] = ["next.checkpoint", "next.checkpoint-data"];
/// Less data gets no file of its own: nothing would ever merge many small files in the last level.
const DATA_FILE_BYTES_MIN: u64 = 4 << 20;
/// Checkpoints up to this size go through RocksDB's WAL: about three thousand small records.
const WAL_BYTES_MAX: usize = 256 << 10;
/// Packed `System` records beyond this go to their own column family, and not into every later file.
const PACKED_BYTES_MAX: usize = 1 << 20;
/// Bytes read from the file between two calls of the throttle: about a third of a millisecond.
const READ_BYTES: usize = 128 << 10;
/// Records between two calls of the throttle.
const STEP: usize = 64;

/// RocksDB as the storage below a memtable.
pub struct RocksBase {
    pub(super) engine: RocksEngine,
    files: [PathBuf; 2],
    data_file_bytes_min: u64,
    /// All `System` records. Reads of them never need the disk.
    system: PackedMap,
    /// Those that are packed into the record [`SYSTEM_KEY`].
    changed: Mutex<SystemChanges>,
    pub(in crate::engine) wal_bytes_max: usize,
}

impl RocksBase {
    /// Opens the database in `dir`, which is created if it does not exist.
    pub fn open(dir: &Path) -> Result<RocksBase, OpenError> {
        Self::open_with(dir, RocksLimits::with_caches(CACHE_BYTES / 2))
    }

    /// The same within `limits`. Its only cache is the block cache.
    pub fn open_with(dir: &Path, limits: RocksLimits) -> Result<RocksBase, OpenError> {
        Self::over(RocksEngine::open_with(dir, limits)?, dir)
    }

    fn over(engine: RocksEngine, dir: &Path) -> Result<RocksBase, OpenError> {
        let system = engine.system_records().map_err(|e| OpenError::from_fatal(dir, &e))?;
        let files = FILES.map(|name| dir.join(name));
        for file in &files {
            remove_if_exists(file).map_err(|e| OpenError::io(file, e))?;
        }
        Ok(RocksBase {
            engine,
            files,
            data_file_bytes_min: DATA_FILE_BYTES_MIN,
            system,
            changed: Mutex::default(),
            wal_bytes_max: WAL_BYTES_MAX,
        })
    }

    /// The compression of a file with only `data`, if it is to have such a file.
    fn data_file(&self, data: &[Merged<'_>]) -> Option<DBCompressionType> {
        if (data.iter().map(Merged::bytes).sum::<usize>() as u64) < self.data_file_bytes_min {
            return None;
        }
        let (first, last) = bounds(data)?;
        let below = self.engine.approximate_bytes(LOWEST_KEY, first);
        let within = self.engine.approximate_bytes(first, last);
        // RocksDB compresses its last level when that is not the base level.
        let is_compressed = within == 0 && below > self.engine.base_level_bytes;
        let compression = if is_compressed { COMPRESSION } else { DBCompressionType::None };
        let is_narrow = within <= below.min(compaction_bytes_max(self.engine.base_level_bytes));
        (is_narrow && below >= self.data_file_bytes_min).then_some(compression)
    }

    /// Writes a file and syncs it.
    fn write_file(
        path: &Path,
        compression: DBCompressionType,
        system: Option<&[u8]>,
        groups: Vec<Merged<'_>>,
        throttle: &Throttle<'_>,
    ) -> Result<(), Fatal> {
        let fatal = |e: &dyn std::fmt::Display| {
            Fatal::new(format!("write the checkpoint {}", path.display()), e)
        };
        // Never overwritten: it may be a hard link to a file that the database has ingested.
        remove_if_exists(path).map_err(|e| fatal(&e))?;
        let options = file_options(compression);
        let mut writer = SstFileWriter::create(&options);
        let write = || {
            writer.open(path)?;
            if let Some(system) = system {
                writer.put(SYSTEM_KEY, system)?;
            }
            for (i, (key, value)) in groups.into_iter().flatten().enumerate() {
                match value {
                    Some(value) => writer.put(key, value)?,
                    None => writer.delete(key)?,
                }
                if i % STEP == 0 {
                    throttle.pause_if_due();
                }
            }
            writer.finish()
        };
        write().map_err(|e: rocksdb::Error| fatal(&e))?;
        // RocksDB's writer drops what it wrote from the page cache. Reads will need it, so it is
        // read back here, before the file is ingested, when no read waits for it yet. On a busy
        // disk this takes seconds.
        let Ok(mut file) = File::open(path) else { return Ok(()) };
        // Without read-ahead: syncs of the Raft log would wait behind megabytes that are read at
        // once. This is only advice to the kernel, so an error does not matter.
        let _ = fadvise(&file, 0, None, Advice::Random);
        let mut piece = vec![0; READ_BYTES];
        // Errors are ignored, since this only fills the cache: whoever needs the records reports
        // them.
        while !throttle.is_urgent() && file.read(&mut piece).is_ok_and(|read| read > 0) {
            throttle.pause_if_due();
        }
        Ok(())
    }

    /// Writes the records through RocksDB's WAL, durably, with the packed `System` records of the
    /// last file.
    fn write_to_wal(
        &self,
        groups: &[GroupCheckpoint<'_>],
        data: Vec<Merged<'_>>,
    ) -> Result<(), Fatal> {
        let mut changed = self.changed.lock();
        let mut batch = WriteBatch::default();
        if !changed.is_empty() {
            add_system_changes(&mut batch, &self.engine, &std::mem::take(&mut changed));
        }
        let (data_family, system_family) = self.engine.families();
        let system = groups.iter().map(|group| group.system.sorted(&Throttle::off()));
        let data = data.into_iter().flatten().map(|record| (data_family, record));
        for (family, (key, value)) in system.flatten().map(|r| (system_family, r)).chain(data) {
            match value {
                Some(value) => batch.put_cf(family, key, value),
                None => batch.delete_cf(family, key),
            }
        }
        self.engine.write_synced(batch)
    }

    /// Moves the packed `System` records into their own column family, durably. This deletes the record
    /// [`SYSTEM_KEY`] in RocksDB's memtable, so the next file with that record is ingested into level 0.
    fn unpack_system_records(&self) -> Result<(), Fatal> {
        let mut changed = self.changed.lock();
        let mut batch = WriteBatch::default();
        add_system_changes(&mut batch, &self.engine, &std::mem::take(&mut changed));
        self.engine.write_synced(batch)
    }

    /// Makes the files that the database ingests.
    fn make_files(
        &self,
        groups: &[GroupCheckpoint<'_>],
        data: Vec<Merged<'_>>,
        throttle: &Throttle<'_>,
    ) -> Result<&[PathBuf], Fatal> {
        self.engine.wait_for_compactions(LEVEL_0_FILES_MAX)?;
        let compression = self.data_file(&data);
        let is_too_wide = match (compression, bounds(&data)) {
            (None, Some((_, last))) => self.engine.is_too_wide(last)?,
            _ => false,
        };
        if is_too_wide || self.changed.lock().as_bytes().len() > PACKED_BYTES_MAX {
            self.unpack_system_records()?;
        }
        let mut changed = self.changed.lock();
        let newer = groups.iter().flat_map(|group| group.system.sorted(&Throttle::off()));
        let mut all = changed.followed_by(newer);
        // Under steady load every checkpoint is a file: groups that came and went must not pile up.
        // A larger record is in one file only, and a lookup for each delete of a split takes seconds.
        if packed_bytes(&all) <= PACKED_BYTES_MAX {
            let stored = self.engine.pinned();
            all.retain(|(key, value)| {
                value.is_some() || stored.get(Column::System, key) != Ok(None)
            });
        }
        *changed = SystemChanges::encode(&all);
        let (system, [first, second]) = (changed.as_bytes(), &self.files);
        let Some(compression) = compression else {
            Self::write_file(first, DBCompressionType::None, Some(system), data, throttle)?;
            return Ok(&self.files[..1]);
        };
        Self::write_file(first, DBCompressionType::None, Some(system), Vec::new(), throttle)?;
        Self::write_file(second, compression, None, data, throttle)?;
        Ok(&self.files)
    }
}

impl Base for RocksBase {
    fn property(&self, name: &str) -> Option<u64> {
        self.engine.db.property_int_value_cf(self.engine.family(Column::Data), name).ok()?
    }

    fn checkpoint(
        &self,
        groups: &[GroupCheckpoint<'_>],
        _moves: &[RangeMove],
        throttle: &Throttle<'_>,
    ) -> Result<(), Fatal> {
        let data = sort_groups(groups, throttle)?;
        let system = groups.iter().map(|group| group.system.sorted(&Throttle::off()).bytes());
        if data.iter().map(Merged::bytes).chain(system).sum::<usize>() > self.wal_bytes_max {
            let files = self.make_files(groups, data, throttle)?;
            self.engine.ingest_files(files, "add a checkpoint to the KV database")?;
        } else {
            self.write_to_wal(groups, data)?;
        }
        // Until this returns, the memtable hides the records that change.
        groups.iter().for_each(|group| self.system.update(group.system.sorted(&Throttle::off())));
        Ok(())
    }

    fn get(&self, _group: GroupId, column: Column, key: &[u8]) -> Result<Option<Bytes>, Fatal> {
        match column {
            Column::Data => self.engine.get_data(key),
            Column::System => Ok(self.system.get(key)),
        }
    }

    fn scan(
        &self,
        _group: GroupId,
        column: Column,
        start: &[u8],
        end: &[u8],
        take: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) -> Result<(), Fatal> {
        if column == Column::Data {
            return self.engine.scan_data(start.max(LOWEST_KEY), end, take);
        }
        self.system.scan(start, end, take);
        Ok(())
    }

    fn scan_reverse(
        &self,
        _group: GroupId,
        start: &[u8],
        end: &[u8],
        take: Visitor<'_>,
    ) -> Result<(), Fatal> {
        self.engine.pinned().visit(start, end, Order::Descending, take)
    }

    fn get_cached(&self, _group: GroupId, key: &[u8]) -> Result<Option<Option<Bytes>>, Fatal> {
        self.engine.get_cached(key)
    }

    fn visit_cached(
        &self,
        _group: GroupId,
        range: (&[u8], &[u8]),
        order: Order,
        take: Visitor<'_>,
    ) -> Result<bool, Fatal> {
        self.engine.visit_cached(range, order, None, take)
    }

    fn visit_bounded(
        &self,
        _group: GroupId,
        range: (&[u8], &[u8]),
        order: Order,
        skips_max: u64,
        take: Visitor<'_>,
    ) -> Result<bool, Fatal> {
        self.engine.visit_cached(range, order, Some(skips_max), take)
    }

    fn snapshot(&self, _group: GroupId) -> Option<Box<dyn BaseSnapshot + '_>> {
        // When a snapshot ends, RocksDB rewrites ingested files of the last level. If such a compaction
        // meets a damaged block, it stops the store.
        if self.engine.is_damaged() {
            return None;
        }
        Some(Box::new(RocksSnapshot(self.engine.pinned())))
    }

    fn pin(&self, group: GroupId) -> Result<Box<dyn View + '_>, Fatal> {
        let mut system = Packer::default();
        self.system.scan(&group.0.to_be_bytes(), &[], &mut |key, value| {
            let is_own = group_of(key) == Some(group);
            if is_own {
                system.push(key, value);
            }
            is_own
        });
        Ok(Box::new(PinnedView { system: system.finish(), data: self.engine.pinned() }))
    }

    fn freeze(&self, _group: GroupId, range: &KeyRange) -> Result<Box<dyn Frozen + '_>, Fatal> {
        Ok(Box::new(FrozenRocks(self.engine.pinned(), range.clone())))
    }

    fn delete_range(&self, start: &[u8], end: &[u8]) -> Result<(), Fatal> {
        self.engine.delete_range_unread(start, end)
    }

    fn supports_ingest(&self) -> bool {
        !self.engine.is_damaged()
    }

    fn ingest(&self, records: RecordIter<'_>, throttle: &Throttle<'_>) -> Result<(), Fatal> {
        self.engine.ingest_records(records, throttle)
    }

    fn compact_range(&self, start: &[u8], end: &[u8]) -> Result<bool, Fatal> {
        self.engine.compact(start.max(LOWEST_KEY), end)
    }

    fn upper_levels_fit(&self, spare: u64) -> Result<bool, Fatal> {
        self.engine.upper_levels_fit(spare)
    }

    fn range_stats(&self, ranges: &[KeyRange]) -> Result<Vec<RangeStats>, Fatal> {
        self.engine.stats_of(ranges)
    }

    fn estimate(
        &self,
        _group: GroupId,
        range: &KeyRange,
        out: &mut Histogram,
    ) -> Result<(), Fatal> {
        self.engine.estimate_range(range, out)
    }

    fn pause_compactions(&self, paused: bool) -> Result<(), Fatal> {
        self.engine.set_paused(paused)
    }

    fn compact_overwritten(&self, spare: u64) -> Result<bool, Fatal> {
        self.engine.reclaim_overwritten(spare)
    }

    fn close(&self) {
        self.engine.cancel();
    }

    fn groups(&self) -> Result<Vec<GroupId>, Fatal> {
        let (mut groups, mut next) = (Vec::new(), Some(0_u64));
        while let Some(key) = next.and_then(|id| self.system.first_key_from(&id.to_be_bytes())) {
            let Some(group) = group_of(&key) else {
                return Err(Fatal::new("read the system records", format!("key {key:?}")));
            };
            groups.push(group);
            next = group.0.checked_add(1);
        }
        Ok(groups)
    }
}

/// A snapshot of the database, with the group's `System` records of the same moment.
struct PinnedView<'a> {
    system: PackedMap,
    data: RocksView<'a>,
}

impl View for PinnedView<'_> {
    fn get(&self, column: Column, key: &[u8]) -> Result<Option<Bytes>, Fatal> {
        match column {
            Column::Data => self.data.get(column, key),
            Column::System => Ok(self.system.get(key)),
        }
    }

    fn scan(
        &self,
        column: Column,
        start: &[u8],
        end: &[u8],
        limit: usize,
        bytes_max: usize,
    ) -> Result<(Vec<Pair>, bool), Fatal> {
        if column == Column::Data {
            return self.data.scan(column, start.max(LOWEST_KEY), end, limit, bytes_max);
        }
        let mut page = PageBuilder::new(limit, bytes_max);
        let more = self.system.scan(start, end, &mut |key, value| page.push(key, value));
        Ok((page.pairs, more))
    }

    fn visit(
        &self,
        start: &[u8],
        end: &[u8],
        order: Order,
        take: Visitor<'_>,
    ) -> Result<(), Fatal> {
        self.data.visit(start, end, order, take)
    }
}

/// The first and the last key of ascending `data`.
fn bounds<'a>(data: &'a [Merged<'_>]) -> Option<(&'a [u8], &'a [u8])> {
    Some((data.first()?.bounds()?.0, data.last()?.bounds()?.1))
}

/// The groups' data as one ascending sequence: their key ranges do not overlap.
fn sort_groups<'a>(
    groups: &[GroupCheckpoint<'a>],
    throttle: &Throttle<'_>,
) -> Result<Vec<Merged<'a>>, Fatal> {
    let sort = |group: &GroupCheckpoint<'a>| (group.data.sorted(throttle), group.group);
    let mut sorted: Vec<_> = groups.iter().map(sort).collect();
    sorted.retain(|(records, _)| records.bounds().is_some());
    sorted.sort_by(|(a, _), (b, _)| a.bounds().cmp(&b.bounds()));
    for pair in sorted.windows(2) {
        let ((a, first), (b, second)) = (&pair[0], &pair[1]);
        if a.bounds().map(|(_, last)| last) >= b.bounds().map(|(first, _)| first) {
            let what = "make a checkpoint";
            return Err(Fatal::new(what, format!("keys of groups {first} and {second} overlap")));
        }
    }
    Ok(sorted.into_iter().map(|(records, _)| records).collect())
}

/// Moves the `System` records of the last checkpoint into their own column family, durably.
pub(super) fn merge_system_records(engine: &RocksEngine, dir: &Path) -> Result<(), OpenError> {
    let Some(record) = engine.get_data(SYSTEM_KEY).map_err(|e| OpenError::from_fatal(dir, &e))?
    else {
        return Ok(());
    };
    let Some(changes) = SystemChanges::decode(record) else {
        return Err(OpenError::damaged(dir, "the system records of its last checkpoint are cut"));
    };
    let mut batch = WriteBatch::default();
    add_system_changes(&mut batch, engine, &changes);
    engine.write_synced(batch).map_err(|e| OpenError::io(dir, e))
}

fn add_system_changes(batch: &mut WriteBatch, engine: &RocksEngine, changes: &SystemChanges) {
    let (data, system) = engine.families();
    for (key, value) in changes.iter() {
        match value {
            Some(value) => batch.put_cf(system, key, value),
            None => batch.delete_cf(system, key),
        }
    }
    batch.delete_cf(data, SYSTEM_KEY);
}

#[cfg(test)]
#[path = "checkpoint_test.rs"]
mod tests;

#[cfg(test)]
#[path = "small_disk_test.rs"]
mod small_disk_tests;
