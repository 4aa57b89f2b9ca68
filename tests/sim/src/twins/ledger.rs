//! Explains each record of the twin with Flotilla after a round.
//!
//! A record should have its *latest* value: what a client or an administrator has last written. If Flotilla
//! has seen that value and has watched the set since, the record must have it. Otherwise it may also be as in
//! the other twin. Only after the loss of its file may it have an earlier value.

use super::events::{
    BROADCAST, Event, Files, GROUPS, MessageId, Outcome, READER, Record, Records, Setup, Version,
    View,
};
use super::plan::Step;
use std::collections::{BTreeMap, BTreeSet};

/// What is known about one message store.
#[derive(Default)]
struct Volume {
    latest: Records,
    /// All values that its records have had.
    history: BTreeSet<(Record, i64)>,
    /// The offsets that an administrator has reset or deleted, or whose messages were lost.
    moved: BTreeSet<Record>,
    /// The first message that was sent after the last commit of each offset.
    unread: BTreeMap<Record, MessageId>,
    /// Flotilla must not repeat the deletion of these: no gate has seen it, or the copy was restored since.
    unconfirmed_deletions: BTreeSet<Record>,
    /// The newest message that an offset has counted in the last round.
    last_counted: MessageId,
    /// The earlier messages have expired.
    first_kept: MessageId,
    /// The last round has left no doubt.
    is_settled: bool,
    since_round: SinceRound,
}

#[derive(Default)]
struct SinceRound {
    /// Flotilla may not have seen the latest value of these records.
    unconfirmed: BTreeSet<Record>,
    /// These may have an earlier value.
    at_risk: BTreeSet<Record>,
    /// `kv mq` has accepted a change of these, which the master did not get at once.
    pending: BTreeSet<Record>,
    first_lost: Option<MessageId>,
    is_unwatched: bool,
    /// `mqadmin` has made a change.
    is_changed: bool,
}

pub struct Ledger {
    setup: Setup,
    /// The one of the master comes first.
    volumes: [Volume; 2],
    is_on_second_volume: bool,
    is_in_outage: bool,
    next_id: MessageId,
}

impl Ledger {
    pub fn new(setup: Setup) -> Ledger {
        Ledger {
            setup,
            volumes: Default::default(),
            is_on_second_volume: false,
            is_in_outage: false,
            next_id: 0,
        }
    }

    pub fn check(&mut self, event: Event, without: &Step, with: &Step) -> Result<(), String> {
        self.note_unconfirmed_deletions(event);
        let volume = &mut self.volumes[0];
        match event {
            Event::Kv(record, value) if with.outcome == Outcome::Accepted => {
                let mut written = volume.write(record, value, self.setup);
                // Flotilla sets the offsets that a deletion leaves behind to 0.
                let left =
                    volume.latest.keys().filter(|it| value.is_none() && it.is_offset_of(record));
                for offset in Vec::from_iter(left.copied()) {
                    volume.set(offset, 0);
                    written.push(offset);
                }
                if with.view.as_ref().is_none_or(|it| it.records.get(&record) != value.as_ref()) {
                    volume.since_round.pending.extend(written);
                }
            }
            Event::Admin(record, value) | Event::Kv(record, value)
                if with
                    .view
                    .as_ref()
                    .is_some_and(|it| it.records.get(&record) == value.as_ref()) =>
            {
                self.administer(record, value);
            }
            Event::Send { first, count, .. } => {
                self.next_id = first + count;
                volume.serve(event, with);
            }
            Event::Consume { group, queue, .. } => {
                volume.unread.insert(Record::Offset(group, queue), self.next_id);
                volume.serve(event, with);
            }
            Event::Kill => volume.lose(Files::Offsets),
            Event::Failover => volume.lose(Files::All),
            Event::LoseFiles(files) | Event::OlderFiles(files) => volume.lose(files),
            Event::Expire(id) => volume.first_kept = volume.first_kept.max(id),
            Event::LoseTail(id) => volume.since_round.first_lost = Some(id),
            Event::SwapVolume | Event::SwapNamesake => {
                self.volumes.swap(0, 1);
                self.is_on_second_volume ^= true;
            }
            Event::Begin(_) | Event::End(_) | Event::Restore => {
                self.is_in_outage = matches!(event, Event::Begin(_));
                self.volumes.iter_mut().for_each(|it| it.since_round.is_unwatched = true);
            }
            Event::Round => {
                let views = [without, with].map(|it| it.view.as_ref().expect("a master runs"));
                return self.round(views, with.outcome == Outcome::InDoubt);
            }
            _ => {}
        }
        Ok(())
    }

