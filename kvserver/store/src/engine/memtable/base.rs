//! The storage below a memtable: it takes checkpoints and serves reads.

use super::layers::Layers;
use super::throttle::Throttle;
use crate::engine::{
    Amount, Column, Frozen, Histogram, KeyRange, Order, RangeMove, RangeStats, RecordIter, View,
    Visitor,
};
use bytes::Bytes;
use flotilla_raftstore::{Fatal, GroupId};

/// Storage that gets whole checkpoints from a memtable.
///
/// To be correct, an implementation must apply the records of each group atomically, for readers
/// and for crashes, and recover after a crash to a state that holds, of every group, all
/// checkpoints up to some one and none after it, the last one that returned included.
/// The groups that the moves of a checkpoint name all have that checkpoint, or none has it.
pub trait Base: Send + Sync {
    /// Carries out `moves`, the oldest of those noted, and then applies the changes of all `groups`,
    /// among which are all that the moves name. Durable when it returns. Blocks on the disk, and
    /// pauses as `throttle` says. One caller at a time. Not called again after it failed.
    fn checkpoint(
        &self,
        groups: &[GroupCheckpoint<'_>],
        moves: &[RangeMove],
        throttle: &Throttle<'_>,
    ) -> Result<(), Fatal>;

    /// From now on `get` and `scan` show the groups as they are after `moves`; `pin` does once a
    /// checkpoint has carried them out. Never waits for the disk or a running checkpoint. Default:
    /// nothing, for a base with one key space.
    fn note_moves(&self, _moves: &[RangeMove]) {}

    /// A numeric property of RocksDB's data column family. `None` for other engines. May block.
    fn property(&self, _name: &str) -> Option<u64> {
        None
    }

    /// The value of `key`, if any. Blocks on the disk.
    fn get(&self, group: GroupId, column: Column, key: &[u8]) -> Result<Option<Bytes>, Fatal>;

    /// Passes the records of `[start, end)` (`end` empty = to the end), ascending, to `take`, until
    /// that returns `false`. Blocks on the disk.
    fn scan(
        &self,
        group: GroupId,
        column: Column,
        start: &[u8],
        end: &[u8],
        take: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) -> Result<(), Fatal>;

    /// The same for `Column::Data`, descending. Default: reads them all first.
    fn scan_reverse(
        &self,
        group: GroupId,
        start: &[u8],
        end: &[u8],
        take: Visitor<'_>,
    ) -> Result<(), Fatal> {
        let mut all = Vec::new();
        self.scan(group, Column::Data, start, end, &mut |key, value| {
            all.push((key.to_vec(), value.to_vec()));
            true
        })?;
        Order::Descending.visit(all.into_iter(), take);
        Ok(())
    }

    /// [`Base::get`] of `Column::Data` from memory; `None` if that needs the disk. Default: `get`.
    fn get_cached(&self, group: GroupId, key: &[u8]) -> Result<Option<Option<Bytes>>, Fatal> {
        self.get(group, Column::Data, key).map(Some)
    }

    /// [`Base::scan`] or [`Base::scan_reverse`] of `Column::Data`.
    fn visit(
        &self,
        group: GroupId,
        (start, end): (&[u8], &[u8]),
        order: Order,
        take: Visitor<'_>,
    ) -> Result<(), Fatal> {
        match order {
            Order::Ascending => self.scan(group, Column::Data, start, end, take),
            Order::Descending => self.scan_reverse(group, start, end, take),
        }
    }

    /// [`Base::visit`] from memory; `false` if it has stopped where it needs the disk. Default: `visit`.
    fn visit_cached(
        &self,
        group: GroupId,
        range: (&[u8], &[u8]),
        order: Order,
        take: Visitor<'_>,
    ) -> Result<bool, Fatal> {
        self.visit(group, range, order, take).map(|()| true)
    }

    /// [`Base::visit_cached`] that also returns `false` where it would skip more than `skips_max`
    /// tombstones and old versions in a row. Default: `visit_cached`, for a base that has none.
    fn visit_bounded(
        &self,
        group: GroupId,
        range: (&[u8], &[u8]),
        order: Order,
        _skips_max: u64,
        take: Visitor<'_>,
    ) -> Result<bool, Fatal> {
        self.visit_cached(group, range, order, take)
    }

    /// What `get` and `visit` show of `Column::Data` at this moment. It may be called while a checkpoint
    /// is made, and must not wait for it. Default: `None`, and long reads hold the group's lock.
    fn snapshot(&self, _group: GroupId) -> Option<Box<dyn BaseSnapshot + '_>> {
        None
    }

