//! The cluster map: what the placement driver must never lose, and the commands that change it.
//!
//! Pure and deterministic: [`ClusterMap::apply`] is the only way to change the map, and equal
//! commands give equal maps on every member. Ids come out of counters inside the map, so that an
//! id is handed out by the very command that uses it, and never twice.

use crate::keys;
use crate::regions::{Layout, stores_of};
use crate::starts::Starts;
use bytes::Bytes;
use flotilla_raftstore::{ClusterId, GroupId, ReplicaDesc, ReplicaId, ReplicaRole, StoreId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A change of the map, as it goes through the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "command", rename_all = "snake_case", deny_unknown_fields)]
pub enum Command {
    /// A placement member says who and where it is. The first one creates the cluster.
    Join {
        /// As its folder holds it.
        #[serde(with = "cluster_text")]
        cluster: ClusterId,
        /// Its number, from 1.
        member: u64,
        /// Where others reach it.
        address: String,
    },
    /// A store with an empty folder wants an id.
    AddStore {
        /// Chosen by the store: the same nonce gets the same id again.
        nonce: String,
        /// Where others reach it.
        address: String,
    },
    /// A known store is reached elsewhere now.
    MoveStore {
        /// Which store.
        store: StoreId,
        /// Where others reach it.
        address: String,
    },
    /// These stores never come back: their replicas were given up.
    GiveUp {
        /// Which.
        stores: Vec<StoreId>,
    },
    /// Creates the first regions, unless there are regions.
    CreateRegions {
        /// How many stores must have joined.
        stores: u32,
        /// Where to cut.
        layout: Layout,
    },
    /// A region has become this, as its leader says. Older news changes nothing.
    ChangeRegion {
        /// All of it.
        region: Region,
    },
    /// All programs of the cluster have this feature level now, and no older one can come back. From
    /// feature level 1 on, as all that follow.
    RaiseLevel {
        /// A lower one than the cluster has changes nothing.
        level: u32,
    },
    /// A start of a store is confirmed.
    ConfirmStart {
        /// Which store.
        store: StoreId,
        /// What was known when this was decided: if it has changed since, the command is refused.
        before: Option<Starts>,
        /// What is known of its starts from now on.
        starts: Starts,
    },
    /// A store of this cluster that is not known here, or not by what it registered with: this state is older than
    /// the store.
    AdoptStore {
        /// The id that its folder holds.
        store: StoreId,
        /// What it registered with.
        nonce: String,
        /// Where others reach it.
        address: String,
    },
    /// Ids of stores up to this one are in use, known here or not: none of them is given again.
    ReserveStores {
        /// The largest one that any store knows.
        store: StoreId,
    },
    /// The map is made again from what the stores know. Only an empty one is.
    Rebuild {
        /// Stores with their ids; no map, whose keys would be text in JSON.
        stores: Vec<(StoreId, StoreRecord)>,
        /// Every region.
        regions: Vec<Region>,
    },
}

/// The result of a command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "answer", rename_all = "snake_case")]
pub enum CommandResult {
    /// Done, or it had been so before.
    Done,
    /// The store's id, new or known by its nonce.
    Store {
        /// The id.
        store: StoreId,
    },
    /// Refused; nothing changed.
    Refused {
        /// Names what does not fit.
        reason: String,
    },
}

/// [`Epoch::members`] of a new region; every change of its group's members adds one.
pub const MEMBERS_AS_CREATED: u64 = 1;

/// A region's epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Epoch {
    /// Grows with every change of the range.
    pub version: u64,
    /// Grows with every change of the members.
    pub members: u64,
}

/// A region with its replicas.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Region {
    /// Its id.
    pub region: u64,
    /// The group that serves it.
    pub group: GroupId,
    /// First key.
    #[serde(with = "keys::hex")]
    pub start: Bytes,
    /// First key behind it; empty = to the end of all keys.
    #[serde(with = "keys::hex")]
    pub end: Bytes,
    /// Its epoch.
    pub epoch: Epoch,
    /// Its members.
    pub replicas: Vec<ReplicaDesc>,
}

impl Region {
    /// Whether `store` holds a replica.
    #[must_use]
    pub fn is_on(&self, store: StoreId) -> bool {
        self.replicas.iter().any(|r| r.store == store)
    }

    /// How many more voters may fail if only those on stores that `work` count; `None`: they are no
    /// quorum. In a joint configuration the weaker half decides.
    pub fn spare_voters(&self, works: impl Fn(StoreId) -> bool) -> Option<usize> {
        let of = |votes: fn(ReplicaRole) -> bool| {
            let voters = || self.replicas.iter().filter(|r| votes(r.role));
            voters().filter(|r| works(r.store)).count().checked_sub(voters().count() / 2 + 1)
        };
        of(ReplicaRole::votes).min(of(ReplicaRole::votes_in_old_config))
    }

    /// Its members are those that it was created with.
    #[must_use]
    pub fn is_as_created(&self) -> bool {
        self.epoch.members == MEMBERS_AS_CREATED
    }
}

