//! Shows how masters differ from the catalog, and resolves that in either direction.

use super::ends::Ends;
use super::marks::{DOUBTS, MARKS, PENDING};
use super::master::Connected;
use super::reconcile::{Scope, shared_log};
use super::report::list;
use super::tables::{self, Comparisons, ENDS, Indexes, Table};
use super::{Follow, SetName};
use crate::catalog::layout::{Cluster, selects};
use crate::catalog::live::{self, Mode, Setting};
use crate::rocketmq::repair::{Difference, Doubts, number};
use flotilla_client::mq::{ErrorKind, MqError, MqResult, MqStream, pb};
use flotilla_client::rocketmq::Kind;
use futures::{StreamExt, stream};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;

const RESUME_WAIT: Duration = Duration::from_secs(20);
const RESUME_POLL: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, PartialEq)]
enum Action {
    Show,
    Restore,
    Accept,
}

/// A followed set, and whether it is registered.
type Selected = (SetName, pb::FollowedSet, bool);

impl Follow {
    pub(super) async fn get_drift(
        self: Arc<Self>,
        request: pb::GetDriftRequest,
    ) -> MqResult<MqStream<pb::BrokerDrift>> {
        let sets = self.select(&request.cluster, &request.broker).await?;
        Ok(self.report(sets, Action::Show))
    }

    pub(super) async fn resolve_drift(
        self: Arc<Self>,
        request: pb::ResolveDriftRequest,
    ) -> MqResult<MqStream<pb::BrokerDrift>> {
        let action = match request.action.as_str() {
            "restore" => Action::Restore,
            "accept" => Action::Accept,
            _ => return Err(MqError::invalid("action: give restore or accept")),
        };
        crate::keys::name("broker", &request.broker)?;
        let sets = self.select(&request.cluster, &request.broker).await?;
        if sets.len() > 1 {
            return Err(MqError::invalid("several queue clusters have this broker: name one"));
        }
        let cluster = &sets[0].0.cluster;
        if action == Action::Restore
            && Setting::read(&self.context.kv).await?.mode(cluster) == Mode::Observe
        {
            return Err(live::only_observed(cluster));
        }
        if let [(set, _, false)] = &sets[..]
            && action == Action::Accept
        {
            self.forget(set).await?;
            let SetName { cluster, broker } = set.clone();
            let report = pb::BrokerDrift { cluster, broker, ..Default::default() };
            return Ok(stream::iter([Ok(report)]).boxed());
        }
        Ok(self.report(sets, action))
    }

    async fn select(&self, cluster: &str, broker: &str) -> MqResult<Vec<Selected>> {
        let setting = Setting::read(&self.context.kv).await?;
        if setting.interval_ms() == 0 {
            return Err(MqError::refused("following is off: turn it on with `kv mq follow on`"));
        }
        let mut selected = Vec::new();
        for (set, (status, is_registered)) in self.sets(cluster).await? {
            if selects(broker, &set.broker) && setting.mode(&set.cluster) != Mode::Off {
                selected.push((set, status, is_registered));
            }
        }
        if selected.is_empty() {
            return Err(MqError::not_found(
                "no such broker is followed: see `kv mq follow status`",
            ));
        }
        Ok(selected)
    }

    /// A task of its own does the work, so that a caller who goes away does not interrupt a restore.
    fn report(self: Arc<Self>, sets: Vec<Selected>, action: Action) -> MqStream<pb::BrokerDrift> {
        let (caller, reports) = mpsc::channel(1);
        self.context.clone().spawn(async move {
            let mut clusters = BTreeMap::<String, Vec<(SetName, String)>>::new();
            for (set, status, _) in sets {
                clusters.entry(set.cluster.clone()).or_default().push((set, status.address));
            }
            for (cluster, sets) in clusters {
                let brokers: BTreeSet<_> = sets.iter().map(|(set, _)| set.broker.clone()).collect();
                let scanned = tables::scan(&self.context.kv, &self.account, &cluster, &brokers);
                let mut indexes = match scanned.await {
                    Ok(indexes) => indexes,
                    Err(error) => return drop(caller.send(Err(error)).await),
                };
                for (set, address) in sets {
                    let Ok(slot) = caller.reserve().await else { return };
                    let SetName { cluster, broker } = set.clone();
                    let indexes = indexes.remove(&broker).unwrap_or_default();
                    let mut report =
                        pb::BrokerDrift { cluster, broker, address, ..Default::default() };
                    if let Err(error) = self.act(&set, indexes, action, &mut report).await {
                        report.error = error.message;
                    } else if action != Action::Show && report.failed == 0 {
                        let _ = timeout(RESUME_WAIT, self.resumed(&set)).await;
                    }
                    slot.send(Ok(report));
                }
            }
        });
        ReceiverStream::new(reports).boxed()
    }

