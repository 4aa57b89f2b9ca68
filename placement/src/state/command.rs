//! The commands that change the cluster map, and their results. Both go through the log as JSON.

use super::{Declaration, Limit, Region, Rule, Scheduler, StoreChange, StoreRecord, cluster_text};
use crate::regions::Layout;
use crate::starts::Starts;
use bytes::Bytes;
use flotilla_raftstore::{ClusterId, StoreId};
use serde::{Deserialize, Serialize};
use std::ops::Range;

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
    /// Regions as their leaders describe them, also after splits and merges. Those that are older
    /// than the map, or make no sense, are left out. From feature level 2 on, as all that follow.
    ChangeRegions {
        /// In any order.
        regions: Vec<Region>,
    },
    /// Takes ids for new regions and their groups.
    AllocateIds {
        /// How many.
        count: u64,
        /// Ids up to this one may be in use, known here or not.
        above: u64,
        /// They are for splits by a scheduler, which a scheduler may undo.
        automatic: bool,
    },
    /// A person wants the border at which this region begins: no scheduler merges it away.
    KeepBorder {
        /// Its id.
        region: u64,
    },
    /// Changes the record of a store.
    ChangeStore {
        /// Which store.
        store: StoreId,
        /// What changes.
        change: StoreChange,
    },
    /// Turns a scheduler on or off.
    Switch {
        /// Which.
        scheduler: Scheduler,
        /// Whether it runs.
        on: bool,
    },
    /// Sets a limit of the schedulers.
    SetLimit {
        /// Which.
        limit: Limit,
        /// `None`: its default.
        value: Option<u64>,
    },
    /// Adds a rule, or replaces the one of its name.
    SetRule {
        /// All of it.
        rule: Rule,
    },
    /// Removes a rule.
    RemoveRule {
        /// Its name.
        name: String,
    },
    /// No region has the voters of a retired rule any more. From feature level 3 on, as all that
    /// follow.
    ForgetRule {
        /// All of it.
        rule: Rule,
    },
    /// Declares key groups, in the place of a declaration with the same prefix.
    SetKeyGroup {
        /// All of it.
        declaration: Declaration,
    },
    /// Removes a declaration of key groups.
    RemoveKeyGroup {
        /// Its prefix.
        #[serde(with = "crate::keys::hex")]
        prefix: Bytes,
    },
    /// Gives a lowered rule replicas back. From feature level 6 on.
    RaiseRule {
        /// The command does nothing if an administrator has changed this rule meanwhile.
        rule: Rule,
        /// Its new number.
        replicas: usize,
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
    /// Ids that nobody else gets.
    Ids {
        /// The ids.
        ids: Range<u64>,
        /// As in [`Command::AllocateIds`].
        automatic: bool,
    },
    /// Refused; nothing changed.
    Refused {
        /// Names what does not fit.
        reason: String,
    },
}

impl From<Result<(), String>> for CommandResult {
    fn from(result: Result<(), String>) -> CommandResult {
        result.err().map_or(CommandResult::Done, |reason| CommandResult::Refused { reason })
    }
}
