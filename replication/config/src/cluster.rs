//! [`ClusterConfig`]: the whole configuration file, how it is read and checked, and the
//! configurations of nodes, clients and network roles that follow from it.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use hovercraft_core::applier::ApplierConfig;
use hovercraft_core::config::{Mode, NodeConfig};
use hovercraft_core::id::{GroupId, MemberId, NodeId};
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
use super::ports::LocalPorts;
use super::schema::{Section, section};
use super::sections::{
    AggregatorSection, ClientSection, FaultsSection, GatewaySection, HOUR_MS, LimitsSection,
    RouterSection, TelemetrySection, TimingSection,
};
use crate::NODES_MAX;
use crate::client_options::{ClientOptions, Frontend};
use crate::datapath::{self, without_bypass};
use crate::keys::KeySource;
use crate::names::{Names, host, resolver};
use crate::trusted::own_uid;

/// Name of the default key file, which the first process of a local cluster creates.
const KEY_NAME: &str = "key";
/// Time between two attempts to look up the names of the nodes.
const LOOK_UP_AGAIN: Duration = Duration::from_millis(500);
/// Time limit for looking up all host names in one configuration file, unless the caller has set
/// another limit.
const LOOK_UP_TIMEOUT: Duration = Duration::from_secs(12);

section! {
    /// Configuration of a group: its nodes, their addresses and how they work.
    ///
    /// Each field is a key or a table of the configuration file. The default is three nodes on this
    /// machine, at the default ports.
    ///
    /// A configuration means the same whether it is [loaded](Self::load), [parsed](Self::parse), or
    /// deserialized as a part of an application's own settings. All three reject unknown keys, look
    /// up host names (which can block for 12 s), and [validate](Self::validate) the result.
    /// Relative paths start at the working directory. Serializing writes addresses in place of host
    /// names.
    #[serde(try_from = "File")]
    pub struct ClusterConfig as config via Unchecked {
        /// Failures that an acknowledged write survives. With `memory`, a minority of the nodes may
        /// crash. With `os`, all node processes may crash. With `sync`, all machines may lose
        /// power. Default: `sync` with a `data_dir`, and `memory` without one.
        pub durability: Option<Durability> = None, see "../operations/operating.md#durability", common true;
        /// Directory in which the nodes keep their data. Each node uses `node-<id>` in it.
        pub data_dir: Option<PathBuf> = None, common true;
        /// File with the key of the cluster, or on the machine of a client with the key of that
        /// client. If all addresses are on this machine, the default is a file `key` that the first
        /// process creates in `data_dir` or `runtime_dir`.
        pub key_file: Option<PathBuf> = None, see "../operations/keys.md", common true;
        /// How requests are replicated.
        pub mode: Mode = Mode::default(), see "../operations/operating.md#modes", common true;
        /// How one datagram reaches all nodes. `auto`: by multicast, and by copies to the nodes
        /// that multicast does not reach. `unicast`: only by copies.
        pub fan_out: FanOut = FanOut::default(), common true;
        /// Network interface for multicast and for kernel bypass: `auto` for that of the route to
        /// the nodes, `loopback`, the name of an interface, or its IP address.
        pub interface: String = "auto".to_owned(), common true;
        /// Multicast address to which clients send requests. Give each cluster its own, to save the
        /// nodes the work of ignoring other clusters.
        pub request_group: Address = LocalPorts::default().request_group(), common true;
        /// Multicast address to which nodes send messages for all nodes.
        pub peer_group: Address = LocalPorts::default().peer_group(), common true;
        /// Number of the group. Nodes, commands and clients with sessions check it, so that groups
        /// that share addresses never mix.
        pub group: u32 = 1, range 0..=u32::MAX;
        /// TTL of multicast datagrams: the number of networks that they may cross, including the
        /// local one.
        pub ttl: u32 = TTL_DEFAULT, range 0..=255;
        /// Number of members with which the cluster begins. Applies if `nodes` is a DNS name with
        /// SRV records, rather than a list.
        pub initial_nodes: Option<u16> = None, see "../operations/networks.md#one-name-for-all-nodes";
        /// Turns off all authentication and encryption, for measurements.
        pub insecure: bool = false;
        /// Directory for the default key file of a cluster that keeps its data only in memory.
        /// Default: `hovercraft-<uid>/group-<group>` in the system's directory for temporary files.
        pub runtime_dir: Option<PathBuf> = None;
        /// Number of threads on which a node runs its network I/O and its service. `auto` means two
        /// on a machine with at least 4 cores.
        pub threads: Threads = Threads::default();
        /// Maximum number of worker threads for long-running requests, if the service splits its
        /// state into partitions for parallel execution. They start when needed. Default: the
        /// number of cores minus 2, but at least 2; on a single core, 1.
        pub workers: Option<usize> = None, range 0..=1024, see "../guide/parallel.md";
        /// How this process sends and receives datagrams: `linux`, `portable`, `xdp`, or a name
        /// that the program has registered. `auto` means `linux` where that works. `xdp` bypasses
        /// the kernel, and applies only to nodes and network roles. Each process may have its own
        /// value.
        pub datapath: String = Provider::AUTO.to_owned(), see "platforms.md#datapaths";
        /// Longest time for which an idle thread polls for work before it blocks, in microseconds.
        /// The thread shortens this time by itself when polling finds nothing.
        pub spin_us: u64 = Self::SPIN_US_DEFAULT, range 0..=1000 * HOUR_MS;
        /// Gives the nodes' network threads real-time priority (`SCHED_RR`) over all ordinary
        /// threads of the machine, if the system permits it. If a node runs on a single thread, the
        /// service gets this priority too.
        pub realtime: bool = false, see "../operations/operating.md#busy-machines";
        /// How the leader chooses the node that answers a request: the one with the fewest replies
        /// still to send, or any eligible one.
        pub replier_choice: ReplierChoice = ReplierChoice::default();
        /// Whether to serve clients whose requests carry no cluster id, such as clients of the
        /// published C implementation. If this is set, no other cluster may use the same multicast
        /// addresses, `request_group` and `peer_group`.
        pub sessionless_clients: bool = false, see "wire-compatibility.md";
    }
    with {
        /// Sizes of messages, queues and buffers.
        pub limits: LimitsSection = LimitsSection::default();
        /// Intervals and timeouts.
        pub timing: TimingSection = TimingSection::default();
        /// The aggregator of mode `hovercraft++`.
        pub aggregator: AggregatorSection = AggregatorSection::default();
        /// The gateway, if there is one.
        pub gateway: Option<GatewaySection> = None;
        /// The router, if there is one.
        pub router: Option<RouterSection> = None;
        /// Behaviour of clients.
        pub client: ClientSection = ClientSection::default();
        /// Log lines and traces of single operations.
        pub telemetry: TelemetrySection = TelemetrySection::default();
        /// Faults injected into every node, for tests and demonstrations.
        pub faults: FaultsSection = FaultsSection::default();
        /// The nodes.
        #[serde(deserialize_with = "super::node_entry::list_or_name")]
        pub nodes: Vec<NodeEntry> = (0..3).map(|index| LocalPorts::default().node(index)).collect();
        /// The host names from which the addresses in this configuration were resolved.
        #[serde(skip)]
        #[doc(hidden)]
        pub names: Names = Names::default();
        /// Warnings about keys that were beside the `[hovercraft]` table of the file.
        #[serde(skip)]
        #[doc(hidden)]
        pub misplaced_keys: Vec<String> = Vec::new();
    }
}

