//! Changes of any number of users, and those that RocketMQ's `users.json` and `acls.json` stand for.

use std::collections::BTreeMap;

use prost::Message;
use serde::Deserialize;
use serde_json::Value;

use super::{MqClient, MqError, MqResult, pb};
use crate::observer::observed;

/// Of one [`pb::ChangeUsersRequest`].
pub const USER_CHANGES_MAX: usize = 250;
const BATCH_BYTES: usize = 1 << 20;

impl MqClient {
    /// Calls [`change_users`](Self::change_users) for every 250 changes or 1 MiB.
    /// If only some of these calls are applied, the outcome is unknown.
    pub async fn apply_user_changes(&self, changes: Vec<pb::UserChange>) -> MqResult<()> {
        self.apply_in_batches(changes, false).await
    }

    /// The same for an import. A call is refused if it would change a user who exists, or bring back one
    /// who was deleted.
    pub async fn add_users(&self, changes: Vec<pb::UserChange>) -> MqResult<()> {
        self.apply_in_batches(changes, true).await
    }

    async fn apply_in_batches(&self, changes: Vec<pb::UserChange>, only_add: bool) -> MqResult<()> {
        observed!(self, "apply_user_changes", {
            let (mut left, mut done) = (changes.into_iter(), 0);
            while left.len() > 0 {
                let (mut changes, mut bytes) = (Vec::new(), 0);
                while changes.len() < USER_CHANGES_MAX
                    && bytes < BATCH_BYTES
                    && let Some(change) = left.next()
                {
                    bytes += change.encoded_len();
                    changes.push(change);
                }
                let count = changes.len();
                let request = pb::ChangeUsersRequest { changes, only_add, ..Default::default() };
                match self.change_users(request).await {
                    Ok(_) => done += count,
                    Err(error) if done == 0 => return Err(error),
                    Err(error) => {
                        return Err(MqError::unknown(format!("after {done} users: {error}")));
                    }
                }
            }
            Ok(())
        })
    }
}

// An unknown field may be a restriction with a wrong name. Without it, a rule would allow too much.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Acl {
    subject: String,
    policies: Option<Vec<Policy>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Policy {
    policy_type: Option<String>,
    entries: Option<Vec<Entry>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Entry {
    resource: String,
    actions: Vec<String>,
    source_ips: Option<Vec<String>>,
    decision: String,
}

/// The changes that give `tenant` RocketMQ's list of users. With a list of ACLs, those replace their rules.
pub fn rocketmq_users(
    tenant: &str,
    users: &Value,
    acls: Option<&Value>,
) -> MqResult<Vec<pb::UserChange>> {
    let mut changes = BTreeMap::new();
    for_each("users.json", users, |item| {
        let change = pb::UserChange {
            tenant: tenant.to_owned(),
            clear_rules: acls.is_some(),
            ..user(item)?
        };
        match changes.insert(change.access_key.clone(), change) {
            Some(earlier) => Err(format!("user {:?} is there twice", earlier.access_key)),
            None => Ok(()),
        }
    })?;
    for_each("acls.json", acls.unwrap_or(&Value::Array(Vec::new())), |item| {
        let Acl { subject, policies } =
            Acl::deserialize(item).map_err(|error| error.to_string())?;
        let change = subject.strip_prefix("User:").and_then(|name| changes.get_mut(name));
        let change =
            change.ok_or_else(|| format!("{subject:?} is not in users.json: remove it"))?;
        for Policy { policy_type, entries } in policies.into_iter().flatten() {
            let fallback = is_second("policyType", policy_type.as_deref(), ["Custom", "Default"])?;
            for Entry { resource, actions, source_ips, decision } in entries.into_iter().flatten() {
                let deny = is_second("decision", Some(&decision), ["Allow", "Deny"])?;
                let sources = source_ips.unwrap_or_default();
                change.put_rules.push(pb::AccessRule {
                    resource,
                    actions,
                    sources,
                    deny,
                    fallback,
                });
            }
        }
        Ok(())
    })?;
    Ok(changes.into_values().collect())
}

fn for_each(
    file: &str,
    list: &Value,
    mut read: impl FnMut(&Value) -> Result<(), String>,
) -> MqResult<()> {
    let items = list.as_array().ok_or_else(|| MqError::invalid(format!("{file} is no list")))?;
    (1..).zip(items).try_for_each(|(number, item)| {
        read(item).map_err(|why| MqError::invalid(format!("{file}, item {number}: {why}")))
    })
}

/// Not by serde, whose errors quote values.
fn user(item: &Value) -> Result<pb::UserChange, String> {
    const FIELDS: [&str; 4] = ["username", "password", "userType", "userStatus"];
    let mut names = item.as_object().into_iter().flat_map(|fields| fields.keys());
    if let Some(unknown) = names.find(|name| !FIELDS.contains(&name.as_str())) {
        return Err(format!("unknown field `{unknown}`, expected one of {}", FIELDS.join(", ")));
    }
    let text = |field: &str| match &item[field] {
        Value::Null => Ok(None),
        value => value.as_str().map(Some).ok_or_else(|| format!("{field} is no string")),
    };
    let flag = |field, words| is_second(field, text(field)?, words).map(Some);
    Ok(pb::UserChange {
        access_key: text("username")?.ok_or("username is missing")?.to_owned(),
        secret: text("password")?.map(str::to_owned),
        super_user: flag("userType", ["Normal", "Super"])?,
        disabled: flag("userStatus", ["enable", "disable"])?,
        ..Default::default()
    })
}

/// The first word is the default.
fn is_second(field: &str, word: Option<&str>, [first, second]: [&str; 2]) -> Result<bool, String> {
    match word.unwrap_or(first) {
        word if word.eq_ignore_ascii_case(first) => Ok(false),
        word if word.eq_ignore_ascii_case(second) => Ok(true),
        word => Err(format!("{field} = {word:?}: write {first} or {second}")),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn unknown_fields_of_users_and_rules_are_refused_by_name() {
        let refusal = |users, acls| rocketmq_users("t", &users, Some(&acls)).unwrap_err().message;
        let message = refusal(json!([{"username": "a", "status": "disable"}]), json!([]));
        assert!(message.contains("users.json, item 1: unknown field `status`"), "{message}");
        let entry =
            json!({"resource": "*", "actions": ["Pub"], "decision": "Allow", "sourceIp": ["::1"]});
        let acls = json!([{"subject": "User:a", "policies": [{"entries": [entry]}]}]);
        let message = refusal(json!([{"username": "a"}]), acls);
        assert!(message.contains("acls.json, item 1: unknown field `sourceIp`"), "{message}");
    }
}
