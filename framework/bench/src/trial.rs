//! A single run under load, repeated until it's usable.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use hovercraft_commands::output::{Failure, Table, group_digits};
use hovercraft_commands::processes::Events;
use hovercraft_measure::generator::{self, GeneratorError, Options, Report};
use hovercraft_measure::latencies::Summary;
use hovercraft_measure::load::Pace;
use hovercraft_measure::statistics::median;
use hovercraft_measure::verdict::{self, Requirements, Verdict};
use serde::Serialize;

use super::load::LoadArgs;
use super::placement::PlacementArgs;
use super::progress::{ProgressBar, ProgressObserver};
use super::system::{Costs, System, Usage};

/// A system counts as dead after this long without a reply. Longer than an election.
const SILENCE_MAX: Duration = Duration::from_secs(4);
/// The duration for a load that isn't limited by time.
pub const UNLIMITED_DURATION: Duration = Duration::from_secs(86_400);

pub(crate) const UNCERTAIN_FOOTNOTE: &str = "~ uncertain: measured in a run that failed a check";

/// Parameters shared by all runs on a system.
pub struct Bench<'a> {
    /// Operations and clients.
    pub load: &'a LoadArgs,
    /// CPU placement.
    pub placement: &'a PlacementArgs,
    /// A stop event here cancels the run.
    pub events: &'a Events,
    /// The precision that a run must reach to count as usable.
    pub demands: Requirements,
}

/// The result of a run. Its percentiles are uncertain unless it's `usable`.
#[derive(Clone, Debug, Serialize)]
pub struct Trial {
    pub(crate) system: String,
    pub(crate) pace: Pace,
    pub(crate) usable: bool,
    /// Why the run is not usable.
    pub reasons: Vec<String>,
    pub(crate) attempts: u32,
    /// Replies per second.
    pub rate: f64,
    /// Latency from when each operation was due.
    pub latency: Summary,
    /// The same for each class of operations, if the workload has any.
    pub(crate) classes: BTreeMap<&'static str, Summary>,
    pub(crate) latency_from_sent: Summary,
    pub(crate) verdict: Verdict,
    pub(crate) offered: u64,
    pub(crate) answered: u64,
    /// Operations that timed out.
    pub timed_out: u64,
    /// Operations that weren't executed.
    pub refused: u64,
    /// Operations that failed.
    pub failed: u64,
    pub(crate) overrun: u64,
    pub(crate) client: generator::Counts,
    /// The load generator's CPU time per operation.
    pub(crate) load_us: f64,
    pub(crate) replies: Vec<(String, f64)>,
    pub(crate) costs: Option<Costs>,
}

