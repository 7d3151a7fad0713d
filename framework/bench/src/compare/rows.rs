//! The result tables of a comparison, with one row per system.

use hovercraft_commands::output::{Table, group_digits};
use hovercraft_measure::statistics::median;
use serde::Serialize;

use crate::spread::Spread;
use crate::system::Traffic;
use crate::trial::{Trial, UNCERTAIN_FOOTNOTE, class_table, format_latency, select_reported};

/// One system's results across all rounds.
#[derive(Clone, Debug, Serialize)]
pub struct Row {
    pub(super) name: String,
    /// Replies per second.
    pub(super) rate: Spread,
    /// Rounds that passed all checks.
    pub(super) usable: usize,
    pub(super) rounds: usize,
    pub(super) uncertain: bool,
    /// Each percentile is the median over the usable rounds, or over all rounds if none is usable.
    pub(super) p50_us: Option<f64>,
    pub(super) p99_us: Option<f64>,
    pub(super) p999_us: Option<f64>,
    pub(super) leader_us: Option<Spread>,
    pub(super) busiest_us: Option<Spread>,
    pub(super) all_us: Option<Spread>,
    /// Packets in, packets out, bytes in and bytes out per operation.
    pub(super) leader: Option<[f64; 4]>,
    pub(super) all: Option<[f64; 4]>,
    /// Bytes per operation on the busiest link, in its busier direction.
    pub(super) busiest_link: Option<Spread>,
    pub(super) batch: Option<f64>,
    pub(super) appends: Option<f64>,
    pub(super) retransmissions: u64,
    pub(super) timed_out: u64,
    /// Elapsed time per operation with one client and everything on one core.
    pub(super) single_core_us: Option<Spread>,
    pub(super) single_core_all_us: Option<Spread>,
    pub(super) trials: Vec<Trial>,
    pub(super) single_core_trials: Vec<Trial>,
}

/// Builds every table that applies to `rows`.
pub(super) fn tables(rows: &[Row], baselines: &[(&str, Option<f64>)]) -> Vec<Table> {
    let mut tables = vec![client_table(rows)];
    tables.extend(class_table(
        "system",
        rows.iter().map(|row| (row.name.clone(), &row.trials[..])),
    ));
    tables.extend([cpu_table(rows, baselines), traffic_table(rows)]);

    let has_unreplicated = unreplicated_median(rows, |row| row.busiest_us).is_some();
    if rows.len() > 1 && has_unreplicated {
        tables.push(capacity_table(rows));
    }
    if rows.iter().any(|row| row.single_core_us.is_some()) {
        tables.push(single_core_table(rows));
    }
    tables
}

pub(super) fn uncertainty_note(rows: &[Row]) -> Option<String> {
    let mut lines = String::new();
    for row in rows {
        if row.uncertain
            && let Some(last) = row.trials.last()
        {
            lines += &format!("\n  {}, last round: {}", row.name, last.reasons.join("; "));
        }
    }

    if lines.is_empty() {
        return None;
    }
    Some(format!("{UNCERTAIN_FOOTNOTE}{lines}"))
}

fn client_table(rows: &[Row]) -> Table {
    let mut table = Table::new(&[
        "system",
        "replies/s",
        "range",
        "p50 µs",
        "p99 µs",
        "p99.9 µs",
        "usable",
        "timed out",
        "retransmitted",
    ]);

    for row in rows {
        let latency_cell = |us: Option<f64>| {
            us.map_or_else(|| "-".to_owned(), |us| format_latency(us, 1, row.uncertain))
        };
        let range = format!(
            "{} to {}",
            group_digits(row.rate.least as u64),
            group_digits(row.rate.most as u64)
        );
        table.row([
            row.name.clone(),
            group_digits(row.rate.median as u64),
            range,
            latency_cell(row.p50_us),
            latency_cell(row.p99_us),
            latency_cell(row.p999_us),
            format!("{}/{}", row.usable, row.rounds),
            row.timed_out.to_string(),
            row.retransmissions.to_string(),
        ]);
    }
    table
}

