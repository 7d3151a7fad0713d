use std::collections::BTreeMap;
use std::fmt::Write as _;

use hovercraft_core::applier::LocalReadError;
use hovercraft_core::node::{Histogram, StatusReport};
use hovercraft_core::service::Metrics;
use hovercraft_multicast::RoleStatus;

use super::gauges::{NodeGauges, PeerGauges, ServiceGauges};
use super::reference::{MICROSECONDS_SUFFIX, REFERENCE};

pub(super) fn render_node(report: &StatusReport) -> String {
    let mut families = Families::for_node(report);
    for (name, value) in node_gauges(report).iter() {
        families.add(&format!("node.{name}"), value);
    }

    for peer in &report.peers {
        let gauges = PeerGauges {
            matched_index: peer.matched,
            applied_index: peer.applied,
        };
        for (name, value) in gauges.iter() {
            families.add(&format!("peer.{name}.{}", peer.node), value);
        }
    }

    for counter in &report.counters {
        families.add(&counter.name, counter.value);
    }
    for histogram in &report.histograms {
        families.add_histogram(histogram);
    }
    families.render()
}

fn node_gauges(report: &StatusReport) -> NodeGauges {
    NodeGauges {
        term: report.term,
        is_leader: u64::from(matches!(report.role.as_str(), "leader" | "unreplicated")),
        has_leader: u64::from(report.leader != 0 || report.role == "unreplicated"),
        is_ready: report.unready().is_none().into(),
        is_serving: report.is_serving.into(),
        overloaded: report.is_overloaded.into(),
        socket_wait_us: report.waits.socket_us.into(),
        disk_wait_us: report.waits.disk_us.into(),
        service_wait_us: report.waits.service_us.into(),
        is_voter: report.voters.contains(&report.node).into(),
        voters: report.voters.len() as u64,
        halted_index: report.halted.unwrap_or(0),
        log_first_index: report.first,
        log_last_index: report.last,
        log_commit_index: report.commit,
        log_applied_index: report.applied,
        quota_bytes: report.quota.map_or(0, |quota| quota.bytes),
        quota_used_bytes: report.quota.map_or(0, |quota| quota.used),
        disk_shortfall_bytes: report
            .missing_space
            .as_ref()
            .map_or(0, |missing| missing.bytes),
        diverged: report
            .diverged_at
            .or(report.disputed_at)
            .or(report.fields_differ_at)
            .is_some()
            .into(),
        clock_refused: report.refuses_clock().into(),
        build_version: report.build_version.into(),
        active_version: report.active_version.into(),
        upgrade_held: report.is_upgrade_held.into(),
        upgrade_waiting: report.upgrade_waits.is_some().into(),
        unordered_requests: report.unordered,
        membership_epoch: report.epoch,
    }
}

/// Renders the service's own metrics with the node's labels, or a comment explaining their absence.
pub(super) fn render_service(
    report: &StatusReport,
    metrics: &Result<Metrics, LocalReadError>,
) -> String {
    let mut families = Families::for_node(report);
    let gauges = ServiceGauges {
        metrics_up: metrics.is_ok().into(),
    };
    for (name, value) in gauges.iter() {
        families.add(&format!("service.{name}"), value);
    }

    let mut text = families.render();
    // Writing to a `String` can't fail.
    _ = match metrics {
        Ok(metrics) => metrics.encode(&families.common_labels, &mut text),
        Err(error) => writeln!(
            text,
            "# The service's metrics are missing: {}",
            error.to_string().replace('\n', " ")
        ),
    };
    text
}

pub(super) fn render_role(status: &RoleStatus) -> String {
    let mut families = Families::new([
        ("group", status.group.to_string()),
        ("role", status.role.clone()),
    ]);
    for value in status.counters.iter().chain(&status.gauges) {
        families.add(&value.name, value.value);
    }
    families.render()
}

/// Samples grouped by metric, as the text format requires.
pub(super) struct Families {
    common_labels: String,
    /// Each metric's sample lines, without the leading name.
    samples: BTreeMap<&'static str, Vec<String>>,
}

impl Families {
    pub(super) fn new(labels: [(&str, String); 2]) -> Self {
        let common = labels
            .map(|(name, value)| format!("{name}=\"{}\"", escape_label_value(&value)))
            .join(",");
        Self {
            common_labels: common,
            samples: BTreeMap::new(),
        }
    }

    fn for_node(report: &StatusReport) -> Self {
        Self::new([
            ("group", report.group.to_string()),
            ("node", report.node.to_string()),
        ])
    }

    pub(super) fn add(&mut self, name: &str, value: u64) {
        let Some((labels, samples)) = self.series(name) else {
            return;
        };
        let value = if split_label(name).0.ends_with(MICROSECONDS_SUFFIX) {
            (value as f64 / 1e6).to_string()
        } else {
            value.to_string()
        };
        samples.push(format!("{{{labels}}} {value}"));
    }

