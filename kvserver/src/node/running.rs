//! A running store: its recovered groups, and what they work with.

use super::core_waits::CoreWaits;
use super::open::OpenedStore;
use super::owner::{Owner, on_fatal};
use super::server::StoreServer;
use super::{Embedded, NodeError};
use crate::config::Settings;
use crate::directory::Directory;
use crate::disk::{DiskMonitor, check_reserve};
use crate::metrics::{Metrics, SessionMetrics};
use crate::placement_agent::StartStatus;
use crate::service::{self, BackupService, CheckService, ClientStreams, KvService, WatchService};
use crate::status::StatusSource;
use crate::store_dir::{Identity, Member, StoreDir};
use flotilla_base::scope::{self, watched};
use flotilla_client::Client;
use flotilla_raftstore::transport::grpc::GrpcTransport;
use flotilla_raftstore::{DiskGauge, SnapshotDir, Store, StoreBuilder, SystemClock};
use flotilla_server::context::NodeContext;
use flotilla_server::user_service::user_service;
use flotilla_server::users;
use flotilla_server::{gateway, http_pages};
use flotilla_store::kv::KvStateMachine;
use prometheus::Registry;
use std::sync::Arc;
use tonic::service::Routes;

/// A store whose groups run.
pub(super) struct RunningStore {
    pub(super) node: Arc<NodeContext>,
    pub(super) owner: Arc<dyn Owner>,
    pub(super) settings: Settings,
    pub(super) member: Member,
    pub(super) start: StartStatus,
    pub(super) identity: Identity,
    pub(super) machine: Arc<KvStateMachine>,
    pub(super) transport: Arc<GrpcTransport>,
    pub(super) directory: Arc<Directory>,
    pub(super) store: Store,
    pub(super) streams: Arc<ClientStreams>,
    pub(super) watch: WatchService,
    pub(super) check: CheckService,
    pub(super) backup_control: service::BackupControlService,
    snapshots: Arc<SnapshotDir>,
    pub(super) disk: DiskMonitor,
}

/// Starts the shards, and lets the engine's long work pause while they wait for a core.
fn start_store(
    builder: StoreBuilder,
    settings: &Settings,
    machine: &KvStateMachine,
) -> Result<Store, NodeError> {
    // With one thread for everything, a request is served without a switch of threads.
    let shares_thread = settings.server.worker_threads == 1 && settings.raft.shards == 1;
    let waits = Arc::new(CoreWaits::new());
    let store = builder.start_with(&|shard| {
        let waits = Arc::clone(&waits);
        let shard = async move {
            waits.watch_this_thread();
            shard.await;
        };
        if shares_thread {
            tokio::spawn(watched(shard));
            return Ok(());
        }
        scope::spawn_thread("shard", move || flotilla_base::pause::block_on(shard)).map(drop)
    })?;
    machine.engine().throttle_while(Box::new(move || waits.shards_lack_a_core()));
    Ok(store)
}

impl RunningStore {
    /// Recovers the groups and starts their threads; nothing is served yet. Blocks on the disk;
    /// must be called on a thread of the runtime.
    pub(super) fn run(
        node: Arc<NodeContext>,
        settings: Settings,
        (member, start): (Member, StartStatus),
        opened: OpenedStore,
        owner: Arc<dyn Owner>,
    ) -> Result<(RunningStore, StoreDir), NodeError> {
        let OpenedStore { folder, log, snapshots, machine } = opened;
        let mut config = settings.transport.clone();
        config.election_timeout_ms =
            settings.raft.election_ticks as u64 * settings.raft.tick_interval_ms;
        let runtime = tokio::runtime::Handle::current();
        let cluster = member.cluster_id();
        let transport = GrpcTransport::new(config, cluster, member.store, runtime)?;
        flotilla_placement_server::connector::use_node_tls(&node, &transport);
        transport.features().raise(folder.starts().level());
        if let Some(start) =
            folder.starts().last_confirmed().filter(|_| folder.starts().outdated().is_none())
        {
            transport.set_start(start.number);
        }
        machine.watches().set_limits(settings.watch);
        machine.watches().load_from(&folder.watch_history());
        machine.set_complete(folder.starts().is_complete());
        machine.set_older_copy(folder.starts().outdated().is_some());
        let builder = StoreBuilder {
            config: settings.raft.clone(),
            store: member.store,
            clock: Arc::new(SystemClock),
            transport: Arc::clone(&transport) as _,
            log,
            snapshots: Arc::clone(&snapshots) as _,
            state_machine: Arc::clone(&machine) as _,
            on_fatal: on_fatal(&owner),
            seed: rand::random(),
        };
        let store = start_store(builder, &settings, &machine)?;
        let own = Arc::clone(&machine);
        scope::defer(move || own.close());
        check_reserve(folder.identity().storage, &settings, settings.server.disk_reserve_mib);
        let reserve = settings.server.disk_reserve_bytes();
        let folders = vec![folder.log_dir(), folder.data_dir(), folder.snapshots_dir()];
        let gauge = DiskGauge::new(folders, reserve);
        let disk = DiskMonitor::start(gauge, store.clone(), Arc::clone(&machine), on_fatal(&owner))
            .map_err(|source| NodeError::Io { what: "watching the disk", source })?;
        transport.set_inbound(Arc::new(store.clone()));
        let address = settings.advertise.to_string();
        let features = transport.features();
        let directory = Arc::new(Directory::new(cluster, member.store, address, features));
        let identity = folder.identity();
        let watch =
            WatchService::new(&node, store.clone(), Arc::clone(&machine), Arc::clone(&directory));
        let check = CheckService::new(
            &node,
            store.clone(),
            Arc::clone(&machine),
            Arc::clone(&directory),
            settings.check,
            &settings.dir,
        );
        let backup_control = service::BackupControlService::new(
            &node,
            store.clone(),
            Arc::clone(&machine),
            Arc::clone(&directory),
            folder.files().clone(),
            settings
                .placement
                .iter()
                .chain([&settings.advertise])
                .map(ToString::to_string)
                .collect(),
            disk.reserve_bytes.clone(),
        );
        let running = RunningStore {
            node,
            owner,
            settings,
            member,
            start,
            identity,
            machine,
            transport,
            directory,
            store,
            streams: Arc::default(),
            watch,
            check,
            backup_control,
            snapshots,
            disk,
        };
        Ok((running, folder))
    }

