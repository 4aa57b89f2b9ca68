//! Takes over from RocketMQ's name servers and controller (`migration.proto`). It only reads them.
//!
//! 1. `config` copies the KV configuration and the name server settings.
//! 2. `sets` copies the members of the broker sets. The gates then follow the old controller until the
//!    brokers have moved (`election/takeover.rs`).
//! 3. `routes` compares the old routes with the registry.

mod config;
mod routes;
mod sets;

use crate::context::Context;
use crate::election::Election;
use crate::registry::Registry;
use crate::rocketmq::broker_sets::{self, BrokerSets};
use crate::rocketmq::remoting::Command;
use crate::rpc::Methods;
use crate::{keys, memory};
use flotilla_client::mq::{MqError, MqResult, MqStream, pb};
use flotilla_server::budget::Charge;
use futures::StreamExt;
use serde::de::DeserializeOwned;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, mpsc};
use tokio_stream::wrappers::ReceiverStream;

const TIMEOUT: Duration = Duration::from_secs(5);
/// Of name servers, of controllers and of namespaces in one request.
const LIST_MAX: usize = 32;
/// Calls at a time in one server.
const CALLS_MAX: usize = 2;
const DETAIL_CHARS_MAX: usize = 1_000;

const COPIED: &str = "copied";
const SAME: &str = "same";
const WAITING: &str = "waiting";
const DIFFERS: &str = "differs";

pub struct Migrations {
    context: Context,
    registry: Arc<Registry>,
    election: Arc<Election>,
    calls: Arc<Semaphore>,
}

/// One call, with its connection to the old name server.
struct Migration {
    service: Arc<Migrations>,
    request: pb::MigrateClusterRequest,
    old: BrokerSets,
    /// The other old name servers. They are independent, so each can have items and brokers of its own.
    others: Vec<BrokerSets>,
    caller: mpsc::Sender<MqResult<pb::MigrationItem>>,
}

impl Migrations {
    pub fn start(
        context: &Context,
        methods: &mut Methods,
        registry: &Arc<Registry>,
        election: &Arc<Election>,
    ) {
        let migrations = Arc::new(Migrations {
            context: context.clone(),
            registry: Arc::clone(registry),
            election: Arc::clone(election),
            calls: Arc::new(Semaphore::new(CALLS_MAX)),
        });
        methods.stream(&migrations, Migrations::migrate);
        methods.unary(&migrations, Migrations::put_config);
    }

    async fn migrate(
        self: Arc<Self>,
        request: pb::MigrateClusterRequest,
    ) -> MqResult<MqStream<pb::MigrationItem>> {
        check_list("name_servers", &request.name_servers, 1)?;
        check_list("controllers", &request.controllers, 0)?;
        check_list("namespaces", &request.namespaces, 0)?;
        let permit = Arc::clone(&self.calls).try_acquire_owned().map_err(|_| {
            MqError::busy(format!("this server runs {CALLS_MAX} migrations: try later"))
        })?;
        let (caller, items) = mpsc::channel(1);
        self.context.clone().spawn(async move {
            let _permit = permit;
            let run = async {
                let pb::MigrateClusterRequest { name_servers, cluster, .. } = &request;
                let (mut others, failures) =
                    broker_sets::read_all(name_servers, cluster, &self.context).await?;
                let old = others.remove(0);
                let (service, caller) = (self, caller.clone());
                let mut migration = Migration { service, request, old, others, caller };
                for failure in failures {
                    let detail = format!("a name server was not read: {failure}");
                    migration.report("config", "", WAITING, &detail).await?;
                }
                migration.copy_settings().await?;
                migration.copy_config().await?;
                migration.copy_sets().await?;
                migration.compare_routes().await
            };
            // Every step can be repeated, so the migration may stop anywhere when its caller has gone.
            tokio::select! {
                ended = run => {
                    if let Err(error) = ended {
                        _ = caller.send(Err(error)).await;
                    }
                }
                () = caller.closed() => {}
            }
        });
        Ok(ReceiverStream::new(items).boxed())
    }

    async fn put_config(
        self: Arc<Self>,
        request: pb::PutNameServerConfigRequest,
    ) -> MqResult<pb::PutNameServerConfigResponse> {
        config::store(&self.registry, &request.namespace, &request.items).await?;
        Ok(pb::PutNameServerConfigResponse {})
    }
}

impl Migration {
    /// Fails if the caller has gone, which ends the migration.
    async fn report(&self, kind: &str, name: &str, outcome: &str, detail: &str) -> MqResult<()> {
        let item = pb::MigrationItem {
            kind: kind.to_owned(),
            name: name.chars().take(DETAIL_CHARS_MAX).collect(),
            outcome: outcome.to_owned(),
            detail: detail.chars().take(DETAIL_CHARS_MAX).collect(),
        };
        self.caller.send(Ok(item)).await.map_err(|_| MqError::unavailable("the caller has gone"))
    }
}

/// The body of a successful response, and the charge for its memory.
fn decode<T: DeserializeOwned>(context: &Context, response: Command) -> MqResult<(T, Charge)> {
    let response = response.ok()?;
    let charge = memory::for_decoding(context.budget(), &response.body)?;
    Ok((response.json()?, charge))
}

fn check_list(field: &str, list: &[String], least: usize) -> MqResult<()> {
    if !(least..=LIST_MAX).contains(&list.len()) {
        let count = list.len();
        return Err(MqError::invalid(format!("{field} has {count}: give {least} to {LIST_MAX}")));
    }
    list.iter().try_for_each(|text| keys::name(field, text).map(drop))
}
