//! The stream of changes from one store, which all watchers of a client share. Its task sorts updates into
//! their inboxes, and never waits for one: a subscription whose inbox is full is ended.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use tokio::sync::{Notify, mpsc};
use tokio::time::{Instant, timeout};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Code, Status};

use super::channel::{self, ClientContext, Lane, MESSAGE_BYTES_MAX};
use super::health::Health;
use super::secure_channel::Channel;
use crate::hosted::watched;
use crate::pb;
use crate::pb::watch_client::WatchClient;
use crate::simulation;

/// A store sends something every 400 ms. A silent one gets a probe after this time, and has as much again
/// to answer it.
const PROBE_AFTER: Duration = Duration::from_millis(550);
/// For a store that answers probes: a large message may be on its way.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(4);
/// Of the updates that wait for one watcher.
const INBOX_BYTES_MAX: usize = 4 << 20;
/// Subscriptions and cancellations in one message: with the longest keys, 3 MiB.
const REQUESTS_MAX: usize = 256;

/// Why a subscription or a snapshot has ended, or not begun.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum End {
    #[error("{}", .0.message)]
    Refused(Box<pb::Error>),
    #[error("{0}")]
    Compacted(String),
    #[error("{0}")]
    Unreachable(String),
    /// The client has left the stream, which says nothing about the size of its next message.
    #[error("it has fallen silent")]
    Silent,
    /// The client has a better connection now. The store has done nothing wrong.
    #[error("{0}")]
    Replaced(&'static str),
    #[error("its program is too old for watches and snapshots")]
    Unsupported,
    #[error("the watcher takes no more for now")]
    InboxFull,
}

impl From<Status> for End {
    fn from(status: Status) -> End {
        match status.code() {
            Code::Unimplemented => End::Unsupported,
            _ => match super::denial::denial_in(&status) {
                Some(denial) => End::Refused(denial.into()),
                None => End::Unreachable(channel::describe(&status)),
            },
        }
    }
}

pub(crate) async fn connect(
    context: &ClientContext,
    address: &str,
) -> Result<WatchClient<Channel>, End> {
    context.direct_channel(address).await.map(watch_client).map_err(End::Unreachable)
}

fn watch_client(channel: Channel) -> WatchClient<Channel> {
    WatchClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX)
}

/// The result of `call`, unless the store is silent for `limit`.
pub(crate) async fn within<T>(
    limit: Duration,
    call: impl Future<Output = Result<T, Status>>,
) -> Result<T, End> {
    Ok(timeout(limit, call)
        .await
        .map_err(|_| End::Unreachable(format!("silent for {limit:?}")))??)
}

/// News of a subscription.
#[derive(Default)]
pub(crate) struct Update {
    pub(crate) id: u64,
    /// Its first key.
    pub(crate) start: Bytes,
    pub(crate) events: Vec<pb::Record>,
    pub(crate) revision: u64,
    pub(crate) end: Option<End>,
}

impl Update {
    fn bytes(&self) -> usize {
        let event =
            |event: &pb::Record| size_of::<pb::Record>() + event.key.len() + event.value.len();
        size_of::<Update>() + self.events.iter().map(event).sum::<usize>()
    }
}

/// The updates of all subscriptions of one watcher.
#[derive(Default)]
pub(crate) struct Inbox {
    /// With their bytes.
    updates: Mutex<(VecDeque<Update>, usize)>,
    pub(crate) changed: Notify,
}

impl Inbox {
    pub(crate) fn is_empty(&self) -> bool {
        self.updates.lock().0.is_empty()
    }

    /// The size of the updates that wait.
    pub(crate) fn bytes(&self) -> usize {
        self.updates.lock().1
    }

    /// Takes the first update that is `wanted`.
    pub(crate) fn take(&self, wanted: impl Fn(&Update) -> bool) -> Option<Update> {
        let (updates, bytes) = &mut *self.updates.lock();
        updates.remove(updates.iter().position(wanted)?).inspect(|update| *bytes -= update.bytes())
    }