/// Tabulates CPU time per operation, also as a multiple of each baseline.
fn cpu_table(rows: &[Row], baselines: &[(&str, Option<f64>)]) -> Table {
    let baseline_headers: Vec<String> = baselines
        .iter()
        .flat_map(|(name, _)| [format!("busiest x {name}"), format!("all x {name}")])
        .collect();
    let mut header = vec![
        "CPU µs per operation",
        "leader",
        "busiest",
        "all",
        "busiest x unreplicated",
    ];
    header.extend(baseline_headers.iter().map(String::as_str));
    let mut table = Table::new(&header);

    let unreplicated_us = unreplicated_median(rows, |row| row.busiest_us);
    for row in rows {
        let cells = [
            row.name.clone(),
            format_spread(row.leader_us),
            format_spread(row.busiest_us),
            format_spread(row.all_us),
            format_ratio(row.busiest_us, unreplicated_us),
        ];
        let baseline_cells = baselines.iter().flat_map(|&(_, us)| {
            [
                format_ratio(row.busiest_us, us),
                format_ratio(row.all_us, us),
            ]
        });
        table.row(cells.into_iter().chain(baseline_cells));
    }
    table
}

fn traffic_table(rows: &[Row]) -> Table {
    let mut table = Table::new(&[
        "per operation",
        "leader: packets in",
        "out",
        "bytes in",
        "out",
        "all: packets in",
        "out",
        "bytes in",
        "out",
        "batch",
        "Appends",
    ]);

    for row in rows {
        let mut cells = vec![row.name.clone()];
        for traffic in [row.leader, row.all] {
            let values = traffic.map_or([None; 4], |values| values.map(Some));
            cells.extend(values.map(format_number));
        }
        cells.extend([format_number(row.batch), format_number(row.appends)]);
        table.row(cells);
    }
    table
}

/// Estimates capacity with a machine per node, where the busiest node is the bottleneck.
fn capacity_table(rows: &[Row]) -> Table {
    let mut table = Table::new(&["capacity, x unreplicated", "by CPU", "by link"]);
    let baseline_cpu = unreplicated_median(rows, |row| row.busiest_us);
    let baseline_link = unreplicated_median(rows, |row| row.busiest_link);
    let ratio = |baseline: Option<f64>, cost: Option<Spread>| {
        format_number(
            baseline
                .zip(cost)
                .map(|(baseline, cost)| baseline / cost.median),
        )
    };

    for row in rows {
        table.row([
            row.name.clone(),
            ratio(baseline_cpu, row.busiest_us),
            ratio(baseline_link, row.busiest_link),
        ]);
    }
    table
}

fn single_core_table(rows: &[Row]) -> Table {
    let mut table = Table::new(&[
        "one client, all on one core",
        "µs per operation",
        "CPU µs, all nodes",
        "x unreplicated",
    ]);

    let baseline = unreplicated_median(rows, |row| row.single_core_us);
    for row in rows {
        table.row([
            row.name.clone(),
            format_spread(row.single_core_us),
            format_spread(row.single_core_all_us),
            format_ratio(row.single_core_us, baseline),
        ]);
    }
    table
}

fn format_number(number: Option<f64>) -> String {
    number.map_or_else(|| "-".to_owned(), |number| format!("{number:.2}"))
}

fn format_spread(spread: Option<Spread>) -> String {
    match spread {
        Some(Spread {
            median,
            least,
            most,
        }) => format!("{median:.2} ({least:.2} to {most:.2})"),
        None => "-".to_owned(),
    }
}

fn unreplicated_median(rows: &[Row], value: fn(&Row) -> Option<Spread>) -> Option<f64> {
    let row = rows
        .iter()
        .find(|row| row.name.starts_with("unreplicated"))?;
    Some(value(row)?.median)
}

fn format_ratio(value: Option<Spread>, baseline: Option<f64>) -> String {
    format_number(
        value
            .zip(baseline)
            .map(|(value, baseline)| value.median / baseline),
    )
}

#[derive(Clone, Copy, PartialEq)]
enum Nodes {
    Leader,
    All,
}

/// Returns the selected nodes' traffic, or `None` if any didn't report it, because leaving a node
/// out would look like a gain.
fn traffic_of(trial: &Trial, nodes: Nodes) -> Option<Vec<Traffic>> {
    let traffic: Vec<Traffic> = trial
        .costs
        .iter()
        .flat_map(|costs| &costs.nodes)
        .filter(|node| nodes == Nodes::All || node.leads)
        .map(|node| node.traffic)
        .collect::<Option<_>>()?;
    if traffic.is_empty() {
        return None;
    }
    Some(traffic)
}

