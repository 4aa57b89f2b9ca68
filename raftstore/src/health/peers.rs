//! Which stores decline leaderships, as far as a shard knows. It shares this with its replicas.

use crate::types::StoreId;
use parking_lot::RwLock;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

/// A store is *slow* if it declines leaderships, for whatever reason.
#[derive(Debug, Default)]
pub(crate) struct SlowStores {
    own: AtomicBool,
    own_stalled: AtomicBool,
    /// The number of healthy reports since each store's last slow one, until it has recovered.
    others: RwLock<BTreeMap<StoreId, usize>>,
}

impl SlowStores {
    pub(crate) fn own_is_slow(&self) -> bool {
        self.own.load(Ordering::Relaxed)
    }

    pub(crate) fn own_is_stalled(&self) -> bool {
        self.own_stalled.load(Ordering::Relaxed)
    }

    /// Returns whether anything has changed. A stalled store is slow too.
    pub(crate) fn set_own(&self, slow: bool, stalled: bool) -> bool {
        let set = |flag: &AtomicBool, value| flag.swap(value, Ordering::Relaxed) != value;
        set(&self.own, slow || stalled) | set(&self.own_stalled, stalled)
    }

    pub(crate) fn is_slow(&self, store: StoreId) -> bool {
        self.others.read().get(&store) == Some(&0)
    }

    /// Equally slow stores stall in turns. So one healthy report does not make a store healthy.
    pub(crate) fn is_healthy(&self, store: StoreId) -> bool {
        crate::planted!("one_report_proves_health", return !self.is_slow(store));
        !self.others.read().contains_key(&store)
    }

    /// Records the report of another store, which is healthy after more than `reports` healthy ones.
    /// Returns whether it has ceased to be slow.
    pub(crate) fn update(&self, store: StoreId, slow: bool, reports: usize) -> bool {
        let mut others = self.others.write();
        let count = if slow { Some(0) } else { others.remove(&store).map(|count| count + 1) };
        others.extend(count.filter(|count| *count <= reports).map(|count| (store, count)));
        count == Some(1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_of_other_stores_are_kept() {
        let (stores, two, three) = (SlowStores::default(), StoreId(2), StoreId(3));
        assert!(!stores.update(two, true, 2) && !stores.update(three, false, 2));
        assert!(stores.is_slow(two) && stores.is_healthy(three) && !stores.own_is_slow());
        assert!(stores.update(two, false, 2) && !stores.update(two, false, 2));
        assert!(!stores.is_slow(two) && !stores.is_healthy(two));
        assert!(!stores.update(two, false, 2) && stores.is_healthy(two));
    }
}
