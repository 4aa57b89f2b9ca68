//! Sends the changes of the catalog to the masters.

use super::master::Connected;
use super::{Follow, NO_MASTER, READS_MAX, SetName, backup, journal, requests, unread};
use crate::catalog::config::same_settings;
use crate::catalog::layout::{Kind, Subject, selects};
use crate::catalog::live::{
    self, Brokers, Followed, Masters, Mode, Order, Reply, Setting, Verdicts,
};
use crate::context::now_ms;
use crate::rocketmq::import::broker::GROUPS;
use crate::rocketmq::repair::{Difference, Doubts, Mark, Master, Reason, offset_value, text};
use bytes::Bytes;
use flotilla_client::LockGuard;
use flotilla_client::mq::{ErrorKind, MqError, MqResult, pb};
use flotilla_client::rocketmq::Kind as RecordKind;
use futures::future::BoxFuture;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;

/// For all requests of one change to one master.
const TIMEOUT: Duration = Duration::from_secs(15);
/// How many replaced configurations a mark remembers.
const EARLIER_MAX: usize = 8;
const REASON: &str = "a change through `kv mq`, `kv restore` or the catalog's API";

struct Locked {
    follow: Arc<Follow>,
    /// By name.
    sets: BTreeMap<String, pb::FollowedSet>,
    /// Not the permits of the followers, which hold theirs while they wait for the lock.
    reads: Semaphore,
    _lock: LockGuard,
}

impl Brokers for Follow {
    fn followed(&self) -> BoxFuture<'_, MqResult<Followed>> {
        Box::pin(async move {
            let (setting, mut followed) = (Setting::read(&self.context.kv).await?, Followed::new());
            if setting.interval_ms() > 0 {
                for SetName { cluster, broker } in self.sets("").await?.into_keys() {
                    followed.entry(cluster).or_default().insert(broker);
                }
            }
            followed.retain(|cluster, _| setting.mode(cluster) != Mode::Off);
            Ok(followed)
        })
    }

    fn masters(
        self: Arc<Self>,
        cluster: String,
    ) -> BoxFuture<'static, MqResult<Option<Box<dyn Masters>>>> {
        Box::pin(async move {
            let mode = Setting::read(&self.context.kv).await?.mode(&cluster);
            if mode == Mode::Off {
                return Ok(None);
            }
            let lock = self.lock(&cluster).await?;
            let mut sets = BTreeMap::new();
            for (SetName { broker, .. }, (set, _)) in self.sets(&cluster).await? {
                sets.insert(broker, set);
            }
            if sets.is_empty() {
                return Ok(None);
            }
            if mode == Mode::Observe {
                return Err(live::only_observed(&cluster));
            }
            let reads = Semaphore::new(READS_MAX);
            let masters: Box<dyn Masters> =
                Box::new(Locked { follow: self, sets, reads, _lock: lock });
            Ok(Some(masters))
        })
    }
}

impl Masters for Locked {
    fn followed(&self) -> Vec<String> {
        self.sets.keys().cloned().collect()
    }

