//! Machines as network namespaces, and cuts between them.
//!
//! The namespace of this process is the router, and has no link to the outside. The clients run in
//! it, so they reach every machine during every cut. Machine N has the address 10.0.N.2. No
//! namespace has a name, so two runs cannot collide.
//!
//! A cut is a routing rule that sends packets to the device `sink`. The sender gets no error, and
//! the device counts the packets.

use super::Result;
use flotilla_harness::child::ChildProcess;
use std::ffi::OsStr;
use std::process::{Command, Stdio};

/// A shell script that fails in a new network namespace if a tool or a kernel feature is missing.
pub const PROBE: &str = "nsenter --version; ip link add name sink type veth peer name sink-end
    ip rule add ipproto tcp dport 1-2 lookup 100; echo 1 >/proc/sys/net/ipv4/ip_forward";

const ROUTER: &str = "cd /proc/sys/net/ipv4
    echo 1 >ip_forward; echo 0 >conf/all/rp_filter; echo 0 >conf/default/rp_filter
    ip link set lo up
    ip link add name sink type veth peer name sink-end
    for device in sink sink-end; do ip link set $device arp off addrgenmode none; done
    for device in sink sink-end; do ip link set $device up; done
    ip route add default dev sink table 100";

/// The ports on which servers listen.
pub(super) const SERVER_PORTS: &str = "7110-7111";

/// Runs a command and returns its standard output. If it fails, the error has its standard error.
pub fn output(command: &mut Command) -> Result<String> {
    let program = command.get_program().display().to_string();
    let output = command.stdin(Stdio::null()).output().map_err(|e| format!("{program}: {e}"))?;
    if !output.status.success() {
        return Err(String::from_utf8_lossy(&output.stderr).trim().into());
    }
    Ok(String::from_utf8(output.stdout)?)
}

fn shell(script: &str) -> Result<()> {
    output(Command::new("sh").args(["-ec", script])).map(drop)
}

/// The IP address of a machine.
pub(super) fn host(machine: usize) -> String {
    format!("10.0.{machine}.2")
}

pub(super) struct Network {
    /// For each machine, an idle process that keeps its namespace alive.
    holders: Vec<ChildProcess>,
    cuts: usize,
}

impl Network {
    pub(super) async fn create(machines: usize) -> Result<Network> {
        shell(ROUTER)?;
        let mut network = Network { holders: Vec::new(), cuts: 0 };
        for n in 0..machines {
            let mut command = Command::new("unshare");
            command.args(["--net", "sh", "-c", "echo; exec sleep infinity"]).stdout(Stdio::piped());
            let mut holder = ChildProcess::spawn("unshare", &mut command)?;
            holder.lines(|_| {}).recv().await.ok_or("cannot create a network namespace")?;
            let pid = holder.pid();
            shell(&format!(
                "ip link add name machine{n} type veth peer name eth0 netns {pid}
                ip address add 10.0.{n}.1/24 dev machine{n}; ip link set machine{n} up
                nsenter --target {pid} --net sh -ec '
                    ip link set lo up; ip address add 10.0.{n}.2/24 dev eth0; ip link set eth0 up
                    ip route add 10.0.0.0/16 via 10.0.{n}.1'"
            ))?;
            network.holders.push(holder);
        }
        Ok(network)
    }

    /// A command that runs `program` on a machine.
    pub(super) fn command(&self, machine: usize, program: &OsStr) -> Command {
        let mut command = Command::new("nsenter");
        command.args(["--target", &self.holders[machine].pid().to_string(), "--net"]).arg(program);
        command
    }

    /// For each pair, drops what the first machine sends on the connections that it opens to the
    /// second. Connections that the second machine opens still work. If their packets were dropped
    /// too, TCP would miss its acknowledgements, and every cut would stop both directions.
    pub(super) fn cut(&mut self, pairs: &[(usize, usize)]) -> Result<()> {
        self.add_rules(pairs, &format!("ipproto tcp dport {SERVER_PORTS}"))
    }

    /// Drops all packets between the machines of each pair.
    pub(super) fn separate(&mut self, pairs: &[(usize, usize)]) -> Result<()> {
        let both: Vec<_> = pairs.iter().flat_map(|&(a, b)| [(a, b), (b, a)]).collect();
        self.add_rules(&both, "")
    }

    fn add_rules(&mut self, pairs: &[(usize, usize)], filter: &str) -> Result<()> {
        self.cuts += pairs.len();
        let rule = |&(from, to): &(usize, usize)| {
            format!(
                "ip rule add pref 100 from {} to {} {filter} lookup 100\n",
                host(from),
                host(to)
            )
        };
        shell(&pairs.iter().map(rule).collect::<String>())
    }

    /// Removes all cuts.
    pub(super) fn heal(&mut self) -> Result<()> {
        shell(&"ip rule delete pref 100\n".repeat(std::mem::take(&mut self.cuts)))
    }

    /// The number of packets that all cuts have dropped so far.
    pub(super) fn dropped(&self) -> Result<u64> {
        let text = output(Command::new("ip").args(["-json", "-stats", "link", "show", "sink"]))?;
        let devices: serde_json::Value = serde_json::from_str(&text)?;
        Ok(devices[0]["stats64"]["tx"]["packets"].as_u64().ok_or("ip shows no packet count")?)
    }
}
