//! Compares a master with the stored copy, and carries out the plan of `repair`.

use super::marks::{DOUBTS, MARKS};
use super::master::Connected;
use super::send::Sender;
use super::source::Saved;
use super::tables::{self, Comparisons, Indexes, Table};
use super::{Follow, SetName, journal, report};
use crate::catalog::layout::{Cluster, Kind};
use crate::catalog::live::{Mode, Setting};
use crate::rocketmq::repair::{
    self, Action, Age, Case, Evidence, Log, Occasion, Reason, Reference, Step,
};
use bytes::Bytes;
use flotilla_client::mq::{MqResult, pb};
use std::collections::BTreeSet;

/// How many of the records that were left out an entry of the audit log names.
const NAMED_MAX: usize = 20;

#[derive(Clone, Copy)]
pub(super) enum Scope<'a> {
    /// The changes that have not reached a reconciled master.
    Pending,
    Lost,
    /// The records that the master has rejected before. Clients may have changed the others since.
    Rejected(&'a BTreeSet<Bytes>),
    /// `kv mq follow restore`.
    Ordered,
}

#[derive(Default)]
pub(super) struct Reconciled {
    /// The part of the copy's log that the master continues.
    pub log: Log,
    pub rejected: BTreeSet<Bytes>,
    pub report: pb::BrokerDrift,
}

pub(super) fn shared_log(saved: &Saved, reference: &Reference) -> Log {
    match reference {
        Reference::All => saved.source.log.clone().unwrap_or_default(),
        Reference::Log { log, identity, .. } => log.shared(*identity),
        _ => Log::default(),
    }
}

impl Follow {
    pub(super) async fn compare_all(
        &self,
        set: &SetName,
        master: &mut Connected,
        indexes: &Indexes,
    ) -> MqResult<Comparisons> {
        let (kv, broker) = (&self.context.kv, &mut master.broker);
        broker.charge_to(&self.account);
        Ok([
            Table::Topics.compare(broker, kv, set, indexes).await?,
            Table::Groups.compare(broker, kv, set, indexes).await?,
            Table::Offsets.compare(broker, kv, set, indexes).await?,
            Table::Modes.compare(broker, kv, set, indexes).await?,
        ])
    }

    /// Succeeds also if the master rejects records.
    pub(super) async fn reconcile(
        &self,
        set: &SetName,
        master: &mut Connected,
        saved: &mut Saved,
        indexes: &mut Indexes,
        scope: Scope<'_>,
    ) -> MqResult<Reconciled> {
        let _lock = self.lock(&set.cluster).await?;
        let case = self.case(set, master, saved, indexes, scope).await?;
        let log = shared_log(saved, &case.reference);
        let evidence = Evidence::gather(case, master).await?;
        let (mut steps, address) = (repair::plan(&evidence), master.process.address.clone());
        if let Scope::Rejected(keys) = scope {
            steps.retain(|it| {
                it.action != Action::Write
                    || it.reason == Reason::Pending
                    || keys.contains(&it.record.key)
            });
        }
        if Setting::read(&self.context.kv).await?.mode(&set.cluster) == Mode::Observe {
            let mut writes = Vec::new();
            for step in steps.iter_mut().filter(|it| it.action == Action::Write) {
                step.action = Action::Doubt;
                writes.push(journal::entry_of(&address, step));
            }
            self.append(set, writes, "observed").await?;
        }
        self.save_doubts(&evidence.case, &steps).await?;
        let mut sender = Sender::new(self, set, master, &evidence.case);
        sender.send(&steps).await?;
        let Sender { report, rejected, left_out, .. } = sender;
        master.broker.charge_to(&self.account);
        // If the reconciled master rejects a pending change, its own configuration counts again.
        if rejected.is_empty() || matches!(scope, Scope::Pending) {
            if let Some(summary) = summary(&steps, &report, left_out) {
                self.audit(set, &address, summary).await?;
            }
            self.settle(&evidence, &steps).await?;
        }
        Ok(Reconciled { log, rejected, report })
    }

