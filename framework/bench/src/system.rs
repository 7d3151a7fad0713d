//! The system under load, and what an operation costs its nodes in CPU time, packets and bytes.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use hovercraft_commands::args::{DurabilityArg, FanOutArg, ModeArg};
use hovercraft_commands::cluster_files::ClusterFiles;
use hovercraft_commands::health::Activity;
use hovercraft_commands::local::{self, LocalCluster, PortBlock};
use hovercraft_commands::output::{Failure, tell};
use hovercraft_commands::processes::{Events, NodeCommand};
use hovercraft_config::{ClientOptions, ClusterConfig, FanOut};
use hovercraft_core::NodeId;
use hovercraft_core::in_flight::repliers::ReplierChoice;
use hovercraft_core::node::StatusReport;
use hovercraft_measure::generator::Target;
use hovercraft_platform::process;
use r2p2::Address;
use r2p2_udp::Provider;
use serde::Serialize;

use super::datapaths::Datapaths;
use super::load::LoadArgs;
use super::placement::PlacementArgs;

const STATUS_TIMEOUT: Duration = Duration::from_millis(500);

const KERNEL_DROPS_PREFIX: &str = "socket.datagrams_dropped_kernel.";

const DEFAULT_SNAPSHOT_MIB: u16 = 512;

/// Options for the cluster that a benchmark starts.
#[derive(clap::Args, Clone, Copy, PartialEq, Eq, Debug)]
pub struct GroupArgs {
    /// Replication mode.
    #[arg(long, value_enum, default_value = "hovercraft")]
    pub(crate) mode: ModeArg,
    /// Number of nodes, 1 to 9 [default: 3; 1 if unreplicated].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=9))]
    pub(crate) nodes: Option<u16>,
    /// Which failures an acknowledged write survives [default: sync; memory if unreplicated].
    #[arg(long, value_enum)]
    pub(crate) durability: Option<DurabilityArg>,
    /// Nodes take a snapshot whenever their log has grown by this many MiB, 1 to 65535.
    #[arg(
        long,
        value_name = "MIB",
        default_value_t = DEFAULT_SNAPSHOT_MIB,
        value_parser = clap::value_parser!(u16).range(1..)
    )]
    pub snapshot_mib: u16,
    /// Turn off authentication and encryption.
    #[arg(long)]
    pub(crate) insecure: bool,
    /// Use the `portable` datapath, which never spins, for nodes and load.
    #[arg(long)]
    pub(crate) portable: bool,
    #[arg(skip)]
    pub(crate) replier_choice: ReplierChoice,
    #[arg(skip)]
    pub(crate) memory_bytes: Option<usize>,
}

impl GroupArgs {
    /// Creates options with the command line's defaults for everything else.
    pub fn new(mode: ModeArg, nodes: u16, durability: DurabilityArg) -> Self {
        Self {
            mode,
            nodes: Some(nodes),
            durability: Some(durability),
            snapshot_mib: DEFAULT_SNAPSHOT_MIB,
            insecure: false,
            portable: false,
            replier_choice: ReplierChoice::default(),
            memory_bytes: None,
        }
    }

    /// Sets how the leader chooses repliers.
    pub fn with_replier_choice(self, replier_choice: ReplierChoice) -> Self {
        Self {
            replier_choice,
            ..self
        }
    }

    /// Sets each node's memory limit.
    pub fn with_memory(self, bytes: Option<u64>) -> Self {
        Self {
            memory_bytes: bytes.map(|bytes| bytes as usize),
            ..self
        }
    }

    /// Number of nodes.
    pub fn nodes(&self) -> usize {
        let default = if self.mode == ModeArg::Unreplicated {
            1
        } else {
            3
        };
        usize::from(self.nodes.unwrap_or(default))
    }

    /// Builds a local cluster's configuration and reserves its ports. Nodes store their data in
    /// `files`.
    pub fn config(
        &self,
        fan_out: Option<FanOutArg>,
        files: &ClusterFiles,
    ) -> Result<(ClusterConfig, PortBlock), Failure> {
        let (mut config, ports, note) = local::new_config(self.nodes(), fan_out.map(FanOut::from))?;
        if let Some(note) = note {
            tell(format_args!("note: {note}"));
        }
        self.apply_to_config(&mut config, files);
        Ok((config, ports))
    }

    pub(super) fn apply_to_config(&self, config: &mut ClusterConfig, files: &ClusterFiles) {
        config.mode = self.mode.into();
        let default_durability = match self.mode {
            ModeArg::Unreplicated => DurabilityArg::Memory,
            _ => DurabilityArg::Sync,
        };
        files.keep_data_of(config, self.durability.unwrap_or(default_durability).into());
        config.insecure = self.insecure;
        if self.portable {
            Provider::PORTABLE.clone_into(&mut config.datapath);
        }
        config.replier_choice = self.replier_choice;
        config.limits.snapshot_bytes = usize::from(self.snapshot_mib) << 20;
        config.limits.memory_bytes = self.memory_bytes;
    }
}

