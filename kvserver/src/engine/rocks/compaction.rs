//! Manual compactions, waiting for automatic ones, and the figures of the SST files that show
//! whether a compaction is worthwhile.

use super::RocksEngine;
use crate::engine::{Column, KeyRange, RangeStats};
use flotilla_raftstore::Fatal;
use rocksdb::{BottommostLevelCompaction, CompactOptions, LiveFile};
use std::sync::atomic::Ordering;
use std::time::Duration;

const LEVEL_0_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// If compactions have failed and level 0 has not shrunk for so long, they will not go on.
const LEVEL_0_TIMEOUT: Duration = Duration::from_secs(60);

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
        let option = [("disable_auto_compactions", if paused { "true" } else { "false" })];
        let set = self.db.set_options_cf(self.family(Column::Data), &option);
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
        Ok(self.files_of(ranges)?.iter().map(FileStats::range_stats).collect())
    }

    /// Bytes that `ranges`, ascending, take on disk.
    pub fn file_bytes(&self, ranges: &[KeyRange]) -> Result<u64, Fatal> {
        Ok(self.files_of(ranges)?.iter().map(|files| files.bytes).sum())
    }

    fn files_of(&self, ranges: &[KeyRange]) -> Result<Vec<FileStats>, Fatal> {
        let mut files =
            self.db.live_files().map_err(|e| Fatal::new("list the KV database's files", e))?;
        files.retain(|file| file.column_family_name == self.data);
        let base_level = base_level(&files, self.base_level_bytes);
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

    /// The level of each file of `data`.
    #[cfg(test)]
    pub(super) fn data_levels(&self) -> Vec<i32> {
        let files = self.db.live_files().unwrap().into_iter();
        files.filter(|file| file.column_family_name == self.data).map(|file| file.level).collect()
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

/// The level into which RocksDB compacts level 0; or 0 if that level has no files. RocksDB keeps it near
/// `target_bytes`, so a level of twice that size is another one.
fn base_level(files: &[LiveFile], target_bytes: u64) -> i32 {
    let level = files.iter().map(|file| file.level).filter(|level| *level > 0).min().unwrap_or(0);
    let bytes: usize = files.iter().filter(|file| file.level == level).map(|file| file.size).sum();
    if bytes as u64 <= 2 * target_bytes { level } else { 0 }
}

/// What the SST files of a key range have together.
#[derive(Clone, Copy, Default)]
struct FileStats {
    bytes: u64,
    upper_bytes: u64,
    deleted: u64,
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
        let live = part(file.num_entries.saturating_sub(file.num_deletions));
        if live > 0 {
            self.live += live;
            self.live_bytes += bytes;
        }
    }

    fn range_stats(&self) -> RangeStats {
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
        }
    }
}
