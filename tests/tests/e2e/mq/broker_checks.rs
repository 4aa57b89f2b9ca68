//! What `kv doctor` says about RocketMQ's brokers. Mocks play the brokers.

use super::harness::{Gate, eventually};
use super::mock_broker::{Broker, ok};
use super::mock_master::{ACCESS_KEY, Master, SECRET_KEY, State};
use super::mock_old_servers::OldServers;
use flotilla_harness::cluster::{Cluster, Options};
use flotilla_harness::playground::{Kv, http_get, kv};
use flotilla_mq::remoting::{Command, code};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpListener;

async fn cluster() -> Cluster {
    Cluster::start(Options { stores: 1, regions: 2, ..Options::default() }).await
}

/// Repeats `kv doctor` until its output has all `parts`.
async fn doctor(cluster: &Cluster, flags: &[&str], parts: &[&str]) -> Kv {
    let look = async || {
        let words = [&["doctor"], flags].concat();
        let ended = tokio::task::block_in_place(|| kv(&cluster.placement_address(), &words));
        let is_complete = ended.code < 3 && parts.iter().all(|part| ended.out.contains(part));
        is_complete.then_some(ended)
    };
    eventually(&format!("doctor says {parts:?}"), look).await
}

/// Registers a broker that always gives this answer, or none.
async fn register(gate: &Gate, name: &'static str, answer: Option<Command>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut broker = Broker::new(name, 0);
    broker.address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        while let Ok((mut socket, _)) = listener.accept().await {
            while let Ok(Command { opaque, .. }) = Command::read(&mut socket).await {
                if let Some(answer) = answer.clone() {
                    _ = socket.write_all(&Command { opaque, flag: 1, ..answer }.encode()).await;
                }
            }
        }
    });
    ok(gate, broker.registration(["orders", "audit"])).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn settings_that_lose_messages_are_notes() {
    let cluster = cluster().await;
    let before = doctor(&cluster, &[], &[]).await;
    assert!(!before.out.contains("rocketmq"), "{}", before.out);
    let metrics = http_get(&cluster.store_address(0), "/metrics").1;
    assert!(!metrics.contains("flotilla_mq_follow_sets"), "the MQ services have started");

    let gate = Gate::start(&cluster, &["--rocketmq-broker-networks=127.0.0.1"]).await;
    let (other, old) = (Gate::start(&cluster, &[]).await, OldServers::start().await);
    for (name, waits, controller) in [
        ("careful", true, &other.rocketmq),
        ("hasty", false, &other.rocketmq),
        ("mixed", true, &old.address),
    ] {
        let settings = format!(
            "brokerName={name}\nenableControllerMode=true\nallAckInSyncStateSet={waits}\n\
             controllerAddr={};{controller}\ninitAuthenticationUser={SECRET_KEY}\n",
            gate.rocketmq
        );
        register(&gate, name, Some(Command::success().with_body(settings))).await;
    }
    register(&gate, "silent", None).await;
    register(&gate, "locked", Some(Command::error(code::NO_PERMISSION, SECRET_KEY))).await;
    let outside = Master::start("outside", "127.0.0.2", State::in_use(), &gate).await;

    let parts = [
        "without allAckInSyncStateSet=true, a failover can lose messages: c/hasty at",
        "two masters and lose messages: c/mixed at",
        "the settings of c/silent at",
        "the ACL denies it",
        "the address is not in --rocketmq-broker-networks",
    ];
    let Kv { out, .. } = doctor(&cluster, &["--gates", &gate.address], &parts).await;
    let lines = Vec::from_iter(out.lines().filter(|line| line.contains(" rocketmq: ")));
    assert!(lines.len() == parts.len() && lines.iter().all(|it| it.starts_with("note")), "{out}");
    assert!(!out.contains("careful") && !out.contains(SECRET_KEY), "{out}");
    assert_eq!(outside.state().requests, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_held_set_is_a_warning_until_it_is_accepted() {
    let cluster = cluster().await;
    let file = cluster.dir().join("tools.yml");
    std::fs::write(&file, format!("accessKey: {ACCESS_KEY}\nsecretKey: {SECRET_KEY}\n")).unwrap();
    let file = format!("--rocketmq-broker-credentials-file={}", file.display());
    let gate = Gate::start(&cluster, &[&file, "--rocketmq-broker-networks=127.0.0.1"]).await;
    let master = Master::start("broker-a", "127.0.0.1", State::in_use(), &gate).await;
    let mq = |words: &[&str]| cluster.kv(&[&["mq", "--servers", &gate.address], words].concat());

    // An imported copy is of unknown age.
    mq(&["import", "--from", &gate.rocketmq]);
    master.restart_empty(100);
    mq(&["follow", "on", "--every", "200ms"]);
    let parts = ["warning   rocketmq: prod/broker-a is held", "kv mq follow accept"];
    assert_eq!(doctor(&cluster, &[], &parts).await.code, 1);
    mq(&["follow", "accept", "broker-a"]);
    doctor(&cluster, &["--gates", &gate.address], &["ok        rocketmq"]).await;
}
