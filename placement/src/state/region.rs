//! A region as the cluster map holds it.

use crate::keys;
use bytes::Bytes;
pub use flotilla_client::pb::Epoch;
use flotilla_raftstore::{GroupId, ReplicaDesc, ReplicaRole, StoreId};
use serde::{Deserialize, Serialize};

/// [`Epoch::members`] of a new region; every change of its group's members adds one.
pub const MEMBERS_AS_CREATED: u64 = 1;

/// A region with its replicas.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Region {
    /// Its id.
    pub region: u64,
    /// The group that serves it.
    pub group: GroupId,
    /// First key.
    #[serde(with = "keys::hex")]
    pub start: Bytes,
    /// First key behind it; empty = to the end of all keys.
    #[serde(with = "keys::hex")]
    pub end: Bytes,
    /// Its epoch.
    pub epoch: Epoch,
    /// Its members.
    pub replicas: Vec<ReplicaDesc>,
}

impl Region {
    /// Whether `store` holds a replica.
    #[must_use]
    pub fn is_on(&self, store: StoreId) -> bool {
        self.replica_on(store).is_some()
    }

    /// The replica on `store`.
    #[must_use]
    pub fn replica_on(&self, store: StoreId) -> Option<&ReplicaDesc> {
        self.replicas.iter().find(|r| r.store == store)
    }

    /// Whether `key` lies before its end.
    #[must_use]
    pub fn ends_after(&self, key: &[u8]) -> bool {
        self.end.is_empty() || *key < *self.end
    }

    /// Whether a split at `key` leaves two parts.
    pub(crate) fn splits_at(&self, key: &[u8]) -> bool {
        self.start < *key && self.ends_after(key)
    }

    /// Whether a change of its members is in progress.
    #[must_use]
    pub fn is_changing(&self) -> bool {
        self.replicas.iter().any(|r| r.role == ReplicaRole::Joining || r.role.is_joint())
    }

    /// Its stores that hold no replica of `other`.
    pub fn stores_without(&self, other: &Region) -> impl Iterator<Item = StoreId> {
        self.replicas.iter().map(|r| r.store).filter(|store| !other.is_on(*store))
    }

    /// How many more voters may fail if only those on stores that `work` count; `None`: they are no
    /// quorum. In a joint configuration the weaker half decides.
    pub fn spare_voters(&self, works: impl Fn(StoreId) -> bool) -> Option<usize> {
        spare_voters(&self.replicas, works)
    }

    /// It is one of the first regions, and has the range and the members that it was created with.
    #[must_use]
    pub fn is_as_created(&self) -> bool {
        self.epoch == Epoch { version: 1, members: MEMBERS_AS_CREATED }
    }
}

/// [`Region::spare_voters`] for any Raft group.
pub(crate) fn spare_voters(
    replicas: &[ReplicaDesc],
    works: impl Fn(StoreId) -> bool,
) -> Option<usize> {
    let of = |votes: fn(ReplicaRole) -> bool| {
        let voters = || replicas.iter().filter(|r| votes(r.role));
        voters().filter(|r| works(r.store)).count().checked_sub(voters().count() / 2 + 1)
    };
    of(ReplicaRole::votes).min(of(ReplicaRole::votes_in_old_config))
}
