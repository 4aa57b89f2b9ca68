//! Brings replicas and leaders to where labels and rules want them.

use super::drain::best_successor;
use super::pass::{Pass, Target};
use super::ranges::may_split;
use super::view::Restraint::Free;
use super::view::{ClusterView, RegionView, StoreState};
use super::{Action, PARTS_MAX};
use crate::state::Rule;
use bytes::Bytes;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

pub(super) fn enforce_rules(view: &ClusterView<'_>, pass: &mut Pass<'_>) {
    clear_retired_rules(view, pass);
    if view.map.policy.rules.is_empty() {
        return;
    }
    raise_lowered_rules(view, pass);
    cut_at_borders(view, pass);
    for region in view.regions_in_turn() {
        if !pass.may_change(region, Free) {
            continue;
        }
        let (fit, mut voters) = (view.fit(region), region.voters.iter().copied());
        if fit.rule.replicas.is_some_and(|wanted| region.voters.len() > wanted) {
            remove_voter(view, pass, region);
        } else if let Some(from) = voters.find(|store| !fit.holds[*store]) {
            let mut staying = region.voters.clone();
            staying.retain(|store| fit.holds[*store]);
            match pass.target(region, &staying) {
                Target::Found(to) => pass.order_move(region, from, to),
                Target::Busy => {}
                Target::None => {
                    pass.report(region, "a replica breaks the rule: add or label a store for it")
                }
            }
        }
    }
}

/// A machine that replaces a retired one gets its replicas.
fn raise_lowered_rules(view: &ClusterView<'_>, pass: &mut Pass<'_>) {
    for fit in &view.fits {
        let Some(lowered) = fit.rule.lowered else { continue };
        let holders = view.stores.iter().zip(&fit.holds).filter(|(store, holds)| {
            **holds && store.state == StoreState::Ready && store.id != lowered.store
        });
        let replicas = holders.count().min(lowered.from);
        if replicas > fit.voters() {
            pass.plan.raised.push((fit.rule.clone(), replicas));
        }
    }
}

fn clear_retired_rules(view: &ClusterView<'_>, pass: &mut Pass<'_>) {
    for rule in &view.map.policy.retired {
        let mut cleared = view.map.regions.is_whole();
        let under = view.regions_under(&rule.prefix).iter();
        for region in under.filter(|r| r.region.start.starts_with(&rule.prefix)) {
            let spare = region.voters.len() > view.fit(region).voters();
            let grows = region.is_changing() || matches!(region.claim.action, Some(Action::Add(_)));
            cleared &= !spare && !grows;
            if spare && pass.may_change(region, Free) {
                remove_voter(view, pass, region);
            }
        }
        pass.plan.forgotten.extend(cleared.then(|| rule.clone()));
    }
}

/// Removes the one that is needed least.
fn remove_voter(view: &ClusterView<'_>, pass: &mut Pass<'_>, region: &RegionView<'_>) {
    let fit = view.fit(region);
    let needed = |store: &usize| {
        let rest = fit.cost(&region.voters_without(*store));
        let works = view.stores[*store].serves(region.region);
        let stays = fit.holds[*store] && !view.stores[*store].record.draining;
        (works, stays, rest, Reverse(pass.fill(*store).to_bits()))
    };
    let from = region.voters.iter().copied().min_by_key(needed).expect("it has voters to spare");
    if pass.tallies[from].outgoing < view.stores[from].limit {
        pass.order(region, Action::Remove(view.stores[from].id));
    }
}

fn cut_at_borders(view: &ClusterView<'_>, pass: &mut Pass<'_>) {
    let mut cuts: BTreeMap<usize, BTreeSet<Bytes>> = BTreeMap::new();
    for key in view.map.policy.rules.values().flat_map(Rule::borders) {
        let before = view.regions.partition_point(|r| r.region.start < key).checked_sub(1);
        if let Some(index) = before.filter(|index| view.regions[*index].region.ends_after(&key)) {
            cuts.entry(index).or_default().insert(key);
        }
    }
    for (index, keys) in cuts {
        let region = &view.regions[index];
        if may_split(view, pass, region) {
            pass.order(region, Action::SplitAt(keys.into_iter().take(PARTS_MAX - 1).collect()));
        }
        // Until it is cut, no one rule says where it belongs.
        pass.reserve(region);
    }
}

pub(super) fn isolate_replicas(view: &ClusterView<'_>, pass: &mut Pass<'_>) {
    for region in view.regions_in_turn() {
        let fit = view.fit(region);
        let Some(best) = fit.best(region.voters.len()) else { continue };
        if fit.cost(&region.voters).shared > best.shared {
            lower_cost(view, pass, region);
        } else if best.shared[0] > 0 && !fit.rule.isolate.is_empty() {
            pass.report(region, "less isolated than the rule asks: add stores elsewhere");
        }
    }
}

pub(super) fn prefer_leader_zones(view: &ClusterView<'_>, pass: &mut Pass<'_>) {
    for region in view.regions_in_turn() {
        let fit = view.fit(region);
        if region.leader.is_none_or(|leader| fit.leads[leader]) {
            continue;
        }
        if fit.cost(&region.voters).no_leader {
            lower_cost(view, pass, region);
        } else if pass.transfers_left > 0
            && pass.may_transfer(region, Free)
            && let Some(to) = best_successor(view, pass, region).filter(|to| fit.leads[*to])
        {
            pass.order_transfer(region, to);
        }
    }
}

/// Orders the move that lowers the cost most; of equal ones that from the fullest store.
fn lower_cost(view: &ClusterView<'_>, pass: &mut Pass<'_>, region: &RegionView<'_>) {
    if !pass.may_search(0) || !pass.may_change(region, Free) || !view.is_healthy(region) {
        return;
    }
    let fit = view.fit(region);
    let now = fit.cost(&region.voters);
    let moves = region.voters.iter().filter_map(|from| {
        let others = region.voters_without(*from);
        // Moving a voter that shares nothing gains nothing.
        if !now.no_leader && fit.cost(&others) >= now {
            return None;
        }
        let Target::Found(to) = pass.target(region, &others) else { return None };
        Some((fit.cost_with(&others)(to), Reverse(pass.fill(*from).to_bits()), *from, to))
    });
    if let Some((_, _, from, to)) = moves.min().filter(|(cost, ..)| *cost < now) {
        pass.order_move(region, from, to);
    }
}
