//! Refuses what a followed broker would lose or overwrite, and fails a change that a master has not confirmed.

use super::Catalog;
use super::layout::{Cluster, Kind, Subject, or_default};
use super::live::{Followed, Masters};
use flotilla_client::mq::{MqError, MqResult, pb};
use futures::future::join_all;
use serde_json::Value;
use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;
use tokio::time::Instant;

/// How long a server relies on a broker not being followed, and so how long turning following on waits.
pub const FOLLOWED_LEASE: Duration = Duration::from_millis(500);
const INCOMPLETE_CALLS_MAX: usize = 256;
/// What a broker assumes.
const DEFAULT_QUEUES: u64 = 16;

#[derive(Default)]
pub(super) struct Safeguards {
    /// With the moment before they were read. Held during that read, which all callers share.
    followed: tokio::sync::Mutex<Option<(Instant, Followed)>>,
    /// The ids and errors of the last calls that a master has not confirmed.
    incomplete: parking_lot::Mutex<VecDeque<(u64, String)>>,
}

/// The queues that consumers can no longer read after a change; all, if the topic or group is deleted.
fn removed_queues(kind: Kind, before: &str, after: &str) -> Option<Range<u32>> {
    let count = |json: &str| {
        let config: Value = serde_json::from_str(json).unwrap_or_default();
        config["readQueueNums"].as_u64().unwrap_or(DEFAULT_QUEUES).try_into().unwrap_or(u32::MAX)
    };
    match kind {
        _ if before.is_empty() => None,
        _ if after.is_empty() => Some(0..u32::MAX),
        Kind::Topic => Some(count(after)..count(before)).filter(|queues| !queues.is_empty()),
        _ => None,
    }
}

/// Says what consumers lose if the subject's configuration on a followed broker becomes `after`.
pub async fn loss(
    masters: &dyn Masters,
    subject: &Subject,
    broker: &str,
    [before, after]: [&str; 2],
) -> Option<String> {
    let (queues, what) = (removed_queues(subject.kind, before, after)?, subject.on(broker));
    let unread = match masters.unread(broker.to_owned(), subject, queues.clone()).await {
        Ok(0) => return None,
        Ok(unread) => unread,
        Err(error) => {
            let why = error.message;
            return Some(format!(
                "{what} may have unread messages, and its master cannot tell ({why})"
            ));
        }
    };
    Some(match subject.kind {
        Kind::Topic if after.is_empty() => {
            format!("{what} has {unread} unread messages, which would be deleted")
        }
        Kind::Topic => format!(
            "{what} has {unread} unread messages in the queues from {} on, which \
             consumers could no longer reach",
            queues.start
        ),
        _ => format!(
            "{what} has {unread} unread messages, and would lose the offsets that lead to them"
        ),
    })
}

/// Asks all masters before any gets the change. Each entry is a broker with its present and its new
/// configuration.
pub(super) async fn refuse_losses(
    masters: &dyn Masters,
    subject: &Subject,
    changes: &[(&str, [&str; 2])],
) -> MqResult<()> {
    let mut asked = Vec::new();
    for (broker, configs) in changes.iter().filter(|(broker, _)| masters.follows(broker)) {
        asked.push(loss(masters, subject, broker, *configs));
    }
    let losses = Vec::from_iter(join_all(asked).await.into_iter().flatten());
    if losses.is_empty() {
        return Ok(());
    }
    let more = if losses.len() > 3 {
        format!("; {} more brokers", losses.len() - 3)
    } else {
        String::new()
    };
    Err(MqError::refused(format!(
        "{}{more}. No rollback brings them back: let the consumers finish, or add --force \
         (the field `force`)",
        losses[..losses.len().min(3)].join("; ")
    )))
}

impl Catalog {
    /// Refuses a write to the catalog alone if one of the brokers is followed.
    pub(crate) async fn refuse_followed(
        &self,
        cluster: &Cluster,
        brokers: Vec<&str>,
        remedy: &str,
    ) -> MqResult<()> {
        let Some(live) = self.followers() else { return Ok(()) };
        let first_in = |followed: &Followed| {
            let names = followed.get(&cluster.name)?;
            brokers
                .iter()
                .map(|it| or_default(it))
                .find(|it| names.contains(*it))
                .map(str::to_owned)
        };
        let called = Instant::now();
        let mut known = self.safeguards.followed.lock().await;
        // A refusal is never from memory, so that writes are taken as soon as following is off.
        let holds = |(read, followed): &(Instant, Followed)| {
            called < *read || (called < *read + FOLLOWED_LEASE && first_in(followed).is_none())
        };
        if !known.as_ref().is_some_and(holds) {
            *known = Some((Instant::now(), live.followed().await?));
        }
        match known.as_ref().and_then(|(_, followed)| first_in(followed)) {
            None => Ok(()),
            Some(broker) => Err(MqError::refused(format!(
                "Flotilla follows broker {broker} of {}, so this would not reach it, and its own value \
                 would return: {remedy}",
                cluster.name
            ))),
        }
    }

    /// Fails unless every master has confirmed the change.
    pub(crate) fn require_confirmed(
        &self,
        call_id: u64,
        outcomes: &[pb::BrokerOutcome],
    ) -> MqResult<()> {
        MqError::check_masters(outcomes).inspect_err(|error| {
            let mut incomplete = self.safeguards.incomplete.lock();
            incomplete.truncate(INCOMPLETE_CALLS_MAX - 1);
            incomplete.push_front((call_id, error.message.clone()));
        })
    }

    /// A client of version 0.5 repeats an incomplete call until its deadline, unless it gets a refusal.
    /// It then reports the outcome as unknown.
    pub(crate) fn refuse_repeat(&self, call_id: u64) -> MqResult<()> {
        let incomplete = self.safeguards.incomplete.lock();
        match incomplete.iter().find(|(id, _)| call_id != 0 && *id == call_id) {
            Some((_, error)) => {
                Err(MqError::conflict(format!("the call with this id has ended: {error}")))
            }
            None => Ok(()),
        }
    }
}
