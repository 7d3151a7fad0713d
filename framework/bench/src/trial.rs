//! One run under load with its verdict; it is repeated if it is not usable.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use hovercraft_commands::output::{Failure, Table, grouped};
use hovercraft_commands::processes::Events;
use hovercraft_measure::generator::{self, GeneratorError, Options, Report};
use hovercraft_measure::latencies::Summary;
use hovercraft_measure::load::Pace;
use hovercraft_measure::statistics::median;
use hovercraft_measure::verdict::{self, Demands, Verdict};
use serde::Serialize;

use super::load::LoadArgs;
use super::placement::PlacementArgs;
use super::progress::{ProgressBar, Watch};
use super::system::{Costs, System, Usage};

/// Time without any reply after which a system counts as dead. It is longer than an election.
const SILENCE_MAX: Duration = Duration::from_secs(4);
/// Upper bound on the duration of a load that ends for another reason than time.
pub const ENDLESS: Duration = Duration::from_secs(86_400);

/// Footnote that explains the `~` of [`marked`]. It is printed below tables that have uncertain
/// values.
pub(crate) const UNCERTAIN: &str = "~ uncertain: measured in a run that failed a check";

/// Parameters of all runs on one system.
pub struct Bench<'a> {
    /// Operations and clients.
    pub load: &'a LoadArgs,
    /// Cores of the nodes and of the load.
    pub placement: &'a PlacementArgs,
    /// Events of this process. A request to stop ends a run.
    pub events: &'a Events,
    /// The precision that a run must reach to count as usable.
    pub demands: Demands,
}

/// Result of a run. Its percentiles are uncertain unless `usable` is set.
#[derive(Clone, Debug, Serialize)]
pub struct Trial {
    pub(crate) system: String,
    pub(crate) pace: Pace,
    pub(crate) usable: bool,
    /// Why the run is not usable.
    pub reasons: Vec<String>,
    /// Number of runs until one was usable or the limit was reached.
    pub(crate) attempts: u32,
    /// Replies per second.
    pub rate: f64,
    /// Latency from the time at which operations were due.
    pub latency: Summary,
    /// Latency from the due time for each class of operations, if the workload has classes.
    pub(crate) classes: BTreeMap<&'static str, Summary>,
    /// Latency from the time at which operations were sent.
    pub(crate) latency_from_sent: Summary,
    pub(crate) verdict: Verdict,
    pub(crate) offered: u64,
    pub(crate) answered: u64,
    /// Number of operations that the clients gave up.
    pub timed_out: u64,
    /// Number of operations that were not executed.
    pub refused: u64,
    /// Number of operations that failed.
    pub failed: u64,
    pub(crate) overrun: u64,
    pub(crate) client: generator::Counts,
    /// Processor time of the load generator per operation, µs.
    pub(crate) load_us: f64,
    /// Share of the replies by node.
    pub(crate) replies: Vec<(String, f64)>,
    pub(crate) costs: Option<Costs>,
}

