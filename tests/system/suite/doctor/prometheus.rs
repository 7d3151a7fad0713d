//! Evaluates the shipped alert rules against real metrics.
//!
//! Alerts take minutes to fire, which is too long for a test. We therefore extrapolate two scrapes
//! over 15 minutes of `promtool`'s virtual time: counters keep their measured rates, and gauges
//! their values.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::process::Command;

use hovercraft_config::{ClusterConfig, NodeEntry};
use r2p2_udp::wall_time;
use serde_json::json;

use crate::metrics::try_metrics;

const RULES: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../../deploy/prometheus/alerts.yml"
);
/// Suffixes of metrics that increase monotonically.
const GROWING: [&str; 4] = ["_total", "_bucket", "_count", "_log_last_index"];

/// Maps each series to its timestamp and value.
pub(super) type Scrape = BTreeMap<String, (f64, f64)>;

pub(super) fn scrape(config: &ClusterConfig) -> Scrape {
    let of_node = |entry: &NodeEntry| {
        let time = wall_time() as f64 / 1e6;
        let text = try_metrics(entry.metrics.expect("the node has metrics"));
        let text = text.map_or_else(|_| "up{} 0".to_owned(), |text| text + "up{} 1");
        let labels = format!("{{job=\"hovercraft\",instance=\"n{}\",", entry.id);
        let samples = text
            .lines()
            .filter(|line| !line.starts_with('#'))
            .map(|line| line.rsplit_once(' ').unwrap());
        samples
            .map(|(series, value)| (series.replace('{', &labels), (time, value.parse().unwrap())))
            .collect::<Scrape>()
    };
    config.nodes.iter().flat_map(of_node).collect()
}

/// Returns the alerts that would fire if the trend between the two scrapes continued.
pub(super) fn firing(before: &Scrape, after: &Scrape, directory: &Path) -> BTreeSet<String> {
    let rules = fs::read_to_string(RULES).expect("the rules can be read");
    let used = after.iter().filter(|(series, _)| {
        series
            .split('{')
            .next()
            .is_some_and(|name| rules.contains(name))
    });
    let series = used.map(|(series, &(time, value))| {
        let name = series.split('{').next().unwrap_or_default();
        let (first, per_second) = match before.get(series) {
            // Virtual time starts at 0.
            _ if name == "hovercraft_process_time_seconds" => (value - time, 1.0),
            Some((earlier, old)) if GROWING.iter().any(|end| name.ends_with(end)) => {
                (value, (value - old).max(0.0) / (time - earlier))
            }
            _ => (value, 0.0),
        };
        json!({ "series": series, "values": format!("{first}+{}x15", per_second * 60.0) })
    });

    // Expecting no alerts makes `promtool` list the ones that fire.
    let query = json!({ "expr": "ALERTS{alertstate=\"firing\"}", "eval_time": "15m" });
    let series: Vec<_> = series.collect();
    let test = json!({ "interval": "1m", "input_series": series, "promql_expr_test": [query] });
    let file = directory.join("alerts.test.yml");
    fs::write(
        &file,
        json!({ "rule_files": [RULES], "tests": [test] }).to_string(),
    )
    .unwrap();

    let output = Command::new("promtool")
        .args(["test", "rules"])
        .arg(file)
        .output()
        .expect("promtool starts");
    let text = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    let names = text
        .split("alertname=\"Hovercraft")
        .skip(1)
        .filter_map(|rest| rest.split('"').next());
    let names: BTreeSet<String> = names.map(str::to_owned).collect();
    assert_eq!(output.status.success(), names.is_empty(), "{text}");
    eprintln!("alerts: {names:?}");
    names
}
