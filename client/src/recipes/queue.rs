//! A first-in, first-out queue: the sequential records `NAME#queue/REVISION`.

use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;

use super::waiter::Waiter;
use crate::api::named;
use crate::watch::Keys;
use crate::{Client, KeyRange, KvResult, Op, Written};

const SUFFIX: &str = "#queue/";

/// A queue for any number of producers and consumers, made by [`Client::queue`]. An item goes to one
/// consumer, and is gone if that dies, drops its call or gets an unknown outcome.
#[derive(Clone)]
pub struct Queue {
    client: Client,
    name: Bytes,
}

impl Client {
    /// The queue of this name. Nothing is sent yet.
    pub fn queue(&self, name: impl Into<Bytes>) -> Queue {
        Queue { client: self.clone(), name: name.into() }
    }
}

impl Queue {
    /// Adds an item at the end.
    pub async fn push(&self, item: impl Into<Bytes>) -> KvResult<Written> {
        let push = Op::put_sequential(named(&self.name, SUFFIX)?, item);
        self.client.txn(push).await.map(Written::from)
    }

    /// Takes the oldest item, if there is one.
    pub async fn try_pop(&self) -> KvResult<Option<Bytes>> {
        let deadline = self.client.deadline();
        let mut left = Some(KeyRange::prefix(named(&self.name, SUFFIX)?));
        // A split may have cut the queue.
        while let Some(range) = left {
            let pop = Op::delete(range.start.clone()).up_to(range.end.clone()).limit(1).previous();
            let popped = self.client.until(deadline).txn(pop).await?;
            left = popped.results[0].next.as_ref().and_then(|next| range.behind(next));
            if let Some(item) = popped.into_record() {
                return Ok(Some(item.value));
            }
        }
        Ok(None)
    }

    /// Takes the oldest item; `None` if none comes within `wait`.
    pub async fn pop(&self, wait: Duration) -> KvResult<Option<Bytes>> {
        let mut waiter = Waiter::new(&self.client, Keys::prefix(named(&self.name, SUFFIX)?));
        let mut over = pin!(tokio::time::sleep(wait));
        loop {
            if let Some(item) = self.try_pop().await? {
                return Ok(Some(item));
            }
            tokio::select! {
                woken = waiter.wait(|event| event.value.is_some()) => woken?,
                () = &mut over => return Ok(None),
            }
        }
    }
}
