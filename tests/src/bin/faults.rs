//! `faults`: runs real clusters under network and process faults, and checks what the clients saw.
//! [`flotilla_tests::faults`] describes a run.
//!
//! The program starts itself again as the first process of new PID, mount and network namespaces.
//! When that process exits, the kernel kills all servers and removes all namespaces. This needs
//! root. Without it, the program prints *not run*.
//!
//! Exit codes: 0 passed or not run, 1 failed (or not run, with --required), 2 wrong usage.

use clap::Parser;
use flotilla_harness::child::ChildProcess;
use flotilla_harness::{cores, programs};
use flotilla_kvserver::process::Stop;
use flotilla_tests::faults::run::{Options, run};
use flotilla_tests::faults::{Result, network};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, ExitCode, Stdio};
use std::time::Duration;

/// Set inside the namespaces: the directory for data and logs.
const INSIDE: &str = "FLOTILLA_FAULTS_INSIDE";
const EXIT_MAX: Duration = Duration::from_secs(60);

/// Runs real clusters under network and process faults, and checks what the clients saw.
#[derive(Parser)]
#[command(name = "faults", version = flotilla_base::version!())]
struct Args {
    #[command(flatten)]
    options: Options,
    /// Exit with 1 if this machine does not allow network namespaces
    #[arg(long)]
    required: bool,
    /// Keep the logs and data directories of a run that passes, too
    #[arg(long)]
    keep: bool,
}

fn main() -> ExitCode {
    let args = Args::parse();
    let result = match std::env::var_os(INSIDE) {
        Some(directory) => inside(&args.options, Path::new(&directory)),
        None => outside(&args),
    };
    result.unwrap_or_else(|error| {
        eprintln!("faults: FAILED: {error}");
        ExitCode::FAILURE
    })
}

/// A command that runs its arguments in new namespaces, without the user's settings and proxies.
fn unshare() -> Command {
    let mut command = Command::new("unshare");
    command.args(["--net", "--pid", "--mount-proc", "--kill-child", "--"]).env_clear();
    command.env("PATH", std::env::var("PATH").unwrap_or_default() + ":/usr/sbin:/sbin");
    command.envs(std::env::var_os(cores::FORCED).map(|count| (cores::FORCED, count)));
    command
}

fn outside(args: &Args) -> Result<ExitCode> {
    if let Err(reason) = network::output(unshare().args(["sh", "-ec", network::PROBE])) {
        println!("faults: not run: {}", reason.to_string().replace('\n', " "));
        return Ok(ExitCode::from(u8::from(args.required)));
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let _entered = runtime.enter();
    let stop = Stop::listen()?;
    let directory = tempfile::Builder::new().prefix("flotilla-faults-").tempdir()?;
    let mut command = unshare();
    command.arg(programs::this_program()?).args(std::env::args_os().skip(1));
    // With a process group of their own, the servers do not receive Ctrl-C.
    command.env(INSIDE, directory.path()).stdin(Stdio::piped()).process_group(0);
    let mut child = ChildProcess::spawn("unshare", &mut command)?;
    let input = child.input();
    let interrupted = runtime.block_on(async {
        tokio::select! {
            () = child.ended() => None,
            reason = stop.requested() => Some(reason),
        }
    });
    drop(input);
    let status = child.wait(EXIT_MAX)?;
    if let Some(reason) = interrupted {
        return Err(format!("interrupted: {reason}").into());
    }
    if args.keep || !status.success() {
        eprintln!("faults: the logs and data directories are in {}", directory.keep().display());
    }
    Ok(ExitCode::from(u8::from(!status.success())))
}

fn inside(options: &Options, directory: &Path) -> Result<ExitCode> {
    if std::process::id() != 1 {
        return Err(format!("{INSIDE} is set outside of the program's namespaces").into());
    }
    // The input closes when the outer process is interrupted or killed.
    std::thread::spawn(|| {
        let _ = std::io::copy(&mut std::io::stdin(), &mut std::io::sink());
        std::process::exit(1);
    });
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    runtime.block_on(run(options, directory))?;
    Ok(ExitCode::SUCCESS)
}
