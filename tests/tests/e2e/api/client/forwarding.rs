//! A client that reaches one store of four, which has no replica of some regions.

use super::{PATIENCE, Stage, insist, soon, until};
use bytes::Bytes;
use flotilla_client::pb::error::Kind;
use flotilla_client::pb::kv_client::KvClient;
use flotilla_client::watch::Keys;
use flotilla_client::{Client, Rpc, pb, was_not_accepted};
use flotilla_harness::cluster::Options;
use tonic::Code;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_store_is_enough_to_reach_all() {
    // A separate placement spreads its first regions over all four stores.
    let mut stage = Stage::start(Options { stores: 4, regions: 4, ..Options::separate() }).await;
    let ((region, leader), routes) =
        (stage.locate("a").await, stage.client.routes().await.unwrap());
    let has_replica = |store: &&pb::Store| region.replicas.iter().any(|r| r.store == store.store);
    let relay = &routes.stores.iter().find(|store| !has_replica(store)).unwrap().address;
    let mut followers = routes.stores.iter().filter(has_replica);
    let follower = followers.find(|store| store.store != region.leader_store).unwrap();

    let get = async |at: &str, forward, to: Option<&str>| {
        let gets = Some(pb::Gets { keys: vec![Bytes::from("a")] });
        let pb::Region { region, epoch, .. } = region;
        let mut request =
            tonic::Request::new(pb::Request { region, epoch, gets, forward, ..Default::default() });
        if let Some(to) = to {
            request.metadata_mut().insert("flotilla-forward", to.parse().unwrap());
        }
        let response = KvClient::connect(format!("http://{at}")).await.unwrap().call(request).await;
        response
            .map(|r| r.into_inner().error.map(|error| error.kind()))
            .map_err(|status| (status.code(), was_not_accepted(&status)))
    };
    until("a follower finds the leader", async || {
        get(&follower.address, true, None).await == Ok(None)
    })
    .await;
    assert_eq!(get(relay, false, None).await, Ok(Some(Kind::EpochNotMatch)));
    for forward in [false, true] {
        let answer = get(relay, forward, Some(&follower.address)).await;
        assert_eq!(answer, Ok(Some(Kind::NotLeader)), "it goes to the named store, and no further");
    }
    let no_store = stage.cluster.placement_address();
    assert_eq!(get(relay, true, Some(&no_store)).await, Err((Code::InvalidArgument, true)));

    let builder = Client::builder().forward(true).timeout(PATIENCE);
    let client = builder.connect(&[relay]).await.unwrap();
    let unary = builder.rpc(Rpc::Unary).connect(&[relay]).await.unwrap();
    until("all routes", async || client.routes().await.unwrap().regions.len() == 4).await;
    let mut watcher = client.watch(Keys::key("a")).await.unwrap();
    assert_eq!((client.add("a", 1).await, unary.add("a", 1).await), (Ok(1), Ok(2)));
    assert_eq!(soon(watcher.next()).await.unwrap().events[0].value, Some("1".into()));
    assert_eq!(client.snapshot(Keys::key("a")).page().await.unwrap().unwrap().records.len(), 1);

    let gone = stage.cluster.store_address(leader);
    stage.cluster.store(leader).pause();
    assert_eq!(client.add("a", 1).await, Ok(3));
    stage.cluster.kill_store(leader);
    assert_eq!(unary.add("a", 1).await, Ok(4));
    let not_applied = Err((Code::Unavailable, true));
    until("not applied", async || get(relay, true, Some(&gone)).await == not_applied).await;

    let labels = [("zone".to_owned(), "east".to_owned())].into();
    let set = pb::order_request::SetLabels { store: follower.store, labels };
    let order = pb::order_request::Order::SetLabels(set);
    insist(async || stage.client.scheduling().submit(order.clone()).await).await;
    let is_east = |store: &pb::Store| store.store == follower.store && store.zone == "east";
    until("stores tell zones", async || client.routes().await.unwrap().stores.iter().any(is_east))
        .await;
}
