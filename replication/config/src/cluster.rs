use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use hovercraft_core::applier::ApplierConfig;
use hovercraft_core::config::{Mode, NodeConfig};
use hovercraft_core::id::{GroupId, MemberId, NodeId};
use hovercraft_core::log::key_budget::KeyBudget;
use hovercraft_core::log::settings::Settings;
use hovercraft_core::membership::Membership;
use hovercraft_core::requests::repliers::ReplierChoice;
use hovercraft_core::service::Timeline;
use hovercraft_core::session::SessionLimits;
use hovercraft_multicast::aggregator;
use hovercraft_multicast::fan_out::{Group, Interface, InterfaceError, Route, TTL_DEFAULT};
use hovercraft_multicast::gateway::GatewayConfig;
use hovercraft_multicast::router::RouterConfig;
use r2p2::Address;
use r2p2::client::{ActsFor, ClientConfig};
use r2p2::wire::{BASE_PACKET_MAX, HEADER_LEN, PAYLOAD_MAX};
use r2p2_udp::{Clock, Provider, SetupError};
use serde::{Deserialize, Serialize};
use toml::Value;

use super::discovery;
use super::error::{ConfigError, ConfigErrorKind, Problem};
use super::file::File;
use super::node_entry::{NodeEntry, NodeSection};
use super::paths::AmbiguousPath;
use super::ports::LocalPorts;
use super::schema::{Section, section};
use super::sections::{
    AggregatorSection, ClientSection, FaultsSection, GatewaySection, HOUR_MS, LimitsSection,
    RouterSection, TelemetrySection, TimingSection,
};
use crate::NODES_MAX;
use crate::client_options::{ClientOptions, Frontend, PACKET_MAX_FLOOR};
use crate::datapath::{self, without_bypass};
use crate::keys::KeySource;
use crate::names::{Names, NodeNames, Resolved, host, resolver, this_machine};
use crate::trusted::own_uid;

