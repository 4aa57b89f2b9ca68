//! The pools of threads that load missed blocks from the disk (step 3 in `misses.rs`).
//!
//! A load is the misses of one attempt. For every second miss the loads take turns, so a large one does
//! not delay small ones. The other misses are those of the oldest load. Otherwise a batch of 100 gets
//! would wait 100 times for the whole queue, and its caller would time out.
//!
//! Threads start when they are needed. Each thread that takes a miss wakes the next, so the network
//! thread wakes at most one for a burst of loads.

use super::Engine;
use super::misses::{Extent, Miss};
use flotilla_raftstore::GroupId;
use parking_lot::{Condvar, Mutex, MutexGuard};
use prometheus::{IntCounter, IntGauge};
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::sync::mpsc::sync_channel;
use std::sync::{Arc, Weak};
use std::thread::{Builder, JoinHandle};
use std::time::{Duration, Instant};

/// The disk reads that a pool has in flight.
const THREADS_MAX: usize = 32;
/// With this niceness, all threads for gets together have half the CPU share of one other thread.
const GETS_NICENESS: i32 = 19;
/// Up to so many pending misses, gets keep the normal priority. On a busy machine, a single thread with a
/// low priority can wait so long for the CPU that the store counts as stalled.
const FEW_MISSES: i64 = 4;
/// Other threads can starve those with a low priority for seconds. So such a load ends after this time,
/// and its read tries again with the normal priority. That must happen before the store counts as stalled.
const LOW_PRIORITY_WAIT_MAX: Duration = Duration::from_millis(250);
/// The memory of the queued misses. Beyond it, the load of a client's read ends without reading.
const QUEUE_BYTES_MAX: usize = 64 << 20;
/// The memory of a miss besides its keys.
const MISS_BYTES: usize = 256;
/// The first load of a read ends after records of this size: two full answers. Each attempt doubles it.
const LOAD_BYTES_FIRST: usize = 8 << 20;
/// Each attempt of a paged scan loads this many times more than the one before.
const PAGE_GROWTH: usize = 8;

/// Who waits for a load.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Priority {
    /// All writes of the store.
    Apply,
    /// One request.
    Read,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Pool {
    Apply,
    /// Scans, and gets while few misses wait. A low priority could starve them.
    Reads,
    /// Its threads leave the CPU to writes and Raft messages.
    ManyGets,
}

impl Pool {
    fn of(misses: &[(GroupId, Miss)], attempt: u32, priority: Priority, pending: i64) -> Pool {
        let are_many = pending + misses.len() as i64 > FEW_MISSES;
        let are_gets = || misses.iter().all(|(_, miss)| matches!(miss, Miss::Key(_)));
        match priority {
            Priority::Apply => Pool::Apply,
            Priority::Read if attempt == 0 && are_many && are_gets() => Pool::ManyGets,
            Priority::Read => Pool::Reads,
        }
    }
}

/// Dropping it waits for the running disk reads.
pub(crate) struct Loader {
    /// One of each [`Pool`].
    pools: [Arc<Shared>; 3],
    /// The loads of [`Pool::ManyGets`], each with its start, oldest first. No thread of a pool locks it.
    low_priority: Mutex<VecDeque<(Instant, Weak<Load>)>>,
}

struct Shared {
    engine: Arc<dyn Engine>,
    pool: Pool,
    state: Mutex<State>,
    wake: Condvar,
    /// Grows with each miss that is done, and with each record of a scan.
    progress: AtomicU64,
    /// All pools share these metrics.
    loaded: IntCounter,
    pending: IntGauge,
}

#[derive(Default)]
struct State {
    /// The loads by the number of their arrival, each with the position of its next miss.
    queue: BTreeMap<u64, (Arc<Load>, usize)>,
    last_number: u64,
    /// The numbers of the loads that have not had their turn in this round.
    round: Range<u64>,
    /// The last miss was that of the oldest load.
    took_oldest: bool,
    queued_bytes: usize,
    threads: Vec<JoinHandle<()>>,
    /// A thread was woken or started, and has not looked at the queue yet.
    is_waking: bool,
    is_closed: bool,
}

struct Load {
    misses: Vec<(GroupId, Miss)>,
    /// The number of earlier loads of the same read.
    attempt: u32,
    read_bytes: AtomicUsize,
    /// Called at the latest when neither the queue nor a thread has the load any more.
    done: Mutex<Option<Box<dyn FnOnce() + Send + Sync>>>,
}

impl Load {
    /// Its remaining misses are skipped.
    fn end(&self) {
        self.read_bytes.store(usize::MAX / 2, Relaxed);
        let done = self.done.lock().take();
        if let Some(done) = done {
            done();
        }
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.end();
    }
}

