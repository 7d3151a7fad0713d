//! The name, type, labels and help text of every metric. They're derived from the counter
//! declarations, as is `docs/reference/metrics.md`, so they can't drift apart.

use std::collections::BTreeMap;
use std::iter;
use std::sync::LazyLock;

use hovercraft_core::applier::{ApplierCounters, MethodCounters};
use hovercraft_core::node;
use hovercraft_multicast::credit::CreditsCounters;
use hovercraft_multicast::gateway::{GatewayCounters, GatewayGauges};
use hovercraft_multicast::router::{RouterCounters, RouterGauges, WorkerGauges};
use hovercraft_multicast::{aggregator, shell};
use hovercraft_runtime::metrics::telemetry::{MethodTimeCounters, OperationCounters};
use hovercraft_runtime::metrics::{
    AdminCounters, CallGauges, DiskCounters, DiskGauges, IdempotencyCounters, IdempotencyGauges,
    LoopCounters, ProcessCounters, ProcessGauges, QueueCounters, QueueGauges,
    SnapshotStoreCounters, SnapshotStoreGauges, SpaceGauges, TableCounters, WatchCounters,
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

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Kind {
    Counter,
    Gauge,
    Histogram,
}

impl Kind {
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Counter => "counter",
            Self::Gauge => "gauge",
            Self::Histogram => "histogram",
        }
    }
}

#[derive(Debug)]
pub(super) struct Metric {
    pub(super) kind: Kind,
    /// An extra label, whose value is the last component of `part.name.value` in status reports.
    pub(super) label: Option<&'static str>,
    /// Help text for each `reason` label value, or a single entry for "" if there is no such label.
    reasons: BTreeMap<&'static str, String>,
}

#[derive(Debug)]
pub(super) struct Series {
    pub(super) metric: String,
    /// Empty if the metric has no `reason` label.
    pub(super) reason: &'static str,
}

#[derive(Debug, Default)]
pub(super) struct Reference {
    pub(super) metrics: BTreeMap<String, Metric>,
    /// Keyed by `part.name`, as in status reports.
    pub(super) series: BTreeMap<String, Series>,
}

/// The metrics that `/metrics` serves. Developer-only counters are omitted to keep the number of
/// series down, but `status --counters` still shows them.
const EXPORTED: &[&str] = &[
    // Stable (docs/reference/compatibility.md). The alerts and the dashboard use only these.
    "hovercraft_aggregator_armed_groups",
    "hovercraft_applier_callbacks_failed_total",
    "hovercraft_applier_queue_length",
    "hovercraft_applier_reads_executed_total",
    "hovercraft_applier_replies_sent_total",
    "hovercraft_applier_sessions_ended_total",
    "hovercraft_applier_sessions_opened_total",
    "hovercraft_applier_writes_applied_total",
    "hovercraft_archive_age_seconds",
    "hovercraft_archive_gaps_total",
    "hovercraft_archive_has_caught_up",
    "hovercraft_archive_is_base_overdue",
    "hovercraft_disk_available_bytes",
    "hovercraft_disk_batches_waiting",
    "hovercraft_disk_batches_written_total",
    "hovercraft_disk_size_bytes",
    "hovercraft_disk_sync_duration_seconds",
    "hovercraft_gateway_in_flight_requests",
    "hovercraft_gateway_requests_admitted_total",
    "hovercraft_gateway_requests_refused_total",
    "hovercraft_method_panics_total",
    "hovercraft_node_active_version",
    "hovercraft_node_bodies_fetched_total",
    "hovercraft_node_build_version",
    "hovercraft_node_clock_refused",
    "hovercraft_node_disk_shortfall_bytes",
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
    "hovercraft_node_log_applied_index",
    "hovercraft_node_log_commit_index",
    "hovercraft_node_log_first_index",
    "hovercraft_node_log_last_index",
    "hovercraft_node_membership_epoch",
    "hovercraft_node_overloaded",
    "hovercraft_node_peer_messages_ignored_total",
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
    "hovercraft_node_voters",
    "hovercraft_node_wal_damaged_total",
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
    // Unstable, but mentioned in the user documentation.
    "hovercraft_applier_callbacks_dropped_total",
    "hovercraft_applier_requests_on_workers_total",
    "hovercraft_applier_writes_failed_total",
    "hovercraft_archive_bases_failed_total",
    "hovercraft_archive_bases_total",
    "hovercraft_archive_last_index",
    "hovercraft_archive_written_bytes_total",
    "hovercraft_idempotency_budget_bytes",
    "hovercraft_idempotency_used_bytes",
    "hovercraft_idempotency_writes_refused_total",
    "hovercraft_log_lines_dropped_total",
    "hovercraft_method_calls_total",
    "hovercraft_method_errors_total",
    "hovercraft_method_execution_seconds_total",
    "hovercraft_method_rebuilds_total",
    "hovercraft_node_bundles_received_total",
    "hovercraft_node_checkpoints_saved_total",
    "hovercraft_node_local_reads_received_total",
    "hovercraft_node_local_reads_refused_total",
    "hovercraft_node_reads_withdrawn_total",
    "hovercraft_node_requests_throttled_total",
    "hovercraft_node_waiting_reads_not_held_total",
    "hovercraft_node_waiting_reads_received_total",
    "hovercraft_node_waits_for_checkpoints_total",
    "hovercraft_service_metrics_up",
    "hovercraft_socket_ring_received_datagrams_total",
    "hovercraft_socket_ring_transmitted_datagrams_total",
    "hovercraft_socket_transmitted_datagrams_total",
    "hovercraft_supervisor_restarts_total",
    "hovercraft_snapshot_store_snapshot_chunks_received_total",
    "hovercraft_tables_bytes_written_total",
    "hovercraft_tables_execution_wait_seconds_total",
    "hovercraft_tables_prefetches_dropped_total",
    "hovercraft_tables_prefetches_total",
    "hovercraft_tables_reads_total",
    "hovercraft_tables_slow_reads_total",
    "hovercraft_tables_unprefetched_wait_seconds_total",
    "hovercraft_tables_waits_for_space_total",
    "hovercraft_tables_warm_up_bytes_total",
];

