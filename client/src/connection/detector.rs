//! Decides whether one store is usable, when to probe it, and which way leads there. It has no I/O and
//! no clock: `health` gives it the events, and acts on its decisions.
//!
//! A store that has failed is *suspect* until it answers again. It gets operations only when no other
//! replica is left; whoever would have chosen it starts a probe instead, which risks no write. So does a
//! caller that waits for long. A store that answers only through a relay gets that detour.

use std::time::Duration;

use tokio::time::Instant;

/// The time before the next probe: after a broken or refused connection, which costs little to try
/// again, ...
pub(crate) const SUSPECT_AFTER_BREAK: Duration = Duration::from_millis(100);
/// ... and after silence: a store whose disk hangs still answers probes.
pub(super) const SUSPECT_AFTER_SILENCE: Duration = Duration::from_secs(2);
/// A store that is silent for this long gets a probe.
pub(super) const CHECK_AFTER: Duration = Duration::from_millis(250);
/// The time between such probes, and between those of a store with a detour.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_millis(400);
/// A store that has not answered any request for this long becomes suspect until it does.
pub(super) const STALL: Duration = Duration::from_millis(700);
/// A detour ends after so many direct answers in a row, because a bad link may come and go.
const RETURN_AFTER_PROBES: u32 = 10;

/// How a store has answered a probe.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Way {
    Direct,
    /// Only through the server with this address.
    Relay(String),
}

#[derive(Default)]
pub(super) struct Detector {
    /// Set while the store is suspect: from when on a probe can end that.
    retry_at: Option<Instant>,
    /// Before this time, neither a waiting caller nor a detour starts a probe.
    check_at: Option<Instant>,
    probe: Option<Probe>,
    probe_answered: Option<Instant>,
    relay: Option<String>,
    /// The probes in a row that have needed no relay.
    direct_answers: u32,
}

/// A running probe, with the suspicion at its start.
struct Probe {
    started: Instant,
    retry_at: Option<Instant>,
}

impl Detector {
    pub(super) fn is_suspect(&self) -> bool {
        self.retry_at.is_some()
    }

    pub(super) fn is_probing(&self) -> bool {
        self.probe.is_some()
    }

    pub(super) fn relay(&self) -> Option<&str> {
        self.relay.as_deref()
    }

    /// Whether a probe was answered within the last `time`.
    pub(super) fn has_answered_probe(&self, now: Instant, time: Duration) -> bool {
        self.probe_answered.is_some_and(|at| now - at < time)
    }

    /// The store is suspect, and no probe ends that for `pause`.
    pub(super) fn on_failure(&mut self, now: Instant, pause: Duration) {
        self.retry_at = Some(now + pause);
    }

    pub(super) fn on_answer(&mut self) {
        self.retry_at = None;
    }

    /// The store has sent something that does not show whether operations reach it.
    pub(super) fn on_sign_of_life(&mut self, now: Instant) {
        self.retry_at = self.retry_at.map(|at| at.min(now + SUSPECT_AFTER_BREAK));
    }

    /// Requests have had no answer for the time `silent`. Returns whether they leave the store.
    pub(super) fn on_silence(&mut self, now: Instant, silent: Duration) -> bool {
        if silent <= STALL {
            return false;
        }
        self.on_failure(now, SUSPECT_AFTER_SILENCE);
        // A store that answers probes is only slow. Settling would add to its work.
        !self.has_answered_probe(now, STALL)
    }

    /// Returns whether a probe starts now, because of a suspicion or a detour.
    pub(super) fn poll(&mut self, now: Instant) -> bool {
        let due = if self.relay.is_some() { self.check_at } else { self.retry_at };
        due.is_some_and(|due| due <= now) && self.start_probe(now)
    }

    /// Returns whether a probe starts now, because a caller has `waited` so long.
    pub(super) fn check(&mut self, now: Instant, waited: Duration) -> bool {
        if waited < CHECK_AFTER || self.check_at.is_some_and(|at| now < at) {
            return false;
        }
        self.check_at = Some(now + CHECK_INTERVAL);
        self.start_probe(now)
    }

    fn start_probe(&mut self, started: Instant) -> bool {
        let starts = self.probe.is_none();
        self.probe.get_or_insert(Probe { started, retry_at: self.retry_at });
        starts
    }

    /// Ends the running probe; `None` if it got no answer. Returns whether the way has changed.
    pub(super) fn end_probe(&mut self, now: Instant, way: Option<Way>) -> bool {
        let Probe { started, retry_at } = self.probe.take().expect("a probe was started");
        let answered = way.is_some();
        if answered {
            self.probe_answered = Some(now);
        }
        // What an operation has shown meanwhile counts more.
        if retry_at.is_some_and(|at| at <= started) && self.retry_at == retry_at {
            self.retry_at = (!answered).then(|| now + SUSPECT_AFTER_BREAK);
        }
        let is_returning = way == Some(Way::Direct) && self.relay.is_some();
        self.direct_answers = if is_returning { self.direct_answers + 1 } else { 0 };
        // A detour that fails is left at once.
        let stays = (1..RETURN_AFTER_PROBES).contains(&self.direct_answers) && retry_at.is_none();
        let relay = if let Some(Way::Relay(relay)) = way { Some(relay) } else { None };
        let has_changed = !stays && std::mem::replace(&mut self.relay, relay) != self.relay;
        if has_changed && answered {
            self.on_answer();
        }
        if self.relay.is_some() {
            self.check_at = Some(now + CHECK_INTERVAL);
        }
        has_changed
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    #[test]
    fn the_table_of_all_clients_holds() {
        let table = include_str!("../../python/tests/suite/detector_cases.json");
        for case in serde_json::from_str::<Vec<Value>>(table).unwrap() {
            let (mut detector, start, mut sent) = (Detector::default(), Instant::now(), None);
            for step in case["steps"].as_array().unwrap() {
                let now = start + Duration::from_millis(step["at"].as_u64().unwrap());
                let (mut probe, mut give_up) = (false, false);
                match step["event"].as_str().unwrap() {
                    "send" => sent = Some(now),
                    "answer" => {
                        sent = None;
                        detector.on_answer();
                    }
                    "fail" => detector.on_failure(now, SUSPECT_AFTER_BREAK),
                    "tick" => {
                        let silent = now - sent.unwrap_or(now);
                        probe = detector.check(now, silent) || detector.poll(now);
                        give_up = detector.on_silence(now, silent);
                    }
                    "probe_direct" => _ = detector.end_probe(now, Some(Way::Direct)),
                    "probe_relay" => _ = detector.end_probe(now, Some(Way::Relay("b:1".into()))),
                    "probe_none" => _ = detector.end_probe(now, None),
                    event => panic!("unknown event {event}"),
                }
                let found = json!({
                    "at": step["at"], "event": step["event"], "probe": probe, "give_up": give_up,
                    "way": detector.relay().map_or("direct", |_| "relay"),
                    "suspect": detector.is_suspect(),
                });
                for (field, expected) in step.as_object().unwrap() {
                    assert_eq!(&found[field], expected, "{}: {field} of {step}", case["name"]);
                }
            }
        }
    }
}
