//! `kv cert` and `kv`'s flags for TLS, without a cluster.

use super::shell;
use flotilla_harness::process::free_address;
use serde_json::json;

#[test]
fn certificates_are_created_renewed_and_shown() {
    let (dir, unused) = (tempfile::tempdir().unwrap(), free_address());
    // The variable may name what the commands have yet to create.
    let variables = [("FLOTILLA_TLS_DIR", "certs/users/root"), ("FLOTILLA_PLACEMENT", &*unused)];
    let run = |line| shell(dir.path(), &variables, line);
    let created = run("kv --json cert init certs --hosts a.example,10.0.0.2").json();
    let names: Vec<_> = created.iter().map(|it| json!([it["kind"], it["names"]])).collect();
    let expected = [
        json!(["node", ["node.flotilla", "10.0.0.2"]]),
        json!(["node", ["node.flotilla", "a.example"]]),
        json!(["user", ["root"]]),
    ];
    assert!(names[0][0] == "ca" && names[1..] == expected, "{names:?}");
    assert_eq!(created[1]["days_left"], 364);
    assert_eq!(run("kv --json cert user certs billing --valid-for 36h").json()[0]["days_left"], 1);
    assert_eq!(run("kv --json cert renew certs --user billing").json()[0]["days_left"], 364);
    assert!(run("kv cert node certs c --hosts c.example,::1").out.contains("c.example,::1"));

    let changed = run("for step in add switch drop; do kv cert ca $step certs; done");
    assert_eq!(changed.code, 0, "{changed:?}");
    let shown = run("kv --json cert show certs/nodes/c").json();
    assert!(shown.len() == 2 && shown[1]["issuer"] == shown[0]["names"][0], "{shown:?}");
    assert_ne!(shown[1]["issuer"], created[1]["issuer"]);

    for (line, code, part) in [
        ("kv cert init certs --hosts b", 3, "is not empty"),
        ("kv cert user certs root", 3, "kv cert renew"),
        ("kv cert ca switch certs", 3, "kv cert ca add"),
        ("kv cert renew certs --node absent", 1, "no certificate"),
        ("kv cert user certs/users/root x", 2, "has no ca.key"),
        ("kv cert user certs x --valid-for 90", 2, "with a unit"),
        ("kv cert show certs/ca.key", 2, "has no certificate"),
        ("kv cert show /dev/zero", 2, "up to 1 MiB"),
        ("kv --tls-dir absent get a", 2, "absent/ca.pem"),
        ("FLOTILLA_TLS_CA=certs/ca.pem kv get a", 2, "exclude each other"),
        ("FLOTILLA_TLS_DIR= FLOTILLA_TOKEN=secret kv get a", 2, "only over TLS"),
        ("kv get a --token-file t", 2, "before the command"),
    ] {
        let failed = run(line);
        assert!(failed.code == code && failed.err.contains(part), "{line}: {failed:?}");
    }
}
