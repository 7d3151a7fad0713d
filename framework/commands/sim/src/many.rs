//! `sim swarm`: many runs on all cores, until one fails, or for a long time with a file for the
//! failed runs.

use std::io::{self, IsTerminal};
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::{Condvar, Mutex, OnceLock, mpsc};
use std::time::Duration;

use hovercraft_commands::output::{
    EXIT_FAILED, Failure, counted, grouped, say, tell, tell_progress,
};
use r2p2_udp::Clock;
use simulator::swarm::{Case, Explorer, Overrides, Report, Verdict};

use crate::departures::{OverrideArgs, parse_seed};
use crate::report::{self, EXIT_UNDECIDED};
use crate::saved::Saved;
use crate::smaller::ShrinkArgs;
use crate::summary::Summary;
use crate::target::{Target, TargetArgs};

const UNPOISONED: &str = "no thread panics while it holds the lock";

/// Run many simulations on all cores, until one fails.
#[derive(clap::Args, Debug)]
pub(crate) struct Swarm {
    /// Number of runs, at least 1 [default: 1000; unlimited with --minutes or --hours].
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    runs: Option<u64>,
    /// Time limit in minutes, such as 5 or 0.5 [default: none].
    #[arg(long, value_parser = parse_minutes)]
    minutes: Option<Duration>,
    /// Time limit in hours, such as 12 or 0.5.
    #[arg(long, value_parser = parse_hours, conflicts_with = "minutes")]
    hours: Option<Duration>,
    /// Continue the swarm in this file, or begin one. Failed runs are saved there as they occur,
    /// and do not end the swarm.
    #[arg(long, value_name = "FILE", conflicts_with = "json")]
    resume: Option<PathBuf>,
    /// Seed from which the seeds of all runs derive, decimal or hexadecimal [default: random].
    #[arg(long, value_parser = parse_seed)]
    seed: Option<u64>,
    #[command(flatten)]
    departures: OverrideArgs,
    #[command(flatten)]
    target: TargetArgs,
    #[command(flatten)]
    smaller: ShrinkArgs,
    /// Count the runs in which each safety guard decides.
    #[cfg(feature = "mutations")]
    #[arg(long, conflicts_with = "json")]
    guards: bool,
    /// Print the result as one JSON object.
    #[arg(long)]
    json: bool,
}

fn parse_minutes(text: &str) -> Result<Duration, String> {
    let wrong = || "expected minutes greater than 0, such as 5 or 0.5".to_owned();
    let minutes: f64 = text.parse().map_err(|_| wrong())?;
    if minutes > 0.0 {
        Duration::try_from_secs_f64(minutes * 60.0).map_err(|_| wrong())
    } else {
        Err(wrong())
    }
}

fn parse_hours(text: &str) -> Result<Duration, String> {
    let hours = parse_minutes(text)
        .map_err(|_| "expected hours greater than 0, such as 12 or 0.5".to_owned())?;
    hours
        .checked_mul(60)
        .ok_or_else(|| "expected fewer hours".to_owned())
}

impl Swarm {
    /// Time limit, if there is one.
    fn limit(&self) -> Option<Duration> {
        self.minutes.or(self.hours)
    }

    pub(crate) fn run(&self) -> Result<ExitCode, Failure> {
        let target = self.target.target()?;
        let overrides = self.departures.overrides(target.simulation)?;
        let mut swarm_seed = self.seed.unwrap_or_else(rand_seed);
        let mut saved = None;
        if let Some(path) = &self.resume {
            let file = Saved::open(
                path,
                self.seed,
                &target.swarm_options(&overrides),
                swarm_seed,
            )?;
            swarm_seed = file.seed();
            saved = Some(Mutex::new(file));
        }
        let (summary, failed) = self.all(target, swarm_seed, &overrides, saved.as_ref())?;
        #[cfg(feature = "mutations")]
        if self.guards {
            say(format!("{}\n", summary.guards.table()));
        }
        if let Some(saved) = saved {
            let saved = saved
                .into_inner()
                .expect("no thread panicked while it held the lock");
            saved.save()?;
            Self::tell(target, &summary, &overrides, None);
            let failed = saved.failed_count();
            say(format!(
                "{} runs since the first start, {} failed",
                grouped(saved.next()),
                grouped(failed)
            ));
            return Ok(ExitCode::from(if failed == 0 { 0 } else { EXIT_FAILED }));
        }
        let failed = failed.map(|report| {
            (
                Case {
                    seed: report.seed,
                    overrides: overrides.clone(),
                },
                report,
            )
        });
        if !self.json {
            Self::tell(target, &summary, &overrides, failed.as_ref());
        }
        let shrunk = failed
            .as_ref()
            .and_then(|(case, report)| self.smaller.of(target, case, report, self.json));
        match (&failed, &shrunk) {
            _ if self.json => {
                let mut json = summary.to_json(swarm_seed);
                json["failed"] = failed
                    .as_ref()
                    .map(|(case, report)| report::to_json(target, case, report, shrunk.as_ref()))
                    .into();
                say(json);
            }
            (Some((case, _)), Some(shrunk)) => report::tell_shrunk(target, case, shrunk),
            _ => {}
        }
        Ok(match failed {
            Some((_, report)) => report::exit_code(&report.verdict),
            None if summary.undecided.is_empty() => ExitCode::SUCCESS,
            None => ExitCode::from(EXIT_UNDECIDED),
        })
    }