/// The default key file, created by the first process of a local cluster.
const KEY_NAME: &str = "key";
const LOOK_UP_RETRY_DELAY: Duration = Duration::from_millis(500);
/// Default time limit for resolving all host names in a file.
const LOOK_UP_TIMEOUT: Duration = Duration::from_secs(12);
/// The same limit for a node that can start without the answers.
const OPTIONAL_LOOK_UP_TIMEOUT: Duration = Duration::from_secs(2);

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

    /// Reads and validates a configuration file.
    ///
    /// If the file has a top-level `[hovercraft]` table, only that table is used, so an application
    /// can keep its own settings in the same file.
    ///
    /// Fails if the file can't be read or another user can modify it.
    pub fn load(path: impl AsRef<Path>) -> Result<Self, ConfigError> {
        let path = path.as_ref();
        Self::parse(&read(path)?).map_err(|error| in_file(path, error))
    }

    /// Like [`load`](Self::load), but for a process that starts `node`.
    ///
    /// A node with stored data and a `listen` address needs no name to resolve, because its log
    /// lists the members. For any other node, this waits up to `timeout` until its own name
    /// resolves to a usable address, because DNS lags behind a new container.
    #[expect(clippy::disallowed_methods, reason = "DNS has no change notifications")]
    pub fn load_for_node(
        path: impl AsRef<Path>,
        node: NodeId,
        timeout: Duration,
    ) -> Result<Self, ConfigError> {
        let path = path.as_ref();
        let clock = Clock::new();
        let deadline = clock.now() + timeout;
        let file = File::parse(&read(path)?).map_err(|error| in_file(path, error.into()))?;
        let load = || {
            let config =
                Self::from_file(&file, Some(node)).map_err(|error| in_file(path, error))?;
            config.check_node_host_name(node)?;
            Ok::<_, ConfigError>(config)
        };

        // Don't let a silent name server hold up a node that can do without it.
        if let Ok(config) = resolver::within(OPTIONAL_LOOK_UP_TIMEOUT, load)
            && (config.can_start_without_names(node) || config.unresolved_names().next().is_none())
        {
            return Ok(config);
        }

        let mut has_warned = false;
        loop {
            let look_up_timeout = deadline.since(clock.now()).max(LOOK_UP_TIMEOUT);
            let error = match resolver::within(look_up_timeout, load) {
                Ok(config) => return Ok(config),
                Err(error) => error,
            };
            if error.kind() != ConfigErrorKind::LookUp || clock.now() >= deadline {
                return Err(error);
            }

            if !has_warned {
                has_warned = true;
                tracing::warn!("{error}; trying again for {} s", timeout.as_secs());
            }
            std::thread::sleep(LOOK_UP_RETRY_DELAY);
        }
    }

    /// Checks that `node`'s host name resolved to an address that it can start with.
    #[doc(hidden)]
    pub fn check_node_host_name(&self, node: NodeId) -> Result<(), ConfigError> {
        if self.names.discovery.is_some() && self.names.nodes.is_empty() {
            return Err(Problem::NoIds.into());
        }
        let (Some(entry), Some(names)) = (self.entry(node), self.names.of_node(node)) else {
            return Ok(());
        };
        if entry.resolved_addresses().is_none() && self.can_start_without_names(node) {
            return Ok(());
        }
        self.require_addresses(entry)?;

        let ip = entry.peers.ip();
        let why = if ip.is_loopback() && self.remote_nodes().next().is_some() {
            "where other machines cannot reach this node; correct /etc/hosts"
        } else if entry.listen.is_none() && !host::is_local(ip) {
            "which this machine does not have; correct the name, or set `listen`"
        } else {
            return Ok(());
        };
        let name = names.peers.clone();
        Err(Problem::UnusableAddress { name, ip, why }.into())
    }

    /// Whether `node` can open its sockets and find the members if no name resolves.
    fn can_start_without_names(&self, node: NodeId) -> bool {
        let has_files = |path| std::fs::read_dir(path).is_ok_and(|mut it| it.next().is_some());
        let is_resolved = |entry: &NodeEntry| entry.resolved_addresses().is_some();
        self.entry(node).is_some_and(|entry| entry.listen.is_some())
            // Discovery takes the IP family for `listen` from the addresses that it finds.
            && (self.names.discovery.is_none() || self.nodes.iter().any(is_resolved))
            // Kernel bypass picks out datagrams by the advertised address.
            && !Provider::is_bypassing(&self.datapath)
            && self.is_durable()
            && self.node_dir(node).is_ok_and(has_files)
    }

    /// Fails unless all names in `entry` have resolved.
    #[doc(hidden)]
    pub fn require_addresses(&self, entry: &NodeEntry) -> Result<(), ConfigError> {
        let unresolved = entry
            .addresses()
            .all()
            .find_map(|address| self.names.name_of_placeholder(address));
        unresolved.map_or(Ok(()), |name| Err(look_up_error(name)))
    }

    /// Resolves the host names again, which blocks for up to 2 s. A name that doesn't resolve keeps
    /// its address. `own` is the node that this process runs, if any.
    #[doc(hidden)]
    pub fn look_up_again(&mut self, own: Option<NodeId>) {
        let found = resolver::within(OPTIONAL_LOOK_UP_TIMEOUT, || {
            self.names.start_look_ups();
            self.names.look_up()
        });
        for entry in &mut self.nodes {
            if let Some(candidates) = found.nodes.get(&entry.node()) {
                entry.set_addresses(candidates[0]);
            }
        }
        self.set_role_addresses(&found);
        self.forget_shared_addresses(own);
    }

    /// Treats a name as unresolved if it has the address of a node with another name.
    ///
    /// A new pod may get the address of one that has just been deleted, while DNS still returns it
    /// for the old name too. That passes within seconds, so it's not an invalid configuration. We
    /// can't tell which record is outdated, but `own` needs an address to start, and a client finds
    /// the members through whichever node answers.
    fn forget_shared_addresses(&mut self, own: Option<NodeId>) {
        let mut entries: Vec<_> = (self.nodes.iter_mut())
            .map(|entry| (self.names.host_of(entry.node()), entry))
            .collect();
        entries.sort_by_key(|(name, entry)| (name.is_some(), Some(entry.node()) != own));

        let mut names_by_address = BTreeMap::new();
        for (name, entry) in entries {
            let first_name = names_by_address.entry(entry.peers).or_insert(name.clone());
            if *first_name != name
                && !entry.peers.ip().is_loopback()
                && let Some(Ok(placeholders)) = self
                    .names
                    .of_node(entry.node())
                    .map(NodeNames::placeholders)
            {
                tracing::warn!(
                    address = %entry.peers,
                    "the name of {} has the address of another node, so it counts as unresolved",
                    entry.node()
                );
                entry.set_addresses(placeholders);
            }
        }
    }

    /// Adopts the addresses of the aggregator, gateway and router that a lookup has found.
    #[doc(hidden)]
    pub fn set_role_addresses(&mut self, found: &Resolved) {
        self.aggregator.address = found.aggregator.unwrap_or(self.aggregator.address);
        if let Some(gateway) = &mut self.gateway {
            gateway.address = found.gateway.unwrap_or(gateway.address);
        }
        if let Some(router) = &mut self.router {
            router.address = found.router.unwrap_or(router.address);
        }
    }

    /// Gives this machine its real address, if its name is an [alias](this_machine::is_alias) for
    /// loopback although the cluster spans machines.
    fn resolve_alias(&mut self, own: Option<NodeId>) -> Result<(), Problem> {
        let peers = self.nodes.iter().map(|entry| entry.peers);
        self.names.other_machines = peers.filter(|peer| !peer.ip().is_loopback()).collect();
        if self.names.other_machines.is_empty() {
            return Ok(());
        }

        let mut has_alias = (self.forwarders().into_iter())
            .chain(self.aggregator())
            .any(this_machine::is_alias);
        for entry in &mut self.nodes {
            if entry.addresses().all().any(this_machine::is_alias)
                && let Some(names) = self.names.of_node(entry.node())
            {
                // If there is no route to the others yet, the node must not advertise the alias.
                entry.set_addresses(names.placeholders().map_err(Problem::LookUp)?);
                has_alias = true;
            }
            if let Some(listen) = &mut entry.listen {
                // Without a route, the wildcard covers whichever address the machine will get.
                let wildcard = Address::v4(Ipv4Addr::UNSPECIFIED, listen.port());
                *listen = self.names.without_alias(*listen).unwrap_or(wildcard);
            }
        }
        if has_alias {
            self.look_up_again(own);
        }
        Ok(())
    }

    /// Yields the host names that didn't resolve, at most one per node or network role.
    fn unresolved_names(&self) -> impl Iterator<Item = &str> {
        let nodes = self.nodes.iter().filter_map(|entry| {
            [entry.requests, entry.peers]
                .into_iter()
                .find_map(|address| self.names.name_of_placeholder(address))
        });
        let roles = self
            .forwarders()
            .into_iter()
            .chain(self.aggregator())
            .filter_map(|address| self.names.name_of_placeholder(address));
        nodes.chain(roles)
    }

    /// Maps IPv4 multicast groups, such as the defaults, into ff15::/16 if all nodes use IPv6.
    fn map_groups_to_ipv6(&mut self) {
        // A placeholder is an IPv6 address, but says nothing about the node's.
        let peers = self.nodes.iter().map(|entry| entry.peers);
        let mut known = peers.filter(|peer| !host::is_placeholder(*peer)).peekable();
        if known.peek().is_none() || !known.all(|peer| peer.ip().is_ipv6()) {
            return;
        }

        for group in [&mut self.request_group, &mut self.peer_group] {
            if let Some(ip) = group.ipv4()
                && ip.is_multicast()
            {
                let mapped = 0xff15 << 112 | u128::from(ip.to_bits());
                *group = Address::v6(mapped.into(), group.port());
            }
        }
    }

    /// Parses and validates TOML, using only its `[hovercraft]` table if there is one. Blocks for
    /// up to 12 s to resolve host names.
    pub fn parse(text: &str) -> Result<Self, ConfigError> {
        File::parse(text)?.try_into()
    }

    /// Builds a validated configuration from `file`, resolving its host names and discovering its
    /// nodes. `own` is the node that this process will run, if any.
    fn from_file(file: &File, own: Option<NodeId>) -> Result<Self, ConfigError> {
        let schema = Self::schema();
        file.check_keys(&schema)?;
        let misplaced_keys = file.misplaced_keys(&schema);
        for warning in &misplaced_keys {
            tracing::warn!("{warning}");
        }

        let names = Names::from_table(file.table());
        names.start_look_ups();
        let mut config = file.read::<Unchecked>()?.into_section();
        config.names = names;
        config.misplaced_keys = misplaced_keys;
        if let Some(name) = &config.names.discovery {
            let discovered = discovery::discover_nodes(name, config.initial_nodes, &config.names)
                .map_err(Problem::Discovery)?;
            config.nodes = discovered.entries;
            config.names.nodes = discovered.names;
        }
        config.resolve_alias(own)?;
        config.forget_shared_addresses(own);
        config.map_groups_to_ipv6();

        let validation = config.validate_all();

        // Placeholders look like remote addresses, so one may be why a key is required.
        if matches!(validation, Err(Problem::NoKey { .. }))
            && let Some(name) = config.unresolved_names().next()
        {
            return Err(look_up_error(name));
        }

        validation?;
        Ok(config)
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
    pub(super) fn schema() -> Vec<Section> {
        let complete = Self {
            gateway: Some(GatewaySection::default()),
            router: Some(RouterSection::default()),
            ..Self::local(1, &LocalPorts::default())
        };
        complete.sections()
    }
}