/// How one datagram reaches all nodes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum FanOut {
    /// Use IP multicast, so that the network delivers one datagram to all nodes. If multicast does
    /// not reach a node, the other nodes and the clients send it unicast copies
    /// (docs/internals/protocol/networks.md#networks-without-multicast).
    #[default]
    Auto,
    /// The sender sends one copy to each node, for networks without multicast.
    Unicast,
}

/// Failures that an acknowledged write survives.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Durability {
    /// A majority holds the write in memory. A node that stops loses its data, and gets it back
    /// from the others.
    Memory,
    /// A majority has handed the write to the operating system. The write survives the end of all
    /// node processes, but not a power loss of all machines.
    Os,
    /// A majority has synced the write to disk. The write survives a power loss of all machines.
    Sync,
}

impl Durability {
    /// Returns the name of this durability policy in the configuration file.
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
#[non_exhaustive]
pub enum Threads {
    /// [`Threads::Two`] if this machine has at least four cores, otherwise [`Threads::One`].
    #[default]
    Auto,
    /// One thread for both the network and the execution of requests, without any hand-off. Suits
    /// services whose operations take microseconds. A durable node with tables uses two threads
    /// anyway.
    One,
    /// One thread for the network and one for executing requests. Operations of any length do not
    /// delay heartbeats.
    Two,
}

impl Threads {
    /// Whether this setting means two threads on a machine with this number of `cores`.
    #[doc(hidden)]
    pub fn are_two(self, cores: usize) -> bool {
        match self {
            Self::Auto => cores >= 4,
            Self::One => false,
            Self::Two => true,
        }
    }
}

/// Creating, reading and writing a configuration.
impl ClusterConfig {
    /// Default of [`spin_us`](Self::spin_us).
    pub const SPIN_US_DEFAULT: u64 = 20;

    /// Returns a configuration of `nodes` nodes on this machine. It works with either [`FanOut`].
    ///
    /// # Panics
    /// If `ports` has ports for fewer nodes.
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

    /// Reads and validates a file.
    ///
    /// If the file has a top-level `[hovercraft]` table, that table is the configuration and the
    /// rest is ignored. So an application can keep its own settings in the same file.
    ///
    /// # Errors
    /// The file cannot be read, another user can change it, or [`ClusterConfig::parse`] fails.
    pub fn load(path: impl AsRef<Path>) -> Result<Self, ConfigError> {
        let path = path.as_ref();
        let in_file = |error| {
            Problem::InFile {
                path: path.to_owned(),
                error,
            }
            .into()
        };
        let text = crate::trusted::read_to_string(path).map_err(|source| {
            source.downcast().map_or_else(
                |source| Problem::Unreadable {
                    path: path.to_owned(),
                    source,
                },
                Problem::Untrusted,
            )
        })?;
        Self::parse(&text).map_err(in_file)
    }

