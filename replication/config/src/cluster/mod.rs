mod derived;
mod load;
mod look_up;
mod validate;

use std::path::PathBuf;

use hovercraft_core::config::Mode;
use hovercraft_core::in_flight::repliers::ReplierChoice;
use hovercraft_multicast::fan_out::TTL_DEFAULT;
use r2p2::Address;
use r2p2_udp::Provider;
use serde::{Deserialize, Serialize};
use toml::Value;

use crate::file::File;
use crate::names::Names;
use crate::node_entry::{NodeEntry, NodeSection};
use crate::ports::LocalPorts;
use crate::schema::{Section, section};
use crate::sections::{
    AggregatorSection, ClientSection, FaultsSection, GatewaySection, HOUR_MS, LimitsSection,
    RouterSection, TelemetrySection, TimingSection,
};

section! {
    /// The configuration of a group: its nodes, their addresses and their behavior.
    ///
    /// Each field is a key or table in the configuration file. The default is three nodes on this
    /// machine, on the default ports.
    ///
    /// You can [load](Self::load) a configuration, [parse](Self::parse) it, or deserialize it as
    /// part of your application's own settings. All three reject unknown keys, resolve host names
    /// (blocking for up to 12 s) and [validate](Self::validate) the result. Relative paths are
    /// relative to the working directory. Serializing writes resolved addresses instead of host
    /// names.
    #[serde(try_from = "File")]
    pub struct ClusterConfig as config via Unchecked {
        /// Which failures an acknowledged write survives: with `memory`, a crash of a minority of
        /// the nodes; with `os`, a crash of all node processes; with `sync`, a power loss on all
        /// machines. Defaults to `sync`. A new cluster needs either `data_dir` or `memory`.
        pub durability: Option<Durability> = None,
            see "../operations/operating.md#durability", common true;
        /// Where the nodes store their data, each in its own `node-<id>` subdirectory.
        pub data_dir: Option<PathBuf> = None, common true;
        /// Path of the cluster's key file or, on a client machine, of that client's key file. If
        /// all addresses are local, this defaults to a file named `key`, which the first process
        /// creates in `data_dir` or `runtime_dir`.
        pub key_file: Option<PathBuf> = None, see "../operations/keys.md", common true;
        /// The replication protocol.
        pub mode: Mode = Mode::default(), see "../operations/operating.md#modes", common true;
        /// How a datagram is delivered to all nodes. `auto` uses multicast, and falls back to
        /// unicast for nodes that multicast doesn't reach. `unicast` always sends each node its own
        /// copy.
        pub fan_out: FanOut = FanOut::default(), common true;
        /// Network interface for multicast and kernel bypass: an interface name, an IP address,
        /// `loopback`, or `auto` for the interface that routes to the nodes.
        pub interface: String = "auto".to_owned(), common true;
        /// Multicast address to which clients send requests. Use a different one for each cluster,
        /// so that nodes don't have to filter out each other's traffic.
        pub request_group: Address = LocalPorts::default().request_group(), common true;
        /// Multicast address for messages between nodes.
        pub peer_group: Address = LocalPorts::default().peer_group(), common true;
        /// The group id. Nodes, commands and clients with sessions verify it, so groups that share
        /// an address never mix.
        pub group: u32 = 1, range 0..=u32::MAX;
        /// Multicast TTL: the number of networks that a datagram may cross, including the local
        /// one.
        pub ttl: u32 = TTL_DEFAULT, range 0..=255;
        /// Number of members in a new cluster. Only used if `nodes` is the name of DNS SRV records
        /// instead of a list.
        pub initial_nodes: Option<u16> = None,
            see "../operations/networks.md#one-name-for-all-nodes";
        /// Disables all authentication and encryption. Meant for benchmarks.
        pub insecure: bool = false;
        /// Where an in-memory cluster keeps its default key file. Defaults to
        /// `hovercraft-<uid>/group-<group>` in the system's temporary directory.
        pub runtime_dir: Option<PathBuf> = None;
        /// Whether a node runs its network I/O and its service on one thread or two. `auto` uses
        /// two if the machine has at least 4 cores, or with `realtime`. A slow operation doesn't
        /// stop heartbeats, except with both `one` and `realtime`.
        pub threads: Threads = Threads::default();
        /// Maximum number of worker threads for slow reads, and for the requests of a
        /// partitioned service. Workers start on demand. Defaults to the number of cores minus
        /// 2, but at least 2 (or 1 on a single core).
        pub workers: Option<usize> = None, range 0..=1024, see "../guide/parallel.md";
        /// How this process sends and receives datagrams: `linux`, `portable`, `xdp`, or a datapath
        /// registered by the application. `auto` selects `linux` where it's available. `xdp`
        /// bypasses the kernel, and only applies to nodes and network roles. The value may differ
        /// between processes.
        pub datapath: String = Provider::AUTO.to_owned(), see "platforms.md#datapaths";
        /// Maximum time that an idle thread busy-polls before blocking, in microseconds. Threads
        /// poll for less time when it isn't paying off.
        pub spin_us: u64 = Self::SPIN_US_DEFAULT, range 0..=1000 * HOUR_MS;
        /// Runs each node's network thread at real-time priority (`SCHED_RR`), if the system allows
        /// it. With `threads = "one"`, this includes the service.
        pub realtime: bool = false, see "../operations/operating.md#busy-machines";
        /// How the leader picks the node that replies to a request: the one with the fewest pending
        /// replies, or any eligible node at random.
        pub replier_choice: ReplierChoice = ReplierChoice::default();
        /// Accepts requests without a cluster id, such as those from the original C implementation.
        /// No other cluster may then use the same `request_group` and `peer_group`.
        pub sessionless_clients: bool = false, see "paper.md#plain-clients";
    }
    with {
        /// Size limits for messages, queues and buffers.
        pub limits: LimitsSection = LimitsSection::default();
        /// Intervals and timeouts.
        pub timing: TimingSection = TimingSection::default();
        /// The aggregator, used in `hovercraft++` mode.
        pub aggregator: AggregatorSection = AggregatorSection::default();
        /// The gateway, if any.
        pub gateway: Option<GatewaySection> = None;
        /// The router, if any.
        pub router: Option<RouterSection> = None;
        /// Client behavior.
        pub client: ClientSection = ClientSection::default();
        /// Logging and tracing of individual operations.
        pub telemetry: TelemetrySection = TelemetrySection::default();
        /// Fault injection, for tests and demos.
        pub faults: FaultsSection = FaultsSection::default();
        /// The nodes.
        #[serde(deserialize_with = "super::node_entry::list_or_name")]
        pub nodes: Vec<NodeEntry> = (0..3).map(|index| LocalPorts::default().node(index)).collect();
        /// The host names that the addresses were resolved from.
        #[serde(skip)]
        #[doc(hidden)]
        pub names: Names = Names::default();
        /// Warnings about keys found outside the `[hovercraft]` table.
        #[serde(skip)]
        #[doc(hidden)]
        pub misplaced_keys: Vec<String> = Vec::new();
    }
}

