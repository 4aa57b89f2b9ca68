//! Computes the next description from a request, without side effects: the leader proposes it.

use super::{
    ChangeRefusal, GroupDesc, OperationId, PendingChange, Priority, ReplicaDesc, ReplicaRole,
};
use crate::types::{ReplicaId, StoreId};

/// The maximum number of members of a group.
pub const MEMBERS_MAX: usize = 32;
/// The maximum distance of a new replica id from the largest one of its group. Ids only grow, so a
/// typing error must not use up the remaining ones.
const IDS_AHEAD_MAX: u64 = 1 << 32;
/// The number of accepted requests whose ids a group keeps.
const OPERATIONS_KEPT: usize = 16;

/// One part of a [`ChangeRequest`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Change {
    /// A new voter: it starts as a learner and votes once it has caught up.
    AddVoter {
        /// Its id, above all ids of the group so far.
        replica: ReplicaId,
        /// A store that holds no member of the group.
        store: StoreId,
    },
    /// A new learner.
    AddLearner {
        /// Its id, above all ids of the group so far.
        replica: ReplicaId,
        /// A store that holds no member of the group.
        store: StoreId,
    },
    /// A learner becomes a voter, once it has caught up.
    Promote(ReplicaId),
    /// A voter becomes a learner.
    Demote(ReplicaId),
    /// A member is removed; its log and state are destroyed.
    Remove(ReplicaId),
    /// A follower is replaced by a new replica on the same store, with the same role. It is
    /// destroyed at once, and the new one is created from a snapshot. For a damaged replica.
    Rebuild {
        /// The replica that is destroyed.
        replica: ReplicaId,
        /// The new replica, with an id above all ids of the group so far.
        new: ReplicaId,
    },
    /// Sets the election priority of a member. A leader that is not the preferred one any more
    /// transfers leadership.
    SetPriority {
        /// The member.
        replica: ReplicaId,
        /// Its new priority.
        priority: Priority,
    },
    /// Cancels the request in progress while it waits for a member to catch up. Added members stay
    /// as learners, and a replica that was being replaced is removed. Beside it a request may
    /// only remove those added members.
    Cancel(OperationId),
}

impl Change {
    fn replica(&self) -> Option<ReplicaId> {
        match self {
            Change::AddVoter { replica, .. }
            | Change::AddLearner { replica, .. }
            | Change::Promote(replica)
            | Change::Demote(replica)
            | Change::Remove(replica)
            | Change::Rebuild { replica, .. }
            | Change::SetPriority { replica, .. } => Some(*replica),
            Change::Cancel(_) => None,
        }
    }
}

/// A change of a group's members, all parts at once.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChangeRequest {
    /// The operator's id: a request that is sent again with the same id is not done twice. A group
    /// keeps the last 16 ids, but not their requests: another request under a known id is mistaken
    /// for the accepted one.
    pub operation: OperationId,
    /// What is to change.
    pub changes: Vec<Change>,
    /// Accept the request even if no quorum of the remaining voters is alive.
    pub force: bool,
}

/// What the leader knows in addition to the description.
pub(crate) struct Live<'a> {
    /// The leader.
    pub(crate) me: ReplicaId,
    /// Whether it has had a message of a member lately.
    pub(crate) is_live: &'a dyn Fn(ReplicaId) -> bool,
}

/// The result of validating a request.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ChangeOutcome {
    /// It was accepted before.
    AlreadyAccepted,
    /// The description that its first entry makes.
    Next(GroupDesc),
}

