//! Plans for described replicas.

use super::*;

fn replica(
    group: u64,
    replica: u64,
    last: (u64, u64),
    members: &[(u64, &str)],
) -> pb::ReplicaState {
    let member = |(store, role): &(u64, &str)| pb::Member {
        replica: *store,
        store: *store,
        role: (*role).to_owned(),
        priority: -1,
    };
    pb::ReplicaState {
        group,
        replica,
        role: "follower".to_owned(),
        last_term: last.0,
        last_index: last.1,
        members: members.iter().map(member).collect(),
        replica_max: 10 + replica,
        ..pb::ReplicaState::default()
    }
}

const FIVE: [(u64, &str); 5] =
    [(1, "voter"), (2, "voter"), (3, "voter"), (4, "voter"), (5, "voter")];

#[test]
fn replica_with_the_most_up_to_date_log_survives() {
    let described = vec![
        (4, replica(1, 4, (2, 90), &FIVE)),
        (5, replica(1, 5, (3, 7), &FIVE)),
        // Three of five are left.
        (4, replica(2, 4, (1, 1), &[(1, "voter"), (4, "voter"), (5, "voter")])),
        (5, replica(2, 5, (1, 1), &[(1, "voter"), (4, "voter"), (5, "voter")])),
    ];
    let plan = plan(&[1, 2, 3], &[4, 5], [].iter(), described);
    let survivor = Survivor { replica: 5, store: 5, last_term: 3, last_index: 7, commit: 0 };
    let recovery = GroupRecovery {
        group: 1,
        region: 0,
        voters: 5,
        left: 2,
        gone: Vec::new(),
        survivor: Some(survivor),
        unable: Vec::new(),
    };
    assert_eq!(plan.fates, [recovery]);
    assert_eq!((plan.replica_max(1), &plan.lost[..]), (15, &[1, 2, 3][..]));
}

/// Such a replica is empty; without another one the data is lost.
#[test]
fn replica_without_its_first_snapshot_cannot_survive() {
    let invited = |group| {
        let replica = replica(group, 4, (0, 0), &FIVE);
        (4, pb::ReplicaState { members_version: 2, ..replica })
    };
    let first = |group| (5, replica(group, 5, (0, 0), &FIVE));
    let plan = plan(&[1, 2, 3], &[4, 5], [].iter(), vec![invited(1), invited(2), first(2)]);
    let stores = plan.fates.iter().map(|recovery| recovery.survivor.as_ref().map(|s| s.store));
    assert_eq!(stores.collect::<Vec<_>>(), [None, Some(5)]);
    assert!(plan.fates.iter().all(|recovery| recovery.unable.is_empty()));
}

/// One store is lost. On another one the replica is damaged, or was destroyed while its
/// successor is empty or does not exist yet.
#[test]
fn quarantined_replicas_do_not_count_for_the_quorum() {
    const THREE: [(u64, &str); 3] = [(3, "voter"), (4, "voter"), (5, "voter")];
    let mut damaged = replica(1, 4, (2, 9), &THREE);
    damaged.damage = "a hole".to_owned();
    let next = replica(2, 44, (0, 0), &THREE);
    let next = pb::ReplicaState { members_version: 2, ..next };
    let described = vec![
        (5, replica(1, 5, (2, 9), &THREE)),
        (4, damaged),
        (5, replica(2, 5, (2, 9), &THREE)),
        (4, next),
        (5, pb::ReplicaState { members_version: 1, ..replica(3, 5, (2, 9), &THREE) }),
        // Just being created.
        (5, replica(4, 5, (2, 9), &THREE)),
    ];
    let plan = plan(&[3], &[4, 5], [].iter(), described);
    let fates =
        plan.fates.iter().map(|recovery| (recovery.group, recovery.left, &recovery.gone[..]));
    assert_eq!(fates.collect::<Vec<_>>(), [(1, 1, &[4][..]), (2, 1, &[4]), (3, 1, &[4])]);
    let stores = plan.fates.iter().map(|recovery| recovery.survivor.as_ref().map(|s| s.store));
    assert_eq!(stores.collect::<Vec<_>>(), [Some(5), Some(5), Some(5)]);
}

/// Replica ids are unique in a cluster by convention, and in a group by rule.
#[test]
fn max_replica_id_ignores_distant_ids_of_other_groups() {
    let with = |group, replica_max| {
        (4, pb::ReplicaState { replica_max, ..replica(group, 4, (1, 1), &FIVE) })
    };
    let described = vec![with(1, 20), with(2, 900), with(3, u64::MAX), with(4, 1 << 40)];
    let plan = plan(&[1, 2, 3], &[4], [].iter(), described);
    assert_eq!([1, 2, 3, 4].map(|group| plan.replica_max(group)), [900, 900, u64::MAX, 1 << 40]);
}