/// How a datagram is delivered to all nodes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum FanOut {
    /// Use IP multicast, falling back to unicast for nodes that it doesn't reach.
    #[default]
    Auto,
    /// Send each node its own copy, for networks without multicast.
    Unicast,
}

/// Which failures an acknowledged write survives.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Durability {
    /// A majority holds the write in memory. A node that restarts recovers its data from the
    /// others.
    Memory,
    /// A majority has passed the write to the OS. Survives process crashes, but not a power loss on
    /// all machines.
    Os,
    /// A majority has synced the write to disk. Survives a power loss on all machines.
    Sync,
}

impl Durability {
    /// Returns the name used in the configuration file.
    pub fn name(self) -> &'static str {
        match self {
            Self::Memory => "memory",
            Self::Os => "os",
            Self::Sync => "sync",
        }
    }
}

/// How many threads a node uses for network I/O and request execution.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Threads {
    /// [`Threads::Two`] on a machine with at least four cores or with `realtime`, otherwise
    /// [`Threads::One`].
    #[default]
    Auto,
    /// A single thread, which avoids a hand-off and suits operations that take microseconds.
    /// During a slow operation, a spare thread takes over the network.
    One,
    /// Separate threads, so that a busy service has a core to itself.
    Two,
}

impl Threads {
    #[doc(hidden)]
    pub fn uses_two_threads(self, cores: usize, realtime: bool) -> bool {
        // A spare thread can't preempt a service that has its own real-time priority.
        match self {
            Self::Auto => cores >= 4 || realtime,
            Self::One => cores == 1 && realtime,
            Self::Two => true,
        }
    }
}

