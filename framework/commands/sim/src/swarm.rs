//! `sim swarm`: runs simulations on all cores until one fails, or logs failures to a file and keeps
//! going.
//!
//! A missed bound only stops a swarm with a fixed seed. Other swarms judge the rate of such runs.

use std::io::{self, IsTerminal};
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::{Condvar, Mutex, OnceLock, mpsc};
use std::time::Duration;

use hovercraft_commands::command::parse_duration;
use hovercraft_commands::output::{Failure, group_digits, pluralize, say, tell, tell_progress};
use r2p2_udp::Clock;
use serde_json::Value;
use simulator::swarm::{Case, Explorer, Overrides, PlannedRun, Report, Verdict};

use crate::overrides::{OverrideArgs, parse_seed};
use crate::report;
use crate::saved::SavedSwarm;
use crate::shrink::ShrinkArgs;
use crate::summary::Summary;
use crate::target::{Target, TargetArgs};
use crate::verdicts::Verdicts;

const UNPOISONED: &str = "no thread panics while it holds the lock";
const RUNS_DEFAULT: u64 = 1000;
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);

/// Run many simulations on all cores, until one fails.
#[derive(clap::Args, Debug)]
pub(crate) struct Swarm {
    /// Number of runs, including those before a --resume [default: 1000; unlimited with --minutes
    /// or --hours].
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    runs: Option<u64>,
    /// Time limit in minutes, such as 5 or 0.5 [default: none].
    #[arg(long, value_parser = parse_minutes)]
    minutes: Option<Duration>,
    /// Time limit in hours, such as 12 or 0.5.
    #[arg(long, value_parser = parse_hours, conflicts_with = "minutes")]
    hours: Option<Duration>,
    /// Resume the swarm saved in this file, or start one. Failed runs are saved there, grouped by
    /// cause, and do not stop the swarm.
    #[arg(long, value_name = "FILE", conflicts_with = "json")]
    resume: Option<PathBuf>,
    /// Seed that all run seeds are derived from, decimal or hexadecimal [default: random].
    #[arg(long, value_parser = parse_seed)]
    seed: Option<u64>,
    #[command(flatten)]
    overrides: OverrideArgs,
    #[command(flatten)]
    target: TargetArgs,
    #[command(flatten)]
    shrink: ShrinkArgs,
    /// Count the runs in which each safety guard was decisive.
    #[cfg(feature = "mutations")]
    #[arg(long, conflicts_with = "json")]
    guards: bool,
    /// Print the result as one JSON object.
    #[arg(long)]
    json: bool,
}

const TIME_LIMITS: RangeInclusive<Duration> = Duration::from_millis(1)..=Duration::MAX;

fn parse_minutes(text: &str) -> Result<Duration, String> {
    parse_duration(text, Duration::from_mins(1), TIME_LIMITS)
}

fn parse_hours(text: &str) -> Result<Duration, String> {
    parse_duration(text, Duration::from_hours(1), TIME_LIMITS)
}

impl Swarm {
    fn time_limit(&self) -> Option<Duration> {
        self.minutes.or(self.hours)
    }

    /// Returns whether a run with this verdict stops the swarm.
    fn stops_at(&self, verdict: &Verdict) -> bool {
        match verdict {
            _ if self.resume.is_some() => false,
            Verdict::Clean | Verdict::Undecided(_) => false,
            // A correct cluster misses a bound now and then. Fixed seeds are known not to, so
            // there it means that the code has changed.
            Verdict::MissedBound(_) => self.seed.is_some(),
            Verdict::Safety(_) | Verdict::Liveness(_) | Verdict::Panic(_) => true,
        }
    }

