//! The stores that this client reaches only through another store. `health` finds and ends detours.

use crate::simulation;
use parking_lot::Mutex;
use rand::seq::SliceRandom;
use rustc_hash::FxHashMap;

/// A probe tries so many relays. Two of five stores may be sick, and one may be the client's own.
const RELAYS_MAX: usize = 4;

/// By the address of each known store: the address of its relay, if it has one.
#[derive(Default)]
pub(crate) struct Detours(Mutex<FxHashMap<String, Option<String>>>);

impl Detours {
    pub(crate) fn set_stores<'a>(&self, addresses: impl Iterator<Item = &'a String>) {
        let mut stores = self.0.lock();
        *stores = addresses.map(|at| (at.clone(), stores.remove(at).flatten())).collect();
    }

    pub(super) fn relay(&self, address: &str) -> Option<String> {
        self.0.lock().get(address)?.clone()
    }

    /// Returns whether the way to `address` has changed.
    pub(super) fn set_relay(&self, address: &str, relay: Option<String>) -> bool {
        let mut stores = self.0.lock();
        stores.get_mut(address).is_some_and(|known| std::mem::replace(known, relay) != *known)
    }

    /// The relays to try for `address`: its current one, and then others that need none themselves.
    pub(super) fn candidates(&self, address: &str) -> Vec<String> {
        let stores = self.0.lock();
        let direct = stores.iter().filter(|(at, relay)| *at != address && relay.is_none());
        let mut relays: Vec<_> = direct.map(|(at, _)| at).collect();
        relays.shuffle(&mut simulation::rng());
        let current = stores.get(address).and_then(Option::as_ref);
        relays.sort_by_key(|relay| Some(*relay) != current);
        relays.into_iter().take(RELAYS_MAX).cloned().collect()
    }
}
