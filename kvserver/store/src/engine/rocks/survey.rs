//! Measures how much a compaction of the upper levels writes, before it begins on a nearly full disk.
//!
//! A compaction that fills the disk stops the store, and it cannot be cancelled alone. Each manual
//! one rewrites the upper levels, which can be larger than the free space. It writes only the records that
//! are neither overwritten nor deleted, and the files do not show in which level those are.
//!
//! 1. A *survey* reads the live records in steps, and looks up a sample of them.
//! 2. A lookup asks the filter of each file that covers the key, from the top, until it finds the record.
//!    So the number of filters shows whether the record is in the upper levels.
//! 3. The result stays valid as an upper limit, because each later file counts with its whole size.

use super::options::compaction_bytes_max;
use super::{LOWEST_KEY, RocksEngine};
use crate::engine::Column;
use flotilla_raftstore::Fatal;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use rocksdb::perf::{PerfContext, PerfMetric, PerfStatsLevel, set_perf_stats};
use rocksdb::{FlushOptions, LiveFile};
use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

/// One step of a survey reads about so many bytes.
const STEP_BYTES: u64 = 1 << 30;
/// The number of lookups for as many bytes as the upper levels have.
const SAMPLES: u64 = 4_096;
const SAMPLE_BYTES_MIN: u64 = 4 << 10;
/// What a file needs for a record besides its key and value.
const RECORD_OVERHEAD_BYTES: u64 = 16;
/// A compaction of the upper levels is worthwhile if it drops more than a sixteenth of them.
const DROPPED_DIVISOR: u64 = 16;

/// The last finished survey, and the running one with the key at which its next step begins.
#[derive(Default)]
pub(super) struct Surveys {
    finished: Survey,
    running: Option<(Survey, Vec<u8>)>,
}

#[derive(Default)]
struct Survey {
    /// The files of the upper levels when it began.
    names: BTreeSet<String>,
    /// The tombstones in RocksDB's memtable when it began.
    unflushed_tombstones: u64,
    /// The live records in the upper levels and in that memtable.
    live_bytes: u64,
}

impl Survey {
    /// The most that a compaction of the upper levels writes.
    fn output(&self, levels: &Levels) -> u64 {
        let (surveyed, later): (Vec<_>, Vec<_>) =
            levels.upper.iter().partition(|file| self.names.contains(&file.name));
        // The last level keeps no tombstones.
        let tombstones = if levels.lower_bytes > 0 {
            surveyed.into_iter().map(tombstone_bytes).sum()
        } else {
            0
        };
        self.live_bytes + tombstones + bytes_of(later)
    }
}

/// The files of `data` at one moment.
struct Levels {
    /// Changes with every change of the files.
    version: u64,
    upper: Vec<LiveFile>,
    lower_bytes: u64,
}

impl Levels {
    fn covering(&self, key: &[u8]) -> impl Iterator<Item = &LiveFile> {
        self.upper.iter().filter(move |file| (first_key(file)..=last_key(file)).contains(&key))
    }

    /// A key of level 0 whose compaction takes the most of the upper levels.
    fn deepest_key(&self) -> Option<&[u8]> {
        let level_0 = self.upper.iter().filter(|file| file.level == 0);
        let keys = level_0.map(last_key).filter(|key| *key >= LOWEST_KEY);
        keys.max_by_key(|key| bytes_of(self.covering(key)))
    }
}

impl RocksEngine {
    /// See [`crate::engine::Engine::upper_levels_fit`].
    pub(super) fn upper_levels_fit(&self, spare: u64) -> Result<bool, Fatal> {
        let (levels, fits) = (self.levels()?, |bytes| bytes <= spare);
        Ok(fits(bytes_of(&levels.upper)) || self.output_fits(&levels, fits)?)
    }

    /// See [`crate::engine::Engine::compact_overwritten`].
    pub(super) fn reclaim_overwritten(&self, spare: u64) -> Result<bool, Fatal> {
        if !self.paused.load(Ordering::Relaxed) {
            return Ok(false);
        }
        let levels = self.levels()?;
        let Some(key) = levels.deepest_key() else { return Ok(false) };
        let upper_bytes = bytes_of(&levels.upper);
        // Files from before the pause can still need a step of the full size.
        let step_max = compaction_bytes_max(self.base_level_bytes);
        let fits = |output: u64| {
            let dropped = upper_bytes.saturating_sub(output);
            // The step below the base level comes later, and may use some of the space that is free by then.
            let step = step_max.min(output + levels.lower_bytes);
            dropped > upper_bytes / DROPPED_DIVISOR && output < spare && step < spare + dropped / 2
        };
        // The files of level 0 overlap, so the compaction of one key takes them all. Below the base level
        // it continues with only one file.
        Ok(self.output_fits(&levels, fits)? && self.compact(key, key)?)
    }

