//! A store that waits for placement, as probes and operators meet it.

use flotilla_client::pb::error::Kind;
use flotilla_client::pb::kv_client::KvClient;
use flotilla_client::pb::{Request, RoutesRequest};
use rustix::process::{Pid, Signal, kill_process};
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use tonic::transport::Endpoint;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

const SOON: Duration = Duration::from_secs(20);

/// A child that is killed when a test fails.
struct Store {
    child: Child,
    address: String,
}

impl Drop for Store {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Store {
    /// One whose placement is not there, and whose log lines nobody can write.
    fn start(folder: &std::path::Path) -> Store {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        drop(listener);
        let mut command = Command::new(env!("CARGO_BIN_EXE_kvserver"));
        command.args(["run", "--placement", "127.0.0.1:1", "--addr", &address, "--dir"]);
        let full = std::fs::File::options().write(true).open("/dev/full").unwrap();
        command.arg(folder).stdin(Stdio::null()).stdout(Stdio::null()).stderr(full);
        Store { child: command.spawn().unwrap(), address }
    }

    fn get(&self, path: &str) -> Option<String> {
        let mut connection = TcpStream::connect(&self.address).ok()?;
        let request = format!("GET {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n");
        connection.write_all(request.as_bytes()).ok()?;
        let mut answer = String::new();
        connection.read_to_string(&mut answer).ok()?;
        Some(answer)
    }

    /// Waits until the page holds `word`.
    fn says(&mut self, path: &str, word: &str) -> String {
        let until = Instant::now() + SOON;
        loop {
            let page = self.get(path);
            if let Some(page) = page.as_ref().filter(|page| page.contains(word)) {
                return page.clone();
            }
            assert!(Instant::now() < until, "no '{word}' in {path}: {page:?}");
            assert!(self.child.try_wait().unwrap().is_none(), "it ended");
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).unwrap();
    }
}

#[tokio::test]
async fn it_answers_says_what_it_waits_for_and_outlives_its_log_and_hang_ups() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = Store::start(&dir.path().join("store"));
    let page = store.says("/healthz", "waiting for placement at 127.0.0.1:1");
    assert!(page.contains("503 Service Unavailable"), "{page}");
    assert!(store.says("/readyz", "waiting").contains("503 Service Unavailable"));
    store.says("/livez", "200 OK");
    store.says("/status", "\"phase\": \"waiting\"");
    store.signal(Signal::HUP);
    store.signal(Signal::USR1);
    // What it says of that cannot be written either.
    let lost = |page: String| {
        let line = page.lines().find(|line| line.starts_with("flotilla_log_lines_lost_total "));
        line.and_then(|line| line.split(' ').next_back()?.parse::<u64>().ok()).unwrap()
    };
    let until = Instant::now() + SOON;
    while lost(store.says("/metrics", "flotilla_log_lines_lost_total ")) < 3 {
        assert!(Instant::now() < until, "nothing is lost");
        std::thread::sleep(Duration::from_millis(20));
    }
    let endpoint = Endpoint::from_shared(format!("http://{}", store.address)).unwrap();
    let channel = endpoint.connect().await.unwrap();
    let mut probe = HealthClient::new(channel.clone());
    for service in ["", "flotilla.kv.v1.Kv"] {
        let request = HealthCheckRequest { service: service.to_owned() };
        let answer = probe.check(request).await.unwrap().into_inner();
        assert_eq!(answer.status(), ServingStatus::NotServing);
    }
    let mut client = KvClient::new(channel);
    let call = client.call(Request { id: 7, ..Request::default() }).await;
    let answer = call.unwrap().into_inner();
    let error = answer.error.unwrap();
    assert_eq!((answer.id, error.kind()), (7, Kind::Closed));
    assert!(error.message.contains("waiting for placement"), "{}", error.message);
    let routes = client.routes(RoutesRequest::default()).await.unwrap_err();
    assert_eq!(routes.code(), tonic::Code::Unavailable);
    assert_eq!(routes.metadata().get("flotilla-phase").unwrap(), "waiting");
    store.signal(Signal::TERM);
    let until = Instant::now() + SOON;
    while store.child.try_wait().unwrap().is_none() {
        assert!(Instant::now() < until, "it still runs");
        std::thread::sleep(Duration::from_millis(20));
    }
    assert_eq!(store.child.wait().unwrap().code(), Some(0));
}
