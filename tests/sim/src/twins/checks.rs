//! Compares the two twins of a run. It sees only the events and what the brokers have shown.
//!
//! - With Flotilla, no group skips a message that it receives without Flotilla.
//! - With Flotilla, no topic, group or message is lost that stays without Flotilla.
//! - `ledger` explains each record that differs, and demands the repairs.

use super::events::{Event, MessageId, Name, Outcome, Queue, Record, View};
use super::ledger::Ledger;
use super::plan::{Plan, Step};
use std::collections::{BTreeMap, BTreeSet};

/// Returns the first violation.
pub fn check(plan: &Plan, without: &[Step], with: &[Step]) -> Result<(), String> {
    let (mut ledger, mut losses) = (Ledger::new(plan.setup), Losses::default());
    for (at, event) in plan.events.iter().enumerate() {
        let checked = losses.check(*event, &without[at], &with[at]);
        let checked = checked.and_then(|()| ledger.check(*event, &without[at], &with[at]));
        checked.map_err(|why| format!("{why}, after event {at}"))?;
    }
    let [without, with] =
        [without, with].map(|steps| Deliveries::of(plan, steps, &losses.diverged));
    let is_worse = |it: &(Name, MessageId)| {
        !with.received.contains(it)
            && without.received.contains(it)
            && !without.skipped.contains_key(it)
            && !without.passed.contains(it)
    };
    match with.skipped.iter().find(|it| is_worse(it.0)) {
        Some(((group, id), at)) => {
            Err(format!("skipped: {group} lacks message {id}, after event {at}"))
        }
        None => Ok(()),
    }
}

#[derive(Default)]
struct Deliveries {
    /// A message also counts if an administrator has reset the group beyond it.
    received: BTreeSet<(Name, MessageId)>,
    /// The offset of the group was beyond the message when that was sent.
    passed: BTreeSet<(Name, MessageId)>,
    /// With the event in which the group has committed beyond the message.
    skipped: BTreeMap<(Name, MessageId), usize>,
}

impl Deliveries {
    /// A replica's queue can lack messages. A group that receives later ones has passed them.
    fn note_hidden(&mut self, past: &[Event], group: Name, queue: Queue, received: &[MessageId]) {
        for event in past {
            if let Event::Send { queue: to, first, count } = *event
                && to == queue
            {
                let earlier = (first..first + count).filter(|id| Some(id) < received.last());
                self.passed
                    .extend(earlier.map(|id| (group, id)).filter(|it| !self.received.contains(it)));
            }
        }
    }

    fn of(plan: &Plan, steps: &[Step], diverged: &BTreeSet<Record>) -> Deliveries {
        let mut all = Deliveries::default();
        for (at, (event, step)) in plan.events.iter().zip(steps).enumerate() {
            let before = |group: Name, queue: Queue, offset: i64| {
                let messages = step.view.as_ref().and_then(|view| view.queues.get(&queue));
                let earlier = messages.into_iter().flatten().filter(move |it| it.0 < offset);
                earlier.map(move |it| (group, it.1))
            };
            // An offset that counts lost messages skips the new ones, whenever its consumer comes.
            if let (Event::Send { queue, first, .. }, Some(view)) = (*event, &step.view) {
                for (group, _) in plan.setup.readers().into_iter().filter(|it| it.1 == queue) {
                    let offset =
                        view.records.get(&Record::Offset(group, queue)).map_or(0, |it| *it);
                    all.passed.extend(before(group, queue, offset).filter(|it| it.1 >= first));
                }
            }
            match (*event, &step.outcome) {
                (Event::Consume { group, queue, .. }, _)
                    if diverged.contains(&Record::Offset(group, queue))
                        || diverged
                            .iter()
                            .any(|it| Record::Offset(group, queue).is_offset_of(*it)) => {}
                (Event::Consume { group, queue, .. }, Outcome::Consumed(ids, offset)) => {
                    all.received.extend(ids.iter().map(|id| (group, *id)));
                    if plan.setup.is_replicated {
                        all.note_hidden(&plan.events[..at], group, queue, ids);
                    }
                    for it in before(group, queue, *offset).filter(|it| !all.received.contains(it))
                    {
                        all.skipped.entry(it).or_insert(at);
                    }
                }
                (
                    Event::Admin(Record::Offset(group, queue), Some(offset))
                    | Event::Kv(Record::Offset(group, queue), Some(offset)),
                    _,
                ) => all.received.extend(before(group, queue, offset)),
                _ => {}
            }
        }
        all
    }
}

#[derive(Default)]
struct Losses {
    is_on_second_volume: bool,
    /// The topics and groups of each volume whose last change was a deletion.
    deleted: BTreeSet<(bool, Record)>,
    ever_deleted: BTreeSet<(bool, Record)>,
    /// These have a different past in the twins, so their skips cannot be compared.
    diverged: BTreeSet<Record>,
    /// The offsets beyond 0 that the twin with Flotilla has had.
    offsets: BTreeSet<(Record, i64)>,
    /// Those whose topic was deleted afterwards. Release 4, a slave and an older file keep such an offset,
    /// and RocketMQ skips that many new messages. A twin that has lost it is better off by chance.
    orphans: BTreeSet<(Record, i64)>,
    /// What `kv mq` has accepted since the last round.
    accepted: BTreeSet<(bool, Record)>,
    /// What the twin with Flotilla has stored since the last deletion of the topic.
    stored: BTreeSet<(Queue, MessageId)>,
}

