//! One store process from start to stop, in steps ([`Phase`] names them for probes).
//!
//! 1. Bind the port: a second process on it ends here, before anything is touched. Lock the folder.
//!    With `--peers`, start a placement member (`member.rs`).
//! 2. Answer on the port (`server.rs`): pages, and refusals for everything else.
//! 3. Open log and data (`open.rs`).
//! 4. Ask the other stores whether the data directory is an old copy (`admit.rs`).
//!    Have placement confirm the start (`confirm.rs`): who the store is, and that its folder is its newest state.
//! 5. Recover the groups and run them (`running.rs`).
//! 6. Serve, until a signal ends it (`serve.rs`): transfer leaderships, answer pending requests,
//!    stop the threads.

mod admit;
mod caught_up;
mod confirm;
mod core_waits;
mod member;
mod open;
mod reload;
mod running;
mod serve;
mod server;

use crate::config::{Address, Settings};
use crate::engine::OpenError;
use crate::folder::Folder;
use crate::kv::KvStateMachine;
use crate::placement_agent::AgentError;
use crate::process::{self, Stop};
use confirm::confirm;
use flotilla_client::mq::MqError;
use flotilla_placement::client::PlacementClient;
use flotilla_placement::witness::{RolledBack, Witness};
use flotilla_raftstore::{Fatal, LogError, StartError, Store};
use flotilla_server::describe;
use flotilla_server::folder::FolderError;
use flotilla_server::health::Phase;
use flotilla_server::resources::Resources;
use member::PlacementMember;
use open::OpenedStore;
use running::RunningStore;
use server::StoreServer;
use std::net::TcpListener;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::{Builder, Runtime};

pub use reload::enable_reload;

/// The exit code of a store whose folder must never start again: supervisors must not restart it.
pub const RETIRED: u8 = 4;
/// Time for tasks that still run when all requests are answered.
const FINISH_TIMEOUT: Duration = Duration::from_millis(500);

