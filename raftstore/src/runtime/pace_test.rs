use super::*;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use std::cmp::Reverse;
use std::collections::BinaryHeap;

const SECOND: u64 = 1_000 * MILLISECOND;
const MICROSECOND: u64 = 1_000;

/// A shard with its callers. The round trip to a follower, and that to a caller, take `trip` each.
struct Model {
    pace: Pace,
    now: u64,
    trip: u64,
    rng: SmallRng,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Arrival {
    /// Of a caller that sends its next request when it has the answer.
    ClosedRequest,
    OpenRequest,
    ClosedConfirmation,
    OpenConfirmation,
}

#[derive(Debug, Default)]
struct Counts {
    answers: u64,
    pauses: u64,
    last_pause: u64,
}

impl Model {
    fn new(seed: u64, trip_us: u64) -> Model {
        let rng = SmallRng::seed_from_u64(seed);
        Model { pace: Pace::default(), now: 1_000 * SECOND, trip: trip_us * MICROSECOND, rng }
    }

    /// Runs `callers` in closed loops, and `rate` requests a second at random times.
    fn run(&mut self, callers: u64, rate: f64, time: u64, obeys: bool) -> Counts {
        let (end, mut counts, mut arrivals) =
            (self.now + time, Counts::default(), BinaryHeap::new());
        arrivals.extend((0..callers).map(|it| Reverse((self.now + it, Arrival::ClosedRequest))));
        arrivals.extend((rate > 0.0).then_some(Reverse((self.now, Arrival::OpenRequest))));
        while self.now < end {
            self.now = self.now.max(arrivals.peek().expect("a caller").0.0);
            let mut served = Served { requests: 0, has_answers: false };
            while let Some(&Reverse((at, arrival))) =
                arrivals.peek().filter(|it| it.0.0 <= self.now)
            {
                arrivals.pop();
                let back = self.now + self.rng.random_range(self.trip / 2..self.trip * 3 / 2);
                match arrival {
                    Arrival::ClosedRequest => {
                        arrivals.push(Reverse((back, Arrival::ClosedConfirmation)))
                    }
                    Arrival::ClosedConfirmation => {
                        arrivals.push(Reverse((back, Arrival::ClosedRequest)))
                    }
                    Arrival::OpenRequest => {
                        let gap = -self.rng.random::<f64>().ln() / rate * SECOND as f64;
                        arrivals.push(Reverse((at + gap as u64, arrival)));
                        arrivals.push(Reverse((back, Arrival::OpenConfirmation)));
                    }
                    Arrival::OpenConfirmation => {}
                }
                let is_answer = arrival >= Arrival::ClosedConfirmation;
                served.requests += u64::from(!is_answer);
                served.has_answers |= is_answer;
                counts.answers += u64::from(is_answer);
            }
            let pause = self.pace.record_round(Nanos(self.now), served);
            assert!(pause.is_none_or(|pause| pause <= Duration::from_millis(1)));
            if pause.is_some() {
                (counts.pauses, counts.last_pause) = (counts.pauses + 1, self.now);
            }
            let pause = pause.filter(|_| obeys).map_or(0, |pause| pause.as_nanos() as u64);
            self.now += pause.max(10 * MICROSECOND);
        }
        counts
    }
}

#[test]
fn requests_at_a_fixed_rate_share_about_one_round_in_a_millisecond() {
    for (seed, rate) in (0..4).zip([3e3, 5e3, 1e4, 5e4]) {
        let counts = Model::new(seed, 100).run(0, rate, 20 * SECOND, true);
        assert!(counts.pauses > 16_000, "{rate}: {counts:?}");
    }
}

#[test]
fn a_low_rate_is_not_paced() {
    assert_eq!(Model::new(1, 100).run(0, 700.0, 20 * SECOND, true).pauses, 0);
}

#[test]
fn a_caller_that_is_alone_never_waits() {
    for trip_us in [20, 100, 300] {
        let mut model = Model::new(trip_us, trip_us);
        assert_eq!(model.run(1, 0.0, 5 * SECOND, true).pauses, 0);
        assert!(model.run(0, 1e4, 2 * SECOND, true).pauses > 1_000);
        let alone_since = model.now;
        assert!(model.run(1, 0.0, 5 * SECOND, true).last_pause <= alone_since + ALONE_AFTER);
    }
}

/// <https://github.com/apache/kafka/pull/18274>
#[test]
fn callers_in_closed_loops_keep_their_rate_also_after_a_load_that_was_paced() {
    for (callers, trip_us) in
        [(2, 50), (2, 500), (4, 100), (8, 100), (8, 1_000), (32, 200), (64, 300)]
    {
        let answers = |obeys| {
            let mut model = Model::new(callers, trip_us);
            model.run(0, 5e3, SECOND / 2, true);
            // Paced, they can have the very rate of that load, until it is measured again.
            model.run(callers, 0.0, PACING_MAX, obeys);
            model.run(callers, 0.0, 10 * SECOND, obeys).answers
        };
        let (paced, unpaced) = (answers(true), answers(false));
        assert!(
            paced * 100 >= unpaced * 97,
            "{callers} callers, {trip_us} µs: {paced} of {unpaced}"
        );
    }
}

#[test]
fn callers_in_closed_loops_keep_their_rate_whenever_they_begin_or_stall() {
    for (callers, trip_us) in [(4, 100), (4, 250), (8, 300)] {
        for ms in (0..100).step_by(3) {
            let answers = |obeys| {
                let mut model = Model::new(ms, trip_us);
                model
                    .pace
                    .record_round(Nanos(model.now), Served { requests: 0, has_answers: false });
                model.now += ms * MILLISECOND;
                let first = model.run(callers, 0.0, 260 * MILLISECOND, obeys).answers;
                model.now += ms * MILLISECOND;
                first + model.run(callers, 0.0, 2 * SECOND, obeys).answers
            };
            let (paced, unpaced) = (answers(true), answers(false));
            assert!(
                paced * 100 >= unpaced * 97,
                "{callers}, {trip_us} µs, {ms} ms: {paced} of {unpaced}"
            );
        }
    }
}

#[test]
fn large_rounds_are_not_paced() {
    let mut pace = Pace::default();
    let served = Served { requests: 100, has_answers: true };
    assert!(
        (0..10_000)
            .all(|round| pace.record_round(Nanos(round * 500 * MICROSECOND), served).is_none())
    );
}
