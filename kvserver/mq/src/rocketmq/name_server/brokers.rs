//! Brokers come, renew their sessions, and go.

use super::bodies::DataVersion;
use super::config::{NOTIFY_LOWEST_ID, ORDER_TOPICS, PRUNE_TOPICS, RETURN_ORDER_TOPICS, table};
use super::connections::BrokerKey;
use super::{NameServer, registration};
use crate::keys;
use crate::registry::order::{Order, Outcome, Receipt, Request};
use crate::registry::set::{MASTER_ID, Set};
use crate::registry::view::View;
use crate::registry::{AGE_MAX, Change, off_thread};
use crate::rocketmq::remoting::{self, Arrival, Command, Peer, code};
use flotilla_client::backup::restore::JOBS_PAUSED;
use flotilla_client::mq::{MqResult, pb};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::broadcast::Receiver;
use tokio::sync::broadcast::error::RecvError;
use tokio::time::{sleep, timeout};

const DIAL_TIMEOUT: Duration = Duration::from_secs(1);
/// Well within the time that brokers give a registration.
const MASTER_WAIT: Duration = Duration::from_secs(2);
const MASTER_POLL: Duration = Duration::from_millis(50);

fn sender(request: &Command) -> MqResult<BrokerKey> {
    let (name, address) = (request.text("brokerName")?, request.text("brokerAddr")?);
    keys::name("broker name", name)?;
    keys::name("broker address", address)?;
    Ok((name.to_owned(), address.to_owned()))
}

/// The edit of the registry that a broker's request makes.
fn in_order(
    request: Request,
    receipt: Receipt,
    arrival: Arrival,
) -> impl Fn(&mut Set, &mut Order) -> MqResult<Outcome> + Send + Sync + 'static {
    move |set, order| order.apply(set, &request, &receipt, arrival.is_closed(), Instant::now())
}

impl NameServer {
    pub(super) async fn register(
        &self,
        peer: Peer,
        request: Command,
        arrival: Arrival,
    ) -> MqResult<Command> {
        let sender = sender(&request)?;
        let history = self.connections.lock().history(peer, &sender);
        let mut history = history.lock().await;
        let receipt = self.receipt(&sender, &request, &arrival, *history);
        history.note(None);
        let turn = match registration::is_large(&request.body) {
            true => self.large_registrations.acquire().await.ok(),
            false => None,
        };
        let mut memory = self.context.budget().connection(peer.address.ip()).empty();
        let decode = move || Ok((registration::decode(&request, &mut memory)?, memory));
        let (mut registration, memory) = off_thread(decode).await?;
        let settings = self.registry.read(|view| {
            let order_topics =
                table(view, ORDER_TOPICS).filter(|_| RETURN_ORDER_TOPICS.is_on(view));
            (PRUNE_TOPICS.is_on(view), order_topics)
        });
        let (prune, order_topics) = settings.await?;
        registration.prune = prune && registration.mappings.is_empty();
        let broker = registration.broker.clone();
        let continues = self.connections.lock().continues(peer, &sender, &registration);
        let part = continues.then(|| registration.topics.clone());
        let edit_of = |checked| in_order(Request::Register(Box::new(checked)), receipt, arrival);
        let (master, outcome) = self.registry.register_with(registration, edit_of).await?;
        history.note(Some(outcome));
        if let Some(topics) = part {
            self.take_part(&broker, topics).await?;
        }
        self.connections.lock().note_registration(sender, receipt.opaque);
        drop((turn, memory, history));
        let master = self.elected_master(&broker).await.unwrap_or(master);
        let response = Command::success().with_body(order_topics.unwrap_or_default());
        Ok(match master.master_address.as_str() {
            "" => response,
            address => {
                response.with("masterAddr", address).with("haServerAddr", master.master_ha_address)
            }
        })
    }

    /// Applies a further part of a registration, unless the master has a newer version by now.
    async fn take_part(
        &self,
        broker: &pb::RegisteredBroker,
        topics: Vec<pb::TopicQueues>,
    ) -> MqResult<()> {
        let (address, version) = (broker.address.clone(), broker.version);
        let edit = move |set: &mut Set| {
            if set.master().is_none_or(|it| it.address != address || it.version != version) {
                return Ok(());
            }
            let known = topics.iter().filter(|it| set.topics.get(&it.topic).is_some());
            set.put_topics(known.cloned().collect())
        };
        self.registry.update(&broker.name, edit).await.map(drop)
    }

