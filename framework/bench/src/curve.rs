//! `hovercraft bench curve`: latency against throughput.

use std::path::PathBuf;
use std::process::ExitCode;

use hovercraft_commands::output::{EXIT_FAILED, Failure, Table, group_digits, say, tell};
use hovercraft_commands::processes::Events;
use hovercraft_measure::knee::{Finding, Search};
use hovercraft_measure::load::Pace;
use hovercraft_measure::machine::Machine;
use hovercraft_measure::verdict::Requirements;
use serde_json::json;

use super::load::LoadArgs;
use super::placement::PlacementArgs;
use super::progress;
use super::system::{GroupArgs, System};
use super::trial::{Bench, Trial, UNCERTAIN_FOOTNOTE, class_table, format_latency};
use crate::chart::{self, Labels, Line};

/// The search stops once it has narrowed the knee to this fraction of the rate.
const KNEE_PRECISION: f64 = 0.05;

/// Measure latency against throughput, up to the highest rate that meets a latency objective (the
/// knee).
///
/// The load is open-loop. The rate increases in steps until the percentile exceeds the objective or
/// the system cannot keep up, and a binary search then finds the knee. Points that fail a check are
/// listed with their latencies marked ~, but not plotted.
#[derive(clap::Args, Debug)]
#[command(
    after_help = "Exit code 1 if no rate meets the objective.\n\nExamples:\n  hovercraft bench \
                  curve                             objective: p99 of at most 500 µs\n  \
                  hovercraft bench curve --slo-us 1000 --mode raft --out bench/raft\n  hovercraft \
                  bench curve --rates 5k,10k,20k          these rates only"
)]
pub struct Args {
    /// Latency objective for the percentile, in µs.
    #[arg(long, value_name = "US", default_value_t = 500.0)]
    slo_us: f64,
    /// Percentile that the objective applies to, 1 to 99.99.
    #[arg(long, value_name = "PERCENT", default_value_t = 99.0, value_parser = parse_percentile)]
    percentile: f64,
    /// First rate, in operations per second.
    #[arg(long, value_name = "RATE", value_parser = super::parse_rate, default_value = "2k")]
    from: f64,
    /// Growth factor from one rate to the next, 1.01 to 100.
    #[arg(long, value_name = "FACTOR", default_value_t = 1.5, value_parser = parse_factor)]
    factor: f64,
    /// Measure these rates instead of searching, in operations per second and separated by commas.
    #[arg(
        long,
        value_name = "RATE",
        value_delimiter = ',',
        value_parser = super::parse_rate,
        conflicts_with_all = ["from", "factor"]
    )]
    rates: Vec<f64>,
    #[command(flatten)]
    group: GroupArgs,
    #[command(flatten)]
    load: LoadArgs,
    #[command(flatten)]
    placement: PlacementArgs,
    /// Maximum attempts per rate, 1 to 100; a run that fails a check is repeated.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 3,
        value_parser = clap::value_parser!(u32).range(1..=100)
    )]
    attempts: u32,
    /// Also write curve.json and curve.svg to this directory.
    #[arg(long, value_name = "DIRECTORY")]
    out: Option<PathBuf>,
    /// Print the result as one JSON object.
    #[arg(long)]
    json: bool,
}

