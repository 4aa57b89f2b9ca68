//! Writes the offsets, generations and policies that a restore brings back.

use super::group::Rules;
use super::policy::{Defaults, describe};
use super::{Group, Offsets, layout};
use crate::catalog::layout::Cluster;
use crate::context::now_ms;
use crate::keys;
use bytes::Bytes;
use flotilla_client::Op;
use flotilla_client::mq::{MqResult, pb};
use std::collections::BTreeSet;
use std::sync::Arc;

/// What the saved rules of a group or a queue cluster add to the present ones. Members are never restored,
/// because they may have been fenced since.
#[derive(Default, PartialEq)]
pub struct LostRules {
    generation: Option<u64>,
    policy: pb::OffsetPolicy,
    pub summary: String,
}

impl LostRules {
    /// `group` is empty for the defaults of a queue cluster. `present` is empty if the record is absent.
    pub fn new(
        group: &str,
        key: &[u8],
        saved: &[u8],
        present: &[u8],
        replace: bool,
    ) -> MqResult<LostRules> {
        let decode = |value: &[u8]| match group {
            "" => keys::decode::<Defaults>(key, value).map(|it| (Default::default(), it.policy)),
            _ => keys::decode::<Rules>(key, value).map(|it| (it.generation, it.policy)),
        };
        let (then, saved): (pb::Generation, _) = decode(saved)?;
        let (now, present) = decode(present)?;
        let generation = Some(then.number).filter(|it| *it > now.number && now.members.is_empty());
        let policy = pb::OffsetPolicy {
            rule: lost(saved.rule, present.rule, replace),
            retention_ms: lost(saved.retention_ms, present.retention_ms, replace),
        };
        let mut fields = Vec::from_iter(generation.map(|number| format!("generation {number}")));
        fields.extend(Some(describe(&policy)?).filter(|it| !it.is_empty()));
        Ok(LostRules { generation, policy, summary: fields.join(", ") })
    }
}

fn lost<T: PartialEq>(saved: Option<T>, present: Option<T>, replace: bool) -> Option<T> {
    saved.filter(|saved| present.is_none_or(|present| replace && present != *saved))
}

/// `None` unless a commit could have written the record.
pub fn saved_offset(cluster: &Cluster, key: &[u8], value: &[u8]) -> Option<pb::ConsumerOffset> {
    let at = layout::offset(cluster, key, value).ok()??;
    layout::group_prefix(cluster, &at.group).ok()?;
    layout::queues_piece(&at.topic, &at.broker).ok()?;
    (at.offset >= 0 && i32::try_from(at.queue).is_ok()).then_some(at)
}

impl Offsets {
    /// It is refused if the group has members.
    pub(crate) async fn check_empty(&self, cluster: &Cluster, group: &str) -> MqResult<()> {
        let kv = self.in_groups(cluster);
        Group::new(&kv, &cluster.name, group)?.state().await?.rules.check_empty(group)
    }

    pub(crate) async fn restore_rules(
        self: &Arc<Self>,
        cluster: &Cluster,
        group: &str,
        lost: &LostRules,
        actor: &str,
    ) -> MqResult<()> {
        if let Some(number) = lost.generation {
            let kv = self.in_groups(cluster).declared();
            Group::new(&kv, &cluster.name, group)?.raise_generation(number, now_ms()).await?;
        }
        let [cluster, group, actor] = [cluster.name.as_str(), group, actor].map(str::to_owned);
        let policy = Some(lost.policy.clone());
        let request = pb::SetOffsetPolicyRequest { cluster, group, policy, actor };
        self.clone().set_policy(request).await.map(drop)
    }

    /// Writes the records `absent` only where they still are absent, and `others` like a reset. Returns the
    /// keys that it has not written.
    pub(crate) async fn restore_offsets(
        &self,
        cluster: &Cluster,
        group: &str,
        absent: Vec<(Bytes, Bytes)>,
        others: Vec<(Bytes, Bytes)>,
    ) -> MqResult<BTreeSet<Bytes>> {
        let kv = self.in_groups(cluster).declared();
        let group = Group::new(&kv, &cluster.name, group)?;
        let puts = Vec::from_iter(others.into_iter().map(|(key, value)| Op::put(key, value)));
        group.operate(&puts, 0, now_ms()).await?;
        group.fill(absent, now_ms()).await
    }
}
