//! `kv cert`, the secure playground, and TLS and the PROXY protocol on RocketMQ's port.

mod commands;
mod playground;
mod rocketmq;

use flotilla_harness::playground::{Kv, Playground};
use flotilla_harness::process::{program, run_within};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

const PATIENCE: Duration = Duration::from_secs(90);

/// One store with TLS and roles, in `dir/data`. Its CA is `dir/data/tls`.
fn secure_playground(dir: &Path) -> Playground {
    Playground::start(&dir.join("data"), &["--secure", "--stores", "1", "--regions", "2"])
}

/// Runs a shell command in `dir`, with this build's `kv` and these variables.
fn shell(dir: &Path, variables: &[(&str, &str)], line: &str) -> Kv {
    let programs = program("kv").with_file_name("");
    let path = format!("{}:{}", programs.display(), std::env::var("PATH").unwrap());
    let mut bash = Command::new("bash");
    bash.env_clear().env("PATH", path).envs(variables.iter().copied());
    bash.current_dir(dir).args(["-ec", line]);
    run_within(bash, PATIENCE).into()
}