/// Why the store does not run (any more), in one line.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    /// The port is taken or the address is not this machine's.
    #[error("address {address} cannot be used: {reason}")]
    Bind {
        /// As given.
        address: Address,
        /// What to do.
        reason: String,
    },
    /// The TLS directory cannot be used.
    #[error("TLS: {0}")]
    Tls(String),
    /// The data folder cannot be used.
    #[error(transparent)]
    Folder(#[from] FolderError),
    /// The data folder must never start again.
    #[error("{0}")]
    Retired(String),
    /// Another store has proved a rollback while this one ran.
    #[error(transparent)]
    RolledBack(#[from] RolledBack),
    /// The log cannot be opened.
    #[error("{0}; nothing was changed")]
    Log(#[from] LogError),
    /// The data cannot be opened.
    #[error("{0}; the store does not start")]
    Open(#[from] OpenError),
    /// The data cannot be read.
    #[error("{0}; the store does not start")]
    Engine(#[from] Fatal),
    /// The engine of the Raft groups does not start.
    #[error("{0}; the store does not start")]
    Start(#[from] StartError),
    /// Placement refuses this store.
    #[error("{0}")]
    Placement(#[from] AgentError),
    /// The port broke while serving.
    #[error("serving on {address}: {reason}")]
    Serve {
        /// The address.
        address: Address,
        /// All causes.
        reason: String,
    },
    /// The metadata services of message queues cannot start.
    #[error("{}", .0.message)]
    Mq(#[from] MqError),
    /// The system refused.
    #[error("{what}: {source}")]
    Io {
        /// What was tried.
        what: &'static str,
        /// The system's answer.
        source: std::io::Error,
    },
}

/// The parts of a store that a program which embeds it uses. Cheap to clone.
#[derive(Clone)]
pub struct Embedded {
    /// Takes commands ([`crate::kv::command::Command`], encoded) and read barriers, by group.
    pub store: Store,
    /// Knows the regions, with the group and epoch of each.
    pub machine: Arc<KvStateMachine>,
}

/// Runs a store until it is told to stop. Blocks.
pub fn run(settings: Settings) -> Result<(), NodeError> {
    run_embedded(settings, |_| {})
}

/// As [`run`], in a program that also uses the store from inside. `embedder` is called once, when
/// the groups are recovered and just before requests are taken; it must not block.
///
/// The signals that stop a store are those of the whole process. If a stop takes too long, or is
/// requested while the store still opens or recovers, the process ends at once, with a line that
/// says so. Nothing acknowledged is lost by that.
pub fn run_embedded(settings: Settings, embedder: impl FnOnce(Embedded)) -> Result<(), NodeError> {
    flotilla_server::start_security(&settings.tls, Some(&settings.dir)).map_err(NodeError::Tls)?;
    run_secured(settings, embedder)
}

/// As [`run_embedded`], in a process that has already started TLS.
pub(crate) fn run_secured(
    settings: Settings,
    embedder: impl FnOnce(Embedded),
) -> Result<(), NodeError> {
    flotilla_server::caught_up::enable();
    let listener = bind(&settings.addr)?;
    let member_port = settings.placement_member.as_ref().map(member::bind).transpose()?;
    let folder = Folder::open(&settings.dir, settings.storage, settings.log.engine)?;
    let resources = Arc::<Resources>::default();
    resources.configure(settings.memory_budget_mib);
    *reload::NODE.lock() = Arc::downgrade(&resources);
    let member = settings.placement_member.clone().zip(member_port);
    let start = |(settings, port)| PlacementMember::start(settings, port, Arc::clone(&resources));
    let member = member.map(start).transpose()?;
    let runtime = runtime(settings.server.worker_threads)
        .map_err(|source| NodeError::Io { what: "starting the runtime", source })?;
    let result = runtime.block_on(run_store(settings, listener, folder, resources, embedder));
    // Blocking calls may still run; nothing is lost if they are cut off.
    runtime.shutdown_timeout(FINISH_TIMEOUT);
    if let Some(member) = member {
        member.stop();
    }
    result
}

/// With one thread, the caller's own.
fn runtime(threads: usize) -> std::io::Result<Runtime> {
    let mut builder = match threads {
        1 => Builder::new_current_thread(),
        _ => Builder::new_multi_thread(),
    };
    builder.worker_threads(threads).thread_name("net").enable_all().build()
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
    settings: Settings,
    listener: TcpListener,
    folder: Folder,
    resources: Arc<Resources>,
    embedder: impl FnOnce(Embedded),
) -> Result<(), NodeError> {
    let stop = process::ignore_hangups().and_then(|()| Stop::listen());
    let stop = stop.map_err(|source| NodeError::Io { what: "signals", source })?;
    let describe =
        describe::listen().map_err(|source| NodeError::Io { what: "signals", source })?;
    let placement = settings.placement.iter().map(Address::to_string).collect::<Vec<_>>();
    let client = PlacementClient::connect(placement.clone()).map_err(AgentError::Address)?;
    let witness = Witness::load(folder.files())?;
    let server = StoreServer::open(&settings, listener, folder.identity(), witness, &resources)?;

    let own = settings.clone();
    let mut opened = run_blocking(&stop, move || OpenedStore::new(&own, folder, resources)).await?;

    let waits = format!("waiting for placement at {}", placement.join(", "));
    server.health.enter(Phase::Waiting, waits);
    let confirmed = tokio::select! {
        confirmed = confirm(&client, &mut opened, &settings, &server) => confirmed?,
        _ = stop.requested() => return Ok(()),
    };

    server.health.enter(Phase::Recovering, "recovering its groups");
    let (running, folder) =
        run_blocking(&stop, move || RunningStore::run(settings, confirmed, opened)).await?;
    embedder(running.embedded());
    running.serve(server, client, folder, &stop, describe).await
}

/// Runs blocking work on another thread, so that the port answers meanwhile. A stop does not wait
/// for it: nothing is served yet, and the next start recovers as after a power cut.
async fn run_blocking<T: Send + 'static>(
    stop: &Stop,
    work: impl FnOnce() -> T + Send + 'static,
) -> T {
    tokio::select! {
        done = tokio::task::spawn_blocking(work) => done.expect("a start does not panic"),
        reason = stop.requested() => {
            tracing::info!(reason, "stopping before anything was served");
            process::exit(0)
        }
    }
}
