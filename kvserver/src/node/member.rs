//! The placement member inside a store that was given `--peers`. It has a runtime of its own, since the
//! store's network thread may also run its Raft groups. If the member fails, the process ends.

use super::{FINISH_TIMEOUT, NodeError, RETIRED};
use crate::{PROGRAM, process};
use flotilla_placement::config::Settings;
use flotilla_placement::node::{Node, NodeError as MemberError};
use flotilla_placement::relay;
use flotilla_server::resources::Resources;
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

pub(super) struct PlacementMember {
    runtime: Runtime,
    task: JoinHandle<()>,
    keep_running: oneshot::Sender<()>,
}

pub(super) fn bind(settings: &Settings) -> Result<TcpListener, NodeError> {
    TcpListener::bind(settings.addr.as_str()).map_err(|error| NodeError::Bind {
        address: settings.addr.clone(),
        reason: format!("{error}; a peer also needs the port after that of --addr"),
    })
}

/// The routes by which the store's port serves the requests for its member, if it has one.
pub(super) fn relay(settings: Option<&Settings>) -> Result<relay::Router, NodeError> {
    let Some(Settings { addr, .. }) = settings else { return Ok(relay::Router::new()) };
    // Not the advertised address: this machine may be unable to reach that.
    let local = match addr.as_str().parse::<SocketAddr>() {
        Ok(SocketAddr::V4(any)) if any.ip().is_unspecified() => format!("127.0.0.1:{}", any.port()),
        Ok(SocketAddr::V6(any)) if any.ip().is_unspecified() => format!("[::1]:{}", any.port()),
        _ => addr.to_string(),
    };
    relay::routes(&local).map_err(|reason| NodeError::Bind { address: addr.clone(), reason })
}

impl PlacementMember {
    pub(super) fn start(
        settings: Settings,
        listener: TcpListener,
        resources: Arc<Resources>,
    ) -> Result<Self, NodeError> {
        let mut builder = Builder::new_multi_thread();
        let runtime = builder.worker_threads(2).thread_name("placement").enable_all().build();
        let runtime =
            runtime.map_err(|source| NodeError::Io { what: "starting placement", source })?;
        let (keep_running, stop) = oneshot::channel();
        let task = runtime.spawn(async move {
            match run(&settings, listener, resources, stop).await {
                Ok(()) => {}
                Err(MemberError::Removed { .. }) => process::exit_with_message(
                    "error: this peer was removed from placement: keep its data directory, and start with a new --dir to join again",
                    RETIRED,
                ),
                Err(error) => process::exit_with_message(&format!("error: placement: {error}"), 1),
            }
        });
        Ok(PlacementMember { runtime, task, keep_running })
    }

    /// Hands its leadership over. Blocks.
    pub(super) fn stop(self) {
        drop(self.keep_running);
        self.runtime.block_on(self.task).expect("a member does not panic");
        self.runtime.shutdown_timeout(FINISH_TIMEOUT);
    }
}

async fn run(
    settings: &Settings,
    listener: TcpListener,
    resources: Arc<Resources>,
    mut stop: oneshot::Receiver<()>,
) -> Result<(), MemberError> {
    let on_fatal = Arc::new(|fatal| PROGRAM.exit_on_fatal(&fatal));
    let mut node = tokio::select! {
        node = Node::start(settings, listener, resources, on_fatal) => node?,
        _ = &mut stop => return Ok(()),
    };
    let ended = tokio::select! {
        why = node.excluded() => Err(why),
        _ = stop => Ok(()),
    };
    node.stop().await;
    ended
}
