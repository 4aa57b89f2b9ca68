//! The registry of one server, and its writes. Each returns when this server's view has it.

use super::mirror::{AGE_MAX, Mirror};
use super::order::Order;
use super::precedence::Precedence;
use super::replica::ReplicaView;
use super::set::{MASTER_ID, Registration, Set, check_broker};
use super::store::{Base, CHANGES, PREFIX, alive_key, config_key};
use super::threads::off_thread;
use crate::context::Context;
use crate::keys;
use crate::rpc::Methods;
use flotilla_client::mq::rooms::broker_room;
use flotilla_client::mq::{MqError, MqResult, pb};
use flotilla_client::scheduling::KeyGroup;
use flotilla_client::{Condition, KeyRange, KvError, Op, Txn};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{Mutex, broadcast};

const DEFAULT_TTL_MS: u64 = 120_000;
const ATTEMPTS_MAX: u64 = 30;
const SETS_MAX: usize = 10_000;
/// With so many order records, a name without a broker gets no new one.
const ORDERS_MAX: usize = 2 * SETS_MAX;
/// Of the topics of one set, in memory.
const SET_BYTES_MAX: usize = 64 << 20;
/// Of all pages. Beyond it only small sets grow, into a reserve.
const TOTAL_BYTES_MAX: usize = 512 << 20;
const SMALL_SET_BYTES: usize = 1 << 20;
const RESERVE_BYTES: usize = 128 << 20;
const CONFIG_BYTES_MAX: usize = 16 << 20;
/// What a configuration item takes beside its texts.
const ITEM_BYTES: usize = 128;
const KEY_GROUP_BYTES: u64 = 1 << 30;
const CHANGES_QUEUED_MAX: usize = 256;

pub struct Registry {
    pub(super) context: Context,
    pub(super) mirror: Mirror,
    pub(super) replica: ReplicaView,
    /// One list of all topics is made at a time.
    pub(super) listing: Mutex<()>,
    precedence: Precedence,
    committed: broadcast::Sender<Change>,
}

/// What a write has made of a set.
#[derive(Clone)]
pub struct Change {
    pub before: Arc<Set>,
    pub after: Arc<Set>,
}

impl Change {
    fn is_empty(&self) -> bool {
        self.before.record() == self.after.record()
    }
}

impl Registry {
    pub fn start(context: &Context, methods: &mut Methods) -> Arc<Registry> {
        let registry = Arc::new(Registry {
            context: context.clone(),
            mirror: Mirror::new(context.kv.clone()),
            replica: ReplicaView::default(),
            listing: Mutex::new(()),
            precedence: Precedence::default(),
            committed: broadcast::Sender::new(CHANGES_QUEUED_MAX),
        });
        registry.add_methods(methods);
        let (running, started) = (Arc::clone(&registry), Instant::now());
        context.spawn(async move {
            if running.context.settings.rocketmq_addr.is_none() {
                running.mirror.wanted().await;
            }
            tokio::join!(running.mirror.follow(), running.sweep(started));
        });
        registry
    }

    /// The changes that this server commits. No other server hears of them this way.
    pub fn committed(&self) -> broadcast::Receiver<Change> {
        self.committed.subscribe()
    }

    pub async fn register(
        &self,
        registration: Registration,
    ) -> MqResult<pb::RegisterBrokerResponse> {
        let edit = |registration: Registration| {
            move |set: &mut Set, _: &mut Order| set.register(&registration, Instant::now())
        };
        Ok(self.register_with(registration, edit).await?.0)
    }

