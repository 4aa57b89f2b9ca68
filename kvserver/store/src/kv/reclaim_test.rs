//! The disk space of deleted records: known from the files alone, reclaimed by compactions, and
//! left when the process ends.

use crate::engine::tests::table_bytes;
use crate::engine::{Change, Column, Engine, GroupChanges, KeyRange, open_rocks};
use crate::kv::{Epoch, KvStateMachine, RegionMeta, Urgency};
use bytes::Bytes;
use flotilla_raftstore::{GroupId, StateMachine};
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

const RECORDS: u32 = 400;
const VALUE_BYTES: usize = 8 << 10;
const TABLE_BYTES: usize = 32 << 20;

fn region(group: u64) -> RegionMeta {
    let bound = |at: u64| Bytes::copy_from_slice(["", "b", ""][at as usize].as_bytes());
    RegionMeta {
        region: group,
        group: GroupId(group),
        start: bound(group - 1),
        end: bound(group),
        epoch: Epoch { version: 1, members: 1 },
        replicas: Vec::new(),
        lineage: Default::default(),
    }
}

fn key(group: u64, number: u32) -> Bytes {
    Bytes::from(format!("{}{number:05}", ["a", "b"][group as usize - 1]))
}

/// Random bytes, which compression does not shrink.
fn value(group: u64, number: u32) -> Bytes {
    let mut value = vec![0; VALUE_BYTES];
    SmallRng::seed_from_u64(u64::from(number) << 8 | group).fill_bytes(&mut value);
    value.into()
}

fn open(dir: &Path) -> (Arc<dyn Engine>, Arc<KvStateMachine>) {
    let engine = open_rocks(dir, TABLE_BYTES).unwrap();
    let machine = KvStateMachine::new(Arc::clone(&engine)).unwrap();
    (engine, machine)
}

fn write(engine: &dyn Engine, group: u64, value: impl Fn(u32) -> Option<Bytes>) {
    for number in 0..RECORDS {
        let value = value(number);
        let change = Change { column: Column::Data, key: key(group, number), value };
        engine.write(&[GroupChanges { group: GroupId(group), changes: vec![change] }]).unwrap();
    }
}

/// Two regions full of records, and those of region 2 deleted; in files after the next start, and in too few
/// for a compaction that nobody asked for.
fn with_deletes(dir: &Path) {
    {
        let (engine, machine) = open(dir);
        machine.create_regions(&[region(1), region(2)]).unwrap();
        for group in [1, 2] {
            write(&*engine, group, |number| Some(value(group, number)));
        }
        engine.sync().unwrap();
    }
    let engine = open_rocks(dir, TABLE_BYTES).unwrap();
    write(&*engine, 2, |_| None);
    engine.sync().unwrap();
}

fn ranges() -> Vec<KeyRange> {
    [region(1), region(2)].map(|region| region.range()).into()
}

#[test]
fn a_start_knows_what_was_deleted_before_it_and_gives_the_room_back() {
    let far = Instant::now() + Duration::from_secs(1_000);
    let dir = tempfile::tempdir().unwrap();
    with_deletes(dir.path());
    let (engine, machine) = open(dir.path());
    let all = u64::from(RECORDS) * VALUE_BYTES as u64;
    assert!(table_bytes(dir.path()) > 2 * all, "nothing is given back by itself");
    let found = engine.range_stats(&ranges()).unwrap();
    assert!(found[1].deleted >= u64::from(RECORDS) / 2, "{found:?}");
    assert!(found[1].records >= found[1].deleted, "{found:?}");
    assert!(found[1].bytes > all / 4, "{found:?}");

    // As long as a compaction is worthwhile: then no deleted record is left.
    while machine.reclaim(Urgency::DiskFull, u64::MAX, far).unwrap() {}
    let left = table_bytes(dir.path());
    assert!(left < all + all / 4, "{left} bytes of {all}");
    let found = engine.range_stats(&ranges()).unwrap();
    assert!(found.iter().all(|range| range.deleted == 0), "{found:?}");
    let view = engine.view(GroupId(1));
    assert_eq!(view.get(Column::Data, &key(1, 7)), Ok(Some(value(1, 7))));
    assert_eq!(engine.view(GroupId(2)).get(Column::Data, &key(2, 7)), Ok(None));
}

#[test]
fn a_stop_leaves_it_to_the_next_start() {
    let far = Instant::now() + Duration::from_secs(1_000);
    let dir = tempfile::tempdir().unwrap();
    with_deletes(dir.path());
    {
        let (engine, machine) = open(dir.path());
        machine.close();
        assert_eq!(machine.reclaim(Urgency::DiskFull, u64::MAX, far), Ok(false));
        assert!(engine.range_stats(&ranges()).unwrap()[1].deleted > 0);
    }
    let (_, machine) = open(dir.path());
    assert_eq!(machine.reclaim(Urgency::DiskFull, u64::MAX, far), Ok(true));
}

/// The few tombstones are in no file yet, so only the removal itself tells of them.
#[test]
fn the_space_of_a_region_that_has_moved_away_returns_on_a_disk_with_free_space() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, machine) = open(dir.path());
    machine.create_regions(&[region(1), region(2)]).unwrap();
    for group in [1, 2] {
        write(&*engine, group, |number| Some(value(group, number)));
    }
    assert_eq!(engine.compact_range(b"", b""), Ok(true));
    let (before, soon) = (table_bytes(dir.path()), Instant::now() + Duration::from_secs(2));
    assert_eq!(machine.reclaim(Urgency::Routine, u64::MAX, soon), Ok(false));

    machine.destroy(GroupId(2)).unwrap();
    assert_eq!(machine.reclaim(Urgency::Routine, u64::MAX, soon), Ok(true));
    let left = table_bytes(dir.path());
    assert!(left < before * 6 / 10, "{left} bytes of {before}");
    let later = soon + Duration::from_secs(100_000);
    assert_eq!(machine.reclaim(Urgency::Routine, u64::MAX, later), Ok(false), "only once");
}

/// Why `garbage.rs` exists. RocksDB's collector has files with many deletes compacted, but only those
/// that RocksDB wrote itself, and checkpoints are ingested.
#[test]
fn the_collector_of_rocksdb_misses_deletes_in_ingested_files() {
    let bytes_left = |ingested: bool| {
        let dir = tempfile::tempdir().unwrap();
        let mut options = rocksdb::Options::default();
        options.create_if_missing(true);
        options.add_compact_on_deletion_collector_factory(100, 10, 0.1);
        let db = rocksdb::DB::open(&options, dir.path()).unwrap();
        (0..RECORDS).for_each(|number| db.put(key(1, number), value(1, number)).unwrap());
        db.compact_range::<&[u8], &[u8]>(None, None);
        if ingested {
            let file = dir.path().join("checkpoint");
            let mut writer = rocksdb::SstFileWriter::create(&options);
            writer.open(&file).unwrap();
            (0..RECORDS).for_each(|number| writer.delete(key(1, number)).unwrap());
            writer.finish().unwrap();
            db.ingest_external_file(vec![file]).unwrap();
        } else {
            (0..RECORDS).for_each(|number| db.delete(key(1, number)).unwrap());
            db.flush().unwrap();
        }
        db.wait_for_compact(&rocksdb::WaitForCompactOptions::default()).unwrap();
        db.live_files().unwrap().iter().map(|file| file.size).sum::<usize>()
    };
    let (flushed, ingested) = (bytes_left(false), bytes_left(true));
    println!("bytes left after all was deleted: {flushed} if flushed, {ingested} if ingested");
    assert!(flushed == 0 && ingested > RECORDS as usize * VALUE_BYTES);
}
