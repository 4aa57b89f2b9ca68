//! Finds a way to a store by asking it for routes, which risks no write. A store gives routes only
//! while it serves, and only to clients of its cluster.

use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use tokio::time::timeout;

use super::channel::{ClientContext, describe};
use super::hedge::Hedged;
use crate::pb;

/// The direct way starts this long before the first relay, and each relay before the next.
const HEAD_START: Duration = Duration::from_millis(150);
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
        // The store may have started again meanwhile, so a silent relay gets little time.
        Failure::Unreached(why) => {
            timeout(4 * HEAD_START, &mut relayed).await.ok().flatten().map(Some).ok_or(why)
        }
    }
}

async fn first_relay(context: &ClientContext, address: &str) -> Option<String> {
    let mut attempts = Hedged::new(HEAD_START, []);
    for relay in context.relay_candidates(address) {
        attempts.push(async move { ask(context, &relay, address).await.ok().map(|()| relay) });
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
        // A relay of version 0.3 drops the fields that it does not know: this one, and stamps.
        Ok(Ok(routes))
            if server != address && context.relays.is_empty() && routes.feature_level == 0 =>
        {
            Err(Failure::Refused(format!("{server} is too old to forward to {address}")))
        }
        Ok(Ok(_)) => Ok(()),
        Ok(Err(status)) => {
            let why = format!("{address}: {}", describe(&status));
            // A status with a cause comes from the connection, not from the server.
            let is_broken = std::error::Error::source(&status).is_some();
            Err(if is_broken { Failure::Unreached(why) } else { Failure::Refused(why) })
        }
        Err(error) if error.is_tls => Err(Failure::Refused(error.text)),
        Err(error) => Err(Failure::Unreached(error.text)),
    }
}
