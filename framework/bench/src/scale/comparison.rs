//! Compares the same cluster on several datapaths.

use hovercraft_commands::output::Table;
use serde::Serialize;

use super::bypass::RingShares;
use crate::spread::Spread;

#[derive(Clone, Copy, PartialEq, Debug, Default, Serialize)]
pub(super) struct Sample {
    #[serde(skip)]
    pub(super) rate: f64,
    /// CPU time per operation, summed over the nodes.
    pub(super) nodes_us: Option<f64>,
    /// The same, including the aggregator and load generator.
    pub(super) total_us: Option<f64>,
    pub(super) aggregator_packet_us: Option<f64>,
    pub(super) rings: RingShares,
}

#[derive(Clone, Copy, PartialEq, Debug, Serialize)]
struct Metric {
    value: Option<Spread>,
    /// Relative to the same cluster on the first datapath in the same round.
    ratio: Option<Spread>,
}

impl Metric {
    fn new(samples: &[Sample], reference: &[Sample], figure: fn(&Sample) -> Option<f64>) -> Self {
        let ratio = |(sample, reference)| {
            let value = figure(sample)?;
            let baseline = figure(reference).filter(|baseline| *baseline > 0.0)?;
            Some(value / baseline)
        };
        let ratios: Vec<f64> = samples.iter().zip(reference).filter_map(ratio).collect();
        Self {
            value: spread_of(samples, figure),
            ratio: Spread::of(&ratios),
        }
    }

    fn value_cell(self) -> String {
        cell(self.value, |value| format!("{:.2}", value.median))
    }

    fn ratio_cell(self) -> String {
        cell(self.ratio, |ratio| {
            format!(
                "{:.2} ({:.2} to {:.2})",
                ratio.median, ratio.least, ratio.most
            )
        })
    }
}

#[derive(Clone, Copy, PartialEq, Debug, Serialize)]
pub(super) struct Comparison {
    rate: Metric,
    nodes_us: Metric,
    total_us: Metric,
    aggregator_packet_us: Metric,
    ring_received: Option<Spread>,
    ring_transmitted: Option<Spread>,
    clients_ring_received: Option<Spread>,
}

impl Comparison {
    /// `reference` holds the first datapath's samples, if any. Both are in round order.
    pub(super) fn new(samples: &[Sample], reference: &[Sample]) -> Self {
        Self {
            rate: Metric::new(samples, reference, |run| Some(run.rate)),
            nodes_us: Metric::new(samples, reference, |run| run.nodes_us),
            total_us: Metric::new(samples, reference, |run| run.total_us),
            aggregator_packet_us: Metric::new(samples, reference, |run| run.aggregator_packet_us),
            ring_received: spread_of(samples, |run| Some(run.rings.nodes?.received)),
            ring_transmitted: spread_of(samples, |run| Some(run.rings.nodes?.transmitted)),
            clients_ring_received: spread_of(samples, |run| run.rings.clients_received),
        }
    }
}

/// Tabulates each system's costs, with ratios relative to the `baseline` datapath.
pub(super) fn table(baseline: &str, rows: &[(&str, Comparison)]) -> Table {
    let ratio_header = format!("x {baseline}");
    let rate_ratio_header = format!("replies/s x {baseline}");
    let has_aggregator = rows
        .iter()
        .any(|(_, row)| row.aggregator_packet_us.value.is_some());
    let mut header = vec![
        "system",
        &rate_ratio_header,
        "nodes µs/op",
        &ratio_header,
        "total µs/op",
        &ratio_header,
    ];
    header.extend(["rings: in", "out", "clients in"]);
    if has_aggregator {
        header.extend(["aggregator µs/packet", &ratio_header]);
    }

    let mut table = Table::new(&header);
    for (name, row) in rows {
        let mut cells = vec![(*name).to_owned(), row.rate.ratio_cell()];
        for figure in [row.nodes_us, row.total_us] {
            cells.extend([figure.value_cell(), figure.ratio_cell()]);
        }
        for share in [
            row.ring_received,
            row.ring_transmitted,
            row.clients_ring_received,
        ] {
            cells.push(cell(share, |share| {
                format!("{:.1} %", share.median * 100.0)
            }));
        }
        if has_aggregator {
            cells.extend([
                row.aggregator_packet_us.value_cell(),
                row.aggregator_packet_us.ratio_cell(),
            ]);
        }
        table.row(cells);
    }
    table
}

fn spread_of(samples: &[Sample], figure: fn(&Sample) -> Option<f64>) -> Option<Spread> {
    Spread::of(&samples.iter().filter_map(figure).collect::<Vec<_>>())
}

fn cell(spread: Option<Spread>, format: fn(Spread) -> String) -> String {
    spread.map_or_else(|| "-".to_owned(), format)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_values_of_the_same_round_are_divided() {
        let samples = |times: [Option<f64>; 4]| {
            times.map(|nodes_us| Sample {
                nodes_us,
                ..Sample::default()
            })
        };
        let reference = samples([Some(10.0), Some(20.0), None, Some(40.0)]);
        let own = samples([Some(5.0), Some(20.0), Some(1.0), Some(30.0)]);

        let comparison = Comparison::new(&own, &reference);
        assert_eq!(
            comparison.nodes_us.ratio,
            Some(Spread {
                median: 0.75,
                least: 0.5,
                most: 1.0
            })
        );
        assert_eq!(
            comparison.rate.ratio, None,
            "a rate of zero is no reference"
        );
    }
}
