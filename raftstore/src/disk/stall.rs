//! Detection of stalls: a log write or an apply that does not end. The ticker's thread runs it.
//!
//! 1. At each tick the [`StallDetector`] sees which log write and which apply are running. It counts
//!    ticks, not time, so a pause of the whole process is no stall.
//! 2. The shards of a stalled store tell the other stores that it is slow. They wait one heartbeat
//!    interval for the same news from those stores.
//! 3. They then transfer each leadership for which the other stores have a quorum
//!    (`shard/leader_eviction.rs`). A transfer needs neither the log nor the state machine here.
//! 4. A replica that does not lead answers its callers at its next tick (`replica/mod.rs`).
//!
//! A long turn of apply is no stall. If it hangs, only its group gives way (`apply/mailboxes.rs`).
//!
//! A shard that hangs in a small write of its own does none of this. It is silent, and is voted out.

use crate::config::Config;
use crate::types::Nanos;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// No shorter wait is a stall, whatever the settings are.
const STALL_MS_MIN: u64 = 500;

/// Totals since the start of a store, by which its speed can be compared with that of others.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Vitals {
    /// The ticks of the store.
    pub ticks: u64,
    /// By how much they came late, because the process did not run.
    pub tick_delay: Nanos,
    /// The synced log writes that have ended.
    pub syncs: u64,
    /// How long they took.
    pub sync_time: Nanos,
    /// How long the store was stalled.
    pub stall_time: Nanos,
    /// How long its machine has [lost packets](crate::Store::set_losing_packets).
    pub lossy_time: Nanos,
}

/// The job of one worker, and for how many whole ticks it has been running.
#[derive(Debug, Default)]
struct Job {
    id: Option<u64>,
    ticks: u64,
}

impl Job {
    fn tick(&mut self, id: Option<u64>) {
        self.ticks = if id.is_some() && id == self.id { self.ticks + 1 } else { 0 };
        self.id = id;
    }
}

/// Detects that a store makes no progress.
///
/// A store is *stalled* while one log write or one apply has been running for 500 ms, for
/// [`Config::slow_sync_ms`] and for half an election timeout. If `slow_sync_ms` is 0, it never is.
#[derive(Debug)]
pub struct StallDetector {
    tick_interval: u64,
    stall_ticks: u64,
    write: Job,
    apply: Job,
    last_tick: Option<Nanos>,
    vitals: Vitals,
    /// The shards read it at their ticks.
    pub(crate) stalled: Arc<AtomicBool>,
}

impl StallDetector {
    /// The detector of a store that has just started. See also [`crate::Shard::follow_stalls`].
    #[must_use]
    pub fn new(config: &Config) -> Self {
        let ticks = config.slow_sync_ms.max(STALL_MS_MIN).div_ceil(config.tick_interval_ms.max(1));
        let ticks = ticks.max(config.election_ticks as u64 / 2);
        StallDetector {
            tick_interval: config.tick_interval_ms.saturating_mul(1_000_000),
            stall_ticks: if config.slow_sync_ms == 0 { u64::MAX } else { ticks },
            write: Job::default(),
            apply: Job::default(),
            last_tick: None,
            vitals: Vitals::default(),
            stalled: Arc::default(),
        }
    }

    /// Call it before each tick of the shards. `write` and `apply` identify the running log write
    /// and the running apply. Returns whether the store is stalled, if that has changed.
    pub fn tick(&mut self, now: Nanos, write: Option<u64>, apply: Option<u64>) -> Option<bool> {
        crate::planted!("hung_apply_unnoticed", let apply = None);
        self.write.tick(write);
        self.apply.tick(apply);
        let stalled = self.write.ticks.max(self.apply.ticks) >= self.stall_ticks;
        let passed = now.0.saturating_sub(self.last_tick.replace(now).unwrap_or(now).0);
        self.vitals.ticks += 1;
        self.vitals.tick_delay.0 += passed.saturating_sub(self.tick_interval);
        self.vitals.stall_time.0 += u64::from(stalled) * self.tick_interval;
        (self.stalled.swap(stalled, Ordering::Relaxed) != stalled).then_some(stalled)
    }

    /// The number of ticks after which a job that does not end is a stall.
    #[must_use]
    pub fn stall_ticks(&self) -> u64 {
        self.stall_ticks
    }

    pub(crate) fn count_lossy_tick(&mut self) {
        self.vitals.lossy_time.0 += self.tick_interval;
    }

    pub(crate) fn is_stalled(&self) -> bool {
        self.stalled.load(Ordering::Relaxed)
    }

    /// Without the syncs, which the detector does not see.
    pub(crate) fn vitals(&self) -> Vitals {
        self.vitals
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TICK: u64 = 100_000_000;

    /// The ticks, of 30, at which a stall begins or ends.
    fn changes(slow_sync_ms: u64, jobs: fn(u64) -> (Option<u64>, Option<u64>)) -> Vec<u64> {
        let mut detector = StallDetector::new(&Config { slow_sync_ms, ..Config::default() });
        (0..30)
            .filter(|&n| detector.tick(Nanos(n * TICK), jobs(n).0, jobs(n).1).is_some())
            .collect()
    }

    #[test]
    fn a_store_is_stalled_while_one_job_does_not_end() {
        assert_eq!(changes(500, |tick| ((tick < 20).then_some(1), None)), [5, 20]);
        assert_eq!(changes(500, |tick| (Some(tick), Some(1))), [5]);
        assert!(changes(500, |tick| (Some(tick / 5), Some(tick / 3))).is_empty());
        assert!(changes(500, |_| (None, None)).is_empty());
    }

    #[test]
    fn the_limit_of_slow_syncs_delays_the_detection_or_turns_it_off() {
        let begins = |slow_sync_ms| changes(slow_sync_ms, |_| (Some(1), None)).pop();
        assert_eq!([30, 2_000, 0].map(begins), [Some(5), Some(20), None]);
    }

    #[test]
    fn a_pause_of_the_process_is_a_delay_and_no_stall() {
        let mut detector = StallDetector::new(&Config::default());
        assert_eq!([1, 2, 43].map(|n| detector.tick(Nanos(n * TICK), Some(1), None)), [None; 3]);
        assert_eq!(detector.vitals().tick_delay, Nanos(40 * TICK));
    }
}
