//! Decides which key range is compacted next, to reclaim the disk space of deleted records.
//!
//! 1. The ranges are those of the regions, and the gaps between them, where removed regions may
//!    have left something.
//! 2. How many records of a range are deleted is known from the engine's files, also after a
//!    restart; deletes that are in no file yet were counted when they were applied.
//! 3. A compaction rewrites the whole range. So a range of which a tenth is deleted is compacted
//!    once in ten seconds at most, and one of which a millionth is deleted once in eleven days.
//!    While the disk has enough free space, a range with little garbage waits 600 times as long.
//!    The range of a removed region counts as wholly deleted.
//! 4. A compaction needs disk space before it frees any: for the records that stay, but no more
//!    than for two of the engine's own compactions, in which it is done. It also rewrites what other
//!    ranges have in the upper levels, because each checkpoint spans all keys. Without that space the
//!    range waits. The numbers of records do not show in which level the deleted ones are, so the
//!    engine must confirm that the upper levels fit ([`crate::engine::Engine::upper_levels_fit`]).
//! 5. The counted deletes are forgotten when the compaction has succeeded, or when their range has no
//!    tombstones for them. Another compaction has removed those, and they would hide no record.

use super::region::RegionMeta;
use crate::engine::moves::intersection;
use crate::engine::{
    COMPACTION_BYTES_MAX, Change, Column, GroupChanges, KeyRange, RangeMove, RangeStats,
};
use bytes::Bytes;
use flotilla_raftstore::GroupId;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// A range has much garbage from so many deleted records on, or from so many bytes of them.
const MUCH_RECORDS: u64 = 10_000;
const MUCH_BYTES: f64 = (1 << 20) as f64;
/// A range with little garbage waits so many times longer.
const LITTLE_GARBAGE_DELAY: f64 = 600.0;
/// The part of the free space that a compaction may use for its own range.
const OWN_SPACE_MAX: f64 = 0.5;
/// Without new deletes, the ranges are checked this often. A check lists all regions and files.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Why space is reclaimed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Urgency {
    /// The disk has enough free space.
    Routine,
    /// The disk is nearly full.
    DiskFull,
}

/// Counts deletes, and remembers when which range was compacted.
pub(super) struct GarbageTracker {
    /// Deletes that were applied since the group's region was last compacted.
    deletes: BTreeMap<GroupId, u64>,
    /// The same since they were last taken, whatever was compacted.
    untaken: BTreeMap<GroupId, u64>,
    /// When the range with this start key was last compacted.
    compacted_at: BTreeMap<Bytes, Instant>,
    /// Counts as the last compaction of every other range.
    created: Instant,
    /// The ranges of regions that were removed, and not compacted since. The oldest come first.
    removed: Vec<KeyRange>,
    /// When the ranges were last checked; `None` if something has changed since.
    checked_at: Option<Instant>,
}

/// A range that is to be compacted.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct DueCompaction {
    pub(super) range: KeyRange,
    /// Its group, if any, and how many deletes were counted so far.
    deletes: Option<(GroupId, u64)>,
    /// How many removed regions were known so far.
    removed: usize,
}

impl GarbageTracker {
    pub(super) fn new(now: Instant) -> Self {
        let (deletes, untaken, compacted_at, removed) = Default::default();
        GarbageTracker { deletes, untaken, compacted_at, created: now, removed, checked_at: None }
    }

