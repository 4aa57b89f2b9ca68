//! Where a store is and whether it answers. It gives the events of all callers to the store's
//! `detector`, and runs the probes on the client's runtime.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

use super::channel::{CONNECT_TIMEOUT, ClientContext, FORWARD_LEVEL};
use super::detector::{CHECK_AFTER, CHECK_INTERVAL, Detector, STALL, Way};
use super::probe::find_way;
use crate::hosted::watched;
use crate::pb;

/// The address of a store and whether it answers; shared by the handle and the task.
pub(crate) struct Health {
    pub(crate) store: u64,
    pub(crate) address: String,
    /// Whether it is in the client's zone.
    pub(crate) is_near: AtomicBool,
    context: Arc<ClientContext>,
    pub(super) runtime: Handle,
    detector: Mutex<Detector>,
    /// A copy from the detector, so that calls to a healthy store take no lock.
    suspect: AtomicBool,
    probed: Notify,
    rerouted: Arc<Notify>,
    /// Why the last probe has failed, if it has.
    probe_error: Mutex<Option<String>>,
}

impl Health {
    pub(crate) fn new(store: u64, address: &str, context: &Arc<ClientContext>) -> Self {
        Health {
            store,
            address: address.to_owned(),
            is_near: AtomicBool::new(false),
            context: context.clone(),
            runtime: Handle::current(),
            detector: Mutex::default(),
            suspect: AtomicBool::new(false),
            probed: Notify::new(),
            rerouted: Arc::default(),
            probe_error: Mutex::default(),
        }
    }

    #[cold]
    fn update<T>(&self, event: impl FnOnce(&mut Detector, Instant) -> T) -> T {
        let mut detector = self.detector.lock();
        let decision = event(&mut detector, Instant::now());
        self.suspect.store(detector.is_suspect(), Relaxed);
        if detector.is_suspect() {
            self.context.contact.doubt();
        }
        decision
    }

    /// It is not probed for `time`.
    pub(crate) fn mark_suspect(&self, time: Duration) {
        self.update(|detector, now| detector.on_failure(now, time));
    }

    pub(super) fn clear_suspect(&self) {
        self.context.contact.note_answer();
        if self.suspect.load(Relaxed) {
            self.update(|detector, _| detector.on_answer());
        }
    }

    /// Answers end a suspicion. But a leader that hears nobody steps down, and then still refuses its
    /// last requests. After such answers, a probe decides soon.
    #[inline]
    pub(super) fn note_answers(&self, responses: &[pb::Response]) {
        use pb::error::Kind::{NotLeader, Unknown};
        let proves_little = |response: &pb::Response| {
            response.error.as_ref().is_some_and(|it| matches!(it.kind(), NotLeader | Unknown))
        };
        if responses.iter().all(proves_little) {
            self.probe_soon();
        } else {
            self.clear_suspect();
        }
    }

    /// The store has given a sign of life that does not show whether operations reach it.
    pub(super) fn probe_soon(&self) {
        self.context.contact.note_answer();
        if self.suspect.load(Relaxed) {
            self.update(Detector::on_sign_of_life);
        }
    }

    /// Starts a probe if one is due.
    pub(crate) fn is_suspect(self: &Arc<Self>) -> bool {
        let is_suspect = self.suspect.load(Relaxed);
        if is_suspect {
            self.probe_if(Detector::poll);
        }
        is_suspect
    }

    /// Why it is passed over, if it is.
    pub(crate) fn suspicion(&self) -> Option<String> {
        let silent = || format!("{} has been silent since it failed", self.address);
        self.suspect.load(Relaxed).then(|| self.probe_error.lock().clone().unwrap_or_else(silent))
    }

    /// A caller doubts the store: starts a probe, which may find a better way.
    pub(crate) fn check(self: &Arc<Self>) {
        self.check_after(CHECK_AFTER);
    }

    /// The same if the caller has `waited` long enough.
    pub(super) fn check_after(self: &Arc<Self>, waited: Duration) {
        if self.context.has_level(FORWARD_LEVEL) {
            self.probe_if(|detector, now| detector.check(now, waited));
        }
    }

    /// Waits for `step`, and has the store checked if that takes long.
    pub(crate) async fn checking<T>(self: &Arc<Self>, step: impl Future<Output = T>) -> T {
        let mut step = pin!(step);
        if let Ok(done) = timeout(CHECK_AFTER, &mut step).await {
            return done;
        }
        self.check();
        step.await
    }

    /// For a call that cannot be repeated: waits for a probe if no way to any store is known to work.
    pub(crate) async fn test_way(self: &Arc<Self>) {
        if self.context.may_need_relay(&self.address) {
            let probed = self.probed.notified();
            self.check();
            if self.detector.lock().is_probing() {
                let _ = timeout(STALL, probed).await;
            }
        }
    }

    /// Requests have had no answer for the time `silent`. Returns whether they leave the store.
    pub(super) fn on_silence(self: &Arc<Self>, silent: Duration) -> bool {
        self.check_after(silent);
        self.update(|detector, now| detector.on_silence(now, silent))
    }

    /// Whether a probe was answered within the last `time`.
    pub(crate) fn has_answered_probe(&self, time: Duration) -> bool {
        self.detector.lock().has_answered_probe(Instant::now(), time)
    }

    /// Ends when connections that are opened after this call no longer take the best way.
    pub(crate) fn rerouted(&self) -> impl Future<Output = ()> + use<> {
        self.rerouted.clone().notified_owned()
    }

    #[cold]
    fn probe_if(self: &Arc<Self>, starts: impl FnOnce(&mut Detector, Instant) -> bool) {
        if self.update(starts) {
            self.start_probes();
        }
    }

    /// Probes once, and again and again while the store has a detour.
    fn start_probes(self: &Arc<Self>) {
        let weak = Arc::downgrade(self);
        self.runtime.spawn(watched(async move {
            let mut due = weak.upgrade();
            while let Some(health) = due {
                if !health.probe().await {
                    return;
                }
                drop(health);
                tokio::time::sleep(CHECK_INTERVAL).await;
                // If a caller has started the next probe, its task continues.
                due = weak.upgrade().filter(|health| health.update(Detector::poll));
            }
        }));
    }

    /// Returns whether the store has a detour afterwards.
    async fn probe(&self) -> bool {
        let tunnel_time = self.context.detours.opening_time(&self.address).unwrap_or_default();
        let limit = tunnel_time.max(2 * CONNECT_TIMEOUT);
        let found = timeout(limit, find_way(&self.context, &self.address)).await.ok();
        *self.probe_error.lock() = found.clone().and_then(Result::err);
        let way = found.and_then(Result::ok).map(|relay| relay.map_or(Way::Direct, Way::Relay));
        let (has_changed, relay) = self.update(|detector, now| {
            let has_changed = detector.end_probe(now, way);
            let relay = detector.relay().map(str::to_owned);
            // Two stores may have had this address, so the table can differ from the detector.
            (self.context.detours.set_relay(&self.address, relay.clone()) || has_changed, relay)
        });
        if has_changed {
            self.context.detours.log_change(self.store, relay.as_deref());
            self.rerouted.notify_waiters();
        }
        self.probed.notify_waiters();
        relay.is_some()
    }
}