    pub(crate) fn run(&self) -> Result<ExitCode, Failure> {
        let target = self.target.target()?;
        let overrides = self.overrides.overrides(target.simulation)?;

        let mut swarm_seed = self.seed.unwrap_or_else(random_seed);
        let mut saved = None;
        if let Some(path) = &self.resume {
            let options = target.swarm_options(&overrides);
            let file = SavedSwarm::open(path, self.seed, &options, swarm_seed)?;
            swarm_seed = file.seed();
            saved = Some(Mutex::new(file));
        }

        let Outcome { summary, failed } =
            self.explore(target, swarm_seed, &overrides, saved.as_ref())?;
        #[cfg(feature = "mutations")]
        if self.guards {
            say(format!("{}\n", summary.guards.table()));
        }

        if let Some(saved) = saved {
            let saved = saved.into_inner().expect(UNPOISONED);
            saved.save()?;
            print_coverage(&summary);
            print_totals(&summary);
            say("\nsince the first start:");
            print_verdicts(target, &overrides, saved.verdicts(), saved.next());
            return Ok(saved.verdicts().exit_code(saved.next()).into());
        }

        if let Some(report) = failed {
            return Ok(self.report_failure(target, swarm_seed, overrides, &summary, &report));
        }

        if self.json {
            print_json(&summary, swarm_seed, Value::Null);
        } else {
            print_coverage(&summary);
            print_totals(&summary);
            print_verdicts(target, &overrides, &summary.verdicts, summary.runs);
        }
        Ok(summary.verdicts.exit_code(summary.runs).into())
    }

    /// Prints the run that stopped the swarm, shrinks it, and returns the exit code for its
    /// verdict.
    fn report_failure(
        &self,
        target: Target<'_>,
        swarm_seed: u64,
        overrides: Overrides,
        summary: &Summary,
        report: &Report,
    ) -> ExitCode {
        let case = Case {
            seed: report.seed,
            overrides,
        };
        if !self.json {
            print_coverage(summary);
            say(target.simulation.describe(&case));
            report::print_with_events(target, &case, report);
        }

        let shrunk = self.shrink.shrink(target, &case, report, self.json);
        if self.json {
            let failed = report::to_json(target, &case, report, shrunk.as_ref());
            print_json(summary, swarm_seed, failed);
        } else if let Some(shrunk) = &shrunk {
            report::print_shrunk(target, &case, shrunk);
        }
        report::exit_code(&report.verdict)
    }

    /// Runs simulations until a limit is reached or, without a `saved` file, until one fails.
    fn explore(
        &self,
        target: Target<'_>,
        swarm_seed: u64,
        overrides: &Overrides,
        saved: Option<&Mutex<SavedSwarm>>,
    ) -> Result<Outcome, Failure> {
        let clock = Clock::new();
        let runs = match self.time_limit() {
            Some(_) => self.runs,
            None => Some(self.runs.unwrap_or(RUNS_DEFAULT)),
        };
        let first_run = saved.map_or(0, |saved| saved.lock().expect(UNPOISONED).next());
        let threads = std::thread::available_parallelism().map_or(1, usize::from);

        if !self.json {
            let runs = runs.map(|runs| pluralize(runs, "run"));
            let time = self.time_limit().map(|time| format!("{time:?}"));
            let bounds: Vec<String> = [runs, time].into_iter().flatten().collect();
            let options = target.swarm_options(overrides);
            let threads = pluralize(threads as u64, "thread");
            say(format!(
                "swarm with seed {swarm_seed}{options}: {} on {threads}",
                bounds.join(" or ")
            ));
        }

        let shared = Shared {
            args: self,
            target,
            overrides,
            saved,
            clock,
            run_number_end: runs.unwrap_or(u64::MAX),
            seeds: SeedDispenser::new(swarm_seed, first_run),
            summary: Mutex::default(),
            first_failure: OnceLock::new(),
            save_error: OnceLock::new(),
        };
        std::thread::scope(|scope| {
            // Nothing is ever sent. The channel closes when the last worker exits.
            let (running_tx, running_rx) = mpsc::channel::<()>();
            for _ in 0..threads {
                let running_tx = running_tx.clone();
                scope.spawn(|| {
                    shared.run_worker();
                    drop(running_tx);
                });
            }
            drop(running_tx);
            shared.report_progress(&running_rx);
        });
        if !self.json && io::stderr().is_terminal() {
            tell("");
        }

        if let Some(error) = shared.save_error.into_inner() {
            return Err(error);
        }
        Ok(Outcome {
            summary: shared.summary.into_inner().expect(UNPOISONED),
            failed: shared.first_failure.into_inner(),
        })
    }
}