    /// Reads and validates a file, as [`load`](Self::load). Waits until the host name of `node` has
    /// a usable address, because name servers follow a new container with a delay.
    ///
    /// # Errors
    /// As for [`load`](Self::load), after `timeout` if the reason is a host name.
    #[expect(
        clippy::disallowed_methods,
        reason = "no event tells that a name server knows a name"
    )]
    pub fn load_for_node(
        path: impl AsRef<Path>,
        node: NodeId,
        timeout: Duration,
    ) -> Result<Self, ConfigError> {
        let path = path.as_ref();
        let clock = Clock::new();
        let end = clock.now() + timeout;
        let mut has_told = false;
        let load =
            || Self::load(path).and_then(|config| config.check_own_name(node).map(|()| config));
        loop {
            let error = match resolver::within(end.since(clock.now()).max(LOOK_UP_TIMEOUT), load) {
                Ok(config) => return Ok(config),
                Err(error) => error,
            };
            if error.kind() != ConfigErrorKind::LookUp || clock.now() >= end {
                return Err(error);
            }
            if !std::mem::replace(&mut has_told, true) {
                tracing::warn!("{error}; trying again for {} s", timeout.as_secs());
            }
            std::thread::sleep(LOOK_UP_AGAIN);
        }
    }

    /// Checks that the host name of `node` has resolved to an address with which the node can
    /// start.
    #[doc(hidden)]
    pub fn check_own_name(&self, node: NodeId) -> Result<(), ConfigError> {
        if self.names.discovery.is_some() && self.names.nodes.is_empty() {
            return Err(Problem::NoIds.into());
        }
        let (Some(entry), Some(names)) = (self.entry(node), self.names.of_node(node)) else {
            return Ok(());
        };
        if let Some(name) = entry.addresses().all().find_map(|at| self.names.behind(at)) {
            return Err(unknown(name));
        }
        let ip = entry.peers.ip();
        let why = if ip.is_loopback() && self.remote_nodes().next().is_some() {
            "where other machines cannot reach this node; correct /etc/hosts"
        } else if entry.listen.is_none() && !host::is_local(ip) {
            "which this machine does not have; correct the name, or set `listen`"
        } else {
            return Ok(());
        };
        Err(Problem::LookUp(format!("`{}` has the address {ip}, {why}", names.peers)).into())
    }

    /// The host names that could not be resolved when the configuration file was read.
    fn unknown_names(&self) -> impl Iterator<Item = &str> {
        let of_nodes = self.nodes.iter().filter_map(|entry| {
            [entry.requests, entry.peers]
                .into_iter()
                .find_map(|at| self.names.behind(at))
        });
        of_nodes.chain(
            self.forwarders()
                .into_iter()
                .chain(self.aggregator())
                .filter_map(|at| self.names.behind(at)),
        )
    }

    /// Converts IPv4 multicast group addresses, such as the defaults, to IPv6 if all nodes use only
    /// IPv6. Each new address is in ff15::/16, with the IPv4 address as its low 32 bits.
    fn match_groups_to_nodes(&mut self) {
        if self.nodes.iter().all(|entry| entry.peers.ip().is_ipv6()) {
            for group in [&mut self.request_group, &mut self.peer_group] {
                if let Some(ip) = group.ipv4().filter(|ip| ip.is_multicast()) {
                    *group = Address::v6(
                        (0xff15 << 112 | u128::from(ip.to_bits())).into(),
                        group.port(),
                    );
                }
            }
        }
    }

    /// Parses and validates TOML, or its top-level `[hovercraft]` table if it has one. Looks up
    /// host names in addresses, for at most 12 s.
    ///
    /// # Errors
    /// The first syntax error, unknown key or invalid value.
    pub fn parse(text: &str) -> Result<Self, ConfigError> {
        File::parse(text)?.try_into()
    }

    fn check_and_look_up(file: &File) -> Result<Self, ConfigError> {
        let schema = Self::schema();
        file.check_keys(&schema)?;
        let misplaced_keys = file.misplaced_keys(&schema);
        for warning in &misplaced_keys {
            tracing::warn!("{warning}");
        }

        let names = Names::of_file(file.table());
        names.prepare();
        let mut config = file.read::<Unchecked>()?.into_section();
        config.names = names;
        config.misplaced_keys = misplaced_keys;
        if let Some(name) = &config.names.discovery {
            (config.nodes, config.names.nodes) =
                discovery::nodes(name, config.initial_nodes, &config.names)
                    .map_err(Problem::LookUp)?;
        }
        config.match_groups_to_nodes();
        let valid = config.find_problem();
        // A placeholder looks like another machine, which would hide a misspelt name behind a
        // missing key.
        let is_lost = matches!(valid, Err(Problem::NoKey { .. }))
            || config
                .nodes
                .iter()
                .all(|entry| host::is_placeholder(entry.requests));
        if let Some(name) = config.unknown_names().next().filter(|_| is_lost) {
            return Err(unknown(name));
        }
        valid?;
        Ok(config)
    }

    /// Returns the configuration as TOML that [`ClusterConfig::parse`] accepts. The text explains
    /// the common fields, and has the others only if they differ from their defaults.
    ///
    /// # Panics
    /// If a path is not UTF-8, or a number exceeds the range of TOML. [`ClusterConfig::validate`]
    /// rejects such numbers.
    pub fn to_toml(&self) -> String {
        let value = |config: &Self| {
            Value::try_from(config).expect("a valid configuration can be written as TOML")
        };
        let file = value(self);
        let mut defaults = value(&Self::default());
        // The file states the addresses of all processes, also those that are the default.
        if let Value::Table(defaults) = &mut defaults {
            defaults.retain(|name, _| {
                name != "nodes" && (name != "aggregator" || self.aggregator().is_none())
            });
        }
        let mut text = "# The same file for all nodes and clients. configuration.md lists further \
                        keys.\n\n"
            .to_owned();
        text.extend(
            self.sections()
                .iter()
                .map(|section| section.write(&file, &defaults)),
        );
        text
    }

    /// Describes the tables that this configuration has, in the order of a written file.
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
        let node = |(index, entry): (usize, &NodeEntry)| {
            Section::element("nodes", index, NodeSection::from(*entry).fields())
        };
        tables
            .chain(self.nodes.iter().enumerate().map(node))
            .collect()
    }

    /// Describes every TOML table that a configuration file can have, with `[[nodes]]` only once.
    pub(super) fn schema() -> Vec<Section> {
        let gateway = Some(GatewaySection::default());
        let router = Some(RouterSection::default());
        Self {
            gateway,
            router,
            ..Self::local(1, &LocalPorts::default())
        }
        .sections()
    }
}

