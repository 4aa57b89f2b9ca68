//! The main thread of a member: it starts all parts, does the upkeep, and stops the parts in order.

use super::directory::{DIRECTORY, FIRST_GROUP};
use super::error::{Error, StopSignal, catch};
use super::events::{Callback, Events};
use super::identity::{Identity, LOG_DIR, SNAPSHOTS_DIR, STATE_DIR, cluster_bytes};
use super::machine::Kind;
use super::metrics::Metrics;
use super::network::Network;
use super::replicas::Replicas;
use super::requests::Node;
use super::service::MemberService;
use super::settings::Settings;
use super::tls::Tls;
use super::{admit, first_start, upkeep};
use crate::log::{self, LogOptions};
use crate::simulation;
use crate::transport::grpc::{GrpcConfig, GrpcTransport, tune};
use crate::witness::Witness;
use crate::{
    DiskGauge, LogStore, SnapshotDir, StartError, StateFiles, Store, StoreBuilder, StoreId,
    SystemClock,
};
use flotilla_base::scope::{self, Hooks, Scope};
use prometheus::Registry;
use std::any::Any;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;
use tonic::transport::Server;

/// How long an orderly stop tries to transfer leaderships.
const HANDOVER_MAX: Duration = Duration::from_secs(3);
const NETWORK_THREADS_MAX: usize = 4;

/// What the program's handle needs. It keeps no file open after the member has stopped.
pub(super) struct Started {
    pub node: Weak<Node>,
    pub runtime: Handle,
    pub metrics: Registry,
}

pub(super) struct Launch {
    pub settings: Settings,
    pub kind: Kind,
    pub stop: StopSignal,
    /// Dropped at the very end if the start fails. The reason is then in `stop`.
    pub started: Option<oneshot::Sender<Started>>,
    /// The simulator starts no threads.
    pub start_store: fn(StoreBuilder) -> Result<Store, StartError>,
}

/// The parts that need an explicit stop.
#[derive(Default)]
pub(super) struct Parts {
    pub transport: Option<Arc<GrpcTransport>>,
    pub store: Option<Store>,
    pub witness: Option<Witness>,
}

impl Hooks for StopSignal {
    fn enter(&self) -> Box<dyn Any> {
        Box::new(())
    }

    fn on_panic(&self, what: String) {
        self.raise(Error::Failed(format!("panic in {what}")));
    }
}

fn text(error: impl ToString) -> String {
    error.to_string()
}

impl Launch {
    /// Returns when all threads of the member have ended.
    pub fn run(mut self, callback: Callback) {
        let (events, deliver) = Events::new(callback, self.stop.clone());
        let thread = std::thread::Builder::new().name("member-events".to_owned()).spawn(deliver);
        let ran = thread.as_ref().map_err(text).and_then(|_| self.run_parts(&events));
        if let Err(reason) = ran {
            self.stop.raise(Error::Start(reason));
        }
        events.close();
        let _ = thread.map(std::thread::JoinHandle::join);
    }

    /// Checks the settings, and locks the directory.
    pub fn open(&mut self) -> Result<Arc<Identity>, String> {
        self.settings.validate(self.kind.is_log)?;
        if self.kind.is_log {
            // Retention and the disk limit the log.
            self.settings.raft.log_bytes_max = u64::MAX;
        }
        Identity::open(&self.settings).map(Arc::new)
    }

    fn run_parts(&mut self, events: &Events) -> Result<(), String> {
        let identity = self.open()?;
        let scope = Scope::new(self.stop.clone());
        let own = Arc::clone(&scope);
        let runtime = Builder::new_multi_thread()
            .worker_threads(flotilla_base::cores::count().div_ceil(2).min(NETWORK_THREADS_MAX))
            .thread_name("member-network")
            .on_thread_start(move || own.member().enter())
            .on_thread_stop(scope::leave)
            .enable_all()
            .build()
            .map_err(text)?;
        scope.member().enter();
        let (stop, mut parts) = (self.stop.clone(), Parts::default());
        let until_stop = async {
            simulation::select! {
                reason = stop.raised() => reason,
                ended = self.serve(&identity, events, &mut parts) => ended.unwrap_or_else(Error::Start),
            }
        };
        let reason = catch("the member", || runtime.block_on(until_stop));
        let reason = reason.unwrap_or_else(Error::Failed);
        stop.raise(reason.clone());
        match (&reason, &parts.store) {
            (Error::Closed, Some(store)) => _ = store.evict_leaders(HANDOVER_MAX),
            (Error::Failed(_), _) => scope.halt(),
            _ => {}
        }
        parts.transport.iter().for_each(|transport| transport.shutdown());
        events.close();
        if let (Some(store), Some(witness)) = (&parts.store, &parts.witness) {
            admit::note_members(store, &identity, witness);
        }
        // The store's threads use the runtime, and the directory stays locked until all have ended.
        parts.store.iter().for_each(Store::shutdown);
        if let (Some(Error::Closed), Some(witness)) = (stop.reason(), &parts.witness) {
            runtime.block_on(witness.stop());
        }
        scope::close();
        drop((parts, runtime));
        scope::close_and_wait();
        scope::leave();
        Ok(())
    }