#[test]
fn recovery_distinguishes_led_damaged_and_lost_replicas() {
    let mut led = replica(1, 3, (1, 1), &FIVE);
    led.leader = 9;
    let mut damaged = replica(2, 3, (9, 9), &FIVE);
    damaged.damage = "a hole".to_owned();
    let described = vec![
        (3, led),
        (3, damaged.clone()),
        (4, replica(2, 4, (1, 1), &FIVE)),
        (3, { pb::ReplicaState { group: 3, ..damaged } }),
    ];
    let gone = pb::Region {
        region: 40,
        group: 4,
        replicas: vec![pb::Replica { replica: 1, store: 1, role: "voter".to_owned() }],
        ..pb::Region::default()
    };
    let half = pb::Region {
        group: 5,
        replicas: [1, 9]
            .map(|store| pb::Replica { replica: store, store, role: "voter".to_owned() })
            .to_vec(),
        ..gone.clone()
    };
    let plan = plan(&[1, 2, 5], &[3, 4], [gone, half].iter(), described);
    let survivors: Vec<_> =
        plan.fates.iter().map(|f| (f.group, f.survivor.as_ref().map(|s| s.store))).collect();
    assert_eq!(survivors, [(2, Some(4)), (3, None), (4, None)]);
    let unable = |at: usize| plan.fates[at].unable.iter().map(|u| (u.store, &*u.why)).collect();
    let unable: [Vec<(u64, &str)>; 3] = [0, 1, 2].map(unable);
    let damaged = [(3, "a hole")];
    assert_eq!(unable, [&damaged[..], &damaged[..], &[]], "they are shown");
}

/// Replica 4 was removed and does not know it yet: 5, 6 and 7 will elect a leader among
/// themselves.
#[test]
fn voters_are_those_of_the_newest_applied_membership() {
    const NEXT: [(u64, &str); 3] = [(5, "voter"), (6, "voter"), (7, "voter")];
    let mut behind = replica(1, 4, (3, 10), &FIVE);
    behind.members_version = 3;
    let ahead = |store| {
        let mut ahead = replica(1, store, (3, 10), &NEXT);
        ahead.members_version = 4;
        (store, ahead)
    };
    let both = |others: &[u64]| {
        let others = others.iter().map(|store| ahead(*store));
        let described = [(4, behind.clone())].into_iter().chain(others).collect();
        plan(&[1, 2, 3], &[4, 5, 6, 7], [].iter(), described).fates
    };
    assert_eq!(both(&[5, 6, 7]), []);
    // Judged by the membership of the replica that lags behind.
    assert_eq!(both(&[])[0].survivor.as_ref().map(|s| s.store), Some(4));
}

/// The group had moved to stores 4 to 6 while store 3 was away.
#[test]
fn a_replica_that_missed_its_removal_can_go_on() {
    let kept = replica(1, 3, (1, 9), &[(1, "voter"), (2, "voter"), (3, "voter")]);
    let kept = pb::ReplicaState { members_version: 0, ..kept };
    let epoch = Some(pb::Epoch { version: 1, members: 10 });
    let region = pb::Region { group: 1, epoch, ..pb::Region::default() };
    let fates = plan(&[4, 5, 6], &[1, 2, 3], [&region].into_iter(), vec![(3, kept)]).fates;
    assert_eq!(fates[0].gone, [1, 2]);
    assert_eq!(fates[0].survivor.as_ref().map(|survivor| survivor.store), Some(3));
}

/// Group, start, end and version.
type Place = (u64, &'static str, &'static str, u64);

/// The only replica that is left of its group, on store 4.
fn left((group, start, end, version): Place) -> pb::ReplicaState {
    let epoch = Some(pb::Epoch { version, members: 1 });
    let shape = pb::Shape { start: start.into(), end: end.into(), epoch, ..Default::default() };
    pb::ReplicaState { shape: Some(shape), ..replica(group, 4, (1, 9), &FIVE) }
}

fn led(place: Place) -> pb::ReplicaState {
    pb::ReplicaState { role: "leader".to_owned(), ..left(place) }
}

fn frozen(mut right: pb::ReplicaState) -> pb::ReplicaState {
    right.shape.as_mut().unwrap().merges_into = 1;
    right
}

