//! Keeps compactions within the free space, and compacts the key ranges that `garbage.rs` chooses.

use super::KvStateMachine;
use crate::engine::KeyRange;
use crate::kv::garbage::{self, DueCompaction, Urgency};
use flotilla_raftstore::{Fatal, GroupId};
use std::collections::BTreeMap;
use std::time::Instant;

/// No compaction needs so much space.
const AMPLE_BYTES: u64 = 16 << 30;

impl KvStateMachine {
    /// The deletes that were applied in `group` since the last call.
    pub(in crate::kv) fn take_deletes(&self, group: GroupId) -> u64 {
        self.garbage.lock().take_deletes(group)
    }

    /// Pauses the engine's own compactions while the next one may need more than `spare` bytes.
    /// [`Self::reclaim`] and [`Self::reclaim_overwritten`] still work.
    pub fn limit_compactions(&self, spare: u64) -> Result<(), Fatal> {
        let mut needed = 0;
        if spare < AMPLE_BYTES {
            let stats = self.engine.range_stats(&[KeyRange::default()])?;
            needed = stats.iter().map(|stats| stats.upper_bytes.max(stats.step_bytes)).sum();
        }
        self.engine.pause_compactions(needed >= spare)
    }

    /// Ends a pause that overwritten records cause: see [`crate::engine::Engine::compact_overwritten`].
    pub fn reclaim_overwritten(&self, spare: u64) -> Result<bool, Fatal> {
        self.engine.compact_overwritten(spare)
    }

    /// Reclaims the disk space of deleted records, of one key range a call, if that is worthwhile
    /// now and fits into `free` bytes. Returns whether it was done. Blocks on the disk,
    /// for long with a large region.
    pub fn reclaim(&self, urgency: Urgency, free: u64, now: Instant) -> Result<bool, Fatal> {
        if !self.garbage.lock().begin_check(urgency, now) {
            return Ok(false);
        }
        if self.next_compaction(urgency, free, now, &BTreeMap::new())?.is_none() {
            return Ok(false);
        }
        // A delete whose tombstone is gone makes a compaction seem to need less space than it does. Only
        // after a sync can the engine tell which tombstones it has. The compaction needs that sync anyway.
        let mut counts = self.garbage.lock().counts();
        // A sync also fails while the store stops. After a real failure the next write fails, and reports it.
        if self.engine.sync().is_err() {
            counts.clear();
        }
        let Some(due) = self.next_compaction(urgency, free, now, &counts)? else {
            return Ok(false);
        };
        let KeyRange { start, end } = due.range.clone();
        let begun = Instant::now();
        let completed = self.engine.compact_range(&start, &end)?;
        let took = begun.elapsed();
        tracing::debug!(?start, ?end, ?took, completed, "compacted a range with deleted records");
        self.garbage.lock().compacted(due, completed, now + took);
        Ok(completed)
    }

    fn next_compaction(
        &self,
        urgency: Urgency,
        free: u64,
        now: Instant,
        synced_counts: &BTreeMap<GroupId, u64>,
    ) -> Result<Option<DueCompaction>, Fatal> {
        let ranges = garbage::regions_and_gaps(&self.regions());
        let keys: Vec<KeyRange> = ranges.iter().map(|(_, range)| range.clone()).collect();
        let stats = self.engine.range_stats(&keys)?;
        let mut garbage = self.garbage.lock();
        garbage.forget_other_ranges(&ranges);
        garbage.forget_compacted(synced_counts, &ranges, &stats);
        let due = garbage.next_compaction(&ranges, &stats, urgency, free, now);
        drop(garbage);
        Ok(due.filter(|_| self.upper_levels_fit(free)))
    }

    fn upper_levels_fit(&self, free: u64) -> bool {
        self.engine.upper_levels_fit(garbage::upper_bytes_max(free)).unwrap_or_else(|error| {
            tracing::warn!(%error, "the size of a compaction was not measured");
            false
        })
    }
}
