//! Every scenario, with a few seeds.

use super::*;

/// Seeds in `make test`; any others by `make hunt SCENARIO=NAME SEEDS=FIRST..LAST`.
const SEEDS: u64 = 6;
/// The same for the scenarios with placement's Raft group, which take longer.
const PLACEMENT_SEEDS: u64 = 3;

fn holds(name: &str) {
    holds_in(name, SEEDS);
}

fn holds_in(name: &str, seeds: u64) {
    (1..=seeds).for_each(|seed| holds_with_seed(name, seed));
}

fn holds_with_seed(name: &str, seed: u64) {
    let scenario = SCENARIOS.iter().find(|s| s.name == name).expect("it has that name");
    let Report { violations, .. } = scenario.run(seed, false);
    assert!(violations.is_empty(), "{name}, seed {seed}: {violations:?}");
}

#[test]
fn every_scenario_has_a_test_with_fixed_seeds() {
    for Scenario { name, .. } in SCENARIOS {
        let calls =
            ["holds", "holds_in", "repeats", "repeats_in"].map(|test| format!("{test}(\"{name}\""));
        assert!(calls.iter().any(|call| include_str!("mod_test.rs").contains(call)), "{name}");
    }
}

#[test]
fn one_large_and_one_small_partition() {
    holds("partition");
}

#[test]
fn a_store_without_space_gets_the_groups_that_have_shrunk() {
    holds("shrunk");
}

#[test]
fn a_copy_from_the_same_run_is_rebuilt() {
    holds("same-run-copy");
}

#[test]
fn the_verdict_on_a_lost_put_is_true() {
    holds("api-stamps");
}

#[test]
fn a_range_delete_takes_no_lock_or_sequence_unasked() {
    holds("api-ranges");
}

#[test]
fn two_halves_joined_by_one_node() {
    holds("bridge");
}

#[test]
fn a_different_majority_for_each_node() {
    holds("ring");
}

#[test]
fn an_isolated_node_keeps_its_term() {
    holds("isolated");
}

#[test]
fn a_follower_campaigns_while_the_leader_lives() {
    holds("campaign");
}

#[test]
fn a_deposed_leader_commits_nothing() {
    holds("deposed");
    // With this seed, no old leader has an entry to commit in the first four rounds.
    holds_with_seed("deposed", 1_798_825_345_021);
}

#[test]
fn late_answers_confirm_no_read() {
    holds("late-answers");
}

#[test]
fn a_read_asks_the_smallest_quorum_and_waits_for_a_silent_follower_once() {
    holds("read-quorum");
}

#[test]
fn entries_are_overwritten_before_they_are_written() {
    holds("overwritten");
}

#[test]
fn a_promise_outlasts_a_restart() {
    holds("restarted-voter");
}

#[test]
fn a_failed_leader_is_replaced_in_time() {
    holds("failover");
}

#[test]
fn a_lower_priority_leads_when_the_preferred_voter_has_failed() {
    holds("priorities");
}

#[test]
fn a_stalled_store_hands_its_leaders_over() {
    holds_in("stalls", 3);
}

/// One seed for each case.
#[cfg(feature = "mutants")]
#[test]
fn only_a_sick_store_is_evicted_and_no_call_fails() {
    holds_in("sick", 19);
}

#[test]
fn no_group_waits_for_the_apply_of_another() {
    holds_in("isolation", 3);
}

#[test]
fn false_refusals_break_no_promise() {
    holds("false-refusals");
}

#[test]
fn nodes_are_added_and_removed_at_random() {
    holds("members");
}

#[test]
fn a_joining_replica_receives_a_snapshot_and_the_tail() {
    holds("joining");
}

#[test]
fn stores_stop_and_start() {
    holds("stop");
}

#[test]
fn stores_are_killed_and_start() {
    holds("kill");
}

#[test]
fn a_leader_dies_in_the_middle_of_replication() {
    holds("replication");
}

#[test]
fn full_disks_lose_nothing() {
    holds("full-disk");
}

/// Bug 35.
#[test]
fn nearly_full_disks_refuse_what_takes_room() {
    holds("nearly-full");
}

#[test]
fn a_damaged_state_costs_one_replica() {
    holds("damaged");
}

#[test]
fn a_failed_sync_ends_its_process() {
    holds("failing-disk");
}

/// Bug 16.
#[test]
fn a_wiped_store_does_not_vote() {
    holds("wiped");
}

