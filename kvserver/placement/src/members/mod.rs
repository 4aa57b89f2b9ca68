//! The members of placement: the replicas of the Raft group that holds the map.
//!
//! A member is a directory with a number, which is never given twice. An empty directory is a *newcomer*,
//! whatever its address: so nobody votes who has forgotten earlier votes.
//!
//! 1. A newcomer looks for members (`join.rs`). It founds the cluster, as its only member, if there
//!    are none; else their leader gives it a number and makes it a learner.
//! 2. Members greet each other (`peers.rs`). That tells addresses and feature levels without a
//!    quorum, which a member that has moved may be needed for. Without news, heartbeats replace the greetings.
//! 3. The leader promotes learners that have the map, and removes members whose addresses they have
//!    taken ([`flotilla_placement::members`]).

pub(crate) mod founding;
pub(crate) mod join;
pub(crate) mod peers;

use flotilla_raftstore::{GroupId, StoreId};
use std::time::Duration;

/// Members have ids far above those of stores, groups and replicas: a message that reaches the wrong
/// port must not match anything there. Below 2^53, so that every JSON reader gets them right.
const MEMBER_BASE: u64 = 1 << 52;
/// The group that replicates the map.
pub(crate) const GROUP: GroupId = GroupId(MEMBER_BASE);
/// How often members greet each other.
pub(crate) const GREETING_INTERVAL: Duration = Duration::from_millis(200);

/// A member's id as a store of its own group.
pub(crate) fn store_of(member: u64) -> StoreId {
    StoreId(MEMBER_BASE.saturating_add(member))
}

/// The inverse of [`store_of`].
pub(crate) fn member_of(store: StoreId) -> u64 {
    store.0.saturating_sub(MEMBER_BASE)
}
