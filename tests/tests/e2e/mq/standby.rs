//! Two Flotilla clusters that hand a queue cluster back and forth.

use super::harness::{Gate, eventually};
use bytes::Bytes;
use flotilla_client::Client;
use flotilla_client::mq::{ErrorKind, MqClient, MqResult, pb};
use flotilla_harness::cluster::{Cluster, Options};
use flotilla_harness::playground::{Kv, http_get, kv};
use std::time::{Duration, Instant};

struct Site {
    cluster: Cluster,
    kv: Client,
    gate: Gate,
}

impl Site {
    async fn start(border: &'static str) -> Site {
        let settings = "[watch]\nhistory_bytes_max = 500000";
        let cluster =
            Cluster::start(Options { stores: 1, regions: 1, settings, ..Options::default() }).await;
        let kv = cluster.client().await;
        kv.scheduling().split_at([border]).await.unwrap();
        Site { gate: Gate::start(&cluster, &[]).await, cluster, kv }
    }

    fn standby(&self, timeout: &str, words: &[&str]) -> Kv {
        let first = ["--timeout", timeout, "mq", "--servers", &self.gate.address, "standby"];
        kv(&self.cluster.placement_address(), &[&first, words].concat())
    }

    fn order(&self, words: &[&str], answer: &str) {
        let Kv { out, err, .. } = self.standby("30s", words);
        assert!(out.contains(answer) || err.contains(answer), "{words:?}: {out}{err}");
    }

    async fn status(
        &self,
        what: &str,
        holds: impl Fn(&pb::StandbyStatus) -> bool,
    ) -> pb::StandbyStatus {
        eventually(what, async || {
            self.gate.mq.get_standby(Default::default()).await.ok().filter(&holds)
        })
        .await
    }

    async fn records(&self) -> Vec<(Bytes, Bytes)> {
        let records = self.kv.scan("/mq/default/", "/mq/default0", 0).await.unwrap();
        records.into_iter().map(|record| (record.key, record.value)).collect()
    }

    /// Takes the lag at its word.
    async fn caught_up(&self, primary: &Site) -> pb::StandbyStatus {
        let written = Instant::now();
        let status = eventually("the lag covers the writes", async || {
            let age_ms = written.elapsed().as_millis() as u64;
            let status = self.gate.mq.get_standby(Default::default()).await.ok()?;
            (status.lag_ms? < age_ms).then_some(status)
        })
        .await;
        assert!(self.records().await == primary.records().await, "{status:?}");
        status
    }

    fn exports_its_lag(&self) -> bool {
        let (_, metrics) = http_get(&self.gate.address, "/metrics");
        metrics.contains("flotilla_mq_standby_synced_timestamp_seconds{")
    }

    async fn offset(&self) -> i64 {
        let request = pb::GetOffsetsRequest { group: "billing".into(), ..Default::default() };
        self.gate.mq.get_offsets(request).await.unwrap().offsets[0].offset
    }
}

async fn commit(mq: &MqClient, offset: i64) -> MqResult<pb::OffsetsCommitted> {
    let offsets = vec![pb::QueueOffset { topic: "orders".into(), offset, ..Default::default() }];
    mq.commit_offsets(pb::CommitOffsetsRequest {
        group: "billing".into(),
        offsets,
        ..Default::default()
    })
    .await
}

