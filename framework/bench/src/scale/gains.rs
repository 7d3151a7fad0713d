//! An experiment's results, with one row per system.

use hovercraft_commands::output::{Table, group_digits};
use hovercraft_core::config::Mode;
use serde::Serialize;

use super::comparison::{self, Comparison, Sample};
use super::cost::Cost;
use super::limit::{Bottleneck, Utilization, Warning};
use crate::chart::{self, ChartError, Labels};
use crate::datapaths::Datapaths;
use crate::spread::Spread;
use crate::system::GroupArgs;
use crate::trial::Trial;

/// The y axis label for charts of gains.
pub const GAIN_AXIS: &str = "replies per second, x one unreplicated server";

#[derive(Debug, Serialize)]
pub(super) struct Measurement {
    pub(super) utilization: Utilization,
    pub(super) cost: Option<Cost>,
    #[serde(flatten)]
    pub(super) sample: Sample,
    #[serde(flatten)]
    pub(super) trial: Trial,
}

/// All runs on one system.
#[derive(Debug, Serialize)]
pub struct Rounds {
    name: String,
    mode: &'static str,
    nodes: usize,
    datapaths: Datapaths,
    /// Replies per second in each round.
    rates: Vec<f64>,
    utilization: Utilization,
    cost: Option<Cost>,
    /// Operations that timed out, were refused or failed, over all rounds.
    unanswered: u64,
    trials: Vec<Measurement>,
}

/// The results of all systems. The first row is the unreplicated baseline.
#[derive(Debug, Serialize)]
pub struct Gains(Vec<Row>);

/// The result of one system.
#[derive(Debug, Serialize)]
pub struct Row {
    /// Replies per second.
    rate: Option<Spread>,
    /// The rate relative to the unreplicated server in the same round. `None` if that server never
    /// answered.
    gain: Option<Spread>,
    limit: Bottleneck,
    comparison: Comparison,
    #[serde(flatten)]
    rounds: Rounds,
}

impl Rounds {
    /// `trials` must be in round order.
    pub(super) fn new(group: GroupArgs, datapaths: Datapaths, trials: Vec<Measurement>) -> Self {
        let utilizations: Vec<_> = trials.iter().map(|run| run.utilization).collect();
        let costs: Vec<_> = trials.iter().filter_map(|run| run.cost).collect();

        Self {
            name: trials
                .first()
                .map_or_else(String::new, |run| run.trial.system.clone()),
            mode: Mode::from(group.mode).name(),
            nodes: group.nodes(),
            datapaths,
            rates: trials.iter().map(|run| run.trial.rate).collect(),
            utilization: Utilization::median(&utilizations),
            cost: Cost::median(&costs),
            unanswered: trials
                .iter()
                .map(|run| run.trial.timed_out + run.trial.refused + run.trial.failed)
                .sum(),
            trials,
        }
    }

    fn samples(&self) -> Vec<Sample> {
        self.trials.iter().map(|run| run.sample).collect()
    }

    fn is_variant_of(&self, other: &Self) -> bool {
        self.mode == other.mode && self.nodes == other.nodes && self.datapaths != other.datapaths
    }

    fn series_name(&self) -> String {
        if self.datapaths.is_default() {
            self.mode.to_owned()
        } else {
            format!("{}, {}", self.mode, self.datapaths)
        }
    }
}

impl Row {
    /// Name of the system.
    pub fn name(&self) -> &str {
        &self.rounds.name
    }

    /// Name of the replication mode.
    pub const fn mode(&self) -> &'static str {
        self.rounds.mode
    }

    /// Number of nodes.
    pub const fn nodes(&self) -> usize {
        self.rounds.nodes
    }

    /// Median throughput, as a multiple of the unreplicated server's.
    pub fn gain(&self) -> Option<f64> {
        self.gain.map(|gain| gain.median)
    }

    /// Median cost of an operation.
    pub const fn cost(&self) -> Option<Cost> {
        self.rounds.cost
    }
}