/// The system under load: a cluster we started, a running cluster, or any R2P2 server.
#[derive(Debug)]
pub struct System {
    cluster: Option<LocalCluster>,
    /// Where to send the load.
    pub target: Target,
    /// Name in tables and charts.
    pub name: String,
}

impl System {
    /// Starts a cluster on the nodes' cores. Returns `None` if interrupted.
    pub fn start(
        group: GroupArgs,
        node: NodeCommand,
        placement: &PlacementArgs,
        load: &LoadArgs,
        events: &Events,
    ) -> Result<Option<Self>, Failure> {
        match start_cluster(group, node, placement, events)? {
            Some(cluster) => Self::from_local_cluster(cluster, placement, load).map(Some),
            None => Ok(None),
        }
    }

    /// Wraps a cluster that we started, which must run the workload's service.
    pub(crate) fn from_local_cluster(
        cluster: LocalCluster,
        placement: &PlacementArgs,
        load: &LoadArgs,
    ) -> Result<Self, Failure> {
        let (app, _) = load.workload()?;
        let options = ClientOptions {
            spin: placement.spin(),
            service: Some(app.name.clone()),
            ..load.apply_to_client(cluster.client_options())
        };

        let target = Target::Cluster(Box::new(options));
        Ok(Self {
            name: cluster_name(&cluster.config),
            target,
            cluster: Some(cluster),
        })
    }

    pub(crate) fn with_client_datapath(mut self, datapaths: &Datapaths) -> Self {
        if let Target::Cluster(options) = &mut self.target {
            **options = datapaths.apply_to_client((**options).clone());
        }
        self.name += &datapaths.name_suffix();
        self
    }

    /// Targets the running cluster that the configuration at `path` describes.
    pub(crate) fn from_config_file(path: &Path, load: &LoadArgs) -> Result<Self, Failure> {
        let config = hovercraft_commands::command::load_config(path)?;
        let name = format!(
            "{}, N = {} (of {})",
            config.mode.name(),
            config.nodes.len(),
            path.display()
        );

        let mut options = load.apply_to_client(config.client_options());
        let (app, _) = load.workload()?;
        app.add_service_identity(&mut options)?;
        Ok(Self {
            name,
            target: Target::Cluster(Box::new(options)),
            cluster: None,
        })
    }

    pub(crate) fn r2p2_server(address: Address, timeout: Duration) -> Self {
        Self {
            name: format!("R2P2 server {address}"),
            target: Target::Server { address, timeout },
            cluster: None,
        }
    }

    pub(crate) const fn is_local(&self) -> bool {
        self.cluster.is_some()
    }

    /// Returns the cluster, if we started it.
    pub const fn cluster_mut(&mut self) -> Option<&mut LocalCluster> {
        self.cluster.as_mut()
    }

    /// Fails if a process that we started has exited.
    pub fn expect_all_alive(&mut self) -> Result<(), Failure> {
        match &mut self.cluster {
            Some(cluster) => cluster.expect_all_alive("under load"),
            None => Ok(()),
        }
    }

    /// Reads the nodes' resource usage, paired with the operations `answered` so far.
    pub(crate) fn read_usage(&self, answered: u64) -> Usage {
        let Some(options) = self.target.cluster() else {
            return Usage {
                answered,
                ..Usage::default()
            };
        };

        // Read CPU times first, because they must line up with `answered`.
        let local_nodes = self.cluster.iter().flat_map(|cluster| &cluster.nodes);
        let cpu_times = local_nodes
            .filter_map(|(id, node)| Some((*id, process::cpu_time(node.pid()).ok()?)))
            .collect();
        let aggregator_cpu_time = self
            .cluster
            .as_ref()
            .and_then(|cluster| cluster.aggregator.as_ref())
            .and_then(|aggregator| process::cpu_time(aggregator.pid()).ok());

        let node_ids: Vec<u16> = options.nodes.iter().map(|(id, _)| id.0).collect();
        // Don't use the load's options: on a bypass datapath, a status request would set up rings
        // mid-measurement.
        let options = self
            .cluster
            .as_ref()
            .map_or_else(|| options.clone(), LocalCluster::client_options);
        let options = ClientOptions {
            timeout: STATUS_TIMEOUT,
            ..options
        };
        let reports: Vec<StatusReport> = local::query_statuses(&options, &node_ids)
            .into_iter()
            .filter_map(Result::ok)
            .collect();
        let leader = local::leader_of(&reports);

        Usage {
            answered,
            leader,
            node_ids,
            cpu_times,
            aggregator_cpu_time,
            reports,
        }
    }

