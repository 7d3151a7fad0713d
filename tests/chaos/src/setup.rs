//! The cluster and load of a run, generated from its seed.

use std::net::Ipv4Addr;
use std::path::Path;

use hovercraft_config::{ClusterConfig, Durability, FanOut, GatewaySection, LocalPorts, NodeEntry};
use hovercraft_core::Mode;
use r2p2::Address;
use r2p2_udp::Provider;
use rand::RngExt;
use simulator::streams::stream;

pub(super) const KEY_NAME: &str = "cluster.key";

/// Number of nodes that aren't initial members, but may join later.
pub const SPARES: u16 = 2;

/// Port for unicast requests. The next two are for group requests and peers.
const PORT: u16 = 7400;

/// Name of the interface in every namespace, and of the bridge, which the operator uses.
pub const INTERFACE: &str = "eth0";

/// Name of the kernel-bypass datapath, repeated here because its crate is empty except on Linux.
pub const XDP: &str = "xdp";

/// The network between the hosts.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
pub enum Network {
    /// A bridge that carries multicast.
    Bridge,
    /// A bridge that drops multicast.
    NoMulticast,
    /// A bridge, with the clients behind a NAT router.
    Nat,
    /// VXLAN tunnels to a bridge, with an MTU of 1450 bytes.
    Vxlan,
}

impl Network {
    /// Returns the name of the bridge port that leads to `host`.
    pub fn port(self, host: Host) -> String {
        match (self, host) {
            (Self::Nat, Host::Clients) => "v-nat".to_owned(),
            _ => format!("v-{}", host.name()),
        }
    }

    /// Whether `datapaths` work on this network. VXLAN devices have no native XDP.
    pub fn supports(self, datapaths: Datapaths) -> bool {
        self != Self::Vxlan || !datapaths.has_xdp()
    }
}

/// Which process uses which datapath.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
pub enum Datapaths {
    /// All processes use `linux`.
    Linux,
    /// Even-numbered nodes and the gateway use `portable`, and the rest `linux`.
    Mixed,
    /// All processes use `portable`.
    Portable,
    /// Nodes, aggregator and gateway use `xdp`, and the clients `linux`. Requires root.
    Xdp,
    /// Odd-numbered nodes and the aggregator use `xdp`, and the rest `linux`. Requires root.
    MixedXdp,
}

impl Datapaths {
    /// Whether any process uses `xdp`. No seed selects it, because it requires root.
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
    /// Which process uses which datapath.
    pub datapaths: Datapaths,
    /// Whether clients use a gateway.
    pub gateway: bool,
    /// Durability of acknowledged writes, which also limits how many nodes may be killed.
    pub durability: Durability,
    /// Whether nodes use separate network and apply threads.
    pub two_threads: bool,
    /// Whether each read goes to a single node.
    pub direct_reads: bool,
    /// Number of clients.
    pub clients: u64,
    /// Operations in flight per client.
    pub in_flight: usize,
    /// Log entries retained for lagging followers. Kept small, so that some need a snapshot.
    pub log_entries: usize,
    /// Log growth that triggers a snapshot.
    pub snapshot_bytes: usize,
    /// How many machines must lose power. Unless this is 0, the nodes run on emulated disks, which
    /// require root.
    pub power_cuts: u64,
}

/// Command-line values that replace generated ones.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[expect(missing_docs, reason = "documented on `Setup`")]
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
    pub power_cuts: u64,
}

impl Setup {
    /// Generates the setup for `seed`.
    ///
    /// An override doesn't affect the other values, except that a generated network falls back to a
    /// bridge if it doesn't [support](Network::supports) the datapaths, and that power cuts default
    /// to three nodes with `sync` and a checkpoint every few hundred kilobytes.
    pub fn draw(seed: u64, overrides: Overrides) -> Self {
        let rng = |name| stream(seed, name, 0);
        let datapaths = [
            Datapaths::Linux,
            Datapaths::Linux,
            Datapaths::Mixed,
            Datapaths::Portable,
        ];
        let datapaths = overrides
            .datapaths
            .unwrap_or(pick(rng("datapaths"), &datapaths));

        let networks = [
            Network::Bridge,
            Network::Bridge,
            Network::NoMulticast,
            Network::Nat,
            Network::Vxlan,
        ];
        let mut network = pick(rng("network"), &networks);
        if !network.supports(datapaths) {
            network = Network::Bridge;
        }

        let modes = [
            Mode::Hovercraft,
            Mode::HovercraftPlusPlus,
            Mode::HovercraftPlusPlus,
            Mode::Raft,
        ];
        let fan_outs = [FanOut::Auto, FanOut::Unicast];
        let (nodes, durabilities, snapshot_bytes): (&[_], &[_], &[_]) = match overrides.power_cuts {
            0 => (
                &[3, 3, 5],
                &[Durability::Memory, Durability::Os, Durability::Sync],
                &[500_000, 2_000_000, 16 << 20],
            ),
            _ => (&[3], &[Durability::Sync], &[4 << 20, 8 << 20, 16 << 20]),
        };
        Self {
            seed,
            nodes: overrides.nodes.unwrap_or(pick(rng("nodes"), nodes)),
            mode: overrides.mode.unwrap_or(pick(rng("mode"), &modes)),
            fan_out: overrides.fan_out.unwrap_or(pick(rng("fan-out"), &fan_outs)),
            network: overrides.network.unwrap_or(network),
            datapaths,
            gateway: overrides
                .gateway
                .unwrap_or_else(|| rng("gateway").random_ratio(1, 3)),
            durability: overrides
                .durability
                .unwrap_or(pick(rng("durability"), durabilities)),
            two_threads: rng("threads").random(),
            direct_reads: rng("direct-reads").random(),
            clients: overrides
                .clients
                .unwrap_or_else(|| rng("clients").random_range(3..=6)),
            in_flight: overrides
                .in_flight
                .unwrap_or(pick(rng("in-flight"), &[1, 4, 16])),
            log_entries: pick(rng("log"), &[4096, 8192, 65_536]),
            snapshot_bytes: pick(rng("snapshot"), snapshot_bytes),
            power_cuts: overrides.power_cuts,
        }
    }

