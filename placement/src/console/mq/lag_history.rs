//! The lag of one queue cluster over the last three hours, in a size that does not depend on the
//! number of consumer groups: at most 8 MiB.
//!
//! A sample has the total, the consumer groups with the most lag, and those whose page was opened.
//! It identifies a consumer group by a hash of its name.

use serde_json::{Value, json};
use std::collections::VecDeque;
use std::hash::{BuildHasher, RandomState};
use std::time::{Duration, Instant};

const SPAN: Duration = Duration::from_secs(3 * 3_600);
/// Beyond this age, samples are thinned out to one for each minute.
const DENSE_SPAN: Duration = Duration::from_secs(300);
const SPARSE_INTERVAL: Duration = Duration::from_secs(55);
const GROUPS_MAX: usize = 2_000;
const FOLLOWED_MAX: usize = 128;

struct Sample {
    time: Instant,
    total: i64,
    /// Sorted by hash.
    lags: Vec<(u64, i64)>,
    /// Whether all consumer groups that are absent had no lag.
    is_complete: bool,
}

#[derive(Default)]
pub(super) struct LagHistory {
    hasher: RandomState,
    /// The oldest first.
    samples: VecDeque<Sample>,
    /// The consumer groups whose history was asked for, the latest last.
    followed: VecDeque<u64>,
}

impl LagHistory {
    pub(super) fn push<'a>(&mut self, time: Instant, lags: impl Iterator<Item = (&'a str, i64)>) {
        let (mut total, mut followed, mut lagging) = (0_i64, Vec::new(), Vec::new());
        let wanted: rustc_hash::FxHashSet<u64> = self.followed.iter().copied().collect();
        for (group, lag) in lags {
            let hash = self.hasher.hash_one(group);
            total = total.saturating_add(lag);
            if wanted.contains(&hash) {
                followed.push((hash, lag));
            } else if lag > 0 {
                lagging.push((hash, lag));
            }
        }
        let is_complete = lagging.len() <= GROUPS_MAX;
        if !is_complete {
            lagging.select_nth_unstable_by_key(GROUPS_MAX, |(_, lag)| -*lag);
            lagging.truncate(GROUPS_MAX);
        }
        let mut lags = [lagging, followed].concat();
        lags.sort_unstable();
        self.samples.push_back(Sample { time, total, lags, is_complete });
        let mut kept: Option<Instant> = None;
        self.samples.retain(|sample| {
            let age = time.duration_since(sample.time);
            let is_spaced = kept.is_none_or(|kept| sample.time - kept >= SPARSE_INTERVAL);
            let keep = age <= DENSE_SPAN || (age <= SPAN && is_spaced);
            if keep {
                kept = Some(sample.time);
            }
            keep
        });
    }

    /// The points of one consumer group, or of the total. An unknown lag is `null`. Later samples
    /// include this consumer group, however small its lag is.
    pub(super) fn points(&mut self, group: Option<&str>, now: Instant) -> Value {
        let hash = group.map(|group| self.hasher.hash_one(group));
        if let Some(hash) = hash {
            self.followed.retain(|other| *other != hash);
            self.followed.push_back(hash);
            if self.followed.len() > FOLLOWED_MAX {
                self.followed.pop_front();
            }
        }
        let point = |sample: &Sample| {
            let lag = match hash.map(|hash| sample.lags.binary_search_by_key(&hash, |lag| lag.0)) {
                None => Some(sample.total),
                Some(Ok(found)) => Some(sample.lags[found].1),
                Some(Err(_)) => sample.is_complete.then_some(0),
            };
            json!({"age_ms": now.duration_since(sample.time).as_millis() as u64, "lag": lag})
        };
        self.samples.iter().map(point).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_small_lag_among_many_is_unknown_until_its_group_is_followed() {
        let names: Vec<String> = (0..3 * GROUPS_MAX).map(|number| number.to_string()).collect();
        let lags = || names.iter().map(String::as_str).zip(0..);
        let (mut history, now) = (LagHistory::default(), Instant::now());
        history.push(now, lags().take(3));
        history.push(now, lags());
        history.points(Some("5"), now);
        history.push(now, lags());
        let mut lag_of = |group: Option<&str>| -> Vec<Option<i64>> {
            let points = history.points(group, now);
            points.as_array().unwrap().iter().map(|point| point["lag"].as_i64()).collect()
        };
        assert_eq!(lag_of(Some("5")), [Some(0), None, Some(5)]);
        assert_eq!(lag_of(Some("5999")), [Some(0), Some(5_999), Some(5_999)]);
        assert_eq!(lag_of(None)[0], Some(3));
    }

    #[test]
    fn a_day_of_samples_is_thinned_out() {
        let (mut history, start) = (LagHistory::default(), Instant::now());
        for step in 0..8_640 {
            history.push(start + Duration::from_secs(10 * step), [("g", 1)].into_iter());
        }
        assert!((200..=230).contains(&history.samples.len()), "{}", history.samples.len());
    }
}