/// Ids of stores stay below this: a larger one in a message is wrong, and must not use up the
/// remaining ids.
pub const STORE_MAX: u64 = 1 << 40;

/// A registered store.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreRecord {
    /// Where others reach it.
    pub address: String,
    /// What it registered with.
    pub nonce: String,
    /// Given up: a store that comes back with this id is refused.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lost: bool,
    /// Its folder may lack replicas that it once had, as an older copy does: they are not created again, since they
    /// would vote with an empty log.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub incomplete: bool,
    /// What is known of its starts; nothing below feature level 1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub starts: Option<Starts>,
}

/// The next free id of each kind.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Counters {
    store: u64,
    region: u64,
    group: u64,
    replica: u64,
}

/// Everything that is replicated.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClusterMap {
    /// The cluster's id; none before the first member has joined.
    #[serde(with = "cluster_option")]
    pub cluster: Option<ClusterId>,
    /// Placement members by number, with their addresses.
    pub members: BTreeMap<u64, String>,
    /// Stores by id.
    pub stores: BTreeMap<StoreId, StoreRecord>,
    /// Regions by id.
    pub regions: BTreeMap<u64, Region>,
    /// The feature level of the cluster, see [`flotilla_raftstore::feature`].
    #[serde(default, skip_serializing_if = "is_zero")]
    pub level: u32,
    next: Counters,
}

impl Default for ClusterMap {
    fn default() -> Self {
        ClusterMap {
            cluster: None,
            members: BTreeMap::new(),
            stores: BTreeMap::new(),
            regions: BTreeMap::new(),
            level: 0,
            next: Counters { store: 1, region: 1, group: 1, replica: 1 },
        }
    }
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "as serde asks")]
fn is_zero(level: &u32) -> bool {
    *level == 0
}

fn next_id(counter: &mut u64) -> u64 {
    let id = *counter;
    *counter += 1;
    id
}

impl ClusterMap {
    /// Applies one command.
    pub fn apply(&mut self, command: Command) -> CommandResult {
        match command {
            Command::Join { cluster, member, address } => self.join(cluster, member, address),
            Command::AddStore { nonce, address } => self.add_store(nonce, address),
            Command::MoveStore { store, address } => match self.stores.get_mut(&store) {
                Some(record) => {
                    record.address = address;
                    CommandResult::Done
                }
                None => CommandResult::Refused { reason: format!("there is no store {store}") },
            },
            Command::GiveUp { stores } => self.give_up(&stores),
            Command::CreateRegions { stores, layout } => self.create_regions(stores, &layout),
            Command::ChangeRegion { region } => self.change_region(region),
            Command::RaiseLevel { level } => {
                self.level = self.level.max(level);
                CommandResult::Done
            }
            Command::ConfirmStart { store, before, starts } => match self.stores.get_mut(&store) {
                Some(record) if record.starts != before => {
                    let reason = format!("store {store} has started again meanwhile");
                    CommandResult::Refused { reason }
                }
                Some(record) => {
                    record.incomplete |= starts.stand_in.is_some();
                    record.starts = Some(starts);
                    CommandResult::Done
                }
                None => CommandResult::Refused { reason: format!("there is no store {store}") },
            },
            Command::AdoptStore { store, nonce, address } => self.adopt(store, nonce, address),
            Command::ReserveStores { store } => {
                self.reserve(store);
                CommandResult::Done
            }
            Command::Rebuild { stores, regions } => self.rebuild(stores, regions),
        }
    }

    /// Whether a new store could get this id.
    #[must_use]
    pub fn is_free(&self, store: StoreId) -> bool {
        (self.next.store..=STORE_MAX).contains(&store.0)
    }

    fn join(&mut self, cluster: ClusterId, member: u64, address: String) -> CommandResult {
        if let Some(ours) = self.cluster
            && ours != cluster
        {
            let reason = format!("member {member} is of cluster {cluster}, this is cluster {ours}");
            return CommandResult::Refused { reason };
        }
        self.cluster = Some(cluster);
        self.members.insert(member, address);
        CommandResult::Done
    }

    fn add_store(&mut self, nonce: String, address: String) -> CommandResult {
        let known = self.stores.iter_mut().find(|(_, record)| record.nonce == nonce);
        if let Some((store, record)) = known {
            record.address = address;
            return CommandResult::Store { store: *store };
        }
        let store = StoreId(next_id(&mut self.next.store));
        self.stores.insert(store, StoreRecord { address, nonce, ..StoreRecord::default() });
        CommandResult::Store { store }
    }

    fn adopt(&mut self, store: StoreId, nonce: String, address: String) -> CommandResult {
        if store.0 == 0 || store.0 > STORE_MAX {
            return CommandResult::Refused { reason: format!("{store} is no store's id") };
        }
        self.reserve(store);
        // It may have had replicas that it lacks now.
        let unknown = || StoreRecord { incomplete: true, ..StoreRecord::default() };
        let record = self.stores.entry(store).or_insert_with(unknown);
        if record.nonce.is_empty() {
            (record.nonce, record.address) = (nonce, address);
        }
        CommandResult::Store { store }
    }

