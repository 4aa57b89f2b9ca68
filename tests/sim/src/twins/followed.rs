//! The model of the twin with Flotilla: it decides when the gate runs, and how long the jar waits.

use super::events::{Event, Outage, Outcome, Setup, Twin, View};
use super::gate::Gate;
use super::set::BrokerSet;
use super::wire::Codec;
use flotilla_mq::repair::{Age, Jar, Step};
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

pub struct Followed {
    set: BrokerSet,
    gate: Gate,
    backup: Gate,
    /// During an outage: the time between two events.
    outage_pace_ms: Option<u64>,
    /// While the jar holds clients back: where the commit log ended when that began.
    waiting_log_end: Option<u64>,
    rng: SmallRng,
    /// The probability of a round that the plan does not ask for.
    haste: f64,
    /// What the gate has decided in each event.
    pub decisions: Vec<Vec<Step>>,
}

impl Followed {
    pub fn new(setup: Setup, seed: u64) -> Followed {
        let (gate, mut rng) = (Gate::new(Codec::new(setup)), SmallRng::seed_from_u64(!seed));
        Followed {
            set: BrokerSet::new(setup),
            backup: gate.clone(),
            gate,
            outage_pace_ms: None,
            waiting_log_end: None,
            haste: [0.0, 0.0, 0.1, 0.5][rng.random_range(0..4)],
            rng,
            decisions: Vec::new(),
        }
    }

    /// It also ends the wait of the jar, with or without a gate.
    fn round(&mut self) -> Vec<Step> {
        let waiting_log_end = self.waiting_log_end.take();
        if self.outage_pace_ms.is_some() || !self.set.master.is_running {
            return Vec::new();
        }
        self.set.wait(self.rng.random_range(100..2_000));
        let (master, is_waiting) = (&mut self.set.master, waiting_log_end.is_some());
        let jar = || Jar { changes: master.tables.changes.clone(), waiting_log_end, is_waiting };
        let jar = master.setup.has_jar.then(jar);
        self.gate.round(master, jar)
    }
}

impl Twin for Followed {
    fn apply(&mut self, event: Event) -> Outcome {
        let is_held_back = self.waiting_log_end.is_some()
            && !matches!(event, Event::Send { queue, .. } if self.set.master.has_queue(queue));
        let is_due = event == Event::Round || is_held_back || self.rng.random_bool(self.haste);
        let steps = if is_due { self.round() } else { Vec::new() };
        self.decisions.push(steps);
        self.set.wait(self.outage_pace_ms.unwrap_or(1));
        if let Event::Kv(record, value) = event
            && self.gate.change(&mut self.set.master, record, value)
        {
            return Outcome::Accepted;
        }
        let outcome = self.set.apply(event);
        match event {
            Event::Start { .. } | Event::Failover if self.set.master.setup.has_jar => {
                self.waiting_log_end = Some(self.set.master.store.log_end());
            }
            Event::Begin(outage) => {
                self.outage_pace_ms = Some(if self.rng.random() { 100 } else { 60_000 });
                self.gate.outdate(Age::Unwatched);
                self.gate.was_off |= outage == Outage::FollowingOff;
            }
            Event::End(_) => self.outage_pace_ms = None,
            Event::Backup => self.backup = self.gate.clone(),
            Event::Restore => {
                self.gate = self.backup.clone();
                self.gate.outdate(Age::Restored);
            }
            Event::Round if self.gate.has_doubts() => return Outcome::InDoubt,
            _ => {}
        }
        outcome
    }

    fn view(&mut self) -> View {
        self.set.view()
    }
}