/// Bug 30.
#[test]
fn a_recovered_minority_meets_the_old_majority() {
    holds("lost-majority");
    holds("lost-stopped");
}

/// The smallest case: no acknowledged write is lost, and no read returns an older value.
#[test]
fn stores_restart_from_an_older_copy() {
    holds("older");
    holds("older-noticed");
}

#[test]
fn contradicted_replicas_keep_their_data() {
    holds("older-parted");
    // With this seed, the leader sends a heartbeat just before it stops.
    holds_with_seed("older-parted", 1_798_819_424_929);
}

/// All groups have a leader, so nothing is recovered.
#[test]
fn majority_declared_lost_but_alive_continues() {
    holds("lost-alive");
}

#[test]
fn all_stores_die_after_a_split() {
    holds("split-crash");
}

#[test]
fn a_split_races_with_the_creation_and_removal_of_its_child() {
    holds("split-late");
}

#[test]
fn a_voter_that_missed_the_split_does_not_delay_an_election() {
    holds("split-election");
}

#[test]
fn a_snapshot_of_the_child_commits_the_split_in_the_parent() {
    holds("split-commit");
}

#[test]
fn a_snapshot_does_not_wait_for_the_regular_sync_of_a_split() {
    holds("split-unsynced");
}

#[test]
fn a_removed_parent_keeps_its_log_for_its_child() {
    holds("split-removed");
}

#[test]
fn a_plan_without_syncs_has_no_first_sync_either() {
    // This seed draws a moment between the split and the crash for the first sync.
    holds_with_seed("split-removed", 1_798_814_216_660);
}

#[test]
fn a_write_behind_a_split_is_refused_at_apply() {
    holds("split-writes");
    // With this seed, every client waits for a read during the first split.
    holds_with_seed("split-writes", 1_798_839_269_798);
}

#[test]
fn a_snapshot_does_not_overlap_a_newer_neighbour() {
    holds("split-snapshot");
}

#[test]
fn a_merge_survives_a_crash_at_every_step() {
    holds("merge-crash");
}

#[test]
fn a_merge_is_rolled_back_and_repeated() {
    holds("merge-again");
}

#[test]
fn a_stale_voter_does_not_bring_a_merged_region_back() {
    holds("merge-missed");
}

#[test]
fn a_frozen_replica_waits_for_the_snapshot_of_its_neighbour() {
    holds("merge-without-left");
}

#[test]
fn a_replayed_child_invites_its_voters() {
    holds("split-replayed");
}

#[test]
fn a_merge_does_not_wait_for_a_regular_sync() {
    holds("merge-early-sync");
}

#[test]
fn a_merge_does_not_wait_for_a_damaged_replica() {
    holds("merge-damaged");
    // With this seed, the store of the left leader is the first to apply the first seal.
    holds_with_seed("merge-damaged", 1_798_825_345_246);
}

#[test]
fn a_region_without_its_neighbour_is_thawed() {
    holds("merge-apart");
}

#[test]
fn sessions_and_results_go_with_their_keys() {
    holds("api-reshapes");
}

#[cfg(feature = "mutants")]
#[test]
fn the_real_client_applies_a_write_at_most_once() {
    repeats_in("client-writes", 4);
}

#[cfg(feature = "mutants")]
#[test]
fn the_real_client_trusts_no_lost_lock() {
    repeats_in("client-locks", 4);
}

#[cfg(feature = "mutants")]
#[test]
fn a_holder_that_is_cut_off_trusts_no_lost_lock() {
    holds_in("client-cuts", 2);
}

#[cfg(feature = "mutants")]
#[test]
fn an_overload_fails_no_put_and_leaves_no_permit() {
    repeats_in("overload", 2);
}

#[cfg(feature = "mutants")]
#[test]
fn a_backup_is_the_state_of_one_moment() {
    repeats_in("backups", 4);
    holds_in("backup-barrier", 2);
}

#[cfg(feature = "mutants")]
#[test]
fn healthy_replicas_never_differ() {
    repeats_in("healthy-replicas", 4);
}

#[cfg(feature = "mutants")]
#[test]
fn only_a_majority_has_an_altered_replica_rebuilt() {
    holds("altered-replica");
}

/// In this seed the store syncs between the removal of the replica and the end of its state.
#[cfg(feature = "mutants")]
#[test]
fn a_removed_replica_is_altered_until_its_state_is_destroyed() {
    assert_eq!(run_named(Some("altered-replica"), 28, false).violations, [""; 0]);
}

