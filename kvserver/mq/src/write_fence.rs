//! Lets a queue cluster's catalog be written only where it is the primary.
//!
//! Its keys span regions, so no transaction can test its role. A server reads the roles under a lease
//! instead, before and after a write. So all that is ever acknowledged was applied by the end of the
//! last lease from before a demotion, which a promotion waits for.

use crate::cluster_role::{self, ClusterRole, Role};
use crate::keys;
use flotilla_client::Client;
use flotilla_client::mq::{MqError, MqResult};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::Instant;

const LEASE: Duration = Duration::from_millis(500);

/// The queue clusters that are not primaries, with their roles.
type Fenced = BTreeMap<String, &'static str>;

pub struct WriteFence {
    kv: Client,
    /// With the moment before they were read. Held during that read, which all callers share.
    known: Mutex<Option<(Instant, Fenced)>>,
}

impl WriteFence {
    pub fn new(kv: Client) -> WriteFence {
        WriteFence { kv, known: Mutex::default() }
    }

    /// Runs `write`, unless `cluster` is a standby or demoted.
    pub async fn guard<T>(
        &self,
        cluster: &str,
        write: impl Future<Output = MqResult<T>>,
    ) -> MqResult<T> {
        let cluster = if cluster.is_empty() { "default" } else { cluster };
        self.check(cluster).await?;
        let written = write.await?;
        self.check(cluster).await.map_err(|error| MqError::unknown(error.message))?;
        Ok(written)
    }

    /// Waits until no server relies on a role that was replaced before, even one with a slow clock.
    pub async fn outlast_leases() {
        tokio::time::sleep(2 * LEASE).await;
    }

    async fn check(&self, cluster: &str) -> MqResult<()> {
        let called = Instant::now();
        let mut known = self.known.lock().await;
        // A refusal is never from memory, so that writes are taken as soon as a promotion is done.
        let holds = |(read, fenced): &(Instant, Fenced)| {
            called < *read || (called < *read + LEASE && !fenced.contains_key(cluster))
        };
        if !known.as_ref().is_some_and(holds) {
            *known = Some((Instant::now(), self.read().await?));
        }
        match known.as_ref().and_then(|(_, fenced)| fenced.get(cluster)) {
            None => Ok(()),
            Some(role) => Err(MqError::fenced(format!(
                "the role of queue cluster {cluster} here is {role}: write to its primary, or see \
                 `kv mq standby status`"
            ))),
        }
    }

    async fn read(&self) -> MqResult<Fenced> {
        let (mut scanner, mut fenced) =
            (self.kv.prefix_scanner(cluster_role::PREFIX), Fenced::new());
        while let Some(page) = scanner.page().await? {
            for record in page.records {
                let role = match serde_json::from_slice(&record.value) {
                    Ok(ClusterRole { role: Role::Primary, .. }) => continue,
                    Ok(ClusterRole { role, .. }) => role.name(),
                    Err(_) => "unreadable",
                };
                let name = String::from_utf8_lossy(&record.key[cluster_role::PREFIX.len()..]);
                fenced.extend(keys::unescape(&name).map(|cluster| (cluster, role)));
            }
        }
        Ok(fenced)
    }
}
