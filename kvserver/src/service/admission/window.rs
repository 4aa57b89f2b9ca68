//! How many bytes of writes may be in flight: as many as the store has lately answered within a
//! fixed time. So the queues of the network and the disk hold about that much time, at any speed.

use flotilla_raftstore::planted;
use std::collections::VecDeque;
use std::time::Duration;
use tokio::time::Instant;

/// The time that a write may spend behind others, once it is admitted.
const QUEUE_TIME: Duration = Duration::from_millis(40);
/// A fast store may queue for so long, because its disk needs large writes and pauses now and then.
const FAST_QUEUE_TIME: Duration = Duration::from_millis(200);
/// Only what a store answers beyond these bytes in that time counts. That is about 40 Mbit/s.
const FAST_BYTES_MIN: usize = 1 << 20;
/// The window of an idle store. It grows with each round trip. A larger one overflows the queue of a
/// narrow link, and then small packets are lost too.
pub(super) const BYTES_MIN: usize = 64 << 10;
/// On a long way, the window of an idle store is what a link of 5 Mbit/s carries.
const BYTES_PER_MS_MIN: usize = 640;
/// The shortest of so many round trips counts. The others have waited in a queue.
const ROUND_TRIPS_KEPT: usize = 8;
/// One stalled write must not allow a long queue.
const ROUND_TRIP_MAX: Duration = Duration::from_millis(400);

#[derive(Default)]
struct Answers {
    times: VecDeque<(Instant, usize)>,
    bytes: usize,
}

impl Answers {
    /// Forgets the older ones.
    fn bytes_within(&mut self, span: Duration, now: Instant) -> usize {
        while let Some((_, bytes)) = self.times.pop_front_if(|(at, _)| *at + span < now) {
            self.bytes -= bytes;
        }
        self.bytes
    }

    fn note(&mut self, bytes: usize, now: Instant) {
        self.bytes += bytes;
        match self.times.back_mut() {
            Some((at, sum)) if now == *at => *sum += bytes,
            _ => self.times.push_back((now, bytes)),
        }
    }
}

#[derive(Default)]
pub(super) struct Window {
    /// The same answers, kept for [`QUEUE_TIME`] and for [`FAST_QUEUE_TIME`].
    answers: [Answers; 2],
    /// The times of the last writes that had no other one before them.
    round_trips: VecDeque<Duration>,
}

impl Window {
    pub(super) fn bytes(&mut self, now: Instant) -> usize {
        let round_trip = self.round_trips.iter().min().copied().unwrap_or_default();
        // On a long way the window must nearly double with each round trip, or it grows too slowly.
        let span = round_trip + QUEUE_TIME.max(round_trip.saturating_sub(QUEUE_TIME));
        let [short, long] = &mut self.answers;
        let fast = long.bytes_within(FAST_QUEUE_TIME, now).saturating_sub(FAST_BYTES_MIN);
        let least = BYTES_MIN.max(span.as_millis() as usize * BYTES_PER_MS_MIN);
        planted!("admission_ignores_fast", let fast = 0);
        short.bytes_within(span, now).max(fast).max(least)
    }

    pub(super) fn note_answer(&mut self, bytes: usize, now: Instant) {
        self.answers.iter_mut().for_each(|answers| answers.note(bytes, now));
    }

    pub(super) fn note_round_trip(&mut self, time: Duration) {
        planted!("admission_ignores_distance", return);
        self.round_trips.truncate(ROUND_TRIPS_KEPT - 1);
        self.round_trips.push_front(time.min(ROUND_TRIP_MAX));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_fast_store_keeps_its_window_through_a_pause() {
        for (answered, kept) in [(500_000, BYTES_MIN), (4 << 20, 3 << 20)] {
            let (mut window, now) = (Window::default(), Instant::now());
            window.note_answer(answered, now);
            assert_eq!(window.bytes(now + 2 * QUEUE_TIME), kept);
            assert_eq!(window.bytes(now + 2 * FAST_QUEUE_TIME), BYTES_MIN);
        }
    }

    #[test]
    fn late_answers_widen_the_window_only_if_all_are_late() {
        let (mut window, now) = (Window::default(), Instant::now());
        window.note_round_trip(Duration::from_millis(50));
        for _ in 0..ROUND_TRIPS_KEPT {
            assert_eq!(window.bytes(now), BYTES_MIN);
            window.note_round_trip(Duration::from_millis(300));
        }
        assert!(window.bytes(now) > 4 * BYTES_MIN);
    }
}
