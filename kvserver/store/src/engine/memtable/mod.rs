//! A bounded memtable over storage that gets sorted, de-duplicated checkpoints.
//!
//! The synced Raft log is the write-ahead log of everything here, so nothing is written twice: a
//! crash leaves the last checkpoint with its applied indexes, and the Raft log, which is never
//! truncated beyond them, replays the rest.
//!
//! 1. [`MemtableEngine::write`] puts copies of a group's changes, data and applied state alike,
//!    into its active records (`records.rs`) under the group's lock.
//! 2. A checkpoint seals the active records: it swaps those of each group for empty ones, under the
//!    group's lock, so that it has a consistent state of the group.
//! 3. It gives them to the base (`base.rs`), which makes them durable atomically, in key order.
//! 4. Only then the sealed records are dropped; reads (`view.rs`) look at active records, sealed
//!    records and base, in this order. The memory is reused by the next checkpoint, as long as the
//!    group is written to.
//!
//! `sync` makes a checkpoint; so does a thread of the engine as soon as the active records take
//! half of the allowed bytes. A write that finds the memtable full waits for the running
//! checkpoint, or makes one: memory does not grow. A failed checkpoint fences the engine: nothing
//! is written any more, and no sync ever succeeds.
//!
//! Many sorted records of one group (`ingest`) bypass the memtable if the base can ingest them. A
//! checkpoint comes first, so that no older record in the memtable hides them. The base then works
//! in parallel to later checkpoints.
//!
//! A move divides the records of a group by key range, sealed ones too (`layers.rs`). It comes
//! wholly before a seal or after it, so that one checkpoint has all of its groups. No two groups
//! have changes of the same key: keys pass to another group only by a move, or after
//! `delete_range`, which ends with a checkpoint.
//!
//! Scans remember long runs of tombstones as empty key ranges, and seek past them (`skip.rs`).
//! A client's read that would hold the lock for long runs without it (`detached.rs`).
//! Gets remember small records of the base (`cache.rs`).

mod base;
mod cache;
mod detached;
mod frozen;
mod group;
mod index;
mod layers;
mod metrics;
mod put_logs;
mod records;
mod sample;
mod segments;
mod skip;
mod stripe;
mod throttle;
mod together;
mod view;

pub use base::{Base, BaseSnapshot, GroupCheckpoint};
pub use layers::{Layers, Merged};
pub(crate) use records::PREFETCH_BATCH;
pub(super) use records::hash_of;
pub use records::{Records, Sorted};
pub use throttle::{CoreLack, IdleDetector, LacksCore, Throttle, ThrottleLevel};

