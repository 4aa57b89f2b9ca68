//! A *tunnel* is a given address that is the only way to the stores, such as a forwarded port or a load
//! balancer. It may be distant or narrow, and its delays must not count against a store. This module has
//! no I/O and no clock.

use std::time::Duration;

use tokio::time::Instant;

/// The time for a byte on a slow link, of 1 Mbit/s.
pub(crate) const BYTE_TIME: Duration = Duration::from_micros(8);
/// After a failure, so many connections may open at once. Later ones keep the interval.
const CONNECT_BURST: u32 = 12;
const CONNECT_INTERVAL: Duration = Duration::from_millis(200);
/// The estimate rises in steps, because one late answer may come from a paused store.
const ROUND_TRIP_RISE_MAX: Duration = Duration::from_millis(100);
const ROUND_TRIP_MAX: Duration = Duration::from_millis(600);
/// A shorter transfer needs no additional time.
const TRANSFER_TIME_MIN: Duration = Duration::from_millis(100);
/// Fewer bytes may be pings.
const TRANSFER_BYTES_MIN: u64 = 1_024;
/// It leaves time for a second attempt within the default timeout.
const SEND_TIME_MAX: Duration = Duration::from_millis(2_500);

/// What the client knows about one given address.
#[derive(Default)]
pub(super) struct Tunnel {
    pub(super) has_relayed: bool,
    round_trip: Option<Duration>,
    /// A connection has failed since the last answer.
    is_failing: bool,
    /// The connections since that failure.
    connects: u32,
    next_connect: Option<Instant>,
}

impl Tunnel {
    pub(super) fn round_trip(&self) -> Duration {
        self.round_trip.unwrap_or_default()
    }

    pub(super) fn on_round_trip(&mut self, time: Duration) {
        let limit = self.round_trip.map_or(time, |last| last + ROUND_TRIP_RISE_MAX);
        self.round_trip = Some(time.min(limit).min(ROUND_TRIP_MAX));
    }

    pub(super) fn on_answer(&mut self) {
        (self.is_failing, self.connects) = (false, 0);
    }

    pub(super) fn on_failure(&mut self) {
        self.is_failing = true;
    }

    /// Allows a new connection, or returns when to ask again.
    pub(super) fn admit(&mut self, now: Instant) -> Result<(), Instant> {
        if !self.is_failing {
            return Ok(());
        }
        if self.connects >= CONNECT_BURST
            && let Some(at) = self.next_connect.filter(|at| now < *at)
        {
            return Err(at);
        }
        self.connects = self.connects.saturating_add(1);
        self.next_connect = Some(now + CONNECT_INTERVAL);
        Ok(())
    }
}

/// Notices large messages on one stream through a tunnel.
#[derive(Default)]
pub(super) struct Transfer {
    received: u64,
    part_arrived: Option<Instant>,
}

impl Transfer {
    /// Until when a large message explains that no response has come after `silent_since`. The connection
    /// has `received` so many bytes in all, and the unanswered requests have `sent` bytes.
    pub(super) fn busy_until(
        &mut self,
        now: Instant,
        silent_since: Instant,
        received: u64,
        sent: impl FnOnce() -> usize,
    ) -> Option<Instant> {
        if now - silent_since < TRANSFER_TIME_MIN {
            self.received = received;
            return None;
        }
        if received >= self.received + TRANSFER_BYTES_MIN {
            (self.received, self.part_arrived) = (received, Some(now));
        }
        // Socket buffers hide the progress of a request.
        let send_time = SEND_TIME_MAX.min(BYTE_TIME * u32::try_from(sent()).unwrap_or(u32::MAX));
        let sent_at = (send_time >= TRANSFER_TIME_MIN).then(|| silent_since + send_time);
        sent_at.max(self.part_arrived.filter(|at| *at > silent_since))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failing_tunnel_gets_few_connections_until_it_answers() {
        let (mut tunnel, now) = (Tunnel::default(), Instant::now());
        let admitted =
            |tunnel: &mut Tunnel, at| (0..99).filter(|_| tunnel.admit(at).is_ok()).count();
        tunnel.on_failure();
        assert_eq!(admitted(&mut tunnel, now), 12);
        assert_eq!(admitted(&mut tunnel, now + CONNECT_INTERVAL), 1);
        tunnel.on_answer();
        assert_eq!(admitted(&mut tunnel, now + CONNECT_INTERVAL), 99);
    }

    #[test]
    fn only_large_messages_explain_a_silence() {
        let (mut transfer, start) = (Transfer::default(), Instant::now());
        let mut busy_ms = |ms, received, sent: usize| {
            let now = start + Duration::from_millis(ms);
            transfer.busy_until(now, start, received, || sent).map(|at| (at - start).as_millis())
        };
        assert_eq!(busy_ms(10, 9_000, 50), None, "earlier responses");
        assert_eq!(busy_ms(200, 9_017, 50), None, "a ping");
        assert_eq!(busy_ms(300, 20_000, 50), Some(300));
        assert_eq!(busy_ms(900, 20_017, 50), Some(300), "the response has stopped");
        assert_eq!(busy_ms(910, 20_017, 1 << 20), Some(2_500));
    }
}
