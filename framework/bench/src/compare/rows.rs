//! Results of a comparison: one row per system, and the tables that show them.

use hovercraft_commands::output::{Table, grouped};
use hovercraft_measure::statistics::median;
use serde::Serialize;

use crate::spread::Spread;
use crate::system::Traffic;
use crate::trial::{Trial, UNCERTAIN, class_table, marked, shown};

/// Results of all rounds of one system.
#[derive(Clone, Debug, Serialize)]
pub struct Row {
    pub(super) name: String,
    /// Replies per second.
    pub(super) rate: Spread,
    /// Number of rounds that passed all statistical checks, so that their percentiles are valid.
    pub(super) usable: usize,
    pub(super) rounds: usize,
    /// Whether every round failed a statistical check, so that the percentiles are uncertain.
    pub(super) uncertain: bool,
    /// Median of the p50 latencies of the usable rounds, or else of all rounds, in µs. The other
    /// percentiles follow the same rule.
    pub(super) p50_us: Option<f64>,
    pub(super) p99_us: Option<f64>,
    pub(super) p999_us: Option<f64>,
    pub(super) leader_us: Option<Spread>,
    pub(super) busiest_us: Option<Spread>,
    pub(super) all_us: Option<Spread>,
    /// Per operation at the leader: packets in and out, bytes in and out.
    pub(super) leader: Option<[f64; 4]>,
    /// Per operation at all nodes together: packets in and out, bytes in and out.
    pub(super) all: Option<[f64; 4]>,
    /// Bytes per operation in the busier direction of the node with the most traffic.
    pub(super) busiest_link: Option<Spread>,
    pub(super) batch: Option<f64>,
    pub(super) appends: Option<f64>,
    pub(super) retransmissions: u64,
    pub(super) timed_out: u64,
    /// Elapsed time per operation in µs, in the run with one client and all processes on one core.
    pub(super) single_core_us: Option<Spread>,
    pub(super) single_core_all_us: Option<Spread>,
    pub(super) trials: Vec<Trial>,
    pub(super) single_core_trials: Vec<Trial>,
}

/// Returns all tables of the comparison. `baselines` are the reference processor times from
/// [`Extras`](super::Extras).
pub(super) fn tables(rows: &[Row], baselines: &[(&str, Option<f64>)]) -> Vec<Table> {
    let mut tables = vec![service(rows)];
    tables.extend(class_table(
        "system",
        rows.iter().map(|row| (row.name.clone(), &row.trials[..])),
    ));
    tables.extend([processors(rows, baselines), traffic(rows)]);
    if rows.len() > 1 && unreplicated(rows, |row| row.busiest_us).is_some() {
        tables.push(capacity(rows));
    }
    if rows.iter().any(|row| row.single_core_us.is_some()) {
        tables.push(lone(rows));
    }
    tables
}

/// Says why the latencies of some rows are uncertain. `None` if all rows have a usable round.
pub(super) fn doubts(rows: &[Row]) -> Option<String> {
    let of_row = |row: &Row| {
        Some(format!(
            "\n  {}, last round: {}",
            row.name,
            row.trials.last()?.reasons.join("; ")
        ))
    };
    let lines: String = rows
        .iter()
        .filter(|row| row.uncertain)
        .filter_map(of_row)
        .collect();
    (!lines.is_empty()).then(|| format!("{UNCERTAIN}{lines}"))
}

/// Table of the results that clients observe: throughput, latency, timeouts and retransmissions.
fn service(rows: &[Row]) -> Table {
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
        let us =
            |us: Option<f64>| us.map_or_else(|| "-".to_owned(), |us| marked(us, 1, row.uncertain));
        let range = format!(
            "{} to {}",
            grouped(row.rate.least as u64),
            grouped(row.rate.most as u64)
        );
        table.row([
            row.name.clone(),
            grouped(row.rate.median as u64),
            range,
            us(row.p50_us),
            us(row.p99_us),
            us(row.p999_us),
            format!("{}/{}", row.usable, row.rounds),
            row.timed_out.to_string(),
            row.retransmissions.to_string(),
        ]);
    }
    table
}

fn processors(rows: &[Row], baselines: &[(&str, Option<f64>)]) -> Table {
    let multiples: Vec<String> = baselines
        .iter()
        .flat_map(|(name, _)| [format!("busiest x {name}"), format!("all x {name}")])
        .collect();
    let mut head = vec![
        "processor µs per operation",
        "leader",
        "busiest",
        "all",
        "busiest x unreplicated",
    ];
    head.extend(multiples.iter().map(String::as_str));
    let mut table = Table::new(&head);
    let alone = unreplicated(rows, |row| row.busiest_us);
    for row in rows {
        let own = [
            row.name.clone(),
            spread(row.leader_us),
            spread(row.busiest_us),
            spread(row.all_us),
            times(row.busiest_us, alone),
        ];
        let multiples = baselines
            .iter()
            .flat_map(|&(_, us)| [times(row.busiest_us, us), times(row.all_us, us)]);
        table.row(own.into_iter().chain(multiples));
    }
    table
}

fn traffic(rows: &[Row]) -> Table {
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
        let traffic = [row.leader, row.all]
            .map(|traffic| traffic.map(|it| it.map(Some)).unwrap_or([None; 4]));
        let cells = traffic.iter().flatten().map(|it| number(*it));
        table.row(
            [row.name.clone()]
                .into_iter()
                .chain(cells)
                .chain([number(row.batch), number(row.appends)]),
        );
    }
    table
}

