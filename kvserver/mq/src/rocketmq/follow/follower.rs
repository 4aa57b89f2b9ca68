//! Follows one broker set: reads its master round after round, and stores what has changed.

use super::ends::Ends;
use super::inherit::Heritage;
use super::master::{Connected, replaced};
use super::reconcile::{Reconciled, Scope};
use super::source::Saved;
use super::tables::{Comparison, ENDS, Index, Indexes, RECORDS_AT_ONCE, Snapshot, Table};
use super::{Follow, Master, SetName, marks, plugin, report};
use crate::catalog::layout::Cluster;
use crate::catalog::live::{Mode, Setting};
use crate::context::now_ms;
use crate::rocketmq::import::broker::Broker;
use crate::rocketmq::repair::{Log, Master as _, Occasion};
use flotilla_client::mq::{ErrorKind, MqError, MqResult, pb};
use flotilla_client::rocketmq::Kind;
use flotilla_server::budget::Charge;
use parking_lot::Mutex;
use prost::Message;
use serde_json::Value;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout, timeout_at};

/// A broker closes a connection that is idle for two minutes.
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// How often all offsets are compared, and the master is asked for the data version of its topics.
const CHECK_PERIOD: Duration = Duration::from_secs(30);
/// How often topics and groups are compared although their data versions have not changed.
const REREAD_PERIOD: Duration = Duration::from_secs(600);
/// How often a master with the plug-in is asked for its changed offsets between two rounds.
const OFFSETS_PERIOD: Duration = Duration::from_millis(500);
/// How often an unchanged status is stored.
const STATUS_PERIOD_MS: u64 = 10_000;
/// A registered master that could not be copied for so long may have served meanwhile.
const UNREAD_MAX: Duration = Duration::from_secs(20);

/// A broker counts as new for so long after its start.
const NEW_FOR_MS: u64 = 600_000;

/// What the job needs to know about a follower.
pub(super) struct Health {
    /// When the set was last copied, or when the follower started.
    pub copied: Instant,
    pub is_held: bool,
    pub is_failing: bool,
}

pub(super) struct Follower {
    follow: Arc<Follow>,
    set: SetName,
    status: pb::FollowedSet,
    stored_status: pb::FollowedSet,
    health: Arc<Mutex<Health>>,
    indexes: Indexes,
    index_memory: [Charge; 4],
    link: Option<Link>,
    ends: Ends,
    /// The queue cluster was promoted, and the old primary did not have this set.
    inherits_all: bool,
    /// The id and the origin of the copy to which `indexes` belong.
    indexed: Option<(u64, u64)>,
    /// Since when the registered master could not be copied.
    unread_since: Option<Instant>,
}

/// A connection to the master, and what holds only while it is open.
struct Link {
    connected: Connected,
    /// As it was registered when its topics were last copied.
    master: Master,
    /// The last attempt to reconcile it, until it is the source. A further one repeats only what has failed.
    attempt: Option<Reconciled>,
    opened: Instant,
    next_attempt: Instant,
    /// Whether its plug-in was told to serve clients.
    is_admitted: bool,
    /// Of the topics and of the groups, as last copied.
    versions: [Option<Value>; 2],
    /// Of the commit log, when all offsets were last copied.
    log_end: Option<u64>,
    checked: Instant,
    reread: Instant,
}

impl Link {
    async fn admit_clients(&mut self) -> MqResult<()> {
        let Connected { broker, process, has_plugin, .. } = &mut self.connected;
        if *has_plugin && !self.is_admitted {
            broker.call(plugin::admit(process.epoch)).await?.ok()?;
            self.is_admitted = true;
        }
        Ok(())
    }
}

impl Follower {
    pub(super) fn new(
        follow: Arc<Follow>,
        set: SetName,
        status: pb::FollowedSet,
        mut indexes: Indexes,
        health: Arc<Mutex<Health>>,
    ) -> Follower {
        Follower {
            index_memory: std::array::from_fn(|_| follow.account.empty()),
            stored_status: pb::FollowedSet::default(),
            link: None,
            inherits_all: false,
            indexed: None,
            unread_since: None,
            ends: Ends::new(&set, &std::mem::take(&mut indexes[ENDS])),
            follow,
            set,
            status,
            health,
            indexes,
        }
    }

