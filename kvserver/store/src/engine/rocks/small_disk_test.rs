//! The size of compactions on a small disk: each one must fit into the reserve.

use super::*;
use crate::engine::MemtableEngine;
use crate::engine::memtable::Records;
use crate::engine::tests::table_bytes;
use crate::kv::{Epoch, KvStateMachine, RegionMeta, Urgency};
use flotilla_raftstore::StateMachine;
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

const DISK_BYTES: u64 = 128 << 20;
const RESERVE_BYTES: u64 = DISK_BYTES / 4;
const VALUE_BYTES: usize = 20_000;
/// 60 MB.
const RECORDS: u64 = 3_000;

/// Puts the records, with values that compression does not shrink.
fn checkpoint(base: &RocksBase, numbers: impl Iterator<Item = u64>) {
    checkpoint_of(base, numbers, VALUE_BYTES);
}

/// The same with values of `value_bytes`.
fn checkpoint_of(base: &RocksBase, numbers: impl Iterator<Item = u64>, value_bytes: usize) {
    let (mut data, mut value) = (Records::default(), vec![0; value_bytes]);
    for number in numbers {
        SmallRng::seed_from_u64(number).fill_bytes(&mut value);
        data.set(&number.to_be_bytes(), Some(&value));
    }
    let (data, system) = (data.into(), Records::default().into());
    let changes = GroupCheckpoint { group: GroupId(1), data: &data, system: &system };
    base.checkpoint(&[changes], &[], &Throttle::off()).unwrap();
}

/// An empty database that starts no compaction by itself.
fn paused(dir: &Path) -> RocksBase {
    let limits = RocksLimits::with_caches(CACHE_BYTES);
    let engine = RocksEngine::open_for_disk(dir, limits, DISK_BYTES).unwrap();
    let base = RocksBase::over(engine, dir).unwrap();
    base.pause_compactions(true).unwrap();
    base
}

/// The same with records, which are all in the last level.
fn compacted(dir: &Path) -> RocksBase {
    let base = paused(dir);
    (0..2).for_each(|first| checkpoint(&base, (first..RECORDS).step_by(2)));
    assert_eq!(base.compact_range(b"", b""), Ok(true));
    assert!(base.engine.data_levels().iter().all(|level| *level == 6));
    base
}

fn file_sizes(base: &RocksBase) -> BTreeMap<String, u64> {
    let files = base.engine.data_files().unwrap();
    files.into_iter().map(|file| (file.name, file.size as u64)).collect()
}

#[test]
fn a_checkpoint_that_spans_all_keys_does_not_make_one_compaction_rewrite_all_records() {
    // It goes through the WAL, or into a file. During a pause, less than the reserve may be free.
    let (wal, file) = (RECORDS as usize / 5, RECORDS as usize / 50);
    for (step, paused) in [(wal, false), (file, false), (file, true)] {
        let dir = tempfile::tempdir().unwrap();
        let base = compacted(dir.path());
        set_options(&base, paused);
        checkpoint(&base, (0..RECORDS).step_by(step));
        let written = written_for_first_key(&base);
        let free = if paused { RESERVE_BYTES / 6 } else { RESERVE_BYTES };
        assert!((1..free).contains(&written), "every {step}th key: {written} bytes");
    }
}

/// Sets the options of a pause, or the normal ones. With both, no compaction starts by itself.
fn set_options(base: &RocksBase, paused: bool) {
    base.pause_compactions(paused).unwrap();
    let only_manual = [("disable_auto_compactions", "true")];
    base.engine.db.set_options_cf(base.engine.family(Column::Data), &only_manual).unwrap();
}

/// Compacts the first key, and returns the size of the new files.
fn written_for_first_key(base: &RocksBase) -> u64 {
    let before = file_sizes(base);
    assert_eq!(base.compact_range(&0_u64.to_be_bytes(), &1_u64.to_be_bytes()), Ok(true));
    let mut written = file_sizes(base);
    written.retain(|name, _| !before.contains_key(name));
    written.values().sum()
}

