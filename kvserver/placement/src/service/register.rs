//! Registration of stores: new ones get an id, known ones report their address, and each start is
//! confirmed.
//!
//! 1. A store names its cluster and id, or none: then it is new and gets an id for its nonce.
//! 2. Its start is judged by what is known of the earlier ones ([`starts`]). Where another process
//!    may still run as this store, it is asked whether it does: then the one that wants to start is a copy.
//! 3. The result is replicated before the store gets it, so that no other directory can pass for the
//!    newest one.

use super::MemberState;
use crate::client::GIVEN_UP;
use crate::config::Address;
use crate::hold;
use crate::identify::identify;
use flotilla_placement::observe::Liveness;
use flotilla_placement::pb::{HeartbeatRequest, RegisterRequest, RegisterResponse};
use flotilla_placement::starts::{
    self, Confirmation, HeartbeatVerdict, Start, StartRequest, Starts, judge_heartbeat,
};
use flotilla_placement::state::{ClusterMap, Command, CommandResult, StoreRecord};
use flotilla_raftstore::{FEATURE_LEVEL, StoreId};
use tonic::Status;

/// Longest nonce of a store, in bytes.
const NONCE_BYTES_MAX: usize = 128;

impl MemberState {
    pub(crate) async fn register(
        &self,
        request: RegisterRequest,
    ) -> Result<RegisterResponse, Status> {
        let address = request.address.parse::<Address>().map_err(Status::invalid_argument)?;
        self.replicated.check_ready()?;
        let who = format!("the store at {address}");
        if !request.cluster.is_empty() {
            self.check_cluster(&request.cluster, &address)?;
        } else if request.store != 0 {
            return Err(Status::invalid_argument(format!(
                "{who} names its id {} and no cluster: register both or none",
                request.store
            )));
        }
        self.check_level(&who, request.level, request.cluster_level).await?;
        // A cluster that begins has no directory yet that an older program could read. Other members
        // have one, and other peers may bring a hold.
        let is_alone = |map: &ClusterMap| map.stores.is_empty() && map.members.len() <= 1;
        if request.store == 0 && !self.in_stores && self.replicated.read(is_alone) {
            let members = self.peers.heard.up().into_values().map(|member| member.hold);
            let holds = members.chain([self.peers.own.hold, request.hold]);
            let level = holds.fold(request.level.min(FEATURE_LEVEL), hold::limit);
            self.raise_level(level).await?;
        }
        if let Some(start) = request.start {
            self.refuse_if_running(StoreId(request.store), start.into()).await?;
        }
        if !request.vouched {
            self.check_not_from_later(StoreId(request.store)).map_err(Status::out_of_range)?;
        }
        let store = match request.store {
            0 => self.add_store(&request.nonce, address.to_string()).await?,
            id => self.ensure_store(StoreId(id), &request.nonce, address.to_string()).await?,
        };
        if !request.waiting.is_empty() {
            return Ok(self.answer_waiting(store, &request));
        }
        let (start, outdated) = self.confirm(store, &request).await?;
        // The replicas of a known store are reported by its heartbeats.
        if request.store == 0 {
            self.create_regions(hold::limit(request.level, request.hold)).await?;
        }
        Ok(RegisterResponse {
            cluster: self.cluster.to_string(),
            store: store.0,
            level: self.level(),
            start: start.map(Into::into),
            outdated,
            ..RegisterResponse::default()
        })
    }

    /// Notes why the copy of a store waits, and tells it where the other stores are.
    fn answer_waiting(&self, store: StoreId, request: &RegisterRequest) -> RegisterResponse {
        let start = request.start.unwrap_or_default().into();
        let reason = format!("store {store}: {}", request.waiting);
        self.observed().note_waiting(store, start, reason, self.now());
        let addresses = self.replicated.read(|map| {
            let stores = map.stores.iter().filter(|(_, record)| !record.lost);
            stores.map(|(store, record)| (store.0, record.address.clone())).collect()
        });
        RegisterResponse {
            addresses,
            restored_ms: self.witness.restored_ms(),
            ..Default::default()
        }
    }