    /// Returns whether the subscription goes on.
    fn push(&self, mut update: Update, is_first: bool) -> bool {
        let (updates, bytes) = &mut *self.updates.lock();
        if *bytes >= INBOX_BYTES_MAX && !is_first {
            (update.events, update.revision, update.end) = (Vec::new(), 0, Some(End::InboxFull));
        }
        // As slices they would keep the events of all other watchers in memory.
        for part in update.events.iter_mut().flat_map(|event| [&mut event.key, &mut event.value]) {
            *part = Bytes::copy_from_slice(part);
        }
        let goes_on = update.end.is_none();
        *bytes += update.bytes();
        updates.push_back(update);
        self.changed.notify_one();
        goes_on
    }
}

/// The streams of a client, by address. Each is opened by its first subscription.
#[derive(Default)]
pub(crate) struct WatchStreams {
    streams: Mutex<FxHashMap<String, Arc<WatchStream>>>,
    last_id: AtomicU64,
}

struct WatchStream {
    /// The error once it has ended.
    receivers: Mutex<Result<FxHashMap<u64, Receiver>, End>>,
    /// At most two for each subscription, and for no longer than the store may be silent.
    requests: mpsc::UnboundedSender<pb::WatchRequest>,
    /// When the last message arrived whose updates are in the inboxes.
    heard: Mutex<Option<Instant>>,
}

struct Receiver {
    start: Bytes,
    inbox: Arc<Inbox>,
    is_new: bool,
}

/// Cancels when it is dropped.
pub(crate) struct Subscription {
    pub(crate) id: u64,
    stream: Arc<WatchStream>,
}

impl Subscription {
    /// The inbox has got all that the store had sent by this time.
    pub(crate) fn heard(&self) -> Option<Instant> {
        *self.stream.heard.lock()
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        if let Ok(receivers) = &mut *self.stream.receivers.lock() {
            self.stream.cancel(receivers, self.id);
        }
    }
}

impl WatchStreams {
    /// Gives `request` an id, and sends it. `inbox` always gets an answer.
    pub(crate) fn subscribe(
        &self,
        context: &Arc<ClientContext>,
        store: &Arc<Health>,
        request: pb::Subscribe,
        inbox: &Arc<Inbox>,
    ) -> Subscription {
        let id = self.last_id.fetch_add(1, Ordering::Relaxed) + 1;
        let mut streams = self.streams.lock();
        streams.retain(|_, stream| stream.receivers.lock().is_ok());
        let open = || WatchStream::open(context.clone(), store);
        let stream = streams.entry(store.address.clone()).or_insert_with(open).clone();
        drop(streams);
        let receiver =
            Receiver { start: request.start.clone(), inbox: inbox.clone(), is_new: true };
        match &mut *stream.receivers.lock() {
            Ok(receivers) => drop(receivers.insert(id, receiver)),
            Err(end) => receiver.end(id, end),
        }
        stream.send(vec![pb::Subscribe { id, ..request }], Vec::new());
        Subscription { id, stream }
    }
}

impl Receiver {
    fn end(self, id: u64, end: &End) {
        let update = Update { id, start: self.start, end: Some(end.clone()), ..Update::default() };
        self.inbox.push(update, self.is_new);
    }
}

/// Ends the subscriptions of a stream whose task has panicked or was dropped with its runtime.
struct EndOnDrop(Weak<WatchStream>);

impl EndOnDrop {
    fn end(&self, end: &End) {
        let Some(stream) = self.0.upgrade() else { return };
        let mut state = stream.receivers.lock();
        if state.is_ok() {
            let receivers = std::mem::replace(&mut *state, Err(end.clone()));
            drop(state);
            receivers.into_iter().flatten().for_each(|(id, receiver)| receiver.end(id, end));
        }
    }
}

impl Drop for EndOnDrop {
    fn drop(&mut self) {
        self.end(&End::Unreachable("the client's task for watches has ended".to_owned()));
    }
}

