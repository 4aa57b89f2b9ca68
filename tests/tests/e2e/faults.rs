//! A short fault run for each deployment, where the machine allows it. `make faults` runs all faults.

use flotilla_harness::not_run;
use flotilla_harness::process::{command, run_within};
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(400);

/// Returns the exit code and the output, or nothing if the machine does not allow the run.
fn faults(flags: &str) -> Option<(Option<i32>, String)> {
    let mut faults = command("faults");
    // On a busy machine, a leader can be late with an expiry.
    faults.args("--members 3 --injections 1 --hold 2 --rate 300 --ttl-slack 20".split(' '));
    faults.args(["--seed", "1"]).args(flags.split(' '));
    let output = run_within(faults, LIMIT);
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    println!("{text}");
    if let Some(reason) = text.lines().find_map(|line| line.strip_prefix("faults: not run: ")) {
        not_run(format!("fault run: {reason}"));
        return None;
    }
    Some((output.status.code(), text))
}

fn assert_passes(flags: &str) {
    if let Some((code, text)) = faults(flags) {
        assert!(code == Some(0) && text.contains(" 0 violations"), "{text}");
    }
}

#[test]
fn peers_survive_a_partition() {
    assert_passes("--deployments peers --faults partition");
}

#[test]
fn stores_and_placement_survive_a_kill() {
    assert_passes("--deployments placement --faults kill");
}

#[test]
fn only_the_table_has_waits_to_check() {
    let output = command("faults").arg("--check").output().unwrap();
    assert_eq!(output.status.code(), Some(2));
    assert!(String::from_utf8_lossy(&output.stderr).contains("--table"));
}