impl Losses {
    fn note_divergence(&mut self, without: &View, with: &View) {
        for (record, offset) in &with.records {
            // Only one twin still has a static topic, in which a group without an offset starts at the end.
            if let Record::Mapping(topic) = record
                && !without.records.contains_key(record)
            {
                self.diverged.insert(Record::Topic(topic));
            }
            if *offset > 0 && matches!(record, Record::Offset(..)) {
                self.offsets.insert((*record, *offset));
                let is_ahead = without.records.get(record) < Some(offset);
                self.diverged.extend(
                    (is_ahead && self.orphans.contains(&(*record, *offset))).then_some(*record),
                );
            }
        }
        for &(_, record) in &self.ever_deleted {
            let has_diverged = match record {
                Record::Topic(name) => [(name, 0), (name, 1)]
                    .iter()
                    .any(|it| without.queues.get(it) != with.queues.get(it)),
                // After an expiry, a group that is created again starts at the end.
                _ => with.queues.values().any(|messages| messages[0].0 > 0),
            };
            self.diverged.extend(has_diverged.then_some(record));
        }
    }

    fn check(&mut self, event: Event, without: &Step, with: &Step) -> Result<(), String> {
        let volume = self.is_on_second_volume;
        let has = |view: &View, (queue, id): (Queue, MessageId)| {
            view.queues.get(&queue).is_some_and(|all| all.iter().any(|it| it.1 == id))
        };
        if let (Some(without), Some(with)) = (&without.view, &with.view) {
            self.note_divergence(without, with);
        }
        match event {
            Event::Kv(record, _) => self.accepted.extend([(volume, record)]),
            Event::Round => self.accepted.clear(),
            // A change that still waits for the master is lost with Flotilla.
            Event::Restore => {
                self.deleted.extend(&self.accepted);
                let exists =
                    |it| with.view.as_ref().is_some_and(|view| view.records.contains_key(&it));
                let is_lost = |it| self.accepted.contains(&(volume, it)) && !exists(it);
                self.stored.retain(|(queue, _)| !is_lost(Record::Topic(queue.0)));
            }
            // These files can be from the time in which a record was deleted.
            Event::OlderFiles(_) | Event::Failover => self.deleted.extend(&self.ever_deleted),
            _ => {}
        }
        match (event, &without.view, &with.view) {
            // A slave builds the queues of a deleted topic again, and their old messages hide new ones.
            (Event::Failover, ..) => {
                self.stored.retain(|(queue, _)| !self.diverged.contains(&Record::Topic(queue.0)))
            }
            (Event::SwapVolume | Event::SwapNamesake, ..) => self.is_on_second_volume = !volume,
            (Event::Kv(..), _, None) if with.outcome != Outcome::Accepted => {}
            (Event::Admin(record, None) | Event::Kv(record, None), ..) => {
                self.deleted.insert((volume, record));
                self.ever_deleted.insert((volume, record));
                if let Record::Topic(_) = record {
                    self.orphans.extend(self.offsets.iter().filter(|it| it.0.is_offset_of(record)));
                }
                self.stored.retain(|(queue, _)| Record::Topic(queue.0) != record);
            }
            (Event::Admin(record, _) | Event::Kv(record, _), ..) => {
                self.deleted.remove(&(volume, record));
            }
            (Event::Send { queue, first, count }, _, Some(view)) => {
                let sent = (first..first + count).map(|id| (queue, id));
                self.stored.extend(sent.filter(|it| has(view, *it)));
            }
            (Event::Consume { group, queue, .. }, ..) => {
                let Outcome::Consumed(ids, end) = &with.outcome else { return Ok(()) };
                let start = (Record::Offset(group, queue), end - ids.len() as i64);
                self.diverged.extend(self.orphans.contains(&start).then_some(start.0));
                if !ids.is_empty() {
                    self.deleted.remove(&(volume, Record::Group(group)));
                }
            }
            (Event::Round, Some(without), Some(with)) => {
                let is_lost = |it: &&Record| {
                    matches!(it, Record::Topic(_) | Record::Group(_))
                        && !with.records.contains_key(it)
                        && !self.deleted.contains(&(volume, **it))
                };
                if let Some(record) = without.records.keys().find(is_lost) {
                    return Err(format!("lost: {record:?} exists only without Flotilla"));
                }
                if let Some(it) =
                    self.stored.iter().find(|it| has(without, **it) && !has(with, **it))
                {
                    return Err(format!("unreadable: message {it:?} exists only without Flotilla"));
                }
            }
            _ => {}
        }
        Ok(())
    }
}
