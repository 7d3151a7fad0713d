//! A local cluster whose nodes are limited like small, separate machines.

use hovercraft_commands::output::Failure;
use hovercraft_measure::generator::GeneratorError;
use hovercraft_measure::load::Pace;

use super::bypass::{Counters, RingShares};
use super::comparison::Sample;
use super::gains::Measurement;
use super::meter::Meter;
use super::resources::Resources;
use crate::cgroups::{Cgroup, Controller, Resource};
use crate::datapaths::{Datapaths, check_ring_share};
use crate::hosted;
use crate::network::Network;
use crate::progress::ProgressBar;
use crate::system::{GroupArgs, System};
use crate::trial::{self, Bench, Trial};

/// Dropping a testbed kills the nodes and removes their files, cgroups and network.
#[derive(Debug)]
pub(super) struct Testbed {
    // Must be dropped before `cgroups`, because only an empty cgroup can be removed.
    system: System,
    cgroups: Vec<Cgroup>,
    network: Network,
    datapaths: Datapaths,
    resources: Resources,
    pids: Vec<u32>,
}

impl Testbed {
    pub(super) fn check(resources: Resources) -> Result<(), Failure> {
        if hovercraft_platform::process::own_uid() != 0 {
            return Err(Failure::new("`hovercraft bench scale` needs root")
                .means(
                    "It gives each node a network namespace and a cgroup, and removes them \
                     afterwards.",
                )
                .todo(
                    "Run it with sudo. Without root, `hovercraft bench compare` derives the \
                     capacity from the cost of an operation.",
                ));
        }
        hosted::check_tools(resources.link_mbit)
    }

    /// Starts a cluster and preloads its records.
    ///
    /// The CPU limit is applied last, so that it doesn't slow down startup or preloading.
    pub(super) fn start(
        group: GroupArgs,
        datapaths: &Datapaths,
        resources: Resources,
        bench: &Bench<'_>,
        bar: &ProgressBar,
    ) -> Result<Self, Failure> {
        let network = hosted::create_network(group, datapaths, resources.link_mbit)?;
        let (app, _) = bench.load.workload()?;
        let mut cluster = hosted::start(&network, group, datapaths, &app.name, bench.placement)?;
        cluster
            .wait_ready(bench.events)?
            .ok_or_else(|| trial::generator_failure(GeneratorError::Interrupted))?;

        let pids = cluster.nodes.values().map(|node| node.pid()).collect();
        let system = System::from_local_cluster(cluster, bench.placement, bench.load)?
            .with_client_datapath(datapaths);
        let mut testbed = Self {
            system,
            cgroups: Vec::new(),
            network,
            datapaths: datapaths.clone(),
            resources,
            pids,
        };

        bench.preload(&testbed.system, bar)?;
        if let Some(percent) = resources.cpu_percent {
            let controller = Controller::find(Resource::Cpu)?;
            controller.remove_orphans();
            for &pid in &testbed.pids {
                testbed.cgroups.push(controller.limit_cpu(pid, percent)?);
            }
        }
        Ok(testbed)
    }

    /// Runs the load once and measures its resource usage.
    pub(super) fn measure(
        mut self,
        bench: &Bench<'_>,
        pace: Pace,
        bar: &ProgressBar,
    ) -> Result<Measurement, Failure> {
        let counters_before = self.read_counters()?;
        let meter = Meter::new(self.resources, &self.pids, &self.network, bench.placement);
        let mut readings = Vec::new();
        let attempt = 1;
        let trial = bench.run_once(&self.system, pace, bar, attempt, &mut || {
            readings.push(meter.read())
        });
        // A crashed node explains a failed run, so report it first.
        self.system.expect_all_alive()?;
        let trial = trial?;

        let [before, after] = &readings[..] else {
            return Err(
                Failure::new("the load ended before resource usage was measured")
                    .todo("Choose a longer --duration."),
            );
        };
        let generator_cores = trial.load_us * trial.rate / 1e6;
        let utilization =
            meter.utilization_between(before, after, generator_cores, bench.load.load_threads);

        let counters = self.read_counters()?.since(counters_before);
        let load_ring_share = after.load_ring_share_since(before, trial.client.packets_received);
        let rings = self.verify_rings(counters, load_ring_share)?;
        let sample = datapath_sample(&trial, counters, rings);
        Ok(Measurement {
            utilization,
            cost: after.cost_since(before, trial.rate),
            sample,
            trial,
        })
    }

    fn read_counters(&mut self) -> Result<Counters, Failure> {
        let cluster = self
            .system
            .cluster_mut()
            .expect("the testbed has started its cluster");
        Counters::read(cluster)
    }

    fn verify_rings(
        &self,
        counters: Counters,
        load_ring_share: Option<f64>,
    ) -> Result<RingShares, Failure> {
        let mut rings = RingShares::default();
        if self.datapaths.servers().bypasses_kernel() {
            let share = counters.nodes.ring_share();
            check_ring_share("the nodes", share.received)?;
            rings.nodes = Some(share);

            if counters.aggregator.received() > 0 {
                let share = counters.aggregator.ring_share();
                check_ring_share("the aggregator", share.received)?;
                rings.aggregator = Some(share);
            }
        }

        if self.datapaths.clients().bypasses_kernel()
            && let Some(share) = load_ring_share
        {
            check_ring_share("the load generator", share)?;
            rings.clients_received = Some(share);
        }
        Ok(rings)
    }
}

fn datapath_sample(trial: &Trial, counters: Counters, rings: RingShares) -> Sample {
    let costs = trial.costs.as_ref();
    Sample {
        rate: trial.rate,
        nodes_us: costs.and_then(|costs| costs.nodes.iter().map(|node| node.us).sum()),
        total_us: costs.and_then(|costs| Some(costs.all_us? + trial.load_us)),
        aggregator_packet_us: counters.aggregator_packet_us(),
        rings,
    }
}
