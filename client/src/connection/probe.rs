//! Finds a way to a store by asking it for routes, which risks no write. A store gives routes only
//! while it serves, and only to clients of its cluster.

use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use tokio::time::timeout;
use tonic::Status;

use super::channel::{ClientContext, ConnectError, HEAD_START, describe};
use super::hedge::Hedged;
use super::status::is_unreached;
use crate::pb;

/// The time for a relay that may be the only way, such as a slow tunnel. It fits into that of a probe.
const TUNNEL_TIME: Duration = Duration::from_millis(1_800);
/// It fills a packet, so that a path which drops only large packets fails the probe.
static LONG_KEY: [u8; 1_500] = [0xff; 1_500];

/// Why a way has failed.
#[derive(Clone)]
enum Failure {
    Unreached(String),
    /// The store has answered, or has refused a certificate. A relay must not hide that.
    Refused(String),
}

/// The relay through which the store at `address` answers; `None` if it needs none.
pub(super) async fn find_way(
    context: &ClientContext,
    address: &str,
) -> Result<Option<String>, String> {
    let usual = context.usual_way_to(address);
    let direct = ask(context, usual, address).shared();
    let relayed = pin!(async {
        let _ = timeout(HEAD_START, direct.clone()).await;
        let relay = first_relay(context, address).await?;
        // A store that was only paused answers on all ways at the same moment.
        let _ = timeout(HEAD_START, direct.clone()).await;
        Some(relay)
    });
    let mut relayed = relayed.shared();
    let failure = tokio::select! {
        biased;
        answer = direct.clone() => match answer {
            Ok(()) => return Ok(None),
            Err(failure) => failure,
        },
        Some(relay) = relayed.clone() => return Ok(Some(relay)),
    };
    match failure {
        Failure::Refused(why) => Err(why),
        Failure::Unreached(why) => {
            let detours = &context.detours;
            let needs_seed = detours.is_unproven(address)
                || detours.relay(address).is_some_and(|relay| !detours.is_store(&relay));
            // Otherwise a silent relay gets little time, because the store may have started again.
            let limit = if needs_seed { TUNNEL_TIME } else { 4 * HEAD_START };
            let limit = limit.max(detours.opening_time(address).unwrap_or_default());
            timeout(limit, &mut relayed).await.ok().flatten().map(Some).ok_or(why)
        }
    }
}

async fn first_relay(context: &ClientContext, address: &str) -> Option<String> {
    let mut attempts = Hedged::new(HEAD_START, []);
    for relay in context.relay_candidates(address) {
        attempts.push(async move { ask(context, &relay, address).await.is_ok().then_some(relay) });
    }
    loop {
        if let Some(relay) = attempts.next().await? {
            return Some(relay);
        }
    }
}

async fn ask(context: &ClientContext, server: &str, address: &str) -> Result<(), Failure> {
    let request =
        pb::RoutesRequest { start: Bytes::new(), end: Bytes::from_static(&LONG_KEY), limit: 1 };
    match context.routes_through(server, address, request).await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(status)) => {
            let why = format!("{address}: {}", describe(&status));
            Err(if is_unreached(&status) { Failure::Unreached(why) } else { Failure::Refused(why) })
        }
        Err(error) if error.is_tls => Err(Failure::Refused(error.text)),
        Err(error) => Err(Failure::Unreached(error.text)),
    }
}

impl ClientContext {
    /// As [`Self::routes`], for a store that [may need a relay](Self::may_need_relay). It is also asked
    /// through a seed, because no call probes a store before its regions are known.
    pub(crate) async fn routes_on_any_way(
        &self,
        address: &str,
        request: &pb::RoutesRequest,
    ) -> Result<Result<pb::RoutesResponse, Status>, ConnectError> {
        let direct = self.routes(address, request.clone()).boxed().shared();
        let relayed = async {
            let _ = timeout(HEAD_START, direct.clone()).await;
            let seed = self.detours.best_seed()?;
            let routes = self.routes_through(&seed, address, request.clone());
            timeout(TUNNEL_TIME, routes).await.ok()?.ok()?.ok()
        };
        let is_reached = direct.clone().map(|answer| match answer {
            Ok(routes) => !routes.is_err_and(|status| is_unreached(&status)),
            Err(error) => error.is_tls,
        });
        let relayed = tokio::select! {
            biased;
            true = is_reached => None,
            routes = relayed.boxed() => routes,
        };
        match relayed {
            Some(routes) => Ok(Ok(routes)),
            None => direct.await,
        }
    }
}