    /// `news` has the registered master and the interval.
    pub(super) async fn run(mut self, mut news: watch::Receiver<(Master, Duration)>) {
        let mut previous = Duration::ZERO;
        loop {
            let (master, interval) = news.borrow_and_update().clone();
            let (started, mut moved) = (Instant::now(), news.clone());
            let outcome = tokio::select! {
                outcome = self.round(&master) => outcome,
                () = replacement(&mut moved, &master) => Err(replaced()),
            };
            self.note_unread(&master, &outcome).await;
            self.report(&master, outcome).await;
            // A large or slow set is read less often, so that it leaves time for the others.
            // One slow round does not count: in the first one, all sets wait for each other.
            let last = started.elapsed().min(PAUSE_MAX / 4);
            let took = last.min(std::mem::replace(&mut previous, last));
            let clients_wait =
                self.link.as_ref().is_some_and(|it| it.connected.has_plugin && !it.is_admitted);
            let pause = if clients_wait { OFFSETS_PERIOD } else { interval.max(4 * took) };
            let next_round = Instant::now() + pause;
            let mut is_due = std::pin::pin!(timeout_at(next_round, async {
                sleep(took).await;
                let _ = news.changed().await;
            }));
            while timeout(OFFSETS_PERIOD, &mut is_due).await.is_err() {
                tokio::select! {
                    outcome = self.between_rounds() => if outcome.is_err() { break },
                    () = replacement(&mut moved, &master) => break,
                }
            }
        }
    }

    /// Fails if the connection is lost. The next round copies what this misses, and reports a lasting error.
    async fn between_rounds(&mut self) -> MqResult<()> {
        let Some(mut link) = self.link.take_if(|link| link.is_admitted) else { return Ok(()) };
        let (follow, cluster) = (self.follow.clone(), Cluster::new(&self.set.cluster)?);
        let copy = self.copy_changed_offsets(&mut link.connected);
        let outcome = follow.catalog.guard(&cluster, copy).await;
        if outcome.as_ref().is_err_and(|error| error.kind == ErrorKind::Unavailable) {
            return outcome;
        }
        link.connected.broker.charge_to(&follow.account);
        self.link = Some(link);
        Ok(())
    }

    async fn copy_changed_offsets(&mut self, master: &mut Connected) -> MqResult<()> {
        let (follow, set) = (&self.follow, &self.set);
        let changed = Snapshot::of_changed_offsets(&mut master.broker, set).await?;
        if changed.index.is_empty() {
            return Ok(());
        }
        let index = &mut self.indexes[Table::Offsets as usize];
        let known: Index =
            changed.index.keys().filter_map(|key| Some((key.clone(), *index.get(key)?))).collect();
        let mut offsets = changed.compare(&follow.context.kv, set, &known, false).await?;
        offsets.postpone_foreign_writes(&known);
        let log_end =
            follow.advance_source(set, master, &offsets.offsets(set, false), None).await?;
        follow.store(set, master, Some(&(log_end..log_end)), &offsets).await?;
        index.extend(offsets.snapshot.index);
        Ok(())
    }

    /// Returns whether the catalog now has all that the master has.
    async fn round(&mut self, master: &Master) -> MqResult<bool> {
        let epoch = master.topics.0.unwrap_or_default().state_version;
        let is_current = |link: &Link| {
            link.master.address == master.address && link.connected.process.epoch == epoch
        };
        let mut link = match self.link.take().filter(is_current) {
            Some(link) => link,
            None => Link {
                connected: self.follow.connect(&self.set, &master.address).await?,
                master: master.clone(),
                attempt: None,
                opened: Instant::now(),
                next_attempt: Instant::now(),
                is_admitted: false,
                versions: [None, None],
                log_end: None,
                checked: Instant::now(),
                reread: Instant::now(),
            },
        };
        let (follow, cluster) = (self.follow.clone(), Cluster::new(&self.set.cluster)?);
        let outcome = follow.catalog.guard(&cluster, self.copy(&mut link, master)).await;
        // Another round would not help, so the master serves its own files.
        let is_final =
            |error: &MqError| matches!(error.kind, ErrorKind::Fenced | ErrorKind::Refused);
        if outcome.as_ref().is_err_and(is_final) {
            link.admit_clients().await?;
        }
        if !outcome.as_ref().is_err_and(|error| error.kind == ErrorKind::Unavailable) {
            link.connected.broker.charge_to(&follow.account);
            self.link = Some(link);
        }
        outcome
    }

