//! Mutation tests of the simulator: realistic bugs that a sweep must find.
//!
//! A bug that can be made at a seam is planted in the simulator (`simulator/planted.rs`, or the simulated
//! part that it concerns). Every other one is a statement in the product code
//! ([`flotilla_raftstore::mutant`]). All are behind the Cargo feature `mutants`, so that one build
//! serves all. A simulator that misses a planted bug would also miss a real one like it.

use crate::simulator::run::Report;
use crate::simulator::scenarios::run_named;
use flotilla_raftstore::mutant;
use std::time::Duration;

/// One planted bug.
#[derive(Clone, Copy, Debug)]
pub struct Mutant {
    /// Its name in the code.
    pub name: &'static str,
    /// The mistake.
    pub mistake: &'static str,
    /// Number of seeds, from 1, within which it must be found.
    pub seeds_max: u64,
    /// The scenario that finds it; `None`: random seeds.
    pub scenario: Option<&'static str>,
}

const fn mutant(name: &'static str, mistake: &'static str, seeds_max: u64) -> Mutant {
    Mutant { name, mistake, seeds_max, scenario: None }
}

const fn mutant_in(
    scenario: &'static str,
    name: &'static str,
    mistake: &'static str,
    seeds_max: u64,
) -> Mutant {
    Mutant { name, mistake, seeds_max, scenario: Some(scenario) }
}

const fn recovery(name: &'static str, mistake: &'static str) -> Mutant {
    mutant_in(crate::recovery::NAME, name, mistake, 2_000)
}

const fn member(name: &'static str, mistake: &'static str) -> Mutant {
    mutant_in(crate::member::NAME, name, mistake, 60)
}

const fn twins(name: &'static str, mistake: &'static str) -> Mutant {
    mutant_in(crate::twins::NAME, name, mistake, 2_000)
}

const fn admission(name: &'static str, mistake: &'static str) -> Mutant {
    mutant_in(crate::admission::NAME, name, mistake, 70)
}

