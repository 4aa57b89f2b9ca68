//! Reads and changes users.

use super::record::{PREFIX, StoredUser, USERS, VERSION, no_user, tenant_prefix, user_key};
use super::{Auth, cache};
use bytes::Bytes;
use flotilla_client::mq::{MqError, MqResult, USER_CHANGES_MAX, pb};
use flotilla_client::scheduling::KeyGroup;
use flotilla_client::{Condition, KeyRange, KeyValue, Op, Txn};
use prost::Message;
use std::sync::Arc;

/// Of a read and its conditional write. In each round one of the contenders succeeds.
pub const ATTEMPTS_MAX: usize = 100;
const SECRET_BYTES_MAX: usize = 1_024;
const PAGE_USERS: u32 = 250;
/// In one refusal.
const NAMES_MAX: usize = 10;

impl Auth {
    pub(super) async fn change_users(
        self: Arc<Self>,
        request: pb::ChangeUsersRequest,
    ) -> MqResult<pb::ChangeUsersResponse> {
        let keys = checked_keys(&request)?;
        for _ in 0..ATTEMPTS_MAX {
            if self.try_change(&request, &keys).await? {
                // Also after a repeat: the first attempt may have written a moment ago.
                cache::outlast_leases().await;
                return Ok(pb::ChangeUsersResponse {});
            }
        }
        Err(contended())
    }

    /// Returns whether the request is applied, by this attempt or an earlier one.
    async fn try_change(
        &self,
        request: &pb::ChangeUsersRequest,
        keys: &[String],
    ) -> MqResult<bool> {
        // A revocation needs no key file.
        let (key_id, mut txn) = match request.changes.iter().any(|change| change.secret.is_some()) {
            true => self.use_key(None).await?,
            false => Default::default(),
        };
        let records = self.kv.multi_get(keys.to_vec()).await?;
        let users = records.iter().map(|record| StoredUser::read(record.as_ref()));
        let users = users.collect::<MqResult<Vec<_>>>()?;
        if users.iter().any(|user| user.call_ids.contains(&request.call_id)) {
            return Ok(true);
        }
        if request.only_add {
            refuse_overwrites(&self.overwritten(keys, &users, &request.changes)?)?;
        }
        for (index, user) in users.into_iter().enumerate() {
            let (key, change) = (&keys[index], &request.changes[index]);
            let seal =
                |secret: &String| self.keyring.seal(&key_id, key.as_bytes(), secret.as_bytes());
            let secret = change.secret.as_ref().map(seal).transpose()?;
            let user = user.changed(request.call_id, change, secret)?;
            txn = txn.when(unchanged(key.clone(), records[index].as_ref()));
            txn = txn.then(Op::put(key.clone(), user.encode_to_vec()));
        }
        self.commit(txn).await
    }

    /// Names the users that `changes` would alter or bring back. The three lists have the same order.
    pub(super) fn overwritten(
        &self,
        keys: &[String],
        users: &[StoredUser],
        changes: &[pb::UserChange],
    ) -> MqResult<Vec<String>> {
        let mut names = Vec::new();
        for ((key, user), change) in keys.iter().zip(users).zip(changes) {
            let what = match &user.secret {
                None if user.call_ids.is_empty() => continue,
                None => "deleted",
                Some(_) if user.clone().changed(1, change, None)?.user != user.user => {
                    "other rules or status"
                }
                Some(sealed) => match &change.secret {
                    Some(new) if self.keyring.open(key.as_bytes(), sealed)? != new.as_bytes() => {
                        "other password"
                    }
                    _ => continue,
                },
            };
            names.push(format!("{:?} ({what})", change.access_key));
        }
        Ok(names)
    }

    /// Returns whether its conditions have held.
    pub(super) async fn commit(&self, txn: Txn) -> MqResult<bool> {
        self.context.keep_together(KeyGroup::prefix(PREFIX));
        Ok(self.kv.txn(txn.then(Op::put(VERSION, ""))).await?.succeeded)
    }

    pub(super) async fn read_user(&self, key: &str) -> MqResult<StoredUser> {
        StoredUser::read(self.kv.get_record(key.to_owned()).await?.as_ref())
    }

