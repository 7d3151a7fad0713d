//! [`ClusterConfig`]: all keys of the configuration file.

use std::path::PathBuf;

use fan_out::TTL_DEFAULT;
use hovercraft_core::config::Mode;
use hovercraft_core::id::NodeId;
use hovercraft_core::repliers::ReplierChoice;
use r2p2::Address;
use serde::{Deserialize, Serialize};

use super::error::ConfigError;
use super::forwarders::{GatewaySection, RouterSection};
use super::node_entry::NodeEntry;
use super::ports::LocalPorts;
use super::sections::{
    AggregatorSection, ClientSection, FaultsSection, LimitsSection, TelemetrySection, TimingSection,
};
use crate::keys::KeySource;
use crate::network::Names;
use crate::trusted::own_uid;

/// Name of the key file that the first process creates.
const KEY_NAME: &str = "key";

/// Configuration of a group: its nodes, their addresses and how they work.
///
/// Each public field is a key of the configuration file; see the [module](super).
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ClusterConfig {
    /// Number of the group. Every internal message carries it, so that two groups never mix.
    pub group: u32,
    /// How requests are replicated.
    pub mode: Mode,
    /// How one datagram reaches all nodes.
    pub fan_out: FanOut,
    /// Interface that sends and receives multicast: `auto` for that of the route to the nodes,
    /// `loopback`, an interface name, or its IP address.
    pub interface: String,
    /// Number of networks that multicast may cross, including the local one.
    pub ttl: u32,
    /// Multicast address to which clients send requests, with `fan_out = "auto"`.
    pub request_group: Address,
    /// Multicast address to which nodes send messages for all nodes, with `fan_out = "auto"`.
    pub peer_group: Address,
    /// File with the keys of the cluster, or on the machine of a client with the key of that
    /// client. Default: a file that the first process of this user creates, see
    /// [`ClusterConfig::key_source`]. All addresses must be on this machine then.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key_file: Option<PathBuf>,
    /// Turns off all authentication and encryption, for measurements.
    pub insecure: bool,
    /// Directory in which memory-mode nodes create their boot markers (protocol.md §7.5). Default:
    /// `hovercraft-<uid>/group-<group>` in the system's directory for temporary files; see
    /// [`ClusterConfig::runtime_dir`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub runtime_dir: Option<PathBuf>,
    /// Failures that an acknowledged write survives.
    pub durability: Durability,
    /// Directory for the data of durable nodes. Each node uses its own subdirectory.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub data_dir: Option<PathBuf>,
    /// Whether a node executes requests on its network thread or on a second thread.
    pub threads: Threads,
    /// Maximum number of threads for the long requests of a service with partitions, 0 to 1024.
    /// `None` chooses by the number of cores.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub workers: Option<usize>,
    /// Time for which an idle thread polls for work before it blocks, in microseconds. The thread
    /// shortens this time by itself when polling finds nothing.
    pub spin_us: u64,
    /// Runs the network threads of nodes before all ordinary threads of the machine (`SCHED_RR`),
    /// if the system permits it. Use it for nodes that share their processors with other programs
    /// and must react within a millisecond. With one thread per node, it applies to the service
    /// too.
    pub realtime: bool,
    /// How the leader chooses the node that answers a request.
    pub replier_choice: ReplierChoice,
    /// Serves clients that do not name the cluster in their requests, such as those of the
    /// published C implementation. Other clusters must not use the multicast addresses of this one
    /// then.
    pub sessionless_clients: bool,
    /// Number of the first members, if `nodes` is the name of SRV records.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub initial_nodes: Option<u16>,
    /// Sizes of queues, windows and buffers.
    pub limits: LimitsSection,
    /// Intervals and timeouts.
    pub timing: TimingSection,
    /// The aggregator of mode `hovercraft++`.
    pub aggregator: AggregatorSection,
    /// The gateway, if there is one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub gateway: Option<GatewaySection>,
    /// The router, if there is one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub router: Option<RouterSection>,
    /// Timeouts and limits of clients.
    pub client: ClientSection,
    /// Log lines and traces of single operations.
    pub telemetry: TelemetrySection,
    /// Faults injected into every node, for tests and demonstrations.
    pub faults: FaultsSection,
    /// The nodes.
    #[serde(deserialize_with = "super::node_entry::list_or_name")]
    pub nodes: Vec<NodeEntry>,
    /// The host names behind the addresses.
    #[serde(skip)]
    pub names: Names,
}

/// How one datagram reaches all nodes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum FanOut {
    /// IP multicast: the network copies the datagram. Nodes and clients send copies to those that
    /// it does not reach (protocol.md §7.15).
    #[default]
    Auto,
    /// The sender sends one copy to each node, for networks without multicast.
    Unicast,
}

