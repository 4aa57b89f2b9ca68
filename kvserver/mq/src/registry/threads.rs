//! Keeps long work off the services' thread.

use flotilla_base::scope::watched_call;
use flotilla_client::mq::{MqError, MqResult};

/// Runs work that grows with the number of topics away from the services' thread.
pub async fn off_thread<T: Send + 'static>(
    work: impl FnOnce() -> MqResult<T> + Send + 'static,
) -> MqResult<T> {
    let ended = tokio::task::spawn_blocking(watched_call(work)).await;
    ended.map_err(|_| MqError::unavailable("this server is stopping"))?
}
