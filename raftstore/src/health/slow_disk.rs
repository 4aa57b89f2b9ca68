//! The rule for a slow disk. The log writer records its writes, and the ticker evaluates them, so a
//! write that does not end counts too.

use crate::config::Config;
use crate::types::Nanos;

/// The length of a period in nanoseconds.
const PERIOD: u64 = 1_000_000_000;
/// A slow disk counts as fast only after this many times `slow_sync_s` of fast syncs.
const FAST_FACTOR: u32 = 2;
/// After this many periods without a sync the disk counts as fast again.
const IDLE_PERIODS: u32 = 60;

/// Detects a slow disk by the duration of the log's syncs.
///
/// A second is *high* when its mean sync took longer than [`Config::slow_sync_ms`], *low* below
/// half of that. [`Config::slow_sync_s`] high seconds in a row make the disk slow, twice as many
/// low ones make it fast again. A second without a sync is low if the second before it was low.
#[derive(Debug, Default)]
pub struct SlowDiskDetector {
    /// 0 = never slow.
    limit: u64,
    periods: u32,
    /// When this period began.
    since: Option<Nanos>,
    /// The number of all syncs and their time, now and when this period began.
    pub(super) totals: (u64, u64),
    totals_before: (u64, u64),
    /// When the write in progress began.
    writing_since: Option<Nanos>,
    high: u32,
    low: u32,
    idle: u32,
    /// While the disk is slow: the mean sync that has made it so.
    pub(crate) slow_ms: Option<u64>,
}

impl SlowDiskDetector {
    /// A detector without measurements: the disk counts as fast.
    #[must_use]
    pub fn new(config: &Config) -> Self {
        SlowDiskDetector {
            limit: config.slow_sync_ms.saturating_mul(1_000_000),
            periods: u32::try_from(config.slow_sync_s).unwrap_or(u32::MAX),
            ..SlowDiskDetector::default()
        }
    }

    /// A write begins.
    pub fn begin(&mut self, now: Nanos) {
        self.writing_since = Some(now);
    }

    /// When the write in progress began.
    #[must_use]
    pub fn writing_since(&self) -> Option<Nanos> {
        self.writing_since
    }

    /// The write has ended; `synced`: with a sync.
    pub fn end(&mut self, now: Nanos, synced: bool) {
        if let Some(began) = self.writing_since.take().filter(|_| synced) {
            self.totals.0 += 1;
            self.totals.1 += now.0.saturating_sub(began.0);
        }
    }

    /// Evaluates the last period. Returns whether the disk is slow, if that has changed. Call it
    /// several times a second.
    pub fn tick(&mut self, now: Nanos) -> Option<bool> {
        let since = *self.since.get_or_insert(now);
        if self.limit == 0 || now.0.saturating_sub(since.0) < PERIOD {
            return None;
        }
        self.since = Some(now);
        let mean_sync = self.mean_sync(now);
        match mean_sync {
            Some(mean_sync) if mean_sync > self.limit => {
                (self.high, self.low, self.idle) = (self.high + 1, 0, 0);
            }
            Some(mean_sync) if mean_sync > self.limit / 2 => {
                (self.high, self.low, self.idle) = (0, 0, 0);
            }
            Some(_) => (self.high, self.low, self.idle) = (0, self.low.saturating_add(1), 0),
            None => {
                self.idle = self.idle.saturating_add(1);
                self.low = self.low.saturating_add(u32::from(self.low > 0));
            }
        }
        if self.idle >= self.periods {
            self.high = 0;
        }
        let was_slow = self.slow_ms.is_some();
        let slow = if was_slow {
            self.low < self.periods.saturating_mul(FAST_FACTOR) && self.idle < IDLE_PERIODS
        } else {
            self.high >= self.periods
        };
        self.slow_ms = slow.then(|| self.slow_ms.unwrap_or(mean_sync.unwrap_or(0) / 1_000_000));
        (slow != was_slow).then_some(slow)
    }