async fn put_topic(mq: &MqClient, name: &str) -> MqResult<pb::ConfigChanges> {
    mq.put_topic(pb::PutTopicRequest { name: name.into(), ..Default::default() }).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_follows_through_failures_and_is_promoted() {
    // The borders differ, so that batches have to be cut anew.
    let (mut a, mut b) =
        tokio::join!(Site::start("/mq/default/m"), Site::start("/mq/default/kv/n/2"));
    let primary = a.cluster.placement_address();
    b.order(&["follow", &primary], "has no queue cluster");
    a.order(&["follow", &primary], "this Flotilla cluster");
    b.order(&["promote"], "never been a standby");
    put_topic(&a.gate.mq, "orders").await.unwrap();
    a.gate
        .mq
        .put_group(pb::PutGroupRequest { name: "billing".into(), ..Default::default() })
        .await
        .unwrap();
    commit(&a.gate.mq, 1).await.unwrap();
    a.kv.put_list((0..2_500).map(|n| (format!("/mq/default/kv/n/{n}/b"), "v"))).await.unwrap();
    put_topic(&b.gate.mq, "own").await.unwrap();
    b.order(&["follow", &primary], "--overwrite");
    b.order(&["follow", &primary, "--overwrite"], "standby");
    b.caught_up(&a).await;
    assert_eq!(put_topic(&b.gate.mq, "own").await.unwrap_err().kind, ErrorKind::Fenced);
    assert_eq!(commit(&b.gate.mq, 9).await.unwrap_err().kind, ErrorKind::Fenced);
    let files = concat!(env!("CARGO_MANIFEST_DIR"), "/../client/tests/data/rocketmq");
    let import = kv(&b.cluster.placement_address(), &["import", "rocketmq", files]);
    assert!(import.code == 3 && import.err.contains("here is standby"), "{}", import.err);

    resumes_and_copies_anew(&a, &mut b).await;
    assert!(b.exports_its_lag());
    promotion_loses_nothing(&a, &b).await;
    eventually("the metric is gone", async || (!b.exports_its_lag()).then_some(())).await;
    a.order(&["follow", &b.cluster.placement_address(), "--overwrite"], "standby");
    a.caught_up(&b).await;
    forced_promotion_fences_later(&mut b, &mut a).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn orders_wait_for_a_primary_that_is_silent_for_longer_than_a_probe() {
    let (primary, standby) = tokio::join!(Site::start("m"), Site::start("m"));
    put_topic(&primary.gate.mq, "orders").await.unwrap();
    standby.status("it answers", |_| true).await;
    let (address, store) = (primary.cluster.placement_address(), primary.cluster.process(0));
    for (words, answer) in [(&["follow", &address][..], "standby,"), (&["promote"], "primary,")] {
        store.pause();
        std::thread::scope(|scope| {
            scope.spawn(|| standby.order(words, answer));
            std::thread::sleep(Duration::from_secs(3));
            store.resume();
        });
    }
}

async fn resumes_and_copies_anew(primary: &Site, standby: &mut Site) {
    let full_copies = standby.status("it answers", |_| true).await.full_copies;
    standby.gate.process.kill();
    primary.kv.delete_prefix("/mq/default/kv/n/1").await.unwrap();
    commit(&primary.gate.mq, 2).await.unwrap();
    standby.gate = Gate::start(&standby.cluster, &[]).await;
    let status = standby.caught_up(primary).await;
    assert_eq!((status.full_copies, &status.server), (full_copies, &standby.gate.address));

    standby.gate.process.kill();
    primary.kv.delete_prefix("/mq/default/kv/n/3").await.unwrap();
    for n in 0..30 {
        primary.kv.put(format!("/mq/default/kv/large/{n}/b"), vec![n; 100_000]).await.unwrap();
    }
    standby.gate.process.start();
    assert!(standby.caught_up(primary).await.full_copies > full_copies);
}

async fn promotion_loses_nothing(primary: &Site, standby: &Site) {
    let mq = primary.gate.mq.clone();
    let consumer = tokio::spawn(async move {
        let mut acknowledged = 2;
        while acknowledged < 10_000 && commit(&mq, acknowledged + 1).await.is_ok() {
            acknowledged += 1;
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        acknowledged
    });
    standby.order(&["promote"], "primary, epoch 1");
    assert_eq!(commit(&primary.gate.mq, 0).await.unwrap_err().kind, ErrorKind::Fenced);
    assert!(standby.offset().await >= consumer.await.unwrap());
    commit(&standby.gate.mq, 20_000).await.unwrap();
    standby.order(&["promote"], "primary, epoch 1");
    standby.order(&["follow", &primary.cluster.placement_address(), "--overwrite"], "demoted");
    primary.order(&["promote"], "follow that first");
}

async fn forced_promotion_fences_later(primary: &mut Site, standby: &mut Site) {
    // The copier wakes up after the promotion, with a change of the old primary in its socket.
    let other = Gate::start(&standby.cluster, &[]).await;
    let copier = std::mem::replace(&mut standby.gate, other);
    copier.process.pause();
    commit(&primary.gate.mq, 20_001).await.unwrap();
    primary.cluster.kill_store(0);
    let refused = standby.standby("12s", &["promote"]);
    assert!(refused.code == 3 && refused.err.contains("--force"), "{}", refused.err);
    standby.status("the lag grows", |status| status.lag_ms > Some(1_000)).await;
    standby.order(&["promote", "--force"], "not fenced yet");
    commit(&standby.gate.mq, 30_000).await.unwrap();
    copier.process.resume();

    primary.cluster.start_store(0);
    assert_eq!(primary.status("it is demoted", |status| status.role == "demoted").await.epoch, 2);
    standby.status("nobody is left to fence", |status| status.primary.is_empty()).await;
    assert_eq!(standby.offset().await, 30_000);
}
