//! Pacing: under a light load from several callers, a store works once in each interval.
//!
//! Without it, almost every small write has its own round, messages and sync. These fixed costs
//! keep a core busy at a few percent of the maximum load, and the many syncs stall the disk.
//!
//! A paced shard writes its log itself, and its thread then sleeps for the rest of the interval. If
//! the shard shares its thread with the network, the sockets are read less often too.
//!
//! The [`Controller`] decides once in each window. It does not pace in these cases:
//! - There is only one caller, or there are too few commands to share a write.
//! - The load is high enough to form batches by itself.
//! - The rate falls when pacing begins. The callers then wait for each answer, and pacing would
//!   cost them throughput.

use crate::clock::Clock;
use crate::commands;
use crate::effects::Round;
use crate::types::Nanos;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;

const MILLI: u64 = 1_000_000;
const INTERVAL_MAX: Duration = Duration::from_millis(10);
const WINDOW: u64 = 50 * MILLI;
/// With fewer commands in an interval, pacing saves too little.
const COMMANDS_MIN: f64 = 1.5;
/// A lone caller causes one command in each log write. This average shows several callers.
const COMMANDS_OF_SEVERAL: f64 = 1.1;
/// The limits of a light load, in one interval.
const OPERATIONS_MAX: f64 = 16.0;
const BYTES_MAX: f64 = (16 << 10) as f64;
/// Two rates that differ by more than this factor belong to different loads.
const RATE_CHANGE: f64 = 1.25;
/// The share of the unpaced rate that the paced load must keep.
const RATE_KEPT: f64 = 0.93;
/// Pacing ends when the load has fallen behind by this time. A short stall does not end it.
const LAG_MAX: u64 = 40 * MILLI;
/// The wait after pacing has lowered the rate. It doubles with each further attempt.
const BACKOFF_MIN: u64 = 2_000 * MILLI;
const BACKOFF_MAX: u64 = 64_000 * MILLI;
/// If the rate falls later than this after the start of pacing, the load itself has changed.
const TRIAL: u64 = 1_000 * MILLI;
/// After this time the unpaced rate is measured again, because the callers may have changed.
const PACED_MAX: u64 = 30_000 * MILLI;

/// The pacing of one store: see [`crate::Store::pacer`]. Cheap to clone.
#[derive(Clone)]
pub struct Pacer {
    controller: Arc<Mutex<Controller>>,
    clock: Arc<dyn Clock>,
}

impl Pacer {
    pub(super) fn new(clock: Arc<dyn Clock>) -> Self {
        Pacer { controller: Arc::default(), clock }
    }

    /// Sets the interval. Zero, the default, turns pacing off. More than 10 ms counts as 10 ms.
    pub fn set_interval(&self, interval: Duration) {
        let interval = interval.min(INTERVAL_MAX).as_nanos() as u64;
        let mut controller = self.controller.lock();
        if controller.interval != interval {
            *controller = Controller { interval, ..Controller::default() };
        }
    }

    /// While the store is paced, blocks until the current interval ends. An executor that runs
    /// shards as tasks calls this each time before it waits for events.
    pub fn pause(&self) {
        let until = self.controller.lock().pause_until;
        if until > 0
            && let Some(left) = until.checked_sub(self.clock.now().0)
        {
            std::thread::sleep(Duration::from_nanos(left));
        }
    }

    /// Counts the work of a round, and returns whether the store is paced.
    pub(super) fn note(&self, round: &Round) -> bool {
        let load = Load::of(round);
        self.controller.lock().note(round.now, load)
    }
}

/// The work of one or more rounds.
#[derive(Clone, Copy, Debug, Default)]
struct Load {
    /// Log writes that have entries.
    writes: u64,
    commands: u64,
    bytes: u64,
    reads: u64,
}

impl Load {
    fn of(round: &Round) -> Self {
        let reads = &round.reads;
        let reads = reads.confirmed + reads.leased + reads.asked + reads.stale;
        let mut load = Load { reads, ..Load::default() };
        for entry in round.log.iter().flat_map(|task| &task.write.append) {
            load.writes = 1;
            load.bytes += entry.data.len() as u64;
            // More bytes end pacing in any case, so their commands need not be counted.
            if (load.bytes as f64) < BYTES_MAX {
                load.commands += commands::count(&entry.data) as u64;
            }
        }
        load
    }

    fn add(&mut self, other: Load) {
        self.writes += other.writes;
        self.commands += other.commands;
        self.bytes += other.bytes;
        self.reads += other.reads;
    }
}

/// A time in which the store is paced.
#[derive(Clone, Copy, Debug)]
struct Period {
    began: u64,
    /// The operations in an interval before it began.
    unpaced_rate: f64,
    /// The time by which the load has fallen behind [`RATE_KEPT`] of that rate.
    lag: f64,
}

/// Decides when a store is paced. Times are in nanoseconds.
#[derive(Debug, Default)]
struct Controller {
    interval: u64,
    window_began: u64,
    window: Load,
    /// The operations in an interval during the last window.
    last_rate: f64,
    paced: Option<Period>,
    backoff: u64,
    retry_at: u64,
    /// The end of the current interval; 0 if the store is not paced.
    pause_until: u64,
}

impl Controller {
    fn note(&mut self, Nanos(now): Nanos, load: Load) -> bool {
        self.window.add(load);
        if now.saturating_sub(self.window_began) >= WINDOW {
            self.end_window(now);
        }
        if self.paced.is_none() {
            self.pause_until = 0;
            return false;
        } else if now >= self.pause_until {
            self.pause_until = now + self.interval;
        }
        true
    }

