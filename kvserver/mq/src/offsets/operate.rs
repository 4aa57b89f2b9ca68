//! What operators do to offsets: reset, clone, delete.

use super::ends::{ENDS, Ends, TIMELINES, Timeline};
use super::group::Rules;
use super::layout::{self, STATE, VERSION};
use super::{Group, Offsets};
use crate::catalog::layout::{Cluster, Kind, optional_name, selects};
use crate::catalog::live::{Masters, Order};
use crate::catalog::{offsets_change, records};
use crate::context::now_ms;
use crate::keys;
use flotilla_client::Op;
use flotilla_client::mq::pb::reset_offsets_request::To;
use flotilla_client::mq::{ErrorKind, MqError, MqResult, pb};
use futures::TryStreamExt;
use futures::future::{join_all, try_join_all};
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

const GROUPS_AT_ONCE: usize = 100;
/// Of one topic on one broker.
const QUEUES_MAX: u32 = 65_536;

/// A reset or a clone.
struct Move<'a> {
    group: &'a str,
    before: Vec<pb::ConsumerOffset>,
    after: Vec<pb::ConsumerOffset>,
    /// The followed brokers, which get the change first.
    masters: Option<Box<dyn Masters>>,
    /// Where a followed broker moves its queues. Without it, they move to the offsets in `after`.
    to: Option<To>,
    action: &'a str,
    /// For the audit log.
    target: String,
    dry_run: bool,
    actor: &'a str,
    call_id: u64,
}

fn queue_of(offset: &pb::ConsumerOffset) -> (&str, &str, u32) {
    (&offset.topic, &offset.broker, offset.queue)
}

fn follows(masters: &Option<Box<dyn Masters>>, broker: &str) -> bool {
    masters.as_ref().is_some_and(|masters| masters.follows(broker))
}

fn no_offsets(cluster: &Cluster, group: &str) -> MqError {
    MqError::not_found(format!(
        "group {group} has no such offsets in the queue cluster {}: check the names, and --cluster",
        cluster.name
    ))
}

impl Offsets {
    pub(super) async fn reset(
        self: Arc<Self>,
        request: pb::ResetOffsetsRequest,
    ) -> MqResult<pb::OffsetMoves> {
        let pb::ResetOffsetsRequest { group, topic, broker, actor, .. } = &request;
        let pb::ResetOffsetsRequest { queue, dry_run, call_id, .. } = request;
        let (to, target) = match request.to {
            Some(to @ To::Offset(offset)) => {
                (to, layout::not_negative("offset", offset)?.to_string())
            }
            Some(to @ To::TimeMs(time_ms)) => (to, format!("the time {time_ms}")),
            Some(to @ To::Earliest(true)) => (to, "the earliest".into()),
            Some(to @ To::Latest(true)) => (to, "the latest".into()),
            _ => return Err(MqError::invalid("to: give offset, time_ms, earliest or latest")),
        };
        let cluster = Cluster::new(&request.cluster)?;
        let before = self.of_group(&cluster, group, topic).await?;
        let mut after = before.clone();
        let masters = self.catalog.masters(&cluster).await?;
        if !topic.is_empty() {
            after.extend(self.queues(&cluster, topic).await?);
            if let Some(masters) = &masters {
                after.extend(self.followed_queues(&cluster, topic, &**masters).await?);
            }
        }
        after.retain(|at| {
            selects(broker, &at.broker) && queue.is_none_or(|queue| queue == at.queue)
        });
        after.sort_by(|a, b| queue_of(a).cmp(&queue_of(b)));
        after.dedup_by(|a, b| queue_of(a) == queue_of(b));
        if after.is_empty() {
            return Err(no_offsets(&cluster, group));
        }
        let (followed, mut after): (Vec<_>, Vec<_>) =
            after.into_iter().partition(|at| follows(&masters, &at.broker));
        self.aim(&cluster, &mut after, to).await?;
        after.extend(followed);
        let (to, action) = (Some(to), "reset");
        let reset =
            Move { group, before, after, masters, to, action, target, dry_run, actor, call_id };
        self.apply(&cluster, reset).await
    }

    /// The queues of a topic on followed brokers, even if no consumer group has an offset in them.
    async fn followed_queues(
        &self,
        cluster: &Cluster,
        topic: &str,
        masters: &dyn Masters,
    ) -> MqResult<Vec<pb::ConsumerOffset>> {
        let (cluster, kind, name) = (cluster.name.clone(), "topic".into(), topic.into());
        let request = pb::GetConfigRequest { cluster, kind, name, broker: String::new() };
        let configs = match self.catalog.clone().get(request).await {
            Err(error) if error.kind == ErrorKind::NotFound => Vec::new(),
            found => found?.configs,
        };
        let mut queues = Vec::new();
        for config in configs.into_iter().filter(|config| masters.follows(&config.broker)) {
            for queue in 0..config.topic.unwrap_or_default().read_queues().min(QUEUES_MAX) {
                let (topic, broker) = (topic.to_owned(), config.broker.clone());
                queues.push(pb::ConsumerOffset { topic, broker, queue, ..Default::default() });
            }
        }
        Ok(queues)
    }

