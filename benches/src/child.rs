//! Child processes, which never outlive this one.

use crate::error::Error;
use rustix::process::{Pid, Signal};
use std::io::{BufRead, BufReader};
use std::path::PathBuf;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::time::{Duration, Instant};
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};

/// How long a child may take to end after SIGTERM before it is killed.
const STOP_MAX: Duration = Duration::from_secs(20);
const POLL: Duration = Duration::from_millis(20);

/// The path of this program, which starts some of its subcommands as processes of their own.
pub fn this_program() -> Result<PathBuf, Error> {
    std::env::current_exe().map_err(Error::system("cannot tell this program's file"))
}

/// The folder of this program. That of a test is one above its own.
pub fn programs() -> Result<PathBuf, Error> {
    let mut folder = this_program()?;
    folder.pop();
    if folder.ends_with("deps") {
        folder.pop();
    }
    Ok(folder)
}

/// The path of the program `name` in the folder of this program.
pub fn sibling(name: &str) -> Result<PathBuf, Error> {
    let path = programs()?.join(name);
    if path.is_file() { Ok(path) } else { Err(Error::NoProgram(path)) }
}

/// Removes variables with settings from a server's environment, as it must run with the settings of
/// its row.
pub fn clear_settings(command: &mut Command, prefix: &str) {
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with(prefix) {
            command.env_remove(name);
        }
    }
}

/// Ends a child process with this one: the child's standard input is a pipe that closes however
/// this process ends. The child must watch it, as the servers and this program itself do.
pub fn tie_to_parent(command: &mut Command) {
    command.env(flotilla_kvserver::process::PARENT_PIPE, "1").stdin(Stdio::piped());
}

/// Sends a signal to a process that this program started, directly or through a playground.
pub fn signal(pid: i32, signal: Signal) {
    if let Some(pid) = Pid::from_raw(pid) {
        // It may have ended by itself.
        let _ = rustix::process::kill_process(pid, signal);
    }
}

/// A child process that is stopped when this value is dropped.
pub struct ChildProcess(Child, &'static str);

impl ChildProcess {
    /// Starts `command`.
    pub fn spawn(name: &'static str, command: &mut Command) -> Result<Self, Error> {
        let child = command.spawn().map_err(Error::system(format!("cannot start {name}")))?;
        Ok(ChildProcess(child, name))
    }

    /// Its process id.
    #[must_use]
    pub fn pid(&self) -> i32 {
        i32::try_from(self.0.id()).expect("process ids fit 31 bits")
    }

    /// Its standard input, which must be piped. Can be called once.
    pub fn input(&mut self) -> ChildStdin {
        self.0.stdin.take().expect("standard input was piped")
    }

    /// The lines of its standard output, which must be piped. Can be called once. A thread reads
    /// them until the end, so that the child never blocks, and passes each to `listener` first.
    pub fn lines(&mut self, listener: impl Fn(&str) + Send + 'static) -> UnboundedReceiver<String> {
        let output: ChildStdout = self.0.stdout.take().expect("standard output was piped");
        let (sender, lines) = unbounded_channel();
        std::thread::spawn(move || {
            for line in BufReader::new(output).lines().map_while(Result::ok) {
                listener(&line);
                // Who waited for a certain line does not receive the later ones.
                let _ = sender.send(line);
            }
        });
        lines
    }

    /// Whether it is still running.
    pub fn is_running(&mut self) -> bool {
        matches!(self.0.try_wait(), Ok(None))
    }

    /// Waits until it has ended.
    pub async fn ended(&mut self) {
        while self.is_running() {
            tokio::time::sleep(POLL).await;
        }
    }

    /// Sends SIGTERM, and SIGKILL after a while; an error unless it ends by itself with status 0.
    /// Blocks.
    pub fn stop(&mut self) -> Result<(), Error> {
        let failed = |text: String| Err(Error::Cluster(text));
        if self.is_running() {
            signal(self.pid(), Signal::TERM);
        }
        let deadline = Instant::now() + STOP_MAX;
        while self.is_running() {
            if Instant::now() > deadline {
                let _ = self.0.kill();
                let _ = self.0.wait();
                return failed(format!("{} did not stop in {} s", self.1, STOP_MAX.as_secs()));
            }
            std::thread::sleep(POLL);
        }
        match self.0.wait() {
            Ok(status) if status.success() => Ok(()),
            Ok(status) => failed(format!("{} ended with {status}", self.1)),
            Err(error) => failed(format!("{}: {error}", self.1)),
        }
    }
}

impl Drop for ChildProcess {
    fn drop(&mut self) {
        let _ = self.stop();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dropped_child_is_gone() {
        let child = ChildProcess::spawn("sleep", Command::new("sleep").arg("60")).unwrap();
        let pid = child.pid();
        drop(child);
        assert!(procfs::process::Process::new(pid).is_err());
    }

    #[test]
    fn a_missing_program_is_named() {
        let error = sibling("no-such-program").unwrap_err().to_string();
        assert!(error.contains("no-such-program is missing: build it"), "{error}");
    }
}
