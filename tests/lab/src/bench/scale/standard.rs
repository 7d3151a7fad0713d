//! `bench scale --standard`: four loads that show when more nodes help, and when they don't.

use hovercraft_bench::chart::{self, ChartError, Labels, Line};
use hovercraft_bench::scale::Report;
use hovercraft_bench::scale::experiment::Experiment;
use hovercraft_bench::scale::gains::{GAIN_AXIS, Gains, doubt_mark, nodes_axis};
use hovercraft_commands::output::{Failure, tell};
use hovercraft_commands::processes::Events;
use serde_json::{Value, json};

use super::preset::{LONG_REPLIES, Preset, SHORT_WRITES};

static LOADS: [Preset; 4] = [
    Preset::mostly_reads("100 µs, 95 % reads", 100.0),
    Preset::mostly_reads("10 µs, 95 % reads", 10.0),
    LONG_REPLIES,
    SHORT_WRITES,
];

/// Measures each standard load on `base`'s clusters.
pub(super) fn run(base: &Experiment, events: &Events) -> Result<Report, Failure> {
    let experiments = LOADS
        .iter()
        .map(|preset| preset.experiment(base))
        .collect::<Result<Vec<_>, _>>()?;

    let mut texts = Vec::new();
    let mut loads = Vec::<Value>::new();
    let mut lines = Vec::new();
    let mut is_doubtful = false;
    for (number, (preset, experiment)) in LOADS.iter().zip(&experiments).enumerate() {
        tell(format_args!(
            "load {} of {}: {}",
            number + 1,
            LOADS.len(),
            preset.name
        ));

        let gains = experiment.run(events)?;
        texts.push(experiment.text(&gains));
        loads.push(json!({ "name": preset.name, "experiment": experiment.json(&gains) }));
        lines.extend(lines_of(
            &format!("{}; {}", preset.name, experiment.resources),
            &gains,
        ));
        is_doubtful |= !gains.warnings().is_empty();
    }

    let chart = plot(&lines, is_doubtful);
    Ok(Report {
        name: "standard",
        text: texts.join("\n\n"),
        json: json!({ "loads": loads }),
        chart,
    })
}

/// Returns one line per replication mode, naming the mode only if there are several.
fn lines_of(load: &str, gains: &Gains) -> Vec<Line> {
    let mut modes: Vec<&str> = gains.clusters().map(|row| row.mode()).collect();
    modes.dedup();

    let line = |mode: &&str| {
        let rows = || gains.clusters().filter(|row| row.mode() == *mode);
        let mark = doubt_mark(rows().any(|row| gains.is_doubtful(row)));
        let name = if modes.len() > 1 {
            format!("{load}; {mode}{mark}")
        } else {
            format!("{load}{mark}")
        };
        Line {
            name,
            points: rows()
                .filter_map(|row| Some((row.nodes() as f64, row.gain()?)))
                .collect(),
        }
    };
    modes.iter().map(line).collect()
}

fn plot(lines: &[Line], is_doubtful: bool) -> Result<String, ChartError> {
    chart::ratio_lines(
        Labels {
            title: "Gain from more nodes",
            x: nodes_axis(is_doubtful),
            y: GAIN_AXIS,
        },
        lines,
    )
}

#[cfg(test)]
mod tests {
    use hovercraft_bench::scale::gains::synthetic::{SATURATED, rounds};
    use hovercraft_bench::scale::limit::Utilization;

    use super::*;

    #[test]
    fn a_line_has_the_gain_of_each_cluster_and_is_marked_if_one_is_doubtful() {
        for (last, name) in [
            (SATURATED, "load"),
            (
                Utilization {
                    machine: 1.0,
                    ..SATURATED
                },
                "load *",
            ),
        ] {
            let gains = Gains::new(vec![
                rounds(1, &[2.0], SATURATED),
                rounds(3, &[4.0], SATURATED),
                rounds(5, &[6.0], last),
            ]);
            let [line] = &lines_of("load", &gains)[..] else {
                panic!("one mode has one line")
            };
            assert_eq!(
                (line.name.as_str(), &line.points[..]),
                (name, &[(3.0, 2.0), (5.0, 3.0)][..])
            );
        }
    }
}