#[test]
fn the_compressed_records_of_a_snapshot_do_not_grow_during_a_pause() {
    let upper_after = |paused| {
        let dir = tempfile::tempdir().unwrap();
        let base = compacted(dir.path());
        set_options(&base, paused);
        // The snapshot replaces some of these records, so it goes into level 0.
        checkpoint(&base, (0..10).chain(RECORDS..RECORDS + 10));
        let value = Bytes::from(vec![7; VALUE_BYTES]);
        let key = |number: u64| Bytes::copy_from_slice(&number.to_be_bytes());
        let mut records = (RECORDS..RECORDS + 300).map(|number| Ok((key(number), value.clone())));
        base.ingest(&mut records, &Throttle::off()).unwrap();
        written_for_first_key(&base);
        upper_bytes(&base)
    };
    let (paused, resumed) = (upper_after(true), upper_after(false));
    assert!(paused < 1_000_000 && resumed > 5_000_000, "{paused} and {resumed} bytes");
}

#[test]
fn a_base_level_above_its_target_counts_for_the_next_compaction() {
    let dir = tempfile::tempdir().unwrap();
    let base = compacted(dir.path());
    let upper_bytes = || base.range_stats(&[KeyRange::default()]).unwrap()[0].upper_bytes;
    let stats = base.range_stats(&[KeyRange::default()]).unwrap()[0];
    assert_eq!((stats.upper_bytes, stats.step_bytes), (0, 12 << 20));
    // The 30 MB reach the base level, and only their first file goes on.
    checkpoint(&base, (0..RECORDS).step_by(2));
    assert_eq!(base.compact_range(&0_u64.to_be_bytes(), &1_u64.to_be_bytes()), Ok(true));
    assert!(!base.engine.data_levels().contains(&0));
    assert!(upper_bytes() > 20 << 20, "{} bytes", upper_bytes());
}

/// The steps of a survey, and then a compaction if it fits. Returns whether one was made.
fn reclaims(base: &RocksBase, spare: u64) -> bool {
    (0..3).any(|_| base.compact_overwritten(spare).unwrap())
}

fn upper_bytes(base: &RocksBase) -> u64 {
    base.range_stats(&[KeyRange::default()]).unwrap()[0].upper_bytes
}

#[test]
fn overwritten_records_are_compacted_during_a_pause_if_the_newest_versions_fit() {
    // 4 MB of hot records: at the front, at the back, and spread over the cold ones.
    for (first, step) in [(0, 1), (RECORDS - 200, 1), (0, 15)] {
        let dir = tempfile::tempdir().unwrap();
        let base = compacted(dir.path());
        (0..14).for_each(|_| checkpoint(&base, (first..RECORDS).step_by(step).take(200)));
        assert!(upper_bytes(&base) > 40 << 20);
        assert!(!reclaims(&base, 3 << 20), "the newest versions do not fit");
        let snapshot = base.engine.pinned();
        assert!(!reclaims(&base, 12 << 20), "a snapshot may keep old versions");
        drop(snapshot);
        assert!(reclaims(&base, 12 << 20), "from {first}, every {step}th key");
        assert!(upper_bytes(&base) < 8 << 20, "{} bytes", upper_bytes(&base));
        assert!(!reclaims(&base, 12 << 20), "nothing is left to drop");
    }
}

#[test]
fn overwritten_records_wait_while_a_step_below_the_base_level_may_not_fit() {
    let dir = tempfile::tempdir().unwrap();
    let base = compacted(dir.path());
    // Of these 4 MB, 1 MB stays. A step can take 12 MiB.
    (0..4).for_each(|_| checkpoint(&base, 0..50));
    assert!(!reclaims(&base, 4 << 20));
    assert!(reclaims(&base, 12 << 20));
}

/// The hot records lie on both sides of larger files, and all files are in level 0 or in the last one.
#[test]
fn a_compaction_of_overwritten_records_takes_level_0() {
    let dir = tempfile::tempdir().unwrap();
    let base = paused(dir.path());
    checkpoint(&base, 100..300);
    assert_eq!(base.compact_range(b"", b""), Ok(true));
    (0..8).for_each(|_| checkpoint(&base, (0..20).chain(400..420)));
    assert!(reclaims(&base, 12 << 20));
    assert!(!base.engine.data_levels().contains(&0) && !reclaims(&base, 12 << 20));
}

