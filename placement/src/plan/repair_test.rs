//! Which replicas are replaced, where, and in which order.

use super::StoreState::{Gone, Ready, Waiting};
use super::*;
use crate::state::Epoch;

/// With a voter on each of `stores`, whose id is that of its store.
fn region(id: u64, stores: &[u64]) -> Region {
    let group = GroupId(id);
    let stores = stores.iter().copied().map(StoreId);
    let replicas = flotilla_raftstore::GroupDesc::of_voters(group, stores).replicas;
    let epoch = Epoch { version: 1, members: 1 };
    Region { region: id, group, start: "".into(), end: "".into(), epoch, replicas }
}

fn joining(mut region: Region) -> Region {
    region.replicas.last_mut().unwrap().role = ReplicaRole::Joining;
    region
}

/// Stores are numbered from 1.
fn plan(states: &[StoreState], displaced: &[u64], regions: &[Region]) -> RepairPlan {
    let store =
        |(id, &state)| (StoreId(id), StoreHealth { state, displaced: displaced.contains(&id) });
    let works = |store: StoreId| states[store.0 as usize - 1] != Gone;
    let view = |region| RegionHealth {
        region,
        spare_voters: Region::spare_voters(region, works),
        takes_orders: true,
        ordered: None,
    };
    let regions: Vec<_> = regions.iter().map(view).collect();
    plan_repair(&(1..).zip(states).map(store).collect(), &regions)
}

fn replace(replica: u64, store: u64) -> Step {
    Step::Replace(ReplicaId(replica), StoreId(store))
}

#[test]
fn only_stores_that_are_gone_are_replaced_and_only_by_ready_ones() {
    let regions = [region(1, &[1, 2, 3])];
    assert_eq!(plan(&[Waiting, Ready, Ready, Ready], &[], &regions), RepairPlan::default());
    let waits = plan(&[Gone, Ready, Ready, Waiting], &[], &regions);
    assert!(waits.steps.is_empty());
    assert_eq!(waits.progress[&StoreId(1)], Progress::NoTarget(GroupId(1)));
    assert_eq!(plan(&[Gone, Waiting, Ready, Ready], &[], &regions).steps, [(1, replace(1, 4))]);
}

#[test]
fn the_least_safe_group_comes_first_and_gets_the_emptiest_store() {
    let regions = [region(1, &[1, 2, 3, 4, 5]), region(2, &[1, 2, 3])];
    let steps = plan(&[Gone, Ready, Ready, Ready, Ready, Ready, Ready], &[], &regions).steps;
    assert_eq!(steps, [(2, replace(1, 6)), (1, replace(1, 7))]);
}

#[test]
fn a_store_receives_a_few_replicas_at_a_time() {
    let mut regions: Vec<_> = (1..=20).map(|id| region(id, &[1, 2, 3])).collect();
    regions[0] = joining(region(1, &[1, 2, 3, 4]));
    let steps = plan(&[Gone, Ready, Ready, Ready], &[], &regions).steps;
    assert_eq!(steps, [2, 3, 4].map(|region| (region, replace(1, 4))));
}

#[test]
fn a_replacement_whose_store_is_gone_too_is_taken_back() {
    let stores = [Gone, Ready, Ready, Gone, Ready];
    let mut regions = [joining(region(1, &[1, 2, 3, 4]))];
    assert_eq!(plan(&stores, &[], &regions).steps, [(1, Step::Cancel)]);
    regions[0].replicas[3].role = ReplicaRole::Learner;
    assert_eq!(plan(&stores, &[], &regions).steps, [(1, Step::Remove(ReplicaId(4)))]);
}

#[test]
fn new_stores_that_leave_one_group_without_a_quorum_halt_all_repair() {
    let stores = [Gone, Gone, Ready, Ready, Ready, Ready];
    let regions = [region(1, &[1, 2, 3]), region(2, &[2, 3, 4])];
    let halted = plan(&stores, &[1, 2], &regions);
    assert!(halted.steps.is_empty());
    assert_eq!(halted.progress[&StoreId(2)], Progress::Halted(GroupId(1)));
    let only_dead = plan(&stores, &[], &regions);
    assert_eq!(only_dead.steps, [(2, replace(2, 5))]);
    assert_eq!(only_dead.progress[&StoreId(2)], Progress::NoQuorum(GroupId(1)));
}