impl Bench<'_> {
    /// Writes the records that the workload needs.
    pub fn fill(&self, system: &System, bar: &ProgressBar) -> Result<(), Failure> {
        let (_, workload) = self.load.workload()?;
        let load = self.load;
        let fill = |part| workload.fill(&load.operations, load.part(part));
        if fill(0).is_none() {
            return Ok(());
        }
        let options = Options {
            // No time limit: the number of records ends this run.
            warm_up: Duration::ZERO,
            duration: ENDLESS,
            operations_max: Some(self.load.operations.records),
            retries_unsent: true,
            silence_max: Some(SILENCE_MAX),
            ..self.options(system, Pace::Closed { window: 8 })
        };
        let requests =
            |part| fill(part).expect("`fill` returned early for workloads without records");
        let mut watch = Watch {
            bar: bar.clone(),
            events: self.events,
            on_boundary: Box::new(|_| {}),
        };
        let report = generator::run(&options, &requests, &mut watch).map_err(failure)?;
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

    /// Runs the load, up to `attempts` times until a run is usable.
    pub fn run(
        &self,
        system: &System,
        pace: Pace,
        attempts: u32,
        bar: &ProgressBar,
    ) -> Result<Trial, Failure> {
        let mut attempt = 1;
        loop {
            let trial = Trial {
                attempts: attempt,
                ..self.once(system, pace, bar, attempt, &mut || {})?
            };
            if trial.usable || attempt >= attempts {
                return Ok(trial);
            }
            bar.set_message(format!("repeating: {}", trial.reasons.join("; ")));
            attempt += 1;
        }
    }

    /// Runs the load once. Calls `at_boundary` when the measured time begins, and when it ends.
    pub(crate) fn once(
        &self,
        system: &System,
        pace: Pace,
        bar: &ProgressBar,
        attempt: u32,
        at_boundary: &mut dyn FnMut(),
    ) -> Result<Trial, Failure> {
        let mut options = self.options(system, pace);
        // The same schedule could fail in the same way, so every attempt has its own.
        options.seed = options.seed.wrapping_add(u64::from(attempt) << 32);
        let usages: RefCell<Vec<Usage>> = RefCell::default();
        let on_boundary = |answered| {
            at_boundary();
            usages.borrow_mut().push(system.usage(answered));
        };
        let mut watch = Watch {
            bar: bar.clone(),
            events: self.events,
            on_boundary: Box::new(on_boundary),
        };
        let load = self.load;
        let (_, workload) = load.workload()?;
        let requests = |part| workload.requests(&load.operations, load.part(part));
        let report = generator::run(&options, &requests, &mut watch).map_err(failure)?;
        drop(watch);
        let costs = match &usages.into_inner()[..] {
            [before, after] => after.since(before),
            _ => None,
        };
        Ok(self.trial(system, pace, report, costs))
    }

    fn trial(&self, system: &System, pace: Pace, report: Report, costs: Option<Costs>) -> Trial {
        let Report {
            measured,
            counts,
            processor_time,
            replies,
            failure,
        } = report;
        let verdict = verdict::judge(&measured, &self.demands);
        let mut reasons = verdict.reasons();
        if let Some(why) = failure {
            reasons.push(format!("the service reported an error: {why}"));
        }
        let total = &measured.total;
        let all = replies.values().sum::<u64>().max(1) as f64;
        let name = |address| {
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
                .map(|(class, of)| (*class, of.summary()))
                .collect(),
            latency_from_sent: total.from_sent.summary(),
            offered: total.offered,
            answered: total.answered,
            timed_out: total.timed_out,
            refused: total.refused,
            failed: total.failed,
            overrun: total.overrun,
            client: counts,
            load_us: processor_time.as_nanos() as f64 / 1e3 / total.completed.max(1) as f64,
            replies: replies
                .into_iter()
                .map(|(address, count)| (name(address), count as f64 / all))
                .collect(),
            costs,
            verdict,
        }
    }

    fn options(&self, system: &System, pace: Pace) -> Options {
        // A cluster of this program may be overloaded on purpose.
        let silence_max = (!system.is_own()).then_some(SILENCE_MAX);
        Options {
            silence_max,
            ..self
                .load
                .options(system.target.clone(), pace, self.placement)
        }
    }
}

/// Formats a latency with `digits` decimal places. An uncertain latency begins with `~`.
pub fn marked(latency: f64, digits: usize, is_uncertain: bool) -> String {
    format!("{}{latency:.digits$}", if is_uncertain { "~" } else { "" })
}

/// Returns the trials whose latencies a report shows, and whether those are uncertain. They are the
/// usable trials or, if there is none, all that have measured an operation.
pub(super) fn shown(trials: &[Trial]) -> (Vec<&Trial>, bool) {
    let is_uncertain = !trials.iter().any(|trial| trial.usable);
    (
        trials
            .iter()
            .filter(|trial| trial.usable || (is_uncertain && trial.latency.count > 0))
            .collect(),
        is_uncertain,
    )
}

/// Table of the percentiles of each class, as medians over the [`shown`] trials of each named
/// group. `None` if the workload has no classes.
pub(super) fn class_table<'a>(
    title: &str,
    groups: impl Iterator<Item = (String, &'a [Trial])>,
) -> Option<Table> {
    let mut table = None;
    for (name, trials) in groups {
        let mut classes: BTreeMap<&str, Vec<Summary>> = BTreeMap::new();
        let (trials, is_uncertain) = shown(trials);
        for trial in trials {
            for (class, summary) in &trial.classes {
                classes.entry(class).or_default().push(*summary);
            }
        }
        for (class, rounds) in classes {
            // A percentile needs at least one operation above it.
            let cell = |count_min, value: fn(&Summary) -> f64| {
                let values: Vec<f64> = rounds
                    .iter()
                    .filter(|round| round.count >= count_min)
                    .map(value)
                    .collect();
                if values.is_empty() {
                    "-".to_owned()
                } else {
                    marked(median(&values), 1, is_uncertain)
                }
            };
            let head = [title, "class", "operations", "p50 µs", "p99 µs", "p99.9 µs"];
            table.get_or_insert_with(|| Table::new(&head)).row([
                name.clone(),
                class.to_owned(),
                grouped(rounds.iter().map(|round| round.count).sum()),
                cell(2, |round| round.p50_us),
                cell(100, |round| round.p99_us),
                cell(1000, |round| round.p999_us),
            ]);
        }
    }
    table
}

/// Describes why the load generator failed.
pub fn failure(error: GeneratorError) -> Failure {
    match error {
        GeneratorError::GivenUp => Failure::new("interrupted")
            .means("All processes that it had started are stopped; there is no result."),
        GeneratorError::Silent { .. } => {
            Failure::new(error).means("The run was stopped; there is no result.")
        }
        error => Failure::new(format!("the load generator failed: {error}")),
    }
}

#[cfg(test)]
impl Trial {
    /// Creates a trial for tests, whose p50, p99 and p99.9 latencies are `us`. With `None`, the
    /// trial has no replies.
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
            reasons: Vec::from_iter((!usable).then(|| "interval: too wide".to_owned())),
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