    /// The error is that of the start. The value is why the running member must stop.
    pub async fn serve(
        &mut self,
        identity: &Arc<Identity>,
        events: &Events,
        parts: &mut Parts,
    ) -> Result<Error, String> {
        let settings = &self.settings;
        let tls = settings.tls_dir.as_ref().map(|dir| Tls::open(dir, &settings.tls_name));
        let network = Network::new(tls.transpose()?);
        let address = settings.listen_address();
        let mut incoming = network.listen(address).await.map_err(|error| {
            format!("listen on {address}: {error}; set `listen` to a free port of this machine")
        })?;
        let (create, node) = (settings.create.clone(), Arc::default());
        let dial = network.clone();
        let witness = Witness::load(identity.files(), move |to| dial.channel(to).ok());
        let witness = witness.map_err(text)?;
        let service = MemberService { identity: Arc::clone(identity), create, node };
        let server =
            || tune(Server::builder()).add_service(service.server()).add_service(witness.service());
        if identity.record().cluster().is_none() {
            simulation::select! {
                entered = first_start::enter_cluster(settings, identity, &network) => entered?,
                ended = server().serve_with_incoming(&mut incoming) => {
                    return Err(format!("the server has ended: {ended:?}"));
                }
            }
        }
        let transport = self.start_transport(identity, &network)?;
        parts.transport = Some(Arc::clone(&transport));
        let server = server().add_service(transport.service());
        let server = tokio::spawn(server.serve_with_incoming(incoming));
        let (dir, options) = (settings.dir.join(LOG_DIR), LogOptions { sync: settings.sync });
        let log = match self.kind.is_log {
            true => log::open_for_retention(&dir, &options),
            false => log::open(&dir, None, options).map(|(log, _)| log),
        };
        let log = log.map_err(text)?;
        admit::admit(settings, identity, &witness, log.end()).await?;
        let node = self.start_node(identity, events, network, &transport, log, parts).await?;
        parts.witness = Some(witness.clone());
        let _ = service.node.set(Arc::clone(&node));
        let (runtime, metrics) = (Handle::current(), node.store.metrics());
        if let Some(started) = self.started.take() {
            let _ = started.send(Started { node: Arc::downgrade(&node), runtime, metrics });
        }
        let disk = DiskGauge::new(vec![self.settings.dir.clone()], None);
        Ok(simulation::select! {
            reason = upkeep::run(&node, &transport, disk, &self.settings) => reason,
            reason = admit::exchange_progress(&node.store, identity, &witness) => reason,
            ended = server => Error::Failed(format!("the server has ended: {ended:?}")),
        })
    }

    /// It refuses the messages of Raft until the store runs.
    fn start_transport(
        &self,
        identity: &Identity,
        network: &Network,
    ) -> Result<Arc<GrpcTransport>, String> {
        let (Settings { id, raft, .. }, record) = (&self.settings, identity.record());
        let cluster = record.cluster().ok_or("the other member has named no cluster")?;
        let election_timeout_ms = raft.tick_interval_ms * raft.election_ticks as u64;
        let config = GrpcConfig { election_timeout_ms, ..GrpcConfig::default() };
        let transport =
            GrpcTransport::new(config, cluster, StoreId((*id).into()), Handle::current());
        let transport = transport.map_err(text)?;
        transport.set_connector(network.dialer());
        transport.set_start(record.starts);
        Ok(transport)
    }

    async fn start_node(
        &self,
        identity: &Arc<Identity>,
        events: &Events,
        network: Network,
        transport: &Arc<GrpcTransport>,
        log: Arc<dyn LogStore>,
        parts: &mut Parts,
    ) -> Result<Arc<Node>, String> {
        let (Settings { dir, id, raft, .. }, record) = (&self.settings, identity.record().clone());
        let (own, founders) = (StoreId((*id).into()), record.founders.len() as u32);
        let metrics = Metrics::new().map_err(text)?;
        let replicas = Replicas::new(self.kind, events.clone(), metrics.clone());
        let replicas = StateFiles::open(&dir.join(STATE_DIR), replicas).map_err(text)?;
        let stop = self.stop.clone();
        let builder = StoreBuilder {
            config: raft.clone(),
            store: own,
            clock: Arc::new(SystemClock),
            transport: transport.clone(),
            log: Arc::clone(&log),
            snapshots: SnapshotDir::open(&dir.join(SNAPSHOTS_DIR)).map_err(text)?,
            state_machine: replicas.clone(),
            on_fatal: Arc::new(move |fatal| {
                scope::current().inspect(|scope| scope.halt());
                stop.raise(Error::Failed(fatal.to_string()));
            }),
            seed: simulation::random(),
        };
        let store = parts.store.insert((self.start_store)(builder).map_err(text)?).clone();
        if !record.has_log && *id <= founders {
            for group in [DIRECTORY, FIRST_GROUP] {
                upkeep::create_replica(&store, group, 1..=founders, *id).await.map_err(text)?;
            }
        }
        // This is durable before the first message of Raft arrives.
        identity.record().has_log = true;
        identity.save()?;
        transport.set_inbound(Arc::new(store.clone()));

        metrics.register(&store.metrics()).map_err(text)?;
        let node = Node {
            id: *id,
            start: record.starts,
            founders,
            cluster: record.cluster().map(cluster_bytes).unwrap_or_default(),
            timeout: Duration::from_millis(self.settings.timeout_ms),
            command_bytes_max: raft.command_bytes_max,
            metrics,
            store,
            log,
            replicas,
            identity: Arc::clone(identity),
            network,
            writers: Default::default(),
            appenders: Default::default(),
        };
        Ok(Arc::new(node))
    }
}
