//! The PROXY protocol, versions 1 and 2: a load balancer names the client before the client's
//! first byte. Roles can depend on that address, so only configured networks may send a header.

use ppp::{v1, v2};
use std::io;
use std::net::SocketAddr;
use tokio::io::{AsyncRead, AsyncReadExt};

/// The limit of the specification.
const V1_BYTES_MAX: usize = 107;
/// The signature, the command, the address family, and the length of the rest.
const V2_PREFIX_BYTES: usize = 16;
/// Load balancers add a few short fields to the addresses.
const V2_REST_BYTES_MAX: usize = 4 << 10;

/// Whether a header starts with this byte. No valid frame does: its length would be too large.
pub fn starts_header(byte: u8) -> bool {
    matches!(byte, b'P' | b'\r')
}

/// Reads one header, and nothing after it. Returns the client's address. A load balancer's own
/// connection, such as a health check, has none.
pub async fn read(socket: &mut (impl AsyncRead + Unpin)) -> io::Result<Option<SocketAddr>> {
    let mut bytes = vec![socket.read_u8().await?];
    if bytes[0] == b'P' {
        while !bytes.ends_with(b"\n") && bytes.len() < V1_BYTES_MAX {
            bytes.push(socket.read_u8().await?);
        }
        return Ok(match v1::Header::try_from(&bytes[..]).map_err(invalid)?.addresses {
            v1::Addresses::Tcp4(it) => Some((it.source_address, it.source_port).into()),
            v1::Addresses::Tcp6(it) => Some((it.source_address, it.source_port).into()),
            v1::Addresses::Unknown => None,
        });
    }
    bytes.resize(V2_PREFIX_BYTES, 0);
    socket.read_exact(&mut bytes[1..]).await?;
    let rest = usize::from(u16::from_be_bytes([bytes[14], bytes[15]]));
    if rest > V2_REST_BYTES_MAX {
        return Err(invalid(format!("it is longer than {V2_REST_BYTES_MAX} bytes")));
    }
    bytes.resize(V2_PREFIX_BYTES + rest, 0);
    socket.read_exact(&mut bytes[V2_PREFIX_BYTES..]).await?;
    let header = v2::Header::try_from(&bytes[..]).map_err(invalid)?;
    Ok(match header.addresses {
        _ if header.command == v2::Command::Local => None,
        v2::Addresses::IPv4(it) => Some((it.source_address, it.source_port).into()),
        v2::Addresses::IPv6(it) => Some((it.source_address, it.source_port).into()),
        v2::Addresses::Unspecified | v2::Addresses::Unix(_) => None,
    })
}

fn invalid(why: impl std::fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("invalid PROXY header: {why}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn v2(command: u8, length: u16) -> Vec<u8> {
        let addresses = [192, 0, 2, 1, 192, 0, 2, 2, 0x9c, 0x40, 0x26, 0x94];
        [v2::PROTOCOL_PREFIX, &[command, 0x11], &length.to_be_bytes(), &addresses].concat()
    }

    #[tokio::test]
    async fn a_header_names_the_client_and_the_next_byte_stays_unread() {
        for (header, client) in [
            (b"PROXY TCP4 192.0.2.1 192.0.2.2 40000 9876\r\n".to_vec(), Some("192.0.2.1:40000")),
            (b"PROXY TCP6 2001:db8::1 ::1 40000 9876\r\n".to_vec(), Some("[2001:db8::1]:40000")),
            (b"PROXY UNKNOWN\r\n".to_vec(), None),
            (v2(0x21, 12), Some("192.0.2.1:40000")),
            (v2(0x20, 12), None),
        ] {
            assert!(starts_header(header[0]));
            let bytes = [&header[..], b"next"].concat();
            let mut rest = &bytes[..];
            assert_eq!(read(&mut rest).await.unwrap(), client.map(|it| it.parse().unwrap()));
            assert_eq!(rest, b"next");
        }
    }

    #[tokio::test]
    async fn a_damaged_or_long_header_is_rejected() {
        let text = [&b"PROXY TCP4 a b 1 2\r\n"[..], b"POST / HTTP/1.1\r\n", &[b'P'; 500]];
        for header in text.map(<[u8]>::to_vec).into_iter().chain([v2(0x21, 4), v2(0x21, 60_000)]) {
            let error = read(&mut &header[..]).await.unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::InvalidData, "{header:?}");
        }
    }
}
