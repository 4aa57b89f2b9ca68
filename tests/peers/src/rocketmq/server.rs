//! A server process, Flotilla's or RocketMQ's, that can be killed and started again.

use super::{PATIENCE, Release};
use crate::{Error, files};
use flotilla_harness::child::{ChildProcess, clear_settings, signal, tie_to_parent};
use flotilla_harness::programs;
use rustix::process::Signal;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Dropping it kills it.
pub struct Server {
    /// Where it speaks RocketMQ's protocol.
    pub address: String,
    command: Command,
    running: Option<ChildProcess>,
}

impl Server {
    /// Starts one of Flotilla's programs, with its log in `dir`.
    pub(super) fn ours(
        program: &str,
        arguments: &[&str],
        address: &str,
        dir: &Path,
    ) -> Result<Server, Error> {
        let mut command = Command::new(programs::find(program)?);
        clear_settings(&mut command, "FLOTILLA_");
        command.args(arguments).args(["--rocketmq-addr", address]);
        Server::spawn(command, address, dir)
    }

    /// Starts one of RocketMQ's with these lines as its settings, and all its files in `dir`.
    pub(super) fn java(
        release: &Release,
        main: &str,
        settings: &[String],
        address: &str,
        dir: &Path,
    ) -> Result<Server, Error> {
        std::fs::create_dir_all(dir).map_err(Error::system("cannot create a server's folder"))?;
        files::write(&dir.join("settings.conf"), &settings.join("\n"))?;
        let mut command = release.java(dir, "Tied");
        command.args([main, "-c", "settings.conf"]);
        Server::spawn(command, address, dir)
    }

    /// Starts `command`, with its log in `dir`. It must exit when its standard input closes.
    pub(crate) fn spawn(mut command: Command, address: &str, dir: &Path) -> Result<Server, Error> {
        tie_to_parent(&mut command);
        command.stdout(files::log(dir, address)?).stderr(files::log(dir, address)?);
        let mut server = Server { address: address.to_owned(), command, running: None };
        server.start().map(|()| server)
    }

    /// Starts it again as before.
    pub fn start(&mut self) -> Result<(), Error> {
        self.running = Some(ChildProcess::spawn("a server", &mut self.command)?);
        Ok(())
    }

    /// Replaces a line of a RocketMQ server's settings, for its next start.
    pub fn configure(&self, name: &str, value: &str) -> Result<(), Error> {
        let dir = self.command.get_current_dir().unwrap_or(Path::new("."));
        let path = dir.join("settings.conf");
        let old = std::fs::read_to_string(&path).map_err(Error::system("cannot read settings"))?;
        // In a Java properties file the last line with a name counts.
        files::write(&path, &format!("{old}\n{name}={value}"))
    }

    /// From its next start on, its wall clock is ahead by so many hours. This needs libfaketime.
    pub fn shift_clock(&mut self, hours: i64) -> Result<(), Error> {
        if hours == 0 {
            self.command.env_remove("LD_PRELOAD");
            return Ok(());
        }
        self.command.env("LD_PRELOAD", Server::find_faketime()?);
        self.command.env("FAKETIME", format!("{hours:+}h"));
        // Without these, the timed waits of a JVM end at once or never.
        self.command.env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
        self.command.env("FAKETIME_FORCE_MONOTONIC_FIX", "0");
        Ok(())
    }

    /// The library that [`Self::shift_clock`] needs.
    pub fn find_faketime() -> Result<String, Error> {
        let debian = format!("lib/{}-linux-gnu", std::env::consts::ARCH);
        let paths =
            [&debian, "lib64", "lib"].map(|it| format!("/usr/{it}/faketime/libfaketime.so.1"));
        let missing =
            || Error::Cluster("libfaketime is missing: run `scripts/deps --tests`".into());
        paths.into_iter().find(|path| Path::new(path).exists()).ok_or_else(missing)
    }

    /// The directory with the messages and the tables of a broker.
    #[must_use]
    pub fn store_dir(&self) -> PathBuf {
        self.command.get_current_dir().expect("a broker has a directory").join("store")
    }

    /// Deletes the topics, groups and offsets of a broker that was killed.
    pub fn delete_config(&self) -> Result<(), Error> {
        std::fs::remove_dir_all(self.store_dir().join("config"))
            .map_err(Error::system("cannot delete a broker's config"))
    }

    /// Its process id, unless it was killed.
    #[must_use]
    pub fn pid(&self) -> Option<i32> {
        self.running.as_ref().map(ChildProcess::pid)
    }

    /// Asks it to shut down, and waits for its end.
    pub fn terminate(&mut self) -> Result<(), Error> {
        self.signal(Signal::TERM);
        if let Some(mut process) = self.running.take() {
            process.wait(PATIENCE)?;
        }
        Ok(())
    }

    /// `kill -9`, and waits for its end.
    pub fn kill(&mut self) {
        self.signal(Signal::KILL);
        self.running = None;
    }

    /// Sends it a signal, if it runs.
    pub fn signal(&self, sent: Signal) {
        self.pid().into_iter().for_each(|pid| signal(pid, sent));
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.kill();
    }
}
