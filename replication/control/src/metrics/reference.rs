//! Names, types, labels and help texts of all metrics.
//!
//! Status reports contain only names and values. Everything else about a metric is derived here
//! from the declarations of the counters, so that it cannot contradict them.
//! `docs/reference/metrics.md` is generated from the same table. Only the metrics in [`EXPORTED`]
//! are served.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use hovercraft_core::applier::ApplierCounters;
use hovercraft_core::node;
use hovercraft_multicast::credit::CreditsCounters;
use hovercraft_multicast::gateway::{GatewayCounters, GatewayGauges};
use hovercraft_multicast::router::{RouterCounters, RouterGauges, WorkerGauges};
use hovercraft_multicast::{aggregator, shell};
use hovercraft_runtime::metrics::telemetry::OperationCounters;
use hovercraft_runtime::metrics::{
    AdminCounters, DiskCounters, DiskGauges, LoopCounters, ProcessCounters, ProcessGauges,
    QueueCounters, QueueGauges, SnapshotStoreCounters, SnapshotStoreGauges, SpaceGauges,
    TableCounters, WatchCounters,
};
use r2p2::feedback::InboxCounters;
use r2p2::server::ServerCounters;
use r2p2_seal::ProtectorCounters;
use r2p2_udp::SocketCounters;
use r2p2_udp::fault::FaultCounters;

use crate::log_output::LogCounters;

use super::gauges::{
    ArchiveCounters, ArchiveGauges, NodeGauges, PeerGauges, ServiceGauges, SupervisorCounters,
};

/// Type of a metric.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Kind {
    Counter,
    Gauge,
    Histogram,
}

impl Kind {
    /// Name of the type in the text format.
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Counter => "counter",
            Self::Gauge => "gauge",
            Self::Histogram => "histogram",
        }
    }
}

/// Metric with one or more time series.
#[derive(Debug)]
pub(super) struct Metric {
    pub(super) kind: Kind,
    /// Name of the metric's additional Prometheus label, if any. In a status report, the label's
    /// value is the last component of the counter's name: `part.name.value`.
    pub(super) label: Option<&'static str>,
    /// Help text for each value of the label `reason`. A metric without that label has only the key
    /// "".
    reasons: BTreeMap<&'static str, String>,
}

/// The Prometheus time series that corresponds to one counter in a status report.
#[derive(Debug)]
pub(super) struct Series {
    /// Name of the metric.
    pub(super) metric: String,
    /// Value of the label `reason`, or "" without that label.
    pub(super) reason: &'static str,
}

/// Table of metrics.
#[derive(Debug, Default)]
pub(super) struct Reference {
    /// Metrics by name.
    pub(super) metrics: BTreeMap<String, Metric>,
    /// Series by the name of the counter in reports, in the form `part.name`.
    pub(super) series: BTreeMap<String, Series>,
}