#[doc(hidden)]
impl TryFrom<File> for ClusterConfig {
    type Error = ConfigError;

    fn try_from(file: File) -> Result<Self, ConfigError> {
        resolver::within(LOOK_UP_TIMEOUT, || {
            let config = Self::from_file(&file, None)?;
            // A client needs one node to start from.
            let is_unresolved = |entry: &NodeEntry| host::is_placeholder(entry.requests);
            if config.nodes.iter().all(is_unresolved) {
                config.require_addresses(&config.nodes[0])?;
            }
            Ok(config)
        })
    }
}

impl ClusterConfig {
    /// Checks everything that can be checked without opening a socket, and returns the first
    /// problem.
    pub fn validate(&self) -> Result<(), ConfigError> {
        Ok(self.validate_all()?)
    }

    fn validate_all(&self) -> Result<(), Problem> {
        for section in self.sections() {
            section.check_ranges().map_err(Problem::OutOfRange)?;
        }
        if let Some((key, path)) = self.ambiguous_paths().find(|(_, path)| !path.exists()) {
            return Err(Problem::AmbiguousPath { key, path });
        }
        self.validate_datapath()?;
        self.validate_durability()?;
        self.validate_nodes()?;
        self.validate_addresses()?;
        self.validate_families()?;
        self.validate_exposure()
    }

    /// Returns human-readable warnings about settings that are valid but probably unintended.
    pub fn warnings(&self) -> Vec<String> {
        let mut warnings = self.misplaced_keys.clone();
        warnings.extend(self.name_warnings());

        let count = self.nodes.len();
        if count.is_multiple_of(2) {
            warnings.push(format!(
                "`nodes` lists {count} nodes, an even number: a majority is {}, so the group \
                 survives the failure of {} node(s), the same as with {} node(s); use {} or {} \
                 nodes",
                count / 2 + 1,
                (count - 1) / 2,
                count - 1,
                count - 1,
                count + 1,
            ));
        } else if count == 1 && self.mode != Mode::Unreplicated {
            warnings.push(
                "`nodes` lists a single node, so nothing is replicated and the group cannot \
                 survive a failure; list three nodes to tolerate one"
                    .to_owned(),
            );
        }

        if self.insecure {
            warnings.push(
                "insecure = true: nothing is authenticated or encrypted, so anyone who can reach \
                 these ports can read and modify all data; use it only for benchmarks"
                    .to_owned(),
            );
        }
        if self.faults.any() {
            warnings.push(format!(
                "[faults] makes every node lose {}% and duplicate {}% of its datagrams on \
                 purpose; remove the section to turn this off",
                self.faults.loss * 100.0,
                self.faults.duplicate * 100.0,
            ));
        }
        warnings.extend(self.storage_warnings());
        warnings
    }

