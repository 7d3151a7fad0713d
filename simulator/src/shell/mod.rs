//! Runs a swarm (many simulated runs with random seeds) inside a test, on all processors. After a
//! failure it searches for a smaller run that fails in the same way, and writes an HTML page that
//! shows it.
//!
//! Only this module does I/O. It exists with the feature `shell`.

#![expect(
    clippy::disallowed_methods,
    reason = "this module uses all processors, limits the time, reads the environment, and writes \
              the page"
)]

use std::fmt;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use crate::page::{About, page};
use crate::swarm::search::shrink::{Shrunk, run_again, shrink_simulation};
use crate::swarm::service::exercised::Exercised;
use crate::swarm::simulation::Simulation;
use crate::swarm::{Case, Report, Verdict};

/// Name of the environment variable that makes [`Check::runs`](crate::check::Check::runs) replay
/// one given run, instead of executing many random ones.
const REPLAY: &str = "HOVERCRAFT_REPLAY";

/// Maximum time spent on the search for a smaller run with the same failure.
const SHRINK_TIME: Duration = Duration::from_secs(60);

/// Maximum number of runs in the search for a smaller run with the same failure.
const SHRINK_RUNS: u64 = 2_000;

/// Maximum number of datagrams on a diagram page. A browser still draws that many smoothly.
const DATAGRAMS_MAX: usize = 50_000;

/// Number of final events that are printed when a run is replayed.
const EVENTS_SHOWN: usize = 30;

/// Executes `count` runs of the swarm with this seed, or the one run in [`REPLAY`].
///
/// # Panics
/// If a run fails.
#[track_caller]
pub(crate) fn assert_clean(simulation: &Simulation, swarm: u64, count: u64) {
    if let Ok(text) = std::env::var(REPLAY) {
        let case = simulation
            .parse(&text)
            .unwrap_or_else(|error| panic!("{REPLAY}: {error}"));
        if let Some(failure) = replay(simulation, case) {
            panic!("{failure}");
        }
    } else if let Some(failure) = find(simulation, swarm, count) {
        panic!("{failure}");
    }
}

/// Executes `count` runs whose seeds derive from the seed `swarm`. Returns the first failure,
/// together with the smallest run found that fails in the same way.
pub(crate) fn find(simulation: &Simulation, swarm: u64, count: u64) -> Option<Failure> {
    let exercised = Mutex::default();
    let Some((number, report)) = first_failure(simulation, swarm, count, &exercised) else {
        summarize(
            count,
            &exercised
                .into_inner()
                .unwrap_or_else(PoisonError::into_inner),
        );
        return None;
    };

    let case = Case::of(report.seed);
    let start = Instant::now();
    let goes_on = |tried| tried < SHRINK_RUNS && start.elapsed() < SHRINK_TIME;
    let shrunk = shrink_simulation(simulation, &case, &report, |progress| {
        goes_on(progress.tried)
    });
    let page = write_page(simulation, &shrunk.case, &shrunk.report);
    Some(Failure {
        runs: number + 1,
        first: report,
        command: replay_command(simulation, &shrunk.case),
        shrunk,
        page,
    })
}

fn summarize(count: u64, exercised: &Exercised) {
    let test = test_name()
        .map(|name| format!(" of {name}"))
        .unwrap_or_default();
    let summary = format!("{count} simulated runs{test} passed; {exercised}");
    if exercised.has_gaps() {
        // The test harness hides what `eprintln!` writes in a test that passes.
        _ = std::io::Write::write_all(
            &mut std::io::stderr(),
            format!("warning: {summary}\n").as_bytes(),
        );
    } else {
        eprintln!("{summary}");
    }
}

/// A failed run of a swarm.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Failure {
    /// Number of runs up to and including the failed one.
    pub runs: u64,
    /// Report of the failed run.
    #[doc(hidden)]
    pub first: Report,
    /// The smallest run with the same failure.
    #[doc(hidden)]
    pub shrunk: Shrunk,
    /// The page with a diagram of the smallest run, if it could be written.
    pub page: Option<PathBuf>,
    /// The command that repeats the smallest run.
    command: String,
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
        writeln!(f, "run {} fails: {}", self.runs, reason(&report.verdict))?;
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
        writeln!(f, "\nrepeat it: {}", self.command)?;
        match &self.page {
            Some(page) => write!(f, "diagram:   {}", page.display()),
            None => write!(f, "diagram:   the page could not be written"),
        }
    }
}

/// Describes a failure. For a safety violation it gives only the violation's text, because the
/// service's author does not need its category.
fn reason(verdict: &Verdict) -> String {
    match verdict {
        Verdict::Safety(violation) => violation.to_string(),
        other => other.to_string(),
    }
}

