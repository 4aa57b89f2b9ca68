//! Balances replicas, so that all stores use the same share of their capacity.
//!
//! Followers go from stores above the mean to stores below it: each such move is one that any way
//! to an even cluster needs. Zones and rules may make the mean unreachable, so when nothing else
//! moves, any replica may go to any emptier store. No move leaves its target fuller than its
//! source, and small differences are left alone, so nothing goes back and forth.

use super::pass::{Pass, Tally};
use super::view::{ClusterView, RegionView, Restraint, StoreState, StoreView};
use std::cmp::Reverse;

/// A store gives replicas only to one that it exceeds by this factor.
const TOLERANCE: f64 = 1.04;

pub(super) fn balance_replicas(view: &ClusterView<'_>, pass: &mut Pass<'_>) {
    // What a store has counts only once lost and draining replicas have their new places.
    let evacuates = |(store, tally): (&StoreView<'_>, &Tally)| {
        tally.outgoing > 0 && (store.state == StoreState::Gone || store.record.draining)
    };
    if view.stores.iter().zip(&pass.tallies).any(evacuates) || !view.is_settled() {
        return;
    }
    let pool = || view.stores.iter().zip(&pass.tallies).filter(|(s, _)| s.up && !s.record.draining);
    let weight: f64 = pool().map(|(_, tally)| tally.weight as f64).sum();
    let capacity: f64 = pool().map(|(store, _)| store.capacity as f64).sum();
    sweep(view, pass, Some(weight / capacity));
    if pass.tallies.iter().all(|tally| tally.outgoing == 0) {
        pass.renew_search();
        sweep(view, pass, None);
    }
}

/// With a `mean`, only followers move, and only across it.
fn sweep(view: &ClusterView<'_>, pass: &mut Pass<'_>, mean: Option<f64>) {
    // The fill above which a store gives replicas; `None`: no store takes any.
    let threshold = |pass: &Pass<'_>| {
        let emptiest = pass.fill(pass.open_stores().next()?);
        let least = (emptiest * TOLERANCE).max(mean.unwrap_or_default());
        mean.is_none_or(|mean| emptiest < mean).then_some(least)
    };
    let gives = |pass: &Pass<'_>, store: usize, above: f64| {
        pass.fill(store) > above && pass.tallies[store].outgoing < view.stores[store].limit
    };
    let any_gives = |above: &f64| (0..view.stores.len()).any(|store| gives(pass, store, *above));
    let mut above = threshold(pass).filter(any_gives);
    for region in view.regions_in_turn() {
        let Some(least) = above.filter(|_| pass.may_search(0)) else { return };
        if region.pinned || !pass.may_change(region, Restraint::Free) {
            continue;
        }
        let keeps_leader = mean.is_some() || region.hot || region.claim.leader != Restraint::Free;
        let mut sources = region.voters.clone();
        sources.retain(|s| gives(pass, *s, least) && !(keeps_leader && region.leader == Some(*s)));
        sources.sort_by_key(|store| Reverse(pass.fill(*store).to_bits()));
        let found =
            sources.iter().find_map(|from| Some((*from, target(view, pass, region, *from, mean)?)));
        if let Some((from, to)) = found.filter(|_| view.is_healthy(region)) {
            pass.order_move(region, from, to);
            above = threshold(pass);
        }
    }
}

fn target(
    view: &ClusterView<'_>,
    pass: &Pass<'_>,
    region: &RegionView<'_>,
    from: usize,
    mean: Option<f64>,
) -> Option<usize> {
    let fill = |store: usize, weight: u64| weight as f64 / view.stores[store].capacity as f64;
    let source_after = fill(from, pass.tallies[from].weight - region.weight());
    let below = (pass.fill(from) / TOLERANCE).min(source_after).min(mean.unwrap_or(f64::MAX));
    let (fit, others) = (view.fit(region), region.voters_without(from));
    let cost = fit.cost_with(&others);
    let now = cost(from);
    pass.open_stores().take_while(|to| pass.fill(*to) < below).find(|&to| {
        cost(to) <= now
            && pass.admits(region, to)
            && fill(to, pass.tallies[to].weight + region.weight()) <= source_after
            // It may not have dropped an earlier replica yet.
            && !view.stores[to].hosted.contains(&region.region.region)
    })
}
