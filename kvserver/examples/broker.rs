//! A small broker with no other server. It embeds a node for its topics, its consumers' offsets and
//! the election of its master. A real broker would add its log of messages.
//!
//! Start three, with `N` as 1, 2 and 3:
//!
//! ```text
//! cargo run -p flotilla-kvserver --example broker -- --dir data-$N --listen 127.0.0.1:800$N \
//!     --addr 127.0.0.1:71${N}0 --peers 127.0.0.1:7110,127.0.0.1:7120,127.0.0.1:7130
//! ```
//!
//! Then send lines, for example with `nc 127.0.0.1 8001`. The answer is `ok VALUE` or `error REASON`.
//! Every broker reads, and only the master writes. A write that ends with an error may be repeated.
//!
//! | request | value |
//! |---|---|
//! | `master` | the master's address and its term |
//! | `create TOPIC` | the topic |
//! | `commit TOPIC GROUP OFFSET` | the offset, once a majority has it on disk |
//! | `offset TOPIC GROUP` | the group's offset; 0 before its first commit |

use clap::Parser;
use flotilla_kvserver::Node;
use flotilla_kvserver::client::scheduling::KeyGroup;
use flotilla_kvserver::client::{Client, Condition, KvResult, LockGuard, Op, Txn};
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::Mutex;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// All keys start with this. They stay in one region, so that one transaction can fence a write.
const PREFIX: &str = "broker/";
const ELECTION: &str = "broker/master";
/// If the master dies, another broker is elected after this time.
const LEASE: Duration = Duration::from_secs(3);
const LINE_BYTES_MAX: u64 = 1_024;

/// A small broker that embeds Flotilla.
#[derive(Parser)]
struct Args {
    /// The address for consumers.
    #[arg(long)]
    listen: String,
    /// The node's data directory.
    #[arg(long)]
    dir: PathBuf,
    /// The node's address. It also takes the next port.
    #[arg(long)]
    addr: String,
    /// The address by which the other nodes reach this one, if it is not --addr.
    #[arg(long)]
    advertise_addr: Option<String>,
    /// The addresses of all nodes, including this one.
    #[arg(long, required = true, value_delimiter = ',')]
    peers: Vec<String>,
}

#[tokio::main]
async fn main() -> ExitCode {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let Err(error) = run(Args::parse()).await else { return ExitCode::SUCCESS };
    eprintln!("error: {error}");
    ExitCode::FAILURE
}

async fn run(args: Args) -> Result<()> {
    let mut builder = Node::builder(args.dir).addr(args.addr).peers(args.peers);
    if let Some(address) = args.advertise_addr {
        builder = builder.advertise_addr(address);
    }
    let node = builder.start().await?;

    // The node takes no signal. Until here, a signal ends the process, which loses nothing.
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let bound = TcpListener::bind(&args.listen).await;
    let listener = bound.map_err(|error| format!("--listen {}: {error}", args.listen))?;
    let broker = Arc::new(Broker { client: node.client().clone(), fence: Mutex::default() });
    let mut mastership = None;
    tokio::select! {
        error = node.failed() => return Err(error.into()),
        ended = broker.campaign(&args.listen, &mut mastership) => ended?,
        ended = Arc::clone(&broker).accept(listener) => ended?,
        _ = interrupt.recv() => {}
        _ = terminate.recv() => {}
    }
    if let Some(guard) = mastership {
        // The next master then need not wait for the lease. Without a majority, this fails.
        let _ = guard.release().await;
    }
    Ok(node.stop().await?)
}

struct Broker {
    client: Client,
    /// The condition that the last term of this broker has not ended.
    fence: Mutex<Option<Condition>>,
}

impl Broker {
    /// Runs for master, again after each loss. A campaign waits through outages.
    async fn campaign(&self, address: &str, mastership: &mut Option<LockGuard>) -> KvResult<()> {
        let scheduling = self.client.scheduling();
        while let Err(error) = scheduling.add_key_group(KeyGroup::prefix(PREFIX)).await {
            tracing::warn!(%error, "the key group is not declared yet");
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        loop {
            let guard = self.client.election(ELECTION).campaign(address.to_owned(), LEASE).await?;
            tracing::info!(term = guard.token(), "this broker is the master");
            *self.fence.lock().await = Some(guard.fence());
            mastership.insert(guard).lost().await;
            *mastership = None;
        }
    }

    async fn accept(self: Arc<Self>, listener: TcpListener) -> Result<()> {
        loop {
            tokio::spawn(Arc::clone(&self).serve(listener.accept().await?.0));
        }
    }

    async fn serve(self: Arc<Self>, stream: TcpStream) -> Result<()> {
        let (mut stream, mut line) = (BufReader::new(stream), String::new());
        while (&mut stream).take(LINE_BYTES_MAX).read_line(&mut line).await? > 0 {
            if !line.ends_with('\n') {
                let refusal = format!("error end each line within {LINE_BYTES_MAX} bytes\n");
                return Ok(stream.write_all(refusal.as_bytes()).await?);
            }
            let answer = match self.answer(&line).await {
                Ok(value) => format!("ok {value}\n"),
                Err(error) => format!("error {error}\n"),
            };
            stream.write_all(answer.as_bytes()).await?;
            line.clear();
        }
        Ok(())
    }

    async fn answer(&self, line: &str) -> Result<String> {
        match Vec::from_iter(line.split_whitespace())[..] {
            _ if line.contains('/') => Err("a name must not contain '/'".into()),
            ["master"] => {
                let master = self.client.election(ELECTION).leader().await?.ok_or("no master")?;
                Ok(format!("{} {}", String::from_utf8_lossy(&master.context), master.token))
            }
            ["create", topic] => {
                self.write(Op::put(topic_key(topic), "").into()).await?;
                Ok(topic.to_owned())
            }
            ["commit", topic, group, offset] => {
                let offset: u64 = offset.parse().map_err(|_| "an offset is a number from 0")?;
                if !self.client.contains(topic_key(topic)).await? {
                    return Err(format!("no topic {topic}: create it first").into());
                }
                // A commit that has timed out can still arrive. It must not overwrite a later one.
                let key = offset_key(topic, group);
                let seen = self.client.get_record(key.clone()).await?;
                let revision = seen.map_or(0, |record| record.mod_revision);
                let unchanged = Txn::new().when(Condition::mod_revision(key.clone(), revision));
                self.write(unchanged.then(Op::put(key, offset.to_string()))).await?;
                Ok(offset.to_string())
            }
            ["offset", topic, group] => {
                let offset = self.client.get(offset_key(topic, group)).await?.value;
                Ok(String::from_utf8_lossy(offset.as_deref().unwrap_or(b"0")).into_owned())
            }
            _ => Err("send one of: master; create TOPIC; commit TOPIC GROUP OFFSET; \
                      offset TOPIC GROUP"
                .into()),
        }
    }

    /// A master that was paused or cut off may not know that it was deposed. So the cluster decides.
    async fn write(&self, txn: Txn) -> Result<()> {
        let fence = self.fence.lock().await.clone().ok_or("not the master: ask for `master`")?;
        if self.client.txn(txn.when(fence.clone())).await?.succeeded {
            Ok(())
        } else if self.client.txn(Txn::new().when(fence)).await?.succeeded {
            Err("another commit came first: try again".into())
        } else {
            Err("deposed: ask for `master`".into())
        }
    }
}

fn topic_key(topic: &str) -> String {
    format!("{PREFIX}topics/{topic}")
}

fn offset_key(topic: &str, group: &str) -> String {
    format!("{PREFIX}offsets/{topic}/{group}")
}