/// Failures that an acknowledged write survives.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Durability {
    /// A majority holds the write in memory. A node that stops loses its data and must not return
    /// under the same identity.
    #[default]
    Memory,
    /// A majority has handed the write to the operating system. The write survives the end of all
    /// node processes, but not a power loss of all machines.
    Os,
    /// A majority has synced the write to disk. The write survives a power loss of all machines.
    Sync,
}

impl Durability {
    /// Name of the policy in the configuration file.
    pub fn name(self) -> &'static str {
        match self {
            Self::Memory => "memory",
            Self::Os => "os",
            Self::Sync => "sync",
        }
    }
}

/// Threads that a node uses for the network and for executing requests.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Threads {
    /// [`Threads::Two`] if this machine has at least four cores, otherwise [`Threads::One`].
    #[default]
    Auto,
    /// One thread for both, without any hand-off. Suits services whose operations take
    /// microseconds.
    One,
    /// One thread for the network and one for executing requests. Operations of any length do not
    /// delay heartbeats.
    Two,
}

impl Default for ClusterConfig {
    /// Three nodes on this machine, at the default ports.
    fn default() -> Self {
        Self::local(3, &LocalPorts::default())
    }
}

impl ClusterConfig {
    /// Default of [`spin_us`](Self::spin_us).
    pub const SPIN_US_DEFAULT: u64 = 20;

    /// Returns a configuration of `nodes` nodes on this machine. It works with either [`FanOut`].
    ///
    /// # Panics
    /// If `ports` has ports for fewer nodes.
    pub fn local(nodes: usize, ports: &LocalPorts) -> Self {
        Self {
            group: 1,
            mode: Mode::default(),
            fan_out: FanOut::default(),
            interface: "auto".to_owned(),
            ttl: TTL_DEFAULT,
            request_group: ports.request_group(),
            peer_group: ports.peer_group(),
            key_file: None,
            insecure: false,
            runtime_dir: None,
            durability: Durability::default(),
            data_dir: None,
            threads: Threads::default(),
            workers: None,
            spin_us: Self::SPIN_US_DEFAULT,
            realtime: false,
            replier_choice: ReplierChoice::default(),
            sessionless_clients: false,
            initial_nodes: None,
            limits: LimitsSection::default(),
            timing: TimingSection::default(),
            aggregator: AggregatorSection { address: ports.aggregator(), ..AggregatorSection::default() },
            gateway: None,
            router: None,
            client: ClientSection::default(),
            telemetry: TelemetrySection::default(),
            faults: FaultsSection::default(),
            nodes: (0..nodes).map(|index| ports.node(index)).collect(),
            names: Names::default(),
        }
    }

    /// Returns the entry of `node`.
    pub fn entry(&self, node: NodeId) -> Option<&NodeEntry> {
        self.nodes.iter().find(|entry| entry.node() == node)
    }

    /// Returns the error for a node that the configuration does not list.
    pub fn no_such_node(&self, node: NodeId) -> ConfigError {
        ConfigError::NoSuchNode { node: node.0, known: self.nodes.iter().map(|entry| entry.id).collect() }
    }

    /// Directory in which memory-mode nodes keep their boot markers and the newest membership: the
    /// key `runtime_dir`, or a directory for this user and group in the system's directory for
    /// temporary files.
    ///
    /// Nodes create the directory if it is missing. They never remove it or a marker. Remove it
    /// only after all nodes of the cluster have stopped for good.
    pub fn runtime_dir(&self) -> PathBuf {
        self.runtime_dir.clone().unwrap_or_else(|| {
            std::env::temp_dir().join(format!("hovercraft-{}", own_uid())).join(format!("group-{}", self.group))
        })
    }

    /// Where the processes of this configuration find their key: the file `key_file`, or `key` in
    /// the data directory of a durable cluster, or `key` in the runtime directory.
    pub fn key_source(&self) -> KeySource {
        if self.insecure {
            return KeySource::Insecure;
        }
        match (&self.key_file, self.data_dir.as_ref().filter(|_| self.durability != Durability::Memory)) {
            (Some(path), _) => KeySource::File(path.clone()),
            // The log refers to the key, so both have to survive the same failures.
            (None, Some(data_dir)) => KeySource::Own(data_dir.join(KEY_NAME)),
            (None, None) => KeySource::Own(self.runtime_dir().join(KEY_NAME)),
        }
    }

    /// Directory for the data of `node`: `node-<id>` in `data_dir`.
    ///
    /// # Errors
    /// [`ConfigError::NoDataDir`] if `data_dir` is not set.
    pub fn node_dir(&self, node: NodeId) -> Result<PathBuf, ConfigError> {
        let data_dir = self.data_dir.as_ref().ok_or(ConfigError::NoDataDir(self.durability.name()))?;
        Ok(data_dir.join(format!("node-{}", node.0)))
    }
}
