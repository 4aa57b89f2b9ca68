//! A cyclic barrier: the counter `NAME#barrier` of all arrivals.

use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;

use super::waiter::Waiter;
use crate::api::{counter, named};
use crate::watch::Keys;
use crate::{Client, Consistency, Error, KvResult};

/// Lets a fixed number of parties go on together, round after round; made by [`Client::barrier`].
pub struct Barrier {
    client: Client,
    name: Bytes,
    parties: u32,
    /// The round in which this party has arrived, and that it has not seen complete.
    arrived_in: Option<i64>,
}

impl Client {
    /// One of `parties` (1 or more, the same for all) at the barrier of this name.
    pub fn barrier(&self, name: impl Into<Bytes>, parties: u32) -> Barrier {
        let client = self.with_consistency(Consistency::Linearizable);
        Barrier { client, name: name.into(), parties, arrived_in: None }
    }
}

impl Barrier {
    /// Arrives, and returns whether all parties have done so within `wait`. If not, the arrival still
    /// counts, and the next call goes on waiting.
    pub async fn wait(&mut self, wait: Duration) -> KvResult<bool> {
        let (key, parties) = (named(&self.name, "#barrier")?, i64::from(self.parties));
        if parties == 0 {
            return Err(Error::invalid("parties: 0, at least 1").into());
        }
        let mut over = pin!(tokio::time::sleep(wait));
        let round = match self.arrived_in {
            Some(round) => round,
            None => *self.arrived_in.insert((self.client.add(key.clone(), 1).await? - 1) / parties),
        };
        let mut waiter = Waiter::new(&self.client, Keys::key(key.clone()));
        while counter(self.client.get_record(key.clone()).await?.as_ref())? / parties <= round {
            tokio::select! {
                woken = waiter.wait(|_| true) => woken?,
                () = &mut over => return Ok(false),
            }
        }
        self.arrived_in = None;
        Ok(true)
    }
}
