//! The two rules of a forced recovery that the client's plan for regions shares with every host.

use crate::planted;

/// Whether `count` of `all` voters are a majority.
#[must_use]
pub fn is_majority(count: usize, all: usize) -> bool {
    count * 2 > all
}

/// The survivor whose log has every committed entry that any of them has (section 5.4.1 of the Raft paper).
///
/// `rank` returns the term and the index of its last entry, and a value that decides among equal logs.
/// That value must be unique, so that every caller chooses the same survivor.
pub fn newest<T, Tie: Ord>(
    survivors: impl IntoIterator<Item = T>,
    rank: impl Fn(&T) -> ((u64, u64), Tie),
) -> Option<T> {
    survivors.into_iter().max_by_key(|survivor| {
        let (log_end, tie) = rank(survivor);
        planted!("recover_placement_by_length", let log_end = (0, log_end.1));
        planted!("recover_placement_anywhere", let log_end = (0, 0));
        planted!("recover_member_anywhere", let log_end = (0, 0));
        (log_end, tie)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_later_term_beats_a_longer_log() {
        let logs = [((2, 9), 'a'), ((3, 5), 'b'), ((3, 5), 'c'), ((3, 4), 'd')];
        assert_eq!(newest(logs, |log| *log), Some(((3, 5), 'c')));
    }
}
