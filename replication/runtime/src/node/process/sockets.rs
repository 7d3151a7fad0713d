//! The sockets of a node.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use hovercraft_config::bind::bind;
use hovercraft_config::keys::{KeyError, Keys};
use hovercraft_config::{ClusterConfig, FanOut, NodeEntry};
use hovercraft_core::membership::Addresses;
use hovercraft_multicast::fan_out::{Attachment, SenderError};
use r2p2::{Address, Instant};
use r2p2_seal::{PacketProtector, ProtectorConfig, SocketRole};
use r2p2_udp::datapath::{Datapath, ReceiveBatch, SocketId, TransmitBatch, Wake};
use r2p2_udp::fault::{Faults, Faulty};
use r2p2_udp::{
    Clock, Protected, Provider, Queues, Sender, Setup, SetupError, SocketOptions, Waker,
};
use socket2::{Domain, Socket, Type};

use crate::metrics::of_part;
use crate::node::error::StartError;

/// Receives client requests for this node alone, and sends all replies to clients.
pub(crate) const REQUESTS: SocketId = SocketId(0);
/// Receives client requests for all nodes.
pub(super) const GROUP_REQUESTS: SocketId = SocketId(1);
/// The socket that receives unicast messages from other nodes, and sends all messages to other
/// nodes.
pub(super) const PEERS: SocketId = SocketId(2);
/// The socket that receives the multicast messages of other nodes. It exists only with multicast.
pub(super) const PEER_GROUP: SocketId = SocketId(3);

/// DSCP of heartbeats and votes: AF42. Linux puts it into the first band of its priority queues.
/// Some networks drop the classes CS6 and EF at their edge, or above a rate.
const URGENT_DSCP: u8 = 36;

/// Names of the sockets in counters.
const NAMES: [&str; 4] = ["requests", "group_requests", "peers", "peer_group"];

/// The sockets of a node. They decrypt and encrypt all datagrams, unless the configuration is
/// insecure.
#[derive(Debug)]
pub struct Sockets {
    queues: Protected<Network<Box<dyn Datapath>>>,
    sender: Arc<dyn Sender>,
    /// Name of the datapath.
    name: &'static str,
    clock: Clock,
    /// Number of sockets.
    count: usize,
    /// Whether the socket for traffic between nodes, [`PEERS`], currently marks its IP packets as
    /// high priority with [`URGENT_DSCP`].
    is_marked: bool,
}

/// A datapath, with injected faults if the configuration has any.
#[derive(Debug)]
enum Network<D> {
    Plain(D),
    Faulty(Box<Faulty<D>>),
}

/// Returns the configurations of a node's two packet protectors, which encrypt and authenticate
/// datagrams: for the network thread, and for the apply thread.
pub fn protectors(
    config: &ClusterConfig,
    entry: &NodeEntry,
    keys: &Keys,
) -> Result<[ProtectorConfig; 2], KeyError> {
    let group_requests = match config.fan_out {
        FanOut::Auto => entry.requests,
        FanOut::Unicast => entry.group_requests.unwrap_or(entry.requests),
    };
    let sockets = [
        SocketRole {
            address: entry.requests,
            answers: REQUESTS.0,
        },
        SocketRole {
            address: group_requests,
            answers: REQUESTS.0,
        },
        SocketRole {
            address: entry.peers,
            answers: PEERS.0,
        },
        SocketRole {
            address: entry.peers,
            answers: PEERS.0,
        },
    ];
    let protector = || keys.node(sockets.to_vec(), config.sessionless_clients);
    Ok([protector()?, protector()?])
}