    async fn aim(
        &self,
        cluster: &Cluster,
        offsets: &mut [pb::ConsumerOffset],
        to: To,
    ) -> MqResult<()> {
        if let To::Offset(to) = to {
            offsets.iter_mut().for_each(|offset| offset.offset = to);
            return Ok(());
        }
        let ends = self.of_queues::<Ends>(cluster.key(ENDS), offsets).await?;
        let timelines = self.of_queues::<Timeline>(cluster.key(TIMELINES), offsets).await?;
        for ((offset, ends), timeline) in offsets.iter_mut().zip(ends).zip(timelines) {
            let Some(Ends { start, last, .. }) = ends else {
                let (topic, broker, queue) = queue_of(offset);
                return Err(MqError::refused(format!(
                    "nobody has reported the ends of queue {queue} of {topic} on {broker}: reset to \
                     an offset, or see `kv mq offset report --help`"
                )));
            };
            offset.offset = match to {
                To::TimeMs(time_ms) => {
                    timeline.unwrap_or_default().end_at(time_ms).min(last.end).max(start)
                }
                To::Latest(_) => last.end,
                _ => start,
            };
        }
        Ok(())
    }

    pub(super) async fn clone_group(
        self: Arc<Self>,
        request: pb::CloneOffsetsRequest,
    ) -> MqResult<pb::OffsetMoves> {
        let pb::CloneOffsetsRequest { source, group, topic, actor, .. } = &request;
        let (cluster, dry_run, call_id) =
            (Cluster::new(&request.cluster)?, request.dry_run, request.call_id);
        if keys::name("source", source)? == keys::name("group", group)? {
            return Err(MqError::invalid(format!("source = group = {group:?}: name two groups")));
        }
        let before = self.of_group(&cluster, group, topic).await?;
        let mut after = self.of_group(&cluster, source, topic).await?;
        // In RocketMQ's files a negative one stands for none.
        after.retain(|offset| offset.offset >= 0);
        if after.is_empty() {
            return Err(no_offsets(&cluster, source));
        }
        let target = format!("those of {source}");
        let (masters, to, action) = (self.catalog.masters(&cluster).await?, None, "clone");
        let clone =
            Move { group, before, after, masters, to, action, target, dry_run, actor, call_id };
        self.apply(&cluster, clone).await
    }

    async fn of_group(
        &self,
        cluster: &Cluster,
        group: &str,
        topic: &str,
    ) -> MqResult<Vec<pb::ConsumerOffset>> {
        Ok(Group::new(&self.in_groups(cluster), &cluster.name, group)?.read(topic).await?.offsets)
    }

    async fn apply(&self, cluster: &Cluster, plan: Move<'_>) -> MqResult<pb::OffsetMoves> {
        optional_name("actor", plan.actor)?;
        self.catalog.refuse_repeat(plan.call_id)?;
        let stored: HashMap<_, _> =
            plan.before.iter().map(|at| (queue_of(at), at.offset)).collect();
        let (mut offsets, mut orders) = (Vec::new(), BTreeMap::<String, Vec<_>>::new());
        for pb::ConsumerOffset { topic, broker, queue, offset, .. } in plan.after {
            let at = pb::QueueOffset { topic, broker, queue, offset };
            if follows(&plan.masters, &at.broker) {
                let to = plan.to.unwrap_or(To::Offset(offset));
                orders.entry(at.broker.clone()).or_default().push((at, to));
            } else {
                offsets.push(at);
            }
        }
        let mut brokers = Vec::new();
        if let Some(masters) = &plan.masters {
            let mut sent = Vec::new();
            for (broker, targets) in orders {
                let (group, dry_run) = (plan.group.to_owned(), plan.dry_run);
                // The source of a clone can have offsets whose messages have expired.
                let clamp = plan.to.is_none();
                sent.push(masters.send(broker, Order::Offsets { group, targets, clamp, dry_run }));
            }
            for reply in self.catalog.guard(cluster, async { Ok(join_all(sent).await) }).await? {
                offsets.extend(reply.offsets);
                brokers.push(reply.outcome);
            }
        }
        let mut moves = Vec::new();
        for pb::QueueOffset { topic, broker, queue, offset } in offsets.clone() {
            let before = stored.get(&(topic.as_str(), broker.as_str(), queue)).copied();
            moves.push(pb::OffsetMove { topic, broker, queue, before, offset });
        }
        if !plan.dry_run && !offsets.is_empty() {
            let kv = self.in_groups(cluster).declared();
            let group = Group::new(&kv, &cluster.name, plan.group)?;
            let reset = group.reset(&offsets, plan.call_id, now_ms());
            let written = match self.catalog.guard(cluster, reset).await {
                Err(error) if !brokers.is_empty() => return Err(records::in_part(error)),
                written => written?,
            };
            // An earlier attempt of this call can have failed between the two writes.
            if written
                || !self
                    .catalog
                    .is_audited(cluster, plan.call_id)
                    .await
                    .map_err(records::in_part)?
            {
                let summary = format!("{} offsets to {}", moves.len(), plan.target);
                let change = offsets_change(plan.group, plan.action, plan.actor, summary);
                let change = pb::ConfigChange { call_id: plan.call_id, ..change };
                self.catalog
                    .audit(cluster, Kind::Group, &[change])
                    .await
                    .map_err(records::in_part)?;
            }
        }
        self.catalog.require_confirmed(plan.call_id, &brokers)?;
        Ok(pb::OffsetMoves { moves, brokers })
    }

