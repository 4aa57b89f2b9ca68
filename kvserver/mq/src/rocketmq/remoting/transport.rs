//! What precedes the first frame of an accepted connection: a PROXY header, and a TLS handshake.
//! The first byte tells them from a frame, as in RocketMQ's own servers.

use super::incoming::{FRAME_TIMEOUT, IDLE_TIMEOUT};
use super::proxy;
use crate::Settings;
use crate::port_settings::{Networks, TlsMode};
use flotilla_client::mq::{MqError, MqResult};
use flotilla_server::peer::Peer;
use flotilla_server::tls::{self, ServerTls};
use futures::FutureExt;
use futures::future::{BoxFuture, pending};
use std::net::SocketAddr;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// The first byte of a TLS handshake.
const TLS_HANDSHAKE: u8 = 0x16;

pub type Reader = Box<dyn AsyncRead + Send + Sync + Unpin>;
/// With TLS, bytes can stay buffered until a flush.
pub type Writer = Box<dyn AsyncWrite + Send + Sync + Unpin>;

/// How a port opens its connections.
pub struct Transport {
    tls: Option<&'static ServerTls>,
    requires_tls: bool,
    proxies: Option<Networks>,
}

/// A connection whose next byte belongs to a frame.
pub struct Opened {
    pub reader: Reader,
    pub writer: Writer,
    pub peer: Peer,
    /// Resolves when the client's certificate has expired, or its CA is not trusted any more.
    pub untrusted: BoxFuture<'static, ()>,
}

impl Transport {
    pub fn new(settings: &Settings) -> MqResult<Transport> {
        let mode = settings.rocketmq_tls_mode;
        let tls = tls::server().filter(|_| mode != Some(TlsMode::Off));
        if tls.is_none() && mode.is_some_and(|mode| mode != TlsMode::Off) {
            return Err(MqError::refused(
                "--rocketmq-tls-mode needs a certificate: give --tls-dir",
            ));
        }
        let proxies = settings.rocketmq_proxy_networks.clone();
        Ok(Transport { tls, requires_tls: mode == Some(TlsMode::Require), proxies })
    }

    /// `None` if the client closes the connection or stays idle, as a health check does.
    pub async fn open(
        &self,
        mut socket: TcpStream,
        mut address: SocketAddr,
    ) -> MqResult<Option<Opened>> {
        let _ = socket.set_nodelay(true);
        let Some(mut first) = first_byte(&socket).await else { return Ok(None) };
        let is_proxy = self.proxies.as_ref().is_some_and(|proxies| proxies.contains(address.ip()));
        if is_proxy && proxy::starts_header(first) {
            let client = timeout(FRAME_TIMEOUT, proxy::read(&mut socket)).await;
            let client = client.map_err(|_| MqError::invalid("the PROXY header is incomplete"))?;
            let client = client.map_err(|error| MqError::invalid(error.to_string()))?;
            address = client.unwrap_or(address);
            let Some(next) = first_byte(&socket).await else { return Ok(None) };
            first = next;
        }
        if let Some(tls) = self.tls.filter(|_| first == TLS_HANDSHAKE) {
            // The handshake logs and counts its own failures.
            let Ok((stream, peer)) = tls.handshake(socket, address).await else { return Ok(None) };
            let untrusted = tls.until_untrusted(&stream).boxed();
            let (reader, writer) = tokio::io::split(stream);
            let (reader, writer) = (Box::new(reader), Box::new(writer));
            return Ok(Some(Opened { reader, writer, peer, untrusted }));
        }
        if self.requires_tls {
            return Err(MqError::refused("this port requires TLS: set tls.enable=true"));
        }
        let (reader, writer) = socket.into_split();
        let (reader, writer) = (Box::new(reader), Box::new(writer));
        let peer = Peer { address, tls: false, certified: None };
        Ok(Some(Opened { reader, writer, peer, untrusted: pending().boxed() }))
    }
}

async fn first_byte(socket: &TcpStream) -> Option<u8> {
    let mut byte = [0];
    let peeked = timeout(IDLE_TIMEOUT, socket.peek(&mut byte)).await;
    matches!(peeked, Ok(Ok(1))).then_some(byte[0])
}
