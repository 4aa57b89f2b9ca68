//! Measures the free space of the store's disks once a second and reports it to the store, which
//! refuses writes while they are nearly full. Then the space of deleted records is reclaimed, one
//! region after the other.
//! [`flotilla_raftstore::disk`] has the table of what is refused when.
//!
//! Two threads, `disk` and `reclaim`: a measurement must not wait for a compaction.

use crate::PROGRAM;
use crate::kv::KvStateMachine;
use flotilla_raftstore::{DiskGauge, Store};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, SyncSender, channel, sync_channel};
use std::thread::{Builder, JoinHandle};
use std::time::{Duration, Instant};

const INTERVAL: Duration = Duration::from_secs(1);

/// The two threads. Dropping it stops and joins them: quickly, if the state machine was closed.
pub struct DiskMonitor {
    /// Dropped to stop them.
    stop: Option<Sender<()>>,
    threads: Vec<JoinHandle<()>>,
}

impl DiskMonitor {
    /// Measures once before it returns, so that the first request is judged correctly, and then
    /// once a second.
    pub fn start(
        gauge: DiskGauge,
        store: Store,
        machine: Arc<KvStateMachine>,
    ) -> io::Result<DiskMonitor> {
        let (stop, stopped) = channel();
        // At most one wake-up is queued.
        let (wake, woken) = sync_channel(1);
        let free = Arc::new(AtomicU64::new(0));
        let mut check = DiskCheck { gauge, store, free: Arc::clone(&free), wake, failed: false };
        check.run_once();
        let reclaim_loop = move || reclaim(&machine, &free, &woken);
        let threads = vec![
            Builder::new().name("disk".to_owned()).spawn(move || check.run(&stopped))?,
            Builder::new().name("reclaim".to_owned()).spawn(reclaim_loop)?,
        ];
        Ok(DiskMonitor { stop: Some(stop), threads })
    }
}

impl Drop for DiskMonitor {
    fn drop(&mut self) {
        self.stop = None;
        for thread in self.threads.drain(..) {
            // A panic of the thread was printed when it happened.
            let _ = thread.join();
        }
    }
}

struct DiskCheck {
    gauge: DiskGauge,
    store: Store,
    /// Free bytes on the fullest disk, as of the last shortage.
    free: Arc<AtomicU64>,
    wake: SyncSender<()>,
    /// The last measurement failed.
    failed: bool,
}

impl DiskCheck {
    fn run(mut self, stopped: &Receiver<()>) {
        while stopped.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
            self.run_once();
        }
    }

    fn run_once(&mut self) {
        match self.gauge.measure() {
            Ok(shortage) => {
                self.failed = false;
                self.store.set_disk(shortage);
                if let Some(shortage) = shortage {
                    self.free.store(shortage.free, Ordering::Relaxed);
                    // When the channel is full, a wake-up is queued already.
                    let _ = self.wake.try_send(());
                }
            }
            Err(error) if !self.failed => {
                tracing::warn!(%error, "the room on the disk is not known");
                self.failed = true;
            }
            Err(_) => {}
        }
    }
}

fn reclaim(machine: &KvStateMachine, free: &AtomicU64, woken: &Receiver<()>) {
    while woken.recv().is_ok() {
        // A compaction needs space before it frees any, and others need some meanwhile.
        let space_max = free.load(Ordering::Relaxed) / 2;
        if let Err(fatal) = machine.reclaim(space_max, Instant::now()) {
            PROGRAM.exit_on_fatal(&fatal);
        }
    }
}
