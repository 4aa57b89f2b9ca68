//! What a person asks for, and how operators end.

use super::*;

#[test]
fn a_drain_moves_leaders_then_replicas_and_outlives_placement() {
    let (mut cluster, store) = (settled(&[""; 4], 40), StoreId(1));
    let is_safe = |cluster: &Cluster| cluster.summaries().remove(0).drain.unwrap().safe_to_stop;
    cluster.refuses(Request::RemoveStore { store }, "is not down", true);
    cluster.ask(Request::Drain { store });
    cluster.refuses(Request::Drain { store: StoreId(2) }, "add one first", true);
    cluster.run(2);
    assert_eq!((cluster.leaders()[0], cluster.replicas()[0], is_safe(&cluster)), (0, 30, false));
    cluster.restart();
    assert_eq!((cluster.work().moves, is_safe(&cluster)), (30, true));
    cluster.ask(Request::Undrain { store });
    cluster.work();
    assert_eq!(cluster.replicas(), [30; 4]);
    cluster.ask(Request::Drain { store });
    cluster.work();
    cluster.ask(Request::RemoveStore { store });
    assert_eq!(cluster.summaries()[0].route.state, "lost");
}

#[test]
fn a_forced_drain_says_what_it_waits_for() {
    let mut cluster = settled(&[""; 3], 3);
    cluster.request(Request::Drain { store: StoreId(1) }, true).unwrap();
    cluster.work();
    let drain = cluster.summaries().remove(0).drain.unwrap();
    let advice = "; add a store with an empty data directory";
    assert!(drain.waits_for.starts_with("no store is ready to receive its replica of group "));
    assert!(!drain.safe_to_stop && drain.waits_for.ends_with(advice), "{drain:?}");
    cluster.switch(Scheduler::Drain, false);
    let drain = cluster.summaries().remove(0).drain.unwrap();
    assert_eq!(drain.waits_for, "the drain scheduler is turned off; run `kv schedulers on drain`");
}

#[test]
fn what_was_moved_by_hand_stays_and_others_make_up_for_it() {
    let mut cluster = settled(&[""; 4], 8);
    let operator = cluster.ask(move_voter(1, 3, 4));
    cluster.run(1);
    assert_eq!(cluster.ask(move_voter(1, 3, 4)), operator, "asked again");
    cluster.refuses(Request::Merge { region: 2 }, "region 1 is busy", false);
    cluster.work();
    assert_eq!(end(&cluster, operator[0]).0, OperatorState::Done);
    cluster.ask(Request::TransferLeader { region: 1, to: StoreId(4) });
    cluster.run(700);
    assert_eq!((cluster.stores_of(1), cluster.stores.groups[&1].leader), (vec![1, 2, 4], 4));
    assert_eq!((cluster.replicas(), cluster.leaders()), (vec![6; 4], vec![2; 4]));
}

#[test]
fn a_cancelled_move_leaves_nothing_behind() {
    let mut cluster = settled(&[""; 4], 1);
    cluster.stores.stalled = true;
    let operator = cluster.ask(move_voter(1, 3, 4))[0];
    cluster.run(60);
    assert_eq!(end(&cluster, operator), (OperatorState::Running, "the new replica catches up"));
    cluster.ask(Request::Cancel { operator });
    cluster.refuses(Request::Cancel { operator }, "no operator", false);
    cluster.work();
    assert_eq!(cluster.stores_of(1), [1, 2, 3]);
}

#[test]
fn an_operator_that_is_overtaken_is_cancelled() {
    let mut cluster = settled(&[""; 5], 1);
    let operator = cluster.ask(move_voter(1, 3, 4))[0];
    cluster.put_on(1, &[1, 2, 5]);
    assert_eq!(cluster.work().moves, 0);
    assert_eq!(
        end(&cluster, operator),
        (OperatorState::Cancelled, "the members were changed otherwise")
    );
}

