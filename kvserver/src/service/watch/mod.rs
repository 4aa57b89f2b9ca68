//! The service of `watch.proto`: streams of changes (`changes.rs`), snapshots (`snapshot.rs`), and the
//! task that keeps the time for all watches of the store.

mod changes;
mod snapshot;

use super::core::Core;
use super::request::error;
use crate::config::MESSAGE_BYTES_MAX;
use crate::directory::Directory;
use flotilla_client::pb::error::Kind;
use flotilla_client::pb::watch_server::{Watch, WatchServer};
use flotilla_client::{pb, settled_status, simulation};
use flotilla_placement::reply::oneshot_reply;
use flotilla_raftstore::{GroupId, ReadMode, Store};
use flotilla_server::access::{Access, Caller, Grants, until_denied};
use flotilla_server::context::NodeContext;
use flotilla_store::kv::{Epoch, KvStateMachine};
use futures::stream::{self, BoxStream, FuturesUnordered};
use futures::{Stream, StreamExt};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{MissedTickBehavior, interval, timeout};
use tonic::{Request, Response, Status, Streaming};

/// How often subscribers hear of progress, and followers are checked.
const TICK: Duration = Duration::from_secs(1);
/// How often the store is checked for a stall.
const STALL_CHECK: Duration = Duration::from_millis(250);
/// A replica that takes longer to catch up with its leader serves no watch.
const BARRIER_TIMEOUT: Duration = Duration::from_secs(3);

/// Subscriptions live long, so they may take only one part in so many of the memory budget.
const BUDGET_DIVISOR: usize = 4;

/// Implements `flotilla.kv.v1.Watch`. Cheap to clone.
#[derive(Clone)]
pub struct WatchService {
    core: Arc<Core>,
    slots: Arc<snapshot::Slots>,
    closed: watch::Sender<bool>,
}

impl WatchService {
    /// The service over a running store.
    #[must_use]
    pub fn new(
        node: &Arc<NodeContext>,
        store: Store,
        machine: Arc<KvStateMachine>,
        directory: Arc<Directory>,
    ) -> Self {
        machine.watches().set_memory(machine.resources().budget.limit() / BUDGET_DIVISOR);
        WatchService {
            core: Core::new(node, store, machine, directory),
            slots: Arc::default(),
            closed: watch::Sender::new(false),
        }
    }

    /// For the routes of a server.
    #[must_use]
    pub fn server(&self) -> WatchServer<Self> {
        WatchServer::new(self.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX)
    }

    /// Ends all its calls, without waiting for them.
    pub fn close(&self) {
        self.closed.send_replace(true);
    }

    /// Tells progress, and sends watchers away from a stalled store, and from followers that lag or
    /// are cut off.
    pub async fn run(&self) -> Infallible {
        let watches = self.core.machine.watches();
        let check = async |group| {
            // A leader that is cut off steps down by itself; a barrier would only keep its group awake.
            let leads = self.core.store.group(group).is_some_and(|view| view.leading);
            if !leads
                && !matches!(
                    barrier(&self.core.store, group, ReadMode::Follower).await,
                    Some(Ok(_))
                )
            {
                watches.abandon(group);
            }
        };
        let (mut ticks, mut checks) = (interval(TICK), FuturesUnordered::new());
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut stall_checks = interval(STALL_CHECK);
        stall_checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            simulation::select! {
                _ = ticks.tick() => checks.extend(watches.tick().into_iter().map(&check)),
                _ = stall_checks.tick() => self.abandon_if_stalled(),
                Some(()) = checks.next() => {}
            }
        }
    }

    /// Neither the shard nor apply can be relied on to end these subscriptions: either may hang.
    fn abandon_if_stalled(&self) {
        if self.core.store.is_stalled() {
            let watches = self.core.machine.watches();
            let behind = watches.tick().into_iter().filter(|it| self.core.is_left_behind(*it));
            behind.for_each(|group| watches.abandon(group));
        }
    }

    fn until_closed<T: Send + 'static>(
        &self,
        messages: impl Stream<Item = Result<T, Status>> + Send + 'static,
    ) -> Response<BoxStream<'static, Result<T, Status>>> {
        let state = (messages.boxed(), self.closed.subscribe());
        let messages = stream::unfold(Some(state), |state| async move {
            let (mut messages, mut closed) = state?;
            let message = simulation::select! {
                message = messages.next() => message?,
                _ = closed.wait_for(|closed| *closed) => Err(settled_status("the store stops")),
            };
            let state = message.is_ok().then_some((messages, closed));
            Some((message, state))
        });
        Response::new(messages.fuse().boxed())
    }
}

