//! Zones, hedged reads, the retry budget, probes and forwarding.

use std::collections::BTreeSet;
use std::time::Duration;

use flotilla_client::pb::error::Kind;
use flotilla_client::pb::request;
use flotilla_client::{Client, Consistency, Rpc, pb};
use futures::future::join_all;

use crate::server::{FakeCluster, Fault, PATIENCE, refusal, until};

/// Answers a get, whoever leads, with the store's id as the revision.
fn answer_gets(fake: &FakeCluster, store: u64) {
    let records = vec![pb::Record::default()];
    fake.always(
        store,
        Fault::Answer(pb::Response { revision: store, records, ..Default::default() }),
    );
}

#[tokio::test]
async fn reads_stay_in_their_zone_while_its_store_answers() {
    let fake = FakeCluster::start().await;
    (1..=3).for_each(|store| answer_gets(&fake, store));
    fake.set(|state| state.stores[2].zone = "east".to_owned());
    let client = Client::builder().zone("east").connect(&fake.addresses).await.unwrap();
    assert_eq!(client.get("a").await.unwrap().revision, 1, "the leader");
    let client = client.with_consistency(Consistency::Follower);
    let served_by = async || client.get("a").await.unwrap().revision;
    assert_eq!([served_by().await, served_by().await], [3, 3]);
    fake.always(3, Fault::Refuse(refusal(Kind::TooOld)));
    assert_eq!(served_by().await, 1, "the leader does not lag");
}

#[tokio::test]
async fn a_follower_read_goes_to_the_leader_when_followers_lag() {
    let fake = FakeCluster::start().await;
    answer_gets(&fake, 1);
    (2..=3).for_each(|store| fake.always(store, Fault::Refuse(refusal(Kind::TooOld))));
    let client = Client::builder().timeout(PATIENCE).connect(&fake.addresses).await.unwrap();
    let client = client.with_consistency(Consistency::Follower);
    assert_eq!(client.get("a").await.unwrap().revision, 1);
}

#[tokio::test]
async fn a_failed_store_gets_probes_and_no_operations_until_it_is_back() {
    let fake = FakeCluster::start().await;
    (1..=3).for_each(|store| answer_gets(&fake, store));
    let client = Client::builder().timeout(PATIENCE).connect(&fake.addresses).await.unwrap();
    let client = client.with_consistency(Consistency::Follower);
    fake.script(3, [Fault::CloseStream]);
    fake.set(|state| state.not_serving = Some((3, 0)));
    until(async || {
        assert_ne!(client.get("a").await.unwrap().revision, 3);
        fake.read(|state| state.not_serving >= Some((3, 4)))
    })
    .await;
    fake.set(|state| state.not_serving = None);
    until(async || client.get("a").await.unwrap().revision == 3).await;
}

#[tokio::test]
async fn a_hedged_get_asks_a_follower_when_the_leader_is_silent() {
    let fake = FakeCluster::start().await;
    (2..=3).for_each(|store| answer_gets(&fake, store));
    fake.always(1, Fault::NoAnswer);
    let builder = Client::builder().hedge_after(Duration::from_millis(5));
    builder.connect(&fake.addresses).await.unwrap().get("a").await.unwrap();
    let hedge = fake.read(|state| state.requests.iter().find(|(store, _)| *store != 1).cloned());
    assert_eq!(hedge.unwrap().1.consistency(), request::Consistency::Follower);
}

#[tokio::test]
async fn a_busy_region_gets_no_more_retries_than_the_budget_has() {
    let fake = FakeCluster::start().await;
    let client = Client::builder().retry_budget(10).connect(&fake.addresses).await.unwrap();
    fake.always(1, Fault::Refuse(refusal(Kind::Busy)));
    let (quick, begun) =
        (client.with_timeout(Duration::from_millis(500)), std::time::Instant::now());
    assert!(join_all((0..100).map(|_| quick.put("a", ""))).await.iter().all(Result::is_err));
    let sent: usize = fake.read(|state| state.frame_ops.iter().sum());
    assert!(sent <= 2 * 100 + 10 * (2 + begun.elapsed().as_secs() as usize), "{sent}");

    // Those that wait for the budget get through when the store has recovered.
    let patient = client.with_timeout(PATIENCE);
    let (puts, ()) = tokio::join!(join_all((0..20).map(|_| patient.put("a", ""))), async {
        until(async || fake.read(|state| state.frame_ops.iter().sum::<usize>()) > sent + 40).await;
        fake.set(|state| state.always.clear());
    });
    assert!(puts.iter().all(Result::is_ok), "{puts:?}");
}

#[tokio::test]
async fn a_forwarding_client_talks_only_to_its_own_address() {
    let fake = FakeCluster::start().await;
    answer_gets(&fake, 3);
    for rpc in [Rpc::Stream, Rpc::Unary] {
        let client =
            Client::builder().rpc(rpc).forward(true).connect(&fake.addresses[2..]).await.unwrap();
        client.multi_get(["a", "z"]).await.unwrap();
    }
    let seen = |(store, request): &(u64, pb::Request)| (*store, request.forward);
    assert_eq!(
        fake.read(|state| state.requests.iter().map(seen).collect::<BTreeSet<_>>()),
        [(3, true)].into()
    );
}

#[tokio::test]
async fn reads_complete_if_every_answer_takes_longer_than_a_first_attempt() {
    let fake = FakeCluster::start().await;
    let client = Client::builder().timeout(PATIENCE).connect(&fake.addresses).await.unwrap();
    for key in ["a", "b"] {
        client.put(key, "value").await.unwrap();
    }
    fake.set(|state| (state.delay, state.scan_page) = (Duration::from_millis(1_200), 1));
    let mut scanner = client.scanner("a", "c");
    let (get, first) = tokio::join!(client.get("a"), scanner.page());
    assert_eq!(get.unwrap().value.unwrap(), "value");
    assert_eq!(first.unwrap().unwrap().records[0].key, "a");

    fake.set(|state| state.requests.clear());
    assert_eq!(scanner.page().await.unwrap().unwrap().records[0].key, "b");
    let at_leader = fake.read(|state| state.requests.iter().filter(|it| it.0 == 1).count());
    assert_eq!(at_leader, 1, "the scan knows that its pages are slow");
}

#[tokio::test]
async fn after_new_credentials_the_old_stream_serves_until_another_one_is_open() {
    let fake = FakeCluster::start().await;
    let credentials = flotilla_client::Credentials::replaceable();
    let builder = Client::builder().credentials(credentials.clone());
    let client = builder.connect(&fake.addresses).await.unwrap();
    client.put("a", "before").await.unwrap();
    for change in 1..=2 {
        fake.set(|state| state.holds_new_streams = true);
        credentials.replace(None, "").unwrap();
        client.put("a", "at the change").await.unwrap();
        until(async || fake.read(|state| state.streams_begun > change)).await;
        client.put("a", "during the handshake").await.unwrap();

        fake.set(|state| state.holds_new_streams = false);
        until(async || fake.read(|state| state.streams_closed >= change)).await;
        client.put("a", "after").await.unwrap();
    }
    assert_eq!(fake.writes_of("a"), 7);
}