    /// A new client of this store's cluster.
    pub(super) async fn client(&self) -> flotilla_client::Result<Client> {
        let placement: Vec<_> = self.settings.placement.iter().map(ToString::to_string).collect();
        self.node.client().cluster(&self.member.cluster).connect(&placement).await
    }

    pub(super) fn embedded(&self) -> Embedded {
        Embedded { store: self.store.clone(), machine: Arc::clone(&self.machine) }
    }

    pub(super) fn status(&self, server: &StoreServer) -> Arc<StatusSource> {
        Arc::new(StatusSource {
            basic: server.basic_status(&self.settings, &self.identity),
            store: self.store.clone(),
            machine: Arc::clone(&self.machine),
            transport: Arc::clone(&self.transport),
            snapshots: Arc::clone(&self.snapshots),
            mq: Arc::clone(&server.mq),
            directory: Arc::clone(&self.directory),
        })
    }

    fn kv_service(&self) -> KvService {
        KvService::new(
            &self.node,
            self.store.clone(),
            Arc::clone(&self.machine),
            Arc::clone(&self.directory),
            self.settings.limits,
            Arc::clone(&self.streams),
        )
    }

    fn with_reflection(&self, routes: Routes) -> Routes {
        let sets = [
            flotilla_client::pb::DESCRIPTORS,
            #[cfg(feature = "mq")]
            flotilla_client::mq::pb::DESCRIPTORS,
            flotilla_placement::pb::DESCRIPTORS,
            flotilla_raftstore::transport::grpc::DESCRIPTORS,
            flotilla_raftstore::witness::pb::DESCRIPTORS,
        ];
        let mut absent = vec![
            "flotilla.kv.v1.Founding",
            "flotilla.placement.v1.Members",
            "flotilla.placement.v1.Survivor",
        ];
        if self.settings.placement_member.is_none() {
            absent.extend(flotilla_placement_server::relay::services());
        }
        flotilla_server::reflection::add(routes, &sets, &absent)
    }

    /// Takes requests from now on.
    pub(super) fn open_for_requests(&self, server: &StoreServer, folder: &StoreDir) {
        let kv = self.kv_service();
        let backup = BackupService::new(&kv, folder.files().clone());
        let metrics = Arc::new(self.metrics(server, &backup));
        server.serve(self.routes(server, kv.clone(), backup, Arc::clone(&metrics)), kv);
        self.owner.on_serving(&self.member.cluster, metrics);
    }

    fn metrics(&self, server: &StoreServer, backup: &BackupService) -> Metrics {
        let own = Registry::new();
        own.register(Box::new(self.snapshots.failures())).expect("it is alone there");
        SessionMetrics::register(Arc::clone(&self.machine), &own).expect("the names are unique");
        let registries = vec![
            self.disk.metrics(),
            self.store.metrics(),
            self.machine.metrics(),
            self.machine.watches().metrics(),
            self.check.metrics(),
            backup.metrics(),
            self.backup_control.metrics(),
            server.connections.metrics(),
            server.mq.metrics(),
            own,
        ];
        Metrics::new(&self.node, registries).expect("names of metrics are valid")
    }

    /// All routes of a store that serves.
    fn routes(
        &self,
        server: &StoreServer,
        kv: KvService,
        backup: BackupService,
        metrics: Arc<Metrics>,
    ) -> Routes {
        let (node, status) = (&self.node, self.status(server));
        let pages = http_pages(node, &server.health, move || status.json(), move || metrics.text());
        let addresses = self.settings.placement.iter().chain([&self.settings.advertise]);
        node.users().start(users::Server {
            address: self.settings.advertise.to_string(),
            cluster: Some(self.member.cluster.clone()),
            seeds: addresses.clone().map(ToString::to_string).collect(),
        });
        let pages = pages.merge(gateway::routes(
            node,
            &server.health,
            self.member.cluster.clone(),
            addresses,
        ));
        let pages = pages.merge(server.mq.routes(Some(self.member.cluster.clone())));
        let pages = pages.merge(server.relay.clone());
        let kv = service::kv_service(kv);
        let admin = service::admin_service(
            node,
            self.store.clone(),
            Arc::clone(&self.machine),
            Arc::clone(&self.directory),
        );
        let recovery = service::recovery_service(
            node,
            self.store.clone(),
            Arc::clone(&self.machine),
            Arc::clone(&self.directory),
        );
        let routes = Routes::from(pages).add_service(server.health.service()).add_service(kv);
        self.with_reflection(routes)
            .add_service(server.identity_service.service())
            .add_service(server.witness.service())
            .add_service(user_service(node))
            .add_service(recovery)
            .add_service(self.check.server())
            .add_service(self.watch.server())
            .add_service(admin)
            .add_service(backup.server())
            .add_service(self.backup_control.server())
            .add_service(self.transport.service())
    }
}