    pub(super) async fn delete(
        self: Arc<Self>,
        request: pb::DeleteOffsetsRequest,
    ) -> MqResult<pb::OffsetsDeleted> {
        let pb::DeleteOffsetsRequest { group, group_prefix, topic, actor, .. } = &request;
        let cluster = Cluster::new(&request.cluster)?;
        optional_name("actor", actor)?;
        optional_name("topic", topic)?;
        let (prefix, name) = match (group.is_empty(), group_prefix.is_empty()) {
            (false, true) => (layout::group_prefix(&cluster, group)?, group.clone()),
            (true, no_prefix) if !no_prefix || !topic.is_empty() => (
                cluster.key("offset/") + &optional_name("group_prefix", group_prefix)?,
                format!("{group_prefix}*"),
            ),
            _ => {
                return Err(MqError::invalid(
                    "give a group or a prefix of groups, a topic, or both",
                ));
            }
        };
        let masters = self.catalog.masters(&cluster).await?;
        if masters.is_some_and(|it| request.broker.is_empty() || it.follows(&request.broker)) {
            return Err(MqError::refused(
                "a followed broker deletes offsets only with their topic or consumer group: use \
                 `kv mq topic delete`, or `kv mq group delete`",
            ));
        }
        let groups = Vec::from_iter(self.count(&cluster, prefix, &request).await?);
        let offsets = groups.iter().map(|(_, offsets)| offsets).sum();
        if !request.dry_run && !groups.is_empty() {
            let delete = async {
                for page in groups.chunks(GROUPS_AT_ONCE) {
                    let page: Vec<_> = page
                        .iter()
                        .map(|(group, _)| self.delete_of(&cluster, group, &request))
                        .collect();
                    try_join_all(page).await.map_err(records::in_part)?;
                }
                Ok(())
            };
            self.catalog.guard(&cluster, delete).await?;
            let on = if topic.is_empty() { "all topics" } else { topic };
            let summary = format!("{offsets} offsets on {on}");
            let change = offsets_change(&name, "delete", actor, summary);
            self.catalog.audit(&cluster, Kind::Group, &[change]).await.map_err(records::in_part)?;
        }
        Ok(pb::OffsetsDeleted { groups: groups.len() as u64, offsets })
    }

    /// How many offsets each group would lose. Fails if one of them has members.
    async fn count(
        &self,
        cluster: &Cluster,
        prefix: String,
        request: &pb::DeleteOffsetsRequest,
    ) -> MqResult<BTreeMap<String, u64>> {
        let (mut counts, mut active) = (BTreeMap::new(), Vec::new());
        let mut pages = records::pages(self.context.kv.prefix_scanner(prefix));
        while let Some(page) = pages.try_next().await? {
            for record in page {
                if let Some(offset) = selected(cluster, &record.key, request) {
                    *counts.entry(offset.group).or_default() += 1;
                } else if let Some((group, rest @ (STATE | VERSION))) =
                    layout::split_group(cluster, &record.key)
                    && let Some(group) = keys::unescape(group)
                {
                    if rest == STATE {
                        let rules: Rules = keys::decode(&record.key, &record.value)?;
                        active.extend(
                            rules.check_empty(&group).err().map(|why| (group.clone(), why)),
                        );
                    }
                    if is_whole(request) {
                        counts.entry(group).or_default();
                    }
                }
            }
        }
        let refusal = active.into_iter().find(|(group, _)| counts.contains_key(group));
        refusal.map_or(Ok(counts), |(_, why)| Err(why))
    }

    async fn delete_of(
        &self,
        cluster: &Cluster,
        group: &str,
        request: &pb::DeleteOffsetsRequest,
    ) -> MqResult<()> {
        let kv = self.in_groups(cluster).declared();
        let group = Group::new(&kv, &cluster.name, group)?;
        let mut found =
            records::all(self.context.kv.prefix_scanner(group.key("")).keys_only()).await?;
        found.retain(|record| selected(cluster, &record.key, request).is_some());
        let mut deletes: Vec<Op> = found.into_iter().map(|record| Op::delete(record.key)).collect();
        if is_whole(request) {
            // Its rules, and what was committed since the scan.
            deletes.push(Op::delete(group.key("")).prefix());
        }
        group.operate(&deletes, 0, now_ms()).await.map(drop)
    }
}

fn is_whole(request: &pb::DeleteOffsetsRequest) -> bool {
    request.topic.is_empty() && request.broker.is_empty()
}

fn selected(
    cluster: &Cluster,
    key: &[u8],
    request: &pb::DeleteOffsetsRequest,
) -> Option<pb::ConsumerOffset> {
    layout::queue(cluster, key)
        .filter(|at| selects(&request.topic, &at.topic) && selects(&request.broker, &at.broker))
}
