//! Ports and multicast addresses for a group on one machine.

use std::io;
use std::net::{Ipv4Addr, UdpSocket};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};

use hovercraft_platform::entropy;
use r2p2::Address;

use super::node_entry::NodeEntry;
use crate::NODES_MAX;

/// Ports and multicast addresses for a cluster whose nodes all run on one machine.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LocalPorts {
    /// Ports of each node for `requests`, `group_requests` and `peers`.
    nodes: Vec<[u16; 3]>,
    groups: [Address; 2],
    aggregator: u16,
    gateway: u16,
}

impl LocalPorts {
    /// First of the default ports.
    pub const BASE_DEFAULT: u16 = 7400;
    /// Number of ports that a group uses, starting at its base.
    pub const SPAN: u16 = 10 * NODES_MAX as u16;

    /// Returns the ports that follow from `base`, for up to [`NODES_MAX`] nodes.
    ///
    /// Node *i*, counted from 1, has `base + 10 (i - 1)` for requests, and the next two ports. The
    /// aggregator has `base + 5` and a gateway `base + 6`. Groups whose bases are
    /// [`LocalPorts::SPAN`] apart share neither ports nor multicast addresses.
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

    /// Returns ports that are free now, and random multicast addresses that are probably unused.
    /// Any number of tests and demonstrations can use them at the same time.
    ///
    /// # Errors
    /// If no port is free, or the system does not permit opening sockets.
    pub fn free(nodes: usize) -> io::Result<Self> {
        let random = entropy::draw();
        // Each process tries every port only once, so that two of its groups never get the same
        // port.
        let start = *FREE_START.get_or_init(|| (random % u64::from(CANDIDATES)) as u16);
        let next = || loop {
            let seen = FREE_SEEN.fetch_add(1, Ordering::Relaxed);
            if seen >= usize::from(CANDIDATES) {
                let message = "no UDP port from 12000 to 31999 is free that this process has not \
                               tried before";
                return Err(io::Error::new(io::ErrorKind::AddrInUse, message));
            }
            let port = FIRST + (start + seen as u16) % CANDIDATES;
            if UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port)).is_ok() {
                return Ok(port);
            }
        };
        let nodes = (0..nodes)
            .map(|_| Ok([next()?, next()?, next()?]))
            .collect::<io::Result<_>>()?;
        let groups = random_groups(random, [next()?, next()?]);
        Ok(Self {
            nodes,
            groups,
            aggregator: next()?,
            gateway: next()?,
        })
    }

    /// Returns the same ports with random multicast addresses. No other cluster is likely to use
    /// them, on this machine or another one.
    #[must_use]
    pub fn with_own_groups(self) -> Self {
        let groups = random_groups(entropy::draw(), self.groups.map(|group| group.port()));
        Self { groups, ..self }
    }

    /// Address for a gateway. Only a configuration with a section `[gateway]` uses it.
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
            metrics: None,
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

/// First port of the range that [`LocalPorts::free`] tries. The range lies below the operating
/// system's ephemeral ports.
const FIRST: u16 = 12_000;
const CANDIDATES: u16 = 20_000;
/// Random offset in the range of candidate ports at which this process began its search for free
/// ports. `FREE_SEEN` counts the ports tried since.
static FREE_START: OnceLock<u16> = OnceLock::new();
static FREE_SEEN: AtomicUsize = AtomicUsize::new(0);

impl Default for LocalPorts {
    fn default() -> Self {
        Self::from_base(Self::BASE_DEFAULT)
    }
}