/// Opens all sockets of a node. Also returns handles of the sockets that have joined or send to a
/// multicast group. These must be set up again when their network interface changes.
pub fn open(
    config: &ClusterConfig,
    entry: &NodeEntry,
    provider: &Provider,
    clock: Clock,
    protector: Option<ProtectorConfig>,
) -> Result<(Sockets, Vec<Attachment>), StartError> {
    let in_field = |field| move |error| StartError::Join { field, error };
    let sender = |field| move |error: SenderError| StartError::Sender { field, error };
    let system = |source| {
        StartError::Setup(SetupError::System {
            what: "open a socket",
            source,
        })
    };
    let request_group = config.request_fan_out();
    let peer_group = config.peer_fan_out();

    // A port in `listen` moves all sockets, so errors have to name that key.
    let has_own_ports = entry.listen.is_some_and(|listen| listen.port() != 0);
    let bind_local = |field, address| {
        bind(
            if has_own_ports { "listen" } else { field },
            entry.local(address),
        )
    };

    let requests = bind_local("requests", entry.requests)?;
    let group_requests = match (config.fan_out, entry.group_requests) {
        (FanOut::Unicast, Some(address)) => bind_local("group_requests", address)?,
        // Requests for all nodes arrive at `requests`. A socket without a port keeps the numbers of
        // the others.
        (FanOut::Unicast, None) => Socket::new(Domain::IPV4, Type::DGRAM, None)
            .map_err(system)?
            .into(),
        (FanOut::Auto, _) => request_group
            .join(entry.requests)
            .map_err(in_field("request_group"))?,
    };
    let peers = bind_local("peers", entry.peers)?;
    peer_group
        .configure_sender(&peers, config.ttl)
        .map_err(sender("peer_group"))?;
    let joined = match config.fan_out {
        FanOut::Auto => Some(
            peer_group
                .join(entry.peers)
                .map_err(in_field("peer_group"))?,
        ),
        FanOut::Unicast => None,
    };

    let mut attached = Vec::new();
    if let Some(joined) = &joined {
        for (group, socket, ttl) in [
            (&request_group, &group_requests, None),
            (&peer_group, joined, None),
            (&peer_group, &peers, Some(config.ttl)),
        ] {
            attached.extend(Attachment::new(group, socket, ttl).map_err(system)?);
        }
    }

    let options = SocketOptions {
        receive_buffer: config.limits.receive_buffer,
        ..SocketOptions::default()
    };
    let internal = SocketOptions {
        datagram_max: options.datagram_max.max(config.packet_max()),
        ..options
    };
    let mut setup = Setup::new(clock);
    setup.set_spin(config.spin());
    assert_eq!(setup.add_socket(requests, options), REQUESTS);
    assert_eq!(setup.add_socket(group_requests, options), GROUP_REQUESTS);
    assert_eq!(setup.add_socket(peers, internal), PEERS);
    let count = PEER_GROUP.0 + usize::from(joined.is_some());
    if let Some(joined) = joined {
        assert_eq!(setup.add_socket(joined, internal), PEER_GROUP);
    }
    let datapath = provider.open(setup)?;
    if let Some(advice) = datapath.advice() {
        tracing::warn!(node = entry.id, "{advice}");
    }
    let sender = datapath.sender();
    let queues = Protected::new(
        Network::new(datapath, config, u64::from(entry.id)),
        protector.map(PacketProtector::new),
    );
    Ok((
        Sockets {
            queues,
            sender,
            name: provider.name(),
            clock,
            count,
            is_marked: false,
        },
        attached,
    ))
}

impl<D> Network<D> {
    /// Wraps `inner` to inject the configured packet loss and duplication into all received
    /// datagrams, and into replies to clients. Messages between nodes are affected only at the
    /// receiver, so no datagram is exposed twice. `stream` seeds the random faults.
    fn new(inner: D, config: &ClusterConfig, stream: u64) -> Self {
        if !config.faults.any() {
            return Self::Plain(inner);
        }
        let loss = config.faults.loss;
        let duplicate = config.faults.duplicate;
        let receiving = Faults {
            receive_loss: loss,
            receive_duplication: duplicate,
            ..Faults::NONE
        };
        let seed = stream.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let mut faulty = Faulty::new(inner, seed, receiving);
        faulty.set(
            REQUESTS,
            Faults {
                transmit_loss: loss,
                transmit_duplication: duplicate,
                ..receiving
            },
        );
        Self::Faulty(Box::new(faulty))
    }

    fn inner(&self) -> &D {
        match self {
            Self::Plain(inner) => inner,
            Self::Faulty(faulty) => faulty.inner(),
        }
    }

