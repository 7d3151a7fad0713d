//! The cluster and the load of a run, drawn from the seed except for given values.

use std::net::Ipv4Addr;
use std::path::Path;

use hovercraft_config::{ClusterConfig, Durability, FanOut, GatewaySection, LocalPorts, NodeEntry};
use hovercraft_core::Mode;
use r2p2::Address;
use r2p2_udp::Provider;
use rand::Rng;
use simulator::streams::stream;

/// Name of the key file in the directory of a run.
pub(super) const KEY_NAME: &str = "cluster.key";

/// Number of nodes that are not members at first. They join and leave during the run.
pub const SPARES: u16 = 2;

/// Port for requests to a single node. The next two ports are for requests to the group and for
/// peers.
const PORT: u16 = 7400;

/// Name of the interface in every namespace, and of the bridge where the operator is.
pub const INTERFACE: &str = "eth0";

/// Name of the datapath that bypasses the kernel. Its crate is empty on other systems than Linux.
pub const XDP: &str = "xdp";

/// The network between the hosts.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
pub enum Network {
    /// A bridge that carries multicast.
    Bridge,
    /// A bridge that drops multicast.
    NoMulticast,
    /// A bridge, and the clients in another network behind a router with NAT.
    Nat,
    /// VXLAN tunnels to a bridge, with an MTU of 1450 bytes.
    Vxlan,
}

impl Network {
    /// Name of the port of the bridge that leads to this host.
    pub fn port(self, host: Host) -> String {
        match (self, host) {
            (Self::Nat, Host::Clients) => "v-nat".to_owned(),
            _ => format!("v-{}", host.name()),
        }
    }

    /// Whether processes with these datapaths can use this network. A VXLAN device has no native
    /// XDP.
    pub fn supports(self, datapaths: Datapaths) -> bool {
        self != Self::Vxlan || !datapaths.has_xdp()
    }
}

/// The datapaths of the processes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
pub enum Datapaths {
    /// All have the datapath `linux`.
    Linux,
    /// Nodes with an even id and the gateway have `portable`, and all others `linux`.
    Mixed,
    /// All have `portable`.
    Portable,
    /// Nodes, aggregator and gateway have `xdp`, and the clients `linux`. It needs root.
    Xdp,
    /// Nodes with an odd id and the aggregator have `xdp`, and all others `linux`. It needs root.
    MixedXdp,
}

impl Datapaths {
    /// Whether any process has the `xdp` datapath. No seed chooses that, because it needs root.
    pub fn has_xdp(self) -> bool {
        matches!(self, Self::Xdp | Self::MixedXdp)
    }
}

/// A cluster and its load.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Setup {
    /// Seed of the run.
    pub seed: u64,
    /// Initial number of members.
    pub nodes: u16,
    /// Replication mode.
    pub mode: Mode,
    /// IP multicast, or one copy per receiver.
    pub fan_out: FanOut,
    /// The network between the hosts.
    pub network: Network,
    /// The datapaths of the processes.
    pub datapaths: Datapaths,
    /// Whether clients use a gateway.
    pub gateway: bool,
    /// Durability of acknowledged writes, which also limits how many nodes may be killed.
    pub durability: Durability,
    /// Whether nodes have two threads. Then the network thread never waits for the apply thread.
    pub two_threads: bool,
    /// Whether each read goes to a single node.
    pub direct_reads: bool,
    /// Number of clients.
    pub clients: u64,
    /// Operations in flight per client.
    pub in_flight: usize,
    /// Log entries that a node keeps for slow followers. The values are small, so that some
    /// followers need a snapshot.
    pub log_entries: usize,
    /// Growth of the log after which a node takes a snapshot, in bytes.
    pub snapshot_bytes: usize,
}

/// Values given on the command line. All others are drawn from the seed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[expect(missing_docs, reason = "the same as in `Setup`")]
pub struct Overrides {
    pub nodes: Option<u16>,
    pub mode: Option<Mode>,
    pub fan_out: Option<FanOut>,
    pub network: Option<Network>,
    pub datapaths: Option<Datapaths>,
    pub gateway: Option<bool>,
    pub durability: Option<Durability>,
    pub clients: Option<u64>,
    pub in_flight: Option<usize>,
}

