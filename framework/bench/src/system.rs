//! The system under load: a cluster started for the run, a running cluster, or any R2P2 server.
//! Also the cost of an operation at the nodes, in processor time, packets and bytes.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use hovercraft_commands::args::{DurabilityArg, FanOutArg, ModeArg};
use hovercraft_commands::health::Activity;
use hovercraft_commands::local::{self, LocalCluster, PortBlock};
use hovercraft_commands::output::{Failure, tell};
use hovercraft_commands::place::ClusterFiles;
use hovercraft_commands::processes::{Events, NodeCommand};
use hovercraft_config::{ClientOptions, ClusterConfig, Durability, FanOut};
use hovercraft_core::NodeId;
use hovercraft_core::node::StatusReport;
use hovercraft_core::requests::repliers::ReplierChoice;
use hovercraft_measure::generator::Target;
use hovercraft_platform::process;
use r2p2::Address;
use r2p2_udp::Provider;
use serde::Serialize;

use super::datapaths::Datapaths;
use super::load::LoadArgs;
use super::placement::PlacementArgs;

/// Timeout of a node's report of its counters.
const STATUS_TIMEOUT: Duration = Duration::from_millis(500);

/// Start of the names of the counters for datagrams that a receive buffer has dropped.
const DROPS: &str = "socket.datagrams_dropped_kernel.";

/// Size of the log in MiB after which a node takes a snapshot, as by default outside benchmarks.
const SNAPSHOT_MIB: u16 = 512;

/// The cluster that is started for the run.
#[derive(clap::Args, Clone, Copy, PartialEq, Eq, Debug)]
pub struct GroupArgs {
    /// Replication mode.
    #[arg(long, value_enum, default_value = "hovercraft")]
    pub(crate) mode: ModeArg,
    /// Number of nodes, 1 to 9 [default: 3; 1 if unreplicated].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=9))]
    pub(crate) nodes: Option<u16>,
    /// Failures that an acknowledged write survives.
    #[arg(long, value_enum, default_value = "memory")]
    pub(crate) durability: DurabilityArg,
    /// Nodes take a snapshot whenever their log has grown by this many MiB, 1 to 65535.
    #[arg(long, value_name = "MIB", default_value_t = SNAPSHOT_MIB, value_parser = clap::value_parser!(u16).range(1..))]
    pub snapshot_mib: u16,
    /// Turn off authentication and encryption.
    #[arg(long)]
    pub(crate) insecure: bool,
    /// Use the datapath `portable` for nodes and load. It never spins.
    #[arg(long)]
    pub(crate) portable: bool,
    /// How the leader chooses the node that answers a request.
    #[arg(skip)]
    pub(crate) replier_choice: ReplierChoice,
    /// Bound on the memory of each node in bytes: the configuration key `limits.memory_bytes`.
    #[arg(skip)]
    pub(crate) memory_bytes: Option<usize>,
}

impl GroupArgs {
    /// Creates the options of a cluster with this mode, size and durability. The other options get
    /// the defaults of the command line.
    pub fn new(mode: ModeArg, nodes: u16, durability: DurabilityArg) -> Self {
        Self {
            mode,
            nodes: Some(nodes),
            durability,
            snapshot_mib: SNAPSHOT_MIB,
            insecure: false,
            portable: false,
            replier_choice: ReplierChoice::default(),
            memory_bytes: None,
        }
    }

    /// Returns these options with another way to choose the node that answers a request.
    pub fn with_replier_choice(self, replier_choice: ReplierChoice) -> Self {
        Self {
            replier_choice,
            ..self
        }
    }

    /// Returns these options with a bound on the memory of each node, in bytes.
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

    /// Returns the configuration of a local cluster with these options, and its block of ports. The
    /// nodes keep their data in `files`.
    pub fn config(
        &self,
        fan_out: Option<FanOutArg>,
        files: &ClusterFiles,
    ) -> Result<(ClusterConfig, PortBlock), Failure> {
        let (mut config, ports, note) = local::new_config(self.nodes(), fan_out.map(FanOut::from))?;
        if let Some(note) = note {
            tell(format_args!("note: {note}"));
        }
        self.apply(&mut config, files);
        Ok((config, ports))
    }

