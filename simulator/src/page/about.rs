use crate::swarm::simulation::Simulation;
use crate::swarm::{Case, Report};

/// Facts about a run that aren't in its recording.
#[derive(Clone, Debug)]
pub struct About {
    /// The page title.
    pub title: String,
    /// The seed that generated the run, if any.
    pub seed: Option<u64>,
    /// `clean`, `safety`, `liveness`, `panic`, `undecided` or `bound`.
    pub verdict: String,
    /// The verdict as a sentence, shown at the end of a failed run that recorded no violation.
    pub verdict_text: String,
    /// The options generated from the seed.
    pub options: Vec<String>,
    /// The command that replays the run.
    pub command: String,
}

impl About {
    /// Describes a swarm run that `command` replays.
    pub fn of(simulation: &Simulation, case: &Case, report: &Report, command: String) -> Self {
        Self {
            title: format!("Run of seed {}", report.seed),
            seed: Some(report.seed),
            verdict: report.verdict.name().to_owned(),
            verdict_text: report.verdict.to_string(),
            options: simulation
                .describe(case)
                .lines()
                .map(str::to_owned)
                .collect(),
            command,
        }
    }
}
