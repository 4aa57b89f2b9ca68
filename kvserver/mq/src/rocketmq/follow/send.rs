//! Sends the writes of a plan to a master. It decides nothing about their values.

use super::master::Connected;
use super::tables::Table;
use super::{Follow, SetName, journal, report, requests};
use crate::catalog::layout::{Kind as ConfigKind, Subject};
use crate::rocketmq::repair::{
    Action, BROADCAST_SUFFIX, Case, Difference, Master, Queue, Step, json, number, text,
};
use bytes::Bytes;
use flotilla_client::mq::{ErrorKind, MqResult, pb};
use flotilla_client::rocketmq::Kind;
use std::collections::BTreeSet;

/// A broker writes its whole file for each request, so many new rows go into one.
const BATCH_ROWS: usize = 2_000;
const BATCH_ROWS_MIN: usize = 16;

pub(super) struct Sender<'a> {
    follow: &'a Follow,
    set: &'a SetName,
    master: &'a mut Connected,
    case: &'a Case,
    pub report: pb::BrokerDrift,
    pub rejected: BTreeSet<Bytes>,
    /// The pending changes that the master does not accept.
    pub left_out: Vec<String>,
}

/// The stored side is what the master gets.
fn write_of(step: &Step) -> Difference {
    Difference { stored: step.value.clone(), ..step.record.clone() }
}

fn is_disconnected(outcome: &MqResult<()>) -> bool {
    outcome.as_ref().is_err_and(|error| error.kind == ErrorKind::Unavailable)
}

impl<'a> Sender<'a> {
    pub(super) fn new(
        follow: &'a Follow,
        set: &'a SetName,
        master: &'a mut Connected,
        case: &'a Case,
    ) -> Self {
        let (report, rejected, left_out) = Default::default();
        Sender { follow, set, master, case, report, rejected, left_out }
    }

    /// Fails if the connection is unusable.
    pub(super) async fn send(&mut self, steps: &[Step]) -> MqResult<()> {
        let mut writes = Vec::from_iter(steps.iter().filter(|it| it.action == Action::Write));
        // RocketMQ 4 cannot move a consumer that has found a topic without offsets. It accepts these first.
        if self.master.is_release_4 {
            writes.sort_by_key(|it| it.record.kind != Kind::Offset);
        }
        let kinds = writes.chunk_by(|a, b| {
            a.record.kind == b.record.kind && a.deletes_topic() == b.deletes_topic()
        });
        let batches: Vec<_> = kinds.flat_map(|it| it.chunks(BATCH_ROWS)).collect();
        for batch in batches {
            // On RocketMQ 4, a deletion would take the messages of a rejected topic along.
            if self.master.is_release_4 && batch[0].deletes_topic() && !self.rejected.is_empty() {
                self.rejected.extend(batch.iter().map(|it| it.record.key.clone()));
            } else {
                self.send_batch(batch).await?;
            }
        }
        Ok(())
    }

    async fn send_batch(&mut self, steps: &[&Step]) -> MqResult<()> {
        let address = &self.master.process.address;
        let entries = steps.iter().map(|it| journal::entry_of(address, it)).collect();
        let recorded = self.follow.announce(self.set, entries).await?;
        let writes: Vec<_> = steps.iter().map(|it| write_of(it)).collect();
        let (created, mut outcomes) = (self.create_together(&writes).await?, Vec::new());
        for (step, it) in steps.iter().zip(&writes) {
            outcomes.push(match it.kind {
                _ if created.contains(&it.key) => Ok(()),
                Kind::Offset => self.send_offset(it, step.moves_back()).await,
                _ => self.send_config(it).await,
            });
            if outcomes.last().is_some_and(is_disconnected) {
                break;
            }
        }
        self.follow.conclude(recorded, &outcomes).await;
        for (it, outcome) in writes.iter().zip(outcomes) {
            self.note(it, outcome).await?;
        }
        Ok(())
    }

    async fn note(&mut self, it: &Difference, outcome: MqResult<()>) -> MqResult<()> {
        if is_disconnected(&outcome) {
            return outcome;
        }
        let is_pending = self.case.marks.get(&it.key).is_some_and(|mark| mark.is_pending);
        let Err(error) = outcome else {
            if it.kind == Kind::Topic && (is_pending || self.case.is_ordered) {
                let (before, after) = (text(&it.actual), text(&it.stored));
                self.follow.publish_order(self.set, &it.parts[0], &before, &after).await?;
            }
            report::list(&mut self.report, it, String::new());
            return Ok(());
        };
        if is_pending && it.stored.is_some() && self.undo_pending(it).await? {
            self.left_out.push(report::named(it, &error.message));
        } else {
            self.rejected.insert(it.key.clone());
            report::list(&mut self.report, it, error.message);
        }
        Ok(())
    }

