//! Reads and applies whose records are only on disk.

use super::model::any_txn;
use super::*;
use crate::engine::{RocksLimits, open_rocks_with};
use crate::kv::Urgency;
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use rocksdb::perf::{PerfContext, PerfMetric, PerfStatsLevel, set_perf_stats};
use std::time::{Duration, Instant};

const TABLE_BYTES: usize = 32 << 20;
const CACHE_BYTES: usize = 64 << 20;
const RECORDS: usize = 2_000;

impl Store {
    /// Restarts with all records in files, and none in the caches.
    fn cold(self, cache_bytes: usize) -> Store {
        self.machine.sync().unwrap();
        let Store { machine, storage, dir } = self;
        drop(machine);
        let limits = RocksLimits::with_caches(cache_bytes);
        let engine = open_rocks_with(dir.path(), TABLE_BYTES, limits).unwrap();
        Store { machine: KvStateMachine::new(engine).unwrap(), storage, dir }
    }
}

fn key(number: usize) -> Bytes {
    format!("k{number:05}").into()
}

fn filled(storage: Storage) -> Store {
    let store = Store::new(storage);
    for first in (0..RECORDS).step_by(100) {
        assert!(
            store.run(txn((first..first + 100).map(|n| put(key(n), key(n).repeat(400))))).succeeded
        );
    }
    store
}

/// The result of `work`, and the blocks that this thread has read from files for it.
fn with_disk_reads<T>(work: impl FnOnce() -> T) -> (T, u64) {
    set_perf_stats(PerfStatsLevel::EnableCount);
    let mut counts = PerfContext::default();
    counts.reset();
    (work(), counts.metric(PerfMetric::BlockReadCount))
}

#[test]
fn only_the_loader_reads_the_disk_unless_the_cache_is_too_small() {
    let scan = |store: &Store, start, limit, reverse| {
        let range = ScanRange { start: key(start), limit, reverse, ..ScanRange::default() };
        let reader = Reader::new(Arc::clone(&store.machine));
        format!("{:?}", reader.scan(1, store.region(b"").epoch, &range).unwrap())
    };
    let run = |store: &Store, ops: Vec<Op>| format!("{:?}", store.run(txn(ops)));
    let steps: [&dyn Fn(&Store) -> String; 6] = [
        &|store| {
            let keys: Vec<_> = (0..RECORDS + 99).step_by(17).map(key).collect();
            let reader = Reader::new(Arc::clone(&store.machine));
            format!("{:?}", reader.gets(1, store.region(b"").epoch, &keys).unwrap())
        },
        &|store| scan(store, 500, 1, false) + &scan(store, 400, 128, false),
        &|store| scan(store, 0, 100, true),
        &|store| {
            let swap = |n| Op { previous: true, ..put(key(n), "new") };
            run(store, (0..RECORDS).step_by(40).map(swap).collect())
        },
        &|store| run(store, vec![Op { end: Some(key(1_500)), ..op(Kind::Delete, key(100)) }]),
        &|store| scan(store, 95, 10, false),
    ];
    for cache_bytes in [CACHE_BYTES, 16 << 10] {
        let (memory, mut store, mut total) = (filled(None), filled(Some(TABLE_BYTES)), 0);
        for (number, step) in steps.iter().enumerate() {
            store = store.cold(cache_bytes);
            let (result, reads) = with_disk_reads(|| step(&store));
            assert!(result == step(&memory), "step {number} with {cache_bytes} bytes");
            assert!(reads == 0 || cache_bytes < CACHE_BYTES, "step {number}: {reads} reads");
            total += reads;
        }
        assert_eq!(total > 0, cache_bytes < CACHE_BYTES);
    }
}

#[test]
fn an_apply_that_is_suspended_by_a_miss_gives_the_same_answers_and_state() {
    let mut rng = SmallRng::seed_from_u64(53);
    let (memory, mut store, mut suspended) = (Store::new(None), Store::new(Some(TABLE_BYTES)), 0);
    memory.split(2, "m");
    store.split(2, "m");
    for round in 0..30 {
        store = store.cold(CACHE_BYTES);
        let mut expected = ['a', 'x'].map(|side| {
            let version = memory.region(&[side as u8]).epoch.version;
            let command = |_| TxnCommand::new(version, vec![any_txn(&mut rng, side, 9)]).to_bytes();
            let mut commands: Vec<_> = (0..12).map(command).collect();
            // Apply writes what it has before a comparison, so a later miss leaves half a task.
            commands.insert(rng.random_range(0..2), crate::kv::check::command(round));
            memory.task(memory.region(&[side as u8]).group, &commands)
        });
        let mut batch = expected.clone();
        memory.machine.apply(&mut expected).unwrap();
        let (is_done, reads) = with_disk_reads(|| store.machine.try_apply(&mut batch).unwrap());
        if !is_done {
            suspended += 1;
            store.machine.apply(&mut batch).unwrap();
        }
        assert_eq!((&batch, reads), (&expected, 0), "round {round}");
        for GroupApply { group, .. } in batch {
            assert_eq!(store.machine.content_hash(group), memory.machine.content_hash(group));
        }
    }
    assert!(suspended > 20, "{suspended}");
}

#[test]
fn after_a_miss_the_keys_of_later_transactions_are_read_ahead() {
    let store = filled(Some(TABLE_BYTES)).cold(CACHE_BYTES);
    let meta = store.region(b"");
    let finds_it_cached = |number| {
        let txns = vec![txn([put(key(number), "new")])];
        store.machine.read_ahead(&meta, &txns);
        let deadline = Instant::now() + Duration::from_secs(60);
        while store.machine.read_progress().is_some() {
            assert!(Instant::now() < deadline, "the load does not end");
            std::thread::sleep(Duration::from_millis(1));
        }
        let mut batch =
            [store.task(FIRST, &[TxnCommand::new(meta.epoch.version, txns).to_bytes()])];
        let is_done = store.machine.try_apply(&mut batch).unwrap();
        if !is_done {
            store.machine.apply(&mut batch).unwrap();
        }
        is_done
    };
    assert_eq!([500, 1_000, 1_500].map(finds_it_cached), [false, true, true]);
}

/// The tombstones are in no file, so only the count of the deletes tells of them.
#[test]
fn deleted_records_free_their_space_after_a_merge_or_a_split() {
    for merges in [true, false] {
        let store = filled(Some(TABLE_BYTES));
        let engine = store.machine.engine();
        assert_eq!(engine.compact_range(b"", b""), Ok(true));
        if merges {
            store.split(2, "b");
        }
        assert!(store.run(txn([Op { end: Some("l".into()), ..op(Kind::Delete, "k") }])).succeeded);
        if merges {
            store.merge()
        } else {
            store.split(2, "b")
        }
        let bytes = || engine.property("rocksdb.live-sst-files-size").unwrap();
        let (before, soon) = (bytes(), Instant::now() + Duration::from_secs(10));
        for _ in store.machine.regions() {
            store.machine.reclaim(Urgency::Routine, u64::MAX, soon).unwrap();
        }
        assert!(bytes() < before / 10, "{} bytes of {before}", bytes());
    }
}
