//! Stores without data and without Raft: they report their regions as real ones do, and carry
//! orders out. A change of members or a merge takes a second, everything else no time.

use bytes::Bytes;
use flotilla_placement::convert::region_to_pb;
use flotilla_placement::pb::{self, HeartbeatRequest, HeartbeatResponse, repair::Change};
use flotilla_placement::plan::Stats;
use flotilla_placement::state::{Epoch, Labels, Region};
use flotilla_raftstore::{GroupId, ReplicaDesc, ReplicaId, ReplicaRole, StoreId};
use rustc_hash::{FxHashMap, FxHashSet};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone)]
pub struct Group {
    pub region: Region,
    pub leader: u64,
    pub term: u64,
    pub stats: Stats,
}

#[derive(Default)]
pub struct Store {
    pub down: bool,
    pub slow: bool,
    pub full: bool,
    /// No other store has a connection to it.
    pub unreachable: bool,
    pub labels: Labels,
    pub capacity: u64,
    pub hosted: FxHashSet<u64>,
    /// Regions that its next heartbeat names.
    pub news: BTreeSet<u64>,
    pub describe: Vec<u64>,
    /// Placement has taken its last heartbeat.
    pub known: bool,
    split_keys: Vec<pb::Split>,
    sequence: u64,
    group_max: u64,
}

/// What orders have made the stores do.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Work {
    pub transfers: u64,
    pub moves: u64,
    pub moved_bytes: u64,
    pub splits: u64,
    pub merges: u64,
    /// Leaders and replicas that were ordered back to a store which they were ordered to leave.
    pub returns: u64,
}

enum Pending {
    Replace(Option<u64>),
    MergeInto(u64),
}

#[derive(Default)]
pub struct Stores {
    pub all: BTreeMap<u64, Store>,
    pub groups: FxHashMap<u64, Box<Group>>,
    pub work: Work,
    /// Regions whose replicas have election priorities.
    pub prioritized: BTreeSet<u64>,
    /// Orders are ignored.
    pub deaf: bool,
    /// Changes of members and merges begin, and do not end.
    pub stalled: bool,
    pending: BTreeMap<u64, Pending>,
    /// Region, store, and whether it was the leadership that has left.
    left: FxHashSet<(u64, u32, bool)>,
}

pub fn voter(replica: u64, store: u64) -> ReplicaDesc {
    ReplicaDesc { replica: ReplicaId(replica), store: StoreId(store), role: ReplicaRole::Voter }
}

/// The key at which part `part` of so many equal `parts` of `region` begins.
fn cut(region: &Region, part: u64, parts: u64) -> Bytes {
    let number =
        |key: &[u8]| u64::from_be_bytes(std::array::from_fn(|i| *key.get(i).unwrap_or(&0)));
    let start = number(&region.start);
    let end = if region.end.is_empty() { u64::MAX } else { number(&region.end) };
    Bytes::copy_from_slice(&(start + (end - start) / parts * part).to_be_bytes())
}

fn equal_cuts(region: &Region, order: &pb::Split) -> Vec<Bytes> {
    let parts = order.ids.len() as u64 + 1;
    (1..parts).map(|part| cut(region, part, parts)).collect()
}

impl Stores {
    pub fn store(&mut self, id: u64) -> &mut Store {
        self.all.entry(id).or_default()
    }

    pub fn insert(&mut self, mut group: Box<Group>) {
        let Group { region, leader, term, .. } = &mut *group;
        let id = region.region;
        for replica in &region.replicas {
            let store = self.store(replica.store.0);
            store.hosted.insert(id);
            store.news.extend(store.known.then_some(id));
            store.group_max = store.group_max.max(id);
        }
        let is_up = |store: StoreId| !self.all[&store.0].down;
        let able = || region.replicas.iter().filter(|r| r.role.votes() && is_up(r.store));
        if region.spare_voters(is_up).is_none() {
            *leader = 0;
        } else if able().all(|replica| replica.store.0 != *leader) {
            let elected = able().nth(id as usize % able().count()).expect("a majority");
            (*leader, *term) = (elected.store.0, *term + 1);
        }
        assert!(self.groups.insert(id, group).is_none(), "id {id} is used twice");
    }

