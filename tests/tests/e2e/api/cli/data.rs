//! The commands that read and write data.

use super::{User, start, until};
use rustix::process::Signal;
use serde_json::json;

#[tokio::test]
async fn every_operation_has_its_command() {
    let (_cluster, user) = start(1).await;
    conditions(&user);
    many_keys(&user);
    counters(&user);
    transactions(&user);
    limits(&user);
    sessions(&user);
}

fn conditions(user: &User) {
    let revision = user.json("kv put greeting hello --if-revision 0 --json")["revision"].clone();
    assert_eq!(user.ok(&format!("kv get greeting --if-revision {revision}")), "hello");
    user.ok(&format!("kv put greeting goodbye --if-revision {revision}"));
    for command in ["get greeting", "put greeting late", "delete greeting"] {
        user.fails(&format!("kv {command} --if-revision {revision}"), 3, ": goodbye");
    }
    let said = user.fails("kv put greeting x --if-absent --ttl 1h --json", 3, r#""kind":"exists""#);
    assert_eq!(said.json()[0]["value"], "goodbye");
    assert_eq!(user.ok("kv put greeting again --if-value goodbye --previous"), "goodbye");
    let record = user.json("kv get greeting --details --json");
    assert_eq!((&record["version"], &record["create_revision"]), (&json!(3), &revision));
    assert_eq!(user.ok("kv contains greeting && kv delete greeting --previous"), "again");
    user.fails("kv contains greeting", 1, "");
    user.fails("kv delete greeting --if-exists", 3, "found no record");
}

fn many_keys(user: &User) {
    user.fails("kv put a four words no quotes", 2, "--many");
    assert_eq!(user.ok("kv put --many 1 one user/a A user/b B user0 C"), "ok written=4");
    assert_eq!(user.fails("kv get user/b absent 1", 1, "").out, "user/b\tB\n1\tone\n");
    assert_eq!(user.ok("kv scan --prefix user/ --keys-only --reverse"), "user/b\nuser/a");
    assert_eq!(user.ok("kv scan 1 user/b --reverse"), "user/a\tA\n1\tone");
    user.fails("kv delete --prefix \"$UNSET\"", 2, "--all");
    user.fails("kv delete --prefix \"$UNSET\" --force", 2, "--all");
    user.fails("kv txn \"delete '$UNSET' --prefix\"", 2, "--all");
    user.fails("kv delete user/ --to \"$UNSET\"", 2, "--force");
    user.fails("kv txn \"delete user/ --to '$UNSET'\"", 2, "--force");
    assert!(user.ok("kv txn \"delete '~' --to '' --force --limit 1\"").contains("deleted=0"));
    user.fails("kv delete user/ --all", 2, "cannot be used with");
    user.fails("kv delete --all --previous", 2, "cannot be used with");
    assert!(user.ok("kv delete --all --keep-locks --dry-run").contains("user/a\n"));
    user.fails("kv delete z --to a", 2, "not behind");
    user.fails("kv delete --prefix user/ --if-value A", 2, "cannot be used with");
    user.fails("kv delete user/a user/b --if-value A", 2, "cannot be used with");
    assert_eq!(user.ok("kv delete --prefix user/"), "ok deleted=2");
    user.ok("kv put user/a 1 && kv seq next user/id");
    assert_eq!(user.ok("kv delete --prefix user/ --keep-locks --keep-sequences"), "ok deleted=1");
    user.fails("kv delete user/a --keep-locks", 2, "--prefix");
    for command in ["delete --prefix user/", "txn 'delete user/ --prefix'"] {
        user.fails(&format!("kv {command}"), 3, "--keep-sequences, --include-sequences");
    }
    assert_eq!(user.ok("kv delete --prefix user/ --include-sequences"), "ok deleted=1");
    for command in
        [r"kv put k 'C:\new'", r"kv txn 'put k C:\new'", r"printf %s 'get C:\new' | kv shell"]
    {
        user.fails(command, 2, "--escapes");
    }
    assert_eq!(
        user.ok("kv delete 0 --to user0 && kv delete user0 absent"),
        "ok deleted=1\nok deleted=1"
    );
    let keys = user.ok("kv put q/ first --sequential && kv put q/ second --sequential");
    assert_eq!(user.ok("kv scan --prefix q/ --keys-only"), keys);
}

fn counters(user: &User) {
    user.ok("kv append list a --separator , && kv append list b --separator ,");
    assert_eq!(user.ok("kv get list --zone a --hedge-after 5ms --retry-budget 5"), "a,b");
    assert_eq!(user.ok("kv add visits && kv add visits -5 --no-exactly-once"), "1\n-4");
    user.fails("kv add list", 3, "nothing was applied");
    assert_eq!(user.ok("kv seq next orders --step 100 && kv seq next orders"), "0\n100");
    user.fails(&format!("kv seq next orders --step {}", i64::MAX), 3, "overflow");
    user.fails("kv seq next orders --step 0", 2, "--step");
    assert_eq!(user.ok("kv seq latest orders && kv seq reset orders"), "101\n0");
    assert_eq!(user.json("kv seq next orders --json"), json!({"start": 0, "end": 1}));
}

fn transactions(user: &User) {
    let take = "kv txn 'if absent job/7 then put job/7 mine; add job/taken 1 else get job/7'";
    assert!(user.ok(take).ends_with("\njob/taken\t1"));
    assert!(user.fails(take, 3, "").out.ends_with("\njob/7\tmine\n"));
    let text = "\u{feff}# from Windows\r\nif value job/7 = mine\r\nthen\r\n\tput job/7 '文 é'\r\n";
    user.write("txn", text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>());
    user.ok("kv txn --file txn");
    user.write("txn", r#"{"then":[{"op":"delete","prefix":"job/","previous":true}]}"#);
    let result = &user.json("kv txn --json < txn")["results"][0];
    assert_eq!((&result["deleted"], &result["records"][0]["value"]), (&json!(2), &json!("文 é")));
    user.fails("kv txn txn", 2, "--file");
    user.fails(r"printf '{\n  then' | kv txn", 2, "line 2 column 3");
    user.fails("kv txn 'put 1 x; put a x' --json", 3, r#""kind":"cross_region""#);
    user.fails("kv contains 1", 1, "");
}

fn limits(user: &User) {
    for (step, code) in [(0, 0), (1, 0), (2, 2)] {
        user.write("value", "v".repeat((1 << 20) - 1 + step));
        user.write("txn", "get a\n".repeat(1_023 + step));
        user.fails("kv put big --file value --ttl 1h", code, "");
        user.fails("kv txn --file txn", code, "");
        user.fails(&format!("kv add {} --ttl 1h", "k".repeat(4_095 + step)), code, "");
        user.fails(&format!("kv seq next {}", "k".repeat(4_091 + step)), code, "");
        user.fails(&format!("kv put t v --ttl {}ms", 1_001 - step), code, "");
        user.fails(&format!("kv put t v --ttl {}days", 364 + step), code, "");
    }
    user.fails("kv append big v", 3, "too_large");
    user.fails("kv txn ''", 2, "empty");
}

fn sessions(user: &User) {
    user.ok("kv put brief v --ttl 1s");
    let id = user.ok("kv session open --ttl 1h --prefix workers/");
    user.ok(&format!("kv put workers/7 ready --session {id}"));
    user.fails(&format!("kv put 1 v --session {id}"), 3, "--prefix");
    until(|| user.run("kv put workers/7 busy --keep-lifetime").code == 0);
    user.ok("kv txn 'put workers/7 idle --keep-lifetime'");
    user.fails("kv put workers/7 v --keep-lifetime --ttl 1s", 2, "--ttl");
    assert_eq!(user.json("kv get workers/7 --details --json")["session"], id);
    let listed = user.json(&format!("kv session list --prefix workers/ --json | grep {id}"));
    assert!(listed["records"] == 1 && listed["ttl_ms"] == 3_600_000, "{listed}");
    assert!(user.ok("kv session list").contains(&id));
    assert_eq!(user.ok(&format!("kv session renew {id}")), "ok regions=1");
    user.fails(&format!("kv session renew {id} --prefix ''"), 3, "missing in 3");
    let keeper = user.spawn(&format!("kv session keep-alive {id} 2> /dev/null"));
    assert_eq!(user.ok(&format!("kv session end {id}")), "ok deleted=1");
    assert_eq!(keeper.code(), 3);

    let owner = user.spawn("kv session open --keep-alive > id");
    user.wait_for("id", "\n");
    user.ok("kv put 1 v --session $(cat id) && kv txn 'put a v --ephemeral' --session $(cat id)");
    owner.signal(Signal::TERM);
    assert_eq!((owner.code(), &*user.run("kv get 1 a").out), (0, ""));
    until(|| user.run("kv get brief").code == 1);
}

#[tokio::test]
async fn a_watch_goes_on_where_it_has_ended() {
    let (mut cluster, user) = start(1).await;
    user.ok("kv put w/a 1");
    let watch = "kv watch --prefix w/ --snapshot --token-file token --count 2";
    let first = user.spawn(&format!("{watch} > changes"));
    let token = user.wait_for("token", "w1.");
    user.ok("kv put w/b 2 && kv put other 3 && kv delete w/a");
    assert_eq!(first.code(), 0);
    assert_eq!(user.read("changes"), "snapshot\tw/a\t1\nput\tw/b\t2\ndelete\tw/a\n");
    let revision = user.json("kv put w/c 3 --json")["revision"].clone();
    user.ok("kv put w/c 4");
    assert_eq!(user.ok(watch), "put\tw/c\t3\nput\tw/c\t4");
    let after = format!("kv watch w/c --keys-only --after-revision {revision} --count 1");
    assert_eq!(user.ok(&after), "put\tw/c");
    let resume = format!("kv watch --resume {token} --count 4 --json");
    let lines = user.run(&resume).json();
    assert!(lines.iter().filter_map(|line| line["key"].as_str()).eq(["w/b", "w/a", "w/c", "w/c"]));
    user.fails("kv watch w/a --token-file token", 2, "other keys");
    user.fails("kv watch --resume nonsense", 2, "token");

    cluster.store(0).terminate();
    cluster.start_store(0);
    user.ok(&resume);

    // Without this file the store starts as after a crash.
    cluster.store(0).terminate();
    std::fs::remove_file(cluster.store_dir(0).join("watch-history")).unwrap();
    cluster.start_store(0);
    user.fails(&resume, 3, r#""kind":"compacted""#);
}
