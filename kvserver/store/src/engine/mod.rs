//! The interface to the storage of the data: RocksDB, memory, or the simulator's disk.
//!
//! One key space shared by all regions, so a split moves no data. An engine knows columns
//! and bytes; records, revisions and regions belong to the state machine above it.
//!
//! - `memtable/`: a bounded memtable over a base, which gets checkpoints.
//! - `rocks/`: one RocksDB for all groups, as a base.
//! - `memory/`: a base in memory, dumped to files.
//! - `misses.rs`, `loader.rs`: reads that leave the disk to a pool of threads.
//! - `invariants.rs`: which keys a group may write.
//! - `moves.rs`: key ranges that pass from one group to another.
//! - `frozen.rs`: a key range at one moment, for long reads.
//! - `histogram.rs`: how many records a range has, and where.
//! - `empty_ranges.rs`, `tombstones.rs`: key ranges that scans seek past, and what tombstones cost.

pub(crate) mod empty_ranges;
mod frozen;
mod histogram;
mod invariants;
mod loader;
mod memory;
pub mod memtable;
mod misses;
pub mod moves;
mod rocks;
pub(crate) mod tombstones;

pub use flotilla_client::KeyRange;
pub use frozen::Frozen;
pub use histogram::{Amount, Histogram};
pub use loader::{Loader, Priority};
pub use memory::MemoryBase;
#[doc(hidden)]
pub use memtable as table;
pub use memtable::MemtableEngine;
pub use misses::ATTEMPTS_MAX;
pub use misses::{Extent, Miss, Misses, Views};
pub use moves::RangeMove;
pub(crate) use rocks::COMPACTION_BYTES_MAX;
pub use rocks::reserve_bytes_min;
pub use rocks::{RocksBase, RocksEngine};

use bytes::Bytes;
use flotilla_raftstore::log::LOST_FILES_ADVICE;
use flotilla_raftstore::{Fatal, GroupId};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Why an engine's folder cannot be opened. Nothing was changed in it.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// Another process, or this one, has it open.
    #[error("KV data {}: in use by another process; stop it first", .dir.display())]
    InUse {
        /// The folder.
        dir: PathBuf,
    },
    /// Written by a newer version.
    #[error(
        "KV data {}: format {found}, this program knows up to {known}; use the newer program",
        .dir.display()
    )]
    NewerFormat {
        /// The folder.
        dir: PathBuf,
        /// Its format.
        found: String,
        /// The newest one that this program reads.
        known: u32,
    },
    /// Checksums or structure are wrong.
    #[error("KV data {} is damaged beyond single regions: {reason}; {LOST_FILES_ADVICE}", .dir.display())]
    Damaged {
        /// The folder.
        dir: PathBuf,
        /// What is wrong, and where.
        reason: String,
    },
    /// There is no space to rewrite the data without its damaged records.
    #[error(
        "KV data {}: to leave out what was found damaged needs {needed_mib} MiB, {free_mib} MiB \
         are free; free some space on its disk and start the store again",
        .dir.display()
    )]
    NoSpace {
        /// The folder.
        dir: PathBuf,
        /// Space that all readable records take, in MiB.
        needed_mib: u64,
        /// Free space, in MiB.
        free_mib: u64,
    },
    /// The system refused.
    #[error("KV data {}: {reason}", .dir.display())]
    Io {
        /// The folder.
        dir: PathBuf,
        /// The system's answer.
        reason: String,
    },
}

impl OpenError {
    pub(crate) fn io(dir: &Path, reason: impl std::fmt::Display) -> Self {
        OpenError::Io { dir: dir.to_owned(), reason: reason.to_string() }
    }

    fn damaged(dir: &Path, reason: impl std::fmt::Display) -> Self {
        OpenError::Damaged { dir: dir.to_owned(), reason: reason.to_string() }
    }

    /// The error for a read of the folder's data that failed.
    pub(crate) fn from_fatal(dir: &Path, error: &Fatal) -> Self {
        if error.damage { Self::damaged(dir, error) } else { Self::io(dir, error) }
    }
}

