//! Ends a session in the ranges that it has joined.

use std::pin::pin;
use std::time::Duration;

use futures::{StreamExt, stream};
use tokio::time::{sleep, timeout};

use super::REGIONS_AT_A_TIME;
use crate::{Client, KeyRange, KvResult};

/// After so long an end gives its turn to the next, which may be for a region that answers.
const TURN: Duration = Duration::from_millis(200);
const PAUSE: Duration = Duration::from_millis(200);
/// After so long a session is left to its expiry, and keeps its client no longer.
const PATIENCE: Duration = Duration::from_secs(60);

/// Goes on with the other ranges when one fails.
pub(super) async fn end_in(client: &Client, id: u64, ranges: Vec<KeyRange>) -> KvResult<u64> {
    let ends = stream::iter(ranges).map(|range| client.end_session(id, range));
    let ends: Vec<_> = ends.buffer_unordered(REGIONS_AT_A_TIME).collect().await;
    let done = ends.iter().flatten().count() as u64;
    let deleted = ends.into_iter().map(|ended| Ok(ended?.unwrap_or(0)));
    deleted.sum::<KvResult<u64>>().map_err(|error| error.in_part(done, "ranges"))
}

/// The same for a caller that hears of no failure.
pub(super) async fn end_in_background(
    client: Client,
    id: u64,
    ttl: Duration,
    ranges: Vec<KeyRange>,
) {
    let turn = client.inner().keep_alive.ending.acquire().await;
    let mut end = pin!(async {
        while end_in(&client, id, ranges.clone()).await.is_err_and(|error| error.kind() != "denied")
        {
            sleep(PAUSE).await;
        }
    });
    if timeout(TURN, &mut end).await.is_err() {
        drop(turn);
        let _ = timeout(PATIENCE.min(ttl), end).await;
    }
}
