//! Runs a swarm inside a test, shrinks the first failure, and writes an HTML diagram of it.
//!
//! This is the only module that does I/O. Requires the `shell` feature.

#![expect(
    clippy::disallowed_methods,
    reason = "this module spawns threads, reads the clock and the environment, and writes a file"
)]

use std::fmt;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use crate::page::{About, page};
use crate::swarm::search::shrink::{Shrunk, run_again, shrink_simulation};
use crate::swarm::service::exercised::Exercised;
use crate::swarm::simulation::Simulation;
use crate::swarm::{Case, Report, Verdict};

/// Makes [`Check::runs`](crate::check::Check::runs) replay a single run.
const REPLAY_VAR: &str = "HOVERCRAFT_REPLAY";

/// How long a test that has already failed may spend on a better message.
const SHRINK_TIME_MAX: Duration = Duration::from_secs(60);

const SHRINK_RUNS_MAX: u64 = 2_000;

/// As many datagrams as a browser can still render smoothly.
const DATAGRAMS_MAX: usize = 50_000;

const EVENTS_SHOWN: usize = 30;

#[track_caller]
pub(crate) fn assert_clean(simulation: &Simulation, swarm_seed: u64, count: u64) {
    if let Ok(text) = std::env::var(REPLAY_VAR) {
        let case = simulation
            .parse(&text)
            .unwrap_or_else(|error| panic!("{REPLAY_VAR}: {error}"));
        if let Some(failure) = replay(simulation, case) {
            panic!("{failure}");
        }
    } else if let Some(failure) = find_and_shrink(simulation, swarm_seed, count, SHRINK_TIME_MAX) {
        panic!("{failure}");
    }
}

/// Executes `count` runs derived from the seed `swarm_seed`, and shrinks the first failure.
pub(crate) fn find(simulation: &Simulation, swarm_seed: u64, count: u64) -> Option<Failure> {
    // The caller inspects the result, so it must not depend on the machine's speed.
    find_and_shrink(simulation, swarm_seed, count, Duration::MAX)
}

fn find_and_shrink(
    simulation: &Simulation,
    swarm_seed: u64,
    count: u64,
    shrink_time_max: Duration,
) -> Option<Failure> {
    let exercised = Mutex::default();
    let Some((number, report)) = first_failure(simulation, swarm_seed, count, &exercised) else {
        let exercised = exercised
            .into_inner()
            .unwrap_or_else(PoisonError::into_inner);
        print_coverage(count, &exercised);
        return None;
    };

    let case = Case::of(report.seed);
    let start = Instant::now();
    let shrunk = shrink_simulation(simulation, &case, &report, |progress| {
        progress.tried < SHRINK_RUNS_MAX && start.elapsed() < shrink_time_max
    });
    let page = write_page(simulation, &shrunk.case, &shrunk.report);
    Some(Failure {
        runs: number + 1,
        first: report,
        replay_command: replay_command(simulation, &shrunk.case),
        shrunk,
        page,
    })
}

fn print_coverage(count: u64, exercised: &Exercised) {
    let test = test_name()
        .map(|name| format!(" of {name}"))
        .unwrap_or_default();
    let summary = format!("{count} simulated runs{test} passed; {exercised}");

    if exercised.has_gaps() {
        // The test harness swallows `eprintln!` output from passing tests.
        _ = io::stderr().write_all(format!("warning: {summary}\n").as_bytes());
    } else {
        eprintln!("{summary}");
    }
}

/// A failed run.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Failure {
    /// How many runs it took, including the failed one.
    pub runs: u64,
    /// The original failure.
    #[doc(hidden)]
    pub first: Report,
    /// The smallest run with the same failure.
    #[doc(hidden)]
    pub shrunk: Shrunk,
    /// The HTML diagram of the shrunk run, if it could be written.
    pub page: Option<PathBuf>,
    replay_command: String,
}

impl std::error::Error for Failure {}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Shrunk {
            case,
            report,
            tried,
            ..
        } = &self.shrunk;
        let options = case.options();
        writeln!(
            f,
            "run {} fails: {}",
            self.runs,
            failure_reason(&report.verdict)
        )?;

        let counted =
            |count: usize, noun| format!("{count} {noun}{}", if count == 1 { "" } else { "s" });
        writeln!(
            f,
            "\nThe smallest cluster that fails in this way, of {tried} that were tried, has {}, \
             {}, {} and {}.",
            counted(options.cluster.nodes.into(), "node"),
            counted(options.clients.count(), "client"),
            counted(report.operations as usize, "operation"),
            counted(options.faults().len(), "fault"),
        )?;
        write_log(f, report)?;

        writeln!(f, "\nrepeat it: {}", self.replay_command)?;
        match &self.page {
            Some(page) => write!(f, "diagram:   {}", page.display()),
            None => write!(f, "diagram:   the page could not be written"),
        }
    }
}