    pub(crate) fn node_at(&self, address: Address) -> Option<NodeId> {
        let nodes = &self.target.cluster()?.nodes;
        let (id, _) = nodes
            .iter()
            .find(|(_, node_address)| *node_address == address)?;
        Some(*id)
    }

    /// Stops the cluster, if we started it.
    pub fn stop(mut self, events: &Events) {
        if let Some(cluster) = &mut self.cluster {
            cluster.stop(events);
        }
    }
}

/// Starts a local cluster and waits until it's ready.
pub(super) fn start_cluster(
    group: GroupArgs,
    node: NodeCommand,
    placement: &PlacementArgs,
    events: &Events,
) -> Result<Option<LocalCluster>, Failure> {
    let files = ClusterFiles::temporary()?;
    let (mut config, ports) = group.config(placement.fan_out, &files)?;
    config.spin_us = placement.spin().as_micros() as u64;
    config.realtime = placement.realtime;

    let mut cluster =
        placement.on_node_cores(|| LocalCluster::start(config, Some(ports), files, node))??;
    Ok(cluster.wait_ready(events)?.map(|_| cluster))
}

pub(super) fn cluster_name(config: &ClusterConfig) -> String {
    let mut name = config.mode.name().to_owned();
    if config.fan_out == FanOut::Unicast {
        name += " by unicast";
    }
    let durability = config.durability().name();
    name += &format!(", N = {}, {durability}", config.nodes.len());

    if config.insecure {
        name += ", insecure";
    }
    if let Ok(provider) = Provider::named(&config.datapath)
        && (provider.name() == Provider::PORTABLE || config.datapath != Provider::AUTO)
    {
        name += &format!(", {}", provider.name());
    }
    if config.replier_choice == ReplierChoice::Random {
        name += ", random";
    }
    name
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Usage {
    answered: u64,
    leader: Option<u16>,
    node_ids: Vec<u16>,
    cpu_times: BTreeMap<u16, Duration>,
    aggregator_cpu_time: Option<Duration>,
    reports: Vec<StatusReport>,
}

/// Costs per operation between two [`Usage`] readings. Times are CPU time.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub(crate) struct Costs {
    pub(crate) operations: u64,
    pub(crate) leader_us: Option<f64>,
    pub(crate) busiest_us: Option<f64>,
    pub(crate) aggregator_us: Option<f64>,
    /// All nodes plus the aggregator.
    pub(crate) all_us: Option<f64>,
    /// Mean number of requests per batch at the leader.
    pub(crate) batch: Option<f64>,
    /// Appends and acknowledgements are counted at the leader.
    pub(crate) appends: Option<f64>,
    pub(crate) acks: Option<f64>,
    pub(crate) nodes: Vec<NodeCosts>,
}

#[derive(Clone, PartialEq, Debug, Serialize)]
pub(crate) struct NodeCosts {
    pub(crate) node: u16,
    pub(crate) leads: bool,
    pub(crate) us: Option<f64>,
    /// `None` if the node didn't report its counters in time.
    pub(crate) traffic: Option<Traffic>,
}

/// A node's socket traffic per operation.
#[derive(Clone, Copy, PartialEq, Debug, Serialize)]
pub(crate) struct Traffic {
    pub(crate) packets_in: f64,
    pub(crate) packets_out: f64,
    pub(crate) bytes_in: f64,
    pub(crate) bytes_out: f64,
    /// How often the network thread blocked.
    pub(crate) sleeps: f64,
    /// Total receive buffer overflows (not per operation), if the datapath counts them.
    pub(crate) kernel_drops: Option<u64>,
}

impl Traffic {
    fn new(activity: &Activity, operations: u64) -> Self {
        let per_operation = |amount: u64| amount as f64 / operations as f64;
        let sum = |prefix| per_operation(activity.increase_by_prefixes(&[prefix]));
        let kernel_drops = if activity.has_counter_with_prefix(KERNEL_DROPS_PREFIX) {
            Some(activity.increase_by_prefixes(&[KERNEL_DROPS_PREFIX]))
        } else {
            None
        };

        Self {
            packets_in: sum("socket.received_datagrams."),
            packets_out: sum("socket.transmitted_datagrams."),
            bytes_in: sum("socket.received_bytes."),
            bytes_out: sum("socket.transmitted_bytes."),
            sleeps: per_operation(activity.increase("runtime.sleeps")),
            kernel_drops,
        }
    }
}

