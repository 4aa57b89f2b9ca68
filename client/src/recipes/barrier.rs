//! A cyclic barrier: the counter `NAME#barrier` of all arrivals.

use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt, Shared};

use super::waiter::Waiter;
use crate::api::{counter, in_task, named};
use crate::observer::observed;
use crate::watch::Keys;
use crate::{Client, Consistency, Error, KvResult, simulation};

/// Lets a fixed number of parties go on together, round after round; made by [`Client::barrier`].
pub struct Barrier {
    client: Client,
    name: Bytes,
    parties: u32,
    /// The count at its arrival, until it has seen that round complete. It outlives a dropped call.
    arrival: Option<Shared<BoxFuture<'static, KvResult<i64>>>>,
}

impl Client {
    /// One of `parties` (1 or more, the same for all) at the barrier of this name.
    pub fn barrier(&self, name: impl Into<Bytes>, parties: u32) -> Barrier {
        let client = self.with_consistency(Consistency::Linearizable);
        Barrier { client, name: name.into(), parties, arrival: None }
    }
}

impl Barrier {
    /// Arrives, and returns whether all parties have done so within `wait`. If not, the arrival still
    /// counts, and the next call goes on waiting. After an arrival of unknown outcome every call fails.
    pub async fn wait(&mut self, wait: Duration) -> KvResult<bool> {
        observed!(self.client, "barrier_wait", {
            let (key, parties) = (named(&self.name, "#barrier")?, i64::from(self.parties));
            if parties == 0 {
                return Err(Error::invalid("parties: 0, at least 1").into());
            }
            let mut over = pin!(tokio::time::sleep(wait));
            let arrival = self.arrival.get_or_insert_with(|| {
                let (client, key) = (self.client.clone(), key.clone());
                in_task(async move { client.add(key, 1).await }).boxed().shared()
            });
            let count = arrival.clone().await;
            if count.as_ref().is_err_and(|error| error.applied() == Some(false)) {
                self.arrival = None;
            }
            let round = (count? - 1) / parties;
            let mut waiter = Waiter::new(&self.client, Keys::key(key.clone()));
            while counter(self.client.get_record(key.clone()).await?.as_ref())? / parties <= round {
                simulation::select! {
                    woken = waiter.wait(|_| true) => woken?,
                    () = &mut over => return Ok(false),
                }
            }
            self.arrival = None;
            Ok(true)
        })
    }
}
