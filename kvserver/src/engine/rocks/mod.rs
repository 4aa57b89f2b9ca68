//! One RocksDB for all groups: column families `data` and `system`.
//!
//! Its write-ahead log (WAL) is on, and synced only by `sync`. After a crash the WAL is read up to
//! its first bad record (`PointInTime`), which gives a prefix of the writes; each write holds a
//! group's data and applied state together, so the Raft log replays the rest.
//!
//! Below a memtable (`checkpoint.rs`) only small checkpoints go through the WAL: the database
//! ingests the others as SST files.
//!
//! - `open.rs`: opens the database and checks its format; `options.rs` tunes it.
//! - `read.rs`: gets, scans and views.
//! - `damage.rs`: records damage, and rewrites the data without it.
//! - `compaction.rs`: manual compactions, and what the files say of deleted records.
//! - `overwrites.rs`: reclaims overwritten records while automatic compactions are paused.
//! - `ingest.rs`: SST files with the records of one region.
//! - `estimate.rs`: how many records a range has, and where.
//! - `packed.rs`: the copy of `system` in memory.

mod checkpoint;
mod compaction;
mod damage;
mod estimate;
mod ingest;
mod open;
mod options;
mod overwrites;
mod packed;
mod read;
mod system_changes;

pub use checkpoint::RocksBase;
pub(crate) use options::{COMPACTION_BYTES_MAX, reserve_bytes_min};

use crate::engine::memtable::{CoreLack, IdleDetector, LacksCore, Throttle};
use crate::engine::{
    Column, Engine, Frozen, GroupChanges, Histogram, KeyRange, RangeStats, RecordIter, View,
    delete_range_by_scan, group_of, ingest_by_writing,
};
use bytes::Bytes;
use flotilla_client::KEY_BYTES_MAX;
use flotilla_raftstore::{Fatal, GroupId};
use parking_lot::Mutex;
use rocksdb::{Cache, ColumnFamily, DB, ReadOptions, WriteBatch, WriteOptions};
use std::path::PathBuf;
use std::sync::atomic::AtomicBool;

/// The first name of the data column family; the one that a rewrite makes has a name that begins
/// so.
const DATA: &str = "data";
/// Key in the default column family: the current name of the data column family.
const DATA_KEY: &[u8] = b"data";
/// Lowest key that a user can have.
const LOWEST_KEY: &[u8] = &[0];
/// Above every key that a user can have.
const KEY_AFTER_ALL: [u8; KEY_BYTES_MAX + 1] = [0xff; KEY_BYTES_MAX + 1];
const SYSTEM: &str = "system";
/// Key in the default column family: the version of everything else.
const FORMAT_KEY: &[u8] = b"format";
/// 2: system records may be in a checkpoint's record.
const FORMAT: u32 = 2;
/// The data is in another column family than `data`. Only a rewrite sets this, so that older
/// versions open all other databases.
const FORMAT_REWRITTEN: u32 = 3;

/// Whether this is the name of a data column family, the current one or a former one.
fn is_data_family(name: &str) -> bool {
    name.starts_with(DATA)
}

/// One RocksDB with the data of all groups.
pub struct RocksEngine {
    db: DB,
    dir: PathBuf,
    cache: Cache,
    /// For gets that must not read the disk.
    cached: ReadOptions,
    /// See [`options::base_level_bytes`].
    base_level_bytes: u64,
    /// The name of the data column family.
    data: String,
    /// Damage was found, and recorded, in this run.
    damage_noted: AtomicBool,
    /// All compactions were cancelled.
    cancelled: AtomicBool,
    /// RocksDB starts no compaction by itself.
    paused: AtomicBool,
    survey: Mutex<overwrites::Survey>,
    /// Held while records are ingested: one region at a time.
    ingest: Mutex<ingest::IngestWriter>,
    core_lack: CoreLack,
}

impl RocksEngine {
    fn family(&self, column: Column) -> &ColumnFamily {
        let name = if column == Column::Data { &self.data } else { SYSTEM };
        self.db.cf_handle(name).expect("open names both column families")
    }

    /// `data` and `system`.
    fn families(&self) -> (&ColumnFamily, &ColumnFamily) {
        (self.family(Column::Data), self.family(Column::System))
    }

    /// Writes through the WAL and syncs it.
    fn write_synced(&self, batch: WriteBatch) -> Result<(), Fatal> {
        let mut options = WriteOptions::default();
        options.set_sync(true);
        let written = self.db.write_opt(batch, &options);
        written.map_err(|e| self.write_error("write to the KV database", &e))
    }
}

