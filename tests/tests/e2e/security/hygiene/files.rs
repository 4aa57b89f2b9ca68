//! Who can read the files that Flotilla creates, and where the passwords of an import end up.

use super::Site;
use flotilla_client::mq::key_file;
use flotilla_harness::process::write_file;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

fn set_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
}

#[test]
fn new_files_are_private_and_no_imported_password_stays() {
    let site = Site::start(|dir| {
        key_file::add_key(&dir.join("keys")).unwrap();
        set_mode(&dir.join("keys"), 0o644);
        let path = |name| dir.join(name).display().to_string();
        vec!["--secrets-key-file".into(), path("keys"), "--metering-dir".into(), path("meter")]
    });
    let config = site.path("config");
    fs::create_dir(&config).unwrap();
    let with_passwords = [
        ("users.json", r#"[{"username":"ann","password":"made-up-1"}]"#),
        ("broker.conf", r#"initAuthenticationUser={"username":"root","password":"made-up-2"}"#),
        ("plain_acl.yml", "accounts:\n- accessKey: bob\n  secretKey: made-up-3\n"),
        ("users.json.bak", r#"[{"username":"ann","password":"made-up-4"}]"#),
    ];
    let others = [
        ("kvConfig.json", r#"{"configTable":{"N":{"db.password":"made-up-5","size":"7"}}}"#),
        ("notes.txt", "harmless"),
    ];
    for (name, text) in with_passwords.iter().chain(&others) {
        fs::write(config.join(name), text).unwrap();
    }
    let note = site.ok("import rocketmq config --broker a").err;
    assert!(with_passwords.iter().all(|(name, _)| note.contains(name)), "{note}");
    assert!(note.contains("N/db.password"), "{note}");
    assert!(!note.contains("notes.txt") && !note.contains("made-up"), "{note}");
    let has_no_password = || {
        let dump = site.ok("dump").out;
        assert!(!dump.contains("made-up") && dump.contains("harmless"), "{dump:.2000}");
    };
    has_no_password();
    assert_eq!(
        site.kv(&["export", "rocketmq", "config"]).code,
        3,
        "it would replace the only copy"
    );

    modes_are_private_or_kept(&site);
    assert_eq!(fs::metadata(site.path("keys")).unwrap().permissions().mode() & 0o777, 0o640);

    // As version 0.5 has stored them. The name of a setting can lie across two records of a file.
    let store_as_before = || {
        for record in [
            r#"user/ann/a {"username":"ann","password":"made-up-1"}"#,
            "file/broker.0conf/a/0000000000 pass",
            "file/broker.0conf/a/0000000001 word=made-up-2",
            "kv/N/db.0password/a made-up-5",
        ] {
            site.ok(&format!("put /mq/default/{record}"));
        }
    };
    let names = |line| site.ok(line).json()[0]["removed_files"].as_array().unwrap().len();
    assert_eq!(names("--json mq user import config --remove-plain --dry-run"), 0);
    store_as_before();
    let report = site.kv(&["doctor"]).out;
    assert!(report.contains("queue cluster default has passwords in the clear"), "{report}");
    assert_eq!(names("--json mq user import config --remove-plain --dry-run"), 3);
    assert!(site.ok("dump").out.contains("made-up"));
    assert_eq!(names("--json mq user import config --remove-plain"), 3);
    has_no_password();
    store_as_before();
    site.ok("import rocketmq config --broker a --force");
    has_no_password();

    // A broker of RocketMQ 4 has no users.json.
    fs::remove_file(config.join("users.json")).unwrap();
    fs::remove_file(config.join("users.json.bak")).unwrap();
    site.ok("put /mq/default/file/plain_acl.0yml/old/0000000000 secretKey:made-up-3");
    assert_eq!(names("--json mq user import config --remove-plain"), 1);
    has_no_password();
}

fn modes_are_private_or_kept(site: &Site) {
    let mode = |name| fs::metadata(site.path(name)).unwrap().permissions().mode() & 0o777;
    let commands = ["export rocketmq out", "dump --file backup", "get k --file value"];
    // What an interrupted run has left does not decide the mode.
    set_mode(&write_file(site.dir.path(), "value.unfinished", ""), 0o644);
    commands.iter().for_each(|line| drop(site.ok(line)));
    site.ok("mq meter status");
    assert_eq!(["peer", "peer/placement", "meter", "out"].map(mode), [0o700; 4]);
    let files = ["out/users.json", "backup", "value"];
    assert_eq!(files.map(mode), [0o600; 3]);

    set_mode(&site.path("out"), 0o750);
    files.iter().for_each(|name| set_mode(&site.path(name), 0o640));
    commands.iter().for_each(|line| drop(site.ok(line)));
    assert_eq!((mode("out"), files.map(mode)), (0o750, [0o640; 3]));
}
