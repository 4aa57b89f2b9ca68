//! Stores are lost for good, and the groups are recovered on the remaining ones: online with `kv
//! admin group recover`, and offline with `kvserver recover`.
//!
//! Placement is separate, so it outlives a majority of the stores.

use flotilla_client::{Client, Consistency, Op};
use flotilla_harness::cluster::{Cluster, Options};
use flotilla_harness::playground::{Kv, kv};
use flotilla_harness::process::{command, run_within};
use flotilla_harness::wait;
use serde_json::Value;
use std::fs;
use std::process::Output;
use std::time::Duration;

const KEYS: u8 = 200;
const REGIONS: usize = 4;
const WAIT_MAX: Duration = Duration::from_secs(60);

fn key(number: u8) -> Vec<u8> {
    vec![number.wrapping_mul(131), number]
}

/// A cluster with every key on every replica, so that any remaining store has all acknowledged
/// writes.
async fn filled() -> Cluster {
    let cluster = Cluster::start(Options { regions: REGIONS as u32, ..Options::separate() }).await;
    let client = cluster.client().await.with_timeout(WAIT_MAX);
    for number in 0..KEYS {
        client.put(key(number), vec![number; 10]).await.expect("a put");
    }
    // Followers serve these reads in turn.
    let followers = client.with_consistency(Consistency::Follower);
    for _ in 0..2 {
        check(&followers).await;
    }
    cluster
}

async fn check(client: &Client) {
    for number in 0..KEYS {
        let got = client.get(key(number)).await.expect("a get").value;
        assert_eq!(got.as_deref(), Some(&vec![number; 10][..]), "key {number}");
    }
}

/// The id in the folder of the store with this index.
fn store_id(cluster: &Cluster, index: u16) -> String {
    let text = fs::read_to_string(cluster.store_dir(index).join("identity")).expect("an identity");
    let line = text.lines().find_map(|line| line.strip_prefix("store = "));
    line.expect("a registered store").to_owned()
}

/// Waits until all groups hibernate.
async fn wait_until_hibernated(placement: &str) {
    for group in (1..=REGIONS).map(|group| group.to_string()) {
        let asleep = async || {
            let described =
                objects(&kv(placement, &["--json", "admin", "group", "describe", &group]));
            let asleep = described.len() == 3 && described.iter().all(|one| one["asleep"] == true);
            wait::require(asleep, format!("{described:#?}"))
        };
        wait::until_async(WAIT_MAX, asleep).await.unwrap();
    }
}

