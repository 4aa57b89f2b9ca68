//! A killed leader is replaced without an election timeout. The survivors have such long timeouts
//! that only the refused connections can explain a new leader.

use flotilla_client::Client;
use flotilla_harness::playground::kv;
use flotilla_harness::process::{Process, free_ports, write_file};
use flotilla_harness::{http, wait};
use serde_json::Value;
use std::path::Path;
use std::time::{Duration, Instant};

const WAIT_MAX: Duration = Duration::from_secs(60);
/// The election timeout of the surviving stores is 100 s, which is longer than [`WAIT_MAX`].
const STORE_TICKS: u32 = 1_000;
/// That of the surviving placement members is 10 s. The test must first wait that long: a new member
/// gives a promise before it learns the feature level from its log.
const MEMBER_TICKS: u32 = 200;
const MEMBER_TIMEOUT: Duration = Duration::from_secs(10);
/// The first store and the first member win the first elections.
const FIRST_TICKS: u32 = 30;

fn start(dir: &Path, program: &'static str, address: &str, ticks: u32, flags: &[&str]) -> Process {
    let name = address.replace([':', '.'], "-");
    let settings = format!("[raft]\nelection_ticks = {ticks}\n");
    let settings = write_file(dir, &format!("{name}.toml"), &settings);
    let mut args = vec![
        "run".to_owned(),
        format!("--dir={}", dir.join(&name).display()),
        format!("--addr={address}"),
        format!("--config={}", settings.display()),
    ];
    args.extend(flags.iter().map(ToString::to_string));
    let mut process = Process::new(&name, program, args, dir.join(format!("{name}.log")));
    process.start();
    process
}

/// The page `/status`; null while there is none.
fn status(address: &str) -> Value {
    let (_, page) = http::get(address, "/status").unwrap_or_default();
    serde_json::from_str(&page).unwrap_or_default()
}

#[track_caller]
fn wait_status(address: &str, what: &str, holds: impl Fn(&Value) -> bool) {
    let attempt = || {
        let page = status(address);
        wait::require(holds(&page), page)
    };
    wait::until(WAIT_MAX, attempt).expect(what);
}

#[track_caller]
fn wait_voters(placement: &str, command: &[&str], count: usize) {
    let attempt = || {
        let run = kv(placement, &[&["--json"], command].concat());
        wait::require(run.out.matches(r#""role":"voter""#).count() == count, format!("{run:?}"))
    };
    wait::until(WAIT_MAX, attempt).expect("all voters");
}

fn hibernating(page: &Value) -> usize {
    let regions = page["regions"].as_array().into_iter().flatten();
    regions.filter(|region| region["asleep"] == true).count()
}

fn leading_member(members: &[String]) -> Option<usize> {
    members.iter().map(|address| status(address)).position(|it| it["raft"][0]["role"] == "leader")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_leaders_are_replaced_without_an_election_timeout() {
    let (dir, port) = (tempfile::tempdir().unwrap(), free_ports(6));
    let addresses: Vec<String> = (port..port + 6).map(|port| format!("127.0.0.1:{port}")).collect();
    let (members, stores) = addresses.split_at(3);
    let (dir, placement) = (dir.path(), members[0].as_str());
    let start_store = |index: usize, ticks| {
        start(dir, "kvserver", &stores[index], ticks, &["--placement", placement])
    };
    let founder = ["--stores", "1", "--regions", "2"];
    let mut member_processes = vec![start(dir, "placement", placement, FIRST_TICKS, &founder)];
    let mut first_store = start_store(0, FIRST_TICKS);

    // The others join a cluster at feature level 4, in which nobody asks them for promises.
    wait_status(&stores[0], "feature level 4", |page| page["feature_level"].as_u64() >= Some(4));
    let client = Client::builder().timeout(WAIT_MAX).connect(&[placement]).await.unwrap();
    // These would move a leader, or a whole region, away from the first store.
    for scheduler in ["leaders", "hot-regions", "replicas"] {
        client.scheduling().switch(scheduler, false).await.unwrap();
    }
    let _other_stores = [1, 2].map(|index| start_store(index, STORE_TICKS));
    for address in &members[1..] {
        let flags = ["--members", &members.join(",")];
        member_processes.push(start(dir, "placement", address, MEMBER_TICKS, &flags));
    }
    wait_voters(placement, &["placement", "members"], 3);
    let promises_end = Instant::now() + MEMBER_TIMEOUT;
    wait_voters(placement, &["regions"], 6);

    // One region stays busy, and the other one hibernates.
    let client = Client::builder().timeout(WAIT_MAX).connect(&addresses).await.unwrap();
    let (busy_key, idle_key): (&[u8], &[u8]) = (b"\x01", b"\xff");
    client.put(idle_key, "old").await.unwrap();
    let one_hibernates = async || {
        client.put(busy_key, "old").await.unwrap();
        let counts: Vec<usize> = stores.iter().map(|store| hibernating(&status(store))).collect();
        wait::require(counts == [1, 1, 1], format!("hibernating regions: {counts:?}"))
    };
    wait::until_async(WAIT_MAX, one_hibernates).await.unwrap();
    assert_eq!(status(&stores[0])["leaders"], 2);

    first_store.kill();
    let survivors = || stores[1..].iter().map(|store| status(store));
    let both_led = || {
        let leaders: u64 = survivors().filter_map(|page| page["leaders"].as_u64()).sum();
        wait::require(leaders == 2, format!("{:?}", survivors().collect::<Vec<_>>()))
    };
    wait::until(WAIT_MAX, both_led).expect("new leaders, without a request");
    for key in [busy_key, idle_key] {
        assert_eq!(client.get(key).await.unwrap().value.unwrap(), "old");
        client.put(key, "new").await.unwrap();
    }

    tokio::time::sleep(promises_end.saturating_duration_since(Instant::now())).await;
    let leader = wait::until(WAIT_MAX, || leading_member(members)).unwrap();
    member_processes[leader].kill();
    wait::until(MEMBER_TIMEOUT * 9 / 10, || leading_member(members)).expect("a new leader");
}