impl Loader {
    /// Adds its metrics to those of `engine`.
    pub(crate) fn new(engine: Arc<dyn Engine>) -> Loader {
        let loaded = IntCounter::new("flotilla_kv_loads_total", "Misses of the block cache loaded");
        let pending = IntGauge::new("flotilla_kv_loads_pending", "Misses that wait for the disk");
        let (loaded, pending) = (loaded.expect("a valid name"), pending.expect("a valid name"));
        // Only the first loader of an engine is shown.
        let _ = engine.metrics().register(Box::new(loaded.clone()));
        let _ = engine.metrics().register(Box::new(pending.clone()));
        let pools = [Pool::Apply, Pool::Reads, Pool::ManyGets].map(|pool| {
            let (engine, loaded, pending) = (Arc::clone(&engine), loaded.clone(), pending.clone());
            let (state, wake, progress) = Default::default();
            Arc::new(Shared { engine, pool, state, wake, progress, loaded, pending })
        });
        Loader { pools, low_priority: Mutex::default() }
    }

    /// Loads `misses`, and then calls `done` on any thread, also after an error.
    pub(crate) fn start(
        &self,
        misses: Vec<(GroupId, Miss)>,
        attempt: u32,
        priority: Priority,
        done: impl FnOnce() + Send + Sync + 'static,
    ) {
        let count = misses.len();
        let pool = Pool::of(&misses, attempt, priority, self.pools[0].pending.get());
        let (pool, read_bytes) = (&self.pools[pool as usize], AtomicUsize::new(0));
        let load =
            Arc::new(Load { misses, attempt, read_bytes, done: Mutex::new(Some(Box::new(done))) });
        if pool.pool == Pool::ManyGets {
            let mut loads = self.low_priority.lock();
            while loads.pop_front_if(|(_, load)| load.strong_count() == 0).is_some() {}
            loads.push_back((Instant::now(), Arc::downgrade(&load)));
        }
        let mut state = pool.state.lock();
        if count == 0 || priority == Priority::Read && state.queued_bytes > QUEUE_BYTES_MAX {
            return;
        }
        pool.wake_one(&mut state);
        if !state.threads.is_empty() {
            state.push(load);
            pool.pending.add(count as i64);
        }
    }

    /// Loads `misses`. Blocks on the disk.
    pub(crate) fn load(&self, misses: Vec<(GroupId, Miss)>, attempt: u32, priority: Priority) {
        let (done, ended) = sync_channel::<()>(0);
        self.start(misses, attempt, priority, || drop(done));
        let _closed = ended.recv();
    }

    /// Ends the loads that have waited too long with a low priority. Call it regularly.
    pub(crate) fn end_overdue(&self, now: Instant) {
        let mut loads = self.low_priority.lock();
        let count = loads.partition_point(|(began, _)| *began + LOW_PRIORITY_WAIT_MAX <= now);
        let overdue: Vec<_> = loads.drain(..count).filter_map(|(_, load)| load.upgrade()).collect();
        drop(loads);
        overdue.iter().for_each(|load| load.end());
    }

    /// While loads are pending: a number that changes unless the disk hangs.
    pub(crate) fn progress(&self) -> Option<u64> {
        let progress = self.pools.iter().map(|pool| pool.progress.load(Relaxed));
        (self.pools[0].pending.get() > 0).then(|| progress.sum())
    }
}

impl Drop for Loader {
    fn drop(&mut self) {
        let mut threads = Vec::new();
        for pool in &self.pools {
            let mut state = pool.state.lock();
            state.is_closed = true;
            threads.append(&mut state.threads);
            pool.wake.notify_all();
        }
        for thread in threads {
            // A panic of the thread was printed when it happened.
            let _ = thread.join();
        }
    }
}

impl State {
    fn push(&mut self, load: Arc<Load>) {
        self.queued_bytes += load.misses.iter().map(memory_of).sum::<usize>();
        self.last_number += 1;
        self.queue.insert(self.last_number, (load, 0));
    }

    fn next(&mut self) -> Option<(Arc<Load>, usize)> {
        let mut number = *self.queue.keys().next()?;
        self.took_oldest = !self.took_oldest;
        if !self.took_oldest {
            match self.queue.range(self.round.clone()).next() {
                Some((next, _)) => number = *next,
                None => self.round.end = self.last_number + 1,
            }
            self.round.start = number + 1;
        }
        let (load, at) = self.queue.remove(&number)?;
        if at + 1 < load.misses.len() {
            self.queue.insert(number, (Arc::clone(&load), at + 1));
        }
        self.queued_bytes -= memory_of(&load.misses[at]);
        Some((load, at))
    }
}

impl Shared {
    fn wake_one(self: &Arc<Self>, state: &mut State) {
        state.is_waking = state.is_waking || self.wake.notify_one();
        if !state.is_waking && state.threads.len() < THREADS_MAX {
            let shared = Arc::clone(self);
            // If the system refuses the thread, the others do its work.
            let thread = Builder::new().name("load".to_owned()).spawn(move || shared.run());
            state.is_waking = thread.is_ok();
            state.threads.extend(thread);
        }
    }

