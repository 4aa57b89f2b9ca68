// Each alias in `bin` includes this: the program with its name is `bench` with that name as the
// subcommand. It replaces itself, so that process id, signals and exit code are those of one
// process.

fn main() -> std::process::ExitCode {
    use std::os::unix::process::CommandExt;
    let name = env!("CARGO_BIN_NAME");
    let error = match std::env::current_exe() {
        Ok(own) => std::process::Command::new(own.with_file_name("bench"))
            .arg(name)
            .args(std::env::args_os().skip(1))
            .exec(),
        Err(error) => error,
    };
    eprintln!("{name}: cannot start the program `bench`, which belongs beside this one: {error}");
    std::process::ExitCode::FAILURE
}