/// Names of the metrics that `/metrics` serves. Counters that only this project's developers need
/// are left out, because Prometheus would store each of them for every node. `status --counters`
/// still shows them.
const EXPORTED: &[&str] = &[
    // The stable metrics (docs/reference/compatibility.md). The alerts and the dashboard use only
    // these.
    "hovercraft_aggregator_armed_groups",
    "hovercraft_applier_queue_length",
    "hovercraft_applier_reads_executed_total",
    "hovercraft_applier_replies_sent_total",
    "hovercraft_applier_sessions_ended_total",
    "hovercraft_applier_sessions_opened_total",
    "hovercraft_applier_writes_applied_total",
    "hovercraft_archive_age_seconds",
    "hovercraft_archive_gaps_total",
    "hovercraft_archive_has_caught_up",
    "hovercraft_disk_available_bytes",
    "hovercraft_disk_batches_waiting",
    "hovercraft_disk_batches_written_total",
    "hovercraft_disk_size_bytes",
    "hovercraft_disk_sync_duration_seconds",
    "hovercraft_gateway_in_flight_requests",
    "hovercraft_gateway_requests_admitted_total",
    "hovercraft_gateway_requests_refused_total",
    "hovercraft_node_bodies_fetched_total",
    "hovercraft_node_clock_refused",
    "hovercraft_node_disk_wait_seconds",
    "hovercraft_node_diverged",
    "hovercraft_node_elections_started_total",
    "hovercraft_node_elections_won_total",
    "hovercraft_node_halted_index",
    "hovercraft_node_has_leader",
    "hovercraft_node_is_leader",
    "hovercraft_node_is_ready",
    "hovercraft_node_is_serving",
    "hovercraft_node_is_voter",
    "hovercraft_node_journal_damaged_total",
    "hovercraft_node_log_applied_index",
    "hovercraft_node_log_commit_index",
    "hovercraft_node_log_first_index",
    "hovercraft_node_log_last_index",
    "hovercraft_node_membership_epoch",
    "hovercraft_node_missing_room_bytes",
    "hovercraft_node_overloaded",
    "hovercraft_node_peer_messages_ignored_total",
    "hovercraft_node_program_version",
    "hovercraft_node_quota_bytes",
    "hovercraft_node_quota_used_bytes",
    "hovercraft_node_requests_received_total",
    "hovercraft_node_requests_refused_total",
    "hovercraft_node_service_wait_seconds",
    "hovercraft_node_snapshots_damaged_total",
    "hovercraft_node_snapshots_failed_total",
    "hovercraft_node_snapshots_installed_total",
    "hovercraft_node_snapshots_taken_total",
    "hovercraft_node_socket_wait_seconds",
    "hovercraft_node_states_diverged_total",
    "hovercraft_node_term",
    "hovercraft_node_unordered_requests",
    "hovercraft_node_upgrade_held",
    "hovercraft_node_upgrade_waiting",
    "hovercraft_node_version_in_force",
    "hovercraft_node_voters",
    "hovercraft_operation_duration_seconds",
    "hovercraft_operation_slow_total",
    "hovercraft_operation_stage_duration_seconds",
    "hovercraft_peer_applied_index",
    "hovercraft_peer_matched_index",
    "hovercraft_process_cpu_seconds_total",
    "hovercraft_process_resident_memory_bytes",
    "hovercraft_process_time_seconds",
    "hovercraft_process_uptime_seconds",
    "hovercraft_protector_packets_refused_total",
    "hovercraft_router_requests_refused_total",
    "hovercraft_server_packets_refused_total",
    "hovercraft_socket_datagrams_dropped_total",
    "hovercraft_socket_received_datagrams_total",
    // Not stable, but named on a page for users.
    "hovercraft_applier_requests_on_workers_total",
    "hovercraft_archive_bases_failed_total",
    "hovercraft_archive_bases_total",
    "hovercraft_archive_last_index",
    "hovercraft_archive_written_bytes_total",
    "hovercraft_log_lines_dropped_total",
    "hovercraft_node_bundles_received_total",
    "hovercraft_node_checkpoints_saved_total",
    "hovercraft_node_local_reads_received_total",
    "hovercraft_node_local_reads_refused_total",
    "hovercraft_node_waits_for_checkpoints_total",
    "hovercraft_service_metrics_up",
    "hovercraft_socket_ring_received_datagrams_total",
    "hovercraft_socket_ring_transmitted_datagrams_total",
    "hovercraft_socket_transmitted_datagrams_total",
    "hovercraft_supervisor_restarts_total",
    "hovercraft_snapshot_store_snapshot_chunks_received_total",
    "hovercraft_tables_bytes_written_total",
    "hovercraft_tables_prefetches_dropped_total",
    "hovercraft_tables_prefetches_total",
    "hovercraft_tables_reads_total",
    "hovercraft_tables_slow_reads_total",
    "hovercraft_tables_waits_for_room_total",
];

