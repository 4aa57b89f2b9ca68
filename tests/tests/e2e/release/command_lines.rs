//! The command lines, environment variables and settings files of each released version are accepted.

use super::{V0_1, V0_3, VERSIONS, lines_since};
use flotilla_harness::playground::Kv;
use flotilla_harness::process::{command, run_within};
use std::process::Command;
use std::time::Duration;

fn run(program: Command) -> Kv {
    run_within(program, Duration::from_secs(10)).into()
}

/// Programs read their whole command line before they print the help, and refuse what they do not
/// know.
#[test]
fn every_subcommand_and_flag_is_accepted() {
    for line in lines_since(V0_1, "command_lines") {
        let mut words = line.split(' ');
        let mut program = command(words.next().expect("a program"));
        program.args(words).arg("--help");
        let said = run(program);
        assert_eq!(said.code, 0, "{line}: {said:?}");
    }
    let mut program = command("kv");
    program.args(["get", "--no-such-flag", "--help"]);
    assert_eq!(run(program).code, 2);
}

/// A help page is generated from the same definitions that read the environment.
#[test]
fn every_environment_variable_is_on_its_help_page() {
    for line in lines_since(V0_3, "variables") {
        let (subcommand, variables) = line.split_once(": ").expect("a colon");
        let mut words = subcommand.split(' ');
        let mut program = command(words.next().expect("a program"));
        program.args(words).arg("--help");
        let help = run(program).out;
        let names: Vec<&str> = help.split(|c: char| !c.is_alphanumeric() && c != '_').collect();
        for variable in variables.split(' ') {
            assert!(names.contains(&variable), "{subcommand}: {variable} is not in {help}");
        }
    }
}

/// The files have every setting but the folder, without which nothing starts.
#[test]
fn every_setting_is_accepted() {
    for version in VERSIONS {
        for name in ["kvserver", "placement"] {
            let mut program = command(name);
            program.args(["run", "--config"]).arg(version.path(&format!("{name}.toml")));
            let said = run(program);
            assert!(
                said.code == 2 && said.err.contains("--dir is missing"),
                "{version:?}: {said:?}"
            );
        }
    }
}
