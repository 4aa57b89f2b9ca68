//! Imports the brokers that are registered here, round after round. RocketMQ's brokers tell their name
//! server of topics alone, so groups and lag have to be fetched.

use super::{Imports, Mode};
use crate::catalog::live::{Mode as Following, Setting};
use crate::context::now_ms;
use crate::jobs::Jobs;
use crate::keys;
use flotilla_client::Error;
use flotilla_client::mq::{MqError, MqResult, pb};
use flotilla_client::watch::Keys;
use prost::Message;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

const SETTINGS: &str = "/mq-import/settings";
const LAST_ROUND: &str = "/mq-import/last-round";
const INTERVAL_MS: RangeInclusive<u64> = 1_000..=86_400_000;
const FAILURES_KEPT: usize = 20;

impl Imports {
    pub(super) async fn set_auto(
        self: Arc<Self>,
        request: pb::SetAutoImportRequest,
    ) -> MqResult<pb::AutoImport> {
        let pb::SetAutoImportRequest { interval_ms, prune } = request;
        if interval_ms != 0 && !INTERVAL_MS.contains(&interval_ms) {
            return Err(MqError::invalid(format!(
                "interval = {interval_ms} ms: give 1 s to 1 day"
            )));
        }
        let settings = pb::AutoImport { interval_ms, prune, ..Default::default() };
        self.context.kv.put(SETTINGS, settings.encode_to_vec()).await?;
        Ok(settings)
    }

    pub(super) async fn get_auto(
        self: Arc<Self>,
        _: pb::GetAutoImportRequest,
    ) -> MqResult<pb::AutoImport> {
        let pb::AutoImport { interval_ms, prune, .. } = self.stored(SETTINGS).await?;
        let following = Setting::read(&self.context.kv).await?.interval_ms() > 0;
        Ok(pb::AutoImport { interval_ms, prune, following, ..self.stored(LAST_ROUND).await? })
    }

    async fn stored(&self, key: &'static str) -> MqResult<pb::AutoImport> {
        keys::decode(key.as_bytes(), &self.context.kv.get(key).await?.value.unwrap_or_default())
    }

    async fn round(&self, prune: bool) -> MqResult<()> {
        // Following copies the same brokers. An import would overwrite what it holds for an empty one.
        let following = Setting::read(&self.context.kv).await?;
        if following.follows_all() {
            return Ok(());
        }
        let mut round = pb::AutoImport::default();
        let mut masters = self.registry.brokers("").await?;
        masters.retain(|broker| broker.id == 0 && broker.remoting);
        masters.retain(|broker| following.mode(&broker.cluster) == Following::Off);
        for pb::RegisteredBroker { cluster, name: broker, address, .. } in masters {
            let master = pb::BrokerImport { cluster, broker, address, ..Default::default() };
            // Whoever turns this on wants the brokers' values in place of the stored ones.
            let mode = Mode { dry_run: false, prune, force: true, credentials: None };
            let report = self.import_broker(master, mode).await;
            if report.error.is_empty() {
                round.imported += 1;
            } else if round.failed.len() < FAILURES_KEPT {
                round.failed.push(report);
            }
        }
        round.last_round_ms = now_ms();
        self.context.kv.put(LAST_ROUND, round.encode_to_vec()).await?;
        Ok(())
    }
}

impl Jobs for Imports {
    const RECORDS: &str = SETTINGS;
    const LOCKS: &str = "/mq-import/job/";

    fn wanted(value: &[u8]) -> Option<String> {
        (pb::AutoImport::decode(value).ok()?.interval_ms > 0).then(|| "periodic".to_owned())
    }

    async fn run(&self, _: &str) -> MqResult<()> {
        let mut settings_changed = self.context.kv.watch(Keys::key(SETTINGS)).await?.lossy();
        while let pb::AutoImport { interval_ms: pause @ 1.., prune, .. } =
            self.stored(SETTINGS).await?
        {
            self.round(prune).await?;
            if let Ok(changed) =
                tokio::time::timeout(Duration::from_millis(pause), settings_changed.next()).await
            {
                changed.map_err(Error::from)?;
            }
        }
        Ok(())
    }
}