    /// Counts the deletes in applied changes.
    pub(super) fn count_deletes<'a>(&mut self, changes: impl Iterator<Item = &'a GroupChanges>) {
        for GroupChanges { group, changes } in changes {
            let count = changes.iter().filter(|change| is_delete(change)).count();
            *self.deletes.entry(*group).or_default() += count as u64;
            *self.untaken.entry(*group).or_default() += count as u64;
        }
        self.checked_at = None;
    }

    /// The deletes that were applied in `group` since the last call.
    pub(super) fn take_deletes(&mut self, group: GroupId) -> u64 {
        self.untaken.remove(&group).unwrap_or(0)
    }

    /// The counted deletes of each group.
    pub(super) fn counts(&self) -> BTreeMap<GroupId, u64> {
        self.deletes.clone()
    }

    /// Forgets the part of each of the `earlier` counts for which its range has no tombstones. `stats` must be
    /// from after those deletes have reached the engine's storage.
    pub(super) fn forget_compacted(
        &mut self,
        earlier: &BTreeMap<GroupId, u64>,
        ranges: &[(Option<GroupId>, KeyRange)],
        stats: &[RangeStats],
    ) {
        for ((group, _), stats) in ranges.iter().zip(stats) {
            if let (Some(group), Some(tombstones)) = (group, stats.tombstones_max)
                && let (Some(count), Some(earlier)) =
                    (self.deletes.get_mut(group), earlier.get(group))
            {
                *count = count.saturating_sub(earlier.saturating_sub(tombstones));
            }
        }
    }

    /// A split or a merge has moved keys. The counted deletes go with them, since their tombstones may
    /// be in no file yet. Each part of a split gets an equal share.
    pub(super) fn note_moves(&mut self, moves: &[RangeMove], is_merge: bool) {
        let Some(count) = moves.first().and_then(|first| self.deletes.get_mut(&first.from)) else {
            return;
        };
        *count = count.div_ceil(moves.len() as u64 + u64::from(!is_merge));
        let share = *count;
        moves.iter().for_each(|step| *self.deletes.entry(step.to).or_default() += share);
        self.checked_at = None;
    }

    /// All records of a region were deleted, because it has left this store.
    pub(super) fn note_removed(&mut self, range: KeyRange) {
        self.removed.push(range);
        self.checked_at = None;
    }

    /// Whether the ranges are to be checked now. The check then counts as done.
    pub(super) fn begin_check(&mut self, urgency: Urgency, now: Instant) -> bool {
        let is_recent = self.checked_at.is_some_and(|at| now < at + IDLE_CHECK_INTERVAL);
        let is_due = !is_recent || urgency == Urgency::DiskFull;
        if is_due {
            self.checked_at = Some(now);
        }
        is_due
    }

    /// Forgets the ranges that no longer exist, and the removed regions that have come back.
    pub(super) fn forget_other_ranges(&mut self, ranges: &[(Option<GroupId>, KeyRange)]) {
        self.compacted_at.retain(|start, _| {
            ranges.binary_search_by(|(_, range)| range.start.cmp(start)).is_ok()
        });
        let gaps = || ranges.iter().filter(|(group, _)| group.is_none());
        self.removed.retain(|removed| gaps().any(|(_, gap)| overlap(gap, removed)));
    }

    /// Forgets a group that was removed from this store.
    pub(super) fn forget_group(&mut self, group: GroupId) {
        self.deletes.remove(&group);
        self.untaken.remove(&group);
    }

    /// One of the ranges that are due and whose compaction fits into `free` bytes: the most
    /// overdue one, or on a full disk the one of which the largest part is deleted. `ranges` are those of [`regions_and_gaps`],
    /// `stats` the engine's estimates for each.
    pub(super) fn next_compaction(
        &self,
        ranges: &[(Option<GroupId>, KeyRange)],
        stats: &[RangeStats],
        urgency: Urgency,
        free: u64,
        now: Instant,
    ) -> Option<DueCompaction> {
        let mut best: Option<(f64, DueCompaction)> = None;
        let garbage = ranges.iter().zip(stats).map(|((group, range), stats)| {
            let deletes = group.and_then(|group| Some((group, *self.deletes.get(&group)?)));
            let deleted = stats.deleted.max(deletes.map_or(0, |(_, count)| count));
            let is_removed = group.is_none() && self.removed.iter().any(|r| overlap(r, range));
            // Each tombstone hides one of the values in the files.
            let hidden = if is_removed { values(stats) } else { deleted };
            (range, stats, deletes, deleted, is_removed, hidden)
        });
        // The files do not show in which of their ranges their tombstones are, so only the sums count.
        let all_hidden = garbage.clone().map(|(.., hidden)| hidden).sum();
        let upper_bytes = stats.iter().map(|stats| stats.upper_bytes).sum();
        let upper = live_bytes(upper_bytes, stats.iter().map(values).sum(), all_hidden);
        if upper > upper_bytes_max(free) as f64 {
            return None;
        }
        for (range, stats, deletes, deleted, is_removed, hidden) in garbage {
            let share = deleted as f64 / stats.records.max(deleted).max(1) as f64;
            let share = if is_removed { 1.0 } else { share };
            let is_much =
                is_removed || deleted >= MUCH_RECORDS || stats.bytes as f64 * share >= MUCH_BYTES;
            let since = self.compacted_at.get(&range.start).copied().unwrap_or(self.created);
            let seconds = now.saturating_duration_since(since).as_secs_f64();
            let stays = live_bytes(stats.bytes, values(stats), hidden);
            let needed = stays.min(2.0 * COMPACTION_BYTES_MAX as f64);
            let is_urgent = urgency == Urgency::DiskFull;
            let delay = if is_urgent || is_much { 1.0 } else { LITTLE_GARBAGE_DELAY };
            let overdue = share * seconds / delay;
            let rank = if is_urgent { share } else { overdue };
            if needed <= OWN_SPACE_MAX * free as f64
                && overdue >= 1.0
                && best.as_ref().is_none_or(|(highest, _)| rank > *highest)
            {
                let removed = self.removed.len();
                best = Some((rank, DueCompaction { range: range.clone(), deletes, removed }));
            }
        }
        best.map(|(_, due)| due)
    }

    /// The range was compacted; if that was not completed, the counted deletes stay.
    pub(super) fn compacted(&mut self, due: DueCompaction, completed: bool, now: Instant) {
        if completed {
            self.removed.extract_if(..due.removed, |r| overlap(r, &due.range)).for_each(drop);
            self.checked_at = None;
        }
        self.compacted_at.insert(due.range.start, now);
        if let Some((group, before)) = due.deletes.filter(|_| completed)
            && let Some(count) = self.deletes.get_mut(&group)
        {
            *count = count.saturating_sub(before);
            if *count == 0 {
                self.deletes.remove(&group);
            }
        }
    }
}

