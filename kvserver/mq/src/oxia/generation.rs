//! Gives a namespace a new generation, after whatever has taken its records back in time.
//!
//! 1. The record of the namespace gets the generation.
//! 2. Each shard is *closed* with a new seal, which fences all gates.
//! 3. A copy or a restore writes its records (`transfer`). A recovery has none to write.
//! 4. Each shard is *opened*: its sessions end, and its change log gets a gap.
//! 5. Each counter is raised before its first use (`ledger_ids`).
//!
//! Every step is conditional, so several servers may run them at once, and any continues after a kill.

use super::change_log;
use super::commit::{OPERATIONS_MAX, commit_all};
use super::failure::{Failure, OxiaResult};
use super::guard::Guard;
use super::layout::Layout;
use super::namespace::{self, Namespace};
use super::operation::Operation;
use super::read::next_page;
use super::record::Record;
use super::seal::{self, Head, Seal, View};
use super::session;
use super::state::{FIRST_GENERATION, Step, decide};
use crate::context::now_ms;
use crate::transact::Transact;
use flotilla_client::mq::{MqError, MqResult};
use flotilla_client::{Client, KeyRange, Op, Txn};
use futures::future::{join_all, try_join_all};
use std::time::Duration;
use tokio::time::timeout;

/// How long a survey waits for a shard that its caller does not need.
const PATIENCE: Duration = Duration::from_secs(2);
const STEPS_MAX: usize = 12;
const CLOSES_AT_ONCE: usize = 16;

/// The shards that must answer.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Needed {
    Nothing,
    Shard(i64),
    All,
}

/// A namespace with its shards. Its record has not changed while they were read.
pub struct Survey {
    pub namespace: Namespace,
    /// Of the record.
    pub revision: u64,
    pub views: Vec<Option<View>>,
}

impl Survey {
    pub async fn take(kv: &Client, name: &str, needed: Needed) -> MqResult<Survey> {
        let (mut namespace, mut revision) = namespace::get(kv, name).await?;
        for _ in 0..STEPS_MAX {
            let read = |layout: Layout| async move {
                let view = View::read(kv, &layout);
                match needed == Needed::All || needed == Needed::Shard(layout.shard) {
                    true => view.await.map(Some),
                    false => Ok(timeout(PATIENCE, view).await.ok().and_then(Result::ok)),
                }
            };
            let reads: Vec<_> = namespace.layouts().into_iter().map(read).collect();
            let (views, before) = (try_join_all(reads).await?, revision);
            (namespace, revision) = namespace::get(kv, name).await?;
            if namespace.is_deleting {
                return Err(MqError::not_found(format!("the namespace {name} is being deleted")));
            }
            if revision == before {
                return Ok(Survey { namespace, revision, views });
            }
        }
        Err(seal::changed().into())
    }

    pub fn step(&self, writes: bool) -> Step {
        decide(&self.namespace, &self.views, writes, now_ms())
    }

    /// Those that have answered.
    pub fn shards(&self) -> Vec<(Layout, &View)> {
        let all = self.namespace.layouts().into_iter().zip(&self.views);
        all.filter_map(|(layout, view)| Some((layout, view.as_ref()?))).collect()
    }

    pub fn shard(&self, id: i64) -> OxiaResult<(Layout, &View)> {
        self.shards().into_iter().find(|it| it.0.shard == id).ok_or(Failure::ShardNotFound(id))
    }

    /// Fails with the kind `refused` if the namespace needs an administrator.
    pub fn require_served(&self) -> MqResult<()> {
        let why = match self.step(false) {
            Step::Unfinished => "a copy or a restore into it is unfinished",
            Step::Lost(_) => "records of it were deleted behind the gate, or are lost",
            _ => return Ok(()),
        };
        let name = &self.namespace.name;
        Err(MqError::refused(format!(
            "the namespace {name} is not served, because {why}: `kv doctor` says how to continue"
        )))
    }

    async fn run(&self, kv: &Client, step: &Step) -> MqResult<()> {
        match step {
            &Step::Announce(generation) => {
                let new = Namespace { generation, transfer: None, ..self.namespace.clone() };
                let is_new = self.shards().iter().all(|it| it.1.head.generation < generation);
                if namespace::replace(kv, &new, self.revision).await? && is_new {
                    tracing::warn!(
                        namespace = new.name,
                        generation,
                        "an Oxia namespace was set back: its sessions end, and its counters are raised"
                    );
                }
                Ok(())
            }
            Step::Seal(positions) | Step::Open(positions) => {
                let run = |position: usize| async move {
                    let (layout, view) =
                        self.shard(self.namespace.first_shard + position as i64)?;
                    match step {
                        Step::Seal(_) => self.seal(kv, &layout, view).await,
                        _ => self.open(kv, &layout, view).await,
                    }
                };
                let runs: Vec<_> = positions.iter().copied().map(run).collect();
                // If another server was faster, the next survey shows that.
                let mut failures = join_all(runs).await.into_iter().filter_map(Result::err);
                failures.next().map_or(Ok(()), |failure| Err(failure.into()))
            }
            _ => Err(MqError::unavailable("some shards of the namespace do not answer")),
        }
    }