impl WatchStream {
    fn open(context: Arc<ClientContext>, store: &Arc<Health>) -> Arc<WatchStream> {
        let (requests, queued) = mpsc::unbounded_channel();
        let stream = Arc::new(WatchStream {
            receivers: Mutex::new(Ok(FxHashMap::default())),
            requests,
            heard: Mutex::default(),
        });
        let (owner, health) = (EndOnDrop(Arc::downgrade(&stream)), store.clone());
        let rerouted = store.rerouted();
        // Not on the runtime of this subscriber, which others may outlive.
        store.runtime.spawn(watched(async move {
            // The watchers subscribe again, as after any break.
            let ended = simulation::select! {
                () = context.credentials.changed() => {
                    Err(End::Replaced("the credentials have changed"))
                }
                () = rerouted => Err(End::Replaced("the way to the store has changed")),
                ended = run(&owner.0, &context, &health, queued) => ended,
            };
            if let Err(end) = ended {
                context.contact.doubt();
                owner.end(&end);
            }
        }));
        stream
    }

    fn send(&self, subscribe: Vec<pb::Subscribe>, cancel: Vec<u64>) {
        // Fails only when the stream has ended, which its task tells.
        let _ = self.requests.send(pb::WatchRequest { subscribe, cancel });
    }

    fn cancel(&self, receivers: &mut FxHashMap<u64, Receiver>, id: u64) {
        if receivers.remove(&id).is_some() {
            self.send(Vec::new(), vec![id]);
        }
    }

    fn deliver(&self, updates: Vec<pb::WatchUpdate>) {
        let Ok(receivers) = &mut *self.receivers.lock() else { return };
        for pb::WatchUpdate { id, events, revision, error, compacted } in updates {
            let Some(Receiver { start, inbox, is_new }) = receivers.get_mut(&id) else { continue };
            let end = error.map(|e| {
                if compacted { End::Compacted(e.message) } else { End::Refused(e.into()) }
            });
            if !inbox.push(
                Update { id, start: start.clone(), events, revision, end },
                std::mem::take(is_new),
            ) {
                self.cancel(receivers, id);
            }
        }
    }
}

/// Ends well when the client is gone.
async fn run(
    stream: &Weak<WatchStream>,
    context: &ClientContext,
    store: &Arc<Health>,
    queued: mpsc::UnboundedReceiver<pb::WatchRequest>,
) -> Result<(), End> {
    let requests =
        UnboundedReceiverStream::new(queued).ready_chunks(REQUESTS_MAX).map(|requests| {
            let mut all = pb::WatchRequest::default();
            for request in requests {
                all.subscribe.extend(request.subscribe);
                all.cancel.extend(request.cancel);
            }
            all
        });
    let channel = context.channel(&store.address, Lane::Watches);
    let channel = store.checking(channel).await.map_err(End::Unreachable)?;
    let mut service = watch_client(Channel::clone(&channel));
    let changes = service.changes(context.request_to(&store.address, requests));
    let mut responses =
        while_alive(store, &channel, within(SILENCE_TIMEOUT, changes)).await?.into_inner();
    context.note_stream(&store.address);
    while let Some(response) =
        while_alive(store, &channel, within(SILENCE_TIMEOUT, responses.message())).await?
    {
        let Some(stream) = stream.upgrade() else { return Ok(()) };
        let arrived = Instant::now();
        context.contact.note_answer();
        stream.deliver(response.updates);
        *stream.heard.lock() = Some(arrived);
        // Watchers on this thread get their turn before their inboxes are full.
        tokio::task::yield_now().await;
    }
    Err(End::Unreachable("the store has ended the stream".to_owned()))
}

/// The result of `call`, unless the store fails a probe, or `channel` brings no byte.
async fn while_alive<T>(
    store: &Arc<Health>,
    channel: &Channel,
    call: impl Future<Output = Result<T, End>>,
) -> Result<T, End> {
    let silence = async {
        tokio::time::sleep(PROBE_AFTER).await;
        store.check();
        tokio::time::sleep(PROBE_AFTER).await;
        !store.has_answered_probe(2 * PROBE_AFTER) || channel.silence() >= 2 * PROBE_AFTER
    };
    tokio::select! {
        biased;
        result = call => result,
        true = silence => Err(End::Silent),
    }
}