    /// Confirms a start. Returns it as confirmed, and the reason if the directory is not the store's
    /// newest state.
    async fn confirm(
        &self,
        store: StoreId,
        request: &RegisterRequest,
    ) -> Result<(Option<Start>, String), Status> {
        let Some(start) = request.start else {
            return Ok((None, String::new()));
        };
        let start_request = StartRequest {
            start: start.into(),
            before: request.before.map(Into::into),
            log_end: request.log_end,
            vouched: request.vouched,
        };
        let known = self.starts(store);
        let last = known.map(|known| known.last).unwrap_or_default();
        let last_log_end = self.observed().log_end(store, last);
        let witnessed = Some(request.outdated.clone()).filter(|reason| !reason.is_empty());
        let fresh = rand::random::<u64>() >> 1;
        let Confirmation { starts, outdated } =
            starts::confirm(known.as_ref(), last_log_end, &start_request, witnessed, fresh);
        if let (Some(why), Some(_)) = (&outdated, known) {
            let admitted = self
                .replicated
                .read(|map| self.observed().admit_copy(store, start.into(), why, map, self.now()));
            admitted.map_err(Status::out_of_range)?;
        }
        if known != Some(starts) {
            let command = Command::ConfirmStart { store, before: known, starts };
            if let CommandResult::Refused { reason } = self.replicated.execute(&command).await? {
                return Err(Status::unavailable(reason));
            }
        }
        self.observed().forget_copy(store);
        if start_request.vouched {
            // Its groups may begin again at earlier terms than heartbeats have reported.
            self.observed().forget_leaders();
        }
        let outdated = outdated.unwrap_or_default();
        if !outdated.is_empty() {
            tracing::error!(
                %store,
                reason = outdated,
                "an older copy of a store's data directory was started"
            );
        }
        Ok((Some(starts.running()), outdated))
    }

    /// Refuses a store that neither this placement nor the stores that it has heard know. If those
    /// were restored from a backup, it has a history that they have given up, and would overwrite
    /// theirs.
    pub(crate) fn check_not_from_later(&self, store: StoreId) -> Result<(), String> {
        if !self.replicated.read(|map| !map.regions.is_empty() && map.is_free(store)) {
            return Ok(());
        }
        Err(format!(
            "neither placement nor the stores that it hears know store {store}: if they were restored from a backup \
             that is older than this store, start it with a new --dir; if placement alone was, start that with a \
             new --dir and --recover-from the stores; keep the old data directory in both cases"
        ))
    }

    /// Refuses the heartbeat of a process that is not the one that runs as this store.
    pub(crate) async fn check_start(
        &self,
        store: StoreId,
        heartbeat: &HeartbeatRequest,
    ) -> Result<(), Status> {
        let Some(start) = heartbeat.start else { return Ok(()) };
        let before = self.starts(store);
        let (start, log_end) = (Start::from(start), heartbeat.log_end);
        match judge_heartbeat(before.as_ref(), start, heartbeat.outdated, log_end) {
            HeartbeatVerdict::Current => {
                // Heartbeats are kept in memory only, but a copy must be recognized after a restart
                // of placement, too.
                let due = self.observed().should_persist_log_end(store, log_end, self.now());
                if let Some(known) =
                    before.filter(|k| due && k.stand_in.is_none() && k.log_end < log_end)
                {
                    let starts = Starts { log_end, ..known };
                    self.replicated
                        .execute(&Command::ConfirmStart { store, before, starts })
                        .await?;
                }
            }
            HeartbeatVerdict::Updated(starts) => {
                self.replicated.execute(&Command::ConfirmStart { store, before, starts }).await?;
            }
            HeartbeatVerdict::Replaced => {
                return Err(Status::already_exists(format!(
                    "store {store} has started again since the process at {} did, on a newer copy \
                     of its data directory",
                    heartbeat.address
                )));
            }
        }
        self.observed().restore_process(store, heartbeat.start_id);
        Ok(())
    }