impl From<OpenError> for Fatal {
    fn from(error: OpenError) -> Self {
        Fatal::new("open the KV data", error)
    }
}

/// Bytes of records that one write of [`Engine::delete_range`] deletes: less than a millisecond of
/// work.
const DELETE_BATCH_BYTES: usize = 256 << 10;
/// Bytes of records of one write of [`Engine::ingest`].
const INGEST_BATCH_BYTES: usize = 1 << 20;

/// The size of both caches together, for an engine that is opened without one.
pub const CACHE_BYTES: usize = 256 << 20;

/// The memory and the disk space that a RocksDB database may count on.
#[derive(Clone, Copy, Debug)]
pub struct RocksLimits {
    /// The size of its caches together.
    pub cache_bytes: usize,
    /// The free space that the store keeps, if that is not the default. Compactions must fit into it.
    pub disk_reserve_bytes: Option<u64>,
}

impl RocksLimits {
    /// Caches of `cache_bytes`, and the default reserve.
    #[must_use]
    pub fn with_caches(cache_bytes: usize) -> RocksLimits {
        RocksLimits { cache_bytes, disk_reserve_bytes: None }
    }
}

/// Where a key lives.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Column {
    /// User records. Their keys are not empty.
    Data,
    /// System records of a group (applied state, region meta): out of reach of user keys. Every
    /// key begins with the group's id, 8 bytes big endian.
    System,
}

/// Bytes of the group's id at the front of every `System` key.
pub const GROUP_BYTES: usize = 8;

/// The `System` key of `group` that has the byte `what` after the id.
#[must_use]
pub fn system_key(group: GroupId, what: u8) -> Bytes {
    let mut key = [0; GROUP_BYTES + 1];
    key[..GROUP_BYTES].copy_from_slice(&group.0.to_be_bytes());
    key[GROUP_BYTES] = what;
    Bytes::copy_from_slice(&key)
}

/// The group that a `System` key belongs to; `None` when it is too short to be one.
#[must_use]
pub fn group_of(key: &[u8]) -> Option<GroupId> {
    let id = key.get(..GROUP_BYTES)?;
    Some(GroupId(u64::from_be_bytes(id.try_into().expect("eight bytes"))))
}

/// One change. `value` `None` deletes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// Column of the key.
    pub column: Column,
    /// The key. An engine that keeps it copies it: it may be a slice of a large log entry.
    pub key: Bytes,
    /// The new value; `None` deletes.
    pub value: Option<Bytes>,
}

/// All changes of one group in one atomic write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupChanges {
    /// The group whose range the `Data` keys belong to.
    pub group: GroupId,
    /// In order; a later change of a key wins.
    pub changes: Vec<Change>,
}

/// A record seen by a scan.
pub type Pair = (Bytes, Bytes);

/// The direction of a scan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Order {
    /// From the start of its range.
    Ascending,
    /// From the end.
    Descending,
}

/// Gets key and value of one record after the other, until it returns `false`.
pub type Visitor<'a> = &'a mut dyn FnMut(&[u8], &[u8]) -> bool;

impl Order {
    /// Passes ascending `records` to `take` in this order.
    fn visit<K: AsRef<[u8]>>(
        self,
        mut records: impl DoubleEndedIterator<Item = (K, K)>,
        take: Visitor<'_>,
    ) {
        let take = |(key, value): (K, K)| take(key.as_ref(), value.as_ref());
        match self {
            Order::Ascending => records.all(take),
            Order::Descending => records.rev().all(take),
        };
    }
}

/// Records that an engine is to ingest, ascending; nothing comes after an error.
pub type RecordIter<'a> = &'a mut dyn Iterator<Item = Result<Pair, Fatal>>;

