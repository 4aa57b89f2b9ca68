//! The handle through which the metadata services are called.

use std::any::Any;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use prost::Message;

use super::remote::Remote;
use super::{Call, Effect, MESSAGE_BYTES_MAX, Method, MqError, MqResult, MqStream, Transport, pb};
use crate::observer::{CallReport, Observer, observed};
use crate::{Client, Credentials};

/// Outlasts a silent server and an election.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Of `fixed64 call_id = 1000`.
const CALL_ID_TAG: [u8; 2] = [0xc1, 0x3e];

/// Calls the metadata services. Cheap to clone.
///
/// It stays with one server while that answers, and then tries the others until the call's deadline.
/// A write whose answer is lost is repeated only if its method is idempotent.
#[derive(Clone)]
pub struct MqClient {
    transport: Arc<dyn Transport>,
    timeout: Duration,
    observer: Observer,
    committer: Arc<Committer>,
}

/// Numbers the commits of a client and its clones, so that a server recognizes one that is late.
struct Committer {
    id: u64,
    last_sequence: AtomicU64,
}

impl Committer {
    fn number(&self, request: &mut dyn Any) {
        let number = |commit: &mut pb::CommitOffsetsRequest| {
            if commit.committer == 0 {
                commit.committer = self.id;
                commit.sequence = self.last_sequence.fetch_add(1, Ordering::Relaxed) + 1;
            }
        };
        if let Some(many) = request.downcast_mut::<pb::CommitGroupsRequest>() {
            many.commits.iter_mut().for_each(number);
        } else if let Some(commit) = request.downcast_mut() {
            number(commit);
        }
    }
}

impl MqClient {
    /// Uses the stores of the cluster that has a placement member or store at one of `addresses`.
    pub async fn connect<A: AsRef<str>>(addresses: &[A]) -> MqResult<MqClient> {
        MqClient::of(Client::connect(addresses).await?).await
    }

    /// Uses the stores of the cluster of `client`, with its credentials, relays and observer. The
    /// [connection state](Client::connection_state) of `client` covers these calls too.
    pub async fn of(client: Client) -> MqResult<MqClient> {
        let observer = client.observer().clone();
        let transport = Arc::new(Remote::discover(client).await?);
        Ok(MqClient { observer, ..MqClient::with_transport(transport) })
    }

    /// Uses only these stores or mqgates, the first one first. Needs a tokio runtime.
    pub fn at<A: AsRef<str>>(servers: &[A]) -> MqResult<MqClient> {
        MqClient::at_cluster(servers, None)
    }

    /// The same, but a server of another Flotilla cluster than `id` counts as unavailable.
    pub fn at_cluster<A: AsRef<str>>(servers: &[A], id: Option<&str>) -> MqResult<MqClient> {
        MqClient::at_with(servers, id, Credentials::process_default())
    }

    /// The same, with `credentials` instead of the default ones of the process.
    pub fn at_with<A: AsRef<str>>(
        servers: &[A],
        id: Option<&str>,
        credentials: Credentials,
    ) -> MqResult<MqClient> {
        let servers = servers.iter().map(|address| address.as_ref().to_owned()).collect();
        Ok(MqClient::with_transport(Arc::new(Remote::fixed(servers, id, credentials)?)))
    }

    #[doc(hidden)]
    pub fn with_transport(transport: Arc<dyn Transport>) -> MqClient {
        let id = rand::random_range(1..=u64::MAX);
        let committer = Arc::new(Committer { id, last_sequence: AtomicU64::new(0) });
        MqClient { transport, timeout: TIMEOUT, observer: Observer::default(), committer }
    }

    /// A handle whose calls have this deadline in place of 10 s.
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> MqClient {
        MqClient { timeout: timeout.min(Duration::from_secs(365 * 86_400)), ..self.clone() }
    }

    /// A handle with this [observer](crate::ClientBuilder::observer). A call that streams is reported
    /// when its stream is open.
    #[must_use]
    pub fn with_observer(
        &self,
        observer: impl Fn(&CallReport) + Send + Sync + 'static,
    ) -> MqClient {
        MqClient { observer: Observer::new(observer), ..self.clone() }
    }

    pub(super) fn observer(&self) -> &Observer {
        &self.observer
    }

    pub(super) async fn unary<M: Method>(&self, mut request: M) -> MqResult<M::Response> {
        self.committer.number(&mut request);
        let response = observed!(self, M::NAME, self.first_response(self.encode(request, false)));
        let response: M::Response = decode(response)?;
        check_masters(&response)?;
        Ok(response)
    }

    pub(super) async fn stream<M: Method>(&self, request: M) -> MqResult<MqStream<M::Response>> {
        let call = self.encode(request, true);
        let responses = observed!(self, M::NAME, { self.transport.call(call?).await });
        Ok(responses?.map(decode).boxed())
    }

    async fn first_response(&self, call: MqResult<Call>) -> MqResult<Bytes> {
        let response = self.transport.call(call?).await?.next().await;
        response.unwrap_or_else(|| Err(MqError::unknown("the call has no response")))
    }

    fn encode<M: Method>(&self, request: M, streams: bool) -> MqResult<Call> {
        let mut encoded = Vec::new();
        if M::EFFECT == Effect::Idempotent {
            // In front, because the last value of a field counts: a caller's own id wins.
            encoded.extend(CALL_ID_TAG.into_iter().chain(rand::random::<[u8; 8]>()));
        }
        encoded.reserve(request.encoded_len());
        request.encode(&mut encoded).expect("a Vec takes every message");
        let request = Bytes::from(encoded);
        if request.len() > MESSAGE_BYTES_MAX {
            let bytes = request.len();
            let message =
                format!("the request has {bytes} bytes: send at most {MESSAGE_BYTES_MAX}");
            return Err(MqError::invalid(message));
        }
        Ok(Call { path: M::PATH, effect: M::EFFECT, streams, request, timeout: self.timeout })
    }
}

impl std::fmt::Debug for MqClient {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("MqClient").field("timeout", &self.timeout).finish_non_exhaustive()
    }
}

/// A server of version 0.5 names a failed master in a successful response.
fn check_masters(response: &dyn Any) -> MqResult<()> {
    let of_configs = response.downcast_ref::<pb::ConfigChanges>().map(|it| &it.brokers);
    let of_offsets = response.downcast_ref::<pb::OffsetMoves>().map(|it| &it.brokers);
    of_configs.or(of_offsets).map_or(Ok(()), |outcomes| MqError::check_masters(outcomes))
}

fn decode<T: Message + Default>(response: MqResult<Bytes>) -> MqResult<T> {
    T::decode(response?).map_err(|error| MqError::unknown(format!("the response: {error}")))
}
