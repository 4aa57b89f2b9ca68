//! The steps of a store's life, in their order. `kvserver run` and an embedded node both call [`run`].

use super::confirm::confirm;
use super::member::{self, PlacementMember};
use super::open::OpenedStore;
use super::owner::{Abort, Owner, Reloads};
use super::running::RunningStore;
use super::serve::Requests;
use super::server::StoreServer;
use super::{Embedded, FINISH_TIMEOUT, NodeError, refuse_old_cluster};
use crate::config::{Address, Settings};
use crate::placement_agent::AgentError;
use crate::process::Stop;
use crate::store_dir::StoreDir;
use flotilla_base::scope::{self, watched, watched_call};
use flotilla_placement_server::client::PlacementClient;
use flotilla_placement_server::witness;
use flotilla_server::context::NodeContext;
use flotilla_server::health::Phase;
use flotilla_server::{describe, runtime};
use std::net::TcpListener;
use std::sync::Arc;

/// A store whose port and data directory are taken.
struct Claimed {
    settings: Settings,
    listener: TcpListener,
    folder: StoreDir,
    node: Arc<NodeContext>,
    reloads: Reloads,
}

/// Runs the store of `node` on the calling thread, until `owner` stops or aborts it.
pub(crate) fn run(
    node: Arc<NodeContext>,
    settings: Settings,
    reloads: Reloads,
    owner: Arc<dyn Owner>,
    embedder: impl FnOnce(Embedded),
) -> Result<(), NodeError> {
    node.record_settings(&settings);
    node.configure(settings.slow_request_ms, settings.memory_budget_mib);
    node.enable_caught_up();
    refuse_old_cluster(&node, &settings).map_err(AgentError::OldCluster)?;
    let listener = bind(&settings.addr)?;
    let member_port = settings.placement_member.as_ref().map(member::bind).transpose()?;
    let folder = StoreDir::open(&settings.dir, settings.storage, settings.log.engine)?;
    owner.on_locked(folder.lock());
    settings.mq.protect_key_file().map_err(NodeError::Tls)?;
    node.users().save_first_mark(false).map_err(folder.files().failed("writing", "roles"))?;
    let runtime = runtime::build("net", settings.server.worker_threads)
        .map_err(|source| NodeError::Io { what: "starting the runtime", source })?;
    let member = settings.placement_member.clone().zip(member_port);
    let start = |(settings, port)| PlacementMember::start(&node, settings, port, &owner);
    let member = member.map(start).transpose()?;
    let claimed = Claimed { settings, listener, folder, node, reloads };
    let mut store = Box::pin(watched(run_store(claimed, &owner, embedder)));
    let result = runtime.block_on(async {
        tokio::select! {
            result = &mut store => result,
            () = owner.aborted() => Ok(()),
        }
    });
    let handle = runtime.handle().clone();
    // Blocking calls may still run; nothing is lost if they are cut off.
    runtime.shutdown_timeout(FINISH_TIMEOUT);
    if let Some(member) = member {
        member.stop(&*owner);
    }
    // The parts of an aborted store wait for their threads when they are dropped. So the long work of
    // those threads is cancelled first.
    scope::close();
    let _context = handle.enter();
    drop(store);
    result
}

fn bind(address: &Address) -> Result<TcpListener, NodeError> {
    let failed = |e: std::io::Error| {
        let reason = match e.kind() {
            std::io::ErrorKind::AddrInUse => {
                "the port is in use by another process; stop it or choose another --addr".to_owned()
            }
            _ => format!("{e}; --addr must be an address of this machine"),
        };
        NodeError::Bind { address: address.clone(), reason }
    };
    let listener = TcpListener::bind(address.as_str()).map_err(failed)?;
    listener.set_nonblocking(true).map_err(failed)?;
    Ok(listener)
}

async fn run_store(
    Claimed { settings, listener, folder, node, reloads }: Claimed,
    owner: &Arc<dyn Owner>,
    embedder: impl FnOnce(Embedded),
) -> Result<(), NodeError> {
    let stop = owner.listen(&node).map_err(|source| NodeError::Io { what: "signals", source })?;
    let describe =
        describe::listen(&node).map_err(|source| NodeError::Io { what: "signals", source })?;
    let placement = settings.placement.iter().map(Address::to_string).collect::<Vec<_>>();
    let client = PlacementClient::connect(placement.clone(), node.credentials())
        .map_err(AgentError::Address)?;
    let witness = witness::load(&node, folder.files())?;
    let server = StoreServer::open(&node, &settings, listener, &folder.identity(), witness)?;
    owner.on_open(&server.health);

    let (own, resources) = (settings.clone(), Arc::clone(node.resources()));
    let open = move || OpenedStore::new(&own, folder, resources);
    let mut opened = run_blocking(&stop, &**owner, open).await?;

    let waits = format!("waiting for placement at {}", placement.join(", "));
    server.health.enter(Phase::Waiting, waits);
    let confirmed = tokio::select! {
        confirmed = confirm(&client, &mut opened, &settings, &server) => confirmed?,
        _ = stop.requested() => return Ok(()),
    };

    server.health.enter(Phase::Recovering, "recovering its groups");
    let own = Arc::clone(owner);
    let recover = move || RunningStore::run(node, settings, confirmed, opened, own);
    let (running, folder) = run_blocking(&stop, &**owner, recover).await?;
    embedder(running.embedded());
    running.serve(server, client, folder, Requests { stop, describe, reloads }).await
}

/// Runs blocking work on another thread, so that the port answers meanwhile. A stop does not wait
/// for it: nothing is served yet, and the next start recovers as after a power cut.
async fn run_blocking<T: Send + 'static>(
    stop: &Stop,
    owner: &dyn Owner,
    work: impl FnOnce() -> T + Send + 'static,
) -> T {
    tokio::select! {
        done = tokio::task::spawn_blocking(watched_call(work)) => done.expect("a start does not panic"),
        reason = stop.requested() => {
            tracing::info!(reason, "stopping before anything was served");
            owner.abort(Abort::StoppedEarly);
            std::future::pending().await
        }
    }
}
