//! Faults that users have reported for the backups of other systems.

use super::whole::{expect, kill_a_restore, names, start};
use flotilla_client::Client;
use flotilla_client::backup::restore::ANCESTORS;
use flotilla_harness::child::clear_settings;
use flotilla_harness::cluster::Cluster;
use flotilla_harness::process::command;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// <https://github.com/hashicorp/consul/issues/5314>
fn a_failed_write_leaves_no_partial_file(cluster: &Cluster, dir: &Path) {
    let mut limited = Command::new("sh");
    clear_settings(&mut limited, "FLOTILLA_");
    limited.args(["-c", "trap '' XFSZ; ulimit -f 2; exec \"$@\"", "sh"]);
    limited.arg(command("kv").get_program());
    limited.args(["--placement", &cluster.placement_address(), "backup"]).arg(dir);
    let output = limited.output().unwrap();
    assert!(String::from_utf8_lossy(&output.stderr).contains("records-000001.gz"), "{output:?}");
    assert_eq!(names(dir), ["manifest.unfinished"]);
}

/// <https://github.com/pingcap/tidb/issues/70121>
async fn a_continued_restore_notices_changes(cluster: &Cluster, client: &Client, dir: &Path) {
    cluster.kv(&["delete", "--prefix", "k/"]);
    kill_a_restore(cluster, client, dir).await;
    let restore = format!("restore {} --same-regions", dir.display());
    // The first two keys are in a finished step, and the last one is not.
    for key in ["k/0", "a", "z"] {
        client.delete("/mq-restore/unfinished").await.unwrap();
        client.put(key, "changed").await.unwrap();
        expect(cluster, &restore, 3, &format!("has written the key '{key}'"));
        // The refused run has left the cluster open.
        client.delete(key).await.unwrap();
    }
    expect(cluster, &restore, 0, "continuing");
    let mut records = client.scan("", "", 100).await.unwrap();
    records.retain(|record| !record.key.starts_with(ANCESTORS.as_bytes()));
    let sizes: Vec<_> = records.iter().map(|record| record.value.len()).collect();
    assert_eq!(sizes, [1 << 20; 5]);
}

/// <https://github.com/vatesfr/xen-orchestra/issues/2524>
fn retention_does_not_count_a_truncated_backup(cluster: &Cluster, root: &Path) {
    let back_up = || {
        let said = expect(cluster, &format!("--json backup --keep 2 {}", root.display()), 0, "");
        PathBuf::from(said.json()[0]["directory"].as_str().unwrap())
    };
    let (intact, truncated) = (back_up(), back_up());
    fs::write(truncated.join("records-000001.gz"), "").unwrap();
    back_up();
    assert!(intact.exists(), "{:?}", names(root));
    back_up();
    assert!(!intact.exists() && !truncated.exists(), "{:?}", names(root));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backups_survive_the_faults_of_other_systems() {
    let temporary = tempfile::tempdir().unwrap();
    let dir = temporary.path().join("backup");
    let (cluster, client) = start(1).await;
    // The harness has written a record.
    let probes = client.scan("", "", 100).await.unwrap();
    client.delete_list(probes.into_iter().map(|record| record.key)).await.unwrap();
    retention_does_not_count_a_truncated_backup(&cluster, &temporary.path().join("daily"));
    for number in 0..5u8 {
        client.put(format!("k/{number}"), vec![number; 1 << 20]).await.unwrap();
    }
    a_failed_write_leaves_no_partial_file(&cluster, &dir);
    // At this rate, the backup has several files.
    expect(&cluster, &format!("backup --rate-mib 1 {}", dir.display()), 0, "continuing");
    a_continued_restore_notices_changes(&cluster, &client, &dir).await;
}
