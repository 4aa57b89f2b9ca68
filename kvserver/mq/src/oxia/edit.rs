//! The management calls that change records. They use ordinary rounds, so clients get notifications.

use super::commit::commit_all;
use super::failure::Failure;
use super::generation::{Needed, Survey, has_writes, settle};
use super::guard::Guard;
use super::inspect::describe;
use super::layout::Layout;
use super::namespace::{self, or_default};
use super::operation::{Extras, Operation, check_put, shown};
use super::pb::{DeleteRequest, PutRequest, PutResponse, SecondaryIndex, Status};
use super::record::{Record, revision_above};
use super::{ledger_ids, parts, read};
use crate::context::{Context, now_ms};
use flotilla_client::Client;
use flotilla_client::mq::{MqError, MqResult, pb};
use std::sync::Arc;

/// Leaves space for the ids of later records.
const VERSION_ID_MAX: i64 = 1 << 62;

pub async fn put(
    context: Arc<Context>,
    request: pb::PutOxiaRecordRequest,
) -> MqResult<pb::OxiaRecord> {
    let (kv, key) = (&context.kv, request.key);
    let layout = locate(kv, &request.namespace, &key, request.partition_key.as_deref()).await?;
    if let Some(count) = request.modifications_count {
        let (namespace, _) = namespace::get(kv, or_default(&request.namespace)).await?;
        ledger_ids::check_count(kv, &namespace, &key, count).await?;
    }
    let old = read::record(kv, &layout, &key).await?.unwrap_or_default();
    let put = PutRequest {
        key: key.clone(),
        value: request.value.into(),
        expected_version_id: request.expected_version_id,
        override_modifications_count: request.modifications_count,
        partition_key: request.partition_key.or(old.partition_key),
        secondary_indexes: old.indexes,
        session_id: old.version.session_id,
        client_identity: old.version.client_identity,
        ..Default::default()
    };
    check_put(&put)?;
    write_one(kv, &request.namespace, &layout, key, put.into()).await
}

pub async fn delete(
    context: Arc<Context>,
    request: pb::DeleteOxiaRecordRequest,
) -> MqResult<pb::OxiaRecord> {
    let pb::DeleteOxiaRecordRequest { namespace, key, partition_key, expected_version_id } =
        request;
    let layout = locate(&context.kv, &namespace, &key, partition_key.as_deref()).await?;
    let delete = DeleteRequest { key: key.clone(), expected_version_id, op_index: 0 };
    write_one(&context.kv, &namespace, &layout, key, Operation::Delete(delete)).await
}

pub async fn import(
    context: Arc<Context>,
    request: pb::ImportOxiaRecordsRequest,
) -> MqResult<pb::OxiaImported> {
    let (kv, name, needed) = (&context.kv, &request.namespace, Needed::Shard(request.shard));
    let survey = Survey::take(kv, name, needed).await?;
    survey.require_served()?;
    if !request.force {
        refuse_other_values(kv, &survey.shard(request.shard)?.0, &request.entries).await?;
    }
    let ((layout, view), (operations, highest_id)) =
        (survey.shard(request.shard)?, imported(request.entries)?);
    let is_copy = !has_writes(kv, &layout, view).await?;
    if let Some(revision) = revision_above(highest_id).filter(|it| *it > view.revision) {
        view.raise_revision(kv, &layout, revision).await?;
    }
    let mut guard = guard(kv, name, &layout).await?;
    guard.marks_copy = is_copy;
    write(kv, &guard, &layout, operations).await.map(|_| pb::OxiaImported {})
}

async fn refuse_other_values(
    kv: &Client,
    layout: &Layout,
    entries: &[pb::OxiaEntry],
) -> MqResult<()> {
    for new in entries.iter().filter_map(|entry| entry.record.as_ref()) {
        // A repeat finds its own version.
        let is_other = |old: Record| {
            (old.version.version_id, old.version.modified_timestamp)
                != (new.version_id, new.modified_ms)
        };
        if read::record(kv, layout, &new.key).await?.is_some_and(is_other) {
            return Err(MqError::refused(format!(
                "{:?} has another version, which the import would replace: set the field `force`",
                shown(&new.key)
            )));
        }
    }
    Ok(())
}