#[tonic::async_trait]
impl Watch for WatchService {
    type ChangesStream = BoxStream<'static, Result<pb::WatchResponse, Status>>;
    type SnapshotStream = BoxStream<'static, Result<pb::RangeSnapshotPage, Status>>;

    async fn changes(
        &self,
        request: Request<Streaming<pb::WatchRequest>>,
    ) -> Result<Response<Self::ChangesStream>, Status> {
        let caller = Caller::of(&self.core.node, request.extensions());
        let revoked = caller.clone().lost_a_right();
        self.core.check_cluster(request.metadata())?;
        let account = self.core.meter(request.extensions()).account().clone();
        let changes = changes::serve(self.core.clone(), caller, account, request.into_inner());
        Ok(self.until_closed(until_denied(changes, revoked)))
    }

    async fn snapshot(
        &self,
        request: Request<pb::RangeSnapshotRequest>,
    ) -> Result<Response<Self::SnapshotStream>, Status> {
        let caller = Caller::of(&self.core.node, request.extensions());
        let pb::RangeSnapshotRequest { start, end, .. } = request.get_ref().clone();
        let needs = move |grants: Grants<'_>| grants.range(Access::Read, &start, &end);
        caller.check(&needs)?;
        flotilla_server::access::wide::dump(
            &caller,
            &request.get_ref().start,
            &request.get_ref().end,
        );
        let revoked = caller.clone().denied(needs);
        self.core.check_cluster(request.metadata())?;
        let account = self.core.meter(request.extensions()).account().clone();
        let pages =
            snapshot::serve(self.core.clone(), self.slots.clone(), account, request.into_inner());
        Ok(self.until_closed(until_denied(pages.map(Ok), revoked)))
    }
}

/// `None` without an outcome in time.
async fn barrier(
    store: &Store,
    group: GroupId,
    mode: ReadMode,
) -> Option<flotilla_raftstore::Outcome> {
    let (reply, outcome) = oneshot_reply();
    store.read_barrier(group, mode, reply);
    timeout(BARRIER_TIMEOUT, outcome).await.ok()?.ok()
}

impl Core {
    /// Whether this store is stalled, and `group` may go on without it.
    fn is_left_behind(&self, group: GroupId) -> bool {
        self.store.is_stalled()
            && self.store.group(group).is_some_and(|view| !view.leading || view.leads_others())
    }

    /// Waits until the replica of `region`, which has had `key`, has every acknowledged write. The caller
    /// checks the epoch afterwards.
    async fn catch_up(
        &self,
        region: u64,
        epoch: Epoch,
        key: &[u8],
        mode: ReadMode,
    ) -> Result<GroupId, Box<pb::Error>> {
        let meta =
            self.machine.region(region).ok_or_else(|| self.region_gone(region, epoch, key))?;
        if meta.epoch.version > epoch.version {
            return Err(self.epoch_not_match(region, epoch).into());
        }
        self.check_restore_for_watch(key)?;
        let outcome = match self.is_left_behind(meta.group) {
            true => None,
            false => barrier(&self.store, meta.group, mode).await,
        };
        match outcome {
            Some(Ok(_)) => self.check_raised(&meta).map(|()| meta.group),
            Some(Err(cause)) => Err(self.raft_error(region, &cause).into()),
            None => {
                Err(error(Kind::NotLeader, format!("region {region} lags on this store")).into())
            }
        }
    }
}
