use std::io;
use std::net::{Ipv4Addr, UdpSocket};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};

use hovercraft_platform::entropy;
use r2p2::Address;

use super::node_entry::NodeEntry;
use crate::NODES_MAX;

/// Ports and multicast addresses for a cluster that runs on a single machine.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LocalPorts {
    /// Each node's `requests`, `group_requests` and `peers` ports.
    nodes: Vec<[u16; 3]>,
    groups: [Address; 2],
    aggregator: u16,
    gateway: u16,
}

impl LocalPorts {
    /// The default base port.
    pub const BASE_DEFAULT: u16 = 7400;
    /// The number of consecutive ports reserved for a group.
    pub const SPAN: u16 = 10 * NODES_MAX as u16;

    /// Allocates ports starting at `base`, for up to 9 nodes.
    ///
    /// Node *i* (counting from 1) uses three ports starting at `base + 10 * (i - 1)`. The
    /// aggregator uses `base + 5`, and the gateway `base + 6`. Groups whose bases are
    /// [`SPAN`](Self::SPAN) apart share no ports or multicast addresses.
    ///
    /// # Panics
    /// If fewer than [`LocalPorts::SPAN`] ports follow `base`.
    pub fn from_base(base: u16) -> Self {
        assert!(
            base <= u16::MAX - Self::SPAN,
            "the base port must be at most {}",
            u16::MAX - Self::SPAN
        );

        let [high, low] = base.to_be_bytes();
        Self {
            nodes: (0..NODES_MAX as u16)
                .map(|i| [0, 1, 2].map(|offset| base + 10 * i + offset))
                .collect(),
            groups: [
                Address::v4(Ipv4Addr::new(239, 192, high, low), base + 3),
                Address::v4(Ipv4Addr::new(239, 193, high, low), base + 4),
            ],
            aggregator: base + 5,
            gateway: base + 6,
        }
    }

    /// Picks ports that are currently free and random multicast addresses, so that tests and demos
    /// can run concurrently.
    pub fn free(nodes: usize) -> io::Result<Self> {
        let random = entropy::random_u64();
        let start =
            *SEARCH_START_OFFSET.get_or_init(|| (random % u64::from(CANDIDATE_PORT_COUNT)) as u16);
        let next_port = || next_free_port(start);

        let nodes = (0..nodes)
            .map(|_| Ok([next_port()?, next_port()?, next_port()?]))
            .collect::<io::Result<_>>()?;
        let groups = random_groups(random, [next_port()?, next_port()?]);
        Ok(Self {
            nodes,
            groups,
            aggregator: next_port()?,
            gateway: next_port()?,
        })
    }

    /// Switches to random multicast addresses, which no other cluster is likely to use.
    #[must_use]
    pub fn with_own_groups(self) -> Self {
        let groups = random_groups(entropy::random_u64(), self.groups.map(|group| group.port()));
        Self { groups, ..self }
    }

    /// Returns the gateway's address, for configurations with a `[gateway]` section.
    pub fn gateway(&self) -> Address {
        Address::v4(Ipv4Addr::LOCALHOST, self.gateway)
    }

    pub(super) fn request_group(&self) -> Address {
        self.groups[0]
    }

    pub(super) fn peer_group(&self) -> Address {
        self.groups[1]
    }

    pub(super) fn aggregator(&self) -> Address {
        Address::v4(Ipv4Addr::LOCALHOST, self.aggregator)
    }

    pub(super) fn node(&self, index: usize) -> NodeEntry {
        let [requests, group_requests, peers] =
            self.nodes[index].map(|port| Address::v4(Ipv4Addr::LOCALHOST, port));
        let id = u16::try_from(index + 1).expect("a group has few nodes");
        NodeEntry {
            id,
            join: false,
            learner: false,
            accept_changed_replies: None,
            listen: None,
            requests,
            group_requests: Some(group_requests),
            peers,
            has_implicit_peers: false,
            metrics: None,
        }
    }
}

/// Finds a free port, searching from offset `start`. Each port is tried only once per process, so
/// that its groups never share one.
fn next_free_port(start: u16) -> io::Result<u16> {
    loop {
        let tried = PORTS_TRIED.fetch_add(1, Ordering::Relaxed);
        if tried >= usize::from(CANDIDATE_PORT_COUNT) {
            let message = "no untried UDP port from 12000 to 31999 is free";
            return Err(io::Error::new(io::ErrorKind::AddrInUse, message));
        }

        let port = FIRST_CANDIDATE_PORT + (start + tried as u16) % CANDIDATE_PORT_COUNT;
        if UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port)).is_ok() {
            return Ok(port);
        }
    }
}

fn random_groups(random: u64, ports: [u16; 2]) -> [Address; 2] {
    let [_, _, _, _, _, a, b, c] = random.to_be_bytes();
    [
        Address::v4(Ipv4Addr::new(239, 194, a, b), ports[0]),
        Address::v4(Ipv4Addr::new(239, 195, b, c), ports[1]),
    ]
}

/// Start of the range that [`LocalPorts::free`] searches, which lies below the ephemeral ports.
const FIRST_CANDIDATE_PORT: u16 = 12_000;
const CANDIDATE_PORT_COUNT: u16 = 20_000;
static SEARCH_START_OFFSET: OnceLock<u16> = OnceLock::new();
static PORTS_TRIED: AtomicUsize = AtomicUsize::new(0);

impl Default for LocalPorts {
    fn default() -> Self {
        Self::from_base(Self::BASE_DEFAULT)
    }
}
