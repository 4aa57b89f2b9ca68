//! Unary calls: one `Kv.Call` per operation, on the store's cached connection.

use std::sync::Arc;

use tokio::sync::Mutex;
use tokio::time::{Instant, timeout_at};
use tonic::transport::Channel;

use super::channel::{self, ClientContext};
use super::health::{Health, SUSPECT_AFTER_BREAK, SUSPECT_AFTER_SILENCE};
use super::status::was_not_accepted;
use super::{encode, txn};
use crate::operation::{OpResponse, Operation, Outcome};
use crate::pb;
use crate::pb::kv_client::KvClient;

/// A store's connection for unary calls, opened by the first call.
#[derive(Default)]
pub(crate) struct UnaryClient {
    client: Mutex<Option<KvClient<Channel>>>,
}

impl UnaryClient {
    /// Runs one attempt of an operation until its response or `expires`.
    pub(crate) async fn call(
        &self,
        health: &Health,
        context: &ClientContext,
        operation: Operation,
        target: (u64, pb::Epoch),
        expires: Instant,
    ) -> Outcome {
        let (region, epoch) = target;
        let mut client = match timeout_at(expires, self.client(health, context)).await {
            Ok(Ok(client)) => client,
            Ok(Err(reason)) => {
                health.mark_suspect(SUSPECT_AFTER_BREAK);
                return Outcome::Unsent(operation, reason.into());
            }
            Err(_) => {
                let reason = format!("{} does not answer", health.address);
                return Outcome::Unsent(operation, reason.into());
            }
        };
        let mut request = encode::single_request(&operation, region, epoch);
        request.forward = context.is_relayed(&health.address);
        let request = context.request_to(&health.address, request);
        match timeout_at(expires, client.call(request)).await {
            Ok(Ok(response)) => {
                health.clear_suspect();
                outcome(operation, region, response.into_inner())
            }
            Ok(Err(status)) => {
                health.mark_suspect(SUSPECT_AFTER_BREAK);
                *self.client.lock().await = None;
                let reason: Arc<str> =
                    format!("{}: {}", health.address, channel::describe(&status)).into();
                match was_not_accepted(&status) {
                    true => Outcome::Unsent(operation, reason),
                    false => Outcome::Lost(operation, reason),
                }
            }
            Err(_) => {
                health.mark_suspect(SUSPECT_AFTER_SILENCE);
                Outcome::Lost(operation, "sent, but no answer came in time".into())
            }
        }
    }

    /// Returns the connection. Callers that come while it is being opened wait for the same one.
    async fn client(
        &self,
        health: &Health,
        context: &ClientContext,
    ) -> Result<KvClient<Channel>, String> {
        let mut cached = self.client.lock().await;
        if let Some(client) = &*cached {
            return Ok(client.clone());
        }
        let client = context.connect(&health.address).await?;
        *cached = Some(client.clone());
        Ok(client)
    }
}

fn outcome(operation: Operation, region: u64, response: pb::Response) -> Outcome {
    let revision = response.revision;
    if let Some(error) = response.error {
        return Outcome::Refused(operation, Arc::new(error));
    }
    let answer = match &operation {
        Operation::Put { .. } | Operation::Delete { .. } => {
            OpResponse::Written { region, revision }
        }
        Operation::Update(_) => match OpResponse::updated(region, response) {
            Ok(answer) => answer,
            Err(reason) => return Outcome::Lost(operation, reason),
        },
        Operation::Txn(_) => {
            return txn::outcome(operation, region, response.results.into_iter().next());
        }
        Operation::Renew(_) => return txn::renewed(operation, response),
        Operation::Get { .. } => match <[pb::Record; 1]>::try_from(response.records) {
            Ok([record]) => OpResponse::Got { region, revision, record },
            Err(records) => {
                let reason = format!("the store answered {} records to one get", records.len());
                return Outcome::Lost(operation, reason.into());
            }
        },
        Operation::Scan(_) => OpResponse::page(region, response),
    };
    Outcome::Done(answer)
}
