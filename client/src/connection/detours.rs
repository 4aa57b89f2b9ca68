//! The stores that this client reaches only through a relay, and the servers that can be one: other
//! stores, and the addresses that the caller gave (the *seeds*). `health` finds and ends detours.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use rand::seq::SliceRandom;
use rustc_hash::FxHashMap;
use tokio::sync::Notify;

use super::tunnel::Tunnel;
use crate::simulation;

/// A probe tries so many stores, and so many seeds. Two of five stores may be sick, and one may be the
/// client's own.
const RELAYS_MAX: usize = 4;
/// The round trips until the first response: TCP, TLS, HTTP/2, the stream and the request.
const OPENING_ROUND_TRIPS: u32 = 5;

pub(crate) struct Detours {
    table: Mutex<Table>,
    /// One for each seed.
    tunnels: FxHashMap<String, Arc<Mutex<Tunnel>>>,
    has_logged: AtomicBool,
    /// Notified when only a seed leads to a store. The other stores then probably need it too.
    pub(crate) seed_needed: Notify,
}

struct Table {
    /// By the address of each known store: the address of its relay, if it has one.
    stores: FxHashMap<String, Option<String>>,
    /// Each with whether it has ever answered. The last one that has answered is the first.
    seeds: Vec<(String, bool)>,
    /// A store has answered at its advertised address.
    has_reached_store: bool,
}

impl Detours {
    pub(crate) fn new(seeds: &[String]) -> Detours {
        let tunnels = seeds.iter().map(|seed| (seed.clone(), Arc::default())).collect();
        let seeds = seeds.iter().map(|seed| (seed.clone(), false)).collect();
        let table = Table { stores: FxHashMap::default(), seeds, has_reached_store: false };
        Detours {
            table: table.into(),
            tunnels,
            has_logged: false.into(),
            seed_needed: Notify::new(),
        }
    }

    pub(crate) fn set_stores<'a>(&self, addresses: impl Iterator<Item = &'a String>) {
        let Table { stores, seeds, has_reached_store } = &mut *self.table.lock();
        *stores = addresses.map(|at| (at.clone(), stores.remove(at).flatten())).collect();
        *has_reached_store |= seeds.iter().any(|(at, reached)| *reached && stores.contains_key(at));
    }

    /// A server of this cluster has answered on a connection to `address`.
    pub(super) fn note_reached(&self, address: &str) {
        let Table { stores, seeds, has_reached_store } = &mut *self.table.lock();
        *has_reached_store |= stores.contains_key(address);
        if let Some(index) = seeds.iter().position(|(seed, _)| seed == address) {
            self.tunnels[address].lock().on_answer();
            seeds[index].1 = true;
            seeds[..=index].rotate_right(1);
        }
    }

    pub(super) fn note_round_trip(&self, address: &str, time: Duration) {
        if let Some(tunnel) = self.tunnels.get(address) {
            tunnel.lock().on_round_trip(time);
        }
    }

    /// `None` unless `address` is a seed that has relayed, and no store has ever answered directly.
    pub(super) fn tunnel(&self, address: &str) -> Option<Arc<Mutex<Tunnel>>> {
        let tunnel = self.tunnels.get(address).filter(|tunnel| tunnel.lock().has_relayed)?;
        (!self.table.lock().has_reached_store).then(|| tunnel.clone())
    }

    /// The tunnel that leads to the store at `address` now.
    pub(super) fn tunnel_to(&self, address: &str) -> Option<Arc<Mutex<Tunnel>>> {
        self.tunnel(&self.relay(address)?)
    }

    /// The time that the tunnel to `address` adds to the first answer on a new connection.
    pub(super) fn opening_time(&self, address: &str) -> Option<Duration> {
        self.tunnel_to(address).map(|tunnel| OPENING_ROUND_TRIPS * tunnel.lock().round_trip())
    }

    pub(super) fn is_store(&self, address: &str) -> bool {
        self.table.lock().stores.contains_key(address)
    }

    /// Whether `address` is no seed, and no store has ever answered directly.
    pub(super) fn is_unproven(&self, address: &str) -> bool {
        let table = self.table.lock();
        !table.has_reached_store && table.seeds.iter().all(|(seed, _)| seed != address)
    }

    pub(super) fn best_seed(&self) -> Option<String> {
        self.table.lock().seeds.first().map(|(seed, _)| seed.clone())
    }

    pub(super) fn relay(&self, address: &str) -> Option<String> {
        self.table.lock().stores.get(address)?.clone()
    }

    /// Returns whether the way to `address` has changed.
    pub(super) fn set_relay(&self, address: &str, relay: Option<String>) -> bool {
        if let Some(tunnel) = relay.as_ref().and_then(|relay| self.tunnels.get(relay)) {
            tunnel.lock().has_relayed = true;
        }
        let stores = &mut self.table.lock().stores;
        let is_new_seed = |at| !stores.contains_key(at) && stores.values().all(|it| *it != relay);
        if relay.as_ref().is_some_and(is_new_seed) {
            self.seed_needed.notify_one();
        }
        stores.get_mut(address).is_some_and(|known| std::mem::replace(known, relay) != *known)
    }

    pub(super) fn log_change(&self, store: u64, relay: Option<&str>) {
        if relay.is_some() && !self.has_logged.swap(true, Ordering::Relaxed) {
            tracing::info!(store, relay, "a store is unreachable at its address: using a relay");
        } else {
            tracing::debug!(store, relay, "the way to a store has changed");
        }
    }

    /// The relays to try for `address`: its current one, stores that need none themselves, and seeds.
    /// A seed comes before the stores if it is a relay already, or if no store was ever reached.
    pub(super) fn candidates(&self, address: &str) -> Vec<String> {
        let Table { stores, seeds, has_reached_store } = &*self.table.lock();
        let direct = stores.iter().filter(|(at, relay)| *at != address && relay.is_none());
        let mut relays: Vec<_> = direct.map(|(at, _)| at).collect();
        relays.shuffle(&mut simulation::rng());
        let relay_of = |at: &str| stores.get(at).and_then(Option::as_ref);
        let current = relay_of(address);
        relays.sort_by_key(|relay| Some(*relay) != current);
        relays.truncate(RELAYS_MAX);
        let is_further =
            |at: &&String| *at != address && relay_of(at).is_none() && !relays.contains(at);
        let further: Vec<_> = seeds.iter().map(|(at, _)| at).filter(is_further).collect();
        relays.extend(further.into_iter().take(RELAYS_MAX));
        relays.sort_by_key(|relay| {
            let is_likely = !has_reached_store || stores.values().flatten().any(|at| at == *relay);
            (Some(*relay) != current, stores.contains_key(*relay) || !is_likely)
        });
        relays.into_iter().cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seed_is_the_first_relay_only_where_stores_are_unlikely_to_answer() {
        let detours = Detours::new(&["dead".into(), "seed".into()]);
        detours.note_reached("seed");
        detours.set_stores(["a".to_owned(), "b".to_owned()].iter());
        assert_eq!(detours.candidates("a"), ["seed", "dead", "b"]);
        detours.note_reached("b");
        assert_eq!(detours.candidates("a"), ["b", "seed", "dead"]);
        detours.set_relay("a", Some("seed".into()));
        assert_eq!(detours.candidates("a"), ["seed", "b", "dead"]);
        assert_eq!(detours.candidates("b"), ["seed", "dead"]);
    }
}