    /// Checks a registration, and keeps its broker alive while the edit that `edit_of` returns is applied.
    pub(crate) async fn register_with<T: Send + 'static, E>(
        &self,
        mut registration: Registration,
        edit_of: impl FnOnce(Registration) -> E,
    ) -> MqResult<(pb::RegisterBrokerResponse, T)>
    where
        E: Fn(&mut Set, &mut Order) -> MqResult<T> + Send + Sync + 'static,
    {
        let broker = &mut registration.broker;
        if broker.ttl_ms == 0 {
            broker.ttl_ms = DEFAULT_TTL_MS;
        }
        check_broker(broker)?;
        broker.room = broker_room(&broker.name, &broker.room)?;
        let broker = broker.clone();
        // First, since a broker without a session may be removed at any time.
        self.keep_alive(&broker).await?;
        let begun = Instant::now();
        let write = self.update_ordered(&broker.name, edit_of(registration));
        let (Change { after, .. }, outcome) = self
            .precedence
            .in_turn(self.mirror.subscribe(), &broker, write, |(change, _)| change.is_empty())
            .await?;
        if begun.elapsed() > Duration::from_millis(broker.ttl_ms / 10) {
            self.keep_alive(&broker).await?;
        }
        let master = after
            .master()
            .filter(|master| broker.id != MASTER_ID && master.address != broker.address);
        let master = master.cloned().unwrap_or_default();
        let (master_address, master_ha_address) = (master.address, master.ha_address);
        Ok((pb::RegisterBrokerResponse { master_address, master_ha_address }, outcome))
    }

    /// Renews a broker's session. `None` if it is not registered.
    pub async fn renew(&self, name: &str, address: &str) -> MqResult<Option<pb::RegisteredBroker>> {
        let known = self.find(AGE_MAX, |view| {
            let set = view.sets.get(name)?;
            Some(pb::RegisteredBroker {
                topics: set.topics.count(),
                ..set.broker(address)?.clone()
            })
        });
        let Some(broker) = known.await? else { return Ok(None) };
        self.keep_alive(&broker).await?;
        Ok(Some(broker))
    }

    async fn keep_alive(&self, broker: &pb::RegisteredBroker) -> MqResult<()> {
        let (kv, key) = (&self.context.kv, alive_key(&broker.name, &broker.address));
        let lease = self.mirror.view().lease(&broker.name, &broker.address);
        if let Some(lease) = lease.filter(|lease| lease.ttl_ms == broker.ttl_ms) {
            match kv.renew_session(lease.session, KeyRange::key(key.clone())).await {
                Err(KvError::SessionExpired { .. }) => {}
                renewed => return Ok(renewed.map(drop)?),
            }
        }
        self.keep_together();
        let put = Txn::from(Op::put(key, broker.ttl_ms.to_string()));
        kv.txn(put.renewable(Duration::from_millis(broker.ttl_ms))).await?;
        Ok(())
    }

    /// Returns how many brokers that has removed: one or none.
    pub async fn unregister(&self, name: &str, address: &str) -> MqResult<u64> {
        let address = address.to_owned();
        let unregister = move |set: &mut Set| {
            set.unregister(&address);
            Ok(())
        };
        let Change { before, after } = self.update(name, unregister).await?;
        Ok((before.brokers.len() - after.brokers.len()) as u64)
    }

    /// Returns how many sets of the cluster (empty = of all) had the topic.
    pub async fn delete_topic(&self, topic: &str, cluster: &str) -> MqResult<u64> {
        let mut entries = self.read(|view| view.route(topic, "")).await?;
        entries.retain(|entry| cluster.is_empty() || entry.cluster == cluster);
        let deletions = entries.iter().map(|entry| {
            let topic = topic.to_owned();
            self.update(&entry.name, move |set| {
                set.topics.retain(|other| other != topic);
                Ok(())
            })
        });
        let deleted = futures::future::try_join_all(deletions).await;
        deleted.map(|sets| sets.len() as u64).map_err(|error| MqError::unknown(error.message))
    }

    /// Applies `edit` to the current set of this name, again if another write was first.
    pub async fn update(
        &self,
        name: &str,
        edit: impl Fn(&mut Set) -> MqResult<()> + Send + Sync + 'static,
    ) -> MqResult<Change> {
        Ok(self.update_ordered(name, move |set, _| edit(set)).await?.0)
    }

    /// As [`Registry::update`], for an edit that also reads or writes the stamps of the set's brokers.
    pub(crate) async fn update_ordered<T: Send + 'static>(
        &self,
        name: &str,
        edit: impl Fn(&mut Set, &mut Order) -> MqResult<T> + Send + Sync + 'static,
    ) -> MqResult<(Change, T)> {
        keys::name("broker name", name)?;
        let edit = Arc::new(edit);
        for attempt in 0..ATTEMPTS_MAX {
            let (base, order, orders) =
                self.read(|view| (view.base(name), view.order(name), view.orders.len())).await?;
            let (edit, mut next, mut stamps) =
                (Arc::clone(&edit), Set::clone(&base.set), order.clone());
            let edited = move || edit(&mut next, &mut stamps).map(|result| (next, stamps, result));
            let (next, stamps, result) = off_thread(edited).await?;
            let has_space =
                orders < ORDERS_MAX || !next.brokers.is_empty() || order.stamps().count() > 0;
            let write = order.write(name, &stamps).filter(|_| has_space);
            if let Some(change) =
                self.commit(&base, next, Some(order.unchanged(name)), write).await?
            {
                return Ok((change, result));
            }
            tokio::time::sleep(Duration::from_millis(rand::random_range(0..=attempt * 10))).await;
        }
        Err(MqError::busy(format!("the registration of {name} keeps changing: try later")))
    }

    /// `None` if the base or `guard` no longer holds.
    pub(super) async fn commit(
        &self,
        base: &Base,
        next: Set,
        guard: Option<Condition>,
        write: Option<Op>,
    ) -> MqResult<Option<Change>> {
        let change = Change { before: Arc::clone(&base.set), after: Arc::new(next) };
        let changes_set = !change.is_empty();
        if changes_set {
            self.check_space(base, &change.after)?;
        } else if write.is_none() {
            return Ok(Some(change));
        }
        let committed = base.commit_with(&self.context.kv, &change.after, guard, write).await?;
        let Some(revision) = committed else { return Ok(None) };
        if changes_set {
            log(&change);
            let _ = self.committed.send(change.clone());
        }
        self.see(revision).await.map(|()| Some(change))
    }

    fn check_space(&self, Base { name, set, .. }: &Base, next: &Set) -> MqResult<()> {
        let (view, bytes) = (self.mirror.view(), next.topics.bytes());
        let growth = bytes.saturating_sub(set.topics.bytes());
        let total: usize =
            view.pages.values().flat_map(BTreeMap::values).map(|page| page.bytes).sum();
        let total_max = TOTAL_BYTES_MAX + if bytes <= SMALL_SET_BYTES { RESERVE_BYTES } else { 0 };
        let excess = if set.brokers.is_empty() && view.sets.len() >= SETS_MAX {
            format!("there are {SETS_MAX} broker names")
        } else if bytes > SET_BYTES_MAX {
            format!("its {} topics take more than {SET_BYTES_MAX} bytes", next.topics.count())
        } else if growth > 0 && total + growth > total_max {
            format!("the topics of all brokers take more than {total_max} bytes")
        } else {
            return Ok(());
        };
        Err(MqError::refused(format!("{name} is not registered, since {excess}: remove some")))
    }

    /// Sets items of RocketMQ's KV configuration, or deletes those without a value, atomically.
    pub async fn put_config(
        &self,
        namespace: &str,
        items: &[(&str, Option<&str>)],
    ) -> MqResult<()> {
        keys::name("namespace", namespace)?;
        let size = |key: &str, value: &str| ITEM_BYTES + key.len() + value.len();
        let (mut txn, mut added) = (Txn::from(Op::add(CHANGES, 1)), 0);
        for (key, value) in items {
            keys::name("key", key)?;
            added += value.map_or(0, |value| size(key, value));
            txn = txn.then(match value {
                Some(value) => Op::put(config_key(namespace, key), (*value).to_owned()),
                None => Op::delete(config_key(namespace, key)),
            });
        }
        let stored = self.read(|view| {
            view.config.values().flatten().map(|(key, value)| size(key, value)).sum::<usize>()
        });
        if added > 0 && stored.await? + added > CONFIG_BYTES_MAX {
            return Err(MqError::refused(format!(
                "the KV configuration would exceed {CONFIG_BYTES_MAX} bytes: delete some of it"
            )));
        }
        self.keep_together();
        self.see(self.context.kv.txn(txn).await?.revision).await
    }

    /// Waits for a write of this server, which no error may call *not applied*.
    async fn see(&self, revision: u64) -> MqResult<()> {
        self.mirror.reach(revision).await.map_err(|error| MqError::unknown(error.message))
    }

    fn keep_together(&self) {
        self.context.keep_together(KeyGroup::prefix(PREFIX).size(KEY_GROUP_BYTES));
    }
}

fn log(Change { before, after }: &Change) {
    for pb::RegisteredBroker { cluster, name, id, address, .. } in &after.brokers {
        if before.broker(address).is_none_or(|known| known.id != *id) {
            let (topics, pages) = (after.topics.count(), after.topics.pages.len());
            tracing::info!(
                cluster,
                broker = name,
                id,
                address,
                topics,
                pages,
                "a broker is registered"
            );
        }
    }
    for pb::RegisteredBroker { cluster, name, id, address, .. } in &before.brokers {
        if after.broker(address).is_none() {
            tracing::info!(cluster, broker = name, id, address, "a broker has left the routes");
        }
    }
}
