//! `kv backup` and `kv restore` after kills, with retention, and with input that they must refuse.

use flotilla_client::backup::restore::ANCESTORS;
use flotilla_client::{Client, Op, Txn};
use flotilla_harness::child::ChildProcess;
use flotilla_harness::cluster::{Cluster, Options};
use flotilla_harness::playground::{Kv, kv};
use flotilla_harness::process::{command, free_address};
use flotilla_harness::wait;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

const WAIT_MAX: Duration = Duration::from_secs(90);
/// At 1 MiB per second, a backup of these values takes 24 seconds.
const VALUES: u8 = 96;
const VALUE_BYTES: usize = 256 << 10;
const TTL: Duration = Duration::from_secs(3_600);

fn run(cluster: &Cluster, line: &str) -> Kv {
    kv(&cluster.placement_address(), &line.split(' ').collect::<Vec<_>>())
}

pub fn expect(cluster: &Cluster, line: &str, code: i32, message: &str) -> Kv {
    let said = run(cluster, line);
    assert!(said.code == code && said.err.contains(message), "{line}: {said:?}");
    said
}

fn spawn(cluster: &Cluster, line: &str) -> ChildProcess {
    let mut kv = command("kv");
    kv.args(["--placement", &cluster.placement_address()]).args(line.split(' '));
    ChildProcess::spawn("kv", &mut kv).unwrap()
}

/// A cluster of one store that has reached the feature level of backups.
pub async fn start(regions: u32) -> (Cluster, Client) {
    let cluster = Cluster::start(Options { stores: 1, regions, ..Options::default() }).await;
    let client = cluster.client().await.with_timeout(WAIT_MAX);
    let moment = wait::until_async(WAIT_MAX, async || client.capture_moment().await).await;
    moment.unwrap().release().await;
    (cluster, client)
}

/// Starts a slow backup, and waits until its first file of records is complete.
fn begin_backup(cluster: &Cluster, arguments: &str, dir: &Path) -> ChildProcess {
    let backup = spawn(cluster, &format!("backup --rate-mib 1 {arguments}"));
    wait::until(WAIT_MAX, || dir.join("records-000002.gz").exists()).unwrap();
    backup
}

pub fn names(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name());
    let mut names: Vec<_> = entries.map(|name| name.into_string().unwrap()).collect();
    names.sort();
    names
}

/// The first run loses its moment, because the store restarts.
async fn keep_two_backups(cluster: &mut Cluster, root: &Path) {
    let keep = format!("--keep 2 {}", root.display());
    begin_backup(cluster, &keep, &root.join("unfinished")).kill();
    cluster.kill_store(0);
    cluster.start_store(0);
    cluster.wait_serving().await;
    fs::write(root.join("notes.txt"), "mine").unwrap();
    let line = format!("--json backup --rate-mib 0 {keep}");
    let first = expect(cluster, &line, 0, "the stores no longer hold its moment").json().remove(0);
    cluster.kv(&["delete", "--prefix", "big/"]);
    let second = expect(cluster, &line, 0, "").json().remove(0);
    let third = expect(cluster, &line, 0, "").json().remove(0);
    assert_eq!(third["deleted"], serde_json::json!([first["directory"]]), "{third}");
    let name = |backup: &serde_json::Value| {
        backup["directory"].as_str().unwrap().rsplit('/').next().unwrap().to_owned()
    };
    assert_eq!(names(root), [name(&second), name(&third), "notes.txt".to_owned()]);
    expect(cluster, &format!("backup {}", root.display()), 2, "is not empty");
    expect(cluster, &format!("backup verify {}", root.display()), 2, &name(&third));
    expect(cluster, "backup -", 2, "cannot go to a pipe");
    expect(cluster, "backup ls", 2, "write ./ls");
}

/// The last file becomes a pipe that can be read once. So the restore verifies it, and later waits for it.
pub async fn kill_a_restore(cluster: &Cluster, client: &Client, dir: &Path) {
    let files = names(dir);
    let (last, steps) = (dir.join(files.last().unwrap()), files.len() - 2);
    let contents = fs::read(&last).unwrap();
    fs::remove_file(&last).unwrap();
    expect(cluster, &format!("restore {}", dir.display()), 2, "is missing");
    assert!(Command::new("mkfifo").arg(&last).status().unwrap().success());
    let (pipe, once) = (last.clone(), contents.clone());
    std::thread::spawn(move || fs::write(pipe, once));
    let mut restore = spawn(cluster, &format!("restore --same-regions {}", dir.display()));
    let has_stopped = async || {
        let marker = client.get("/flotilla-restore").await.unwrap().value.unwrap_or_default();
        let marker = String::from_utf8_lossy(&marker).into_owned();
        wait::require(marker.contains(&format!("\"steps_done\":{steps}")), marker)
    };
    wait::until_async(WAIT_MAX, has_stopped).await.unwrap();
    restore.kill();
    fs::remove_file(&last).unwrap();
    fs::write(&last, contents).unwrap();
}