/// The metrics that this version of the program serves.
pub(super) static REFERENCE: LazyLock<Reference> = LazyLock::new(|| {
    let mut exported = declared();
    exported
        .metrics
        .retain(|name, _| EXPORTED.contains(&name.as_str()));
    exported
        .series
        .retain(|_, series| exported.metrics.contains_key(&series.metric));
    exported
});

/// Returns the descriptions of the metrics for all counters, gauges and histograms that this
/// program declares, whether they are exported or not.
fn declared() -> Reference {
    let mut all = Reference::default();
    all.add("node", Kind::Gauge, None, NodeGauges::describe());
    all.add("node", Kind::Counter, None, node::Counters::describe());
    all.add("peer", Kind::Gauge, Some("peer"), PeerGauges::describe());
    all.add("service", Kind::Gauge, None, ServiceGauges::describe());
    all.add("server", Kind::Counter, None, ServerCounters::describe());
    all.add(
        "applier",
        Kind::Counter,
        None,
        ApplierCounters::describe().chain(QueueCounters::describe()),
    );
    all.add("applier", Kind::Gauge, None, QueueGauges::describe());
    all.add("disk", Kind::Counter, None, DiskCounters::describe());
    all.add(
        "disk",
        Kind::Gauge,
        None,
        DiskGauges::describe().chain(SpaceGauges::describe()),
    );
    for (part, name, label, help) in HISTOGRAMS {
        all.add(part, Kind::Histogram, label, [(name, help)].into_iter());
    }
    all.add(
        "operation",
        Kind::Counter,
        None,
        OperationCounters::describe(),
    );
    all.add("process", Kind::Counter, None, ProcessCounters::describe());
    all.add("process", Kind::Gauge, None, ProcessGauges::describe());
    all.add(
        "snapshot_store",
        Kind::Counter,
        None,
        SnapshotStoreCounters::describe(),
    );
    all.add(
        "snapshot_store",
        Kind::Gauge,
        None,
        SnapshotStoreGauges::describe(),
    );
    all.add("tables", Kind::Counter, None, TableCounters::describe());
    all.add("watch", Kind::Counter, None, WatchCounters::describe());
    all.add(
        "runtime",
        Kind::Counter,
        None,
        LoopCounters::describe().chain(AdminCounters::describe()),
    );
    all.add(
        "supervisor",
        Kind::Counter,
        None,
        SupervisorCounters::describe(),
    );
    all.add("log", Kind::Counter, None, LogCounters::describe());
    all.add(
        "runtime",
        Kind::Counter,
        None,
        shell::ShellCounters::describe(),
    );
    all.add(
        "socket",
        Kind::Counter,
        Some("socket"),
        SocketCounters::describe(),
    );
    all.add(
        "protector",
        Kind::Counter,
        None,
        ProtectorCounters::describe(),
    );
    all.add(
        "faults",
        Kind::Counter,
        Some("socket"),
        FaultCounters::describe(),
    );
    all.add("gateway", Kind::Counter, None, GatewayCounters::describe());
    all.add(
        "gateway",
        Kind::Counter,
        None,
        CreditsCounters::describe().chain(InboxCounters::describe()),
    );
    all.add("gateway", Kind::Gauge, None, GatewayGauges::describe());
    all.add(
        "router",
        Kind::Counter,
        None,
        RouterCounters::describe().chain(CreditsCounters::describe()),
    );
    all.add("router", Kind::Gauge, None, RouterGauges::describe());
    all.add(
        "router",
        Kind::Gauge,
        Some("worker"),
        WorkerGauges::describe(),
    );
    all.add(
        "aggregator",
        Kind::Counter,
        None,
        aggregator::Counters::describe(),
    );
    all.add(
        "aggregator",
        Kind::Gauge,
        None,
        aggregator::Gauges::describe(),
    );
    all.add("archive", Kind::Counter, None, ArchiveCounters::describe());
    all.add("archive", Kind::Gauge, None, ArchiveGauges::describe());
    all
}