    /// Executes simulated runs until a limit is reached. Without a `saved` file, the first failure
    /// also ends them. Returns the totals, and the report of that failed run.
    fn all(
        &self,
        target: Target<'_>,
        swarm_seed: u64,
        overrides: &Overrides,
        saved: Option<&Mutex<Saved>>,
    ) -> Result<(Summary, Option<Report>), Failure> {
        let clock = Clock::new();
        let runs_max = self.runs.unwrap_or(if self.limit().is_some() {
            u64::MAX
        } else {
            1000
        });
        let first = saved.map_or(0, |saved| saved.lock().expect(UNPOISONED).next());
        let runs_max = runs_max.saturating_add(first);
        let threads = std::thread::available_parallelism().map_or(1, usize::from);
        if !self.json {
            let runs = self
                .runs
                .or((self.limit().is_none()).then_some(runs_max - first))
                .map(|runs| counted(runs, "run"));
            let time = self.limit().map(|time| format!("{time:?}"));
            let bounds: Vec<String> = [runs, time].into_iter().flatten().collect();
            let options = target.swarm_options(overrides);
            let threads = counted(threads as u64, "thread");
            say(format!(
                "swarm with seed {swarm_seed}{options}: {} on {threads}",
                bounds.join(" or ")
            ));
        }
        let seeds = Seeds::new(swarm_seed, first);
        let summary = Mutex::new(Summary::default());
        // The first failed run, or the first error of the file, ends the swarm.
        let failed = OnceLock::new();
        let broken = OnceLock::new();
        let (done, progress) = mpsc::channel::<()>();
        std::thread::scope(|scope| {
            for _ in 0..threads {
                let done = done.clone();
                let seeds = &seeds;
                let summary = &summary;
                let failed = &failed;
                let clock = &clock;
                let broken = &broken;
                scope.spawn(move || {
                    let _done = done;
                    while failed.get().is_none() && broken.get().is_none() {
                        let late = self
                            .limit()
                            .is_some_and(|limit| clock.now().since(r2p2::Instant::ZERO) >= limit);
                        let next = if late { None } else { seeds.begin(runs_max) };
                        let Some((number, seed)) = next else { break };
                        let case = Case {
                            seed,
                            overrides: overrides.clone(),
                        };
                        let report = target.simulation.run(&case);
                        seeds.end(number, &report);
                        let mut summary = summary.lock().expect(UNPOISONED);
                        summary.add(&report);
                        if matches!(report.verdict, Verdict::Undecided(_)) {
                            summary.undecided.push(seed);
                        }
                        if let Some(saved) = saved {
                            // An undecided run is not clean either, and must not get lost.
                            let has_failed = report.verdict != Verdict::Clean;
                            let failure = has_failed.then_some((&case, &report));
                            if has_failed {
                                say(format!(
                                    "{}: {}",
                                    report.verdict.name(),
                                    target.replay_command(&case)
                                ));
                            }
                            if let Err(error) = saved
                                .lock()
                                .expect(UNPOISONED)
                                .ended(target, number, failure)
                            {
                                _ = broken.set(error);
                            }
                        } else if report.has_failed() {
                            _ = failed.set(report);
                        }
                    }
                });
            }
            drop(done);
            // Nothing is ever sent: the channel closes when the last thread ends.
            let mut minutes = 0;
            while progress.recv_timeout(Duration::from_millis(500))
                == Err(mpsc::RecvTimeoutError::Timeout)
            {
                let elapsed = clock.now().since(r2p2::Instant::ZERO);
                if let Some(saved) = saved {
                    if elapsed.as_secs() / 60 > minutes {
                        minutes = elapsed.as_secs() / 60;
                        let runs = grouped(summary.lock().expect(UNPOISONED).runs);
                        let saved = saved.lock().expect(UNPOISONED);
                        let all = grouped(saved.next());
                        let failed = grouped(saved.failed_count());
                        say(format!(
                            "{minutes} min: {runs} runs now, {all} in all, {failed} failed"
                        ));
                        // The next minute tries again, and the end reports a failure.
                        _ = saved.save();
                    }
                    continue;
                }
                if !self.json && io::stderr().is_terminal() {
                    let summary = summary.lock().expect(UNPOISONED);
                    let runs = grouped(summary.runs);
                    let delivered = grouped(summary.delivered);
                    tell_progress(format_args!(
                        "\r{runs} runs, {delivered} datagrams, {elapsed:.0?} "
                    ));
                }
            }
        });
        if !self.json && io::stderr().is_terminal() {
            tell("");
        }
        if let Some(failure) = broken.into_inner() {
            return Err(failure);
        }
        Ok((summary.into_inner().expect(UNPOISONED), failed.into_inner()))
    }

