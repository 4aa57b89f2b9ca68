//! Who gets a leadership: one scored choice for every transfer that no operator has ordered.
//!
//! The best [`Score`] wins: first the condition of the disk, then the priority.
//!
//! | [`Motive`] | disks, best first | priority | among equals |
//! |---|---|---|---|
//! | `Leaving` | good, slow, short | any | by turn |
//! | `ShortDisk` | good, slow | any | by turn |
//! | `SlowDisk` | good | any | by turn |
//! | `Outranked` | good | above the leader's | lowest id |
//! | `LastResort` | good and slow alike | any | lowest id |

use crate::types::ReplicaId;

/// Why a leader looks for a successor.
#[derive(Clone, Copy)]
pub(super) enum Motive {
    /// Its store stops, or it will no longer be a voter.
    Leaving,
    ShortDisk,
    SlowDisk,
    /// Another member may have a higher rank than this one, the leader's.
    Outranked(i32),
    /// It has priority 0.
    LastResort,
}

/// The condition of a store's disk, worst first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Disk {
    /// Short of space, whether slow or not.
    Short,
    Slow,
    Good,
}

/// How well a member would lead. The fields are compared in their order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Score {
    pub(super) disk: Disk,
    /// See [`crate::Priority::rank`].
    pub(super) rank: i32,
}

/// Chooses among the members that could lead now. `turn` spreads groups and attempts over equals.
pub(super) fn choose(
    motive: Motive,
    candidates: impl Iterator<Item = (ReplicaId, Score)>,
    turn: u64,
) -> Option<ReplicaId> {
    let scored = candidates.filter_map(|(replica, score)| match (motive, score.disk) {
        (Motive::Outranked(own), _) if score.rank <= own => None,
        (Motive::LastResort, Disk::Slow) => Some((replica, Score { disk: Disk::Good, ..score })),
        (_, Disk::Good) | (Motive::ShortDisk, Disk::Slow) | (Motive::Leaving, _) => {
            Some((replica, score))
        }
        _ => None,
    });
    let mut best: Vec<(ReplicaId, Score)> = scored.collect();
    let highest = best.iter().map(|(_, score)| *score).max()?;
    best.retain(|(_, score)| *score == highest);
    match motive {
        Motive::Outranked(_) | Motive::LastResort => best.iter().map(|(id, _)| *id).min(),
        _ => Some(best[(turn % best.len() as u64) as usize].0),
    }
}

#[cfg(test)]
mod tests {
    use super::{Disk::*, Motive::*, *};

    /// The choice for each row of the table, among (id, disk, rank); 0 = nobody.
    fn chosen(members: &[(u64, Disk, i32)], turn: u64) -> [u64; 5] {
        let all = members.iter().map(|&(id, disk, rank)| (ReplicaId(id), Score { disk, rank }));
        [Leaving, ShortDisk, SlowDisk, Outranked(1), LastResort]
            .map(|motive| choose(motive, all.clone(), turn).map_or(0, |id| id.0))
    }

    #[test]
    fn the_motive_decides_who_is_good_enough() {
        assert_eq!(chosen(&[], 0), [0; 5]);
        assert_eq!(chosen(&[(1, Short, 9)], 0), [1, 0, 0, 0, 0]);
        assert_eq!(chosen(&[(1, Slow, 9)], 0), [1, 1, 0, 0, 1]);
        assert_eq!(chosen(&[(1, Good, 1)], 0), [1, 1, 1, 0, 1]);
    }

    #[test]
    fn the_disk_counts_first_then_the_priority_then_the_turn() {
        assert_eq!(chosen(&[(1, Short, 9), (2, Slow, 5)], 0), [2, 2, 0, 0, 2]);
        assert_eq!(chosen(&[(1, Slow, 9), (2, Good, 2), (3, Good, 3)], 0), [3, 3, 3, 3, 1]);
        let two_equals = [(7, Good, 3), (1, Good, 2), (4, Good, 3)];
        assert_eq!(chosen(&two_equals, 2), [7, 7, 7, 4, 4]);
        assert_eq!(chosen(&two_equals, 3), [4; 5]);
    }
}
