//! Passes a frozen region from apply to the thread that reads it.
//!
//! A frozen region borrows its engine, so it cannot be sent to another thread by itself. A future may
//! own a value together with a borrow of it. So a future freezes the region when it is first polled,
//! and is sent in that state. No executor runs it.

use super::frozen::FrozenRegion;
use crate::engine::Engine;
use crate::kv::record::GroupState;
use crate::kv::region::RegionMeta;
use flotilla_raftstore::Fatal;
use futures::FutureExt;
use futures::channel::oneshot;
use futures::future::BoxFuture;
use std::sync::Arc;

type ReadFn = dyn FnOnce(Result<FrozenRegion<'_>, Fatal>) + Send;

struct Reader(Box<ReadFn>);

/// A region as it was after one log entry. Dropping it releases what the engine keeps for it.
pub struct HeldRegion {
    /// The index of that entry.
    pub index: u64,
    reader: oneshot::Sender<Reader>,
    holder: BoxFuture<'static, ()>,
}

impl HeldRegion {
    /// Freezes the region before it returns.
    pub(super) fn new(engine: Arc<dyn Engine>, meta: Arc<RegionMeta>, state: GroupState) -> Self {
        let (reader, wait) = oneshot::channel::<Reader>();
        let mut holder: BoxFuture<'static, ()> = Box::pin(async move {
            let region = FrozenRegion::new(&*engine, meta, state);
            if let Ok(Reader(read)) = wait.await {
                read(region);
            }
        });
        let waits = holder.as_mut().now_or_never().is_none();
        assert!(waits, "it has no reader yet");
        HeldRegion { index: state.applied, reader, holder }
    }

    /// Calls `read` on this thread, with the region or with the error that freezing it gave.
    pub fn read(self, read: impl FnOnce(Result<FrozenRegion<'_>, Fatal>) + Send + 'static) {
        let _ = self.reader.send(Reader(Box::new(read)));
        self.holder.now_or_never().expect("it waits only for its reader");
    }
}
