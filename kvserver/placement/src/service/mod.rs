//! The gRPC service for stores: registration and heartbeats.
//!
//! A registration is answered after its command was applied by Raft. A heartbeat changes memory
//! ([`Driver`]); it goes through Raft only when the store's address or a region that
//! it leads has changed, and every other second while the store's log grows.

mod founding;
mod greetings;
pub(crate) mod kv;
pub(crate) mod leader;
mod levels;
pub(crate) mod members;
pub(crate) mod reachability;
mod register;
mod schedule;

use crate::config::{Address, Bootstrap};
use crate::data_dir::FormatFile;
use crate::hold;
use crate::members::member_of;
use crate::members::peers::Peers;
use crate::metrics::Metrics;
use crate::traffic::Traffic;
use flotilla_placement::driver::{Driver, Survival};
use flotilla_placement::observe::Freshness;
use flotilla_placement::pb::placement_server::Placement;
use flotilla_placement::pb::{
    HeartbeatRequest, HeartbeatResponse, RegisterRequest, RegisterResponse,
};
use flotilla_placement::regions::{Layout, REPLICAS};
use flotilla_placement::replicated::ReplicatedMap;
use flotilla_placement::state::{ClusterMap, Command, CommandResult};
use flotilla_raftstore::witness::Witness;
use flotilla_raftstore::{Clock, ClusterId, Nanos, StoreId};
use flotilla_server::context::NodeContext;
use levels::level_to_prepare;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tonic::{Request, Response, Status};

/// The state of a running member, which its services and pages share.
pub(crate) struct MemberState {
    pub(crate) node: Arc<NodeContext>,
    pub(crate) member: u64,
    pub(crate) cluster: ClusterId,
    pub(crate) replicated: ReplicatedMap,
    pub(crate) peers: Peers,
    /// The term of the leadership that the observations are of.
    pub(crate) observed_term: Mutex<Option<u64>>,
    pub(crate) driver: Mutex<Driver>,
    /// Held from the check of a request by hand until its commands are applied.
    pub(crate) operating: tokio::sync::Mutex<()>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) metrics: Metrics,
    pub(crate) traffic: Mutex<Traffic>,
    /// For the initial regions: how many stores must have joined, whether they are peers, and where to split.
    pub(crate) stores: u32,
    pub(crate) in_stores: bool,
    pub(crate) layout: Layout,
    pub(crate) bootstrap: Bootstrap,
    /// Of this member's directory.
    pub(crate) format: FormatFile,
    pub(crate) witness: Witness,
    /// Stores have regions that the map does not know.
    pub(crate) has_lost_regions: AtomicBool,
}

impl MemberState {
    pub(crate) fn now(&self) -> Nanos {
        self.clock.now()
    }

    /// The page `/metrics`.
    pub(crate) fn metrics_text(&self) -> String {
        self.with_driver(|driver, map, now| self.metrics.observe(driver, map, now));
        let silent = self.member_list().iter().filter(|member| member.state == "down").count();
        self.metrics.silent_members.set(silent as i64);
        self.metrics.text(&self.node, &self.replicated, self.survival())
    }

    /// `None` unless this member leads, and has heard the stores.
    pub(crate) fn survival(&self) -> Option<Survival> {
        self.replicated.check_ready().ok()?;
        self.follow_term();
        let (group, up) = (self.replicated.view()?, self.peers.heard.up());
        let works = |member| member == self.member || up.get(&member).is_some_and(|it| it.synced);
        self.driver().survival(&group.record.desc.replicas, |store| works(member_of(store)))
    }

    /// Checks the cluster that the store at `address` names. A store of another cluster is never
    /// refused for good, because it would exit: this may be the cluster that should not exist.
    pub(crate) fn check_cluster(&self, cluster: &str, address: &Address) -> Result<(), Status> {
        let who = format!("the store at {address}");
        match cluster.parse::<ClusterId>() {
            Ok(theirs) if theirs == self.cluster => Ok(()),
            Ok(theirs) => {
                self.peers.foreign.lock().record_caller(theirs, address.as_str(), self.now());
                Err(Status::unavailable(format!(
                    "{who} is of cluster {theirs}, this placement serves cluster {}: keep the store's data \
                     directory, and check --placement or --peers; if placement has lost its data, start it with a \
                     new --dir and --recover-from the stores",
                    self.cluster
                )))
            }
            Err(_) => Err(Status::invalid_argument(format!(
                "{who}: cluster id {cluster:?} is not 32 hexadecimal digits"
            ))),
        }
    }

    /// Why this cluster does not serve, if it is empty and another one expects its address.
    pub(crate) fn suspension(&self) -> Option<String> {
        let ready = self.replicated.check_ready().is_ok();
        self.replicated.read(|map| {
            let mut foreign = self.peers.foreign.lock();
            if ready {
                foreign.suspend_if_empty(map, self.now());
            }
            foreign.suspension().map(str::to_owned)
        })
    }

