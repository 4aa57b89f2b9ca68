//! `bench`: all programs that measure, and the demo, as subcommands of one: so that only one is
//! linked.
//!
//! Exit codes: 0 done, 1 no result, 2 wrong usage.

mod active;
mod api;
mod backup;
mod compare;
mod cost;
mod demo_pulsar;
mod demo_rocketmq;
mod failover;
mod grow;
mod idle;
mod inside;
mod isolation;
mod moved;
mod mq;
mod overload;
mod oxia;
mod oxia_gates;
mod restart;
mod soak;
mod throughput;
mod ttls;

use clap::Parser;

use flotilla_benches::counts;
use flotilla_benches::program::{block_on, exit_code, or_interrupted};
use std::process::ExitCode;

// The load takes CPU time from the servers: 3.3 µs per operation with this allocator, 4.8 µs with
// the system's (batched row, spread keys, one future per operation). The servers, which `inside`
// and `counts` measure in this program, have it as well.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// Measures Flotilla, and shows it at its main job.
#[derive(Debug, Parser)]
#[command(name = "bench")]
#[command(version = flotilla_base::version!())]
enum Cli {
    Active(active::Cli),
    Api(api::Cli),
    Backup(backup::Cli),
    Compare(compare::Cli),
    Cost(cost::Cli),
    #[command(version = flotilla_base::version!())]
    Counts(counts::Cli),
    #[command(version = flotilla_base::version!())]
    Demo(flotilla_demo::Cli),
    DemoPulsar(demo_pulsar::Cli),
    DemoRocketmq(demo_rocketmq::Cli),
    Failover(failover::Cli),
    Grow(grow::Cli),
    Idle(idle::Cli),
    Inside(inside::Cli),
    Isolation(isolation::Cli),
    Moved(moved::Cli),
    Mq(mq::Cli),
    Overload(overload::Cli),
    Oxia(oxia::Cli),
    OxiaGates(oxia_gates::Cli),
    Restart(restart::Cli),
    Soak(soak::Cli),
    Throughput(throughput::Cli),
    Ttls(ttls::Cli),
}

fn main() -> ExitCode {
    let mut name = std::env::args_os().nth(1).unwrap_or_default().display().to_string();
    let result = match Cli::parse() {
        Cli::Active(cli) => block_on(or_interrupted(active::run(&cli))),
        Cli::Api(cli) => block_on(or_interrupted(api::run(&cli))),
        Cli::Backup(cli) => block_on(or_interrupted(backup::run(&cli))),
        Cli::Compare(cli) => block_on(or_interrupted(compare::run(&cli))),
        Cli::Cost(cli) => block_on(or_interrupted(cost::run(&cli))),
        Cli::Counts(cli) => counts::run(&cli),
        Cli::Demo(cli) => {
            name = flotilla_demo::FAILED.to_owned();
            block_on(flotilla_demo::run(&cli))
        }
        Cli::DemoPulsar(_) => {
            name = flotilla_demo::FAILED.to_owned();
            block_on(demo_pulsar::run())
        }
        Cli::DemoRocketmq(_) => {
            name = flotilla_demo::FAILED.to_owned();
            block_on(demo_rocketmq::run())
        }
        Cli::Failover(cli) => block_on(or_interrupted(failover::run(&cli))),
        Cli::Grow(cli) => block_on(or_interrupted(grow::run(&cli))),
        Cli::Idle(cli) => block_on(or_interrupted(idle::run(&cli))),
        Cli::Inside(cli) => inside::run(cli),
        Cli::Isolation(cli) => block_on(or_interrupted(isolation::run(&cli))),
        Cli::Moved(cli) => block_on(or_interrupted(moved::run(&cli))),
        Cli::Mq(cli) => block_on(or_interrupted(mq::run(&cli))),
        Cli::Overload(cli) => block_on(or_interrupted(overload::run(&cli))),
        Cli::Oxia(cli) => block_on(or_interrupted(oxia::run(&cli))),
        Cli::OxiaGates(cli) => block_on(or_interrupted(oxia_gates::run(&cli))),
        Cli::Restart(cli) => block_on(or_interrupted(restart::run(&cli))),
        Cli::Soak(cli) => block_on(or_interrupted(soak::run(&cli))),
        Cli::Throughput(cli) => block_on(throughput::run(&cli)),
        Cli::Ttls(cli) => block_on(or_interrupted(ttls::run(&cli))),
    };
    exit_code(&name, result)
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    #[test]
    fn the_command_lines_are_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn a_subcommand_prints_the_version_and_its_whole_command_line() {
        let said = |line: &str| Cli::try_parse_from(line.split(' ')).unwrap_err().to_string();
        for line in ["bench --version", "bench throughput --version", "bench demo --version"] {
            assert!(said(line).contains(flotilla_base::version!()), "{line}");
        }
        let help = said("bench throughput run --help");
        assert!(help.contains("Usage: bench throughput run [OPTIONS]\n"), "{help}");
        assert!(said("bench --help").contains("Usage: bench <COMMAND>\n"));
    }
}
