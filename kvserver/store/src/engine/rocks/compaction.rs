//! Manual compactions, waiting for automatic ones, and the figures of the SST files that show
//! whether a compaction is worthwhile.

use super::RocksEngine;
use super::options::{compaction_bytes_max, pause_options};
use crate::engine::{Column, KeyRange, RangeStats};
use flotilla_raftstore::Fatal;
use rocksdb::{BottommostLevelCompaction, CompactOptions, LiveFile};
use std::sync::atomic::Ordering;
use std::time::Duration;

const LEVEL_0_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// If compactions have failed and level 0 has not shrunk for so long, they will not go on.
const LEVEL_0_TIMEOUT: Duration = Duration::from_secs(60);
const LAST_LEVEL: i32 = 6;

impl RocksEngine {
    /// Compacts the records of `[start, end)` down to the last level, where tombstones are dropped;
    /// `false` when that failed or was cancelled.
    pub(super) fn compact(&self, start: &[u8], end: &[u8]) -> Result<bool, Fatal> {
        // A compaction that reads a damaged block stops the store. The next start removes the damage.
        if self.is_damaged() {
            return Ok(false);
        }
        // RocksDB's C interface does not say whether a compaction succeeded.
        let failures = || self.data_property("rocksdb.background-errors");
        let before = failures()?;
        let mut options = CompactOptions::default();
        options.set_exclusive_manual_compaction(false);
        // A file that overlaps no other one reaches the last level without a rewrite, with its
        // tombstones.
        options.set_bottommost_level_compaction(BottommostLevelCompaction::ForceOptimized);
        let end = (!end.is_empty()).then_some(end);
        self.db.compact_range_cf_opt(self.family(Column::Data), Some(start), end, &options);
        Ok(failures()? == before && !self.cancelled.load(Ordering::Relaxed))
    }

    pub(super) fn set_paused(&self, paused: bool) -> Result<(), Fatal> {
        if self.paused.swap(paused, Ordering::Relaxed) == paused {
            return Ok(());
        }
        let options = pause_options(paused, self.base_level_bytes);
        let options = options.each_ref().map(|(name, value)| (*name, value.as_str()));
        let set = self.db.set_options_cf(self.family(Column::Data), &options);
        set.map_err(|e| Fatal::new("pause or resume the compactions of the KV database", e))
    }

    /// Cancels all compactions, for good. Nothing may be written afterwards.
    pub(super) fn cancel(&self) {
        self.cancelled.store(true, Ordering::Relaxed);
        self.db.cancel_all_background_work(false);
    }

    /// Adds up the properties of the SST files, which RocksDB loads little by little. How the
    /// records of a file are spread over the ranges that it overlaps is not known: each gets an
    /// equal part.
    pub(super) fn stats_of(&self, ranges: &[KeyRange]) -> Result<Vec<RangeStats>, Fatal> {
        // In the order in which tombstones move, so that none is missed.
        let unflushed = self.unflushed_tombstones()?;
        let step_bytes_max = compaction_bytes_max(self.base_level_bytes);
        let files = self.files_of(ranges)?;
        Ok(files.iter().map(|files| files.range_stats(unflushed, step_bytes_max)).collect())
    }

    /// The tombstones in RocksDB's own memtables.
    pub(super) fn unflushed_tombstones(&self) -> Result<u64, Fatal> {
        Ok(self.data_property("rocksdb.num-deletes-active-mem-table")?
            + self.data_property("rocksdb.num-deletes-imm-mem-tables")?)
    }

    /// Bytes that `ranges`, ascending, take on disk.
    pub fn file_bytes(&self, ranges: &[KeyRange]) -> Result<u64, Fatal> {
        Ok(self.files_of(ranges)?.iter().map(|files| files.bytes).sum())
    }

    fn files_of(&self, ranges: &[KeyRange]) -> Result<Vec<FileStats>, Fatal> {
        let (files, base_level) = (self.data_files()?, self.base_level()?);
        let mut found = vec![FileStats::default(); ranges.len()];
        for file in &files {
            let (Some(first), Some(last)) = (&file.start_key, &file.end_key) else { continue };
            // From the first range that ends behind the file's first key to the last one that
            // begins in the file.
            let from = ranges
                .partition_point(|KeyRange { end, .. }| !end.is_empty() && end[..] <= first[..]);
            let to = ranges.partition_point(|KeyRange { start, .. }| start[..] <= last[..]);
            let hit = found.get_mut(from..to).unwrap_or_default();
            let parts = hit.len() as u64;
            hit.iter_mut().for_each(|range| range.add(file, parts, file.level <= base_level));
        }
        Ok(found)
    }

