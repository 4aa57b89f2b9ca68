//! A node is a whole store, and keeps its data.

use crate::support::{PATIENCE, Peers, ask_rocketmq, assert_written, commit_offset, json, write};
use flotilla_client::watch::Keys;
use flotilla_harness::process::free_address;
use flotilla_harness::{http, oxia, wait};
use flotilla_kvserver::embed::Error;
use std::time::Duration;

#[tokio::test]
async fn data_survives_a_stop_and_a_drop() {
    let peers = Peers::new(1);
    let node = peers.start(0).await;
    assert_eq!(node.addr(), peers.addresses[0]);
    // With the default timeout, and without a second attempt.
    node.client().put("greeting", "hello").await.unwrap();
    assert_eq!(node.client().get("greeting").await.unwrap().value.unwrap(), "hello");
    write(node.client(), "stopped").await;
    node.stop().await.unwrap();
    peers.assert_free(0);

    let node = peers.start(0).await;
    write(node.client(), "dropped").await;
    drop(node);
    peers.assert_free(0);

    let node = peers.start(0).await;
    assert_written(node.client(), "stopped").await;
    assert_written(node.client(), "dropped").await;
}

#[tokio::test]
async fn every_service_answers() {
    let (peers, rocketmq, oxia) = (Peers::new(1), free_address(), free_address());
    let config = format!("[mq]\nrocketmq_addr = '{rocketmq}'\noxia_addr = '{oxia}'");
    let node = peers.builder(0).config(config).start().await.unwrap();
    let client = node.client().with_timeout(PATIENCE);
    commit_offset(&client, 100).await;
    ask_rocketmq(&rocketmq);
    oxia::wait_ready(&oxia);

    let mut watcher = client.watch(Keys::prefix("greet")).await.unwrap();
    json(node.addr(), "put", r#"{"key":"greeting","value":"hello"}"#);
    assert!(json(node.addr(), "get", r#"{"key":"greeting"}"#).contains(r#""value":"hello""#));
    let changes = tokio::time::timeout(PATIENCE, watcher.next()).await.unwrap().unwrap();
    assert_eq!(changes.events[0].key, "greeting");

    for (path, text) in [("/", "<html"), ("/overview", node.addr()), ("/status", node.addr())] {
        let shows = || {
            let (status, page) = http::get(node.addr(), path).unwrap();
            wait::require(status == 200 && page.contains(text), page)
        };
        wait::until(PATIENCE, shows).expect(path);
    }
    node.stop().await.unwrap();
}

#[tokio::test]
async fn a_wrong_setting_touches_nothing() {
    let peers = Peers::new(1);
    let builder = || peers.builder(0);
    for (builder, named) in [
        (builder().memory_mib(0), "memory_mib"),
        (builder().config("speed = 1"), "speed"),
        (builder().addr("127.0.0.1:0").peers(["127.0.0.1:0"]), "127.0.0.1:0"),
        (builder().addr("127.0.0.1:65535").peers(["127.0.0.1:65535"]), "65535"),
        (builder().peers([&peers.addresses[0]; 2]), &peers.addresses[0]),
    ] {
        let error = builder.start().await.unwrap_err();
        assert!(matches!(&error, Error::Invalid(text) if text.contains(named)), "{error:?}");
    }
    let error = builder().tls_dir(peers.root.path().join("no-tls")).start().await.unwrap_err();
    assert!(error.to_string().contains("no-tls"), "{error}");
    assert!(!peers.dir(0).exists());
}

#[tokio::test]
async fn a_second_config_keeps_the_safety_settings_of_the_first() {
    let peers = Peers::new(1);
    let with = |first| peers.builder(0).config(first).config("slow_request_ms = 100");
    let error = with("roles_from_start = true").start().await.unwrap_err();
    assert!(matches!(&error, Error::Invalid(text) if text.contains("roles_from_start")), "{error}");

    let never = with("bootstrap = 'never'").start_timeout(Duration::from_secs(5));
    let error = never.start().await.unwrap_err();
    assert!(matches!(error, Error::StartTimeout { .. }), "{error}");
}

#[tokio::test]
async fn a_node_can_live_in_a_spawned_task() {
    let peers = Peers::new(1);
    let node = tokio::spawn(peers.builder(0).start()).await.unwrap().unwrap();
    let failed = tokio::spawn(node.failed());
    tokio::spawn(node.stop()).await.unwrap().unwrap();
    tokio::task::yield_now().await;
    assert!(!failed.is_finished(), "a stop is no failure");
}
