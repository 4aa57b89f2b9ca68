//! Partitions without root: every peer is reached through proxies on loopback, which look up in `/proc`
//! which peer has dialled. A connection that is cut stays open and silent, as when packets are dropped.
//! The proxies can also delay the connections between peers.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Mutex, OnceCell, mpsc, watch};
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{sleep, sleep_until};

/// Lets new connections gather for the next reading of the table.
const READ_PAUSE: Duration = Duration::from_millis(50);
/// The reads that one direction of a delayed connection holds. More would wait longer than the delay.
const DELAYED_READS_MAX: usize = 4_096;
/// The inode of a socket that no process holds.
const CLOSED: &str = "0";

/// Of a caller and of a proxy.
type Ports = (u16, u16);

#[derive(Default)]
pub struct Links {
    /// By peer.
    pub pids: BTreeMap<usize, u32>,
    /// Who dials, and whom.
    pub cuts: BTreeSet<(usize, usize)>,
    /// If it is set, the cuts spare the connections that are opened later.
    pub opened_before: Option<Instant>,
    /// The delay of each direction between two peers. A connection keeps the first one that it sees.
    pub delay: Option<Duration>,
    callers: Arc<Mutex<Callers>>,
}

/// Passes connections on to the port `behind` of `peer`, until it is dropped.
pub async fn proxy(listener: TcpListener, behind: u16, peer: usize, links: watch::Receiver<Links>) {
    let mut connections = JoinSet::new();
    loop {
        let Ok((mut caller, from)) = listener.accept().await else { continue };
        let ports = (from.port(), listener.local_addr().expect("a bound listener").port());
        let connection = Connection {
            ports,
            accepted: Instant::now(),
            from: OnceCell::new(),
            to: peer,
            links: links.clone(),
        };
        while connections.try_join_next().is_some() {}
        connections.spawn(async move {
            let mut callee = TcpStream::connect(("127.0.0.1", behind)).await?;
            caller.set_nodelay(true).and(callee.set_nodelay(true))?;
            let (caller, callee) = (caller.split(), callee.split());
            tokio::try_join!(
                connection.pass(caller.0, callee.1),
                connection.pass(callee.0, caller.1)
            )
        });
    }
}

struct Connection {
    ports: Ports,
    accepted: Instant,
    /// `None` is a client. Looked up at the first cut or delay, since that takes milliseconds.
    from: OnceCell<Option<usize>>,
    to: usize,
    links: watch::Receiver<Links>,
}

impl Connection {
    async fn pass(&self, mut from: ReadHalf<'_>, mut to: WriteHalf<'_>) -> std::io::Result<()> {
        let mut buffer = vec![0; 64 << 10];
        loop {
            let length = from.read(&mut buffer).await?;
            self.wait_while_cut().await;
            match length {
                0 => return to.shutdown().await,
                _ => to.write_all(&buffer[..length]).await?,
            }
            let delay = self.links.borrow().delay;
            if let Some(delay) = delay
                && self.from.get_or_init(|| self.caller()).await.is_some()
            {
                return self.pass_late(from, to, delay).await;
            }
        }
    }

    /// Continues to read while earlier bytes wait, so the delay does not limit the throughput.
    async fn pass_late(
        &self,
        mut from: ReadHalf<'_>,
        mut to: WriteHalf<'_>,
        delay: Duration,
    ) -> std::io::Result<()> {
        let (sender, mut waiting) = mpsc::channel(DELAYED_READS_MAX);
        let read = async move {
            let mut buffer = vec![0; 64 << 10];
            loop {
                let length = from.read(&mut buffer).await?;
                self.wait_while_cut().await;
                let due = tokio::time::Instant::now() + delay;
                if length == 0 || sender.send((due, buffer[..length].to_vec())).await.is_err() {
                    return std::io::Result::Ok(());
                }
            }
        };
        let write = async move {
            while let Some((due, bytes)) = waiting.recv().await {
                sleep_until(due).await;
                to.write_all(&bytes).await?;
            }
            to.shutdown().await
        };
        tokio::try_join!(read, write).map(drop)
    }

    async fn wait_while_cut(&self) {
        if self.links.borrow().cuts.iter().any(|(_, to)| *to == self.to)
            && self.links.borrow().opened_before.is_none_or(|at| self.accepted < at)
            && let Some(from) = *self.from.get_or_init(|| self.caller()).await
        {
            let mut links = self.links.clone();
            let _ = links.wait_for(|links| !links.cuts.contains(&(from, self.to))).await;
        }
    }

    async fn caller(&self) -> Option<usize> {
        let (shared, mut after) = (Arc::clone(&self.links.borrow().callers), Some(self.accepted));
        // The table is read in pieces, and may leave a row out while others come and go.
        for _ in 0..3 {
            let mut callers = shared.lock().await;
            if callers.read_at <= after {
                let pids = self.links.borrow().pids.clone();
                *callers = spawn_blocking(move || Callers::read(&pids)).await.ok()?;
                sleep(READ_PAUSE).await;
            }
            if let Some(caller) = callers.by_ports.get(&self.ports) {
                return *caller;
            }
            after = callers.read_at;
        }
        None
    }
}

/// The last reading of the kernel's table of sockets, which all connections share. With a reading for
/// each, a loaded machine falls behind, peers dial again, and it never catches up.
#[derive(Default)]
struct Callers {
    read_at: Option<Instant>,
    /// `None` is a client.
    by_ports: HashMap<Ports, Option<usize>>,
}

impl Callers {
    fn read(pids: &BTreeMap<usize, u32>) -> Callers {
        let (read_at, mut owners) = (Some(Instant::now()), HashMap::new());
        for (peer, pid) in pids {
            let files = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
            owners.extend(files.filter_map(|file| Some((fs::read_link(file.path()).ok()?, *peer))));
        }
        let port = |address: &str| u16::from_str_radix(address.strip_prefix("0100007F:")?, 16).ok();
        let socket = |row: &str| {
            let mut cells = row.split_ascii_whitespace();
            let ports = (port(cells.nth(1)?)?, port(cells.next()?)?);
            let inode = cells.nth(6).filter(|inode| *inode != CLOSED)?;
            Some((ports, owners.get(Path::new(&format!("socket:[{inode}]"))).copied()))
        };
        let table = fs::read_to_string("/proc/self/net/tcp").expect("the table of sockets");
        Callers { read_at, by_ports: table.lines().filter_map(socket).collect() }
    }
}
