//! One load on an unreplicated server and on several clusters, in alternating rounds.

use hovercraft_commands::args::{DurabilityArg, ModeArg};
use hovercraft_commands::output::{Failure, counted, grouped, tell};
use hovercraft_commands::processes::Events;
use hovercraft_measure::load::Pace;
use hovercraft_measure::verdict::Demands;
use serde_json::{Value, json};

use super::gains::{Gains, Measurement, Rounds};
use super::resources::Resources;
use super::testbed::Testbed;
use crate::load::LoadArgs;
use crate::placement::PlacementArgs;
use crate::progress;
use crate::system::GroupArgs;
use crate::trial::Bench;

/// Everything that decides the result of a comparison with one unreplicated server.
#[derive(Clone, Debug)]
pub struct Experiment {
    /// The clusters that are compared with the unreplicated server.
    pub clusters: Vec<GroupArgs>,
    /// Processor time and bandwidth of each node.
    pub resources: Resources,
    /// Operations and clients.
    pub load: LoadArgs,
    /// Operations that each client keeps in flight.
    pub pace: Pace,
    /// Cores of the nodes and of the load.
    pub placement: PlacementArgs,
    /// Number of runs on each system.
    pub rounds: u32,
}

impl Experiment {
    /// Rejects options that contradict each other, and a machine that cannot run the experiment.
    pub fn check(&self) -> Result<(), Failure> {
        self.load.check()?;
        if self.clusters.is_empty() {
            return Err(Failure::usage("--modes names no mode with replication").todo("Add one, such as hovercraft."));
        }
        if self.resources.cpu_percent.or(self.resources.link_mbit).is_none() {
            return Err(Failure::usage("neither --cpu nor --link limits the nodes")
                .means("The result would show the limit of this machine.")
                .todo("Add a limit, such as --link 100mbit."));
        }
        if self.placement.realtime {
            return Err(Failure::usage("a share of a core does not limit threads with real-time priority")
                .todo("Leave out --realtime."));
        }
        Testbed::check(self.resources)
    }

    /// Measures each system once in each round, on a new testbed. Prints a line after each run.
    pub fn run(&self, events: &Events) -> Result<Gains, Failure> {
        let bench = Bench { load: &self.load, placement: &self.placement, events, demands: Demands::default() };
        let server = GroupArgs::new(ModeArg::Unreplicated, 1, DurabilityArg::Memory);
        let mut systems: Vec<(GroupArgs, Vec<Measurement>)> =
            [&server].into_iter().chain(&self.clusters).map(|group| (*group, Vec::new())).collect();
        let (mut run, runs) = (0, systems.len() * self.rounds as usize);
        for _ in 0..self.rounds {
            for (group, measurements) in &mut systems {
                run += 1;
                let name = format!("run {run} of {runs}");
                let bar = progress::bar(&name);
                bar.set_message("starting");
                let measured = Testbed::start(*group, self.resources, &bench, &bar)
                    .and_then(|testbed| testbed.measure(&bench, self.pace, &bar));
                bar.clear();
                let measurement = measured?;
                let (system, rate) = (&measurement.trial.system, grouped(measurement.trial.rate as u64));
                tell(format_args!("{name}: {system}: {rate} replies/s"));
                measurements.push(measurement);
            }
        }
        if systems[0].1.iter().all(|run| run.trial.rate == 0.0) {
            return Err(Failure::new("the unreplicated server has answered no operation in time")
                .means("There is nothing to compare the clusters with.")
                .todo("Raise --duration, --cpu or --link, or lower the load."));
        }
        Ok(Gains::new(systems.into_iter().map(|(group, measurements)| Rounds::new(group, measurements)).collect()))
    }

    /// Title of the chart.
    pub(super) fn title(&self) -> String {
        let operations = self.load.workload().map(|(_, workload)| workload.describe(&self.load.operations));
        format!("{}; {}", operations.unwrap_or_default(), self.resources)
    }

    /// The experiment, its result and its warnings, for the terminal.
    pub fn text(&self, gains: &Gains) -> String {
        let warnings = gains.warnings().into_iter().map(|warning| format!("warning: {warning}"));
        [self.describe(), gains.table().to_string()].into_iter().chain(warnings).collect::<Vec<_>>().join("\n\n")
    }

    /// Description of the experiment in two lines.
    fn describe(&self) -> String {
        format!(
            "{}; {}\n{}; {}; {} of {} s",
            self.load.describe(),
            self.pace,
            self.resources,
            self.placement.describe(),
            counted(self.rounds.into(), "round"),
            self.load.duration.as_secs_f64()
        )
    }

    /// The experiment and its result in the JSON document.
    pub fn json(&self, gains: &Gains) -> Value {
        json!({
            "load": self.load.json(),
            "pace": self.pace,
            "placement": self.placement.describe(),
            "node": self.resources,
            "systems": gains,
            "warnings": gains.warnings(),
        })
    }
}