#[test]
fn a_pause_lasts_while_the_upper_levels_have_no_old_versions_of_their_own() {
    let dir = tempfile::tempdir().unwrap();
    let base = compacted(dir.path());
    // Each record hides a version in the last level, which the compaction of level 0 does not drop.
    (0..2).for_each(|first| checkpoint(&base, (first..RECORDS).step_by(4)));
    let before = file_sizes(&base);
    assert!(!reclaims(&base, upper_bytes(&base) * 9 / 10));
    assert_eq!(file_sizes(&base), before);
}

/// Only a sample of these records is looked up, and every second one is in another level.
#[test]
fn the_output_of_small_records_is_measured_to_a_tenth() {
    let dir = tempfile::tempdir().unwrap();
    let base = compacted(dir.path());
    let small = RECORDS..RECORDS + 40_000;
    checkpoint_of(&base, small.clone(), 200);
    assert_eq!(base.compact_range(b"", b""), Ok(true));
    (0..3).for_each(|_| checkpoint_of(&base, small.clone().step_by(2), 200));
    let output = upper_bytes(&base) / 3;
    let fits = |spare| (0..2).any(|_| base.upper_levels_fit(spare).unwrap());
    assert!(!fits(output * 9 / 10) && fits(output * 11 / 10), "{output} bytes");
    checkpoint_of(&base, small.skip(1).step_by(2), 200);
    assert!(!fits(output * 11 / 10), "a file that is newer than the survey");
}

/// A state machine with two regions. The second one begins at the record `split`.
fn machine_over(base: RocksBase, split: u64) -> Arc<KvStateMachine> {
    let engine = Arc::new(MemtableEngine::new(Box::new(base), 32 << 20));
    let machine = KvStateMachine::new(engine).unwrap();
    let split = Bytes::copy_from_slice(&split.to_be_bytes());
    let ranges = [(1, Bytes::new(), split.clone()), (2, split, Bytes::new())];
    let regions = ranges.map(|(region, start, end)| RegionMeta {
        region,
        group: GroupId(region),
        start,
        end,
        epoch: Epoch { version: 1, members: 1 },
        replicas: Vec::new(),
        lineage: Default::default(),
    });
    machine.create_regions(&regions).unwrap();
    machine
}

/// Compacts deleted records if they fit into `free` bytes, and returns the bytes of files that are freed.
fn freed(machine: &KvStateMachine, dir: &Path, free: u64) -> u64 {
    let (before, later) = (table_bytes(dir), Instant::now() + Duration::from_secs(2));
    let compacted = (0..3).any(|_| machine.reclaim(Urgency::DiskFull, free, later).unwrap());
    if compacted { before - table_bytes(dir) } else { 0 }
}

/// Half of all values are deleted, but none of those in the upper levels.
#[test]
fn deleted_records_in_the_last_level_do_not_make_the_upper_levels_seem_to_fit() {
    let dir = tempfile::tempdir().unwrap();
    let base = compacted(dir.path());
    checkpoint(&base, 0..1_000);
    let machine = machine_over(base, 1_000);
    machine.destroy(GroupId(2)).unwrap();
    assert_eq!(freed(&machine, dir.path(), 16_000_000), 0, "20 MB stay in the upper levels");
    assert!(freed(&machine, dir.path(), 24_000_000) > 39_000_000);
}

#[test]
fn upper_levels_that_are_larger_than_the_free_space_are_compacted_if_the_rest_of_them_fits() {
    let dir = tempfile::tempdir().unwrap();
    let base = compacted(dir.path());
    checkpoint(&base, 0..2_000);
    let machine = machine_over(base, 500);
    machine.destroy(GroupId(2)).unwrap();
    assert!(freed(&machine, dir.path(), 16_000_000) > 79_000_000, "10 of their 40 MB stay");
}