/// Omits the category of a safety violation, which a service's author doesn't need.
fn failure_reason(verdict: &Verdict) -> String {
    match verdict {
        Verdict::Safety(violation) => violation.to_string(),
        other => other.to_string(),
    }
}

fn write_log(f: &mut impl fmt::Write, report: &Report) -> fmt::Result {
    if !report.log.is_empty() {
        writeln!(f, "\nThe last calls of the service:")?;
    }
    for line in &report.log {
        writeln!(f, "  {line}")?;
    }
    Ok(())
}

/// Returns the lowest-numbered failure of `count` parallel runs.
fn first_failure(
    simulation: &Simulation,
    swarm_seed: u64,
    count: u64,
    exercised: &Mutex<Exercised>,
) -> Option<(u64, Report)> {
    let next_run = AtomicU64::new(0);
    // Lowered on failure, so that later runs are skipped.
    let run_limit = AtomicU64::new(count);
    let failure = Mutex::new(None::<(u64, Report)>);

    let worker = || loop {
        let number = next_run.fetch_add(1, Ordering::Relaxed);
        if number >= run_limit.load(Ordering::Relaxed) {
            return;
        }

        let report = simulation.run(&Case::of(simulation.seed_of(swarm_seed, number)));
        exercised
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .merge(&report.exercised);
        if !report.has_failed() {
            continue;
        }

        run_limit.fetch_min(number, Ordering::Relaxed);
        let mut failure = failure.lock().unwrap_or_else(PoisonError::into_inner);
        if failure.as_ref().is_none_or(|(first, _)| number < *first) {
            *failure = Some((number, report));
        }
    };

    std::thread::scope(|scope| {
        let threads = std::thread::available_parallelism().map_or(1, usize::from);
        for _ in 0..threads {
            scope.spawn(worker);
        }
    });
    failure.into_inner().unwrap_or_else(PoisonError::into_inner)
}

/// Returns the run's failure message, if any.
fn replay(simulation: &Simulation, case: Case) -> Option<String> {
    let (report, recording) = run_again(
        simulation,
        || simulation.record(&case, DATAGRAMS_MAX),
        |(report, _)| report.has_failed(),
    );

    println!("{}\n\nlast events:", simulation.describe(&case));
    let first_shown = report.recent.len().saturating_sub(EVENTS_SHOWN);
    for event in &report.recent[first_shown..] {
        println!("{event}");
    }
    if let Some(recording) = recording {
        let command = replay_command(simulation, &case);
        let about = About::of(simulation, &case, &report, command);
        if let Some(path) = save_page(&page(&recording, &about)) {
            println!("diagram: {}", path.display());
        }
    }
    println!("{}", report.verdict);

    if !report.has_failed() {
        return None;
    }
    let mut text = format!("{}\n", report.verdict);
    _ = write_log(&mut text, &report);
    Some(text)
}

fn write_page(simulation: &Simulation, case: &Case, failed: &Report) -> Option<PathBuf> {
    let fails_again = |(report, _): &(Report, _)| report.verdict.kind() == failed.verdict.kind();
    let (report, recording) = run_again(
        simulation,
        || simulation.record(case, DATAGRAMS_MAX),
        fails_again,
    );
    let recording = recording?;

    let about = About::of(simulation, case, &report, replay_command(simulation, case));
    save_page(&page(&recording, &about))
}

fn save_page(html: &str) -> Option<PathBuf> {
    // Test binaries are in `<target>/<profile>/deps`.
    let binary = std::env::current_exe().ok();
    let target = binary.as_deref().and_then(|binary| {
        let directory = binary
            .parent()
            .filter(|directory| directory.ends_with("deps"))?;
        directory.parent()?.parent()
    });
    let directory = target.map_or_else(std::env::temp_dir, |target| target.join("simulator"));
    let name = test_name()
        .unwrap_or_else(|| "run".to_owned())
        .replace("::", ".");
    let path = directory.join(format!("{name}.html"));

    fs::create_dir_all(&directory).ok()?;
    // In a shared temporary directory, another user may have planted a symlink here.
    _ = fs::remove_file(&path);
    File::create_new(&path)
        .ok()?
        .write_all(html.as_bytes())
        .ok()?;
    Some(path)
}

fn test_name() -> Option<String> {
    std::thread::current()
        .name()
        .filter(|name| *name != "main")
        .map(str::to_owned)
}

fn replay_command(simulation: &Simulation, case: &Case) -> String {
    let package = std::env::var("CARGO_PKG_NAME")
        .map(|name| format!(" -p {name}"))
        .unwrap_or_default();
    let test = test_name()
        .map(|name| format!(" {name}"))
        .unwrap_or_default();
    let case = simulation.arguments(case);
    format!(
        "{REPLAY_VAR}='{case}' cargo test{package}{test} -- --exact --include-ignored --nocapture"
    )
}
