//! `kv` with endless, huge and wrong input files.

use super::Site;
use flotilla_harness::playground::Kv;
use flotilla_harness::process::program;
use std::fs::{self, File};
use std::process::Command;

/// Runs a line of bash, in which a `kv` that allocates more than 256 MiB aborts.
fn limited(site: &Site, line: &str) -> Kv {
    let mut bash = Command::new("bash");
    let script = format!(r#"kv() {{ (ulimit -d 262144; exec "$0" "$@"); }}; {line}"#);
    bash.args(["-c", &script]).arg(program("kv"));
    site.run(bash)
}

#[test]
fn kv_refuses_endless_and_huge_input_in_bounded_memory() {
    let site = Site::start(|_| Vec::new());
    let sparse = |name: &str| File::create(site.path(name)).unwrap().set_len(1 << 40).unwrap();
    for dir in ["config", "other", "saved", "unfinished"] {
        fs::create_dir(site.path(dir)).unwrap();
    }
    ["huge", "config/topics.json", "other/commitlog"].into_iter().for_each(sparse);
    ["saved/manifest", "unfinished/manifest.unfinished"].into_iter().for_each(sparse);
    site.ok("mq log create l");
    let refused = |line: &str, reason: &str| {
        let run = limited(&site, line);
        assert!(run.code == 2 && run.err.contains(reason), "{line}: {:.300}", format!("{run:?}"));
        assert!(run.err.len() < 1_000, "{line}: {:.300}", run.err);
    };

    for command in [
        "kv put k --file",
        "kv txn --file",
        "kv load",
        "kv load --check",
        "kv watch k --token-file",
        "kv mq user put u --secret-file",
        "kv mq check u --secret-file",
        "kv mq log append l --file",
        "kv shell <",
    ] {
        refused(&format!("{command} /dev/zero"), "bytes");
        refused(&format!("{command} huge"), "bytes");
        refused(&format!("{command} config"), "directory");
    }
    for command in ["kv put k -", "kv txn", "kv load -", "kv shell"] {
        refused(&format!("tr '\\0' a < /dev/zero 2> /dev/null | {command}"), "bytes");
    }
    for line in ["kv restore saved --prefix a", "kv backup verify saved", "kv backup unfinished"] {
        refused(line, "not a manifest");
    }
    refused("kv mq key add huge", "too long");
    refused("kv mq key add config", "directory");
    for command in ["kv import rocketmq", "kv mq user import", "kv mq diff folder"] {
        refused(&format!("{command} config"), "topics.json: with this file");
        refused(&format!("{command} other"), "no file of RocketMQ");
        refused(&format!("{command} /dev/zero"), "directory");
    }
    sparse("backup.unfinished");
    assert_eq!(limited(&site, "kv dump --file backup --resume").code, 0);
    assert_eq!(site.ok("get k").out, "v\n");
}

/// The input is larger than the memory of `kv`, and arrives faster than the cluster takes it.
#[test]
fn kv_load_streams_large_values_long() {
    let site = Site::start(|_| Vec::new());
    let values = r#"v=$(head -c 1000000 /dev/zero | tr '\0' v)
        for i in {1..400}; do echo "{\"key\":\"$i\",\"value\":\"$v\"}"; done | kv load -"#;
    let run = limited(&site, values);
    assert_eq!((run.code, run.out.as_str()), (0, "loaded 400 records\n"), "{}", run.err);
}