/// Table of the capacity if every node has a machine of its own: the busiest node is the
/// bottleneck.
fn capacity(rows: &[Row]) -> Table {
    let mut table = Table::new(&["capacity, x unreplicated", "by processor", "by link"]);
    let processor = unreplicated(rows, |row| row.busiest_us);
    let link = unreplicated(rows, |row| row.busiest_link);
    let by = |one: Option<f64>, own: Option<Spread>| {
        number(one.zip(own).map(|(one, own)| one / own.median))
    };
    for row in rows {
        table.row([
            row.name.clone(),
            by(processor, row.busiest_us),
            by(link, row.busiest_link),
        ]);
    }
    table
}

fn lone(rows: &[Row]) -> Table {
    let mut table = Table::new(&[
        "one client, all on one core",
        "µs per operation",
        "processor µs, all nodes",
        "x unreplicated",
    ]);
    let alone = unreplicated(rows, |row| row.single_core_us);
    for row in rows {
        let cells = [
            spread(row.single_core_us),
            spread(row.single_core_all_us),
            times(row.single_core_us, alone),
        ];
        table.row([row.name.clone()].into_iter().chain(cells));
    }
    table
}

fn number(number: Option<f64>) -> String {
    number.map_or_else(|| "-".to_owned(), |number| format!("{number:.2}"))
}

fn spread(spread: Option<Spread>) -> String {
    spread.map_or_else(
        || "-".to_owned(),
        |it| format!("{:.2} ({:.2} to {:.2})", it.median, it.least, it.most),
    )
}

/// Median of `value` of the unreplicated system, if it is one of the rows.
fn unreplicated(rows: &[Row], value: fn(&Row) -> Option<Spread>) -> Option<f64> {
    rows.iter()
        .find(|row| row.name.starts_with("unreplicated"))
        .and_then(value)
        .map(|it| it.median)
}

/// Formats the median of `value` as a multiple of `by`, or a dash if either is missing.
fn times(value: Option<Spread>, by: Option<f64>) -> String {
    value.zip(by).map_or_else(
        || "-".to_owned(),
        |(value, by)| format!("{:.2}", value.median / by),
    )
}

/// Traffic of each node, or of the leader alone. `None` if any node did not report its counters: a
/// sum without that node would look like a gain.
fn traffic_of(trial: &Trial, only_leader: bool) -> Option<Vec<Traffic>> {
    let nodes = trial
        .costs
        .iter()
        .flat_map(|costs| &costs.nodes)
        .filter(|node| !only_leader || node.leads);
    nodes
        .map(|node| node.traffic)
        .collect::<Option<Vec<_>>>()
        .filter(|each| !each.is_empty())
}

impl Row {
    /// Summarizes the trials of one system.
    pub(super) fn new(trials: Vec<Trial>, single_core_trials: Vec<Trial>) -> Self {
        let spread = |trials: &[Trial], value: fn(&Trial) -> Option<f64>| {
            Spread::of(&trials.iter().filter_map(value).collect::<Vec<_>>())
        };
        let all = |value| spread(&trials, value);
        let (shown, uncertain) = shown(&trials);
        let percentile = |value: fn(&Trial) -> f64| {
            Spread::of(&shown.iter().copied().map(value).collect::<Vec<_>>()).map(|it| it.median)
        };
        let traffic = |of_leader: bool| {
            let of = |trial: &Trial| {
                let each = traffic_of(trial, of_leader)?;
                let sum = |value: fn(&Traffic) -> f64| each.iter().map(value).sum();
                Some([
                    sum(|it| it.packets_in),
                    sum(|it| it.packets_out),
                    sum(|it| it.bytes_in),
                    sum(|it| it.bytes_out),
                ])
            };
            let found: Vec<[f64; 4]> = trials.iter().filter_map(of).collect();
            (!found.is_empty()).then(|| {
                std::array::from_fn(|at| median(&found.iter().map(|it| it[at]).collect::<Vec<_>>()))
            })
        };
        Self {
            name: trials
                .first()
                .map_or_else(String::new, |trial| trial.system.clone()),
            rate: all(|trial| Some(trial.rate)).unwrap_or(Spread {
                median: 0.0,
                least: 0.0,
                most: 0.0,
            }),
            usable: trials.iter().filter(|trial| trial.usable).count(),
            rounds: trials.len(),
            uncertain,
            p50_us: percentile(|trial| trial.latency.p50_us),
            p99_us: percentile(|trial| trial.latency.p99_us),
            p999_us: percentile(|trial| trial.latency.p999_us),
            leader_us: all(|trial| trial.costs.as_ref()?.leader_us),
            busiest_us: all(|trial| trial.costs.as_ref()?.busiest_us),
            all_us: all(|trial| trial.costs.as_ref()?.all_us),
            leader: traffic(true),
            all: traffic(false),
            busiest_link: all(|trial| {
                let each = traffic_of(trial, false)?;
                each.iter()
                    .map(|it| it.bytes_in.max(it.bytes_out))
                    .reduce(f64::max)
            }),
            batch: all(|trial| trial.costs.as_ref()?.batch).map(|it| it.median),
            appends: all(|trial| trial.costs.as_ref()?.appends).map(|it| it.median),
            retransmissions: trials
                .iter()
                .map(|trial| trial.client.retransmissions)
                .sum(),
            timed_out: trials.iter().map(|trial| trial.timed_out).sum(),
            single_core_us: spread(&single_core_trials, |trial| Some(1e6 / trial.rate)),
            single_core_all_us: spread(&single_core_trials, |trial| trial.costs.as_ref()?.all_us),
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
            doubts(&rows),
            Some(format!(
                "{UNCERTAIN}\n  raft, last round: interval: too wide"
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
        assert_eq!(doubts(&rows), None);
    }

    #[test]
    fn rounds_without_replies_have_no_latency() {
        assert_eq!(rows(&[(None, false)])[0].p50_us, None);
    }
}
