//! One placement member wired together: directory, log, group, services; its start and its stop.
//!
//! Start: bind the port → lock the directory → answer, with refusals → an empty directory joins or founds
//! a cluster (`open.rs`) → a copy waits for the other members (`admit.rs`) → load the map → open the log → start `raftstore` → serve. Stop: hand the
//! leadership over → no new connections → end the calls → stop `raftstore` → unlock the directory.

mod admit;
mod open;

use crate::config::{Address, Settings};
use crate::data_dir::{Identity, LockedDir, MemberDir};
use crate::members::founding::FoundingService;
use crate::members::join::{List, Newcomer};
use crate::members::peers::{Peers, newcomer_greeting};
use crate::members::{GROUP, store_of};
use crate::metrics::Metrics;
use crate::recover::RecoverError;
use crate::service::kv::KvService;
use crate::service::leader::to_leader;
use crate::service::members::MembersService;
use crate::service::reachability;
use crate::service::{MemberState, PlacementService};
use crate::status;
use flotilla_base::data_dir::DataDirError;
use flotilla_base::scope::{watched, watched_call};
use flotilla_client::pb::founding_server::FoundingServer;
use flotilla_client::pb::kv_server::{KvServer, SERVICE_NAME as KV_SERVICE};
use flotilla_client::pb::placement_members_server::PlacementMembersServer;
use flotilla_client::pb::stores_server::StoresServer;
use flotilla_placement::driver::Driver;
use flotilla_placement::observe::Timing;
use flotilla_placement::pb::members_server::MembersServer;
use flotilla_placement::pb::placement_server::{
    PlacementServer, SERVICE_NAME as PLACEMENT_SERVICE,
};
use flotilla_placement::replicated::ReplicatedMap;
use flotilla_placement::state_machine::{DumpError, MapStateMachine};
use flotilla_placement::state_machine::{REBUILD, UNFINISHED};
use flotilla_raftstore::log::{self, LogOptions};
use flotilla_raftstore::transport::grpc::{GrpcConfig, GrpcTransport};
use flotilla_raftstore::witness::{RolledBack, Witness};
use flotilla_raftstore::{
    ClusterId, Fatal, GroupDesc, GroupRecord, LogError, OnceCompletion, ReplicaId, SnapshotDir,
    StartError, StateMachine, Store, StoreBuilder, SystemClock,
};
use flotilla_server::connections::Connections;
use flotilla_server::context::NodeContext;
use flotilla_server::describe;
use flotilla_server::gateway;
use flotilla_server::health::{Health, Phase};
use flotilla_server::hosts::AllowedHosts;
use flotilla_server::http_pages;
use flotilla_server::reflection;
use flotilla_server::relay::Relay;
use flotilla_server::router::ServerRouter;
use flotilla_server::user_service::user_service;
use flotilla_server::users;
use parking_lot::Mutex;
use std::io;
use std::net::TcpListener;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tonic::service::Routes;

/// How long a leader that stops tries to find a successor.
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(1);
/// How long running calls may take to end when the member stops.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);

/// Called when the process must not go on.
pub type OnFatal = Arc<dyn Fn(Fatal) + Send + Sync>;

fn with_advice(error: &LogError) -> String {
    let text = error.to_string();
    match flotilla_base::remedy::of_system_error(&text) {
        Some(remedy) if text.contains(remedy) => text,
        Some(remedy) => format!("{text}; {remedy}"),
        None => format!("{text}; where this is damage: {REBUILD}"),
    }
}