/// Estimates for a key range, by which it is decided whether a compaction is worthwhile.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RangeStats {
    /// Deleted records that still take space.
    pub deleted: u64,
    /// All records, the deleted ones included.
    pub records: u64,
    /// Bytes that all of them take on disk.
    pub bytes: u64,
    /// The part of `bytes` in the upper levels, which the compaction of any range rewrites.
    pub upper_bytes: u64,
    /// The part of `bytes` that one compaction below the upper levels may rewrite.
    pub step_bytes: u64,
    /// The range has at most so many tombstones, in files or not. `None` if that is not known.
    pub tombstones_max: Option<u64>,
}

/// Storage of the KV state machine.
///
/// To be correct, an implementation must apply each [`GroupChanges`] atomically, for views and
/// for crashes, and all of one `write` in order, and recover after a crash to a prefix of the
/// writes of each group that holds everything written before the last `sync`.
pub trait Engine: Send + Sync {
    /// Applies the changes; visible to later views when it returns, durable after the next
    /// `sync`. At most one element per group; one caller per group at a time.
    fn write(&self, batch: &[GroupChanges]) -> Result<(), Fatal>;

    /// A [`write`](Self::write) followed by `moves`, in their order, as one step for views, pins and
    /// crashes: the groups that `moves` name recover together, all from before it or all from after
    /// it. No record is rewritten. Default: `write`, for an engine with one key space that writes a
    /// whole batch atomically.
    fn write_and_move(&self, batch: &[GroupChanges], _moves: &[RangeMove]) -> Result<(), Fatal> {
        self.write(batch)
    }

    /// Makes all earlier writes durable. Blocks on the disk; runs beside `write`.
    fn sync(&self) -> Result<(), Fatal>;

    /// A [`sync`](Self::sync) that nobody waits for: it may be throttled more.
    fn sync_in_background(&self) -> Result<(), Fatal> {
        self.sync()
    }

    /// Requests wait until all earlier writes are durable: no sync is throttled until then, not even
    /// one that has begun.
    fn hurry(&self) {}

    /// Lets long work pause while `lacks_core` holds. Without this call, it never pauses.
    fn throttle_while(&self, _lacks_core: memtable::LacksCore) {}

    /// The current state of `group`. Hold it briefly: it may block `write`.
    fn view(&self, group: GroupId) -> Box<dyn View + '_>;

    /// A [`view`](Self::view) that does not wait for the disk. A read that would is added to `misses`,
    /// and its result is wrong. Default: `view`.
    fn cached_view<'a>(&'a self, group: GroupId, _misses: &'a Misses) -> Box<dyn View + 'a> {
        self.view(group)
    }

    /// A [`cached_view`](Self::cached_view) for a read that must be short. Its scans do a bounded amount of work
    /// besides their records. Beyond it they note a miss, and the view [gives up](View::has_given_up).
    /// Default: `cached_view`, for an engine whose views block nobody.
    fn bounded_view<'a>(&'a self, group: GroupId, misses: &'a Misses) -> Box<dyn View + 'a> {
        self.cached_view(group, misses)
    }

