//! Decides the next changes of a Raft group whose members join and leave. It needs no memory, so any leader goes
//! on where the last one has stopped.

use crate::{Change, OperationId, ReplicaId, ReplicaRole, StoreId};

/// What the host wants for a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Goal {
    /// It keeps its role.
    Stay,
    /// It keeps its role, but no change waits for it.
    Skip,
    /// It gets a vote, once it has caught up.
    Vote,
    /// It gets the vote of this replica, which leaves in the same step.
    Replace(ReplicaId),
    /// It leaves the group.
    Leave,
}

/// A member, with its replica in the group.
#[derive(Clone, Copy, Debug)]
pub struct Seat {
    /// The member.
    pub store: StoreId,
    /// An unused id, if it has no replica.
    pub replica: ReplicaId,
    /// `None` if it has no replica.
    pub role: Option<ReplicaRole>,
    /// What the host wants for it.
    pub goal: Goal,
}

/// The steps that are due, in the order of the `seats`. A request has one or more whole steps.
/// `pending` is the change in progress.
#[must_use]
pub fn next_steps(seats: &[Seat], pending: Option<OperationId>) -> Vec<Vec<Change>> {
    let step = |&Seat { store, replica, role, goal }: &Seat| match (pending, role, goal) {
        // It may never catch up, and every other change would wait for it.
        (Some(operation), Some(ReplicaRole::Joining), Goal::Skip) => {
            Some(vec![Change::Cancel(operation)])
        }
        (Some(operation), Some(ReplicaRole::Joining), Goal::Leave) => {
            Some(vec![Change::Cancel(operation), Change::Remove(replica)])
        }
        (None, None, Goal::Vote) => Some(vec![Change::AddVoter { replica, store }]),
        (None, Some(ReplicaRole::Learner), Goal::Vote) => Some(vec![Change::Promote(replica)]),
        (None, Some(ReplicaRole::Learner), Goal::Replace(old)) => {
            Some(vec![Change::Promote(replica), Change::Remove(old)])
        }
        (None, Some(_), Goal::Leave) => Some(vec![Change::Remove(replica)]),
        _ => None,
    };
    // A change is cancelled only once.
    seats.iter().filter_map(step).take(pending.map_or(usize::MAX, |_| 1)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use ReplicaRole::{Joining, Learner, Voter};

    fn steps(seats: &[(Option<ReplicaRole>, Goal)], pending: Option<u128>) -> Vec<Vec<Change>> {
        let seat = |(id, &(role, goal)): (u64, &(_, _))| Seat {
            store: StoreId(id),
            replica: ReplicaId(id),
            role,
            goal,
        };
        next_steps(&Vec::from_iter((1..).zip(seats).map(seat)), pending.map(OperationId))
    }

    #[test]
    fn each_member_that_is_not_at_its_goal_has_a_step() {
        let seats = [
            (Some(Voter), Goal::Vote),
            (Some(Voter), Goal::Leave),
            (Some(Learner), Goal::Replace(ReplicaId(1))),
            (None, Goal::Vote),
            (None, Goal::Leave),
        ];
        let expected = [
            vec![Change::Remove(ReplicaId(2))],
            vec![Change::Promote(ReplicaId(3)), Change::Remove(ReplicaId(1))],
            vec![Change::AddVoter { replica: ReplicaId(4), store: StoreId(4) }],
        ];
        assert_eq!(steps(&seats, None), expected);
        assert!(steps(&seats, Some(7)).is_empty());
    }

    #[test]
    fn a_change_that_waits_in_vain_is_cancelled_once() {
        let (cancel, skipped) = (Change::Cancel(OperationId(7)), (Some(Joining), Goal::Skip));
        assert_eq!(steps(&[skipped, skipped], Some(7)), [[cancel]]);
        let left = steps(&[(Some(Joining), Goal::Leave)], Some(7));
        assert_eq!(left, [[cancel, Change::Remove(ReplicaId(1))]]);
        assert!(steps(&[(Some(Joining), Goal::Vote)], Some(7)).is_empty());
    }
}