#[test]
fn a_merge_brings_the_replicas_together_first() {
    let mut cluster = settled(&["zone=a", "zone=b", "zone=c", "zone=b", "zone=a", "zone=c"], 2);
    cluster.put_on(1, &[1, 2, 3]);
    cluster.put_on(2, &[4, 5, 6]);
    cluster.work();
    let operator = cluster.ask(Request::Merge { region: 2 })[0];
    cluster.run(1);
    assert_eq!(cluster.stores_of(2), [2, 4, 5, 6], "each stays in its zone");
    let Work { moves, merges, .. } = cluster.work();
    assert_eq!((moves, merges, end(&cluster, operator).0), (3, 1, OperatorState::Done));
}

#[test]
fn what_cannot_be_or_is_dangerous_is_refused() {
    let mut cluster = settled(&["zone=a", "zone=b", "zone=c"], 3);
    cluster.switch(Scheduler::Replicas, false);
    cluster.add_store("zone=a", DISK);
    cluster.change_all(|group| group.stats.bytes = 200 << 20);
    cluster.put_on(3, &[1, 2, 3, 4]);
    cluster.stores.change(3, |group| group.region.replicas[3].role = ReplicaRole::Learner);
    cluster.work();
    let many = (0..=255u8).map(|byte| vec![0, byte].into()).collect();
    for (request, words, forceable) in [
        (move_voter(9, 1, 4), "no region 9", false),
        (move_voter(1, 4, 1), "no voter on store 4", false),
        (move_voter(1, 1, 2), "already", false),
        (move_voter(1, 1, 9), "no store 9", false),
        (move_voter(1, 2, 4), "less isolated", true),
        (Request::Drain { store: StoreId(2) }, "less isolated", true),
        (Request::Merge { region: 1 }, "is the first", false),
        (Request::Merge { region: 2 }, "split again", true),
        (Request::Merge { region: 3 }, "learner on store 4", false),
        (Request::SplitInto { region: 1, parts: 0 }, "2 to 256", false),
        (Request::SplitAt { keys: vec!["".into()] }, "key: empty", false),
        (Request::SplitAt { keys: many }, "at most 255", false),
        (Request::SetLimit { limit: Limit::SplitKeys, value: Some(0) }, "split-keys = 0", false),
        (Request::RemoveRule { name: "r".into() }, "no rule", false),
    ] {
        cluster.refuses(request, words, forceable);
    }
    cluster.stores.set_down(3, true);
    cluster.work();
    cluster.refuses(Request::RemoveStore { store: StoreId(2) }, "no majority without", true);
    cluster.refuses(Request::TransferLeader { region: 1, to: StoreId(3) }, "is down", false);
    cluster.refuses(Request::Merge { region: 2 }, "needs all replicas", false);
}

#[test]
fn a_drain_removes_a_spare_voter_that_no_store_can_take() {
    let mut cluster = settled(&[""; 4], 1);
    cluster.put_on(1, &[1, 2, 3, 4]);
    cluster.work();
    cluster.ask(Request::Drain { store: StoreId(1) });
    cluster.refuses(Request::Drain { store: StoreId(2) }, "add one first", true);
    cluster.work();
    assert_eq!(cluster.stores_of(1), [2, 3, 4]);
}

#[test]
fn a_move_does_not_race_an_order_that_has_left() {
    let mut cluster = settled(&[""; 5], 1);
    cluster.stores.deaf = true;
    cluster.ask(Request::Drain { store: StoreId(3) });
    cluster.run(2);
    cluster.refuses(move_voter(1, 2, 5), "region 1 is busy", false);
}

#[test]
fn a_transfer_by_hand_goes_on_after_the_one_that_it_overtook() {
    let mut cluster = settled(&[""; 3], 1);
    cluster.stores.deaf = true;
    let operator = cluster.ask(Request::TransferLeader { region: 1, to: StoreId(3) })[0];
    cluster.run(1);
    cluster.stores.deaf = false;
    cluster.stores.change(1, |group| (group.leader, group.term) = (2, group.term + 1));
    cluster.work();
    assert_eq!(end(&cluster, operator).0, OperatorState::Done);
}