    /// No master has checked a pending change, so it may be invalid. This sends the last version that the
    /// master accepts. Returns `false` if it rejects all of them.
    async fn undo_pending(&mut self, it: &Difference) -> MqResult<bool> {
        let kind = match it.kind {
            Kind::Topic => ConfigKind::Topic,
            Kind::Group => ConfigKind::Group,
            _ => return Ok(true),
        };
        let (follow, set) = (self.follow, self.set);
        let subject = Subject::new(&set.cluster, kind, &it.parts[0], &set.broker)?;
        let earlier = follow.catalog.earlier_configs(&subject).await?;
        for config in earlier.iter().cloned() {
            let write = Difference { stored: Some(config.into()), ..it.clone() };
            if !write.differs() {
                return Ok(true);
            }
            let reason = "the master rejects a later version";
            let entry = journal::entry(&self.master.process.address, &write, reason);
            let outcome = follow.journaled(set, entry, self.send_config(&write)).await;
            if outcome.is_ok() || is_disconnected(&outcome) {
                return outcome.map(|()| true);
            }
        }
        Ok(earlier.is_empty())
    }

    /// Returns the keys of the records that the master has now.
    async fn create_together(&mut self, writes: &[Difference]) -> MqResult<BTreeSet<Bytes>> {
        let missing = Vec::from_iter(writes.iter().filter(|it| it.actual.is_none()));
        let (kind, table) = match missing.get(BATCH_ROWS_MIN - 1).map(|it| it.kind) {
            Some(Kind::Topic) => (ConfigKind::Topic, Table::Topics),
            Some(Kind::Group) => (ConfigKind::Group, Table::Groups),
            _ => return Ok(BTreeSet::new()),
        };
        let broker = &mut self.master.broker;
        let configs = missing.iter().map(|it| json(&it.stored)).collect();
        broker.call(requests::create_all(kind, configs)).await?;
        // The answer proves nothing: a broker confirms and skips a whole batch if it has one of its topics.
        broker.charge_to(&self.follow.account);
        let now = table.read(broker, self.set).await?;
        Ok(missing.into_iter().filter(|it| now.has_settings(it)).map(|it| it.key.clone()).collect())
    }

    async fn send_config(&mut self, it: &Difference) -> MqResult<()> {
        let (name, actual, stored) = (&it.parts[0], text(&it.actual), text(&it.stored));
        let request = match it.kind {
            Kind::Topic => {
                self.follow.withdraw_order(name, &actual, &stored).await?;
                requests::config(ConfigKind::Topic, name, &actual, &stored)?
            }
            Kind::Group => requests::config(ConfigKind::Group, name, &actual, &stored)?,
            Kind::Forbidden => {
                requests::prohibition(name, &it.parts[1], number(&it.stored).unwrap_or(0))
            }
            Kind::StaticTopic => {
                // The request also sets the topic, which must stay as it is.
                let topic = self.master.broker.topic(name).await?.unwrap_or_default();
                requests::static_topic(name, &topic.to_string(), stored)?
            }
            _ => requests::request_mode(stored),
        };
        self.master.broker.call(request).await?.ok()?;
        if matches!(it.kind, Kind::Topic | Kind::Group) && it.stored.is_none() {
            self.follow.complete_deletion(self.set, self.master, it).await?;
        }
        Ok(())
    }

    async fn send_offset(&mut self, it: &Difference, moves_back: bool) -> MqResult<()> {
        let (group, Queue { topic, id: queue }) = (&it.parts[0], it.queue());
        let offset = number(&it.stored).unwrap_or(0);
        let at = pb::QueueOffset { topic, queue, offset, ..Default::default() };
        if group.ends_with(BROADCAST_SUFFIX) {
            return requests::commit_by_clone(&mut self.master.broker, group, &at).await;
        }
        self.master.broker.call(requests::commit(group, &at)).await?.ok()?;
        // A consumer that has found no offset can have started at the end, and not have committed yet.
        let may_have_jumped = it.actual.is_none() && !self.case.is_waiting();
        // Until the next pull after a reset, a broker ignores commits.
        let may_be_reset = self.case.is_ordered && it.actual.is_some();
        if !self.master.is_release_4
            && (moves_back
                || may_be_reset
                || (may_have_jumped && self.master.has_consumers(group).await?))
        {
            // A broker rejects this for an offset whose message has expired.
            let broker = &mut self.master.broker;
            let offset = offset.max(requests::range(broker, &at).await?.0);
            requests::move_consumers(broker, group, &pb::QueueOffset { offset, ..at }).await?;
        }
        Ok(())
    }
}