/// Runs `bench curve`.
pub fn run(args: &Args) -> Result<ExitCode, Failure> {
    args.load.check()?;
    let machine = Machine::current();
    let events = Events::listen()?;
    let service = args.load.node_command()?;
    let Some(system) = System::start(args.group, service, &args.placement, &args.load, &events)?
    else {
        return Ok(ExitCode::from(EXIT_FAILED));
    };

    let bench = Bench {
        load: &args.load,
        placement: &args.placement,
        events: &events,
        demands: Requirements {
            quantile: args.percentile / 100.0,
            ..Requirements::default()
        },
    };
    let bar = progress::bar(system.name.clone());
    bench.preload(&system, &bar)?;

    let mut points = Vec::new();
    let mut measure = |rate: f64| {
        bar.set_name(format!(
            "{}, {} operations/s",
            system.name,
            group_digits(rate as u64)
        ));
        let pace = Pace::Open {
            process: args.load.arrivals,
            rate,
        };
        let trial = bench.run(&system, pace, args.attempts, &bar)?;
        let finding = args.classify(&trial);
        if !args.json {
            bar.clear();
            tell(args.progress_line(rate, &trial, finding));
        }
        points.push(Point {
            rate,
            trial,
            finding,
        });
        Ok::<Finding, Failure>(finding)
    };

    let knee = if args.rates.is_empty() {
        let mut search = Search::new(args.from, args.factor, KNEE_PRECISION);
        while let Some(rate) = search.next_rate() {
            let finding = measure(rate)?;
            search.record(finding);
        }
        search.knee()
    } else {
        let mut highest_met = None;
        for &rate in &args.rates {
            if measure(rate)? == Finding::Met {
                highest_met = Some(rate.max(highest_met.unwrap_or(0.0)));
            }
        }
        highest_met
    };
    bar.clear();
    system.stop(&events);

    points.sort_by(|a, b| a.rate.total_cmp(&b.rate));
    let name = points.first().map_or("", |point| &point.trial.system);
    let trials: Vec<&Trial> = points.iter().map(|point| &point.trial).collect();
    let document = super::json_report(
        &machine,
        json!({
            "load": args.load.json(),
            "placement": args.placement.describe(),
            "objective": { "percentile": args.percentile, "us": args.slo_us },
            "knee_ops_s": knee,
            "points": trials,
        }),
    );
    if let Some(directory) = &args.out {
        super::save_report(directory, "curve", &document, args.chart(name, &points))?;
    }

    if args.json {
        say(document);
    } else {
        say(format_args!("{machine}"));
        args.print_report(name, &points, knee);
    }

    Ok(if knee.is_some() {
        ExitCode::SUCCESS
    } else {
        ExitCode::from(EXIT_FAILED)
    })
}

struct Point {
    rate: f64,
    trial: Trial,
    finding: Finding,
}

impl Args {
    fn print_report(&self, name: &str, points: &[Point], knee: Option<f64>) {
        say(format_args!(
            "{name}; {}; {}",
            self.load.describe(),
            self.placement.describe()
        ));
        say(self.table(points));

        let trials_by_rate = points.iter().map(|point| {
            (
                group_digits(point.rate as u64),
                std::slice::from_ref(&point.trial),
            )
        });
        if let Some(table) = class_table("offered/s", trials_by_rate) {
            say(format_args!("\n{table}"));
        }
        if points.iter().any(|point| !point.trial.usable) {
            say(UNCERTAIN_FOOTNOTE);
        }

        let objective = format!("p{} of at most {} µs", self.percentile, self.slo_us);
        say(match knee {
            Some(knee) => format!(
                "knee: {} operations/s with a {objective}",
                group_digits(knee as u64)
            ),
            None => format!("no measured rate has a {objective}"),
        });
    }

    /// Returns the latency at the objective's percentile.
    ///
    /// An unusual percentile is estimated from its confidence interval.
    fn latency_us(&self, trial: &Trial) -> f64 {
        match self.percentile {
            50.0 => trial.latency.p50_us,
            90.0 => trial.latency.p90_us,
            99.0 => trial.latency.p99_us,
            99.9 => trial.latency.p999_us,
            percentile => match trial.verdict.interval(percentile / 100.0) {
                Some(interval) => f64::midpoint(interval.low_us, interval.high_us),
                None => f64::INFINITY,
            },
        }
    }

    fn classify(&self, trial: &Trial) -> Finding {
        // A system that can't keep up is past its knee, regardless of the other checks.
        if trial.verdict.has_failed("rate") {
            return Finding::Missed;
        }
        if !trial.usable {
            return Finding::Unusable;
        }

        if self.latency_us(trial) > self.slo_us {
            Finding::Missed
        } else {
            Finding::Met
        }
    }

