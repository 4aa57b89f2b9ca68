//! Finds the store for an operation: the cached regions, the connections to all stores, and how
//! both are refreshed.
//!
//! A refresh is for one key. It asks the given addresses and the known stores, each a little after
//! the one before it, until one knows the key's region. Callers whose regions were in an answer
//! share it. Between refreshes the hints of the servers (`NOT_LEADER`, `EPOCH_NOT_MATCH`) keep the
//! cache up to date.
//!
//! The first response decides which cluster this client belongs to, unless the caller has named it.
//! Before that, all servers that were asked have a moment to answer, and addresses of two clusters
//! are refused.

use std::num::NonZeroUsize;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use bytes::Bytes;
use rand::seq::SliceRandom;
use rustc_hash::FxHashMap;
use tokio::time::{Instant, timeout_at};

use super::ranges::Span;
use super::region_cache::{Region, RegionCache};
use super::{listing, query};
use crate::connection::watch::WatchStreams;
use crate::connection::{ClientContext, Health, StoreConnection};
use crate::operation::Operation;
use crate::stamp::{self, Basis};
use crate::{Error, KeyRange, Result, pb, simulation};

/// A region with more replicas can serve while two of its stores are sick.
const REPLICAS_FOR_ONE_FAULT: usize = 3;
/// For so long, a store that has answered a probe is preferred.
const PROBE_COUNTS_FOR: Duration = Duration::from_secs(1);
const PROBE_WAIT: Duration = Duration::from_millis(40);
/// Regions that a refresh asks for: that of its key, and those after it.
const REFRESH_REGIONS: u32 = 1024;

/// Routes younger than this are not fetched again, because thousands of operations may fail
/// together.
const ROUTES_FRESH_FOR: Duration = Duration::from_millis(50);
/// How long a refresh is remembered for the callers that queued up during it.
const REFRESH_KEPT_FOR: Duration = Duration::from_secs(5);

/// The routing state of one client.
pub(crate) struct Router {
    /// The addresses that the caller gave.
    seeds: Vec<String>,
    pub(crate) context: Arc<ClientContext>,
    pub(crate) watch_streams: WatchStreams,
    region_cache: ArcSwap<RegionCache>,
    connections: ArcSwap<FxHashMap<u64, Arc<StoreConnection>>>,
    /// Serializes changes of `region_cache` and `connections`; readers never take it.
    update_lock: parking_lot::Mutex<()>,
    /// Held during a refresh. When regions and gaps were refreshed lately, by their start keys.
    refreshed: tokio::sync::Mutex<FxHashMap<Bytes, Instant>>,
    /// The source that the next refresh asks first, so that one server with outdated routes is not
    /// always first.
    next_source: AtomicUsize,
    /// Is asked first about keys without a route, so that silent servers do not delay each of them.
    last_answered: parking_lot::Mutex<String>,
    /// Round-robin counter for reads that any replica may serve.
    next_follower: AtomicUsize,
}

/// The region and the store of one attempt.
pub(crate) struct Target {
    pub(crate) region: Arc<Region>,
    pub(crate) connection: Arc<StoreConnection>,
}

impl Router {
    pub(crate) fn new(seeds: Vec<String>, context: Arc<ClientContext>) -> Self {
        Router {
            seeds,
            context,
            watch_streams: WatchStreams::default(),
            region_cache: ArcSwap::default(),
            connections: ArcSwap::default(),
            update_lock: parking_lot::Mutex::new(()),
            refreshed: tokio::sync::Mutex::default(),
            next_source: AtomicUsize::new(0),
            last_answered: parking_lot::Mutex::default(),
            next_follower: AtomicUsize::new(0),
        }
    }

    /// The addresses that the caller gave.
    pub(crate) fn seeds(&self) -> &[String] {
        &self.seeds
    }

    /// The known stores that are not among the seeds. None if no seed is a store, because placement
    /// is then a separate program.
    pub(crate) fn other_peers(&self) -> Vec<String> {
        let is_seed = |to: &Arc<StoreConnection>| self.seeds.contains(&to.health.address);
        match self.connections.load().values().any(is_seed) {
            true => self.sources(&[]).split_off(self.seeds.len()),
            false => Vec::new(),
        }
    }

    /// The index of the seed that has given the last routes; 0 if another server has.
    pub(crate) fn answering_seed(&self) -> usize {
        let last = self.last_answered.lock();
        self.seeds.iter().position(|seed| *seed == *last).unwrap_or(0)
    }