    async fn copy(&mut self, link: &mut Link, master: &Master) -> MqResult<bool> {
        let (follow, set) = (self.follow.clone(), &self.set.clone());
        let repairs = Setting::read(&follow.context.kv).await?.mode(&set.cluster) == Mode::Repair;
        if !repairs {
            link.admit_clients().await?;
        }
        // This answer is small. It comes first, so that a silent master never occupies a read.
        let delays = match Table::Delays.read(&mut link.connected.broker, set).await {
            Err(error) if error.kind == ErrorKind::Unavailable => return Err(error),
            read => read.ok(),
        };
        if follow.promotion(set).await? != link.connected.process.promotion {
            return Err(MqError::unavailable("the queue cluster has just been promoted"));
        }
        let _read = follow.reads.acquire().await;
        let (mut saved, watch) =
            (follow.source_of(set).await?, follow.watch.number(&follow.context.kv).await?);
        let is_trusted = saved.trusts(&link.connected.process);
        let Some(mut log) = Box::pin(self.reconcile(link, &mut saved)).await? else {
            return link.admit_clients().await.map(|()| false);
        };
        let inherits = repairs && !is_trusted && (saved.revision == 0 || self.inherits_all);
        // A new set receives its topics in the next round.
        if !inherits {
            link.admit_clients().await?;
        }
        let rereads = link.reread.elapsed() > REREAD_PERIOD;
        if rereads || !is_trusted {
            (link.versions, link.reread) = ([None, None], Instant::now());
        }
        let is_due = link.checked.elapsed() > CHECK_PERIOD || !is_trusted;
        let topics_may_differ = is_due || link.master != *master || watch != saved.source.watch;
        let mut comparisons = self.compare_configs(link, topics_may_differ).await?;
        let has_gone_back = is_trusted && comparisons.iter().any(|it| it.has_gone_back(set));
        if has_gone_back {
            comparisons.clear();
            let done = follow.reconcile(
                set,
                &mut link.connected,
                &mut saved,
                &mut self.indexes,
                Scope::Lost,
            );
            // What is left differs for a reason, such as new messages. So the next comparison counts.
            if Box::pin(done).await?.rejected.is_empty() {
                comparisons = self.compare_configs(link, true).await?;
            }
        }
        let all = is_due || self.indexes[Table::Offsets as usize].len() <= RECORDS_AT_ONCE;
        let mut offsets = self.compare(&mut link.connected.broker, Table::Offsets, all).await?;
        let positions = offsets.offsets(set, !is_trusted || saved.source.log.is_none());
        let mut log_end = None;
        if is_trusted {
            offsets.postpone_foreign_writes(&self.indexes[Table::Offsets as usize]);
            log_end =
                Some(follow.advance_source(set, &mut link.connected, &positions, None).await?);
        } else {
            log.extend(&mut link.connected, &positions).await?;
        }
        comparisons.push(offsets);
        comparisons.push(self.compare(&mut link.connected.broker, Table::Modes, is_due).await?);
        if let Some(delays) = delays {
            let known = &self.indexes[Table::Delays as usize];
            comparisons.push(delays.compare(&follow.context.kv, set, known, is_due).await?);
        }
        let previous = link.log_end.or(saved.source.log.as_ref().map(|it| it.end));
        let growth = log_end.filter(|_| !has_gone_back).map(|end| previous.unwrap_or(end)..end);
        self.store(link, comparisons, growth.as_ref()).await?;
        link.log_end = log_end;
        let is_complete = link.versions.iter().all(Option::is_some);
        // A new process becomes the source last. Until then, the catalog has records that it never had.
        if !is_trusted {
            if !is_complete {
                return Ok(false);
            }
            if inherits {
                follow.inherit(set, self.heritage(link).await?).await?;
            }
            follow.save_source(set, &mut saved, &link.connected.process, log, watch).await?;
            (self.inherits_all, link.attempt) = (false, None);
            self.indexed = Some((saved.source.id, saved.origin));
        } else if is_complete && watch != saved.source.watch {
            follow.advance_source(set, &mut link.connected, &[], Some(watch)).await?;
        }
        link.master = master.clone();
        if is_due {
            link.checked = Instant::now();
        }
        // After the offsets, so that none of them is beyond its end.
        if !self.ends.queues.is_empty() {
            self.ends.copy(&follow, set, &mut link.connected.broker).await?;
        }
        if rereads && is_complete {
            follow.prune_marks(set).await?;
        }
        Ok(is_complete)
    }

