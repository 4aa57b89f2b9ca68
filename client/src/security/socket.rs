//! What the dialer needs to know about TLS, also when the Cargo feature `tls` is off.

use std::any::Any;
use std::error::Error;
use std::fmt::Debug;
use std::io;

use futures::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

/// The first bytes that a client sends on every HTTP/2 connection.
pub(crate) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// A connection with or without TLS.
pub(crate) trait Socket: AsyncRead + AsyncWrite + Any + Debug + Send + Sync + Unpin {}

impl<T: AsyncRead + AsyncWrite + Any + Debug + Send + Sync + Unpin> Socket for T {}

/// The client's side of TLS.
pub(crate) trait Handshake: Send + Sync {
    /// Runs the handshake, sends the [`PREFACE`], and waits until the server answers it.
    fn run(&self, stream: TcpStream) -> BoxFuture<'_, io::Result<Box<dyn Socket>>>;
}

/// A handshake has failed because of a certificate or a setting. A retry fails in the same way.
#[derive(Debug, thiserror::Error)]
#[error("TLS handshake failed: {0}")]
pub(super) struct TlsError(pub(super) String);

/// Whether `error` or one of its causes is a [`TlsError`].
pub(crate) fn is_tls_error(error: &(dyn Error + 'static)) -> bool {
    std::iter::successors(Some(error), |&cause| cause.source())
        .filter_map(|cause| cause.downcast_ref::<io::Error>()?.get_ref())
        .any(|inner| inner.is::<TlsError>())
}
