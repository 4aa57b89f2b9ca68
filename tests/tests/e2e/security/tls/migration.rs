//! A running cluster moves from plaintext to TLS, and then to another CA.

use super::site::{LONG, Site};
use flotilla_client::watch::Keys;
use flotilla_client::{Client, Rpc};
use flotilla_harness::process::free_address;
use flotilla_harness::{http, wait};
use serde_json::Value;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use tokio::task::JoinHandle;

/// Writes a counter with plain puts, which are never sent twice. A reader and a watcher must see
/// every value. Any failed request ends the task with a panic.
struct Load {
    rounds: Arc<AtomicU64>,
    stop: Arc<AtomicBool>,
    task: JoinHandle<()>,
}

impl Load {
    async fn start(client: Client, key: &'static [u8]) -> Load {
        let (rounds, stop) = (Arc::<AtomicU64>::default(), Arc::<AtomicBool>::default());
        let (done, stopped) = (Arc::clone(&rounds), Arc::clone(&stop));
        let mut watcher = client.watch(Keys::key(key)).await.unwrap();
        let task = tokio::spawn(async move {
            while !stopped.load(Relaxed) {
                let value = done.load(Relaxed).to_string();
                client.put(key, value.clone()).await.unwrap();
                assert_eq!(client.get(key).await.unwrap().value.unwrap(), value);
                let events = watcher.next().await.unwrap().events;
                assert_eq!(events.len(), 1);
                assert_eq!(events[0].value.as_ref().unwrap(), &value);
                done.fetch_add(1, Relaxed);
            }
        });
        Load { rounds, stop, task }
    }

    async fn stop(self) {
        self.stop.store(true, Relaxed);
        self.task.await.unwrap();
    }
}

async fn all_advance(loads: &[Load]) {
    for load in loads {
        let before = load.rounds.load(Relaxed);
        let advanced = async || load.rounds.load(Relaxed) >= before + 3 || load.task.is_finished();
        wait::until_async(LONG, advanced).await.unwrap();
        assert!(!load.task.is_finished(), "a request has failed");
    }
}

async fn set_mode(site: &Site, mode: &str) {
    for server in &site.servers {
        server.write_mode(mode);
    }
    site.reload_each(|tls| tls["mode"] == mode).await;
}

async fn wait_for_all(site: &Site, wanted: impl Fn(&Value) -> bool) {
    for server in &site.servers {
        site.wait_for(server, &wanted).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_moves_to_tls_and_to_a_new_ca_without_a_failed_request() {
    let mut site = Site::new();
    let placement = free_address();
    site.add("placement", &placement, &["--regions", "3"]).process.start();
    for _ in 0..3 {
        site.add("kvserver", &free_address(), &["--placement", &placement]).process.start();
    }
    let plain = site.connect(Client::builder()).await;
    let mut plain_loads = vec![Load::start(plain, b"\x01plain").await];

    for server in &mut site.servers {
        server.configure_tls();
        server.write_mode("accept");
        assert!(server.process.terminate().success());
        server.process.start();
        let ready = async || matches!(http::get(&server.address, "/readyz"), Ok((200, _)));
        wait::until_async(LONG, ready).await.unwrap();
        all_advance(&plain_loads).await;
    }
    wait_for_all(&site, |tls| tls["mode"] == "accept" && tls["plaintext_connections"] != 0).await;

    // Each store forwards to the two others, so every kind of connection has to be replaced.
    let relay = site.as_root().forward(true).timeout(LONG);
    let relay = relay.connect(&[&site.servers[1].address]).await.unwrap();
    let loads = [
        Load::start(site.connect(site.as_root()).await, b"\x01stream").await,
        Load::start(site.connect(site.as_root().rpc(Rpc::Unary)).await, b"\x80unary").await,
        Load::start(relay.clone(), b"\x80forwarded").await,
        Load::start(relay, b"\xf0forwarded").await,
    ];
    all_advance(&loads).await;
    set_mode(&site, "dial").await;
    all_advance(&plain_loads).await;
    let status = site.kv(&["status"]).out;
    assert_eq!(status.matches(": dial, certificate valid until").count(), 4, "{status}");
    assert!(status.contains("plaintext connections: "), "{status}");

    plain_loads.remove(0).stop().await;
    wait_for_all(&site, |tls| tls["plaintext_connections"] == 0).await;
    set_mode(&site, "require").await;
    all_advance(&loads).await;

    let old_ca = site.wait_for(&site.servers[0], |_| true).await["issuer"].clone();
    let old_ca = old_ca.as_str().unwrap();
    site.authority.add_ca().unwrap();
    assert!(site.root.reload().is_ok());
    site.reload_each(|tls| tls["cas"].as_array().unwrap().len() == 2).await;
    all_advance(&loads).await;

    site.authority.switch_ca().unwrap();
    site.reload_each(|tls| tls["issuer"] != old_ca).await;
    assert!(site.root.reload().is_ok());
    wait_for_all(&site, |tls| tls["connections_by_issuer"].get(old_ca).is_none()).await;
    all_advance(&loads).await;

    site.authority.drop_old_cas().unwrap();
    site.reload_each(|tls| tls["cas"].as_array().unwrap().len() == 1).await;
    assert!(site.root.reload().is_ok());
    all_advance(&loads).await;
    for load in loads {
        load.stop().await;
    }
    for server in &site.servers {
        let log = server.process.log();
        assert!(!log.contains("closing a TLS connection"), "{log}");
    }
}