    fn inner_mut(&mut self) -> &mut D {
        match self {
            Self::Plain(inner) => inner,
            Self::Faulty(faulty) => faulty.inner_mut(),
        }
    }
}

impl Sockets {
    /// Creates a set with a single socket for tests, without fault injection and without packet
    /// encryption.
    #[cfg(test)]
    pub(crate) fn plain(datapath: Box<dyn Datapath>, clock: Clock) -> Self {
        let sender = datapath.sender();
        let queues = Protected::new(Network::Plain(datapath), None);
        Self {
            queues,
            sender,
            name: "",
            clock,
            count: 1,
            is_marked: false,
        }
    }

    pub(super) fn datapath(&self) -> &(dyn Datapath + 'static) {
        &**self.queues.inner().inner()
    }

    pub(super) fn name(&self) -> &'static str {
        self.name
    }

    pub(super) fn receive(
        &mut self,
        socket: SocketId,
        budget: usize,
        batch: &mut ReceiveBatch,
    ) -> io::Result<usize> {
        self.queues.receive(socket, budget, batch)
    }

    pub(super) fn transmit(&mut self, batch: &mut TransmitBatch) -> io::Result<()> {
        self.queues.transmit(batch)
    }

    pub(crate) fn wait(&mut self, deadline: Option<Instant>) -> io::Result<Wake> {
        self.queues.inner_mut().inner_mut().wait(deadline)
    }

    /// Tells the packet authentication layer at which addresses other processes reach this node.
    /// These are the `advertised` addresses and, for sockets bound to a wildcard address, all of
    /// `ips`. Also chooses the source address from which those wildcard sockets send.
    pub(super) fn set_addresses(&mut self, advertised: &[Addresses], ips: &[IpAddr]) {
        // A NAT drops replies from another address than the one to which its client has sent.
        let is_wildcard = self
            .datapath()
            .local_address(REQUESTS)
            .ip()
            .is_unspecified();
        let source = advertised
            .first()
            .map(|of| of.requests.ip())
            .filter(|ip| is_wildcard && ips.contains(ip));
        self.sender.set_source(REQUESTS, source);
        // Nodes that have never met know each other only by their advertised addresses.
        let source = advertised.first().map(|of| of.peers.ip());
        let is_other = |ip: &IpAddr| is_wildcard && ips.iter().skip(1).any(|other| other == ip);
        self.sender.set_source(PEERS, source.filter(is_other));
        for socket in [REQUESTS, GROUP_REQUESTS, PEERS] {
            let local = self.datapath().local_address(socket);
            let bound = [local.ip()];
            let ips = if local.ip().is_unspecified() {
                ips
            } else {
                &bound
            };
            let stated = advertised
                .iter()
                .filter_map(|of| [Some(of.requests), of.group_requests, Some(of.peers)][socket.0]);
            // Every host has the loopback addresses, so a packet for them could be replayed to
            // another node.
            let own = ips.iter().filter(|ip| !ip.is_loopback() || socket != PEERS);
            let mut all: Vec<_> = own.map(|ip| Address::new(*ip, local.port())).collect();
            // The protector takes the first one for the source.
            all.sort_by_key(|at| Some(at.ip()) != source);
            all.extend(stated);
            if let Some(protector) = self.queues.protector_mut() {
                protector.set_addresses(socket.0, all);
            }
        }
    }

    /// Tells the packet protector (which encrypts and authenticates packets) how many members
    /// receive this group's multicast.
    pub(super) fn set_members(&mut self, count: usize) {
        let has_multicast = self.has(PEER_GROUP);
        if let Some(protector) = self.queues.protector_mut().filter(|_| has_multicast) {
            protector.set_audience(GROUP_REQUESTS.0, count);
            // An aggregator may listen too.
            protector.set_audience(PEER_GROUP.0, count + 1);
        }
    }

    /// Sets whether datagrams at `socket` may wait without waking the thread. See
    /// [`Datapath::defer`].
    pub(super) fn defer(&mut self, socket: SocketId, deferred: bool) {
        self.queues.inner_mut().inner_mut().defer(socket, deferred);
    }

    /// Sends datagrams from the socket [`PEERS`]. Urgent ones get a DSCP value that asks the
    /// network for priority. Others get none, because snapshots would otherwise displace the
    /// traffic of clients.
    ///
    /// The socket keeps its DSCP value until a batch needs the other one, so an idle node never
    /// changes it.
    pub(super) fn transmit_to_peers(
        &mut self,
        batch: &mut TransmitBatch,
        is_urgent: bool,
    ) -> io::Result<()> {
        if std::mem::replace(&mut self.is_marked, is_urgent) != is_urgent {
            // If the system refuses the mark, the datagrams are still worth sending.
            _ = self
                .sender
                .set_dscp(PEERS, if is_urgent { URGENT_DSCP } else { 0 });
        }
        self.transmit(batch)
    }

    pub(crate) fn clock(&self) -> Clock {
        self.clock
    }

    pub(crate) fn waker(&self) -> Waker {
        self.datapath().waker()
    }

    /// Whether the node has this socket.
    pub(super) fn has(&self, socket: SocketId) -> bool {
        socket.0 < self.count
    }

    /// Returns a second sender of replies, for the thread that executes log entries. It uses the
    /// same socket and the same settings for fault injection, but has its own packet encryption
    /// state.
    pub(crate) fn answers(
        &self,
        config: &ClusterConfig,
        entry: &NodeEntry,
        protector: Option<ProtectorConfig>,
    ) -> ReplySender {
        let network = Network::new(
            Arc::clone(&self.sender),
            config,
            u64::from(entry.id) | 1 << 32,
        );
        ReplySender {
            datapath: Protected::new(network, protector.map(PacketProtector::new)),
        }
    }

    /// Returns the names and values of all counters of the sockets, and of the layer that encrypts
    /// and authenticates their packets.
    pub(super) fn counters(&self) -> Vec<(String, u64)> {
        let mut all = Vec::new();
        for (index, name) in NAMES.into_iter().enumerate().take(self.count) {
            let socket = SocketId(index);
            all.extend(of_socket("socket", name, self.datapath().measured(socket)));
            if let Network::Faulty(faulty) = self.queues.inner() {
                all.extend(of_socket(
                    "faults",
                    name,
                    faulty.fault_counters(socket).iter(),
                ));
            }
        }
        all.extend(
            self.queues
                .protector()
                .into_iter()
                .flat_map(|protector| of_part("protector", protector.counters().iter())),
        );
        all
    }
}

