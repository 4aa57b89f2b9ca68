//! The client of the placement driver, which stores use.
//!
//! Connections are made at the first call and again after a loss. Calls go to the member that
//! answered last; when it does not answer, to the others in turn, once each. Any member passes
//! them on to its leader. Answers to heartbeats name the members that were added since the start.

use crate::config::MEMBERS_MAX;
use flotilla_client::Address;
use flotilla_client::{Channel, Credentials};
use flotilla_placement::pb::placement_client::PlacementClient as Stub;
use flotilla_placement::pb::{
    HeartbeatRequest, HeartbeatResponse, RegisterRequest, RegisterResponse,
};
use parking_lot::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tonic::transport::Endpoint;
use tonic::{Code, Status};

/// A member that does not accept a connection within this time is passed over.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const PING_INTERVAL: Duration = Duration::from_secs(1);
const PING_TIMEOUT: Duration = Duration::from_secs(2);
/// A member that does not answer within this time is passed over.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);

/// Why placement gave no answer to act on.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PlacementError {
    /// No member of the store's cluster answered: go on with what is known, and try again later.
    #[error("no placement member answers: {0}")]
    Unavailable(String),
    /// Placement refuses: an unknown store, a wrong request. Do not repeat it.
    #[error("placement refuses: {0}")]
    Refused(String),
    /// A later process runs as this store: this one must stop.
    #[error("placement refuses: {0}")]
    Replaced(String),
    /// The directory of this store is an older copy: it must not take part now. Ask again.
    #[error("placement refuses: {0}")]
    Outdated(String),
    /// The directory of this store is an older copy of one that another process runs on: it must never start again.
    #[error("placement refuses: {0}")]
    OlderCopy(String),
    /// The address cannot be one.
    #[error("placement {reason}")]
    Address {
        /// As given.
        address: String,
        /// What is wrong.
        reason: String,
    },
}

/// The words by which every version of placement refuses a store that was removed or declared lost.
pub(crate) const GIVEN_UP: &str = "was given up as lost";

impl PlacementError {
    /// Whether placement has removed the store for good.
    #[must_use]
    pub fn is_given_up(&self) -> bool {
        matches!(self, PlacementError::Replaced(reason) if reason.contains(GIVEN_UP))
    }
}

#[derive(Clone, Debug)]
struct Member {
    address: String,
    stub: Stub<Channel>,
}

/// A handle to the placement members. Share it in an `Arc`; dropping a call cancels it.
#[derive(Debug)]
pub struct PlacementClient {
    credentials: Credentials,
    given: Vec<Member>,
    learned: Mutex<Vec<Member>>,
    /// Which of all is asked first.
    first: AtomicUsize,
}

impl PlacementClient {
    /// Knows the members at `addresses` (`HOST:PORT`) and connects to none yet. Must be called on
    /// a tokio runtime.
    pub fn connect(
        addresses: Vec<String>,
        credentials: &Credentials,
    ) -> Result<Self, PlacementError> {
        if addresses.is_empty() {
            return Err(PlacementError::Unavailable("no address is given".to_string()));
        }
        let members: Result<Vec<Member>, _> =
            addresses.into_iter().map(|address| member(address, credentials)).collect();
        Ok(PlacementClient {
            credentials: credentials.clone(),
            given: members?,
            learned: Mutex::default(),
            first: AtomicUsize::new(0),
        })
    }

    /// Asks for the identity of a new directory, or registers the one that a directory holds.
    /// Idempotent: the same nonce gets the same id.
    pub async fn register(
        &self,
        request: RegisterRequest,
    ) -> Result<RegisterResponse, PlacementError> {
        self.call(|mut stub| {
            let request = request.clone();
            async move { stub.register(request).await }
        })
        .await
    }

    /// Tells what the store does; the answer carries everything that it should know or do.
    pub async fn heartbeat(
        &self,
        request: HeartbeatRequest,
    ) -> Result<HeartbeatResponse, PlacementError> {
        let answer = self.call(|mut stub| {
            let request = request.clone();
            async move { stub.heartbeat(request).await }
        });
        answer.await.inspect(|answer| self.learn(&answer.placement))
    }

    fn learn(&self, addresses: &[String]) {
        let mut learned = self.learned.lock();
        learned.retain(|member| addresses.contains(&member.address));
        for address in addresses.iter().take(2 * MEMBERS_MAX) {
            if !self.given.iter().chain(&*learned).any(|member| member.address == *address) {
                learned.extend(member(address.clone(), &self.credentials));
            }
        }
    }