impl Usage {
    /// Computes the costs per operation, or `None` if none was answered since `before`.
    pub(crate) fn costs_since(&self, before: &Self) -> Option<Costs> {
        let operations = self
            .answered
            .checked_sub(before.answered)
            .filter(|operations| *operations > 0)?;
        let per_operation = |amount: u64| amount as f64 / operations as f64;
        let us_per_operation = |now: Option<&Duration>, then: Option<&Duration>| {
            Some(now?.saturating_sub(*then?).as_nanos() as f64 / 1e3 / operations as f64)
        };

        let aggregator_us = us_per_operation(
            self.aggregator_cpu_time.as_ref(),
            before.aggregator_cpu_time.as_ref(),
        );
        let node_costs = |&node: &u16| NodeCosts {
            node,
            leads: self.leader == Some(node),
            us: us_per_operation(self.cpu_times.get(&node), before.cpu_times.get(&node)),
            traffic: self
                .activity(before, node)
                .map(|activity| Traffic::new(&activity, operations)),
        };
        let nodes: Vec<NodeCosts> = self.node_ids.iter().map(node_costs).collect();
        let leader = self.leader.and_then(|leader| self.activity(before, leader));
        let leader_increase = |name| leader.as_ref().map(|leader| leader.increase(name));
        let batches = leader_increase("node.batches_proposed").filter(|batches| *batches > 0);
        let appends =
            leader_increase("node.appends_shared").zip(leader_increase("node.appends_unicast"));

        let node_us: Option<Vec<f64>> = nodes.iter().map(|node| node.us).collect();
        let node_us = node_us.filter(|node_us| !node_us.is_empty());

        Some(Costs {
            operations,
            leader_us: nodes
                .iter()
                .find(|node| node.leads)
                .and_then(|node| node.us),
            busiest_us: node_us
                .as_ref()
                .map(|node_us| node_us.iter().copied().fold(0.0, f64::max)),
            aggregator_us,
            all_us: node_us.map(|node_us| node_us.iter().chain(&aggregator_us).sum()),
            batch: leader_increase("node.requests_ordered")
                .zip(batches)
                .map(|(requests, batches)| requests as f64 / batches as f64),
            appends: appends.map(|(shared, unicast)| per_operation(shared + unicast)),
            acks: leader_increase("node.acks_received").map(per_operation),
            nodes,
        })
    }

    /// Pairs the node's two status reports, or returns `None` if either is missing.
    fn activity(&self, before: &Self, node: u16) -> Option<Activity> {
        let report = |usage: &Self| {
            usage
                .reports
                .iter()
                .find(|report| report.node == u32::from(node))
                .cloned()
        };
        Some(Activity {
            before: report(before)?,
            now: report(self)?,
            clock_ahead: 0.0,
        })
    }
}

#[cfg(test)]
mod tests {
    use hovercraft_core::node::CounterValue;

    use super::*;

    /// Two nodes, of which the second doesn't report its counters.
    fn usage(answered: u64, nanos: u64, counters: &[(&str, u64)]) -> Usage {
        let counters = counters
            .iter()
            .map(|&(name, value)| CounterValue {
                name: name.to_owned(),
                value,
            })
            .collect();
        let report = StatusReport {
            node: 1,
            counters,
            ..StatusReport::default()
        };
        Usage {
            answered,
            leader: Some(1),
            node_ids: vec![1, 2],
            aggregator_cpu_time: Some(Duration::from_nanos(nanos / 4)),
            cpu_times: BTreeMap::from([
                (1, Duration::from_nanos(nanos)),
                (2, Duration::from_nanos(2 * nanos)),
            ]),
            reports: vec![report],
        }
    }

    #[test]
    fn costs_are_differences_per_operation() {
        let before = usage(
            100,
            5_000,
            &[
                ("socket.received_datagrams.peers", 7),
                ("node.batches_proposed", 1),
            ],
        );
        let after = usage(
            300,
            805_000,
            &[
                ("socket.received_datagrams.peers", 407),
                ("socket.received_datagrams.requests", 200),
                ("socket.received_bytes.requests", 5000),
                ("node.batches_proposed", 11),
                ("node.requests_ordered", 200),
            ],
        );
        let costs = after
            .costs_since(&before)
            .expect("operations were answered");
        assert_eq!((costs.operations, costs.leader_us), (200, Some(4.0)));
        assert_eq!(
            (costs.busiest_us, costs.all_us, costs.batch),
            (Some(8.0), Some(13.0), Some(20.0))
        );
        let traffic = costs.nodes[0].traffic.expect("n1 reported its counters");
        assert_eq!((traffic.packets_in, traffic.bytes_in), (3.0, 25.0));
        assert_eq!(costs.nodes[1].traffic, None, "unknown is not zero");
        assert!(after.costs_since(&after).is_none());
    }
}