    fn remove(&mut self, id: u64) -> Box<Group> {
        let group = self.groups.remove(&id).expect("a region");
        for replica in &group.region.replicas {
            let store = self.store(replica.store.0);
            store.hosted.remove(&id);
            store.news.extend(store.known.then_some(id));
        }
        group
    }

    /// Changes a group; its stores report that, and elect a leader if they need one.
    pub fn change(&mut self, id: u64, change: impl FnOnce(&mut Group)) {
        let mut group = self.remove(id);
        change(&mut group);
        self.insert(group);
    }

    pub fn set_down(&mut self, id: u64, down: bool) {
        let store = self.store(id);
        (store.down, store.known) = (down, false);
        store.hosted.clone().into_iter().for_each(|region| self.change(region, |_| ()));
    }

    pub fn heartbeat(&mut self, id: u64) -> HeartbeatRequest {
        let store = self.all.get_mut(&id).expect("a store");
        store.sequence += 1;
        let mut beat = HeartbeatRequest {
            store: id,
            sequence: store.sequence,
            partial: store.known,
            slow: store.slow,
            full: store.full,
            capacity_bytes: store.capacity,
            available_bytes: store.capacity,
            group_max: store.group_max,
            split_keys: std::mem::take(&mut store.split_keys),
            ..HeartbeatRequest::default()
        };
        if !store.known {
            store.news = store.hosted.iter().copied().collect();
            beat.labels = store.labels.clone().into_iter().collect();
        }
        let led = |region| self.groups.get(&region).filter(|group| group.leader == id);
        beat.changed =
            store.describe.drain(..).filter_map(led).map(|g| region_to_pb(&g.region)).collect();
        for region in std::mem::take(&mut store.news) {
            match store.hosted.contains(&region) {
                true => beat.hosted.push(region),
                false => beat.hosted_no_longer.push(region),
            }
            let Some(group) = led(region) else {
                beat.led_no_longer.extend(store.known.then_some(region));
                continue;
            };
            let (epoch, middle) = (group.region.epoch, cut(&group.region, 1, 2));
            let Stats { bytes, keys, reads_per_second, writes_per_second, frozen, session_bytes } =
                group.stats;
            beat.leading.push(pb::Leading { region, term: group.term, epoch: Some(epoch) });
            beat.prioritized.extend(self.prioritized.get(&region));
            beat.stats.push(pb::RegionStats {
                region,
                version: epoch.version,
                bytes,
                keys,
                reads_per_second,
                writes_per_second,
                middle_key: middle.clone(),
                // As a store does, if all its sessions have records.
                session_key: if session_bytes >= 2 << 20 {
                    middle.clone()
                } else {
                    Default::default()
                },
                load_key: middle,
                frozen,
                session_bytes,
            });
        }
        beat
    }

    pub fn carry_out(&mut self, id: u64, response: HeartbeatResponse) {
        let store = self.store(id);
        (store.known, store.describe) = (!response.tell_all, response.describe);
        assert!(response.create.iter().all(|r| r.epoch.is_some_and(|epoch| epoch.version == 1)));
        if self.deaf {
            return;
        }
        for pb::TransferLeader { region, to_store } in response.transfers {
            assert!(self.groups[&region].region.is_on(StoreId(to_store)));
            self.work.transfers += 1;
            self.note_way(region, id, to_store, true);
            self.change(region, |group| (group.leader, group.term) = (to_store, group.term + 1));
        }
        response.repairs.into_iter().for_each(|order| self.change_members(order));
        response.splits.into_iter().for_each(|order| self.split(order));
        for order in response.find_keys {
            let keys = equal_cuts(&self.groups[&order.region].region, &order);
            self.store(id).split_keys.push(pb::Split { keys, ..order });
        }
        response.merges.into_iter().for_each(|order| self.freeze(order));
    }

    fn note_way(&mut self, region: u64, from: u64, to: u64, leader: bool) {
        self.work.returns += u64::from(self.left.contains(&(region, to as u32, leader)));
        self.left.insert((region, from as u32, leader));
    }