    /// Yields a warning for each host name that didn't resolve.
    #[doc(hidden)]
    pub fn name_warnings(&self) -> impl Iterator<Item = String> {
        self.unresolved_names().map(|name| {
            format!(
                "cannot look up the host name in `{name}`; that process is considered down until \
                 the name resolves"
            )
        })
    }

    /// Yields warnings about where a node keeps its data.
    #[doc(hidden)]
    pub fn storage_warnings(&self) -> impl Iterator<Item = String> {
        let memory = "this cluster keeps its data only in memory, and loses it if a majority of \
                      the nodes stop; set `data_dir` to persist it, or durability = \"memory\" to \
                      accept the risk";
        let unused = "no data is stored in `data_dir`, because of durability = \"memory\"; remove \
                      that key to persist the data";
        let is_unused = self.data_dir.is_some() && self.durability == Some(Durability::Memory);
        self.ambiguous_paths()
            .filter_map(|(key, path)| Some(format!("`{key}`: {}", path.warning()?)))
            .chain(is_unused.then(|| unused.to_owned()))
            .chain((!self.has_chosen_storage()).then(|| memory.to_owned()))
    }

    /// Whether the configuration says where the data lives. One that doesn't can't create a cluster,
    /// but its nodes still join one in memory. Otherwise a rollout would stop the nodes of such a
    /// cluster one by one, and lose its data.
    #[doc(hidden)]
    pub fn has_chosen_storage(&self) -> bool {
        self.durability.is_some() || self.data_dir.is_some()
    }

    /// Checks that a node wouldn't create a cluster in memory by default, just by starting.
    #[doc(hidden)]
    pub fn check_unreplicated_storage(&self) -> Result<(), ConfigError> {
        // A router sends each request to any of its nodes, so they can't keep state anyway.
        if self.mode == Mode::Unreplicated && self.router.is_none() && !self.has_chosen_storage() {
            return Err(Problem::UnreplicatedByDefault.into());
        }
        Ok(())
    }

    fn ambiguous_paths(&self) -> impl Iterator<Item = (&'static str, AmbiguousPath)> {
        let paths = [
            ("data_dir", &self.data_dir),
            ("key_file", &self.key_file),
            ("runtime_dir", &self.runtime_dir),
        ];
        paths
            .into_iter()
            .filter_map(|(key, path)| Some((key, AmbiguousPath::of(path.as_ref()?)?)))
    }

    fn validate_datapath(&self) -> Result<(), Problem> {
        self.validate_datapath_key("datapath", &self.datapath)?;
        if let Some(name) = &self.client.datapath {
            self.validate_datapath_key("client.datapath", name)?;
        }

        let is_built_in = Provider::BUILT_IN.contains(&self.datapath.as_str());
        if self.has_plain_servers() && !is_built_in {
            return Err(Problem::RouterServersDatapath);
        }
        Ok(())
    }

    /// Whether the router forwards to plain R2P2 servers.
    fn has_plain_servers(&self) -> bool {
        self.router
            .as_ref()
            .is_some_and(|router| !router.servers.is_empty())
    }

    /// Checks that the datapath `name`, set by `key`, exists or, if it bypasses the kernel, that
    /// all packets are authenticated.
    fn validate_datapath_key(&self, key: &'static str, name: &str) -> Result<(), Problem> {
        if !Provider::is_bypassing(name) {
            // `auto` always exists, and resolving it would needlessly probe system calls.
            if name != Provider::AUTO {
                Provider::named(name)?;
            }
            return Ok(());
        }

        // This build may omit a bypassing datapath, because most processes that read the file never
        // use it.
        let conflict = |plain| {
            Err(Problem::BypassUnauthenticated {
                key,
                name: name.to_owned(),
                plain,
            })
        };
        if self.insecure {
            return conflict("insecure");
        }
        if self.sessionless_clients {
            return conflict("sessionless_clients");
        }
        Ok(())
    }

    fn validate_durability(&self) -> Result<(), Problem> {
        if self.durability() == Durability::Memory {
            return Ok(());
        }
        if self.mode == Mode::Unreplicated {
            return Err(Problem::UnreplicatedDurable);
        }
        if self.data_dir.is_none() {
            return Err(Problem::NoDataDir(self.durability().name()));
        }
        Ok(())
    }

    fn validate_nodes(&self) -> Result<(), Problem> {
        let count = self.nodes.len();
        if !(1..=NODES_MAX).contains(&count) {
            return Err(Problem::NodeCount(count));
        }
        if self.router.is_some() && self.mode != Mode::Unreplicated {
            return Err(Problem::RouterReplicated);
        }
        if self.mode == Mode::Unreplicated && count != 1 && self.router.is_none() {
            return Err(Problem::UnreplicatedNodes(count));
        }
        if self.nodes.iter().all(|entry| entry.join) {
            return Err(Problem::NoInitialMembers);
        }

        let mut ids = BTreeMap::new();
        for (index, entry) in self.nodes.iter().enumerate() {
            if let Some(first) = ids.insert(entry.id, index) {
                return Err(Problem::DuplicateId {
                    id: entry.id,
                    first,
                    second: index,
                });
            }
        }
        Ok(())
    }