    /// The current state of `group` for a read that may take long: it blocks nobody, also while it reads
    /// the disk. Of `System` it may have only the records with the `system_keys`. The calling thread must
    /// hold no other view until it has dropped this one. Default: `view`.
    fn detached_view(
        &self,
        group: GroupId,
        _system_keys: &[Bytes],
    ) -> Result<Box<dyn View + '_>, Fatal> {
        Ok(self.view(group))
    }

    /// Reads the blocks of `miss` into the cache, until `take` refuses a record. The records may be
    /// outdated. Blocks on the disk, and holds no lock. Default: nothing.
    fn load(&self, _group: GroupId, _miss: &Miss, _take: Visitor<'_>) -> Result<(), Fatal> {
        Ok(())
    }

    /// A view of `group` that may be held for long, since it blocks nobody. It shows the current
    /// state or an earlier one, but none from before the last `sync` that has returned. Blocks on
    /// the disk.
    fn pin(&self, group: GroupId) -> Result<Box<dyn View + '_>, Fatal>;

    /// The current `Data` records of `group` in `range`. The result blocks nobody. Apply may call
    /// this: the engines of a store neither copy records nor read the disk. Default: copies them all.
    fn freeze(&self, group: GroupId, range: &KeyRange) -> Result<Box<dyn Frozen + '_>, Fatal> {
        let view = self.view(group);
        let (all, _) = view.scan(Column::Data, &range.start, &range.end, usize::MAX, usize::MAX)?;
        Ok(Box::new(all))
    }

    /// Pins of the current state of all `groups`, in their order. The state is that between two calls:
    /// `ready`, which may wait briefly, and `fixed`. Slow work happens before or after both. If `ready`
    /// returns `false`, nothing is pinned. Default: for an engine whose pins are current and cheap.
    fn pin_together(
        &self,
        groups: &[GroupId],
        ready: &mut dyn FnMut() -> bool,
        fixed: &mut dyn FnMut(),
    ) -> Result<Vec<Box<dyn View + '_>>, Fatal> {
        if !ready() {
            return Ok(Vec::new());
        }
        let views = groups.iter().map(|group| self.pin(*group)).collect();
        fixed();
        views
    }

    /// Deletes every record of `[start, end)` (`end` empty = to the end) in `Data`, also unreadable
    /// ones. The caller sees to it that nobody else uses the group meanwhile. Afterwards another
    /// group may use the range. Durable after the next `sync`. Blocks on the disk. Default: scans and
    /// deletes, for an engine whose records are always readable.
    fn delete_range(&self, group: GroupId, start: &[u8], end: &[u8]) -> Result<(), Fatal> {
        delete_range_by_scan(self, group, start, end, &mut || {})
    }

    /// Adds many ascending records to `Data`, in a range where `group` has none, or only deleted
    /// ones. The caller sees to it that nobody else uses the group meanwhile. Everything written
    /// before is durable before the first of them; a crash leaves some of them, and all are durable
    /// after the next `sync`. An error of `records` ends it, and the engine can still be used.
    /// Blocks on the disk, for long, but delays no other group. Default: ordinary writes in
    /// batches.
    fn ingest(&self, group: GroupId, records: RecordIter<'_>) -> Result<(), Fatal> {
        ingest_by_writing(self, group, records)
    }

    /// Compacts `[start, end)`, so that the records deleted so far take no space any more; `false`
    /// when it was not completed. Blocks on the disk, for long; runs in parallel to everything else, and
    /// ends soon after [`Engine::close`]. Default: does nothing, for an engine whose deleted
    /// records take no space.
    fn compact_range(&self, _start: &[u8], _end: &[u8]) -> Result<bool, Fatal> {
        Ok(true)
    }

    /// Whether [`Self::compact_range`] is known to write at most `spare` bytes for the upper levels. If
    /// their files are larger, it takes several calls to measure that. Blocks on the disk. Default: yes.
    fn upper_levels_fit(&self, _spare: u64) -> Result<bool, Fatal> {
        Ok(true)
    }

    /// Stops the engine's own compactions, or starts them again. During a pause, other compactions
    /// take smaller steps. Default: does nothing.
    fn pause_compactions(&self, _paused: bool) -> Result<(), Fatal> {
        Ok(())
    }

    /// While compactions are paused, does one step towards a compaction of the upper levels that drops
    /// overwritten or deleted records, and whose output fits into `spare` bytes. Returns whether this step
    /// has completed one. Blocks on the disk. Default: does nothing, for an engine in which they take no space.
    fn compact_overwritten(&self, _spare: u64) -> Result<bool, Fatal> {
        Ok(false)
    }

    /// Reads `range` of `group` up to its first record, so that later scans can seek past the
    /// tombstones before it. Default: does nothing, for an engine that does not remember them.
    fn skip_tombstones(&self, _group: GroupId, _range: &KeyRange) {}

    /// Estimates for each of `ranges`, which are ascending and do not overlap. Only what is in
    /// files counts, so a restart changes nothing. Default: zeros.
    fn range_stats(&self, ranges: &[KeyRange]) -> Result<Vec<RangeStats>, Fatal> {
        Ok(vec![RangeStats::default(); ranges.len()])
    }

    /// Fills the empty `out` with an estimate of the `Data` records of `group` in `range`. Blocks on
    /// the disk. Default: reads them all.
    fn estimate(
        &self,
        group: GroupId,
        KeyRange { start, end }: &KeyRange,
        out: &mut Histogram,
    ) -> Result<(), Fatal> {
        let (all, _) = self.view(group).scan(Column::Data, start, end, usize::MAX, usize::MAX)?;
        all.iter().for_each(|(key, value)| out.push(key, Amount::of(key, value)));
        Ok(())
    }

    /// Cancels compactions, because the process is about to end. Nothing is written afterwards.
    fn close(&self) {}

    /// Every group that has a `System` record, ascending. Read at start.
    fn groups(&self) -> Result<Vec<GroupId>, Fatal>;

    /// Whether a `write` now might wait for the disk for long.
    fn may_wait(&self) -> bool {
        false
    }

    /// Whether a `write` to `group` now would wait longer than `patience` for the group's lock. It may
    /// block for so long. The answer is a hint: the lock can be taken or released right afterwards.
    fn is_busy(&self, _group: GroupId, _patience: std::time::Duration) -> bool {
        false
    }

    /// A numeric property of RocksDB's data column family. `None` for other engines. May block.
    fn property(&self, _name: &str) -> Option<u64> {
        None
    }

    /// Its metrics, for `/metrics`.
    fn metrics(&self) -> prometheus::Registry {
        prometheus::Registry::new()
    }
}

