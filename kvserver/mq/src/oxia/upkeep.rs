//! The job of a namespace, which one gate runs at a time. It reaps ended sessions, trims the change
//! logs, deletes unfinished uploads, and checks and renews the seals.
//! It also completes a creation or a deletion whose server has failed. Its lock only saves work:
//! two gates may run it at once.

use super::change_log::Trimmer;
use super::failure::OxiaResult;
use super::generation::{self, Needed};
use super::layout::{JOB_LOCKS, Layout};
use super::metrics::Metrics;
use super::namespace::{self, Namespace};
use super::parts::Sweeper;
use super::session;
use super::state::FIRST_GENERATION;
use crate::context::{Context, now_ms};
use crate::jobs::Jobs;
use flotilla_client::Error;
use flotilla_client::mq::MqResult;
use flotilla_client::watch::Keys;
use futures::future::{join_all, try_join_all};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout_at};

const REAPS_AT_ONCE: usize = 16;
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// The longest time between two searches for ended sessions, and between two trims.
const INTERVAL_MAX: Duration = Duration::from_secs(60);
const SEAL_INTERVAL: Duration = Duration::from_secs(10);
/// The server that has created a namespace gets so long to split its regions.
const REGIONS_PAUSE: Duration = Duration::from_secs(3);

pub struct Upkeep {
    pub context: Context,
    pub metrics: Arc<Metrics>,
}

impl Jobs for Upkeep {
    const RECORDS: &str = namespace::RECORDS;
    const LOCKS: &str = JOB_LOCKS;

    /// A deletion, a new generation, and a new namespace with the same name each get a new job.
    fn wanted(value: &[u8]) -> Option<String> {
        let Namespace { name, first_shard, is_deleting, generation, transfer, .. } =
            Namespace::read(b"", value).ok()?;
        transfer.is_none().then(|| match generation {
            _ if is_deleting => format!("{name}/{first_shard}/delete"),
            ..=FIRST_GENERATION => format!("{name}/{first_shard}"),
            _ => format!("{name}/{first_shard}/{generation}"),
        })
    }

    async fn run(&self, job: &str) -> MqResult<()> {
        let name = job.split('/').next().unwrap_or_default();
        let (namespace, _) = namespace::get(&self.context.kv, name).await?;
        if namespace.is_deleting {
            return namespace::finish_deletion(&self.context, &namespace).await;
        }
        let layouts = namespace.layouts();
        let reapers: Vec<_> = layouts.iter().map(|it| self.keep_reaping(it)).collect();
        let trimmers: Vec<_> =
            layouts.iter().map(|it| self.keep_trimming(&namespace, it)).collect();
        let sweepers: Vec<_> = layouts.iter().map(|it| self.keep_sweeping(it)).collect();
        tokio::join!(
            join_all(reapers),
            join_all(sweepers),
            join_all(trimmers),
            self.keep_sealed(name),
            self.give_regions(&namespace)
        );
        Ok(())
    }
}

impl Upkeep {
    async fn give_regions(&self, namespace: &Namespace) {
        let mut is_done = namespace.has_regions;
        while !is_done {
            sleep(REGIONS_PAUSE).await;
            let given = namespace::give_regions(&self.context.kv, &namespace.name).await;
            is_done =
                given.inspect_err(|error| tracing::debug!(%error, "shards share a region")).is_ok();
        }
    }

    async fn keep_sealed(&self, name: &str) {
        loop {
            if let Err(error) = self.renew_seals(name).await {
                tracing::debug!(%error, namespace = name, "the seals are not renewed");
            }
            sleep(SEAL_INTERVAL).await;
        }
    }

    async fn renew_seals(&self, name: &str) -> MqResult<()> {
        let survey = generation::settle(&self.context.kv, name, Needed::Nothing, false).await?;
        for (layout, view) in survey.shards() {
            view.renew(&self.context.kv, &layout).await?;
        }
        Ok(())
    }

    async fn keep_reaping(&self, layout: &Layout) {
        loop {
            let Err(error) = self.reap_ended(layout).await;
            tracing::debug!(%error, shard = layout.shard, "ended sessions are not reaped");
            sleep(RETRY_PAUSE).await;
        }
    }

    /// The watch reports an end at once. The searches find the ends that no watch has seen.
    async fn reap_ended(&self, layout: &Layout) -> OxiaResult<Infallible> {
        let kv = &self.context.kv;
        let mut watcher = kv.watch(Keys::prefix(layout.all_alive()).keys_only()).await?.lossy();
        loop {
            self.reap_all(layout, &session::ended(kv, layout).await?).await?;
            let next_search = Instant::now() + INTERVAL_MAX;
            while let Ok(changes) = timeout_at(next_search, watcher.next()).await {
                let events = changes.map_err(Error::from)?.events;
                let ended: Vec<i64> = events
                    .iter()
                    .filter(|event| event.value.is_none())
                    .filter_map(|event| Some(layout.number_in(&event.key)? as i64))
                    .collect();
                self.reap_all(layout, &ended).await?;
            }
        }
    }

    async fn reap_all(&self, layout: &Layout, ids: &[i64]) -> OxiaResult<()> {
        for ids in ids.chunks(REAPS_AT_ONCE) {
            let reaps: Vec<_> = ids.iter().map(|id| self.reap(layout, *id)).collect();
            try_join_all(reaps).await?;
        }
        Ok(())
    }

    async fn reap(&self, layout: &Layout, id: i64) -> OxiaResult<()> {
        let reaped = session::reap(&self.context.kv, layout, id, now_ms()).await?;
        self.metrics.sessions_reaped.inc_by(reaped.into());
        Ok(())
    }

    async fn keep_sweeping(&self, layout: &Layout) {
        let mut sweeper = Sweeper::default();
        loop {
            sleep(INTERVAL_MAX).await;
            if let Err(error) = sweeper.sweep(&self.context.kv, layout).await {
                tracing::debug!(%error, shard = layout.shard, "unfinished uploads are not deleted");
            }
        }
    }

    async fn keep_trimming(&self, namespace: &Namespace, layout: &Layout) {
        let new = || Trimmer::new(namespace.retention_ms, namespace.log_bytes_max);
        let interval = Duration::from_millis(namespace.retention_ms / 2).min(INTERVAL_MAX);
        let mut trimmer = new();
        loop {
            sleep(interval).await;
            trimmer =
                trimmer.trim(&self.context.kv, layout, now_ms()).await.unwrap_or_else(|error| {
                    tracing::debug!(%error, shard = layout.shard, "a change log is not trimmed");
                    new()
                });
        }
    }
}
