//! Gets and scans, of the current state or of a snapshot. Any thread may call them.

use super::packed::{PackedMap, Packer};
use super::{KEY_AFTER_ALL, LOWEST_KEY, RocksEngine};
use crate::engine::memtable::BaseSnapshot;
use crate::engine::{
    Column, Frozen, KeyRange, Order, PageBuilder, Pair, View, Visitor, tombstones,
};
use bytes::Bytes;
use flotilla_raftstore::Fatal;
use rocksdb::perf::{PerfContext, PerfMetric, PerfStatsLevel, set_perf_stats};
use rocksdb::{ErrorKind, ReadOptions, ReadTier, Snapshot};

impl RocksEngine {
    /// Every record of `system`.
    pub(super) fn system_records(&self) -> Result<PackedMap, Fatal> {
        let mut records = Packer::default();
        let mut options = ReadOptions::default();
        options.fill_cache(false);
        self.scan(Column::System, options, &[], &mut |key, value| {
            records.push(key, value);
            true
        })?;
        Ok(records.finish())
    }

    /// The value of `key` in `data` right now.
    pub(super) fn get_data(&self, key: &[u8]) -> Result<Option<Bytes>, Fatal> {
        self.get(Column::Data, ReadOptions::default(), key)
    }

    /// The same from memory; `None` if that needs the disk.
    pub(super) fn get_cached(&self, key: &[u8]) -> Result<Option<Option<Bytes>>, Fatal> {
        match self.db.get_pinned_cf_opt(self.family(Column::Data), key, &self.cached) {
            Ok(value) => Ok(Some(value.map(|value| Bytes::copy_from_slice(&value)))),
            Err(e) if e.kind() == ErrorKind::Incomplete => Ok(None),
            Err(e) => Err(self.read_error("read from the KV database", &e)),
        }
    }

    /// Scans `data` from memory; `false` if it has stopped where it needs the disk, or after
    /// `skips_max` tombstones and old versions in a row.
    pub(super) fn visit_cached(
        &self,
        (start, end): (&[u8], &[u8]),
        order: Order,
        skips_max: Option<u64>,
        take: Visitor<'_>,
    ) -> Result<bool, Fatal> {
        let mut options = from_memory(up_to(end));
        if let Some(skips_max) = skips_max {
            options.set_max_skippable_internal_keys(skips_max);
        }
        match self.iterate(Column::Data, options, start, order, take) {
            Ok(()) => Ok(true),
            Err(e) if e.kind() == ErrorKind::Incomplete => Ok(false),
            Err(e) => Err(self.read_error("scan the KV database", &e)),
        }
    }

    /// Passes the current records of `[start, end)` in `data` to `take`, until that returns
    /// `false`.
    pub(super) fn scan_data(
        &self,
        start: &[u8],
        end: &[u8],
        take: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) -> Result<(), Fatal> {
        self.scan(Column::Data, up_to(end), start, take)
    }

    /// The same for all records from `start` on, which would push the blocks that clients read out of
    /// the cache.
    pub(super) fn scan_uncached(&self, start: &[u8], take: Visitor<'_>) -> Result<(), Fatal> {
        let mut options = ReadOptions::default();
        options.fill_cache(false);
        self.scan(Column::Data, options, start, take)
    }

    /// Of the records of `[start, end)` in `data`, if there are any.
    pub(super) fn first_and_last_key(
        &self,
        start: &[u8],
        end: &[u8],
    ) -> Result<Option<(Bytes, Bytes)>, Fatal> {
        let mut options = up_to(end);
        options.set_iterate_lower_bound(start.max(LOWEST_KEY));
        let mut records = self.db.raw_iterator_cf_opt(self.family(Column::Data), options);
        records.seek_to_first();
        let keys = records.key().map(Bytes::copy_from_slice).and_then(|first| {
            records.seek_to_last();
            Some((first, Bytes::copy_from_slice(records.key()?)))
        });
        records.status().map(|()| keys).map_err(|e| self.read_error("scan the KV database", &e))
    }

    /// Bytes of `[start, end)` in the files of `data`, by their indexes.
    pub(super) fn approximate_bytes(&self, start: &[u8], end: &[u8]) -> u64 {
        let end = if end.is_empty() { &KEY_AFTER_ALL[..] } else { end };
        let range = rocksdb::Range::new(start.max(LOWEST_KEY), end);
        self.db.get_approximate_sizes_cf(self.family(Column::Data), &[range]).iter().sum()
    }

