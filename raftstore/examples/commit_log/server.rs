//! One process on the raw trait: a store with one group on fixed peers, which answers lines over TCP.

use bytes::Bytes;
use clap::Parser;
use flotilla_raftstore::log::{self, LogOptions};
use flotilla_raftstore::transport::grpc::{GrpcConfig, GrpcTransport};
use flotilla_raftstore::{
    Answer, ClusterId, Config, Error, GroupDesc, GroupId, GroupRecord, ReplicaId, Reply, Request,
    SnapshotDir, StateFiles, StateMachine, Store, StoreBuilder, StoreId, SystemClock,
};
use std::io::{self, BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// The only group.
pub const GROUP: GroupId = GroupId(1);
/// Any number that is no other service's.
const CLUSTER: ClusterId = ClusterId(0x636f_6d6d_6974_206c_6f67_2065_7861_6d02);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Parser)]
struct Args {
    /// Where the processes 1, 2, 3 and so on reach each other, the same everywhere.
    #[arg(long, required = true, value_delimiter = ',')]
    raft: Vec<SocketAddr>,
    /// Where clients reach them.
    #[arg(long, required = true, value_delimiter = ',')]
    service: Vec<SocketAddr>,
    /// Which of them this is.
    #[arg(long)]
    id: u64,
    /// Data directory, for this process alone.
    #[arg(long)]
    dir: PathBuf,
    /// Create the replica: at the first start only. After a lost directory it could vote twice.
    #[arg(long)]
    create: bool,
}

pub struct Server<M> {
    pub store: Store,
    pub machine: Arc<StateFiles<M>>,
    services: Vec<SocketAddr>,
}

/// The address of the process `id`.
fn address(all: &[SocketAddr], id: u64) -> Option<SocketAddr> {
    all.get(usize::try_from(id.checked_sub(1)?).ok()?).copied()
}

impl<M: StateMachine + 'static> Server<M> {
    /// Starts by the command line, and answers each line of each connection by `answer`.
    pub fn run(
        machine: M,
        answer: fn(&Self, &str) -> Result<String, String>,
    ) -> Result<(), Box<dyn std::error::Error>> {
        let Args { raft, service: services, id, dir, create } = Args::parse();
        let bind = |all| {
            let own = address(all, id).ok_or(format!("--id {id}: no address has this number"))?;
            TcpListener::bind(own).map_err(|error| format!("listen on {own}: {error}"))
        };
        let (for_peers, for_clients) = (bind(&raft)?, bind(&services)?);
        std::fs::create_dir_all(&dir).map_err(|error| format!("--dir: {error}"))?;
        let runtime = tokio::runtime::Runtime::new()?;
        let handle = runtime.handle().clone();
        let transport = GrpcTransport::new(GrpcConfig::default(), CLUSTER, StoreId(id), handle)?;
        let stores = (1..=raft.len() as u64).map(StoreId);
        stores.clone().zip(&raft).for_each(|(id, to)| transport.set_address(id, &to.to_string()));
        let machine = StateFiles::open(&dir.join("state"), machine)?;
        let store = StoreBuilder {
            config: Config::default(),
            store: StoreId(id),
            clock: Arc::new(SystemClock),
            transport: transport.clone(),
            log: log::open(&dir.join("log"), None, LogOptions::default())?.0,
            snapshots: SnapshotDir::open(&dir.join("snapshots"))?,
            state_machine: machine.clone(),
            on_fatal: Arc::new(|fatal| {
                eprintln!("{fatal}");
                std::process::exit(1);
            }),
            seed: rand::random(),
        }
        .start()?;
        transport.set_inbound(Arc::new(store.clone()));
        transport.serve(for_peers)?;
        let server = Arc::new(Server { store, machine, services });
        if create {
            let record = GroupRecord::new(GroupDesc::of_voters(GROUP, stores), ReplicaId(id));
            server.request(|reply| server.store.create_group(record, reply))?;
        } else if server.store.group(GROUP).is_none() {
            return Err("--dir has no replica: add --create, at the first start only".into());
        }
        for connection in for_clients.incoming() {
            let server = Arc::clone(&server);
            let talk = move |stream: TcpStream| -> io::Result<()> {
                for line in BufReader::new(&stream).lines() {
                    let answer = answer(&server, line?.trim()).unwrap_or_else(|refusal| refusal);
                    (&stream).write_all(format!("{answer}\n").as_bytes())?;
                }
                Ok(())
            };
            std::thread::spawn(move || connection.and_then(talk));
        }
        Ok(())
    }

    /// Proposes `command` and returns the state machine's answer, or an error line for the client.
    /// A command that only frees space (`takes_away`) is accepted when log or disk are full.
    pub fn propose(&self, command: impl Into<Bytes>, takes_away: bool) -> Result<Bytes, String> {
        let (group, command) = (GROUP, command.into());
        let propose = |reply| Request::Propose { group, command, takes_away, reply };
        match self.request(|reply| self.store.submit(vec![propose(reply)]))? {
            Answer::Applied(answer) => Ok(answer),
            other => Err(format!("error {other:?}")),
        }
    }

    /// Makes a request; an error is a line for the client.
    pub fn request(&self, request: impl FnOnce(Reply)) -> Result<Answer, String> {
        let (reply, pending) = Reply::pending();
        request(reply);
        let outcome = pending.wait(ANSWER_TIMEOUT).ok_or("unknown no answer in time")?;
        outcome.map_err(|error| match &error {
            Error::NotLeader { leader: Some(leader), .. } => {
                address(&self.services, leader.store.0)
                    .map_or(format!("error {error}"), |service| format!("redirect {service}"))
            }
            Error::NotLeader { .. } | Error::Busy { .. } => format!("later {error}"),
            error if error.is_unknown() => format!("unknown {error}"),
            error => format!("error {error}"),
        })
    }
}
