//! A client without any setting, which reaches one port and no advertised address.

use super::{PATIENCE, Stage, soon, until};
use flotilla_client::mq::{MqClient, pb::PutTopicRequest};
use flotilla_client::pb::RoutesRequest;
use flotilla_client::pb::kv_client::KvClient;
use flotilla_client::watch::Keys;
use flotilla_client::{Client, FORWARD_METADATA, Rpc};
use flotilla_harness::cluster::Options;
use tonic::Code;

/// Each kind of call is the first of a new client, so that it must find the relay itself.
async fn use_through(stage: &Stage, address: &str) -> Client {
    stage.cluster.store_indexes().for_each(|store| stage.cluster.cut_this_process(store));
    let builder = Client::builder().timeout(PATIENCE);
    let connect = async |rpc| builder.clone().rpc(rpc).connect(&[address]).await.unwrap();
    let mut watcher = connect(Rpc::Stream).await.watch(Keys::key("a")).await.unwrap();
    connect(Rpc::Unary).await.put("a", vec![7; 1 << 20]).await.unwrap();
    assert_eq!(soon(watcher.next()).await.unwrap().events[0].key, "a");
    let cache = connect(Rpc::Stream).await.cache(Keys::all()).await.unwrap();
    assert_eq!(cache.get("a").unwrap().unwrap().value.len(), 1 << 20);
    drop((watcher, cache));

    let mq = MqClient::of(connect(Rpc::Stream).await).await.unwrap().with_timeout(PATIENCE);
    let topic = PutTopicRequest { cluster: "c".into(), name: "t".into(), ..Default::default() };
    mq.put_topic(topic).await.unwrap();
    drop(mq);

    let client = connect(Rpc::Stream).await;
    let guard = client.lock("a").try_acquire().await.unwrap();
    guard.session().renew().await.unwrap();
    guard.release().await.unwrap();
    until("each store describes its replicas", async || {
        let stores = client.admin().describe(0).await;
        stores.is_ok_and(|stores| stores.iter().all(|store| store.replicas.is_ok()))
    })
    .await;
    client
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_port_of_a_store_without_all_regions_is_enough() {
    let options = Options { stores: 4, regions: 4, proxies: true, ..Options::separate() };
    let stage = Stage::start(options).await;
    use_through(&stage, &stage.cluster.listen_address(0)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_port_of_a_peer_is_enough() {
    let stage = Stage::start(Options { regions: 1, proxies: true, ..Options::default() }).await;
    use_through(&stage, &stage.cluster.listen_address(1)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_port_of_placement_is_enough_and_leads_only_to_stores() {
    let mut stage =
        Stage::start(Options { regions: 3, proxies: true, ..Options::separate() }).await;
    let placement = stage.cluster.placement_address();
    let client = use_through(&stage, &placement).await;

    let (own, other) = (client.cluster_id(), &*"1".repeat(32));
    for (to, cluster, code) in [
        (stage.cluster.store_address(0), own, Code::Ok),
        (stage.cluster.store_address(0), other, Code::FailedPrecondition),
        (stage.cluster.listen_address(0), own, Code::InvalidArgument),
        (placement.clone(), own, Code::InvalidArgument),
    ] {
        let mut request = tonic::Request::new(RoutesRequest::default());
        request.metadata_mut().insert(FORWARD_METADATA, to.parse().unwrap());
        request.metadata_mut().insert("flotilla-cluster", cluster.parse().unwrap());
        let mut kv = KvClient::connect(format!("http://{placement}")).await.unwrap();
        assert_eq!(kv.routes(request).await.err().map_or(Code::Ok, |it| it.code()), code, "{to}");
    }

    assert_eq!(client.add("n", 1).await, Ok(1));
    let leader = stage.locate("n").await.1;
    stage.cluster.kill_store(leader);
    assert_eq!(client.add("n", 1).await, Ok(2));
    stage.cluster.heal();
    stage.cluster.placement().kill();
    assert_eq!(client.add("n", 1).await, Ok(3), "the client goes direct again");
}
