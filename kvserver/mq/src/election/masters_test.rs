//! The rules of an election, as tables.

use super::masters::Evidence;
use super::*;
use crate::drained::Drained;

/// One observer for each letter: it `h`ears member 1, `m`isses it, has `n`ever heard it, or is `f`resh.
fn opinions(letters: &str) -> Opinions {
    let opinion = |letter| {
        let first = |letters: &str| Vec::from_iter(letters.contains(letter).then_some(1));
        let hears = [first("h"), vec![2, 3]].concat();
        Opinion { hears, misses: first("mn"), never_heard: first("n"), ..Opinion::default() }
    };
    Opinions(letters.chars().map(opinion).collect())
}

/// Three of RocketMQ's brokers, each in a room of its own, whose master 1 is dead.
fn orphaned(in_sync: &[u64]) -> State {
    let mut state = State::default();
    let member = |id| pb::SetMember { id, room: format!("room-{id}"), ..Default::default() };
    state.set.members = (1..=3).map(member).collect();
    (state.set.master, state.set.in_sync, state.opinions) = (1, in_sync.to_vec(), opinions("m"));
    state
}

/// The next master, if the slaves report these epochs, offsets and priorities.
fn next_master(mut state: State, slaves: &[(u64, u64, i32)], drained: &str) -> u64 {
    let report = |(id, &(log_epoch, offset, priority))| pb::MemberReport {
        id,
        log_epoch,
        offset,
        priority,
        ..Default::default()
    };
    state.decide(&Evidence {
        reports: (2..).zip(slaves).map(report).collect(),
        drained: &Drained([drained.to_owned()].into()),
        epoch_age: Duration::from_secs(60),
        timeout: Duration::from_secs(10),
    });
    state.set.master
}

#[test]
fn dead_is_whom_the_leader_and_half_of_its_followers_miss() {
    for dead in ["m", "mm", "mmh", "mhm", "mhhmm", "nm", "nnn"] {
        assert!(opinions(dead).is_dead(1), "{dead}");
    }
    for not_dead in ["", "f", "mh", "mf", "hmm", "mhh", "mmhh", "mmhhh", "nnh", "mnnh", "nf"] {
        assert!(!opinions(not_dead).is_dead(1), "{not_dead}");
    }
}

#[test]
fn epoch_counts_before_offset_and_offset_before_priority() {
    let winner = |slaves: &[_], drained| next_master(orphaned(&[1, 2, 3]), slaves, drained);
    assert_eq!(winner(&[(1, 900, 0), (2, 5, 9)], ""), 3);
    assert_eq!(winner(&[(2, 5, 0), (2, 5 + (1 << 32), 9)], "room-3"), 3);
    assert_eq!(winner(&[(2, 5, i32::MAX), (2, 5, -1)], ""), 3);
    assert_eq!(winner(&[(2, 5, 0), (2, 5, 9)], "room-2"), 3);
    assert_eq!(winner(&[(2, 5, 0)], ""), 0, "3 lives, and may have more");
}

#[test]
fn an_unclean_election_needs_permission_and_comes_last() {
    for (in_sync, unclean, master) in [(&[1][..], false, 0), (&[1], true, 3), (&[1, 2], true, 2)] {
        let mut state = orphaned(in_sync);
        state.set.policy.get_or_insert_default().unclean = Some(unclean);
        assert_eq!(next_master(state, &[(1, 5, 0), (1, 9, 0)], ""), master);
    }
}

#[test]
fn a_living_master_yields_to_the_preferred_member_and_leaves_a_drained_room() {
    for (preferred, drained, master) in
        [(0, "", 1), (2, "", 2), (3, "", 1), (2, "room-2", 1), (1, "room-1", 2)]
    {
        let mut state = orphaned(&[1, 2]);
        state.opinions = opinions("h");
        state.set.policy.get_or_insert_default().preferred = Some(preferred);
        assert_eq!(next_master(state, &[], drained), master, "{preferred}, {drained}");
    }
}
