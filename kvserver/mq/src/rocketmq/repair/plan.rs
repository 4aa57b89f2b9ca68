//! The one decision: from the evidence about a master to the steps for its records.

use super::evidence::{Age, Case, ConfigRow, Evidence};
use super::marks::Doubt;
use super::records::{Difference, is_same, json, number, offset_value};
use super::verdict::{Action, Reason, Verdict};
use super::{configs, offsets};
use bytes::Bytes;
use flotilla_base::planted;
use flotilla_client::rocketmq::Kind;
use std::collections::BTreeMap;

/// A record comes after its owners. A prohibition comes before the topic, which clients can use at once.
const ORDER: [Kind; 5] =
    [Kind::Group, Kind::Forbidden, Kind::Topic, Kind::StaticTopic, Kind::RequestMode];

#[derive(Clone, Debug)]
pub struct Step {
    pub record: Difference,
    pub action: Action,
    pub reason: Reason,
    /// What a write sends. It is `None` for a deletion.
    pub value: Option<Bytes>,
}

impl Step {
    /// The record's doubt after this step, if it changes. An `open` doubt keeps its version, because nobody
    /// has decided about that yet. Only a lower offset replaces it.
    pub fn doubt(&self, open: Option<&Doubt>, time_ms: u64) -> Option<Doubt> {
        let Difference { stored, actual, kind, .. } = self.record.clone();
        let (value, reason) = (self.value.clone(), self.reason.text().to_owned());
        match open.cloned() {
            Some(open) if kind == Kind::Offset => {
                (number(&value) < number(&open.value)).then_some(Doubt { value, ..open })
            }
            _ if self.action != Action::Doubt => None,
            Some(open) => Some(Doubt { stored, actual, ..open }),
            None => Some(Doubt { value, stored, actual, reason, time_ms }),
        }
    }

    pub fn deletes_topic(&self) -> bool {
        self.action == Action::Write && self.record.kind == Kind::Topic && self.value.is_none()
    }

    /// Of an offset: whether a running consumer can have a greater one in its memory.
    pub fn moves_back(&self) -> bool {
        number(&self.value) < number(&self.record.stored).max(number(&self.record.actual))
    }
}

/// The steps, in the order in which a master accepts them. A record without a step stays as the master has it.
pub fn plan(evidence: &Evidence) -> Vec<Step> {
    let mut plan = Plan { case: &evidence.case, steps: Vec::new(), places: BTreeMap::new() };
    planted!("repair_does_nothing", return plan.steps);
    for kind in ORDER {
        for row in evidence.configs.iter().filter(|row| row.record.kind == kind) {
            if let Some(verdict) = configs::decide(evidence, row) {
                plan.add(&row.record, verdict, readable(row));
            }
        }
    }
    for row in &evidence.offsets {
        if let Some((verdict, offset)) = offsets::decide(evidence, row) {
            plan.add(&row.record, verdict, offset_value(offset));
        }
    }
    plan.with_deletions_last()
}

struct Plan<'a> {
    case: &'a Case,
    steps: Vec<Step>,
    /// The place of each record in `steps`.
    places: BTreeMap<Bytes, usize>,
}

impl Plan<'_> {
    /// Applies the rules that hold for every kind of record.
    fn add(&mut self, record: &Difference, verdict: Verdict, value: Option<Bytes>) {
        let Case { age, is_ordered, .. } = *self.case;
        planted!("repair_trusts_any_age", let age = Age::Current);
        // The catalog has this value only because an earlier master lacked the record.
        let is_doubtful =
            self.case.doubts.get(&record.key).is_some_and(|it| it.stored == record.stored);
        // The copy has followed an offset that may have skipped messages.
        let may_skip = record.kind == Kind::Offset
            && self
                .case
                .doubts
                .get(&record.key)
                .is_some_and(|it| number(&it.value) < number(&it.actual).min(number(&value)));
        let owners = self.case.set.owners(record);
        let obstacles = owners.iter().filter_map(|owner| self.obstacle(owner));
        let (action, reason) = match (verdict, obstacles.max_by_key(|it| it.0 == Action::Adopt)) {
            ((Action::Adopt, _), _) => verdict,
            _ if is_same(&value, &record.actual) => (Action::Adopt, Reason::Changed),
            (_, Some(obstacle)) => obstacle,
            ((_, Reason::InUse), _) if is_ordered => (Action::Adopt, Reason::InUse),
            ((_, Reason::InUse | Reason::Pending), _) => verdict,
            _ if is_ordered => (Action::Write, Reason::Ordered),
            _ if age == Age::Restored => (Action::Doubt, Reason::Restored),
            _ if age == Age::Unknown => (Action::Doubt, Reason::UnknownAge),
            ((_, Reason::Older | Reason::LostChange), _) if is_doubtful => {
                (Action::Doubt, Reason::MayBeChanged)
            }
            ((_, Reason::Older | Reason::Missing), _) if may_skip => {
                (Action::Doubt, Reason::MayBeChanged)
            }
            _ => verdict,
        };
        self.places.insert(record.key.clone(), self.steps.len());
        self.steps.push(Step { record: record.clone(), action, reason, value });
    }

    /// When RocketMQ 4 deletes a topic, it deletes the queues of all topics that it does not have.
    fn with_deletions_last(mut self) -> Vec<Step> {
        let case = self.case;
        let is_missing_topic = |key: &Bytes| {
            case.set.difference(key, None, None).is_some_and(|it| it.kind == Kind::Topic)
                && self.obstacle(key).is_some_and(|(action, _)| action == Action::Doubt)
        };
        if case.is_release_4 && self.places.keys().chain(case.doubts.keys()).any(is_missing_topic) {
            for step in self.steps.iter_mut().filter(|it| it.deletes_topic()) {
                (step.action, step.reason) = (Action::Doubt, Reason::EndangersTopics);
            }
        }
        self.steps.sort_by_key(Step::deletes_topic);
        self.steps
    }

    /// What becomes of the records of a topic or consumer group, if the master will not have it.
    fn obstacle(&self, owner: &Bytes) -> Option<Verdict> {
        let step = self.places.get(owner).map(|at| &self.steps[*at]);
        let is_in_doubt = match step {
            Some(step) => step.action == Action::Doubt,
            None => self.case.doubts.contains_key(owner),
        };
        let exists = match step {
            Some(Step { action: Action::Write, value, .. }) => value.is_some(),
            _ => self.case.actual.contains_key(owner),
        };
        match () {
            () if exists => None,
            () if is_in_doubt => Some((Action::Doubt, Reason::OwnerInDoubt)),
            () => Some((Action::Adopt, Reason::NoOwner)),
        }
    }
}

/// The stored configuration, with enough read queues for the messages that have come meanwhile.
fn readable(ConfigRow { record, queues_in_use, .. }: &ConfigRow) -> Option<Bytes> {
    let mut config = json(&record.stored);
    planted!("repair_hides_new_messages", return record.stored.clone());
    if *queues_in_use == 0 || !config.is_object() {
        return record.stored.clone();
    }
    config["readQueueNums"] = (*queues_in_use).into();
    Some(config.to_string().into())
}