    fn run(self: &Arc<Self>) {
        // On Linux, `None` means the calling thread.
        if self.pool == Pool::ManyGets
            && let Err(error) = rustix::process::setpriority_process(None, GETS_NICENESS)
        {
            tracing::debug!(%error, "cold gets compete with writes for the CPU");
        }
        let mut state = self.state.lock();
        state.is_waking = false;
        while !state.is_closed {
            let Some((load, at)) = state.next() else {
                self.wake.wait(&mut state);
                state.is_waking = false;
                continue;
            };
            if state.queued_bytes > 0 {
                self.wake_one(&mut state);
            }
            MutexGuard::unlocked(&mut state, move || {
                self.read(&load, at);
                self.progress.fetch_add(1, Relaxed);
                self.pending.dec();
                drop(load);
            });
        }
    }

    fn read(&self, load: &Load, at: usize) {
        let bytes_max = LOAD_BYTES_FIRST << load.attempt;
        if load.read_bytes.load(Relaxed) >= bytes_max {
            return;
        }
        let (group, miss) = &load.misses[at];
        let extent = match miss {
            Miss::Key(_) => Extent::ALL,
            Miss::Scan(scan) => scan.2,
        };
        let growth = if extent.is_paged { PAGE_GROWTH.pow(load.attempt) } else { 1 };
        let (mut records, mut bytes) = (0, 0);
        // The last attempt reads the disk itself, and reports an error that lasts.
        let _ = self.engine.load(*group, miss, &mut |key, value| {
            self.progress.fetch_add(1, Relaxed);
            // A scan also reads the record after its page, to know that more follow.
            let goes_on = records / growth < extent.records && bytes / growth <= extent.bytes;
            let size = key.len() + value.len();
            (records, bytes) = (records + 1, bytes + size);
            load.read_bytes.fetch_add(size, Relaxed) < bytes_max && goes_on
        });
        self.loaded.inc();
    }
}

fn memory_of((_, miss): &(GroupId, Miss)) -> usize {
    match miss {
        Miss::Key(key) => MISS_BYTES + key.len(),
        Miss::Scan(scan) => MISS_BYTES + scan.0.start.len() + scan.0.end.len(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_many_gets_have_a_low_priority() {
        let is_low = |count, priority, pending| {
            let misses = Vec::from_iter((0..count).map(|_| (GroupId(1), Miss::Key("k".into()))));
            Pool::of(&misses, 0, priority, pending) == Pool::ManyGets
        };
        assert!(!is_low(1, Priority::Read, 3) && !is_low(100, Priority::Apply, 100));
        assert!(is_low(1, Priority::Read, 4) && is_low(5, Priority::Read, 0));
    }

    fn load_of(count: usize) -> Arc<Load> {
        let misses = vec![(GroupId(1), Miss::Key("k".into())); count];
        Arc::new(Load { misses, attempt: 0, read_bytes: 0.into(), done: Mutex::new(None) })
    }

    /// The misses that a pool takes until a load of `size` ends. Meanwhile `others` callers each keep a
    /// load of `other_size` in the queue.
    fn wait_of(size: usize, others: usize, other_size: usize) -> u64 {
        let (mut state, own) = (State::default(), load_of(size));
        (0..others).for_each(|_| state.push(load_of(other_size)));
        let take = |state: &mut State| {
            let (load, at) = state.next().unwrap();
            let has_ended = at + 1 == load.misses.len();
            if has_ended {
                state.push(load_of(other_size));
            }
            has_ended && Arc::ptr_eq(&load, &own)
        };
        (0..30_000).for_each(|_| _ = take(&mut state));
        state.push(Arc::clone(&own));
        (1..1_000_000).find(|_| take(&mut state)).expect("the load ends")
    }

    #[test]
    fn small_loads_overtake_large_ones_but_do_not_starve_them() {
        let (single, batch) = (wait_of(1, 64, 1_000), wait_of(100, 4_000, 1));
        assert!(single <= 4 * 65, "a single get waits for {single} misses");
        assert!(batch <= 2 * 4_100, "a batch waits for {batch} misses");
    }

    #[test]
    fn a_starved_load_ends_and_its_next_attempt_has_the_normal_priority() {
        let dir = tempfile::tempdir().unwrap();
        let loader = Loader::new(crate::engine::open_memory(dir.path(), 1 << 20).unwrap());
        // The pool waits for a thread that was woken and never runs.
        let mut state = loader.pools[Pool::ManyGets as usize].state.lock();
        state.is_waking = true;
        state.threads.push(std::thread::spawn(|| {}));
        drop(state);
        let misses = || Vec::from_iter((0..9).map(|_| (GroupId(1), Miss::Key("k".into()))));
        let (began, (done, ended)) = (Instant::now(), sync_channel(1));
        loader.start(misses(), 0, Priority::Read, move || done.send(()).unwrap());
        loader.end_overdue(began);
        assert!(ended.try_recv().is_err());
        loader.end_overdue(Instant::now() + LOW_PRIORITY_WAIT_MAX);
        assert!(ended.try_recv().is_ok());
        assert!(Pool::of(&misses(), 1, Priority::Read, 9) == Pool::Reads);
    }
}