fn objects(kv: &Kv) -> Vec<Value> {
    assert_eq!(kv.code, 0, "{kv:?}");
    kv.json()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_majority_is_recovered_and_stays_lost() {
    let mut cluster = filled().await;
    let placement = cluster.placement_address();
    let client = cluster.client().await.with_timeout(WAIT_MAX);
    let lost = format!("{},{}", store_id(&cluster, 1), store_id(&cluster, 2));
    let recover = ["--json", "admin", "group", "recover", "--lost-stores", &lost];

    // While the stores are up nothing is done, and with only one of them down no store is rejected.
    let early = kv(&placement, &recover);
    let nothing = early.code == 0 && early.out.contains("nothing_to_recover");
    assert!(nothing || (early.code == 3 && early.err.contains("is not down")), "{early:?}");
    cluster.kill_store(1);
    let store = store_id(&cluster, 1);
    let kept = kv(&placement, &["admin", "group", "recover", "--lost-stores", &store]);
    assert!(kept.code == 0 && kept.out.contains("rejected from now on: none"), "{kept:?}");
    let unknown = ["admin", "group", "recover", "--force", "--lost-stores", &format!("{store},99")];
    let refused = kv(&placement, &unknown);
    assert!(refused.code == 3 && refused.err.contains("there is no store 99"), "{refused:?}");
    cluster.start_store(1);
    let returned = async || {
        let described = objects(&kv(&placement, &["--json", "admin", "group", "describe", "1"]));
        let is_it = |one: &Value| one["store"].as_u64() == store.parse().ok();
        let here = |one: &Value| is_it(one) && one["role"].is_string();
        wait::require(described.iter().any(here), format!("{described:#?}"))
    };
    wait::until_async(WAIT_MAX, returned).await.unwrap();
    // The remaining store still leads some of the groups, which hibernate.
    wait_until_hibernated(&placement).await;
    cluster.kill_store(1);
    cluster.kill_store(2);
    let dry_run = [&recover[..], &["--dry-run"]].concat();
    let plan = async || {
        let planned = objects(&kv(&placement, &dry_run));
        wait::require(planned.len() == REGIONS, format!("{planned:#?}")).map(|()| planned)
    };
    let planned = wait::until_async(WAIT_MAX, plan).await.unwrap();
    for fate in &planned {
        assert_eq!((&fate["voters"], &fate["voters_left"]), (&3.into(), &1.into()), "{fate}");
        assert!(fate["last_index"].as_u64() > Some(1), "{fate}");
        assert_eq!(fate["unable"], Value::Array(Vec::new()), "{fate}");
    }
    // If only one store is declared lost, the other one does not answer.
    let one = ["admin", "group", "recover", "--lost-stores", &store_id(&cluster, 1)];
    let refused = kv(&placement, &one);
    assert!(refused.code == 3 && refused.err.contains("does not answer"), "{refused:?}");

    // It takes a while until a store counts as down.
    let attempt = async || {
        let outcome = kv(&placement, &recover);
        if outcome.code == 0 {
            return Ok(outcome.json());
        }
        let waits = outcome.err.contains("is not down") || outcome.err.contains("moment");
        assert!(waits, "{outcome:?}");
        Err(outcome.err)
    };
    let recovered = wait::until_async(WAIT_MAX, attempt).await.unwrap();
    assert_eq!(recovered.len(), REGIONS, "{recovered:?}");
    check(&client).await;
    client.put(b"new".to_vec(), b"x".to_vec()).await.expect("a put");

    // A lost store is rejected when it starts, and one with a partly deleted folder refuses to
    // start.
    cluster.start_store(1);
    let ended = cluster.store(1).wait_end(WAIT_MAX);
    let log = cluster.store(1).log_tail();
    assert!(!ended.success() && log.contains("given up as lost"), "{log}");
    fs::remove_dir_all(cluster.store_dir(2).join("log")).expect("the log");
    cluster.start_store(2);
    let ended = cluster.store(2).wait_end(WAIT_MAX);
    let log = cluster.store(2).log_tail();
    assert!(!ended.success() && log.contains("its subdirectory 'log' is missing"), "{log}");
    check(&client).await;

    // No replica is placed on a store that was declared lost.
    let (group, store) = (recovered[0]["group"].to_string(), store_id(&cluster, 1));
    let refused = kv(&placement, &["admin", "group", "add-replica", &group, "--store", &store]);
    assert!(refused.code == 3 && refused.err.contains("given up as lost"), "{refused:?}");

    // With empty folders they register as new stores, and get replicas.
    for index in [1, 2] {
        fs::remove_dir_all(cluster.store_dir(index)).expect("the folder");
        cluster.start_store(index);
    }
    let joined = async || {
        let stores = objects(&kv(&placement, &["--json", "stores"]));
        let up = stores.iter().filter(|store| store["state"] == "up");
        let id = |store: &Value| store["store"].as_u64().expect("an id").to_string();
        let new: Vec<_> = up.map(id).filter(|id| *id != store_id(&cluster, 0)).collect();
        wait::require(new.len() >= 2, format!("{stores:#?}")).map(|()| new)
    };
    let new = wait::until_async(WAIT_MAX, joined).await.unwrap();
    assert!(new.iter().all(|id| !lost.split(',').any(|old| old == id)), "{new:?} after {lost}");
    for group in recovered.iter().map(|one| one["group"].to_string()) {
        let voters = || {
            let described =
                objects(&kv(&placement, &["--json", "admin", "group", "describe", &group]));
            let leader = described.iter().find(|replica| replica["role"] == "leader").cloned();
            let members = leader.map(|leader| leader["members"].as_array().cloned());
            let members = members.flatten().unwrap_or_default();
            members.iter().filter(|member| member["role"] == "voter").count()
        };
        let whole = async || wait::require(voters() >= 3, format!("group {group}"));
        wait::until_async(WAIT_MAX, whole).await.expect("three voters");
    }
    cluster.kill_store(0);
    check(&client).await;
}

fn next_number(placement: &str) -> u64 {
    let taken = kv(placement, &["--timeout=60s", "seq", "next", "ids"]);
    taken.out.trim().parse().unwrap_or_else(|_| panic!("{taken:?}"))
}

fn kvserver_recover(cluster: &Cluster, index: u16, words: &[&str]) -> Output {
    let mut program = command("kvserver");
    program.arg("recover").arg("--dir").arg(cluster.store_dir(index)).args(words);
    run_within(program, WAIT_MAX)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stopped_store_is_recovered_without_the_others() {
    let mut cluster = filled().await;
    let client = cluster.client().await.with_timeout(WAIT_MAX);
    let lost = format!("{},{}", store_id(&cluster, 1), store_id(&cluster, 2));
    let flags = ["--lost-stores", &lost];
    let running = kvserver_recover(&cluster, 0, &[&flags[..], &["--all"]].concat());
    let text = String::from_utf8_lossy(&running.stderr).into_owned();
    assert!(running.status.code() == Some(1) && text.contains("in use"), "{running:?}");
    let mut program = command("kvserver");
    program.arg("recover").arg("--dir").arg(cluster.dir().join("nothing")).args(flags).arg("--all");
    let nothing = run_within(program, WAIT_MAX);
    let text = String::from_utf8_lossy(&nothing.stderr).into_owned();
    assert!(nothing.status.code() == Some(1) && text.contains("holds no store"), "{nothing:?}");

    let starts = cluster.store_dir(0).join("starts");
    let knows_level = || fs::read_to_string(&starts).is_ok_and(|text| text.contains("level = 7"));
    wait::until(WAIT_MAX, knows_level).unwrap();
    let placement = cluster.placement_address();
    next_number(&placement);
    cluster.kv(&["store", "can-stop", "--wait=2m", &cluster.store_address(1)]);
    // These writes are lost, and clients keep their numbers.
    cluster.kill_store(0);
    let lost_number = next_number(&placement);
    let lost_revision = client.txn(Op::put("new", "lost")).await.expect("a put").revision;
    for index in 1..3 {
        cluster.kill_store(index);
    }
    let printed = |output: &Output, word: &str| {
        assert!(output.status.success(), "{output:?}");
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        text.lines().filter(|line| line.starts_with(word)).count()
    };
    let own = ["--lost-stores", &store_id(&cluster, 0), "--dry-run"];
    let refused = kvserver_recover(&cluster, 0, &own);
    assert_eq!((refused.status.code(), refused.stdout.len()), (Some(2), 0), "{refused:?}");
    let unknown = kvserver_recover(&cluster, 0, &[&flags[..], &["--groups", "1,9999"]].concat());
    assert_eq!((unknown.status.code(), unknown.stdout.len()), (Some(2), 0), "{unknown:?}");
    let planned = kvserver_recover(&cluster, 0, &[&flags[..], &["--dry-run"]].concat());
    assert_eq!(printed(&planned, "would go on group="), REGIONS, "{planned:?}");
    let one = kvserver_recover(&cluster, 0, &[&flags[..], &["--groups", "1"]].concat());
    assert_eq!(printed(&one, "ok group=1 "), 1, "{one:?}");
    let rest = kvserver_recover(&cluster, 0, &[&flags[..], &["--all"]].concat());
    assert_eq!(printed(&rest, "ok group="), REGIONS - 1, "{rest:?}");
    let again = kvserver_recover(&cluster, 0, &[&flags[..], &["--all"]].concat());
    assert_eq!(printed(&again, "nothing to recover"), 1, "{again:?}");

    cluster.start_store(0);
    check(&client).await;
    let revision = client.txn(Op::put("new", "x")).await.expect("a put").revision;
    assert!((lost_revision + 1_000_000..1 << 53).contains(&revision), "{revision}");
    assert!(next_number(&placement) > lost_number);

    // No group needs recovery any more, so the lost stores are rejected with `--force` only.
    let give_up = ["admin", "group", "recover", "--lost-stores", &lost];
    let states = || objects(&kv(&placement, &["--json", "stores"]));
    let lost_now = || states().iter().filter(|store| store["state"] == "lost").count();
    let kept = kv(&placement, &give_up);
    assert!(kept.code == 0 && kept.out.contains("rejected from now on: none"), "{kept:?}");
    assert_eq!(lost_now(), 0);
    let gone = kv(&placement, &[&give_up[..], &["--force"]].concat());
    assert_eq!((gone.code, lost_now()), (0, 2), "{gone:?}");
}

/// The log of such a cluster cannot order a region to move its sequences by itself.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_offline_recovery_of_a_held_upgrade_serves_when_its_sequences_have_moved_long() {
    let Some(programs) = crate::upgrade::old_programs("0.5") else { return };
    let release = Some(&*programs.leak());
    let mut cluster = Cluster::start(Options { regions: 1, release, ..Options::separate() }).await;
    let placement = cluster.placement_address();
    next_number(&placement);
    cluster.kv(&["store", "can-stop", "--wait=2m", &cluster.store_address(1)]);
    let starts = cluster.store_dir(0).join("starts");
    let knows_level = || fs::read_to_string(&starts).is_ok_and(|text| text.contains("level = 6"));
    wait::until(WAIT_MAX, knows_level).unwrap();
    cluster.kill_store(0);
    let lost_number = next_number(&placement);
    (1..3).for_each(|index| cluster.kill_store(index));

    let lost = format!("--lost-stores={},{}", store_id(&cluster, 1), store_id(&cluster, 2));
    let output = kvserver_recover(&cluster, 0, &[&lost, "--all"]);
    assert!(String::from_utf8_lossy(&output.stdout).contains("does not serve yet"), "{output:?}");
    cluster.start_store(0);
    let is_refused = || {
        let taken = kv(&placement, &["--timeout=1s", "seq", "next", "ids"]);
        assert_ne!(taken.code, 0, "{taken:?}");
        wait::require(taken.err.contains("is being recovered"), taken.err)
    };
    wait::until(WAIT_MAX, is_refused).unwrap();
    let resumes = || {
        let run = kv(&placement, &["admin", "group", "recover", "1", &lost]);
        wait::require(run.code == 0, format!("{run:?}"))
    };
    wait::until(WAIT_MAX, resumes).unwrap();
    assert!(next_number(&placement) > lost_number);
}
