//! What a program learns about its client: the connection state, the cache's age, calls and losses.

use super::{PATIENCE, SECOND, Stage, soon, until};
use flotilla_client::ConnectionState::{Closed, Connected, Disconnected, OtherCluster};
use flotilla_client::mq::{MqClient, pb::PutTopicRequest};
use flotilla_client::watch::{Keys, WatchError};
use flotilla_client::{CallReport, Client, Expected, SessionState};
use flotilla_harness::cluster::Options;
use futures::FutureExt;
use std::sync::mpsc;

async fn one_peer() -> Stage {
    Stage::start(Options { stores: 1, regions: 1, ..Options::default() }).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_reports_the_loss_the_replacement_and_the_return_of_its_cluster() {
    let (mut stage, other) = tokio::join!(one_peer(), one_peer());
    let (own_id, other_id) = (stage.client.cluster_id(), other.client.cluster_id());
    let address = stage.cluster.store_address(0);
    let idle = Client::builder().timeout(PATIENCE).connect(&[&address]).await.unwrap();
    let mut states = idle.connection_listener();
    stage.client.put("t/a", "1").await.unwrap();
    let cache = stage.client.cache(Keys::prefix("t/")).await.unwrap();
    let mut changes = cache.listener();
    assert_eq!(soon(changes.next()).await.unwrap()[0].key, "t/a");
    assert_eq!(states.next().await, Some(Connected));

    stage.cluster.kill_store(0);
    assert_eq!(soon(states.next()).await, Some(Disconnected));
    until("the cache ages", async || cache.age() > 2 * SECOND).await;
    assert_eq!(cache.get("t/a").unwrap().unwrap().value, "1");

    let port = other.cluster.store_address(0).rsplit_once(':').unwrap().1.parse().unwrap();
    let listener = tokio::net::TcpListener::bind(&address).await.unwrap();
    let links = tokio::sync::watch::Sender::default();
    let proxy =
        tokio::spawn(flotilla_harness::network::proxy(listener, port, 0, links.subscribe()));
    assert_eq!(soon(states.next()).await, Some(OtherCluster));
    let quick = idle.with_timeout(SECOND / 4);
    for error in [quick.put("a", "1").await.err(), quick.watch(Keys::all()).await.err()] {
        let error = error.unwrap();
        let says = |part: &&str| error.message().contains(part);
        assert!(["another cluster", own_id, other_id].iter().all(says), "{error}");
        assert_eq!(error.kind(), "unavailable");
    }
    assert!(soon(quick.lock("a").acquire()).await.unwrap_err().message().contains(other_id));
    proxy.abort();
    proxy.await.unwrap_err();

    stage.cluster.start_store(0);
    while soon(states.next()).await.unwrap() != Connected {}
    idle.delete("t/a").await.unwrap();
    let events = loop {
        match soon(changes.next()).await {
            Err(WatchError::Failed(_)) if cache.records().is_ok() => {}
            next => break next.unwrap(),
        }
    };
    assert_eq!((&events[0].value, cache.records()), (&None, Ok(Vec::new())));
    let changed = std::time::Instant::now();
    until("an idle cache is current", async || cache.age() + SECOND < changed.elapsed()).await;
    drop((idle, quick));
    assert_eq!((soon(states.next()).await, states.next().await), (Some(Closed), None));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_observer_sees_each_call_once_even_if_it_panics() {
    let (mut stage, (sender, reports)) = (one_peer().await, mpsc::channel::<CallReport>());
    let builder = Client::builder().timeout(PATIENCE).observer(move |call| {
        sender.send(*call).unwrap();
        assert_ne!(call.operation, "put", "a panic that the test intends");
    });
    let client = builder.connect(&[stage.cluster.store_address(0)]).await.unwrap();
    client.put("a", "1").await.unwrap();
    client.get("").await.unwrap_err();
    client.put_if("a", "2", Expected::Absent).await.unwrap_err();
    client.lock("a").acquire().await.unwrap().release().await.unwrap();
    assert!(client.barrier("a", 1).wait(PATIENCE).await.unwrap());
    assert!(client.queue("a").pop(PATIENCE).now_or_never().is_none());
    let mut pipeline = client.pipeline();
    pipeline.delete(0, "a");
    pipeline.wait(&mut Vec::new()).await;
    let topic = PutTopicRequest { cluster: "c".into(), name: "t".into(), ..Default::default() };
    MqClient::of(client.clone()).await.unwrap().put_topic(topic).await.unwrap();
    let seen = Vec::from_iter(reports.try_iter().map(|call| (call.operation, call.outcome)));
    let expected = [
        ("put", "ok"),
        ("get", "invalid"),
        ("put_if", "conflict"),
        ("acquire", "ok"),
        ("release", "ok"),
        ("barrier_wait", "ok"),
        ("pop", "cancelled"),
        ("delete", "ok"),
        ("put_topic", "ok"),
    ];
    assert_eq!(seen, expected);

    stage.cluster.kill_store(0);
    client.with_timeout(SECOND).get("a").await.unwrap_err();
    let call = reports.try_recv().unwrap();
    assert!(
        call.attempts > 1 && call.duration >= SECOND && call.outcome == "unavailable",
        "{call:?}"
    );
}

/// Runs `work` on a runtime that is shut down afterwards.
fn on_short_runtime<T: Send>(work: impl Future<Output = T> + Send) -> T {
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    std::thread::scope(|scope| scope.spawn(|| runtime().block_on(work)).join().unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_holder_learns_of_each_kind_of_loss() {
    let Stage { mut cluster, client } = one_peer().await;
    // The first waiter leaves, together with its runtime.
    let guard = client.lock("a").acquire().await.unwrap();
    assert!(on_short_runtime(async { guard.lost().now_or_never() }).is_none());
    client.delete("a#lock").await.unwrap();
    soon(guard.lost()).await;

    // All background tasks of a client end.
    let address = [cluster.store_address(0)];
    let (orphan, session, cache) = on_short_runtime(async {
        let client = Client::builder().timeout(PATIENCE).connect(&address).await.unwrap();
        let session = client.session(PATIENCE).unwrap();
        session.put("b", "").await.unwrap();
        (client.clone(), session, client.cache(Keys::key("b")).await.unwrap())
    });
    assert_eq!((orphan.connection_state(), session.state()), (Closed, SessionState::Expired));
    cache.get("b").unwrap_err();

    // A release does not complete, and the program still has the lock's session.
    let guard = client.lock("c").acquire().await.unwrap();
    let session = guard.session().clone();
    cluster.kill_store(0);
    assert!(guard.release().now_or_never().is_none());
    assert_eq!(session.state(), SessionState::Expired);
}
