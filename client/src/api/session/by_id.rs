//! What any client can do with the id of a session. It does not know where the session has joined,
//! so it names a range.

use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use tokio::time::Instant;

use crate::api::client::{Client, Written, unexpected_response};
use crate::limits::check_range;
use crate::operation::{OpResponse, Operation};
use crate::pb::op::Kind;
use crate::routing::retry;
use crate::{Error, KeyRange, KvError, KvResult, Op, Result, Txn, TxnResult, pb};

/// The pause while the log decides on an expiry.
const EXPIRING_PAUSE: Duration = Duration::from_millis(50);

/// The result of [`Client::renew_session`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Renewal {
    /// How many regions have renewed the session.
    pub renewed: usize,
    /// How many do not have it: it has expired there, or has never joined them.
    pub missing: usize,
}

impl Client {
    /// Renews a session in the regions of `range`.
    ///
    /// # Errors
    /// [`KvError::SessionExpired`] if none of them has it.
    pub async fn renew_session(&self, id: u64, range: KeyRange) -> KvResult<Renewal> {
        check_range(&range.start, &range.end).map_err(Error::invalid)?;
        match self.renew_one(id, None, range).await? {
            Renewal { renewed: 0, .. } => Err(KvError::SessionExpired {
                message: "the session has expired, or was never opened: open a new one".to_owned(),
            }),
            renewal => Ok(renewal),
        }
    }

    /// Ends a session in the regions of `range`, each with its own deadline; its owner hears of it
    /// with its next renewal. Returns how many records that has deleted, `None` if it was not there.
    /// A region that is asked again after a lost answer counts as not having it.
    pub async fn end_session(&self, id: u64, range: KeyRange) -> KvResult<Option<u64>> {
        let (mut regions, mut deleted) = (0, 0);
        let end = |rest: KeyRange| Txn::from(Op::new(Kind::EndSession, rest.start, 0)).session(id);
        let count = |ended: &TxnResult| {
            regions += u64::from(ended.succeeded);
            deleted += ended.results[0].deleted;
        };
        self.walk(range, end, count).await.map_err(|error| error.in_part(regions, "regions"))?;
        Ok((regions > 0).then_some(deleted))
    }

    /// Sets a key that is deleted when the session ends.
    ///
    /// # Errors
    /// [`KvError::SessionExpired`], also if it has not [joined](crate::Session::join) the key.
    pub async fn put_ephemeral(
        &self,
        session: u64,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
    ) -> KvResult<Written> {
        let put = Txn::from(Op::put(key, value).ephemeral());
        self.txn(put.session(session)).await.map(Written::from)
    }

    /// Asks every region of `range`, also when one of them fails.
    pub(super) async fn renew_one(
        &self,
        id: u64,
        ticket: Option<u64>,
        range: KeyRange,
    ) -> Result<Renewal> {
        let deadline = self.deadline();
        let renew = |part: KeyRange| async move {
            let (mut left, mut found) = (Some(part), Vec::new());
            while let Some(part) = &left {
                let (client, tickets) = (self.until(deadline), ticket.into_iter().collect());
                let answer = client.renew_first_region(vec![id], tickets, part).await?;
                if answer.expiring.is_empty() {
                    found.push(answer.missing.is_empty());
                    left = part.behind(&answer.region_end);
                } else if Instant::now() + EXPIRING_PAUSE < deadline {
                    tokio::time::sleep(EXPIRING_PAUSE).await;
                } else {
                    return Err(Error::unavailable("the session's expiry is not decided yet"));
                }
            }
            Ok(found)
        };
        let found = join_all(self.router().parts(&range).into_iter().map(renew)).await;
        let found = found.into_iter().collect::<Result<Vec<_>>>()?.concat();
        let renewed = found.iter().filter(|found| **found).count();
        Ok(Renewal { renewed, missing: found.len() - renewed })
    }

    /// Not counted as in flight: a busy client keeps its sessions.
    pub(super) async fn renew_first_region(
        &self,
        sessions: Vec<u64>,
        tickets: Vec<u64>,
        range: &KeyRange,
    ) -> Result<pb::Renewed> {
        let KeyRange { start, end } = range.clone();
        let renew = Operation::Renew(Box::new(pb::Renew { sessions, tickets, start, end }));
        match retry::run(self.router(), renew, self.timeout()).await? {
            OpResponse::Renewed(renewed) => Ok(*renewed),
            other => Err(unexpected_response(&other)),
        }
    }
}
