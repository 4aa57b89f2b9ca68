//! The server on a store's port, which answers from the start of the process on.

use super::NodeError;
use super::open::table_bytes_max;
use crate::config::{Address, Settings};
use crate::metrics::Metrics;
use crate::placement_agent::IdentityService;
use crate::queues::Host;
use crate::service::{ADMIN_SERVICE, KV_SERVICE, KvService, NotServingKv};
use crate::status::BasicStatus;
use crate::store_dir::Identity;
use flotilla_client::pb::kv_server::KvServer;
use flotilla_placement_server::relay;
use flotilla_raftstore::witness::Witness;
use flotilla_server::connections::Connections;
use flotilla_server::context::NodeContext;
use flotilla_server::health::{Health, Phase};
use flotilla_server::hosts::AllowedHosts;
use flotilla_server::http_pages;
use flotilla_server::router::ServerRouter;
use std::net::TcpListener;
use std::sync::Arc;
use std::time::Instant;
use tokio::sync::watch;
use tokio::task::{JoinError, JoinHandle};
use tonic::service::Routes;

/// How a server ends.
type ServerEnd = Result<Result<(), tonic::transport::Error>, JoinError>;

/// The running server of the port.
pub(super) struct StoreServer {
    pub(super) health: Health,
    begun: Instant,
    pub(super) connections: Arc<Connections>,
    pub(super) identity_service: IdentityService,
    pub(super) witness: Witness,
    pub(super) mq: Arc<Host>,
    pub(super) router: ServerRouter,
    /// With `--peers`: the routes that lead to the placement member of this process.
    pub(super) relay: relay::Router,
    address: Address,
    close: watch::Sender<bool>,
    pub(super) task: JoinHandle<Result<(), tonic::transport::Error>>,
}

impl StoreServer {
    /// Answers on `listener` from now on: pages, and refusals for everything else.
    pub(super) fn open(
        node: &Arc<NodeContext>,
        settings: &Settings,
        listener: TcpListener,
        identity: &Identity,
        witness: Witness,
    ) -> Result<StoreServer, NodeError> {
        let address = settings.addr.clone();
        let listener = tokio::net::TcpListener::from_std(listener)
            .map_err(|e| NodeError::Serve { address: address.clone(), reason: e.to_string() })?;
        let cluster =
            settings.placement.iter().chain([&settings.advertise]).map(Address::to_string);
        let name = settings.advertise.to_string();
        let mq = Host::bind(node, name, settings.mq.clone(), cluster.collect())?;
        let connections = Connections::new(settings.server.connections_max, node);
        let health = Health::new(&[KV_SERVICE, ADMIN_SERVICE]);
        let begun = Instant::now();
        let status = Arc::new(basic_status(settings, identity, &health, begun));
        let metrics = Metrics::new(node, vec![connections.metrics()]);
        let metrics = Arc::new(metrics.expect("names of metrics are valid"));
        let pages = http_pages(node, &health, move || status.json(), move || metrics.text());
        let relay = super::member::relay(node, settings.placement_member.as_ref())?;
        let pages = pages.merge(relay.clone());
        let identity_service = IdentityService::default();
        let pages = Routes::from(pages).add_service(KvServer::new(NotServingKv(health.clone())));
        let pages = pages.add_service(identity_service.service()).add_service(witness.service());
        flotilla_server::budget::add_descriptors(flotilla_placement::pb::DESCRIPTORS);
        flotilla_server::budget::add_descriptors(flotilla_raftstore::witness::pb::DESCRIPTORS);
        let router = ServerRouter::new(node, &health, pages);
        let own = settings.placement.iter().chain([&settings.addr, &settings.advertise]);
        router.allow_hosts(AllowedHosts::new(own, &settings.allowed_hosts));
        let streams_max = Some(settings.server.streams_max);
        let (close, task) = router.serve(connections.accept(listener), streams_max);
        Ok(StoreServer {
            health,
            begun,
            connections,
            identity_service,
            witness,
            mq,
            router,
            relay,
            address,
            close,
            task,
        })
    }

    /// The facts about the store that are known by now.
    pub(super) fn basic_status(&self, settings: &Settings, identity: &Identity) -> BasicStatus {
        basic_status(settings, identity, &self.health, self.begun)
    }

    /// Takes requests from now on.
    pub(super) fn serve(&self, routes: Routes, kv: KvService) {
        self.router.set_relay(kv.relay(self.health.http_calls()));
        kv.set_shortcuts(&self.router);
        self.router.set_routes(routes);
        self.health.enter(Phase::Serving, "serving");
    }

    /// The error for a server that has ended although nobody closed it.
    pub(super) fn server_error(&self, ended: ServerEnd) -> NodeError {
        let reason = match ended {
            Ok(Ok(())) => "the server ended by itself".to_owned(),
            Ok(Err(error)) => std::error::Error::source(&error)
                .map_or_else(|| error.to_string(), |cause| format!("{error}: {cause}")),
            Err(error) => error.to_string(),
        };
        NodeError::Serve { address: self.address.clone(), reason }
    }

    /// Accepts no new connections from now on, and tells open ones that the server ends.
    pub(super) fn close(&self) {
        self.close.send_replace(true);
    }

    /// Waits until every connection has ended.
    pub(super) async fn wait_closed(self) {
        if !self.task.is_finished() {
            // Its result does not matter any more.
            let _ = self.task.await;
        }
    }
}

fn basic_status(
    settings: &Settings,
    identity: &Identity,
    health: &Health,
    begun: Instant,
) -> BasicStatus {
    BasicStatus {
        health: health.clone(),
        member: identity.member.clone(),
        address: settings.advertise.to_string(),
        storage: identity.storage,
        log_engine: identity.log_engine,
        log_sync: settings.log.sync,
        kv_table_bytes_max: table_bytes_max(identity.storage, settings),
        pipeline: settings.raft.pipeline,
        hold_feature_level: settings.hold_feature_level,
        begun,
    }
}