    /// Whether an ingested file with the keys from the lowest one to `last` would cause too large a compaction.
    ///
    /// RocksDB puts the file directly above the first level that it overlaps, unless that is above the
    /// base level. It then compacts the file with all that it overlaps, in one step.
    pub(super) fn is_too_wide(&self, last: &[u8]) -> Result<bool, Fatal> {
        let mut files = self.data_files()?;
        files.retain(|file| file.start_key.as_deref().unwrap_or_default() <= last);
        let Some(level) = files.iter().map(|file| file.level).min() else { return Ok(false) };
        let bytes: usize = files.iter().filter(|it| it.level == level).map(|it| it.size).sum();
        Ok(level > self.base_level()? && bytes as u64 > compaction_bytes_max(self.base_level_bytes))
    }

    pub(super) fn data_files(&self) -> Result<Vec<LiveFile>, Fatal> {
        let mut files =
            self.db.live_files().map_err(|e| Fatal::new("list the KV database's files", e))?;
        files.retain(|file| file.column_family_name == self.data);
        Ok(files)
    }

    /// The level into which RocksDB compacts level 0.
    pub(super) fn base_level(&self) -> Result<i32, Fatal> {
        Ok(i32::try_from(self.data_property("rocksdb.base-level")?).unwrap_or(i32::MAX))
    }

    /// The level of each file of `data`.
    #[cfg(test)]
    pub(super) fn data_levels(&self) -> Vec<i32> {
        self.data_files().unwrap().iter().map(|file| file.level).collect()
    }

    /// Waits until there are at most `files_max` files in level 0, or compactions were cancelled or paused.
    pub(super) fn wait_for_compactions(&self, files_max: u64) -> Result<(), Fatal> {
        let read = |name| self.data_property(name);
        let (mut fewest, mut idle) = (u64::MAX, Duration::ZERO);
        loop {
            let files = read("rocksdb.num-files-at-level0")?;
            let stopped = [&self.cancelled, &self.paused].map(|it| it.load(Ordering::Relaxed));
            if files <= files_max || stopped.contains(&true) {
                return Ok(());
            }
            if files < fewest {
                (fewest, idle) = (files, Duration::ZERO);
            }
            // A compaction that has met a full disk goes on once there is space.
            if idle >= LEVEL_0_TIMEOUT && read("rocksdb.background-errors")? > 0 {
                let what = "compact the KV database";
                return Err(Fatal::new(what, "it failed; its file LOG says why"));
            }
            std::thread::sleep(LEVEL_0_POLL_INTERVAL);
            idle += LEVEL_0_POLL_INTERVAL;
        }
    }

    /// The value of RocksDB's property `name` for `data`.
    pub(super) fn data_property(&self, name: &str) -> Result<u64, Fatal> {
        let found = self.db.property_value_cf(self.family(Column::Data), name);
        let found = found.map_err(|e| Fatal::new("ask the KV database", e))?;
        let number = found.as_deref().and_then(|text| text.trim().parse().ok());
        number.ok_or_else(|| Fatal::new("ask the KV database", format!("{name} is {found:?}")))
    }
}

/// What the SST files of a key range have together.
#[derive(Clone, Copy, Default)]
struct FileStats {
    bytes: u64,
    upper_bytes: u64,
    deleted: u64,
    /// All tombstones of the files, also those in other ranges.
    deleted_max: u64,
    /// The properties of a file above the last level are not loaded, so its tombstones are not counted.
    is_incomplete: bool,
    /// Records that are not deleted, in the files whose properties are loaded.
    live: u64,
    live_bytes: u64,
}

impl FileStats {
    /// One of `parts` equal parts of `file`.
    fn add(&mut self, file: &LiveFile, parts: u64, is_upper: bool) {
        let part = |whole: u64| whole.div_ceil(parts);
        let bytes = part(file.size as u64);
        self.bytes += bytes;
        self.upper_bytes += if is_upper { bytes } else { 0 };
        self.deleted += part(file.num_deletions);
        self.deleted_max += file.num_deletions;
        self.is_incomplete |= file.num_entries == 0 && file.level < LAST_LEVEL;
        let live = part(file.num_entries.saturating_sub(file.num_deletions));
        if live > 0 {
            self.live += live;
            self.live_bytes += bytes;
        }
    }

    fn range_stats(&self, unflushed_tombstones: u64, step_bytes_max: u64) -> RangeStats {
        // Files whose properties are not loaded yet count as if they had as many records for their
        // size as the others.
        let records = u128::from(self.bytes) * u128::from(self.live);
        let live = records.checked_div(u128::from(self.live_bytes)).unwrap_or_default();
        let live = u64::try_from(live).unwrap_or(u64::MAX);
        let records = live.saturating_add(self.deleted);
        RangeStats {
            deleted: self.deleted,
            records,
            bytes: self.bytes,
            upper_bytes: self.upper_bytes,
            step_bytes: self.bytes.min(step_bytes_max),
            tombstones_max: (!self.is_incomplete)
                .then_some(self.deleted_max + unflushed_tombstones),
        }
    }
}
