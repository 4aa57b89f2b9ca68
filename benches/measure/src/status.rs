//! Reads a server's `/status` and `/metrics` .

use crate::access;
use flotilla_harness::{http, secure};
use serde_json::Value;
use std::time::Duration;

const ANSWER_MAX: Duration = Duration::from_secs(3);

/// The status of the server at `address`; `None` if it does not answer in time.
pub async fn read(address: &str) -> Option<Value> {
    let body = get(address, "/status").await?;
    serde_json::from_str(&body).ok()
}

/// The replicas in a store's status.
#[must_use]
pub fn replicas(status: &Value) -> &[Value] {
    status["regions"].as_array().map(Vec::as_slice).unwrap_or_default()
}

/// A value in the server's `/metrics`, by its name without labels; `None` if it does not exist.
pub async fn metric(address: &str, name: &str) -> Option<f64> {
    let body = get(address, "/metrics").await?;
    body.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok())
}

async fn get(address: &str, path: &'static str) -> Option<String> {
    let response = if let Some(credentials) = access::credentials(address) {
        secure::get(address, path, &credentials, ANSWER_MAX).await
    } else {
        let address = address.to_owned();
        let request = move || http::get_within(&address, path, ANSWER_MAX);
        tokio::task::spawn_blocking(request).await.ok()?
    };
    let (status, body) = response.ok()?;
    (status == 200).then_some(body)
}