/// Validates a request.
pub(crate) fn begin(
    desc: &GroupDesc,
    request: &ChangeRequest,
    live: &Live<'_>,
) -> Result<ChangeOutcome, ChangeRefusal> {
    let ChangeRequest { operation, changes, force } = request;
    if desc.membership.operations.contains(operation) {
        return Ok(ChangeOutcome::AlreadyAccepted);
    }
    let mut next = desc.clone();
    record_operation(&mut next, *operation);
    if let Some(Change::Cancel(cancelled)) =
        changes.iter().find(|change| matches!(change, Change::Cancel(_)))
    {
        let under_way = desc.membership.pending.as_ref().map(|p| p.operation) == Some(*cancelled);
        let joining = desc.replicas.iter().filter(|r| r.role == ReplicaRole::Joining);
        let withdrawn: Vec<ReplicaId> = joining
            .map(|r| r.replica)
            .filter(|id| changes.contains(&Change::Remove(*id)))
            .collect();
        if changes.len() > 1 + withdrawn.len() || !under_way || desc.is_joint() {
            return Err(ChangeRefusal::NotCancellable { operation: *cancelled });
        }
        // A replica that was being replaced is destroyed by now, or will be.
        let gone = desc.replicas.iter().map(|r| r.replica).filter(|id| desc.is_being_replaced(*id));
        next.membership.pending = Some(Box::new(PendingChange {
            operation: *operation,
            remove: gone.chain(withdrawn).collect(),
            ..PendingChange::default()
        }));
        replace_role(&mut next, ReplicaRole::Joining, ReplicaRole::Learner);
        return Ok(ChangeOutcome::Next(apply_pending(next, live.me)));
    }
    let under_way = desc.membership.pending.as_ref();
    crate::planted!("second_change_while_pending", let under_way = None);
    if let Some(pending) = under_way {
        return Err(ChangeRefusal::Pending { operation: pending.operation });
    }
    let mut pending =
        PendingChange { operation: *operation, force: *force, ..PendingChange::default() };
    check_shape(desc, changes)?;
    for change in changes {
        take(desc, change, &mut next, &mut pending)?;
    }
    check_rebuild_quorum(desc, changes, live, *force)?;
    let joins = next.replicas.iter().any(|r| r.role == ReplicaRole::Joining);
    next.membership.replica_max = next.replica_max();
    next.membership.pending = Some(Box::new(pending));
    check_quorum(&next, live, true)?;
    check_leaders(desc, &next, changes)?;
    Ok(ChangeOutcome::Next(if joins { next } else { apply_pending(next, live.me) }))
}

pub(super) fn record_operation(next: &mut GroupDesc, operation: OperationId) {
    let membership = &mut next.membership;
    membership.version += 1;
    membership.operations.push(operation);
    let surplus = membership.operations.len().saturating_sub(OPERATIONS_KEPT);
    membership.operations.drain(..surplus);
}

fn check_shape(desc: &GroupDesc, changes: &[Change]) -> Result<(), ChangeRefusal> {
    if changes.is_empty() {
        return Err(ChangeRefusal::Empty);
    }
    let members = desc.replicas.len() + changes.len();
    if members > MEMBERS_MAX {
        return Err(ChangeRefusal::TooMany { members });
    }
    // A new member may get its priority with the same request.
    let of_newcomer = |change: &&Change| matches!(change, Change::SetPriority { replica, .. } if desc.replica(*replica).is_none());
    let named: Vec<ReplicaId> =
        changes.iter().filter(|c| !of_newcomer(c)).filter_map(Change::replica).collect();
    let twice = |at: usize| named[..at].contains(&named[at]);
    match (0..named.len()).find(|at| twice(*at)) {
        Some(at) => Err(ChangeRefusal::Twice { replica: named[at] }),
        None => Ok(()),
    }
}

/// Adds one change to the next description, or to the pending changes.
fn take(
    desc: &GroupDesc,
    change: &Change,
    next: &mut GroupDesc,
    pending: &mut PendingChange,
) -> Result<(), ChangeRefusal> {
    match *change {
        Change::AddVoter { replica, store } => {
            add(desc, next, ReplicaDesc { replica, store, role: ReplicaRole::Joining })
        }
        Change::AddLearner { replica, store } => {
            add(desc, next, ReplicaDesc { replica, store, role: ReplicaRole::Learner })
        }
        Change::Promote(replica) => {
            let role = member(desc, replica)?.role;
            if role != ReplicaRole::Learner {
                return Err(ChangeRefusal::WrongRole { replica, role });
            }
            let learner = next.replicas.iter_mut().find(|r| r.replica == replica);
            learner.expect("the same members").role = ReplicaRole::Joining;
            Ok(())
        }
        Change::Demote(replica) => {
            let role = member(desc, replica)?.role;
            if role != ReplicaRole::Voter {
                return Err(ChangeRefusal::WrongRole { replica, role });
            }
            pending.demote.push(replica);
            Ok(())
        }
        Change::Remove(replica) => {
            member(desc, replica)?;
            pending.remove.push(replica);
            Ok(())
        }
        Change::Rebuild { replica, new } => {
            let old = member(desc, replica)?;
            let role = match old.role {
                ReplicaRole::Voter => ReplicaRole::Joining,
                role => role,
            };
            check_unused(desc, next, new)?;
            next.replicas.push(ReplicaDesc { replica: new, store: old.store, role });
            if let Some(priority) = desc.membership.priorities.get(&replica) {
                next.membership.priorities.insert(new, *priority);
            }
            pending.remove.push(replica);
            Ok(())
        }
        Change::SetPriority { replica, priority } => {
            member(next, replica)?;
            if !priority.is_valid() {
                return Err(ChangeRefusal::WrongPriority { replica, priority });
            }
            next.membership.priorities.insert(replica, priority);
            Ok(())
        }
        Change::Cancel(operation) => Err(ChangeRefusal::NotCancellable { operation }),
    }
}