    /// The group as the last checkpoint left it, for as long as it is held. Not called while a
    /// checkpoint is made.
    fn pin(&self, group: GroupId) -> Result<Box<dyn View + '_>, Fatal>;

    /// What `scan` shows of `Column::Data` in `range` at this moment. It may be called while a
    /// checkpoint is made, and must not wait for it. Default: copies the records.
    fn freeze(&self, group: GroupId, range: &KeyRange) -> Result<Box<dyn Frozen + '_>, Fatal> {
        let mut all = Vec::new();
        self.scan(group, Column::Data, &range.start, &range.end, &mut |key, value| {
            all.push((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
            true
        })?;
        Ok(Box::new(all))
    }

    /// Deletes every record of `[start, end)` in `Column::Data` without reading them, durable when it
    /// returns. Not called while a checkpoint is made, and only where a read has found damage.
    fn delete_range(&self, start: &[u8], end: &[u8]) -> Result<(), Fatal> {
        let what = format!("delete damaged records from {start:?} to {end:?}");
        Err(Fatal::new(what, "this storage never finds any"))
    }

    /// Whether [`Base::ingest`] can be used now. If not, all records come through checkpoints.
    fn supports_ingest(&self) -> bool {
        false
    }

    /// Adds ascending `records` to `Column::Data`; they take precedence over what is in their
    /// range. Durable when it returns. Blocks on the disk, and pauses as `throttle` says.
    /// Checkpoints of other groups are made meanwhile.
    fn ingest(&self, _records: RecordIter<'_>, _throttle: &Throttle<'_>) -> Result<(), Fatal> {
        Err(Fatal::new("take over records", "this storage gets them by checkpoints"))
    }

    /// See [`crate::engine::Engine::compact_range`].
    fn compact_range(&self, _start: &[u8], _end: &[u8]) -> Result<bool, Fatal> {
        Ok(true)
    }

    /// See [`crate::engine::Engine::range_stats`].
    fn range_stats(&self, ranges: &[KeyRange]) -> Result<Vec<RangeStats>, Fatal> {
        Ok(vec![RangeStats::default(); ranges.len()])
    }

    /// See [`crate::engine::Engine::estimate`].
    fn estimate(
        &self,
        group: GroupId,
        KeyRange { start, end }: &KeyRange,
        out: &mut Histogram,
    ) -> Result<(), Fatal> {
        self.scan(group, Column::Data, start, end, &mut |key, value| {
            out.push(key, Amount::of(key, value));
            true
        })
    }

    /// See [`crate::engine::Engine::close`].
    fn close(&self) {}

    /// See [`crate::engine::Engine::upper_levels_fit`].
    fn upper_levels_fit(&self, _spare: u64) -> Result<bool, Fatal> {
        Ok(true)
    }

    /// As [`Engine::pause_compactions`](crate::engine::Engine::pause_compactions).
    fn pause_compactions(&self, _paused: bool) -> Result<(), Fatal> {
        Ok(())
    }

    /// See [`crate::engine::Engine::compact_overwritten`].
    fn compact_overwritten(&self, _spare: u64) -> Result<bool, Fatal> {
        Ok(false)
    }

    /// Every group that has a `System` record, ascending.
    fn groups(&self) -> Result<Vec<GroupId>, Fatal>;
}

/// The `Data` records that a group had in a [`Base`] at one moment. Its reads block on the disk.
pub trait BaseSnapshot {
    /// The value of `key`, if any.
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Fatal>;

    /// Passes the records of `[start, end)` to `take`.
    fn visit(&self, range: (&[u8], &[u8]), order: Order, take: Visitor<'_>) -> Result<(), Fatal>;
}

/// What changed in a group between two moments, the last change of each key only.
pub struct GroupCheckpoint<'a> {
    /// The group.
    pub group: GroupId,
    /// `Column::Data`.
    pub data: &'a Layers,
    /// `Column::System`.
    pub system: &'a Layers,
}