    /// Creates the first regions once enough stores have joined. `caller` is the feature level that the
    /// calling store allows.
    async fn create_regions(&self, caller: u32) -> Result<(), Status> {
        let due = |map: &ClusterMap| {
            // A store that was registered with an earlier placement may have regions.
            let new = || map.stores.values().all(|record| !record.incomplete);
            map.regions.is_empty() && new() && map.stores.len() >= self.stores as usize
        };
        if self.has_lost_regions.load(Ordering::Relaxed) || !self.replicated.read(due) {
            return Ok(());
        }
        if self.awaits_first_level(caller) {
            return Ok(());
        }
        let replicas = if self.in_stores { self.stores as usize } else { REPLICAS };
        let command =
            self.replicated.read(|map| map.first_regions(self.stores, replicas, &self.layout));
        match self.replicated.execute(&command).await? {
            CommandResult::Refused { reason } => Err(Status::internal(reason)),
            _ => {
                tracing::info!(regions = self.layout.regions(), "the first regions are created");
                Ok(())
            }
        }
    }

    async fn heartbeat(&self, request: HeartbeatRequest) -> Result<HeartbeatResponse, Status> {
        let address = request.address.parse::<Address>().map_err(Status::invalid_argument)?;
        self.replicated.check_ready()?;
        let who = format!("the store at {address}");
        self.check_cluster(&request.cluster, &address)?;
        self.check_level(&who, request.level, request.cluster_level).await?;
        let store = StoreId(request.store);
        self.check_not_from_later(store).map_err(Status::unavailable)?;
        self.check_start(store, &request).await?;
        let freshness = self.observed().freshness(&request);
        match freshness {
            Freshness::Replaced => return Err(replaced(store, address.as_str())),
            // A late one may be outdated: ask for everything again.
            Freshness::Stale | Freshness::SequenceGap => {
                return Ok(HeartbeatResponse { tell_all: true, ..HeartbeatResponse::default() });
            }
            Freshness::Fresh => {
                _ = self.ensure_store(store, &request.nonce, address.to_string()).await?
            }
        }
        self.learn_ids(&request).await?;
        if !request.hosted.is_empty() && self.replicated.read(|map| map.regions.is_empty()) {
            // Creating the initial regions again would use their ids twice.
            self.has_lost_regions.store(true, Ordering::Relaxed);
            return Err(Status::unavailable(format!(
                "{who} has regions, and this placement knows none: its state is older than they are; keep its data \
                 directory, and start it with a new --dir and --recover-from the stores"
            )));
        }
        self.create_regions(hold::limit(request.level, request.hold)).await?;
        let changes = self.with_driver(|driver, map, now| driver.changes(map, &request, now));
        // A region that is refused is logged, and the rest of the heartbeat counts.
        _ = self.replicate(changes).await?;
        self.metrics.heartbeats.inc();
        self.traffic.lock().record(&request, self.now());
        let answer = self.with_driver(|driver, map, now| {
            let mut answer = driver.heartbeat(map, &request, now);
            flotilla_placement::driver::stale_replicas::add_to(
                &mut answer,
                &request,
                driver,
                map,
                now,
            );
            HeartbeatResponse { prepare: level_to_prepare(map, &driver.observed, now), ..answer }
        });
        self.metrics.transfers.inc_by(answer.transfers.len() as u64);
        // The answer has orders that are not given again soon, and the level rises with a later one.
        if let Err(status) = self.raise_level_if_due().await {
            tracing::warn!(reason = status.message(), "the feature level was not raised");
        }
        self.peers.foreign.lock().record_store(store, request.unwritten);
        let contested = self.peers.foreign.lock().is_contested(self.now());
        let suspension = self.suspension().unwrap_or_default();
        Ok(HeartbeatResponse { contested, suspension, ..answer })
    }

    /// Stores report the largest store id that they know. It is never given again, even if this
    /// placement's state is older than the store that has it.
    async fn learn_ids(&self, request: &HeartbeatRequest) -> Result<(), Status> {
        let store = StoreId(request.store_max);
        if self.replicated.read(|map| map.is_free(store)) {
            self.replicated.execute(&Command::ReserveStores { store }).await?;
        }
        Ok(())
    }
}

fn replaced(store: StoreId, address: &str) -> Status {
    Status::aborted(format!(
        "another process has started as store {store} since the one at {address}: two processes \
         use copies of one data directory; stop one, keep its data directory, and give it a new \
         --dir to join as a new store"
    ))
}

/// [`MemberState`] as the gRPC server needs it.
#[derive(Clone)]
pub(crate) struct PlacementService(pub(crate) Arc<MemberState>);

#[tonic::async_trait]
impl Placement for PlacementService {
    async fn register(
        &self,
        request: Request<RegisterRequest>,
    ) -> Result<Response<RegisterResponse>, Status> {
        // A new store must not join the wrong cluster.
        if let Some(reason) = self.0.suspension().filter(|_| request.get_ref().cluster.is_empty()) {
            return Err(Status::unavailable(reason));
        }
        self.0.register(request.into_inner()).await.map(Response::new)
    }

    async fn heartbeat(
        &self,
        request: Request<HeartbeatRequest>,
    ) -> Result<Response<HeartbeatResponse>, Status> {
        self.0.answer_in_term(self.0.heartbeat(request.into_inner())).await.map(Response::new)
    }
}
