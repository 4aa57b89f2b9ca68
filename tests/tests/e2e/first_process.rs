//! `kv` as the first process of a container, as the chart's Jobs run it.
//!
//! <https://github.com/tigerbeetle/tigerbeetle/pull/1813>

use flotilla_harness::child::{self, ChildProcess};
use flotilla_harness::playground::Playground;
use flotilla_harness::process::program;
use flotilla_harness::{not_run, wait};
use rustix::process::Signal;
use std::process::{Command, Stdio};
use std::time::Duration;

const PATIENCE: Duration = Duration::from_secs(30);

fn in_new_pid_namespace() -> Command {
    let mut unshare = Command::new("unshare");
    unshare.args(["--map-root-user", "--pid", "--kill-child"]);
    child::clear_settings(&mut unshare, "FLOTILLA_");
    unshare
}

/// Sends SIGTERM to `kv` after its first line. `prompt` runs until that line is there.
fn exit_code_after_sigterm(cluster: &Playground, words: &[&str], prompt: impl Fn()) -> Option<i32> {
    let mut command = in_new_pid_namespace();
    // This /proc belongs to the outer namespace.
    command.args(["sh", "-c", r#"read -r pid _ </proc/self/stat; echo "$pid"; exec "$0" "$@""#]);
    command.arg(program("kv")).args(words).env("FLOTILLA_PLACEMENT", cluster.placement());
    let mut unshare = ChildProcess::spawn("unshare", command.stdout(Stdio::piped())).unwrap();
    let mut lines = unshare.lines(|_| {});
    let kv = lines.blocking_recv().unwrap().parse().unwrap();
    let has_printed = || {
        prompt();
        lines.try_recv().is_ok()
    };
    wait::until(PATIENCE, has_printed).unwrap();
    child::signal(kv, Signal::TERM);
    unshare.wait(PATIENCE).unwrap().code()
}

#[test]
fn sigterm_ends_kv_and_a_lock_is_still_released() {
    if !in_new_pid_namespace().arg("true").status().is_ok_and(|status| status.success()) {
        return not_run("this user cannot create a PID namespace");
    }
    let dir = tempfile::tempdir().unwrap();
    let cluster = Playground::start(dir.path(), &["--stores", "1"]);
    let put = || assert_eq!(cluster.kv(&["put", "job", "1"]).code, 0);
    assert_eq!(exit_code_after_sigterm(&cluster, &["watch", "job"], put), Some(143));

    let lock = ["lock", "nightly", "--ttl", "10m"];
    assert_eq!(exit_code_after_sigterm(&cluster, &lock, || {}), Some(0));
    let again = cluster.kv(&["lock", "nightly", "--wait", "0s", "--", "true"]);
    assert_eq!(again.code, 0, "{again:?}");
}