    /// Whether the nodes run on emulated disks, and hold bulk rows.
    pub fn has_power_cuts(&self) -> bool {
        self.power_cuts > 0
    }

    /// Whether any damage, staleness or repair is a violation.
    pub fn forbids_repairs(&self) -> bool {
        self.has_power_cuts() && self.durability == Durability::Sync
    }

    /// Ids of all nodes, including spares.
    pub fn ids(&self) -> std::ops::RangeInclusive<u16> {
        1..=self.nodes + SPARES
    }

    /// The aggregator and gateway, if the cluster has them.
    pub fn roles(&self) -> Vec<Host> {
        let mut roles = Vec::new();
        if self.mode == Mode::HovercraftPlusPlus {
            roles.push(Host::Aggregator);
        }
        if self.gateway {
            roles.push(Host::Gateway);
        }
        roles
    }

    /// All hosts with a network namespace.
    pub fn hosts(&self) -> Vec<Host> {
        self.ids()
            .map(Host::Node)
            .chain(self.roles())
            .chain([Host::Clients])
            .collect()
    }

    /// Returns the name of the datapath that `host` uses.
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

    /// Whether a node starts outside the cluster.
    pub fn is_spare(&self, id: u16) -> bool {
        id > self.nodes
    }

    /// Returns the clients' configuration, with the key and data in `directory`. Other processes
    /// only differ in their datapath.
    ///
    /// # Panics
    /// Panics if the configuration is invalid.
    pub fn config(&self, directory: &Path) -> ClusterConfig {
        let mut config = ClusterConfig::local(usize::from(self.nodes), &LocalPorts::default());
        config.nodes = self.ids().map(|id| self.entry(id)).collect();
        config.mode = self.mode;
        self.datapath(Host::Clients)
            .clone_into(&mut config.datapath);
        config.fan_out = self.fan_out;
        config.durability = Some(self.durability);
        config.aggregator.address = Address::new(address(Host::Aggregator), PORT);
        if self.gateway {
            config.gateway = Some(GatewaySection {
                address: Address::new(address(Host::Gateway), PORT),
                ..GatewaySection::default()
            });
        }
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
        if self.has_power_cuts() {
            // This keeps the log in memory shorter than the WAL, which a lagging node must outlast.
            config.limits.memory_bytes = Some(256 << 20);
        }

        config.validate().expect("the configuration is valid");
        config
    }

    /// Serializes `config`, replacing the nodes' initial addresses with their host names.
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
            has_implicit_peers: false,
            metrics: None,
        }
    }
}

fn pick<T: Copy>(mut rng: impl RngExt, choices: &[T]) -> T {
    choices[rng.random_range(0..choices.len())]
}

impl std::fmt::Display for Setup {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let fan_out = match self.fan_out {
            FanOut::Auto => "multicast",
            FanOut::Unicast => "unicast",
        };
        let threads = if self.two_threads {
            "two threads"
        } else {
            "one thread"
        };
        let gateway = if self.gateway {
            " through a gateway"
        } else {
            ""
        };
        let direct_reads = if self.direct_reads {
            ", direct reads"
        } else {
            ""
        };

        write!(
            f,
            "seed {}: {} nodes and {SPARES} spares with {threads}, mode {}, {fan_out}{gateway}, \
             network {:?}, datapaths {:?}, durability {}, log of {} entries, snapshots every {} \
             bytes; {} clients with {} operations in flight each{direct_reads}",
            self.seed,
            self.nodes,
            self.mode.name(),
            self.network,
            self.datapaths,
            self.durability.name(),
            self.log_entries,
            self.snapshot_bytes,
            self.clients,
            self.in_flight,
        )
    }
}

/// A host with its own network namespace.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Host {
    /// A node.
    Node(u16),
    /// The aggregator, in `hovercraft++` mode.
    Aggregator,
    /// The gateway.
    Gateway,
    /// All clients.
    Clients,
}

impl Host {
    /// Returns the name of the host's namespace.
    pub fn name(self) -> String {
        match self {
            Self::Node(id) => format!("n{id}"),
            Self::Aggregator => "aggregator".to_owned(),
            Self::Gateway => "gateway".to_owned(),
            Self::Clients => "clients".to_owned(),
        }
    }
}

/// Returns a host's initial IP address. Each move increments the third byte.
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

/// The operator's IP address, which no fault affects.
pub const OPERATOR: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 254);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn given_values_do_not_change_the_generated_ones() {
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
    fn all_generated_configurations_are_valid_and_cover_all_options() {
        let runs: Vec<_> = (0..60)
            .map(|seed| Setup::draw(seed, Overrides::default()))
            .collect();
        for run in &runs {
            let config = run.config("/tmp/x".as_ref());
            assert_eq!(
                config.initial_membership().voters().count(),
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
