//! `init --create`: lets the peers create their cluster, and waits until it serves.
//!
//! The file `cluster-id` in the directory has the id of that cluster. While the file exists, the command
//! gives no further permission, so a script can repeat it even after all peers have lost their disks.

use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::path::Path;
use std::time::Duration;

use flotilla_base::durable;
use flotilla_client::auth::AuthMode;
use flotilla_client::authority::{Authority, ROOT};
use flotilla_client::pb::founding_client::FoundingClient;
use flotilla_client::{
    Address, Addresses, Channel, Client, Credentials, Error, member_address, pb,
};
use futures::future::join_all;
use serde_json::json;
use tokio::time::{Instant, sleep, timeout};

use super::plan::PEERS_FILE;
use crate::failure::{Failure, print_note};
use crate::output::Output;

const ID_FILE: &str = "cluster-id";
const FILE_BYTES_MAX: u64 = 64 << 10;
const POLL_INTERVAL: Duration = Duration::from_millis(250);

pub async fn run(
    dir: &Path,
    wait: Duration,
    call_timeout: Duration,
    out: &mut Output,
) -> Result<(), Failure> {
    let peers = Peers::read(dir, call_timeout)?;
    let (id_file, deadline) = (dir.join(ID_FILE), Instant::now() + wait);
    let failed = |error| Failure::file(&id_file, &error);
    let (cluster, is_new) = match read_line(&id_file) {
        Ok(cluster) => (cluster, false),
        Err(error) if error.kind() == ErrorKind::NotFound => {
            // No cluster is created whose id cannot be recorded.
            tempfile::tempfile_in(dir).map_err(failed)?;
            let cluster =
                repeat_until(deadline, async || peers.found().await).await.map_err(|why| {
                    let message = format!(
                        "no cluster exists yet: {why}; all peers must run with the files of this \
                     directory, with both ports open; then run this command again"
                    );
                    Error::Unavailable { message }
                })?;
            durable::replace(&id_file, "new", format!("{cluster}\n").as_bytes()).map_err(failed)?;
            (cluster, true)
        }
        Err(error) => return Err(failed(error)),
    };
    let checked = repeat_until(deadline, async || peers.check(&cluster, is_new).await).await;
    let mode = checked.map_err(|why| {
        let message = format!(
            "cluster {cluster} was created, but is not ready: {why}; check the peers and the mounts \
             of their disks; only if all disks are lost for good, remove {} to create an empty cluster",
            id_file.display()
        );
        Error::Unavailable { message }
    })?;
    if mode != AuthMode::On {
        print_note(out.json, "roles are not on, so everybody has access: run `kv auth mode on`");
    }
    let state = if is_new { "is created" } else { "exists already" };
    let line = format!("cluster {cluster} {state}, and serves");
    out.result(&json!({"cluster": cluster, "created": is_new}), &line)
}

/// The error is that of the last attempt.
async fn repeat_until<T>(
    deadline: Instant,
    attempt: impl AsyncFn() -> Result<T, String>,
) -> Result<T, String> {
    loop {
        match attempt().await {
            Err(_) if Instant::now() < deadline => sleep(POLL_INTERVAL).await,
            result => return result,
        }
    }
}

fn read_line(path: &Path) -> io::Result<String> {
    Ok(io::read_to_string(File::open(path)?.take(FILE_BYTES_MAX))?.trim().to_owned())
}

/// Addresses and credentials come only from the directory. The caller's variables may be those of
/// another cluster.
struct Peers {
    /// The addresses of their placement members.
    members: Vec<String>,
    root: Credentials,
    call_timeout: Duration,
}

impl Peers {
    fn read(dir: &Path, call_timeout: Duration) -> Result<Peers, Failure> {
        let file = dir.join(PEERS_FILE);
        let list = read_line(&file).map_err(|error| error.to_string());
        let stores = list.and_then(|list| list.parse::<Addresses>()).map_err(|why| {
            let file = file.display();
            Failure::Usage(format!("{file}: {why}; name the directory that `kv init` has written"))
        })?;
        let members = stores.iter().map(Address::as_str).filter_map(member_address).collect();
        let root = Credentials::from_dir(Authority::at(dir).user_dir(ROOT))?;
        Ok(Peers { members, root, call_timeout })
    }

    /// Returns the cluster's id as soon as one peer has it.
    async fn found(&self) -> Result<String, String> {
        let answers = join_all(self.members.iter().map(|member| self.permit(member))).await;
        let (mut failures, mut waiting) = (Vec::new(), Vec::new());
        for (member, answer) in self.members.iter().zip(answers) {
            match answer {
                Ok(answer) if !answer.cluster.is_empty() => return Ok(answer.cluster),
                Ok(answer) => waiting.push(format!("{member}: {}", answer.waiting)),
                Err(why) => failures.push(format!("{member}: {why}")),
            }
        }
        Err(if failures.is_empty() { waiting } else { failures }.join("; "))
    }

    async fn permit(&self, member: &str) -> Result<pb::FoundResponse, String> {
        let mut client = FoundingClient::new(Channel::lazy(member, &self.root)?);
        match timeout(self.call_timeout, client.found(pb::FoundRequest::default())).await {
            Ok(Ok(answer)) => Ok(answer.into_inner()),
            Ok(Err(status)) => {
                let first = std::error::Error::source(&status);
                let cause = std::iter::successors(first, |&error| error.source()).last();
                Err(cause.map_or_else(|| status.message().to_owned(), ToString::to_string))
            }
            Err(_) => Err("no answer in time".to_owned()),
        }
    }

    /// A new cluster must also have all its voters, and roles on. An administrator can have changed
    /// both since.
    async fn check(&self, cluster: &str, is_new: bool) -> Result<AuthMode, String> {
        let text = |error: Error| error.message().to_owned();
        let builder = Client::builder().credentials(self.root.clone()).timeout(self.call_timeout);
        let client = builder.cluster(cluster).connect(&self.members).await.map_err(text)?;
        let mode = client.auth().list().await.map_err(text)?.mode();
        if !is_new {
            // After an interrupted creation, the servers enforce roles before they store the mode.
            return Ok(client.auth().whoami().await.map_err(text)?.mode());
        }
        let members = client.admin().placement_members().await.map_err(text)?;
        let mut voters = members.iter().filter(|member| member.role == "voter").count();
        for region in client.routes().await.map_err(text)?.regions {
            voters = voters.min(region.replicas.iter().filter(|it| it.role == "voter").count());
        }
        if voters < self.members.len() {
            return Err(format!("a Raft group has {voters} of {} voters", self.members.len()));
        }
        match mode {
            AuthMode::On => Ok(mode),
            _ => Err("roles are not on".to_owned()),
        }
    }
}
