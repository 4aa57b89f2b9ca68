//! The changes of members that the leader makes by itself: who gets a vote, and who replaces whom.

use crate::pb::Greeting;
use flotilla_raftstore::host::joining::{Goal, Seat, next_steps};
use flotilla_raftstore::{Change, OperationId, ReplicaId, ReplicaRole, StoreId};

/// A member as another one sees it.
#[derive(Clone, Debug)]
pub struct MemberView {
    /// Its number.
    pub member: u64,
    /// Its replica in placement's Raft group.
    pub replica: ReplicaId,
    /// The role of that replica.
    pub role: ReplicaRole,
    /// As the map has it; empty if the leader that let it in was lost before it answered.
    pub address: String,
    /// `None`: it is down.
    pub greeting: Option<Greeting>,
}

/// The next request, or nothing. `pending`: the change in progress.
#[must_use]
pub fn next_changes(members: &[MemberView], pending: Option<OperationId>) -> Vec<Change> {
    let seat = |member: &MemberView| Seat {
        // Its replica has the id of its store.
        store: StoreId(member.replica.0),
        replica: member.replica,
        role: Some(member.role),
        goal: goal(member, members),
    };
    // All in one request, so that one voter becomes three without being two.
    next_steps(&Vec::from_iter(members.iter().map(seat)), pending).concat()
}

fn goal(member: &MemberView, all: &[MemberView]) -> Goal {
    let is_learner = member.role == ReplicaRole::Learner;
    let others_there =
        || all.iter().filter(|m| m.address == member.address && m.member != member.member);
    let Some(greeting) = &member.greeting else {
        let is_cut_off =
            member.address.is_empty() || others_there().any(|m| m.member > member.member);
        return if is_learner && is_cut_off { Goal::Leave } else { Goal::Skip };
    };
    if !is_learner || !greeting.synced || others_there().any(|m| m.greeting.is_some()) {
        return Goal::Stay;
    }
    if let Some(old) = others_there().find(|m| m.role.votes()) {
        return Goal::Replace(old.replica);
    }
    // Two voters are less available than one, so a sole voter waits for two that are expected.
    let could_vote =
        |m: &&MemberView| m.role.votes() || m.greeting.as_ref().is_some_and(wants_vote);
    let are_enough = all.iter().filter(could_vote).count() >= greeting.seeds.len().min(3);
    if wants_vote(greeting) && are_enough { Goal::Vote } else { Goal::Stay }
}

fn wants_vote(learner: &Greeting) -> bool {
    learner.synced && learner.seeds.contains(&learner.address)
}

#[cfg(test)]
mod tests {
    use super::*;
    use ReplicaRole::{Joining, Learner, Voter};

    /// Members from 1 on, with `--members a,b,d`; `synced` is `None` for one that is down.
    fn plan(members: &[(ReplicaRole, &str, Option<bool>)], pending: Option<u128>) -> Vec<Change> {
        let view = |(member, &(role, address, synced)): (u64, &(_, &str, Option<bool>))| {
            let (address, seeds) = (address.to_owned(), vec!["a".into(), "b".into(), "d".into()]);
            let greeting = Greeting { address: address.clone(), seeds, ..Greeting::default() };
            let greeting = synced.map(|synced| Greeting { synced, ..greeting });
            MemberView { member, replica: ReplicaId(member), role, address, greeting }
        };
        next_changes(&(1..).zip(members).map(view).collect::<Vec<_>>(), pending.map(OperationId))
    }

    const UP: Option<bool> = Some(true);
    const PROMOTE_2: Change = Change::Promote(ReplicaId(2));
    const REMOVE_1: Change = Change::Remove(ReplicaId(1));

    #[test]
    fn a_learner_votes_once_it_has_the_map_if_its_list_names_it() {
        assert_eq!(
            plan(&[(Voter, "a", UP), (Learner, "b", UP), (Voter, "d", UP)], None),
            [PROMOTE_2]
        );
        for learner in [(Learner, "b", Some(false)), (Learner, "b", None), (Learner, "c", UP)] {
            assert_eq!(plan(&[(Voter, "a", UP), learner, (Voter, "d", UP)], None), []);
        }
    }

    #[test]
    fn a_learner_replaces_the_voter_that_is_down_at_its_address() {
        assert_eq!(plan(&[(Voter, "c", None), (Learner, "c", UP)], None), [PROMOTE_2, REMOVE_1]);
        assert_eq!(plan(&[(Voter, "b", UP), (Learner, "b", UP)], None), []);
    }

    #[test]
    fn one_voter_becomes_three_in_one_change() {
        let three = [(Voter, "a", UP), (Learner, "b", UP), (Learner, "d", UP)];
        assert_eq!(plan(&three[..2], None), []);
        assert_eq!(plan(&three, None), [PROMOTE_2, Change::Promote(ReplicaId(3))]);
    }

    #[test]
    fn joins_that_were_cut_off_are_cleared_away() {
        assert_eq!(plan(&[(Learner, "", None)], None), [REMOVE_1]);
        assert_eq!(plan(&[(Learner, "b", None), (Learner, "b", None)], None), [REMOVE_1]);
        assert_eq!(plan(&[(Joining, "b", None)], Some(7)), [Change::Cancel(OperationId(7))]);
        assert_eq!(plan(&[(Joining, "a", UP), (Learner, "b", UP)], Some(7)), []);
    }
}
