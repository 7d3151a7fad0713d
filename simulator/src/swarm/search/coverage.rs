//! Situations that the runs of a swarm should reach now and then. A swarm that never reaches one of
//! them proves nothing about it.

/// Names of the situations. Each comes with the counter of
/// [`Report::tally`](crate::swarm::Report::tally) that says how often a run reached it.
pub const STATES: &[(&str, &str)] = &[
    ("elections won", "elections_won"),
    ("role or term changes", "role_changes"),
    (
        "leaders suspected: process ended",
        "leader_suspected_process_ended",
    ),
    ("leaders suspected: silence", "leader_suspected_silent"),
    (
        "suspected leaders heard again",
        "leader_suspicions_withdrawn",
    ),
    (
        "vote requests ignored by the preferred candidate",
        "votes_withheld",
    ),
    (
        "answers given in place of failed repliers",
        "replies_taken_over",
    ),
    ("membership changes proposed", "memberships_proposed"),
    ("commands of operators", "operator_commands"),
    ("nodes stopped by a recipe", "nodes_stopped_by_recipes"),
    ("backups checked", "backups_checked"),
    ("bases archived", "archive_bases"),
    ("gaps in archives", "archive_gaps"),
    (
        "archivers that crashed between two changes of files",
        "archiver_crashes",
    ),
    ("replays of archives checked", "archive_replays"),
    (
        "replays that passed an archived hash",
        "archive_hashes_matched",
    ),
    ("clusters restored from a backup", "clusters_restored"),
    ("restores that crashed", "restores_crashed"),
    ("nodes that continued alone", "recoveries"),
    (
        "nodes of a replaced cluster that returned",
        "nodes_left_behind",
    ),
    ("steps of a replacement of keys", "key_steps"),
    (
        "processes that died before they had an identity",
        "launches_crashed",
    ),
    (
        "starts with a stale store: no leader",
        "starts_with_stale_store",
    ),
    ("stores that have lost their vote", "stores_broken"),
    ("old or damaged data set aside", "stale_stores_set_aside"),
    (
        "restarts for damage that a node needed",
        "restarts_for_damage",
    ),
    ("clusters begun by init", "clusters_founded"),
    ("programs replaced by another one", "programs_replaced"),
    ("programs refused: too old", "programs_refused"),
    ("log entries replaced by a new leader", "entries_replaced"),
    (
        "leaders with a shorter log than another node",
        "leaders_with_shorter_log",
    ),
    (
        "leaders with a log that is 16 entries shorter",
        "leaders_with_much_shorter_log",
    ),
    ("long outages without a leader", "outages"),
    (
        "entries committed without a commit notice",
        "entries_committed_without_notice",
    ),
    ("aggregators armed", "aggregator_arms_confirmed"),
    ("AggCommits accepted", "agg_commits_received"),
    ("AggCommits that missed the deadline", "agg_commits_missed"),
    (
        "AggCommits rejected: other arm id",
        "agg_commits_ignored_other_arm",
    ),
    (
        "AggCommits rejected: other term",
        "agg_commits_ignored_other_term",
    ),
    (
        "AggCommits rejected: other epoch",
        "agg_commits_ignored_other_epoch",
    ),
    (
        "aggregators disarmed: membership change",
        "aggregator_disarmed_for_membership",
    ),
    (
        "persisted indexes sent to the aggregator by leaders",
        "persisted_indexes_sent",
    ),
    (
        "acknowledgements sent to the aggregator",
        "acks_sent_to_aggregator",
    ),
    (
        "acknowledgements rejected: other arm id",
        "aggregator_acks_other_arm",
    ),
    (
        "acknowledgements rejected: other epoch",
        "aggregator_acks_other_epoch",
    ),
    (
        "acknowledgements that overtook their Append",
        "aggregator_acks_early",
    ),
    (
        "arming requests rejected: outdated",
        "aggregator_arms_stale",
    ),
    ("Appends retransmitted", "appends_retransmitted"),
    ("Appends rejected", "appends_rejected"),
    ("Appends held back", "appends_deferred"),
    ("bodies missing when their entry arrived", "bodies_missing"),
    ("bodies fetched", "bodies_fetched"),
    ("fetches of unknown bodies", "bodies_unavailable"),
    ("ForwardIds messages received", "forward_ids_received"),
    (
        "leader transfers: client requests do not arrive",
        "leadership_transferred_multicast_lost",
    ),
    (
        "leader transfers: disk or service hangs",
        "leadership_transferred_hang",
    ),
    ("snapshots taken", "snapshots_taken"),
    ("snapshots failed: no space", "snapshots_out_of_space"),
    ("holds given up: no space", "holds_given_up"),
    ("restarts: no space", "restarts_for_space"),
    ("disks freed by the operator", "disks_freed_by_operator"),
    ("snapshots received", "snapshots_received"),
    (
        "starts with a journal behind the snapshot",
        "starts_behind_snapshot",
    ),
    (
        "crashes between two changes of files",
        "crashes_between_file_changes",
    ),
    ("crashes during a start", "starts_crashed"),
    ("slow steps with snapshots or the journal", "slow_steps"),
    ("slow starts", "slow_starts"),
    ("power losses with durability os", "power_losses"),
    ("votes damaged in a copy of the disk", "votes_audited"),
    ("votes damaged before a start", "votes_damaged"),
    ("votes lost by flipped bits", "votes_lost"),
    ("damaged entries fetched at a start", "entries_repaired"),
    ("snapshots installed", "snapshots_installed"),
    ("snapshots outdated when complete", "snapshots_outdated"),
    (
        "snapshot transfers abandoned",
        "snapshot_transfers_abandoned",
    ),
    (
        "snapshot transfers moved to another node",
        "snapshot_sources_changed",
    ),
    (
        "chunks between two chunks of another snapshot",
        "snapshots_interleaved",
    ),
    ("diverged replicas repaired", "states_repaired"),
    ("services halted by a panic", "halts"),
    (
        "ordering delayed: no replier or full window",
        "ordering_stalls",
    ),
    (
        "requests refused: unordered set full",
        "requests_refused_full",
    ),
    (
        "requests dropped: waited too long",
        "requests_refused_waited_too_long",
    ),
    (
        "requests dropped: given up by their client",
        "requests_refused_given_up",
    ),
    ("requests marked: standing queue", "requests_marked"),
    ("requests refused: too long", "requests_refused_too_long"),
    ("bundles sent", "client_bundles_sent"),
    (
        "retransmissions withheld",
        "client_retransmissions_deferred",
    ),
    ("operations sent in bundles", "client_bundled"),
    ("bundles taken by nodes", "bundles_received"),
    (
        "bundles refused: invalid",
        "requests_refused_invalid_bundle",
    ),
    ("writes executed", "writes_applied"),
    ("local reads executed", "local_reads_executed"),
    ("writes refused: quota", "writes_over_quota"),
    ("reads executed", "queries"),
    (
        "duplicate writes detected at execution",
        "duplicates_at_apply",
    ),
    (
        "retransmitted writes answered from the cache",
        "answered_from_cache",
    ),
    ("retransmitted reads ordered again", "reads_ordered_again"),
    ("direct reads", "direct_reads_received"),
    (
        "direct reads postponed for the time",
        "direct_reads_postponed",
    ),
    (
        "rounds that confirm a leader for reads",
        "read_rounds_started",
    ),
    ("copies of replies held back", "replies_held_back"),
    ("late replies ignored by clients", "client_responses_late"),
    ("sessions opened", "sessions_opened"),
    ("sessions expired", "sessions_expired"),
    ("sessions evicted", "sessions_evicted"),
    (
        "operations ended: session expired",
        "client_completed_expired",
    ),
    ("cached replies evicted", "replies_evicted"),
    (
        "operations ended: reply gone",
        "client_completed_reply_gone",
    ),
    (
        "operations ended: outcome unknown",
        "client_completed_unknown",
    ),
    (
        "abandoned operations rejected at execution",
        "below_window_at_apply",
    ),
    ("requests executed on workers", "requests_on_workers"),
    ("timers fired", "timers_fired"),
    ("messages sent to clients", "messages_sent"),
    ("messages retransmitted", "messages_retransmitted"),
    ("clients probed for their messages", "message_probes_sent"),
    ("messages dropped: too long", "messages_too_long"),
    ("session updates received", "session_updates_received"),
    (
        "session updates refused: queue full",
        "session_updates_refused_full",
    ),
    (
        "snapshot reads refused: queue full",
        "snapshot_chunks_refused",
    ),
    ("Appends refused: slow service", "appends_dropped_log_full"),
    ("sealed packets opened", "protector_opened"),
    ("sealed packets refused: copy", "protector_refused_copies"),
    (
        "sealed packets refused: altered",
        "protector_refused_forged",
    ),
    (
        "sealed packets refused: other receiver",
        "protector_refused_other_receiver",
    ),
    ("challenges answered", "protector_challenges_answered"),
    (
        "messages ignored: other cluster",
        "peer_messages_ignored_other_cluster",
    ),
    (
        "messages ignored: stale store",
        "peer_messages_ignored_stale_store",
    ),
];
