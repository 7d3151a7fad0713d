//! Runs walks and a swarm inside a test, shrinks the first failure, and writes an HTML diagram.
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

use crate::check::Exercised;
use crate::page::{About, page};
use crate::swarm::search::shrink::{Shrunk, run_again, shrink_simulation};
use crate::swarm::service::executed::lock;
use crate::swarm::service::walk::{Walk, Walker};
use crate::swarm::simulation::Simulation;
use crate::swarm::{Case, Report, Verdict, seed_of};

/// Makes [`Check::runs`](crate::check::Check::runs) replay a single run or walk.
const REPLAY_VAR: &str = "HOVERCRAFT_REPLAY";

/// How long a test that has already failed may spend on a better message.
const SHRINK_TIME_MAX: Duration = Duration::from_secs(60);

const SHRINK_RUNS_MAX: u64 = 2_000;

/// As many datagrams as a browser can still render smoothly.
const DATAGRAMS_MAX: usize = 50_000;

const EVENTS_SHOWN: usize = 30;

const LAST_CALLS: &str = "The last calls of the service:";

/// Precedes the seed of a walk in [`REPLAY_VAR`].
const WALK_OPTION: &str = "--walk ";

/// The walks and runs of one test.
#[derive(Clone, Copy)]
pub(crate) struct Search {
    /// The seed from which theirs are derived.
    pub(crate) seed: u64,
    pub(crate) walks: u64,
    pub(crate) runs: u64,
}

#[track_caller]
pub(crate) fn assert_clean(simulation: &Simulation, search: Search) {
    let failure = match std::env::var(REPLAY_VAR) {
        Ok(text) => match text.strip_prefix(WALK_OPTION) {
            Some(seed) => replay_walk(simulation, seed),
            None => {
                let case = simulation
                    .parse(&text)
                    .unwrap_or_else(|error| panic!("{REPLAY_VAR}: {error}"));
                replay(simulation, case)
            }
        },
        Err(_) => find_and_shrink(simulation, search, SHRINK_TIME_MAX).map(|it| it.to_string()),
    };
    if let Some(failure) = failure {
        panic!("{failure}");
    }
}

/// Executes the walks and then the runs, and shrinks the first failure.
pub(crate) fn find(simulation: &Simulation, search: Search) -> Option<Failure> {
    // The caller inspects the result, so it must not depend on the machine's speed.
    find_and_shrink(simulation, search, Duration::MAX)
}

fn find_and_shrink(
    simulation: &Simulation,
    search: Search,
    shrink_time_max: Duration,
) -> Option<Failure> {
    let exercised = Mutex::new(Exercised::default());

    let walker = Walker::new(&simulation.clone().plan());
    let failed_walk = first_failure(search.walks, |number| {
        let walk = walker.walk(seed_of(search.seed, number));
        let reached = walk.exercised();
        lock(&exercised).merge(&reached);
        walk.has_failed().then_some(walk)
    });
    if let Some((_, walk)) = failed_walk {
        return Some(Failure::of_walk(walk));
    }

    let failed_run = first_failure(search.runs, |number| {
        let report = simulation.run(&Case::of(simulation.seed_of(search.seed, number)));
        lock(&exercised).merge(&report.exercised);
        report.has_failed().then_some(report)
    });
    let Some((number, report)) = failed_run else {
        print_coverage(search, &lock(&exercised));
        return None;
    };

    let case = Case::of(report.seed);
    let start = Instant::now();
    let shrunk = shrink_simulation(simulation, &case, &report, |progress| {
        progress.tried < SHRINK_RUNS_MAX && start.elapsed() < shrink_time_max
    });
    Some(Failure {
        runs: number + 1,
        page: write_page(simulation, &shrunk.case, &shrunk.report),
        replay_command: replay_command(simulation, &shrunk.case),
        verdict: shrunk.report.verdict.clone(),
        calls: shrunk.report.log.clone(),
        shrunk: Some(shrunk),
    })
}

fn print_coverage(Search { walks, runs, .. }: Search, exercised: &Exercised) {
    let test = test_name()
        .map(|name| format!(" of {name}"))
        .unwrap_or_default();
    let summary = format!("{walks} walks and {runs} simulated runs{test} passed; {exercised}");

    if exercised.has_gaps() {
        // The test harness swallows `eprintln!` output from passing tests.
        _ = io::stderr().write_all(format!("warning: {summary}\n").as_bytes());
    } else {
        eprintln!("{summary}");
    }
}