impl Engine for RocksEngine {
    fn write(&self, batch: &[GroupChanges]) -> Result<(), Fatal> {
        let (data, system) = (self.family(Column::Data), self.family(Column::System));
        let changes = || batch.iter().flat_map(|group| &group.changes);
        let bytes: usize = changes()
            .map(|change| 16 + change.key.len() + change.value.as_ref().map_or(0, Bytes::len))
            .sum();
        let mut write = WriteBatch::with_capacity_bytes(bytes + 16);
        for change in changes() {
            let family = match change.column {
                Column::Data => data,
                Column::System => system,
            };
            match &change.value {
                Some(value) => write.put_cf(family, &change.key, value),
                None => write.delete_cf(family, &change.key),
            }
        }
        self.db.write(write).map_err(|e| self.write_error("write to the KV database", &e))
    }

    fn sync(&self) -> Result<(), Fatal> {
        self.db.flush_wal(true).map_err(|e| Fatal::new("sync the KV database's log", e))
    }

    fn view(&self, _group: GroupId) -> Box<dyn View + '_> {
        Box::new(self.pinned())
    }

    fn pin(&self, _group: GroupId) -> Result<Box<dyn View + '_>, Fatal> {
        Ok(Box::new(self.pinned()))
    }

    fn freeze(&self, _group: GroupId, range: &KeyRange) -> Result<Box<dyn Frozen + '_>, Fatal> {
        Ok(Box::new(read::FrozenRocks(self.pinned(), range.clone())))
    }

    fn delete_range(&self, group: GroupId, start: &[u8], end: &[u8]) -> Result<(), Fatal> {
        match delete_range_by_scan(self, group, start, end, &mut || {}) {
            Err(fatal) if fatal.damage => self.delete_range_unread(start, end),
            done => done,
        }
    }

    fn ingest(&self, group: GroupId, records: RecordIter<'_>) -> Result<(), Fatal> {
        if self.is_damaged() {
            return ingest_by_writing(self, group, records);
        }
        self.sync()?;
        let detector = IdleDetector::new(self.db.latest_sequence_number());
        let level = || detector.throttle_level(self.db.latest_sequence_number());
        self.ingest_records(records, &Throttle::new(&|| self.core_lack.limit(level())))
    }

    fn throttle_while(&self, lacks_core: LacksCore) {
        self.core_lack.follow(lacks_core);
    }

    fn compact_range(&self, start: &[u8], end: &[u8]) -> Result<bool, Fatal> {
        self.compact(start, end)
    }

    fn range_stats(&self, ranges: &[KeyRange]) -> Result<Vec<RangeStats>, Fatal> {
        self.stats_of(ranges)
    }

    fn estimate(
        &self,
        _group: GroupId,
        range: &KeyRange,
        out: &mut Histogram,
    ) -> Result<(), Fatal> {
        self.estimate_range(range, out)
    }

    fn pause_compactions(&self, paused: bool) -> Result<(), Fatal> {
        self.set_paused(paused)
    }

    fn compact_overwritten(&self, spare: u64) -> Result<bool, Fatal> {
        self.reclaim_overwritten(spare)
    }

    fn close(&self) {
        self.cancel();
    }

    fn property(&self, name: &str) -> Option<u64> {
        self.db.property_int_value_cf(self.family(Column::Data), name).ok()?
    }

    /// RocksDB slows writers down or stops them when its flushes and compactions lag.
    fn may_wait(&self) -> bool {
        ["rocksdb.is-write-stopped", "rocksdb.actual-delayed-write-rate"]
            .iter()
            .any(|name| !matches!(self.db.property_int_value(*name), Ok(None | Some(0))))
    }

    fn groups(&self) -> Result<Vec<GroupId>, Fatal> {
        let mut groups = Vec::new();
        let mut records = self.db.raw_iterator_cf(self.family(Column::System));
        records.seek_to_first();
        while let Some(key) = records.key() {
            let Some(group) = group_of(key) else {
                return Err(Fatal::new("read the system records", format!("key {key:?}")));
            };
            groups.push(group);
            let Some(next) = group.0.checked_add(1) else {
                break;
            };
            records.seek(next.to_be_bytes());
        }
        records.status().map_err(|e| self.read_error("read the system records", &e))?;
        Ok(groups)
    }
}