pub(super) static REFERENCE: LazyLock<Reference> = LazyLock::new(|| {
    let mut exported = declared_metrics();
    exported
        .metrics
        .retain(|name, _| EXPORTED.contains(&name.as_str()));
    exported
        .series
        .retain(|_, series| exported.metrics.contains_key(&series.metric));
    exported
});

/// Every declared metric, exported or not.
fn declared_metrics() -> Reference {
    let mut all = Reference::default();

    all.add_gauges("node", NodeGauges::describe());
    all.add_counters("node", node::Counters::describe());
    all.add("peer", Kind::Gauge, Some("peer"), PeerGauges::describe());
    all.add_gauges("service", ServiceGauges::describe());
    all.add_counters("server", ServerCounters::describe());
    all.add_counters("applier", ApplierCounters::describe());
    all.add_counters("applier", QueueCounters::describe());
    all.add_gauges("applier", QueueGauges::describe());
    all.add_counters("idempotency", IdempotencyCounters::describe());
    all.add_gauges("idempotency", IdempotencyGauges::describe());
    all.add_counters("disk", DiskCounters::describe());
    all.add_gauges("disk", DiskGauges::describe());
    all.add_gauges("disk", SpaceGauges::describe());
    for histogram in HISTOGRAMS {
        let described = iter::once((histogram.name, histogram.help));
        all.add(histogram.part, Kind::Histogram, histogram.label, described);
    }
    all.add_counters("operation", OperationCounters::describe());
    let by_method = MethodCounters::describe().chain(MethodTimeCounters::describe());
    all.add("method", Kind::Counter, Some("method"), by_method);
    all.add_counters("process", ProcessCounters::describe());
    all.add_gauges("process", ProcessGauges::describe());
    all.add_counters("snapshot_store", SnapshotStoreCounters::describe());
    all.add_gauges("snapshot_store", SnapshotStoreGauges::describe());
    all.add_counters("tables", TableCounters::describe());
    all.add_counters("watch", WatchCounters::describe());
    all.add_counters("runtime", LoopCounters::describe());
    all.add_counters("runtime", AdminCounters::describe());
    all.add_gauges("runtime", CallGauges::describe());
    all.add_counters("supervisor", SupervisorCounters::describe());

    all.add_counters("log", LogCounters::describe());
    all.add_counters("runtime", shell::ShellCounters::describe());
    all.add(
        "socket",
        Kind::Counter,
        Some("socket"),
        SocketCounters::describe(),
    );
    all.add_counters("protector", ProtectorCounters::describe());
    all.add(
        "faults",
        Kind::Counter,
        Some("socket"),
        FaultCounters::describe(),
    );

    all.add_counters("gateway", GatewayCounters::describe());
    all.add_counters("gateway", CreditsCounters::describe());
    all.add_counters("gateway", InboxCounters::describe());
    all.add_gauges("gateway", GatewayGauges::describe());
    all.add_counters("router", RouterCounters::describe());
    all.add_counters("router", CreditsCounters::describe());
    all.add_gauges("router", RouterGauges::describe());
    all.add(
        "router",
        Kind::Gauge,
        Some("worker"),
        WorkerGauges::describe(),
    );
    all.add_counters("aggregator", aggregator::Counters::describe());
    all.add_gauges("aggregator", aggregator::Gauges::describe());

    all.add_counters("archive", ArchiveCounters::describe());
    all.add_gauges("archive", ArchiveGauges::describe());
    all
}

