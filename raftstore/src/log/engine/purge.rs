//! Deletes files that are not needed any more, on a thread of its own.
//!
//! The log wakes it when about one file has been written or truncated. raft-engine then copies the few
//! entries that an old file still has, and deletes the file; only this deletion frees disk space after a truncation. It also
//! reports groups whose many old entries keep files alive. They are not truncated here, because a
//! lagging replica needs these entries; the store's limit on live bytes stops the writes before
//! they fill the disk. raft-engine eventually copies these entries, too.
//!
//! The thread also frees the [`ReplayCache`] when its time is over.

use super::Engine;
use super::files::Files;
use super::replay_cache::{LIFETIME, ReplayCache};
use crossbeam::channel::{Sender, after, bounded, select};
use parking_lot::Mutex;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;

/// The thread; dropping this ends it after the purge in progress.
pub(super) struct Purger {
    wake: Option<Sender<()>>,
    /// Purges are repeated while the files have more bytes.
    bytes_max: Arc<AtomicU64>,
    thread: Option<JoinHandle<()>>,
    /// Locked during each purge.
    purging: Arc<Mutex<()>>,
    /// Whether the last purge succeeded.
    works: Arc<AtomicBool>,
}

impl Purger {
    /// Starts the thread.
    pub fn start(
        engine: Arc<Engine>,
        files: Arc<Files>,
        cache: Arc<ReplayCache>,
    ) -> io::Result<Purger> {
        let (wake, woken) = bounded::<()>(1);
        let purging = Arc::new(Mutex::new(()));
        let works = Arc::new(AtomicBool::new(true));
        let (own, done) = (Arc::clone(&purging), Arc::clone(&works));
        let bytes_max = Arc::<AtomicU64>::default();
        let target = Arc::clone(&bytes_max);
        let thread = flotilla_base::scope::spawn_thread("log-purge", move || {
            let expired = after(LIFETIME);
            loop {
                select! {
                    recv(expired) -> _ => cache.clear(),
                    recv(woken) -> wake => {
                        let Ok(()) = wake else { return };
                        let _purging = own.lock();
                        done.store(purge_down_to(&engine, &files, &target), Ordering::Relaxed);
                    }
                }
            }
        })?;
        Ok(Purger { wake: Some(wake), bytes_max, thread: Some(thread), purging, works })
    }

    /// For a log with damage, whose files must be kept.
    pub fn none() -> Purger {
        let (bytes_max, purging, works) = Default::default();
        Purger { wake: None, bytes_max, thread: None, purging, works }
    }

    /// Whether files that are not needed any more are deleted.
    pub fn works(&self) -> bool {
        let runs = self.thread.as_ref().is_some_and(|thread| !thread.is_finished());
        runs && self.works.load(Ordering::Relaxed)
    }

    /// Asks for a purge, and for more while the files exceed `bytes_max`. Does not wait for them.
    pub fn wake(&self, bytes_max: u64) {
        self.bytes_max.store(bytes_max, Ordering::Relaxed);
        if let Some(wake) = &self.wake {
            // If the channel is full, the next purge has not started, and will include everything
            // written so far.
            let _ = wake.try_send(());
        }
    }

    /// Runs `read` while no file is being deleted.
    pub fn paused<T>(&self, read: impl FnOnce() -> T) -> T {
        let _paused = self.purging.lock();
        read()
    }
}

/// One purge deletes at most 70 % of the files. Returns whether all purges succeeded.
fn purge_down_to(engine: &Engine, files: &Files, bytes_max: &AtomicU64) -> bool {
    let mut before = engine.get_used_size();
    while purge(engine, files) {
        let after = engine.get_used_size();
        if after >= before || after as u64 <= bytes_max.load(Ordering::Relaxed) {
            return true;
        }
        before = after;
    }
    false
}

/// Returns whether it succeeded.
fn purge(engine: &Engine, files: &Files) -> bool {
    match engine.purge_expired_files() {
        Ok(heavy) => {
            if !heavy.is_empty() {
                tracing::debug!(groups = heavy.len(), "old entries keep files of the log alive");
            }
            true
        }
        // The log's next write gets the same failure, and ends the process.
        Err(_) if files.failure().is_some() => false,
        Err(error) => {
            tracing::warn!(%error, "old files of the log are kept: they cannot be purged");
            false
        }
    }
}

impl Drop for Purger {
    fn drop(&mut self) {
        drop(self.wake.take());
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            tracing::error!("the thread that deletes old files of the log ended by a panic");
        }
    }
}
