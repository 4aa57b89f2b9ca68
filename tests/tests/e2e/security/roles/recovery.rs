//! The audit log of `kvserver recover-cluster`.

use super::{Site, WAIT_MAX, page};
use crate::recover_cluster::{command_on, expect, lost};
use flotilla_harness::wait;
use std::process::Command;

const ON_TERMINAL: &str =
    "import os, pty, sys; sys.exit(os.waitstatus_to_exitcode(pty.spawn(sys.argv[1:])))";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_recovery_on_a_terminal_writes_its_audit_lines_to_a_file_long() {
    let mut site = Site::start().await;
    let all_vote = async || {
        let members = site.root.admin().placement_members().await.unwrap_or_default();
        let regions = site.root.routes().await.unwrap_or_default().regions;
        members.iter().filter(|it| it.role == "voter").count() == 3
            && !regions.is_empty()
            && regions
                .iter()
                .all(|it| it.replicas.iter().filter(|r| r.role == "voter").count() == 3)
    };
    wait::until_async(WAIT_MAX, all_vote).await.unwrap();
    page(&site.store(0), "/readyz?caught-up", &site.as_root(), 200, "").await;
    (0..3).for_each(|index| site.cluster.kill_store(index));
    let tls_dir = format!("--tls-dir={}", site.authority.node_dir("peer-0").display());
    let recover = command_on(&site.cluster, 0, &["--yes", &tls_dir, &lost(&site.cluster, 1..3)]);
    let mut python = Command::new("python3");
    python.args(["-c", ON_TERMINAL]).arg(recover.get_program()).args(recover.get_args());

    let printed = expect(python, 0, "recovered: start this store");
    let path = site.cluster.store_dir(0).join("recovery-audit");
    assert!(printed.contains(path.to_str().unwrap()) && !printed.contains(" audit: "), "{printed}");
    let audit = std::fs::read_to_string(path).unwrap();
    assert!(audit.contains(" audit: ") && audit.contains("Admin/Recover"), "{audit}");
}
