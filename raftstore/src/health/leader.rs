//! The verdict on one leader, whose store may be healthy. Its shard asks at each tick.
//!
//! A large entry on a narrow link looks like a lost one until it arrives. So the wait for a quorum
//! grows with the bytes that the store has in flight.

use super::{HANG_STALLS, Reason, Wait, stall_ticks};
use crate::config::Config;

/// The shortest wait for a quorum, in stalls. An entry can wait for two log writes of a healthy follower.
const QUORUM_STALLS: u64 = 2;
/// A link that works carries at least this, which is 1 Mbit/s.
pub(crate) const LINK_BYTES_PER_MS: u64 = 125;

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

/// What a leader knows of the other members while it waits for them.
#[derive(Clone, Copy, Default)]
pub(crate) struct Followers {
    /// A quorum of them answers heartbeats and could take entries, and one of them may lead.
    pub are_ready: bool,
    /// Such a quorum is on healthy stores.
    pub are_healthy: bool,
    /// The leader also waits for a healthy one that may lead. So unhealthy ones are not the only cause.
    pub has_healthy_laggard: bool,
    /// The transport has reported no break on the way to a quorum.
    pub are_connected: bool,
    /// The quorum needs entries of an earlier term, which are not among the bytes in flight.
    pub are_catching_up: bool,
}

/// Exists only while a leader waits for something.
#[derive(Default)]
pub(crate) struct LeaderHealth {
    entries: Wait,
    reads: Wait,
    apply: Wait,
    /// The most bytes in flight during the present wait for a quorum.
    bytes: u64,
    /// A follower has rejected an append during that wait. Its link works, and it may only be busy.
    pub was_rejected: bool,
    /// That wait is within one stall of its limit. The other stores should know, in case they wait too.
    pub is_overdue: bool,
}

impl LeaderHealth {
    /// Returns a reason whenever a wait reaches its limit.
    pub(crate) fn tick(
        &mut self,
        config: &Config,
        report: LeaderReport,
        bytes_in_flight: u64,
        followers: impl FnOnce() -> Followers,
    ) -> Option<Reason> {
        let waited = self.entries.tick(report.quorum_index).max(self.reads.tick(report.read));
        let followers = if waited > 0 { followers() } else { Followers::default() };
        if !followers.are_ready {
            (self.entries.ticks, self.reads.ticks, self.bytes, self.was_rejected) =
                (0, 0, 0, false);
        }
        crate::planted!("narrow_link_is_a_cut", let bytes_in_flight = 0);
        self.bytes = self.bytes.max(bytes_in_flight);
        let (tick_ms, stall) = (config.tick_interval_ms, stall_ticks(config));
        let long = stall.saturating_mul(HANG_STALLS);
        let least = if self.was_rejected || followers.are_catching_up { long } else { 0 };
        let most = if followers.are_connected { u64::MAX } else { long };
        let transmission = self.bytes / LINK_BYTES_PER_MS / tick_ms;
        let limit =
            stall.saturating_mul(QUORUM_STALLS).saturating_add(transmission).clamp(least, most);
        self.is_overdue = followers.are_ready && waited >= limit - stall;
        let could_serve =
            followers.are_healthy || (followers.has_healthy_laggard && waited >= long);
        if could_serve && waited >= limit {
            return Some(Reason::NoQuorum(waited * tick_ms));
        }
        let hangs = self.apply.tick(report.held_at) >= long && config.slow_sync_ms > 0;
        hangs.then(|| Reason::GroupHangs(std::mem::take(&mut self.apply.ticks) * tick_ms))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOOD: Followers = Followers {
        are_ready: true,
        are_healthy: true,
        has_healthy_laggard: false,
        are_connected: true,
        are_catching_up: false,
    };

    /// The tick of the first verdict. `at` gives the quorum's index and the bytes in flight.
    fn verdict(at: fn(u64, &mut LeaderHealth) -> (u64, u64, Followers)) -> Option<u64> {
        let mut health = LeaderHealth::default();
        (0..1_000).find(|tick| {
            let (index, bytes, followers) = at(*tick, &mut health);
            let report = LeaderReport { quorum_index: Some(index), ..LeaderReport::default() };
            health.tick(&Config::default(), report, bytes, || followers).is_some()
        })
    }

    #[test]
    fn a_leader_gives_way_only_if_nothing_advances_and_others_could_serve() {
        assert_eq!(verdict(|_, _| (7, 0, GOOD)), Some(10));
        assert_eq!(verdict(|tick, _| (tick / 9, 0, GOOD)), None);
        assert_eq!(verdict(|_, _| (7, 0, Followers { are_healthy: false, ..GOOD })), None);
        assert_eq!(
            verdict(|tick, _| (7, 0, if tick > 30 { GOOD } else { Followers::default() })),
            Some(40)
        );
    }

    #[test]
    fn a_quorum_that_needs_an_unhealthy_store_gets_the_long_wait() {
        const MIXED: Followers =
            Followers { are_healthy: false, has_healthy_laggard: true, ..GOOD };
        assert_eq!(verdict(|_, _| (7, 0, MIXED)), Some(50));
        assert_eq!(verdict(|_, _| (7, 4_000_000, MIXED)), Some(330));
    }

    #[test]
    fn bytes_in_flight_extend_the_wait_until_the_links_break() {
        assert_eq!(verdict(|tick, _| (7, if tick < 15 { 250_000 } else { 0 }, GOOD)), Some(30));
        assert_eq!(verdict(|_, _| (7, 4_000_000, GOOD)), Some(330));
        assert_eq!(
            verdict(|tick, _| (7, 1 << 30, Followers { are_connected: tick < 60, ..GOOD })),
            Some(60)
        );
    }

    #[test]
    fn followers_that_are_busy_or_catch_up_get_the_long_wait() {
        assert_eq!(verdict(|_, _| (7, 0, Followers { are_catching_up: true, ..GOOD })), Some(50));
        let rejected = verdict(|tick, health| {
            health.was_rejected |= tick == 3;
            (7, 0, GOOD)
        });
        assert_eq!(rejected, Some(50));
    }

    #[test]
    fn a_held_group_that_applies_nothing_hangs_again_and_again() {
        let mut health = LeaderHealth::default();
        let report = LeaderReport { held_at: Some(3), ..LeaderReport::default() };
        let hangs = |_: &u64| health.tick(&Config::default(), report, 0, || GOOD).is_some();
        assert_eq!(Vec::from_iter((0..=120).filter(hangs)), [50, 100]);
    }
}