    fn end_window(&mut self, now: u64) {
        let elapsed = (now - std::mem::replace(&mut self.window_began, now)) as f64;
        let window = std::mem::take(&mut self.window);
        let per_interval = |count: u64| count as f64 * self.interval as f64 / elapsed;
        let rate = per_interval(window.commands + window.reads);
        let last_rate = std::mem::replace(&mut self.last_rate, rate);
        let Some(period) = &mut self.paced else {
            let is_light = rate <= OPERATIONS_MAX && per_interval(window.bytes) <= BYTES_MAX;
            let is_steady = rate.max(last_rate) <= rate.min(last_rate) * RATE_CHANGE;
            let has_several = per_interval(window.commands) >= COMMANDS_MIN
                && window.commands as f64 >= window.writes as f64 * COMMANDS_OF_SEVERAL;
            if is_light && is_steady && has_several && now >= self.retry_at {
                let unpaced_rate = rate.midpoint(last_rate);
                self.paced = Some(Period { began: now, unpaced_rate, lag: 0.0 });
            }
            return;
        };
        period.lag = (period.lag + elapsed * (RATE_KEPT - rate / period.unpaced_rate)).max(0.0);
        let (age, lags) = (now - period.began, period.lag > LAG_MAX as f64);
        // After a stall, only one window has a higher rate.
        let has_grown = rate.min(last_rate) > period.unpaced_rate * RATE_CHANGE
            || per_interval(window.bytes) > BYTES_MAX * RATE_CHANGE;
        if age >= TRIAL {
            self.backoff = 0;
        } else if lags {
            self.backoff = (2 * self.backoff).clamp(BACKOFF_MIN, BACKOFF_MAX);
            self.retry_at = now + self.backoff;
        }
        if lags || has_grown || age >= PACED_MAX {
            // The next period needs two unpaced windows.
            (self.paced, self.last_rate) = (None, 0.0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A controller with an interval of 1 ms, and its time.
    struct Run(Controller, u64);

    impl Run {
        fn new(interval: u64) -> Self {
            Run(Controller { interval, ..Controller::default() }, 0)
        }

        /// Runs rounds for `millis`, and returns the paced share of that time. `round` gets whether
        /// the store is paced, and returns the microseconds to the next round, and its load.
        fn paced_share(&mut self, millis: u64, round: impl Fn(bool) -> (u64, Load)) -> f64 {
            let (end, mut paced_time) = (self.1 + millis * MILLI, 0);
            while self.1 < end {
                let paced = self.0.paced.is_some();
                let (micros, load) = round(paced);
                self.1 += micros * 1_000;
                paced_time += u64::from(paced) * micros * 1_000;
                let paced = self.0.note(Nanos(self.1), load);
                assert_eq!(paced, self.0.pause_until > self.1);
                assert!(self.0.pause_until <= self.1 + self.0.interval);
            }
            paced_time as f64 / (millis * MILLI) as f64
        }
    }

    fn puts(commands: u64) -> Load {
        Load { writes: 1, commands, bytes: 150 * commands, reads: 0 }
    }

    /// 10,000 puts a second, however long they take.
    fn fixed_rate(paced: bool) -> (u64, Load) {
        if paced { (1_000, puts(10)) } else { (200, puts(2)) }
    }

    /// Four callers, each of which waits for its answer.
    fn waiting_callers(paced: bool) -> (u64, Load) {
        (if paced { 2_000 } else { 500 }, puts(4))
    }

    #[test]
    fn a_light_load_at_a_fixed_rate_is_paced_nearly_all_the_time() {
        assert!(Run::new(MILLI).paced_share(100_000, fixed_rate) > 0.995);
    }

    #[test]
    fn an_interval_of_zero_turns_pacing_off() {
        assert_eq!(Run::new(0).paced_share(1_000, fixed_rate), 0.0);
    }

    #[test]
    fn a_lone_caller_is_not_paced_even_on_a_fast_disk() {
        assert_eq!(Run::new(MILLI).paced_share(1_000, |_| (100, puts(1))), 0.0);
    }

    #[test]
    fn many_commands_or_reads_and_large_writes_are_not_paced() {
        for load in [puts(20), Load { reads: 20, ..puts(2) }, Load { bytes: 10_000, ..puts(2) }] {
            assert_eq!(Run::new(MILLI).paced_share(1_000, |_| (500, load)), 0.0, "{load:?}");
        }
    }

    #[test]
    fn callers_that_wait_for_each_answer_are_paced_more_and_more_rarely() {
        let mut run = Run::new(MILLI);
        assert!((0.01..0.04).contains(&run.paced_share(10_000, waiting_callers)));
        assert!(run.paced_share(200_000, waiting_callers) < 0.003);
    }

    #[test]
    fn a_stall_does_not_end_pacing() {
        let mut run = Run::new(MILLI);
        run.paced_share(2_000, fixed_rate);
        run.paced_share(30, |_| (30_000, puts(0)));
        assert_eq!(run.paced_share(1, |_| (1_000, puts(300))), 1.0);
        assert_eq!(run.paced_share(1_000, fixed_rate), 1.0);
    }

    #[test]
    fn pacing_ends_soon_when_the_load_changes_and_returns_with_it() {
        let lone: fn(bool) -> (u64, Load) = |paced| (if paced { 2_000 } else { 500 }, puts(1));
        for other in [lone, |_| (1_000, puts(100))] {
            let mut run = Run::new(MILLI);
            run.paced_share(2_000, fixed_rate);
            assert!(run.paced_share(1_000, other) <= 0.15);
            assert!(run.paced_share(1_000, fixed_rate) >= 0.8);
        }
    }
}
