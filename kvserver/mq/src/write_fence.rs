//! Lets a queue cluster's catalog be written only where it is the primary.
//!
//! Its keys span regions, so no transaction can test its role. A server reads the roles under a lease
//! instead, before and after a write. So all that was acknowledged is applied by [`LEASE`] after a
//! demotion, which is how long a promotion waits.

use crate::keys;
use flotilla_client::Client;
use flotilla_client::mq::{MqError, MqResult, pb};
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::Instant;

/// Before the name of a queue cluster: its `StandbyStatus`. One without a record is a primary.
pub const ROLES: &str = "/mq-standby/role/";
pub const PRIMARY: &str = "primary";
pub const LEASE: Duration = Duration::from_millis(500);

pub struct WriteFence {
    kv: Client,
    /// With the moment before they were read. Held during that read, which all callers share.
    roles: Mutex<Option<(Instant, Vec<pb::StandbyStatus>)>>,
}

impl WriteFence {
    pub fn new(kv: Client) -> WriteFence {
        WriteFence { kv, roles: Mutex::default() }
    }

    /// Runs `write`, unless `cluster` is a standby or demoted.
    pub async fn guard<T>(
        &self,
        cluster: &str,
        write: impl Future<Output = MqResult<T>>,
    ) -> MqResult<T> {
        self.check(cluster).await?;
        let written = write.await?;
        self.check(cluster).await.map_err(|error| MqError::unknown(error.message))?;
        Ok(written)
    }

    async fn check(&self, cluster: &str) -> MqResult<()> {
        let called = Instant::now();
        let mut known = self.roles.lock().await;
        let fences =
            |status: &&pb::StandbyStatus| status.cluster == cluster && status.role != PRIMARY;
        // A refusal is never from memory, so that writes are taken as soon as a promotion is done.
        let holds = |(read, roles): &(Instant, Vec<pb::StandbyStatus>)| {
            called < *read
                || (called < *read + LEASE && !roles.iter().any(|status| fences(&status)))
        };
        if !known.as_ref().is_some_and(holds) {
            *known = Some((Instant::now(), roles(&self.kv).await?));
        }
        match known.iter().flat_map(|(_, roles)| roles).find(fences) {
            None => Ok(()),
            Some(pb::StandbyStatus { role, .. }) => Err(MqError::fenced(format!(
                "queue cluster {cluster} has the role {role} here: write to its primary, or see \
                 `kv mq standby status`"
            ))),
        }
    }
}

/// Of all queue clusters that have had another role than primary.
pub async fn roles(kv: &Client) -> MqResult<Vec<pb::StandbyStatus>> {
    let (mut scanner, mut roles) = (kv.prefix_scanner(ROLES), Vec::new());
    while let Some(page) = scanner.page().await? {
        for record in page.records {
            roles.push(keys::decode(&record.key, &record.value)?);
        }
    }
    Ok(roles)
}