/// Why a member does not start. Its data was not changed.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    /// The directory cannot be used.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// The dump of the map cannot be used.
    #[error(transparent)]
    Dump(#[from] DumpError),
    /// The log cannot be used.
    #[error("{}", with_advice(.0))]
    Log(#[from] LogError),
    /// The engine does not start.
    #[error(transparent)]
    Engine(#[from] StartError),
    /// Directory and log name different clusters, or the replica is damaged.
    #[error("{0}")]
    Mismatch(String),
    /// The map cannot be rebuilt from the stores.
    #[error(transparent)]
    Recover(#[from] RecoverError),
    /// Another process runs as this member.
    #[error(
        "this data directory must not run: it is a copy of that of member {member}, which runs at \
         {address}; keep it, and start with a new --dir to join as a new member"
    )]
    Copy {
        /// Its number.
        member: u64,
        /// Of the other process.
        address: String,
    },
    /// It is no member any more.
    #[error(
        "member {member} was removed from placement, and its data directory must not start again: \
         keep it, and start with a new --dir and --members to join as a new member"
    )]
    Removed {
        /// Its number.
        member: u64,
    },
    /// Another member has proved a rollback while this one ran.
    #[error(transparent)]
    RolledBack(#[from] RolledBack),
    /// The network does not start.
    #[error("cannot serve on the port: {0}")]
    Network(#[from] io::Error),
    /// A metric is registered twice: a mistake in the program.
    #[error(transparent)]
    Metrics(#[from] prometheus::Error),
}

/// Takes the port; the error names it and says what to do.
pub fn bind(addr: &Address) -> Result<TcpListener, String> {
    TcpListener::bind(addr.as_str()).map_err(|e| match e.kind() {
        io::ErrorKind::AddrInUse => {
            format!("address {addr} is in use by another process: stop it or choose another --addr")
        }
        _ => format!("cannot listen on --addr {addr}: {e}"),
    })
}

/// A running member.
pub struct Node {
    shared: Arc<MemberState>,
    health: Health,
    stop: watch::Sender<bool>,
    server: JoinHandle<Result<(), tonic::transport::Error>>,
    tasks: Vec<JoinHandle<()>>,
    /// Ends when this process is to stop.
    greetings: JoinHandle<()>,
    _data_dir: MemberDir,
}

impl Node {
    /// Starts a member that serves on `listener`. An empty directory waits here until it has joined or
    /// founded a cluster. It takes up to an election timeout more until the member is ready; requests
    /// before are refused as unavailable.
    pub async fn start(
        node: &Arc<NodeContext>,
        settings: &Settings,
        listener: TcpListener,
        on_fatal: OnFatal,
    ) -> Result<Node, NodeError> {
        let signals = describe::listen(node)?;
        listener.set_nonblocking(true)?;
        let listener = tokio::net::TcpListener::from_std(listener)?;
        let health = Health::new(&[PLACEMENT_SERVICE, KV_SERVICE]);
        let locked = LockedDir::lock(&settings.dir)?;
        let list = if settings.in_stores { List::Peers } else { List::Members };
        let bootstrap = settings.bootstrap(node.exposure());
        let newcomer = Newcomer::new(node, newcomer_greeting(settings), bootstrap, list);
        let newcomer = Arc::new(newcomer);
        let witness = crate::witness::load(node, locked.files())?;
        let mut early = Routes::from(health.pages(node)).add_service(witness.service());
        if locked.found().is_none() {
            early = early.add_service(MembersServer::from_arc(Arc::clone(&newcomer)));
            let founding = FoundingService::Empty(Arc::clone(&newcomer), health.clone());
            early = early.add_service(FoundingServer::new(founding));
        }
        flotilla_server::budget::add_descriptors(flotilla_placement::pb::DESCRIPTORS);
        flotilla_server::budget::add_descriptors(flotilla_raftstore::witness::pb::DESCRIPTORS);
        let router = ServerRouter::new(node, &health, early);
        let own = settings.members.iter().chain([&settings.addr, &settings.advertise_addr]);
        router.allow_hosts(AllowedHosts::new(own, &settings.allowed_hosts));
        let connections = Connections::new(None, node);
        let (stop, server) = router.serve(connections.accept(listener), None);
        let (data_dir, recovered) =
            open::open_data_dir(node, settings, locked, &newcomer, &health).await?;
        admit::admit(node, settings, &data_dir, &witness, &health).await?;
        let identity = data_dir.identity();
        let machine = MapStateMachine::open(data_dir.path(), GROUP)?;
        check_cluster(&data_dir, machine.read(|map| map.cluster))?;
        // An old directory's log keeps its engine.
        let (log, log_engine) = log::open(&data_dir.log_dir(), None, LogOptions::default())?;

        let me = store_of(identity.member);
        let runtime = tokio::runtime::Handle::current();
        let grpc = GrpcConfig::default();
        // The transport refuses other clusters, and so other lineages.
        let link = ClusterId(identity.cluster.0 ^ u128::from(data_dir.lineage()));
        let transport = GrpcTransport::new(grpc, link, me, runtime)?;
        crate::connector::use_node_tls(node, &transport);
        let store = StoreBuilder {
            config: settings.raft.clone(),
            store: me,
            clock: Arc::new(SystemClock),
            transport: Arc::clone(&transport) as _,
            log,
            snapshots: SnapshotDir::open(&data_dir.snapshots_dir())?,
            state_machine: Arc::clone(&machine) as _,
            on_fatal: Arc::clone(&on_fatal),
            seed: rand::random(),
        }
        .start()?;
        check_group(&store, &data_dir, &machine)?;
        transport.set_inbound(Arc::new(store.clone()));
        // Where there may be other members, only their leader creates a replica.
        if identity.lineage.is_none() {
            create_group(&store, &identity, &on_fatal);
        }

        let links = Arc::clone(&transport);
        let replicated = ReplicatedMap::new(store, machine, GROUP);
        let peers = Peers::new(node, open::greeting(settings, &data_dir), transport);
        let state =
            member_state(node, settings, &data_dir, replicated, peers, witness, &connections);
        let shared = Arc::new(state?);
        // A member that was stopped is not kept by this.
        let (own, file) = (Arc::downgrade(&shared), data_dir.path().join(describe::FILE));
        describe::on_signal(signals, data_dir.path(), move || {
            let status = status::json(&*own.upgrade()?);
            Some(flotilla_raftstore::durable::replace(&file, UNFINISHED, status.as_bytes()))
        });
        let (cluster, stop_of_calls) = (shared.cluster.to_string(), health.http_calls());
        router.set_relay(Relay::new(node, &cluster, shared.clone(), Arc::default(), stop_of_calls));
        router.set_routes(with_reflection(routes(settings, &health, &shared)));
        let own = Arc::clone(&shared);
        health.serve_while(move || own.check_serving().map_err(|reason| reason.to_string()));
        let tasks = vec![
            tokio::spawn(watched(Arc::clone(&shared).found_cluster(recovered))),
            tokio::spawn(watched(reachability::watch(Arc::clone(&shared)))),
            tokio::spawn(watched(Arc::clone(&shared).maintain_members())),
            tokio::spawn(watched(Arc::clone(&shared).run_schedulers())),
            tokio::spawn(watched(async move {
                match crate::packet_loss::watch(&links, || ()).await {}
            })),
        ];
        let own = Arc::clone(&shared);
        let greetings = tokio::spawn(watched(async move {
            tokio::select! {
                () = own.greet_until_excluded() => {}
                RolledBack = admit::exchange_progress(&own) => {}
            }
        }));
        tracing::info!(
            addr = %settings.addr,
            cluster = %identity.cluster,
            member = identity.member,
            dir = %settings.dir.display(),
            %log_engine,
            "placement member started"
        );
        Ok(Node { shared, health, stop, server, tasks, greetings, _data_dir: data_dir })
    }

    /// The cluster that it serves.
    #[must_use]
    pub fn cluster(&self) -> ClusterId {
        self.shared.cluster
    }

    /// Waits until this member is removed or proves to be a copy; it is to be stopped then.
    pub async fn excluded(&mut self) -> NodeError {
        (&mut self.greetings).await.expect("only a stop aborts the greetings");
        if let Some(address) = self.shared.peers.original.get().cloned() {
            return NodeError::Copy { member: self.shared.member, address };
        }
        if self.shared.witness.is_copy() {
            return RolledBack.into();
        }
        match self.shared.format.removed() {
            Ok(()) => NodeError::Removed { member: self.shared.member },
            Err(error) => error.into(),
        }
    }

    /// Ends calls and threads; what was acknowledged is on disk anyway.
    pub async fn stop(self) {
        self.tasks.iter().chain([&self.greetings]).for_each(JoinHandle::abort);
        self.health.enter(Phase::Stopping, "stopping");
        self.health.http_calls().finish().await;
        let store = self.shared.replicated.store().clone();
        // Where that fails, the others hold an election.
        let _ = tokio::task::spawn_blocking(watched_call(move || {
            store.evict_leaders(HAND_OVER_TIMEOUT)
        }))
        .await;
        self.stop.send_replace(true);
        self.shared.peers.transport.shutdown();
        let mut server = self.server;
        if tokio::time::timeout(STOP_TIMEOUT, &mut server).await.is_err() {
            server.abort();
        }
        admit::note_members(&self.shared);
        let store = self.shared.replicated.store().clone();
        // Joins threads: not on a network thread. It fails only when those are being torn down.
        let _ = tokio::task::spawn_blocking(watched_call(move || store.shutdown())).await;
        self.shared.witness.stop().await;
    }
}

fn check_cluster(data_dir: &MemberDir, state: Option<ClusterId>) -> Result<(), NodeError> {
    let ours = data_dir.identity().cluster;
    match state {
        Some(other) if other != ours => Err(NodeError::Mismatch(format!(
            "data directory {}: its file 'member' names cluster {ours}, its state cluster {other}; \
             {REBUILD}",
            data_dir.path().display()
        ))),
        _ => Ok(()),
    }
}

/// Refuses a directory whose log is missing, or whose replica is damaged.
fn check_group(
    store: &Store,
    data_dir: &MemberDir,
    machine: &MapStateMachine,
) -> Result<(), NodeError> {
    let found = store.describe().into_iter().find(|replica| replica.group == GROUP);
    let Identity { member, lineage, .. } = data_dir.identity();
    let has_led = member == 1 && lineage.is_some();
    let wrong = match found {
        Some(replica) => replica.damage,
        None if store.removed(GROUP).is_some() => None,
        None if has_led || machine.recovered(GROUP).applied > 0 => {
            Some("the log is missing".to_owned())
        }
        None => None,
    };
    let Some(wrong) = wrong else { return Ok(()) };
    store.shutdown();
    Err(NodeError::Mismatch(format!(
        "data directory {}: {wrong}; {REBUILD}",
        data_dir.path().display()
    )))
}

/// Creates the group's replica here, or finds that it exists.
fn create_group(store: &Store, identity: &Identity, on_fatal: &OnFatal) {
    let me = store_of(identity.member);
    let record = GroupRecord::new(GroupDesc::of_voters(GROUP, [me]), ReplicaId(me.0));
    let on_fatal = Arc::clone(on_fatal);
    let reply = OnceCompletion::reply(move |outcome| match outcome {
        Ok(_) | Err(flotilla_raftstore::Error::Closed) => {}
        Err(error) => on_fatal(Fatal::new("create the placement group", error)),
    });
    store.create_group(record, reply);
}

fn member_state(
    node: &Arc<NodeContext>,
    settings: &Settings,
    data_dir: &MemberDir,
    replicated: ReplicatedMap,
    peers: Peers,
    witness: Witness,
    connections: &Connections,
) -> Result<MemberState, NodeError> {
    let identity = data_dir.identity();
    let clock = Arc::new(SystemClock);
    let ms = 1_000_000;
    let timing = Timing {
        down_after: settings.store_down_after_ms * ms,
        replace_after: u64::try_from(settings.store_replace_after.as_nanos()).unwrap_or(u64::MAX),
        settle: settings.leader_settle_ms * ms,
        ..Timing::default()
    };
    let now = flotilla_raftstore::Clock::now(&*clock);
    Ok(MemberState {
        node: Arc::clone(node),
        member: identity.member,
        cluster: identity.cluster,
        replicated,
        peers,
        observed_term: Mutex::default(),
        driver: Mutex::new(Driver::new(timing, now)),
        operating: tokio::sync::Mutex::default(),
        clock,
        metrics: Metrics::new(connections.metrics(), settings)?,
        stores: settings.stores,
        in_stores: settings.in_stores,
        bootstrap: settings.bootstrap(node.exposure()),
        layout: settings.layout.clone(),
        format: data_dir.format_file(),
        witness,
        traffic: Default::default(),
        has_lost_regions: AtomicBool::new(false),
    })
}

fn with_reflection(routes: Routes) -> Routes {
    let sets = [
        flotilla_client::pb::DESCRIPTORS,
        flotilla_placement::pb::DESCRIPTORS,
        flotilla_raftstore::transport::grpc::DESCRIPTORS,
        flotilla_raftstore::witness::pb::DESCRIPTORS,
    ];
    let only_in_stores = [
        "flotilla.kv.v1.Admin",
        "flotilla.kv.v1.Backup",
        "flotilla.kv.v1.BackupControl",
        "flotilla.kv.v1.Checks",
        "flotilla.kv.v1.Recovery",
        "flotilla.kv.v1.Watch",
        "flotilla.placement.v1.Identity",
    ];
    reflection::add(routes, &sets, &only_in_stores)
}

fn routes(settings: &Settings, health: &Health, shared: &Arc<MemberState>) -> Routes {
    let node = &shared.node;
    // A heartbeat may name all regions of a store.
    let placement = PlacementServer::new(PlacementService(Arc::clone(shared)))
        .max_decoding_message_size(64 << 20);
    let clients = KvService(Arc::clone(shared));
    let (status, metrics) = (Arc::clone(shared), Arc::clone(shared));
    let pages =
        http_pages(node, health, move || status::json(&status), move || metrics.metrics_text());
    let members = MembersService(Arc::clone(shared));
    let founding = FoundingServer::new(FoundingService::MemberOf(shared.cluster));
    let addresses = settings.members.iter().chain([&settings.advertise_addr]);
    // With `--peers` the store of this node has the copy.
    if !settings.in_stores {
        node.users().start(users::Server {
            address: settings.advertise_addr.to_string(),
            cluster: Some(shared.cluster.to_string()),
            seeds: addresses.clone().map(ToString::to_string).collect(),
        });
    }
    let own = crate::scheduling::routes(pages, shared, settings.advertise_addr.to_string())
        .add_service(health.service())
        .add_service(placement)
        .add_service(KvServer::new(clients.clone()))
        .add_service(StoresServer::new(clients))
        .add_service(MembersServer::new(members.clone()))
        .add_service(PlacementMembersServer::new(members))
        .add_service(shared.witness.service())
        .add_service(crate::survivor::service(shared))
        .add_service(shared.peers.transport.service())
        .into_axum_router()
        .route_layer(axum::middleware::from_fn_with_state(Arc::clone(shared), to_leader))
        .merge(
            Routes::new(user_service(node))
                .add_service(founding)
                .into_axum_router()
                .reset_fallback(),
        )
        .merge(gateway::routes(node, health, shared.cluster.to_string(), addresses));
    #[cfg(feature = "console")]
    let own = own.merge(flotilla_console::member_routes(node, settings.advertise_addr.to_string()));
    own.into()
}