/// In this seed the shard has the successor before the log has it.
#[cfg(feature = "mutants")]
#[test]
fn the_successor_of_an_altered_replica_may_serve() {
    holds_with_seed("altered-replica", 1_798_847_499_710);
}

#[test]
fn an_expiry_of_an_earlier_term_does_nothing() {
    holds("api-terms");
}

#[test]
fn a_restore_raises_revisions_and_tickets() {
    holds("api-restores");
}

#[test]
fn a_live_client_keeps_its_session() {
    holds("live-sessions");
}

#[test]
fn lifetimes_survive_splits_merges_and_transfers() {
    holds("api-lifetimes");
    // With this seed, a regular sync begins while a store applies a freeze.
    holds_with_seed("api-lifetimes", 1_798_834_911_780);
}

#[test]
fn a_ttl_survives_the_crashes_of_leaders() {
    holds("api-ttl-crashes");
}

#[test]
fn a_seed_of_changing_regions_always_gives_the_same_run() {
    repeats("regions");
}

#[test]
fn a_seed_of_the_whole_api_always_gives_the_same_run() {
    repeats("api");
}

#[test]
fn placement_runs_on_its_own_raft_group() {
    holds_in("placement", PLACEMENT_SEEDS);
}

#[test]
fn placement_runs_in_the_processes_of_peers() {
    holds_in("peers", PLACEMENT_SEEDS);
}

#[test]
fn whole_machines_are_rolled_back_or_wiped() {
    holds_in("rollbacks", PLACEMENT_SEEDS);
}

#[test]
fn a_restored_peer_does_not_vote() {
    holds_in("restored-peer", PLACEMENT_SEEDS);
}

#[test]
fn a_whole_restore_continues_when_all_are_present() {
    holds_in("whole-restore", PLACEMENT_SEEDS);
}

#[test]
fn a_seed_of_rolled_back_machines_always_gives_the_same_run() {
    let [one, two] = [1, 1].map(|seed| run_named(Some("rollbacks"), seed, false));
    assert_eq!((one.trace_hash, one.counts), (two.trace_hash, two.counts));
}

fn repeats(name: &str) {
    repeats_in(name, SEEDS);
}

fn repeats_in(name: &str, seeds: u64) {
    let scenario = SCENARIOS.iter().find(|s| s.name == name).unwrap();
    for seed in 1..=seeds {
        let (one, two) = (scenario.run(seed, false), scenario.run(seed, false));
        assert!(one.violations.is_empty(), "seed {seed}: {:?}", one.violations);
        assert_eq!((one.trace_hash, one.counts), (two.trace_hash, two.counts));
    }
}

/// A scenario whose faults have no effect fails.
#[test]
fn scenario_without_effective_fault_fails() {
    let script = |world: &mut World| {
        let before = world.leaders();
        world.run_for(2 * SECONDS)?;
        partitions::expect_same_leaders(world, &before, 0, 0)
    };
    let heals = true;
    let scenario = Scenario { name: "nothing", about: "", plan: three_stores, script, heals };
    let Report { violations, .. } = scenario.run(1, false);
    assert!(violations[0].contains("scenario nothing: no frame was cut off"), "{violations:?}");
}

#[test]
fn a_scenario_is_found_by_its_name() {
    for (at, scenario) in SCENARIOS.iter().enumerate() {
        assert!(SCENARIOS[..at].iter().all(|other| other.name != scenario.name));
    }
}

#[test]
fn the_time_for_an_election_starts_when_paused_stores_tick_again() {
    let report = crate::simulator::run::run_world(plan_without_faults(1), false, |world| {
        world.start_cluster();
        world.nodes.iter_mut().for_each(|node| node.paused_until = 15 * SECONDS);
        world.run_until(SECONDS, |_| false);
        world.recover();
    });
    assert_eq!(report.violations, Vec::<String>::new());
}

#[test]
fn a_split_commits_after_its_child_has_moved_away() {
    holds("split-moved");
}

#[test]
fn no_snapshot_or_removal_discards_a_committed_split() {
    holds("split-held");
}

#[test]
fn every_region_serves_while_a_store_stays_down() {
    holds("minority-down");
}

#[test]
fn a_removed_replica_ends_without_the_members_that_it_knows() {
    holds("stranded");
}

#[test]
fn a_late_invitation_brings_no_removed_replica_back() {
    holds("late-invitation");
}
