//! One RocksDB for all groups: column families `data` and `system`.
//!
//! It is the base below a memtable (`checkpoint.rs`). It ingests large checkpoints as SST files, and
//! small ones go through its write-ahead log (WAL).
//!
//! After a crash the WAL is read up to its first bad record (`PointInTime`), which gives a prefix of
//! the writes. Each write holds a group's data and applied state together, so the Raft log replays
//! the rest. That also opens a directory in which a release up to 0.5 has written each batch
//! directly, without a memtable.
//!
//! - `open.rs`: opens the database and checks its format; `options.rs` tunes it.
//! - `read.rs`: gets, scans and views.
//! - `damage.rs`: records damage, and rewrites the data without it.
//! - `compaction.rs`: manual compactions, and what the files say of deleted records.
//! - `survey.rs`: measures whether a compaction of the upper levels fits on a nearly full disk.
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
mod packed;
mod read;
mod survey;
mod system_changes;

pub use checkpoint::RocksBase;
pub(crate) use options::COMPACTION_BYTES_MAX;
pub use options::reserve_bytes_min;

use crate::engine::{Column, GroupChanges, View, group_of};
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
    surveys: Mutex<survey::Surveys>,
    /// Held while records are ingested: one region at a time.
    ingest: Mutex<ingest::IngestWriter>,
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

    /// Writes the changes atomically and durably, while no memtable is over the database.
    pub(crate) fn write(&self, batch: &[GroupChanges]) -> Result<(), Fatal> {
        let mut write = WriteBatch::default();
        for change in batch.iter().flat_map(|group| &group.changes) {
            let family = self.family(change.column);
            match &change.value {
                Some(value) => write.put_cf(family, &change.key, value),
                None => write.delete_cf(family, &change.key),
            }
        }
        self.write_synced(write)
    }

    /// The current state of all groups, while no memtable is over the database.
    pub(crate) fn view(&self) -> impl View + '_ {
        self.pinned()
    }

    /// Every group that has a record in `system`, ascending.
    pub(crate) fn groups(&self) -> Result<Vec<GroupId>, Fatal> {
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