    /// The cached region of `key`.
    pub(crate) fn region_of(&self, key: &[u8]) -> Option<Arc<Region>> {
        self.region_cache.load().find(key).cloned()
    }

    /// `range`, cut at the borders of the cached regions. A part may lie in several by now.
    pub(crate) fn parts(&self, range: &KeyRange) -> Vec<KeyRange> {
        self.region_cache.load().parts(range)
    }

    /// Picks the store for an attempt. A read that any replica may serve goes to the client's zone at
    /// first, else to the followers in turn. A follower may lag, so every second attempt skips them.
    ///
    /// Everything else, and such reads when no follower answers, goes to the leader's store
    /// if it is known and answers, or to the replicas' stores in turn: each either leads by now or
    /// names the leader. `None` when no region or store is known.
    pub(crate) fn pick(&self, operation: &Operation, attempt: usize) -> Option<Target> {
        let region_cache = self.region_cache.load();
        let region = region_cache.find(operation.key())?;
        let connections = self.connections.load();
        if operation.consistency().allows_any_replica() && attempt.is_multiple_of(2) {
            let is_near = |health: &Health| attempt == 0 && health.is_near.load(Ordering::Relaxed);
            let follower = || self.pick_replica(region, |health| health.store != region.leader());
            if let Some(target) = self.pick_replica(region, is_near).or_else(follower) {
                return Some(target);
            }
        }
        let leader = connections.get(&region.leader());
        if let Some(connection) = leader
            && !connection.health.is_suspect()
        {
            return Some(Target { region: region.clone(), connection: connection.clone() });
        }
        let count = region.stores.len();
        let mut others = (0..count)
            .filter_map(|step| connections.get(&region.stores[(attempt + step) % count]))
            .filter(|connection| !connection.health.is_suspect());
        let proven = (count > REPLICAS_FOR_ONE_FAULT)
            .then(|| others.clone().find(|to| to.health.has_answered_probe(PROBE_COUNTS_FOR)));
        let other = proven.flatten().or_else(|| others.next());
        let fallback = || connections.get(region.stores.get(attempt % count.max(1))?);
        let connection = other.or_else(fallback).or(leader)?.clone();
        Some(Target { region: region.clone(), connection })
    }

    /// Call it before a repeated [`Self::pick`]. If a store of a large region has failed, another one may
    /// be silent too, and an attempt there would cost a second. So this probes them. It returns the
    /// time to wait for the first answer.
    pub(crate) fn probe_replicas(&self, key: &[u8]) -> Option<Duration> {
        let candidates = self.replicas_to_probe(key)?;
        candidates.iter().for_each(Health::check);
        let is_unproven = |health: &Arc<Health>| !health.has_answered_probe(PROBE_COUNTS_FOR);
        candidates.iter().all(is_unproven).then_some(PROBE_WAIT)
    }

    fn replicas_to_probe(&self, key: &[u8]) -> Option<Vec<Arc<Health>>> {
        let (region_cache, connections) = (self.region_cache.load(), self.connections.load());
        let region =
            region_cache.find(key).filter(|it| it.stores.len() > REPLICAS_FOR_ONE_FAULT)?;
        let stores = region.stores.iter().filter_map(|store| connections.get(store));
        let (suspect, others): (Vec<_>, Vec<_>) =
            stores.map(|to| Arc::clone(&to.health)).partition(Health::is_suspect);
        let has_leader = others.iter().any(|health| health.store == region.leader());
        (!has_leader && !suspect.is_empty() && self.context.has_level(stamp::LEVEL))
            .then_some(others)
    }

    /// Whether `operation` can be sent to `region` at once. Gives a transaction its sequence.
    #[inline]
    pub(crate) fn prepare(&self, operation: &mut Operation, region: &Region, now: Instant) -> bool {
        if !operation.is_plain_write() {
            return operation.number(&region.once, now);
        }
        !self.context.exactly_once
            || !self.context.has_level(stamp::LEVEL)
            || region.basis.is_fresh(now)
    }

    /// The basis that stamps `operation`, and that learns from its response.
    #[inline]
    pub(crate) fn basis(&self, operation: &Operation, region: &Region) -> Option<Arc<Basis>> {
        let takes_part = operation.is_plain_write() || matches!(operation, Operation::Settle(_));
        (takes_part && self.context.exactly_once).then(|| region.basis.clone())
    }