use super::empty_ranges::EmptyRanges;
use super::{
    Change, Column, Engine, Frozen, GroupChanges, Histogram, KeyRange, Miss, Misses, Order,
    RangeMove, RangeStats, RecordIter, View, Visitor, delete_range_by_scan, ingest_by_writing,
};
use bytes::Bytes;
use cache::RecordCache;
use flotilla_base::scope::{self, watched_call};
use flotilla_raftstore::{Fatal, GroupId, planted};
use group::Columns;
use metrics::Metrics;
use parking_lot::{Mutex, MutexGuard, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread::JoinHandle;
use std::time::Instant;
use stripe::Stripe;
use view::{Bound, MemtableView};

/// Lock striping: a group belongs to the stripe `group % STRIPES`, so each group of a small store
/// has a lock of its own.
const STRIPES: usize = 256;

/// Records of a table that are sampled for each bucket of a histogram, and at most.
const SAMPLES_PER_BUCKET: usize = 8;
const SAMPLES_MAX: usize = 8 << 10;

/// What a checkpoint has of each group.
type Sealed = Vec<(GroupId, Columns<Layers>)>;

/// What checkpoints share. Locked for the whole duration of one, so that there is one at a time.
#[derive(Default)]
struct CheckpointState {
    /// The error of the one that failed.
    failed: Option<Fatal>,
    /// [`Memtable::writes`] when the last one sealed.
    sealed_at: u64,
}

/// A memtable over a [`Base`], as an [`Engine`].
pub struct MemtableEngine {
    memtable: Arc<Memtable>,
    flusher: Option<Flusher>,
}

/// The thread that makes checkpoints early.
struct Flusher {
    /// Dropped to stop the thread.
    wake: Option<SyncSender<()>>,
    thread: Option<JoinHandle<()>>,
}

struct Memtable {
    base: Box<dyn Base>,
    cache: Option<RecordCache>,
    stripes: Box<[RwLock<Stripe>]>,
    /// Those since the last seal. Locked before any stripe, by a move and by whoever must not meet
    /// half of one while going through the stripes.
    moves: Mutex<Vec<RangeMove>>,
    bytes_max: usize,
    /// Memory of all records, active and sealed, and what running writes have reserved.
    bytes: AtomicUsize,
    sealed_bytes: AtomicUsize,
    /// Number of batches written so far.
    writes: AtomicU64,
    checkpoints: Mutex<CheckpointState>,
    /// Threads that wait for `checkpoints`.
    waiters: AtomicUsize,
    /// `writes` at the last [`Engine::hurry`].
    hurried_at: AtomicU64,
    /// The error after which nothing is written any more.
    fence: RwLock<Option<Fatal>>,
    /// Whether checkpoints and other long work pause for writers.
    throttled: bool,
    core_lack: CoreLack,
    run_steps_min: u64,
    /// [`Engine::close`] was called.
    closed: AtomicBool,
    metrics: Metrics,
}

impl MemtableEngine {
    /// A memtable of up to `bytes_max` bytes over `base`. Checkpoints are made by `sync` and by
    /// writes that find the memtable full.
    ///
    /// A single write larger than that is accepted when the memtable is empty.
    #[must_use]
    pub fn new(base: Box<dyn Base>, bytes_max: usize) -> MemtableEngine {
        let memtable = Memtable {
            base,
            cache: None,
            stripes: (0..STRIPES).map(|_| RwLock::default()).collect(),
            moves: Mutex::default(),
            bytes_max,
            bytes: AtomicUsize::new(0),
            sealed_bytes: AtomicUsize::new(0),
            writes: AtomicU64::new(0),
            checkpoints: Mutex::default(),
            waiters: AtomicUsize::new(0),
            hurried_at: AtomicU64::new(0),
            fence: RwLock::default(),
            throttled: false,
            core_lack: CoreLack::default(),
            run_steps_min: skip::RUN_STEPS_MIN,
            closed: AtomicBool::new(false),
            metrics: Metrics::new(),
        };
        MemtableEngine { memtable: Arc::new(memtable), flusher: None }
    }

    /// Sets the number of steps from which a scan remembers a run of tombstones. With 1, tests with
    /// few records use empty ranges too. Call it before [`Self::with_flusher`].
    #[must_use]
    pub fn with_run_steps_min(mut self, steps: u64) -> MemtableEngine {
        Arc::get_mut(&mut self.memtable).expect("nobody has it yet").run_steps_min = steps;
        self
    }

    /// Adds a record cache of up to `bytes_max` bytes, for a base whose gets are slow. Call it before
    /// [`Self::with_flusher`].
    #[must_use]
    pub fn with_record_cache(mut self, bytes_max: usize) -> MemtableEngine {
        let cache = Some(RecordCache::new(bytes_max, self.memtable.metrics.cache.clone()));
        Arc::get_mut(&mut self.memtable).expect("nobody has it yet").cache = cache;
        self
    }

    /// Adds a thread that makes a checkpoint when the memtable is half full, and throttles
    /// checkpoints while there is space, somebody writes, and a shard lacks a core.
    pub fn with_flusher(mut self) -> std::io::Result<MemtableEngine> {
        Arc::get_mut(&mut self.memtable).expect("nobody has it yet").throttled = true;
        // At most one wake-up is queued: a checkpoint covers everything.
        let (wake, woken) = sync_channel(1);
        let memtable = Arc::clone(&self.memtable);
        let thread = scope::spawn_thread("checkpoint", move || flush(&memtable, &woken))?;
        self.flusher = Some(Flusher { wake: Some(wake), thread: Some(thread) });
        Ok(self)
    }
}

impl MemtableEngine {
    /// Does long work for one group, throttled while others write. `work` counts its own writes,
    /// since those do not matter.
    fn with_throttle<T>(&self, work: impl FnOnce(&Throttle<'_>, &Cell<u64>) -> T) -> T {
        let own = Cell::new(0);
        let writes = || self.memtable.writes.load(Ordering::Relaxed) - own.get();
        let detector = IdleDetector::new(writes());
        let level = || self.memtable.core_lack.limit(detector.throttle_level(writes()));
        work(&if self.memtable.throttled { Throttle::new(&level) } else { Throttle::off() }, &own)
    }
}

fn flush(memtable: &Memtable, woken: &Receiver<()>) {
    while woken.recv().is_ok() {
        let mut state = memtable.lock_checkpoints();
        if memtable.half_full() && memtable.checkpoint(&mut state, ThrottleLevel::Heavy).is_err() {
            // The engine is fenced: the next write or sync returns the error.
            return;
        }
    }
}

impl Drop for Flusher {
    fn drop(&mut self) {
        self.wake = None;
        if let Some(thread) = self.thread.take() {
            // A panic of the thread was printed when it happened.
            let _ = thread.join();
        }
    }
}

impl Engine for MemtableEngine {
    fn write(&self, batch: &[GroupChanges]) -> Result<(), Fatal> {
        self.write_and_move(batch, &[])
    }

    fn write_and_move(&self, batch: &[GroupChanges], moves: &[RangeMove]) -> Result<(), Fatal> {
        self.memtable.write(batch, moves)?;
        if let Some(Flusher { wake: Some(wake), .. }) = &self.flusher
            && self.memtable.half_full()
        {
            // When the channel is full, a wake-up is queued already.
            let _ = wake.try_send(());
        }
        Ok(())
    }

    fn sync(&self) -> Result<(), Fatal> {
        self.memtable.sync(ThrottleLevel::Light)
    }

    fn sync_in_background(&self) -> Result<(), Fatal> {
        self.memtable.sync(ThrottleLevel::Heavy)
    }

    fn throttle_while(&self, lacks_core: LacksCore) {
        self.memtable.core_lack.follow(lacks_core);
    }

    fn hurry(&self) {
        let writes = self.memtable.writes.load(Ordering::Relaxed);
        self.memtable.hurried_at.store(writes, Ordering::Relaxed);
    }

    fn view(&self, group: GroupId) -> Box<dyn View + '_> {
        Box::new(self.memtable.view(group))
    }

    fn cached_view<'a>(&'a self, group: GroupId, misses: &'a Misses) -> Box<dyn View + 'a> {
        Box::new(MemtableView { misses: Some(misses), ..self.memtable.view(group) })
    }

    fn bounded_view<'a>(&'a self, group: GroupId, misses: &'a Misses) -> Box<dyn View + 'a> {
        let (misses, bound) = (Some(misses), Some(Bound::from_now()));
        Box::new(MemtableView { misses, bound, ..self.memtable.view(group) })
    }

    fn detached_view(
        &self,
        group: GroupId,
        system_keys: &[Bytes],
    ) -> Result<Box<dyn View + '_>, Fatal> {
        self.memtable.detach(group, system_keys)
    }

    fn load(&self, group: GroupId, miss: &Miss, take: Visitor<'_>) -> Result<(), Fatal> {
        let base = &self.memtable.base;
        match miss {
            Miss::Key(key) => {
                take(key, &base.get(group, Column::Data, key)?.unwrap_or_default());
                Ok(())
            }
            Miss::Scan(scan) => {
                let (KeyRange { start, end }, order, _) = &**scan;
                base.visit(group, (start, end), *order, take)
            }
        }
    }

    /// The state in the base, as of the last checkpoint. Makes one first for a group that is in
    /// none yet.
    fn pin(&self, group: GroupId) -> Result<Box<dyn View + '_>, Fatal> {
        let mut state = self.memtable.lock_checkpoints();
        if !self.memtable.base.groups()?.contains(&group) {
            self.memtable.checkpoint(&mut state, ThrottleLevel::Light)?;
        }
        self.memtable.base.pin(group)
    }

    fn freeze(&self, group: GroupId, range: &KeyRange) -> Result<Box<dyn Frozen + '_>, Fatal> {
        Ok(Box::new(self.memtable.freeze(group, range)?))
    }

    fn pin_together(
        &self,
        groups: &[GroupId],
        ready: &mut dyn FnMut() -> bool,
        fixed: &mut dyn FnMut(),
    ) -> Result<Vec<Box<dyn View + '_>>, Fatal> {
        self.memtable.pin_together(groups, ready, fixed)
    }

    fn delete_range(&self, group: GroupId, start: &[u8], end: &[u8]) -> Result<(), Fatal> {
        // The range may be new to the group, and have records that it has never seen.
        self.memtable.forget_reads(group);
        let erased = self.with_throttle(|throttle, own| {
            let written = &mut || {
                own.set(own.get() + 1);
                throttle.pause_if_due();
            };
            delete_range_by_scan(self, group, start, end, written)
        });
        self.memtable.forget_reads(group);
        match erased {
            Err(fatal) if fatal.damage => {
                let mut state = self.memtable.lock_checkpoints();
                // First empty the memtable: its records would hide the delete in the base.
                self.memtable.checkpoint(&mut state, ThrottleLevel::Light)?;
                let deleted = self.memtable.base.delete_range(start, end);
                self.memtable.forget_reads(group);
                deleted
            }
            // Its tombstones would hide nothing from the next group in the range.
            Ok(()) if self.memtable.has_data(group) => self
                .memtable
                .checkpoint(&mut self.memtable.lock_checkpoints(), ThrottleLevel::Light),
            done => done,
        }
    }

    /// Does not lock `checkpoints` while the base works, so that no apply waits for it.
    fn ingest(&self, group: GroupId, records: RecordIter<'_>) -> Result<(), Fatal> {
        let memtable = &*self.memtable;
        if !memtable.base.supports_ingest() {
            return ingest_by_writing(self, group, records);
        }
        // Tombstones in the memtable would hide the new records, and a start that finds some of
        // them must find their region, too.
        memtable.checkpoint(&mut memtable.lock_checkpoints(), ThrottleLevel::Light)?;
        let ingested = self.with_throttle(|throttle, _| memtable.base.ingest(records, throttle));
        memtable.forget_reads(group);
        ingested
    }

    fn compact_range(&self, start: &[u8], end: &[u8]) -> Result<bool, Fatal> {
        let memtable = &*self.memtable;
        let range = KeyRange::new(Bytes::copy_from_slice(start), Bytes::copy_from_slice(end));
        memtable.edit_all_empty(|empty| empty.begin_compaction(&range));
        // A record that is deleted only in the memtable still takes its space in the base.
        let completed = match self.sync() {
            Ok(()) => memtable.base.compact_range(start, end),
            // A closed base refuses the checkpoint. The Raft log still has its writes.
            Err(_) if memtable.closed.load(Ordering::SeqCst) => Ok(false),
            Err(fatal) => Err(fatal),
        };
        memtable.edit_all_empty(|empty| empty.end_compaction(completed == Ok(true)));
        completed
    }

    fn skip_tombstones(&self, group: GroupId, KeyRange { start, end }: &KeyRange) {
        // A miss or an error is left to the next read that needs these records.
        let misses = Misses::default();
        let _ =
            self.cached_view(group, &misses).visit(start, end, Order::Ascending, &mut |_, _| false);
    }

    fn range_stats(&self, ranges: &[KeyRange]) -> Result<Vec<RangeStats>, Fatal> {
        self.memtable.base.range_stats(ranges)
    }

    fn estimate(&self, group: GroupId, range: &KeyRange, out: &mut Histogram) -> Result<(), Fatal> {
        let count = SAMPLES_MAX.min(SAMPLES_PER_BUCKET * out.resolution());
        // The base first: a checkpoint that ends in between is then missed, not counted twice.
        self.memtable.base.estimate(group, range, out)?;
        out.correct(self.memtable.view(group).differences(range, count)?);
        Ok(())
    }

    fn upper_levels_fit(&self, spare: u64) -> Result<bool, Fatal> {
        self.memtable.base.upper_levels_fit(spare)
    }

    fn pause_compactions(&self, paused: bool) -> Result<(), Fatal> {
        self.memtable.base.pause_compactions(paused)
    }

    fn compact_overwritten(&self, spare: u64) -> Result<bool, Fatal> {
        self.memtable.base.compact_overwritten(spare)
    }

    fn close(&self) {
        self.memtable.closed.store(true, Ordering::SeqCst);
        self.memtable.base.close();
    }

    fn groups(&self) -> Result<Vec<GroupId>, Fatal> {
        let mut groups = BTreeSet::<GroupId>::new();
        for stripe in &self.memtable.stripes {
            groups.extend(stripe.read().groups.keys());
        }
        // The base last: a checkpoint that ends in between moves groups from the memtable to it.
        groups.extend(self.memtable.base.groups()?);
        let mut with_system = Vec::new();
        for group in groups {
            let start = group.0.to_be_bytes();
            let end = group.0.checked_add(1).map(u64::to_be_bytes);
            let end = end.as_ref().map_or(&[][..], |end| &end[..]);
            let view = self.memtable.view(group);
            if !view.scan(Column::System, &start, end, 1, usize::MAX)?.0.is_empty() {
                with_system.push(group);
            }
        }
        Ok(with_system)
    }

    /// Three quarters full: the checkpoint that began at half is late.
    fn may_wait(&self) -> bool {
        self.memtable.nearly_full()
    }

    fn is_busy(&self, group: GroupId, patience: std::time::Duration) -> bool {
        let stripe = self.memtable.stripe(group);
        stripe.is_locked() && (patience.is_zero() || stripe.try_write_for(patience).is_none())
    }

    fn property(&self, name: &str) -> Option<u64> {
        self.memtable.base.property(name)
    }

    fn metrics(&self) -> prometheus::Registry {
        self.memtable.metrics.registry.clone()
    }
}