struct Outcome {
    summary: Summary,
    failed: Option<Report>,
}

/// State shared by the worker threads. Setting `first_failure` or `save_error` stops them.
struct Shared<'a> {
    args: &'a Swarm,
    target: Target<'a>,
    overrides: &'a Overrides,
    saved: Option<&'a Mutex<SavedSwarm>>,
    clock: Clock,
    run_number_end: u64,
    seeds: SeedDispenser,
    summary: Mutex<Summary>,
    first_failure: OnceLock<Report>,
    save_error: OnceLock<Failure>,
}

impl Shared<'_> {
    fn elapsed(&self) -> Duration {
        self.clock.now().since(r2p2::Instant::ZERO)
    }

    fn run_worker(&self) {
        while self.first_failure.get().is_none() && self.save_error.get().is_none() {
            let time_limit = self.args.time_limit();
            if time_limit.is_some_and(|limit| self.elapsed() >= limit) {
                break;
            }
            let Some(PlannedRun { number, seed }) = self.seeds.start_run(self.run_number_end)
            else {
                break;
            };

            let case = Case {
                seed,
                overrides: self.overrides.clone(),
            };
            let report = self.target.simulation.run(&case);
            self.seeds.finish_run(number, &report);
            self.record(number, &case, report);
        }
    }

    /// Adds a finished run to the summary and to the file, if any, or stops the swarm at it.
    fn record(&self, number: u64, case: &Case, report: Report) {
        let mut summary = self.summary.lock().expect(UNPOISONED);
        summary.add(&report);
        if matches!(report.verdict, Verdict::Undecided(_)) {
            summary.undecided.push(case.seed);
        }

        if self.args.stops_at(&report.verdict) {
            _ = self.first_failure.set(report);
            return;
        }

        if report.verdict != Verdict::Clean && !self.args.json {
            let replay = self.target.replay_command(case);
            say(format!("{}: {replay}", report.verdict.name()));
        }
        if let Some(saved) = self.saved {
            let mut saved = saved.lock().expect(UNPOISONED);
            if let Err(error) = saved.record(number, case.seed, &report.verdict) {
                _ = self.save_error.set(error);
            }
        }
    }

    /// Prints progress until `running` closes. With a `saved` file, also saves it once a minute.
    fn report_progress(&self, running: &mpsc::Receiver<()>) {
        let mut saved_at_minute = 0;
        while running.recv_timeout(PROGRESS_INTERVAL) == Err(mpsc::RecvTimeoutError::Timeout) {
            let elapsed = self.elapsed();
            if let Some(saved) = self.saved {
                let minute = elapsed.as_secs() / 60;
                if minute > saved_at_minute {
                    saved_at_minute = minute;
                    self.save_progress(saved, minute);
                }
            } else if !self.args.json && io::stderr().is_terminal() {
                let summary = self.summary.lock().expect(UNPOISONED);
                let runs = group_digits(summary.runs);
                let delivered = group_digits(summary.delivered);
                tell_progress(format_args!(
                    "\r{runs} runs, {delivered} datagrams, {elapsed:.0?} "
                ));
            }
        }
    }

    fn save_progress(&self, saved: &Mutex<SavedSwarm>, minutes: u64) {
        let runs = group_digits(self.summary.lock().expect(UNPOISONED).runs);
        let saved = saved.lock().expect(UNPOISONED);
        let total = group_digits(saved.next());
        let failed = group_digits(saved.verdicts().failed());
        let missed = match saved.verdicts().missed_bounds() {
            0 => String::new(),
            count => format!(", {} missed a bound", group_digits(count)),
        };
        say(format!(
            "{minutes} min: {runs} runs now, {total} in total, {failed} failed{missed}"
        ));

        // We retry in a minute, and the final save reports any error.
        _ = saved.save();
    }
}