/// All of them.
pub const MUTANTS: &[Mutant] = &[
    mutant("ack_before_sync", "own entries count as persisted while the write is under way", 20),
    mutant("vote_before_persist", "held messages leave with the round, before the sync", 20),
    mutant("vote_not_written", "a new term or vote without entries is not written", 20),
    mutant("forget_vote", "a restarted replica does not remember whom it voted for", 200),
    mutant("persisted_too_far", "a finished write counts for the writes behind it too", 100),
    mutant("cache_truncated_early", "the cache frees entries that are not durable yet", 50),
    mutant("fetch_beyond_durable", "a fetch for a follower reaches into the write under way", 50),
    mutant("apply_skips_entry", "a shard schedules only the last of several entries", 5),
    mutant("skip_overwrite_suffix", "an append leaves the old entries behind its end", 200),
    mutant_in(
        "overwritten",
        "merge_keeps_overwritten",
        "two writes of a group merge without the overlap",
        50,
    ),
    mutant("truncate_past_durable", "the log is cut at applied, not at durably applied", 50),
    mutant_in(
        "deposed",
        "matched_beyond_commit",
        "an old leader trusts indexes of a newer term",
        5,
    ),
    mutant("commit_beyond_persisted", "a commit ahead of the own disk is stored", 200),
    mutant("applied_apart_from_data", "data and applied index are two writes", 50),
    mutant("sync_without_checkpoint", "a sync leaves in memory what the table holds", 50),
    mutant("delete_hides_nothing", "a deleted record in the table shows the older one below", 50),
    mutant("duplicate_apply_after_restart", "replay begins at the applied entry, not after", 50),
    mutant("epoch_unchecked_at_apply", "a command of another epoch is applied", 20),
    mutant("range_unchecked_at_apply", "a key of another region is written", 20),
    mutant("outcome_by_index_only", "a caller is answered by index, whatever the term", 200),
    mutant("refused_on_step_down", "an open write of a former leader is called not applied", 200),
    mutant("read_before_apply", "a confirmed read does not wait for apply", 400),
    mutant("serve_before_term_commit", "a new leader serves reads at the commit it knows", 200),
    mutant("read_rides_on_older_entry", "a read waits for an entry older than itself", 400),
    mutant_in("late-invitation", "tombstone_forgotten", "a removed replica comes back", 10),
    mutant("members_applied_twice", "a restart applies membership entries again", 50),
    mutant("removed_leader_serves", "a leader that applies its own removal goes on", 1_000),
    mutant("second_change_while_pending", "a change is accepted while one is under way", 100),
    mutant("learner_in_quorum", "a restarted replica counts learners as voters", 100),
    mutant("promote_at_once", "a learner votes before it has caught up", 100),
    mutant("priority_zero_campaigns", "a replica of priority 0 leads all the same", 200),
    mutant_in(
        "priorities",
        "last_resort_missing",
        "a replica of priority 0 waits for ever for the others",
        5,
    ),
    mutant(
        "last_resort_leads_on",
        "a replica of priority 0 keeps what it got as a last resort",
        400,
    ),
    mutant_in("priorities", "target_never_decays", "whoever is not preferred waits for ever", 5),
    mutant("transfer_accepted_at_once", "a transfer is called done when it was begun", 100),
    mutant(
        "sole_voter_sends_early",
        "a sole voter sends to learners before its vote is durable",
        300,
    ),
    mutant("install_not_recorded", "the log does not say that an install began", 100),
    mutant("install_not_resumed", "a start leaves an install as a crash left it", 200),
    mutant("install_state_first", "the state of a snapshot is stored before its records", 100),
    mutant("install_truncates_wrong", "the log begins one entry too early after an install", 50),
    mutant("lease_outlasts_promise", "a leader counts on three times what followers promise", 100),
    mutant("lease_from_receipt", "a lease is counted from the answer's receipt", 1_000),
    mutant("lease_kept_in_transfer", "a leader that hands over keeps its lease", 200),
    mutant_in("restarted-voter", "restarted_voter_votes", "a restarted replica votes at once", 5),
    mutant_in(
        "failover",
        "no_agreed_successor",
        "all who suspect the leader grant each other's pre-votes",
        30,
    ),
    mutant_in(
        "failover",
        "successor_with_short_log",
        "the successor is chosen without regard to the logs",
        30,
    ),
    mutant_in(
        "failover",
        "refusal_wakes_nobody",
        "hibernating groups ignore a refused connection",
        30,
    ),
    mutant("serial_applies_overlap", "a state machine that takes one apply gets two", 20),
    mutant("running_group_is_ready", "new entries of a running group go to another worker", 20),
    mutant("unwritten_entries_reported", "a partial turn reports its last entry as applied", 20),
    mutant("partial_turn_releases_all", "a partial turn frees the queue of all its entries", 20),
    mutant_in("api", "entry_with_miss_is_written", "a key that is not cached counts as absent", 50),
    mutant_in(
        "api",
        "partial_turn_not_watched",
        "watchers miss the changes of a partial turn",
        200,
    ),
    mutant_in("api", "owned_filter_misses_new_keys", "a put keeps the owner of a new record", 200),
    mutant_in(
        "regions",
        "merge_without_right_region",
        "a merge meets a turn of its right region",
        200,
    ),
    mutant_in("isolation", "long_turns_take_all_workers", "no worker is left for short turns", 5),
    mutant_in("isolation", "long_turn_is_a_stall", "one long step moves all leaders", 5),
    mutant_in("isolation", "hung_group_keeps_leading", "a group whose apply hangs leads on", 5),
    mutant_in(
        "isolation",
        "held_groups_fill_apply_queue",
        "a parked group takes the whole queue",
        5,
    ),
    mutant_in("sick", "hung_log_unnoticed", "only apply is watched for stalls", 36),
    mutant_in("sick", "slow_work_is_a_stall", "work that advances counts as hung", 72),
    mutant_in("sick", "heartbeats_count_as_quorum", "a leader stays without commits", 36),
    mutant_in("sick", "unconfirmed_reads_unnoticed", "a leader stays without reads", 36),
    mutant_in("sick", "resigned_leader_campaigns", "the longest log wins again", 108),
    mutant_in("sick", "irreplaceable_leader_resigns", "a leader leaves no quorum", 36),
    mutant_in("sick", "narrow_link_is_a_cut", "a large entry deposes its leader", 36),
    mutant_in("sick", "lossy_machine_unnoticed", "lost packets move no leader", 36),
    mutant_in("sick", "one_lossy_link_evicts", "both ends of a link give way", 36),
    mutant_in("sick", "one_report_proves_health", "leaders move between stalls", 72),
    mutant_in("sick", "stores_are_not_compared", "the slowest store keeps leading", 36),
    mutant_in("sick", "slow_without_comparison", "equally slow stores are sick", 36),
    mutant_in("sick", "first_report_is_a_strike", "common faults count against one", 500),
    mutant_in("sick", "first_slow_disk_is_evicted", "the first of equals is evicted", 500),
    mutant_in("sick", "blocked_store_takes_leaders", "leaders return to blocked links", 500),
    mutant_in("sick", "slow_followers_are_no_quorum", "late answers depose a leader", 500),
    mutant_in("sick", "overdue_quorum_unannounced", "all leaders resign together", 36),
    mutant_in("sick", "no_probation", "a store leads again at once", 36),
    mutant_in("stalls", "hung_apply_unnoticed", "only the log is watched for stalls", 5),
    mutant_in("stalls", "stalled_store_keeps_callers", "writes wait for a log that hangs", 5),
    mutant_in("stalls", "stalled_store_does_not_listen", "leaders move although all hang", 30),
    mutant_in(
        "failover",
        "deaf_leader_lingers",
        "followers wait for a leader that hears nobody",
        5,
    ),
    mutant_in("failover", "silence_waits_for_chance", "a silent leader costs a random timeout", 30),
    mutant_in(
        "failover",
        "promises_always_asked",
        "a leader without lease reads asks for promises",
        30,
    ),
    mutant_in(
        "false-refusals",
        "suspicion_by_hearsay",
        "a voter that saw no refusal grants an early pre-vote",
        30,
    ),
    mutant_in(
        "false-refusals",
        "early_campaign_forced",
        "an early campaign is that of a transfer",
        30,
    ),
    mutant_in(
        "false-refusals",
        "suspicion_ends_promise",
        "a refused connection ends a promise",
        30,
    ),
    mutant_in(
        "false-refusals",
        "unasked_message_ends_promise",
        "a message that asks for no promise ends the last one",
        30,
    ),
    mutant_in(
        "false-refusals",
        "unasked_response_counts",
        "a lease counts responses that promise nothing",
        30,
    ),
    mutant_in("deposed", "one_clock_trusted", "leases are counted by one clock alone", 50),
    mutant("index_told_unconfirmed", "a leader tells followers its commit index unasked", 200),
    mutant("question_number_reused", "all questions of a follower have one number", 3_000),
    mutant("bound_ignored", "a bounded read takes whatever is there", 50),
    mutant_in(
        "late-answers",
        "reuse_read_context",
        "all reads of a term share one read context",
        400,
    ),
    mutant_in(
        "read-quorum",
        "last_quorum_vouches",
        "the followers of the last read confirm this one",
        5,
    ),
    mutant_in("read-quorum", "others_never_asked", "a read waits for its chosen followers only", 5),
    mutant_in("read-quorum", "slow_follower_stays_chosen", "late answers change no choice", 5),
    mutant(
        "wiped_store_created_again",
        "a store that lost its disks gets its old replicas again",
        50,
    ),
    mutant("begins_before_destroyed", "a replica begins while the state before it goes", 400),
    mutant(
        "recovery_drops_tail",
        "who goes on alone forgets what it does not know as committed",
        400,
    ),
    mutant("shorter_log_recovered", "the operator has the shorter log go on", 1_000),
    mutant("short_store_accepts", "a leader takes what its disk has no room for", 50),
    mutant(
        "recovery_applied_early",
        "what a recovery commits is applied before that is durable",
        200,
    ),
    mutant("page_cache_believed", "a start takes the page cache for the disk", 50),
    mutant("start_not_confirmed", "an older copy of a folder is taken for the latest", 200),
    mutant_in(
        "older-noticed",
        "quarantine_forgotten",
        "a restart has a replica take part again that lost what it acknowledged",
        5,
    ),
    mutant_in(
        "older-parted",
        "conflict_rebuilt",
        "a replica whose committed entries a leader contradicts is rebuilt by itself",
        5,
    ),
    mutant("damage_ignored", "a replica whose state was found damaged goes on", 50),
    mutant_in("split-crash", "split_not_replayed", "a start leaves a child without state", 5),
    mutant_in("split-crash", "child_without_hard_state", "a child's log begins without a term", 5),
    mutant_in(
        "split-late",
        "child_forgets_vote",
        "a split resets the vote of an invited child",
        10,
    ),
    mutant_in(
        "split-removed",
        "parent_log_released_early",
        "a tombstone takes a split that is not durable",
        5,
    ),
    mutant_in(
        "split-snapshot",
        "overlapping_snapshot_admitted",
        "a snapshot is installed over a neighbour",
        5,
    ),
    mutant_in(
        "merge-again",
        "old_merge_step_counts",
        "a step of one attempt counts in the next",
        5,
    ),
    mutant_in("regions", "voters_not_invited", "who skips a split never gets the child", 200),
    mutant_in(
        "split-election",
        "candidate_invites_nobody",
        "an election waits for a late voter",
        5,
    ),
    mutant_in("split-commit", "child_proves_no_commit", "parent and child wait for each other", 5),
    mutant_in("api", "cache_misses_checkpoint", "a get returns an overwritten record", 100),
    mutant_in("api", "put_in_empty_range_hidden", "scans seek past a new record", 100),
    mutant_in("api", "put_of_same_apply_hidden", "a scan misses a put of its own apply", 100),
    mutant_in("regions", "child_revision_restarts", "a child counts its writes from 0", 20),
    mutant_in("regions", "scan_ends_at_new_border", "a page ends silently at a new border", 20),
    mutant_in("regions", "frozen_takes_writes", "a frozen region applies writes", 100),
    mutant_in("regions", "sealed_before_durable", "a merge does not wait for all replicas", 100),
    mutant_in(
        "regions",
        "merge_keeps_left_version",
        "a merge ignores the right region's version",
        20,
    ),
    mutant_in(
        "regions",
        "merge_keeps_left_revision",
        "a merge ignores the right region's revision",
        20,
    ),
    mutant_in(
        "regions",
        "dissolved_before_absorbed",
        "a frozen replica ends when another store has merged",
        200,
    ),
    mutant_in("regions", "map_takes_older_region", "a late report undoes a split in the map", 400),
    mutant_in("regions", "map_keeps_merged_region", "the map keeps a merged region", 50),
    mutant_in("regions", "ids_not_counted", "ids for splits are given again", 50),
    mutant_in("regions", "stale_leader_believed", "a deposed leader's heartbeat counts", 1_000),
    mutant_in("regions", "cancel_leaves_learner", "a cancelled move leaves a learner", 1_000),
    mutant_in(
        "merge-without-left",
        "sealed_without_left",
        "a store without the left region confirms a freeze",
        5,
    ),
    mutant_in(
        "split-moved",
        "refusal_proves_no_split",
        "only a child's snapshot proves a split",
        5,
    ),
    mutant_in("split-held", "held_split_discarded", "a region remembers no splits", 10),
    mutant_in("split-held", "removal_discards_split", "a removal does not wait for apply", 200),
    mutant_in(
        "merge-early-sync",
        "freeze_report_awaits_regular_sync",
        "a freeze is reported late",
        5,
    ),
    mutant_in("split-unsynced", "snapshot_awaits_regular_sync", "a snapshot asks for no sync", 5),
    mutant_in("stranded", "stranded_replica_asks_nobody", "a replica asks only known members", 5),
    mutant_in(
        "regions",
        "unknown_region_taken_for_merged",
        "a child that placement lacks is deleted",
        400,
    ),
    mutant_in(
        "regions",
        "removed_replica_taken_for_merged",
        "a removed replica ends its group",
        400,
    ),
    mutant_in("api-lifetimes", "early_ticks_counted", "each clock jump shortens a lease", 400),
    mutant_in(
        "merge-damaged",
        "damaged_neighbour_awaited",
        "a damaged replica holds a merge up",
        5,
    ),
    mutant_in(
        "api",
        "txn_misses_its_batch",
        "a transaction does not see the writes of its own apply",
        20,
    ),
    mutant_in("api", "txn_range_unchecked", "a transaction reaches into the next region", 50),
    mutant_in("api-ranges", "range_delete_takes_locks", "a range delete frees a held lock", 50),
    mutant_in(
        "client-locks",
        "fence_passes_without_lock",
        "a condition on the token holds if the lock is gone",
        100,
    ),
    mutant_in(
        "api",
        "failed_txn_not_remembered",
        "a transaction whose conditions failed runs again",
        20,
    ),
    mutant_in(
        "api",
        "forgotten_sequence_applied",
        "a late copy of a forgotten sequence is applied",
        20,
    ),
    mutant_in(
        "api-reshapes",
        "ticket_unchecked",
        "a session that has joined anew passes for the old one",
        100,
    ),
    mutant_in("api-stamps", "fence_unchecked", "a put is applied after it was settled", 50),
    mutant_in("api-stamps", "reshape_drops_receipts", "a split or merge forgets receipts", 50),
    mutant_in("api-stamps", "missing_receipts_trusted", "a restarted store denies a put", 200),
    mutant_in(
        "client-writes",
        "client_repeats_unstamped_write",
        "a lost put is simply sent again",
        100,
    ),
    mutant_in(
        "client-writes",
        "client_retries_with_new_sequence",
        "a retry is a new transaction",
        100,
    ),
    mutant_in(
        "client-writes",
        "client_forgets_lost_attempt",
        "a refused retry hides a lost attempt",
        100,
    ),
    mutant_in(
        "client-writes",
        "client_ignores_receipt",
        "a put that was applied is sent again",
        100,
    ),
    mutant_in(
        "client-writes",
        "client_settles_with_last_revision",
        "all settled puts of a batch get one revision",
        100,
    ),
    mutant_in("client-locks", "client_fence_without_token", "a fence accepts any holder", 100),
    mutant_in(
        "client-locks",
        "client_releases_any_lock",
        "a late release frees the next holder's lock",
        100,
    ),
    mutant_in(
        "client-locks",
        "client_lease_counts_from_answer",
        "a late answer extends a lease",
        100,
    ),
    mutant_in(
        "client-cuts",
        "client_lease_survives_failed_renewal",
        "a renewal without an answer extends a lease",
        100,
    ),
    mutant_in("backup-barrier", "backup_without_pause", "writes pass during the moment", 100),
    mutant_in(
        "backup-barrier",
        "backup_before_all_have_paused",
        "a store takes its views when it has paused",
        100,
    ),
    mutant_in(
        "backup-barrier",
        "backup_before_catch_up",
        "a view lacks what a follower has shown",
        100,
    ),
    mutant_in(
        "backup-barrier",
        "backup_of_other_epoch",
        "a region splits before its view is taken",
        100,
    ),
    mutant_in(
        "healthy-replicas",
        "check_counts_missing_hash",
        "a replica without a hash is a difference",
        100,
    ),
    mutant_in("altered-replica", "check_without_majority", "the first hash decides", 10),
    mutant_in("altered-replica", "check_skips_records", "only the revisions are compared", 10),
    mutant_in("altered-replica", "check_forgotten_at_start", "a restart ends the quarantine", 10),
    mutant_in(
        "rollbacks",
        "start_ignores_witnesses",
        "placement confirms a copy that witnesses reject",
        100,
    ),
    mutant_in("same-run-copy", "start_ignores_heartbeats", "a rollback within one run passes", 100),
    mutant_in("api", "split_drops_results", "a split forgets the remembered results", 50),
    mutant_in("api", "merge_drops_results", "a merge forgets the right region's results", 200),
    mutant_in("api", "split_drops_ephemeral_keys", "a split parts records from their sessions", 20),
    mutant_in("api", "snapshot_drops_sessions", "a snapshot brings records without sessions", 50),
    mutant_in(
        "api",
        "session_deletes_foreign_record",
        "a session takes an overwritten record with it",
        20,
    ),
    mutant_in(
        "api",
        "sessions_keep_old_version",
        "after a split, expiries name the old version",
        50,
    ),
    mutant_in(
        "api",
        "merge_keeps_left_ticket",
        "a merge gives the right region's tickets again",
        100,
    ),
    mutant_in(
        "api-reshapes",
        "session_a_tick_short",
        "a tick that has begun counts as a whole one",
        20,
    ),
    mutant_in(
        "api-reshapes",
        "expiring_session_renewed",
        "a session is renewed while its expiry is under way",
        50,
    ),
    mutant_in(
        "api-reshapes",
        "expiry_unchecked_at_apply",
        "an expiry ends a session that was used since",
        50,
    ),
    mutant_in("api-terms", "expiry_of_earlier_term", "an expiry counts in a later term", 100),
    mutant_in(
        "live-sessions",
        "new_leader_grants_no_lease",
        "a new leader counts leases from its store's start",
        5,
    ),
    mutant_in("api-lifetimes", "handover_ignored", "a split or transfer restarts all leases", 5),
    mutant_in("api-lifetimes", "handover_omits_renewals", "a handover forgets renewals", 5),
    mutant_in("api-lifetimes", "new_leader_restarts_ttl", "a new leader restarts all TTLs", 5),
    mutant_in("api-ttl-crashes", "clock_never_logged", "a crash loses all counted time", 10),
    mutant_in(
        "api-ttl-crashes",
        "handover_never_ends",
        "a crash loses the renewals after a transfer",
        10,
    ),
    mutant_in("api", "watch_ignores_compaction", "a watch resumes where the history has a gap", 20),
    mutant_in("api", "watch_split_drops_history", "a child lacks the changes before its split", 50),
    mutant_in("api", "watch_merge_drops_history", "a merge loses the right region's changes", 100),
    mutant_in(
        "api",
        "watch_resumes_at_lowest",
        "after a merge, all keys resume at one revision",
        100,
    ),
    mutant_in("api", "watch_cuts_transaction", "a full buffer keeps half a transaction", 20),
    mutant_in(
        "api-restores",
        "watch_loads_older_history",
        "a start takes an outdated saved history",
        50,
    ),
    mutant_in(
        "api-restores",
        "restore_serves_before_raise",
        "a restored region serves at once",
        20,
    ),
    mutant_in("api-restores", "restore_keeps_tickets", "a restore raises only the revision", 5),
    mutant_in(
        "api-restores",
        "restore_resumes_old_watch",
        "a token from before a restore is accepted",
        20,
    ),
    mutant_in("rollbacks", "map_snapshot_not_synced", "an installed map is only in memory", 400),
    mutant_in("placement", "dump_omits_key_groups", "the dump of the map lacks key groups", 30),
    mutant_in(
        "peers",
        "split_ignores_key_group",
        "a split key is not moved out of a key group",
        200,
    ),
    mutant_in("peers", "key_group_stays_divided", "a key group's regions are not merged", 100),
    mutant_in("rollbacks", "witness_ignores_log_end", "a witness compares only the run", 200),
    mutant_in("restored-peer", "copy_counts_itself", "a copy is part of its own majority", 10),
    mutant_in("whole-restore", "restore_by_majority", "copies start while a member is absent", 5),
    mutant_in("mq", "mq_set_written_blindly", "a set is written without a condition", 100),
    mutant_in("mq", "mq_check_code_ignored", "a claim gets the id of another check code", 100),
    mutant_in("mq", "mq_join_ignores_check_code", "a late join takes another's id", 1_000),
    mutant_in("mq", "mq_restart_keeps_epoch", "a master's next process has its epoch", 100),
    mutant_in("mq", "mq_replaced_process_goes_on", "a replaced process is not fenced", 100),
    mutant_in("mq", "mq_any_heartbeat_ends_lease", "a heartbeat of an old epoch ends a lease", 100),
    mutant_in("mq", "mq_earlier_leases_forgotten", "only the last epoch's lease is awaited", 200),
    mutant_in("mq", "mq_in_sync_epoch_unchecked", "a late in-sync set replaces a newer one", 1_000),
    mutant_in("mq", "mq_stranger_votes", "a server votes on whom it has never heard", 100),
    mutant_in("mq", "mq_leader_decides_alone", "the followers' opinions do not count", 100),
    mutant_in("mq", "mq_own_pause_counts", "an observer's pause counts as silence", 100),
    mutant_in("mq", "mq_deaf_observer_stays", "an observer that hears nobody leads on", 100),
    mutant_in("mq", "mq_fresh_observer_misses", "a new observer misses all at once", 100),
    mutant_in("mq", "mq_elected_while_copying", "offsets are compared while slaves copy", 1_000),
    mutant_in("mq", "mq_successor_lags", "a successor does not catch up first", 100),
    mutant_in("mq", "mq_priority_before_offset", "priority counts before the offset", 100),
    mutant_in("mq", "mq_always_unclean", "an unclean election needs no permission", 100),
    mutant_in("mq", "mq_first_bid_wins", "an unknown set elects the first broker that asks", 100),
    mutant_in("mq", "mq_takeover_ignores_in_sync", "an in-sync member is not awaited", 200),
    mutant_in("mq", "mq_takeover_ignores_routes", "a broker in the routes is not awaited", 400),
    mutant_in("mq", "mq_takeover_without_evidence", "no master was seen in the routes", 400),
    mutant_in("mq", "mq_takeover_restarts_in_sync_epoch", "a master knows a greater one", 400),
    mutant_in("mq", "mq_any_returned_member_wins", "a bid out of sync wins", 200),
    mutant_in("mq", "mq_restart_keeps_proposals", "a former process adds an in-sync slave", 1_000),
    mutant_in("mq", "mq_registered_blindly", "a registration is written over another", 400),
    mutant_in("mq", "mq_registry_view_believed", "a write is decided on a view of any age", 2_000),
    mutant_in("mq", "mq_purge_unnoticed", "a registration names a page that was purged", 400),
    mutant_in("mq", "mq_sweep_unguarded", "a broker that is back is swept", 2_000),
    mutant_in("mq", "mq_late_registration_taken", "a late registration undoes a newer one", 400),
    mutant_in("mq", "mq_fence_leaves_with_master", "only a present master fences an old one", 800),
    mutant_in("mq", "mq_closed_connection_trusted", "a dead process's request is applied", 1_000),
    mutant_in("mq", "mq_opaque_ignored", "one process's requests are ordered by arrival", 400),
    mutant_in("mq", "mq_waiting_request_trusted", "a request that has waited counts as new", 1_000),
    mutant_in(
        "mq",
        "mq_only_changes_stamped",
        "a request without an effect leaves no stamp",
        1_000,
    ),
    mutant_in("mq", "mq_close_undoes_restart", "a late probe removes a restarted broker", 1_000),
    mutant_in("mq", "offset_fence_cached", "a commit trusts the generation it remembers", 100),
    mutant_in("mq", "offset_forward_unguarded", "offsets go forward only from what was read", 100),
    mutant_in("mq", "offset_large_commit_unguarded", "a large commit has no condition", 400),
    mutant_in("mq", "offset_commit_repeats", "a late or repeated commit is applied", 100),
    mutant_in("mq", "offset_reset_repeats", "a repeated reset is applied again", 200),
    mutant_in("mq", "offset_generation_goes_back", "a late generation replaces a newer one", 100),
    mutant_in("mq", "offset_expiry_unguarded", "a group expires after a new commit", 100),
    mutant_in(
        "oxia",
        "oxia_absent_key_unguarded",
        "a round has no condition on a key without a record",
        100,
    ),
    mutant_in("oxia", "oxia_session_unguarded", "a put has no condition on its session", 100),
    mutant_in("oxia", "oxia_sequence_unguarded", "a sequence put misses a newer key", 100),
    mutant_in("oxia", "oxia_range_delete_unguarded", "a range delete misses a new key", 100),
    mutant_in(
        "oxia",
        "oxia_reap_ignores_owner",
        "a reaped key belongs to another session now",
        100,
    ),
    mutant_in("oxia", "oxia_reap_forgets_first", "a session is removed before its records", 100),
    mutant_in(
        "oxia",
        "oxia_unknown_outcome_answered",
        "an unknown outcome is answered as a success",
        100,
    ),
    mutant_in("oxia", "oxia_stream_continues", "a stream continues after a failed request", 100),
    mutant_in("oxia", "oxia_resume_skips_entry", "a stream resumes after the whole log entry", 100),
    mutant_in("oxia", "oxia_lease_never_expires", "a stalled gate keeps its connections", 100),
    mutant_in("oxia", "oxia_fence_only_before_read", "a client leaves during a round's read", 100),
    mutant_in("oxia", "oxia_creation_unguarded", "a late round brings a deleted key back", 100),
    mutant_in("oxia", "oxia_gap_unreported", "a slow stream skips trimmed notifications", 100),
    admission("admission_without_window", "every write is admitted at once"),
    admission("admission_first_come", "a light sender waits behind the heavy ones"),
    admission("admission_queues_tiny", "a single small put waits for a turn"),
    admission("admission_ignores_crowd", "many light senders pass together"),
    admission("admission_reorders", "a small write passes its sender's earlier one"),
    admission("admission_prefers_new", "a new heavy sender shuts the earlier ones out"),
    admission("admission_place_stands", "small writes pass a large one for ever"),
    admission("admission_forgets_refused", "a refused sender begins at the end again"),
    admission("admission_charges_refused", "a refused write counts as served"),
    admission("admission_without_deadline", "a write waits for ever"),
    admission("admission_without_byte_limit", "any number of bytes may wait"),
    admission("admission_ignores_overdue", "a stuck group keeps the window"),
    admission("admission_ignores_held", "a held group stays in the shared window"),
    admission("admission_ignores_distance", "a long round trip counts as a queue"),
    admission("admission_ignores_fast", "a pause of a fast disk closes the window"),
    mutant_in("overload", "permit_outlives_stream", "a closed stream keeps its permits", 30),
    twins("repair_does_nothing", "a master gets no lost topic or group back"),
    twins("repair_restores_offsets", "a new master gets the stored offsets without an order"),
    twins("repair_overwrites", "a new master's own topic or group is replaced"),
    twins("repair_trusts_any_age", "a restored copy counts as current"),
    twins("repair_waiting_unchecked", "a waiting change undoes a later one"),
    twins("repair_deletes_what_is_in_use", "a waiting deletion takes new messages"),
    twins("repair_name_is_identity", "a namesake counts as the same store"),
    twins("kept_evicts_findings", "a loop of restarts pushes the last good version out"),
    twins("kept_misses_jumps", "a jump forward is not reported"),
    twins("kept_reports_any_restart", "the last seconds of commits count as a finding"),
    twins("kept_rewind_skips", "a rewind moves forward without its flag"),
    twins("kept_trusts_other_messages", "other messages count as consumed"),
    member("first_start_ignores_silence", "a cluster is created while a listed member is silent"),
    member("first_start_without_permit", "empty members create a cluster unasked"),
    member("member_enters_without_token", "an emptied directory takes its old place"),
    member("member_asks_no_witness", "an old copy starts"),
    member("member_keeps_the_old_address", "a member that has moved is not found"),
    member("member_applies_a_repeat", "a write whose answer was lost is applied twice"),
    member("member_hides_a_difference", "states that differ are not reported"),
    member("removal_costs_the_majority", "a member is removed although the rest has no majority"),
    member("recover_member_anywhere", "a group continues on a survivor that lags"),
    recovery("recover_asks_only_the_list", "a later peer is not asked"),
    recovery("recover_sees_only_its_store", "other stores' regions are not seen"),
    recovery("recover_takes_doubt_for_death", "a local error counts as a loss"),
    recovery("recover_believes_the_list", "a named store is lost though it answers"),
    recovery("recover_gives_up_the_unnamed", "a silent store is lost without its name"),
    recovery(
        "recover_gives_up_the_unmounted",
        "a store that starts empty is lost without its name",
    ),
    recovery("recover_adds_later_losses", "a store that stops meanwhile is lost"),
    recovery("recover_placement_anywhere", "placement continues on any member"),
    recovery("recover_placement_by_length", "placement's longest log wins"),
    recovery("recover_region_by_length", "a region's longest log wins"),
    recovery("recover_ends_a_removed_peer", "a removed peer exits with its data"),
    recovery("recover_ignores_damage", "a damaged replica is given up unasked"),
    recovery("recover_forgets_fences", "a region stays fenced after a kill"),
];

