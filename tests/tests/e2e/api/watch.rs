//! Watches, snapshots and scans on real processes.

use bytes::Bytes;
use flotilla_client::limits::SUBSCRIBES_MAX;
use flotilla_client::pb::watch_client::WatchClient;
use flotilla_client::pb::{self, Region};
use flotilla_client::watch::{Changes, Keys, WatchError, Watcher};
use flotilla_client::{Client, Consistency, Error, Op, Scanner, Txn};
use flotilla_harness::cluster::{Cluster, Options};
use flotilla_harness::playground::http_get;
use flotilla_harness::wait;
use futures::future::try_join_all;
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

const WAIT_MAX: Duration = Duration::from_secs(90);
/// Each has two counters, which one transaction raises together.
const PAIRS: [&str; 3] = ["w/a", "w/m", "w/x"];

/// A cluster of one region, which changes only when the test says so.
async fn start(stores: u16, settings: &'static str) -> (Cluster, Client) {
    let cluster =
        Cluster::start(Options { stores, regions: 1, settings, ..Options::default() }).await;
    let client = cluster.client().await.with_timeout(Duration::from_secs(30));
    for scheduler in ["replicas", "hot-regions", "load-split", "merge", "slow-stores"] {
        insist(async || client.scheduling().switch(scheduler, false).await).await;
    }
    (cluster, client)
}

async fn insist<T, E: Debug>(mut ask: impl AsyncFnMut() -> Result<T, E>) -> T {
    let attempt = async || ask().await.map_err(|error| format!("{error:?}"));
    wait::until_async(WAIT_MAX, attempt).await.unwrap()
}

async fn split(client: &Client, key: &'static str) -> u64 {
    insist(async || client.scheduling().split_at([key]).await).await[0]
}

/// The first region, and the index of the store that leads it.
async fn leader(cluster: &Cluster, client: &Client) -> (Region, u16) {
    insist(async || {
        let mut routes = client.routes().await.expect("routes");
        let region = routes.regions.remove(0);
        let store = routes
            .stores
            .iter()
            .find(|store| store.store == region.leader_store)
            .ok_or("no leader")?;
        let index =
            cluster.store_indexes().find(|index| cluster.store_address(*index) == store.address);
        index.map(|index| (region, index)).ok_or("no such store")
    })
    .await
}

async fn next(watcher: &mut Watcher) -> Result<Changes, WatchError> {
    timeout(WAIT_MAX, watcher.next()).await.expect("the watcher is silent")
}

