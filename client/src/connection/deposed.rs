//! Finds the writes that wait at a store which no longer leads their region. If its apply hangs, it
//! never answers them, although it answers everything else. The new leader can settle them.
//!
//! A write at a leader that is only slow keeps waiting, because settling would add to its work.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use super::batch::InflightRequests;
use super::channel::{CONNECT_TIMEOUT, ClientContext};
use super::health::Health;
use crate::hosted::watched;
use crate::pb;

/// The store is asked this often, about the writes that are at least this old.
const INTERVAL: Duration = Duration::from_millis(300);
const REGIONS_MAX: u32 = 1024;

/// The look-ups of one stream.
#[derive(Default)]
pub(super) struct LeaderCheck {
    due: Option<Instant>,
    /// Requests with a lower id are old enough by then.
    below: u64,
    /// At most one. It returns the regions that other stores lead.
    lookup: JoinSet<Option<Vec<u64>>>,
}

impl LeaderCheck {
    pub(super) fn tick(
        &mut self,
        now: Instant,
        inflight: &mut InflightRequests,
        context: &Arc<ClientContext>,
        health: &Arc<Health>,
    ) {
        if let Some(Ok(Some(regions))) = self.lookup.try_join_next() {
            inflight.abandon_stamped_in(&regions, self.below);
        }
        if self.due.is_some_and(|due| now < due) || !self.lookup.is_empty() {
            return;
        }
        self.due = Some(now + INTERVAL);
        let below = std::mem::replace(&mut self.below, inflight.next_id());
        let keys = || inflight.stamped_keys(below);
        let Some((first, last)) = keys().min().zip(keys().max()) else { return };
        let (start, end) = (first.to_vec().into(), [last, &[0]].concat().into());
        let request = pb::RoutesRequest { start, end, limit: REGIONS_MAX };
        let (context, health) = (context.clone(), health.clone());
        self.lookup.spawn(watched(async move {
            let routes = timeout(2 * CONNECT_TIMEOUT, context.routes(&health.address, request));
            let regions = routes.await.ok()?.ok()?.ok()?.regions.into_iter();
            let moved = regions.filter(|region| ![0, health.store].contains(&region.leader_store));
            Some(moved.map(|region| region.region).collect())
        }));
    }
}
