//! Stores that should have less to do: slow ones lose their leaders, draining ones everything.

use super::pass::Pass;
use super::repair::{evacuate, regions_on};
use super::view::{ClusterView, Leadership, RegionView, Restraint, StoreView};

/// Leaders go first: that takes milliseconds, and from then on a stop costs no election.
pub(super) fn drain_stores(view: &ClusterView<'_>, pass: &mut Pass<'_>) {
    let drains = |store: &StoreView<'_>| store.record.draining;
    if !evict_leaders(view, pass, drains) {
        regions_on(view, drains).for_each(|region| _ = evacuate(view, pass, region, drains));
    }
}

/// A slow store hands its leaderships over by itself, too, but does not know who has the fewest.
pub(super) fn relieve_slow_stores(view: &ClusterView<'_>, pass: &mut Pass<'_>) {
    evict_leaders(view, pass, |store| store.leadership == Leadership::Slow);
}

/// Returns whether it has ordered any transfer.
fn evict_leaders(
    view: &ClusterView<'_>,
    pass: &mut Pass<'_>,
    chosen: fn(&StoreView<'_>) -> bool,
) -> bool {
    let before = pass.transfers_left;
    for region in regions_on(view, chosen) {
        if region.leader.is_some_and(|leader| chosen(&view.stores[leader]))
            && pass.transfers_left > 0
            && pass.may_transfer(region, Restraint::Held)
            && let Some(to) = best_successor(view, pass, region)
        {
            pass.order_transfer(region, to);
        }
    }
    pass.transfers_left < before
}

/// The follower with the fewest leaders, among those that the rule prefers if there are any.
pub(super) fn best_successor(
    view: &ClusterView<'_>,
    pass: &Pass<'_>,
    region: &RegionView<'_>,
) -> Option<usize> {
    let able = view.successors(region).filter(|store| view.stores[*store].serves(region.region));
    able.min_by_key(|store| (!view.fit(region).leads[*store], pass.tallies[*store].leaders))
}
