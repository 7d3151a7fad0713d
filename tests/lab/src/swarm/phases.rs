//! The phases that follow a clean run of the project's own swarm. Each has a cluster of its own.

use r2p2::Instant;
use rand::Rng;
use simulator::checkers::Violation;
use simulator::recording::{Recording, RecordingConfig};
use simulator::streams::stream;
use simulator::swarm::options::Draw;
use simulator::swarm::phases::ErrorWatch;
use simulator::swarm::{Case, FurtherPhases, Options, Report, Verdict};
use simulator::{World, panics};

use super::catch_up::CatchUp;
use super::overload::Overload;
use super::rekeying::Rekeying;
use super::starts::Starts;
use super::timelines::Timelines;
use crate::overload::Experiment;
use crate::workers::logs::{self, Flaw};

/// Share of the simulated runs that also compare appliers on random logs. `LOGS` is the number of
/// logs in such a run.
const LOGS_SHARE: f64 = 0.07;
const LOGS: usize = 8;

/// The name of a feature on the command line, and the function that leaves it out.
type Feature = (&'static str, fn(&mut Phases));

/// All features that can be left out of the phases. The first three also exist in the rest of a
/// run.
const FEATURES: &[Feature] = &[
    ("launch-crashes", |p| {
        p.starts.iter_mut().for_each(|starts| starts.crashes = 0.0)
    }),
    ("distance", |p| {
        p.overload.iter_mut().for_each(Overload::remove_distances)
    }),
    ("archives", |p| {
        p.timelines
            .iter_mut()
            .for_each(|timelines| timelines.archives = false)
    }),
    ("starts", |p| p.starts = None),
    ("lost-votes", |p| {
        p.starts
            .iter_mut()
            .for_each(|starts| starts.loses_votes = false)
    }),
    ("wiped-disks", |p| {
        p.starts.iter_mut().for_each(|starts| starts.wipes = false)
    }),
    ("timelines", |p| p.timelines = None),
    ("recoveries", |p| {
        p.timelines
            .iter_mut()
            .for_each(|timelines| timelines.recovers = false)
    }),
    ("restore-crashes", |p| {
        p.timelines
            .iter_mut()
            .for_each(|timelines| timelines.crashes = false)
    }),
    ("remnants", |p| {
        p.timelines
            .iter_mut()
            .for_each(|timelines| timelines.has_remnants = false)
    }),
    ("early-clocks", |p| {
        p.timelines
            .iter_mut()
            .for_each(|timelines| timelines.begins_ahead = false)
    }),
    ("rekeying", |p| p.rekeying = None),
    ("catch-up", |p| p.catch_up = None),
    ("logs", |p| p.has_logs = false),
    ("overload", |p| p.overload = None),
    ("narrow-links", |p| {
        p.overload.iter_mut().for_each(Overload::widen_links)
    }),
    ("mixed-lengths", |p| {
        p.overload
            .iter_mut()
            .for_each(|overload| overload.mixes_lengths = false)
    }),
];

/// The phases of one run, in the order in which they are executed.
#[derive(PartialEq)]
struct Phases {
    overload: Option<Overload>,
    catch_up: Option<CatchUp>,
    starts: Option<Starts>,
    timelines: Option<Timelines>,
    rekeying: Option<Rekeying>,
    has_logs: bool,
}

impl Phases {
    /// Draws the phases of a case.
    fn draw(case: &Case) -> Self {
        let draw = Draw::new(case.seed);
        let mut phases = Self {
            overload: Overload::draw(draw),
            catch_up: CatchUp::draw(draw),
            starts: Starts::draw(draw),
            timelines: Timelines::draw(draw),
            rekeying: Rekeying::draw(draw),
            has_logs: draw.chance("logs", LOGS_SHARE),
        };
        for (_, leave_out) in FEATURES
            .iter()
            .filter(|(name, _)| case.overrides.leaves_out(name))
        {
            leave_out(&mut phases);
        }
        phases
    }
}

/// Adds the [`Phases`] to a simulation.
pub(super) struct OwnPhases;

impl FurtherPhases for OwnPhases {
    fn features(&self) -> Vec<&'static str> {
        FEATURES.iter().map(|(name, _)| *name).collect()
    }

    fn are_equal(&self, one: &Case, other: &Case) -> bool {
        Phases::draw(one) == Phases::draw(other)
    }

    fn describe(&self, case: &Case) -> String {
        let phases = Phases::draw(case);
        let lines = [
            phases
                .overload
                .map(|overload| format!("\noverload   {overload}")),
            phases
                .catch_up
                .map(|catch_up| format!("\ncatch-up   {catch_up}")),
            phases.starts.map(|starts| format!("\nstarts     {starts}")),
            phases
                .timelines
                .map(|timelines| format!("\ntimelines  {timelines}")),
            phases
                .rekeying
                .map(|rekeying| format!("\nrekeying   {rekeying}")),
            phases
                .has_logs
                .then(|| format!("\nlogs       {LOGS} random ones, with and without workers")),
        ];
        lines.into_iter().flatten().collect()
    }

    fn run(
        &self,
        case: &Case,
        options: &Options,
        recording: Option<RecordingConfig>,
        report: &mut Report,
    ) -> Option<Recording> {
        let phases = Phases::draw(case);
        let mut failure = None;
        if let Some(overload) = phases.overload {
            failure = run_apart(
                report,
                |slot| overload.run(options, recording, slot),
                Experiment::world_mut,
            );
        }
        if let Some(catch_up) = phases.catch_up.filter(|_| !report.has_failed()) {
            failure = run_apart(
                report,
                |slot| catch_up.run(options, recording, slot),
                |world| world,
            );
        }
        if let Some(starts) = phases.starts.filter(|_| !report.has_failed()) {
            failure = run_apart(
                report,
                |slot| starts.run(options, recording, slot),
                |world| world,
            );
        }
        if let Some(timelines) = phases.timelines.filter(|_| !report.has_failed()) {
            failure = run_apart(
                report,
                |slot| timelines.run(options, recording, slot),
                |world| world,
            );
        }
        if let Some(rekeying) = phases.rekeying.filter(|_| !report.has_failed()) {
            failure = run_apart(
                report,
                |slot| rekeying.run(options, recording, slot),
                |world| world,
            );
        }
        if phases.has_logs && !report.has_failed() {
            let compared = panics::catch(|| ErrorWatch::default().over(|| compare_logs(case.seed)));
            report.verdict = match compared {
                Ok(Ok(())) => return None,
                Ok(Err(violation)) => Verdict::Safety(violation),
                Err(panic) => Verdict::Panic(panic),
            };
            report.recent.clear();
        }
        failure
    }
}

