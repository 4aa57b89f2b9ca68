//! Reads the stored state that no command shows, such as the first result of a repeated transaction.
//! It sends recorded requests, and compares the answers byte for byte.

use bytes::{Buf, BufMut, Bytes};
use flotilla_harness::wait::until_async;
use futures::stream;
use std::time::Duration;
use tonic::client::Grpc;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::transport::Endpoint;
use tonic::{Request, Status};

/// Servers answer at once, but for an election at the start.
const ANSWER_MAX: Duration = Duration::from_secs(30);

/// Messages as they are on the wire.
#[derive(Clone, Copy, Default)]
struct RawCodec;

impl Codec for RawCodec {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = RawCodec;
    type Decoder = RawCodec;
    fn encoder(&mut self) -> RawCodec {
        RawCodec
    }
    fn decoder(&mut self) -> RawCodec {
        RawCodec
    }
}

impl Encoder for RawCodec {
    type Item = Bytes;
    type Error = Status;
    fn encode(&mut self, message: Bytes, to: &mut EncodeBuf<'_>) -> Result<(), Status> {
        to.put(message);
        Ok(())
    }
}

impl Decoder for RawCodec {
    type Item = Bytes;
    type Error = Status;
    fn decode(&mut self, from: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(from.copy_to_bytes(from.remaining())))
    }
}

/// The first message of the answer, in hexadecimal as in the list.
async fn ask(address: &str, call: &str, message: &Bytes) -> Result<String, Status> {
    let channel = Endpoint::from_shared(format!("http://{address}")).expect("an address");
    let mut server = Grpc::new(channel.connect_lazy());
    server.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
    let package = if call.contains('.') { "" } else { "kv.v1." };
    let path = format!("/flotilla.{package}{call}").parse().expect("a path");
    let request = Request::new(stream::iter([message.clone()]));
    let mut answers = server.streaming(request, path, RawCodec).await?.into_inner();
    let answer = answers.message().await?.ok_or_else(|| Status::internal("no message"))?;
    let digits: String = answer.iter().map(|byte| format!("{byte:02x}")).collect();
    Ok(if digits.is_empty() { "-".to_owned() } else { digits })
}

fn bytes(digits: &str) -> Bytes {
    let pairs = (0..digits.len() / 2).map(|at| &digits[2 * at..2 * at + 2]);
    pairs.map(|pair| u8::from_str_radix(pair, 16).expect("hexadecimal")).collect()
}

/// Sends each request of `list` to `servers` until one of them gives the recorded answer.
pub(super) async fn replay(list: &str, servers: &[String]) {
    for line in list.lines().filter(|line| !line.starts_with('#')) {
        let [call, request, expected] = line.split(' ').collect::<Vec<_>>()[..] else {
            panic!("not three words: {line}");
        };
        let is_expected = |answer: &str| match expected.strip_suffix('*') {
            Some(beginning) => answer.starts_with(beginning),
            None => answer == expected,
        };
        // One of the servers leads the group, or is placement; the others refuse.
        let answered = until_async(ANSWER_MAX, async || {
            let mut answers = Vec::new();
            for server in servers {
                match ask(server, call, &bytes(request)).await {
                    Ok(answer) if is_expected(&answer) => return Ok(()),
                    other => answers.push(other),
                }
            }
            Err(format!("{line}\n{answers:?}"))
        });
        answered.await.unwrap();
    }
}