    /// What a set gets that was never copied before. One that has run without topics for long is meant so.
    async fn heritage(&self, link: &mut Link) -> MqResult<Heritage> {
        let status = link.connected.status().await?;
        let is_users = |topic: &String| self.set.is_users(Kind::Topic, std::slice::from_ref(topic));
        let is_recent = status.now_ms < status.boot_ms.saturating_add(NEW_FOR_MS);
        Ok(match () {
            () if self.inherits_all => Heritage::All,
            () if is_recent && !self.ends.queues.keys().any(is_users) => Heritage::Common,
            () => Heritage::Definitions,
        })
    }

    /// Sends the master what it lacks. Returns the part of the copy's log that a new master continues, or
    /// `None` while it rejects records.
    async fn reconcile(&mut self, link: &mut Link, saved: &mut Saved) -> MqResult<Option<Log>> {
        let (follow, set, master) = (&self.follow, &self.set, &mut link.connected);
        let is_promoted = saved.occasion(&master.process) == Occasion::Promotion;
        let copy = (saved.source.id, saved.origin);
        if self.indexed.is_some_and(|it| it != copy) || (is_promoted && link.attempt.is_none()) {
            // A standby, an import or a command has written records since this follower started.
            self.indexes = follow.scan(set).await?;
            self.ends = Ends::new(set, &std::mem::take(&mut self.indexes[ENDS]));
            self.inherits_all |= is_promoted && self.indexes[Table::Topics as usize].is_empty();
            (link.versions, link.attempt) = ([None, None], None);
        }
        self.indexed = Some(copy);
        let is_trusted = saved.trusts(&master.process);
        link.attempt.take_if(|_| is_trusted);
        let has_pending = follow.has_pending(set).await?;
        let is_empty = saved.revision == 0 && self.indexes.iter().all(Index::is_empty);
        let scope = match &link.attempt {
            None if is_trusted && has_pending => Scope::Pending,
            None if is_trusted => return Ok(Some(Log::default())),
            None if is_empty => {
                return Ok(Some(link.attempt.insert(Default::default()).log.clone()));
            }
            None => Scope::Lost,
            Some(it) if it.rejected.is_empty() && !has_pending => return Ok(Some(it.log.clone())),
            Some(it) if !it.rejected.is_empty() && Instant::now() < link.next_attempt => {
                return Ok(None);
            }
            Some(it) => Scope::Rejected(&it.rejected),
        };
        link.versions = [None, None];
        let done = follow.reconcile(set, master, saved, &mut self.indexes, scope).await?;
        self.indexed = Some((saved.source.id, saved.origin));
        if is_trusted {
            return Ok(Some(done.log));
        }
        // Each attempt adds to the journal, so the pauses grow.
        link.next_attempt = Instant::now() + (link.opened.elapsed() / 4).min(PAUSE_MAX);
        let done = link.attempt.insert(done);
        let Some(failure) = report::failure(&done.report) else {
            return Ok(Some(done.log.clone()));
        };
        self.status.held = failure;
        Ok(None)
    }

    /// Compares topics and groups if their data versions have changed, and forgets those versions.
    async fn compare_configs(
        &mut self,
        link: &mut Link,
        topics_may_differ: bool,
    ) -> MqResult<Vec<Comparison>> {
        let (mut comparisons, broker) = (Vec::new(), &mut link.connected.broker);
        for table in [Table::Topics, Table::Groups] {
            // A broker registers when its topics change, but not when its groups change.
            let may_differ = table == Table::Groups || topics_may_differ;
            if let Some(known) = &link.versions[table as usize]
                && (!may_differ || *known == table.version(broker).await?)
            {
                continue;
            }
            link.versions[table as usize] = None;
            match self.compare(broker, table, true).await {
                // The table has changed between two pages. The offsets need not wait for it.
                Err(error) if error.kind == ErrorKind::Busy => {}
                compared => comparisons.push(compared?),
            }
        }
        Ok(comparisons)
    }

