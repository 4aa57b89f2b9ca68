//! What reads cost on real threads: the pauses of a shard, and the followers that it asks.

use super::harness::{Cluster, ask, metric_values, until};
use bytes::Bytes;
use flotilla_raftstore::{Answer, Config, GroupId, OnceCompletion, ReadMode, Store, StoreId};
use std::time::Duration;

const GROUP: GroupId = GroupId(1);
const LEADER: StoreId = StoreId(1);

/// Only the test ticks, so no periodic heartbeat confirms a read, and no election comes in between.
fn start() -> Cluster {
    let cluster = Cluster::start(3, &Config { tick_interval_ms: 60_000, ..Config::default() });
    cluster.create(GROUP);
    until("a leader", || {
        let leads = cluster.store(LEADER).group(GROUP)?.leading;
        (!leads).then(|| cluster.store(LEADER).tick());
        leads.then_some(())
    });
    cluster.write(GROUP, &Bytes::from_static(b"first"));
    cluster
}

fn read(store: &Store) {
    let outcome = ask(|reply| store.read_barrier(GROUP, ReadMode::Linearizable, reply));
    assert_eq!(outcome, Ok(Answer::ReadReady));
}

fn paced_rounds(store: &Store) -> f64 {
    metric_values(store)["flotilla_raft_paced_rounds_total"]
}

#[test]
fn a_read_asks_the_other_follower_without_a_tick_when_the_chosen_one_is_silent() {
    let cluster = start();
    for silent in [2, 3, 2].map(StoreId) {
        read(cluster.store(LEADER));
        cluster.network.cut(silent, true);
        (0..3).for_each(|_| read(cluster.store(LEADER)));
        cluster.network.cut(silent, false);
    }
    cluster.stop();
}

/// <https://github.com/alias2k/flusso/issues/135>
#[test]
fn a_caller_that_is_alone_is_not_paced() {
    let cluster = start();
    (0..5_000).for_each(|_| read(cluster.store(LEADER)));
    assert_eq!(paced_rounds(cluster.store(LEADER)), 0.0);
    cluster.stop();
}

/// <https://github.com/apache/kafka/pull/9716>
#[test]
fn requests_at_a_fixed_rate_are_paced_and_the_last_one_is_not_left_behind() {
    pace_a_store(|_| {});
}

/// `look` gets the store before and after that.
pub(super) fn pace_a_store(mut look: impl FnMut(&Store)) {
    let cluster = start();
    let store = cluster.store(LEADER);
    look(store);
    until("pacing", || {
        for _ in 0..2_000 {
            for _ in 0..2 {
                store.read_barrier(GROUP, ReadMode::Linearizable, OnceCompletion::reply(drop));
            }
            std::thread::sleep(Duration::from_micros(100));
        }
        (paced_rounds(store) > 0.0).then_some(())
    });
    let last = ask(|reply| store.propose(GROUP, Bytes::from_static(b"last"), reply));
    assert_eq!(last, Ok(Answer::Applied("2".into())), "no later message or tick has to push it");
    look(store);
    cluster.stop();
}