/// The puts that store `entries`, and their highest version id.
pub fn imported(entries: Vec<pb::OxiaEntry>) -> MqResult<(Vec<Operation>, i64)> {
    let (mut operations, mut highest_id) = (Vec::new(), 0);
    for entry in entries {
        let record = entry.record.filter(|record| record.session.is_none());
        let record = record
            .ok_or_else(|| MqError::invalid("entries: each needs a record without a session"))?;
        highest_id = record.version_id.max(highest_id);
        let index = |it: pb::OxiaIndexEntry| SecondaryIndex {
            index_name: it.index,
            secondary_key: it.secondary_key,
        };
        let put = PutRequest {
            key: record.key,
            value: record.value.into(),
            client_identity: record.client_identity,
            partition_key: entry.partition_key,
            secondary_indexes: entry.indexes.into_iter().map(index).collect(),
            override_version_id: Some(record.version_id),
            override_modifications_count: Some(record.modifications_count),
            ..Default::default()
        };
        check_put(&put)?;
        let times_ms = Some((record.created_ms, record.modified_ms));
        operations.push(Operation::Put(put, Extras { times_ms, parts: None }));
    }
    if highest_id > VERSION_ID_MAX {
        return Err(MqError::invalid(format!(
            "version_id = {highest_id}: at most {VERSION_ID_MAX}"
        )));
    }
    Ok((operations, highest_id))
}

async fn guard(kv: &Client, name: &str, layout: &Layout) -> MqResult<Guard> {
    let survey = settle(kv, or_default(name), Needed::Shard(layout.shard), true).await?;
    Ok(Guard::of(kv, layout, survey.shard(layout.shard)?.1))
}

async fn locate(
    kv: &Client,
    name: &str,
    key: &str,
    partition_key: Option<&str>,
) -> MqResult<Layout> {
    let (namespace, _) = namespace::get(kv, or_default(name)).await?;
    if let Some(partition_key) = partition_key {
        return Ok(namespace.layout_by_hash(partition_key));
    }
    let mut holder = None;
    for layout in namespace.layouts() {
        if kv.contains(layout.record(key)).await? && holder.replace(layout).is_some() {
            let key = shown(key);
            return Err(MqError::conflict(format!(
                "several shards have {key:?}: give its partition key"
            )));
        }
    }
    Ok(holder.unwrap_or_else(|| namespace.layout_by_hash(key)))
}

async fn write_one(
    kv: &Client,
    namespace: &str,
    layout: &Layout,
    key: String,
    operation: Operation,
) -> MqResult<pb::OxiaRecord> {
    let guard = guard(kv, namespace, layout).await?;
    let answer = write(kv, &guard, layout, vec![operation]).await?.remove(0);
    let name = shown(&key);
    Err(match answer.status() {
        Status::Ok => {
            return Ok(describe(layout, key, answer.version.unwrap_or_default(), Vec::new()));
        }
        Status::KeyNotFound => MqError::not_found(format!("there is no key {name:?}")),
        Status::UnexpectedVersionId => {
            MqError::conflict(format!("{name:?} does not have the expected version"))
        }
        Status::SessionDoesNotExist => {
            MqError::conflict(format!("the session of {name:?} has ended"))
        }
    })
}

pub async fn write(
    kv: &Client,
    guard: &Guard,
    layout: &Layout,
    mut operations: Vec<Operation>,
) -> MqResult<Vec<PutResponse>> {
    for operation in &mut operations {
        parts::stage(kv, layout, operation).await?;
    }
    commit_all(guard, layout, &operations, now_ms()).await.map_err(|failure| match failure {
        Failure::Unavailable(message) => MqError::unknown(message),
        failure => failure.into(),
    })
}
