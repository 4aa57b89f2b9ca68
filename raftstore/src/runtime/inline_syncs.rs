//! Decides whether a shard may sync the log itself, from the times of recent syncs. The thread that
//! has made a sync reports it.
//!
//! A shard that syncs saves two thread switches, but it serves no other request meanwhile. That is
//! worth it only on a fast disk.

use crate::types::Nanos;

/// A shard syncs only while the average sync is shorter than this.
const AVERAGE_MAX_NS: u64 = 500_000;
/// The average gives the latest sync one part in this many.
const AVERAGE_SYNCS: u64 = 8;
/// A disk that has hung for this long may hang again. A shard that hangs with it cannot transfer its
/// leaderships.
const HANG_NS: u64 = 100_000_000;
/// For this long after a hang, no shard syncs.
const AFTER_HANG_NS: u64 = 10_000_000_000;

/// The recent syncs of one log.
#[derive(Debug, Default)]
pub(crate) struct InlineSyncs {
    /// An exponential moving average; `None` before the first sync.
    average_ns: Option<u64>,
    last_hang_end: Option<Nanos>,
}

impl InlineSyncs {
    /// Records a sync.
    pub(crate) fn record(&mut self, start: Nanos, end: Nanos) {
        let took = end.0.saturating_sub(start.0);
        let average = self.average_ns.unwrap_or(took);
        self.average_ns = Some(average - average / AVERAGE_SYNCS + took / AVERAGE_SYNCS);
        let is_recent = |hang_end: &Nanos| end.0.saturating_sub(hang_end.0) < AFTER_HANG_NS;
        self.last_hang_end =
            if took >= HANG_NS { Some(end) } else { self.last_hang_end.filter(is_recent) };
    }

    /// Whether a shard may make the next sync.
    pub(crate) fn are_allowed(&self) -> bool {
        self.last_hang_end.is_none() && self.average_ns.is_some_and(|ns| ns < AVERAGE_MAX_NS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The positions of the syncs that a shard may not make. The times are in microseconds, and the
    /// syncs begin one second apart.
    fn by_log_thread(times: impl IntoIterator<Item = u64>) -> Vec<u64> {
        let (mut syncs, mut refused) = (InlineSyncs::default(), Vec::new());
        for (position, micros) in (0..).zip(times) {
            refused.extend((!syncs.are_allowed()).then_some(position));
            let start = position * 1_000_000_000;
            syncs.record(Nanos(start), Nanos(start + micros * 1_000));
        }
        refused
    }

    #[test]
    fn the_shard_makes_no_sync_on_a_slow_disk() {
        assert_eq!(by_log_thread([5_000; 100]).len(), 100);
        assert_eq!(by_log_thread([600; 100]).len(), 100);
    }

    #[test]
    fn on_a_fast_disk_the_shard_makes_all_syncs_but_the_first_despite_outliers() {
        assert_eq!(by_log_thread([450; 100]), [0]);
        assert_eq!(by_log_thread((1..100).map(|n| if n % 20 == 0 { 2_000 } else { 200 })), [0]);
    }

    #[test]
    fn the_rule_follows_a_disk_that_becomes_slow_and_fast_again() {
        let times = [vec![200; 10], vec![5_000; 10], vec![200; 80]].concat();
        assert_eq!(by_log_thread(times), Vec::from_iter([0].into_iter().chain(11..39)));
    }

    #[test]
    fn fast_syncs_do_not_end_the_caution_after_a_hang_early() {
        let mut syncs = InlineSyncs::default();
        syncs.record(Nanos(0), Nanos(HANG_NS));
        for _ in 0..1_000 {
            syncs.record(Nanos(AFTER_HANG_NS), Nanos(AFTER_HANG_NS));
        }
        assert!(!syncs.are_allowed());
        syncs.record(Nanos(HANG_NS + AFTER_HANG_NS), Nanos(HANG_NS + AFTER_HANG_NS));
        assert!(syncs.are_allowed());
    }
}