    fn table_row(&self, point: &Point) -> Vec<String> {
        let trial = &point.trial;
        let mut cells = vec![
            group_digits(point.rate as u64),
            group_digits(trial.rate as u64),
        ];

        let latency = &trial.latency;
        if latency.count > 0 {
            let percentiles = [latency.p50_us, latency.p99_us, latency.p999_us];
            cells.extend(percentiles.map(|us| format_latency(us, 0, !trial.usable)));
            cells.push(match trial.verdict.interval(self.percentile / 100.0) {
                Some(interval) if trial.usable => {
                    format!("{:.0} to {:.0}", interval.low_us, interval.high_us)
                }
                _ => "-".to_owned(),
            });
        } else {
            cells.extend(["-", "-", "-", "-"].map(str::to_owned));
        }

        let busiest_us = trial.costs.as_ref().and_then(|costs| costs.busiest_us);
        cells.push(busiest_us.map_or_else(|| "?".to_owned(), |us| format!("{us:.1}")));
        cells.push(describe_outcome(trial, point.finding));
        cells
    }

    fn progress_line(&self, rate: f64, trial: &Trial, finding: Finding) -> String {
        let latency_us = self.latency_us(trial);
        let latency = if trial.usable {
            format!("p{} {latency_us:.0} µs, objective ", self.percentile)
        } else if trial.latency.count > 0 && latency_us.is_finite() {
            format!(
                "p{} {} µs, ",
                self.percentile,
                format_latency(latency_us, 0, true)
            )
        } else {
            String::new()
        };
        format!(
            "{} operations/s: {latency}{}",
            group_digits(rate as u64),
            describe_outcome(trial, finding)
        )
    }

    fn table(&self, points: &[Point]) -> Table {
        let interval_header = format!("p{} 95 % CI", self.percentile);
        let mut table = Table::new(&[
            "offered/s",
            "replies/s",
            "p50 µs",
            "p99 µs",
            "p99.9 µs",
            &interval_header,
            "busiest µs",
            "objective",
        ]);
        for point in points {
            table.row(self.table_row(point));
        }
        table
    }

    /// Plots latency percentiles against throughput for the usable points.
    fn chart(&self, name: &str, points: &[Point]) -> Result<String, chart::ChartError> {
        let line = |name: &str, value: &dyn Fn(&Trial) -> f64| Line {
            name: name.to_owned(),
            points: points
                .iter()
                .filter(|point| point.trial.usable)
                .map(|point| (point.trial.rate, value(&point.trial)))
                .collect(),
        };
        let mut lines = vec![
            line("p50", &|trial| trial.latency.p50_us),
            line("p99", &|trial| trial.latency.p99_us),
            line("p99.9", &|trial| trial.latency.p999_us),
        ];
        let objective = format!("p{}", self.percentile);
        if lines.iter().all(|line| line.name != objective) {
            lines.insert(0, line(&objective, &|trial| self.latency_us(trial)));
        }

        let title = format!("{name}: {}", self.load.describe());
        let labels = Labels {
            title: &title,
            x: "operations per second",
            y: "latency from the due time, µs",
        };
        chart::lines(labels, &lines, Some(self.slo_us))
    }
}

fn describe_outcome(trial: &Trial, finding: Finding) -> String {
    match finding {
        Finding::Met => "met".to_owned(),
        Finding::Missed if trial.usable => "missed".to_owned(),
        Finding::Missed => "cannot keep up".to_owned(),
        Finding::Unusable => format!("UNUSABLE: {}", trial.reasons.join("; ")),
    }
}

fn parse_percentile(text: &str) -> Result<f64, String> {
    match text.parse::<f64>() {
        Ok(percentile) if (1.0..=99.99).contains(&percentile) => Ok(percentile),
        _ => Err("expected a percentile from 1 to 99.99".to_owned()),
    }
}

fn parse_factor(text: &str) -> Result<f64, String> {
    match text.parse::<f64>() {
        Ok(factor) if (1.01..=100.0).contains(&factor) => Ok(factor),
        _ => Err("expected a factor from 1.01 to 100".to_owned()),
    }
}
