//! A cluster whose only processes are the example `broker`, and the example's line protocol.

use flotilla_harness::cluster::{Cluster, Options};
use flotilla_harness::process::{Process, free_address};
use flotilla_harness::wait;
use std::io::{self, BufRead, BufReader, Write};
use std::net::TcpStream;
use std::time::Duration;

/// Only a test that fails waits so long.
pub const PATIENCE: Duration = Duration::from_secs(90);

pub struct Brokers {
    /// Each of its stores is a broker.
    pub cluster: Cluster,
    /// Where consumers reach each broker. No partition cuts these off.
    addresses: Vec<String>,
}

#[derive(Clone, Copy, Debug)]
pub struct Master {
    pub index: u16,
    pub term: u64,
}

impl Brokers {
    /// Starts none of them.
    pub fn new(count: u16) -> Brokers {
        let mut cluster =
            Cluster::new(Options { stores: count, proxies: true, ..Options::default() });
        let addresses = Vec::from_iter((0..count).map(|_| free_address()));
        for (index, address) in (0..).zip(&addresses) {
            let name = format!("broker-{index}");
            let log = cluster.dir().join(format!("{name}.log"));
            let mut broker = Process::new(&name, "examples/broker", Vec::new(), log);
            broker.set_flag("--listen", address);
            broker.set_flag("--dir", cluster.store_dir(index).display());
            broker.set_flag("--addr", cluster.listen_address(index));
            broker.set_flag("--advertise-addr", cluster.store_address(index));
            broker.set_flag("--peers", cluster.peer_addresses());
            *cluster.store(index) = broker;
        }
        Brokers { cluster, addresses }
    }

    pub fn connection(&self, index: u16) -> Connection {
        Connection { address: self.addresses[usize::from(index)].clone(), stream: None }
    }

    /// Sends one request on a new connection.
    pub fn ask(&self, index: u16, request: &str) -> String {
        self.connection(index).ask(request)
    }

    /// Repeats `request` until the broker answers `ok`, and returns the value.
    pub fn value(&self, index: u16, request: &str) -> String {
        let value = wait::until(PATIENCE, || value_of(self.ask(index, request)));
        value.unwrap_or_else(|error| panic!("broker {index}: {request}: {error}"))
    }

    /// Waits until the broker `asked` names a master that is `wanted`.
    pub fn master(&self, asked: u16, wanted: impl Fn(Master) -> bool) -> Master {
        let mut connection = self.connection(asked);
        let named = || {
            let value = value_of(connection.ask("master"))?;
            let (address, term) = value.split_once(' ').unwrap();
            let (index, _) = (0..).zip(&self.addresses).find(|(_, it)| *it == address).unwrap();
            let master = Master { index, term: term.parse().unwrap() };
            wait::require(wanted(master), format!("{master:?}")).map(|()| master)
        };
        wait::until(PATIENCE, named).expect("a master")
    }
}

/// A connection to a broker, which is opened again after an error.
///
/// Closed connections stay in the kernel's table of sockets for a minute. Thousands of them would slow
/// the proxies, which read that table during a partition.
pub struct Connection {
    address: String,
    stream: Option<BufReader<TcpStream>>,
}

impl Connection {
    /// The answer of the broker, or the error of the connection.
    pub fn ask(&mut self, request: &str) -> String {
        self.exchange(request).unwrap_or_else(|error| format!("no answer: {error}"))
    }

    fn exchange(&mut self, request: &str) -> io::Result<String> {
        let mut stream = match self.stream.take() {
            Some(stream) => stream,
            None => BufReader::new(TcpStream::connect(&self.address)?),
        };
        stream.get_ref().set_read_timeout(Some(PATIENCE))?;
        stream.get_mut().write_all(format!("{request}\n").as_bytes())?;
        let mut line = String::new();
        stream.read_line(&mut line)?;
        let answer = line.strip_suffix('\n').ok_or(io::ErrorKind::UnexpectedEof)?;
        self.stream = Some(stream);
        Ok(answer.to_owned())
    }
}

/// The value of an answer `ok`, or else the whole answer.
pub fn value_of(answer: String) -> Result<String, String> {
    answer.strip_prefix("ok ").map(str::to_owned).ok_or(answer)
}