    fn change_members(&mut self, pb::Repair { region: id, members, change }: pb::Repair) {
        if self.groups[&id].region.epoch.members != members || self.groups[&id].stats.frozen {
            return;
        }
        let mut group = self.remove(id);
        let change = change.expect("a change");
        assert_eq!(group.region.is_changing(), change == Change::Cancel(true), "{change:?}");
        let replicas = &mut group.region.replicas;
        let mut join = |old: Option<u64>, to: u64| {
            let from = replicas.iter().find(|r| Some(r.replica.0) == old).map(|r| r.store.0);
            assert!(from == Some(to) || replicas.iter().all(|r| r.store.0 != to), "{change:?}");
            let new = replicas.iter().map(|r| r.replica.0).max().unwrap_or_default() + 1;
            replicas.push(ReplicaDesc { role: ReplicaRole::Joining, ..voter(new, to) });
            self.pending.insert(id, Pending::Replace(old));
            self.note_way(id, from.unwrap_or_default(), to, false);
            self.work.moves += 1;
            self.work.moved_bytes += group.stats.bytes;
        };
        match change {
            Change::Add(to) => join(None, to),
            Change::Replace(order) => join(Some(order.replica), order.to_store),
            Change::Remove(replica) => replicas.retain(|r| r.replica.0 != replica),
            Change::Cancel(_) => {
                self.pending.remove(&id);
                let store = replicas.last().expect("one joins").store;
                replicas.retain(|replica| replica.store != store);
            }
        }
        group.region.epoch.members += 1;
        self.insert(group);
    }

    fn has_epoch(&self, id: u64, epoch: Option<pb::Epoch>) -> bool {
        self.groups.get(&id).is_some_and(|group| Some(group.region.epoch) == epoch)
    }

    fn split(&mut self, order: pb::Split) {
        if !self.has_epoch(order.region, order.epoch) {
            return;
        }
        let mut parent = self.remove(order.region);
        let starts =
            if order.keys.is_empty() { equal_cuts(&parent.region, &order) } else { order.keys };
        let parts = starts.len() as u64 + 1;
        assert!(!parent.region.is_changing());
        let Stats { bytes, keys, reads_per_second, writes_per_second, session_bytes, .. } =
            &mut parent.stats;
        [bytes, keys, reads_per_second, writes_per_second, session_bytes]
            .into_iter()
            .for_each(|n| *n /= parts);
        parent.region.epoch.version += 1;
        for (id, start) in order.ids.into_iter().zip(starts).rev() {
            assert!(parent.region.start < start && parent.region.ends_after(&start));
            let epoch = Epoch { members: 1, ..parent.region.epoch };
            let region =
                Region { region: id, group: GroupId(id), start, epoch, ..parent.region.clone() };
            parent.region.end = region.start.clone();
            self.insert(Box::new(Group { region, ..*parent }));
        }
        self.insert(parent);
        self.work.splits += 1;
    }

    fn freeze(&mut self, order: pb::Merge) {
        if self.has_epoch(order.region, order.epoch) && self.has_epoch(order.left, order.left_epoch)
        {
            let [left, right] = [order.left, order.region].map(|id| &self.groups[&id].region);
            assert!(left.end == right.start && !left.is_changing() && !right.is_changing());
            assert_eq!(left.stores_without(right).chain(right.stores_without(left)).next(), None);
            self.pending.insert(order.region, Pending::MergeInto(order.left));
            self.change(order.region, |group| {
                group.stats.frozen = true;
                group.region.epoch.version += 1;
            });
        }
    }

    /// Ends the changes of members and the merges that have begun.
    pub fn finish_changes(&mut self) {
        if self.stalled {
            return;
        }
        for (id, pending) in std::mem::take(&mut self.pending) {
            match pending {
                Pending::Replace(old) => self.change(id, |Group { region, .. }| {
                    region.replicas.retain(|r| Some(r.replica.0) != old);
                    region.replicas.last_mut().expect("one joins").role = ReplicaRole::Voter;
                    region.epoch.members += 2;
                }),
                Pending::MergeInto(left) => {
                    let right = self.remove(id);
                    self.work.merges += 1;
                    self.change(left, |Group { region, stats, .. }| {
                        region.epoch.version =
                            region.epoch.version.max(right.region.epoch.version) + 1;
                        region.end = right.region.end;
                        stats.bytes += right.stats.bytes;
                        stats.keys += right.stats.keys;
                        stats.session_bytes += right.stats.session_bytes;
                    });
                }
            }
        }
    }
}
