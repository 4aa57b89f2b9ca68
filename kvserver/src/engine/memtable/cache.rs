//! The record cache: small records that gets have read from the base. A hit is one lookup in a hash
//! table, where RocksDB searches a filter, an index and a block for each file.
//!
//! Each group has its own table, so a checkpoint costs nothing extra for a group that nobody reads.
//! Three rules keep a table equal to the base:
//!
//! 1. A get adds a record under the group's read lock, and only if the memtable has no change of
//!    its key. So no running checkpoint changes that key.
//! 2. A checkpoint updates the table while its sealed records still hide the keys.
//! 3. After any other change of the base or of the group's key range, the table is removed under
//!    the group's write lock.
//!
//! A full cache takes no more records. It is emptied when it has refused several times its size, so
//! data that is much larger than the cache causes few insertions.

use super::layers::Layers;
use super::records::{PREFETCH_BATCH, Records};
use super::throttle::Throttle;
use super::{STRIPES, stripe_of};
use crate::engine::moves::contains;
use bytes::Bytes;
use flotilla_raftstore::{Fatal, GroupId};
use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use std::sync::atomic::{AtomicUsize, Ordering};

/// A few larger values would take the place of many small ones.
const VALUE_BYTES_MAX: usize = 1 << 10;
/// A full cache is emptied when it has refused this many times its size.
const REFUSED_SIZES_MAX: usize = 8;

pub(super) struct RecordCache {
    /// Locked after the memtable's stripe, and never during a read of the base.
    stripes: Box<[Mutex<FxHashMap<GroupId, Table>>]>,
    bytes_max: usize,
    bytes: AtomicUsize,
    /// The size of the records that found the cache full since it was last emptied.
    refused_bytes: AtomicUsize,
}

#[derive(Default)]
struct Table {
    records: Records,
    /// The memory of records that were deleted or replaced.
    outdated_bytes: usize,
}

impl RecordCache {
    pub(super) fn new(bytes_max: usize) -> RecordCache {
        RecordCache {
            stripes: (0..STRIPES).map(|_| Mutex::default()).collect(),
            bytes_max,
            bytes: AtomicUsize::new(0),
            refused_bytes: AtomicUsize::new(0),
        }
    }

    fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    /// The value of `key`. On a miss it calls `read`. See rule 1.
    pub(super) fn get(
        &self,
        group: GroupId,
        key: &[u8],
        read: impl FnOnce() -> Result<Option<Bytes>, Fatal>,
    ) -> Result<Option<Bytes>, Fatal> {
        let stripe = &self.stripes[stripe_of(group)];
        if let Some(value) = stripe.lock().get(&group).and_then(|table| table.records.get(key)) {
            return Ok(value.map(Bytes::copy_from_slice));
        }
        let value = read()?;
        if let Some(value) = value.as_deref().filter(|value| value.len() <= VALUE_BYTES_MAX) {
            self.insert(group, key, value);
        }
        Ok(value)
    }

    /// Brings the records of up to [`PREFETCH_BATCH`] keys into the CPU cache.
    pub(super) fn prefetch(&self, group: GroupId, keys: &[Bytes]) {
        if let Some(table) = self.stripes[stripe_of(group)].lock().get(&group) {
            table.records.prefetch(keys.iter().map(|key| &key[..]));
        }
    }

    fn insert(&self, group: GroupId, key: &[u8], value: &[u8]) {
        let bytes = Records::bytes_of(key, Some(value));
        if self.bytes() + bytes <= self.bytes_max {
            let mut tables = self.stripes[stripe_of(group)].lock();
            self.set(tables.entry(group).or_default(), key, Some(value));
        } else if self.refused_bytes.fetch_add(bytes, Ordering::Relaxed)
            >= self.bytes_max.saturating_mul(REFUSED_SIZES_MAX)
        {
            self.refused_bytes.store(0, Ordering::Relaxed);
            for stripe in &self.stripes {
                let tables = std::mem::take(&mut *stripe.lock());
                tables.into_values().for_each(|table| self.release(table));
            }
        }
    }

    /// Returns the bytes of memory that it took.
    fn set(&self, table: &mut Table, key: &[u8], value: Option<&[u8]>) -> usize {
        let before = table.records.bytes();
        table.records.set(key, value);
        let added = table.records.bytes() - before;
        if added > 0 {
            self.bytes.fetch_add(added, Ordering::Relaxed);
        }
        added
    }

    /// Applies a checkpoint's `changes` to the records that are cached. See rule 2.
    pub(super) fn update(&self, group: GroupId, changes: &Layers, throttle: &Throttle<'_>) {
        let mut batch = Vec::with_capacity(PREFETCH_BATCH);
        for (records, range) in changes.iter().rev() {
            let mut changes = records.unordered().filter(|(key, _)| contains(range, key));
            loop {
                batch.clear();
                batch.extend(changes.by_ref().take(PREFETCH_BATCH));
                if batch.is_empty() {
                    break;
                }
                if !self.update_batch(group, &batch) {
                    return;
                }
                throttle.pause_if_due();
            }
        }
    }

    /// Returns whether the group still has a table.
    fn update_batch(&self, group: GroupId, batch: &[(&[u8], Option<&[u8]>)]) -> bool {
        let mut tables = self.stripes[stripe_of(group)].lock();
        let Some(table) = tables.get_mut(&group) else { return false };
        table.records.prefetch(batch.iter().map(|(key, _)| *key));
        let mut has_grown = false;
        for &(key, value) in batch {
            let Some(old) = table.records.get(key) else { continue };
            let old_bytes = Records::bytes_of(key, old);
            let added = self.set(table, key, value);
            has_grown |= added > 0;
            if added > 0 || value.is_none() {
                table.outdated_bytes += old_bytes;
            }
        }
        let is_too_large = has_grown && self.bytes() > self.bytes_max;
        if !is_too_large && table.outdated_bytes <= table.records.bytes() / 2 {
            return true;
        }
        drop(tables);
        self.remove(group);
        false
    }

    /// Removes the group's table. See rule 3.
    pub(super) fn remove(&self, group: GroupId) {
        let table = self.stripes[stripe_of(group)].lock().remove(&group);
        table.into_iter().for_each(|table| self.release(table));
    }

    fn release(&self, table: Table) {
        self.bytes.fetch_sub(table.records.bytes(), Ordering::Relaxed);
    }
}

#[cfg(test)]
#[path = "cache_test.rs"]
mod tests;