    /// Whether the last survey shows an output that `fits`. If not, does one step towards a newer one.
    fn output_fits(&self, levels: &Levels, fits: impl Fn(u64) -> bool) -> Result<bool, Fatal> {
        if self.is_damaged() {
            return Ok(false);
        }
        let surveys = &mut *self.surveys.lock();
        if !fits(surveys.finished.output(levels)) {
            return self.advance(surveys, levels).map(|()| false);
        }
        // A compaction keeps the old versions that a snapshot sees.
        if self.data_property("rocksdb.num-snapshots")? > 0 {
            return Ok(false);
        }
        // It also keeps those that only the memtable hides.
        let (data, system) = self.families();
        let flushed = self.db.flush_cfs_opt(&[data, system], &FlushOptions::default());
        flushed.map_err(|e| self.write_error("flush the KV database", &e))?;
        Ok(fits(surveys.finished.output(&self.levels()?)))
    }

    /// Does one step of a survey, unless the last one is up to date.
    fn advance(&self, surveys: &mut Surveys, levels: &Levels) -> Result<(), Fatal> {
        let names = levels.upper.iter().map(|file| file.name.clone()).collect();
        let unflushed_tombstones = self.unflushed_tombstones()?;
        let last = &surveys.finished;
        let is_outdated = last.names != names || last.unflushed_tombstones != unflushed_tombstones;
        let new = (Survey { names, unflushed_tombstones, live_bytes: 0 }, LOWEST_KEY.to_vec());
        let Some((mut survey, start)) = surveys.running.take().or(is_outdated.then_some(new))
        else {
            return Ok(());
        };
        match self.survey_step(&mut survey, &start)? {
            Some(next) => surveys.running = Some((survey, next)),
            None => surveys.finished = survey,
        }
        Ok(())
    }

    /// Returns the key at which the next step begins, if there is one.
    fn survey_step(&self, survey: &mut Survey, start: &[u8]) -> Result<Option<Vec<u8>>, Fatal> {
        let mut levels = self.levels()?;
        let sample_bytes = SAMPLE_BYTES_MIN.max(bytes_of(&levels.upper) / SAMPLES);
        // A fixed distance between the samples could match a pattern of the keys.
        let mut random = SmallRng::seed_from_u64(survey.live_bytes);
        let (mut read_bytes, mut next) = (0, Ok(None));
        self.scan_uncached(start, &mut |key, value| {
            if read_bytes >= STEP_BYTES || self.cancelled.load(Ordering::Relaxed) {
                next = Ok(Some(key.to_vec()));
                return false;
            }
            let bytes = record_bytes(key, value);
            read_bytes += bytes;
            if random.random_range(0..sample_bytes) < bytes {
                match self.is_in_lower_level(key, &mut levels) {
                    Ok(true) => {}
                    Ok(false) => survey.live_bytes += bytes.max(sample_bytes),
                    Err(fatal) => next = Err(fatal),
                }
            }
            next.is_ok()
        })?;
        next
    }

    /// If the files have changed, the answer is no, and `levels` is updated.
    fn is_in_lower_level(&self, key: &[u8], levels: &mut Levels) -> Result<bool, Fatal> {
        set_perf_stats(PerfStatsLevel::EnableCount);
        let context = PerfContext::default();
        let filters = || {
            context.metric(PerfMetric::BloomSstHitCount)
                + context.metric(PerfMetric::BloomSstMissCount)
        };
        let before = filters();
        let found = self.db.get_pinned_cf(self.family(Column::Data), key);
        found.map_err(|e| self.read_error("read from the KV database", &e))?;
        if self.version()? != levels.version {
            *levels = self.levels()?;
            return Ok(false);
        }
        // Without lower levels the count can be too high: RocksDB may then ask each file of level 0.
        Ok(levels.lower_bytes > 0 && filters() - before > levels.covering(key).count() as u64)
    }

    fn levels(&self) -> Result<Levels, Fatal> {
        let (version, base_level) = (self.version()?, self.base_level()?);
        let (upper, lower): (Vec<_>, Vec<_>) =
            self.data_files()?.into_iter().partition(|file| file.level <= base_level);
        Ok(Levels { version, upper, lower_bytes: bytes_of(&lower) })
    }

    fn version(&self) -> Result<u64, Fatal> {
        self.data_property("rocksdb.current-super-version-number")
    }
}

fn record_bytes(key: &[u8], value: &[u8]) -> u64 {
    (key.len() + value.len()) as u64 + RECORD_OVERHEAD_BYTES
}

/// Assumes that the deleted keys are as long as the file's last key.
fn tombstone_bytes(file: &LiveFile) -> u64 {
    (file.num_deletions * record_bytes(last_key(file), &[])).min(file.size as u64)
}

fn bytes_of<'a>(files: impl IntoIterator<Item = &'a LiveFile>) -> u64 {
    files.into_iter().map(|file| file.size as u64).sum()
}

fn first_key(file: &LiveFile) -> &[u8] {
    file.start_key.as_deref().unwrap_or_default()
}

fn last_key(file: &LiveFile) -> &[u8] {
    file.end_key.as_deref().unwrap_or_default()
}