    /// Checks that each address is usable for its purpose, and that none is used twice.
    fn validate_addresses(&self) -> Result<(), Problem> {
        let mut used: BTreeMap<Address, String> = BTreeMap::new();
        let mut claim = |address: Address, field: &str| {
            let Some(first) = used.insert(address, field.to_owned()) else {
                return Ok(());
            };
            Err(Problem::DuplicateAddress {
                address,
                first,
                second: field.to_owned(),
            })
        };

        for (index, entry) in self.nodes.iter().enumerate() {
            if self.fan_out == FanOut::Unicast
                && self.sessionless_clients
                && entry.group_requests.is_none()
            {
                return Err(Problem::NoGroupRequests { index });
            }

            let addresses = [
                ("requests", Some(entry.requests)),
                ("group_requests", entry.group_requests),
                ("peers", Some(entry.peers)),
            ];
            for (name, address) in addresses {
                let Some(address) = address else { continue };
                let field = format!("nodes[{index}].{name}");
                check_host(&field, address)?;
                claim(address, &field)?;
            }
        }

        if let Some(address) = self.aggregator() {
            let field = "aggregator.address";
            check_host(field, address)?;
            claim(address, field)?;
            let is_remote = |entry: &&NodeEntry| !entry.peers.ip().is_loopback();
            if address.ip().is_loopback()
                && let Some(remote) = self.nodes.iter().find(is_remote)
            {
                return Err(Problem::AggregatorOnLoopback {
                    address,
                    peers: remote.peers,
                });
            }
        }
        if let Some(gateway) = &self.gateway {
            check_host("gateway.address", gateway.address)?;
            claim(gateway.address, "gateway.address")?;
        }
        if let Some(router) = &self.router {
            check_host("router.address", router.address)?;
            claim(router.address, "router.address")?;
            check_servers(&router.servers)?;
        }

        if self.fan_out == FanOut::Auto {
            let groups = [
                ("request_group", self.request_group, self.request_fan_out()),
                ("peer_group", self.peer_group, self.peer_fan_out()),
            ];
            for (field, address, group) in groups {
                group
                    .validate()
                    .map_err(|error| Problem::Group { field, error })?;
                claim(address, field)?;
            }
        }
        Ok(())
    }

    /// Checks that each node's sockets have the right IP family for every address they send to.
    fn validate_families(&self) -> Result<(), Problem> {
        for (index, entry) in self.nodes.iter().enumerate() {
            let can_reach = |advertised: Address, target: Address| {
                let local = entry.bind_address(advertised);
                let is_unknown = host::is_placeholder(local) || host::is_placeholder(target);
                let is_dual_stack = local.ipv6().is_unspecified();
                is_unknown || is_dual_stack || local.ip().is_ipv4() == target.ip().is_ipv4()
            };

            let peers = self.nodes.iter().map(|other| other.peers);
            for address in peers.chain(self.aggregator()) {
                if !can_reach(entry.peers, address) {
                    return Err(Problem::OtherFamily { index, address });
                }
            }
            for address in self.forwarders().into_iter().chain([entry.requests]) {
                if !can_reach(entry.requests, address) {
                    return Err(Problem::OtherFamily { index, address });
                }
            }
        }

        if let Some(router) = &self.router
            && !router.servers.is_empty()
        {
            let mut addresses = router.servers.iter().chain([&router.address]);
            if let Some(address) = addresses.find(|address| address.ip().is_ipv6()) {
                return Err(Problem::RouterServersIpv6(*address));
            }
        }
        Ok(())
    }

    /// Checks that a cluster reachable from other machines has a key file or is explicitly
    /// `insecure`.
    fn validate_exposure(&self) -> Result<(), Problem> {
        if self.insecure {
            return match self.key_file {
                Some(_) => Err(Problem::InsecureWithKey),
                None => Ok(()),
            };
        }
        if self.has_plain_servers() {
            return Err(Problem::RouterServersSealed);
        }
        if let Some(exposed) = self.describe_exposure()
            && self.key_file.is_none()
        {
            return Err(Problem::NoKey { exposed });
        }
        Ok(())
    }

    /// Describes the first setting that exposes the cluster to other machines.
    fn describe_exposure(&self) -> Option<String> {
        let node_addresses = self.nodes.iter().enumerate().flat_map(|(index, entry)| {
            let addresses = [
                ("peers", Some(entry.peers)),
                ("requests", Some(entry.requests)),
                ("group_requests", entry.group_requests),
                ("listen", entry.listen),
            ];
            addresses.map(|(name, address)| (format!("nodes[{index}].{name}"), address))
        });
        let gateway = self.gateway.map(|gateway| gateway.address);
        let router = self.router.as_ref().map(|router| router.address);
        let role_addresses = [
            ("aggregator.address".to_owned(), self.aggregator()),
            ("gateway.address".to_owned(), gateway),
            ("router.address".to_owned(), router),
        ];

        for (field, address) in node_addresses.chain(role_addresses) {
            if let Some(address) = address
                && !address.ip().is_loopback()
            {
                return Some(format!("{field} is {address}, outside this machine"));
            }
        }
        if self.uses_external_network() {
            let interface = &self.interface;
            return Some(format!(
                "interface = \"{interface}\" carries multicast outside this machine"
            ));
        }
        None
    }
}

impl ClusterConfig {
    /// Default maximum UDP payload between machines, in bytes. It fills an Ethernet frame.
    pub const PACKET_MAX_NETWORK: usize = 1472;
    /// Default maximum UDP payload on loopback, in bytes.
    pub const PACKET_MAX_LOOPBACK: usize = 16 << 10;

    /// Returns the entry for `node`, if it's configured.
    pub fn entry(&self, node: NodeId) -> Option<&NodeEntry> {
        self.nodes.iter().find(|entry| entry.node() == node)
    }

