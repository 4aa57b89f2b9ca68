//! The store's side of the placement driver. One task; the data path never waits for it.
//!
//! 1. [`confirm_start`] gives a new directory its identity, and has placement confirm that an old one is the store's newest
//!    state, before the store takes part (`register.rs`).
//! 2. Every second, and soon after a change of leadership, a heartbeat says what the store leads
//!    and hosts: all of it after a start or an error, then what has changed (`report.rs`), so that many
//!    idle regions cost nothing. Their size and load go with it (`stats.rs`).
//! 3. The response is carried out: addresses and leaders are stored, missing replicas created
//!    (`convert.rs`), leaderships transferred, regions moved, split and merged (`execute.rs`). Where the
//!    members of a region that is led here have changed,
//!    placement asks for the region, and the next heartbeat has it.
//!
//! While placement is away the store goes on with what it knows; the agent tries again, slower
//! each time up to a limit.

pub mod convert;
mod execute;
mod identity;
pub mod orders;
mod register;
mod report;
pub mod stale_replicas;
mod stats;

pub use identity::IdentityService;
pub use register::{COPY_WAITS, ConfirmContext, StartStatus, announce_waiting, confirm_start};
pub use report::RegionReport;
pub use stats::StatsReporter;

use crate::config::Address;
use crate::directory::Directory;
use crate::store_dir::{Member, StoreDir};
use convert::region_from_pb;
use execute::Executor;
use flotilla_base::data_dir::DataDirError;
use flotilla_base::scope::watched_call;
use flotilla_placement::pb;
use flotilla_placement::reply::oneshot_reply;
use flotilla_placement_server::client::{PlacementClient, PlacementError};
use flotilla_placement_server::old_cluster::OldCluster;
use flotilla_raftstore::transport::grpc::GrpcTransport;
use flotilla_raftstore::witness::Witness;
use flotilla_raftstore::{
    FEATURE_LEVEL, Fatal, GroupRecord, GroupView, OnceCompletion, Outcome, Store, StoreId,
};
use flotilla_store::kv::KvStateMachine;
use register::{Backoff, refused};
use report::RegionVersion;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::Instant;

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
const CHANGE_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// For so long after its start, a store of a new cluster sends its heartbeats faster.
const QUICK_START: Duration = Duration::from_secs(15);
/// Replicas that are created at once. Ten thousand at once would need memory that they do not need
/// later.
const CREATE_BATCH: usize = 512;
/// The state of other stores until placement has reported it.
const STATE_UNKNOWN: &str = "unknown";