    /// Refuses a start while the process that started last still runs as this store: they use copies of one
    /// directory, and the one that runs is as new or newer.
    async fn refuse_if_running(&self, store: StoreId, start: Start) -> Result<(), Status> {
        let Some(known) = self.starts(store).filter(|known| known.last.token != start.token) else {
            return Ok(());
        };
        let address = self.replicated.read(|map| map.stores[&store].address.clone());
        let running = match identify(&self.node, &address).await {
            Ok(found) if found.store == store.0 => found.start.map(Start::from),
            _ => None,
        };
        if running.map(|start| start.token) != Some(known.last.token) {
            return Ok(());
        }
        Err(Status::already_exists(format!(
            "store {store} runs at {address}: two processes use copies of one data directory, and \
             this is the older copy"
        )))
    }

    fn starts(&self, store: StoreId) -> Option<Starts> {
        self.replicated.read(|map| map.stores.get(&store).and_then(|record| record.starts))
    }

    async fn add_store(&self, nonce: &str, address: String) -> Result<StoreId, Status> {
        if nonce.is_empty() || nonce.len() > NONCE_BYTES_MAX {
            return Err(Status::invalid_argument(format!(
                "nonce of {} bytes: a new store gives one of 1 to {NONCE_BYTES_MAX}",
                nonce.len()
            )));
        }
        self.check_all_stores_heard(nonce)?;
        let lost = self.down_stores_at(&address, nonce)?;
        let command = Command::AddStore { nonce: nonce.to_owned(), address: address.clone() };
        match self.replicated.execute(&command).await? {
            CommandResult::Store { store } => {
                self.metrics.registrations.inc();
                tracing::info!(%store, address, "store registered");
                for lost in lost {
                    tracing::warn!(
                        %store, %lost, address,
                        "a store with a new --dir took the address of one that is down"
                    );
                }
                Ok(store)
            }
            CommandResult::Refused { reason } => Err(Status::failed_precondition(reason)),
            _ => Err(Status::internal("a new store got no id")),
        }
    }

    /// A placement that has just started may have a state that is older than the cluster, and would
    /// give the id of a later store again. So it waits until every store that it knows was heard,
    /// or is down: heartbeats name the largest id.
    fn check_all_stores_heard(&self, nonce: &str) -> Result<(), Status> {
        let stores: Vec<StoreId> = self.replicated.read(|map| {
            if map.stores.values().any(|record| record.nonce == nonce) {
                return Vec::new();
            }
            map.stores.iter().filter(|(_, r)| !r.lost).map(|(store, _)| *store).collect()
        });
        let (observed, now) = (self.observed(), self.now());
        let unheard = stores.iter().find(|store| observed.may_still_report(**store, now));
        unheard.map_or(Ok(()), |store| {
            Err(Status::unavailable(format!(
                "this placement has just started and waits to hear store {store} before it gives new ids"
            )))
        })
    }

    /// The other stores at `address`, which must all be down: a new store has to wait for that.
    fn down_stores_at(&self, address: &str, nonce: &str) -> Result<Vec<StoreId>, Status> {
        let at_address: Vec<StoreId> = self.replicated.read(|map| {
            if map.stores.values().any(|record| record.nonce == nonce) {
                return Vec::new();
            }
            let here = map.stores.iter().filter(|(_, record)| record.address == address);
            here.map(|(store, _)| *store).collect()
        });
        let (observed, now) = (self.observed(), self.now());
        match at_address.iter().find(|store| observed.liveness(**store, now) != Liveness::Down) {
            None => Ok(at_address),
            Some(store) => Err(Status::unavailable(format!(
                "{address} is the address of store {store}, which is not down: if that one runs \
                 elsewhere, give this new one an --addr or --advertise-addr of its own; if its \
                 --dir was emptied or lost, this one joins once store {store} counts as down"
            ))),
        }
    }

