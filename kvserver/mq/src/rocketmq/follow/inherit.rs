//! Gives a new broker set the topics and consumer groups of its queue cluster, as pending changes.

use super::tables::RECORDS_AT_ONCE;
use super::{Follow, SetName};
use crate::catalog::layout::{Cluster, Kind as ConfigKind, Subject};
use crate::catalog::{definition, records};
use crate::context::now_ms;
use crate::rocketmq::repair::Mark;
use bytes::Bytes;
use flotilla_client::mq::MqResult;
use flotilla_client::rocketmq::{Kind, keys};
use futures::TryStreamExt;
use std::collections::{BTreeMap, BTreeSet};

/// A Proxy creates this topic on the brokers that it uses.
const PROXY_TOPIC: &str = "DefaultHeartBeatSyncerTopic";

/// Which topics and consumer groups a set gets.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Heritage {
    /// What `kv mq` has put on all sets.
    Definitions,
    /// Also what all other sets have, unless `kv mq` has created it for one set.
    Common,
    /// What any set has. A standby does not copy the definitions.
    All,
}

/// The records that no set inherits, because they may have been deleted long ago.
#[derive(Default)]
struct Unconfirmed {
    brokers: BTreeSet<String>,
    keys: BTreeSet<Bytes>,
}

/// A setting for one topic and one consumer group.
struct Rule {
    key: Bytes,
    value: Bytes,
    owners: [Bytes; 2],
}

impl Unconfirmed {
    fn contains(&self, cluster: &Cluster, key: &[u8]) -> bool {
        let broker = keys::decode(&cluster.prefix, key).and_then(|key| key.broker);
        self.keys.contains(key) || broker.is_none_or(|it| self.brokers.contains(&it))
    }
}

impl Follow {
    pub(super) async fn inherit(&self, set: &SetName, heritage: Heritage) -> MqResult<()> {
        let (kv, cluster) = (&self.context.kv, Cluster::new(&set.cluster)?);
        let (mut subjects, pinned) = definition::subjects(kv, &cluster).await?;
        let (mut others, mut unconfirmed) = (BTreeSet::new(), Unconfirmed::default());
        let mut sets = self.sets(&set.cluster).await?;
        sets.remove(set);
        for other in sets.into_keys() {
            if heritage != Heritage::All && self.source_of(&other).await?.is_restored() {
                unconfirmed.brokers.insert(other.broker.clone());
            }
            unconfirmed.keys.extend(self.doubts(&other).await?.into_keys());
            others.insert(other.broker);
        }
        match heritage {
            Heritage::All => subjects = self.subjects_on(&cluster, &BTreeSet::new()).await?,
            Heritage::Common if !others.is_empty() => {
                let pinned = BTreeSet::from_iter(pinned.iter().map(|it| it.config_key("")));
                let common = self.subjects_on(&cluster, &others).await?.into_iter();
                subjects.extend(common.filter(|it| !pinned.contains(&it.config_key(""))));
            }
            _ => {}
        }
        let counts = |key: &[u8]| !unconfirmed.contains(&cluster, key);
        let rules = if subjects.is_empty() { Vec::new() } else { self.rules(set, &counts).await? };
        let earlier = vec![Bytes::new()];
        let mark = Mark { is_pending: true, time_ms: now_ms(), earlier, ..Mark::default() };
        for some in subjects.chunks(RECORDS_AT_ONCE) {
            let _lock = self.lock(&set.cluster).await?;
            let records =
                BTreeMap::from_iter(definition::lacking(kv, some, &set.broker, &counts).await?);
            // The rules come first, because another attempt finds them only while their owner is lacking.
            let mut puts = Vec::new();
            for Rule { key, value, owners } in &rules {
                if owners.iter().any(|it| records.contains_key(it))
                    && !kv.contains(key.clone()).await?
                {
                    puts.push((key.clone(), value.clone()));
                }
            }
            puts.extend(records);
            self.mark(set, puts.iter().map(|(key, _)| (key.clone(), mark.clone())).collect())
                .await?;
            self.put_all(puts).await?;
        }
        Ok(())
    }

    /// The prohibitions and request modes of all sets, as records of `set`.
    async fn rules(
        &self,
        set: &SetName,
        counts: &(dyn Fn(&[u8]) -> bool + Sync),
    ) -> MqResult<Vec<Rule>> {
        let (prefix, mut rules) = (keys::prefix(&set.cluster), Vec::new());
        for (kind, owners) in [
            (Kind::Forbidden, [Kind::Group, Kind::Topic]),
            (Kind::RequestMode, [Kind::Topic, Kind::Group]),
        ] {
            let scanner = self.context.kv.prefix_scanner(format!("{prefix}{}/", kind.word()));
            for it in records::all(scanner).await?.into_iter().filter(|it| counts(&it.key)) {
                let Some(keys::Key { parts, .. }) = keys::decode(&prefix, &it.key) else {
                    continue;
                };
                let owners = [0, 1].map(|at| set.record(owners[at], &[&parts[at]]));
                let key = set.record(kind, &[&parts[0], &parts[1]]);
                rules.push(Rule { key, value: it.value, owners });
            }
        }
        Ok(rules)
    }

    /// What all of `brokers` have. Without static topics, whose queues are mapped to certain brokers.
    async fn subjects_on(
        &self,
        cluster: &Cluster,
        brokers: &BTreeSet<String>,
    ) -> MqResult<Vec<Subject>> {
        let mapped = self.names(cluster, Kind::StaticTopic, &BTreeSet::new()).await?;
        let topics = self.names(cluster, Kind::Topic, brokers).await?;
        let groups = self.names(cluster, Kind::Group, brokers).await?;
        let topics = topics.difference(&mapped).map(|name| (ConfigKind::Topic, name));
        let both = topics.chain(groups.iter().map(|name| (ConfigKind::Group, name)));
        Ok(both
            .filter_map(|(kind, name)| Subject::new(&cluster.name, kind, name, "").ok())
            .collect())
    }

    /// The names of one kind that all of `brokers` have, except those that brokers create for their own use.
    async fn names(
        &self,
        cluster: &Cluster,
        kind: Kind,
        brokers: &BTreeSet<String>,
    ) -> MqResult<BTreeSet<String>> {
        let (prefix, mut counts) = (keys::prefix(&cluster.name), BTreeMap::<String, usize>::new());
        let scanner = self.context.kv.prefix_scanner(format!("{prefix}{}/", kind.word()));
        let mut pages = records::pages(scanner.keys_only());
        while let Some(page) = pages.try_next().await? {
            for mut key in page.iter().filter_map(|record| keys::decode(&prefix, &record.key)) {
                let broker = key.broker.unwrap_or_default();
                let counts_as = usize::from(brokers.contains(&broker));
                let set = SetName { cluster: cluster.name.clone(), broker };
                if set.is_users(kind, &key.parts) && key.parts[0] != PROXY_TOPIC {
                    *counts.entry(key.parts.swap_remove(0)).or_default() += counts_as;
                }
            }
        }
        counts.retain(|_, count| *count == brokers.len());
        Ok(counts.into_keys().collect())
    }
}