    /// Writes these options into a configuration, except for the number of nodes.
    pub(super) fn apply(&self, config: &mut ClusterConfig, files: &ClusterFiles) {
        config.mode = self.mode.into();
        config.durability = Some(self.durability.into());
        config.insecure = self.insecure;
        if self.portable {
            Provider::PORTABLE.clone_into(&mut config.datapath);
        }
        config.replier_choice = self.replier_choice;
        config.limits.snapshot_bytes = usize::from(self.snapshot_mib) << 20;
        config.limits.memory_bytes = self.memory_bytes;
        config.data_dir = (self.durability != DurabilityArg::Memory).then(|| files.runtime_dir());
    }
}

/// The system under load.
#[derive(Debug)]
pub struct System {
    cluster: Option<LocalCluster>,
    /// Destination of the load.
    pub target: Target,
    /// Name in tables and charts.
    pub name: String,
}

impl System {
    /// Starts a cluster on the cores of the nodes. `None` if this program is asked to end.
    pub fn start(
        group: GroupArgs,
        node: NodeCommand,
        placement: &PlacementArgs,
        load: &LoadArgs,
        events: &Events,
    ) -> Result<Option<Self>, Failure> {
        start_cluster(group, node, placement, events)?
            .map(|cluster| Self::own(cluster, placement, load))
            .transpose()
    }

    /// A cluster that this program has started with the service of the workload.
    pub(crate) fn own(
        cluster: LocalCluster,
        placement: &PlacementArgs,
        load: &LoadArgs,
    ) -> Result<Self, Failure> {
        let service = Some(load.workload()?.0.name.clone());
        let options = ClientOptions {
            spin: placement.spin(),
            service,
            ..load.client(cluster.client_options())
        };
        let target = Target::Cluster(Box::new(options));
        Ok(Self {
            name: name(&cluster.config),
            target,
            cluster: Some(cluster),
        })
    }

    /// Makes the load generator use the client datapath of `datapaths`.
    pub(crate) fn with_clients(mut self, datapaths: &Datapaths) -> Self {
        if let Target::Cluster(options) = &mut self.target {
            **options = datapaths.for_load((**options).clone());
        }
        self.name += &datapaths.name_suffix();
        self
    }

    /// The running cluster of a configuration.
    pub(crate) fn running(path: &Path, load: &LoadArgs) -> Result<Self, Failure> {
        let config = hovercraft_commands::command::load_config(path)?;
        let name = format!(
            "{}, N = {} (of {})",
            config.mode.name(),
            config.nodes.len(),
            path.display()
        );
        let mut options = load.client(config.client_options());
        load.workload()?.0.introduce(&mut options)?;
        Ok(Self {
            name,
            target: Target::Cluster(Box::new(options)),
            cluster: None,
        })
    }

    /// Creates a system for the plain R2P2 server at `address`, which has no sessions.
    pub(crate) fn plain(address: Address, timeout: Duration) -> Self {
        Self {
            name: format!("R2P2 server {address}"),
            target: Target::Server { address, timeout },
            cluster: None,
        }
    }

    /// Whether this program has started the system.
    pub(crate) const fn is_own(&self) -> bool {
        self.cluster.is_some()
    }

    /// The cluster, if this program has started it.
    pub const fn cluster_mut(&mut self) -> Option<&mut LocalCluster> {
        self.cluster.as_mut()
    }

    /// Fails if a process that this program has started for the system has ended.
    pub fn expect_all_alive(&mut self) -> Result<(), Failure> {
        self.cluster
            .as_mut()
            .map_or(Ok(()), |cluster| cluster.expect_all_alive("under load"))
    }