    pub(crate) fn connection(&self, store: u64) -> Option<Arc<StoreConnection>> {
        self.connections.load().get(&store).cloned()
    }

    /// Has each store probed.
    pub(super) fn check_stores(&self) {
        self.connections.load().values().for_each(|to| to.health.check());
    }

    pub(crate) fn health_at(&self, address: &str) -> Option<Arc<Health>> {
        self.connections
            .load()
            .values()
            .map(|to| &to.health)
            .find(|it| it.address == address)
            .cloned()
    }

    /// In turn, the `wanted` stores of `region` that answer.
    pub(super) fn pick_replica(
        &self,
        region: &Arc<Region>,
        wanted: impl Fn(&Health) -> bool,
    ) -> Option<Target> {
        let connections = self.connections.load();
        let stores = region.stores.iter().filter_map(|store| connections.get(store));
        let mut stores = stores.filter(|to| wanted(&to.health) && !to.health.is_suspect());
        let count = NonZeroUsize::new(stores.clone().count())?;
        let connection = stores.nth(self.next_follower.fetch_add(1, Ordering::Relaxed) % count)?;
        Some(Target { region: region.clone(), connection: connection.clone() })
    }

    /// Uses a server's hint about the leader. Returns whether to follow it at once.
    pub(crate) fn follow_hint(&self, region: &Region, leader: &pb::Leader) -> bool {
        if leader.store == 0 {
            return false;
        }
        let known = self.connections.load().contains_key(&leader.store);
        if !leader.address.is_empty() {
            self.add_stores(&[(leader.store, leader.address.as_str())]);
        } else if !known {
            return false;
        }
        let connections = self.connections.load();
        let suspect =
            connections.get(&leader.store).is_none_or(|connection| connection.health.is_suspect());
        if !suspect {
            region.set_leader(leader.store);
        }
        !suspect
    }

    /// Takes the regions that a store has named in the place of `old`. Returns whether `key` has
    /// another route now.
    pub(crate) fn follow_regions(&self, old: &Region, key: &[u8], regions: &[pb::Region]) -> bool {
        self.update_cache(regions, Some(old));
        let cache = self.region_cache.load();
        cache.find(key).is_none_or(|new| (new.region, new.epoch) != (old.region, old.epoch))
    }

    fn update_cache(&self, regions: &[pb::Region], replaced: Option<&Region>) {
        let _guard = self.update_lock.lock();
        if let Some(changed) = self.region_cache.load().updated(regions, replaced) {
            self.region_cache.store(Arc::new(changed));
        }
    }

    /// A store that has moved gets a new connection: the old one may lead to another store by now.
    fn add_stores(&self, stores: &[(u64, &str)]) {
        let is_news = |(store, address): &&(u64, &str)| {
            self.connections.load().get(store).is_none_or(|to| to.health.address != *address)
        };
        if stores.iter().any(|store| is_news(&store)) {
            let _guard = self.update_lock.lock();
            let mut connections = FxHashMap::clone(&self.connections.load());
            for (store, address) in stores.iter().filter(is_news) {
                connections.insert(*store, StoreConnection::start(*store, address, &self.context));
            }
            self.set_connections(connections);
        }
    }

    fn set_connections(&self, connections: FxHashMap<u64, Arc<StoreConnection>>) {
        self.context.detours.set_stores(connections.values().map(|to| &to.health.address));
        self.connections.store(Arc::new(connections));
    }

    fn remove_store(&self, store: u64) {
        if self.connections.load().contains_key(&store) {
            let _guard = self.update_lock.lock();
            let mut connections = FxHashMap::clone(&self.connections.load());
            connections.remove(&store);
            self.set_connections(connections);
        }
    }

