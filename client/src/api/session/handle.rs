//! A session's id together with its tickets, for a process that renews it in place of its owner.

use std::fmt;
use std::str::FromStr;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use futures::future::join_all;
use prost::Message;

use super::Session;
use crate::api::client::Client;
use crate::limits::check_range;
use crate::observer::observed;
use crate::{Error, KeyRange, KvError, KvResult, pb};

/// Each range costs a request in every renewal.
const RANGES_MAX: usize = 1024;

/// Names a session and all keys that it has joined; made by [`Session::handle`]. It converts to and
/// from text, which `kv` and HTTP accept in place of the id.
#[derive(Clone, Debug)]
pub struct SessionHandle(Encoded);

#[derive(Clone, Message)]
struct Encoded {
    #[prost(message, repeated, tag = "1")]
    joined: Vec<pb::Joined>,
    /// The last field, so that a truncated handle is invalid.
    #[prost(fixed64, tag = "2")]
    id: u64,
}

impl SessionHandle {
    /// The id of the session.
    pub fn id(&self) -> u64 {
        self.0.id
    }
}

impl Session {
    /// The handle for the keys that it has joined so far.
    ///
    /// # Errors
    /// [`KvError::SessionExpired`] after its end, and [`Error::Invalid`] unless it has joined 1 to
    /// 1,024 regions.
    pub fn handle(&self) -> KvResult<SessionHandle> {
        let spans = self.0.lease.lock().spans().ok_or_else(|| self.expiry())?;
        let count = spans.len();
        if !(1..=RANGES_MAX).contains(&count) {
            let message = format!(
                "handle: the session has joined {count} regions, must be 1 to {RANGES_MAX}"
            );
            return Err(Error::invalid(message).into());
        }
        let joined = |(KeyRange { start, end }, ticket)| pb::Joined { start, end, ticket };
        Ok(SessionHandle(Encoded {
            joined: spans.into_iter().map(joined).collect(),
            id: self.id(),
        }))
    }
}

impl Client {
    /// Renews a session for all keys of its handle, and returns the number of regions.
    ///
    /// # Errors
    /// [`KvError::SessionExpired`] if it has ever expired for one of these keys.
    pub async fn renew_session_handle(&self, handle: &SessionHandle) -> KvResult<usize> {
        observed!(self, "renew_session_handle", {
            let renew = |pb::Joined { start, end, ticket }| {
                self.renew_one(handle.id(), Some(ticket), KeyRange { start, end })
            };
            let results = join_all(handle.0.joined.clone().into_iter().map(renew)).await;
            let mut answers = results.iter().flatten().flatten();
            if let Some((part, _)) = answers.find(|(_, answer)| !answer.missing.is_empty()) {
                let message = format!(
                    "the session has expired for the keys from '{}' on: end it, and open a new one",
                    part.start.escape_ascii()
                );
                return Err(KvError::SessionExpired { message });
            }
            let mut regions = results.into_iter().collect::<Result<Vec<_>, _>>()?.concat();
            regions.dedup_by_key(|(_, answer)| answer.region_end.clone());
            Ok(regions.len())
        })
    }
}

impl fmt::Display for SessionHandle {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}.{}", self.id(), URL_SAFE_NO_PAD.encode(self.0.encode_to_vec()))
    }
}

impl FromStr for SessionHandle {
    type Err = Error;

    fn from_str(text: &str) -> Result<SessionHandle, Error> {
        decode(text).ok_or_else(|| Error::invalid("not the complete handle of a session"))
    }
}

fn decode(text: &str) -> Option<SessionHandle> {
    let (id, encoded) = text.split_once('.')?;
    let handle = Encoded::decode(&URL_SAFE_NO_PAD.decode(encoded).ok()?[..]).ok()?;
    let joined = &handle.joined;
    let valid = handle.id != 0
        && id.parse() == Ok(handle.id)
        && (1..=RANGES_MAX).contains(&joined.len())
        && joined.iter().all(|part| check_range(&part.start, &part.end).is_ok())
        && joined.is_sorted_by(|a, b| !a.end.is_empty() && a.end <= b.start);
    valid.then_some(SessionHandle(handle))
}
