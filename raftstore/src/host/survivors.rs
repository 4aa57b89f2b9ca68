//! Decides whether the running members of a Raft group have a majority, and which of them continues
//! the group if they have none.

use crate::planted;

pub use crate::members::quorum::has_quorum;
pub use flotilla_base::survivors::{is_majority, newest};

/// Whether a removal leaves a running majority. `staying` tells of each other voter whether it runs.
/// The removal of the last voter is refused elsewhere, with its own remedy.
pub fn keeps_majority(staying: impl IntoIterator<Item = bool>) -> bool {
    let (running, all) = staying
        .into_iter()
        .fold((0, 0), |(running, all), runs| (running + usize::from(runs), all + 1));
    planted!("removal_costs_the_majority", return true);
    all == 0 || is_majority(running, all)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn half_of_the_voters_are_no_majority() {
        assert!(keeps_majority([true, true, false]) && keeps_majority([]));
        assert!(!keeps_majority([true, false]));
    }
}