    #[doc(hidden)]
    pub fn no_such_node(&self, node: NodeId) -> ConfigError {
        Problem::NoSuchNode {
            node: node.0,
            known: self.nodes.iter().map(|entry| entry.id).collect(),
        }
        .into()
    }

    /// Returns the effective durability. Unless set explicitly, it's `sync` with a `data_dir` and
    /// `memory` without one.
    pub fn durability(&self) -> Durability {
        match (self.durability, &self.data_dir) {
            (Some(durability), _) => durability,
            (None, Some(_)) => Durability::Sync,
            (None, None) => Durability::Memory,
        }
    }

    /// Returns the directory for an in-memory cluster's default key file, by default a per-user,
    /// per-group temporary directory.
    pub fn runtime_dir(&self) -> PathBuf {
        self.runtime_dir.clone().unwrap_or_else(|| {
            std::env::temp_dir()
                .join(format!("hovercraft-{}", own_uid()))
                .join(format!("group-{}", self.group))
        })
    }

    #[doc(hidden)]
    pub fn key_source(&self) -> KeySource {
        if self.insecure {
            return KeySource::Insecure;
        }
        if let Some(path) = &self.key_file {
            return KeySource::File(path.clone());
        }

        match &self.data_dir {
            // The log depends on the key, so the key must be just as durable.
            Some(data_dir) if self.is_durable() => KeySource::AutoCreated(data_dir.join(KEY_NAME)),
            _ => KeySource::AutoCreated(self.runtime_dir().join(KEY_NAME)),
        }
    }

    fn is_durable(&self) -> bool {
        self.durability() != Durability::Memory
    }

    /// Returns `node`'s data directory, which is `node-<id>` in `data_dir`. Fails if `data_dir`
    /// isn't set.
    pub fn node_dir(&self, node: NodeId) -> Result<PathBuf, ConfigError> {
        let data_dir = self
            .data_dir
            .as_ref()
            .ok_or(Problem::NoDataDir(self.durability().name()))?;
        Ok(data_dir.join(format!("node-{}", node.0)))
    }

    #[doc(hidden)]
    pub fn request_fan_out(&self) -> Group {
        self.fan_out_group(self.request_group, |entry| {
            entry.group_requests.or(Some(entry.requests))
        })
    }

    #[doc(hidden)]
    pub fn peer_fan_out(&self) -> Group {
        self.fan_out_group(self.peer_group, |entry| Some(entry.peers))
    }

    #[doc(hidden)]
    pub fn aggregator(&self) -> Option<Address> {
        match self.mode {
            Mode::HovercraftPlusPlus => Some(self.aggregator.address),
            _ => None,
        }
    }

    #[doc(hidden)]
    pub fn frontend(&self) -> Option<Address> {
        self.gateway
            .map(|gateway| gateway.address)
            .or(self.router.as_ref().map(|router| router.address))
    }

    /// The gateway and router addresses. Nodes trust the client address in requests from these, and
    /// send them feedback.
    #[doc(hidden)]
    pub fn forwarders(&self) -> Vec<Address> {
        let gateway = self.gateway.map(|gateway| gateway.address);
        let router = self.router.as_ref().map(|router| router.address);
        gateway.into_iter().chain(router).collect()
    }

    #[doc(hidden)]
    pub fn probe_multicast(&self) -> Result<(), hovercraft_multicast::fan_out::ProbeError> {
        match self.fan_out {
            FanOut::Auto => hovercraft_multicast::fan_out::probe(
                &self.request_fan_out(),
                hovercraft_multicast::fan_out::PROBE_TIMEOUT,
            ),
            FanOut::Unicast => Ok(()),
        }
    }

    /// Returns the maximum UDP payload of an internal datagram, in bytes.
    pub fn packet_max(&self) -> usize {
        let default = if self.uses_external_network() {
            Self::PACKET_MAX_NETWORK
        } else {
            Self::PACKET_MAX_LOOPBACK
        };
        self.limits.packet_max.unwrap_or(default)
    }

    /// Whether internal messages travel over a network that other machines can reach.
    #[doc(hidden)]
    pub fn uses_external_network(&self) -> bool {
        let has_remote_node = self.nodes.iter().any(|entry| {
            !entry.peers.ip().is_loopback()
                || entry
                    .listen
                    .is_some_and(|listen| !listen.ip().is_loopback())
        });
        let has_remote_multicast = self.fan_out == FanOut::Auto
            && match self.interface() {
                Interface::Loopback => false,
                Interface::Toward(_) => true,
                Interface::Address(address) => !address.is_loopback(),
                // A nonexistent interface exposes nothing, because no node can start with it.
                named @ Interface::Named(_) => {
                    named.resolve().is_ok_and(|interface| !interface.loopback)
                }
            };
        let has_remote_aggregator = self
            .aggregator()
            .is_some_and(|address| !address.ip().is_loopback());
        has_remote_node || has_remote_multicast || has_remote_aggregator
    }

    /// Returns the maximum UDP payload between clients and nodes. A first request can't wait for
    /// path MTU discovery, so across machines this is small enough for any tunnel.
    fn client_packet_max(&self) -> usize {
        let ceiling = if self.uses_external_network() {
            BASE_PACKET_MAX
        } else {
            HEADER_LEN + PAYLOAD_MAX
        };
        let mut packet_max = ceiling.min(self.packet_max());

        for address in self.remote_nodes() {
            if let Ok(route) = Route::to(address) {
                let route_max = route.packet_max.max(PACKET_MAX_FLOOR);
                packet_max = packet_max.min(route_max);
            }
        }
        packet_max
    }