struct Histogram {
    part: &'static str,
    name: &'static str,
    label: Option<&'static str>,
    help: &'static str,
}

const HISTOGRAMS: [Histogram; 3] = [
    Histogram {
        part: "operation",
        name: "duration",
        label: None,
        help: "Time from a request's arrival to its reply, measured on the node that replies.",
    },
    Histogram {
        part: "operation",
        name: "stage_duration",
        label: Some("stage"),
        help: "Time that an operation spent in each stage: order, commit, execute or reply.",
    },
    Histogram {
        part: "disk",
        name: "sync_duration",
        label: None,
        help: "Time that the disk thread takes to write its batches and make them durable.",
    },
];

/// Marks a value in a status report as microseconds. It's exported as seconds.
pub(super) const MICROSECONDS_SUFFIX: &str = "_us";

/// Whatever follows one of these in a counter's name becomes its `reason` label.
const REASON_MARKERS: [&str; 5] = [
    "_refused_",
    "_dropped_",
    "_ignored_",
    "_suspected_",
    "_transferred_",
];

/// Splits `requests_refused_full` into `requests_refused` and `full`. The reason may be empty.
fn split_reason(name: &'static str) -> (&'static str, &'static str) {
    for verb in REASON_MARKERS {
        if let Some(start) = name.find(verb) {
            let end = start + verb.len();
            return (&name[..end - 1], &name[end..]);
        }
    }
    (name, "")
}

impl Reference {
    fn add_counters(
        &mut self,
        part: &'static str,
        described: impl Iterator<Item = (&'static str, &'static str)>,
    ) {
        self.add(part, Kind::Counter, None, described);
    }

    fn add_gauges(
        &mut self,
        part: &'static str,
        described: impl Iterator<Item = (&'static str, &'static str)>,
    ) {
        self.add(part, Kind::Gauge, None, described);
    }

    /// Derives a Prometheus name for each pair of name and help text. Counters that differ only in
    /// their reason share one metric.
    fn add(
        &mut self,
        part: &'static str,
        kind: Kind,
        label: Option<&'static str>,
        described: impl Iterator<Item = (&'static str, &'static str)>,
    ) {
        for (name, documentation) in described {
            let (family, reason) = if kind == Kind::Counter {
                split_reason(name)
            } else {
                (name, "")
            };
            let suffix = if kind == Kind::Counter { "_total" } else { "" };
            let unit = if kind == Kind::Histogram || family.ends_with(MICROSECONDS_SUFFIX) {
                "_seconds"
            } else {
                ""
            };
            let family = family.trim_end_matches(MICROSECONDS_SUFFIX);
            let metric = format!("hovercraft_{part}_{family}{unit}{suffix}");

            let help = documentation.trim().replace(['`', '[', ']'], "");
            let entry = self
                .metrics
                .entry(metric.clone())
                .or_insert_with(|| Metric {
                    kind,
                    label,
                    reasons: BTreeMap::new(),
                });
            entry.reasons.insert(reason, help);
            self.series
                .insert(format!("{part}.{name}"), Series { metric, reason });
        }
    }
}

impl Metric {
    /// The counter's documentation, or that of all its reasons combined.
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

    /// Set this to regenerate the page.
    const UPDATE: &str = "HOVERCRAFT_UPDATE_DOCS";

    const HEAD: &str = "\
# Metrics

These are the metrics exported by nodes, gateways, routers, aggregators and archivers. See
[Operating](../operations/operating.md#metrics) for how to scrape them. Every metric has a `group`
label, and either `node` or `role`. Only those listed under
[Compatibility](compatibility.md#metrics) are stable.

`hovercraft status --counters` prints the same counters as `part.name`, along with many internal
ones that aren't exported. It appends any other label value to the name, so
`node.requests_refused_full` corresponds to
`hovercraft_node_requests_refused_total{reason=\"full\"}`.

This page is generated from the source code. To update it, run
`HOVERCRAFT_UPDATE_DOCS=1 cargo test -p hovercraft-control metrics`.

| Metric | Type | Labels | Unit | Description |
|---|---|---|---|---|
";

    fn page() -> String {
        let mut page = HEAD.to_owned();
        for (name, metric) in &REFERENCE.metrics {
            let mut labels = Vec::from_iter(metric.label);
            if !metric.reasons.contains_key("") {
                labels.push("reason");
            }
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
        let declared = declared_metrics();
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
                continue;
            }
            if path.ends_with("metrics.md") {
                continue;
            }

            let bytes = fs::read(&path).unwrap();
            let text = String::from_utf8_lossy(&bytes);
            for word in text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_') {
                let histogram = ["_bucket", "_count", "_sum"]
                    .iter()
                    .find_map(|suffix| word.strip_suffix(suffix));
                for name in histogram.into_iter().chain([word]) {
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
        for (name, metric) in &declared_metrics().metrics {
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
