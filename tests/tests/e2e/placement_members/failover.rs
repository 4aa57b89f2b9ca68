//! Leaders are killed or frozen.

use super::harness::{Members, WAIT_MAX, all_but, register, wait};
use flotilla_client::Client;
use flotilla_harness::cluster::{Cluster, Options};
use flotilla_harness::playground::{http_get, kv};
use flotilla_tests::load::RegisterWorkload;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};
use tokio::time::sleep;

const KILL_INTERVAL: Duration = Duration::from_secs(5);

/// Bug 28: placement hands out an id twice after a leader change.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ids_never_repeat_over_leader_changes() {
    let dir = tempfile::tempdir().unwrap();
    let mut members = Members::found(dir.path());
    let mut ids = Vec::new();
    for round in 0..4 {
        // Each asks one member only, so a frozen leader finds requests when it wakes.
        let ask = |number: u64| {
            let address = members.addresses[number as usize % 3].clone();
            tokio::spawn(async move {
                sleep(Duration::from_millis(number * 3)).await;
                register(&[address], round * 30 + number).await.store
            })
        };
        let leader = members.leader_among(&[0, 1, 2]);
        let asked: Vec<_> = (0..30).map(ask).collect();
        sleep(Duration::from_millis(30)).await;
        let freeze = round % 2 == 0;
        if freeze {
            members.process(leader).pause()
        } else {
            members.process(leader).kill()
        }
        let next = members.leader_among(&all_but(leader));
        let name = 1_000 + round;
        ids.push((name, register(&members.addresses[next..=next], name).await.store));
        if freeze {
            members.process(leader).resume()
        } else {
            members.process(leader).start()
        }
        for (name, id) in (round * 30..).zip(asked) {
            ids.push((name, id.await.unwrap()));
        }
    }
    assert_eq!(ids.iter().map(|(_, id)| id).collect::<BTreeSet<_>>().len(), 124, "{ids:?}");
    (0..3).for_each(|index| members.process(index).kill());
    (1..3).for_each(|index| members.process(index).start());
    for (name, id) in ids {
        assert_eq!(register(&members.addresses[1..3], name).await.store, id);
    }
}