fn median_traffic(trials: &[Trial], nodes: Nodes) -> Option<[f64; 4]> {
    let totals = |trial: &Trial| {
        let traffic = traffic_of(trial, nodes)?;
        let sum = |value: fn(&Traffic) -> f64| traffic.iter().map(value).sum();
        Some([
            sum(|node| node.packets_in),
            sum(|node| node.packets_out),
            sum(|node| node.bytes_in),
            sum(|node| node.bytes_out),
        ])
    };
    let rounds: Vec<[f64; 4]> = trials.iter().filter_map(totals).collect();
    if rounds.is_empty() {
        return None;
    }

    Some(std::array::from_fn(|column| {
        let values: Vec<_> = rounds.iter().map(|round| round[column]).collect();
        median(&values)
    }))
}

impl Row {
    /// Summarizes a system's trials, one per round.
    pub(super) fn new(trials: Vec<Trial>, single_core_trials: Vec<Trial>) -> Self {
        let spread_over = |trials: &[Trial], value: fn(&Trial) -> Option<f64>| {
            Spread::of(&trials.iter().filter_map(value).collect::<Vec<_>>())
        };
        let across_rounds = |value| spread_over(&trials, value);
        let shown = select_reported(&trials);
        let uncertain = shown.is_uncertain;
        let median_latency = |value: fn(&Trial) -> f64| {
            let values: Vec<_> = shown.trials.iter().copied().map(value).collect();
            Some(Spread::of(&values)?.median)
        };

        Self {
            name: trials
                .first()
                .map_or_else(String::new, |trial| trial.system.clone()),
            rate: across_rounds(|trial| Some(trial.rate)).unwrap_or(Spread {
                median: 0.0,
                least: 0.0,
                most: 0.0,
            }),
            usable: trials.iter().filter(|trial| trial.usable).count(),
            rounds: trials.len(),
            uncertain,
            p50_us: median_latency(|trial| trial.latency.p50_us),
            p99_us: median_latency(|trial| trial.latency.p99_us),
            p999_us: median_latency(|trial| trial.latency.p999_us),
            leader_us: across_rounds(|trial| trial.costs.as_ref()?.leader_us),
            busiest_us: across_rounds(|trial| trial.costs.as_ref()?.busiest_us),
            all_us: across_rounds(|trial| trial.costs.as_ref()?.all_us),
            leader: median_traffic(&trials, Nodes::Leader),
            all: median_traffic(&trials, Nodes::All),
            busiest_link: across_rounds(|trial| {
                traffic_of(trial, Nodes::All)?
                    .iter()
                    .map(|node| node.bytes_in.max(node.bytes_out))
                    .reduce(f64::max)
            }),
            batch: across_rounds(|trial| trial.costs.as_ref()?.batch).map(|spread| spread.median),
            appends: across_rounds(|trial| trial.costs.as_ref()?.appends)
                .map(|spread| spread.median),
            retransmissions: trials
                .iter()
                .map(|trial| trial.client.retransmissions)
                .sum(),
            timed_out: trials.iter().map(|trial| trial.timed_out).sum(),
            single_core_us: spread_over(&single_core_trials, |trial| Some(1e6 / trial.rate)),
            single_core_all_us: spread_over(&single_core_trials, |trial| {
                trial.costs.as_ref()?.all_us
            }),
            trials,
            single_core_trials,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rows(rounds: &[(Option<f64>, bool)]) -> [Row; 1] {
        [Row::new(
            rounds
                .iter()
                .map(|&(us, usable)| Trial::with_latency(us, usable))
                .collect(),
            Vec::new(),
        )]
    }

    #[test]
    fn without_a_usable_round_the_latency_is_printed_as_uncertain() {
        let rows = rows(&[
            (Some(70.0), false),
            (None, false),
            (Some(90.0), false),
            (Some(80.0), false),
        ]);
        for table in &tables(&rows, &[])[..2] {
            assert_eq!(table.to_string().matches("~80.0").count(), 3, "{table}");
        }
        assert_eq!(
            uncertainty_note(&rows),
            Some(format!(
                "{UNCERTAIN_FOOTNOTE}\n  raft, last round: interval: too wide"
            ))
        );
    }

    #[test]
    fn a_usable_round_replaces_all_that_failed_a_check() {
        let rows = rows(&[
            (Some(900.0), false),
            (Some(70.0), true),
            (Some(800.0), false),
        ]);
        for table in &tables(&rows, &[])[..2] {
            assert_eq!(table.to_string().matches(" 70.0").count(), 3, "{table}");
        }
        assert_eq!(uncertainty_note(&rows), None);
    }

    #[test]
    fn rounds_without_replies_have_no_latency() {
        assert_eq!(rows(&[(None, false)])[0].p50_us, None);
    }
}
