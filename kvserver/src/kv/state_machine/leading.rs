//! What the state machine does only where it leads: it keeps the time of sessions.

use super::KvStateMachine;
use crate::kv::session::table::{self, AllSessions};
use crate::kv::session::{Leases, Use};
use crate::kv::txn::TxnCommand;
use bytes::Bytes;
use flotilla_raftstore::GroupId;

impl KvStateMachine {
    /// The leases of the regions that this store leads.
    #[must_use]
    pub fn leases(&self) -> &Leases {
        &self.leases
    }

    /// To be called every [`TICK`](crate::kv::session::TICK). Returns commands that end sessions. They
    /// are to be proposed; the outcome does not matter.
    #[must_use]
    pub fn tick_leases(&self) -> Vec<(GroupId, Bytes)> {
        let command = |(group, version, expiry)| {
            (
                group,
                TxnCommand { expiry: Some(expiry), ..TxnCommand::new(version, Vec::new()) }
                    .to_bytes(),
            )
        };
        self.leases.tick().into_iter().map(command).collect()
    }

    /// Gives every session of `group` a full lease. Nothing is applied to the group meanwhile.
    pub(super) fn grant_leases(&self, group: GroupId, term: u64) {
        let Some(meta) = self.region_of(group) else { return };
        // A frozen region would refuse every expiry.
        let stored = if meta.is_frozen() {
            Ok(Vec::new())
        } else {
            table::stored(&*self.engine.view(group), group)
        };
        match stored.and_then(|stored| AllSessions::decode(&stored)) {
            Ok(all) => {
                let uses = all.sessions.iter().map(|(id, (state, _))| (*id, Some(Use::of(state))));
                self.leases.start(group, term, meta.epoch.version, &uses.collect());
            }
            Err(fatal) => {
                self.catalog.change(|catalog| catalog.report_damage(group, fatal.to_string()))
            }
        }
    }
}
