//! Calls a broker, a name server or a controller.

use super::command::{Command, ONEWAY_FLAG, RESPONSE_FLAG};
use super::dial::{self, Socket};
use super::frame::{BODY_BYTES_MAX, PREFIX_BYTES, Prefix};
use crate::context::Context;
use crate::{Settings, memory};
use flotilla_client::mq::{MqError, MqResult, pb};
use flotilla_server::budget::Budget;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader};

/// A smaller body is not charged to the memory budget.
const CHARGED_BYTES_MIN: usize = 64 << 10;

/// Every error is *unavailable*, though the peer may have acted, and makes the connection useless.
pub struct Connection {
    socket: BufReader<Box<dyn Socket>>,
    address: String,
    timeout: Duration,
    opaque: i32,
    credentials: Option<pb::BrokerCredentials>,
    /// That of the node which has opened it.
    budget: Option<Arc<Budget>>,
}

/// One call on a connection of its own.
pub async fn call(address: &str, request: Command, timeout: Duration) -> MqResult<Command> {
    Connection::open(address, timeout).await?.call(request).await
}

/// One request that gets no response, on a connection of its own.
pub async fn send_oneway(address: &str, request: Command, timeout: Duration) -> MqResult<()> {
    Connection::open(address, timeout).await?.send_oneway(request).await
}

/// Sends a broker one request that gets no response, with the TLS of `settings`.
pub(crate) async fn notify(
    settings: &Settings,
    address: &str,
    request: Command,
    timeout: Duration,
) -> MqResult<()> {
    let mut connection = Connection::open_with(address, timeout, settings).await?;
    connection.send_oneway(request).await?;
    // A TLS server sends session tickets. If they are unread at the close, the connection is reset,
    // and the broker can lose the request.
    if settings.rocketmq_broker_tls_dir.is_some() || settings.rocketmq_broker_tls_ca.is_some() {
        let closed = async {
            connection.socket.shutdown().await?;
            tokio::io::copy_buf(&mut connection.socket, &mut tokio::io::sink()).await
        };
        let _ = tokio::time::timeout(timeout, closed).await;
    }
    Ok(())
}

impl Connection {
    /// `timeout` is for connecting, and later for each request and each response.
    pub async fn open(address: &str, timeout: Duration) -> MqResult<Connection> {
        Connection::open_with(address, timeout, &Settings::default()).await
    }

    /// The same with TLS, if `settings` have files for the connections to brokers.
    pub async fn open_with(
        address: &str,
        timeout: Duration,
        settings: &Settings,
    ) -> MqResult<Connection> {
        let socket = within(address, timeout, dial::connect(address, settings)).await?;
        let (socket, address) = (BufReader::new(socket), address.to_owned());
        Ok(Connection { socket, address, timeout, opaque: 0, credentials: None, budget: None })
    }

    /// The same for a broker. Every request is signed with `credentials`, or else with those of
    /// `settings`, if there are any.
    pub async fn open_broker(
        address: &str,
        timeout: Duration,
        settings: &Settings,
        credentials: Option<&pb::BrokerCredentials>,
    ) -> MqResult<Connection> {
        let credentials = match credentials {
            Some(given) => Some(given.clone()),
            None => settings.broker_credentials().map_err(MqError::unavailable)?,
        };
        Ok(Connection { credentials, ..Connection::open_with(address, timeout, settings).await? })
    }

    /// From now on large responses count against the memory budget of `context`.
    pub(crate) fn charged_to(self, context: &Context) -> Connection {
        Connection { budget: Some(Arc::clone(context.budget())), ..self }
    }

    /// The response, whatever its code. No other request may be under way.
    pub async fn call(&mut self, request: Command) -> MqResult<Command> {
        self.send(request).await?;
        self.receive().await
    }

    pub async fn send_oneway(&mut self, request: Command) -> MqResult<()> {
        self.send(Command { flag: ONEWAY_FLAG, ..request }).await.map(drop)
    }

    /// Returns the `opaque` that the response will have.
    pub async fn send(&mut self, request: Command) -> MqResult<i32> {
        self.opaque = self.opaque.wrapping_add(1);
        let request = match &self.credentials {
            Some(credentials) => request.signed(credentials),
            None => request,
        };
        let frame = Command { opaque: self.opaque, ..request }.encode();
        let sent = async {
            self.socket.write_all(&frame).await?;
            self.socket.flush().await
        };
        within(&self.address, self.timeout, sent).await?;
        Ok(self.opaque)
    }

    /// The next response. The peer's own requests are skipped.
    pub async fn receive(&mut self) -> MqResult<Command> {
        let response = async {
            loop {
                let command = Command::read_within(&mut self.socket, self.budget.as_ref()).await?;
                if command.flag & RESPONSE_FLAG != 0 {
                    return Ok(command);
                }
            }
        };
        within(&self.address, self.timeout, response).await
    }
}

impl Command {
    /// Reads one frame, and nothing behind it.
    pub async fn read(socket: &mut (impl AsyncReadExt + Unpin)) -> io::Result<Command> {
        Command::read_within(socket, None).await
    }

    async fn read_within(
        socket: &mut (impl AsyncReadExt + Unpin),
        budget: Option<&Arc<Budget>>,
    ) -> io::Result<Command> {
        let damaged = |error: MqError| io::Error::other(error.message);
        let mut prefix = [0; PREFIX_BYTES];
        socket.read_exact(&mut prefix).await?;
        let prefix = Prefix::decode(prefix).ok().filter(|p| p.body_bytes <= BODY_BYTES_MAX);
        let prefix = prefix.ok_or_else(|| {
            io::Error::other(format!("it sends no RocketMQ frame of up to {BODY_BYTES_MAX} bytes"))
        })?;
        let budget = budget.filter(|_| prefix.body_bytes >= CHARGED_BYTES_MIN);
        let charge = budget.map(|budget| memory::for_answer(budget, prefix.body_bytes));
        let charge = charge.transpose().map_err(damaged)?;
        let (mut header, mut body) = (vec![0; prefix.header_bytes], vec![0; prefix.body_bytes]);
        socket.read_exact(&mut header).await?;
        socket.read_exact(&mut body).await?;
        let body = match charge {
            Some(charge) => charge.attach(body.into()),
            None => body.into(),
        };
        Ok(prefix.decode_header(&header).map_err(damaged)?.with_body(body))
    }
}

async fn within<T>(
    address: &str,
    limit: Duration,
    step: impl Future<Output = io::Result<T>>,
) -> MqResult<T> {
    match tokio::time::timeout(limit, step).await {
        Ok(ended) => ended.map_err(|error| MqError::unavailable(format!("{address}: {error}"))),
        Err(_) => Err(MqError::unavailable(format!("{address}: no answer within {limit:?}"))),
    }
}
