//! Serves commits. A log entry costs as much as several commits, so those that overlap wait for each
//! other and begin together: the KV client then sends one request for each region.

use super::order::Stamp;
use super::{Group, Offsets, State, layout};
use crate::catalog::layout::Cluster;
use crate::catalog::records;
use crate::context::{Context, now_ms};
use bytes::Bytes;
use flotilla_client::mq::pb::groups_committed::Outcome;
use flotilla_client::mq::{ErrorKind, MqError, MqResult, pb};
use futures::future::join_all;
use parking_lot::Mutex;
use prometheus::IntCounter;
use prost::Message;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, SemaphorePermit, mpsc, oneshot};
use tokio::time::{Instant, timeout_at};

const GROUPS_MAX: usize = 1_000;
/// Of commits under way. More are answered *busy*.
const PENDING_MAX: usize = 20_000;
/// A batch begins when it is this old, or this large, or when nobody has joined it for [`QUIET`].
const LINGER: Duration = Duration::from_millis(25);
const BATCH: usize = 32;
const QUIET: Duration = Duration::from_millis(3);
const STATES_BYTES_MAX: usize = 32 << 20;
/// What a remembered state takes beside its key and record.
const STATE_BYTES: usize = 256;

pub struct Commits {
    pending: Semaphore,
    /// Each is dropped when its batch begins.
    waiting: mpsc::Sender<oneshot::Sender<()>>,
    /// Of the groups that have one, and the bytes added since it was empty.
    states: Mutex<(HashMap<Bytes, State>, usize)>,
    committed: IntCounter,
    fenced: IntCounter,
}

impl Commits {
    pub fn start(context: &Context) -> Commits {
        let (waiting, arrivals) = mpsc::channel(PENDING_MAX);
        context.spawn(gather(arrivals));
        Commits {
            pending: Semaphore::new(PENDING_MAX),
            waiting,
            states: Mutex::default(),
            committed: context.counter(
                "flotilla_mq_offsets_committed_total",
                "Offsets that commits have written",
            ),
            fenced: context.counter("flotilla_mq_commits_fenced_total", "Commits that were fenced"),
        }
    }

    fn admit(&self, commits: usize) -> MqResult<SemaphorePermit<'_>> {
        let busy =
            |_| MqError::busy(format!("{PENDING_MAX} commits are under way: call again later"));
        self.pending.try_acquire_many(commits as u32).map_err(busy)
    }

    fn remember(&self, key: Bytes, state: State) {
        let (states, bytes) = &mut *self.states.lock();
        *bytes += STATE_BYTES + key.len() + state.rules.encoded_len();
        if *bytes > STATES_BYTES_MAX {
            (*states, *bytes) = Default::default();
        }
        states.insert(key, state);
    }
}

async fn gather(mut arrivals: mpsc::Receiver<oneshot::Sender<()>>) {
    while let Some(first) = arrivals.recv().await {
        let (mut batch, deadline) = (vec![first], Instant::now() + LINGER);
        while batch.len() < BATCH
            && let Ok(Some(next)) =
                timeout_at(deadline.min(Instant::now() + QUIET), arrivals.recv()).await
        {
            batch.push(next);
        }
    }
}

impl Offsets {
    pub(super) async fn commit_one(
        self: Arc<Self>,
        request: pb::CommitOffsetsRequest,
    ) -> MqResult<pb::OffsetsCommitted> {
        let alone = self.commits.pending.available_permits() == PENDING_MAX;
        let _pending = self.commits.admit(1)?;
        let (waiter, batch) = oneshot::channel();
        if !alone && self.commits.waiting.try_send(waiter).is_ok() {
            _ = batch.await;
        }
        self.commit(request).await
    }

    pub(super) async fn commit_many(
        self: Arc<Self>,
        request: pb::CommitGroupsRequest,
    ) -> MqResult<pb::GroupsCommitted> {
        layout::check_count("commits", request.commits.len(), 0, GROUPS_MAX)?;
        let _pending = self.commits.admit(request.commits.len())?;
        // Else the runtime would interrupt them after a few dozen, and the batch would fall apart.
        let commits = join_all(request.commits.into_iter().map(|commit| self.commit(commit)));
        let results = tokio::task::unconstrained(commits).await;
        let outcome = |result: MqResult<_>| match result {
            Ok(committed) => Ok(Outcome { committed: Some(committed), ..Default::default() }),
            // The client repeats the call at another server.
            Err(error) if matches!(error.kind, ErrorKind::Unknown | ErrorKind::Unavailable) => {
                Err(records::in_part(error))
            }
            Err(MqError { kind, message, .. }) => {
                Ok(Outcome { committed: None, error_kind: kind.name().into(), error: message })
            }
        };
        Ok(pb::GroupsCommitted {
            outcomes: results.into_iter().map(outcome).collect::<MqResult<_>>()?,
        })
    }

    async fn commit(
        self: &Arc<Self>,
        request: pb::CommitOffsetsRequest,
    ) -> MqResult<pb::OffsetsCommitted> {
        let cluster = Cluster::new(&request.cluster)?;
        let (kv, defaults) = (self.in_groups(&cluster).declared(), self.defaults(&cluster).await?);
        let group = Group::new(&kv, &cluster.name, &request.group)?;
        let brokers = request.offsets.iter().map(|offset| offset.broker.as_str());
        let remedy = "commit through the broker, or move its offsets with \
                      `kv mq offset reset` (ResetOffsets)";
        self.catalog.refuse_followed(&cluster, brokers.collect(), remedy).await?;
        let key = group.key("");
        let mut state = self.commits.states.lock().0.get(&key).cloned().unwrap_or_default();
        let known = state.revision;
        let result = self
            .catalog
            .guard(&cluster, group.commit(&request, &defaults, &mut state, now_ms()))
            .await;
        if state.revision != known {
            self.commits.remember(key, state);
        }
        match &result {
            Ok(done) => {
                self.tidy_up(&cluster, &request)?;
                self.commits.committed.inc_by((request.offsets.len() - done.kept.len()) as u64)
            }
            Err(error) if error.kind == ErrorKind::Fenced => self.commits.fenced.inc(),
            Err(_) => {}
        }
        result
    }

    /// Now and then, removes records of commits that are no longer needed.
    fn tidy_up(
        self: &Arc<Self>,
        cluster: &Cluster,
        request: &pb::CommitOffsetsRequest,
    ) -> MqResult<()> {
        let stamp = Stamp::of(&layout::group_prefix(cluster, &request.group)?, request)?;
        let Some(stamp) = stamp.filter(Stamp::is_due_to_tidy) else { return Ok(()) };
        let (service, cluster) = (Arc::clone(self), cluster.clone());
        self.context.spawn(async move {
            let kv = service.in_groups(&cluster);
            if let Err(error) = service.catalog.guard(&cluster, stamp.tidy(&kv, now_ms())).await {
                tracing::debug!(%error, "old records of commits stay for now");
            }
        });
        Ok(())
    }
}