#[doc(hidden)]
impl TryFrom<File> for ClusterConfig {
    type Error = ConfigError;

    fn try_from(file: File) -> Result<Self, ConfigError> {
        resolver::within(LOOK_UP_TIMEOUT, || Self::check_and_look_up(&file))
    }
}

/// Checks, and warnings about valid but unusual configurations.
impl ClusterConfig {
    /// Checks everything that can be checked without opening a socket.
    ///
    /// # Errors
    /// The first problem found.
    pub fn validate(&self) -> Result<(), ConfigError> {
        Ok(self.find_problem()?)
    }

    fn find_problem(&self) -> Result<(), Problem> {
        self.sections().iter().try_for_each(Section::check_ranges)?;
        self.validate_datapath()?;
        self.validate_durability()?;
        self.validate_nodes()?;
        self.validate_addresses()?;
        self.validate_families()?;
        self.validate_exposure()
    }

    /// Returns warnings about settings that are permitted but probably not intended. Each is a
    /// sentence for the person who starts the cluster.
    pub fn warnings(&self) -> Vec<String> {
        let unknown = |name| {
            format!(
                "cannot look up the host name in `{name}`; that process counts as down until it \
                 has an address"
            )
        };
        let mut warnings = self.misplaced_keys.clone();
        warnings.extend(self.unknown_names().map(unknown));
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
                "`nodes` lists a single node, so nothing is replicated and the group survives no \
                 failure; list three nodes, or choose mode = \"unreplicated\", which is faster"
                    .to_owned(),
            );
        }
        if self.insecure {
            warnings.push(
                "insecure = true: nothing is authenticated or encrypted, so every process that \
                 can reach these ports can read and change everything; remove it unless you \
                 measure"
                    .to_owned(),
            );
        }
        if self.faults.any() {
            warnings.push(format!(
                "[faults] makes every node lose {} % and duplicate {} % of its datagrams on \
                 purpose; remove the section to stop this",
                self.faults.loss * 100.0,
                self.faults.duplicate * 100.0,
            ));
        }
        warnings.extend(self.memory_warning());
        warnings
    }

    /// Returns a warning if the cluster spans several machines and keeps its data only in memory,
    /// unless the configuration sets `durability` explicitly.
    #[doc(hidden)]
    pub fn memory_warning(&self) -> Option<String> {
        let mut hosts = self
            .nodes
            .iter()
            .map(|entry| entry.peers.ip())
            .filter(|ip| !ip.is_loopback());
        let is_spread = self.names.discovery.is_some()
            || hosts
                .next()
                .is_some_and(|first| hosts.any(|ip| ip != first));
        self.memory_advice().filter(|_| is_spread)
    }

    /// Returns the advice to set `data_dir` if the cluster keeps its data only in memory, unless
    /// the configuration sets `durability` explicitly.
    #[doc(hidden)]
    pub fn memory_advice(&self) -> Option<String> {
        (self.durability.is_none() && self.data_dir.is_none()).then(|| {
            "this cluster keeps its data only in memory, and loses it if a majority of the nodes \
             stops; set `data_dir` to keep it, or durability = \"memory\" to accept that"
                .to_owned()
        })
    }

    fn validate_datapath(&self) -> Result<(), Problem> {
        self.validate_datapath_key("datapath", &self.datapath)?;
        if let Some(name) = &self.client.datapath {
            self.validate_datapath_key("client.datapath", name)?;
        }

        let is_built_in = Provider::BUILT_IN.contains(&self.datapath.as_str());
        let needs_raw_socket = self
            .router
            .as_ref()
            .is_some_and(|router| !router.servers.is_empty());
        if needs_raw_socket && !is_built_in {
            Err(Problem::RouterServersDatapath)
        } else {
            Ok(())
        }
    }

    fn validate_datapath_key(&self, key: &'static str, name: &str) -> Result<(), Problem> {
        if !Provider::is_bypassing(name) {
            // `auto` always exists. Resolving it would probe system calls, which the start does
            // anyway.
            if name != Provider::AUTO {
                Provider::named(name)?;
            }
            return Ok(());
        }

        // The binary need not have this datapath, because most readers of the file do not use it.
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

    fn validate_addresses(&self) -> Result<(), Problem> {
        let mut used: BTreeMap<Address, String> = BTreeMap::new();
        let mut claim = |address: Address, field: String| match used.insert(address, field.clone())
        {
            None => Ok(()),
            Some(first) => Err(Problem::DuplicateAddress {
                address,
                first,
                second: field,
            }),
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
                claim(address, field)?;
            }
        }
        if let Some(address) = self.aggregator() {
            let field = "aggregator.address";
            check_host(field, address)?;
            claim(address, field.to_owned())?;
            let elsewhere = self
                .nodes
                .iter()
                .find(|entry| !entry.peers.ip().is_loopback());
            if let Some(entry) = elsewhere.filter(|_| address.ip().is_loopback()) {
                return Err(Problem::AggregatorOnLoopback {
                    address,
                    peers: entry.peers,
                });
            }
        }
        let gateway = self
            .gateway
            .map(|gateway| ("gateway.address", gateway.address));
        let router = self
            .router
            .as_ref()
            .map(|router| ("router.address", router.address));
        for (field, address) in gateway.into_iter().chain(router) {
            check_host(field, address)?;
            claim(address, field.to_owned())?;
        }
        let servers = self
            .router
            .as_ref()
            .map_or(&[][..], |router| &router.servers);
        for (index, server) in servers.iter().enumerate() {
            let field = format!("router.servers[{index}]");
            check_host(&field, *server)?;
            if let Some(first) = servers[..index].iter().position(|other| other == server) {
                let first = format!("router.servers[{first}]");
                return Err(Problem::DuplicateAddress {
                    address: *server,
                    first,
                    second: field,
                });
            }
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
                claim(address, field.to_owned())?;
            }
        }
        Ok(())
    }

    fn validate_families(&self) -> Result<(), Problem> {
        for (index, entry) in self.nodes.iter().enumerate() {
            let can_use = |own: Address, other: Address| {
                let own = entry.local(own);
                host::is_placeholder(own)
                    || host::is_placeholder(other)
                    || own.ipv6().is_unspecified()
                    || own.ip().is_ipv4() == other.ip().is_ipv4()
            };
            let peers = self
                .nodes
                .iter()
                .map(|other| other.peers)
                .chain(self.aggregator())
                .map(|at| (entry.peers, at));
            let requests = self
                .forwarders()
                .into_iter()
                .chain([entry.requests])
                .map(|at| (entry.requests, at));
            if let Some((_, address)) = peers
                .chain(requests)
                .find(|(own, other)| !can_use(*own, *other))
            {
                return Err(Problem::OtherFamily { index, address });
            }
        }
        let raw = self
            .router
            .iter()
            .filter(|router| !router.servers.is_empty());
        let ipv6 = raw
            .flat_map(|router| router.servers.iter().chain([&router.address]))
            .find(|at| at.ip().is_ipv6());
        ipv6.map_or(Ok(()), |address| Err(Problem::RouterServersIpv6(*address)))
    }

    fn validate_exposure(&self) -> Result<(), Problem> {
        if self.insecure {
            return if self.key_file.is_some() {
                Err(Problem::InsecureWithKey)
            } else {
                Ok(())
            };
        }
        if self
            .router
            .as_ref()
            .is_some_and(|router| !router.servers.is_empty())
        {
            return Err(Problem::RouterServersSealed);
        }
        match self.exposed().filter(|_| self.key_file.is_none()) {
            Some(exposed) => Err(Problem::NoKey { exposed }),
            None => Ok(()),
        }
    }

    /// Describes, for an error message, the first address that other machines can reach, or else a
    /// multicast interface that leads to them.
    fn exposed(&self) -> Option<String> {
        let of_nodes = self.nodes.iter().enumerate().flat_map(|(index, entry)| {
            let addresses = [
                ("peers", Some(entry.peers)),
                ("requests", Some(entry.requests)),
                ("group_requests", entry.group_requests),
                ("listen", entry.listen),
            ];
            addresses.into_iter().filter_map(move |(name, address)| {
                Some((format!("nodes[{index}].{name}"), address?))
            })
        });
        let of_roles = [
            ("aggregator.address", self.aggregator()),
            (
                "gateway.address",
                self.gateway.map(|gateway| gateway.address),
            ),
            (
                "router.address",
                self.router.as_ref().map(|router| router.address),
            ),
        ];
        let of_roles = of_roles
            .into_iter()
            .filter_map(|(field, address)| Some((field.to_owned(), address?)));
        let exposed = of_nodes
            .chain(of_roles)
            .find(|(_, address)| !address.ip().is_loopback());
        match exposed {
            Some((field, address)) => Some(format!("{field} is {address}, outside this machine")),
            None => self.leaves_this_machine().then(|| {
                format!(
                    "interface = \"{}\" carries multicast outside this machine",
                    self.interface
                )
            }),
        }
    }
}