    fn reserve(&mut self, store: StoreId) {
        self.next.store = self.next.store.max(store.0.min(STORE_MAX) + 1);
    }

    fn rebuild(
        &mut self,
        stores: Vec<(StoreId, StoreRecord)>,
        regions: Vec<Region>,
    ) -> CommandResult {
        if !self.stores.is_empty() || !self.regions.is_empty() {
            return CommandResult::Refused {
                reason: "there are stores or regions already".to_owned(),
            };
        }
        stores.iter().for_each(|(store, _)| self.reserve(*store));
        for region in &regions {
            let next = &mut self.next;
            next.region = next.region.max(region.region.saturating_add(1));
            next.group = next.group.max(region.group.0.saturating_add(1));
            let largest = region.replicas.iter().map(|r| r.replica.0).max().unwrap_or_default();
            next.replica = next.replica.max(largest.saturating_add(1));
        }
        // Every region was created before: whatever is missing now was lost.
        let known = |(store, record)| (store, StoreRecord { incomplete: true, ..record });
        self.stores = stores.into_iter().map(known).collect();
        self.regions = regions.into_iter().map(|region| (region.region, region)).collect();
        CommandResult::Done
    }

    fn give_up(&mut self, stores: &[StoreId]) -> CommandResult {
        if let Some(odd) = stores.iter().find(|store| !self.stores.contains_key(store)) {
            return CommandResult::Refused { reason: format!("there is no store {odd}") };
        }
        let given_up = self.stores.iter_mut().filter(|(store, _)| stores.contains(store));
        given_up.for_each(|(_, record)| record.lost = true);
        CommandResult::Done
    }

    fn change_region(&mut self, new: Region) -> CommandResult {
        let refused = |reason: String| CommandResult::Refused { reason };
        let Some(known) = self.regions.get_mut(&new.region) else {
            return refused(format!("there is no region {}", new.region));
        };
        if new.epoch <= known.epoch {
            return CommandResult::Done;
        }
        if (new.group, &new.start, &new.end) != (known.group, &known.start, &known.end) {
            return refused(format!(
                "region {} is of group {} and keeps its range; told of group {}, {} to {}",
                new.region,
                known.group,
                new.group,
                keys::display(&new.start),
                keys::display(&new.end)
            ));
        }
        if let Some(odd) = new.replicas.iter().find(|r| !self.stores.contains_key(&r.store)) {
            return refused(format!("region {} on store {}: not known", new.region, odd.store));
        }
        let largest = new.replicas.iter().map(|r| r.replica.0).max().unwrap_or_default();
        self.next.replica = self.next.replica.max(largest.saturating_add(1));
        *known = new;
        CommandResult::Done
    }

    fn create_regions(&mut self, stores: u32, layout: &Layout) -> CommandResult {
        if !self.regions.is_empty() {
            return CommandResult::Done;
        }
        let joined: Vec<u64> = self.stores.keys().map(|store| store.0).collect();
        if joined.is_empty() || joined.len() < stores as usize {
            let reason = format!("{} of {stores} stores have joined", joined.len());
            return CommandResult::Refused { reason };
        }
        for (i, (start, end)) in layout.ranges().enumerate() {
            let region = next_id(&mut self.next.region);
            let group = GroupId(next_id(&mut self.next.group));
            let replicas = stores_of(i, &joined)
                .into_iter()
                .map(|store| ReplicaDesc {
                    replica: ReplicaId(next_id(&mut self.next.replica)),
                    store: StoreId(store),
                    role: ReplicaRole::Voter,
                })
                .collect();
            let epoch = Epoch { version: 1, members: MEMBERS_AS_CREATED };
            self.regions.insert(region, Region { region, group, start, end, epoch, replicas });
        }
        CommandResult::Done
    }
}

/// A cluster id as its 32 digits.
pub mod cluster_text {
    use flotilla_raftstore::ClusterId;
    use serde::{Deserialize, Deserializer, Serializer, de::Error};

    /// Writes the digits.
    pub fn serialize<S: Serializer>(cluster: &ClusterId, to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(cluster)
    }

    /// Reads the digits.
    pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<ClusterId, D::Error> {
        let text = String::deserialize(from)?;
        text.parse().map_err(|e| D::Error::custom(format!("cluster id {text:?}: {e}")))
    }
}

mod cluster_option {
    use flotilla_raftstore::ClusterId;
    use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error};

    pub fn serialize<S: Serializer>(cluster: &Option<ClusterId>, to: S) -> Result<S::Ok, S::Error> {
        cluster.map(|c| c.to_string()).serialize(to)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Option<ClusterId>, D::Error> {
        let Some(text) = Option::<String>::deserialize(from)? else { return Ok(None) };
        let cluster = text.parse().map_err(|e| D::Error::custom(format!("{text:?}: {e}")))?;
        Ok(Some(cluster))
    }
}

#[cfg(test)]
#[path = "state_test.rs"]
mod tests;
