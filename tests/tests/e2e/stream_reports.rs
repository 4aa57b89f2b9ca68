//! Faults that users have reported for the message streams and the read confirmations of other systems.

use bytes::Bytes;
use flotilla_client::pb;
use flotilla_harness::cluster::{Cluster, Options};
use flotilla_harness::{http, wait};
use futures::future::try_join_all;
use h2::client::SendRequest;
use h2::{RecvStream, SendStream};
use prost::Message;
use serde_json::Value;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use tonic::codegen::http::Request;
use tonic::{Code, Status};

const WAIT_MAX: Duration = Duration::from_secs(60);
/// Of a gRPC message: whether it is compressed, and its length.
const PREFIX_BYTES: usize = 5;

fn framed(flag: u8, content: &[u8]) -> Vec<u8> {
    [&[flag][..], &(content.len() as u32).to_be_bytes(), content].concat()
}

/// A cluster of one store, whose leader cannot change, and an HTTP/2 connection to it.
struct Store {
    cluster: Cluster,
    region: pb::Region,
    connection: SendRequest<Bytes>,
}

impl Store {
    async fn start() -> Store {
        let cluster = Cluster::start(Options { stores: 1, regions: 1, ..Options::default() }).await;
        let client = cluster.client().await.with_timeout(WAIT_MAX);
        client.put("ready", "1").await.unwrap();
        let region = client.routes().await.unwrap().regions.pop().expect("a region");
        let socket = TcpStream::connect(cluster.store_address(0)).await.unwrap();
        let (connection, driver) = h2::client::handshake(socket).await.unwrap();
        tokio::spawn(driver);
        Store { cluster, region, connection }
    }

    /// A gRPC message with one put.
    fn put(&self, id: u64, key: &str, value_bytes: usize) -> Vec<u8> {
        let value = Some(Bytes::from(vec![b'v'; value_bytes]));
        let write = pb::Write { key: key.to_owned().into(), value, update: None };
        let writes = pb::WriteBatch { writes: vec![write] }.encode_to_vec().into();
        let (region, epoch) = (self.region.region, self.region.epoch);
        let request = pb::Request { id, region, epoch, writes, ..Default::default() };
        framed(0, &pb::RequestFrame { requests: vec![request] }.encode_to_vec())
    }

    async fn open(&self) -> RawStream {
        let head = Request::post("http://localhost/flotilla.kv.v1.Kv/Stream");
        let head = head.header("content-type", "application/grpc").header("te", "trailers");
        let mut connection = self.connection.clone().ready().await.unwrap();
        let (response, request) = connection.send_request(head.body(()).unwrap(), false).unwrap();
        let response = timeout(WAIT_MAX, response).await.expect("headers").unwrap().into_body();
        RawStream { request, response, unread: Vec::new() }
    }
}

/// A call of `Kv.Stream` whose DATA frames the test chooses.
struct RawStream {
    request: SendStream<Bytes>,
    response: RecvStream,
    unread: Vec<u8>,
}

impl RawStream {
    fn send(&mut self, bytes: &[u8]) {
        self.request.send_data(Bytes::copy_from_slice(bytes), false).unwrap();
    }

    /// Returns `false` after the last DATA frame.
    async fn receive(&mut self) -> bool {
        let data = timeout(WAIT_MAX, self.response.data()).await.expect("data or an end");
        let Some(data) = data.transpose().unwrap() else { return false };
        self.response.flow_control().release_capacity(data.len()).unwrap();
        self.unread.extend_from_slice(&data);
        true
    }

    fn take_frame(&mut self) -> Option<pb::ResponseFrame> {
        let [_, length @ ..] = *self.unread.first_chunk::<PREFIX_BYTES>()?;
        let end = PREFIX_BYTES + u32::from_be_bytes(length) as usize;
        let frame = pb::ResponseFrame::decode(self.unread.get(PREFIX_BYTES..end)?).unwrap();
        self.unread.drain(..end);
        Some(frame)
    }

    /// Each put with one of these ids must be answered once, and be applied in the order of the ids.
    async fn expect_written(&mut self, ids: std::ops::Range<u64>) {
        let ids: Vec<u64> = ids.collect();
        let mut responses: Vec<pb::Response> = Vec::new();
        while responses.len() < ids.len() {
            match self.take_frame() {
                Some(frame) => responses.extend(frame.responses),
                None => assert!(self.receive().await, "the stream has ended"),
            }
        }
        assert!(responses.iter().all(|response| response.error.is_none()), "{responses:?}");
        responses.sort_by_key(|response| response.revision);
        assert_eq!(responses.iter().map(|response| response.id).collect::<Vec<_>>(), ids);
    }

    async fn status(&mut self) -> Status {
        while self.receive().await {}
        let trailers = self.response.trailers().await.unwrap().expect("trailers");
        Status::from_header_map(&trailers).expect("a status")
    }
}

/// <https://github.com/dialohq/ocaml-grpc/pull/33>
/// Of several messages in one read, only the first was handled until more data came.
async fn joined_messages_are_answered_without_more_input(store: &Store) {
    let mut stream = store.open().await;
    // The store joins up to 64 requests, from messages of up to 2 KiB.
    for count in [2, 63, 64, 65, 200] {
        let message = |id: u64| store.put(id, "joined", if id == 100 { 3_000 } else { 1 });
        stream.send(&(0..count).flat_map(message).collect::<Vec<u8>>());
        stream.expect_written(0..count).await;
    }
}

