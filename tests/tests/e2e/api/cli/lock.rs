//! `kv lock`: the command runs while the lock is held, and never longer.

use super::{Job, User, start, until};
use rustix::process::Signal;
use std::path::Path;

/// Ignores SIGTERM, and has a child and an orphan in another session that do so too.
const STUBBORN: &str = "trap '' TERM; orphan=$(setsid sleep 200 > /dev/null & echo $!)
    sleep 200 & echo $$ $! $orphan > pids; wait";

/// `kv lock` with that command, once it runs.
fn stubborn(user: &User, name: &str) -> Job {
    user.write("stubborn", STUBBORN);
    user.write("pids", "");
    let start = || user.spawn(&format!("kv lock {name} --ttl 3s -- sh stubborn 2> errors"));
    let mut job = start();
    until(|| {
        // A loaded machine may use up so short a lease before the command has begun.
        let (ended, began) = (!job.0.is_running(), user.read("pids").ends_with('\n'));
        if ended && !began {
            job = start();
        }
        began
    });
    job
}

fn all_ended(user: &User) -> bool {
    user.read("pids").split_whitespace().all(|pid| !Path::new("/proc").join(pid).exists())
}

#[tokio::test]
async fn holders_take_turns() {
    let (_cluster, user) = start(1).await;
    user.write(
        "work",
        "mkdir inside && echo $FLOTILLA_LOCK_TOKEN >> tokens && kv add n && rmdir inside",
    );
    let jobs =
        [(); 4].map(|()| user.spawn("kv lock job/owner --ttl 5m -- sh work > /dev/null 2>&1"));
    assert_eq!(jobs.map(Job::code), [0; 4]);
    let tokens: Vec<u64> = user.read("tokens").lines().map(|line| line.parse().unwrap()).collect();
    assert!(tokens.len() == 4 && tokens.is_sorted_by(|a, b| a < b), "{tokens:?}");

    let fenced = "kv txn \"if create_revision job/owner#lock = $FLOTILLA_LOCK_TOKEN then put job/state done\"";
    user.ok(&format!("kv lock job/owner --ttl 5m -- sh -c '{fenced}'"));
    user.fails(&format!("FLOTILLA_LOCK_TOKEN={}; {fenced}", tokens[3]), 3, "");
    assert_eq!(
        user.ok("echo nested | kv lock job/owner --ttl 5m -- kv lock job/owner -- cat"),
        "nested"
    );
    user.fails("kv lock job/owner --ttl 5m -- sh -c 'sleep 200 & echo $! > pids; exit 42'", 42, "");
    assert!(all_ended(&user));
    user.fails("kv lock job/owner --ttl 5m --json -- ./absent", 127, r#""cannot run ./absent"#);
    let inner = "kv lock b --ttl 5m -- kv lock a --wait 0 -- printenv FLOTILLA_LOCK_TOKEN";
    user.ok(&format!("kv lock a --ttl 5m -- sh -c 'test $({inner}) = $FLOTILLA_LOCK_TOKEN'"));
    user.fails("kv lock a -- $UNSET", 2, "COMMAND is missing");
    user.fails("kv lock '' -- true", 2, "empty");

    user.write("work", "trap 'exit 7' TERM; echo > began; sleep 200 & wait");
    let holder = user.spawn("kv lock job/owner --ttl 5m --context me -- sh work");
    user.wait_for("began", "\n");
    assert!(user.ok("kv lock job/owner --holder").ends_with("context=me"));
    user.fails("kv lock job/owner --wait 0 --json -- true", 3, r#""context":"me""#);
    user.fails("kv lock job/owner --wait 50ms -- true", 3, "lock_held");
    for wait in ["0", "1s"] {
        let refused = user.fails(&format!("kv lock job/owner --wait {wait} -- true"), 3, "");
        assert!(refused.err.contains(": 'me' (nothing was applied"), "{refused:?}");
    }
    let next = user.spawn("kv lock job/owner --ttl 5m --json > next");
    holder.signal(Signal::TERM);
    assert_eq!(holder.code(), 7);
    user.wait_for("next", "token");
    let context = format!("context=pid {} on {}", next.0.pid(), user.ok("uname -n"));
    assert!(user.ok("kv lock job/owner --holder").ends_with(&context), "{context}");
    next.signal(Signal::TERM);
    assert_eq!(next.code(), 0);
    user.fails("kv lock job/owner --holder", 1, "");
}

#[tokio::test]
async fn no_process_outlives_the_lock() {
    let (mut cluster, user) = start(1).await;
    let job = stubborn(&user, "taken");
    user.ok("kv delete taken#lock");
    assert!(job.code() == 4 && all_ended(&user) && user.read("errors").contains("was lost"));

    drop(stubborn(&user, "killed"));
    until(|| all_ended(&user));

    let job = user.spawn("kv lock both --ttl 5m -- sh -c 'echo $PPID $$ > both; exec sleep 200'");
    let pids = user.wait_for("both", "\n");
    let (supervisor, command) = pids.split_once(' ').unwrap();
    job.signal(Signal::STOP);
    user.ok(&format!("kill -9 {supervisor}"));
    drop(job);
    until(|| user.read(&format!("/proc/{command}/cmdline")).is_empty());

    let job = stubborn(&user, "stopped");
    job.signal(Signal::STOP);
    until(|| all_ended(&user));
    job.signal(Signal::CONT);
    assert_eq!(job.code(), 4);

    let job = stubborn(&user, "cut-off");
    cluster.store(0).pause();
    until(|| all_ended(&user));
    cluster.store(0).resume();
    assert_eq!(job.code(), 4);
}