    fn remote_nodes(&self) -> impl Iterator<Item = Address> {
        self.nodes
            .iter()
            .map(|entry| entry.peers)
            .filter(|address| !address.ip().is_loopback() && !host::is_placeholder(*address))
    }

    fn interface(&self) -> Interface {
        if self.interface == "auto" {
            let is_unresolved = |entry: &NodeEntry| host::is_placeholder(entry.peers);
            let guess = || {
                self.nodes
                    .iter()
                    .all(is_unresolved)
                    .then(this_machine::likely_peer)
            };
            let remote = self.remote_nodes().next().or_else(guess);
            return remote.map_or(Interface::Loopback, Interface::Toward);
        }
        let Ok(interface) = self.interface.parse();
        interface
    }

    fn fan_out_group(
        &self,
        multicast: Address,
        unicast_address: impl Fn(&NodeEntry) -> Option<Address>,
    ) -> Group {
        match self.fan_out {
            FanOut::Auto => Group::Multicast {
                address: multicast,
                interface: self.interface(),
            },
            FanOut::Unicast => Group::Unicast {
                members: self.nodes.iter().filter_map(unicast_address).collect(),
            },
        }
    }
}

impl ClusterConfig {
    /// Returns the configured datapath's provider, [attached](Provider::attach) to its interface if
    /// it bypasses the kernel.
    ///
    /// `advertised` lists the addresses that others send to, such as [`NodeEntry::advertised`].
    /// With `interface = "auto"`, the first one selects the interface.
    ///
    /// Nodes and network roles call this when they start. Call it earlier yourself to drop your
    /// capabilities before spawning any threads.
    ///
    /// # Errors
    /// Fails if the binary doesn't include this datapath, a privilege is missing, the interface is
    /// unsuitable or in use, or the advertised addresses are on another interface.
    pub fn attach_datapath(&self, advertised: &[Address]) -> Result<Provider, SetupError> {
        datapath::attach(
            Provider::named(&self.datapath)?,
            || self.bypass_interface(advertised.first().copied()),
            advertised,
        )
    }

    /// Returns the interface for kernel bypass. `auto` selects the one that has the `advertised`
    /// address, if any, because only datagrams for an interface's own addresses bypass the kernel.
    fn bypass_interface(&self, advertised: Option<Address>) -> Interface {
        if self.interface == "auto"
            && let Some(advertised) = advertised
        {
            let interface = Interface::Address(advertised.ip());
            match interface.resolve() {
                Ok(found) if !found.loopback => return interface,
                Err(InterfaceError::Down { .. }) => return interface,
                _ => {}
            }
        }
        self.interface()
    }
}

impl ClusterConfig {
    #[doc(hidden)]
    pub fn initial_membership(&self) -> Membership {
        let initial = self.nodes.iter().filter(|entry| !entry.join);
        Membership::from_voters(initial.map(|entry| (entry.member(), entry.addresses())))
    }

    /// Returns the protocol configuration for the member `me`. `boot_id` identifies its copy of the
    /// data, and `membership` is the one at the start of its log.
    #[doc(hidden)]
    pub fn node_config(
        &self,
        me: MemberId,
        boot_id: u64,
        mut membership: Membership,
    ) -> NodeConfig {
        // Behind a router, each node forms its own group.
        if self.mode == Mode::Unreplicated
            && self.router.is_some()
            && let Some(member) = membership.get(me)
        {
            membership = Membership::from_voters([(me, member.addresses)]);
        }

        let entry = self.entry(me.node());
        NodeConfig {
            group: GroupId(self.group),
            boot_id,
            // Until its name resolves, a node keeps the addresses in the membership.
            addresses: entry.and_then(NodeEntry::resolved_addresses),
            accept_changed_replies: entry.and_then(|entry| entry.accept_changed_replies),
            forwarders: self.forwarders(),
            registers: self.router.is_some(),
            mode: self.mode,
            durable: self.is_durable(),
            settings: self.settings(),
            // A router's clients have no sessions.
            sessionless_clients: self.sessionless_clients || self.router.is_some(),
            seed: boot_id,
            aggregator: self.aggregator(),
            unicast: self.fan_out == FanOut::Unicast,
            timing: self.timing.core_timing(),
            limits: self
                .limits
                .core_limits(self.packet_max() - self.seal_len(), self.is_durable()),
            replier_choice: self.replier_choice,
            ..NodeConfig::new(me, membership)
        }
    }

    #[doc(hidden)]
    pub fn applier_config(&self, node: NodeId) -> ApplierConfig {
        ApplierConfig {
            packet_max: self.client_packet_max(),
            response_bytes_max: self.limits.response_bytes_max(self.is_durable()),
            forwarders: self.forwarders(),
            settings: self.settings(),
            ..ApplierConfig::new(node)
        }
    }

    /// Bytes of encryption overhead per datagram.
    #[doc(hidden)]
    pub fn seal_len(&self) -> usize {
        if self.insecure {
            0
        } else {
            r2p2::wire::SEAL_LEN
        }
    }

    /// The replicated settings of a new cluster.
    fn settings(&self) -> Settings {
        Settings {
            sessions: SessionLimits {
                sessions_max: self.limits.sessions_max,
                session_expiry: Duration::from_secs(self.timing.session_expiry_s),
                cache_bytes_max: self.limits.reply_cache_bytes_max,
                ..SessionLimits::default()
            },
            reply_max: self.limits.reply_max,
            request_max: self.limits.request_max,
            keys: KeyBudget::in_memory(self.limits.memory_budget(false) as u64),
            seed: u64::from(self.group).rotate_left(32),
            timeline: Timeline::default().with_lease_wait_s(self.timing.lease_wait_s),
            ..Settings::default()
        }
    }