    async fn act(
        &self,
        set: &SetName,
        indexes: Indexes,
        action: Action,
        report: &mut pb::BrokerDrift,
    ) -> MqResult<()> {
        let mut master = self.connect(set, &report.address).await?;
        let _read = self.reads.acquire().await;
        if action == Action::Show {
            let all = self.compare_all(set, &mut master, &indexes).await?;
            list_all(set, &all, &self.doubts(set).await?, report);
            return Ok(());
        }
        let resolved = Box::pin(self.resolve(set, &mut master, action, report));
        self.catalog.guard(&Cluster::new(&set.cluster)?, resolved).await
    }

    /// Makes the master the source of the stored copy.
    async fn resolve(
        &self,
        set: &SetName,
        master: &mut Connected,
        action: Action,
        report: &mut pb::BrokerDrift,
    ) -> MqResult<()> {
        let (mut saved, mut indexes);
        let mut log = if action == Action::Restore {
            (saved, indexes) = (self.source_of(set).await?, self.scan(set).await?);
            let done =
                self.reconcile(set, master, &mut saved, &mut indexes, Scope::Ordered).await?;
            let pb::BrokerDrift { count, failed, differences, .. } = done.report;
            (report.count, report.failed, report.differences) = (count, failed, differences);
            if failed > 0 || saved.trusts(&master.process) {
                return Ok(());
            }
            done.log
        } else {
            let _lock = self.lock(&set.cluster).await?;
            saved = self.source_of(set).await?;
            let reference = self.select_copy(set, &mut saved, master).await?;
            indexes = self.scan(set).await?;
            self.clear(set, PENDING).await?;
            self.clear(set, MARKS).await?;
            shared_log(&saved, &reference)
        };
        let all = self.compare_all(set, master, &indexes).await?;
        if action == Action::Accept {
            list_all(set, &all, &self.doubts(set).await?, report);
        }
        log.extend(master, &all[Table::Offsets as usize].offsets(set, true)).await?;
        for comparison in all.iter().rev() {
            if !self.store(set, master, None, comparison).await? && action == Action::Accept {
                return Err(MqError::busy("the master has changed meanwhile: run it again"));
            }
        }
        self.clear(set, DOUBTS).await?;
        let watch = saved.source.watch;
        match self.save_source(set, &mut saved, &master.process, log, watch).await {
            // The follower was faster.
            Err(error) if error.kind == ErrorKind::Conflict => Ok(()),
            saved => saved,
        }
    }

    /// Stops following a set that was removed. Its queues no longer count as lag.
    async fn forget(&self, set: &SetName) -> MqResult<()> {
        Ends::new(set, &self.scan(set).await?[ENDS]).prune(self, set).await?;
        for table in [PENDING, MARKS, DOUBTS, "kept-source", "kept", "journal"] {
            self.clear(set, table).await?;
        }
        self.context
            .kv
            .delete_list(["journal-end", "source", "set"].map(|it| set.key_in(it)))
            .await?;
        Ok(())
    }

    /// Waits until the set is no longer held, so that the caller's next change is not rejected.
    async fn resumed(&self, set: &SetName) {
        while self.status_of(set).await.is_ok_and(|status| !status.held.is_empty()) {
            sleep(RESUME_POLL).await;
        }
    }
}

/// Lists the configurations that differ, the offsets that the master lacks, and the doubts.
fn list_all(set: &SetName, all: &Comparisons, doubts: &Doubts, report: &mut pb::BrokerDrift) {
    let (mut stored, mut actual) = tables::both_sides(all);
    stored.extend(set.embedded_offsets(&stored));
    actual.extend(set.embedded_offsets(&actual));
    let counts = |it: &Difference| {
        let exists = |key| stored.contains_key(&key) || actual.contains_key(&key);
        let is_missing = number(&it.stored).is_some() && number(&it.actual).is_none();
        it.kind != Kind::Offset
            || doubts.contains_key(&it.key)
            || (is_missing && set.owners(it).into_iter().all(exists))
    };
    let mut rows = Vec::new();
    for key in BTreeSet::from_iter(stored.keys().chain(actual.keys()).chain(doubts.keys())) {
        let kept = doubts.get(key).map_or(stored.get(key), |doubt| doubt.value.as_ref());
        let it = set.difference(key, kept.cloned(), actual.get(key).cloned());
        rows.extend(it.filter(|it| set.is_users(it.kind, &it.parts) && it.differs() && counts(it)));
    }
    rows.sort_by_key(|it| (it.stored.is_none(), it.kind == Kind::Offset, it.kind));
    rows.iter().for_each(|it| list(report, it, String::new()));
}
