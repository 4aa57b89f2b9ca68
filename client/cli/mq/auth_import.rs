//! For `kv mq user import`: RocketMQ's files of users, and the plain records that `kv import` made of them.

use std::collections::BTreeSet;
use std::path::PathBuf;

use bytes::Bytes;
use clap::Args;
use flotilla_client::Client;
use flotilla_client::mq::{pb, rocketmq_users};
use flotilla_client::rocketmq::passwords::StoredFiles;
use flotilla_client::rocketmq::{Folder, files, keys};

use super::context::Context;
use crate::failure::{Failure, print_note};

const USERS: &str = "users.json";
const ACLS: &str = "acls.json";

#[derive(Args, Debug)]
pub struct ImportArgs {
    /// The directory with users.json and acls.json
    dir: PathBuf,
    /// The tenant that the users will belong to
    #[arg(long, value_name = "NAME", default_value = "default")]
    tenant: String,
    /// Then delete all files with passwords that `kv import rocketmq` has stored for --cluster, such
    /// as users.json and plain_acl.yml
    #[arg(long)]
    pub remove_plain: bool,
    /// Only read the files, and print what would be imported and removed
    #[arg(long)]
    pub dry_run: bool,
}

impl ImportArgs {
    pub fn read(&self, cx: &Context<'_>) -> Result<Vec<pb::UserChange>, Failure> {
        let wrong = |why: String| Failure::Usage(format!("{}: {why}", self.dir.display()));
        let folder = Folder::new(files::read(&self.dir).map_err(Failure::Usage)?).map_err(wrong)?;
        for note in folder.notes.iter().chain(&folder.unread) {
            print_note(cx.out.json, note);
        }
        let documents = folder.contents.documents;
        // RocketMQ 4 has no such file, but it has others with passwords.
        if self.remove_plain && !documents.contains_key(USERS) {
            print_note(cx.out.json, &format!("there is no {USERS}, so no user is imported"));
            return Ok(Vec::new());
        }
        let users = documents.get(USERS).ok_or_else(|| wrong(format!("there is no {USERS}")))?;
        Ok(rocketmq_users(&self.tenant, users, documents.get(ACLS))?)
    }
}

/// All records that may show a password. Refused if a user would be lost with them.
pub async fn plain_records(
    imported: &[pb::UserChange],
    cx: &Context<'_>,
) -> Result<StoredFiles, Failure> {
    let (client, prefix) = (cx.connector.client(cx.common).await?, keys::prefix(&cx.cluster()));
    if !keys_under(&client, format!("{prefix}import-part/")).await?.is_empty() {
        let message =
            "a `kv import rocketmq` is unfinished and may hold passwords: repeat it first";
        return Err(Failure::refused(message.to_owned()));
    }
    let imported: BTreeSet<&String> = imported.iter().map(|user| &user.access_key).collect();
    let users = keys_under(&client, format!("{prefix}user/")).await?;
    let mut names = users.iter().filter_map(|key| keys::decode(&prefix, key)?.parts.pop());
    if let Some(other) = names.find(|name| !imported.contains(name)) {
        return Err(Failure::refused(format!(
            "--remove-plain would lose user {other:?}: add it to {USERS}, or delete it under {prefix}user/"
        )));
    }
    let mut files = StoredFiles::find(&client, &prefix).await?;
    files.keys.splice(..0, users);
    Ok(files)
}

async fn keys_under(client: &Client, prefix: String) -> Result<Vec<Bytes>, Failure> {
    let (mut scanner, mut keys) = (client.prefix_scanner(prefix).keys_only(), Vec::new());
    while let Some(page) = scanner.page().await? {
        keys.extend(page.records.into_iter().map(|record| record.key));
    }
    Ok(keys)
}