fn member(desc: &GroupDesc, replica: ReplicaId) -> Result<ReplicaDesc, ChangeRefusal> {
    desc.replica(replica).ok_or(ChangeRefusal::NotMember { replica })
}

fn add(desc: &GroupDesc, next: &mut GroupDesc, new: ReplicaDesc) -> Result<(), ChangeRefusal> {
    let ReplicaDesc { replica, store, .. } = new;
    check_unused(desc, next, replica)?;
    // Not even next to a member that is being removed: a store has one replica of a group.
    if store == StoreId(0) || next.on_store(store).is_some() {
        return Err(ChangeRefusal::StoreTaken { store, replica });
    }
    next.replicas.push(new);
    Ok(())
}

fn check_unused(
    desc: &GroupDesc,
    next: &GroupDesc,
    replica: ReplicaId,
) -> Result<(), ChangeRefusal> {
    let replica_max = desc.replica_max();
    if replica <= replica_max {
        return Err(ChangeRefusal::ReplicaUsed { replica, replica_max });
    }
    if replica.0 - replica_max.0 > IDS_AHEAD_MAX {
        return Err(ChangeRefusal::ReplicaFar { replica, replica_max });
    }
    match next.replica(replica) {
        Some(_) => Err(ChangeRefusal::Twice { replica }),
        None => Ok(()),
    }
}

/// Checks that the group has a quorum without the replicas to be rebuilt: they are destroyed while
/// they still count as voters.
fn check_rebuild_quorum(
    desc: &GroupDesc,
    changes: &[Change],
    live: &Live<'_>,
    force: bool,
) -> Result<(), ChangeRefusal> {
    let rebuilt = |change: &Change| match change {
        Change::Rebuild { replica, .. } => Some(*replica),
        _ => None,
    };
    let rebuilt: Vec<ReplicaId> = changes.iter().filter_map(rebuilt).collect();
    if rebuilt.contains(&live.me) {
        return Err(ChangeRefusal::RebuildsLeader { replica: live.me });
    }
    let voters: Vec<ReplicaId> =
        desc.replicas.iter().filter(|r| r.role.votes()).map(|r| r.replica).collect();
    let lives =
        |id: &&ReplicaId| !rebuilt.contains(id) && (**id == live.me || (live.is_live)(**id));
    let alive = voters.iter().filter(lives).count();
    if rebuilt.is_empty() || alive * 2 > voters.len() || force {
        return Ok(());
    }
    Err(ChangeRefusal::QuorumLost { voters: voters.len(), live: alive })
}

/// The voters after the pending change of `desc`.
fn final_voters(desc: &GroupDesc) -> Vec<&ReplicaDesc> {
    let pending = desc.membership.pending.as_deref();
    let leaves = |id| pending.is_some_and(|p| p.demote.contains(&id) || p.remove.contains(&id));
    let votes = |r: &&ReplicaDesc| r.role.votes() || r.role == ReplicaRole::Joining;
    desc.replicas.iter().filter(votes).filter(|r| !leaves(r.replica)).collect()
}

