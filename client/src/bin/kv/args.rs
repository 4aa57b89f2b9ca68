//! The command line: flags, arguments, help texts.

use std::path::PathBuf;

use clap::{Args, Parser, Subcommand};
use flotilla_client::settings::{all_given, given};

use crate::admin::GroupCommand;
use crate::cluster::RegionsArgs;
use crate::common::{Common, at_least_one};
use crate::key_groups::KeyGroupsCommand;
use crate::metadata;
use crate::placement::PlacementCommand;
use crate::records::RecordCommand;
use crate::region::RegionArgs;
use crate::scheduling::{OperatorsArgs, RulesCommand, SchedulersCommand};
use crate::store::StoreCommand;
use crate::top::TopArgs;

/// Reads and writes a Flotilla cluster.
#[derive(Parser, Debug)]
#[command(name = "kv", version, after_help = EXIT_CODES)]
#[command(mut_args(given), mut_subcommands(all_given))]
pub struct Cli {
    #[command(flatten)]
    pub common: Common,
    #[command(subcommand)]
    pub command: Command,
}

const EXIT_CODES: &str = "\
Keys and values understand \\n \\t \\\\ \\xNN; with --raw they are taken as typed, with --hex they are
hexadecimal. One that begins with a dash stands behind --, as in: kv put key -- -value

Exit codes:
  0  done (deleting an absent key too)
  1  not found
  2  wrong usage (an empty or too long key or value too), or an input file that cannot be read
  3  refused, not applied
  4  outcome unknown: sent, no answer in time; read before writing again
  5  not reachable in time: never sent, or a read without an answer

Example:
  kv --placement 127.0.0.1:7100 put greeting hello && kv get greeting";

#[derive(Subcommand, Debug)]
pub enum Command {
    #[command(flatten)]
    Records(RecordCommand),
    /// Put every record of JSON-lines files, as `dump` or `scan --json` writes them
    #[command(after_help = "\
Each line is an object with `key` or `key_b64` and `value` or `value_b64`; other fields are
ignored. Files may be in UTF-8 or UTF-16, as Windows saves them. Records of one key are put in the
order of their lines. After the first error no further line is started; the lines before it may be
put or not, and loading again is always allowed.

Example:
  kv dump > backup.jsonl && kv load backup.jsonl")]
    Load(Load),
    /// Print the records of a range (default: all) as JSON lines for `load`
    #[command(after_help = "Example:\n  kv dump user/ user0 > users.jsonl")]
    Dump(Range),
    /// Write the metadata files of another system as records
    #[command(after_help = metadata::args::IMPORT_HELP)]
    Import(metadata::args::Import),
    /// Write such records back as the same files
    #[command(after_help = metadata::args::EXPORT_HELP)]
    Export(metadata::args::Export),
    /// Print the cluster's id and how many stores and regions are well
    #[command(after_help = "Example:\n  kv status")]
    Status,
    /// Print every region: range, epoch, leader, replicas
    #[command(after_help = "Examples:\n  kv --json regions\n  kv regions --hot --store 2")]
    Regions(RegionsArgs),
    /// Split, merge or move a region, and wait until that is done
    #[command(after_help = "Example:\n  kv region split --at users/")]
    Region(RegionArgs),
    /// Print the changes of regions that are under way
    #[command(after_help = "Example:\n  kv operators --all")]
    Operators(OperatorsArgs),
    /// Print the schedulers and their limits, or change them
    #[command(after_help = "Example:\n  kv schedulers off merge")]
    Schedulers {
        #[command(subcommand)]
        command: Option<SchedulersCommand>,
    },
    /// Print the rules that bind keys to labelled stores, or change them
    #[command(after_help = "Example:\n  kv rules set near --leaders zone=a")]
    Rules {
        #[command(subcommand)]
        command: Option<RulesCommand>,
    },
    /// Print the prefixes whose keys stay in one region, for transactions, or change them
    #[command(after_help = "Example:\n  kv key-groups add offsets/ --delimiter /")]
    KeyGroups {
        #[command(subcommand)]
        command: Option<KeyGroupsCommand>,
    },
    /// Watch stores, load, hot ranges, operators and alerts
    #[command(after_help = "Example:\n  kv top")]
    Top(TopArgs),
    /// Print every store: address, state, leaders, replicas
    #[command(after_help = "Example:\n  kv stores")]
    Stores,
    /// Orders about one store
    #[command(subcommand, after_help = "Example:\n  kv store remove 3")]
    Store(StoreCommand),
    /// The placement driver itself
    #[command(subcommand, after_help = "Example:\n  kv placement members")]
    Placement(PlacementCommand),
    /// What an operator does: look at a group's replicas, change them, move its leadership
    #[command(subcommand, after_help = "Example:\n  kv admin group describe 1")]
    Admin(AdminCommand),
}

#[derive(Subcommand, Debug)]
pub enum AdminCommand {
    /// One Raft group; `kv regions` lists the groups
    #[command(subcommand, after_help = "Example:\n  kv admin group describe 1")]
    Group(GroupCommand),
}

#[derive(Args, Debug)]
pub struct Range {
    /// First key; none = from the first of all
    #[arg(allow_negative_numbers = true)]
    pub start: Option<String>,
    /// The key before which to stop; none = to the end
    #[arg(allow_negative_numbers = true)]
    pub end: Option<String>,
}

#[derive(Args, Debug)]
pub struct Load {
    /// Files of JSON lines; `-` is standard input
    #[arg(required = true, value_name = "FILE")]
    pub files: Vec<PathBuf>,
    /// Puts in flight at most
    #[arg(long, value_name = "N", default_value_t = 256, value_parser = at_least_one)]
    pub in_flight: usize,
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use clap::CommandFactory;

    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn flags_may_stand_before_and_after_the_subcommand() {
        let cli = Cli::parse_from(["kv", "--json", "put", "a", "-5", "--timeout", "2m"]);
        assert!(cli.common.json && cli.common.timeout == Duration::from_secs(120));
        let cli = Cli::parse_from(["kv", "get", "a", "--placement", "h:1,h:2", "--hex"]);
        let placement: Vec<_> = cli.common.placement.iter().flatten().map(|a| a.as_str()).collect();
        assert_eq!(placement, ["h:1", "h:2"]);
    }

    /// A line that is wrapped when printed must be a whole paragraph; otherwise its end is on a
    /// line of its own.
    #[test]
    fn every_help_wraps_well() {
        fn check(command: &clap::Command) {
            for command in command.get_subcommands() {
                let help = command.get_after_help().map(ToString::to_string).unwrap_or_default();
                let lines: Vec<&str> = help.lines().collect();
                let cut = |pair: &&[&str]| pair[0].chars().count() > 100 && !pair[1].is_empty();
                let found = lines.windows(2).find(cut);
                assert!(found.is_none(), "{}: {found:?}", command.get_name());
                check(command);
            }
        }
        check(&Cli::command());
    }

    #[test]
    fn every_help_has_an_example() {
        fn check(command: &clap::Command) {
            for command in command.get_subcommands() {
                let help = command.get_after_help().map(ToString::to_string).unwrap_or_default();
                assert!(help.contains("Example"), "{}", command.get_name());
                check(command);
            }
        }
        check(&Cli::command());
    }
}
