//! Leader election: whoever holds the lock of the election's name leads.

use std::time::Duration;

use bytes::Bytes;

use super::lock::{Latest, LockGuard, may_pass};
use super::queue::RETRY_PAUSE;
use super::waiter::Waiter;
use crate::api::{LOCK, named};
use crate::observer::observed;
use crate::watch::Keys;
use crate::{Client, Consistency, Holder, KvResult};

/// An election, for candidates and observers; made by [`Client::election`].
#[derive(Clone)]
pub struct Election {
    client: Client,
    name: Bytes,
    latest: Latest,
}

impl Client {
    /// The election of this name. Nothing is sent yet.
    pub fn election(&self, name: impl Into<Bytes>) -> Election {
        Election {
            client: self.with_consistency(Consistency::Linearizable),
            name: name.into(),
            latest: Latest::default(),
        }
    }
}

impl Election {
    /// Waits until the caller leads; observers see `context`, such as its address. It leads until the
    /// guard is [lost](LockGuard::lost) or released, or for `lease` after its death. The guard's token
    /// is its term. If the leader's own task or thread campaigns again with the same context, it gets
    /// [`Error::Invalid`](crate::Error::Invalid), because it would wait for itself.
    pub async fn campaign(
        &self,
        context: impl Into<Bytes>,
        lease: Duration,
    ) -> KvResult<LockGuard> {
        let lock = self.client.lock(self.name.clone()).sharing(Latest::clone(&self.latest));
        observed!(self.client, "campaign", lock.context(context).lease(lease).acquire())
    }

    /// Who leads now.
    pub async fn leader(&self) -> KvResult<Option<Holder>> {
        observed!(self.client, "leader", self.client.lock_holder(self.name.clone()))
    }

    /// Waits for a leader with a greater token than this; for any, with 0. It waits through outages.
    pub async fn leader_after(&self, token: u64) -> KvResult<Holder> {
        observed!(self.client, "leader_after", {
            let mut waiter = Waiter::new(&self.client, Keys::key(named(&self.name, LOCK)?));
            loop {
                let woken = match self.leader().await {
                    Ok(Some(leader)) if leader.token > token => return Ok(leader),
                    Ok(_) => waiter.wait(|event| event.value.is_some()).await.map_err(Into::into),
                    Err(error) => Err(error),
                };
                match woken {
                    Err(error) if may_pass(&self.client, &error) => {
                        tokio::time::sleep(RETRY_PAUSE).await
                    }
                    other => other?,
                }
            }
        })
    }
}
