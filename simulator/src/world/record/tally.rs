//! Counter totals across all cores, including those that have exited.

use std::collections::BTreeMap;

use hovercraft_core::Node;
use hovercraft_core::applier::Applier;
use hovercraft_multicast::aggregator::Counters;
use r2p2::client::ClientCounters;
use r2p2_seal::ProtectorCounters;

use crate::twin::Twin;

/// Counters by name.
pub type CounterTotals = BTreeMap<&'static str, u64>;

const OPERATOR_COUNTERS: [&str; 10] = [
    "operator_commands",
    "nodes_stopped_by_recipes",
    "backups_checked",
    "clusters_restored",
    "restores_crashed",
    "restores_with_tables",
    "nodes_left_behind",
    "key_steps",
    "format_switches",
    "format_switches_under_faults",
];

const ARCHIVE_COUNTERS: [&str; 8] = [
    "archive_bases",
    "archive_prunings",
    "archive_stripped_reads",
    "archive_gaps",
    "archiver_crashes",
    "archive_replays",
    "archive_replays_failed",
    "archive_hashes_matched",
];

const START_COUNTERS: [&str; 8] = [
    "launches_crashed",
    "starts_with_stale_store",
    "stale_stores_set_aside",
    "clusters_founded",
    "stores_broken",
    "disks_damaged",
    "restarts_for_damage",
    "writes_given_up",
];

const RARE_COUNTERS: [&str; 12] = [
    "late_commands",
    "volumes_returned",
    "feedback_refused",
    "restarts_for_space",
    "disks_freed_by_operator",
    "outages",
    "power_losses",
    "votes_lost",
    "replies_held_back",
    "requests_held_back",
    "leaders_with_shorter_log",
    "leaders_with_much_shorter_log",
];

const PROGRAM_COUNTERS: [&str; 2] = ["builds_replaced", "builds_refused"];

/// The world's own counters, plus the totals of nodes and aggregators that have exited.
#[derive(Debug)]
pub struct Tally {
    totals: CounterTotals,
}

impl Tally {
    /// Starts the world's counters at 0, so that every report lists them.
    pub(crate) fn new() -> Self {
        let names = [
            &OPERATOR_COUNTERS[..],
            &ARCHIVE_COUNTERS,
            &START_COUNTERS,
            &RARE_COUNTERS,
            &PROGRAM_COUNTERS,
        ]
        .concat();
        Self {
            totals: names.into_iter().map(|name| (name, 0)).collect(),
        }
    }

    /// Makes reports list a counter even if it stays 0.
    pub(crate) fn register(&mut self, name: &'static str) {
        self.totals.entry(name).or_default();
    }

    /// Increments a counter.
    pub fn count(&mut self, name: &'static str) {
        *self.totals.entry(name).or_default() += 1;
    }

    /// A counter's value.
    pub fn get(&self, name: &str) -> u64 {
        self.totals.get(name).copied().unwrap_or(0)
    }

    pub(crate) fn totals(&self) -> &CounterTotals {
        &self.totals
    }

    pub(crate) fn totals_mut(&mut self) -> &mut CounterTotals {
        &mut self.totals
    }
}

pub(crate) fn add_client(totals: &mut CounterTotals, counters: &ClientCounters) {
    for (name, count) in [
        ("client_timeouts", counters.timeouts),
        ("client_responses_late", counters.responses_late),
        ("client_bundles_sent", counters.bundles_sent),
        (
            "client_retransmissions_deferred",
            counters.retransmissions_deferred,
        ),
        ("client_bundled", counters.bundled),
        ("client_sessions_opened", counters.sessions_opened),
        ("client_sessions_expired", counters.sessions_expired),
        ("client_completed_unknown", counters.completed_unknown),
        ("client_completed_expired", counters.completed_expired),
        ("client_completed_too_large", counters.completed_too_large),
        ("client_completed_reply_gone", counters.completed_reply_gone),
        (
            "client_completed_not_executed",
            counters.completed_not_executed,
        ),
    ] {
        *totals.entry(name).or_default() += count;
    }
}

pub(crate) fn add_aggregator(totals: &mut CounterTotals, counters: &Counters) {
    for (name, count) in [
        ("aggregator_acks_counted", counters.acks_counted),
        ("aggregator_acks_other_arm", counters.acks_ignored_other_arm),
        (
            "aggregator_acks_other_epoch",
            counters.acks_ignored_other_epoch,
        ),
        ("aggregator_acks_early", counters.acks_early),
        (
            "aggregator_acks_beyond_log",
            counters.acks_ignored_without_append,
        ),
        ("aggregator_arms_stale", counters.arms_refused_stale),
        ("aggregator_commits", counters.commits_announced),
        ("aggregator_changes", counters.changes_forwarded),
    ] {
        *totals.entry(name).or_default() += count;
    }
}

pub(crate) fn add_protector(totals: &mut CounterTotals, counters: &ProtectorCounters) {
    for (name, count) in [
        ("protector_opened", counters.packets_opened),
        ("protector_refused_copies", counters.packets_refused_copies),
        ("protector_refused_forged", counters.packets_refused_forged),
        (
            "protector_refused_other_receiver",
            counters.packets_refused_other_receiver,
        ),
        (
            "protector_refused_unknown_key",
            counters.packets_refused_unknown_key,
        ),
        (
            "protector_challenges_answered",
            counters.challenges_answered,
        ),
    ] {
        *totals.entry(name).or_default() += count;
    }
}

pub(crate) fn add_node(
    totals: &mut CounterTotals,
    node: &Node,
    applier: &Applier,
    twin: Option<&Twin>,
) {
    let sessions = applier.sessions().counters();
    let applier = applier.counters();
    let applier_counts = [
        ("writes_applied", applier.writes_applied),
        ("local_reads_executed", applier.local_reads_executed),
        ("writes_over_quota", applier.writes_over_quota),
        (
            "requests_on_workers",
            twin.map_or(0, |twin| twin.applier().counters().requests_on_workers),
        ),
        ("reads_on_views", applier.reads_on_views),
        ("waits_for_views", applier.waits_for_views),
        ("queries", applier.reads_executed),
        ("duplicates_at_apply", applier.duplicate_writes),
        ("expired_at_apply", applier.entries_ignored_session_expired),
        (
            "below_window_at_apply",
            applier.entries_ignored_below_window,
        ),
        (
            "above_window_at_apply",
            applier.entries_ignored_above_window,
        ),
        ("sessions_opened", applier.sessions_opened),
        ("sessions_expired", sessions.expired),
        ("sessions_evicted", sessions.evicted),
        ("replies_evicted", sessions.replies_evicted),
        ("answered_from_cache", applier.retransmissions_answered),
        ("replies_gone", applier.replies_gone),
        ("replies_sent", applier.replies_sent),
        ("drops_sent", applier.drops_sent),
        ("timers_fired", applier.timers_fired),
        ("ticks_with_timer_backlog", applier.ticks_with_timer_backlog),
        ("messages_sent", applier.messages_sent),
        ("messages_retransmitted", applier.messages_retransmitted),
        ("message_probes_sent", applier.message_probes_sent),
        ("messages_dropped", applier.messages_dropped),
        ("messages_too_long", applier.messages_too_long),
    ];

    for (name, count) in node.counters().iter().chain(applier_counts) {
        *totals.entry(name).or_default() += count;
    }
}