/// [`Engine::delete_range`] of an engine whose records can be read. `written` is called after each
/// write.
fn delete_range_by_scan<E: Engine + ?Sized>(
    engine: &E,
    group: GroupId,
    start: &[u8],
    end: &[u8],
    written: &mut dyn FnMut(),
) -> Result<(), Fatal> {
    let delete = |key| Change { column: Column::Data, key, value: None };
    let mut start = start.to_vec();
    loop {
        let (page, more) =
            engine.view(group).scan(Column::Data, &start, end, usize::MAX, DELETE_BATCH_BYTES)?;
        // Go on behind the deleted records: until they are compacted, a scan has to skip their
        // tombstones.
        if let Some((last, _)) = page.last() {
            start.clear();
            start.extend_from_slice(last);
            start.push(0);
        }
        let changes = page.into_iter().map(|(key, _)| delete(key)).collect();
        engine.write(&[GroupChanges { group, changes }])?;
        written();
        if !more {
            return Ok(());
        }
    }
}

/// [`Engine::ingest`] of an engine that cannot ingest files. Syncs before the memtable is full, so
/// that others who write never wait.
fn ingest_by_writing<E: Engine + ?Sized>(
    engine: &E,
    group: GroupId,
    records: RecordIter<'_>,
) -> Result<(), Fatal> {
    let (mut changes, mut bytes) = (Vec::new(), 0);
    loop {
        let record = records.next().transpose()?;
        let ended = record.is_none();
        if let Some((key, value)) = record {
            bytes += key.len() + value.len();
            changes.push(Change { column: Column::Data, key, value: Some(value) });
        }
        if bytes >= INGEST_BATCH_BYTES || (ended && !changes.is_empty()) {
            if engine.may_wait() {
                engine.sync()?;
            }
            let changes = std::mem::take(&mut changes);
            engine.write(&[GroupChanges { group, changes }])?;
            bytes = 0;
        }
        if ended {
            return Ok(());
        }
    }
}

/// [`open_rocks_with`] with 256 MiB of caches.
pub fn open_rocks(dir: &Path, table_bytes_max: usize) -> Result<Arc<dyn Engine>, OpenError> {
    open_rocks_with(dir, table_bytes_max, RocksLimits::with_caches(CACHE_BYTES))
}