    fn note_unconfirmed_deletions(&mut self, event: Event) {
        let ends_process = matches!(event, Event::Stop | Event::Kill | Event::Failover);
        for Volume { history, latest, since_round, unconfirmed_deletions, .. } in &mut self.volumes
        {
            unconfirmed_deletions.retain(|it| !latest.contains_key(it));
            let deleted = history.iter().map(|it| it.0).filter(|it| !latest.contains_key(it));
            if event == Event::Restore {
                unconfirmed_deletions.extend(deleted);
            } else if ends_process {
                unconfirmed_deletions
                    .extend(deleted.filter(|it| since_round.unconfirmed.contains(it)));
            }
        }
    }

    fn administer(&mut self, record: Record, value: Option<i64>) {
        let volume = &mut self.volumes[0];
        let written = volume.write(record, value, self.setup);
        let since = &mut volume.since_round;
        since.is_changed = true;
        let has_jar = self.setup.has_jar;
        for record in written {
            since.unconfirmed.insert(record);
            if self.is_in_outage || has_jar {
                // Without the jar, a deletion from a lost table looks like that loss.
                if value.is_some() || has_jar {
                    since.at_risk.remove(&record);
                }
            } else if record.file() == Files::Offsets
                || (record.file() == Files::Groups && self.setup.broker == Version::V4_9_7)
            {
                // No data version shows this change after a restart, so it looks like an older file.
                since.at_risk.insert(record);
            }
        }
    }

    fn round(&mut self, [without, with]: [&View; 2], is_in_doubt: bool) -> Result<(), String> {
        let [volume, other] = &mut self.volumes;
        let since = &volume.since_round;
        // A topic or group that a client creates raises a data version as a change does.
        let is_changed = since.is_changed
            || (is_in_doubt && since.unconfirmed.iter().any(|it| it.file() != Files::Offsets));
        // Nothing may identify the store, and then only a doubt is safe.
        let is_unknown = is_in_doubt && volume.last_counted < volume.first_kept;
        let is_watched = volume.is_settled && !since.is_unwatched && !is_changed && !is_unknown;
        for &record in volume.latest.keys().chain(with.records.keys()) {
            let [latest, plain, value] = [&volume.latest, &without.records, &with.records]
                .map(|it| it.get(&record).copied());
            let was_in =
                |it: &Volume| value.is_none_or(|value| it.history.contains(&(record, value)));
            let is_confirmed = is_watched && !since.unconfirmed.contains(&record);
            let (is_harmless, must_repair) = match record {
                Record::ReadQueues(_) => continue,
                // It has gone with its group, which is checked by itself.
                Record::Offset(group, _)
                    if value.is_none()
                        && GROUPS.contains(&group)
                        && !with.records.contains_key(&Record::Group(group)) =>
                {
                    continue;
                }
                Record::Offset(_, queue) => {
                    let messages = with.queues.get(&queue).map_or(&[][..], Vec::as_slice);
                    let is_new = |id| since.first_lost.is_some_and(|first| id >= first);
                    if is_confirmed
                        && !volume.moved.contains(&record)
                        && messages.iter().any(|it| is_new(it.1) && Some(it.0) < value)
                    {
                        return Err(format!("not capped: {record:?} counts lost messages"));
                    }
                    // In a new store every group starts at the first message.
                    let is_rewound = self.is_on_second_volume && value == Some(0) && !is_confirmed;
                    let is_capped = since.at_risk.contains(&record)
                        && (volume.moved.contains(&record) || since.first_lost.is_some())
                        && volume.history.iter().any(|it| it.0 == record && Some(it.1) > value);
                    // After a reset, an older file can look like progress.
                    (
                        is_rewound || is_capped || volume.only_repeats(record, value, messages),
                        !volume.moved.contains(&record),
                    )
                }
                // A deletion is not repeated if the record may be in use.
                _ => (
                    self.is_on_second_volume && value.is_some() && was_in(other),
                    latest.is_some()
                        || !(is_in_doubt || volume.unconfirmed_deletions.contains(&record)),
                ),
            };
            let is_at_risk = since.at_risk.contains(&record) || since.pending.contains(&record);
            let complaint = match () {
                () if value == latest || is_harmless => continue,
                () if is_confirmed && must_repair => "not repaired",
                () if value == plain || (is_at_risk && was_in(volume)) => continue,
                () => "changed",
            };
            return Err(format!(
                "{complaint}: {record:?} is {value:?}, not {latest:?} ({plain:?} without Flotilla)"
            ));
        }
        let is_intact = since.at_risk.is_empty() && since.pending.is_empty();
        if is_watched && is_intact && is_in_doubt && since.unconfirmed.is_empty() {
            return Err("needless doubt: nothing was lost or changed".to_owned());
        }
        if since.first_lost.is_some() {
            volume.moved.extend(volume.latest.keys());
        }
        volume.latest.clone_from(&with.records);
        volume.history.extend(with.records.clone());
        volume.last_counted = last_counted(with);
        volume.is_settled = !is_in_doubt;
        volume.since_round = SinceRound::default();
        Ok(())
    }
}