    pub(super) async fn get_user(
        self: Arc<Self>,
        request: pb::GetUserRequest,
    ) -> MqResult<pb::User> {
        let pb::GetUserRequest { tenant, access_key } = &request;
        let user = self.read_user(&user_key(tenant, access_key)?).await?;
        user.shown().ok_or_else(|| no_user(tenant, access_key))
    }

    pub(super) async fn list_users(
        self: Arc<Self>,
        request: pb::ListUsersRequest,
    ) -> MqResult<pb::UserPage> {
        let tenant = tenant_prefix(&request.tenant)?;
        let prefix = if request.all_tenants { USERS } else { &tenant };
        let (records, next_page_token) = self.page(prefix, &request.page_token).await?;
        let mut users = Vec::new();
        for record in &records {
            users.extend(StoredUser::read(Some(record))?.shown());
        }
        Ok(pb::UserPage { users, next_page_token })
    }

    /// Some records, and the token of the next page: its first key without `prefix`.
    pub(super) async fn page(
        &self,
        prefix: &str,
        token: &str,
    ) -> MqResult<(Vec<KeyValue>, String)> {
        let end = KeyRange::prefix(prefix.to_owned()).end;
        let get = Op::get(format!("{prefix}{token}")).up_to(end).limit(PAGE_USERS);
        let page = self.kv.txn(get).await?.results.pop().expect("each operation has a result");
        let next = page.next.as_ref().and_then(|key| key.get(prefix.len()..)).unwrap_or_default();
        Ok((page.records, String::from_utf8_lossy(next).into_owned()))
    }
}

pub fn refuse_overwrites(names: &[String]) -> MqResult<()> {
    if names.is_empty() {
        return Ok(());
    }
    Err(MqError::refused(format!(
        "the import would overwrite or bring back {} users, among them {}: leave them out, or add \
         --force (the field `force`)",
        names.len(),
        names[..names.len().min(NAMES_MAX)].join(", ")
    )))
}

pub fn unchanged(key: impl Into<Bytes>, read: Option<&KeyValue>) -> Condition {
    Condition::mod_revision(key, read.map_or(0, |record| record.mod_revision))
}

pub fn contended() -> MqError {
    MqError::busy("too many others change the same users: try later")
}

/// Fails if `change` could not create its user.
pub fn check_new_user(change: &pb::UserChange) -> MqResult<()> {
    if change.secret.is_none() {
        let name = &change.access_key;
        return Err(MqError::refused(format!("user {name:?} has no password")));
    }
    let changes = vec![change.clone()];
    checked_keys(&pb::ChangeUsersRequest { call_id: 1, changes, only_add: false })?;
    StoredUser::default().changed(1, change, Some(Default::default())).map(drop)
}

/// The key of each user, if the request is well-formed.
fn checked_keys(request: &pb::ChangeUsersRequest) -> MqResult<Vec<String>> {
    if request.call_id == 0 {
        return Err(MqError::invalid("call_id = 0: give a new random number for each request"));
    }
    let count = request.changes.len();
    if !(1..=USER_CHANGES_MAX).contains(&count) {
        return Err(MqError::invalid(format!("{count} changes: give 1 to {USER_CHANGES_MAX}")));
    }
    let mut keys = Vec::new();
    for change in &request.changes {
        let key = user_key(&change.tenant, &change.access_key)?;
        let wrong =
            |why: &str| Err(MqError::invalid(format!("user {:?}: {why}", change.access_key)));
        if keys.contains(&key) {
            return wrong("give one change for each user");
        }
        if change.secret.as_ref().is_some_and(|text| !(1..=SECRET_BYTES_MAX).contains(&text.len()))
        {
            return wrong(&format!("give a secret of 1 to {SECRET_BYTES_MAX} bytes"));
        }
        let (tenant, access_key) = (change.tenant.clone(), change.access_key.clone());
        let deletion = pb::UserChange { tenant, access_key, delete: true, ..Default::default() };
        if change.delete && *change != deletion {
            return wrong("give `delete` without other changes");
        }
        keys.push(key);
    }
    Ok(keys)
}