    /// Returns the options for connecting a client to this group.
    pub fn client_options(&self) -> ClientOptions {
        let group = match self.frontend() {
            Some(frontend) => Group::Unicast {
                members: vec![frontend],
            },
            None => self.request_fan_out(),
        };
        let frontend = match (&self.gateway, &self.router) {
            (Some(_), _) => Frontend::Gateway,
            (None, Some(_)) => Frontend::Router,
            (None, None) => Frontend::Nodes,
        };
        let datapath = match &self.client.datapath {
            Some(name) => name.as_str(),
            None => without_bypass(&self.datapath),
        };
        let network_interface = match self.frontend() {
            Some(frontend) if self.interface == "auto" => Interface::Toward(frontend),
            _ => self.interface(),
        };

        ClientOptions {
            service: None,
            interface: hovercraft_core::service::ClientHello::default(),
            group_id: self.group,
            nodes: self
                .nodes
                .iter()
                .map(|entry| (entry.node(), entry.requests))
                .collect(),
            group,
            frontend,
            ttl: self.ttl,
            names: self.names.clone(),
            packet_max: self.client_packet_max(),
            mode: self.mode,
            direct_reads: self.client.direct_reads,
            bundles: true,
            ordered: true,
            trace_one_in: self.telemetry.trace_one_in,
            timeout: Duration::from_millis(self.client.operation_timeout_ms),
            session_expiry: None,
            acts_for: ActsFor::Itself,
            outstanding_max: ClientConfig::default().outstanding_max,
            held_max: None,
            request_max: self.limits.request_max,
            reply_max: self.limits.reply_max,
            datapath: datapath.to_owned(),
            network_interface,
            spin: self.spin(),
            keys: self.key_source(),
            keeps_session: true,
            seed: None,
        }
    }

    /// Describes this group to an aggregator, which must also receive everything sent to
    /// [`peer_fan_out`](Self::peer_fan_out). Without multicast, the nodes send it copies.
    #[doc(hidden)]
    pub fn aggregated_group(&self) -> aggregator::GroupConfig {
        aggregator::GroupConfig {
            group: GroupId(self.group),
            nodes: self.nodes.iter().map(|entry| entry.peers).collect(),
            multicast: match self.fan_out {
                FanOut::Auto => Some(self.peer_group),
                FanOut::Unicast => None,
            },
        }
    }

    #[doc(hidden)]
    pub fn gateway_config(&self) -> Option<GatewayConfig> {
        let section = self.gateway?;
        Some(GatewayConfig {
            receivers: self.request_fan_out().receivers().into(),
            nodes: self.nodes.iter().map(|entry| entry.requests).collect(),
            in_flight_max: section.in_flight_max,
            delay_target: section.delay_target_us.map(Duration::from_micros),
            ..GatewayConfig::default()
        })
    }

    #[doc(hidden)]
    pub fn router_config(&self) -> Option<RouterConfig> {
        let section = self.router.as_ref()?;
        let default = RouterConfig::default();
        Some(RouterConfig {
            choice: section.choice,
            servers: section.servers.clone(),
            bound: section.bound,
            permitted: Some(self.nodes.iter().map(|entry| entry.requests).collect()),
            silence: self.timing.scale_timeout(default.silence),
            waiting_age_max: self.timing.scale_timeout(default.waiting_age_max),
            ..default
        })
    }

    #[doc(hidden)]
    pub fn spin(&self) -> Duration {
        Duration::from_micros(self.spin_us)
    }
}

fn read(path: &Path) -> Result<String, Problem> {
    crate::trusted::read_to_string(path).map_err(|error| match error.downcast() {
        Ok(untrusted) => Problem::Untrusted(untrusted),
        Err(source) => Problem::Unreadable {
            path: path.to_owned(),
            source,
        },
    })
}

fn in_file(path: &Path, error: ConfigError) -> ConfigError {
    let path = path.to_owned();
    Problem::InFile { path, error }.into()
}

fn check_servers(servers: &[Address]) -> Result<(), Problem> {
    for (index, &address) in servers.iter().enumerate() {
        let field = format!("router.servers[{index}]");
        check_host(&field, address)?;

        if let Some(first) = servers[..index].iter().position(|other| *other == address) {
            return Err(Problem::DuplicateAddress {
                address,
                first: format!("router.servers[{first}]"),
                second: field,
            });
        }
    }
    Ok(())
}

/// Checks that `address` identifies a single host and port.
fn check_host(field: &str, address: Address) -> Result<(), Problem> {
    let ip = address.ip();
    let why = if address.port() == 0 {
        "but others cannot send to port 0"
    } else if ip.is_multicast() {
        "a multicast address"
    } else if !address.is_host() {
        "which does not identify a single host (to bind all addresses, set `listen = \"0.0.0.0\"` \
         and advertise the one that others connect to)"
    } else {
        return Ok(());
    };
    Err(Problem::NotAHost {
        field: field.to_owned(),
        address,
        why,
    })
}

fn look_up_error(name: &str) -> ConfigError {
    // This doesn't query DNS again while a file is being read, because answers are cached.
    let problem = match host::look_up(name) {
        Err(error) => Problem::LookUp(error),
        Ok(_) => Problem::Unresolved {
            name: name.to_owned(),
        },
    };
    problem.into()
}
