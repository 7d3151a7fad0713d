//! The last phase of each run: a small, quiet cluster meets one disturbance with random parameters.
//!
//! During the faults of the first phase any election, delay or expired session has an excuse. Here
//! the disturbance is the only cause, so the exact promises of protocol.md apply. An exercise also
//! does what the other phases cannot judge, such as a restart with a program that behaves
//! differently.
//!
//! An exercise depends only on the seed of its run. Its bounds come from protocol.md, and hold for
//! all parameters that it draws.

mod attackers;
mod bundles;
mod cluster;
mod failovers;
mod messages;
mod replicas;
mod service;
mod sessionless;
mod sessions;
mod time;
mod tolerance;

use std::fmt;

use rand::Rng;
use rand::seq::IndexedRandom;

use crate::workers::logs::{self, Flaw};
use cluster::{Broken, Result, Site};
use simulator::checkers::Violation;
use simulator::panics;
use simulator::recording::{Recording, RecordingConfig};
use simulator::streams::stream;
use simulator::swarm::events::ErrorWatch;
use simulator::swarm::{Report, Verdict};

/// Number of logs in the exercise of that name.
const LOGS: usize = 8;

/// A kind of exercise.
struct Kind {
    name: &'static str,
    /// Relative frequency. An exercise with more branches needs a higher one.
    weight: u32,
    /// Whether the service has a bug, which the nodes must report as an error.
    logs_errors: bool,
    run: fn(&mut Site) -> Result,
}

const fn kind(name: &'static str, weight: u32, run: fn(&mut Site) -> Result) -> Kind {
    Kind { name, weight, logs_errors: false, run }
}

const fn with_bug(name: &'static str, weight: u32, run: fn(&mut Site) -> Result) -> Kind {
    Kind { name, weight, logs_errors: true, run }
}

const KINDS: &[Kind] = &[
    kind("stalls", 4, tolerance::stalls),
    kind("false-exits", 3, tolerance::false_exits),
    kind("lost-multicast", 4, tolerance::lost_multicast),
    kind("crowded-link", 4, tolerance::crowded_link),
    kind("torn-requests", 2, tolerance::torn_requests),
    kind("equally-slow", 4, tolerance::equally_slow),
    kind("lost-aggregator", 4, tolerance::lost_aggregator),
    kind("nat", 3, tolerance::nat),
    kind("tunnel", 2, tolerance::tunnel),
    kind("distant-follower", 2, tolerance::distant_follower),
    kind("leader-exits", 7, failovers::leader_exits),
    kind("leader-falls-silent", 3, failovers::leader_falls_silent),
    kind("long-operations", 2, failovers::long_operations),
    kind("lost-heartbeats", 2, failovers::lost_heartbeats),
    kind("deaf-leaders", 2, failovers::deaf_leaders),
    kind("slow-leader", 3, failovers::slow_leader),
    kind("living-client", 11, sessions::living_client),
    kind("dead-client", 2, sessions::dead_client),
    kind("deadlines", 4, sessions::deadlines),
    kind("slow-reads", 2, sessions::slow_reads),
    kind("quiet-restart", 2, sessions::quiet_restart),
    kind("lost-message", 2, messages::lost_message),
    kind("absent-watcher", 4, messages::absent_watcher),
    kind("long-reply", 2, messages::long_reply),
    kind("reused-ids", 5, sessionless::reused_ids),
    kind("full-gateway", 2, sessionless::full_gateway),
    kind("restarted-worker", 6, sessionless::restarted_worker),
    kind("recorded-answers", 6, attackers::recorded_answers),
    kind("captured-aggregator", 2, attackers::captured_aggregator),
    kind("timer", 5, time::timer),
    with_bug("wrong-dates", 8, time::wrong_dates),
    with_bug("changed-program", 7, replicas::changed_program),
    with_bug("diverged-replicas", 7, replicas::diverged_replicas),
    with_bug("logs", 10, random_logs),
    // Runs with bundles have this one beside the drawn one.
    kind("bundles", 0, bundles::own_fates),
];

/// The kind of disturbance in the last phase of a run.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Exercise(usize);

impl Exercise {
    /// The exercise that only runs with bundles have.
    pub const BUNDLES: Self = Self(KINDS.len() - 1);

    /// Draws the exercise of a run. A variation does not inherit that of its parent, which was kept
    /// for its other phases.
    pub fn draw(seed: u64) -> Self {
        let all = Vec::from_iter(0..KINDS.len());
        Self(*all.choose_weighted(&mut stream(seed, "exercise", 0), |at| KINDS[*at].weight).unwrap_or(&0))
    }

    /// Executes the exercise of a seed without the other phases of its run.
    pub fn run(self, seed: u64) -> Verdict {
        self.run_at(&mut Site::new(seed, None))
    }

    /// Executes the exercise of a run that is clean so far. If it fails, returns its recording.
    ///
    /// The counters of the report stay those of the other phases. They guide the choice of
    /// variations, which have other exercises.
    pub(super) fn add_to(self, report: &mut Report, recording: Option<RecordingConfig>) -> Option<Recording> {
        let mut site = Site::new(report.seed, recording);
        let verdict = self.run_at(&mut site);
        report.trace ^= site.cluster().map_or(0, |cluster| cluster.transit().trace());
        if verdict == Verdict::Clean {
            return None;
        }
        (report.verdict, report.recent) = (verdict, Vec::new());
        let cluster = site.cluster()?;
        report.recent = cluster.recent().map(ToString::to_string).collect();
        cluster.take_recording()
    }

    fn run_at(self, site: &mut Site) -> Verdict {
        let (kind, watch) = (&KINDS[self.0], ErrorWatch::default());
        let result = panics::catch(|| watch.over(|| (kind.run)(site)));
        if let Some(violation) = site.cluster().and_then(|cluster| cluster.violation()) {
            return Verdict::Safety(violation.clone());
        }
        if let Some(what) = watch.first().filter(|_| !kind.logs_errors) {
            return Verdict::Safety(Violation::ErrorLogged { what });
        }
        let steps = site.cluster().map(|cluster| cluster.steps().join("; ")).unwrap_or_default();
        let explain = |what| format!("in the exercise `{self}`, {what} ({steps})");
        match result {
            Ok(Ok(())) => Verdict::Clean,
            Ok(Err(Broken::Invariant(violation))) => Verdict::Safety(violation),
            Ok(Err(Broken::Safety(what))) => Verdict::Safety(Violation::PromiseBroken { what: explain(what) }),
            Ok(Err(Broken::Liveness(what))) => Verdict::Liveness(explain(what)),
            Err(panic) => Verdict::Panic(panic),
        }
    }
}

impl fmt::Display for Exercise {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(KINDS[self.0].name)
    }
}

impl fmt::Debug for Exercise {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Appliers with and without workers execute [random logs](logs), and must agree.
fn random_logs(site: &mut Site) -> Result {
    for _ in 0..LOGS {
        let (seed, flaw) = (site.rng().random(), site.pick(&Flaw::ALL));
        match site.rng().random_range(0..8) {
            0 => logs::compare_eager(seed)?,
            1..4 => logs::compare_partitioned(seed, None)?,
            _ => logs::compare_partitioned(seed, Some(flaw))?,
        };
    }
    Ok(())
}