/// Opens the database in `dir`, created if it does not exist, below a memtable of up to
/// `table_bytes_max` bytes. The block cache and the record cache get half of the caches' bytes each.
pub fn open_rocks_with(
    dir: &Path,
    table_bytes_max: usize,
    limits: RocksLimits,
) -> Result<Arc<dyn Engine>, OpenError> {
    let cache_bytes = limits.cache_bytes / 2;
    let base = RocksBase::open_with(dir, RocksLimits { cache_bytes, ..limits })?;
    let memtable = MemtableEngine::new(Box::new(base), table_bytes_max);
    with_flusher(dir, memtable.with_record_cache(cache_bytes))
}

/// Opens memory that is dumped to files in `dir`, created if it does not exist, below a memtable of
/// up to `table_bytes_max` bytes.
pub fn open_memory(dir: &Path, table_bytes_max: usize) -> Result<Arc<dyn Engine>, OpenError> {
    with_flusher(dir, MemtableEngine::new(Box::new(MemoryBase::open(dir)?), table_bytes_max))
}

fn with_flusher(dir: &Path, memtable: MemtableEngine) -> Result<Arc<dyn Engine>, OpenError> {
    Ok(Arc::new(memtable.with_flusher().map_err(|e| OpenError::io(dir, e))?))
}

/// Deletes a file that may exist.
fn remove_if_exists(file: &Path) -> io::Result<()> {
    match std::fs::remove_file(file) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => Err(e),
        _ => Ok(()),
    }
}

/// A consistent view of one group: every write is seen completely or not at all.
pub trait View {
    /// The value of `key`, if any.
    fn get(&self, column: Column, key: &[u8]) -> Result<Option<Bytes>, Fatal>;

    /// Announces gets of a few `Data` keys, so that their CPU cache misses overlap. It changes no
    /// result. Default: nothing.
    fn prefetch(&self, _keys: &[Bytes]) {}

    /// Whether a scan of an [`Engine::bounded_view`] has reached the bound. No load helps then: the read
    /// needs an [`Engine::detached_view`].
    fn has_given_up(&self) -> bool {
        false
    }

    /// Records of `[start, end)`, ascending (`end` empty = to the end), at most `limit` of them
    /// and at most `bytes_max` of keys and values together, but at least one if there is one and
    /// `limit` is not 0. The flag says that more follow.
    fn scan(
        &self,
        column: Column,
        start: &[u8],
        end: &[u8],
        limit: usize,
        bytes_max: usize,
    ) -> Result<(Vec<Pair>, bool), Fatal>;

    /// Passes the `Data` records of `[start, end)`, which is not reversed, to `take`. Default: reads them
    /// all first.
    fn visit(
        &self,
        start: &[u8],
        end: &[u8],
        order: Order,
        take: Visitor<'_>,
    ) -> Result<(), Fatal> {
        let (all, _) = self.scan(Column::Data, start, end, usize::MAX, usize::MAX)?;
        order.visit(all.into_iter(), take);
        Ok(())
    }

    /// A [`visit`](Self::visit) that says how much to load after a miss.
    fn visit_page(
        &self,
        (start, end): (&[u8], &[u8]),
        order: Order,
        _extent: Extent,
        take: Visitor<'_>,
    ) -> Result<(), Fatal> {
        self.visit(start, end, order, take)
    }
}

/// Collects a scan's records up to its limits.
struct PageBuilder {
    pairs: Vec<Pair>,
    limit: usize,
    bytes_left: usize,
}

impl PageBuilder {
    fn new(limit: usize, bytes_max: usize) -> Self {
        PageBuilder { pairs: Vec::new(), limit, bytes_left: bytes_max }
    }

    /// Adds the record; `false` when the page is full and ends before it.
    fn push(&mut self, key: &[u8], value: &[u8]) -> bool {
        let bytes = key.len() + value.len();
        let full = bytes > self.bytes_left && !self.pairs.is_empty();
        if full || self.pairs.len() == self.limit {
            return false;
        }
        self.bytes_left = self.bytes_left.saturating_sub(bytes);
        self.pairs.push((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
        true
    }
}

#[cfg(test)]
#[path = "engine_test.rs"]
pub(crate) mod tests;