fn print_json(summary: &Summary, swarm_seed: u64, failed: Value) {
    let mut json = summary.to_json(swarm_seed);
    json["failed"] = failed;
    say(json);
}

fn print_coverage(summary: &Summary) {
    for table in summary.tables() {
        say(format!("{table}\n"));
    }

    if let Some(failovers) = summary.failovers() {
        let percentiles = failovers
            .percentiles
            .map(|(name, gap)| format!("{name} {gap:.3?}"))
            .join(", ");
        say(format!(
            "failovers: {}; time until clients got replies again: {percentiles}",
            group_digits(failovers.count as u64)
        ));
    }
    if summary.exercised.has_gaps() {
        say(format!("warning: {}", summary.exercised));
    } else {
        say(&summary.exercised);
    }
}

fn print_verdicts(target: Target<'_>, overrides: &Overrides, verdicts: &Verdicts, runs: u64) {
    let replay = |seed| {
        let overrides = overrides.clone();
        target.replay_command(&Case { seed, overrides })
    };
    for cause in verdicts.describe_causes(replay) {
        say(cause);
    }

    say(verdicts.describe_first_verdict(runs));
    if target.simulation.judges_bounds() {
        say(verdicts.describe_second_verdict(runs));
    }
}

fn print_totals(summary: &Summary) {
    say(format!(
        "{} runs, {} datagrams, {:.0} s of virtual time",
        group_digits(summary.runs),
        group_digits(summary.delivered),
        summary.virtual_time.as_secs_f64(),
    ));
}

struct SeedDispenser {
    state: Mutex<SeedState>,
    run_finished: Condvar,
}

struct SeedState {
    explorer: Explorer,
    next_run: u64,
}

impl SeedDispenser {
    fn new(swarm_seed: u64, first: u64) -> Self {
        Self {
            state: Mutex::new(SeedState {
                explorer: Explorer::new(swarm_seed, first),
                next_run: first,
            }),
            run_finished: Condvar::new(),
        }
    }

    /// Returns the next run's number and seed, or `None` at `end`. Blocks while the explorer needs
    /// earlier results, so callers must call [`Self::finish_run`].
    fn start_run(&self, end: u64) -> Option<PlannedRun> {
        let mut state = self.state.lock().expect(UNPOISONED);
        while state.next_run < end {
            if let Some(run) = state.explorer.begin() {
                state.next_run += 1;
                return Some(run);
            }
            state = self.run_finished.wait(state).expect(UNPOISONED);
        }
        None
    }

    fn finish_run(&self, number: u64, report: &Report) {
        self.state
            .lock()
            .expect(UNPOISONED)
            .explorer
            .end(number, report);
        self.run_finished.notify_all();
    }
}

fn random_seed() -> u64 {
    use std::hash::{BuildHasher, RandomState};
    // Only 32 bits, so that the printed seed is easy to retype.
    RandomState::new().hash_one(0) >> 32
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missed_bound_stops_only_a_fixed_swarm_and_nothing_stops_a_saved_one() {
        let stops = |arguments: &str| {
            let command = <Swarm as clap::Args>::augment_args(clap::Command::new("swarm"));
            let matches = command.get_matches_from(arguments.split(' '));
            let swarm = <Swarm as clap::FromArgMatches>::from_arg_matches(&matches).unwrap();
            [Verdict::MissedBound, Verdict::Liveness]
                .map(|verdict| swarm.stops_at(&verdict(String::new())))
        };
        assert_eq!(stops("swarm --seed 1"), [true, true]);
        assert_eq!(stops("swarm"), [false, true]);
        assert_eq!(stops("swarm --seed 1 --resume round.json"), [false, false]);
    }

    #[test]
    fn minutes_are_parsed() {
        assert_eq!(parse_minutes("0.5"), Ok(Duration::from_secs(30)));
        for wrong in ["", "0", "-1", "NaN", "1e300", "x"] {
            assert!(parse_minutes(wrong).is_err(), "{wrong}");
        }
    }
}