/// Expands the name of each counter to `part.name.socket`.
fn of_socket(
    part: &'static str,
    socket: &'static str,
    counters: impl Iterator<Item = (&'static str, u64)>,
) -> impl Iterator<Item = (String, u64)> {
    of_part(part, counters).map(move |(name, value)| (format!("{name}.{socket}"), value))
}

impl<D: Queues> Queues for Network<D> {
    fn receive(
        &mut self,
        socket: SocketId,
        budget: usize,
        batch: &mut ReceiveBatch,
    ) -> io::Result<usize> {
        match self {
            Self::Plain(inner) => inner.receive(socket, budget, batch),
            Self::Faulty(faulty) => faulty.receive(socket, budget, batch),
        }
    }

    fn transmit(&mut self, batch: &mut TransmitBatch) -> io::Result<()> {
        match self {
            Self::Plain(inner) => inner.transmit(batch),
            Self::Faulty(faulty) => faulty.transmit(batch),
        }
    }
}

/// The sender of replies that the apply thread uses.
#[derive(Debug)]
pub(crate) struct ReplySender {
    datapath: Protected<Network<Arc<dyn Sender>>>,
}

impl ReplySender {
    pub(crate) fn transmit(&mut self, batch: &mut TransmitBatch) -> io::Result<()> {
        self.datapath.transmit(batch)
    }

    /// Returns the counters of injected faults.
    pub(crate) fn counters(&self) -> Vec<(String, u64)> {
        match self.datapath.inner() {
            Network::Plain(_) => Vec::new(),
            Network::Faulty(faulty) => {
                of_socket("faults", "replies", faulty.fault_counters(REQUESTS).iter()).collect()
            }
        }
    }
}