/// The result of searching for a planted bug.
#[derive(Clone, Debug)]
pub struct SearchResult {
    /// The planted bug.
    pub mutant: Mutant,
    /// The seed that found it and the violation; `None` when it was not found.
    pub found: Option<(u64, String)>,
    /// Processor time of the search.
    pub cpu: Duration,
}

/// Runs seeds with the bug active until it is found. It is active on this thread only.
#[must_use]
pub fn search(mutant: Mutant) -> SearchResult {
    let begun = cpu_time();
    mutant::plant(Some(mutant.name));
    let found = (1..=mutant.seeds_max).find_map(|seed| {
        let Report { violations, .. } = run_named(mutant.scenario, seed, false);
        Some((seed, violations.into_iter().next()?))
    });
    mutant::plant(None);
    SearchResult { mutant, found, cpu: cpu_time().saturating_sub(begun) }
}

/// Processor time of this thread so far.
fn cpu_time() -> Duration {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime);
    let part = |n: i64| u64::try_from(n).unwrap_or_default();
    Duration::from_secs(part(time.tv_sec)) + Duration::from_nanos(part(time.tv_nsec))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_product_itself_notices_a_broken_invariant() {
        for (name, invariant) in [
            ("apply_skips_entry", "I1:"),
            ("txn_range_unchecked", "I11:"),
            ("child_revision_restarts", "I19:"),
        ] {
            let mutant = MUTANTS.iter().find(|mutant| mutant.name == name).expect("it is listed");
            let (_, violation) = search(*mutant).found.expect("it is found");
            assert!(
                violation.contains(invariant) && violation.contains("report this bug"),
                "{violation}"
            );
        }
    }

    #[test]
    fn the_twins_find_every_planted_bug_of_following() {
        for mutant in MUTANTS.iter().filter(|it| it.scenario == Some(crate::twins::NAME)) {
            assert!(search(*mutant).found.is_some(), "{} was not found", mutant.name);
        }
    }

    #[test]
    fn every_planted_bug_of_recover_cluster_is_found() {
        for mutant in MUTANTS.iter().filter(|it| it.scenario == Some(crate::recovery::NAME)) {
            assert!(search(*mutant).found.is_some(), "{} was not found", mutant.name);
        }
    }

    #[test]
    fn every_planted_bug_of_admission_is_found() {
        let scenarios = [Some(crate::admission::NAME), Some("overload")];
        for mutant in MUTANTS.iter().filter(|it| scenarios.contains(&it.scenario)) {
            assert!(search(*mutant).found.is_some(), "{} was not found", mutant.name);
        }
    }

    /// The short case of the program `mutants`, which plants every bug.
    #[test]
    fn the_simulator_finds_a_sample_of_the_planted_bugs() {
        let quick = MUTANTS.iter().filter(|mutant| mutant.seeds_max <= 20);
        let sample: Vec<Mutant> = quick.step_by(5).copied().collect();
        assert!(sample.len() >= 5, "only {} bugs are in the sample", sample.len());
        for mutant in sample {
            assert!(search(mutant).found.is_some(), "{} was not found", mutant.name);
        }
    }
}