    async fn seal(&self, kv: &Client, layout: &Layout, view: &View) -> OxiaResult<()> {
        let owner = self.namespace.identity();
        let head = Head { owner, generation: FIRST_GENERATION, ..Head::default() };
        // If it has sessions, version 0.4 has served it since the restore.
        let is_set_back =
            view.has_restored_log && !self.shards().iter().any(|it| it.1.has_sessions);
        let limit = if is_set_back { 0 } else { view.new_limit() };
        kv.txn(view.replacement(layout, &head, limit)).await?;
        Ok(())
    }

    /// Closes a shard for the generation of the namespace, unless that was done.
    pub async fn close(&self, kv: &Client, layout: &Layout, view: &View) -> OxiaResult<View> {
        let (owner, generation) = (self.namespace.identity(), self.namespace.generation);
        if view.head.generation == generation {
            return Ok(view.clone());
        }
        let needs_repair = view.seal == Seal::Broken || view.head.needs_repair;
        let head = Head { owner, generation, is_closed: true, is_copy: false, needs_repair };
        view.replace(kv, layout, head).await
    }

    async fn open(&self, kv: &Client, layout: &Layout, view: &View) -> OxiaResult<()> {
        let view = self.close(kv, layout, view).await?;
        let guard = Guard::of(kv, layout, &view);
        end_sessions(kv, &guard, layout).await?;
        if view.head.needs_repair && !view.head.is_copy {
            repair(&guard, layout).await?;
        }
        guard.delete_range(KeyRange::prefix(layout.log())).await?;
        let head = Head { is_closed: false, needs_repair: false, ..view.head.clone() };
        let mark = layout.copy_mark();
        let txn = view
            .replacement(layout, &head, view.new_limit())
            .then(change_log::gap_before(layout, view.revision))
            .then(if head.is_copy { Op::put(mark, "") } else { Op::delete(mark) });
        kv.txn(txn).await?;
        Ok(())
    }
}

/// Whether the shard has more than a copy.
pub async fn has_writes(kv: &Client, layout: &Layout, view: &View) -> MqResult<bool> {
    Ok(match kv.get_record(layout.copy_mark()).await? {
        Some(mark) if view.seal == Seal::Intact => {
            change_log::has_changes_after(kv, layout, mark.mod_revision).await?
        }
        _ => view.has_records,
    })
}

/// Ends the sessions of a closed shard, and deletes their records.
pub async fn end_sessions(kv: &Client, guard: &Guard, layout: &Layout) -> OxiaResult<()> {
    // The list passes the guard, so it has no session of a later generation.
    let ids = Vec::from_iter(session::opened(guard, layout).await?);
    guard.delete_range(KeyRange::prefix(layout.all_alive())).await?;
    for ids in ids.chunks(CLOSES_AT_ONCE) {
        let closes: Vec<_> =
            ids.iter().map(|id| session::close(kv, layout, *id, now_ms())).collect();
        for closed in join_all(closes).await {
            if closed != Err(Failure::SessionNotFound) {
                closed?;
            }
        }
    }
    Ok(())
}

/// Deletes the remaining records of sessions in a closed shard, and writes all index entries again.
async fn repair(guard: &Guard, layout: &Layout) -> OxiaResult<()> {
    let mut rest = Some(layout.space(None).all());
    while let Some(page) = next_page(guard, &mut rest, OPERATIONS_MAX, true).await? {
        let (mut reaps, mut entries) = (Vec::new(), Vec::new());
        for stored in page {
            let record = Record::read(&stored.key, &stored.value, stored.mod_revision);
            let (key, record) = (layout.key_of_record(&stored.key), record.unwrap_or_default());
            match record.version.session_id {
                Some(session) => reaps.push(Operation::Reap { key, session }),
                None => {
                    entries.extend(record.indexes.iter().map(|it| layout.index_entry(it, &key)))
                }
            }
        }
        commit_all(guard, layout, &reaps, now_ms()).await?;
        for entries in entries.chunks(OPERATIONS_MAX) {
            let txn =
                entries.iter().fold(Txn::new(), |txn, key| txn.then(Op::put(key.clone(), "")));
            guard.transact(txn).await?;
        }
    }
    Ok(())
}

/// Does all that must happen before the namespace is served. The shards in the result may be served.
pub async fn settle(kv: &Client, name: &str, needed: Needed, writes: bool) -> MqResult<Survey> {
    let mut failed = None;
    for _ in 0..STEPS_MAX {
        let survey = Survey::take(kv, name, needed).await?;
        survey.require_served()?;
        let step = survey.step(writes);
        // A full disk refuses the record, and must not keep clients from deleting.
        if step == Step::Serve
            || (step == Step::Announce(FIRST_GENERATION) && failed == Some(step.clone()))
        {
            return Ok(survey);
        }
        if let Err(error) = Box::pin(survey.run(kv, &step)).await {
            tracing::debug!(%error, namespace = name, ?step, "a step of a generation has failed");
            failed = Some(step);
        }
    }
    Err(MqError::unavailable(format!(
        "the namespace {name} cannot begin its generation: check its regions with `kv status`"
    )))
}
