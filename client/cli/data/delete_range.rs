//! `delete` of a prefix or a range: its dry run, and its warning about the records of services.

use flotilla_client::json::{Call, Object, insert_bytes};
use flotilla_client::{Client, Keep, KeyRange};
use futures::future::join_all;
use serde_json::json;

use super::Context;
use crate::failure::{Failure, print_note};

/// Each prefix, with its records and what brings them back.
const SERVICES: [(&str, &str); 3] = [
    ("/mq/", "topics, groups and offsets. To undo it, run `kv restore BACKUP --cluster NAME`"),
    ("/oxia/", "Pulsar's metadata. To undo it, run `kv restore BACKUP --namespace NAME`"),
    ("/mq-", "the services' own state. Except for Oxia's namespaces, only a whole restore has it"),
];

pub struct DeleteRange {
    pub range: KeyRange,
    pub force: bool,
    pub keep: Keep,
    pub dry_run: bool,
}

impl DeleteRange {
    pub async fn run(&self, cx: &mut Context<'_>) -> Result<(), Failure> {
        let call =
            Call::DeleteRange { range: self.range.clone(), force: self.force, keep: self.keep };
        call.check().map_err(Failure::Usage)?;
        let client = cx.client().await?;
        let taken = join_all(SERVICES.map(|(prefix, ..)| self.may_take(&client, prefix))).await;
        // The warning comes first, so that the user can still interrupt a long delete.
        for ((prefix, what), _) in SERVICES.iter().zip(taken).filter(|(_, taken)| *taken) {
            let note = format!("warning: this delete covers records of a service, below {prefix}");
            print_note(cx.common.json, &format!("{note}: {what}"));
        }
        if self.dry_run {
            return self.list(&client, cx).await;
        }
        cx.out.reply(&call.run(&client).await?)
    }

    /// Whether the range has a record with this prefix. A failed read does not prevent the delete.
    async fn may_take(&self, client: &Client, prefix: &'static str) -> bool {
        let service = KeyRange::prefix(prefix);
        let start = self.range.start.clone().max(service.start.clone());
        if !self.range.contains(&start) || !service.contains(&start) {
            return false;
        }
        let mut scanner = client.scanner(start, service.end).keys_only().limit(1);
        loop {
            match scanner.page().await {
                Ok(Some(page)) if page.records.is_empty() => {}
                Ok(Some(page)) => return self.range.contains(&page.records[0].key),
                ended => return ended.is_err(),
            }
        }
    }

    async fn list(&self, client: &Client, cx: &mut Context<'_>) -> Result<(), Failure> {
        let KeyRange { start, end } = self.range.clone();
        let (mut scanner, mut count) = (client.scanner(start, end).keys_only(), 0_u64);
        while let Some(page) = scanner.page().await? {
            for record in page.records.iter().filter(|it| !self.keep.keeps(&self.range, &it.key)) {
                count += 1;
                if cx.out.json {
                    let mut object = Object::new();
                    insert_bytes(&mut object, "key", &record.key);
                    cx.out.object(&object.into())?;
                } else {
                    cx.out.pair(&record.key, None, "")?;
                }
            }
        }
        let line = format!("would delete {count} records");
        cx.out.result(&json!({"deleted": count, "dry_run": true}), &line)
    }
}