/// Component, name, additional Prometheus label and help text of each histogram.
const HISTOGRAMS: [(&str, &str, Option<&str>, &str); 3] = [
    (
        "operation",
        "duration",
        None,
        "Time from the arrival of a request to its reply, on the node that answers.",
    ),
    (
        "operation",
        "stage_duration",
        Some("stage"),
        "Time of an operation in the stage order, commit, execute or reply.",
    ),
    (
        "disk",
        "sync_duration",
        None,
        "Time that the disk thread takes to write its batches and make them safe.",
    ),
];

/// Suffix of the names of times in status reports, whose values are whole microseconds. The
/// exported metrics have seconds instead.
pub(super) const MICROSECONDS: &str = "_us";

/// Verbs at which a counter's name is split for export. The text after the verb becomes the value
/// of the metric's `reason` label, such as `full` in `requests_refused_full`.
const VERBS: [&str; 5] = [
    "_refused_",
    "_dropped_",
    "_ignored_",
    "_suspected_",
    "_transferred_",
];

/// Splits a counter's name into the metric name and the value of its `reason` label. For example,
/// `requests_refused_full` gives `requests_refused` and `full`. The second string is empty if the
/// name contains no reason.
fn split(name: &'static str) -> (&'static str, &'static str) {
    let verb = VERBS
        .iter()
        .find_map(|verb| name.find(verb).map(|at| at + verb.len()));
    verb.map_or((name, ""), |end| (&name[..end - 1], &name[end..]))
}

impl Reference {
    fn add(
        &mut self,
        part: &'static str,
        kind: Kind,
        label: Option<&'static str>,
        described: impl Iterator<Item = (&'static str, &'static str)>,
    ) {
        for (name, documentation) in described {
            let (family, reason) = if kind == Kind::Counter {
                split(name)
            } else {
                (name, "")
            };
            let total = if kind == Kind::Counter { "_total" } else { "" };
            let unit = if kind == Kind::Histogram || family.ends_with(MICROSECONDS) {
                "_seconds"
            } else {
                ""
            };
            let family = family.trim_end_matches(MICROSECONDS);
            let metric = format!("hovercraft_{part}_{family}{unit}{total}");
            let new = || Metric {
                kind,
                label,
                reasons: BTreeMap::new(),
            };
            let documentation = documentation.trim().replace(['`', '[', ']'], "");
            self.metrics
                .entry(metric.clone())
                .or_insert_with(new)
                .reasons
                .insert(reason, documentation);
            self.series
                .insert(format!("{part}.{name}"), Series { metric, reason });
        }
    }
}

impl Metric {
    /// Returns the metric's help text: the documentation of its counter. If the metric has one
    /// counter for each value of a reason label, the text combines the documentation of all of
    /// them.
    pub(super) fn help(&self) -> String {
        if let Some(only) = self.reasons.get("") {
            return only.clone();
        }
        let mut by_text: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for (reason, documentation) in &self.reasons {
            by_text.entry(documentation).or_default().push(reason);
        }
        let texts = by_text
            .iter()
            .map(|(text, reasons)| format!("{}: {text}", reasons.join(", ")));
        format!("By reason. {}", texts.collect::<Vec<_>>().join(" "))
    }
}

#[cfg(test)]
mod tests {
    use std::fmt::Write as _;
    use std::path::Path;
    use std::{env, fs};

    use super::*;

    /// Environment variable with which the test writes the page instead of comparing it.
    const UPDATE: &str = "HOVERCRAFT_UPDATE_DOCS";