    async fn store(
        &mut self,
        link: &mut Link,
        mut comparisons: Vec<Comparison>,
        growth: Option<&Range<u64>>,
    ) -> MqResult<()> {
        let doubts = self.follow.review_doubts(&self.set, &mut comparisons).await?;
        self.status.held = marks::describe(&self.set, &doubts);
        for comparison in comparisons {
            let is_stored =
                self.follow.store(&self.set, &mut link.connected, growth, &comparison).await?;
            let snapshot = comparison.snapshot;
            match snapshot.table {
                Table::Topics => self.ends.queues = snapshot.queues,
                Table::Offsets => {
                    drop(self.follow.consumed.lock().insert(self.set.clone(), snapshot.consumed))
                }
                _ => {}
            }
            if is_stored {
                self.indexes[snapshot.table as usize] = snapshot.index;
                if let Some(version) = link.versions.get_mut(snapshot.table as usize) {
                    // Lifting a prohibition changes no data version, so such a table is always read.
                    *version = Some(if snapshot.has_prohibitions {
                        Value::Null
                    } else {
                        snapshot.version
                    });
                }
            }
        }
        Ok(())
    }

    async fn compare(
        &mut self,
        broker: &mut Broker,
        table: Table,
        all: bool,
    ) -> MqResult<Comparison> {
        let snapshot = table.read(broker, &self.set).await?;
        let charge = &mut self.index_memory[table as usize];
        let more = snapshot.index_bytes.saturating_sub(charge.bytes());
        charge.grow(more).map_err(|busy| MqError::refused(busy.to_string()))?;
        charge.set(snapshot.index_bytes);
        let known = &self.indexes[table as usize];
        snapshot.compare(&self.follow.context.kv, &self.set, known, all).await
    }

    /// Ends the watch over a master that can serve its clients, but that this gate does not copy.
    async fn note_unread(&mut self, master: &Master, outcome: &MqResult<bool>) {
        if master.address.is_empty() || *outcome == Ok(true) {
            self.unread_since = None;
            return;
        }
        // A broker that stops can refuse one round.
        let refuses = self.unread_since.is_some()
            && outcome.as_ref().is_err_and(|error| error.kind == ErrorKind::Refused);
        if (self.unread_since.get_or_insert_with(Instant::now).elapsed() > UNREAD_MAX || refuses)
            && let Err(error) = self.follow.end_watch(&self.set).await
        {
            tracing::debug!(%error, "the age of a copy is not updated");
        }
    }

    /// Updates the metrics, the log and the stored status.
    async fn report(&mut self, master: &Master, outcome: MqResult<bool>) {
        let (metrics, status) = (&self.follow.metrics, &mut self.status);
        metrics.rounds.inc();
        metrics.failures.inc_by(outcome.is_err().into());
        {
            let mut health = self.health.lock();
            (health.is_held, health.is_failing) = (!status.held.is_empty(), outcome.is_err());
            if outcome == Ok(true) {
                (health.copied, status.read_ms) = (Instant::now(), now_ms());
                status.address.clone_from(&master.address);
            }
        }
        status.error = outcome.err().map(|error| error.message).unwrap_or_default();
        let (before, broker) = (&self.stored_status, self.set.broker.as_str());
        if !status.held.is_empty() && before.held.is_empty() {
            tracing::warn!(broker, loss = %status.held, "a broker set is held");
        }
        if !status.error.is_empty() && status.error != before.error {
            tracing::warn!(broker, error = %status.error, "a broker set is not followed");
        }
        let is_same = pb::FollowedSet { read_ms: before.read_ms, ..status.clone() } == *before;
        if !is_same || status.read_ms.abs_diff(before.read_ms) >= STATUS_PERIOD_MS {
            let written = self.follow.context.kv.put(self.set.key(), status.encode_to_vec()).await;
            if written.is_ok() {
                self.stored_status = status.clone();
            }
        }
    }
}

/// Returns when the set has another master.
async fn replacement(news: &mut watch::Receiver<(Master, Duration)>, master: &Master) {
    let _ = news.wait_for(|(now, _)| now.address != master.address).await;
}
