//! Reads the kernel's counters of all established TCP connections, as `ss -ti` does (sock_diag(7)).
//! That needs no privilege. The layouts are those of `linux/inet_diag.h` and `linux/tcp.h`.

use rustix::net::{self, AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink};
use std::io;
use std::net::IpAddr;
use std::time::Duration;

const HEADER_BYTES: usize = 16;
const REQUEST_BYTES: usize = HEADER_BYTES + 56;
/// Of `inet_diag_msg`, which the attributes follow.
const DESCRIPTION_BYTES: usize = 72;
/// The kernel sends no larger datagram.
const DATAGRAM_BYTES_MAX: usize = 32 << 10;
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const NLM_F_REQUEST_DUMP: u16 = 0x301;
const NLMSG_DONE: u16 = 3;
const INET_DIAG_INFO: u16 = 2;
const AF_INET: u8 = 2;
const AF_INET6: u8 = 10;
const IPPROTO_TCP: u8 = 6;
const TCPF_ESTABLISHED: u32 = 2;

/// Totals of one connection, in segments with data. They wrap around.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Counters {
    /// Sent and received.
    pub segments: u32,
    pub sent: u32,
    /// Sent again, except those that the other end has reported as duplicates.
    pub resent: u32,
    /// Received while an earlier one was missing.
    pub out_of_order: u32,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Socket {
    /// The kernel never uses it twice.
    pub id: u64,
    pub local: IpAddr,
    pub remote: IpAddr,
    pub counters: Counters,
    /// The smoothed round-trip time.
    pub round_trip: Duration,
    /// The shortest one of the last minutes.
    pub round_trip_min: Duration,
}

/// The connections of this network namespace. There are none before Linux 5.4, which lacks a counter.
pub(super) fn read() -> io::Result<Vec<Socket>> {
    let mut sockets = read_family(AF_INET)?;
    // A kernel may have no IPv6.
    sockets.extend(read_family(AF_INET6).unwrap_or_default());
    Ok(sockets)
}

fn read_family(family: u8) -> io::Result<Vec<Socket>> {
    // The kernel prepares each datagram during the call before, so no read has to wait.
    let (flags, protocol) =
        (SocketFlags::CLOEXEC | SocketFlags::NONBLOCK, Some(netlink::SOCK_DIAG));
    let kernel = net::socket_with(AddressFamily::NETLINK, SocketType::DGRAM, flags, protocol)?;
    net::send(&kernel, &request(family), SendFlags::empty())?;
    let (mut sockets, mut buffer) = (Vec::new(), vec![0; DATAGRAM_BYTES_MAX]);
    loop {
        let (length, _) = net::recv(&kernel, &mut buffer[..], RecvFlags::empty())?;
        let mut rest = &buffer[..length];
        while let Some(length) = field(rest, 0).map(|it| u32::from_ne_bytes(it) as usize) {
            match (field(rest, 4).map(u16::from_ne_bytes), rest.get(HEADER_BYTES..length)) {
                (Some(NLMSG_DONE), _) => return Ok(sockets),
                (Some(SOCK_DIAG_BY_FAMILY), Some(message)) => sockets.extend(parse(message)),
                _ => return Err(io::Error::other("the kernel does not list TCP connections")),
            }
            rest = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
        }
    }
}

fn request(family: u8) -> [u8; REQUEST_BYTES] {
    let mut request = [0; REQUEST_BYTES];
    request[..4].copy_from_slice(&(REQUEST_BYTES as u32).to_ne_bytes());
    request[4..6].copy_from_slice(&SOCK_DIAG_BY_FAMILY.to_ne_bytes());
    request[6..8].copy_from_slice(&NLM_F_REQUEST_DUMP.to_ne_bytes());
    request[16..19].copy_from_slice(&[family, IPPROTO_TCP, 1 << (INET_DIAG_INFO - 1)]);
    request[20..24].copy_from_slice(&TCPF_ESTABLISHED.to_ne_bytes());
    request
}

fn parse(message: &[u8]) -> Option<Socket> {
    let address = |offset| match *message.first()? {
        AF_INET => field::<4>(message, offset).map(IpAddr::from),
        _ => field::<16>(message, offset).map(|bytes| IpAddr::from(bytes).to_canonical()),
    };
    let info = tcp_info(message.get(DESCRIPTION_BYTES..)?)?;
    let [total_retrans, data_segs_in, data_segs_out, dsack_dups, rcv_ooopack] =
        [100, 152, 156, 216, 224].map(|offset| field(info, offset).map(u32::from_ne_bytes));
    let counters = Counters {
        segments: data_segs_in?.wrapping_add(data_segs_out?),
        sent: data_segs_out?,
        resent: total_retrans?.wrapping_sub(dsack_dups?),
        out_of_order: rcv_ooopack?,
    };
    let id = u64::from_ne_bytes(field(message, 44)?);
    let time =
        |offset| Some(Duration::from_micros(u32::from_ne_bytes(field(info, offset)?).into()));
    let (round_trip, round_trip_min) = (time(68)?, time(148)?);
    Some(Socket {
        id,
        local: address(8)?,
        remote: address(24)?,
        counters,
        round_trip,
        round_trip_min,
    })
}

fn tcp_info(mut attributes: &[u8]) -> Option<&[u8]> {
    loop {
        let length = usize::from(u16::from_ne_bytes(field(attributes, 0)?));
        let value = attributes.get(4..length)?;
        if u16::from_ne_bytes(field(attributes, 2)?) == INET_DIAG_INFO {
            return Some(value);
        }
        attributes = attributes.get(length.next_multiple_of(4)..)?;
    }
}

fn field<const N: usize>(bytes: &[u8], offset: usize) -> Option<[u8; N]> {
    bytes.get(offset..)?.first_chunk().copied()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{Read, Write};
    use std::net::{TcpListener, TcpStream};

    #[test]
    fn the_kernel_counts_the_segments_of_a_connection() {
        let listener = TcpListener::bind("127.83.1.9:0").unwrap();
        let address = listener.local_addr().unwrap();
        let mut sender = TcpStream::connect(address).unwrap();
        let mut receiver = listener.accept().unwrap().0;
        for _ in 0..5 {
            sender.write_all(b"x").unwrap();
            receiver.read_exact(&mut [0]).unwrap();
        }
        // A list can miss a connection while others come and go.
        let mut sockets = (0..10).flat_map(|_| read().unwrap());
        let Socket { counters, round_trip, round_trip_min, .. } =
            sockets.find(|it| it.remote == address.ip()).unwrap();
        assert!(!round_trip.is_zero() && round_trip_min <= round_trip, "{round_trip:?}");
        assert!((5..20).contains(&counters.segments) && counters.out_of_order == 0, "{counters:?}");
    }
}