impl ClusterConfig {
    /// The default for [`spin_us`](Self::spin_us).
    pub const SPIN_US_DEFAULT: u64 = 20;

    /// Creates a configuration for `nodes` nodes on this machine. It works with either [`FanOut`].
    ///
    /// # Panics
    /// If `ports` doesn't cover that many nodes.
    pub fn local(nodes: usize, ports: &LocalPorts) -> Self {
        Self {
            request_group: ports.request_group(),
            peer_group: ports.peer_group(),
            aggregator: AggregatorSection {
                address: ports.aggregator(),
                ..AggregatorSection::default()
            },
            nodes: (0..nodes).map(|index| ports.node(index)).collect(),
            ..Self::default()
        }
    }

    /// Serializes the configuration as TOML that [`parse`](Self::parse) accepts.
    ///
    /// Common keys are always written, with an explanation. Others are omitted if they have their
    /// default value.
    ///
    /// # Panics
    /// If a path isn't UTF-8, or a number is too large for TOML. [`validate`](Self::validate)
    /// rejects such numbers.
    pub fn to_toml(&self) -> String {
        let to_value = |config: &Self| {
            Value::try_from(config).expect("a valid configuration can be written as TOML")
        };
        let values = to_value(self);
        let mut defaults = to_value(&Self::default());
        // Always write out addresses, even default ones.
        if let Value::Table(defaults) = &mut defaults {
            defaults.retain(|name, _| {
                name != "nodes" && (name != "aggregator" || self.aggregator().is_none())
            });
        }

        let mut text =
            "# Use the same file for all nodes and clients. See configuration.md for more \
             keys.\n\n"
                .to_owned();
        for section in self.sections() {
            text += &section.to_toml(&values, &defaults);
        }
        text
    }

    /// Describes this configuration's tables, in file order.
    fn sections(&self) -> Vec<Section> {
        let tables = [
            ("", Some(self.fields())),
            ("limits", Some(self.limits.fields())),
            ("timing", Some(self.timing.fields())),
            ("aggregator", Some(self.aggregator.fields())),
            ("gateway", self.gateway.as_ref().map(GatewaySection::fields)),
            ("router", self.router.as_ref().map(RouterSection::fields)),
            ("client", Some(self.client.fields())),
            ("telemetry", Some(self.telemetry.fields())),
            ("faults", Some(self.faults.fields())),
        ];
        let tables = tables
            .into_iter()
            .filter_map(|(name, fields)| Some(Section::new(name, fields?)));
        let nodes = self.nodes.iter().enumerate().map(|(index, entry)| {
            Section::array_element("nodes", index, NodeSection::from(*entry).fields())
        });
        tables.chain(nodes).collect()
    }

    /// Describes every possible table, with a single `[[nodes]]`.
    pub(crate) fn schema() -> Vec<Section> {
        let complete = Self {
            gateway: Some(GatewaySection::default()),
            router: Some(RouterSection::default()),
            ..Self::local(1, &LocalPorts::default())
        };
        complete.sections()
    }
}
