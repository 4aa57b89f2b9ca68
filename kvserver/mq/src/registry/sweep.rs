//! The registry's job, which every server that follows it runs. All its writes are conditional, so it
//! needs no lock.

use super::service::Registry;
use super::store::Base;
use flotilla_client::mq::{MqResult, pb};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

const INTERVAL: Duration = Duration::from_secs(1);
/// A server without contact to the cluster for so long was of no use to brokers.
const AWAY_AFTER: Duration = Duration::from_secs(5);
/// A page that is unused for so long is part of no registration under way. If it is after all, that
/// registration writes it again.
const UNUSED_FOR: Duration = Duration::from_secs(15);

/// By name: some pages, and since when they are unused.
type Unused = BTreeMap<String, (Vec<String>, Instant)>;

impl Registry {
    pub(super) async fn sweep(&self, mut serving_since: Instant) {
        let (mut unused, mut last_contact) = (Unused::new(), Instant::now());
        loop {
            tokio::time::sleep(INTERVAL).await;
            if self.is_empty() {
                last_contact = Instant::now();
                continue;
            }
            let round = async {
                // This also keeps the view young enough for routes.
                self.mirror.sync().await?;
                if std::mem::replace(&mut last_contact, Instant::now()).elapsed() > AWAY_AFTER {
                    serving_since = last_contact;
                }
                self.remove_expired(serving_since.elapsed()).await?;
                self.purge_pages(&mut unused).await
            };
            if let Err(error) = round.await {
                tracing::warn!(%error, "the registry is out of reach");
            }
        }
    }

    fn is_empty(&self) -> bool {
        let view = self.mirror.view();
        view.sets.is_empty() && view.pages.is_empty()
    }

    async fn remove_expired(&self, served: Duration) -> MqResult<()> {
        let is_gate = self.context.settings.rocketmq_addr.is_some();
        let expired = self.mirror.view().expired(served, is_gate);
        for pb::RegisteredBroker { name, address, ttl_ms, .. } in expired {
            let base = self.mirror.view().base(&name);
            let (next, still_expired) = base.without_expired(&address);
            if self.commit(&base, next, Some(still_expired)).await?.is_some() {
                tracing::warn!(broker = name, address, ttl_ms, "a broker's session has expired");
            }
        }
        Ok(())
    }

    async fn purge_pages(&self, unused: &mut Unused) -> MqResult<()> {
        let bases: Vec<Base> = {
            let view = self.mirror.view();
            let used = |name: &str| view.sets.get(name).map_or(0, |set| set.topics.pages.len());
            let littered = view.pages.iter().filter(|(name, pages)| pages.len() > used(name));
            littered.map(|(name, _)| view.base(name)).collect()
        };
        let mut earlier = std::mem::take(unused);
        for base in bases {
            let hashes = base.unused_by(&base.set);
            // Those of the first look, as far as they are still unused.
            let (mut old, since) =
                earlier.remove(&base.name).unwrap_or_else(|| (hashes.clone(), Instant::now()));
            old.retain(|hash| hashes.binary_search(hash).is_ok());
            if since.elapsed() >= UNUSED_FOR {
                base.purge(&self.context.kv, &old).await?;
            } else if !old.is_empty() {
                unused.insert(base.name, (old, since));
            }
        }
        Ok(())
    }
}
