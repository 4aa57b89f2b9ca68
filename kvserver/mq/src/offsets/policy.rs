//! A cluster's default rule and retention, and the job that expires offsets.
//!
//! Every server runs that job for each cluster with a retention: its transactions hold only while
//! the group is unchanged, so it needs no leader.

use super::group::{FORWARD, NEWEST, overlay};
use super::layout::{self, VERSION};
use super::{Group, Offsets};
use crate::catalog::layout::{Cluster, optional_name};
use crate::catalog::{CLUSTERS_MAX, records};
use crate::context::now_ms;
use crate::keys;
use flotilla_client::Record;
use flotilla_client::mq::{ErrorKind, MqError, MqResult, pb};
use futures::TryStreamExt;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::{Arc, Once};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How long a server uses the defaults that it has read, and so how long their change waits.
const LEASE: Duration = Duration::from_millis(500);
const RETENTION_MIN_MS: u64 = 1_000;
/// Whatever the wall clocks say, a server must itself see a group idle for its retention, or this long.
const OBSERVED_MAX: Duration = Duration::from_secs(3_600);
const SWEEP_PAUSE_MAX: Duration = Duration::from_secs(600);
/// A sweep reads all offsets, and should take a small share of the time.
const PAUSE_PER_RECORD: Duration = Duration::from_micros(500);

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Defaults {
    #[prost(message, required, tag = "1")]
    pub policy: pb::OffsetPolicy,
    /// That the cluster or one of its groups was ever given.
    #[prost(uint64, optional, tag = "2")]
    shortest_retention_ms: Option<u64>,
}

/// By cluster.
#[derive(Default)]
pub struct Policies(Mutex<HashMap<String, Arc<Known>>>);

struct Known {
    /// With the moment before they were read. Held during that read, which all callers share.
    defaults: tokio::sync::Mutex<Option<(Instant, Defaults)>>,
    sweeper: Once,
    changed: tokio::sync::Notify,
}

/// The data version of each group, and since when this server has seen it.
type Idle = HashMap<String, (u64, Instant)>;

impl Policies {
    fn of(&self, cluster: &Cluster) -> Arc<Known> {
        let mut all = self.0.lock();
        if all.len() > CLUSTERS_MAX {
            all.retain(|_, known| Arc::strong_count(known) > 1);
        }
        let new = || {
            Arc::new(Known {
                defaults: None.into(),
                sweeper: Once::new(),
                changed: Default::default(),
            })
        };
        Arc::clone(all.entry(cluster.name.clone()).or_insert_with(new))
    }
}

impl Offsets {
    /// With every field set.
    pub(super) async fn defaults(
        self: &Arc<Self>,
        cluster: &Cluster,
    ) -> MqResult<pb::OffsetPolicy> {
        let known = self.policies.of(cluster);
        let defaults = self.read_defaults(cluster, &known).await?;
        if defaults.shortest_retention_ms.is_some() {
            let job = || Arc::clone(self).sweep(cluster.clone(), Arc::clone(&known));
            known.sweeper.call_once(|| self.context.spawn(job()));
        }
        Ok(defaults.policy)
    }

    /// Starts the jobs of the clusters for which this server gets no call.
    pub(super) async fn resume_sweeps(self: Arc<Self>) {
        let mut pause = LEASE;
        loop {
            let names = self.catalog.clusters().await;
            let mut is_complete = names.is_ok();
            for name in names.unwrap_or_default() {
                let Ok(cluster) = Cluster::new(&name) else { continue };
                // Unlike a read of the defaults, this does not count as load.
                if !matches!(self.context.kv.contains(cluster.key("policy")).await, Ok(false)) {
                    is_complete &= self.defaults(&cluster).await.is_ok();
                }
            }
            pause = if is_complete { SWEEP_PAUSE_MAX } else { SWEEP_PAUSE_MAX.min(2 * pause) };
            sleep(pause).await;
        }
    }

    async fn read_defaults(&self, cluster: &Cluster, known: &Known) -> MqResult<Defaults> {
        let called = Instant::now();
        let mut cached = known.defaults.lock().await;
        if let Some((_, defaults)) = cached.as_ref().filter(|(read, _)| called < *read + LEASE) {
            return Ok(defaults.clone());
        }
        let (read, key) = (Instant::now(), cluster.key("policy"));
        let stored = Box::pin(self.context.kv.get(key.clone())).await?.value.unwrap_or_default();
        let mut defaults: Defaults = keys::decode(key.as_bytes(), &stored)?;
        let unset = pb::OffsetPolicy { rule: Some(NEWEST.into()), retention_ms: Some(0) };
        defaults.policy = overlay(&defaults.policy, &unset);
        if cached.replace((read, defaults.clone())).is_some_and(|(_, before)| before != defaults) {
            known.changed.notify_one();
        }
        Ok(defaults)
    }

