//! Three brokers, and no other server, lose no confirmed offset through kills and partitions.
//!
//! Each consumer has its own group, and stays with one broker. So no later commit hides the loss of
//! the last offset that a master has confirmed, and a deposed master keeps getting commits.

use super::brokers::{Brokers, Connection, Master, PATIENCE, value_of};
use flotilla_harness::wait;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

const BROKERS: u16 = 3;
const CONSUMERS_PER_BROKER: u16 = 2;
/// What a master must confirm before the next fault.
const COMMITS_MIN: u64 = 30;

#[derive(Clone, Copy, Debug)]
enum Fault {
    KillMaster,
    IsolateMaster,
    KillAll,
}

/// What a consumer knows of its group's offset.
#[derive(Debug, Default)]
struct Group {
    name: String,
    confirmed: u64,
    /// The later commits that were neither confirmed nor refused.
    uncertain: Vec<u64>,
}

impl Group {
    fn check(&self, offset: &str) {
        let offset = offset.parse().unwrap();
        let is_possible = offset == self.confirmed || self.uncertain.contains(&offset);
        assert!(is_possible, "the offset is {offset}: {self:?}");
    }
}

/// Reads and commits, until the test drops `commits`. That counts what the broker has confirmed.
fn consume(mut broker: Connection, name: String, commits: &Arc<AtomicU64>) -> JoinHandle<Group> {
    let (mut group, commits) = (Group { name, ..Group::default() }, Arc::downgrade(commits));
    thread::spawn(move || {
        let mut next = 0;
        while commits.strong_count() > 0 {
            let Ok(offset) = value_of(broker.ask(&format!("offset orders {}", group.name))) else {
                thread::sleep(Duration::from_millis(100));
                continue;
            };
            group.check(&offset);
            next += 1;
            let answer = broker.ask(&format!("commit orders {} {next}", group.name));
            if answer == format!("ok {next}") {
                (group.confirmed, group.uncertain) = (next, Vec::new());
                commits.upgrade().inspect(|it| _ = it.fetch_add(1, Ordering::Relaxed));
            } else if is_refusal(&answer) {
                thread::sleep(Duration::from_millis(100));
            } else {
                group.uncertain.push(next);
            }
        }
        group
    })
}

fn is_refusal(answer: &str) -> bool {
    answer.starts_with("error deposed") || answer.starts_with("error not the master")
}

/// Waits until a master has confirmed further commits, and returns it.
fn busy_master(brokers: &Brokers, asked: u16, commits: &[Arc<AtomicU64>]) -> Master {
    let count = |index: u16| commits[usize::from(index)].load(Ordering::Relaxed);
    let before = Vec::from_iter((0..BROKERS).map(count));
    brokers.master(asked, |it| count(it.index) >= before[usize::from(it.index)] + COMMITS_MIN)
}

/// Injects `fault`, waits until a new master confirms commits, and repairs the fault.
fn survive(brokers: &mut Brokers, fault: Fault, commits: &[Arc<AtomicU64>]) {
    let old = busy_master(brokers, 0, commits);
    let other = (old.index + 1) % BROKERS;
    brokers.cluster.assert_running();
    match fault {
        Fault::KillMaster => brokers.cluster.kill_store(old.index),
        Fault::IsolateMaster => brokers.cluster.partition(&[old.index]),
        Fault::KillAll => {
            brokers.cluster.kill_stores();
            brokers.cluster.start_stores();
        }
    }
    let may_return = matches!(fault, Fault::KillAll);
    brokers.master(other, |new| new.term > old.term && (may_return || new.index != old.index));
    let new = busy_master(brokers, other, commits);
    println!("{fault:?}: {old:?} -> {new:?}");
    match fault {
        Fault::KillMaster => {
            let answer = brokers.ask(old.index, "master");
            assert!(answer.starts_with("no answer"), "it was not killed: {answer}");
            brokers.cluster.start_store(old.index);
        }
        Fault::IsolateMaster => {
            let answer = brokers.ask(old.index, "master");
            assert!(answer.starts_with("error"), "it is not cut off: {answer}");
            brokers.cluster.heal();
            assert_fenced(brokers, old, new);
        }
        Fault::KillAll => {}
    }
    for index in 0..BROKERS {
        brokers.master(index, |it| it.term >= new.term);
    }
}

/// The broker `old` still sends its writes to the cluster. Only their condition stops them.
fn assert_fenced(brokers: &Brokers, old: Master, new: Master) {
    let decided = || {
        let answer = brokers.ask(old.index, "create late");
        let is_decided = answer == "ok late" || answer.starts_with("error deposed");
        wait::require(is_decided, &answer).map(|()| answer)
    };
    if wait::until(PATIENCE, decided).unwrap() == "ok late" {
        // On a busy machine, the new master can lose its lease too.
        let now = brokers.master(old.index, |_| true);
        assert!(now.term > new.term, "{old:?} has written in the term of {new:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn three_brokers_lose_no_confirmed_offset() {
    let mut brokers = Brokers::new(BROKERS);
    brokers.cluster.start_stores();
    let create = || (0..BROKERS).any(|index| brokers.ask(index, "create orders") == "ok orders");
    wait::until(PATIENCE, create).expect("the topic");
    brokers.cluster.wait_whole().await;

    let commits = Vec::from_iter((0..BROKERS).map(|_| Arc::<AtomicU64>::default()));
    let consumers = Vec::from_iter((0..BROKERS * CONSUMERS_PER_BROKER).map(|number| {
        let index = number % BROKERS;
        consume(brokers.connection(index), format!("group-{number}"), &commits[usize::from(index)])
    }));
    for fault in [Fault::KillMaster, Fault::IsolateMaster, Fault::KillAll] {
        survive(&mut brokers, fault, &commits);
        assert!(
            !consumers.iter().any(JoinHandle::is_finished),
            "a consumer has failed at {fault:?}"
        );
    }
    let counts = Vec::from_iter(commits.into_iter().map(|count| count.load(Ordering::Relaxed)));
    println!("confirmed by each broker: {counts:?}");
    assert!(counts.iter().filter(|count| **count >= COMMITS_MIN).count() >= 2, "{counts:?}");

    for group in consumers.into_iter().map(|consumer| consumer.join().unwrap()) {
        for index in 0..BROKERS {
            group.check(&brokers.value(index, &format!("offset orders {}", group.name)));
        }
    }
    brokers.cluster.assert_running();
}
