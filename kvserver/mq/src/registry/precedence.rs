//! Lets one gate write the registration that a broker has sent to all gates.
//!
//! If all gates wrote it, all but one would fail their conditions, but only after the log has their pages.
//! So a gate that finds the work done by another one lets that gate go first the next time. After a wait in
//! vain it does the work, and then goes first itself. This decides only the cost, and never the result.

use super::view::View;
use flotilla_client::mq::pb::RegisteredBroker;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::timeout;

/// Enough for a write on a slow disk. A registration is delayed so long if the first gate has failed.
const WAIT_MAX: Duration = Duration::from_millis(200);

#[derive(Default)]
pub(super) struct Precedence {
    is_behind: AtomicBool,
}

impl Precedence {
    /// Runs `write`, which registers `broker`, when it is this gate's turn. `found_it_done` judges its result.
    pub(super) async fn in_turn<T, E>(
        &self,
        mut view: watch::Receiver<View>,
        broker: &RegisteredBroker,
        write: impl Future<Output = Result<T, E>>,
        found_it_done: impl FnOnce(&T) -> bool,
    ) -> Result<T, E> {
        let known = registered(&view.borrow(), broker).cloned();
        // A new role is the end of a failover, for which clients wait.
        let can_wait = known.as_ref().is_none_or(|known| known != broker && known.id == broker.id);
        if !broker.remoting || !can_wait {
            return write.await;
        }
        if self.is_behind.load(Ordering::Relaxed) {
            let written = view.wait_for(|view| registered(view, broker) != known.as_ref());
            _ = timeout(WAIT_MAX, written).await;
        }
        write.await.inspect(|done| self.is_behind.store(found_it_done(done), Ordering::Relaxed))
    }
}

fn registered<'a>(view: &'a View, broker: &RegisteredBroker) -> Option<&'a RegisteredBroker> {
    view.sets.get(&broker.name)?.broker(&broker.address)
}

#[cfg(test)]
mod tests {
    use super::super::set::Set;
    use super::*;
    use futures::FutureExt;
    use std::sync::Arc;

    fn slave() -> RegisteredBroker {
        let (name, address) = ("broker-a".to_owned(), "127.0.0.1:10911".to_owned());
        RegisteredBroker { name, address, id: 1, remoting: true, ..RegisteredBroker::default() }
    }

    /// Whether a gate that knows `slave()` waits before it registers `broker`.
    fn waits(precedence: &Precedence, broker: &RegisteredBroker, was_done: bool) -> bool {
        let mut view = View::default();
        view.sets.insert(slave().name, Arc::new(Set { brokers: vec![slave()], ..Set::default() }));
        let (_sender, view) = watch::channel(view);
        let write = std::future::ready(Ok::<(), ()>(()));
        precedence.in_turn(view, broker, write, |()| was_done).now_or_never().is_none()
    }

    #[tokio::test]
    async fn a_gate_that_is_behind_waits_with_a_change_but_not_with_a_new_role() {
        let precedence = Precedence::default();
        let changed = RegisteredBroker { ha_address: "127.0.0.1:10912".to_owned(), ..slave() };
        assert!(!waits(&precedence, &changed, true));
        assert!(waits(&precedence, &changed, true));

        let master = RegisteredBroker { id: 0, ..slave() };
        assert!(!waits(&precedence, &master, false));
        assert!(!waits(&precedence, &slave(), false));
        assert!(waits(&precedence, &changed, true));
    }
}