/// Bug 28 for regions. Each is merged away, so that the next leader does not find its id in the map.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn region_ids_never_repeat_over_leader_changes() {
    let mut cluster = Cluster::start(Options { regions: 1, ..Options::separate() }).await;
    let mut members = Members::grow(&mut cluster);
    members.wait_voters(&[0, 1, 2]);
    let mut ids = BTreeSet::from([1]);
    for _ in 0..3 {
        let leader = members.leader_among(&[0, 1, 2]);
        let follower = &members.addresses[all_but(leader)[0]];
        wait_stores_heard(follower);
        let (code, page) = http_get(follower, "/overview");
        assert!(
            code == 200 && page.contains(r#""up""#) && !page.contains(r#""unknown""#),
            "{page}"
        );
        let client = Client::builder().timeout(WAIT_MAX).connect(&[follower]).await.unwrap();
        let new = client.scheduling().split_at(["m"]).await.unwrap()[0];
        assert!(ids.insert(new), "{new} again");
        client.scheduling().merge(new).await.unwrap();
        members.process(leader).kill();
        members.leader_among(&all_but(leader));
        members.process(leader).start();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn orders_outlast_the_leader_that_took_them() {
    let mut cluster =
        Cluster::start(Options { stores: 1, regions: 1, ..Options::separate() }).await;
    let client = cluster.client().await.with_timeout(WAIT_MAX);
    let right = client.scheduling().split_at(["m"]).await.unwrap()[0];
    let address = cluster.placement_address();
    for (order, regions) in [(format!("merge {right}"), 1), ("split --at a,b".to_owned(), 3)] {
        let line = format!("--timeout 60s region {order}");
        // The operator cannot end while the store is frozen.
        cluster.process(0).pause();
        let address = address.clone();
        let run = std::thread::spawn(move || kv(&address, &Vec::from_iter(line.split(' '))));
        while !run.is_finished() && !cluster.kv(&["--json", "operators"]).contains("running") {
            sleep(Duration::from_millis(20)).await;
        }
        cluster.placement().kill();
        cluster.placement().start();
        cluster.process(0).resume();
        let run = run.join().unwrap();
        assert!(run.code == 0 && run.out.contains("done"), "{run:?}");
        assert_eq!(client.routes().await.unwrap().regions.len(), regions);
    }
    let never = kv(&address, &["region", "merge", "999"]);
    assert!(never.code == 3 && never.err.contains("there is no region 999"), "{never:?}");
}

/// `PLACEMENT_KILLS=24` makes it two minutes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_data_request_fails_while_leaders_are_killed_or_all_members_are_down() {
    let kills = std::env::var("PLACEMENT_KILLS").map_or(3, |n| n.parse().expect("a number"));
    let mut cluster = Cluster::start(Options::separate()).await;
    let mut members = Members::grow(&mut cluster);
    members.wait_voters(&[0, 1, 2]);
    let client = Client::connect(&members.addresses[..3]).await.unwrap();
    let load = RegisterWorkload::start(&client);
    let mut changes = Vec::new();
    let mut killed = Instant::now();
    for _ in 0..kills {
        sleep(KILL_INTERVAL.saturating_sub(killed.elapsed())).await;
        let leader = members.leader_among(&[0, 1, 2]);
        load.rotate_keys();
        killed = Instant::now();
        members.process(leader).kill();
        members.leader_among(&all_but(leader));
        changes.push(killed.elapsed());
        let listed = kv(&members.list(), &["--json", "placement", "members"]).json();
        let is_up = |row: &&serde_json::Value| row["state"] == "up";
        assert!(listed.iter().filter(is_up).all(|row| row["address"] != members.addresses[leader]));
        assert_eq!(kv(&members.list(), &["put", "new-client", "1"]).code, 0);
        wait_stores_heard(&members.list());
        members.process(leader).start();
    }

    (0..3).for_each(|index| members.process(index).kill());
    load.rotate_keys();
    sleep(KILL_INTERVAL).await;
    load.wait_written(500, WAIT_MAX).await;
    let summary = load.stop_and_check(&client).await;
    changes.sort();
    println!("{summary:?}; leader changes: {changes:.2?}");
    assert_eq!((summary.unknown, summary.not_applied), (0, 0));

    members.process(1).start();
    members.wait_unready(1, "no leader");
    assert_eq!(kv(&members.list(), &["get", "new-client", "--timeout", "20s"]).out, "1\n");
    members.process(2).start();
    wait_stores_heard(&members.list());
}

pub fn wait_stores_heard(placement: &str) {
    wait(|| {
        let status = kv(placement, &["--json", "status"]);
        let well = status
            .json()
            .iter()
            .any(|s| s["cached"].is_null() && s["stores_up"] == 3 && s["leaders"] == s["regions"]);
        well.then_some(()).ok_or(status)
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_needs_a_quorum_to_answer_and_observes_anew_in_each_term() {
    let dir = tempfile::tempdir().unwrap();
    let mut members = Members::found(dir.path());
    let leader = members.leader_among(&[0, 1, 2]);
    register(&members.addresses[..3], 1).await;
    let state = |members: &Members, index| members.status(index)["stores"][0]["state"].clone();
    wait(|| (state(&members, leader) == "down").then_some(()).ok_or("not down"));

    all_but(leader).into_iter().for_each(|index| members.process(index).pause());
    assert_eq!(kv(&members.addresses[leader], &["--timeout", "2s", "stores"]).code, 5);
    members.wait_unready(leader, "no leader");
    all_but(leader).into_iter().for_each(|index| members.process(index).resume());
    assert_eq!(state(&members, members.leader_among(&[0, 1, 2])), "unknown");
}