    const HEAD: &str = "\
# Metrics

Every metric of nodes, gateways, routers, aggregators and archivers. How to read them:
[operating](../operations/operating.md#metrics). All have the label `group`, and `node` or `role`. \
                        Only those that
[compatibility.md](compatibility.md#metrics) lists are stable.

`hovercraft status --counters` prints the counters as `part.name`, and many internal ones that are
not exported. There, the value of another label is the end of the name:
`node.requests_refused_full` is
`hovercraft_node_requests_refused_total{reason=\"full\"}`.

This page is generated from the source code. To update it, run
`HOVERCRAFT_UPDATE_DOCS=1 cargo test -p hovercraft-control metrics`.

| metric | type | labels | unit | help |
|---|---|---|---|---|
";

    fn page() -> String {
        let mut page = HEAD.to_owned();
        for (name, metric) in &REFERENCE.metrics {
            let has_reasons = !metric.reasons.contains_key("");
            let labels: Vec<_> = metric
                .label
                .into_iter()
                .chain(has_reasons.then_some("reason"))
                .collect();
            let unit = ["bytes", "seconds"]
                .into_iter()
                .find(|unit| name.contains(unit))
                .unwrap_or("1");
            let help = metric.help().replace('|', "\\|");
            _ = writeln!(
                page,
                "| `{name}` | {} | {} | {unit} | {help} |",
                metric.kind.name(),
                labels.join(", ")
            );
        }
        page
    }

    fn repository() -> &'static Path {
        let mut directories = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors();
        directories
            .find(|directory| directory.join("docs").is_dir())
            .expect("the repository has docs")
    }

    #[test]
    fn every_metric_that_a_page_or_a_deployment_names_is_exported() {
        let declared = declared();
        for name in EXPORTED {
            assert!(
                declared.metrics.contains_key(*name),
                "no counter declares {name}"
            );
        }
        let mut paths =
            Vec::from(["README.md", "docs", "deploy"].map(|path| repository().join(path)));
        while let Some(path) = paths.pop() {
            if path.is_dir() {
                paths.extend(
                    fs::read_dir(&path)
                        .unwrap()
                        .map(|entry| entry.unwrap().path()),
                );
            } else if !path.ends_with("metrics.md") {
                let bytes = fs::read(&path).unwrap();
                for word in String::from_utf8_lossy(&bytes)
                    .split(|c: char| !c.is_ascii_alphanumeric() && c != '_')
                {
                    let of_histogram = ["_bucket", "_count", "_sum"]
                        .iter()
                        .find_map(|end| word.strip_suffix(end));
                    for name in of_histogram.into_iter().chain([word]) {
                        let is_missing =
                            declared.metrics.contains_key(name) && !EXPORTED.contains(&name);
                        assert!(
                            !is_missing,
                            "{} names {name}; add it to EXPORTED",
                            path.display()
                        );
                    }
                }
            }
        }
    }

    #[test]
    fn the_page_of_metrics_is_current() {
        let file = repository().join("docs/reference/metrics.md");
        if env::var_os(UPDATE).is_some() {
            fs::write(&file, page()).expect("the page can be written");
        }
        let found = fs::read_to_string(&file).unwrap_or_default();
        assert!(
            found == page(),
            "docs/reference/metrics.md is stale; run `{UPDATE}=1 cargo test -p hovercraft-control \
             metrics` and commit the result"
        );
    }

    #[test]
    fn names_are_consistent() {
        for (name, metric) in &declared().metrics {
            let is_total = name.ends_with("_total");
            assert_eq!(metric.kind == Kind::Counter, is_total, "{name}");
            let has_plain = metric.reasons.contains_key("");
            assert!(
                !has_plain || metric.reasons.len() == 1,
                "{name} has series with and without a reason"
            );
            assert!(
                metric.reasons.values().all(|text| text.ends_with('.')),
                "{name}: {:?}",
                metric.reasons
            );
        }
        let series = &REFERENCE.series["node.requests_refused_full"];
        assert_eq!(
            (&series.metric[..], series.reason),
            ("hovercraft_node_requests_refused_total", "full")
        );
    }
}
