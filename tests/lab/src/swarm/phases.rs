//! Selects and runs the extra phases that follow a clean run, each on its own cluster.

use std::fmt::Write as _;

use r2p2::Instant;
use rand::RngExt;
use simulator::checkers::Violation;
use simulator::recording::{Recording, RecordingConfig};
use simulator::streams::stream;
use simulator::swarm::options::Sampler;
use simulator::swarm::phases::ErrorWatch;
use simulator::swarm::{Case, FurtherPhases, Options, Report, Verdict};
use simulator::{World, panics};

use super::bugs::Bugs;
use super::catch_up::CatchUp;
use super::failed_calls::FailedCalls;
use super::overload::Overload;
use super::rekeying::Rekeying;
use super::scripts::Scripts;
use super::starts::Starts;
use super::timelines::Timelines;
use crate::overload::Experiment;
use crate::workers::logs::{self, Flaw};

/// Fraction of runs that also compare appliers on [`LOGS`] random logs.
const LOGS_SHARE: f64 = 0.07;
const LOGS: usize = 8;

/// A feature's name on the command line, and the function that disables it.
type Feature = (&'static str, fn(&mut Phases));

/// The first five also apply to the standard phases.
const FEATURES: &[Feature] = &[
    ("power-losses", |phases| {
        if let Some(starts) = &mut phases.starts {
            starts.loses_power = false;
        }
    }),
    ("launch-crashes", |phases| {
        if let Some(starts) = &mut phases.starts {
            starts.crashes = 0.0;
        }
    }),
    ("distance", |phases| {
        if let Some(overload) = &mut phases.overload {
            overload.remove_distances();
        }
    }),
    ("gateway", |phases| {
        if let Some(timelines) = &mut phases.timelines {
            timelines.has_gateway = false;
        }
    }),
    ("archives", |phases| {
        if let Some(timelines) = &mut phases.timelines {
            timelines.archives = false;
        }
    }),
    ("starts", |phases| phases.starts = None),
    ("lost-votes", |phases| {
        if let Some(starts) = &mut phases.starts {
            starts.loses_votes = false;
        }
    }),
    ("damaged-files", |phases| {
        if let Some(starts) = &mut phases.starts {
            starts.damages_files = false;
        }
    }),
    ("wiped-disks", |phases| {
        if let Some(starts) = &mut phases.starts {
            starts.wipes = false;
        }
    }),
    ("timelines", |phases| phases.timelines = None),
    ("recoveries", |phases| {
        if let Some(timelines) = &mut phases.timelines {
            timelines.recovers = false;
        }
    }),
    ("restore-crashes", |phases| {
        if let Some(timelines) = &mut phases.timelines {
            timelines.crashes = false;
        }
    }),
    ("remnants", |phases| {
        if let Some(timelines) = &mut phases.timelines {
            timelines.has_remnants = false;
        }
    }),
    ("early-clocks", |phases| {
        if let Some(timelines) = &mut phases.timelines {
            timelines.begins_ahead = false;
        }
    }),
    ("late-clocks", |phases| {
        if let Some(timelines) = &mut phases.timelines {
            timelines.ends_behind = false;
        }
    }),
    ("late-restores", |phases| {
        if let Some(timelines) = &mut phases.timelines {
            timelines.restores_late = false;
        }
    }),
    ("rekeying", |phases| phases.rekeying = None),
    ("bugs", |phases| phases.bugs = None),
    ("failed-calls", |phases| phases.failed_calls = None),
    ("scripts", |phases| phases.scripts = None),
    ("catch-up", |phases| phases.catch_up = None),
    ("logs", |phases| phases.has_logs = false),
    ("overload", |phases| phases.overload = None),
    ("narrow-links", |phases| {
        if let Some(overload) = &mut phases.overload {
            overload.widen_links();
        }
    }),
    ("mixed-lengths", |phases| {
        if let Some(overload) = &mut phases.overload {
            overload.mixes_lengths = false;
        }
    }),
];

/// The phases of one run, in execution order.
#[derive(PartialEq)]
struct Phases {
    overload: Option<Overload>,
    catch_up: Option<CatchUp>,
    starts: Option<Starts>,
    timelines: Option<Timelines>,
    rekeying: Option<Rekeying>,
    bugs: Option<Bugs>,
    failed_calls: Option<FailedCalls>,
    scripts: Option<Scripts>,
    has_logs: bool,
}

impl Phases {
    fn draw(case: &Case) -> Self {
        let draw = Sampler::new(case.seed);
        let mut phases = Self {
            overload: Overload::draw(draw),
            catch_up: CatchUp::draw(draw),
            starts: Starts::draw(draw),
            timelines: Timelines::draw(draw),
            rekeying: Rekeying::draw(draw),
            bugs: Bugs::draw(draw),
            failed_calls: FailedCalls::draw(draw),
            scripts: Scripts::draw(draw),
            has_logs: draw.chance("logs", LOGS_SHARE),
        };

        for (name, disable) in FEATURES {
            if case.overrides.is_disabled(name) {
                disable(&mut phases);
            }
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
        let mut text = String::new();
        if let Some(overload) = phases.overload {
            _ = write!(text, "\noverload   {overload}");
        }
        if let Some(catch_up) = phases.catch_up {
            _ = write!(text, "\ncatch-up   {catch_up}");
        }
        if let Some(starts) = phases.starts {
            _ = write!(text, "\nstarts     {starts}");
        }
        if let Some(timelines) = phases.timelines {
            _ = write!(text, "\ntimelines  {timelines}");
        }
        if let Some(rekeying) = phases.rekeying {
            _ = write!(text, "\nrekeying   {rekeying}");
        }
        if let Some(bugs) = phases.bugs {
            _ = write!(text, "\nbugs       {bugs}");
        }
        if let Some(failed_calls) = phases.failed_calls {
            _ = write!(text, "\nfailures   {failed_calls}");
        }
        if let Some(scripts) = phases.scripts {
            _ = write!(text, "\nscripts    {scripts}");
        }
        if phases.has_logs {
            _ = write!(
                text,
                "\nlogs       {LOGS} random ones, with and without workers"
            );
        }
        text
    }

    fn run(
        &self,
        case: &Case,
        options: &Options,
        recording: Option<RecordingConfig>,
        report: &mut Report,
    ) -> Option<Recording> {
        let phases = Phases::draw(case);
        let mut results = Results {
            report,
            recording: None,
        };
        if let Some(overload) = phases.overload {
            results.run(
                |slot| overload.run(options, recording, slot),
                Experiment::world_mut,
            );
        }
        if let Some(catch_up) = phases.catch_up {
            results.run(|slot| catch_up.run(options, recording, slot), |world| world);
        }
        if let Some(starts) = phases.starts {
            results.run(|slot| starts.run(options, recording, slot), |world| world);
        }
        if let Some(timelines) = phases.timelines {
            results.run(
                |slot| timelines.run(options, recording, slot),
                |world| world,
            );
        }
        if let Some(rekeying) = phases.rekeying {
            results.run(|slot| rekeying.run(options, recording, slot), |world| world);
        }
        if let Some(bugs) = phases.bugs {
            results.run(
                |slot| bugs.run(options, recording, slot),
                |scenario| scenario,
            );
        }
        if let Some(failed_calls) = phases.failed_calls {
            results.run(
                |slot| failed_calls.run(options, recording, slot),
                |scenario| scenario,
            );
        }
        if let Some(scripts) = phases.scripts {
            results.run(
                |slot| scripts.run(options, recording, slot),
                |scenario| scenario,
            );
        }

        let Results { report, recording } = results;
        if phases.has_logs && !report.has_failed() {
            let compared =
                panics::catch(|| ErrorWatch::default().capture(|| compare_logs(case.seed)));
            report.verdict = match compared {
                Ok(Ok(())) => return recording,
                Ok(Err(violation)) => Verdict::Safety(violation),
                Err(panic) => Verdict::Panic(panic),
            };
            report.recent.clear();
        }
        recording
    }
}

/// Checks that appliers with and without worker threads agree on [random logs](logs).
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

/// The combined results of a run's phases.
struct Results<'a> {
    report: &'a mut Report,
    /// From the phase that failed, or else from the first one that missed a bound.
    recording: Option<Recording>,
}

impl Results<'_> {
    /// Runs a phase, unless an earlier one has failed.
    fn run<C>(
        &mut self,
        phase: impl FnOnce(&mut Option<C>) -> Verdict,
        world_of: fn(&mut C) -> &mut World,
    ) {
        let report = &mut *self.report;
        if report.has_failed() {
            return;
        }

        let mut slot = None;

        let watch = ErrorWatch::default();
        let verdict = panics::catch(|| watch.capture(|| phase(&mut slot)));
        let verdict = match watch.first_error() {
            Some(what) => Verdict::Safety(Violation::ErrorLogged { what }),
            None => verdict.unwrap_or_else(Verdict::Panic),
        };
        let has_failed = verdict != Verdict::Clean;
        if has_failed {
            report.verdict = verdict;
            report.recent = Vec::new();
        }

        let Some(world) = slot.as_mut().map(world_of) else {
            return;
        };
        report.delivered += world.network().delivered();
        report.trace ^= world.network().trace();
        report.time += world.now().since(Instant::ZERO);
        for (name, count) in world.counter_totals() {
            *report.tally.entry(name).or_default() += count;
        }

        let is_first_miss =
            report.missed_bound.is_none() && world.observer().missed_bound().is_some();
        if is_first_miss {
            report.missed_bound = world.observer().missed_bound().cloned();
        }
        if has_failed {
            report.recent = world.observer().recent().map(ToString::to_string).collect();
        }
        if has_failed || is_first_miss {
            self.recording = world.take_recording();
        }
    }
}
