//! Measures the free space of the store's disks at least once a second and reports it to the store, which
//! refuses writes while they are nearly full. After each measurement the space of deleted records
//! is reclaimed, one key range at a time. So is that of overwritten records, while the storage engine's
//! own compactions are paused.
//! [`flotilla_raftstore::disk`] has the table of what is refused when.
//!
//! Two threads, `disk` and `reclaim`: a measurement must not wait for a compaction. With RocksDB, a
//! third thread samples its metrics.

use crate::config::{Settings, Storage};
use crate::metrics::RocksMetrics;
use flotilla_base::scope::spawn_thread;
use flotilla_placement_server::disk_metrics::{self, DiskMetrics};
use flotilla_raftstore::disk::file_system_bytes;
use flotilla_raftstore::{DiskGauge, Fatal, Shortage, Store};
use flotilla_store::engine::reserve_bytes_min;
use flotilla_store::kv::{KvStateMachine, Urgency};
use prometheus::{IntGauge, Registry};
use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, SyncSender, channel, sync_channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

const INTERVAL: Duration = Duration::from_secs(1);
/// With less free space, the writes of one [`INTERVAL`] could use up the reserve.
const LITTLE_SPACE_BYTES: u64 = 256 << 20;
const LITTLE_SPACE_INTERVAL: Duration = Duration::from_millis(100);
const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
/// While the disk has enough free space, a compaction is followed by a pause so many times as long.
const PAUSE_FACTOR: u32 = 4;

/// What a measurement tells the thread `reclaim`: the shortage, and the free bytes of the fullest disk.
type Measurement = (Option<Shortage>, u64);

/// The threads. Dropping it stops and joins them: quickly, if the state machine was closed.
pub struct DiskMonitor {
    /// Takes a new reserve. Dropped to stop `disk` and `reclaim`.
    reserve: Option<Sender<Option<u64>>>,
    /// Dropped to stop the sampling.
    stop: Option<Sender<()>>,
    metrics: Registry,
    /// The reserve at the last measurement.
    pub(crate) reserve_bytes: IntGauge,
    threads: Vec<JoinHandle<()>>,
}

impl DiskMonitor {
    /// Measures once before it returns, so that the first request is judged correctly, and then
    /// at least once a second.
    pub fn start(
        gauge: DiskGauge,
        store: Store,
        machine: Arc<KvStateMachine>,
        on_fatal: Arc<dyn Fn(Fatal) + Send + Sync>,
    ) -> io::Result<DiskMonitor> {
        let (stop, stopped) = channel();
        let (reserve, reserves) = channel();
        let metrics = Registry::new();
        let rocks = RocksMetrics::new(Arc::clone(&machine), &metrics);
        // Nothing is queued: a measurement from before a compaction would be outdated after it.
        let (wake, woken) = sync_channel(0);
        let mut check = DiskCheck {
            gauge,
            store,
            wake,
            failed: false,
            metrics: DiskMetrics::new(&metrics),
            reserve: disk_metrics::gauge(&metrics, "flotilla_disk_reserve_bytes", "The reserve."),
            full: disk_metrics::gauge(&metrics, "flotilla_disk_full", "1 while space is short."),
        };
        check.run_once();
        let reserve_bytes = check.reserve.clone();
        let reclaim_loop =
            move || reclaim(&machine, &woken).unwrap_or_else(|fatal| on_fatal(fatal));
        let mut threads = vec![
            spawn_thread("disk", move || check.run(&reserves))?,
            spawn_thread("reclaim", reclaim_loop)?,
        ];
        if let Some(rocks) = rocks {
            let sample_loop = move || sample(&rocks, &stopped);
            threads.push(spawn_thread("rocks-metrics", sample_loop)?);
        }
        Ok(DiskMonitor {
            reserve: Some(reserve),
            stop: Some(stop),
            metrics,
            reserve_bytes,
            threads,
        })
    }

    /// The metrics of the disk, and of RocksDB.
    #[must_use]
    pub fn metrics(&self) -> Registry {
        self.metrics.clone()
    }

    /// Changes the reserve, and measures again. `None` is the default.
    pub fn set_reserve(&self, bytes: Option<u64>) {
        if let Some(reserve) = &self.reserve {
            // The thread receives until the sender is dropped.
            let _ = reserve.send(bytes);
        }
    }
}