    fn defer(
        &self,
        broker: String,
        key: String,
        is_deletion: bool,
    ) -> BoxFuture<'_, MqResult<bool>> {
        Box::pin(async move {
            let Some(status) = self.sets.get(&broker) else { return Ok(false) };
            let set = SetName { cluster: status.cluster.clone(), broker };
            let saved = self.follow.source_of(&set).await?;
            if status.read_ms == 0 || saved.is_restored() {
                return Ok(false);
            }
            let key = Bytes::from(key);
            let before = self.follow.context.kv.get(key.clone()).await?.value;
            let Some(it) = set.difference(&key, None, before) else { return Ok(false) };
            let log_end = saved.source.log.map(|log| log.end);
            let mark = Mark { is_pending: true, is_deletion, log_end, ..Mark::default() };
            self.follow.mark_config(&set, &it, mark).await.map(|()| true)
        })
    }

    fn follows(&self, broker: &str) -> bool {
        self.sets.contains_key(broker)
    }

    fn check_restore<'a>(
        &'a self,
        broker: String,
        request: &'a pb::RestoreRecordsRequest,
        saved: Vec<(Bytes, Bytes)>,
    ) -> BoxFuture<'a, MqResult<Verdicts>> {
        Box::pin(async move {
            let status = self.sets.get(&broker).cloned().unwrap_or_default();
            let (follow, set) =
                (&self.follow, &SetName { cluster: status.cluster.clone(), broker });
            let _read = self.reads.acquire().await;
            let check = async {
                let master = &mut follow.connect(set, &status.address).await?;
                let (copy, doubts) = (follow.source_of(set).await?, follow.doubts(set).await?);
                check_copy(&status, copy.trusts(&master.process), &doubts)?;
                backup::check(set, master, copy.source.id, request, saved).await
            };
            let checked = tokio::time::timeout(TIMEOUT, check).await;
            checked.map_err(|_| MqError::unavailable(format!("it took over {TIMEOUT:?}")))?
        })
    }

    fn unread<'a>(
        &'a self,
        broker: String,
        subject: &'a Subject,
        queues: Range<u32>,
    ) -> BoxFuture<'a, MqResult<u64>> {
        Box::pin(async move {
            let status = self.sets.get(&broker).cloned().unwrap_or_default();
            let key = subject.config_key(&broker);
            let (follow, set) =
                (&self.follow, &SetName { cluster: status.cluster.clone(), broker });
            let _read = self.reads.acquire().await;
            let count = async {
                let master = &mut follow.connect(set, &status.address).await?;
                let (copy, doubts) = (follow.source_of(set).await?, follow.doubts(set).await?);
                check_copy(&status, copy.trusts(&master.process), &doubts)?;
                // A master can have the messages of a topic whose configuration it has lost.
                if doubts.get(key.as_bytes()).is_some_and(|doubt| doubt.actual.is_none()) {
                    return Err(MqError::refused("it lacks the configuration"));
                }
                unread::count(set, master, subject, queues).await
            };
            let counted = tokio::time::timeout(TIMEOUT, count).await;
            counted.map_err(|_| MqError::unavailable(format!("it took over {TIMEOUT:?}")))?
        })
    }

    fn waiting<'a>(
        &'a self,
        subject: &'a Subject,
    ) -> BoxFuture<'a, MqResult<Vec<pb::BrokerOutcome>>> {
        Box::pin(async move {
            let (mut outcomes, mut keys) = (Vec::new(), Vec::new());
            for status in self.sets.values().filter(|it| selects(&subject.broker, &it.broker)) {
                let pb::FollowedSet { cluster, broker, address, .. } = status.clone();
                let record = subject.config_key(&broker);
                keys.push(
                    SetName { cluster, broker: broker.clone() }.mark_key(true, record.as_bytes()),
                );
                let error =
                    "the change is stored, and the set receives it when it returns".to_owned();
                outcomes.push(pb::BrokerOutcome { broker, address, error });
            }
            let marks = self.follow.context.kv.multi_get(keys).await?;
            Ok(outcomes
                .into_iter()
                .zip(marks)
                .filter_map(|(outcome, mark)| mark.map(|_| outcome))
                .collect())
        })
    }

    fn send(&self, broker: String, order: Order) -> BoxFuture<'_, Reply> {
        Box::pin(async move {
            let set = self.sets.get(&broker).cloned().unwrap_or_default();
            let sent = self.follow.send(&set, order, &self.reads);
            let sent = match tokio::time::timeout(TIMEOUT, sent).await {
                Ok(sent) => sent,
                Err(_) => {
                    Err(unconfirmed(MqError::unavailable(format!("it took over {TIMEOUT:?}"))))
                }
            };
            self.follow.metrics.orders.inc();
            self.follow.metrics.failed_orders.inc_by(sent.is_err().into());
            let is_unreachable = sent.as_ref().is_err_and(|error| {
                matches!(error.kind, ErrorKind::Unavailable | ErrorKind::Unknown)
            });
            let (offsets, error) = match sent {
                Ok(offsets) => (offsets, String::new()),
                Err(error) => (Vec::new(), error.message),
            };
            Reply {
                outcome: pb::BrokerOutcome { broker, address: set.address, error },
                offsets,
                is_unreachable,
            }
        })
    }
}

