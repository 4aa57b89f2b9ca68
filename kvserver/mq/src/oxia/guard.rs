//! Ties every transaction on a shard to one generation, without a further call of a store.
//!
//! A read also gets the head of the seal, and a write has a condition on it. Each answer has the
//! region's revision. If the head has changed or the revision has jumped, the guard discards the answer
//! and is *fenced* for good. The gate then drops the shard with its caches and streams.

use super::failure::OxiaResult;
use super::kv::{Found, Kv};
use super::layout::Layout;
use super::seal::{self, Seal, View};
use super::state::FIRST_GENERATION;
use crate::transact::Transact;
use bytes::Bytes;
use flotilla_client::{Condition, Error, KeyRange, KvError, KvResult, Op, Txn, TxnResult, pb};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use std::sync::Arc;
use tokio::sync::SetOnce;

const DELETE_PAGE: u32 = 2_000;

/// The seal that a guard expects.
#[derive(Clone, Copy)]
struct Expected {
    generation: u64,
    /// 0 until the shard gets its first seal.
    head_revision: u64,
    limit: u64,
}

pub struct Guard {
    kv: Arc<dyn Kv>,
    layout: Layout,
    head: Bytes,
    /// `None` until it is admitted.
    expected: Mutex<Option<Expected>>,
    fenced: SetOnce<()>,
    /// Each write also renews the mark `o`, so it does not count as that of a client.
    pub marks_copy: bool,
}

impl Guard {
    /// It lets nothing pass until it is admitted.
    pub fn new(kv: Arc<dyn Kv>, layout: &Layout) -> Guard {
        let (head, expected, fenced) = (layout.seal_head(), Mutex::default(), SetOnce::new());
        Guard { kv, layout: layout.clone(), head, expected, fenced, marks_copy: false }
    }

    /// A guard that expects the seal of `view`.
    pub fn of(kv: &flotilla_client::Client, layout: &Layout, view: &View) -> Guard {
        let guard = Guard::new(Arc::new(kv.clone()), layout);
        guard.admit(view);
        guard
    }

    /// The first view sets the generation. A later one can bring the first seal or a new limit, and
    /// otherwise fences the guard.
    pub fn admit(&self, view: &View) {
        let View { seal, head, head_revision, .. } = view;
        let mut expected = self.expected.lock();
        let continues = match (*expected, seal) {
            (_, Seal::SetBack | Seal::Broken) => false,
            (None, _) => true,
            (Some(old), Seal::Absent) => old.generation == 0,
            (Some(old), _) if old.head_revision == 0 => head.generation == FIRST_GENERATION,
            (Some(old), _) => old.head_revision == *head_revision,
        };
        if !continues {
            return self.fence();
        }
        let limit = if *seal == Seal::Absent { view.new_limit() } else { view.limit };
        *expected =
            Some(Expected { generation: head.generation, head_revision: *head_revision, limit });
    }

    /// Takes the generation in the record of the namespace.
    pub fn announce(&self, generation: u64) {
        match &mut *self.expected.lock() {
            Some(old) if generation > old.generation.max(FIRST_GENERATION) => self.fence(),
            // The next transaction looks for the first seal.
            Some(old) if generation > old.generation => {
                (old.generation, old.limit) = (generation, 0)
            }
            _ => {}
        }
    }

    /// Only a sealed shard is written, so that the loss of its records shows.
    pub fn is_admitted(&self, writes: bool) -> bool {
        self.expected.lock().is_some_and(|it| !writes || it.head_revision != 0)
    }

    pub fn generation(&self) -> u64 {
        self.expected.lock().map_or(0, |it| it.generation)
    }

    pub fn fence(&self) {
        let _ = self.fenced.set(());
    }

    pub fn is_fenced(&self) -> bool {
        self.fenced.initialized()
    }

    pub async fn fenced(&self) {
        self.fenced.wait().await;
    }

    /// Confirms an earlier [`Kv::last`], which is no transaction.
    pub async fn confirm(&self) -> OxiaResult<()> {
        Ok(self.transact(Txn::new()).await.map(drop)?)
    }

    pub async fn delete_range(&self, KeyRange { start, end }: KeyRange) -> OxiaResult<()> {
        let mut next = Some(start);
        while let Some(start) = next {
            let page = Op::delete(start).up_to(end.clone()).limit(DELETE_PAGE);
            next = self.transact(page.into()).await?.results.remove(0).next;
        }
        Ok(())
    }

    async fn run(&self, txn: Txn) -> KvResult<TxnResult> {
        let refusal = |message| KvError::from(Error::Unavailable { message });
        let changed = || refusal(seal::changed().to_string());
        let expected = self.expected.lock().filter(|_| !self.is_fenced()).ok_or_else(changed)?;
        let mut txn = pb::Txn::from(txn);
        let is_plain_read = txn.conditions.is_empty() && txn.is_read();
        let op = |kind: pb::op::Kind, key| pb::Op { kind: kind.into(), key, ..Default::default() };
        let marks = self.marks_copy && !txn.is_read();
        if marks {
            txn.then.push(op(pb::op::Kind::Put, self.layout.copy_mark()));
        }
        // The get comes first, because a page may use all space of the answer.
        let branch = if is_plain_read { &mut txn.then } else { &mut txn.otherwise };
        branch.insert(0, op(pb::op::Kind::Get, self.head.clone()));
        let mut txn = Txn::from(txn);
        if !is_plain_read {
            txn = txn.when(Condition::mod_revision(self.head.clone(), expected.head_revision));
        }
        let mut result = self.kv.transact(txn).await?;
        let mut found = expected.head_revision;
        if is_plain_read || !result.succeeded {
            found = result.results.remove(0).records.first().map_or(0, |it| it.mod_revision);
        } else if marks {
            result.results.pop();
        }
        let has_changed = found != expected.head_revision;
        if has_changed || result.revision >= expected.limit {
            let view = Box::pin(View::read(&*self.kv, &self.layout)).await;
            self.admit(&view.map_err(|failure| refusal(failure.to_string()))?);
            if self.is_fenced() || (has_changed && !is_plain_read) {
                return Err(changed());
            }
        }
        Ok(result)
    }
}

impl Transact for Guard {
    fn transact(&self, txn: Txn) -> BoxFuture<'_, KvResult<TxnResult>> {
        Box::pin(self.run(txn))
    }
}

impl Kv for Guard {
    fn settle(&self) -> BoxFuture<'_, ()> {
        self.kv.settle()
    }

    fn last(&self, range: KeyRange) -> BoxFuture<'_, KvResult<Option<Found>>> {
        self.kv.last(range)
    }
}
