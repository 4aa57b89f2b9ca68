//! The three processes of an etcd cluster with default settings.

use crate::error::Error;
use crate::files;
use crate::processes::Server;
use flotilla_harness::child::{ChildProcess, clear_settings};
use flotilla_harness::ports;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// Number of nodes.
const NODES: u16 = 3;
/// Space for all revisions of a run; with the default limit etcd would refuse writes at 2 GiB.
const QUOTA_BYTES: &str = "8589934592";

/// Running nodes; dropping them stops the processes.
pub struct Nodes {
    processes: Vec<ChildProcess>,
    program: PathBuf,
    client_urls: Vec<String>,
    peer_urls: Vec<String>,
    dir: tempfile::TempDir,
}

impl Nodes {
    /// Starts `program` three times, and does not wait until the nodes serve.
    pub fn start(program: PathBuf) -> Result<Self, Error> {
        let dir = files::temp_dir("flotilla-etcd-")?;
        let base = ports::reserve(2 * NODES)?;
        let urls = |first: u16| -> Vec<String> {
            (first..first + NODES).map(|port| format!("http://127.0.0.1:{port}")).collect()
        };
        let (client_urls, peer_urls) = (urls(base), urls(base + NODES));
        let mut nodes = Nodes { processes: Vec::new(), program, client_urls, peer_urls, dir };
        for node in 0..usize::from(NODES) {
            let process = nodes.spawn(node)?;
            nodes.processes.push(process);
        }
        Ok(nodes)
    }

    /// Kills a node if it still runs, and starts it again with its data.
    pub fn restart(&mut self, node: usize) -> Result<(), Error> {
        self.processes[node].kill();
        self.processes[node] = self.spawn(node)?;
        Ok(())
    }

    fn spawn(&self, node: usize) -> Result<ChildProcess, Error> {
        let (name, client_url) = (format!("n{node}"), self.client_urls[node].as_str());
        let members: Vec<String> =
            self.peer_urls.iter().enumerate().map(|(node, url)| format!("n{node}={url}")).collect();
        // Unlike Flotilla's servers, a node does not watch its standard input. The kernel sends it
        // this signal when the thread that has started it ends. Here that is the main thread, so it
        // is sent however the process ends.
        let mut command = Command::new("setpriv");
        clear_settings(&mut command, "ETCD_");
        command.args(["--pdeathsig", "TERM", "--"]).arg(&self.program);
        command.args(["--name", &name, "--log-level", "error"]);
        command.arg("--data-dir").arg(self.dir.path().join(&name));
        command.args(["--listen-client-urls", client_url]);
        command.args(["--advertise-client-urls", client_url]);
        command.arg("--listen-peer-urls").arg(&self.peer_urls[node]);
        command.arg("--initial-advertise-peer-urls").arg(&self.peer_urls[node]);
        command.args(["--initial-cluster", &members.join(","), "--initial-cluster-state", "new"]);
        command.args(["--quota-backend-bytes", QUOTA_BYTES]);
        command.stdin(Stdio::null()).stdout(Stdio::null());
        command.stderr(files::log(self.dir.path(), &name)?);
        Ok(ChildProcess::spawn("etcd (through setpriv of util-linux)", &mut command)?)
    }

    /// The URLs for clients, by node.
    #[must_use]
    pub fn endpoints(&self) -> &[String] {
        &self.client_urls
    }

    /// The directory with their data.
    #[must_use]
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// The processes, by node.
    #[must_use]
    pub fn servers(&self) -> Vec<Server> {
        let name = |(i, node): (usize, &ChildProcess)| Server {
            name: format!("etcd-{}", i + 1),
            pid: node.pid(),
        };
        self.processes.iter().enumerate().map(name).collect()
    }
}
