//! Reads the outcome of an order from the routes, after placement has lost its operator.
//!
//! Routes can come from a store's cache. So only a newer epoch or a new region is evidence, and the
//! absence of a region is not.

use crate::pb::order_request::{MoveReplica, Order, SplitAt, SplitInto};
use crate::pb::{Operator, Region};

/// An order, and what its caller has seen of it. All lists of regions are in key order.
pub(super) struct Goal {
    pub order: Order,
    /// The regions before the order. Empty if they are not known.
    pub before: Vec<Region>,
    /// One of the order's operators, as placement last described it.
    pub operator: Operator,
}

impl Goal {
    /// A finished operator for the whole order, if `now` shows its result.
    pub fn reached(&self, now: &[Region]) -> Option<Operator> {
        let (region, kind, action, new_regions) = match self.order {
            Order::Merge(region) => {
                let old = by_id(&self.before, region)?;
                let new = by_key(now, &old.start)?;
                if new.region == region || new.epoch?.version <= old.epoch?.version {
                    return None;
                }
                (region, "merge", format!("merge into region {}", new.region), Vec::new())
            }
            Order::MoveReplica(MoveReplica { region, from_store, to_store }) => {
                let (old, new) = (by_id(&self.before, region)?, by_id(now, region)?);
                let on = |store| new.replicas.iter().find(|replica| replica.store == store);
                let has_moved = on(to_store)?.role == "voter" && on(from_store).is_none();
                if !has_moved || new.epoch?.members <= old.epoch?.members {
                    return None;
                }
                let action = format!("move from store {from_store} to store {to_store}");
                (region, "move", action, Vec::new())
            }
            Order::SplitAt(SplitAt { ref keys }) => {
                let mut new = Vec::new();
                for key in std::collections::BTreeSet::from_iter(keys) {
                    let old = by_key(&self.before, key)?;
                    let part = by_key(now, key).filter(|part| part.start == *key)?;
                    if part.epoch?.version < old.epoch?.version {
                        return None;
                    }
                    new.extend((part.region != old.region).then_some(part.region));
                }
                let region = by_key(&self.before, keys.first()?)?.region;
                (region, "split", "split at the given keys".to_owned(), new)
            }
            Order::SplitInto(SplitInto { region, parts }) => {
                let mut new = self.operator.new_regions.clone();
                new.retain(|id| by_id(now, *id).is_some());
                // A gap can hide a part.
                let has_gap = now.windows(2).any(|pair| pair[0].end != pair[1].start);
                if new.is_empty() || has_gap || !now.last()?.end.is_empty() {
                    return None;
                }
                (region, "split", format!("split into {parts} parts"), new)
            }
            _ => return None,
        };
        let (id, kind, state) = (self.operator.id, kind.to_owned(), "done".to_owned());
        Some(Operator { id, region, kind, action, state, new_regions, ..Operator::default() })
    }

    /// Whether the region of a move or a merge has a new replica that does not vote yet.
    pub fn is_catching_up(&self, now: &[Region]) -> bool {
        let (Order::Merge(region) | Order::MoveReplica(MoveReplica { region, .. })) = self.order
        else {
            return false;
        };
        by_id(now, region).is_some_and(|it| it.replicas.iter().any(|it| it.role == "joining"))
    }
}

fn by_id(regions: &[Region], id: u64) -> Option<&Region> {
    regions.iter().find(|region| region.region == id)
}

fn by_key<'a>(regions: &'a [Region], key: &[u8]) -> Option<&'a Region> {
    let region = regions[..regions.partition_point(|region| &region.start[..] <= key)].last()?;
    (region.end.is_empty() || key < &region.end[..]).then_some(region)
}
