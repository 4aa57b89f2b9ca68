//! Hedged gets: when a store is slow to answer, another replica is asked too.

use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use super::attempt::send;
use super::{Router, retry};
use crate::operation::{OpResponse, Operation, Outcome};
use crate::{Consistency, Result, simulation};

/// Runs a get as [`retry::run`] does, and after `delay` one more attempt beside it.
pub(crate) async fn hedged_get(
    router: &Router,
    (key, consistency): (Bytes, Consistency),
    delay: Duration,
    timeout: Duration,
) -> Result<OpResponse> {
    let deadline = Instant::now() + timeout;
    let get = Operation::Get { key: key.clone(), consistency };
    get.check()?;
    let Some(target) = router.pick(&get, 0) else { return retry::run(router, get, timeout).await };
    let slow = target.connection.health.store;
    let first = pin!(async {
        let outcome = send(router, &target, get, 0, deadline).await?;
        retry::resume(router, target, outcome, deadline, timeout).await
    });
    let second = async {
        tokio::time::sleep(delay).await;
        let other = router.pick_replica(&router.region_of(&key)?, |health| health.store != slow)?;
        other.region.budget.take(router.context.retry_budget, Instant::now()).then_some(())?;
        let consistency =
            if consistency.allows_any_replica() { consistency } else { Consistency::Follower };
        send(router, &other, Operation::Get { key, consistency }, 0, deadline).await.ok()
    };
    simulation::select! {
        ended = first => ended,
        Some(Outcome::Done(answer)) = second => Ok(answer),
    }
}