fn last_counted(view: &View) -> MessageId {
    let counted = |(record, offset): (&Record, &i64)| match record {
        Record::Offset(_, queue) => view.queues.get(queue)?.iter().rfind(|it| it.0 < *offset),
        _ => None,
    };
    view.records.iter().filter_map(counted).map(|it| it.1).max().unwrap_or(0)
}

impl Volume {
    /// Whether the rules allow this offset in place of the latest one, because the group could otherwise skip.
    fn only_repeats(
        &self,
        record: Record,
        value: Option<i64>,
        messages: &[(i64, MessageId)],
    ) -> bool {
        let (latest, since) = (self.latest.get(&record).copied(), &self.since_round);
        let is_at_start =
            |it: Option<i64>| messages.first().is_none_or(|first| it <= Some(first.0));
        let is_beyond = latest > messages.last().map(|it| it.0 + 1);
        let is_unsure = since.unconfirmed.contains(&record) || since.at_risk.contains(&record);
        let may_be_stale = self.moved.contains(&record) && is_unsure;
        let is_unseen_after_loss =
            since.unconfirmed.contains(&record) && since.at_risk.contains(&record);
        // The queue was deleted and filled again since the last commit.
        let is_refilled = messages
            .first()
            .zip(self.unread.get(&record))
            .is_some_and(|(first, unread)| first.0 == 0 && first.1 >= *unread);
        let may_go_back = since.first_lost.is_some()
            || is_refilled
            || is_beyond
            || may_be_stale
            || is_unseen_after_loss;
        // No request deletes a single offset.
        (may_go_back && value < latest)
            || (may_be_stale && latest.is_none())
            || (is_at_start(latest) && is_at_start(value))
    }

    /// Returns the records that change.
    fn write(&mut self, record: Record, value: Option<i64>, setup: Setup) -> Vec<Record> {
        if let Some(value) = value {
            self.set(record, value);
            self.moved.insert(record);
            return vec![record];
        }
        let keeps_offsets = setup.broker == Version::V4_9_7 && matches!(record, Record::Topic(_));
        let offsets = self.latest.keys().filter(|it| it.is_offset_of(record) && !keeps_offsets);
        let deleted: Vec<Record> = offsets.copied().chain([record]).collect();
        self.latest.retain(|it, _| !deleted.contains(it));
        self.moved.extend(self.history.iter().map(|it| it.0).filter(|it| it.is_offset_of(record)));
        deleted
    }

    fn set(&mut self, record: Record, value: i64) {
        self.latest.insert(record, value);
        self.history.insert((record, value));
    }

    fn lose(&mut self, files: Files) {
        let known = self.history.iter().map(|it| it.0);
        self.since_round.at_risk.extend(known.filter(|it| files.include(it.file())));
    }

    /// Clients commit offsets, and create topics and groups.
    fn serve(&mut self, event: Event, step: &Step) {
        for (&record, &value) in step.view.iter().flat_map(|view| &view.records) {
            let is_new = !self.latest.contains_key(&record);
            let is_written = match (event, record) {
                (Event::Consume { group, queue, .. }, Record::Offset(name, of)) => {
                    of == queue && (name == group || name == BROADCAST)
                }
                (Event::Consume { group, .. }, Record::Group(name)) => is_new && name == group,
                (Event::Send { queue, .. }, Record::Topic(name)) => {
                    is_new && (name == queue.0 || name == "special")
                }
                (_, Record::Group(READER)) => is_new,
                _ => false,
            };
            self.history.insert((record, value));
            if is_written {
                self.set(record, value);
                self.since_round.unconfirmed.insert(record);
            }
        }
    }
}
