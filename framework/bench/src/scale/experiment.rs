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
use crate::datapaths::Datapaths;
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
    /// Each cluster is measured on each of these, and the unreplicated server on the first.
    pub datapaths: Vec<Datapaths>,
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

/// A system of an experiment, and its runs so far.
struct Subject<'a> {
    group: GroupArgs,
    datapaths: &'a Datapaths,
    measurements: Vec<Measurement>,
}

impl Experiment {
    /// Rejects options that contradict each other, and a machine that cannot run the experiment.
    pub fn check(&self) -> Result<(), Failure> {
        self.load.check()?;
        if self.clusters.is_empty() {
            return Err(Failure::usage("--modes names no mode with replication")
                .todo("Add one, such as hovercraft."));
        }
        self.check_datapaths()?;
        // CPU times per operation can be compared without any limit.
        if self.resources.is_unlimited() && self.datapaths.len() < 2 {
            return Err(Failure::usage("neither --cpu nor --link limits the nodes")
                .means("The result would show the limit of this machine.")
                .todo("Add a limit, such as --link 100mbit."));
        }
        if self.placement.realtime {
            return Err(Failure::usage(
                "a share of a core does not limit threads with real-time priority",
            )
            .todo("Leave out --realtime."));
        }
        Testbed::check(self.resources)
    }

    fn check_datapaths(&self) -> Result<(), Failure> {
        for datapaths in &self.datapaths {
            datapaths.clients()?;
            let servers = datapaths.servers()?;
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

    /// Returns the unreplicated server, followed by each cluster on each datapath.
    fn subjects(&self) -> Vec<Subject<'_>> {
        let subject = |group, datapaths| Subject {
            group,
            datapaths,
            measurements: Vec::new(),
        };
        let server = GroupArgs::new(ModeArg::Unreplicated, 1, DurabilityArg::Memory);
        let mut subjects = vec![subject(server, &self.datapaths[0])];
        for &cluster in &self.clusters {
            subjects.extend(
                self.datapaths
                    .iter()
                    .map(|datapaths| subject(cluster, datapaths)),
            );
        }
        subjects
    }

    /// Measures each system once in each round, on a new testbed. Prints a line after each run.
    ///
    /// # Panics
    /// If `datapaths` is empty.
    pub fn run(&self, events: &Events) -> Result<Gains, Failure> {
        let bench = Bench {
            load: &self.load,
            placement: &self.placement,
            events,
            demands: Demands::default(),
        };
        let mut systems = self.subjects();
        let mut run = 0;
        let runs = systems.len() * self.rounds as usize;
        for round in 0..self.rounds {
            // The kernel is still cleaning up after the previous run, so no system should always
            // follow the same one.
            let mut turns: Vec<_> = systems.iter_mut().collect();
            if round % 2 == 1 {
                turns.reverse();
            }
            for Subject {
                group,
                datapaths,
                measurements,
            } in turns
            {
                run += 1;
                let name = format!("run {run} of {runs}");
                let bar = progress::bar(&name);
                bar.set_message("starting");
                let measured = Testbed::start(*group, datapaths, self.resources, &bench, &bar)
                    .and_then(|testbed| testbed.measure(&bench, self.pace, &bar));
                bar.clear();
                let measurement = measured?;
                let system = &measurement.trial.system;
                let rate = grouped(measurement.trial.rate as u64);
                tell(format_args!("{name}: {system}: {rate} replies/s"));
                measurements.push(measurement);
            }
        }
        if systems[0]
            .measurements
            .iter()
            .all(|run| run.trial.rate == 0.0)
        {
            return Err(
                Failure::new("the unreplicated server has answered no operation in time")
                    .means("There is nothing to compare the clusters with.")
                    .todo("Raise --duration, --cpu or --link, or lower the load."),
            );
        }
        let rounds = |system: Subject<'_>| {
            Rounds::new(system.group, system.datapaths.clone(), system.measurements)
        };
        Ok(Gains::new(systems.into_iter().map(rounds).collect()))
    }

    /// Title of the chart.
    pub(super) fn title(&self) -> String {
        let operations = self
            .load
            .workload()
            .map(|(_, workload)| workload.describe(&self.load.operations));
        format!("{}; {}", operations.unwrap_or_default(), self.resources)
    }

    /// The experiment, its result and its warnings, for the terminal.
    pub fn text(&self, gains: &Gains) -> String {
        let warnings = gains
            .warnings()
            .into_iter()
            .map(|warning| format!("warning: {warning}"));
        let tables = [gains.table()]
            .into_iter()
            .chain(gains.datapath_table())
            .map(|table| table.to_string());
        [self.describe()]
            .into_iter()
            .chain(tables)
            .chain(warnings)
            .collect::<Vec<_>>()
            .join("\n\n")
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