    /// Reads the resource usage of the nodes so far. `answered` is the number of operations that
    /// the load generator has completed by now.
    pub(crate) fn usage(&self, answered: u64) -> Usage {
        let Some(options) = self.target.cluster() else {
            return Usage {
                answered,
                ..Usage::default()
            };
        };
        // Processor times are read first, because they must match `answered`.
        let own = self.cluster.iter().flat_map(|cluster| &cluster.nodes);
        let times = own
            .filter_map(|(id, node)| Some((*id, process::processor_time(node.pid()).ok()?)))
            .collect();
        let aggregator = self
            .cluster
            .as_ref()
            .and_then(|cluster| cluster.aggregator.as_ref());
        let aggregator =
            aggregator.and_then(|aggregator| process::processor_time(aggregator.pid()).ok());
        let ids: Vec<u16> = options.nodes.iter().map(|(id, _)| id.0).collect();
        // The load may bypass the kernel, but a status request should not set up rings during the
        // measurement.
        let options = self
            .cluster
            .as_ref()
            .map_or_else(|| options.clone(), LocalCluster::client_options);
        let options = ClientOptions {
            timeout: STATUS_TIMEOUT,
            ..options
        };
        let reports: Vec<StatusReport> = local::ask_all(&options, &ids)
            .into_iter()
            .filter_map(Result::ok)
            .collect();
        let leader = local::leader_of(&reports);
        Usage {
            answered,
            leader,
            ids,
            times,
            aggregator,
            reports,
        }
    }

    /// The node that replies from this address.
    pub(crate) fn node_at(&self, address: Address) -> Option<NodeId> {
        self.target
            .cluster()?
            .nodes
            .iter()
            .find(|(_, at)| *at == address)
            .map(|(id, _)| *id)
    }

    /// Stops the cluster if it was started for the run.
    pub fn stop(mut self, events: &Events) {
        if let Some(cluster) = &mut self.cluster {
            cluster.stop(events);
        }
    }
}

/// Starts a cluster on the cores of the nodes. `None` if this program is asked to end.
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

/// Name of a cluster in tables and charts.
pub(super) fn name(config: &ClusterConfig) -> String {
    let by = if config.fan_out == FanOut::Unicast {
        " by unicast"
    } else {
        ""
    };
    let kept = match config.durability() {
        Durability::Memory => String::new(),
        durability => format!(", {}", durability.name()),
    };
    let insecure = if config.insecure { ", insecure" } else { "" };
    let datapath = match Provider::named(&config.datapath).map(|provider| provider.name()) {
        Ok(name) if name == Provider::PORTABLE || config.datapath != Provider::AUTO => {
            format!(", {name}")
        }
        _ => String::new(),
    };
    let random = if config.replier_choice == ReplierChoice::Random {
        ", random"
    } else {
        ""
    };
    format!(
        "{}{by}, N = {}{kept}{insecure}{datapath}{random}",
        config.mode.name(),
        config.nodes.len()
    )
}

/// Resource usage and counters of the nodes at one point in time.
#[derive(Clone, Debug, Default)]
pub(crate) struct Usage {
    answered: u64,
    leader: Option<u16>,
    /// All nodes of the cluster.
    ids: Vec<u16>,
    /// Processor times of the nodes that this program started.
    times: BTreeMap<u16, Duration>,
    /// Processor time of the aggregator, if this program started one.
    aggregator: Option<Duration>,
    /// Reports of the nodes that answered in time.
    reports: Vec<StatusReport>,
}

/// Cost per operation between two readings of the nodes' resource usage.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub(crate) struct Costs {
    /// Number of operations answered between the two readings of the resource usage.
    pub(crate) operations: u64,
    /// Processor time of the leader per operation, µs.
    pub(crate) leader_us: Option<f64>,
    /// Processor time of the busiest node per operation, µs.
    pub(crate) busiest_us: Option<f64>,
    /// Processor time of the aggregator per operation, if there is one, µs.
    pub(crate) aggregator_us: Option<f64>,
    /// Processor time of all nodes and the aggregator together per operation, µs.
    pub(crate) all_us: Option<f64>,
    /// Average number of requests that the leader orders at once.
    pub(crate) batch: Option<f64>,
    /// Appends sent by the leader per operation.
    pub(crate) appends: Option<f64>,
    /// Acknowledgements received by the leader per operation.
    pub(crate) acks: Option<f64>,
    /// Cost at each node.
    pub(crate) nodes: Vec<NodeCosts>,
}

/// Cost of an operation at one node.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub(crate) struct NodeCosts {
    pub(crate) node: u16,
    pub(crate) leads: bool,
    /// Processor time, µs.
    pub(crate) us: Option<f64>,
    /// Traffic of the node's sockets; `None` if the node did not report its counters in time.
    pub(crate) traffic: Option<Traffic>,
}