impl Follow {
    async fn send(
        &self,
        set: &pb::FollowedSet,
        order: Order,
        reads: &Semaphore,
    ) -> MqResult<Vec<pb::QueueOffset>> {
        if set.address.is_empty() {
            return Err(MqError::unavailable(NO_MASTER));
        }
        let (status, set) =
            (set, &SetName { cluster: set.cluster.clone(), broker: set.broker.clone() });
        let master = &mut self.connect(set, &status.address).await?;
        let doubts = self.doubts(set).await?;
        check_copy(status, self.source_of(set).await?.trusts(&master.process), &doubts)?;
        match order {
            Order::Offsets { group, targets, clamp, dry_run } => {
                let moves =
                    requests::plan_reset(&mut master.broker, &group, targets, clamp).await?;
                if !dry_run {
                    self.reset(set, master, &group, &moves).await.map_err(unconfirmed)?;
                }
                Ok(moves.into_iter().map(|(at, _)| at).collect())
            }
            Order::Config { kind, name, before, after } => {
                let actual = {
                    let _read = reads.acquire().await;
                    match kind {
                        Kind::Topic => master.broker.topic(&name).await?,
                        _ => master.broker.row(&GROUPS, &name).await?,
                    }
                };
                let record =
                    if kind == Kind::Topic { RecordKind::Topic } else { RecordKind::Group };
                let it = Difference {
                    key: set.record(record, &[&name]),
                    kind: record,
                    parts: vec![name],
                    stored: (!after.is_empty()).then(|| after.into()),
                    actual: actual.map(|config| config.to_string().into()),
                };
                if master.is_release_4 && kind == Kind::Topic && it.stored.is_none() {
                    check_no_topic_is_missing(set, &it.key, &doubts)?;
                }
                self.change_config(set, master, kind, &it, &before).await.map(|()| Vec::new())
            }
        }
    }

    async fn reset(
        &self,
        set: &SetName,
        master: &mut Connected,
        group: &str,
        moves: &[(pb::QueueOffset, Option<i64>)],
    ) -> MqResult<()> {
        let (mut entries, mut marks, mut offsets) = (Vec::new(), Vec::new(), Vec::new());
        for (at, present) in moves {
            let key = set.record(RecordKind::Offset, &[group, &at.topic, &at.queue.to_string()]);
            let it = set.difference(&key, offset_value(at.offset), present.and_then(offset_value));
            let it = it.expect("the key was just encoded");
            entries.push(journal::entry(&master.process.address, &it, REASON));
            offsets.push((it.queue(), at.offset));
            // A repeated reset must not forget the offset that the master's file can still have.
            let replaced = self.mark_of(set, false, &key).await?.replaced.max(*present);
            marks.push((
                key,
                Mark { time_ms: now_ms(), offset: at.offset, replaced, ..Mark::default() },
            ));
        }
        let (recorded, mut outcomes) = (self.announce(set, entries).await?, Vec::new());
        for (at, _) in moves {
            outcomes.push(requests::reset(&mut master.broker, group, at).await);
            if outcomes.last().is_some_and(Result::is_err) {
                break;
            }
        }
        self.conclude(recorded, &outcomes).await;
        outcomes.pop().transpose()?;
        self.advance_source(set, master, &offsets, None).await?;
        self.delete_all(marks.iter().map(|(key, _)| set.doubt_key(key)).collect()).await?;
        self.mark(set, marks).await
    }