/// Checks that every counter goes through every number, and tells the lowest that it has `seen`.
async fn follow(client: Client, mut watcher: Watcher, resumes: bool, seen: watch::Sender<u64>) {
    let mut counters = BTreeMap::<Bytes, u64>::new();
    while !seen.is_closed() {
        let Changes { events, .. } = next(&mut watcher).await.expect("changes");
        assert!(
            events.is_sorted_by_key(|event| event.mod_revision) && events.len() % 2 == 0,
            "{events:?}"
        );
        for event in events {
            let counter = counters.entry(event.key).or_default();
            *counter += 1;
            assert_eq!(
                (event.value.unwrap(), event.version),
                (counter.to_string().into(), *counter)
            );
        }
        seen.send_replace(*counters.values().min().unwrap());
        if resumes {
            let token = watcher.token().to_string();
            watcher = client.watch_from(token.parse().unwrap()).await.expect("it resumes");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watchers_see_every_change_once_through_failures_and_reshaping() {
    let (mut cluster, client) = start(3, "").await;
    let (mut tasks, mut watchers) = (tokio::task::JoinSet::new(), Vec::new());
    let follower = client.with_consistency(Consistency::Follower);
    for (client, prefix, resumes) in [
        (&client, "w/", false),
        (&client, "w/", true),
        (&follower, "w/", false),
        (&client, "w/x", false),
    ] {
        let (watcher, (tell, seen)) =
            (client.watch(Keys::prefix(prefix)).await.unwrap(), watch::channel(0));
        tasks.spawn(follow(client.clone(), watcher, resumes, tell));
        watchers.push(seen);
    }
    for pair in PAIRS {
        let (client, add) = (client.clone(), move |half| Op::add(format!("{pair}{half}"), 1));
        tasks.spawn(async move {
            for _ in 0..100_000 {
                // Whatever the outcome, the counters have no gap.
                let _ = client.txn(Txn::new().then(add(1)).then(add(2))).await;
                sleep(Duration::from_millis(25)).await;
            }
        });
    }
    let mut all_go_on = async |after: &str| {
        let wanted = 5 + watchers.iter().map(|seen| *seen.borrow()).max().unwrap();
        for seen in &mut watchers {
            timeout(WAIT_MAX, seen.wait_for(|seen| *seen >= wanted))
                .await
                .expect(after)
                .expect(after);
        }
    };
    all_go_on("the start").await;
    let children = [split(&client, "w/k").await, split(&client, "w/t").await];
    all_go_on("splits").await;
    let (_, index) = leader(&cluster, &client).await;
    cluster.kill_store(index);
    all_go_on("a kill").await;
    cluster.start_store(index);
    cluster.wait_ready(index).await;
    for child in children {
        insist(async || client.scheduling().merge(child).await).await;
        all_go_on("a merge").await;
    }
    let (_, index) = leader(&cluster, &client).await;
    cluster.store(index).pause();
    all_go_on("a pause").await;
    cluster.store(index).resume();
    let (new, (region, _)) = (cluster.add_store(), leader(&cluster, &client).await);
    let is_new = |store: &pb::Store| store.address == cluster.store_address(new);
    let new = insist(async || {
        client.routes().await.unwrap().stores.into_iter().find(is_new).ok_or("unknown")
    })
    .await;
    insist(async || {
        client.scheduling().move_replica(region.region, region.leader_store, new.store).await
    })
    .await;
    all_go_on("a move").await;
    let (_, index) = leader(&cluster, &client).await;
    assert!(cluster.store(index).terminate().success());
    all_go_on("a stop").await;
    tasks.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn other_replicas_have_the_history_and_a_lonely_one_is_not_silent() {
    let (mut cluster, client) = start(3, "").await;
    let before = client.get("key").await.unwrap().revision;
    client.put("key", "1").await.unwrap();
    // A stop makes a checkpoint. Without the saved history, the leader comes back with none.
    let (region, index) = leader(&cluster, &client).await;
    assert!(cluster.store(index).terminate().success());
    std::fs::remove_file(cluster.store_dir(index).join("watch-history")).unwrap();
    cluster.start_store(index);
    cluster.wait_ready(index).await;
    insist(async || {
        let _ = client.scheduling().transfer_leader(region.region, region.leader_store).await;
        let mut watcher = client.watch_after(Keys::key("key"), before).await.unwrap();
        assert_eq!(next(&mut watcher).await.unwrap().events[0].value, Some("1".into()));
        let (_, metrics) = http_get(&cluster.store_address(index), "/metrics");
        (!metrics.contains("flotilla_watch_compacted_total 0\n"))
            .then_some(())
            .ok_or("it was not asked")
    })
    .await;

    let mut service =
        WatchClient::connect(format!("http://{}", cluster.store_address(index))).await.unwrap();
    let subscribe = pb::Subscribe {
        region: region.region,
        epoch: region.epoch,
        any_replica: true,
        ..Default::default()
    };
    let request = pb::WatchRequest { subscribe: vec![subscribe], cancel: Vec::new() };
    let mut stream = insist(async || {
        let mut stream =
            service.changes(futures::stream::iter([request.clone()])).await.unwrap().into_inner();
        let first = stream.message().await.unwrap().unwrap().updates.pop();
        first.filter(|first| first.error.is_none()).map(|_| stream).ok_or("not confirmed")
    })
    .await;
    let impatient = client.with_timeout(Duration::from_secs(1));
    let mut watcher = insist(async || impatient.watch(Keys::key("key").keys_only()).await).await;
    let others: Vec<_> = cluster.store_indexes().filter(|other| *other != index).collect();
    others.iter().for_each(|other| cluster.kill_store(*other));
    let end = insist(async || {
        stream.message().await.unwrap().unwrap().updates.pop().ok_or("a heartbeat")
    })
    .await;
    assert_eq!(end.error.unwrap().kind(), pb::error::Kind::NotLeader);
    assert!(matches!(next(&mut watcher).await, Err(WatchError::Failed(_))));
    cluster.start_store(others[0]);
    insist(async || client.put("key", "2").await).await;
    assert_eq!(insist(async || next(&mut watcher).await).await.events[0].value, Some("".into()));

    // Its stream has no subscription any more, and is still open.
    assert!(cluster.store(index).terminate().success());
    let status = insist(async || stream.message().await.err().ok_or("a heartbeat")).await;
    assert_eq!(status.message(), "the store stops");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_watcher_is_told_and_goes_on_from_a_snapshot() {
    const RECORDS: usize = 72;
    let (_cluster, client) = start(1, "[watch]\nhistory_bytes_max = 8000000").await;
    let watch = async || client.watch(Keys::prefix("big/")).await.unwrap();
    let (mut fast, mut late, mut slow) = (watch().await, watch().await, watch().await);
    let (key, mut late_seen) = (|number: usize| format!("big/{number:02}"), 0);
    for number in 0..RECORDS {
        client.put(key(number), vec![0; 512 << 10]).await.unwrap();
        assert_eq!(next(&mut fast).await.unwrap().events[0].key, key(number));
        // More than its inbox takes, and less than the history.
        while number % 12 == 11 && late_seen <= number {
            for event in next(&mut late).await.unwrap().events {
                assert_eq!(event.key, key(late_seen));
                late_seen += 1;
            }
        }
    }
    let error = insist(async || next(&mut slow).await.err().ok_or("from its inbox")).await;
    assert!(matches!(error, WatchError::Compacted { .. }), "{error}");
    let mut resumed = client.watch_from(slow.token()).await.unwrap();
    assert!(matches!(next(&mut resumed).await, Err(WatchError::Compacted { .. })));

    let mut snapshot = slow.snapshot();
    let mut pages = vec![snapshot.page().await.unwrap().unwrap()];
    assert!(matches!(snapshot.watch().await, Err(Error::Invalid { .. })));
    client.delete(key(RECORDS - 1)).await.unwrap();
    split(&client, "big/70").await;
    while let Some(page) = snapshot.page().await.unwrap() {
        assert!(!page.first && page.revision == pages[0].revision);
        pages.push(page);
    }
    assert!(
        pages
            .into_iter()
            .flat_map(|page| page.records)
            .map(|record| record.key)
            .eq((0..RECORDS).map(key))
    );
    let deleted = next(&mut snapshot.watch().await.unwrap()).await.unwrap().events.remove(0);
    assert_eq!((deleted.key, deleted.value), (key(RECORDS - 1).into(), None));

    // Readers that stall hold all slots for large snapshots, until they go.
    let mut stalled: Vec<_> = (0..4).map(|_| client.snapshot(Keys::all())).collect();
    for snapshot in &mut stalled {
        snapshot.page().await.unwrap();
    }
    let mut fifth = client.with_timeout(Duration::from_millis(500)).snapshot(Keys::all());
    insist(async || {
        Some(fifth.page().await.map(drop).unwrap_err()).filter(|e| e.kind() == "busy").ok_or("late")
    })
    .await;
    assert!(client.snapshot(Keys::key(key(0))).page().await.unwrap().unwrap().last);
    drop(stalled);
    client.snapshot(Keys::all()).page().await.unwrap();

    // Pages end within regions, too.
    let found = keys_of(&mut client.prefix_scanner("big/").reverse()).await;
    assert_eq!(found, (0..RECORDS - 1).rev().map(key).collect::<String>());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changes_outlast_an_orderly_restart_and_an_unreachable_replica_is_awaited() {
    let (mut cluster, client) = start(3, "").await;
    let mut connected = client.watch(Keys::key("quiet")).await.unwrap();
    let token = connected.token();
    insist(async || client.put("quiet", "before").await).await;
    insist(async || client.put("other", "noise").await).await;
    cluster.store_indexes().for_each(|index| assert!(cluster.store(index).terminate().success()));
    cluster.start_stores();
    insist(async || client.put("quiet", "after").await).await;
    let mut resumed = client.watch_from(token).await.unwrap();
    for watcher in [&mut connected, &mut resumed] {
        let mut values = Vec::new();
        while values.last().is_none_or(|last| last != "after") {
            let events = next(watcher).await.unwrap().events;
            values.extend(events.into_iter().filter_map(|event| event.value));
        }
        assert_eq!(values[0], "before");
    }

    // Two stores may have served all of that, and the kill must leave a majority.
    cluster.wait_whole().await;
    // No replica has this revision, but one of them cannot say so.
    let follower = (leader(&cluster, &client).await.1 + 1) % 3;
    cluster.kill_store(follower);
    let hasty = client.with_timeout(Duration::from_secs(3));
    let ahead =
        async || insist(async || hasty.watch_after(Keys::key("quiet"), 1 << 60).await).await;
    let (mut exact, mut lossy) = (ahead().await, ahead().await.lossy());
    let (waits, gives_up) = tokio::join!(next(&mut exact), next(&mut lossy));
    assert!(matches!(waits, Err(WatchError::Failed(_))), "{waits:?}");
    assert!(matches!(gives_up, Err(WatchError::Compacted { .. })), "{gives_up:?}");
    cluster.start_store(follower);
    insist(async || match next(&mut exact).await {
        Err(WatchError::Compacted { .. }) => Ok(()),
        other => Err(other),
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn thousands_of_watchers_get_their_own_changes_and_leave_nothing_behind() {
    let (cluster, client) = start(1, "").await;
    let key = |number: usize| format!("{:03}", number % 300);
    let all = (0..3_000).map(|number| client.watch(Keys::key(key(number))));
    let mut watchers = try_join_all(all).await.unwrap();
    for border in ["100", "200"] {
        split(&client, border).await;
        try_join_all((0..300).map(|number| client.put(key(number), border))).await.unwrap();
        let all = try_join_all(watchers.iter_mut().map(next)).await.unwrap();
        for (number, changes) in all.into_iter().enumerate() {
            let seen: Vec<_> =
                changes.events.into_iter().map(|event| (event.key, event.value)).collect();
            assert_eq!(seen, [(key(number).into(), Some(border.into()))]);
        }
    }
    let address = cluster.store_address(0);
    for left in [1_000, 0] {
        watchers.truncate(left);
        let line = format!("flotilla_watch_subscriptions {left}\n");
        insist(async || http_get(&address, "/metrics").1.find(&line).ok_or(&line)).await;
    }

    let mut service = WatchClient::connect(format!("http://{address}")).await.unwrap();
    for (count, code) in
        [(SUBSCRIBES_MAX, None), (SUBSCRIBES_MAX + 1, Some(tonic::Code::InvalidArgument))]
    {
        let request =
            pb::WatchRequest { subscribe: vec![Default::default(); count], cancel: vec![9] };
        let mut stream =
            service.changes(futures::stream::iter([request])).await.unwrap().into_inner();
        let is_heartbeat =
            |message: &Option<pb::WatchResponse>| *message == Some(Default::default());
        let answer = insist(async || {
            Some(stream.message().await)
                .filter(|m| !m.as_ref().is_ok_and(is_heartbeat))
                .ok_or("silent")
        })
        .await;
        assert_eq!(answer.err().map(|status| status.code()), code);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_relay_passes_a_large_revision_beside_paused_snapshots() {
    let (cluster, direct) = start(3, "").await;
    let relay = cluster.store_address((leader(&cluster, &direct).await.1 + 1) % 3);
    let client =
        Client::builder().forward(true).timeout(WAIT_MAX).connect(&[&relay]).await.unwrap();
    for hundred in 0..25 {
        let put = |number| direct.put(format!("{hundred:02}{number:04000}"), "");
        try_join_all((0..100).map(put)).await.unwrap();
        direct.put(format!("big/{hundred}"), vec![0; 800 << 10]).await.unwrap();
    }
    let mut paused = [(); 3].map(|()| client.snapshot(Keys::all()));
    for snapshot in &mut paused {
        snapshot.page().await.unwrap();
    }
    let mut watcher = client.watch(Keys::all()).await.unwrap();
    direct.txn(Txn::new().then(Op::delete("0").up_to("3"))).await.unwrap();
    assert_eq!(next(&mut watcher).await.unwrap().events.len(), 2_500);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watchers_outlive_the_runtime_of_the_first() {
    let (_cluster, client) = start(1, "").await;
    client.put("key", "1").await.unwrap();
    let watch = || tokio::runtime::Runtime::new().unwrap().block_on(client.watch(Keys::all()));
    let mut watcher = std::thread::scope(|scope| scope.spawn(watch).join()).unwrap().unwrap();
    client.put("key", "2").await.unwrap();
    assert_eq!(next(&mut watcher).await.unwrap().events[0].value, Some("2".into()));
}

async fn keys_of(scanner: &mut Scanner) -> String {
    let mut keys = String::new();
    while let Some(page) = scanner.page().await.unwrap() {
        keys.extend(page.records.iter().map(|record| String::from_utf8_lossy(&record.key)));
    }
    keys
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scans_and_snapshots_go_on_through_splits_and_merges() {
    let (_cluster, client) = start(1, "").await;
    for key in 'a'..='h' {
        client.put(key.to_string(), "value").await.unwrap();
    }
    let children = [split(&client, "b\0").await, split(&client, "g").await];
    for (start, end, limit, keys) in [
        ("a", "", 0, "hgfedcba"),
        ("b", "g", 0, "fedcb"),
        ("a", "b\0", 0, "ba"),
        ("", "z", 3, "hgf"),
        ("g", "c", 0, ""),
    ] {
        assert_eq!(keys_of(&mut client.scanner(start, end).reverse().limit(limit)).await, keys);
    }
    let (mut scanner, mut snapshot) =
        (client.scanner("a", "").reverse().keys_only(), client.snapshot(Keys::range("a", "")));
    let values: Vec<_> =
        scanner.page().await.unwrap().unwrap().records.into_iter().map(|r| r.value).collect();
    assert_eq!(values, ["", ""]);
    assert_eq!(snapshot.page().await.unwrap().unwrap().records.len(), 2);
    for child in children {
        insist(async || client.scheduling().merge(child).await).await;
    }
    for key in ["a", "c"] {
        client.put(key, "new").await.unwrap();
    }
    split(&client, "e").await;
    assert_eq!(keys_of(&mut scanner).await, "fedcba");
    for records in [Some(2), Some(4), None] {
        assert_eq!(snapshot.page().await.unwrap().map(|page| page.records.len()), records);
    }
    let events = next(&mut snapshot.watch().await.unwrap()).await.unwrap().events;
    assert_eq!(
        events.into_iter().map(|event| event.key).collect::<Vec<_>>(),
        ["a"],
        "c was in the snapshot"
    );
    for wrong in [Keys::key(""), Keys::range("b", "a"), Keys::key(vec![1; 4_097])] {
        assert!(matches!(client.snapshot(wrong.clone()).page().await, Err(Error::Invalid { .. })));
        assert!(matches!(client.watch(wrong).await, Err(Error::Invalid { .. })));
    }
}