/// Checks that a quorum of the voters of `next` may lead. There may already be fewer after a
/// recovery or a cancelled request; then a request that forbids no member to lead must not reduce
/// their share.
fn check_leaders(
    desc: &GroupDesc,
    next: &GroupDesc,
    changes: &[Change],
) -> Result<(), ChangeRefusal> {
    let of = |desc: &GroupDesc| {
        let voters = final_voters(desc);
        let able = voters.iter().filter(|r| desc.priority(r.replica) != Priority::NEVER).count();
        (able, voters.len())
    };
    let ((before, of_before), (able, voters)) = (of(desc), of(next));
    let forbids = |c: &Change| matches!(c, Change::SetPriority { priority: Priority::NEVER, .. });
    let keeps = able * of_before >= before * voters && !changes.iter().any(forbids);
    if able * 2 > voters || keeps {
        return Ok(());
    }
    Err(ChangeRefusal::TooFewLead { voters, able })
}

/// Checks that the voters after the pending change have a live quorum. For a new request joining
/// members count as alive (`joiners_live`), because the switch waits for them.
fn check_quorum(
    desc: &GroupDesc,
    live: &Live<'_>,
    joiners_live: bool,
) -> Result<(), ChangeRefusal> {
    let voters = final_voters(desc);
    if voters.is_empty() {
        return Err(ChangeRefusal::NoVoter);
    }
    let lives = |r: &&&ReplicaDesc| {
        (joiners_live && r.role == ReplicaRole::Joining)
            || r.replica == live.me
            || (live.is_live)(r.replica)
    };
    let alive = voters.iter().filter(lives).count();
    if alive * 2 > voters.len() || desc.membership.pending.as_ref().is_some_and(|p| p.force) {
        return Ok(());
    }
    Err(ChangeRefusal::QuorumLost { voters: voters.len(), live: alive })
}

/// Whether the voters after the pending change have a live quorum now.
pub(crate) fn may_switch(desc: &GroupDesc, live: &Live<'_>) -> bool {
    check_quorum(desc, live, false).is_ok()
}

/// The next description once all joining members have caught up.
pub(crate) fn switch(desc: &GroupDesc, me: ReplicaId) -> GroupDesc {
    let mut next = desc.clone();
    next.membership.version += 1;
    apply_pending(next, me)
}

fn apply_pending(mut next: GroupDesc, me: ReplicaId) -> GroupDesc {
    let Some(pending) = next.membership.pending.clone() else { return next };
    let PendingChange { demote, remove, .. } = *pending;
    let leaves = |r: &ReplicaDesc| demote.contains(&r.replica) || remove.contains(&r.replica);
    let moves = |r: &&ReplicaDesc| {
        r.role == ReplicaRole::Joining || (r.role == ReplicaRole::Voter && leaves(r))
    };
    let own_leaves = next.replicas.iter().any(|r| r.replica == me && leaves(r));
    let joint = next.replicas.iter().filter(moves).count() > 1 || own_leaves;
    for member in &mut next.replicas {
        if remove.contains(&member.replica) && member.role == ReplicaRole::Voter {
            member.role = ReplicaRole::Outgoing;
        } else if demote.contains(&member.replica) && member.role == ReplicaRole::Voter {
            member.role = ReplicaRole::Demoting;
        } else if member.role == ReplicaRole::Joining && !remove.contains(&member.replica) {
            member.role = ReplicaRole::Incoming;
        }
    }
    next.replicas.retain(|r| !(r.role.learns() && remove.contains(&r.replica)));
    if joint { next } else { drop_joint_roles(next) }
}

/// The description after the joint configuration.
pub(crate) fn leave_joint(desc: &GroupDesc) -> GroupDesc {
    let mut next = desc.clone();
    next.membership.version += 1;
    drop_joint_roles(next)
}

fn drop_joint_roles(mut next: GroupDesc) -> GroupDesc {
    next.replicas.retain(|r| r.role != ReplicaRole::Outgoing);
    replace_role(&mut next, ReplicaRole::Incoming, ReplicaRole::Voter);
    replace_role(&mut next, ReplicaRole::Demoting, ReplicaRole::Learner);
    next.membership.pending = None;
    let GroupDesc { replicas, membership, .. } = &mut next;
    let lives = |id: &ReplicaId| replicas.iter().any(|r| r.replica == *id);
    membership.priorities.retain(|id, priority| lives(id) && *priority != Priority::OFF);
    next
}

fn replace_role(desc: &mut GroupDesc, from: ReplicaRole, to: ReplicaRole) {
    desc.replicas.iter_mut().filter(|r| r.role == from).for_each(|r| r.role = to);
}

#[cfg(test)]
#[path = "change_test.rs"]
mod tests;
