//! Counts the voters of a Raft group.

use super::ReplicaRole;
use flotilla_base::survivors::is_majority;

/// Whether the `members` for which `counts` is true are a majority of the voters, in both halves of a
/// joint configuration.
pub fn has_quorum<T>(
    members: &[T],
    role: impl Fn(&T) -> ReplicaRole,
    counts: impl Fn(&T) -> bool,
) -> bool {
    let of = |votes: fn(ReplicaRole) -> bool| {
        let voters = || members.iter().filter(|member| votes(role(member)));
        is_majority(voters().filter(|member| counts(member)).count(), voters().count())
    };
    let is_joint = || members.iter().any(|member| role(member).is_joint());
    of(ReplicaRole::votes) && (!is_joint() || of(ReplicaRole::votes_in_old_config))
}