fn write_log(f: &mut impl fmt::Write, report: &Report) -> fmt::Result {
    if !report.log.is_empty() {
        writeln!(f, "\nThe last calls of the service:")?;
    }
    report
        .log
        .iter()
        .try_for_each(|line| writeln!(f, "  {line}"))
}

/// Executes up to `count` runs of a swarm in parallel. Returns the number and the report of the
/// failed run with the lowest number.
fn first_failure(
    simulation: &Simulation,
    swarm: u64,
    count: u64,
    exercised: &Mutex<Exercised>,
) -> Option<(u64, Report)> {
    let next = AtomicU64::new(0);
    // Runs from this number on need not be executed.
    let end = AtomicU64::new(count);
    let found = Mutex::new(None::<(u64, Report)>);
    std::thread::scope(|scope| {
        for _ in 0..std::thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(|| {
                loop {
                    let number = next.fetch_add(1, Ordering::Relaxed);
                    if number >= end.load(Ordering::Relaxed) {
                        return;
                    }
                    let report = simulation.run(&Case::of(simulation.seed_of(swarm, number)));
                    exercised
                        .lock()
                        .unwrap_or_else(PoisonError::into_inner)
                        .merge(&report.exercised);
                    if !report.has_failed() {
                        continue;
                    }
                    end.fetch_min(number, Ordering::Relaxed);
                    let mut found = found.lock().unwrap_or_else(PoisonError::into_inner);
                    if found.as_ref().is_none_or(|(first, _)| number < *first) {
                        *found = Some((number, report));
                    }
                }
            });
        }
    });
    found.into_inner().unwrap_or_else(PoisonError::into_inner)
}

/// Repeats one run, prints its last events, and writes its page. Returns a message if it fails.
fn replay(simulation: &Simulation, case: Case) -> Option<String> {
    let (report, recording) = run_again(
        simulation,
        || simulation.record(&case, DATAGRAMS_MAX),
        |(report, _)| report.has_failed(),
    );
    println!("{}\n\nlast events:", simulation.describe(&case));
    for event in &report.recent[report.recent.len().saturating_sub(EVENTS_SHOWN)..] {
        println!("{event}");
    }
    let page = recording.and_then(|recording| {
        write(&page(
            &recording,
            &About::of(
                simulation,
                &case,
                &report,
                replay_command(simulation, &case),
            ),
        ))
    });
    if let Some(page) = page {
        println!("diagram: {}", page.display());
    }
    println!("{}", report.verdict);
    report.has_failed().then(|| {
        let mut text = format!("{}\n", report.verdict);
        // Writing to a string does not fail.
        _ = write_log(&mut text, &report);
        text
    })
}

/// Writes the page of a failed run.
fn write_page(simulation: &Simulation, case: &Case, failed: &Report) -> Option<PathBuf> {
    let fails_again = |(report, _): &(Report, _)| report.verdict.kind() == failed.verdict.kind();
    let (report, recording) = run_again(
        simulation,
        || simulation.record(case, DATAGRAMS_MAX),
        fails_again,
    );
    write(&page(
        &recording?,
        &About::of(simulation, case, &report, replay_command(simulation, case)),
    ))
}

/// Writes an HTML page into the test's target directory, or else into the directory for temporary
/// files. Returns its path, or `None` on failure.
fn write(page: &str) -> Option<PathBuf> {
    let program = std::env::current_exe().ok();
    let target = program.as_deref().and_then(|program| {
        let directory = program
            .parent()
            .filter(|directory| directory.ends_with("deps"))?;
        directory.parent()?.parent()
    });
    let directory = target.map_or_else(std::env::temp_dir, |target| target.join("simulator"));
    let name = test_name()
        .unwrap_or_else(|| "run".to_owned())
        .replace("::", ".");
    let path = directory.join(format!("{name}.html"));
    std::fs::create_dir_all(&directory).ok()?;
    // Among the temporary files, another user may have put a link in its place.
    _ = std::fs::remove_file(&path);
    std::io::Write::write_all(&mut std::fs::File::create_new(&path).ok()?, page.as_bytes())
        .ok()
        .map(|()| path)
}

/// Name of the test that this thread runs.
fn test_name() -> Option<String> {
    std::thread::current()
        .name()
        .filter(|name| *name != "main")
        .map(str::to_owned)
}

/// Command that repeats a run inside the same test.
fn replay_command(simulation: &Simulation, case: &Case) -> String {
    let package = std::env::var("CARGO_PKG_NAME")
        .map(|name| format!(" -p {name}"))
        .unwrap_or_default();
    let test = test_name()
        .map(|name| format!(" {name}"))
        .unwrap_or_default();
    let case = simulation.arguments(case);
    format!("{REPLAY}='{case}' cargo test{package}{test} -- --exact --include-ignored --nocapture")
}
