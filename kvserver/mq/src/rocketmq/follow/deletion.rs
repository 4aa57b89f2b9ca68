//! Removes what a broker set keeps of a deleted topic or consumer group, so that a new one does not inherit it.

use super::master::Connected;
use super::tables::Table;
use super::{Follow, SetName, journal, requests};
use crate::catalog::layout::Kind as ConfigKind;
use crate::rocketmq::import::broker::Broker;
use crate::rocketmq::repair::{Difference, Queue, offset_value};
use flotilla_client::mq::{MqResult, pb};
use flotilla_client::rocketmq::Kind;
use std::time::Duration;

const SLAVE_TIMEOUT: Duration = Duration::from_secs(3);

impl Follow {
    /// Comes after the master has deleted the record.
    pub(super) async fn complete_deletion(
        &self,
        set: &SetName,
        master: &mut Connected,
        it: &Difference,
    ) -> MqResult<()> {
        self.delete_on_slaves(set, it).await;
        if it.kind == Kind::Topic {
            self.delete_route(&set.broker, it.parts[0].clone()).await?;
            if master.is_release_4 {
                self.rewind_offsets(set, master, &it.parts[0]).await?;
            }
        }
        Ok(())
    }

    /// A slave drops the record by itself. But it keeps the queues and offsets, and serves them after a failover.
    async fn delete_on_slaves(&self, set: &SetName, it: &Difference) {
        let kind = if it.kind == Kind::Topic { ConfigKind::Topic } else { ConfigKind::Group };
        let name = it.parts[0].as_str();
        let mut slaves = self.registry.brokers(&set.cluster).await.unwrap_or_default();
        slaves.retain(|it| it.remoting && it.name == set.broker && it.id != 0);
        for pb::RegisteredBroker { address, .. } in slaves {
            let delete = async {
                let mut slave = Broker::open(&address, &self.context, None).await?;
                slave.check_name(&set.cluster, &set.broker).await?;
                let request = requests::config(kind, name, "", "")?;
                let entry = journal::entry(&address, it, "it was deleted on the master");
                self.journaled(set, entry, async { slave.call(request).await?.ok().map(drop) })
                    .await
            };
            let deleted = tokio::time::timeout(SLAVE_TIMEOUT, delete).await;
            if !matches!(deleted, Ok(Ok(_))) {
                tracing::warn!(address, name, "a slave may keep deleted messages or offsets");
            }
        }
    }

    /// RocketMQ 4 keeps the offsets of a deleted topic, and has no request that deletes them.
    async fn rewind_offsets(
        &self,
        set: &SetName,
        master: &mut Connected,
        topic: &str,
    ) -> MqResult<()> {
        master.broker.charge_to(&self.account);
        let mut offsets = Vec::new();
        for (key, value) in Table::Offsets.read(&mut master.broker, set).await?.records {
            let it = set.difference(&key, offset_value(0), Some(value));
            offsets.extend(
                it.filter(|it| it.kind == Kind::Offset && it.parts[1] == topic && it.differs()),
            );
        }
        let (mut entries, mut commits) = (Vec::new(), Vec::new());
        for it in &offsets {
            let Queue { topic, id: queue } = it.queue();
            let start = pb::QueueOffset { topic, queue, ..Default::default() };
            entries.push(journal::entry(&master.process.address, it, "its topic was deleted"));
            commits.push(requests::commit(&it.parts[0], &start));
        }
        let recorded = self.announce(set, entries).await?;
        let answers = master.broker.call_all(commits).await?;
        let outcomes = Vec::from_iter(answers.into_iter().map(|it| it.ok().map(drop)));
        self.conclude(recorded, &outcomes).await;
        outcomes.into_iter().collect()
    }
}