/// <https://github.com/linkerd/linkerd/issues/953>
/// A message could be read only if it filled exactly one DATA frame.
async fn a_data_frame_may_end_anywhere(store: &Store) {
    let mut stream = store.open().await;
    let (whole, split) = (store.put(0, "split", 1), store.put(1, "split", 1));
    for at in 1..split.len() {
        stream.send(&[&whole[..], &split[..at]].concat());
        stream.expect_written(0..1).await;
        stream.send(&[&split[at..], &store.put(2, "split", 1)[..]].concat());
        stream.expect_written(1..3).await;
    }
}

/// <https://github.com/grpc/grpc-go/issues/259>
/// An empty DATA frame was taken for the end of the stream.
async fn empty_frames_and_messages_end_nothing(store: &Store) {
    let mut stream = store.open().await;
    stream.send(&[]);
    stream.send(&framed(0, &[]));
    stream.send(&[store.put(0, "empty", 0), framed(0, &[]), store.put(1, "empty", 0)].concat());
    stream.expect_written(0..2).await;
    stream.request.send_data(Bytes::new(), true).unwrap();
    assert_eq!(stream.status().await.code(), Code::Ok);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_do_not_depend_on_data_frames() {
    let mut store = Store::start().await;
    joined_messages_are_answered_without_more_input(&store).await;
    a_data_frame_may_end_anywhere(&store).await;
    empty_frames_and_messages_end_nothing(&store).await;
    store.cluster.assert_running();
}

/// <https://github.com/grpc/grpc/issues/14176>
/// A server executed messages that were marked as compressed in a call without an encoding.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_bad_message_behind_a_good_one_ends_only_its_stream() {
    let mut store = Store::start().await;
    let client = store.cluster.client().await.with_timeout(WAIT_MAX);
    let message = store.put(1, "bad", 1);
    let content = &message[PREFIX_BYTES..];
    // Together, the two halves would be a valid message.
    let halves = [framed(0, &content[..9]), framed(0, &content[9..])].concat();
    for bad in [framed(1, content), framed(1, &[]), framed(0, &[0xff; 3]), halves] {
        let mut stream = store.open().await;
        stream.send(&[store.put(0, "before", 1), bad, store.put(2, "after", 1)].concat());
        let status = stream.status().await;
        assert_eq!(status.code(), Code::Internal, "{status:?}");

        let mut next = store.open().await;
        next.send(&store.put(0, "next", 1));
        next.expect_written(0..1).await;
        for key in ["bad", "after"] {
            assert!(!client.get(key).await.unwrap().found(), "{key} after {status:?}");
        }
    }
    store.cluster.assert_running();
}

/// <https://github.com/vacp2p/nim-libp2p/pull/11>
/// A hand-written encoder left one byte for a length that needed two.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn puts_keep_their_bytes_where_a_length_needs_another_byte() {
    let store = Store::start().await;
    let client = store.cluster.client().await.with_timeout(WAIT_MAX);
    let mut records: Vec<(Bytes, Bytes)> = Vec::new();
    for key_bytes in [8_usize, 123, 128] {
        for value_bytes in (0..3_usize).chain(110..130).chain(16_368..16_386) {
            let key = format!("{value_bytes:k<key_bytes$}");
            let value: Vec<u8> = (0..value_bytes).map(|at| (at + key_bytes) as u8).collect();
            records.push((key.into(), value.into()));
        }
    }
    let puts = records.iter().map(|(key, value)| client.put(key.clone(), value.clone()));
    try_join_all(puts).await.unwrap();
    let gets = records.iter().map(|(key, _)| client.get(key.clone()));
    let found = try_join_all(gets).await.unwrap();
    for ((key, value), got) in records.iter().zip(found) {
        assert!(got.value.as_ref() == Some(value), "another value of {key:?}");
    }
}

/// A log index of the only replica in the store at `address`.
fn log_index(address: &str, name: &str) -> Option<u64> {
    let (_, page) = http::get(address, "/status").ok()?;
    let status: Value = serde_json::from_str(&page).ok()?;
    status["regions"][0][name].as_u64()
}

/// <https://github.com/etcd-io/etcd/issues/13951>
/// A leader repeated a lost append only when it had another proposal.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_append_is_repeated_while_only_reads_flow() {
    let mut cluster = Cluster::start(Options { regions: 1, ..Options::separate() }).await;
    let client = cluster.client().await.with_timeout(WAIT_MAX);
    client.put("key", "1").await.unwrap();
    let leader = cluster.leader_of("key").await;
    let follower = (leader + 1) % 3;
    let reader = client.clone();
    let reads = tokio::spawn(async move {
        while reader.get("key").await.is_ok() {
            sleep(Duration::from_millis(2)).await;
        }
    });

    // The append waits in the follower's socket, and is lost with the process.
    client.put("key", "2").await.unwrap();
    cluster.store(follower).pause();
    client.put("key", "3").await.unwrap();
    cluster.kill_store(follower);
    let (ahead, behind) = (cluster.store_address(leader), cluster.store_address(follower));
    let last = wait::until(WAIT_MAX, || log_index(&ahead, "last_index")).unwrap();
    cluster.start_store(follower);
    let has_applied = || log_index(&behind, "applied") >= Some(last);
    wait::until(WAIT_MAX, has_applied).expect("a follower that catches up");

    assert!(!reads.is_finished(), "a read has failed");
    reads.abort();
    cluster.assert_running();
}