    /// Gives the master the stored side of `it`. The change is based on the catalog's configuration `before`.
    async fn change_config(
        &self,
        set: &SetName,
        master: &mut Connected,
        kind: Kind,
        it: &Difference,
        before: &str,
    ) -> MqResult<()> {
        let (name, actual, after) = (&it.parts[0], text(&it.actual), text(&it.stored));
        // A change sends all fields, and would undo what `mqadmin` has changed since the last round.
        let is_based = match it.actual {
            _ if after.is_empty() => true,
            None => before.is_empty() || self.context.kv.contains(set.doubt_key(&it.key)).await?,
            Some(_) => same_settings(before, &actual),
        };
        if !is_based && it.differs() {
            return Err(MqError::conflict(format!(
                "{name} has changed on the master since it was copied: try again in a few seconds"
            )));
        }
        let request = requests::config(kind, name, &actual, &after)?;
        let log_end = Some(master.status().await?.log_end);
        if kind == Kind::Topic {
            self.withdraw_order(name, before, &after).await?;
        }
        // Otherwise an earlier attempt has made the change.
        if is_based {
            let entry = journal::entry(&master.process.address, it, REASON);
            let send =
                async { master.broker.call(request).await.map_err(unconfirmed)?.ok().map(drop) };
            self.journaled(set, entry, send).await?;
        }
        let mark = Mark { is_deletion: after.is_empty(), log_end, ..Mark::default() };
        self.mark_config(set, it, mark).await.map_err(unconfirmed)?;
        if kind == Kind::Topic {
            self.publish_order(set, name, before, &after).await?;
        }
        if after.is_empty() {
            self.complete_deletion(set, master, it).await?;
        }
        Ok(())
    }

    /// Marks a change that replaces the master's side of `it`. That also decides a doubt about the record.
    async fn mark_config(&self, set: &SetName, it: &Difference, mark: Mark) -> MqResult<()> {
        let version = self.context.kv.get(set.version_key(it.kind)).await?.value;
        let previous = self.mark_of(set, mark.is_pending, &it.key).await?;
        let mut earlier = if previous.version == version { previous.earlier } else { Vec::new() };
        earlier.truncate(EARLIER_MAX - 1);
        earlier.push(it.actual.clone().unwrap_or_default());
        let mark = Mark { time_ms: now_ms(), earlier, version, ..mark };
        self.mark(set, vec![(it.key.clone(), mark)]).await?;
        self.delete_all(vec![set.doubt_key(&it.key)]).await
    }
}

/// A change is based on the catalog, so the catalog must be a copy of this master.
fn check_copy(status: &pb::FollowedSet, is_trusted: bool, doubts: &Doubts) -> MqResult<()> {
    if !is_trusted && !status.held.is_empty() && doubts.is_empty() {
        Err(MqError::refused(
            "it has lost its configuration: run `kv mq follow restore` or `accept` first",
        ))
    } else if status.read_ms == 0 {
        Err(MqError::refused("it has not been read yet: see `kv mq follow status`"))
    } else if !is_trusted {
        Err(MqError::unavailable("its new master is not reconciled yet"))
    } else {
        Ok(())
    }
}

fn check_no_topic_is_missing(set: &SetName, deleted: &Bytes, doubts: &Doubts) -> MqResult<()> {
    let missing = doubts.iter().filter(|(key, doubt)| *key != deleted && doubt.actual.is_none());
    let mut kinds = missing.filter_map(|(key, _)| Some(set.difference(key, None, None)?.kind));
    match kinds.any(|kind| kind == RecordKind::Topic) {
        false => Ok(()),
        true => Err(MqError::refused(format!(
            "{}: run `kv mq follow restore` or `accept` first",
            Reason::EndangersTopics.text()
        ))),
    }
}

fn unconfirmed(error: MqError) -> MqError {
    match error.kind {
        ErrorKind::Unavailable => {
            MqError::unknown(format!("{}; it may have applied the change", error.message))
        }
        _ => error,
    }
}
