//! Finds out from a stopped store's data directory, and from the other stores, what is lost.

use crate::config::Settings;
use crate::folder::{Folder, Member};
use crate::kv::sequences;
use flotilla_placement::identify::identify;
use flotilla_placement::survivor::Survivor;
use flotilla_raftstore::StoreId;
use flotilla_raftstore::log::{self, LogOptions};
use futures::future::join_all;
use std::collections::BTreeMap;
use std::error::Error;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::time::timeout;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct Survey {
    /// Holds the lock, so the store does not run.
    pub folder: Folder,
    pub member: Member,
    /// The lost stores, each with the evidence.
    pub lost: BTreeMap<u64, String>,
    /// Set if placement has no majority.
    pub placement: Option<Survivor>,
    groups: usize,
    groups_without_majority: usize,
}

impl Survey {
    pub async fn take(settings: &Settings, named: &[u64]) -> Result<Survey, Box<dyn Error>> {
        let folder = Folder::open_existing(&settings.dir)?;
        let member = folder.identity().member.clone().ok_or("the store has joined no cluster")?;
        if !folder.starts().is_in_place()? {
            return Err(
                "the data directory was copied or moved: if it is the newest state of its \
                        store, run `kvserver trust` first"
                    .into(),
            );
        }
        let engine = Some(folder.identity().log_engine);
        let mut groups = log::open(&folder.log_dir(), engine, LogOptions::default())?.0.load()?;
        groups.retain(|group| !group.record.removed);
        let mut others = folder.peers();
        for replica in groups.iter().flat_map(|group| &group.record.desc.replicas) {
            others.entry(replica.store).or_default();
        }
        for store in named {
            others.entry(StoreId(*store)).or_default();
        }
        others.remove(&member.store);
        let ask = async |(store, address): (&StoreId, &String)| {
            let evidence = match loss_of(&member.cluster, store.0, address).await {
                Err(doubt) if named.contains(&store.0) => Some(doubt),
                other => other.map_err(|doubt| {
                    format!(
                        "store {store} may still run: {doubt}; check that machine and the TLS \
                         settings, or name the store in --lost-stores"
                    )
                })?,
            };
            Ok::<_, String>(evidence.map(|evidence| (store.0, evidence)))
        };
        let mut lost = BTreeMap::new();
        for answer in join_all(others.iter().map(ask)).await {
            lost.extend(answer?);
        }
        let ids: Vec<StoreId> = lost.keys().copied().map(StoreId).collect();
        let groups_without_majority =
            groups.iter().filter(|group| !group.record.desc.has_quorum_without(&ids)).count();
        let placement = match &settings.placement_member {
            Some(own) if !lost.is_empty() => Survivor::find(own).await?,
            _ => None,
        };
        Ok(Survey {
            folder,
            member,
            lost,
            placement,
            groups: groups.len(),
            groups_without_majority,
        })
    }

    pub fn lacks_majority(&self) -> bool {
        self.groups_without_majority > 0 || self.placement.is_some()
    }

    pub fn describe(&self, create_empty: bool) -> String {
        let Member { cluster, store } = &self.member;
        let mut lines = vec![format!("This is store {store} of cluster {cluster}.")];
        lines
            .extend(self.lost.iter().map(|(id, why)| format!("Store {id} counts as lost: {why}.")));
        let (without, all) = (self.groups_without_majority, self.groups);
        lines.push(format!("{without} of {all} regions of this store have no majority."));
        lines.push("What may be lost:".to_owned());
        lines.push("- Every write that only the lost stores had, even an acknowledged one.".into());
        lines.push("- The last revocations of users, and the last elections of brokers.".into());
        if self.placement.is_some() {
            lines.push(
                "- The last changes of rules and key groups: placement has no majority.".into(),
            );
        }
        lines.push(format!(
            "- All keys of regions without a surviving replica. Such ranges {}.",
            if create_empty { "are created empty" } else { "are listed, and stay unavailable" }
        ));
        lines.push(match self.folder.starts().level() >= sequences::LEVEL {
            true => format!(
                "Each sequence in a recovered region skips {}.\n\
                 Each broker set in such a region elects its master again: see `kv status`.",
                sequences::MARGIN
            ),
            false => {
                "Sequences can repeat numbers: run `kv seq skip --by N` afterwards.".to_owned()
            }
        });
        lines.push("The lost stores must never start again. This cannot be undone.".to_owned());
        lines.join("\n")
    }
}

/// Why the store counts as lost; `None` if it runs. The error says why that is uncertain.
async fn loss_of(cluster: &str, store: u64, address: &str) -> Result<Option<String>, String> {
    if address.is_empty() {
        return Err("its address is unknown".to_owned());
    }
    match identify(address).await {
        Ok(Some(who)) if who.store == store && who.cluster == cluster => Ok(None),
        Ok(Some(who)) if !who.nonce.is_empty() => Ok(Some(format!("another store has {address}"))),
        Ok(_) => Err(format!("the server at {address} does not say yet who it is")),
        Err(why) => match timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await {
            Ok(Ok(_)) => Err(format!("{address} accepts connections ({why})")),
            _ => Ok(Some(format!("{address} does not answer ({why})"))),
        },
    }
}
