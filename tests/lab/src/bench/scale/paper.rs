//! `bench scale --paper`: reproduces the [published](super::published) experiments and compares the
//! gains.

use hovercraft_bench::chart::{self, ChartError, Labels};
use hovercraft_bench::load::LoadArgs;
use hovercraft_bench::scale::Report;
use hovercraft_bench::scale::cost::Cost;
use hovercraft_bench::scale::experiment::Experiment;
use hovercraft_bench::scale::gains::{GAIN_AXIS, Gains, Row, doubt_mark, or_dash};
use hovercraft_bench::system::GroupArgs;
use hovercraft_commands::args::DurabilityArg;
use hovercraft_commands::output::{Failure, Table, group_digits, tell};
use hovercraft_commands::processes::Events;
use serde::Serialize;
use serde_json::json;

use super::estimate::Estimate;
use super::published::{EXPERIMENTS, Point, Published, Source};

/// Relative difference from the paper's gain above which a result is flagged.
const DIFFERENCE_MAX: f64 = 0.2;
const LINKS_GBIT: [u32; 2] = [10, 100];

/// One system in one experiment, as published and as measured here.
#[derive(Debug, Serialize)]
struct Comparison {
    figure: u8,
    load: &'static str,
    system: String,
    is_server: bool,
    source: Source,
    /// Replies per second in the paper.
    paper_rate: f64,
    paper_gain: f64,
    /// Throughput relative to the unreplicated server, or `None` if that sent no replies.
    gain: Option<f64>,
    /// `(gain - paper_gain) / paper_gain`.
    difference: Option<f64>,
    /// Whether the difference exceeds [`DIFFERENCE_MAX`].
    differs: bool,
    /// Whether something other than the nodes may have limited this system or the unreplicated
    /// server.
    is_doubtful: bool,
    cost: Option<Cost>,
    /// One for each of [`LINKS_GBIT`].
    estimates: Option<[Estimate; 2]>,
    /// `estimates` relative to the unreplicated server's.
    estimated_gains: Option<[f64; 2]>,
}

/// Reproduces `figures`, or all figures if it's empty. `base` holds the command-line options.
pub(super) fn run(figures: &[u8], base: &Experiment, events: &Events) -> Result<Report, Failure> {
    let chosen = select(figures);
    let experiments = chosen
        .iter()
        .map(|published| experiment(published, base))
        .collect::<Result<Vec<_>, _>>()?;

    let mut texts = Vec::new();
    let mut details = Vec::new();
    let mut comparisons = Vec::new();
    for (number, (published, experiment)) in chosen.iter().zip(&experiments).enumerate() {
        let Published {
            figure,
            preset,
            deviation,
            ..
        } = published;
        tell(format_args!(
            "experiment {} of {}: figure {figure}, {}",
            number + 1,
            chosen.len(),
            preset.name
        ));

        let gains = experiment.run(events)?;
        texts.push(format!(
            "Figure {figure}. {deviation}\n{}",
            experiment.text(&gains)
        ));
        details.push(json!({
            "figure": figure,
            "deviation": deviation,
            "experiment": experiment.json(&gains),
        }));
        comparisons.extend(compare(published, &gains));
    }

    texts.push(format!(
        "Gains over one unreplicated server, at the highest rate.\n~: read off a graph, at a p99 \
         of 500 µs. *: the nodes may not have been the limit. !: differs by more than {:.0} \
         %.\n\n{}",
        DIFFERENCE_MAX * 100.0,
        gain_table(&comparisons)
    ));
    texts.push(format!(
        "ESTIMATE, not a measurement: replies/s, gain and limit with a core for each thread. It \
         assumes that an\noperation costs the busiest thread and the busiest link as much as in \
         this run.\n\n{}",
        estimate_table(&comparisons)
    ));
    let json = json!({ "comparisons": comparisons, "experiments": details });
    Ok(Report {
        name: "paper",
        text: texts.join("\n\n"),
        json,
        chart: plot(&comparisons),
    })
}

fn select(figures: &[u8]) -> Vec<&'static Published> {
    EXPERIMENTS
        .iter()
        .filter(|published| figures.is_empty() || figures.contains(&published.figure))
        .collect()
}

fn experiment(published: &Published, base: &Experiment) -> Result<Experiment, Failure> {
    let cluster = |point: &Point| {
        GroupArgs::new(point.mode, point.nodes, DurabilityArg::Memory)
            .with_replier_choice(point.replier_choice)
    };
    let clusters = published.points.iter().map(cluster).collect();
    let load = LoadArgs {
        as_in_paper: true,
        ..base.load.clone()
    };
    published.preset.experiment(&Experiment {
        clusters,
        load,
        ..base.clone()
    })
}

/// Pairs each measured system with its rate in the paper. The unreplicated server comes first.
fn compare(published: &Published, gains: &Gains) -> Vec<Comparison> {
    let estimate = |row: &Row| {
        row.cost()
            .map(|cost| LINKS_GBIT.map(|gbit| Estimate::new(cost, gbit)))
    };
    let server = gains.rows().first().and_then(estimate);
    let rates = [published.server_rate]
        .into_iter()
        .chain(published.points.iter().map(|point| point.rate));

    let comparison = |(index, (row, rate)): (usize, (&Row, f64))| {
        let paper_gain = rate / published.server_rate;
        let estimates = estimate(row);
        let difference = row.gain().map(|gain| (gain - paper_gain) / paper_gain);
        Comparison {
            figure: published.figure,
            load: published.preset.name,
            system: row.name().to_owned(),
            is_server: index == 0,
            source: published.source,
            paper_rate: rate * 1000.0,
            paper_gain,
            gain: row.gain(),
            difference,
            differs: difference.is_some_and(|difference| difference.abs() > DIFFERENCE_MAX),
            is_doubtful: gains.is_doubtful(row),
            cost: row.cost(),
            estimates,
            estimated_gains: estimates
                .zip(server)
                .map(|(own, server)| [0, 1].map(|at| own[at].rate / server[at].rate)),
        }
    };

    gains
        .rows()
        .iter()
        .zip(rates)
        .enumerate()
        .map(comparison)
        .collect()
}

