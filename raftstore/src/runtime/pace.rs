//! Pacing: under a light load from several callers, a shard writes its log once in each interval.
//!
//! Without it, almost every small write gets its own round, messages and sync. These fixed costs
//! keep a core busy at a few percent of the maximum load, and the many syncs stall the disk.
//!
//! A paced shard writes its log itself, sends the responses, and then sleeps for the rest of the
//! interval. If the shard shares its thread with the network, the sockets are read less often too.
//!
//! The [`Pacer`] decides once in each window. It does not pace in these cases:
//! - There is only one caller, or there are too few commands to share a write.
//! - The writes are large enough already.
//! - The rate fell when pacing began. The callers then wait for each answer, and pacing would cost
//!   them throughput.

use crate::commands;
use crate::message::LogTask;
use crate::types::Nanos;
use std::time::Duration;

const WINDOW_NANOS: u64 = 100_000_000;
/// If pacing has lowered the rate, the next attempt waits this long.
const RETRY_NANOS: u64 = 5_000_000_000;
/// The commands in an interval at which pacing begins, and below which it ends.
const COMMANDS_TO_BEGIN: f64 = 3.0;
const COMMANDS_TO_END: f64 = 2.0;
/// One caller causes one command in each write. This average shows several callers.
const COMMANDS_OF_SEVERAL: f64 = 1.1;
/// The share of the earlier rate that the first paced window must keep.
const RATE_KEPT_MIN: f64 = 0.85;

/// The amount of work in log writes.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Load {
    writes: u64,
    commands: u64,
    bytes: u64,
}

impl Load {
    /// The load of one round's log write.
    pub(super) fn of(tasks: &[LogTask]) -> Self {
        let mut load = Load::default();
        for entry in tasks.iter().flat_map(|task| &task.write.append) {
            load.writes = 1;
            load.commands += commands::count(&entry.data) as u64;
            load.bytes += entry.data.len() as u64;
        }
        load
    }
}

#[derive(Clone, Copy, Debug)]
enum State {
    /// Pacing may begin again at this time.
    Off {
        retry_at: u64,
    },
    /// The first paced window, with the commands per interval before it.
    Trial {
        rate_before: f64,
    },
    On,
}

/// Decides when one shard pauses.
pub(super) struct Pacer {
    /// From this average size of a paced write on, the load is not light.
    bytes_max: u64,
    state: State,
    window_began: u64,
    window: Load,
    /// The end of the pause that follows the last write.
    pause_until: u64,
}

impl Pacer {
    pub(super) fn new(bytes_max: usize) -> Self {
        Pacer {
            bytes_max: bytes_max as u64,
            state: State::Off { retry_at: 0 },
            window_began: 0,
            window: Load::default(),
            pause_until: 0,
        }
    }

    pub(super) fn is_on(&self) -> bool {
        !matches!(self.state, State::Off { .. })
    }

    /// Notes a round that began at `now`. An `interval` of 0 turns pacing off.
    pub(super) fn note_round(&mut self, Nanos(now): Nanos, load: Load, Nanos(interval): Nanos) {
        let elapsed = now.saturating_sub(self.window_began);
        if elapsed >= WINDOW_NANOS {
            let window = std::mem::take(&mut self.window);
            self.state = self.next_state(window, interval as f64 / elapsed as f64, now);
            self.window_began = now;
        }
        self.window.writes += load.writes;
        self.window.commands += load.commands;
        self.window.bytes += load.bytes;
        // A write with one command may be that of a lone caller, who must not wait.
        if self.is_on() && load.commands > 1 && now >= self.pause_until {
            self.pause_until = now + interval;
        }
    }

    /// `share`: the length of an interval, divided by that of the window.
    fn next_state(&self, window: Load, share: f64, now: u64) -> State {
        let rate = window.commands as f64 * share;
        let is_light = window.bytes as f64 * share < self.bytes_max as f64;
        let has_several = window.commands as f64 >= window.writes as f64 * COMMANDS_OF_SEVERAL;
        match self.state {
            State::Off { retry_at } => {
                let begins = is_light && has_several && rate >= COMMANDS_TO_BEGIN;
                if begins && now >= retry_at {
                    State::Trial { rate_before: rate }
                } else {
                    self.state
                }
            }
            State::Trial { rate_before } if rate < rate_before * RATE_KEPT_MIN => {
                State::Off { retry_at: now + RETRY_NANOS }
            }
            _ if is_light && rate >= COMMANDS_TO_END => State::On,
            _ => State::Off { retry_at: now },
        }
    }

    /// How long the shard sleeps if it has nothing to do at `now`.
    pub(super) fn pause(&self, Nanos(now): Nanos) -> Option<Duration> {
        (now < self.pause_until).then(|| Duration::from_nanos(self.pause_until - now))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MILLI: u64 = 1_000_000;

    /// Runs one second of rounds, and returns how many pauses it has. `round` gets whether the
    /// shard is paced, and returns the time to the next round, and that round's commands and bytes.
    fn pauses(interval: u64, round: impl Fn(bool) -> (u64, u64, u64)) -> usize {
        let (mut pacer, mut now, mut pauses) = (Pacer::new(4_096), 0, 0);
        while now < 1_000 * MILLI {
            let (step, commands, bytes) = round(pacer.is_on());
            now += step;
            pacer.note_round(Nanos(now), Load { writes: 1, commands, bytes }, Nanos(interval));
            pauses += usize::from(pacer.pause(Nanos(now)).is_some());
        }
        pauses
    }

    fn steady_rate(paced: bool) -> (u64, u64, u64) {
        if paced { (MILLI, 10, 1_500) } else { (MILLI / 5, 2, 300) }
    }

    #[test]
    fn a_light_load_at_a_steady_rate_is_paced() {
        assert!(pauses(MILLI, steady_rate) >= 890);
    }

    #[test]
    fn an_interval_of_zero_turns_pacing_off() {
        assert_eq!(pauses(0, steady_rate), 0);
    }

    #[test]
    fn a_lone_caller_never_waits_even_on_a_fast_disk() {
        assert_eq!(pauses(MILLI, |_| (MILLI / 20, 1, 100)), 0);
    }

    #[test]
    fn large_writes_are_not_paced() {
        assert_eq!(pauses(MILLI, |_| (MILLI / 2, 20, 10_000)), 0);
    }

    #[test]
    fn callers_that_wait_for_each_answer_are_paced_for_one_window_only() {
        let waiting = |paced| if paced { (MILLI, 4, 400) } else { (MILLI / 2, 4, 400) };
        assert!((90..=110).contains(&pauses(MILLI, waiting)));
    }
}
