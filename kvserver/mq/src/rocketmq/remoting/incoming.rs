//! Reads the requests of one connection. Memory is taken as bytes arrive, never for what a frame only
//! announces.

use super::code;
use super::command::Command;
use super::frame::{BODY_BYTES_MAX, PREFIX_BYTES, Prefix};
use crate::memory;
use flotilla_client::mq::{MqError, MqResult};
use flotilla_server::budget::{Account, Charge};
use std::time::Duration;
use tokio::io::{self, AsyncBufReadExt, AsyncRead, AsyncReadExt, BufReader};
use tokio::time::timeout;

/// As in RocketMQ, whose clients ask for routes every 30 s.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// For a frame from its first byte to its last, in either direction.
pub const FRAME_TIMEOUT: Duration = Duration::from_secs(30);
pub const LINGER_TIMEOUT: Duration = Duration::from_secs(5);
/// Of every request but a registration.
const PLAIN_BODY_BYTES_MAX: usize = 1 << 20;
/// What a request counts beside its bytes: its fields and its task.
const REQUEST_BYTES: usize = 4 << 10;
const CHUNK_BYTES: usize = 8 << 10;

pub type Reader = Box<dyn AsyncRead + Send + Sync + Unpin>;

pub struct Incoming(BufReader<Reader>);

pub struct Request {
    pub command: Command,
    /// Or why its body was skipped.
    pub memory: MqResult<Charge>,
}

impl Incoming {
    pub fn new(socket: Reader) -> Incoming {
        Incoming(BufReader::new(socket))
    }

    /// `None` when the connection is closed or idle. After an error no further frame can be found.
    pub async fn next(&mut self, account: &Account) -> MqResult<Option<Request>> {
        let Ok(Ok([_, ..])) = timeout(IDLE_TIMEOUT, self.0.fill_buf()).await else {
            return Ok(None);
        };
        let slow = |_| MqError::invalid(format!("the frame is not whole after {FRAME_TIMEOUT:?}"));
        timeout(FRAME_TIMEOUT, self.request(account)).await.map_err(slow)?.map(Some)
    }

    /// A socket that is closed with unread bytes is reset, and the peer may miss the last response.
    pub async fn linger(mut self) {
        let _ = timeout(LINGER_TIMEOUT, io::copy_buf(&mut self.0, &mut io::sink())).await;
    }

    async fn request(&mut self, account: &Account) -> MqResult<Request> {
        let mut prefix = [0; PREFIX_BYTES];
        self.0.read_exact(&mut prefix).await.map_err(truncated)?;
        let prefix = Prefix::decode(prefix)?;
        let Prefix { header_bytes, body_bytes, .. } = prefix;
        let mut memory = Ok(account.empty());
        let header = self.read(header_bytes, &mut memory).await?;
        let command = match &memory {
            Err(busy) if header.len() < header_bytes => return Err(busy.clone()),
            _ => prefix.decode_header(&header)?,
        };
        let limit = match command.code {
            code::REGISTER_BROKER => BODY_BYTES_MAX,
            _ => PLAIN_BODY_BYTES_MAX,
        };
        if body_bytes > limit {
            let message = format!("the body has {body_bytes} bytes: send at most {limit}");
            memory = Err(MqError::invalid(message));
        }
        let body = self.read(body_bytes, &mut memory).await?;
        charge(&mut memory, REQUEST_BYTES);
        Ok(Request { command: command.with_body(body), memory })
    }

    /// Without memory it keeps only the last chunk, which is all of an ordinary header.
    async fn read(&mut self, length: usize, memory: &mut MqResult<Charge>) -> MqResult<Vec<u8>> {
        let mut bytes = Vec::new();
        for done in (0..length).step_by(CHUNK_BYTES) {
            if memory.is_err() {
                bytes = Vec::new();
            }
            let (start, chunk) = (bytes.len(), CHUNK_BYTES.min(length - done));
            bytes.extend_from_slice(&[0; CHUNK_BYTES][..chunk]);
            self.0.read_exact(&mut bytes[start..]).await.map_err(truncated)?;
            charge(memory, chunk);
        }
        Ok(bytes)
    }
}

fn charge(memory: &mut MqResult<Charge>, bytes: usize) {
    if let Ok(Err(busy)) = memory.as_mut().map(|held| held.grow(bytes)) {
        *memory = Err(memory::busy(busy));
    }
}

fn truncated(error: io::Error) -> MqError {
    MqError::invalid(format!("the connection ended within a frame: {error}"))
}
