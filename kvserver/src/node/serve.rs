//! Serves requests until the store is told to stop, and stops it.

use super::caught_up::CaughtUp;
use super::owner::Reloads;
use super::running::RunningStore;
use super::server::StoreServer;
use super::{FINISH_TIMEOUT, NodeError};
use crate::placement_agent::{AgentContext, PlacementAgent, StatsReporter};
use crate::process::Stop;
use crate::queues;
use crate::service::{expire_sessions, raise_restored};
use crate::store_dir::StoreDir;
use flotilla_base::scope::{watched, watched_call};
use flotilla_placement_server::client::PlacementClient;
use flotilla_placement_server::packet_loss;
use flotilla_server::health::{Health, Phase};
use flotilla_server::router::ServerRouter;
use flotilla_server::{describe, planned_stop};
use flotilla_store::kv::local::first_record;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::signal::unix::Signal;
use tokio::sync::oneshot;

/// Time to transfer leaderships before a stop: two attempts for a group, and some more.
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(3);
/// A stop that takes longer is cut short: everything acknowledged is on disk.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// What the owner can ask of a store that serves.
pub(super) struct Requests {
    pub(super) stop: Stop,
    pub(super) describe: Option<Signal>,
    pub(super) reloads: Reloads,
}

impl RunningStore {
    /// Serves requests and sends heartbeats to placement, until a stop is requested or an error
    /// ends it.
    pub(super) async fn serve(
        self,
        mut server: StoreServer,
        client: PlacementClient,
        mut folder: StoreDir,
        Requests { stop, describe, reloads }: Requests,
    ) -> Result<(), NodeError> {
        let (status, files) = (self.status(&server), folder.files().clone());
        describe::on_signal(describe, folder.files().path(), move || {
            Some(files.write(describe::FILE, status.json()))
        });
        self.write_endpoint();
        let stats = StatsReporter::start(
            &self.node,
            Arc::clone(&self.machine),
            self.store.clone(),
            folder.data_dir(),
        )
        .map_err(|source| NodeError::Io { what: "measuring regions", source })?;
        self.open_for_requests(&server, &folder);
        let (suspend, suspension) = oneshot::channel();
        let context = AgentContext {
            client,
            store: self.store.clone(),
            machine: Arc::clone(&self.machine),
            transport: Arc::clone(&self.transport),
            directory: Arc::clone(&self.directory),
            member: self.member.clone(),
            advertise: self.settings.advertise.clone(),
            hold: self.settings.hold_feature_level,
            labels: self.settings.labels.clone(),
            stats,
            start: self.start,
            identity_service: server.identity_service.clone(),
            suspend: Some(suspend),
            witness: server.witness.clone(),
        };
        let agent = PlacementAgent::new(context, folder.peers());
        tracing::info!(
            store = self.member.store.0,
            cluster = self.member.cluster,
            address = %self.settings.addr,
            storage = %self.identity.storage,
            log_engine = %self.identity.log_engine,
            regions = self.store.groups().len(),
            "serving"
        );
        let witness = server.witness.clone();
        let observe = || {
            // Another store may have reported a later time.
            self.machine.set_restore_time(witness.restored_ms());
            (self.store.log_end(), self.transport.features().level())
        };
        let machine = Arc::clone(&self.machine);
        let read_locally = Arc::new(move |keys| first_record(&machine, keys));
        let (checks, mut replicas) = (self.node.enable_caught_up(), CaughtUp::new(&self));
        let age = server.witness.backup_age();
        let raises = raise_restored(&self.store, &self.machine, age);
        let connections = Arc::clone(&server.connections);
        let report_connections = || self.store.set_connections_full(connections.is_rejecting());
        // A panic here is reported before this store is dropped, which waits for its threads.
        let ended = watched(async {
            tokio::select! {
                error = witness.run(observe) => Err(error.into()),
                never = packet_loss::watch(&self.transport, report_connections) => match never {},
                never = expire_sessions(&self.store, &self.machine, &self.directory) => match never {},
                never = self.suspend_on(suspension, &server.health, &server.router) => match never {},
                never = raises => match never {},
                never = self.backup_control.run() => match never {},
                never = queues::start_services(&server.mq, read_locally) => match never {},
                never = checks.answer(async || replicas.check().await) => match never {},
                never = self.check.run() => match never {},
                never = self.follow_reloads(reloads, &connections) => match never {},
                never = self.watch.run() => match never {},
                error = agent.run(&mut folder) => Err(error.into()),
                error = server.mq.run_if_configured() => Err(error.into()),
                reason = &mut server.task => Err(server.server_error(reason)),
                reason = stop.requested() => {
                    tracing::info!(reason, "stopping");
                    Ok(())
                }
            }
        });
        let result = match ended.await {
            Ok(()) => Ok(()),
            Err(error) => Err(self.owner.on_error(error).await),
        };
        self.stop(server, &folder, result.is_ok()).await;
        result
    }

    fn write_endpoint(&self) {
        let settings = &self.settings;
        let placement =
            Vec::from_iter(settings.placement.iter().map(ToString::to_string)).join(",");
        planned_stop::write_endpoint(
            &settings.dir,
            settings.addr.as_str(),
            &placement,
            &settings.tls,
        );
    }

    /// Stops serving clients when `suspension` gives a reason. The process continues, so that it can
    /// report that reason.
    async fn suspend_on(
        &self,
        suspension: oneshot::Receiver<String>,
        health: &Health,
        router: &ServerRouter,
    ) -> Infallible {
        if let Ok(reason) = suspension.await {
            tracing::error!("{reason}");
            health.enter(Phase::Waiting, reason);
            router.suspend();
            self.watch.close();
            self.streams.close().await;
        }
        std::future::pending().await
    }

    /// Transfers leaderships, unless the store ends by an error; answers pending requests; stops
    /// the threads.
    async fn stop(self, server: StoreServer, folder: &StoreDir, orderly: bool) {
        self.owner.on_stopping(STOP_TIMEOUT, orderly);
        server.health.enter(Phase::Stopping, "stopping");
        if orderly {
            let http_calls = server.health.http_calls();
            tokio::join!(self.transfer_leaders(), server.mq.drain(), http_calls.finish());
        }
        // Every request that was accepted is answered: first no new calls are accepted, then the
        // accepted ones are answered, and only then the groups stop.
        server.health.http_calls().begin();
        server.close();
        self.watch.close();
        let _ = tokio::time::timeout(FINISH_TIMEOUT, self.streams.close()).await;
        let store = self.store.clone();
        let answered =
            tokio::task::spawn_blocking(watched_call(move || store.evict_leaders(FINISH_TIMEOUT)))
                .await;
        answered.expect("handing over does not panic");
        let store = self.store.clone();
        let ended = tokio::task::spawn_blocking(watched_call(move || store.shutdown())).await;
        ended.expect("stopping the store does not panic");
        self.machine.watches().save_to(&folder.watch_history());
        server.witness.stop().await;
        self.machine.close();
        self.transport.shutdown();
        let _ = tokio::time::timeout(FINISH_TIMEOUT, server.wait_closed()).await;
        tracing::info!("stopped");
    }

    /// Transfers every leadership to a voter that has caught up, so that clients do not wait for an
    /// election.
    async fn transfer_leaders(&self) {
        let store = self.store.clone();
        let before = store.groups().iter().filter(|view| view.leading).count();
        let handed = tokio::task::spawn_blocking(watched_call(move || {
            store.evict_leaders(HAND_OVER_TIMEOUT)
        }))
        .await;
        let left = handed.expect("handing over does not panic");
        tracing::info!(before, left, "leaderships handed over");
    }
}
