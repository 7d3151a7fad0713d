//! A cluster on this machine in which each node has limited resources, like a small separate
//! machine.

use std::path::Path;

use hovercraft_commands::local::LocalCluster;
use hovercraft_commands::output::Failure;
use hovercraft_commands::place::ClusterFiles;
use hovercraft_commands::processes::NodeCommand;
use hovercraft_config::{ClusterConfig, LocalPorts, keys};
use hovercraft_measure::generator::GeneratorError;
use hovercraft_measure::load::Pace;
use hovercraft_measure::machine::installed;
use r2p2::Address;

use super::gains::Measurement;
use super::meter::Meter;
use super::network::{self, Network};
use super::resources::Resources;
use crate::cgroups::{Cgroup, Controller, Resource};
use crate::placement::PlacementArgs;
use crate::progress::ProgressBar;
use crate::system::{GroupArgs, System};
use crate::trial::{self, Bench};

/// A running cluster whose nodes have limited resources. Dropping it kills the nodes, and removes
/// their files, cgroups and network.
#[derive(Debug)]
pub(super) struct Testbed {
    // Fields are dropped in this order: only a cgroup without processes can be removed.
    system: System,
    cgroups: Vec<Cgroup>,
    network: Network,
    resources: Resources,
    /// Process ids of the nodes.
    pids: Vec<u32>,
}

impl Testbed {
    /// Fails if this program lacks the right or a tool to give nodes these resources.
    pub(super) fn check(resources: Resources) -> Result<(), Failure> {
        if hovercraft_platform::process::own_uid() != 0 {
            return Err(Failure::new("`hovercraft bench scale` needs root")
                .means("It gives each node a network namespace and a cgroup, and removes them afterwards.")
                .todo("Run it with sudo. Without root, `hovercraft bench compare` derives the capacity from the cost of an operation."));
        }
        let shaper = resources.link_mbit.map(|_| ("tc", "iproute2"));
        let mut tools = [("ip", "iproute2"), ("nsenter", "util-linux")].into_iter().chain(shaper);
        tools.find(|(tool, _)| !installed(tool)).map_or(Ok(()), |(tool, package)| {
            Err(Failure::new(format!("`{tool}` is not on the PATH")).todo(format!("Install the package {package}.")))
        })
    }

    /// Starts a cluster, and writes the records of the workload. Only then does it limit the
    /// processor time of the nodes, so that neither step is slowed down.
    pub(super) fn start(
        group: GroupArgs,
        resources: Resources,
        bench: &Bench<'_>,
        bar: &ProgressBar,
    ) -> Result<Self, Failure> {
        let network = Network::new(group.nodes() as u16, resources.link_mbit)?;
        let files = ClusterFiles::temporary()?;
        let config = config(group, bench.placement, &files)?;
        let node = node_command(&bench.load.workload()?.0.name, &network, &files.runtime_dir())?;
        let mut cluster = bench.placement.on_node_cores(|| LocalCluster::start(config, None, files, node))??;
        cluster.wait_ready(bench.events)?.ok_or_else(|| trial::failure(GeneratorError::GivenUp))?;
        let pids = cluster.nodes.values().map(|node| node.pid()).collect();
        let system = System::own(cluster, bench.placement, bench.load)?;
        let mut testbed = Self { system, cgroups: Vec::new(), network, resources, pids };
        bench.fill(&testbed.system, bar)?;
        if let Some(percent) = resources.cpu_percent {
            let controller = Controller::find(Resource::Cpu)?;
            controller.remove_orphans();
            for &pid in &testbed.pids {
                testbed.cgroups.push(controller.limit_cpu(pid, percent)?);
            }
        }
        Ok(testbed)
    }

    /// Runs the load once, and finds how busy each resource was meanwhile.
    pub(super) fn measure(mut self, bench: &Bench<'_>, pace: Pace, bar: &ProgressBar) -> Result<Measurement, Failure> {
        let meter = Meter::new(self.resources, &self.pids, &self.network, bench.placement);
        let mut readings = Vec::new();
        let trial = bench.once(&self.system, pace, bar, 1, &mut || readings.push(meter.read()));
        self.system.expect_all_alive()?;
        let trial = trial?;
        let [before, after] = &readings[..] else {
            return Err(Failure::new("the load ended before the use of the resources was read")
                .todo("Choose a longer --duration."));
        };
        let generator_cores = trial.load_us * trial.rate / 1e6;
        let utilization = meter.between(before, after, generator_cores, bench.load.load_threads);
        Ok(Measurement { utilization, cost: after.cost_since(before, trial.rate), trial })
    }
}

/// Creates a key, and returns the configuration of a cluster whose nodes are on the [`Network`].
fn config(group: GroupArgs, placement: &PlacementArgs, files: &ClusterFiles) -> Result<ClusterConfig, Failure> {
    let mut config = ClusterConfig::local(group.nodes(), &LocalPorts::default());
    group.apply(&mut config, files);
    for entry in &mut config.nodes {
        let at = |local: Address| Address::v4(network::address(entry.id), local.port());
        (entry.requests, entry.peers, entry.group_requests) = (at(entry.requests), at(entry.peers), None);
    }
    config.aggregator.address = Address::v4(network::SWITCH, config.aggregator.address.port());
    config.interface = network::INTERFACE.to_owned();
    config.fan_out = placement.fan_out.map(Into::into).unwrap_or_default();
    config.spin_us = placement.spin().as_micros() as u64;
    if !config.insecure {
        let key = files.runtime_dir().join("key");
        keys::create_cluster(&key).map_err(|error| Failure::new(format!("cannot create a key: {error}")))?;
        config.key_file = Some(key);
    }
    Ok(config)
}

/// Returns the command that runs a node of this program in its namespace. Commands of nodes differ
/// only in the id, so each namespace gets a link in `directory` that is named after the id.
fn node_command(service: &str, network: &Network, directory: &Path) -> Result<NodeCommand, Failure> {
    let link = |id: &str| directory.join(format!("net-{id}"));
    for (id, namespace) in network.namespaces() {
        let link = link(&id.to_string());
        std::os::unix::fs::symlink(namespace, &link)
            .map_err(|error| Failure::new(format!("cannot create {}: {error}", link.display())))?;
    }
    let (namespace, program) =
        (format!("--net={}", link("{id}").display()), format!("/proc/{}/exe", std::process::id()));
    let words =
        ["nsenter", &namespace, "--", &program, "node", "--id", "{id}", "--config", "{config}", "--app", service];
    Ok(NodeCommand::Other(words.map(str::to_owned).into()))
}
