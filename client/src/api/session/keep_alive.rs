//! The one task of a client that renews its sessions.
//!
//! Sessions that have joined the same range and are renewed equally often form a *cohort*. Each of its
//! rounds goes to the regions that have the range by then, all at once, and begins on time even if the
//! last has not ended. So splits and merges need no bookkeeping, and no region waits for another.

use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::channel::mpsc;
use futures::future::{BoxFuture, join_all};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use parking_lot::Mutex;
use rustc_hash::{FxHashMap, FxHashSet};
use tokio::sync::Semaphore;
use tokio::time::{Instant, MissedTickBehavior};

use super::Shared;
use crate::api::Client;
use crate::hosted::watched;
use crate::observer::unreported;
use crate::simulation::planted;
use crate::{KeyRange, Result, pb, simulation};

/// Renewals in a time to live.
const ROUNDS: u32 = 3;
/// So that the owner of a long-lived session hears of its end, too.
const INTERVAL_MAX: Duration = Duration::from_secs(30);
/// A round has time to give up a silent leader and find the next.
const ROUND_TIMEOUT_MIN: Duration = Duration::from_secs(2);
/// Sessions in one request.
const BATCH: usize = 2_000;
/// Sessions that are ended at a time.
const ENDING_MAX: usize = 512;

type Cohorts = Mutex<FxHashMap<(KeyRange, Duration), Vec<Member>>>;

pub(crate) struct KeepAlive {
    cohorts: Arc<Cohorts>,
    /// At most one for each cohort, each session and each link of its parts.
    work: mpsc::UnboundedSender<BoxFuture<'static, ()>>,
    /// Many sessions that are dropped together must not use up the client's operations in flight.
    pub(super) ending: Semaphore,
}

#[derive(Clone)]
struct Member {
    session: Weak<Shared>,
    id: u64,
    ticket: u64,
}

impl KeepAlive {
    /// Starts the task, which ends after this handle and its work.
    pub(crate) fn start() -> Self {
        let (work, incoming) = mpsc::unbounded();
        // A panic ends only the work that it happens in.
        let run = |work: BoxFuture<'static, ()>| AssertUnwindSafe(work).catch_unwind().map(drop);
        tokio::spawn(watched(unreported(incoming.for_each_concurrent(None, run))));
        KeepAlive { cohorts: Arc::default(), work, ending: Semaphore::new(ENDING_MAX) }
    }

    pub(super) fn run(&self, work: impl Future<Output = ()> + Send + 'static) {
        // Fails only after the runtime has shut down.
        let _ = self.work.unbounded_send(work.boxed());
    }

    /// Renews `session` in `range` from now on.
    pub(super) fn add(&self, session: &Arc<Shared>, range: KeyRange, ticket: u64) {
        let key = (range, INTERVAL_MAX.min(session.ttl / ROUNDS));
        let mut cohorts = self.cohorts.lock();
        let is_new = !cohorts.contains_key(&key);
        let member = Member { session: Arc::downgrade(session), id: session.id, ticket };
        cohorts.entry(key.clone()).or_default().push(member);
        drop(cohorts);
        if is_new {
            self.run(keep(Cohort { cohorts: self.cohorts.clone(), key, is_removed: false }));
        }
    }
}

/// The duty to renew a cohort. If it is dropped early, the sessions expire, so that their owners know.
struct Cohort {
    cohorts: Arc<Cohorts>,
    key: (KeyRange, Duration),
    is_removed: bool,
}

impl Drop for Cohort {
    fn drop(&mut self) {
        if self.is_removed {
            return;
        }
        let members = self.cohorts.lock().remove(&self.key).unwrap_or_default();
        for session in members.iter().filter_map(|member| member.session.upgrade()) {
            if session.lease.lock().is_kept_alive() {
                tracing::warn!(
                    session = session.id,
                    "a session is lost: its renewals have stopped"
                );
                session.expire();
            }
        }
    }
}

/// Renews a cohort until it has no members.
async fn keep(mut cohort: Cohort) {
    let Cohort { cohorts, key, is_removed } = &mut cohort;
    let (range, interval) = &*key;
    let mut ticks = tokio::time::interval_at(Instant::now() + *interval, *interval);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut rounds = FuturesUnordered::new();
    loop {
        simulation::select! {
            _ = ticks.tick() => {}
            Some(()) = rounds.next() => continue,
        }
        let mut cohorts = cohorts.lock();
        let members = cohorts.get_mut(key).expect("only this loop removes its cohort");
        members.retain(|member| {
            member.session.upgrade().is_some_and(|session| session.lease.lock().is_kept_alive())
        });
        let Some(any) = members.iter().find_map(|member| member.session.upgrade()) else {
            cohorts.remove(key);
            *is_removed = true;
            return;
        };
        let client = any.client.with_timeout(ROUND_TIMEOUT_MIN.max(*interval));
        rounds
            .extend(members.chunks(BATCH).map(|batch| round(client.clone(), range, batch.into())));
    }
}

/// Extends the leases of those members that every region of `range` has renewed.
async fn round(client: Client, range: &KeyRange, members: Vec<Member>) {
    let sent = Instant::now();
    let parts = client.router().parts(range).into_iter();
    let answers = join_all(parts.map(|part| renew_part(&client, part, &members))).await;
    planted!("client_lease_survives_failed_renewal", let answers = Vec::new());
    let expiring: FxHashSet<u64> = match answers.into_iter().collect::<Result<Vec<_>>>() {
        Ok(expiring) => expiring.into_iter().flatten().collect(),
        Err(error) => return tracing::debug!(%error, "sessions were not renewed"),
    };
    let renewed = members.iter().filter(|member| !expiring.contains(&member.id));
    for session in renewed.filter_map(|member| member.session.upgrade()) {
        session.extend(range, sent);
    }
}

/// Ends the members that are missing in `part`, and returns those that are expiring there.
async fn renew_part(client: &Client, part: KeyRange, members: &[Member]) -> Result<Vec<u64>> {
    let (mut left, mut expiring) = (Some(part), Vec::new());
    while let Some(part) = left {
        let (ids, tickets) = members.iter().map(|member| (member.id, member.ticket)).unzip();
        let renew = pb::Renew { sessions: ids, tickets, ..Default::default() };
        let renewed = client.renew_first_region(renew, &part).await?;
        let missing: FxHashSet<u64> = renewed.missing.into_iter().collect();
        let lost = members.iter().filter(|member| missing.contains(&member.id));
        lost.filter_map(|member| member.session.upgrade()).for_each(|session| session.expire());
        expiring.extend(renewed.expiring);
        left = part.behind(&renewed.region_end);
    }
    Ok(expiring)
}