    /// Makes sure that `store` is known, at `address`. An id is valid only with the nonce for which
    /// it was given. An empty nonce is not checked.
    pub(crate) async fn ensure_store(
        &self,
        store: StoreId,
        nonce: &str,
        address: String,
    ) -> Result<StoreId, Status> {
        let known = || self.replicated.read(|map| map.stores.get(&store).cloned());
        let mut at = known();
        if at.is_none() {
            // Before a store is refused, make sure that the map here is not outdated.
            self.replicated.read_barrier().await?;
            at = known();
        }
        match at {
            Some(known) if known.lost => Err(Status::aborted(format!(
                "store {store} at {address} {GIVEN_UP}: its groups go on without its \
                 replicas, which may be behind; start it with a new --dir to join as a new \
                 store, and keep the old one as long as anything in it may be missed"
            ))),
            Some(known) if known.nonce.is_empty() && !nonce.is_empty() => {
                self.adopt_store(store, nonce, address).await
            }
            Some(known) if !nonce.is_empty() && known.nonce != nonce => {
                Err(Status::failed_precondition(format!(
                    "store {store} at {address} is not the one that got this id, which is at {}: \
                     an older copy of placement's data directory has given it twice; keep both \
                     data directories, and start the store that has no data with a new --dir",
                    known.address
                )))
            }
            Some(known) if known.address == address => Ok(store),
            Some(StoreRecord { address: from, .. }) => {
                let command = Command::MoveStore { store, address: address.clone() };
                self.replicated.execute(&command).await?;
                tracing::info!(%store, from, address, "store moved");
                Ok(store)
            }
            None => self.adopt_store(store, nonce, address).await,
        }
    }

    /// Adds a store of this cluster that is not known here, or not by its nonce, because this
    /// placement's state is older than the store.
    async fn adopt_store(
        &self,
        store: StoreId,
        nonce: &str,
        address: String,
    ) -> Result<StoreId, Status> {
        let command = Command::AdoptStore { store, nonce: nonce.to_owned(), address };
        match self.replicated.execute(&command).await? {
            CommandResult::Refused { reason } => Err(Status::failed_precondition(reason)),
            _ => {
                tracing::warn!(%store, "a store is known again: this placement's state was older");
                Ok(store)
            }
        }
    }

    /// Gives up stores that are down: they never come back. With `force` those that seem to be there, too, and
    /// one that is not known here is left out: this placement may have lost its state.
    pub(crate) async fn give_up(
        &self,
        mut stores: Vec<StoreId>,
        force: bool,
    ) -> Result<(), String> {
        let known = |store: &StoreId| self.replicated.read(|map| map.stores.contains_key(store));
        if force {
            stores.retain(known);
        } else if let Some(odd) = stores.iter().find(|store| !known(store)) {
            return Err(format!(
                "there is no store {odd}: see `kv stores`; force it if this placement has lost its state"
            ));
        }
        let alive = {
            let (observed, now) = (self.observed(), self.now());
            let down = |store: &StoreId| observed.liveness(*store, now) == Liveness::Down;
            stores.iter().copied().find(|store| !force && !down(store))
        };
        if let Some(store) = alive {
            return Err(format!(
                "store {store} is not down: stop it first, or force it if it only seems to be there"
            ));
        }
        let command = Command::GiveUp { stores: stores.clone() };
        match self.replicated.execute(&command).await {
            Ok(CommandResult::Refused { reason }) => Err(format!("{reason}: see `kv stores`")),
            Ok(_) => {
                stores.iter().for_each(|store| tracing::warn!(%store, "store given up as lost"));
                Ok(())
            }
            Err(not_now) => Err(not_now.to_string()),
        }
    }
}