impl Drop for DiskMonitor {
    fn drop(&mut self) {
        self.reserve = None;
        self.stop = None;
        for thread in self.threads.drain(..) {
            // A panic of the thread was printed when it happened.
            let _ = thread.join();
        }
    }
}

/// Logs a warning if RocksDB's compactions do not fit into a reserve of `mib`. Their size comes from
/// the settings of the `start`.
pub(crate) fn check_reserve(storage: Storage, start: &Settings, mib: Option<u64>) {
    let Some(mib @ 1..) = mib else { return };
    let Ok(disk_bytes) = file_system_bytes(&start.dir) else { return };
    let needed = reserve_bytes_min(disk_bytes, start.server.disk_reserve_bytes());
    let needed_mib = needed.div_ceil(1 << 20);
    if storage == Storage::Rocksdb && mib < needed_mib {
        tracing::warn!(
            "server.disk_reserve_mib = {mib} is too small for a compaction, so deletes may not \
             free space on a full disk: set it to at least {needed_mib}"
        );
    }
}

struct DiskCheck {
    gauge: DiskGauge,
    store: Store,
    wake: SyncSender<Measurement>,
    /// The last measurement failed.
    failed: bool,
    metrics: DiskMetrics,
    reserve: IntGauge,
    full: IntGauge,
}

impl DiskCheck {
    fn run(mut self, reserves: &Receiver<Option<u64>>) {
        loop {
            let is_little = self.gauge.free_bytes() < LITTLE_SPACE_BYTES;
            match reserves.recv_timeout(if is_little { LITTLE_SPACE_INTERVAL } else { INTERVAL }) {
                Ok(bytes) => self.gauge.set_reserve(bytes),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return,
            }
            self.run_once();
        }
    }

    fn run_once(&mut self) {
        match self.gauge.measure() {
            Ok(shortage) => {
                self.failed = false;
                self.store.set_disk(shortage);
                self.metrics.update(&self.gauge);
                disk_metrics::set(&self.reserve, self.gauge.limit_bytes());
                self.full.set(shortage.is_some().into());
                // This fails while a compaction runs. The next measurement tries again.
                let _ = self.wake.try_send((shortage, self.gauge.free_bytes()));
            }
            Err(error) if !self.failed => {
                tracing::warn!(%error, "the free space of the disk is not known");
                self.failed = true;
            }
            Err(_) => {}
        }
    }
}

fn sample(rocks: &RocksMetrics, stopped: &Receiver<()>) {
    rocks.sample();
    while stopped.recv_timeout(SAMPLE_INTERVAL) == Err(RecvTimeoutError::Timeout) {
        rocks.sample();
    }
}

fn reclaim(machine: &KvStateMachine, woken: &Receiver<Measurement>) -> Result<(), Fatal> {
    let mut paused_until = Instant::now();
    while let Ok((shortage, free)) = woken.recv() {
        // The engine does not check whether its own compactions fit. After one has filled the disk, it
        // also refuses those that would free space.
        let is_severe = shortage.is_some_and(Shortage::is_severe);
        let spare = if is_severe { 0 } else { free / 4 * 3 };
        if let Err(error) = machine.limit_compactions(spare) {
            tracing::warn!(%error, spare, "the storage engine's options were not saved");
        }
        let urgency = if shortage.is_some() { Urgency::DiskFull } else { Urgency::Routine };
        let begun = Instant::now();
        if urgency == Urgency::Routine && begun < paused_until {
            continue;
        }
        // After a compaction, the measurement is outdated.
        if !machine.reclaim(urgency, free, begun)? {
            reclaim_overwritten(machine, if is_severe { free / 2 } else { spare });
        }
        paused_until = Instant::now() + PAUSE_FACTOR * begun.elapsed();
    }
    Ok(())
}

fn reclaim_overwritten(machine: &KvStateMachine, spare: u64) {
    match machine.reclaim_overwritten(spare) {
        Ok(true) => tracing::info!("reclaimed the space of overwritten or deleted records"),
        Ok(false) => {}
        Err(error) => tracing::warn!(%error, "the space of overwritten records was not reclaimed"),
    }
}