/// Traffic of a node's sockets per operation.
#[derive(Clone, Copy, PartialEq, Debug, Serialize)]
pub(crate) struct Traffic {
    pub(crate) packets_in: f64,
    pub(crate) packets_out: f64,
    pub(crate) bytes_in: f64,
    pub(crate) bytes_out: f64,
    /// Number of times per operation that the node's network thread blocked.
    pub(crate) sleeps: f64,
    /// Number of datagrams that the node's receive buffers have dropped in the measured time, in
    /// total and not per operation. `None` if its datapath does not count them.
    pub(crate) kernel_drops: Option<u64>,
}

impl Usage {
    /// Cost since `before`; `None` if no operation was completed.
    pub(crate) fn since(&self, before: &Self) -> Option<Costs> {
        let operations = self
            .answered
            .checked_sub(before.answered)
            .filter(|operations| *operations > 0)?;
        let per = |amount: u64| amount as f64 / operations as f64;
        let each = |time: Duration| time.as_nanos() as f64 / 1e3 / operations as f64;
        let aggregator_us = self
            .aggregator
            .zip(before.aggregator)
            .map(|(now, then)| each(now.saturating_sub(then)));
        let node = |&node: &u16| {
            let time = self
                .times
                .get(&node)
                .zip(before.times.get(&node))
                .map(|(now, then)| now.saturating_sub(*then));
            NodeCosts {
                node,
                leads: self.leader == Some(node),
                us: time.map(each),
                traffic: self.activity(before, node).map(|activity| Traffic {
                    packets_in: per(activity.increase_of_all(&["socket.received_datagrams."])),
                    packets_out: per(activity.increase_of_all(&["socket.transmitted_datagrams."])),
                    bytes_in: per(activity.increase_of_all(&["socket.received_bytes."])),
                    bytes_out: per(activity.increase_of_all(&["socket.transmitted_bytes."])),
                    sleeps: per(activity.increase("runtime.sleeps")),
                    kernel_drops: activity
                        .has(DROPS)
                        .then(|| activity.increase_of_all(&[DROPS])),
                }),
            }
        };
        let nodes: Vec<NodeCosts> = self.ids.iter().map(node).collect();
        let leader = self.leader.and_then(|leader| self.activity(before, leader));
        let of_leader = |name| leader.as_ref().map(|leader| leader.increase(name));
        let batches = of_leader("node.batches_proposed").filter(|batches| *batches > 0);
        let appends = of_leader("node.appends_shared").zip(of_leader("node.appends_unicast"));
        let times: Option<Vec<f64>> = nodes.iter().map(|node| node.us).collect();
        let times = times.filter(|times| !times.is_empty());
        Some(Costs {
            operations,
            leader_us: nodes
                .iter()
                .find(|node| node.leads)
                .and_then(|node| node.us),
            busiest_us: times
                .as_ref()
                .map(|times| times.iter().copied().fold(0.0, f64::max)),
            aggregator_us,
            all_us: times.map(|times| times.iter().chain(&aggregator_us).sum()),
            batch: of_leader("node.requests_ordered")
                .zip(batches)
                .map(|(all, batches)| all as f64 / batches as f64),
            appends: appends.map(|(shared, unicast)| per(shared + unicast)),
            acks: of_leader("node.acks_received").map(per),
            nodes,
        })
    }

    /// Counters of a node at both times, if it reported them both times.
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

    /// Usage of a group of two nodes, of which the second does not report its counters.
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
            ids: vec![1, 2],
            aggregator: Some(Duration::from_nanos(nanos / 4)),
            times: BTreeMap::from([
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
        let costs = after.since(&before).expect("operations were answered");
        assert_eq!((costs.operations, costs.leader_us), (200, Some(4.0)));
        assert_eq!(
            (costs.busiest_us, costs.all_us, costs.batch),
            (Some(8.0), Some(13.0), Some(20.0))
        );
        let traffic = costs.nodes[0].traffic.expect("n1 reported its counters");
        assert_eq!((traffic.packets_in, traffic.bytes_in), (3.0, 25.0));
        assert_eq!(costs.nodes[1].traffic, None, "unknown is not zero");
        assert!(after.since(&after).is_none());
    }
}