    /// After an election a slave may register a moment before its new master. It learns from this response
    /// alone where to copy from, and would be out of sync until its next registration, 30 s later.
    async fn elected_master(
        &self,
        slave: &pb::RegisteredBroker,
    ) -> Option<pb::RegisterBrokerResponse> {
        let epoch =
            |broker: &pb::RegisteredBroker| broker.version.unwrap_or_default().state_version;
        if slave.id == MASTER_ID || epoch(slave) <= 0 {
            return None;
        }
        let current = |view: &View| {
            let master = view.sets.get(&slave.name)?.master()?;
            (epoch(master) >= epoch(slave)).then(|| pb::RegisterBrokerResponse {
                master_address: master.address.clone(),
                master_ha_address: master.ha_address.clone(),
            })
        };
        let registered = async {
            loop {
                match self.registry.find(AGE_MAX, current).await.ok()? {
                    None => sleep(MASTER_POLL).await,
                    found => return found,
                }
            }
        };
        timeout(MASTER_WAIT, registered).await.ok()?
    }

    pub(super) async fn unregister(
        &self,
        peer: Peer,
        request: &Command,
        arrival: Arrival,
    ) -> MqResult<Command> {
        let sender = sender(request)?;
        let history = self.connections.lock().history(peer, &sender);
        let mut history = history.lock().await;
        let receipt = self.receipt(&sender, request, &arrival, *history);
        history.note(None);
        let (name, address) = sender;
        let edit = in_order(Request::Unregister(address), receipt, arrival);
        let (_, outcome) = self.registry.update_ordered(&name, edit).await?;
        history.note(Some(outcome));
        Ok(Command::success())
    }

    pub(super) async fn heartbeat(&self, peer: Peer, request: &Command) -> MqResult<Command> {
        self.renew(peer, request).await.map(|_| Command::success())
    }

    pub(super) async fn compare_versions(
        &self,
        peer: Peer,
        request: &Command,
    ) -> MqResult<Command> {
        let theirs: pb::RegistrationVersion = request.json::<DataVersion>()?.into();
        let ours = self.renew(peer, request).await?.and_then(|broker| broker.version);
        let response = Command::success().with("changed", ours != Some(theirs));
        Ok(match ours {
            Some(ours) => response.with_json(&DataVersion::from(ours)),
            None => response,
        })
    }

    async fn renew(&self, peer: Peer, request: &Command) -> MqResult<Option<pb::RegisteredBroker>> {
        let broker = self.registry.renew(request.text("brokerName")?, request.text("brokerAddr")?);
        Ok(broker.await?.inspect(|broker| {
            self.connections.lock().history(peer, &(broker.name.clone(), broker.address.clone()));
        }))
    }

    /// Tells brokers at once who stands in for their master. They also ask every second, so a lost
    /// notice does no harm.
    pub(super) async fn announce_lowest_ids(self: Arc<Self>, mut changes: Receiver<Change>) {
        loop {
            let notice = match changes.recv().await {
                Ok(change) => lowest_id_notice(&change),
                Err(RecvError::Lagged(_)) => None,
                Err(RecvError::Closed) => return,
            };
            let Some((notice, addresses)) = notice else { continue };
            let wanted = self.registry.find(AGE_MAX, |view| Some(NOTIFY_LOWEST_ID.is_on(view)));
            if wanted.await != Ok(Some(true)) {
                continue;
            }
            // The brokers of a restored registry may belong to another cluster.
            if matches!(self.context.kv.contains(JOBS_PAUSED).await, Ok(true)) {
                continue;
            }
            for address in addresses {
                if let Err(error) =
                    remoting::notify(&self.context.settings, &address, notice.clone(), DIAL_TIMEOUT)
                        .await
                {
                    tracing::warn!(%error, "a broker is not told of the lowest id");
                }
            }
        }
    }
}

/// The notice of this change, and the addresses that get it.
fn lowest_id_notice(Change { before, after }: &Change) -> Option<(Command, Vec<String>)> {
    let (old, new) = (before.brokers.first()?, after.brokers.first()?);
    let notice = Command::new(code::LOWEST_ID_CHANGED).with("minBrokerId", new.id);
    let notice = notice.with("minBrokerAddr", &new.address).with("brokerName", &new.name);
    let addresses = after.brokers.iter().map(|broker| broker.address.clone());
    if new.id < old.id {
        let others = addresses.skip(usize::from(after.brokers.len() > 1));
        return Some((notice.with("haBrokerAddr", &new.ha_address), others.collect()));
    }
    let has_left = new.id > old.id && after.broker(&old.address).is_none();
    (has_left && new.acting_master)
        .then(|| (notice.with("offlineBrokerAddr", &old.address), addresses.collect()))
}
