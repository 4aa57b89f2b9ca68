//! The manual's promises about a group's offsets: each change in the store is all that its call asks
//! for, nothing else, and allowed by the generation and the rule of that moment. No commit
//! sets a queue twice, or after a later commit of its client.

use super::{CLUSTER, FORWARD, GROUP, Writer};
use crate::simulator::mq::tasks::OUTSIDE;
use crate::simulator::mq::world::World;
use crate::simulator::mq::{Checked, at_once, ensure};
use flotilla_client::mq::pb;
use flotilla_mq::offsets::Group;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// By queue.
type Offsets = BTreeMap<u32, i64>;

#[derive(Default)]
pub struct Checks {
    stored: pb::GroupOffsets,
    /// By revision.
    commits: BTreeMap<u64, Applied>,
    /// The calls that have reset the group.
    resets: BTreeSet<u64>,
    /// By committer and queue.
    sequences: BTreeMap<(u64, u32), Sequences>,
}

#[derive(Debug)]
struct Applied {
    request: Arc<pb::CommitOffsetsRequest>,
    /// The stored offsets that were ahead of it and stayed.
    ahead: Offsets,
    /// The queues for which it, or a later commit of its client, had arrived before.
    late: BTreeSet<u32>,
}

/// The highest of the commits that have named a queue, and of those that have written it.
#[derive(Default)]
struct Sequences {
    arrived: u64,
    written: u64,
}

fn by_queue(group: &pb::GroupOffsets) -> Offsets {
    group.offsets.iter().map(|stored| (stored.queue, stored.offset)).collect()
}

impl Checks {
    pub fn generation(&self) -> pb::Generation {
        self.stored.generation.clone().unwrap_or_default()
    }

    pub fn data_version(&self) -> u64 {
        self.stored.data_version
    }

    pub fn acknowledged(
        &self,
        request: &Arc<pb::CommitOffsetsRequest>,
        answer: &pb::OffsetsCommitted,
    ) -> Checked {
        // An offset that is named may have been reset, and committed again, since it was read.
        let kept = answer.kept.iter().map(|kept| &kept.queue);
        let applied = self.commits.get(&answer.data_version);
        let is_true = applied.is_some_and(|it| {
            let in_time = |queue: &&u32| !it.late.contains(queue);
            it.request == *request && it.ahead.keys().filter(in_time).eq(kept.filter(in_time))
        });
        ensure(is_true, || {
            format!("a commit is answered with {answer:?}, but that revision was {applied:?}")
        })
    }

    pub fn was_reset(&self, call_id: u64) -> Checked {
        ensure(self.resets.contains(&call_id), || format!("reset {call_id} is only acknowledged"))
    }

    pub fn changed(&mut self, world: &World, call: &Writer) -> Checked {
        let group = Group::new(&world.store, CLUSTER, GROUP).expect("the names are valid");
        let (mut generation, mut expected) = (self.generation(), by_queue(&self.stored));
        let before = std::mem::replace(&mut self.stored, at_once(group.read("")));
        let (number, has_members) = (generation.number, !generation.members.is_empty());
        world.note("offsets: revision, generation", OUTSIDE, [world.store.revision(), number, 0]);
        world.details(|| format!("{call:?}"));
        match call {
            Writer::Commit(request) => {
                let admitted = match has_members {
                    true => {
                        request.generation == number && generation.members.contains(&request.member)
                    }
                    false => request.generation == 0,
                };
                ensure(admitted, || format!("{generation:?} has not fenced {request:?}"))?;
                let rule = before.policy.and_then(|policy| policy.rule);
                self.commit(world, request, rule.is_none_or(|it| it == FORWARD), &mut expected);
            }
            Writer::Generation(next) => {
                world.count("generations begun");
                ensure(next.number > number, || format!("{next:?} follows {generation:?}"))?;
                generation = next.clone();
            }
            Writer::Reset { offsets, call_id } => {
                world.count("resets applied");
                ensure(!has_members, || format!("a reset under {generation:?}"))?;
                ensure(self.resets.insert(*call_id), || format!("reset {call_id} comes twice"))?;
                expected.extend(offsets.iter().map(|new| (new.queue, new.offset)));
            }
            Writer::Rule(_) => {}
            Writer::Expire(data_version) => {
                world.count("groups expired");
                ensure(!has_members && before.data_version == *data_version, || {
                    format!("a group in use expires at {data_version}: {before:?}")
                })?;
                expected.clear();
                self.sequences.clear();
            }
        }
        let found = by_queue(&self.stored);
        let differs = |queue: &&u32| found.get(queue) != expected.get(queue);
        if let Some(queue) = expected.keys().chain(found.keys()).find(differs) {
            let (found, expected) = (found.get(queue), expected.get(queue));
            return Err(format!("queue {queue} is at {found:?}, not {expected:?}, after {call:?}"));
        }
        ensure(self.generation() == generation, || format!("{call:?} has changed the generation"))
    }

    fn commit(
        &mut self,
        world: &World,
        request: &Arc<pb::CommitOffsetsRequest>,
        forward: bool,
        offsets: &mut Offsets,
    ) {
        let (mut ahead, mut late, found) =
            (Offsets::new(), BTreeSet::new(), by_queue(&self.stored));
        // The highest offset wins under this rule, unless that could undo a reset.
        let may_raise = forward && self.resets.is_empty();
        for pb::QueueOffset { queue, offset, .. } in &request.offsets {
            let Sequences { arrived, written } =
                self.sequences.entry((request.committer, *queue)).or_default();
            if request.committer != 0 && *arrived >= request.sequence {
                late.insert(*queue);
                let must_stay = *written >= request.sequence && !may_raise;
                if must_stay || found.get(queue) == offsets.get(queue) {
                    continue;
                }
            }
            *arrived = request.sequence.max(*arrived);
            match offsets.get(queue) {
                Some(stored) if forward && stored > offset => _ = ahead.insert(*queue, *stored),
                _ => {
                    offsets.insert(*queue, *offset);
                    *written = request.sequence.max(*written);
                }
            }
        }
        if !late.is_empty() {
            world.count("commits that were late");
        }
        world.count("commits applied");
        if !ahead.is_empty() {
            world.count("commits behind the stored offset");
        }
        self.commits
            .insert(world.store.revision(), Applied { request: Arc::clone(request), ahead, late });
    }
}