/// Nodes, directories and the destinations of datagrams.
impl ClusterConfig {
    /// Largest internal datagram between machines, in bytes of UDP payload: the most that fits into
    /// an Ethernet frame.
    pub const PACKET_MAX_NETWORK: usize = 1472;
    /// Largest internal datagram on one machine, in bytes of UDP payload.
    pub const PACKET_MAX_LOOPBACK: usize = 16 << 10;

    /// Returns the entry of `node`.
    pub fn entry(&self, node: NodeId) -> Option<&NodeEntry> {
        self.nodes.iter().find(|entry| entry.node() == node)
    }

    /// Returns the error for a node that the configuration does not list.
    #[doc(hidden)]
    pub fn no_such_node(&self, node: NodeId) -> ConfigError {
        Problem::NoSuchNode {
            node: node.0,
            known: self.nodes.iter().map(|entry| entry.id).collect(),
        }
        .into()
    }

    /// The durability in effect: the setting `durability` if present, else `sync` with a `data_dir`
    /// and `memory` without one.
    pub fn durability(&self) -> Durability {
        self.durability.unwrap_or(if self.data_dir.is_some() {
            Durability::Sync
        } else {
            Durability::Memory
        })
    }

    /// Returns the directory in which a cluster without disk storage keeps its key file by default.
    /// That is the setting `runtime_dir`, if present. Otherwise it is a subdirectory of the
    /// system's temporary directory, named after the user id and the replication group.
    pub fn runtime_dir(&self) -> PathBuf {
        self.runtime_dir.clone().unwrap_or_else(|| {
            std::env::temp_dir()
                .join(format!("hovercraft-{}", own_uid()))
                .join(format!("group-{}", self.group))
        })
    }