/// Stores 1 to 3 are lost, and placement has `map` on stores 1, 2 and 4.
fn plan_with(map: &[Place], replicas: &[pb::ReplicaState]) -> Plan {
    let route = |place: &Place| {
        let pb::Shape { start, end, epoch, .. } = left(*place).shape.unwrap();
        let replicas = [1, 2, 4].map(|store| pb::Replica { store, ..Default::default() }).into();
        pb::Region { group: place.0, start, end, epoch, replicas, ..Default::default() }
    };
    let routes: Vec<_> = map.iter().map(route).collect();
    plan(&[1, 2, 3], &[4, 5], routes.iter(), replicas.iter().map(|r| (4, r.clone())).collect())
}

/// The regions that serve the survivors' records, as "id keys version".
fn resumed(plan: &Plan) -> Vec<String> {
    let mut regions = Vec::new();
    for one in plan.resumptions(true).iter().filter(|one| one.obstacle.is_none()) {
        let kept = one.request.parts.iter().filter(|part| part.keep).zip(&one.keeps);
        regions.extend(kept.map(|(part, keys)| format!("{} {keys} v{}", part.id, part.version)));
    }
    regions
}

#[test]
fn a_stale_parent_serves_only_the_keys_of_children_that_are_lost() {
    let map = [(1, "", "g", 2), (2, "g", "m", 2), (3, "m", "t", 2), (4, "t", "", 5)];
    let plan = plan_with(&map, &[left((1, "", "", 1)), led(map[1]), left(map[2])]);
    assert_eq!(
        resumed(&plan),
        ["1 '' to 'g' v1005", "200004 't' to the end v1005", "3 'm' to 't' v1002"]
    );
    assert_eq!(plan.resumptions(false)[0].replaces, [4]);
    assert_eq!((plan.fates.len(), plan.lost_keys()), (2, vec![]));
}

#[test]
fn a_merged_group_never_comes_back_and_its_records_only_if_nothing_later_is_left() {
    let (merged, right) = ((1, "", "", 4), left((2, "m", "", 2)));
    assert!(resumed(&plan_with(&[merged], &[led(merged), right.clone()])).is_empty());
    let plan = plan_with(&[merged], &[left((1, "", "m", 2)), right]);
    assert_eq!(resumed(&plan), ["1 '' to 'm' v1004", "100002 'm' to the end v1004"]);
}

#[test]
fn a_frozen_region_waits_for_the_recovery_of_its_left_neighbour() {
    let (first, right) = ((1, "", "m", 2), frozen(left((2, "m", "", 3))));
    assert_eq!(plan_with(&[], &[left(first), right.clone()]).claims.awaited_by(2), Some(1));
    assert_eq!(plan_with(&[], &[led(first), right]).claims.awaited_by(2), None);
}

#[test]
fn no_key_is_taken_from_an_older_region_that_may_serve_it() {
    let (merged, right) = (left((1, "", "", 4)), led((2, "m", "", 3)));
    assert!(resumed(&plan_with(&[], &[merged.clone(), right.clone()])).is_empty());
    assert_eq!(resumed(&plan_with(&[], &[merged, frozen(right)])), ["1 '' to the end v1004"]);
}

#[test]
fn a_damaged_child_is_replaced_only_on_request() {
    let child = pb::ReplicaState { damage: "a hole".to_owned(), ..left((2, "m", "", 2)) };
    let plan = plan_with(&[], &[left((1, "", "", 1)), child.clone()]);
    assert!(plan.resumptions(false)[0].obstacle.as_ref().unwrap().contains("damaged group 2"));
    assert_eq!(resumed(&plan), ["1 '' to the end v1002"]);
    assert_eq!(plan_with(&[], &[led((1, "", "", 1002)), child]).fates, []);
}

#[test]
fn empty_and_absent_replicas_of_children_count_for_nothing() {
    let map = [(1, "", "g", 2), (2, "g", "m", 2), (3, "m", "t", 2), (4, "t", "", 2)];
    let empty = pb::ReplicaState { split_off: true, ..replica(2, 4, (0, 0), &FIVE) };
    let mut alone = pb::ReplicaState { split_off: true, ..left(map[3]) };
    alone.members.drain(..2);
    let plan = plan_with(&map, &[led(map[0]), empty, alone]);
    let fates: Vec<_> = plan.fates.iter().map(|f| (f.group, f.survivor.is_some())).collect();
    assert_eq!(fates, [(2, false), (3, false), (4, true)]);
    assert_eq!(plan.lost_keys(), [KeyRange { start: "g".into(), end: "t".into() }]);
}