    async fn case(
        &self,
        set: &SetName,
        master: &mut Connected,
        saved: &mut Saved,
        indexes: &mut Indexes,
        scope: Scope<'_>,
    ) -> MqResult<Case> {
        let indexed = (saved.source.id, saved.source.is_switching, saved.origin);
        // An administrator can have decided while this waited for the lock.
        *saved = self.source_of(set).await?;
        let reference = self.select_copy(set, saved, master).await?;
        if indexed != (saved.source.id, false, saved.origin) {
            *indexes = self.scan(set).await?;
        }
        let (marks, doubts) = (self.marks(set).await?, self.doubts(set).await?);
        marks.keys().chain(doubts.keys()).for_each(|key| tables::add_key(indexes, set, key));
        let (stored, actual) = tables::both_sides(&self.compare_all(set, master, indexes).await?);
        let was_off = self.status_of(set).await?.read_ms == 0;
        let watch = self.watch.number(&self.context.kv).await?;
        Ok(Case {
            set: set.clone(),
            occasion: match scope {
                Scope::Pending => Occasion::Pending,
                _ => saved.occasion(&master.process),
            },
            age: saved.age(&master.process, was_off, watch),
            reference,
            copied_ms: saved.source.copied_ms,
            is_ordered: matches!(scope, Scope::Ordered),
            is_release_4: master.is_release_4,
            // Without a source, nothing says which of the jar's changes the copy has.
            jar: master.jar().await?.filter(|_| saved.revision != 0),
            stored,
            actual,
            marks,
            doubts,
        })
    }

    /// Leaves only the marks of changes that this master has.
    async fn settle(&self, evidence: &Evidence, steps: &[Step]) -> MqResult<()> {
        let (Case { set, marks, .. }, case) = (&evidence.case, &evidence.case);
        let is_foreign = matches!(case.reference, Reference::Nothing | Reference::Before(_));
        if case.age == Age::Restored || is_foreign {
            self.clear(set, MARKS).await?;
        }
        if case.is_ordered {
            self.clear(set, DOUBTS).await?;
        }
        let mut void = BTreeSet::new();
        for Step { record, .. } in steps.iter().filter(|it| it.action != Action::Write) {
            void.extend(marks.contains_key(&record.key).then_some(&record.key));
        }
        let (mut delivered, mut obsolete) = (Vec::new(), Vec::new());
        for (key, mark) in marks.iter().filter(|(_, mark)| mark.is_pending) {
            if !void.contains(key) && case.age != Age::Restored {
                let log_end = Some(evidence.status.log_end);
                delivered.push((
                    key.clone(),
                    repair::Mark { is_pending: false, log_end, ..mark.clone() },
                ));
            }
            obsolete.push(set.mark_key(true, key));
        }
        obsolete.extend(void.into_iter().map(|key| set.mark_key(false, key)));
        self.mark(set, delivered).await?;
        self.delete_all(obsolete).await
    }

    pub(super) async fn audit(
        &self,
        set: &SetName,
        address: &str,
        summary: String,
    ) -> MqResult<()> {
        tracing::info!(broker = set.broker, address, summary, "a master is reconciled");
        let change = pb::ConfigChange {
            kind: "broker".into(),
            name: set.broker.clone(),
            action: "reconcile".into(),
            actor: address.into(),
            summary,
            ..Default::default()
        };
        self.catalog.audit(&Cluster::new(&set.cluster)?, Kind::Group, &[change]).await
    }
}

/// For the audit log, unless the master needed nothing.
fn summary(steps: &[Step], report: &pb::BrokerDrift, mut left_out: Vec<String>) -> Option<String> {
    for it in steps.iter().filter(|it| it.action == Action::Adopt) {
        if matches!(it.reason, Reason::NoOwner | Reason::OnlyBrokers | Reason::InUse) {
            left_out.push(report::named(&it.record, it.reason.text()));
        }
    }
    let doubts = steps.iter().filter(|it| it.action == Action::Doubt).count();
    let mut summary = report::failure(report)
        .unwrap_or_else(|| format!("{} records sent to the master", report.count));
    if doubts > 0 {
        summary += &format!("; {doubts} in doubt");
    }
    if !left_out.is_empty() {
        let named = left_out[..left_out.len().min(NAMED_MAX)].join(", ");
        summary += &format!("; {} left out: {named}", left_out.len());
    }
    (report.count > 0 || doubts > 0 || !left_out.is_empty()).then_some(summary)
}
