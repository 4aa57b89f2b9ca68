//! `kv`: reads and writes a Flotilla cluster from the command line.
//!
//! 1. `args` reads the command line, with texts as bytes.
//! 2. A client connects, and the module of the subcommand uses it.
//! 3. `output` prints the answers; `failure` turns errors into exit codes and error objects.

mod admin;
mod args;
mod cluster;
mod common;
mod failure;
mod files;
mod key_groups;
mod load;
mod metadata;
mod output;
mod placement;
mod progress;
mod records;
mod region;
mod scheduling;
mod store;
mod tables;
mod text;
mod top;

use std::ffi::OsString;
use std::process::ExitCode;

use args::{AdminCommand, Cli, Command};
use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{CommandFactory, Parser};
use failure::Failure;
use flotilla_client::{Address, Client};
use metadata::args::System;
use output::Output;

fn main() -> ExitCode {
    let cli = match Cli::try_parse() {
        Ok(cli) => cli,
        Err(error) => return usage(&with_whole_argument(error, std::env::args_os())),
    };
    let json = cli.common.json;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let result = runtime
        .map_err(|error| Failure::Usage(format!("cannot start: {error}")))
        .and_then(|runtime| {
            let result = runtime.block_on(run(&cli));
            // Does not wait for a name server that does not answer.
            runtime.shutdown_background();
            result
        });
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            if let Some(line) = failure.line(json) {
                eprintln!("{line}");
            }
            ExitCode::from(failure.exit_code())
        }
    }
}

/// For a value such as `-param` clap reports only `-p`, and it takes `-hello` for a request for
/// help. The first error would name the wrong argument, and the second would end with exit code 0
/// and nothing done.
fn with_whole_argument(
    error: clap::Error,
    arguments: impl Iterator<Item = OsString>,
) -> clap::Error {
    let letter = match (error.kind(), error.get(ContextKind::InvalidArg)) {
        (ErrorKind::UnknownArgument, Some(ContextValue::String(start)))
            if start.starts_with('-') && !start.starts_with("--") =>
        {
            start.clone()
        }
        (ErrorKind::DisplayHelp, _) => "-h".to_owned(),
        (ErrorKind::DisplayVersion, _) => "-V".to_owned(),
        _ => return error,
    };
    let mut arguments = arguments.map(|argument| argument.to_string_lossy().into_owned());
    let Some(whole) = arguments.find(|argument| argument.starts_with(&letter)) else {
        return error;
    };
    if whole == letter {
        return error;
    }
    let tip = format!("to pass '{whole}' as a value, use '-- {whole}'").into();
    let mut error = clap::Error::new(ErrorKind::UnknownArgument).with_cmd(&Cli::command());
    error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip]));
    error.insert(ContextKind::InvalidArg, ContextValue::String(whole));
    error
}

/// Help and version are no errors; wrong usage is an error object with `--json`.
fn usage(error: &clap::Error) -> ExitCode {
    if error.use_stderr() && std::env::args_os().any(|argument| argument == "--json") {
        let text = error.to_string();
        let message = text.trim().trim_start_matches("error: ").to_owned();
        if let Some(line) = Failure::Usage(message).line(true) {
            eprintln!("{line}");
        }
    } else {
        // Fails only when standard error is closed.
        let _ = error.print();
    }
    ExitCode::from(u8::try_from(error.exit_code()).unwrap_or(2))
}

async fn run(cli: &Cli) -> Result<(), Failure> {
    let common = &cli.common;
    let mut out = Output::new(common);
    let result = dispatch(cli, &mut out).await;
    // Output that was printed before an error is still flushed; the error takes precedence.
    let flushed = out.flush();
    result.and(flushed)
}

async fn dispatch(cli: &Cli, out: &mut Output) -> Result<(), Failure> {
    let common = &cli.common;
    let connect = async || {
        let mut builder = Client::builder().timeout(common.timeout);
        if let Some(cluster) = &common.cluster_id {
            builder = builder.cluster(cluster);
        }
        let addresses: Vec<&str> = common.placement.iter().flatten().map(Address::as_str).collect();
        builder.connect(&addresses).await
    };
    match &cli.command {
        Command::Records(command) => command.run(common, &connect, out).await,
        Command::Load(args) => load::load(&connect().await?, args, out).await,
        Command::Dump(args) => {
            let start = common.bound(args.start.as_deref())?;
            let end = common.bound(args.end.as_deref())?;
            // As `load` reads them, whatever the flags say.
            out.json = true;
            records::scan(&connect().await?, (start, end), None, out).await
        }
        Command::Import(args) => match args.system {
            System::Rocketmq => {
                let folder = metadata::read(args)?;
                metadata::import(&connect().await?, args, folder, out).await
            }
        },
        Command::Export(args) => match args.system {
            System::Rocketmq => metadata::export(&connect().await?, args, out).await,
        },
        Command::Status => cluster::status(&connect().await?, out).await,
        Command::Regions(args) => cluster::regions(&connect().await?, common, args, out).await,
        Command::Region(args) => args.run(&connect().await?, common, out).await,
        Command::Operators(args) => scheduling::operators(&connect().await?, args, out).await,
        Command::Schedulers { command } => {
            scheduling::schedulers(&connect().await?, command.as_ref(), out).await
        }
        Command::Rules { command } => {
            scheduling::rules(&connect().await?, common, command.as_ref(), out).await
        }
        Command::KeyGroups { command } => {
            key_groups::execute(&connect().await?, common, command.as_ref(), out).await
        }
        Command::Top(args) => top::run(&connect().await?, args, out).await,
        Command::Stores => cluster::stores(&connect().await?, out).await,
        Command::Store(command) => store::execute(&connect().await?, command, out).await,
        Command::Placement(command) => placement::execute(&connect().await?, command, out).await,
        Command::Admin(AdminCommand::Group(command)) => {
            admin::execute(&connect().await?, command, out).await
        }
    }
}
