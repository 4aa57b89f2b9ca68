//! A shard's inbox. Any thread can push a message without waiting; the shard takes all of them at
//! once.
//!
//! Requests are limited by their bytes before they arrive here, messages from peers by their
//! number. Internal results are never refused.

use crate::error::Error;
use crate::message::ShardMessage;
use crate::transport::Envelope;
use crate::types::{Nanos, StoreId};
use crate::wake_queue::WakeQueue;
use parking_lot::Mutex;
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::Poll;

/// The sending end; cheap to clone.
#[derive(Clone)]
pub(crate) struct Inbox {
    state: Arc<InboxState>,
}

#[derive(Default)]
struct InboxState {
    /// Closed once the shard has ended.
    messages: WakeQueue<ShardMessage>,
    /// How many messages from peers are waiting.
    from_peers: AtomicUsize,
    /// The stores that have refused a connection, each at most once.
    refusals: Mutex<Vec<StoreId>>,
    /// When the shard needs a round without a message.
    alarm: Mutex<Option<Nanos>>,
}

/// The receiving end. It is dropped with the shard, which closes the inbox.
pub(crate) struct InboxReceiver(Inbox);

/// Creates an empty inbox.
pub(crate) fn inbox() -> (Inbox, InboxReceiver) {
    let inbox = Inbox { state: Arc::default() };
    (inbox.clone(), InboxReceiver(inbox))
}

impl Inbox {
    /// Queues a message. If the shard has ended, requests are refused and everything else is
    /// dropped.
    pub(crate) fn push(&self, message: ShardMessage) {
        if let Some([message]) = self.state.messages.extend([message]) {
            refuse(message);
        }
    }

    /// Queues messages from peers. Returns false if more than `max` would be waiting.
    pub(crate) fn deliver(&self, from: StoreId, envelopes: Vec<Envelope>, max: usize) -> bool {
        let (count, waiting) = (envelopes.len(), &self.state.from_peers);
        if waiting.fetch_add(count, Ordering::Relaxed) + count > max {
            waiting.fetch_sub(count, Ordering::Relaxed);
            return false;
        }
        self.push(ShardMessage::Deliver { from, envelopes });
        true
    }

    /// Notes that `store` has refused a connection, and wakes the shard.
    pub(crate) fn report_refusal(&self, store: StoreId) {
        let mut refusals = self.state.refusals.lock();
        if !refusals.contains(&store) {
            refusals.push(store);
        }
        drop(refusals);
        self.wake();
    }

    /// Wakes the shard if the time of its alarm has come.
    pub(crate) fn check_alarm(&self, now: Nanos) {
        if self.state.alarm.lock().is_some_and(|due| due <= now) {
            self.wake();
        }
    }

    fn wake(&self) {
        self.push(ShardMessage::Requests(Vec::new()));
    }

    /// How many messages from peers are waiting.
    pub(crate) fn peers_waiting(&self) -> usize {
        self.state.from_peers.load(Ordering::Relaxed)
    }
}

impl InboxReceiver {
    /// The stores that have refused a connection since the last call.
    pub(crate) fn take_refusals(&self) -> Vec<StoreId> {
        std::mem::take(&mut *self.0.state.refusals.lock())
    }

    /// Sets the time for [`Inbox::check_alarm`].
    pub(crate) fn set_alarm(&self, due: Option<Nanos>) {
        *self.0.state.alarm.lock() = due;
    }

    /// Waits for at least one message, and returns all of them in order.
    pub(crate) async fn take(&mut self) -> Vec<ShardMessage> {
        let state = &*self.0.state;
        let messages = poll_fn(|context| {
            let messages = state.messages.take(context);
            if messages.is_empty() { Poll::Pending } else { Poll::Ready(messages) }
        })
        .await;
        let from_peers = |m: &ShardMessage| match m {
            ShardMessage::Deliver { envelopes, .. } => envelopes.len(),
            _ => 0,
        };
        let taken = messages.iter().map(from_peers).sum();
        state.from_peers.fetch_sub(taken, Ordering::Relaxed);
        messages
    }
}

impl Drop for InboxReceiver {
    fn drop(&mut self) {
        self.0.state.messages.close().into_iter().for_each(refuse);
    }
}

/// Answers the requests in `message`. None of them was started.
fn refuse(message: ShardMessage) {
    if let ShardMessage::Requests(requests) = message {
        requests.into_iter().for_each(|request| request.refuse(&Error::Closed));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use std::sync::Barrier;

    #[test]
    fn a_message_wakes_whoever_waits_for_it() {
        let (inbox, mut end) = inbox();
        assert!(end.take().now_or_never().is_none());
        let barrier = Arc::new(Barrier::new(2));
        let pusher = {
            let barrier = Arc::clone(&barrier);
            std::thread::spawn(move || {
                for _ in 0..1_000 {
                    barrier.wait();
                    inbox.push(ShardMessage::Tick);
                    inbox.push(ShardMessage::Tick);
                }
            })
        };
        for _ in 0..1_000 {
            barrier.wait();
            let mut seen = 0;
            while seen < 2 {
                seen += futures::executor::block_on(end.take()).len();
            }
        }
        pusher.join().unwrap();
    }

    #[test]
    fn peers_messages_are_bounded_and_a_closed_inbox_takes_nothing() {
        let (inbox, mut end) = inbox();
        let envelope = || Envelope {
            group: crate::types::GroupId(1),
            from: crate::types::ReplicaId(1),
            to: crate::types::ReplicaId(2),
            payload: crate::transport::Payload::DurableApplied(1),
        };
        assert!(inbox.deliver(StoreId(1), vec![envelope(), envelope()], 3));
        assert!(!inbox.deliver(StoreId(1), vec![envelope(), envelope()], 3));
        assert_eq!(inbox.peers_waiting(), 2);
        assert_eq!(end.take().now_or_never().map(|list| list.len()), Some(1));
        assert_eq!(inbox.peers_waiting(), 0);
        let ask = || {
            let (reply, answer) = crate::completion::Reply::pending();
            let (group, mode) = (crate::types::GroupId(1), crate::message::ReadMode::default());
            let request = crate::message::Request::ReadBarrier { group, mode, reply };
            inbox.push(ShardMessage::Requests(vec![request]));
            answer
        };
        // One request waits when the shard ends, and one comes later: neither is started.
        let waiting = ask();
        drop(end);
        for answer in [waiting, ask()] {
            assert_eq!(answer.wait(std::time::Duration::ZERO), Some(Err(Error::Closed)));
        }
    }
}
