//! Balances the number of leaders over the stores that take leaders; what the others lead stays
//! where it is.
//!
//! Most of the way is made by transfers from stores above the mean to stores below it. The rest is
//! a semi-matching: a region may be led by any live store with a replica of it. An assignment is
//! optimal exactly when no *path* leads from a store to one with at least two leaders less (Harvey,
//! Ladner, Lovász, Tamir: Semi-matchings, 2006), where a step from one store to the next moves one
//! region to a replica there. Each path lowers the sum of squares, so that planning ends and never
//! moves leaders back and forth.

use super::hot::{load_max, overloads};
use super::pass::Pass;
use super::view::{ClusterView, Leadership, RegionView, Restraint};
use std::cmp::Reverse;
use std::collections::VecDeque;

/// A region, and the store that is to lead it.
type Step<'a> = (&'a RegionView<'a>, usize);

struct Balance<'a> {
    view: &'a ClusterView<'a>,
    /// The stores that take leaders and have replicas.
    stores: Vec<usize>,
    mean: f64,
    load_max: u64,
}

pub(super) fn balance_leaders(view: &ClusterView<'_>, pass: &mut Pass<'_>) {
    let takes_part = |store: &usize| {
        view.stores[*store].leadership == Leadership::Ready && pass.tallies[*store].weight > 0
    };
    let stores: Vec<usize> = (0..view.stores.len()).filter(takes_part).collect();
    let counts = || stores.iter().map(|store| pass.tallies[*store].leaders);
    if counts().max() <= counts().min().map(|least| least + 1) || !view.is_settled() {
        return;
    }
    let electing = view.regions.iter().filter(|r| !r.settled && r.claim.action.is_none());
    if electing.count() * 100 > view.regions.len() {
        return;
    }
    let mean = counts().sum::<usize>() as f64 / stores.len() as f64;
    let balance = Balance { view, stores, mean, load_max: load_max(view, pass) };
    balance.cross_the_mean(pass);
    // Replicas that are on their way will open shorter paths.
    if pass.transfers_left > 0 && pass.tallies.iter().all(|tally| tally.outgoing == 0) {
        balance.follow_paths(pass);
    }
}

impl<'a> Balance<'a> {
    /// The store that leads `region`, if it may give that up.
    fn source(&self, pass: &Pass<'_>, region: &RegionView<'_>) -> Option<usize> {
        let free = region.settled && pass.may_transfer(region, Restraint::Free);
        region.leader.filter(|s| free && self.view.stores[*s].leadership == Leadership::Ready)
    }

    fn allows(&self, pass: &Pass<'_>, region: &RegionView<'_>, to: usize) -> bool {
        !overloads(pass, self.load_max, region, to) && self.view.may_lead(region, to)
    }

    fn cross_the_mean(&self, pass: &mut Pass<'_>) {
        for region in self.view.regions_in_turn() {
            if pass.transfers_left == 0 {
                return;
            }
            let count = |store: &usize| pass.tallies[*store].leaders;
            let source = self.source(pass, region);
            let Some(from) = source.filter(|from| count(from) as f64 > self.mean) else { continue };
            let lacks =
                |to: &usize| (count(to) as f64) < self.mean && count(to) + 2 <= count(&from);
            let targets = self.view.successors(region).filter(lacks);
            if let Some(to) = targets.filter(|to| self.allows(pass, region, *to)).min_by_key(count)
            {
                pass.order_transfer(region, to);
            }
        }
    }

    fn follow_paths(&self, pass: &mut Pass<'_>) {
        let mut led = vec![Vec::new(); self.view.stores.len()];
        for region in self.view.regions_in_turn() {
            self.source(pass, region).into_iter().for_each(|store| led[store].push(region));
        }
        while pass.may_search(self.stores.len()) {
            let stores = self.stores.iter().copied();
            let count = |store: &usize| pass.tallies[*store].leaders;
            let least = stores.clone().map(|store| count(&store)).min().unwrap_or_default();
            let sources = stores.filter(|s| !led[*s].is_empty() && count(s) >= least + 2);
            let Some(source) = sources.min_by_key(|store| Reverse(count(store))) else { return };
            let path = self.path_from(pass, &mut led, source);
            if path.len() > pass.transfers_left {
                return;
            }
            path.into_iter().for_each(|(region, to)| pass.order_transfer(region, to));
        }
    }

    /// A shortest path to a store below the mean, or else to the one with the fewest leaders. If
    /// that gains nothing, neither does a path over any store on the way: `led` forgets them.
    fn path_from(
        &self,
        pass: &Pass<'_>,
        led: &mut [Vec<&'a RegionView<'a>>],
        source: usize,
    ) -> Vec<Step<'a>> {
        let count = |store: usize| pass.tallies[store].leaders;
        let gains = |store: usize| count(store) + 2 <= count(source);
        let mut reached_by: Vec<Option<Step<'a>>> = vec![None; led.len()];
        let (mut queue, mut end) = (VecDeque::from([source]), source);
        'search: while let Some(store) =
            queue.pop_front().filter(|s| pass.may_search(led[*s].len()))
        {
            for region in led[store].iter().filter(|r| self.source(pass, r).is_some()) {
                for to in self.view.successors(region) {
                    if to == source || reached_by[to].is_some() || !self.allows(pass, region, to) {
                        continue;
                    }
                    reached_by[to] = Some((region, store));
                    queue.push_back(to);
                    end = std::cmp::min_by_key(end, to, |store| count(*store));
                    if gains(end) && (count(end) as f64) < self.mean {
                        break 'search;
                    }
                }
            }
        }
        let mut path = Vec::new();
        if !gains(end) {
            let reached = (0..led.len()).filter(|s| *s == source || reached_by[*s].is_some());
            reached.for_each(|store| led[store].clear());
            return path;
        }
        while let Some((region, from)) = reached_by[end] {
            path.push((region, end));
            end = from;
        }
        path
    }
}