impl Memtable {
    fn stripe(&self, group: GroupId) -> &RwLock<Stripe> {
        &self.stripes[stripe_of(group)]
    }

    fn view(&self, group: GroupId) -> MemtableView<'_> {
        self.view_of(self.stripe(group).read(), group)
    }

    fn view_of<'a>(
        &'a self,
        stripe: RwLockReadGuard<'a, Stripe>,
        group: GroupId,
    ) -> MemtableView<'a> {
        MemtableView {
            stripe,
            group,
            base: &*self.base,
            cache: self.cache.as_ref(),
            snapshot: None,
            misses: None,
            bound: None,
            run_steps_min: self.run_steps_min,
        }
    }

    /// Forgets the group's empty ranges and cached records. Takes the write lock, so that no running
    /// read adds one afterwards.
    fn forget_reads(&self, group: GroupId) {
        let mut stripe = self.stripe(group).write();
        stripe.empty.get_mut().remove(&group);
        stripe.put_logs.get_mut().cancel(group);
        self.cache.iter().for_each(|cache| cache.remove(group));
    }

    /// Changes the empty ranges of every group.
    fn edit_all_empty(&self, edit: impl Fn(&mut EmptyRanges)) {
        for stripe in &self.stripes {
            stripe.read().empty.lock().retain(|_, empty| {
                edit(empty);
                !empty.is_empty()
            });
        }
    }

    fn has_data(&self, group: GroupId) -> bool {
        self.view(group).layers(Column::Data).any(|(records, _)| !records.is_empty())
    }

    fn half_full(&self) -> bool {
        let sealed = self.sealed_bytes.load(Ordering::Relaxed);
        self.bytes.load(Ordering::Relaxed).saturating_sub(sealed) > self.bytes_max / 2
    }

    fn nearly_full(&self) -> bool {
        self.bytes.load(Ordering::Relaxed) > self.bytes_max / 4 * 3
    }

    fn write(&self, batch: &[GroupChanges], moves: &[RangeMove]) -> Result<(), Fatal> {
        let reserved: usize = batch.iter().flat_map(|group| &group.changes).map(bytes_of).sum();
        self.reserve(reserved)?;
        self.writes.fetch_add(1, Ordering::Relaxed);
        let write = |GroupChanges { group, changes }: &GroupChanges| {
            // A panic halts an embedded node before the lock is free, so no checkpoint has half a write.
            let mut stripe = self.stripe(*group).write();
            watched_call(|| stripe.write(*group, changes))()
        };
        let used = match moves {
            [] => batch.iter().map(write).sum(),
            _ => self.write_together(batch, moves),
        };
        self.bytes.fetch_sub(reserved - used, Ordering::Relaxed);
        Ok(())
    }

    /// Writes and moves under the locks of all groups at once. Returns the bytes that it took.
    fn write_together(&self, batch: &[GroupChanges], moves: &[RangeMove]) -> usize {
        fn part<'a>(
            locked: &'a mut BTreeMap<usize, RwLockWriteGuard<'_, Stripe>>,
            group: GroupId,
        ) -> &'a mut Stripe {
            locked.get_mut(&stripe_of(group)).expect("all were locked")
        }
        let named = moves.iter().flat_map(|step| [step.from, step.to]);
        let stripes: BTreeSet<usize> =
            batch.iter().map(|changes| changes.group).chain(named).map(stripe_of).collect();
        let mut unsealed = self.moves.lock();
        let locked = &mut stripes.into_iter().map(|at| (at, self.stripes[at].write())).collect();
        watched_call(|| {
            let used =
                batch.iter().map(|of| part(locked, of.group).write(of.group, &of.changes)).sum();
            for RangeMove { from, to, range } in moves {
                let moved = part(locked, *from).group(*from).split_off(range);
                part(locked, *to).group(*to).append(moved);
                let empty = part(locked, *from).edit_empty(*from, |empty| empty.split_off(range));
                part(locked, *to).receive_empty(*to, range, empty);
                if let Some(cache) = &self.cache {
                    cache.remove(*from);
                    cache.remove(*to);
                }
            }
            self.base.note_moves(moves);
            unsealed.extend_from_slice(moves);
            used
        })()
    }

    /// Reserves `bytes` of the allowed ones; waits for a checkpoint, or makes one, until they are
    /// free.
    fn reserve(&self, bytes: usize) -> Result<(), Fatal> {
        let take = |used: usize| {
            (used == 0 || used.saturating_add(bytes) <= self.bytes_max).then_some(used + bytes)
        };
        let mut first = true;
        while {
            if let Some(why) = &*self.fence.read() {
                return Err(why.clone());
            }
            self.bytes.try_update(Ordering::Relaxed, Ordering::Relaxed, take).is_err()
        } {
            if std::mem::take(&mut first) {
                self.metrics.waits.inc();
            }
            // Another thread's checkpoint may have freed enough meanwhile.
            let mut state = self.lock_checkpoints();
            if take(self.bytes.load(Ordering::Relaxed)).is_none() {
                self.checkpoint(&mut state, ThrottleLevel::Urgent)?;
            }
        }
        Ok(())
    }

    fn sync(&self, level_max: ThrottleLevel) -> Result<(), Fatal> {
        planted!(
            "sync_without_checkpoint",
            if !self.half_full() {
                return Ok(());
            }
        );
        self.checkpoint(&mut self.lock_checkpoints(), level_max)
    }

    /// Waits until no other checkpoint is running.
    fn lock_checkpoints(&self) -> MutexGuard<'_, CheckpointState> {
        self.waiters.fetch_add(1, Ordering::Relaxed);
        let state = self.checkpoints.lock();
        self.waiters.fetch_sub(1, Ordering::Relaxed);
        state
    }

    /// Everything written before the call is durable when it returns. Throttles at most by
    /// `level_max`.
    fn checkpoint(
        &self,
        state: &mut CheckpointState,
        level_max: ThrottleLevel,
    ) -> Result<(), Fatal> {
        self.checkpoint_and(state, level_max, &mut || {})
    }

    /// A checkpoint that calls `after_seal` as soon as its content is fixed.
    fn checkpoint_and(
        &self,
        state: &mut CheckpointState,
        level_max: ThrottleLevel,
        after_seal: &mut dyn FnMut(),
    ) -> Result<(), Fatal> {
        if let Some(why) = &state.failed {
            return Err(why.clone());
        }
        self.metrics.bytes.set(self.bytes.load(Ordering::Relaxed) as i64);
        let at_seal = self.writes.load(Ordering::Relaxed);
        let before = std::mem::replace(&mut state.sealed_at, at_seal);
        let (sealed, moves) = self.seal();
        after_seal();
        if sealed.is_empty() {
            return Ok(());
        }
        if scope::is_halted() {
            // A panic may have interrupted a write. The Raft log still has all of them.
            return Err(state
                .failed
                .insert(Fatal::new("checkpoint", "the node has stopped"))
                .clone());
        }
        let start = Instant::now();
        let groups: Vec<_> = sealed
            .iter()
            .map(|(group, columns)| GroupCheckpoint {
                group: *group,
                data: &columns.data,
                system: &columns.system,
            })
            .collect();
        let detector = IdleDetector::new(at_seal);
        let level = || {
            let writes = self.writes.load(Ordering::Relaxed);
            // What is written meanwhile must be replayed after a crash, too: pause less once it is
            // more than half of what this checkpoint covers.
            let late = writes - at_seal > (at_seal - before) / 2;
            let filling = self.bytes.load(Ordering::Relaxed) > self.bytes_max / 8 * 5;
            if self.nearly_full() {
                ThrottleLevel::Urgent
            } else if detector.is_idle(writes) || self.hurried_at.load(Ordering::Relaxed) > before {
                level_max.min(ThrottleLevel::Off)
            } else if late || filling || self.waiters.load(Ordering::Relaxed) > 0 {
                level_max.min(ThrottleLevel::Light)
            } else {
                level_max
            }
        };
        let level = || self.core_lack.limit(level());
        let throttle = if self.throttled { Throttle::new(&level) } else { Throttle::off() };
        if let Err(why) = self.base.checkpoint(&groups, &moves, &throttle) {
            *self.fence.write() = Some(why.clone());
            state.failed = Some(why.clone());
            return Err(why);
        }
        if let Some(cache) = &self.cache {
            planted!("cache_misses_checkpoint", let groups = Vec::new());
            groups.iter().for_each(|of| cache.update(of.group, of.data, &throttle));
        }
        self.drop_sealed(sealed);
        self.metrics.checkpoint_seconds.observe(start.elapsed().as_secs_f64());
        self.metrics.bytes.set(self.bytes.load(Ordering::Relaxed) as i64);
        Ok(())
    }

    /// Swaps the records of every group that was written to, and frees the memory of the others.
    fn seal(&self) -> (Sealed, Vec<RangeMove>) {
        let mut sealed = Vec::new();
        // Freed outside of the locks.
        let (mut idle, mut unused) = (Vec::new(), Vec::new());
        let mut bytes = 0;
        let mut moves = self.moves.lock();
        for stripe in &self.stripes {
            let mut stripe = stripe.write();
            idle.extend(stripe.groups.extract_if(.., |_, group| group.is_idle()));
            for (id, group) in &mut stripe.groups {
                let written = std::mem::take(&mut group.written);
                bytes += written.bytes;
                self.metrics.changes.inc_by(written.changes);
                self.metrics.records_written.inc_by(written.records);
                unused.extend(group.seal());
                sealed.push((*id, group.sealed.clone()));
            }
        }
        self.sealed_bytes.store(bytes, Ordering::Relaxed);
        (sealed, std::mem::take(&mut moves))
    }

    /// Drops the sealed records, which the base has now. Groups with data keep their memory, others
    /// do not.
    fn drop_sealed(&self, sealed: Sealed) {
        // Later moves have given some of them to other groups. `sealed` keeps them from being freed
        // under a lock.
        let moves = self.moves.lock();
        for id in sealed.iter().map(|(id, _)| *id).chain(moves.iter().map(|step| step.to)) {
            let groups = &mut self.stripe(id).write().groups;
            groups.entry(id).and_modify(|group| group.sealed = Columns::default());
        }
        drop(moves);
        // Freed outside of the locks.
        let mut idle = Vec::new();
        for (id, columns) in sealed {
            let spare = columns.into_spare();
            let mut stripe = self.stripe(id).write();
            let Some(group) = stripe.groups.get_mut(&id) else { continue };
            group.spare = spare;
            if group.spare.is_none() && group.is_idle() {
                idle.extend(stripe.groups.remove(&id));
            }
        }
        self.bytes.fetch_sub(self.sealed_bytes.swap(0, Ordering::Relaxed), Ordering::Relaxed);
    }
}

fn stripe_of(group: GroupId) -> usize {
    group.0 as usize % STRIPES
}

fn bytes_of(change: &Change) -> usize {
    Records::bytes_of(&change.key, change.value.as_ref().map(Bytes::as_ref))
}

#[cfg(test)]
#[path = "memtable_test.rs"]
mod tests;