/// Executes [random logs](logs) on appliers with and without worker threads, and checks that the
/// results are equal.
fn compare_logs(seed: u64) -> Result<(), Violation> {
    let mut rng = stream(seed, "logs", 0);
    for _ in 0..LOGS {
        let seed = rng.random();
        let flaw = Flaw::ALL[rng.random_range(0..Flaw::ALL.len())];
        match rng.random_range(0..8) {
            0 => logs::compare_eager(seed)?,
            1..4 => logs::compare_partitioned(seed, None)?,
            _ => logs::compare_partitioned(seed, Some(flaw))?,
        };
    }
    Ok(())
}

/// Executes a phase that has a cluster of its own, and adds the results to `report`. If the phase
/// fails, returns its recording.
fn run_apart<C>(
    report: &mut Report,
    phase: impl FnOnce(&mut Option<C>) -> Verdict,
    world_of: fn(&mut C) -> &mut World,
) -> Option<Recording> {
    let mut slot = None;
    let watch = ErrorWatch::default();
    let verdict = panics::catch(|| watch.over(|| phase(&mut slot)));
    let logged = watch
        .first()
        .map(|what| Verdict::Safety(Violation::ErrorLogged { what }));
    let verdict = logged.unwrap_or_else(|| verdict.unwrap_or_else(Verdict::Panic));
    let has_failed = verdict != Verdict::Clean;
    if has_failed {
        (report.verdict, report.recent) = (verdict, Vec::new());
    }
    let world = world_of(slot.as_mut()?);
    report.delivered += world.network().delivered();
    report.trace ^= world.network().trace();
    report.time += world.now().since(Instant::ZERO);
    for (name, count) in world.counter_totals() {
        *report.tally.entry(name).or_default() += count;
    }
    if !has_failed {
        return None;
    }
    report.recent = world.observer().recent().map(ToString::to_string).collect();
    world.take_recording()
}
