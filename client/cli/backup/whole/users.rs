//! Merges the users of a backup with those of the new cluster. `placement/server/src/users/records.rs`
//! describes their records.
//!
//! A user that the new cluster already has stays as it is, because the restore may be running with its
//! token. The mode only becomes stricter, and only through the servers, which check that TLS is required.

use flotilla_client::auth::{AuthMode, ROOT};
use flotilla_client::{Client, Credentials, Expected, KvError, KvResult};
use futures::stream::{self, StreamExt};
use prost::Message;

use super::format::Record;
use super::records::put_all;
use crate::failure::{Failure, print_note};

const HEAD: &str = "/flotilla-auth/head";
const HISTORY: &str = "/flotilla-auth/history/";
const USERS: &str = "/flotilla-auth/user/";
/// The name of a caller with a node's certificate.
const NODE: &str = "(node)";
const PUTS_IN_FLIGHT: usize = 32;

#[derive(Clone, Copy, PartialEq, Message)]
struct Head {
    #[prost(uint32, tag = "1")]
    format: u32,
    #[prost(enumeration = "AuthMode", tag = "2")]
    mode: i32,
    #[prost(uint64, tag = "3")]
    sequence: u64,
    #[prost(uint64, tag = "4")]
    users: u64,
}

fn decode_head(value: &[u8]) -> Result<Head, Failure> {
    let head = Head::decode(value).ok().filter(|head| head.format == 1);
    head.ok_or_else(|| Failure::refused(format!("{HEAD} has an unknown format: use a newer kv")))
}

/// Whether this is the record of the mode, with roles on.
pub fn turns_roles_on(key: &[u8], value: &[u8]) -> bool {
    key == HEAD.as_bytes() && decode_head(value).is_ok_and(|head| head.mode() == AuthMode::On)
}

/// Fails if roles are on in the backup, and this caller would open the cluster without them.
pub async fn check_caller(client: &Client, records: &[Record]) -> Result<(), Failure> {
    let Some(saved) = records.iter().find(|record| record.key == HEAD) else { return Ok(()) };
    if decode_head(&saved.value)?.mode() != AuthMode::On {
        return Ok(());
    }
    if Credentials::process_default().has_tls() {
        let own = client.get_record(HEAD).await?.map(|own| decode_head(&own.value)).transpose()?;
        // Any other caller could lose the right to complete the restore when it turns roles on.
        if own.is_some_and(|own| own.mode() == AuthMode::On)
            || [ROOT, NODE].contains(&client.auth().whoami().await?.name.as_str())
        {
            return Ok(());
        }
    }
    Err(Failure::refused(
        "roles are on in the backup, but not here: use TLS and the certificate of root or a node, or \
         give --without-roles to let everybody read the records"
            .to_owned(),
    ))
}

/// `records` are all records of the backup's users. The call can be repeated after a failure.
/// Returns the mode that [`try_mode`] must set when the restore is complete.
pub async fn restore(
    client: &Client,
    records: &[Record],
    without_roles: bool,
    json: bool,
) -> Result<Option<AuthMode>, Failure> {
    let Some(head) = records.iter().find(|record| record.key == HEAD) else { return Ok(None) };
    let saved = decode_head(&head.value)?;
    let under = |prefix: &'static str| {
        records.iter().filter(move |record| record.key.starts_with(prefix.as_bytes()))
    };
    let mut puts =
        stream::iter(under(USERS)).map(|user| add_user(client, user)).buffered(PUTS_IN_FLIGHT);
    while let Some(note) = puts.next().await {
        print_note(json, &note?);
    }
    let own = client.get_record(HEAD).await?;
    let mut head = match &own {
        Some(own) => decode_head(&own.value)?,
        None => {
            put_all(client, &under(HISTORY).cloned().collect::<Vec<_>>()).await?;
            Head { mode: AuthMode::Off.into(), ..saved }
        }
    };
    head.users = 0;
    let mut scanner = client.prefix_scanner(USERS).keys_only();
    while let Some(page) = scanner.page().await? {
        head.users += page.records.len() as u64;
    }
    // Servers load the users again when the head has changed.
    let unchanged = Expected::Revision(own.map_or(0, |own| own.mod_revision));
    client.put_if(HEAD, head.encode_to_vec(), unchanged).await?;
    if saved.mode <= head.mode || without_roles {
        return Ok(None);
    }
    if saved.mode() != AuthMode::On {
        return Ok(Some(saved.mode()));
    }
    client.auth().set_mode(AuthMode::On).await.map_err(|error| {
        error.with_context("turning roles on, as in the backup (--without-roles leaves them off)")
    })?;
    Ok(None)
}

/// Sets a mode that denies nothing, or prints why that is not possible.
pub async fn try_mode(client: &Client, mode: AuthMode, json: bool) {
    let reason = match Credentials::process_default().has_tls() {
        true => client.auth().set_mode(mode).await.err().map(|error| error.to_string()),
        false => Some("roles need TLS".to_owned()),
    };
    if let Some(reason) = reason {
        let wanted = mode.name();
        let note = format!(
            "the mode of roles is {wanted} in the backup, but not here ({reason}): run `kv auth mode {wanted}`"
        );
        print_note(json, &note);
    }
}

/// Returns a note that says which of the user's credentials are valid now.
async fn add_user(client: &Client, Record { key, value, .. }: &Record) -> KvResult<String> {
    let name = key[USERS.len()..].escape_ascii();
    match client.put_if(key.clone(), value.clone(), Expected::Absent).await {
        Err(KvError::Conflict { current: Some(own), .. }) if own.value != value => {
            return Ok(format!("this cluster keeps its own user {name}, with its tokens"));
        }
        Ok(_) | Err(KvError::Conflict { .. }) => {}
        Err(error) => return Err(error),
    }
    let user = flotilla_client::pb::User::decode(value.clone()).unwrap_or_default();
    let tokens: Vec<&str> = user.tokens.iter().map(|token| token.id.as_str()).collect();
    let (grants, tokens) = (user.grants.join(" "), tokens.join(" "));
    Ok(format!(
        "the user {name} is valid again, with the grants [{grants}] and the tokens [{tokens}]"
    ))
}