/// A failed walk or run.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Failure {
    /// How many runs it took, including the failed one. It's 0 if a walk failed.
    pub runs: u64,
    /// The reason why the shrunk walk or run failed.
    #[doc(hidden)]
    pub verdict: Verdict,
    /// All calls of the shrunk walk, or the last ones of the shrunk run.
    #[doc(hidden)]
    pub calls: Vec<String>,
    /// The smallest run with the same failure, or `None` for a walk.
    #[doc(hidden)]
    pub shrunk: Option<Shrunk>,
    /// The HTML diagram of the shrunk run, if it could be written. A walk has none.
    pub page: Option<PathBuf>,
    replay_command: String,
}

impl Failure {
    fn of_walk(walk: Walk) -> Self {
        let walk = walk.shrink();
        Self {
            runs: 0,
            verdict: walk.verdict(),
            calls: walk.transcript(),
            shrunk: None,
            page: None,
            replay_command: test_command(&format!("{WALK_OPTION}{}", walk.seed())),
        }
    }
}

impl std::error::Error for Failure {}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let reason = failure_reason(&self.verdict);
        let Some(Shrunk {
            case,
            report,
            tried,
            ..
        }) = &self.shrunk
        else {
            writeln!(f, "a walk on one replica fails: {reason}")?;
            write_calls(
                f,
                "From the initial state, these calls suffice:",
                &self.calls,
            )?;
            return write!(f, "\nrepeat it: {}", self.replay_command);
        };
        writeln!(f, "run {} fails: {reason}", self.runs)?;

        let options = case.options();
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
        write_calls(f, LAST_CALLS, &self.calls)?;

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

fn write_calls(f: &mut impl fmt::Write, heading: &str, calls: &[String]) -> fmt::Result {
    if !calls.is_empty() {
        writeln!(f, "\n{heading}")?;
    }
    for line in calls {
        writeln!(f, "  {line}")?;
    }
    Ok(())
}

/// Calls `attempt` with the numbers below `count` on all CPUs, and returns the lowest-numbered
/// failure.
fn first_failure<T: Send>(
    count: u64,
    attempt: impl Fn(u64) -> Option<T> + Sync,
) -> Option<(u64, T)> {
    let next = AtomicU64::new(0);
    // Lowered on failure, so that later attempts are skipped.
    let limit = AtomicU64::new(count);
    let failure = Mutex::new(None::<(u64, T)>);

    let worker = || loop {
        let number = next.fetch_add(1, Ordering::Relaxed);
        if number >= limit.load(Ordering::Relaxed) {
            return;
        }
        let Some(failed) = attempt(number) else {
            continue;
        };

        limit.fetch_min(number, Ordering::Relaxed);
        let mut failure = lock(&failure);
        if failure.as_ref().is_none_or(|(first, _)| number < *first) {
            *failure = Some((number, failed));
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

/// Returns the walk's failure message, if any.
fn replay_walk(simulation: &Simulation, seed: &str) -> Option<String> {
    let Ok(seed) = seed.trim().parse::<u64>() else {
        panic!("{REPLAY_VAR}: {seed} is not a seed");
    };
    let walker = Walker::new(&simulation.clone().plan());
    let walk = run_again(simulation, || walker.walk(seed), Walk::has_failed);
    if walk.has_failed() {
        return Some(Failure::of_walk(walk).to_string());
    }

    println!("{}\nclean", walk.transcript().join("\n"));
    None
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
    _ = write_calls(&mut text, LAST_CALLS, &report.log);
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
    // Test binaries are in `<target>/<profile>/build/<package>/<hash>/out`.
    let binary = std::env::current_exe().ok();
    let target = binary.as_deref().and_then(|binary| {
        let build = binary
            .ancestors()
            .nth(4)
            .filter(|it| it.ends_with("build"))?;
        build.parent()?.parent()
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
    test_command(&simulation.arguments(case))
}

fn test_command(arguments: &str) -> String {
    let package = std::env::var("CARGO_PKG_NAME")
        .map(|name| format!(" -p {name}"))
        .unwrap_or_default();
    let test = test_name()
        .map(|name| format!(" {name}"))
        .unwrap_or_default();
    format!(
        "{REPLAY_VAR}='{arguments}' cargo test{package}{test} -- --exact --include-ignored \
         --nocapture"
    )
}