    fn add_histogram(&mut self, histogram: &Histogram) {
        let Some((labels, samples)) = self.series(&histogram.name) else {
            return;
        };

        for (bound, count) in histogram.cumulative() {
            let seconds = bound.as_micros() as f64 / 1e6;
            samples.push(format!("_bucket{{{labels},le=\"{seconds}\"}} {count}"));
        }

        let count = histogram.count();
        samples.push(format!("_bucket{{{labels},le=\"+Inf\"}} {count}"));
        samples.push(format!("_sum{{{labels}}} {}", histogram.sum_ns / 1e9));
        samples.push(format!("_count{{{labels}}} {count}"));
    }

    /// Returns the formatted labels and the samples for a `part.name` or `part.name.label`, unless
    /// it isn't exported.
    fn series(&mut self, name: &str) -> Option<(String, &mut Vec<String>)> {
        let (name, label_value) = split_label(name);
        let series = REFERENCE.series.get(name)?;
        let (metric_name, metric) = REFERENCE.metrics.get_key_value(&series.metric)?;

        let mut labels = self.common_labels.clone();
        if let Some(name) = metric.label {
            _ = write!(labels, ",{name}=\"{}\"", escape_label_value(label_value));
        }
        if !series.reason.is_empty() {
            _ = write!(labels, ",reason=\"{}\"", series.reason);
        }
        Some((labels, self.samples.entry(metric_name).or_default()))
    }

    pub(super) fn render(&self) -> String {
        let mut text = String::new();
        for (name, samples) in &self.samples {
            let metric = &REFERENCE.metrics[*name];
            let help = metric.help().replace('\\', "\\\\");
            _ = writeln!(text, "# HELP {name} {help}");
            _ = writeln!(text, "# TYPE {name} {}", metric.kind.name());
            for sample in samples {
                _ = writeln!(text, "{name}{sample}");
            }
        }
        text
    }
}

/// Splits `part.name.label` into `part.name` and the label's value, which may be empty.
fn split_label(name: &str) -> (&str, &str) {
    match name.match_indices('.').nth(1) {
        Some((dot, _)) => (&name[..dot], &name[dot + 1..]),
        None => (name, ""),
    }
}

fn escape_label_value(value: &str) -> String {
    value
        .replace('\\', "\\\\")
        .replace('"', "\\\"")
        .replace('\n', "\\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use hovercraft_core::node::{CounterValue, PeerStatus};

    #[test]
    fn the_report_of_a_node_becomes_metrics() {
        let counter = |name: &str, value| CounterValue {
            name: name.to_owned(),
            value,
        };
        let report = StatusReport {
            node: 2,
            group: 7,
            term: 5,
            role: "leader".to_owned(),
            peers: vec![PeerStatus {
                node: 3,
                matched: 9,
                ..PeerStatus::default()
            }],
            counters: vec![
                counter("socket.received_datagrams.requests", 4),
                counter("node.requests_refused_full", 3),
                counter("socket.received_datagrams.peers", 6),
                counter("disk.batches_waiting", 1),
                counter("method.calls.email_us", 2),
                counter("method.execution_us.add", 1_500_000),
                counter("node.of_another_version", 1),
                counter("socket.received_bytes.requests", 1),
            ],
            ..StatusReport::default()
        };

        let text = render_node(&report);
        for part in [
            "# HELP hovercraft_node_term The node's current Raft term.\n# TYPE \
             hovercraft_node_term gauge\nhovercraft_node_term{group=\"7\",node=\"2\"} 5\n",
            "hovercraft_peer_matched_index{group=\"7\",node=\"2\",peer=\"3\"} 9\n",
            "# TYPE hovercraft_socket_received_datagrams_total \
             counter\nhovercraft_socket_received_datagrams_total{group=\"7\",node=\"2\",socket=\"\
             requests\"} \
             4\nhovercraft_socket_received_datagrams_total{group=\"7\",node=\"2\",socket=\"peers\"\
             } 6\n",
            "hovercraft_node_requests_refused_total{group=\"7\",node=\"2\",reason=\"full\"} 3\n",
            "method_calls_total{group=\"7\",node=\"2\",method=\"email_us\"} 2\n",
            "method_execution_seconds_total{group=\"7\",node=\"2\",method=\"add\"} 1.5\n",
            "# TYPE hovercraft_disk_batches_waiting gauge\n",
            "hovercraft_node_is_leader{group=\"7\",node=\"2\"} 1\n",
        ] {
            assert!(text.contains(part), "{part} in\n{text}");
        }
        assert!(
            !text.contains("another_version") && !text.contains("received_bytes"),
            "{text}"
        );
    }

    #[test]
    fn the_end_of_a_name_becomes_a_label_and_label_values_are_escaped() {
        let value = |name: &str| CounterValue {
            name: name.to_owned(),
            value: 1,
        };
        let status = RoleStatus {
            role: "a\"b\\c\nd".to_owned(),
            counters: vec![value("socket.received_datagrams.127.0.0.1:7400")],
            ..RoleStatus::default()
        };
        let text = render_role(&status);
        let sample = "hovercraft_socket_received_datagrams_total{group=\"0\",role=\"a\\\"b\\\\c\\\
                      nd\",socket=\"127.0.0.1:7400\"} 1";
        assert_eq!(text.lines().last(), Some(sample));
    }
}
