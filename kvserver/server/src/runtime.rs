//! The Tokio runtimes of a node. Their threads belong to the scope of the thread that builds them.

use flotilla_base::{pause, scope};
use std::io;
use std::sync::Arc;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::oneshot;

/// A runtime with `workers` threads. With 1, that is the thread that calls `block_on`.
pub fn build(name: &str, workers: usize) -> io::Result<Runtime> {
    let mut builder = match workers {
        1 => Builder::new_current_thread(),
        _ => Builder::new_multi_thread(),
    };
    // A handle keeps these hooks, and the scope keeps handles.
    if let Some(scope) = scope::current().as_ref().map(Arc::downgrade) {
        builder.on_thread_stop(scope::leave).on_thread_start(move || {
            if let Some(scope) = scope.upgrade() {
                scope.member().enter();
            }
        });
    }
    builder.on_thread_park(pause::before_park);
    builder.worker_threads(workers).thread_name(name).enable_all().build()
}

/// A runtime on one thread of its own, which runs until its node ends.
pub fn start(name: &str) -> io::Result<Handle> {
    let (stop, stopped) = oneshot::channel();
    let (built, handle) = std::sync::mpsc::channel();
    let own_name = name.to_owned();
    // The thread builds it: if the thread cannot start, an asynchronous caller must not drop a runtime.
    scope::spawn_thread(name, move || match build(&own_name, 1) {
        Err(error) => drop(built.send(Err(error))),
        Ok(runtime) => {
            let _ = built.send(Ok(runtime.handle().clone()));
            runtime.block_on(async {
                // A server program has no scope, and so drops the sender at once.
                if stopped.await.is_err() {
                    std::future::pending().await
                }
            });
        }
    })?;
    scope::defer(move || _ = stop.send(()));
    handle.recv().map_err(io::Error::other)?
}