impl Gains {
    /// Compares all systems with the first, which is the unreplicated server.
    ///
    /// Ratios are taken within each round, because the speed of a shared machine drifts.
    pub fn new(systems: Vec<Rounds>) -> Self {
        let baseline_rates = systems
            .first()
            .map(|server| server.rates.clone())
            .unwrap_or_default();

        let mut rows: Vec<Row> = Vec::new();
        for rounds in systems {
            let gains: Vec<f64> = rounds
                .rates
                .iter()
                .zip(&baseline_rates)
                .filter(|(_, baseline)| **baseline > 0.0)
                .map(|(rate, baseline)| rate / baseline)
                .collect();

            // Datapaths are compared with the first row of the same cluster.
            let reference = match rows.iter().find(|row| row.rounds.is_variant_of(&rounds)) {
                Some(row) => row.rounds.samples(),
                None => Vec::new(),
            };
            rows.push(Row {
                rate: Spread::of(&rounds.rates),
                gain: Spread::of(&gains),
                limit: rounds.utilization.bottleneck(),
                comparison: Comparison::new(&rounds.samples(), &reference),
                rounds,
            });
        }
        Self(rows)
    }

    /// All rows, starting with the unreplicated server.
    pub fn rows(&self) -> &[Row] {
        &self.0
    }

    /// The rows of the replicated systems.
    pub fn clusters(&self) -> impl Iterator<Item = &Row> {
        self.0.iter().skip(1)
    }

    /// Whether `row`'s gain is unreliable because the nodes may not have been the bottleneck,
    /// either in its system or in the baseline.
    pub fn is_doubtful(&self, row: &Row) -> bool {
        let has_doubt = |row: &Row| row.limit.warning().is_some();
        self.0.first().is_some_and(has_doubt) || has_doubt(row)
    }

    pub(super) fn table(&self) -> Table {
        let header = [
            "system",
            "replies/s",
            "gain",
            "range",
            "limit",
            "cpu",
            "link",
            "generator",
            "machine",
            "unanswered",
        ];
        let mut table = Table::new(&header);
        let percent =
            |share: Option<f64>| or_dash(share.map(|share| format!("{:.0} %", share * 100.0)));

        for row in &self.0 {
            let utilization = row.rounds.utilization;
            table.row([
                row.rounds.name.clone(),
                or_dash(row.rate.map(|rate| group_digits(rate.median as u64))),
                or_dash(row.gain.map(|gain| format!("{:.2}", gain.median))),
                or_dash(
                    row.gain
                        .map(|gain| format!("{:.2} to {:.2}", gain.least, gain.most)),
                ),
                row.limit.name().to_owned(),
                percent(utilization.cpu),
                percent(utilization.link),
                percent(Some(utilization.generator)),
                percent(Some(utilization.machine)),
                group_digits(row.rounds.unanswered),
            ]);
        }
        table
    }

    pub(super) fn datapath_table(&self) -> Option<Table> {
        if self.clusters().all(|row| row.rounds.datapaths.is_default()) {
            return None;
        }
        let baseline = self.clusters().next()?.rounds.datapaths.to_string();
        let rows: Vec<_> = self
            .clusters()
            .map(|row| (row.name(), row.comparison))
            .collect();
        Some(comparison::table(&baseline, &rows))
    }

    /// Returns a warning for each system that may have run below its nodes' capacity.
    pub fn warnings(&self) -> Vec<String> {
        let warning = |(index, row): (usize, &Row)| {
            let Warning { cause, remedy } = row.limit.warning()?;
            let is_baseline = index == 0;
            let effect = if is_baseline {
                "all gains may be too high"
            } else {
                "its gain may be too low"
            };
            Some(format!(
                "{}: {cause}, so {effect}.\n  {remedy}",
                row.rounds.name
            ))
        };
        self.0.iter().enumerate().filter_map(warning).collect()
    }