    fn tell(
        target: Target<'_>,
        summary: &Summary,
        overrides: &Overrides,
        failed: Option<&(Case, Report)>,
    ) {
        for table in summary.tables() {
            say(format!("{table}\n"));
        }
        if let Some((count, shares)) = summary.failovers() {
            let shares = shares
                .map(|(name, gap)| format!("{name} {gap:.3?}"))
                .join(", ");
            say(format!(
                "failovers: {}; time until clients got replies again: {shares}",
                grouped(count as u64)
            ));
        }
        say(&summary.exercised);
        for &seed in &summary.undecided {
            let case = Case {
                seed,
                overrides: overrides.clone(),
            };
            say(format!(
                "undecided, the history is too complex to check: {}",
                target.replay_command(&case)
            ));
        }
        match failed {
            Some((case, report)) => {
                say(target.simulation.describe(case));
                report::tell(target, case, report, true);
            }
            None => say(format!(
                "{} runs, {} datagrams, {:.0} s of virtual time: {}",
                grouped(summary.runs),
                grouped(summary.delivered),
                summary.virtual_time.as_secs_f64(),
                match summary.failed {
                    0 if summary.undecided.is_empty() => "all clean".to_owned(),
                    0 => "none failed, some undecided".to_owned(),
                    failed => format!("{} failed", grouped(failed)),
                }
            )),
        }
    }
}

/// Hands out the seeds of a swarm (a series of simulated runs) to several threads.
struct Seeds {
    /// The explorer that chooses the seeds, and the number of the next run.
    state: Mutex<(Explorer, u64)>,
    ended: Condvar,
}

impl Seeds {
    fn new(swarm: u64, first: u64) -> Self {
        Self {
            state: Mutex::new((Explorer::new(swarm, first), first)),
            ended: Condvar::new(),
        }
    }

    /// Returns the number and the random seed of the next simulation run, or `None` once `end` runs
    /// have begun. The caller must report the run's result, because other threads may block in this
    /// method until then.
    fn begin(&self, end: u64) -> Option<(u64, u64)> {
        let mut state = self.state.lock().expect(UNPOISONED);
        while state.1 < end {
            if let Some(run) = state.0.begin() {
                state.1 += 1;
                return Some(run);
            }
            state = self.ended.wait(state).expect(UNPOISONED);
        }
        None
    }

    fn end(&self, number: u64, report: &Report) {
        self.state.lock().expect(UNPOISONED).0.end(number, report);
        self.ended.notify_all();
    }
}

/// Returns a random seed for a series of simulated runs. The command prints the seed, so that the
/// series can be repeated.
fn rand_seed() -> u64 {
    use std::hash::{BuildHasher, RandomState};
    // 32 bits, so that it is short enough to type.
    RandomState::new().hash_one(0) >> 32
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn minutes_are_parsed() {
        assert_eq!(parse_minutes("0.5"), Ok(Duration::from_secs(30)));
        for wrong in ["", "0", "-1", "NaN", "1e300", "x"] {
            assert!(parse_minutes(wrong).is_err(), "{wrong}");
        }
    }
}
