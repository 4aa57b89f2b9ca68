//! Opens the connection for administrative calls to one store: directly, or through a relay.
//! The way is tested first, because many of these calls cannot be repeated.

use std::pin::pin;

use futures::FutureExt;
use tokio::time::timeout;

use super::channel::{CONNECT_TIMEOUT, ClientContext};
use super::detector::CHECK_AFTER;
use super::probe::find_way;
use super::secure_channel::Channel;
use super::status::is_unreached;
use crate::pb::{self, kv_client::KvClient};

/// From this feature level on, stores forward these calls. An older one would execute them itself.
const LEVEL: u32 = 5;

impl ClientContext {
    /// If no way works, this is the direct connection or its error.
    pub(crate) async fn admin_channel(&self, address: &str) -> Result<Channel, String> {
        let direct = self.direct_channel(address).boxed().shared();
        if !self.has_level(LEVEL) || self.relay_candidates(address).is_empty() {
            return direct.await;
        }
        let answers = async {
            let Ok(channel) = direct.clone().await else { return false };
            let request = self.request(pb::RoutesRequest { limit: 1, ..Default::default() });
            let failure = KvClient::new(channel).routes(request).await.err();
            failure.is_none_or(|status| !is_unreached(&status))
        };
        let answers = answers.boxed().shared();
        let relay = pin!(async {
            let _ = timeout(CHECK_AFTER, answers.clone()).await;
            timeout(2 * CONNECT_TIMEOUT, find_way(self, address).boxed()).await.ok()?.ok()?
        });
        let relay = tokio::select! {
            biased;
            true = answers.clone() => None,
            relay = relay => relay,
        };
        match relay {
            Some(relay) => self.direct_channel(&relay).await?.forwarding_to(address),
            None => direct.clone().await,
        }
    }
}