    /// Plots gain against cluster size, with a bar per mode and datapath.
    pub(super) fn chart(&self, title: &str) -> Result<String, ChartError> {
        let (_, clusters) = self.0.split_first().ok_or(ChartError::Empty)?;
        let mut sizes: Vec<usize> = clusters.iter().map(|row| row.rounds.nodes).collect();
        sizes.sort_unstable();
        sizes.dedup();

        let mut series: Vec<(String, Vec<Option<f64>>)> = Vec::new();
        for name in clusters.iter().map(|row| row.rounds.series_name()) {
            if series.iter().any(|(existing, _)| *existing == name) {
                continue;
            }

            let gain_at_size = |nodes: &usize| {
                let row = clusters
                    .iter()
                    .find(|row| row.rounds.nodes == *nodes && row.rounds.series_name() == name)?;
                row.gain()
            };
            let gains = sizes.iter().map(gain_at_size).collect();
            series.push((name, gains));
        }

        // Mark doubtful gains, because a chart is often shown without its warnings.
        let label = |nodes: &usize| {
            let mut rows = clusters.iter().filter(|row| row.rounds.nodes == *nodes);
            let is_doubtful = rows.any(|row| self.is_doubtful(row));
            format!("{nodes}{}", doubt_mark(is_doubtful))
        };
        let groups: Vec<String> = sizes.iter().map(label).collect();
        let labels = Labels {
            title,
            x: nodes_axis(!self.warnings().is_empty()),
            y: GAIN_AXIS,
        };
        chart::bars(labels, &groups, &series)
    }
}

/// Returns the table cell's text, or a dash.
pub fn or_dash(cell: Option<String>) -> String {
    cell.unwrap_or_else(|| "-".to_owned())
}

/// Returns the asterisk that marks an unreliable gain, or an empty string.
pub const fn doubt_mark(is_doubtful: bool) -> &'static str {
    if is_doubtful { " *" } else { "" }
}

/// Returns the x axis label for charts by cluster size.
pub const fn nodes_axis(has_doubt_marks: bool) -> &'static str {
    if has_doubt_marks {
        "nodes (*: the nodes may not have been the limit)"
    } else {
        "nodes"
    }
}

/// Synthetic results for tests here and in `hovercraft-lab`.
#[doc(hidden)]
pub mod synthetic {
    use super::{Datapaths, Rounds, Utilization};

    pub const SATURATED: Utilization = Utilization {
        cpu: Some(1.0),
        link: None,
        generator: 0.3,
        machine: 0.5,
    };

