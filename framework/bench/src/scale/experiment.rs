//! Runs the same load on an unreplicated server and several clusters.

use hovercraft_commands::args::{DurabilityArg, ModeArg};
use hovercraft_commands::output::{Failure, group_digits, pluralize, tell};
use hovercraft_commands::processes::Events;
use hovercraft_measure::load::Pace;
use hovercraft_measure::verdict::Requirements;
use serde_json::{Value, json};

use super::gains::{Gains, Measurement, Rounds};
use super::resources::Resources;
use super::testbed::Testbed;
use crate::datapaths::Datapaths;
use crate::load::LoadArgs;
use crate::placement::PlacementArgs;
use crate::progress;
use crate::system::GroupArgs;
use crate::trial::Bench;

/// The parameters of a comparison with one unreplicated server.
#[derive(Clone, Debug)]
pub struct Experiment {
    /// The clusters to compare.
    pub clusters: Vec<GroupArgs>,
    /// Every cluster runs on each of these, and the unreplicated server on the first.
    pub datapaths: Vec<Datapaths>,
    /// Each node's CPU and bandwidth limits.
    pub resources: Resources,
    /// Operations and clients.
    pub load: LoadArgs,
    /// Operations that each client keeps in flight.
    pub pace: Pace,
    /// CPU placement.
    pub placement: PlacementArgs,
    /// Runs per system.
    pub rounds: u32,
}

struct SystemUnderTest<'a> {
    group: GroupArgs,
    datapaths: &'a Datapaths,
    measurements: Vec<Measurement>,
}

impl Experiment {
    /// Checks that the options are consistent and that this machine can run the experiment.
    pub fn check(&self) -> Result<(), Failure> {
        self.load.check()?;
        if self.clusters.is_empty() {
            return Err(Failure::usage("--modes includes no replicated mode")
                .todo("Add one, such as hovercraft."));
        }
        self.check_datapaths()?;

        // Datapaths are compared by CPU time per operation, which needs no limit.
        if self.resources.is_unlimited() && self.datapaths.len() < 2 {
            return Err(Failure::usage("neither --cpu nor --link limits the nodes")
                .means("The result would show the limit of this machine.")
                .todo("Add a limit, such as --link 100mbit."));
        }
        if self.placement.realtime {
            return Err(
                Failure::usage("a CPU quota does not limit real-time threads")
                    .todo("Leave out --realtime."),
            );
        }
        Testbed::check(self.resources)
    }

    fn check_datapaths(&self) -> Result<(), Failure> {
        for datapaths in &self.datapaths {
            let servers = datapaths.servers();
            if servers.bypasses_kernel() && self.resources.link_mbit.is_some() {
                return Err(Failure::usage(format!(
                    "--link cannot limit nodes on the datapath `{}`",
                    servers.name()
                ))
                .means(
                    "Its datagrams bypass the kernel's traffic shaping, so it would get a faster \
                     link.",
                )
                .todo("Leave out --link, and limit the nodes with --cpu."));
            }
        }
        Ok(())
    }

    /// Lists the unreplicated server first, then each cluster on each datapath.
    fn systems_under_test(&self) -> Vec<SystemUnderTest<'_>> {
        let subject = |group, datapaths| SystemUnderTest {
            group,
            datapaths,
            measurements: Vec::new(),
        };
        let server = GroupArgs::new(ModeArg::Unreplicated, 1, DurabilityArg::Memory);
        let mut subjects = vec![subject(server, &self.datapaths[0])];
        for &cluster in &self.clusters {
            for datapaths in &self.datapaths {
                subjects.push(subject(cluster, datapaths));
            }
        }
        subjects
    }

    /// Measures each system once per round on a fresh testbed, printing a line per run.
    ///
    /// # Panics
    /// Panics if `datapaths` is empty.
    pub fn run(&self, events: &Events) -> Result<Gains, Failure> {
        let bench = Bench {
            load: &self.load,
            placement: &self.placement,
            events,
            demands: Requirements::default(),
        };
        let mut systems = self.systems_under_test();
        let mut run_number = 0;
        let total_runs = systems.len() * self.rounds as usize;

        for round in 0..self.rounds {
            // Alternate the order, because the kernel is still cleaning up after the previous run.
            let mut order: Vec<_> = systems.iter_mut().collect();
            if round % 2 == 1 {
                order.reverse();
            }
            for SystemUnderTest {
                group,
                datapaths,
                measurements,
            } in order
            {
                run_number += 1;
                let name = format!("run {run_number} of {total_runs}");
                let bar = progress::bar(&name);
                bar.set_message("starting");
                let result = Testbed::start(*group, datapaths, self.resources, &bench, &bar)
                    .and_then(|testbed| testbed.measure(&bench, self.pace, &bar));
                bar.clear();

                let measurement = result?;
                let system = &measurement.trial.system;
                let rate = group_digits(measurement.trial.rate as u64);
                tell(format_args!("{name}: {system}: {rate} replies/s"));
                measurements.push(measurement);
            }
        }

        let server_runs = &systems[0].measurements;
        if server_runs.iter().all(|run| run.trial.rate == 0.0) {
            return Err(Failure::new(
                "the unreplicated server did not answer any operation in time",
            )
            .means("There is nothing to compare the clusters with.")
            .todo("Raise --duration, --cpu or --link, or lower the load."));
        }

        let into_rounds = |system: SystemUnderTest<'_>| {
            Rounds::new(system.group, system.datapaths.clone(), system.measurements)
        };
        Ok(Gains::new(systems.into_iter().map(into_rounds).collect()))
    }

    pub(super) fn title(&self) -> String {
        let operations = self
            .load
            .workload()
            .map(|(_, workload)| workload.describe(&self.load.operations));
        format!("{}; {}", operations.unwrap_or_default(), self.resources)
    }

    /// Formats the experiment, its results and any warnings for the terminal.
    pub fn text(&self, gains: &Gains) -> String {
        let mut paragraphs = vec![self.describe(), gains.table().to_string()];
        if let Some(table) = gains.datapath_table() {
            paragraphs.push(table.to_string());
        }
        for warning in gains.warnings() {
            paragraphs.push(format!("warning: {warning}"));
        }
        paragraphs.join("\n\n")
    }

    fn describe(&self) -> String {
        format!(
            "{}; {}\n{}; {}; {} of {} s",
            self.load.describe(),
            self.pace,
            self.resources,
            self.placement.describe(),
            pluralize(self.rounds.into(), "round"),
            self.load.duration.as_secs_f64()
        )
    }

    /// Formats the experiment and its results as JSON.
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