    /// Refreshes the route of `key`, unless another caller just has. Fails when no address answered
    /// before the deadline; the message names the error of each.
    pub(crate) async fn refresh(&self, key: &[u8], deadline: Instant) -> Result<()> {
        let called = Instant::now();
        let refresh = async {
            let mut refreshed = self.refreshed.lock().await;
            let border = || self.region_cache.load().border_before(key);
            if refreshed.get(&border()).is_some_and(|at| *at + ROUTES_FRESH_FOR > called) {
                return Ok(());
            }
            refreshed.retain(|_, at| at.elapsed() < REFRESH_KEPT_FOR);
            let start = Bytes::copy_from_slice(key);
            let request = pb::RoutesRequest { start, end: Bytes::new(), limit: REFRESH_REGIONS };
            let asked =
                query::ask(&self.context, self.sources_for(key), &request, |from, routes| {
                    from.clone_into(&mut self.last_answered.lock());
                    self.apply_routes(&routes);
                    let now = Instant::now();
                    refreshed
                        .extend(routes.regions.iter().map(|region| (region.start.clone(), now)));
                    routes.regions.iter().any(|region| region.contains(key))
                        && self.region_cache.load().find(key).is_some()
                });
            asked.await?;
            refreshed.insert(border(), Instant::now());
            Ok(())
        };
        timeout_at(deadline, refresh).await.map_err(|_| self.no_routes_in_time())?
    }

    /// Fetches the regions of `[start, end)`, from the caller's addresses first.
    pub(crate) async fn fetch(
        &self,
        (start, end): &(Bytes, Bytes),
        deadline: Instant,
    ) -> Result<pb::RoutesResponse> {
        let list = listing::list(&self.context, self.sources(&[]), start, end);
        let routes =
            timeout_at(deadline, list).await.unwrap_or_else(|_| Err(self.no_routes_in_time()));
        let routes = routes.map_err(|error| self.explain(error))?;
        self.apply_routes(&routes);
        Ok(routes)
    }

    /// For the error of a call that has found no server: says so if only another cluster answers.
    pub(crate) fn explain(&self, error: Error) -> Error {
        self.context.contact.doubt();
        match self.context.contact.other_cluster() {
            Some(why) => error.with_context(&why),
            None => error,
        }
    }

    fn no_routes_in_time(&self) -> Error {
        Error::unavailable(format!("no routes in time from {}", self.seeds.join(", ")))
    }

    fn apply_routes(&self, routes: &pb::RoutesResponse) {
        self.context.level.fetch_max(routes.feature_level, Ordering::Relaxed);
        let mut stores = Vec::with_capacity(routes.stores.len());
        for store in &routes.stores {
            if store.state == "lost" && store.replicas == 0 {
                self.remove_store(store.store);
            } else if store.store != 0 && !store.address.is_empty() {
                stores.push((store.store, store.address.as_str()));
            }
        }
        self.add_stores(&stores);
        // Older servers, and stores that have not heard placement yet, know no zones.
        for store in routes.stores.iter().filter(|store| !store.zone.is_empty()) {
            if let (Some(zone), Some(to)) = (&self.context.zone, self.connection(store.store)) {
                to.health.is_near.store(store.zone == *zone, Ordering::Relaxed);
            }
        }
        self.update_cache(&routes.regions, None);
    }

    /// All addresses that can return routes: the given ones, the stores `first`, and the others in
    /// random order.
    fn sources(&self, first: &[u64]) -> Vec<String> {
        let connections = self.connections.load();
        let mut stores: Vec<_> = connections.values().map(|to| &to.health).collect();
        stores.shuffle(&mut simulation::rng());
        stores.sort_by_key(|health| !first.contains(&health.store));
        let stores = stores.iter().map(|health| health.address.clone());
        self.seeds.iter().cloned().chain(stores.filter(|at| !self.seeds.contains(at))).collect()
    }

    /// The same, beginning with the server that has given the last routes.
    pub(super) fn sources_by_last_answer(&self) -> Vec<String> {
        let (mut sources, last) = (self.sources(&[]), self.last_answered.lock());
        sources.sort_by_key(|address| *address != *last);
        sources
    }

    /// The same for a refresh. Those that should know the key take turns at being first, and with
    /// them one other store, to which the region may have moved without their knowledge. Suspect stores
    /// come last, because a silent one would delay the retry.
    fn sources_for(&self, key: &[u8]) -> Vec<String> {
        let cache = self.region_cache.load();
        let Some(region) = cache.find(key) else {
            return self.sources_by_last_answer();
        };
        let mut sources = self.sources(&region.stores);
        let likely = sources.len().min(self.seeds.len() + region.stores.len() + 1);
        sources[..likely].rotate_left(self.next_source.fetch_add(1, Ordering::Relaxed) % likely);
        let connections = self.connections.load();
        let stores = connections.values().map(|to| &to.health);
        let suspects: Vec<_> = stores.filter(|health| health.suspicion().is_some()).collect();
        sources.sort_by_key(|address| suspects.iter().any(|health| health.address == *address));
        sources
    }
}
