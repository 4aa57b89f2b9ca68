//! Balances the requests that stores serve as leaders.
//!
//! Load is noisy, so every step has a margin. A store is overloaded from 1.3 times the mean until
//! it is under 1.15 times, and only once that has lasted. The leaders of its busiest regions go only where they
//! leave clearly less load than it had. If a hot region has no follower on such a store, one is
//! moved there first.

use super::pass::Pass;
use super::view::Restraint::Free;
use super::view::{ClusterView, Leadership, RegionView, Symptom};
use crate::state::Limit;
use std::cmp::Reverse;

const OVERLOADED_FROM: f64 = 1.3;
const OVERLOADED_UNTIL: f64 = 1.15;
/// The new store ends with at most this share of the load that the old one had.
const RELIEF: f64 = 0.85;

/// The load of a store if all that take leaders had the same.
pub(super) fn mean_load(view: &ClusterView<'_>, pass: &Pass<'_>) -> f64 {
    let stores = view.stores.iter().filter(|store| store.leadership == Leadership::Ready);
    pass.tallies.iter().map(|tally| tally.load).sum::<u64>() as f64 / stores.count().max(1) as f64
}

/// The load above which a store may count as overloaded.
pub(super) fn load_max(view: &ClusterView<'_>, pass: &Pass<'_>) -> u64 {
    ((mean_load(view, pass) * OVERLOADED_UNTIL) as u64).max(view.map.policy.limit(Limit::HotLoad))
}

/// Whether this scheduler would have reason to take a transfer back.
pub(super) fn overloads(
    pass: &Pass<'_>,
    load_max: u64,
    region: &RegionView<'_>,
    to: usize,
) -> bool {
    let after = pass.tallies[to].load + region.stats.load();
    let worse = region.leader.is_some_and(|from| after > pass.tallies[from].load);
    is_felt(region, after) && worse && after > load_max
}

/// Whether `region` matters to a store with this `load`. The others even the counts out.
fn is_felt(region: &RegionView<'_>, load: u64) -> bool {
    region.hot || region.stats.load() > load / 1_000
}

pub(super) fn balance_load(view: &ClusterView<'_>, pass: &mut Pass<'_>) {
    let (mean, load_max) = (mean_load(view, pass), load_max(view, pass));
    let is_overloaded = |store: usize| {
        let symptom = Symptom::Overloaded(view.stores[store].id);
        let factor =
            if view.symptoms.contains_key(&symptom) { OVERLOADED_UNTIL } else { OVERLOADED_FROM };
        pass.tallies[store].load as f64 > mean * factor
            && pass.lasts(symptom, view.map.policy.nanos(Limit::HotAfterMs))
    };
    let overloaded: Vec<bool> = (0..view.stores.len()).map(is_overloaded).collect();
    let led = view.regions.iter().filter_map(|region| Some((region, region.leader?)));
    // Where a store has too many leaders, balancing their number is tried first.
    let ready = view.stores.iter().filter(|store| store.leadership == Leadership::Ready);
    let leaders_max = view.regions.len().div_ceil(ready.count().max(1));
    let busy = |(region, from): &(&RegionView<'_>, usize)| {
        let tally = &pass.tallies[*from];
        overloaded[*from]
            && (region.hot || (tally.leaders <= leaders_max && is_felt(region, tally.load)))
    };
    let mut hot: Vec<_> = led.filter(busy).collect();
    hot.sort_by_cached_key(|(region, _)| Reverse(region.stats.load()));
    let relieves = |pass: &Pass<'_>, region: &RegionView<'_>, from: usize, to: usize| {
        let before = pass.tallies[from].load as f64;
        let after = (pass.tallies[to].load + region.stats.load()) as f64;
        before > load_max as f64 && after <= before * RELIEF
    };

    // By store: something is being done for it, so no data are copied for it as well.
    let mut helped = vec![false; view.stores.len()];
    for &(region, from) in &hot {
        helped[from] |= region.claim.action.is_some();
        let able = view.successors(region).filter(|to| view.may_lead(region, *to));
        if pass.may_transfer(region, Free)
            && let Some(to) = able.min_by_key(|to| pass.tallies[*to].load)
            && relieves(pass, region, from, to)
        {
            pass.order_transfer(region, to);
            helped[from] = true;
        }
    }
    for (region, from) in hot {
        let free = pass.may_transfer(region, Free) && pass.may_change(region, Free);
        if !helped[from]
            && (free && region.hot && !region.pinned)
            && view.is_healthy(region)
            && let Some((replica, to)) = coolest_move(view, pass, region)
            && relieves(pass, region, from, to)
        {
            pass.order_move(region, replica, to);
            helped[from] = true;
        }
    }
}

/// The move that brings a voter to the store with the least load that may lead.
fn coolest_move(
    view: &ClusterView<'_>,
    pass: &Pass<'_>,
    region: &RegionView<'_>,
) -> Option<(usize, usize)> {
    let fit = view.fit(region);
    let cost = fit.cost(&region.voters);
    let idle = pass.open_stores().filter(|to| pass.tallies[*to].incoming == 0);
    let targets = idle.filter(|to| fit.leads[*to] && pass.admits(region, *to));
    let moves = targets.flat_map(|to| region.voters.iter().map(move |from| (*from, to)));
    let fitting =
        moves.filter(|(from, to)| fit.cost_with(&region.voters_without(*from))(*to) <= cost);
    fitting.min_by_key(|(from, to)| (pass.tallies[*to].load, region.leader == Some(*from)))
}
