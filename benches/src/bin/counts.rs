//! `counts`: the same as `bench counts`. It is a program of its own, so that CI need not optimise `bench`.

use clap::Parser;
use flotilla_benches::{counts, program};

// The allocator of the servers.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// Counts instructions an operation and compares them with the table in the repository.
#[derive(Parser)]
#[command(name = "counts", version = flotilla_base::version!())]
struct Program {
    #[command(flatten)]
    cli: counts::Cli,
}

fn main() -> std::process::ExitCode {
    // Under valgrind, it gets the arguments of `bench`.
    let is_subcommand = std::env::args_os().nth(1).is_some_and(|word| word == "counts");
    let Program { cli } = Program::parse_from(std::env::args_os().skip(is_subcommand.into()));
    program::exit_code("counts", counts::run(&cli))
}
