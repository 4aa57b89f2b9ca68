//! The verdict on one leader, whose store may be healthy. Its shard asks at each tick.
//!
//! A large entry on a narrow link looks like a lost one until it arrives. So the wait for a quorum
//! grows with the bytes that the store has in flight.

use super::{HANG_STALLS, Reason, Wait, stall_ticks};
use crate::config::Config;

/// The shortest wait for a quorum, in stalls. An entry can wait for two log writes of a healthy follower.
const QUORUM_STALLS: u64 = 2;
/// A link that works carries at least this, which is 1 Mbit/s.
const LINK_BYTES_PER_MS: u64 = 125;

/// What a leader waits for.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct LeaderReport {
    /// While entries are not committed: the last index that a quorum has.
    pub quorum_index: Option<u64>,
    /// Identifies the oldest read that no quorum has confirmed.
    pub read: Option<u64>,
    /// While the group is held: its applied index.
    pub held_at: Option<u64>,
}

/// Exists only while a leader waits for something.
#[derive(Default)]
pub(crate) struct LeaderHealth {
    entries: Wait,
    reads: Wait,
    apply: Wait,
    /// What the present wait for a quorum may take beyond the shortest one.
    extra_ms: u64,
}

impl LeaderHealth {
    /// A follower has rejected an append. Its link works, and it may only be busy.
    pub(crate) fn note_rejection(&mut self) {
        self.extra_ms = u64::MAX;
    }

    /// Returns a reason whenever a wait reaches its limit. The wait for a quorum counts only while
    /// the other members could serve without this leader.
    pub(crate) fn tick(
        &mut self,
        config: &Config,
        report: LeaderReport,
        bytes_in_flight: u64,
        is_replaceable: impl FnOnce() -> bool,
    ) -> Option<Reason> {
        let mut waited = self.entries.tick(report.quorum_index).max(self.reads.tick(report.read));
        if waited == 0 || !is_replaceable() {
            (waited, self.entries.ticks, self.reads.ticks, self.extra_ms) = (0, 0, 0, 0);
        }
        crate::planted!("narrow_link_is_a_cut", let bytes_in_flight = 0);
        self.extra_ms = self.extra_ms.max(bytes_in_flight / LINK_BYTES_PER_MS);
        let (tick_ms, stall) = (config.tick_interval_ms, stall_ticks(config));
        let beyond_extra = waited.saturating_sub(self.extra_ms / tick_ms);
        if beyond_extra / stall >= QUORUM_STALLS || waited / stall >= HANG_STALLS {
            return Some(Reason::NoQuorum(waited * tick_ms));
        }
        let hangs =
            self.apply.tick(report.held_at) / stall >= HANG_STALLS && config.slow_sync_ms > 0;
        hangs.then(|| Reason::GroupHangs(std::mem::take(&mut self.apply.ticks) * tick_ms))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The first verdict within 100 ticks. `at` gives the quorum's index, the bytes in flight, and
    /// whether the leader is replaceable.
    fn verdict(at: fn(u64, &mut LeaderHealth) -> (u64, u64, bool)) -> Option<(u64, Reason)> {
        let mut health = LeaderHealth::default();
        (0..100).find_map(|tick| {
            let (index, bytes, is_replaceable) = at(tick, &mut health);
            let report = LeaderReport { quorum_index: Some(index), ..LeaderReport::default() };
            Some((tick, health.tick(&Config::default(), report, bytes, || is_replaceable)?))
        })
    }

    #[test]
    fn a_leader_gives_way_only_if_nothing_advances_and_others_could_serve() {
        assert_eq!(verdict(|_, _| (7, 0, true)), Some((10, Reason::NoQuorum(1_000))));
        assert_eq!(verdict(|tick, _| (tick / 9, 0, true)), None);
        assert_eq!(verdict(|tick, _| (7, 0, tick > 30)), Some((40, Reason::NoQuorum(1_000))));
    }

    #[test]
    fn bytes_in_flight_and_rejections_extend_the_wait_up_to_a_limit() {
        let answered_elsewhere = verdict(|tick, _| (7, if tick < 15 { 250_000 } else { 0 }, true));
        assert_eq!(answered_elsewhere, Some((30, Reason::NoQuorum(3_000))));
        let rejected = verdict(|_, health| {
            health.note_rejection();
            (7, 0, true)
        });
        assert_eq!(
            [rejected, verdict(|_, _| (7, 1 << 30, true))],
            [Some((50, Reason::NoQuorum(5_000))); 2]
        );
    }

    #[test]
    fn a_held_group_that_applies_nothing_hangs_again_and_again() {
        let mut health = LeaderHealth::default();
        let report = LeaderReport { held_at: Some(3), ..LeaderReport::default() };
        let hangs = |_: &u64| health.tick(&Config::default(), report, 0, || true).is_some();
        assert_eq!(Vec::from_iter((0..=120).filter(hangs)), [50, 100]);
    }
}