    pub fn rounds(nodes: usize, rates: &[f64], utilization: Utilization) -> Rounds {
        Rounds {
            name: format!("N = {nodes}"),
            mode: "raft",
            nodes,
            datapaths: Datapaths::default(),
            rates: rates.to_vec(),
            utilization,
            cost: None,
            unanswered: 0,
            trials: Vec::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use hovercraft_commands::args::{DurabilityArg, ModeArg};

    use super::synthetic::{SATURATED, rounds};
    use super::*;
    use crate::datapaths::{RingShare, register_fake_xdp};
    use crate::scale::bypass::RingShares;

    /// A single run that costs `nodes_us` per operation.
    fn on_datapath(nodes: u16, datapaths: &str, nodes_us: f64, rings: RingShares) -> Rounds {
        let trial = Trial {
            system: format!("N = {nodes}, {datapaths}"),
            ..Trial::with_latency(Some(1.0), true)
        };
        let sample = Sample {
            rate: trial.rate,
            nodes_us: Some(nodes_us),
            rings,
            ..Sample::default()
        };
        let run = Measurement {
            utilization: SATURATED,
            cost: None,
            sample,
            trial,
        };
        Rounds::new(
            GroupArgs::new(ModeArg::Raft, nodes, DurabilityArg::Memory),
            datapaths.parse().unwrap(),
            vec![run],
        )
    }

    #[test]
    fn each_cluster_is_compared_with_itself_on_the_first_datapath() {
        register_fake_xdp();
        let rings = RingShares {
            nodes: Some(RingShare {
                received: 1.0,
                transmitted: 0.25,
            }),
            ..RingShares::default()
        };
        let gains = Gains::new(vec![
            rounds(1, &[500.0], SATURATED),
            on_datapath(3, "portable", 10.0, RingShares::default()),
            on_datapath(3, "xdp", 5.0, rings),
            on_datapath(3, "xdp:portable", 7.5, rings),
            on_datapath(5, "portable", 40.0, RingShares::default()),
            on_datapath(5, "xdp", 10.0, rings),
        ]);

        let json = serde_json::to_value(&gains).unwrap();
        let ratios = [1, 2, 3, 4, 5]
            .map(|row| json[row]["comparison"]["nodes_us"]["ratio"]["median"].as_f64());
        assert_eq!(ratios, [None, Some(0.5), Some(0.75), None, Some(0.25)]);
        assert_eq!(
            json[3]["datapaths"],
            serde_json::json!({ "servers": "xdp", "clients": "portable" })
        );

        let table = gains
            .datapath_table()
            .expect("datapaths were chosen")
            .to_string();
        let row = table
            .lines()
            .find(|line| line.contains("xdp:portable"))
            .expect("each cluster has a row");
        assert!(
            ["7.50", "0.75 (0.75 to 0.75)", "100.0 %", "25.0 %"]
                .iter()
                .all(|cell| row.contains(cell)),
            "{table}"
        );
        assert!(
            table.contains("x portable") && !table.contains("aggregator"),
            "{table}"
        );

        let chart = gains.chart("title").expect("the chart has data");
        assert!(chart.contains("raft, portable") && chart.contains("raft, xdp:portable"));
    }

    #[test]
    fn the_gain_is_the_median_of_the_ratios_within_each_round() {
        let gains = Gains::new(vec![
            rounds(1, &[10.0, 20.0, 40.0], SATURATED),
            rounds(3, &[30.0, 20.0, 80.0], SATURATED),
        ]);
        assert_eq!(
            gains.0[0].gain,
            Some(Spread {
                median: 1.0,
                least: 1.0,
                most: 1.0
            })
        );
        assert_eq!(
            gains.0[1].gain,
            Some(Spread {
                median: 2.0,
                least: 1.0,
                most: 3.0
            })
        );
        assert!(gains.warnings().is_empty() && gains.datapath_table().is_none());
        assert!(
            !gains
                .chart("title")
                .expect("the chart has data")
                .contains('*')
        );
    }

    #[test]
    fn a_round_in_which_the_server_answered_nothing_gives_no_gain() {
        let gain = |server| {
            Gains::new(vec![
                rounds(1, server, SATURATED),
                rounds(3, &[8.0, 6.0], SATURATED),
            ])
            .0[1]
                .gain
        };
        assert_eq!(
            gain(&[0.0, 2.0]),
            Some(Spread {
                median: 3.0,
                least: 3.0,
                most: 3.0
            })
        );
        assert_eq!(gain(&[0.0, 0.0]), None);
    }

    #[test]
    fn a_limited_cluster_is_marked_and_its_gain_may_be_too_low() {
        let limited = Utilization {
            machine: 1.0,
            ..SATURATED
        };
        let gains = Gains::new(vec![
            rounds(1, &[1.0], SATURATED),
            rounds(3, &[2.0], SATURATED),
            rounds(5, &[3.0], limited),
        ]);
        let [warning] = &gains.warnings()[..] else {
            panic!("{:?}", gains.warnings())
        };
        assert!(
            warning.starts_with("N = 5: this machine was the limit, so its gain may be too low"),
            "{warning}"
        );
        let chart = gains.chart("title").expect("the chart has data");
        assert!(chart.contains("5 *") && !chart.contains("3 *"));
    }

    #[test]
    fn a_limited_server_makes_all_gains_doubtful() {
        let limited = Utilization {
            generator: 1.0,
            ..SATURATED
        };
        let gains = Gains::new(vec![
            rounds(1, &[1.0], limited),
            rounds(3, &[2.0], SATURATED),
        ]);
        assert!(
            gains.warnings()[0]
                .contains("the load generator was the limit, so all gains may be too high")
        );
        assert!(
            gains
                .chart("title")
                .expect("the chart has data")
                .contains("3 *")
        );
    }
}