/// Why the store cannot go on with this placement driver.
#[derive(Debug, thiserror::Error)]
pub enum AgentError {
    /// An address that cannot be one.
    #[error("{0}")]
    Address(PlacementError),
    /// Placement knows another cluster or no such store.
    #[error("{error} (this data directory: {identity})")]
    Placement {
        /// Placement's words.
        error: PlacementError,
        /// The directory's.
        identity: String,
    },
    /// Another process runs as this store, on a newer copy of the directory. The directory never starts again.
    #[error(
        "{0}; this data directory must not start again: keep it, and start with a new --dir to \
         join as a new store"
    )]
    Retired(String),
    /// The store has begun without placement, and its directory proved to be an older copy.
    #[error(
        "this data directory is not the newest state of its store: {0}; start it again: its \
         replicas then take no part until they are rebuilt"
    )]
    Outdated(String),
    /// Older programs run the cluster.
    #[error(transparent)]
    OldCluster(#[from] OldCluster),
    /// Placement's response makes no sense.
    #[error(
        "placement answered {0}: is --placement the address of a placement driver of this version?"
    )]
    InvalidResponse(String),
    /// The identity cannot be written.
    #[error(transparent)]
    StoreDir(#[from] DataDirError),
    /// A region cannot be written.
    #[error(transparent)]
    Fatal(#[from] Fatal),
}

/// What the agent works with.
pub struct AgentContext {
    /// The way to placement.
    pub client: PlacementClient,
    /// The running store.
    pub store: Store,
    /// Its regions.
    pub machine: Arc<KvStateMachine>,
    /// Gets the addresses of other stores.
    pub transport: Arc<GrpcTransport>,
    /// Gets addresses and leaders.
    pub directory: Arc<Directory>,
    /// Who the store is.
    pub member: Member,
    /// Where others reach it.
    pub advertise: Address,
    /// Its setting `hold_feature_level`.
    pub hold: Option<u32>,
    /// Where it stands.
    pub labels: BTreeMap<String, String>,
    /// Measures its regions and its disk.
    pub stats: StatsReporter,
    /// Whether placement has confirmed this start.
    pub start: StartStatus,
    /// Answers on the store's port who it is.
    pub identity_service: IdentityService,
    /// Gets the reason if placement orders the store to stop serving.
    pub suspend: Option<oneshot::Sender<String>>,
    /// Exchanges progress with the other stores.
    pub witness: Witness,
}

/// Sends heartbeats to placement and carries out its orders.
pub struct PlacementAgent {
    context: AgentContext,
    start_id: u64,
    sequence: u64,
    peers: BTreeMap<StoreId, String>,
    /// Regions that placement asked for: the next heartbeat has them whole.
    to_describe: BTreeSet<u64>,
    /// The regions when they were last read, with their version.
    regions: Arc<RegionReport>,
    version: Option<RegionVersion>,
    /// The regions of the last heartbeat that was answered; `None` after an error.
    reported: Option<Arc<RegionReport>>,
    /// Placement has said that others do not reach this store.
    unreachable: bool,
    /// Another cluster expects placement's address, so placement asks if this store is empty.
    contested: bool,
    /// Regions that placement does not expect here: the next heartbeat has their start keys.
    unexpected: Vec<u64>,
    /// Carries out the splits whose keys this store has to find; ends with what placement is told.
    key_search: Option<JoinHandle<Vec<pb::Split>>>,
}

impl PlacementAgent {
    /// Begins with the addresses that the directory remembers.
    #[must_use]
    pub fn new(context: AgentContext, peers: BTreeMap<StoreId, String>) -> Self {
        for (store, address) in &peers {
            context.transport.set_address(*store, address);
        }
        context.directory.set_stores(peers.iter().map(|(store, address)| pb::StoreInfo {
            store: store.0,
            address: address.clone(),
            state: STATE_UNKNOWN.to_owned(),
            ..pb::StoreInfo::default()
        }));
        PlacementAgent {
            context,
            start_id: rand::random(),
            sequence: 0,
            peers,
            to_describe: BTreeSet::new(),
            regions: Arc::default(),
            version: None,
            reported: None,
            unreachable: false,
            contested: false,
            unexpected: Vec::new(),
            key_search: None,
        }
    }

    /// Runs until it is dropped; returns only an error that the store must not survive.
    pub async fn run(mut self, folder: &mut StoreDir) -> AgentError {
        if let Err(error) = self.confirm_start_late(folder).await {
            return error;
        }
        let (mut inquiries, started) = (stale_replicas::Inquiries::default(), Instant::now());
        let mut backoff = Backoff::default();
        loop {
            self.refresh_regions();
            let (views, stores) = (|| self.context.store.groups(), self.peers.keys().copied());
            self.context.ask(inquiries.due(started.elapsed(), views, stores));
            let partial = self.reported.is_some();
            let result = self.heartbeat(folder).await;
            // Whether placement has processed a heartbeat is unknown without a response.
            let taken = result.as_ref().is_ok_and(|response| !response.tell_all);
            self.context.identity_service.update(|who| who.placement = result.is_ok());
            self.reported = taken.then(|| Arc::clone(&self.regions));
            match result {
                Ok(response) if response.tell_all => {
                    if !partial {
                        tokio::time::sleep(backoff.next()).await;
                    }
                }
                Ok(response) => {
                    if backoff.failed() {
                        tracing::info!("placement answers again");
                        backoff = Backoff::default();
                    }
                    // What it orders may need the level that the directory is prepared for first.
                    let carried_out = match self.update_level(folder, &response).await {
                        Ok(()) => self.carry_out(folder, response).await,
                        error => error,
                    };
                    if let Err(error) = carried_out {
                        return error;
                    }
                    self.wait_until_due(started.elapsed()).await;
                }
                Err(PlacementError::Unavailable(reason)) => {
                    if !backoff.failed() {
                        tracing::warn!(reason, "placement is away: going on with what is known");
                    }
                    tokio::time::sleep(backoff.next()).await;
                }
                Err(PlacementError::Refused(reason)) => {
                    // It has accepted this store before: somebody started another placement at
                    // its address. That is no reason to stop serving.
                    if !backoff.failed() {
                        tracing::error!(reason, "placement refuses a store that it knew: going on");
                    }
                    tokio::time::sleep(backoff.next()).await;
                }
                Err(PlacementError::OlderCopy(reason)) => {
                    return match folder.starts_mut().retire(&reason) {
                        Ok(()) => AgentError::Retired(reason),
                        Err(error) => error.into(),
                    };
                }
                Err(error) => return refused(error, folder),
            }
        }
    }

    /// Has a start confirmed that began while placement was away.
    async fn confirm_start_late(&self, folder: &mut StoreDir) -> Result<(), AgentError> {
        let mut backoff = Backoff::default();
        let mut start = self.context.start;
        while start == StartStatus::Unconfirmed {
            let context = ConfirmContext {
                client: &self.context.client,
                advertise: &self.context.advertise,
                hold: self.context.hold,
                log_end: self.context.store.log_end(),
                starting: None,
                identity_service: &self.context.identity_service,
                outdated: None,
            };
            (_, start) = confirm_start(&context, folder).await?;
            if start == StartStatus::Unconfirmed {
                tokio::time::sleep(backoff.next()).await;
            }
        }
        match folder.starts().outdated() {
            Some(why) if self.context.start == StartStatus::Unconfirmed => {
                Err(AgentError::Outdated(why.to_owned()))
            }
            _ => Ok(()),
        }
    }

    /// Whether a replica here is quarantined. Asks the shards on another thread, since one of them
    /// may run on this one.
    async fn has_damage(&self) -> bool {
        let store = self.context.store.clone();
        let check = tokio::task::spawn_blocking(watched_call(move || {
            let all = store.describe();
            // A shard that is busy does not answer in time.
            all.len() < store.groups().len() || all.iter().any(|replica| replica.damage.is_some())
        }));
        check.await.unwrap_or(true)
    }

    /// Takes over the cluster's feature level, and prepares the directory for the next one.
    async fn update_level(
        &mut self,
        folder: &mut StoreDir,
        response: &pb::HeartbeatResponse,
    ) -> Result<(), AgentError> {
        folder.prepare(response.prepare)?;
        folder.raise_level(response.level)?;
        if self.context.transport.features().raise(response.level) {
            tracing::info!(level = response.level, "feature level of the cluster");
            self.context.identity_service.update(|who| who.cluster_level = response.level);
        }
        if folder.starts().outdated().is_some() && !self.has_damage().await {
            tracing::info!("nothing is left of the older copy that this data directory was");
            self.context.witness.begin(self.context.store.log_end(), response.level).await?;
            folder.starts_mut().clear_outdated()?;
        }
        Ok(())
    }

    /// Reads the regions again if they may have changed; returns whether that is so.
    fn refresh_regions(&mut self) -> bool {
        let AgentContext { store, machine, .. } = &self.context;
        let version = RegionVersion::of(store, machine);
        let changed = self.version.replace(version) != Some(version);
        if changed {
            self.regions = Arc::new(RegionReport::of(store.groups(), machine));
            self.context.stats.set_regions(&self.regions);
        }
        changed
    }

    async fn wait_until_due(&mut self, uptime: Duration) {
        // A new cluster serves after its level has risen, which takes several heartbeats.
        let is_new = uptime < QUICK_START
            && self.context.transport.features().level() < FEATURE_LEVEL
            && self.context.store.groups().is_empty();
        let due = Instant::now() + if is_new { CHANGE_POLL_INTERVAL } else { HEARTBEAT_INTERVAL };
        while self.to_describe.is_empty() && Instant::now() < due {
            tokio::time::sleep(CHANGE_POLL_INTERVAL).await;
            if !self.refresh_regions() {
                continue;
            }
            let before = self.reported.as_ref();
            if before.is_none_or(|before| !self.regions.has_same_leaders(before)) {
                return;
            }
        }
    }

    async fn heartbeat(
        &mut self,
        folder: &StoreDir,
    ) -> Result<pb::HeartbeatResponse, PlacementError> {
        let to_describe = std::mem::take(&mut self.to_describe);
        let led = to_describe.into_iter().filter(|region| self.regions.leads(*region));
        let changed = led.filter_map(|region| self.context.machine.region(region));
        self.sequence += 1;
        let log_end = self.context.store.log_end();
        self.context.identity_service.update(|who| who.log_end = log_end);
        let before = self.reported.as_ref();
        let nothing_new = before.is_some_and(|before| Arc::ptr_eq(before, &self.regions));
        let news = if nothing_new {
            pb::HeartbeatRequest { partial: true, ..pb::HeartbeatRequest::default() }
        } else {
            self.regions.heartbeat(before.map(|before| &**before))
        };
        let unexpected = self.unexpected.iter().filter_map(|id| self.context.machine.region(*id));
        let mut request = pb::HeartbeatRequest {
            lookup: unexpected.map(|region| region.start.clone()).collect(),
            cluster: self.context.member.cluster.clone(),
            store: self.context.member.store.0,
            address: self.context.advertise.to_string(),
            start_id: self.start_id,
            sequence: self.sequence,
            changed: changed.map(|meta| convert::region_to_pb(&meta)).collect(),
            slow: self.context.store.is_evicting_leaders(),
            full: self.context.store.queues().disk_shortage.is_some(),
            level: FEATURE_LEVEL,
            hold: self.context.hold,
            cluster_level: folder.starts().level(),
            prepared: folder.prepared(),
            start: folder.starts().current().map(Into::into),
            log_end,
            group_max: self.context.store.group_max().0,
            store_max: self.peers.keys().next_back().map_or(0, |store| store.0),
            unreachable: self
                .context
                .transport
                .unconnected_stores()
                .iter()
                .map(|it| it.0)
                .collect(),
            unwritten: self.contested && self.is_unwritten(),
            nonce: folder.identity().nonce,
            outdated: folder.starts().outdated().is_some(),
            quarantined: self.context.machine.quarantined().iter().map(|group| group.0).collect(),
            diverged: self.context.machine.checks().differing(),
            vitals: Some(convert::vitals_to_pb(self.context.store.vitals())),
            ..news
        };
        if let Some(search) = self.key_search.take_if(|search| search.is_finished()) {
            request.split_keys = search.await.unwrap_or_default();
        }
        self.context.stats.fill(&mut request, &self.regions);
        if !request.partial {
            request.labels.extend(self.context.labels.clone());
        }
        self.context.client.heartbeat(request).await
    }

    /// Whether nothing was ever written to the regions of this store.
    fn is_unwritten(&self) -> bool {
        let machine = &self.context.machine;
        let regions = machine.regions_in(b"", b"", usize::MAX);
        machine.quarantined().is_empty()
            && regions.iter().all(|region| machine.revision(region.group) == Some(0))
    }

    async fn carry_out(
        &mut self,
        folder: &StoreDir,
        response: pb::HeartbeatResponse,
    ) -> Result<(), AgentError> {
        if !response.same_stores {
            self.update_stores(folder, &response.stores);
        }
        self.context.directory.set_leaders(
            response.leaders.iter().map(|l| (l.region, StoreId(l.leader_store), l.term)),
        );
        self.context.directory.set_refreshed();
        self.contested = response.contested;
        self.context.resolve_stale(&self.unexpected, &response.found);
        self.unexpected = response.unexpected;
        if let Some(suspend) = self.context.suspend.take_if(|_| !response.suspension.is_empty()) {
            // Fails only if the store is stopping.
            let _ = suspend.send(response.suspension);
        }
        let mut create = response.create.into_iter().peekable();
        while create.peek().is_some() {
            self.create(create.by_ref().take(CREATE_BATCH)).await?;
        }
        if !response.leaders.is_empty() {
            self.context.directory.forget_absent(&self.context.machine);
        }
        for order in response.transfers {
            self.transfer(&order);
        }
        let AgentContext { store, machine, transport, .. } = &self.context;
        let executor = Executor { store: store.clone(), machine: Arc::clone(machine) };
        response.repairs.iter().for_each(|order| executor.repair(order));
        response.merges.iter().for_each(|order| executor.merge(order, transport));
        // Heartbeats do not wait for the search for keys. Placement repeats what is left out.
        let (search, cut): (Vec<_>, _) =
            response.splits.into_iter().partition(|order| order.keys.is_empty());
        cut.iter().for_each(|order| executor.split(order));
        if search.len() + response.find_keys.len() > 0 && self.key_search.is_none() {
            let split = move || executor.search(search, response.find_keys);
            self.key_search = Some(tokio::task::spawn_blocking(watched_call(split)));
        }
        self.to_describe = response.describe.into_iter().collect();
        Ok(())
    }

    fn update_stores(&mut self, folder: &StoreDir, stores: &[pb::StoreInfo]) {
        let own = stores.iter().find(|info| info.store == self.context.member.store.0);
        let why = own.map_or("", |own| own.unreachable.as_str());
        if !why.is_empty() && !self.unreachable {
            let advice = match self.context.identity_service.was_asked() {
                true => "its address has worked before, so check the network",
                false => "check --advertise-addr and the firewall",
            };
            tracing::error!(reason = why, "others do not reach this store: {advice}");
        }
        self.unreachable = !why.is_empty();
        for info in stores.iter().filter(|info| info.store != self.context.member.store.0) {
            self.context.transport.set_address(StoreId(info.store), &info.address);
        }
        self.context.directory.set_stores(stores.iter().cloned());
        let peers: BTreeMap<StoreId, String> = stores
            .iter()
            .filter(|info| info.store != self.context.member.store.0)
            .map(|info| (StoreId(info.store), info.address.clone()))
            .collect();
        self.context.witness.set_addresses(peers.iter().map(|(id, at)| (id.0, at.clone())));
        if peers != self.peers {
            // Only a hint for the next start: a failure costs nothing now.
            if let Err(error) = folder.write_peers(&peers) {
                tracing::warn!(%error, "the addresses of the other stores were not written down");
            }
            self.peers = peers;
        }
    }

    /// Creates replicas: first all regions, durably, then all groups, so that no entry is ever
    /// applied without its region.
    async fn create(&self, regions: impl Iterator<Item = pb::Region>) -> Result<(), AgentError> {
        let metas = regions.map(region_from_pb).collect::<Result<Vec<_>, _>>();
        let metas = metas.map_err(AgentError::InvalidResponse)?;
        let (mut records, mut created) = (Vec::new(), Vec::new());
        for meta in &metas {
            let Some(own) = meta.desc().on_store(self.context.member.store) else {
                let what = format!("an order to host region {} without this store", meta.region);
                return Err(AgentError::InvalidResponse(what));
            };
            // Skip a replica that was removed here: placement does not know that yet, and will not
            // repeat the order.
            if self.context.store.removed(meta.group).is_none_or(|gone| gone < own.replica) {
                records.push((meta.region, GroupRecord::new(meta.desc(), own.replica)));
                created.push(meta.clone());
            }
        }
        // Syncs files: not on a network thread.
        let machine = Arc::clone(&self.context.machine);
        let written = move || machine.create_regions(&created);
        tokio::task::spawn_blocking(watched_call(written))
            .await
            .expect("creating regions does not panic")?;
        let mut outcomes = Vec::new();
        for (region, record) in records {
            let (reply, outcome) = oneshot_reply();
            self.context.store.create_group(record, reply);
            outcomes.push((region, outcome));
        }
        for (region, outcome) in outcomes {
            match outcome.await {
                Ok(Ok(_)) => tracing::info!(region, "replica created"),
                // Placement orders it again as long as heartbeats do not name the region.
                Ok(Err(error)) => tracing::warn!(region, %error, "replica not created"),
                Err(_) => tracing::warn!(region, "replica not created: no answer"),
            }
        }
        Ok(())
    }

    fn transfer(&self, order: &pb::TransferLeader) {
        let to = StoreId(order.to_store);
        let meta = self.context.machine.region(order.region);
        let target = meta.and_then(|meta| Some((meta.group, meta.desc().on_store(to)?.replica)));
        let Some((group, replica)) = target else {
            tracing::warn!(region = order.region, store = to.0, "no such replica to lead");
            return;
        };
        let region = order.region;
        let prefers = |view: &GroupView| view.record.desc.prefers(view.record.replica, replica);
        if self.context.store.group(group).is_some_and(|view| prefers(&view)) {
            // Because of its priority leadership would come back here, and placement would move it
            // again.
            tracing::debug!(region, replica = replica.0, "its priority keeps leadership here");
            return;
        }
        // The next heartbeats show whether it was done; if not, placement repeats the order.
        let reply = OnceCompletion::reply(move |outcome: Outcome| {
            if let Err(error) = outcome {
                tracing::debug!(region, %error, "leadership not handed over");
            }
        });
        self.context.store.transfer_leader(group, replica, reply);
    }
}
