//! A restore does not open protected records by accident.

use super::{Person, WAIT_MAX};
use flotilla_harness::playground::Playground;
use flotilla_harness::wait;

#[test]
fn a_restore_without_tls_needs_a_flag_to_leave_roles_off() {
    let dir = tempfile::tempdir().unwrap();
    let backup = dir.path().join("backup").display().to_string();
    let old =
        Playground::start(&dir.path().join("old"), &["--secure", "--stores=1", "--regions=1"]);
    wait::until(WAIT_MAX, || old.kv(&["put", "app/a", "secret"]).code == 0).unwrap();
    wait::until(WAIT_MAX, || old.kv(&["backup", &backup]).code == 0).unwrap();
    let dump = dir.path().join("dump").display().to_string();
    wait::until(WAIT_MAX, || old.kv(&["dump", "--file", &dump]).code == 0).unwrap();
    drop(old);

    let new = Playground::start(&dir.path().join("new"), &["--stores=1", "--regions=1"]);
    let anybody = Person { address: new.placement(), flags: "--json".to_owned() };
    anybody.gets(&format!("restore {backup}"), 3, "--without-roles");
    anybody.gets("get app/a", 1, "");
    anybody.gets(&format!("restore {backup} --without-roles"), 0, "");
    anybody.gets("get app/a", 0, "secret");
    anybody.gets(
        &format!("load {dump} --force"),
        0,
        "roles are on in the input, but they need TLS",
    );
}