impl Setup {
    /// Draws the run of this seed. A given value does not change any of the drawn ones, except that
    /// a bridge replaces a drawn network that does not [support](Network::supports) the datapaths.
    pub fn draw(seed: u64, overrides: Overrides) -> Self {
        let of = |name| stream(seed, name, 0);
        let one_of = |name, count| of(name).random_range(0..count);
        let network = [
            Network::Bridge,
            Network::Bridge,
            Network::NoMulticast,
            Network::Nat,
            Network::Vxlan,
        ][one_of("network", 5)];
        let datapaths = overrides.datapaths.unwrap_or(
            [
                Datapaths::Linux,
                Datapaths::Linux,
                Datapaths::Mixed,
                Datapaths::Portable,
            ][one_of("datapaths", 4)],
        );
        Self {
            seed,
            nodes: overrides.nodes.unwrap_or([3, 3, 5][one_of("nodes", 3)]),
            mode: overrides.mode.unwrap_or(
                [
                    Mode::Hovercraft,
                    Mode::HovercraftPlusPlus,
                    Mode::HovercraftPlusPlus,
                    Mode::Raft,
                ][one_of("mode", 4)],
            ),
            fan_out: overrides
                .fan_out
                .unwrap_or([FanOut::Auto, FanOut::Unicast][one_of("fan-out", 2)]),
            network: overrides.network.unwrap_or(if network.supports(datapaths) {
                network
            } else {
                Network::Bridge
            }),
            datapaths,
            gateway: overrides
                .gateway
                .unwrap_or_else(|| of("gateway").random_ratio(1, 3)),
            durability: overrides.durability.unwrap_or(
                [Durability::Memory, Durability::Os, Durability::Sync][one_of("durability", 3)],
            ),
            two_threads: of("threads").random(),
            direct_reads: of("direct-reads").random(),
            clients: overrides
                .clients
                .unwrap_or_else(|| of("clients").random_range(3..=6)),
            in_flight: overrides
                .in_flight
                .unwrap_or([1, 4, 16][one_of("in-flight", 3)]),
            log_entries: [4096, 8192, 65_536][one_of("log", 3)],
            snapshot_bytes: [500_000, 2_000_000, 16 << 20][one_of("snapshot", 3)],
        }
    }

    /// Ids of all nodes, including spare ones.
    pub fn ids(&self) -> std::ops::RangeInclusive<u16> {
        1..=self.nodes + SPARES
    }

    /// Processes between clients and nodes.
    pub fn roles(&self) -> Vec<Host> {
        let aggregator = (self.mode == Mode::HovercraftPlusPlus).then_some(Host::Aggregator);
        aggregator
            .into_iter()
            .chain(self.gateway.then_some(Host::Gateway))
            .collect()
    }

    /// All hosts with a network namespace.
    pub fn hosts(&self) -> Vec<Host> {
        self.ids()
            .map(Host::Node)
            .chain(self.roles())
            .chain([Host::Clients])
            .collect()
    }

    /// Name of the datapath of the process on this host.
    pub fn datapath(&self, host: Host) -> &'static str {
        match (self.datapaths, host) {
            (Datapaths::Portable, _) | (Datapaths::Mixed, Host::Gateway) => Provider::PORTABLE,
            (Datapaths::Mixed, Host::Node(id)) if id % 2 == 0 => Provider::PORTABLE,
            (Datapaths::Xdp, Host::Node(_) | Host::Aggregator | Host::Gateway) => XDP,
            (Datapaths::MixedXdp, Host::Node(id)) if id % 2 == 1 => XDP,
            (Datapaths::MixedXdp, Host::Aggregator) => XDP,
            _ => Provider::LINUX,
        }
    }

    /// Whether this node is a spare one, which may join later.
    pub fn is_spare(&self, id: u16) -> bool {
        id > self.nodes
    }

    /// Configuration of the clients, from which that of other processes differs only in its
    /// datapath. Key and data are kept in `directory`.
    ///
    /// # Panics
    /// If the configuration is invalid.
    pub fn config(&self, directory: &Path) -> ClusterConfig {
        let mut config = ClusterConfig::local(usize::from(self.nodes), &LocalPorts::default());
        config.nodes = self.ids().map(|id| self.entry(id)).collect();
        config.mode = self.mode;
        self.datapath(Host::Clients)
            .clone_into(&mut config.datapath);
        config.fan_out = self.fan_out;
        config.durability = Some(self.durability);
        config.aggregator.address = Address::new(address(Host::Aggregator), PORT);
        config.gateway = self.gateway.then(|| GatewaySection {
            address: Address::new(address(Host::Gateway), PORT),
            ..GatewaySection::default()
        });
        config.threads = if self.two_threads {
            hovercraft_config::Threads::Two
        } else {
            hovercraft_config::Threads::One
        };
        config.client.direct_reads = self.direct_reads;
        config.interface = INTERFACE.to_owned();
        config.key_file = Some(directory.join(KEY_NAME));
        config.runtime_dir = Some(directory.join("run"));
        config.data_dir = Some(directory.join("data"));
        config.limits.log_entries_max = self.log_entries;
        config.limits.snapshot_bytes = self.snapshot_bytes;
        config.validate().expect("the configuration is valid");
        config
    }

    /// The text of a configuration, with the names of the nodes in place of their first addresses.
    pub fn with_names(&self, config: &ClusterConfig) -> String {
        let name = |text: String, host| {
            text.replace(
                &format!("\"{}:", address(host)),
                &format!("\"{}.test:", Host::name(host)),
            )
        };
        self.ids().map(Host::Node).fold(config.to_toml(), name)
    }

    fn entry(&self, id: u16) -> NodeEntry {
        let at = |port| Address::new(address(Host::Node(id)), port);
        NodeEntry {
            listen: Some(Address::v4(Ipv4Addr::UNSPECIFIED, 0)),
            id,
            join: self.is_spare(id),
            learner: false,
            accept_changed_replies: None,
            requests: at(PORT),
            group_requests: Some(at(PORT + 1)),
            peers: at(PORT + 2),
            metrics: None,
        }
    }
}

