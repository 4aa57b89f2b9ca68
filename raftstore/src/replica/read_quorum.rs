//! Which followers a leader asks to confirm a read.
//!
//! raft-rs asks all of them, but the first quorum of answers is enough. So the leader sends only the heartbeats
//! for the followers that answered first before, and withholds the others. If the read is not confirmed after
//! [`READ_QUORUM_WAIT`], these are sent too. To Raft this is a slow network, so no guarantee depends on the choice or
//! on a clock.
//!
//! Raft groups on the same stores share the choice. Their questions then fill one frame, and a sick store delays
//! reads once for all of them.

use super::core::Core;
use super::transfer::answers_heartbeats;
use crate::members::ReplicaDesc;
use crate::types::{Nanos, ReplicaId, StoreId};
use parking_lot::Mutex;
use raft::eraftpb::Message;
use rustc_hash::{FxBuildHasher, FxHashMap};
use smallvec::SmallVec;
use std::hash::BuildHasher;

/// How long a read waits for the chosen followers. They may pause for a millisecond, and so may the leader.
pub(crate) const READ_QUORUM_WAIT: Nanos = Nanos(4_000_000);
/// Chosen followers have become slow if they take twice as long as when they were chosen, and this on top.
const JITTER_NS: u64 = 500_000;

type Stores = SmallVec<StoreId, 2>;

/// The stores that answered first and the time that they took, by the [`key`] of a Raft group. A shard shares it
/// with its replicas.
#[derive(Default)]
pub(crate) struct FastestStores(Mutex<FxHashMap<u64, (Stores, Nanos)>>);

impl FastestStores {
    /// The next reads ask all followers, and so find out which are the fastest now.
    pub(crate) fn forget(&self) {
        self.0.lock().clear();
    }
}

/// The heartbeats of one read context, and their answers.
pub(super) struct Question {
    /// All followers were asked at once, so their answers show who is fastest.
    is_race: bool,
    withheld: Vec<Message>,
    /// In the order of their answers, until they are a quorum.
    answered: Stores,
}

impl Question {
    /// Has raft-rs confirm `context`.
    pub(super) fn ask(core: &mut Core, context: &[u8]) -> Question {
        let first = core.raw.raft.msgs.len();
        core.raw.read_index(context.to_vec());
        let (fastest, _) = core.fastest.0.lock().get(&key(core)).cloned().unwrap_or_default();
        // A store can be healthy while its replica of this Raft group is not.
        let is_chosen =
            |it: &ReplicaDesc| fastest.contains(&it.store) && answers_heartbeats(core, it.replica);
        let desc = &core.record.desc;
        if !desc.has_quorum(|it| it.replica == core.me.replica || is_chosen(it)) {
            return Question { is_race: true, withheld: Vec::new(), answered: Stores::new() };
        }
        let is_other = |heartbeat: &mut Message| {
            desc.replica(ReplicaId(heartbeat.to)).is_none_or(|it| !fastest.contains(&it.store))
        };
        let withheld = core.raw.raft.msgs.extract_if(first.., is_other).collect();
        Question { is_race: false, withheld, answered: Stores::new() }
    }

    /// Whether some followers were not asked yet.
    pub(super) fn withholds(&self) -> bool {
        !self.withheld.is_empty()
    }

    /// The chosen followers have not answered in time. Further reads ask all, until one is confirmed.
    pub(super) fn ask_others(&mut self, core: &mut Core) {
        crate::planted!("others_never_asked", self.withheld.clear());
        core.raw.raft.msgs.append(&mut self.withheld);
        core.fastest.0.lock().remove(&key(core));
    }

    pub(super) fn note_answer(&mut self, core: &Core, store: StoreId) {
        if !self.answered.contains(&store) && !self.has_quorum(core) {
            self.answered.push(store);
        }
    }

    /// The read is confirmed after `time`. The answers to a later question or to a periodic heartbeat can do that too.
    pub(super) fn finish(self, core: &Core, time: Nanos) {
        let (mut fastest, key) = (core.fastest.0.lock(), key(core));
        let is_outdated = |(chosen, before): &(Stores, Nanos)| {
            crate::planted!("slow_follower_stays_chosen", return false);
            time.0 > 2 * before.0 + JITTER_NS || self.answered.iter().any(|it| !chosen.contains(it))
        };
        if self.is_race && self.has_quorum(core) {
            fastest.insert(key, (self.answered, time));
        } else if fastest.get(&key).is_some_and(is_outdated) {
            fastest.remove(&key);
        }
    }

    fn has_quorum(&self, core: &Core) -> bool {
        let counts =
            |it: &ReplicaDesc| it.replica == core.me.replica || self.answered.contains(&it.store);
        core.record.desc.has_quorum(counts)
    }
}

/// A hash of the stores of the voters, in any order. After a collision, reads merely ask all followers more often.
fn key(core: &Core) -> u64 {
    let voters = core.record.desc.replicas.iter().filter(|it| it.role.votes());
    voters.fold(0, |key, it| key ^ FxBuildHasher.hash_one(it.store))
}