    pub(super) async fn set_policy(
        self: Arc<Self>,
        request: pb::SetOffsetPolicyRequest,
    ) -> MqResult<pb::OffsetPolicy> {
        let pb::SetOffsetPolicyRequest { cluster, group: name, policy, actor } = request;
        let (cluster, policy) = (Cluster::new(&cluster)?, policy.unwrap_or_default());
        optional_name("actor", &actor)?;
        let summary = describe(&policy)?;
        let kv = self.in_groups(&cluster);
        let group =
            (!name.is_empty()).then(|| Group::new(&kv, &cluster.name, &name)).transpose()?;
        let changes = !summary.is_empty();
        if changes {
            self.catalog
                .guard(&cluster, self.write_policy(&cluster, group.as_ref(), &policy))
                .await?;
            self.catalog.audit_offsets(&cluster, &name, "policy", &actor, summary).await;
        }
        let effective = async {
            let defaults = self.defaults(&cluster).await?;
            let Some(group) = &group else { return Ok(defaults) };
            Ok(overlay(&group.state().await?.rules.policy, &defaults))
        };
        effective.await.map_err(|error| if changes { records::in_part(error) } else { error })
    }

    async fn write_policy(
        &self,
        cluster: &Cluster,
        group: Option<&Group<'_>>,
        policy: &pb::OffsetPolicy,
    ) -> MqResult<()> {
        let edit = |defaults: &mut Defaults| {
            let retention = policy.retention_ms.filter(|retention| *retention > 0);
            defaults.shortest_retention_ms =
                retention.into_iter().chain(defaults.shortest_retention_ms).min();
            if group.is_none() {
                defaults.policy = overlay(policy, &defaults.policy);
            }
        };
        records::update(&self.context.kv, cluster.key("policy").into(), edit).await?;
        let known = self.policies.of(cluster);
        *known.defaults.lock().await = None;
        known.changed.notify_one();
        match group {
            Some(group) => group.set_policy(policy, now_ms()).await?,
            None => sleep(LEASE).await,
        }
        Ok(())
    }

    async fn sweep(self: Arc<Self>, cluster: Cluster, known: Arc<Known>) {
        let (mut idle, mut pause) = (Idle::new(), LEASE);
        loop {
            match self.sweep_once(&cluster, &known, &mut idle).await {
                Ok(next) => pause = next,
                // A standby gets the expiries of its primary.
                Err(error) if error.kind == ErrorKind::Fenced => pause *= 2,
                Err(error) => {
                    tracing::warn!(cluster = cluster.name, %error, "offsets do not expire");
                    pause *= 2;
                }
            }
            pause = pause.min(SWEEP_PAUSE_MAX);
            _ = tokio::time::timeout(pause, known.changed.notified()).await;
        }
    }

    /// Returns the pause before the next sweep.
    async fn sweep_once(
        &self,
        cluster: &Cluster,
        known: &Known,
        idle: &mut Idle,
    ) -> MqResult<Duration> {
        let defaults = self.read_defaults(cluster, known).await?;
        let mut pages = records::pages(self.context.kv.prefix_scanner(cluster.key("offset/")));
        let (before, mut scanned) = (std::mem::take(idle), 0);
        while let Some(page) = pages.try_next().await? {
            scanned += page.len() as u32;
            for Record { key, value, mod_revision, .. } in page {
                let Some((group, VERSION)) = layout::split_group(cluster, &key) else { continue };
                let Some(group) = keys::unescape(group) else { continue };
                let seen = before.get(&group).filter(|(version, _)| *version == mod_revision);
                let since = seen.map_or_else(Instant::now, |(_, since)| *since);
                let age_ms = now_ms().saturating_sub(layout::number(&key, &value)? as u64);
                let outlived = |retention_ms: u64| {
                    (1..=age_ms).contains(&retention_ms)
                        && since.elapsed() >= Duration::from_millis(retention_ms).min(OBSERVED_MAX)
                };
                if outlived(defaults.shortest_retention_ms()) {
                    let kv = self.in_groups(cluster);
                    let expiring = Group::new(&kv, &cluster.name, &group)?;
                    let rules = expiring.state().await?.rules;
                    let defaults = self.read_defaults(cluster, known).await?;
                    if outlived(overlay(&rules.policy, &defaults.policy).retention_ms())
                        && self.catalog.guard(cluster, expiring.expire(mod_revision)).await?
                    {
                        self.catalog
                            .audit_offsets(cluster, &group, "expire", "", String::new())
                            .await;
                    }
                }
                idle.insert(group, (mod_revision, since));
            }
        }
        let shortest_ms = defaults.shortest_retention_ms.unwrap_or(u64::MAX).max(RETENTION_MIN_MS);
        Ok(Duration::from_millis(shortest_ms / 4).max(PAUSE_PER_RECORD * scanned))
    }
}

/// Checks the fields that are set, and names them for the audit log.
pub(super) fn describe(policy: &pb::OffsetPolicy) -> MqResult<String> {
    let rule = policy.rule.as_deref().map(|rule| match rule {
        NEWEST | FORWARD => Ok(format!("rule {rule}")),
        _ => Err(format!("rule = {rule:?}: give {NEWEST} or {FORWARD}")),
    });
    let retention = policy.retention_ms.map(|ms| match ms {
        1..RETENTION_MIN_MS => {
            Err(format!("retention_ms = {ms}: give 0, or at least {RETENTION_MIN_MS}"))
        }
        _ => Ok(format!("retention {}", humantime::format_duration(Duration::from_millis(ms)))),
    });
    let fields: Result<Vec<_>, _> = rule.into_iter().chain(retention).collect();
    Ok(fields.map_err(MqError::invalid)?.join(", "))
}
