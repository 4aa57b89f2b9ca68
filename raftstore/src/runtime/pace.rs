//! Decides whether a shard pauses between its rounds. The shard's loop owns it.
//!
//! A wake-up, a message and a sync cost the same for one request as for twenty. So while many requests arrive, a
//! shard works once in a millisecond. That is *pacing*.
//!
//! Pacing delays each request. Callers that wait for an answer before their next request would then lose rate,
//! and a request does not show what kind of caller it has. So the shard measures the rate of requests without
//! pauses, and paces only as long as that rate holds. After each failed trial it waits longer for the next.

use crate::types::Nanos;
use std::time::Duration;

const MILLISECOND: u64 = 1_000_000;
/// From one paced wake-up to the next.
const INTERVAL: u64 = MILLISECOND;
/// How long the rate is measured without pauses.
const MEASUREMENT: u64 = 50 * MILLISECOND;
/// Two measurements in a row must differ by less than this factor. One in which the callers began or stalled is too
/// low, and would hide their loss.
const AGREEMENT: f64 = 1.3;
/// After so long, the rate is measured again.
const PACING_MAX: u64 = 1_000 * MILLISECOND;
/// If fewer rounds in a second take requests, pauses would save few of them.
const ROUND_RATE_MIN: f64 = 1_250.0;
/// With more requests in an average round, the rounds are large enough without pauses.
const ROUND_REQUESTS_MAX: u64 = 8;
/// The rate holds while it is within these multiples of the measured one. A higher rate is another load.
const RATE_SHARES: (f64, f64) = (0.9, 1.5);
/// Requests may be so much early or late without counting as another rate.
const JITTER: u64 = 5 * MILLISECOND;
/// A trial has failed if the rate holds for less than this.
const TRIAL: u64 = 300 * MILLISECOND;
/// The shortest and the longest wait for the next trial.
const BACKOFF_MIN: u64 = 100 * MILLISECOND;
const BACKOFF_MAX: u64 = 3_200 * MILLISECOND;
/// A caller is alone if no two requests have overlapped for so long.
const ALONE_AFTER: u64 = 5 * MILLISECOND;

/// What one round has done for callers.
#[derive(Clone, Copy)]
pub(super) struct Served {
    /// The requests that it has taken.
    pub requests: u64,
    /// It has committed a write or confirmed a read.
    pub has_answers: bool,
}

/// The times are nanoseconds of the store's clock.
#[derive(Default)]
pub(super) struct Pace {
    /// While the shard paces: the requests in a second that it has measured before.
    rate: Option<f64>,
    /// The last measured rate, or 0 if it has not held.
    measured: f64,
    /// The start of the present measurement or pacing, and the requests since then.
    start: u64,
    requests: u64,
    /// The rounds that have taken them.
    rounds: u64,
    backoff: u64,
    next_trial: u64,
    /// There was no answer since the last request.
    is_unanswered: bool,
    alone_at: u64,
    pause_end: u64,
}

impl Pace {
    /// Records the round that began at `now`. Returns for how long from then the next round should wait.
    pub(super) fn record_round(&mut self, Nanos(now): Nanos, served: Served) -> Option<Duration> {
        let Served { requests, has_answers } = served;
        if requests + u64::from(self.is_unanswered) > 1 {
            self.alone_at = now + ALONE_AFTER;
        }
        self.is_unanswered = (self.is_unanswered || requests > 0) && !has_answers;
        self.requests += requests;
        self.rounds += u64::from(requests > 0);

        let (elapsed, is_alone) = (now.saturating_sub(self.start), now >= self.alone_at);
        match self.rate {
            None if elapsed >= MEASUREMENT => {
                let rate = self.requests as f64 / seconds(elapsed);
                let before = std::mem::replace(&mut self.measured, rate);
                let is_steady = rate.max(before) < AGREEMENT * rate.min(before);
                let pays = self.rounds as f64 >= ROUND_RATE_MIN * seconds(elapsed)
                    && self.requests <= self.rounds * ROUND_REQUESTS_MAX;
                let tries = is_steady && pays && !is_alone && now >= self.next_trial;
                self.begin(now, tries.then_some(rate.midpoint(before)));
            }
            Some(rate) if !holds(rate, self.requests, elapsed) => {
                let longer = (2 * self.backoff).clamp(BACKOFF_MIN, BACKOFF_MAX);
                self.backoff = if elapsed < TRIAL { longer } else { 0 };
                (self.next_trial, self.measured) = (now + self.backoff, 0.0);
                self.begin(now, None);
            }
            Some(rate) if elapsed >= PACING_MAX => {
                (self.backoff, self.measured) = (0, rate);
                self.begin(now, None);
            }
            _ => {}
        }
        if self.rate.is_none() || is_alone {
            return None;
        }
        // The further rounds of one wake-up do not prolong its pause.
        if now >= self.pause_end {
            self.pause_end = now + INTERVAL;
        }
        Some(Duration::from_nanos(self.pause_end - now))
    }

    fn begin(&mut self, now: u64, rate: Option<f64>) {
        (self.rate, self.start, self.requests, self.rounds) = (rate, now, 0, 0);
    }
}

/// Whether `requests` in `elapsed` nanoseconds are about `rate` in a second.
fn holds(rate: f64, requests: u64, elapsed: u64) -> bool {
    let least = RATE_SHARES.0 * rate * seconds(elapsed.saturating_sub(JITTER));
    let most = RATE_SHARES.1 * rate * seconds(elapsed + JITTER);
    (least..=most).contains(&(requests as f64))
}

fn seconds(nanos: u64) -> f64 {
    Duration::from_nanos(nanos).as_secs_f64()
}

#[cfg(test)]
#[path = "pace_test.rs"]
mod tests;