impl Bench<'_> {
    /// Writes the workload's initial records.
    pub fn preload(&self, system: &System, bar: &ProgressBar) -> Result<(), Failure> {
        let (_, workload) = self.load.workload()?;
        let load = self.load;
        let fill_requests = |part| workload.fill(&load.operations, load.part(part));
        if fill_requests(0).is_none() {
            return Ok(());
        }

        let options = Options {
            // The record count ends this run.
            warm_up: Duration::ZERO,
            duration: UNLIMITED_DURATION,
            operations_max: Some(self.load.operations.records),
            retries_unsent: true,
            silence_max: Some(SILENCE_MAX),
            ..self.generator_options(system, Pace::Closed { window: 8 })
        };
        let requests = |part| {
            fill_requests(part).expect("`fill` returned early for workloads without records")
        };
        let mut watch = ProgressObserver {
            bar: bar.clone(),
            events: self.events,
            on_boundary: Box::new(|_| {}),
        };
        let report = generator::run(&options, &requests, &mut watch).map_err(generator_failure)?;

        let total = &report.measured.total;
        if let Some(why) = &report.failure {
            return Err(Failure::new(format!(
                "the records could not be written: {why}"
            )));
        }
        if total.answered < total.offered {
            return Err(Failure::new(format!(
                "{} records could not be written",
                total.offered - total.answered
            ))
            .todo(
                "Check the cluster with `hovercraft status`, or set a longer timeout, such as \
                 --timeout 10.",
            ));
        }
        Ok(())
    }

    /// Runs the load until a run is usable, at most `attempts` times.
    pub fn run(
        &self,
        system: &System,
        pace: Pace,
        attempts_max: u32,
        bar: &ProgressBar,
    ) -> Result<Trial, Failure> {
        let mut attempt = 1;
        loop {
            let trial = Trial {
                attempts: attempt,
                ..self.run_once(system, pace, bar, attempt, &mut || {})?
            };
            if trial.usable || attempt >= attempts_max {
                return Ok(trial);
            }
            bar.set_message(format!("repeating: {}", trial.reasons.join("; ")));
            attempt += 1;
        }
    }

    /// Runs the load once, calling `at_boundary` at the start and end of the measurement.
    pub(crate) fn run_once(
        &self,
        system: &System,
        pace: Pace,
        bar: &ProgressBar,
        attempt: u32,
        at_boundary: &mut dyn FnMut(),
    ) -> Result<Trial, Failure> {
        let mut options = self.generator_options(system, pace);
        // Reseed each attempt, because the same schedule could fail the same way.
        options.seed = options.seed.wrapping_add(u64::from(attempt) << 32);

        let readings: RefCell<Vec<Usage>> = RefCell::default();
        let on_boundary = |answered| {
            at_boundary();
            readings.borrow_mut().push(system.read_usage(answered));
        };
        let mut watch = ProgressObserver {
            bar: bar.clone(),
            events: self.events,
            on_boundary: Box::new(on_boundary),
        };
        let load = self.load;
        let (_, workload) = load.workload()?;
        let requests = |part| workload.requests(&load.operations, load.part(part));
        let report = generator::run(&options, &requests, &mut watch).map_err(generator_failure)?;

        drop(watch);
        let costs = match &readings.into_inner()[..] {
            [before, after] => after.costs_since(before),
            _ => None,
        };
        Ok(self.summarize(system, pace, report, costs))
    }

    /// Judges the generator's `report` and summarizes it as a trial.
    fn summarize(
        &self,
        system: &System,
        pace: Pace,
        report: Report,
        costs: Option<Costs>,
    ) -> Trial {
        let Report {
            measured,
            counts,
            cpu_time,
            replies,
            failure,
        } = report;
        let verdict = verdict::judge(&measured, &self.demands);
        let mut reasons = verdict.failure_reasons();
        if let Some(why) = failure {
            reasons.push(format!("the service reported an error: {why}"));
        }

        let total = &measured.total;
        let reply_count = replies.values().sum::<u64>().max(1) as f64;
        let replier_name = |address| {
            system
                .node_at(address)
                .map_or_else(|| address.to_string(), |node| format!("n{}", node.0))
        };
        Trial {
            system: system.name.clone(),
            pace,
            usable: reasons.is_empty(),
            reasons,
            attempts: 1,
            rate: measured.rate(),
            latency: total.from_due.summary(),
            classes: total
                .classes
                .iter()
                .map(|(class, latencies)| (*class, latencies.summary()))
                .collect(),
            latency_from_sent: total.from_sent.summary(),
            offered: total.offered,
            answered: total.answered,
            timed_out: total.timed_out,
            refused: total.refused,
            failed: total.failed,
            overrun: total.overrun,
            client: counts,
            load_us: cpu_time.as_nanos() as f64 / 1e3 / total.completed.max(1) as f64,
            replies: replies
                .into_iter()
                .map(|(address, count)| (replier_name(address), count as f64 / reply_count))
                .collect(),
            costs,
            verdict,
        }
    }

    fn generator_options(&self, system: &System, pace: Pace) -> Options {
        // Silence is expected if we overload our own cluster on purpose.
        let silence_max = if system.is_local() {
            None
        } else {
            Some(SILENCE_MAX)
        };
        Options {
            silence_max,
            ..self
                .load
                .generator_options(system.target.clone(), pace, self.placement)
        }
    }
}

