//! Writes the records of a backup, and decides in which phase each one is written.

use std::time::Duration;

use flotilla_client::limits::TTL_MS;
use flotilla_client::{Client, KvError, KvResult, Op, Txn, auth};
use futures::future::try_join_all;
use futures::stream::{self, StreamExt, TryStreamExt};

use super::format::Record;

/// A transaction gets no further record when it has this many records or bytes.
const BATCH_RECORDS: usize = 500;
const BATCH_BYTES: usize = 512 << 10;
const BATCHES_IN_FLIGHT: usize = 8;

/// A server of the MQ services starts a job as soon as it sees such a record.
const JOB_PREFIXES: [&str; 5] = [
    "/mq-follow/setting",
    "/mq-import/settings",
    "/mq-oxia/namespace/",
    "/mq-registry/",
    "/mq-standby/role/",
];
/// The job of a commit log starts with the record `id` or `deleted` of its head.
const LOG_HEADS: &[u8] = b"/mq-log/head/";

/// A restore writes all records of one phase before it begins the next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    Data,
    /// Records that start a job. A job would damage data of which only a part is restored.
    Jobs,
    /// These are merged with the users of the new cluster.
    Users,
}

impl Phase {
    pub fn of(key: &[u8]) -> Phase {
        let starts_log = key.strip_prefix(LOG_HEADS).is_some_and(|rest| {
            matches!(rest.splitn(2, |byte| *byte == b'/').nth(1), Some(b"id" | b"deleted"))
        });
        if starts_log || JOB_PREFIXES.iter().any(|prefix| key.starts_with(prefix.as_bytes())) {
            Phase::Jobs
        } else if key.starts_with(auth::PREFIX.as_bytes()) {
            Phase::Users
        } else {
            Phase::Data
        }
    }
}

/// Puts records with ascending keys. It can be repeated after a failure.
pub async fn put_all(client: &Client, records: &[Record]) -> KvResult<()> {
    let puts = stream::iter(batches(records)).map(|batch| put_batch(client, batch));
    puts.buffer_unordered(BATCHES_IN_FLIGHT).try_collect().await
}

fn batches(mut records: &[Record]) -> impl Iterator<Item = &[Record]> {
    std::iter::from_fn(move || {
        let mut bytes = 0;
        let fits = |record: &&Record| {
            let before = bytes;
            bytes += record.key.len() + record.value.len();
            before < BATCH_BYTES
        };
        let count = records.iter().take(BATCH_RECORDS).take_while(fits).count();
        let (batch, rest) = records.split_at(count);
        records = rest;
        (count > 0).then_some(batch)
    })
}

/// Uses transactions, because the client repeats those when a store fails.
async fn put_batch(client: &Client, batch: &[Record]) -> KvResult<()> {
    let expiring = batch.iter().filter_map(|Record { key, value, ttl_ms }| {
        let ttl = Duration::from_millis((*ttl_ms)?.clamp(*TTL_MS.start(), *TTL_MS.end()));
        Some(client.put_with_ttl(key.clone(), value.clone(), ttl))
    });
    try_join_all(expiring).await?;
    let permanent: Vec<&Record> = batch.iter().filter(|record| record.ttl_ms.is_none()).collect();
    let (mut rest, mut count) = (&permanent[..], permanent.len());
    while !rest.is_empty() {
        let puts = rest[..count].iter().map(|it| Op::put(it.key.clone(), it.value.clone()));
        match client.txn(puts.fold(Txn::new(), Txn::then)).await {
            Err(KvError::CrossRegion { keys: [_, outside], .. }) if count > 1 => {
                count = rest.partition_point(|record| record.key < outside).clamp(1, count - 1);
            }
            result => {
                result?;
                rest = &rest[count..];
                count = rest.len();
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_commit_log_gets_its_id_after_its_entries() {
        let phase = |key: &str| Phase::of(key.as_bytes());
        assert_eq!(phase("/mq-log/head/orders/id"), Phase::Jobs);
        assert_eq!(phase("/mq-log/head/orders/deleted"), Phase::Jobs);
        for key in ["/mq-log/head/orders/producer/id", "/mq-log/head/id/tail/1", "/oxia/1/s1", "id"]
        {
            assert_eq!(phase(key), Phase::Data, "{key}");
        }
        assert_eq!(phase("/mq-oxia/namespace/default"), Phase::Jobs);
        assert_eq!(phase("/flotilla-auth/head"), Phase::Users);
    }

    #[test]
    fn a_batch_is_limited_by_records_and_by_bytes() {
        let sizes = |count, bytes| {
            let record = Record { key: "k".into(), value: vec![0; bytes].into(), ttl_ms: None };
            batches(&vec![record; count]).map(<[Record]>::len).collect::<Vec<_>>()
        };
        assert_eq!(sizes(1_001, 1), [500, 500, 1]);
        assert_eq!(sizes(2, 1 << 20), [1, 1]);
        assert!(sizes(0, 1).is_empty());
    }
}