impl Comparison {
    /// Returns the leading cells of this comparison's row in either table.
    fn names(&self) -> [String; 3] {
        [
            self.figure.to_string(),
            self.load.to_owned(),
            self.system.clone(),
        ]
    }

    fn source_mark(&self) -> &'static str {
        if self.source == Source::Graph {
            "~"
        } else {
            ""
        }
    }

    fn difference_mark(&self) -> &'static str {
        if self.differs { " !" } else { "" }
    }
}

fn gain_table(comparisons: &[Comparison]) -> Table {
    let mut table = Table::new(&[
        "figure",
        "load",
        "system",
        "paper",
        "measured",
        "difference",
    ]);
    for row in comparisons.iter().filter(|row| !row.is_server) {
        let paper = format!("{}{:.2}", row.source_mark(), row.paper_gain);
        let measured = row
            .gain
            .map(|gain| format!("{gain:.2}{}", doubt_mark(row.is_doubtful)));
        let difference = row
            .difference
            .map(|share| format!("{:+.0} %{}", share * 100.0, row.difference_mark()));
        let cells = [paper, or_dash(measured), or_dash(difference)];
        table.row(row.names().into_iter().chain(cells));
    }
    table
}

fn estimate_table(comparisons: &[Comparison]) -> Table {
    let [slow, fast] = LINKS_GBIT.map(|gbit| format!("estimate, {gbit} Gbit/s"));
    let mut table = Table::new(&[
        "figure",
        "load",
        "system",
        "thread µs",
        "link B",
        "paper",
        &slow,
        &fast,
    ]);
    for row in comparisons {
        let estimate = |link: usize| {
            let Estimate { rate, limit, .. } = row.estimates?[link];
            let gain = row.estimated_gains?[link];
            Some(format!(
                "{} k, {gain:.1} x, {}",
                group_digits((rate / 1000.0).round() as u64),
                limit.name()
            ))
        };
        table.row(row.names().into_iter().chain([
            or_dash(row.cost.map(|cost| format!("{:.1}", cost.thread_us))),
            or_dash(row.cost.map(|cost| format!("{:.0}", cost.link_bytes))),
            format!("{}{:.0} k", row.source_mark(), row.paper_rate / 1000.0),
            or_dash(estimate(0)),
            or_dash(estimate(1)),
        ]));
    }
    table
}

fn plot(comparisons: &[Comparison]) -> Result<String, ChartError> {
    let rows = || comparisons.iter().filter(|row| !row.is_server);
    let name = |row: &Comparison| {
        let doubt = doubt_mark(row.is_doubtful);
        let difference = row.difference_mark();
        format!(
            "fig. {}, {}: {}{doubt}{difference}",
            row.figure, row.load, row.system
        )
    };
    let series = [
        (
            "paper".to_owned(),
            rows().map(|row| Some(row.paper_gain)).collect(),
        ),
        ("measured".to_owned(), rows().map(|row| row.gain).collect()),
    ];

    let y = format!(
        "!: differs by more than {:.0} %{}",
        DIFFERENCE_MAX * 100.0,
        if rows().any(|row| row.is_doubtful) {
            "; *: the nodes may not have been the limit"
        } else {
            ""
        }
    );
    let labels = Labels {
        title: "Gains in the paper and on the testbed",
        x: GAIN_AXIS,
        y: &y,
    };
    chart::horizontal_bars(labels, &rows().map(name).collect::<Vec<_>>(), &series)
}

#[cfg(test)]
mod tests {
    use hovercraft_bench::scale::gains::synthetic::{SATURATED, rounds};

    use super::*;

    #[test]
    fn each_figure_can_be_selected_and_the_default_is_all() {
        let figures = |chosen| {
            select(chosen)
                .iter()
                .map(|published| published.figure)
                .collect::<Vec<_>>()
        };
        assert_eq!(figures(&[]), [7, 8, 8, 9, 10, 11, 12, 13]);
        assert_eq!(figures(&[13, 8, 13]), [8, 8, 13]);
    }

    #[test]
    fn a_difference_above_a_fifth_is_flagged_in_both_directions() {
        // The gains of figure 12 are 1.6 and 2.
        let flags = |two: f64, three: f64| {
            let systems = [(1, 100.0), (2, two), (3, three)]
                .map(|(nodes, rate)| rounds(nodes, &[rate], SATURATED));
            let comparisons = compare(select(&[12])[0], &Gains::new(systems.into()));
            let flags: Vec<bool> = comparisons.iter().map(|row| row.differs).collect();
            let count = flags.iter().filter(|differs| **differs).count();
            assert_eq!(
                gain_table(&comparisons).to_string().matches('!').count(),
                count
            );
            flags
        };
        assert_eq!(flags(129.0, 239.0), [false, false, false]);
        assert_eq!(flags(127.0, 241.0), [false, true, true]);
    }

    #[test]
    fn a_server_without_replies_gives_neither_differences_nor_estimates() {
        let gains = Gains::new(vec![
            rounds(1, &[0.0], SATURATED),
            rounds(2, &[5.0], SATURATED),
        ]);
        let comparisons = compare(select(&[12])[0], &gains);
        assert!(
            comparisons
                .iter()
                .all(|row| row.difference.is_none() && row.estimated_gains.is_none())
        );
    }
}