    /// Where the processes of this configuration find their key: the file `key_file`, or `key` in
    /// the data directory of a durable cluster, or `key` in the runtime directory. With `insecure`
    /// there is no key.
    #[doc(hidden)]
    pub fn key_source(&self) -> KeySource {
        if self.insecure {
            return KeySource::Insecure;
        }
        match (
            &self.key_file,
            self.data_dir
                .as_ref()
                .filter(|_| self.durability() != Durability::Memory),
        ) {
            (Some(path), _) => KeySource::File(path.clone()),
            // The log refers to the key, so both have to survive the same failures.
            (None, Some(data_dir)) => KeySource::Own(data_dir.join(KEY_NAME)),
            (None, None) => KeySource::Own(self.runtime_dir().join(KEY_NAME)),
        }
    }

    /// Directory for the data of `node`: `node-<id>` in `data_dir`.
    ///
    /// # Errors
    /// If `data_dir` is not set.
    pub fn node_dir(&self, node: NodeId) -> Result<PathBuf, ConfigError> {
        let data_dir = self
            .data_dir
            .as_ref()
            .ok_or(Problem::NoDataDir(self.durability().name()))?;
        Ok(data_dir.join(format!("node-{}", node.0)))
    }

    /// Destination of client requests for all nodes.
    #[doc(hidden)]
    pub fn request_fan_out(&self) -> Group {
        self.group_at(self.request_group, |entry| {
            entry.group_requests.or(Some(entry.requests))
        })
    }

    /// Destination of messages that nodes send to all nodes.
    #[doc(hidden)]
    pub fn peer_fan_out(&self) -> Group {
        self.group_at(self.peer_group, |entry| Some(entry.peers))
    }

    /// Address of the aggregator, or `None` if the mode has none.
    #[doc(hidden)]
    pub fn aggregator(&self) -> Option<Address> {
        (self.mode == Mode::HovercraftPlusPlus).then_some(self.aggregator.address)
    }

    /// Address of the gateway or router to which clients send instead of to the nodes.
    #[doc(hidden)]
    pub fn frontend(&self) -> Option<Address> {
        self.gateway
            .map(|gateway| gateway.address)
            .or(self.router.as_ref().map(|router| router.address))
    }

    /// Addresses of the gateway and the router, if configured. Nodes trust the client address in a
    /// request that these forward, and send them feedback about answered requests.
    #[doc(hidden)]
    pub fn forwarders(&self) -> Vec<Address> {
        let gateway = self.gateway.map(|gateway| gateway.address);
        let router = self.router.as_ref().map(|router| router.address);
        gateway.into_iter().chain(router).collect()
    }

    /// Checks that this host supports the configured `fan_out`, by sending a probe if it is
    /// multicast.
    ///
    /// # Errors
    /// Why multicast does not work here, and what to do about it.
    #[doc(hidden)]
    pub fn fan_out_works(&self) -> Result<(), hovercraft_multicast::fan_out::ProbeError> {
        match self.fan_out {
            FanOut::Auto => hovercraft_multicast::fan_out::probe(
                &self.request_fan_out(),
                hovercraft_multicast::fan_out::PROBE_TIMEOUT,
            ),
            FanOut::Unicast => Ok(()),
        }
    }

