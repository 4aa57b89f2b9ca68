//! Why a membership change is refused.

use super::{MEMBERS_MAX, OperationId, Priority, ReplicaRole};
use crate::types::{ReplicaId, StoreId};

/// Why a change was refused. Nothing was changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChangeRefusal {
    /// Another request is in progress.
    #[error("operation {operation} is under way: wait until it is done, or cancel it")]
    Pending {
        /// The request in progress.
        operation: OperationId,
    },
    /// The request has no changes.
    #[error("changes = []: name at least one")]
    Empty,
    /// Two changes name the same replica.
    #[error("replica {replica} is named twice: once is allowed")]
    Twice {
        /// Its id.
        replica: ReplicaId,
    },
    /// Ids are never used twice.
    #[error(
        "replica {replica}: ids up to {replica_max} were used in this group: take a larger one"
    )]
    ReplicaUsed {
        /// As asked.
        replica: ReplicaId,
        /// The largest id that was ever used.
        replica_max: ReplicaId,
    },
    /// The id would leave too large a gap.
    #[error(
        "replica {replica}: too far above {replica_max}, the largest id that was used in this group: \
         take the next one"
    )]
    ReplicaFar {
        /// As asked.
        replica: ReplicaId,
        /// The largest id that was ever used.
        replica_max: ReplicaId,
    },
    /// The id would leave too large a gap in a recovery.
    #[error(
        "ids elsewhere go up to {replica}, too far above {replica_max}, the largest that was used in \
         this group: leave them out of what it counts from"
    )]
    IdsFar {
        /// The largest id on other stores, as given in the request.
        replica: ReplicaId,
        /// The largest id that was ever used here.
        replica_max: ReplicaId,
    },
    /// The group has used up its ids, which only grow.
    #[error("ids up to {replica_max} were used in this group: none are left for new replicas")]
    IdsUsedUp {
        /// The largest id that was ever used.
        replica_max: ReplicaId,
    },
    /// The store has a member already, or is 0.
    #[error(
        "store {store} cannot take replica {replica}: choose a store without a member of this group"
    )]
    StoreTaken {
        /// As asked.
        store: StoreId,
        /// As asked.
        replica: ReplicaId,
    },
    /// A leader cannot be rebuilt.
    #[error("replica {replica} leads: move its leadership away first")]
    RebuildsLeader {
        /// As asked.
        replica: ReplicaId,
    },
    /// No such member.
    #[error("replica {replica} is not a member: choose one of the group's")]
    NotMember {
        /// As asked.
        replica: ReplicaId,
    },
    /// Only learners are promoted, only voters demoted.
    #[error(
        "replica {replica} has the role {role}: only a learner is promoted, only a voter demoted"
    )]
    WrongRole {
        /// As asked.
        replica: ReplicaId,
        /// What it is.
        role: ReplicaRole,
    },
    /// Priorities begin at −1.
    #[error("replica {replica}: priority {priority}: use -1 (off), 0 (does not lead), 1 or more")]
    WrongPriority {
        /// As asked.
        replica: ReplicaId,
        /// As asked.
        priority: Priority,
    },
    /// Too few voters may lead. An entry that only replicas of priority 0 have can only be
    /// replicated by electing one of them, as a last resort.
    #[error("only {able} of {voters} voters may lead, no quorum: give fewer of them priority 0")]
    TooFewLead {
        /// Voters after the change.
        voters: usize,
        /// Those of another priority than 0.
        able: usize,
    },
    /// A group needs a voter.
    #[error("no voter would be left: keep or add one")]
    NoVoter,
    /// Too large a group.
    #[error("{members} members: at most {MEMBERS_MAX}")]
    TooMany {
        /// As asked.
        members: usize,
    },
    /// The remaining voters would have no live quorum.
    #[error(
        "of {voters} voters only {live} would be there and alive, no quorum: bring stores back \
         first, or force it"
    )]
    QuorumLost {
        /// Voters after the change, or while a replica is rebuilt.
        voters: usize,
        /// Those that the leader has had a message of lately, or that are still joining.
        live: usize,
    },
    /// The replica to continue with is on a lost store.
    #[error("store {store} is among the lost ones and is to go on: choose a store that is left")]
    OnLostStore {
        /// As asked.
        store: StoreId,
    },
    /// The group has a quorum without the lost stores.
    #[error(
        "without the lost stores there is still a majority: nothing to recover; take the lost \
         replicas out with a change of the members"
    )]
    NothingLost,
    /// The group has a leader, or had one until a moment ago.
    #[error(
        "replica {leader} leads the group, or did until a moment ago: nothing to recover; if it is dead, \
         ask again in a few seconds"
    )]
    Led {
        /// As far as this replica knows.
        leader: ReplicaId,
    },
    /// The replica was added to the group but has no data yet.
    #[error(
        "replica {replica} never got its first snapshot, so it has nothing to go on with: choose \
         another replica that is left"
    )]
    NeverBegan {
        /// The replica that was asked.
        replica: ReplicaId,
    },
    /// The operation id was used for another request.
    #[error("operation {operation} was an order in this group before: take another id")]
    OperationUsed {
        /// As asked.
        operation: OperationId,
    },
    /// The operation id is reserved for automatic changes by leaders.
    #[error("operation {operation}: ids that begin with ffffffffffffffff are kept for leaders")]
    OperationReserved {
        /// As asked.
        operation: OperationId,
    },
    /// The operation to cancel is not in progress or has gone too far, or the request has other
    /// changes.
    #[error(
        "operation {operation} cannot be cancelled: it must be under way, wait for a member to \
         catch up, and the cancel must stand alone, or with the removal of that member"
    )]
    NotCancellable {
        /// As asked.
        operation: OperationId,
    },
    /// Another entry was committed at its index.
    #[error(
        "another leader's entry took its place, or a change before it was not applied: ask again"
    )]
    NotApplied,
}