    /// A snapshot of the database.
    pub(super) fn pinned(&self) -> RocksView<'_> {
        RocksView { engine: self, snapshot: self.db.snapshot() }
    }

    fn get(
        &self,
        column: Column,
        options: ReadOptions,
        key: &[u8],
    ) -> Result<Option<Bytes>, Fatal> {
        self.db
            .get_pinned_cf_opt(self.family(column), key, &options)
            .map(|value| value.map(|value| Bytes::copy_from_slice(&value)))
            .map_err(|e| self.read_error("read from the KV database", &e))
    }

    fn scan(
        &self,
        column: Column,
        options: ReadOptions,
        start: &[u8],
        take: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) -> Result<(), Fatal> {
        self.iterate(column, options, start, Order::Ascending, take)
            .map_err(|e| self.read_error("scan the KV database", &e))
    }

    fn iterate(
        &self,
        column: Column,
        mut options: ReadOptions,
        start: &[u8],
        order: Order,
        take: Visitor<'_>,
    ) -> Result<(), rocksdb::Error> {
        // A range delete hides the damaged blocks below it, but none covers the key below all user
        // keys.
        let start = match column {
            Column::Data => start.max(LOWEST_KEY),
            Column::System => start,
        };
        if order == Order::Descending {
            options.set_iterate_lower_bound(start);
        }
        let mut records = self.db.raw_iterator_cf_opt(self.family(column), options);
        let mut counter = TombstoneCounter::new();
        match order {
            Order::Ascending => records.seek(start),
            Order::Descending => records.seek_to_last(),
        }
        counter.count();
        while let Some((key, value)) = records.item() {
            if !take(key, value) {
                return Ok(());
            }
            match order {
                Order::Ascending => records.next(),
                Order::Descending => records.prev(),
            }
            counter.count();
        }
        records.status()
    }
}

/// Passes RocksDB's count of the tombstones that this thread has stepped over to [`tombstones`].
struct TombstoneCounter {
    context: PerfContext,
    counted: u64,
}

impl TombstoneCounter {
    fn new() -> Self {
        set_perf_stats(PerfStatsLevel::EnableCount);
        let context = PerfContext::default();
        let counted = context.metric(PerfMetric::InternalDeleteSkippedCount);
        TombstoneCounter { context, counted }
    }

    /// Call it after each move of an iterator.
    fn count(&mut self) {
        let now = self.context.metric(PerfMetric::InternalDeleteSkippedCount);
        tombstones::count_in_base(now.saturating_sub(std::mem::replace(&mut self.counted, now)));
    }
}

/// Reads that fail with `Incomplete` where they would read the disk.
pub(super) fn from_memory(mut options: ReadOptions) -> ReadOptions {
    options.set_read_tier(ReadTier::BlockCache);
    // Otherwise the last scan of a compacted file deletes it.
    options.set_background_purge_on_iterator_cleanup(true);
    options
}

/// Reads that end before `end`; empty = at the end.
fn up_to(end: &[u8]) -> ReadOptions {
    let mut options = ReadOptions::default();
    if !end.is_empty() {
        options.set_iterate_upper_bound(end);
    }
    options
}

/// A key range in a snapshot of the database.
pub(super) struct FrozenRocks<'a>(pub(super) RocksView<'a>, pub(super) KeyRange);

impl Frozen for FrozenRocks<'_> {
    fn visit(&self, take: Visitor<'_>) -> Result<(), Fatal> {
        let FrozenRocks(view, KeyRange { start, end }) = self;
        let mut options = up_to(end);
        options.set_snapshot(&view.snapshot);
        // A whole region would push the blocks that clients read out of the cache.
        options.fill_cache(false);
        view.engine.scan(Column::Data, options, start, take)
    }
}

/// The `data` of a snapshot of the database.
pub(super) struct RocksSnapshot<'a>(pub(super) RocksView<'a>);

impl BaseSnapshot for RocksSnapshot<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Fatal> {
        self.0.get(Column::Data, key)
    }

    fn visit(&self, range: (&[u8], &[u8]), order: Order, take: Visitor<'_>) -> Result<(), Fatal> {
        self.0.visit(range.0, range.1, order, take)
    }
}

/// A snapshot of the database.
pub(super) struct RocksView<'a> {
    engine: &'a RocksEngine,
    snapshot: Snapshot<'a>,
}

impl View for RocksView<'_> {
    fn get(&self, column: Column, key: &[u8]) -> Result<Option<Bytes>, Fatal> {
        let mut options = ReadOptions::default();
        options.set_snapshot(&self.snapshot);
        self.engine.get(column, options, key)
    }

    fn scan(
        &self,
        column: Column,
        start: &[u8],
        end: &[u8],
        limit: usize,
        bytes_max: usize,
    ) -> Result<(Vec<Pair>, bool), Fatal> {
        let mut options = up_to(end);
        options.set_snapshot(&self.snapshot);
        let mut page = PageBuilder::new(limit, bytes_max);
        let mut more = false;
        self.engine.scan(column, options, start, &mut |key, value| {
            more = !page.push(key, value);
            !more
        })?;
        Ok((page.pairs, more))
    }

    fn visit(
        &self,
        start: &[u8],
        end: &[u8],
        order: Order,
        take: Visitor<'_>,
    ) -> Result<(), Fatal> {
        let (engine, mut options) = (self.engine, up_to(end));
        options.set_snapshot(&self.snapshot);
        engine
            .iterate(Column::Data, options, start, order, take)
            .map_err(|e| engine.read_error("scan the KV database", &e))
    }
}