    /// Largest internal datagram, in bytes of UDP payload.
    pub fn packet_max(&self) -> usize {
        let default = if self.leaves_this_machine() {
            Self::PACKET_MAX_NETWORK
        } else {
            Self::PACKET_MAX_LOOPBACK
        };
        self.limits.packet_max.unwrap_or(default)
    }

    /// Whether internal messages cross a network that other machines can reach.
    #[doc(hidden)]
    pub fn leaves_this_machine(&self) -> bool {
        let peers = self.nodes.iter().any(|entry| {
            !entry.peers.ip().is_loopback()
                || entry
                    .listen
                    .is_some_and(|listen| !listen.ip().is_loopback())
        });
        let group = self.fan_out == FanOut::Auto
            && match self.interface() {
                Interface::Loopback => false,
                Interface::Toward(_) => true,
                Interface::Address(address) => !address.is_loopback(),
                // An interface that does not exist exposes nothing; no node starts with it.
                named @ Interface::Named(_) => {
                    named.resolve().is_ok_and(|interface| !interface.loopback)
                }
            };
        let aggregator = self
            .aggregator()
            .is_some_and(|address| !address.ip().is_loopback());
        peers || group || aggregator
    }

    /// Largest datagram between clients and nodes, in bytes of UDP payload. A client's first
    /// request cannot wait for a probe of the path MTU. So between machines, the limit is a size
    /// that fits through every tunnel.
    fn client_packet_max(&self) -> usize {
        let ceiling = if self.leaves_this_machine() {
            BASE_PACKET_MAX
        } else {
            HEADER_LEN + PAYLOAD_MAX
        };
        let routes = self.remote_nodes().filter_map(|at| Route::to(at).ok());
        routes
            .map(|route| route.packet_max.max(512))
            .fold(ceiling.min(self.packet_max()), usize::min)
    }

    /// The known addresses of nodes that are not on loopback.
    fn remote_nodes(&self) -> impl Iterator<Item = Address> {
        self.nodes
            .iter()
            .map(|entry| entry.peers)
            .filter(|at| !at.ip().is_loopback() && !host::is_placeholder(*at))
    }

    fn interface(&self) -> Interface {
        if self.interface == "auto" {
            return self
                .remote_nodes()
                .next()
                .map_or(Interface::Loopback, Interface::Toward);
        }
        self.interface
            .parse()
            .unwrap_or_else(|never| match never {})
    }

    fn group_at(&self, address: Address, member: impl Fn(&NodeEntry) -> Option<Address>) -> Group {
        match self.fan_out {
            FanOut::Auto => Group::Multicast {
                address,
                interface: self.interface(),
            },
            FanOut::Unicast => Group::Unicast {
                members: self.nodes.iter().filter_map(member).collect(),
            },
        }
    }
}

/// The datapath of nodes and network roles.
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
            || self.interface_at(advertised.first().copied()),
            advertised,
        )
    }

    /// With `auto` the process's own address decides, because only datagrams for the addresses of
    /// the interface bypass the kernel. Behind NAT no interface has it.
    fn interface_at(&self, own: Option<Address>) -> Interface {
        if self.interface == "auto"
            && let Some(own) = own.map(|own| Interface::Address(own.ip()))
            && own.resolve().map_or_else(
                |error| matches!(error, InterfaceError::Down { .. }),
                |found| !found.loopback,
            )
        {
            return own;
        }
        self.interface()
    }
}

/// Methods that derive the configurations of nodes, clients, gateway, router and aggregator from
/// the cluster's configuration.
impl ClusterConfig {
    /// Initial members of the group: all nodes without `join = true`.
    #[doc(hidden)]
    pub fn first_membership(&self) -> Membership {
        let first = self.nodes.iter().filter(|entry| !entry.join);
        Membership::of_voters(first.map(|entry| (entry.member(), entry.addresses())))
    }

    /// Returns the configuration of the protocol state machine for the member `me`.
    ///
    /// `boot_id` is a random id of the member's copy of the data: one per data directory, or one
    /// per process if nothing is stored. `membership` is the membership at the start of the
    /// member's log.
    #[doc(hidden)]
    pub fn node_config(&self, me: MemberId, boot_id: u64, membership: Membership) -> NodeConfig {
        // Behind a router, each node is a group of its own.
        let alone = self.mode == Mode::Unreplicated && self.router.is_some();
        let addresses = alone
            .then(|| membership.get(me).map(|member| member.addresses))
            .flatten();
        let membership = addresses.map_or(membership, |addresses| {
            Membership::of_voters([(me, addresses)])
        });
        NodeConfig {
            group: GroupId(self.group),
            boot_id,
            addresses: self.entry(me.node()).map(NodeEntry::addresses),
            accept_changed_replies: self
                .entry(me.node())
                .and_then(|entry| entry.accept_changed_replies),
            forwarders: self.forwarders(),
            registers: self.router.is_some(),
            mode: self.mode,
            durable: self.durability() != Durability::Memory,
            settings: self.settings(),
            // Clients of a router have no sessions.
            sessionless_clients: self.sessionless_clients || self.router.is_some(),
            seed: boot_id,
            aggregator: self.aggregator(),
            unicast: self.fan_out == FanOut::Unicast,
            timing: self.timing.timing(),
            limits: self.limits.limits(
                self.packet_max() - self.seal_len(),
                self.durability() != Durability::Memory,
            ),
            replier_choice: self.replier_choice,
            ..NodeConfig::new(me, membership)
        }
    }

