//! What the Oxia gate saves by its caches and batches, and that no client sees an outdated record.

use super::harness::{self, eventually};
use super::oxia_stub::{Shard, Stub, failure, get, put};
use flotilla_harness::cluster::{Cluster, Options};
use flotilla_harness::oxia::Gate;
use flotilla_mq::oxia::pb;
use futures::future::join_all;
use tokio::task::block_in_place;

#[tokio::test(flavor = "multi_thread")]
async fn gates_save_requests_and_serve_nothing_outdated() {
    let cluster = Cluster::start(Options { stores: 1, regions: 1, ..Options::default() }).await;
    let gates = block_in_place(|| [(); 3].map(|()| Gate::start(&cluster, &["--oxia-shards=1"])));
    let connect = async |gate: &Gate| Stub::connect(&gate.oxia, "default").await.shard(0);
    let shards = join_all(gates.iter().map(connect)).await;
    puts_of_a_known_key_need_no_read(&gates[0], &shards[0]).await;
    a_gate_notices_the_writes_of_another(&shards[0], &shards[1]).await;
    each_put_of_a_hot_key_gets_its_own_count(&shards).await;
    renewals_share_requests(&gates[0], &shards[0]).await;
}

fn counter(gate: &Gate, name: &str) -> u64 {
    harness::counter(&gate.address, &format!("flotilla_mq_oxia_{name}_total"))
}

async fn puts_of_a_known_key_need_no_read(gate: &Gate, shard: &Shard) {
    eventually("puts without a read", async || {
        let before = counter(gate, "round_reads");
        for _ in 0..10 {
            shard.try_put(put("a", "old")).await.ok()?;
        }
        (before > 0 && counter(gate, "round_reads") == before).then_some(())
    })
    .await;
}

async fn a_gate_notices_the_writes_of_another(shard: &Shard, other: &Shard) {
    let read = async || {
        let found = shard.read(vec![get("a"), get("b")]).await.unwrap();
        Vec::from_iter(found.into_iter().map(|it| it.version))
    };
    let mut expected = read().await;
    for (position, key) in ["a", "b"].into_iter().enumerate() {
        expected[position] = Some(other.put(key, "new").await);
        // The second read fills the cache, and the third uses it.
        for _ in 0..3 {
            assert_eq!(read().await, expected);
        }
    }
    // By the cached record, this put would fail.
    let expected_version_id = expected[0].as_ref().map(|it| it.version_id);
    let response = shard.try_put(pb::PutRequest { expected_version_id, ..put("a", "") }).await;
    assert_eq!(response.unwrap().status(), pb::Status::Ok);
}

async fn each_put_of_a_hot_key_gets_its_own_count(shards: &[Shard]) {
    let writers = shards.iter().cycle().take(12).map(async |shard| {
        let mut counts = Vec::new();
        for _ in 0..20 {
            counts.push(shard.put("hot", "").await.modifications_count);
        }
        counts
    });
    let mut counts = join_all(writers).await.concat();
    counts.sort_unstable();
    assert_eq!(counts, Vec::from_iter(0..240));
}

async fn renewals_share_requests(gate: &Gate, shard: &Shard) {
    let ids = join_all((0..60).map(async |_| shard.create_session(300_000).await.unwrap())).await;
    shard.session("CloseSession", ids[7]).await.unwrap();
    eventually("shared requests", async || {
        let before = counter(gate, "renewal_requests");
        let mut answers = join_all(ids.iter().map(|id| shard.session("KeepAlive", *id))).await;
        assert_eq!(failure(answers.remove(7)).1, "SESSION_NOT_FOUND");
        assert!(answers.iter().all(Result::is_ok), "{answers:?}");
        (counter(gate, "renewal_requests") - before <= 20).then_some(())
    })
    .await;
}
