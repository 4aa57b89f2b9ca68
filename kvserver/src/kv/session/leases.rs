//! When the sessions of the regions that this store leads expire. Only in memory.
//!
//! Time is counted in ticks, and one that comes late is still one: neither a jump of a clock nor a
//! pause of the process expires anything.
//!
//! From the moment when its expiry is proposed a session is not renewed, until it is certain that the
//! proposal has no effect: the session was used, or term or region have changed. Apply checks those
//! three. So whoever hears that a session was renewed has its full time to live.
//!
//! Apply tells of leaders and uses; the service renews and ticks.

use super::SessionState;
use flotilla_raftstore::{GroupId, planted};
use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

const TICK_MS: u64 = 100;
/// The time between two ticks.
pub const TICK: Duration = Duration::from_millis(TICK_MS);
/// The next tick may come at once, and one may come early by a jump of the clock.
const SLACK_TICKS: u64 = 2;
/// What a new leader grants on top: clients have to find it first.
const GRACE_TICKS: u64 = 30;
/// An expiry that was not applied is proposed again after so long.
const RETRY_TICKS: u64 = 5;
/// Most expiries of a group in a tick.
const EXPIRIES_MAX: usize = 1_024;

/// A leader's proposal to end sessions.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Expiry {
    /// It counts only in an entry of this term.
    #[prost(uint64, tag = "1")]
    pub term: u64,
    /// Ascending by id.
    #[prost(message, repeated, tag = "2")]
    pub sessions: Vec<Expired>,
}

/// A session whose time is over.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct Expired {
    /// The session.
    #[prost(fixed64, tag = "1")]
    pub id: u64,
    /// It stays if another entry than this one has used it last.
    #[prost(uint64, tag = "2")]
    pub used_at: u64,
}

/// Sessions that were used, or have ended (`None`).
pub(crate) type Uses = Vec<(u64, Option<Use>)>;

/// The last use of a session.
#[derive(Clone, Copy)]
pub(crate) struct Use {
    ttl_ticks: u64,
    index: u64,
}

impl Use {
    pub(crate) fn of(state: &SessionState) -> Use {
        let ttl_ticks = state.ttl_ms.div_ceil(TICK_MS) + SLACK_TICKS;
        planted!("session_a_tick_short", let ttl_ticks = ttl_ticks - SLACK_TICKS);
        Use { ttl_ticks, index: state.used_at }
    }
}

/// The leases of a store.
#[derive(Default)]
pub struct Leases(Mutex<State>);

#[derive(Default)]
struct State {
    now: u64,
    terms: FxHashMap<GroupId, u64>,
    /// Those of `terms` that have sessions.
    groups: BTreeMap<GroupId, GroupLeases>,
}

#[derive(Default)]
struct GroupLeases {
    /// The version of the region that they were granted in.
    version: u64,
    /// Nothing is due before.
    due: u64,
    leases: HashMap<u64, Lease>,
}

struct Lease {
    used: Use,
    due: u64,
    expiring: bool,
}

impl Leases {
    /// Grants the sessions their time to live from now on. Returns those that are expiring instead. The
    /// caller has yet to see that it leads, and that they exist.
    pub fn renew(&self, group: GroupId, sessions: &[u64]) -> Vec<u64> {
        let State { now, groups, .. } = &mut *self.0.lock();
        let Some(GroupLeases { leases, .. }) = groups.get_mut(&group) else { return Vec::new() };
        let mut expiring = Vec::new();
        for id in sessions {
            match leases.get_mut(id) {
                Some(lease) if lease.expiring => expiring.push(*id),
                Some(lease) => lease.due = lease.due.max(*now + lease.used.ttl_ticks),
                None => {}
            }
        }
        planted!("expiring_session_renewed", expiring.clear());
        expiring
    }

    /// One [`TICK`] has passed. Returns what is to be proposed, to which group in which version.
    pub(crate) fn tick(&self) -> Vec<(GroupId, u64, Expiry)> {
        let State { now, terms, groups } = &mut *self.0.lock();
        *now += 1;
        let due = groups.iter_mut().filter(|(_, leases)| leases.due <= *now);
        let expiries = due.map(|(group, leases)| {
            (*group, leases.version, Expiry { term: terms[group], sessions: leases.expire(*now) })
        });
        expiries.filter(|(.., expiry)| !expiry.sessions.is_empty()).collect()
    }

    /// How many there are; a session counts in each of its regions.
    #[must_use]
    pub fn count(&self) -> usize {
        self.0.lock().groups.values().map(|group| group.leases.len()).sum()
    }

    /// The term in which this store leads `group`.
    pub(crate) fn term(&self, group: GroupId) -> Option<u64> {
        self.0.lock().terms.get(&group).copied()
    }

    /// This store leads `group`, which has these sessions.
    pub(crate) fn start(&self, group: GroupId, term: u64, version: u64, sessions: &Uses) {
        let mut state = self.0.lock();
        state.terms.insert(group, term);
        state.groups.remove(&group);
        let from = state.now + GRACE_TICKS;
        planted!("new_leader_grants_no_lease", let from = 0);
        state.grant(group, version, sessions, from);
    }

    pub(crate) fn stop(&self, group: GroupId) {
        let mut state = self.0.lock();
        state.terms.remove(&group);
        state.groups.remove(&group);
    }

    /// Entries that are written to the engine have used these sessions, or ended them (`None`).
    pub(crate) fn applied(&self, group: GroupId, version: u64, uses: &Uses) {
        let mut state = self.0.lock();
        if state.terms.contains_key(&group) {
            let now = state.now;
            state.grant(group, version, uses, now);
        }
    }
}

impl State {
    fn grant(&mut self, id: GroupId, version: u64, uses: &Uses, from: u64) {
        let group = self
            .groups
            .entry(id)
            .or_insert_with(|| GroupLeases { version, ..GroupLeases::default() });
        for &(session, used) in uses {
            let granted = group.leases.remove(&session).map_or(0, |lease| lease.due);
            if let Some(used) = used {
                let due = granted.max(from + used.ttl_ticks);
                group.leases.insert(session, Lease { used, due, expiring: false });
                group.due = group.due.min(due);
            }
        }
        if group.leases.is_empty() {
            self.groups.remove(&id);
        }
    }
}

impl GroupLeases {
    fn expire(&mut self, now: u64) -> Vec<Expired> {
        let mut due: Vec<_> =
            self.leases.iter_mut().filter(|(_, lease)| lease.due <= now).collect();
        due.sort_unstable_by_key(|(id, _)| **id);
        let expire = |(id, lease): (&u64, &mut Lease)| {
            (lease.expiring, lease.due) = (true, now + RETRY_TICKS);
            Expired { id: *id, used_at: lease.used.index }
        };
        let expired = due.into_iter().take(EXPIRIES_MAX).map(expire).collect();
        self.due = self.leases.values().map(|lease| lease.due).min().unwrap_or(u64::MAX);
        expired
    }
}
