//! Renews the sessions of one shard. The calls that arrive during one request to the store share the next.

use super::failure::{Failure, OxiaResult};
use super::guard::Guard;
use super::layout::Layout;
use super::session;
use flotilla_client::limits::RENEW_SESSIONS_MAX;
use flotilla_client::{Client, KeyRange, KvError, background, pb};
use parking_lot::Mutex;
use prometheus::IntCounter;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::sleep;

/// The shortest time between two requests. It lets the calls of many sessions accumulate.
const BATCH_PAUSE: Duration = Duration::from_millis(10);
const REVOKED_PAUSE: Duration = Duration::from_secs(2);

/// The answer says whether the batch has renewed the session.
type Call = (u64, oneshot::Sender<OxiaResult<bool>>);

pub struct Renewals {
    /// The memory budget bounds the calls that wait.
    calls: mpsc::UnboundedSender<Call>,
    shared: Arc<Shared>,
}

struct Shared {
    kv: Client,
    guard: Arc<Guard>,
    layout: Layout,
    requests: IntCounter,
    revoked: Mutex<BTreeSet<i64>>,
    used: Notify,
}

impl Renewals {
    /// The caller must spawn the future. It ends when `Renewals` is dropped.
    pub fn new(
        kv: Client,
        guard: Arc<Guard>,
        layout: Layout,
        requests: IntCounter,
    ) -> (Renewals, impl Future<Output = ()>) {
        let (calls, arrivals) = mpsc::unbounded_channel();
        let (revoked, used) = Default::default();
        let shared = Arc::new(Shared { kv, guard, layout, requests, revoked, used });
        let renewals = Renewals { calls, shared: Arc::clone(&shared) };
        let task = async move {
            tokio::select! {
                () = shared.send_batches(arrivals) => {}
                () = shared.follow_revoked() => {}
            }
        };
        (renewals, task)
    }

    pub async fn renew(&self, id: i64) -> OxiaResult<()> {
        let Shared { kv, guard, layout, requests, revoked, used } = &*self.shared;
        used.notify_one();
        let is_revoked = id <= 0 || revoked.lock().contains(&id);
        if is_revoked || session::is_outdated(&**guard, layout, id, guard.generation()).await? {
            return Err(Failure::SessionNotFound);
        }
        let (reply, replied) = oneshot::channel();
        let _ = self.calls.send((id as u64, reply));
        if replied.await.map_err(|_| Failure::Unavailable("the gate stops".to_owned()))?? {
            return Ok(());
        }
        // The session may be expiring, or in another region after a forced split.
        requests.inc();
        match Box::pin(kv.renew_session(id as u64, KeyRange::key(layout.alive(id)))).await {
            Ok(_) => Ok(()),
            Err(KvError::SessionExpired { .. }) => Err(Failure::SessionNotFound),
            Err(error) => Err(error.into()),
        }
    }
}

impl Shared {
    async fn send_batches(&self, mut arrivals: mpsc::UnboundedReceiver<Call>) {
        let (range, mut calls) = (KeyRange::prefix(self.layout.all_alive()), Vec::new());
        while arrivals.recv_many(&mut calls, RENEW_SESSIONS_MAX).await > 0 {
            calls.retain(|(_, reply)| !reply.is_closed());
            if calls.is_empty() {
                continue;
            }
            let ids: BTreeSet<u64> = calls.iter().map(|(id, _)| *id).collect();
            let renew = pb::Renew { sessions: ids.into_iter().collect(), ..Default::default() };
            self.requests.inc();
            let pause = sleep(BATCH_PAUSE);
            let answer = self.kv.renew_first_region(renew, &range).await.map_err(Failure::from);
            let omitted = answer.map(|it| BTreeSet::from_iter([it.missing, it.expiring].concat()));
            for (id, reply) in std::mem::take(&mut calls) {
                let _ =
                    reply.send(omitted.as_ref().map(|it| !it.contains(&id)).map_err(Clone::clone));
            }
            pause.await;
        }
    }

    /// No renewal waits for this read, which an overloaded store may delay. It also checks the seal.
    async fn follow_revoked(&self) {
        loop {
            self.used.notified().await;
            if let Ok(ids) =
                background::run_if(true, session::revoked(&*self.guard, &self.layout)).await
            {
                *self.revoked.lock() = ids;
            }
            sleep(REVOKED_PAUSE).await;
        }
    }
}