    /// Mean duration of a sync in the period that ends; `None` without a measurement.
    fn mean_sync(&mut self, now: Nanos) -> Option<u64> {
        let before = std::mem::replace(&mut self.totals_before, self.totals);
        let (mut syncs, mut sync_time) = (self.totals.0 - before.0, self.totals.1 - before.1);
        let waits = self.writing_since.map_or(0, |began| now.0.saturating_sub(began.0));
        if waits > self.limit {
            // Count the time that the sync has taken so far. A sync that has just begun says
            // nothing yet.
            (syncs, sync_time) = (syncs + 1, sync_time.saturating_add(waits));
        }
        sync_time.checked_div(syncs)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: u64 = 1_000_000;

    /// A disk with one sync after the other; the detector is called ten times a second.
    struct Disk {
        watch: SlowDiskDetector,
        now: u64,
        changes: Vec<(u64, bool)>,
    }

    impl Disk {
        fn new(slow_sync_ms: u64) -> Disk {
            let config = Config { slow_sync_ms, slow_sync_s: 3, ..Config::default() };
            Disk { watch: SlowDiskDetector::new(&config), now: 0, changes: Vec::new() }
        }

        fn tick(&mut self) {
            if let Some(slow) = self.watch.tick(Nanos(self.now)) {
                self.changes.push((self.now / (1_000 * MS), slow));
            }
        }

        /// Time goes by.
        fn pass(&mut self, ms: u64) {
            for _ in 0..ms / 10 {
                self.now += 10 * MS;
                if self.now.is_multiple_of(100 * MS) {
                    self.tick();
                }
            }
        }

        fn sync(&mut self, ms: u64) {
            self.watch.begin(Nanos(self.now));
            self.pass(ms);
            self.watch.end(Nanos(self.now), true);
        }

        /// For `seconds`, each sync after 10 ms of rest.
        fn syncs(&mut self, ms: u64, seconds: u64) {
            let end = self.now + seconds * 1_000 * MS;
            while self.now < end {
                self.sync(ms);
                self.pass(10);
            }
        }
    }

    #[test]
    fn a_disk_that_stays_slow_is_called_so_and_takes_longer_to_be_trusted_again() {
        let mut disk = Disk::new(100);
        disk.syncs(10, 10);
        assert_eq!(disk.changes, []);
        disk.syncs(200, 5);
        assert_eq!(disk.changes.len(), 1);
        let (began, slow) = disk.changes[0];
        assert!((12..=14).contains(&began) && slow, "{:?}", disk.changes);
        // Neither slow nor fast: as it was.
        disk.syncs(80, 30);
        assert_eq!(disk.changes.len(), 1);
        disk.syncs(10, 5);
        assert_eq!(disk.changes.len(), 1, "not yet");
        disk.syncs(10, 3);
        assert_eq!(disk.changes.len(), 2, "{:?}", disk.changes);
        assert!(!disk.changes[1].1);
    }

    #[test]
    fn short_stalls_are_ignored() {
        let mut disk = Disk::new(100);
        for _ in 0..20 {
            disk.syncs(300, 2);
            disk.syncs(10, 2);
        }
        // One long sync among many short ones does not make a second slow.
        for _ in 0..20 {
            disk.sync(300);
            disk.syncs(10, 1);
        }
        assert_eq!(disk.changes, []);
    }

    #[test]
    fn a_sync_that_does_not_end_is_noticed() {
        let mut disk = Disk::new(100);
        disk.syncs(10, 2);
        disk.watch.begin(Nanos(disk.now));
        disk.pass(6_000);
        assert_eq!(disk.changes.len(), 1, "{:?}", disk.changes);
        assert!(disk.changes[0].1);
    }

    #[test]
    fn an_idle_disk_counts_as_fast_again() {
        let mut disk = Disk::new(100);
        disk.syncs(200, 5);
        assert_eq!(disk.changes.len(), 1);
        disk.pass(50_000);
        assert_eq!(disk.changes.len(), 1);
        disk.pass(15_000);
        assert_eq!(disk.changes.len(), 2, "{:?}", disk.changes);
        // Slow syncs before an idle time do not count.
        for _ in 0..5 {
            disk.syncs(200, 1);
            disk.pass(10_000);
        }
        assert_eq!(disk.changes.len(), 2, "{:?}", disk.changes);
    }

    #[test]
    fn a_rare_fast_sync_does_not_keep_an_idle_disk_slow() {
        let mut disk = Disk::new(100);
        disk.syncs(200, 5);
        disk.pass(30_000);
        disk.sync(10);
        assert_eq!(disk.changes.len(), 1);
        disk.pass(8_000);
        assert_eq!(disk.changes.len(), 2, "{:?}", disk.changes);
    }

    #[test]
    fn a_limit_of_0_turns_it_off() {
        let mut disk = Disk::new(0);
        disk.syncs(1_000, 30);
        assert_eq!(disk.changes, []);
    }
}