impl std::fmt::Display for Setup {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let fan_out = match self.fan_out {
            FanOut::Auto => "multicast",
            FanOut::Unicast => "unicast",
        };
        write!(
            f,
            "seed {}: {} nodes and {SPARES} spare ones with {}, mode {}, {fan_out}{}, network \
             {:?}, datapaths {:?}, durability {}, log of {} entries, snapshots every {} bytes; {} \
             clients with {} operations in flight each{}",
            self.seed,
            self.nodes,
            if self.two_threads {
                "two threads"
            } else {
                "one thread"
            },
            self.mode.name(),
            if self.gateway {
                " through a gateway"
            } else {
                ""
            },
            self.network,
            self.datapaths,
            self.durability.name(),
            self.log_entries,
            self.snapshot_bytes,
            self.clients,
            self.in_flight,
            if self.direct_reads {
                ", direct reads"
            } else {
                ""
            },
        )
    }
}

/// A host with its own network namespace.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Host {
    /// A node.
    Node(u16),
    /// The aggregator of mode `hovercraft++`.
    Aggregator,
    /// The gateway.
    Gateway,
    /// All clients.
    Clients,
}

impl Host {
    /// Name of its namespace.
    pub fn name(self) -> String {
        match self {
            Self::Node(id) => format!("n{id}"),
            Self::Aggregator => "aggregator".to_owned(),
            Self::Gateway => "gateway".to_owned(),
            Self::Clients => "clients".to_owned(),
        }
    }
}

/// First IP address of a host. A host that moves changes the third byte.
pub fn address(host: Host) -> Ipv4Addr {
    match host {
        Host::Node(id) => {
            Ipv4Addr::new(10, 77, 0, u8::try_from(id).expect("node ids are below 256"))
        }
        Host::Clients => Ipv4Addr::new(10, 77, 0, 100),
        Host::Aggregator => Ipv4Addr::new(10, 77, 0, 101),
        Host::Gateway => Ipv4Addr::new(10, 77, 0, 102),
    }
}

/// IP address of the operator. No fault affects it.
pub const OPERATOR: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 254);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn given_values_do_not_change_the_drawn_ones() {
        let drawn = Setup::draw(7, Overrides::default());
        assert_eq!(drawn, Setup::draw(7, Overrides::default()));
        let changed = Setup::draw(
            7,
            Overrides {
                nodes: Some(9),
                ..Overrides::default()
            },
        );
        assert_eq!(changed, Setup { nodes: 9, ..drawn });
    }

    #[test]
    fn only_the_command_line_chooses_xdp_and_it_gets_no_tunnels() {
        for seed in 0..60 {
            assert!(!Setup::draw(seed, Overrides::default()).datapaths.has_xdp());

            let run = Setup::draw(
                seed,
                Overrides {
                    datapaths: Some(Datapaths::Xdp),
                    ..Overrides::default()
                },
            );
            assert_ne!(run.network, Network::Vxlan);
            assert_eq!(run.config("/x".as_ref()).datapath, Provider::LINUX);
        }
    }

    #[test]
    fn all_drawn_configurations_are_valid_and_cover_all_options() {
        let runs: Vec<_> = (0..60)
            .map(|seed| Setup::draw(seed, Overrides::default()))
            .collect();
        for run in &runs {
            let config = run.config("/tmp/x".as_ref());
            assert_eq!(
                config.first_membership().voters().count(),
                usize::from(run.nodes)
            );
        }
        for durability in [Durability::Memory, Durability::Os, Durability::Sync] {
            assert!(runs.iter().any(|run| run.durability == durability));
        }
        for mode in [Mode::Hovercraft, Mode::HovercraftPlusPlus, Mode::Raft] {
            assert!(runs.iter().any(|run| run.mode == mode));
        }
        assert!(runs.iter().any(|run| run.gateway) && runs.iter().any(|run| !run.gateway));
        for fan_out in [FanOut::Auto, FanOut::Unicast] {
            assert!(runs.iter().any(|run| run.fan_out == fan_out));
        }
    }
}
