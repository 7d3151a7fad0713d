//! The heading of a page.

use crate::swarm::simulation::Simulation;
use crate::swarm::{Case, Report};

/// Information about a run that its recording does not contain.
#[derive(Clone, Debug)]
pub struct About {
    /// Heading of the page.
    pub title: String,
    /// Seed of the run, if it was drawn from one.
    pub seed: Option<u64>,
    /// Name of the verdict: `clean`, `safety`, `liveness`, `panic`, `undecided`.
    pub verdict: String,
    /// The verdict as a sentence. If a run is not clean and no violation was recorded, the page
    /// shows this text at the end of the run.
    pub verdict_text: String,
    /// The options that were drawn from the seed.
    pub draw: Vec<String>,
    /// Command that replays the run.
    pub command: String,
}

impl About {
    /// Describes a run of the swarm, which `command` replays.
    pub fn of(simulation: &Simulation, case: &Case, report: &Report, command: String) -> Self {
        Self {
            title: format!("Run of seed {}", report.seed),
            seed: Some(report.seed),
            verdict: report.verdict.name().to_owned(),
            verdict_text: report.verdict.to_string(),
            draw: simulation
                .describe(case)
                .lines()
                .map(str::to_owned)
                .collect(),
            command,
        }
    }
}