/// Formats a latency with `digits` decimals, prefixed with `~` if uncertain.
pub fn format_latency(latency: f64, digits: usize, is_uncertain: bool) -> String {
    format!("{}{latency:.digits$}", if is_uncertain { "~" } else { "" })
}

pub(super) struct ReportedTrials<'a> {
    pub(super) trials: Vec<&'a Trial>,
    pub(super) is_uncertain: bool,
}

/// Selects the usable trials or, failing that, all that measured an operation.
pub(super) fn select_reported(trials: &[Trial]) -> ReportedTrials<'_> {
    let is_uncertain = !trials.iter().any(|trial| trial.usable);
    let trials = trials
        .iter()
        .filter(|trial| trial.usable || (is_uncertain && trial.latency.count > 0))
        .collect();
    ReportedTrials {
        trials,
        is_uncertain,
    }
}

/// Tabulates each class's median percentiles. `None` if the workload has no classes.
pub(super) fn class_table<'a>(
    title: &str,
    groups: impl Iterator<Item = (String, &'a [Trial])>,
) -> Option<Table> {
    let mut table = None;
    for (name, trials) in groups {
        let mut classes: BTreeMap<&str, Vec<Summary>> = BTreeMap::new();
        let ReportedTrials {
            trials,
            is_uncertain,
        } = select_reported(trials);
        for trial in trials {
            for (class, summary) in &trial.classes {
                classes.entry(class).or_default().push(*summary);
            }
        }

        for (class, rounds) in classes {
            // A percentile is shown only if at least one operation lies above it.
            let cell = |count_min, value: fn(&Summary) -> f64| {
                let values: Vec<f64> = rounds
                    .iter()
                    .filter(|round| round.count >= count_min)
                    .map(value)
                    .collect();
                if values.is_empty() {
                    "-".to_owned()
                } else {
                    format_latency(median(&values), 1, is_uncertain)
                }
            };
            let header = [title, "class", "operations", "p50 µs", "p99 µs", "p99.9 µs"];
            table.get_or_insert_with(|| Table::new(&header)).row([
                name.clone(),
                class.to_owned(),
                group_digits(rounds.iter().map(|round| round.count).sum()),
                cell(2, |round| round.p50_us),
                cell(100, |round| round.p99_us),
                cell(1000, |round| round.p999_us),
            ]);
        }
    }
    table
}

pub(crate) fn interrupted() -> Failure {
    Failure::interrupted().means("The benchmark's processes were stopped; there is no result.")
}

/// Converts a load generator error into a message for the user.
pub fn generator_failure(error: GeneratorError) -> Failure {
    match error {
        GeneratorError::Interrupted => interrupted(),
        GeneratorError::Silent { .. } => {
            Failure::new(error).means("The run was stopped; there is no result.")
        }
        error => Failure::new(format!("the load generator failed: {error}")),
    }
}

#[cfg(test)]
impl Trial {
    /// A trial whose p50, p99 and p99.9 are all `us`, or that has no replies.
    pub(crate) fn with_latency(us: Option<f64>, usable: bool) -> Self {
        let summary = |us| Summary {
            count: 1000,
            p50_us: us,
            p99_us: us,
            p999_us: us,
            ..Summary::default()
        };
        let latency = us.map(summary).unwrap_or_default();
        Self {
            system: "raft".to_owned(),
            pace: Pace::Closed { window: 1 },
            usable,
            reasons: if usable {
                Vec::new()
            } else {
                vec!["interval: too wide".to_owned()]
            },
            attempts: 1,
            rate: 1000.0,
            latency,
            classes: BTreeMap::from([("read", latency)]),
            latency_from_sent: latency,
            verdict: Verdict {
                checks: Vec::new(),
                thinned_by: 1,
                independent: 0,
                intervals: Vec::new(),
            },
            offered: latency.count,
            answered: latency.count,
            timed_out: 0,
            refused: 0,
            failed: 0,
            overrun: 0,
            client: generator::Counts::default(),
            load_us: 0.0,
            replies: Vec::new(),
            costs: None,
        }
    }
}
