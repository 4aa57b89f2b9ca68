//! Copies the users and rules of a running broker, with the requests of `mqadmin listUser` and
//! `mqadmin listAcl`.

use super::Auth;
use super::record::{StoredUser, user_key};
use crate::rocketmq::remoting::{Command, Connection};
use flotilla_client::mq::{MqError, MqResult, USER_CHANGES_MAX, pb, rocketmq_users};
use futures::future::join_all;
use prost::Message;
use serde_json::Value;
use std::sync::Arc;
use std::time::Duration;

const LIST_USERS: i32 = 3005;
const LIST_ACLS: i32 = 3010;
const TIMEOUT: Duration = Duration::from_secs(10);
/// Of the changes in one transaction.
const BATCH_BYTES: usize = 1 << 20;
/// Each batch waits for the leases of the caches, so several run at the same time.
const BATCHES_IN_FLIGHT: usize = 4;

impl Auth {
    pub(super) async fn import_users(
        self: Arc<Self>,
        request: pb::ImportUsersRequest,
    ) -> MqResult<pb::ImportedUsers> {
        let (address, credentials) = (&request.broker_address, request.credentials.as_ref());
        if address.is_empty() {
            return Err(MqError::invalid("broker_address is empty: give HOST:PORT"));
        }
        let read = async {
            let settings = &self.context.settings;
            let opened = Connection::open_broker(address, TIMEOUT, settings, credentials);
            let mut broker = opened.await?.charged_to(&self.context);
            MqResult::Ok((
                list(&mut broker, LIST_USERS).await?,
                list(&mut broker, LIST_ACLS).await?,
            ))
        };
        // *Unavailable* would be about this server, and a client would repeat the call until its deadline.
        let (users, acls) = read.await.map_err(|error| MqError::refused(error.message))?;
        let changes = rocketmq_users(&request.tenant, &users, Some(&acls)).map_err(|error| {
            MqError::refused(format!("the broker's answers, read as files: {}", error.message))
        })?;
        // Before the first write, so that one bad rule does not leave a partial import.
        changes.iter().try_for_each(super::users::check_new_user)?;
        if !request.force {
            self.check_overwrites(&changes).await?;
        }
        let imported = pb::ImportedUsers {
            users: changes.len() as u64,
            rules: changes.iter().map(|change| change.put_rules.len() as u64).sum(),
        };
        if !request.dry_run {
            self.write(changes, !request.force).await?;
        }
        Ok(imported)
    }

    /// Each write checks its own users again.
    async fn check_overwrites(&self, changes: &[pb::UserChange]) -> MqResult<()> {
        let mut names = Vec::new();
        for some in changes.chunks(USER_CHANGES_MAX) {
            let keys = some.iter().map(|change| user_key(&change.tenant, &change.access_key));
            let keys = keys.collect::<MqResult<Vec<_>>>()?;
            let records = self.kv.multi_get(keys.clone()).await?;
            let users = records.iter().map(|record| StoredUser::read(record.as_ref()));
            names.extend(self.overwritten(&keys, &users.collect::<MqResult<Vec<_>>>()?, some)?);
        }
        super::users::refuse_overwrites(&names)
    }

    async fn write(self: &Arc<Self>, changes: Vec<pb::UserChange>, only_add: bool) -> MqResult<()> {
        let batches = batches(changes, only_add);
        for some in batches.chunks(BATCHES_IN_FLIGHT) {
            let writes = some.iter().map(|batch| Arc::clone(self).change_users(batch.clone()));
            match join_all(writes).await.into_iter().find_map(Result::err) {
                Some(error) if batches.len() == 1 => return Err(error),
                Some(error) => {
                    return Err(MqError::unknown(format!("some users may be imported: {error}")));
                }
                None => {}
            }
        }
        Ok(())
    }
}

/// A broker answers with an empty body if the list is empty.
async fn list(broker: &mut Connection, code: i32) -> MqResult<Value> {
    let response = broker.call(Command::new(code)).await?.ok()?;
    if response.body.is_empty() {
        return Ok(Value::Array(Vec::new()));
    }
    // The parser's own message could quote a password.
    let invalid =
        |_| MqError::refused(format!("the broker's answer to request {code} is not JSON"));
    serde_json::from_slice(&response.body).map_err(invalid)
}

fn batches(changes: Vec<pb::UserChange>, only_add: bool) -> Vec<pb::ChangeUsersRequest> {
    let (mut batches, mut bytes) = (Vec::<pb::ChangeUsersRequest>::new(), 0);
    for change in changes {
        bytes += change.encoded_len();
        match batches.last_mut() {
            Some(last) if last.changes.len() < USER_CHANGES_MAX && bytes <= BATCH_BYTES => {
                last.changes.push(change);
            }
            _ => {
                bytes = change.encoded_len();
                let call_id = rand::random::<u64>().max(1);
                batches.push(pb::ChangeUsersRequest { call_id, changes: vec![change], only_add });
            }
        }
    }
    batches
}
