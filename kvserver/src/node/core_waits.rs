//! Detects that a shard waits for a core. Throttled work asks, on its own thread.
//!
//! Linux counts for each thread how long it was runnable but did not run. That time grows if all
//! allowed cores are busy, and if the process has used up its CPU quota. It does not grow beside an
//! idle core.

use parking_lot::Mutex;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};

/// The counters of the calling thread: nanoseconds on a core, nanoseconds of waiting, and runs.
const COUNTERS: &str = "/proc/thread-self/schedstat";
/// The counters are read at most this often.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(10);
/// An idle core, too, needs some time to start a thread. So much of each wait does not count.
const WAKE_UP: Duration = Duration::from_micros(50);
/// The shards lack a core if they wait for more than one part in this many of the time.
const WAIT_SHARE: u32 = 20;
/// A lack lasts this long, because throttling can end the waits that it prevents. That is two periods
/// of a CPU quota.
const LACK_LASTS: Duration = Duration::from_millis(200);
/// If the kernel has no counters, the shards always lack a core on up to this many cores.
const FEW_CORES: usize = 4;

/// The waits of a store's shard threads.
pub(super) struct CoreWaits {
    start: Instant,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    threads: Vec<File>,
    detector: Detector,
}

impl CoreWaits {
    pub(super) fn new() -> Self {
        CoreWaits { start: Instant::now(), state: Mutex::default() }
    }

    /// Adds the calling thread, which runs a shard.
    pub(super) fn watch_this_thread(&self) {
        // A kernel that does not count has no such file, or shows zeros.
        let counts = |file: &File| read(file).is_some_and(|counters| counters.runs > 0);
        let file = File::open(COUNTERS).ok().filter(counts);
        self.state.lock().threads.extend(file);
    }

    /// Whether the shards have recently waited for a core.
    pub(super) fn shards_lack_a_core(&self) -> bool {
        let mut state = self.state.lock();
        if state.threads.is_empty() {
            return flotilla_base::cores::count() <= FEW_CORES;
        }
        let now = self.start.elapsed();
        if now.saturating_sub(state.detector.sampled_at) >= SAMPLE_INTERVAL {
            let total = state.threads.iter().filter_map(read).fold(Counters::default(), sum);
            state.detector.sample(now, total);
        }
        state.detector.lacks_a_core(now)
    }
}

/// Totals since the start of a thread.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Counters {
    waited: Duration,
    runs: u64,
}

fn sum(a: Counters, b: Counters) -> Counters {
    Counters { waited: a.waited + b.waited, runs: a.runs + b.runs }
}

fn read(file: &File) -> Option<Counters> {
    let mut text = [0; 96];
    let length = file.read_at(&mut text, 0).ok()?;
    parse(std::str::from_utf8(&text[..length]).ok()?)
}

fn parse(text: &str) -> Option<Counters> {
    let mut numbers = text.split_whitespace().skip(1).map(|word| word.parse::<u64>().ok());
    Some(Counters { waited: Duration::from_nanos(numbers.next()??), runs: numbers.next()?? })
}

/// The decision. All times count from one start.
#[derive(Default)]
struct Detector {
    sampled_at: Duration,
    counters: Counters,
    lacks_until: Duration,
}

impl Detector {
    fn sample(&mut self, now: Duration, counters: Counters) {
        let passed = now.saturating_sub(std::mem::replace(&mut self.sampled_at, now));
        let before = std::mem::replace(&mut self.counters, counters);
        let runs = u32::try_from(counters.runs.saturating_sub(before.runs)).unwrap_or(u32::MAX);
        let waited = counters.waited.saturating_sub(before.waited);
        if waited.saturating_sub(WAKE_UP * runs) > passed / WAIT_SHARE {
            self.lacks_until = now + LACK_LASTS;
        }
    }

    fn lacks_a_core(&self, now: Duration) -> bool {
        now < self.lacks_until
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The number of samples at which a core is lacking. Each has the microseconds of waiting and the
    /// runs of one interval.
    fn lacking(samples: impl IntoIterator<Item = (u64, u64)>) -> usize {
        let (mut detector, mut total) = (Detector::default(), Counters::default());
        let mut count = 0;
        for (number, (micros, runs)) in (1_u32..).zip(samples) {
            total = sum(total, Counters { waited: Duration::from_micros(micros), runs });
            detector.sample(SAMPLE_INTERVAL * number, total);
            count += usize::from(detector.lacks_a_core(SAMPLE_INTERVAL * number));
        }
        count
    }

    #[test]
    fn many_wake_ups_of_idle_cores_are_no_lack() {
        assert_eq!(lacking([(4_000, 100); 50]), 0);
        assert_eq!(lacking([(400, 1); 50]), 0);
    }

    #[test]
    fn a_shard_that_waits_for_busy_cores_lacks_a_core() {
        assert_eq!(lacking([(4_000, 10); 50]), 50);
    }

    #[test]
    fn a_lack_lasts_from_one_period_of_a_quota_to_the_next_and_then_ends() {
        let period = |n: u64| if n.is_multiple_of(10) { (30_000, 50) } else { (0, 50) };
        assert_eq!(lacking((0..50).map(period)), 50);
        assert_eq!(lacking([(30_000, 50)].into_iter().chain([(0, 50); 100])), 20);
    }

    #[test]
    fn the_counters_are_the_second_and_third_number() {
        let counters = Counters { waited: Duration::from_nanos(7_352_593), runs: 2 };
        assert_eq!(parse("340178 7352593 2\n"), Some(counters));
        assert_eq!(["", "1 2", "1 x 3"].map(parse), [None; 3]);
    }
}