    /// Configuration of a node's applier, which executes committed entries and sends the replies.
    #[doc(hidden)]
    pub fn applier_config(&self, node: NodeId) -> ApplierConfig {
        ApplierConfig {
            packet_max: self.client_packet_max(),
            response_bytes_max: self
                .limits
                .response_bytes_max(self.durability() != Durability::Memory),
            forwarders: self.forwarders(),
            settings: self.settings(),
            ..ApplierConfig::new(node)
        }
    }

    /// Bytes that encryption and authentication add to each datagram; 0 with `insecure`.
    #[doc(hidden)]
    pub fn seal_len(&self) -> usize {
        if self.insecure {
            0
        } else {
            r2p2::wire::SEAL_LEN
        }
    }

    /// Returns the initial replicated settings of a new cluster, such as its session and size
    /// limits.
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
            seed: u64::from(self.group).rotate_left(32),
            timeline: Timeline::default().with_lease_wait_s(self.timing.lease_wait_s),
            ..Settings::default()
        }
    }

    /// Options with which a client connects to this group.
    pub fn client_options(&self) -> ClientOptions {
        ClientOptions {
            service: None,
            interface: hovercraft_core::service::ClientHello::default(),
            group_id: self.group,
            nodes: self
                .nodes
                .iter()
                .map(|entry| (entry.node(), entry.requests))
                .collect(),
            group: match self.frontend() {
                Some(frontend) => Group::Unicast {
                    members: vec![frontend],
                },
                None => self.request_fan_out(),
            },
            frontend: match (&self.gateway, &self.router) {
                (Some(_), _) => Frontend::Gateway,
                (None, Some(_)) => Frontend::Router,
                (None, None) => Frontend::Nodes,
            },
            ttl: self.ttl,
            names: self.names.clone(),
            packet_max: self.client_packet_max(),
            mode: self.mode,
            direct_reads: self.client.direct_reads,
            bundles: true,
            trace_one_in: self.telemetry.trace_one_in,
            timeout: Duration::from_millis(self.client.operation_timeout_ms),
            session_expiry: None,
            acts_for: ActsFor::Itself,
            outstanding_max: ClientConfig::default().outstanding_max,
            request_max: self.limits.request_max,
            reply_max: self.limits.reply_max,
            datapath: self
                .client
                .datapath
                .as_deref()
                .unwrap_or_else(|| without_bypass(&self.datapath))
                .to_owned(),
            network_interface: match self.frontend() {
                Some(frontend) if self.interface == "auto" => Interface::Toward(frontend),
                _ => self.interface(),
            },
            spin: self.spin(),
            keys: self.key_source(),
            keeps_session: true,
            seed: None,
        }
    }

    /// Description of this group for an aggregator.
    ///
    /// The aggregator must also receive the messages that nodes send to all nodes
    /// ([`ClusterConfig::peer_fan_out`]). Without multicast, the nodes send it a copy of them.
    #[doc(hidden)]
    pub fn aggregated_group(&self) -> aggregator::GroupConfig {
        aggregator::GroupConfig {
            group: GroupId(self.group),
            nodes: self.nodes.iter().map(|entry| entry.peers).collect(),
            multicast: (self.fan_out == FanOut::Auto).then_some(self.peer_group),
        }
    }

    /// Returns the configuration of the gateway, the proxy that admits client requests to the
    /// cluster. `None` if the cluster has no gateway.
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

    /// Configuration of the router core, or `None` without a router.
    #[doc(hidden)]
    pub fn router_config(&self) -> Option<RouterConfig> {
        let section = self.router.as_ref()?;
        let default = RouterConfig::default();
        Some(RouterConfig {
            choice: section.choice,
            servers: section.servers.clone(),
            bound: section.bound,
            permitted: Some(self.nodes.iter().map(|entry| entry.requests).collect()),
            silence: self.timing.stretch(default.silence),
            waiting_age_max: self.timing.stretch(default.waiting_age_max),
            ..default
        })
    }

    /// Time for which idle threads poll for work before they block.
    #[doc(hidden)]
    pub fn spin(&self) -> Duration {
        Duration::from_micros(self.spin_us)
    }
}

/// Checks that `address` can be the address of a socket on one host.
fn check_host(field: &str, address: Address) -> Result<(), Problem> {
    let ip = address.ip();
    let why = if address.port() == 0 {
        "but others cannot send to port 0"
    } else if ip.is_multicast() {
        "a multicast address"
    } else if !address.is_host() {
        "which is not the address of one host; write the address at which others reach the node, \
         and for the address of its sockets `listen = \"0.0.0.0\"`"
    } else {
        return Ok(());
    };
    Err(Problem::NotAHost {
        field: field.to_owned(),
        address,
        why,
    })
}

/// Returns the error for a host name without an address.
fn unknown(name: &str) -> ConfigError {
    // The resolver remembers its reply while a file is read.
    let why = host::look_up(name)
        .err()
        .unwrap_or_else(|| format!("cannot look up the host name in `{name}`"));
    Problem::LookUp(format!("{why}; check it with `getent hosts`")).into()
}
