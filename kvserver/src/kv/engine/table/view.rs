//! Reads through a memtable: active records, then sealed ones, then the base.
//!
//! A view holds its group's lock, so that neither active nor sealed records change. The base may
//! get the checkpoint of the sealed records meanwhile, but that changes only what they hide. So all
//! three together are a consistent state, without a snapshot of the base.

use super::Stripe;
use super::base::Base;
use super::records::{Offset, Records};
use crate::kv::engine::moves::{contains, is_before};
use crate::kv::engine::{Column, KeyRange, PageBuilder, Pair, View};
use bytes::Bytes;
use flotilla_raftstore::{Fatal, GroupId, planted};
use parking_lot::RwLockReadGuard;
use std::sync::Arc;

/// A consistent view of one group.
pub struct MemtableView<'a> {
    pub(super) stripe: RwLockReadGuard<'a, Stripe>,
    pub(super) group: GroupId,
    pub(super) base: &'a dyn Base,
}

impl MemtableView<'_> {
    /// The memtable's records of a column, the newest first.
    pub(super) fn layers(&self, column: Column) -> impl Iterator<Item = Layer<'_>> {
        self.stripe.get(&self.group).into_iter().flat_map(move |group| group.layers(column))
    }
}

/// A table, and the range of it that belongs to the group.
type Layer<'a> = (&'a Records, &'a KeyRange);

/// The newest change of `key`; `Some(None)`: deleted.
pub(super) fn newest<'a>(
    layers: impl Iterator<Item = Layer<'a>>,
    key: &[u8],
) -> Option<Option<&'a [u8]>> {
    layers.filter(|(_, range)| contains(range, key)).find_map(|(records, _)| records.get(key))
}

impl View for MemtableView<'_> {
    fn get(&self, column: Column, key: &[u8]) -> Result<Option<Bytes>, Fatal> {
        let found = newest(self.layers(column), key);
        planted!("delete_hides_nothing", let found = found.filter(Option::is_some));
        match found {
            None => self.base.get(self.group, column, key),
            Some(value) => Ok(value.map(Bytes::copy_from_slice)),
        }
    }

    fn scan(
        &self,
        column: Column,
        start: &[u8],
        end: &[u8],
        limit: usize,
        bytes_max: usize,
    ) -> Result<(Vec<Pair>, bool), Fatal> {
        let mut above = Merge::new(self.layers(column).collect(), start, end);
        let mut page = PageBuilder::new(limit, bytes_max);
        let mut more = false;
        self.base.scan(self.group, column, start, end, &mut |key, value| {
            more = !above.push_below(Some(key), &mut page)
                || !above.hides(key) && !page.push(key, value);
            !more
        })?;
        more = more || !above.push_below(None, &mut page);
        Ok((page.pairs, more))
    }
}

/// The records of all layers of a range, ascending.
struct Merge<'a> {
    layers: Vec<Layer<'a>>,
    cursors: Vec<Cursor<'a>>,
    end: &'a [u8],
    /// The smallest key that is left.
    head: Option<&'a [u8]>,
}

struct Cursor<'a> {
    records: &'a Records,
    run: Arc<[Offset]>,
    next: usize,
    /// Where the layer ends.
    end: &'a [u8],
}

impl<'a> Cursor<'a> {
    fn key(&self) -> Option<&'a [u8]> {
        let key = self.records.key(*self.run.get(self.next)?);
        is_before(key, self.end).then_some(key)
    }
}

impl<'a> Merge<'a> {
    fn new(layers: Vec<Layer<'a>>, start: &[u8], end: &'a [u8]) -> Self {
        let cursors = layers.iter().flat_map(|&(records, range)| {
            let start = start.max(&range.0);
            records.runs().into_iter().map(move |run| {
                let next = run.partition_point(|offset| records.key(*offset) < start);
                Cursor { records, run, next, end: &range.1 }
            })
        });
        let mut merge = Merge { cursors: cursors.collect(), layers, end, head: None };
        merge.find_head();
        merge
    }

    fn find_head(&mut self) {
        let smallest = self.cursors.iter().filter_map(Cursor::key).min();
        self.head = smallest.filter(|key| is_before(key, self.end));
    }

    fn advance(&mut self) {
        for cursor in &mut self.cursors {
            if cursor.key() == self.head {
                cursor.next += 1;
            }
        }
        self.find_head();
    }

    /// Pushes the records below `key` (`None` = all that are left) and the one of `key` itself;
    /// `false` when the page is full.
    fn push_below(&mut self, key: Option<&[u8]>, page: &mut PageBuilder) -> bool {
        while let Some(head) = self.head
            && key.is_none_or(|key| head <= key)
        {
            let value = newest(self.layers.iter().copied(), head);
            let value = value.expect("what is in a run is in its table");
            if let Some(value) = value
                && !page.push(head, value)
            {
                return false;
            }
            self.advance();
        }
        true
    }

    /// Whether a layer has `key`, deleted or not.
    fn hides(&self, key: &[u8]) -> bool {
        newest(self.layers.iter().copied(), key).is_some()
    }
}