/// How much of `free` bytes a compaction may use for the upper levels. Other writes need some space meanwhile.
pub(super) fn upper_bytes_max(free: u64) -> u64 {
    free - free.div_ceil(8)
}

/// The records in the files that are no tombstones.
fn values(stats: &RangeStats) -> u64 {
    stats.records - stats.deleted
}

/// The part of `bytes` that a compaction keeps.
fn live_bytes(bytes: u64, values: u64, hidden: u64) -> f64 {
    bytes as f64 * values.saturating_sub(hidden) as f64 / values.max(1) as f64
}

fn overlap(a: &KeyRange, b: &KeyRange) -> bool {
    intersection(a, b).is_some()
}

/// Whether the changes have a delete in them.
pub(super) fn has_deletes(changes: &GroupChanges) -> bool {
    changes.changes.iter().any(is_delete)
}

fn is_delete(change: &Change) -> bool {
    change.column == Column::Data && change.value.is_none()
}

/// The ranges of `regions`, which are ascending and do not overlap, and the gaps between them.
pub(super) fn regions_and_gaps(regions: &[RegionMeta]) -> Vec<(Option<GroupId>, KeyRange)> {
    let mut ranges = Vec::with_capacity(2 * regions.len() + 1);
    // `None`: the end of all keys is reached.
    let mut reached = Some(Bytes::new());
    for region in regions {
        if let Some(reached) = reached.take().filter(|reached| *reached < region.start) {
            ranges.push((None, KeyRange::new(reached, region.start.clone())));
        }
        ranges.push((Some(region.group), region.range()));
        reached = Some(region.end.clone()).filter(|end| !end.is_empty());
    }
    if let Some(reached) = reached {
        ranges.push((None, KeyRange::new(reached, Bytes::new())));
    }
    ranges
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::Epoch;
    use Urgency::{DiskFull, Routine};

    fn region(group: u64, start: &'static str, end: &'static str) -> RegionMeta {
        RegionMeta {
            region: group,
            group: GroupId(group),
            start: Bytes::from(start),
            end: Bytes::from(end),
            epoch: Epoch { version: 1, members: 1 },
            replicas: Vec::new(),
            lineage: Default::default(),
        }
    }

    fn deletes_of(group: u64, count: usize) -> GroupChanges {
        let change = |value| Change { column: Column::Data, key: Bytes::from("k"), value };
        let mut changes = vec![change(None); count];
        changes.push(change(Some(Bytes::new())));
        changes.push(Change { column: Column::System, ..change(None) });
        GroupChanges { group: GroupId(group), changes }
    }

    fn shown(ranges: &[(Option<GroupId>, KeyRange)]) -> Vec<(u64, String)> {
        let text = |bytes: &Bytes| String::from_utf8(bytes.to_vec()).unwrap();
        let show = |(group, KeyRange { start, end }): &(Option<GroupId>, KeyRange)| {
            (group.map_or(0, |group| group.0), format!("{}-{}", text(start), text(end)))
        };
        ranges.iter().map(show).collect()
    }

    #[test]
    fn regions_and_gaps_cover_all_keys() {
        let of = |regions: &[RegionMeta]| shown(&regions_and_gaps(regions));
        let part = |group, text: &str| (group, text.to_owned());
        assert_eq!(of(&[]), [part(0, "-")]);
        assert_eq!(of(&[region(1, "", "")]), [part(1, "-")]);
        assert_eq!(
            of(&[region(1, "b", "c"), region(2, "c", "d"), region(3, "f", "")]),
            [part(0, "-b"), part(1, "b-c"), part(2, "c-d"), part(0, "d-f"), part(3, "f-")]
        );
        assert_eq!(of(&[region(1, "", "c")]), [part(1, "-c"), part(0, "c-")]);
    }

    #[test]
    fn the_more_is_deleted_the_sooner_it_is_rewritten() {
        let start = Instant::now();
        let after = |seconds| start + Duration::from_secs(seconds);
        let ranges = regions_and_gaps(&[region(1, "", "m"), region(2, "m", "")]);
        let mut garbage = GarbageTracker::new(start);
        let group = |due: Option<DueCompaction>| due.and_then(|due| Some(due.deletes?.0.0));
        let stats = [RangeStats { records: 1_000, ..RangeStats::default() }; 2];
        assert_eq!(
            garbage.next_compaction(&ranges, &stats, DiskFull, u64::MAX, after(1_000_000)),
            None,
            "nothing is deleted"
        );
        // One of a thousand, and one of ten.
        garbage.count_deletes([deletes_of(1, 1), deletes_of(2, 100)].iter());
        assert_eq!(garbage.next_compaction(&ranges, &stats, DiskFull, u64::MAX, after(9)), None);
        assert_eq!(
            group(garbage.next_compaction(&ranges, &stats, DiskFull, u64::MAX, after(10))),
            Some(2)
        );
        assert_eq!(
            group(garbage.next_compaction(&ranges, &stats, DiskFull, u64::MAX, after(2_000))),
            Some(2),
            "the largest part"
        );

        // The compaction does not succeed.
        let due = garbage.next_compaction(&ranges, &stats, DiskFull, u64::MAX, after(10)).unwrap();
        garbage.compacted(due, false, after(20));
        assert_eq!(
            garbage.next_compaction(&ranges, &stats, DiskFull, u64::MAX, after(29)),
            None,
            "it has had its turn"
        );
        let due = garbage.next_compaction(&ranges, &stats, DiskFull, u64::MAX, after(30)).unwrap();
        garbage.count_deletes([deletes_of(2, 50)].iter());
        garbage.compacted(due, true, after(40));
        assert_eq!(
            group(garbage.next_compaction(&ranges, &stats, DiskFull, u64::MAX, after(59))),
            None
        );
        assert_eq!(
            group(garbage.next_compaction(&ranges, &stats, DiskFull, u64::MAX, after(60))),
            Some(2),
            "one of twenty"
        );
        let due = garbage.next_compaction(&ranges, &stats, DiskFull, u64::MAX, after(60)).unwrap();
        garbage.compacted(due, true, after(60));
        assert_eq!(
            group(garbage.next_compaction(&ranges, &stats, DiskFull, u64::MAX, after(999))),
            None
        );
        assert_eq!(
            group(garbage.next_compaction(&ranges, &stats, DiskFull, u64::MAX, after(1_000))),
            Some(1),
            "its turn at last"
        );
    }

    /// Half of region 1 is deleted and 500 bytes stay, a fourth of region 2 and 75.
    #[test]
    fn a_rewrite_that_would_fill_the_disk_waits() {
        let start = Instant::now();
        let later = start + Duration::from_secs(10);
        let ranges = regions_and_gaps(&[region(1, "", "m"), region(2, "m", "")]);
        let garbage = GarbageTracker::new(start);
        let stats = [
            RangeStats { deleted: 50, records: 150, bytes: 1_000, ..RangeStats::default() },
            RangeStats { deleted: 25, records: 125, bytes: 100, ..RangeStats::default() },
        ];
        let begin = |space_max: u64| {
            garbage
                .next_compaction(&ranges, &stats, DiskFull, 2 * space_max, later)
                .map(|due| due.range.start)
        };
        assert_eq!(begin(500), Some(Bytes::new()));
        assert_eq!(begin(499), Some(Bytes::from("m")), "the other one fits");
        assert_eq!(begin(74), None);
        let large = [
            RangeStats { deleted: 1, records: 3, bytes: u64::MAX, ..RangeStats::default() },
            RangeStats::default(),
        ];
        let most = 4 * COMPACTION_BYTES_MAX;
        assert!(
            garbage.next_compaction(&ranges, &large, DiskFull, most, later).is_some(),
            "in pieces"
        );
        assert!(garbage.next_compaction(&ranges, &large, DiskFull, most - 1, later).is_none());
    }

    /// Nothing stays of the removed region, but its files also hold the records of region 1.
    #[test]
    fn the_records_of_other_ranges_in_the_same_files_need_space_too() {
        let start = Instant::now();
        let ranges = regions_and_gaps(&[region(1, "", "m")]);
        let mut garbage = GarbageTracker::new(start);
        garbage.note_removed(ranges[1].1.clone());
        let stats =
            [RangeStats { records: 100, bytes: 7_000, upper_bytes: 700, ..RangeStats::default() };
                2];
        let begins = |garbage: &GarbageTracker, free| {
            let later = start + Duration::from_secs(1);
            garbage.next_compaction(&ranges, &stats, DiskFull, free, later).is_some()
        };
        assert!(begins(&garbage, 800) && !begins(&garbage, 799));
        garbage.count_deletes([deletes_of(1, 50)].iter());
        assert!(begins(&garbage, 400) && !begins(&garbage, 399), "half of them are deleted");
    }

    #[test]
    fn with_enough_free_space_only_much_garbage_is_compacted_soon() {
        let start = Instant::now();
        let ranges = regions_and_gaps(&[region(1, "", "")]);
        let garbage = GarbageTracker::new(start);
        let first_due = |deleted, bytes| {
            let stats =
                [RangeStats { deleted, records: 2 * deleted, bytes, ..RangeStats::default() }];
            (0..10_000).find(|seconds| {
                let now = start + Duration::from_secs(*seconds);
                garbage.next_compaction(&ranges, &stats, Routine, u64::MAX, now).is_some()
            })
        };
        assert_eq!(first_due(10_000, 0), Some(2), "many records");
        assert_eq!(first_due(2, 4 << 20), Some(2), "large records");
        assert_eq!(first_due(100, 10_000), Some(1_200));
        assert_eq!(first_due(0, 1 << 30), None);
    }

    #[test]
    fn a_busy_queue_does_not_starve_other_ranges() {
        let start = Instant::now();
        let ranges = regions_and_gaps(&[region(1, "", "m"), region(2, "m", "")]);
        let mut garbage = GarbageTracker::new(start);
        let stats = [20_000, 200_000].map(|records| RangeStats {
            deleted: 20_000,
            records,
            ..RangeStats::default()
        });
        let turns = (1..=30).filter(|seconds| {
            let now = start + Duration::from_secs(*seconds);
            let due = garbage.next_compaction(&ranges, &stats, Routine, u64::MAX, now).unwrap();
            let is_second = due.range.start == "m";
            garbage.compacted(due, true, now);
            is_second
        });
        assert_eq!(turns.count(), 2);
    }

    #[test]
    fn an_idle_store_checks_rarely() {
        let start = Instant::now();
        let mut garbage = GarbageTracker::new(start);
        let checks =
            [0, 1, 9, 10].map(|s| garbage.begin_check(Routine, start + Duration::from_secs(s)));
        assert_eq!(checks, [true, false, false, true]);
        assert!(garbage.begin_check(DiskFull, start));
        garbage.count_deletes([deletes_of(1, 1)].iter());
        assert!(garbage.begin_check(Routine, start));
    }

    /// What is in the files is known after a restart, too, and where no region is.
    #[test]
    fn what_the_files_have_counts_as_well() {
        let start = Instant::now();
        let ranges = regions_and_gaps(&[region(1, "", "m")]);
        let garbage = GarbageTracker::new(start);
        let stats = [
            RangeStats::default(),
            RangeStats { deleted: 10, records: 10, ..RangeStats::default() },
        ];
        let due = garbage
            .next_compaction(&ranges, &stats, DiskFull, u64::MAX, start + Duration::from_secs(1))
            .unwrap();
        assert_eq!((due.range.start, due.deletes), (Bytes::from("m"), None));
    }
}