    async fn call<T, F>(&self, ask: impl Fn(Stub<Channel>) -> F) -> Result<T, PlacementError>
    where
        F: Future<Output = Result<tonic::Response<T>, Status>>,
    {
        let members = [&self.given[..], &self.learned.lock()].concat();
        let first = self.first.load(Ordering::Relaxed);
        let mut failures = Vec::new();
        for turn in 0..members.len() {
            let at = (first + turn) % members.len();
            let member = &members[at];
            // A caller that gives up on a silent member begins with the next one.
            self.first.store(at + 1, Ordering::Relaxed);
            let answer = tokio::time::timeout(CALL_TIMEOUT, ask(member.stub.clone())).await;
            let failure = match answer {
                Ok(Ok(response)) => {
                    self.first.store(at, Ordering::Relaxed);
                    return Ok(response.into_inner());
                }
                // Another cluster may have taken an address that nobody has given.
                Ok(Err(status)) if is_refusal(&status) && at >= self.given.len() => reason(&status),
                Ok(Err(status)) if is_refusal(&status) => {
                    return Err(PlacementError::Refused(status.message().to_string()));
                }
                Ok(Err(status)) if status.code() == Code::Aborted => {
                    return Err(PlacementError::Replaced(status.message().to_string()));
                }
                Ok(Err(status)) if status.code() == Code::OutOfRange => {
                    return Err(PlacementError::Outdated(status.message().to_string()));
                }
                Ok(Err(status)) if status.code() == Code::AlreadyExists => {
                    return Err(PlacementError::OlderCopy(status.message().to_string()));
                }
                Ok(Err(status)) => reason(&status),
                Err(_) => format!("no answer within {} s", CALL_TIMEOUT.as_secs()),
            };
            failures.push(format!("{}: {failure}", member.address));
        }
        Err(PlacementError::Unavailable(failures.join("; ")))
    }
}

fn member(address: String, credentials: &Credentials) -> Result<Member, PlacementError> {
    let wrong = |reason: String| PlacementError::Address { address: address.clone(), reason };
    let channel = channel(&address, credentials).map_err(wrong)?;
    // All regions of a large cluster come in one answer.
    let stub = Stub::new(channel).max_decoding_message_size(64 << 20);
    Ok(Member { address, stub })
}

/// A connection to a member that is opened at its first use, and again after a loss.
pub(crate) fn channel(address: &str, credentials: &Credentials) -> Result<Channel, String> {
    let address = address.parse::<Address>()?;
    let endpoint = Endpoint::from_shared(format!("http://{address}")).map_err(|e| e.to_string())?;
    // Unanswered pings show that a connection was cut silently, for example by a load balancer.
    let endpoint = endpoint.http2_keep_alive_interval(PING_INTERVAL);
    let endpoint = endpoint.keep_alive_timeout(PING_TIMEOUT).keep_alive_while_idle(true);
    Ok(Channel::new(endpoint, CONNECT_TIMEOUT, credentials))
}

/// A member of another cluster cannot refuse a store: it answers `UNAVAILABLE`.
fn is_refusal(status: &Status) -> bool {
    matches!(status.code(), Code::FailedPrecondition | Code::InvalidArgument)
}

/// The innermost cause says what happened ("Connection refused"), the outer ones that it did.
pub(crate) fn reason(status: &Status) -> String {
    let mut cause: &dyn std::error::Error = status;
    while let Some(inner) = cause.source() {
        cause = inner;
    }
    if std::ptr::addr_eq(cause, status) { status.message().to_string() } else { cause.to_string() }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn connect(addresses: Vec<String>) -> Result<PlacementClient, PlacementError> {
        PlacementClient::connect(addresses, &Credentials::plaintext())
    }

    #[tokio::test]
    async fn addresses_are_checked_before_they_are_used() {
        for address in ["", "nonsense", "a b:1", "h:99999", "h:1/x", "http://h:1"] {
            let error = connect(vec![address.into()]).unwrap_err();
            assert!(error.to_string().contains(&format!("'{address}'")), "{error}");
        }
        assert!(connect(Vec::new()).is_err());
    }

    #[tokio::test]
    async fn calls_may_run_in_any_task() {
        fn assert_send<T: Send>(_: T) {}
        let client = connect(vec!["127.0.0.1:1".into()]).unwrap();
        assert_send(client.heartbeat(HeartbeatRequest::default()));
        assert_send(client.register(RegisterRequest::default()));
    }

    #[tokio::test]
    async fn every_member_that_does_not_answer_is_named() {
        let free = || {
            let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
            listener.local_addr().unwrap().to_string()
        };
        let addresses = vec![free(), free()];
        let client = connect(addresses.clone()).unwrap();
        let error = client.heartbeat(HeartbeatRequest::default()).await.unwrap_err();
        assert!(matches!(error, PlacementError::Unavailable(_)));
        addresses.iter().for_each(|a| assert!(error.to_string().contains(a), "{error}"));
        assert!(error.to_string().contains("refused"), "{error}");
    }
}
