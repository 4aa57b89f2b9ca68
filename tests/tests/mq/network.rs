//! Partitions without root: every peer is reached through proxies on loopback, which look up in `/proc`
//! which peer has dialled. A connection that is cut stays open and silent, as when packets are dropped.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OnceCell, watch};
use tokio::task::JoinSet;

#[derive(Default)]
pub struct Links {
    /// By peer.
    pub pids: BTreeMap<usize, u32>,
    /// Who dials, and whom.
    pub cuts: BTreeSet<(usize, usize)>,
}

/// Passes connections on to the port `behind` of `peer`, until it is dropped.
pub async fn proxy(listener: TcpListener, behind: u16, peer: usize, links: watch::Receiver<Links>) {
    let mut connections = JoinSet::new();
    loop {
        let Ok((mut caller, from)) = listener.accept().await else { continue };
        let ports = (from.port(), listener.local_addr().unwrap().port());
        let connection =
            Connection { ports, from: OnceCell::new(), to: peer, links: links.clone() };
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
    /// Of the caller and of the proxy.
    ports: (u16, u16),
    /// `None` is a client. Looked up at the first cut, since that takes milliseconds.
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
        }
    }

    async fn wait_while_cut(&self) {
        if self.links.borrow().cuts.is_empty() {
            return;
        }
        let look_up = || async {
            let (ports, pids) = (self.ports, self.links.borrow().pids.clone());
            tokio::task::spawn_blocking(move || caller(ports, &pids)).await.ok()?
        };
        if let Some(from) = *self.from.get_or_init(look_up).await {
            let _ =
                self.links.clone().wait_for(|links| !links.cuts.contains(&(from, self.to))).await;
        }
    }
}

/// The peer that holds the socket from one of these ports to the other.
fn caller((from, to): (u16, u16), pids: &BTreeMap<usize, u32>) -> Option<usize> {
    let ends = format!("0100007F:{from:04X} 0100007F:{to:04X}");
    // The table is read in pieces, and may leave a row out while others come and go.
    let socket = (0..3).find_map(|_| {
        let table = fs::read_to_string("/proc/self/net/tcp").unwrap();
        let inode = table.lines().find(|row| row.contains(&ends))?.split_whitespace().nth(9)?;
        Some(PathBuf::from(format!("socket:[{inode}]")))
    })?;
    let holds = |pid: u32| {
        let mut files = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
        files.any(|file| fs::read_link(file.path()).is_ok_and(|target| target == socket))
    };
    pids.iter().find(|(_, pid)| holds(**pid)).map(|(peer, _)| *peer)
}
