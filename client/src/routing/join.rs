//! Lets a session join a region: a caller's, or the one that numbers exactly-once writes.

use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::time::{Instant, timeout_at};

use super::region_cache::Region;
use super::{Router, retry};
use crate::operation::{OpResponse, Operation};
use crate::txn::{TxnCall, new_session_id, ttl_ms};
use crate::{Consistency, Error, KEY_BYTES_MAX, KeyRange, KvError, KvResult, Op, Txn, once, pb};

/// Joins the keys of a range in the region that has `key`. No error is *unknown*: a join that nobody
/// has heard of changes no record, and expires.
pub(crate) async fn join(
    router: &Router,
    (id, ttl): (u64, Duration),
    key: &Bytes,
    KeyRange { start, end }: KeyRange,
    deadline: Instant,
) -> KvResult<pb::Joined> {
    // The get leads it to the region. The start of a range may be empty, or a byte too long.
    let txn = match key.len().min(KEY_BYTES_MAX) {
        0 => Txn::new(),
        bytes => Op::get(key.slice(..bytes)).keys_only().into(),
    };
    let session =
        Some(Box::new(pb::Session { id, ttl_ms: ttl_ms(ttl), start, end, ..Default::default() }));
    let txn = pb::Txn { session, ..txn.into() };
    let call = TxnCall::new(txn.into(), Consistency::default(), false);
    match retry::run(router, Operation::Txn(call), deadline - Instant::now()).await {
        Ok(OpResponse::Txn { region, result: pb::TxnResult { error: Some(error), .. } }) => {
            Err(KvError::refused(*error, |_| region))
        }
        Ok(OpResponse::Txn { result: pb::TxnResult { joined: Some(joined), .. }, .. })
            if KeyRange::new(joined.start.clone(), joined.end.clone()).contains(key) =>
        {
            Ok(*joined)
        }
        Ok(other) => Err(Error::unavailable(format!("a join was answered by {other:?}")).into()),
        Err(Error::Unknown { message }) => Err(Error::unavailable(message).into()),
        Err(error) => Err(error.into()),
    }
}

/// Gives `call` a sequence of a new session, which all callers that wait meanwhile share; none if
/// the key has another route by then. Boxed, since the join is an operation itself.
pub(super) fn open_once<'a>(
    router: &'a Router,
    region: &'a Region,
    call: &'a mut TxnCall,
    deadline: Instant,
) -> BoxFuture<'a, crate::Result<()>> {
    async move {
        let _joining = timeout_at(deadline, region.once.joining.lock()).await.map_err(|_| {
            Error::unavailable(format!("region {} has opened no session in time", region.region))
        })?;
        call.sequence = region.once.next(&call.key, Instant::now());
        let is_current = router.region_of(&call.key).is_some_and(|now| std::ptr::eq(&*now, region));
        if call.sequence.is_none() && is_current {
            let id = new_session_id();
            let joined = join(router, (id, once::TTL), &call.key, KeyRange::all(), deadline);
            region.once.open(id, joined.await?);
            call.sequence = region.once.next(&call.key, Instant::now());
        }
        Ok(())
    }
    .boxed()
}
