//! Opens connections to RocketMQ's brokers and name servers, with TLS if the settings say so.
//!
//! These servers are not nodes, so their certificates are verified by host name or IP address.
//! Connections are rare, and each reads the files again.

use crate::Settings;
use std::io;
use std::sync::Arc;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::ServerName;

/// A connection with or without TLS. Bytes can stay buffered until a flush.
pub trait Socket: AsyncRead + AsyncWrite + Send + Sync + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Sync + Unpin> Socket for T {}

pub async fn connect(address: &str, settings: &Settings) -> io::Result<Box<dyn Socket>> {
    let config = settings.broker_tls().map_err(io::Error::other)?;
    let socket = TcpStream::connect(address).await?;
    let _ = socket.set_nodelay(true);
    let Some(config) = config else { return Ok(Box::new(socket)) };
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
    let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
    match TlsConnector::from(Arc::new(config)).connect(name, socket).await {
        Ok(stream) => Ok(Box::new(stream)),
        Err(error) => Err(io::Error::other(format!("the TLS handshake failed: {error}"))),
    }
}
