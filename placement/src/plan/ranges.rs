//! Splits regions that are too large or too busy, and merges them again when they are neither.

use super::hot::mean_load;
use super::pass::Pass;
use super::view::Restraint::{Free, Held};
use super::view::{ClusterView, RegionView, Symptom};
use super::{Action, PARTS_MAX};
use crate::state::{Limit, Rule};
use bytes::Bytes;
use std::collections::BTreeSet;

/// A region is split by load only above this share of a store's mean load. Smaller ones can be
/// balanced as they are, and more regions would only make batches smaller.
const BUSY_SHARE: f64 = 0.6;
/// Small regions are merged up to this many bytes of sessions: half of what can make a store ask for a split.
const MERGE_SESSION_BYTES: u64 = 1 << 20;
/// No merge, not even for a key group, goes beyond this. At 24 MiB a region takes no more TTL records.
const MERGE_SESSION_BYTES_MAX: u64 = 20 << 20;

pub(super) fn split_by_size(view: &ClusterView<'_>, pass: &mut Pass<'_>) {
    let [bytes, keys] = [Limit::SplitBytes, Limit::SplitKeys].map(|l| view.map.policy.limit(l));
    for region in view.regions_in_turn() {
        let stats = region.stats;
        if let Some(key) = region.measured.map(|keys| &keys.by_sessions).filter(|k| !k.is_empty())
            && may_split(view, pass, region)
            && !is_kept_whole(view, pass, region)
            && let Some(action) = split_at(view, region, key)
        {
            pass.order(region, action);
        } else if (stats.bytes > bytes || stats.keys > keys)
            && stats.keys > 1
            && let Some(middle) = region.measured.map(|keys| &keys.by_size)
            && may_split(view, pass, region)
            && !is_kept_whole(view, pass, region)
        {
            let parts = stats.bytes.div_ceil(bytes).max(stats.keys.div_ceil(keys));
            let halves = split_at(view, region, middle).filter(|_| parts == 2);
            pass.order(region, halves.unwrap_or(Action::SplitInto(PARTS_MAX.min(parts as usize))));
        }
    }
}

pub(super) fn split_by_load(view: &ClusterView<'_>, pass: &mut Pass<'_>) {
    let policy = &view.map.policy;
    let least = policy.limit(Limit::SplitLoad).max((mean_load(view, pass) * BUSY_SHARE) as u64);
    for busy in view.regions_in_turn().filter(|region| region.stats.load() >= least) {
        let (region, version) = (busy.region.region, busy.region.epoch.version);
        if let Some(keys) = busy.measured
            && pass.lasts(Symptom::TooBusy { region, version }, policy.nanos(Limit::HotAfterMs))
            && may_split(view, pass, busy)
            && !is_kept_whole(view, pass, busy)
            && let Some(action) = split_at(view, busy, &keys.by_load)
        {
            pass.order(busy, action);
        }
    }
}

fn is_kept_whole(view: &ClusterView<'_>, pass: &Pass<'_>, region: &RegionView<'_>) -> bool {
    view.map.policy.key_groups.covering(region.region).is_some()
        && !pass.oversized.contains(&region.index)
}

/// At `key`, or at a border of its key group if the region has one.
fn split_at(view: &ClusterView<'_>, region: &RegionView<'_>, key: &[u8]) -> Option<Action> {
    let wanted = region.region.splits_at(key).then(|| vec![Bytes::copy_from_slice(key)])?;
    let moved = view.map.policy.key_groups.move_out(region.region, &wanted);
    Some(Action::SplitAt(if moved.is_empty() { wanted } else { moved }))
}

pub(super) fn may_split(view: &ClusterView<'_>, pass: &Pass<'_>, region: &RegionView<'_>) -> bool {
    let created = |store: &usize| view.stores[*store].hosted.contains(&region.region.region);
    // Regions that grow evenly are due together, and their splits in a row would stop all writes.
    let is_rewriting = |store: &usize| pass.tallies[*store].rewrites_sessions;
    pass.may_change(region, Held)
        && leader_has_room(view, pass, region)
        && !(region.has_many_sessions() && region.voters.iter().any(is_rewriting))
        && (!region.region.is_as_created() || region.voters.iter().all(created))
}

fn leader_has_room(view: &ClusterView<'_>, pass: &Pass<'_>, region: &RegionView<'_>) -> bool {
    region.leader.is_some_and(|store| pass.tallies[store].reshaping < view.stores[store].limit)
}

pub(super) fn merge_neighbours(view: &ClusterView<'_>, pass: &mut Pass<'_>) {
    let policy = &view.map.policy;
    // Whatever the limits are, a merged region is far from its next split.
    let most = |merge, split| policy.limit(merge).min(policy.limit(split) / 2);
    let bytes = most(Limit::MergeBytes, Limit::SplitBytes);
    let keys = most(Limit::MergeKeys, Limit::SplitKeys);
    let load = most(Limit::HotLoad, Limit::SplitLoad);
    let borders: BTreeSet<Bytes> = policy.rules.values().flat_map(Rule::borders).collect();
    for right in view.regions_in_turn().filter(|region| region.index > 0) {
        let left = &view.regions[right.index - 1];
        let (a, b) = (left.stats, right.stats);
        // The borders of an oversized key group tell its size.
        let oversized = |region: &RegionView<'_>| pass.oversized.contains(&region.index);
        if (a.bytes + b.bytes <= bytes && a.keys + b.keys <= keys && a.load() + b.load() <= load)
            && a.session_bytes + b.session_bytes <= MERGE_SESSION_BYTES
            && (left.rested && right.rested && oversized(left) == oversized(right))
            && view.map.is_automatic(right.region.region)
            && may_merge(view, pass, left, right)
            && !borders.contains(&right.region.start)
        {
            pass.order_merge(left, right);
        }
    }
}

pub(super) fn may_merge(
    view: &ClusterView<'_>,
    pass: &Pass<'_>,
    left: &RegionView<'_>,
    right: &RegionView<'_>,
) -> bool {
    let idle =
        |r: &RegionView<'_>| r.measured.is_some() && !r.has_other_roles && pass.may_change(r, Free);
    let reachable = |store: &usize| right.voters.contains(store) || pass.is_open(*store);
    (idle(left) && idle(right) && leader_has_room(view, pass, right))
        && left.stats.session_bytes + right.stats.session_bytes <= MERGE_SESSION_BYTES_MAX
        && (left.voters.len() == right.voters.len() && left.voters.iter().all(reachable))
        && (view.left_of(right).is_some() && view.is_healthy(left) && view.is_healthy(right))
}
