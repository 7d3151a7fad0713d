//! The phases that follow a clean run of the project's own swarm. Each has a cluster of its own.

use r2p2::Instant;
use simulator::checkers::Violation;
use simulator::recording::{Recording, RecordingConfig};
use simulator::swarm::events::ErrorWatch;
use simulator::swarm::random::Draw;
use simulator::swarm::{Case, FurtherPhases, Options, Report, Verdict};
use simulator::{World, panics};

use super::catch_up::CatchUp;
use super::exercises::Exercise;
use super::histories::Histories;
use super::overload::Overload;
use super::rekeying::Rekeying;
use super::starts::Starts;
use crate::overload::Experiment;

/// Share of the runs with bundles that also have [`Exercise::BUNDLES`].
const BUNDLES_SHARE: f64 = 0.15;

/// The name of a feature on the command line, and the function that leaves it out.
type Feature = (&'static str, fn(&mut Phases));

/// All features that can be left out of the phases. The first two also exist in the rest of a run.
const FEATURES: &[Feature] = &[
    ("launch-crashes", |p| p.starts.iter_mut().for_each(|starts| starts.crashes = 0.0)),
    ("distance", |p| p.overload.iter_mut().for_each(Overload::remove_distances)),
    ("starts", |p| p.starts = None),
    ("lost-votes", |p| p.starts.iter_mut().for_each(|starts| starts.loses_votes = false)),
    ("wiped-disks", |p| p.starts.iter_mut().for_each(|starts| starts.wipes = false)),
    ("histories", |p| p.histories = None),
    ("recoveries", |p| p.histories.iter_mut().for_each(|histories| histories.recovers = false)),
    ("restore-crashes", |p| p.histories.iter_mut().for_each(|histories| histories.crashes = false)),
    ("remnants", |p| p.histories.iter_mut().for_each(|histories| histories.has_remnants = false)),
    ("early-clocks", |p| p.histories.iter_mut().for_each(|histories| histories.begins_ahead = false)),
    ("rekeying", |p| p.rekeying = None),
    ("catch-up", |p| p.catch_up = None),
    ("exercise", |p| p.exercises.clear()),
    ("overload", |p| p.overload = None),
    ("narrow-links", |p| p.overload.iter_mut().for_each(Overload::widen_links)),
    ("mixed-lengths", |p| p.overload.iter_mut().for_each(|overload| overload.mixes_lengths = false)),
];

/// The phases of one run, in the order in which they are executed.
#[derive(PartialEq)]
struct Phases {
    overload: Option<Overload>,
    catch_up: Option<CatchUp>,
    starts: Option<Starts>,
    histories: Option<Histories>,
    rekeying: Option<Rekeying>,
    exercises: Vec<Exercise>,
}

impl Phases {
    /// Draws the phases of a case whose run has these options.
    fn draw(case: &Case, options: &Options) -> Self {
        let draw = Draw::new(case.seed);
        let has_bundles = options.bundles.is_some() && draw.chance("exercise of bundles", BUNDLES_SHARE);
        let mut phases = Self {
            overload: Overload::draw(draw),
            catch_up: CatchUp::draw(draw),
            starts: Starts::draw(draw),
            histories: Histories::draw(draw),
            rekeying: Rekeying::draw(draw),
            exercises: [Exercise::draw(case.seed)]
                .into_iter()
                .chain(has_bundles.then_some(Exercise::BUNDLES))
                .collect(),
        };
        for (_, leave_out) in FEATURES.iter().filter(|(name, _)| case.overrides.leaves_out(name)) {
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
        Phases::draw(one, &one.options()) == Phases::draw(other, &other.options())
    }

    fn describe(&self, case: &Case) -> String {
        let phases = Phases::draw(case, &case.options());
        let lines = [
            phases.overload.map(|overload| format!("\noverload   {overload}")),
            phases.catch_up.map(|catch_up| format!("\ncatch-up   {catch_up}")),
            phases.starts.map(|starts| format!("\nstarts     {starts}")),
            phases.histories.map(|histories| format!("\nhistories  {histories}")),
            phases.rekeying.map(|rekeying| format!("\nrekeying   {rekeying}")),
        ];
        let exercises = phases.exercises.iter().map(|exercise| format!("\nexercise   {exercise}"));
        lines.into_iter().flatten().chain(exercises).collect()
    }

    fn run(
        &self,
        case: &Case,
        options: &Options,
        recording: Option<RecordingConfig>,
        report: &mut Report,
    ) -> Option<Recording> {
        let (phases, mut failure) = (Phases::draw(case, options), None);
        if let Some(overload) = phases.overload {
            failure = run_apart(report, |slot| overload.run(options, recording, slot), Experiment::world_mut);
        }
        if let Some(catch_up) = phases.catch_up.filter(|_| !report.has_failed()) {
            failure = run_apart(report, |slot| catch_up.run(options, recording, slot), |world| world);
        }
        if let Some(starts) = phases.starts.filter(|_| !report.has_failed()) {
            failure = run_apart(report, |slot| starts.run(options, recording, slot), |world| world);
        }
        if let Some(histories) = phases.histories.filter(|_| !report.has_failed()) {
            failure = run_apart(report, |slot| histories.run(options, recording, slot), |world| world);
        }
        if let Some(rekeying) = phases.rekeying.filter(|_| !report.has_failed()) {
            failure = run_apart(report, |slot| rekeying.run(options, recording, slot), |world| world);
        }
        for exercise in phases.exercises {
            if !report.has_failed() {
                failure = exercise.add_to(report, recording);
            }
        }
        failure
    }
}

/// Executes a phase that has a cluster of its own, and adds it to the report. If the phase fails,
/// returns its recording.
fn run_apart<C>(
    report: &mut Report,
    phase: impl FnOnce(&mut Option<C>) -> Verdict,
    world_of: fn(&mut C) -> &mut World,
) -> Option<Recording> {
    let (mut slot, watch) = (None, ErrorWatch::default());
    let verdict = panics::catch(|| watch.over(|| phase(&mut slot)));
    let logged = watch.first().map(|what| Verdict::Safety(Violation::ErrorLogged { what }));
    let verdict = logged.unwrap_or_else(|| verdict.unwrap_or_else(Verdict::Panic));
    let has_failed = verdict != Verdict::Clean;
    if has_failed {
        (report.verdict, report.recent) = (verdict, Vec::new());
    }
    let world = world_of(slot.as_mut()?);
    report.delivered += world.transit().delivered();
    report.trace ^= world.transit().trace();
    report.time += world.now().since(Instant::ZERO);
    for (name, count) in world.counter_totals() {
        *report.tally.entry(name).or_default() += count;
    }
    if !has_failed {
        return None;
    }
    report.recent = world.recent().map(ToString::to_string).collect();
    world.take_recording()
}
