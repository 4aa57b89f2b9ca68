//! A store that waits for placement, as probes and operators meet it.

use flotilla_client::pb::error::Kind;
use flotilla_client::pb::kv_client::KvClient;
use flotilla_client::pb::{Request, RoutesRequest};
use flotilla_harness::child::ChildProcess;
use flotilla_harness::http;
use flotilla_harness::process::{command, free_address};
use flotilla_harness::wait;
use rustix::process::Signal;

use std::process::Stdio;
use std::time::Duration;
use tonic::transport::Endpoint;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

const SOON: Duration = Duration::from_secs(20);

struct Store {
    child: ChildProcess,
    placement: String,
    address: String,
}

impl Store {
    /// One whose placement is not there, and whose log lines nobody can write.
    fn start(folder: &std::path::Path) -> Store {
        let (address, placement) = (free_address(), free_address());
        let mut command = command("kvserver");
        command.args(["run", "--placement", &placement, "--addr", &address, "--dir"]);
        let full = std::fs::File::options().write(true).open("/dev/full").unwrap();
        command.arg(folder).stdin(Stdio::null()).stdout(Stdio::null()).stderr(full);
        Store { child: ChildProcess::spawn("the store", &mut command).unwrap(), placement, address }
    }

    /// Waits until the page contains `word`. Returns the status and the page.
    fn says(&mut self, path: &str, word: &str) -> (u16, String) {
        let says = || {
            assert!(self.child.is_running(), "it exited");
            let (status, page) =
                http::get(&self.address, path).map_err(|error| error.to_string())?;
            if page.contains(word) { Ok((status, page)) } else { Err(page) }
        };
        wait::until(SOON, says).expect(word)
    }
}

#[tokio::test]
async fn it_answers_says_what_it_waits_for_and_outlives_its_log_and_hang_ups() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = Store::start(&dir.path().join("store"));
    let waiting = format!("waiting for placement at {}", store.placement);
    assert_eq!(store.says("/healthz", &waiting).0, 503);
    assert_eq!(store.says("/readyz", "Connection refused").0, 503);
    assert_eq!(store.says("/livez", "").0, 200);
    store.says("/status", "\"phase\": \"waiting\"");
    store.child.signal(Signal::HUP);
    store.child.signal(Signal::USR1);
    // What it says of that cannot be written either.
    let lost = |page: String| {
        let line = page.lines().find(|line| line.starts_with("flotilla_log_lines_lost_total "));
        line.and_then(|line| line.split(' ').next_back()?.parse::<u64>().ok()).unwrap()
    };
    let counted = || lost(store.says("/metrics", "flotilla_log_lines_lost_total ").1) >= 3;
    wait::until(SOON, counted).expect("lost lines are counted");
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
    store.child.stop().unwrap();
}