fn check_that_nobody_is_served(cluster: &mut Cluster) {
    cluster.kill_store(0);
    cluster.start_store(0);
    for line in ["get big/000", "put intruder 1", "scan big/"] {
        let is_rejected = || {
            let said = run(cluster, &format!("--timeout 1s {line}"));
            assert!(said.code > 1, "{line}: {}", said.err);
            wait::require(said.err.contains("is unfinished"), said.err)
        };
        wait::until(WAIT_MAX, is_rejected).expect(line);
    }
    for line in ["status", "doctor"] {
        wait::until(WAIT_MAX, || run(cluster, line).out.contains("restore is unfinished"))
            .expect(line);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_killed_backup_and_a_killed_restore_continue() {
    let temporary = tempfile::tempdir().unwrap();
    let (root, dir) = (temporary.path(), temporary.path().join("backup"));
    let path = dir.display().to_string();
    let (mut old, client) = start(3).await;
    for number in 0..VALUES {
        client.put(format!("big/{number:03}"), vec![number; VALUE_BYTES]).await.unwrap();
    }
    client.put_list((0..=u8::MAX).map(|byte| (vec![byte], "small"))).await.unwrap();
    let shared = Txn::new().then(Op::put("ttl/a", "")).then(Op::put("ttl/c", ""));
    client.txn(shared.time_to_live(TTL)).await.unwrap();
    client.put_with_ttl("ttl/b", "", TTL).await.unwrap();
    let records = async |client: &Client| {
        let all = client.scan("", "", 10_000).await.unwrap();
        all.into_iter().map(|record| (record.key, record.value)).collect::<Vec<_>>()
    };
    let before = records(&client).await;

    let mut backup = begin_backup(&old, &path, &dir);
    expect(&old, &format!("backup {path}"), 2, "in use by another backup");
    backup.kill();
    expect(&old, &format!("backup verify {path}"), 2, "unfinished backup");
    expect(&old, &format!("restore {path}"), 2, "unfinished backup");
    client.put("z", "changed after the moment").await.unwrap();
    assert_eq!(client.last_backup().await.unwrap(), None);
    expect(&old, &format!("backup --rate-mib 0 {path}"), 0, "continuing the backup");
    assert!(client.last_backup().await.unwrap().is_some());
    expect(&old, &format!("backup {path}"), 2, "already has a backup");
    let verified = kv(&free_address(), &["--json", "backup", "verify", &path]);
    assert_eq!(verified.json()[0]["records"], before.len(), "{verified:?}");
    keep_two_backups(&mut old, &root.join("daily")).await;
    drop(old);

    let (mut new, client) = start(2).await;
    // The harness has written a record into each region.
    expect(&new, &format!("restore {path}"), 3, "not empty");
    client.delete_list(records(&client).await.into_iter().map(|(key, _)| key)).await.unwrap();
    kill_a_restore(&new, &client, &dir).await;
    check_that_nobody_is_served(&mut new);
    expect(&new, &format!("backup {path}.partial"), 3, "restore into this cluster is unfinished");
    expect(&new, &format!("restore {path} --skip-sequences 5"), 3, "repeat that restore");
    expect(&new, &format!("restore {path}"), 0, "continuing the unfinished restore");
    let (ancestors, restored): (Vec<_>, Vec<_>) = records(&client)
        .await
        .into_iter()
        .partition(|(key, _)| key.starts_with(ANCESTORS.as_bytes()));
    assert!(ancestors.len() == 1 && restored == before, "the records differ");
    assert_eq!(client.routes().await.unwrap().regions.len(), 4);
    // With a TTL for each record, a key group could need more space for sessions than a region has.
    let mut ids = Vec::new();
    for key in ["ttl/a", "ttl/b", "ttl/c"] {
        ids.push(client.get_record(key).await.unwrap().unwrap().session);
    }
    assert!(matches!(ids[..], [a, b, c] if a == c && a != b && a != 0 && b != 0), "{ids:?}");
}
