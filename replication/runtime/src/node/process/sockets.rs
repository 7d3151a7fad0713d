//! A node's sockets.

use std::io;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use hovercraft_config::bind::{bind, join_error_key, sender_error_key};
use hovercraft_config::keys::{KeyError, Keys};
use hovercraft_config::names::host;
use hovercraft_config::{ClusterConfig, FanOut, NodeEntry};
use hovercraft_core::membership::Addresses;
use hovercraft_multicast::fan_out::{Attachment, JoinError, SenderError};
use r2p2::{Address, Instant};
use r2p2_seal::{PacketProtector, ProtectorConfig, SocketRole};
use r2p2_udp::datapath::{Datapath, ReceiveBatch, SocketId, TransmitBatch, Wake};
use r2p2_udp::fault::{Faults, Faulty};
use r2p2_udp::{
    Clock, Protected, Provider, Queues, Sender, Setup, SetupError, SocketOptions, Waker,
};
use socket2::{Domain, Socket, Type};

use crate::metrics::with_prefix;
use crate::node::error::StartError;

/// Receives unicast requests and sends all replies.
pub(crate) const REQUESTS: SocketId = SocketId(0);
/// Receives requests sent to the whole group.
pub(super) const GROUP_REQUESTS: SocketId = SocketId(1);
/// Receives unicast peer messages and sends all peer messages.
pub(super) const PEERS: SocketId = SocketId(2);
/// Receives multicast peer messages. Absent with unicast fan-out.
pub(super) const PEER_GROUP: SocketId = SocketId(3);

/// AF42, for heartbeats and votes. Linux puts it in the first band of its priority queues, whereas
/// some networks drop or rate-limit CS6 and EF.
const URGENT_DSCP: u8 = 36;

const SOCKET_NAMES: [&str; 4] = ["requests", "group_requests", "peers", "peer_group"];

/// A node's sockets, which seal and open all datagrams unless `insecure` is set.
#[derive(Debug)]
pub struct Sockets {
    queues: Protected<Network<Box<dyn Datapath>>>,
    sender: Arc<dyn Sender>,
    datapath_name: &'static str,
    clock: Clock,
    count: usize,
    /// Whether [`PEERS`] is currently set to [`URGENT_DSCP`].
    has_urgent_dscp: bool,
}

#[derive(Debug)]
enum Network<D> {
    Plain(D),
    Faulty(Box<Faulty<D>>),
}

/// Returns the packet protector configurations for the network thread and the apply thread.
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

    let protector = || keys.node_protector_config(sockets.to_vec(), config.sessionless_clients);
    Ok([protector()?, protector()?])
}

/// Opens a node's sockets, and returns the multicast attachments to renew when an interface
/// changes.
pub fn open(
    config: &ClusterConfig,
    entry: &NodeEntry,
    provider: &Provider,
    clock: Clock,
    protector: Option<ProtectorConfig>,
) -> Result<(Sockets, Vec<Attachment>), StartError> {
    let join_error = |field: &'static str| {
        move |error: JoinError| StartError::Join {
            field: join_error_key(&error, field),
            error,
        }
    };
    let sender_error = |field: &'static str| {
        move |error: SenderError| StartError::Sender {
            field: sender_error_key(&error, field),
            error,
        }
    };
    let system_error = |source| {
        StartError::Setup(SetupError::System {
            what: "open a socket",
            source,
        })
    };

    let request_group = config.request_fan_out();
    let peer_group = config.peer_fan_out();

    let bind_local = |field, address: Address| {
        let local = entry.bind_address(address);
        // Errors must point to the key that has set the port.
        let is_from_listen = entry.listen.is_some_and(|listen| listen.port() != 0)
            && (address == entry.requests || address == entry.peers && entry.has_implicit_peers);
        bind(if is_from_listen { "listen" } else { field }, local)
    };

    let requests = bind_local("requests", entry.requests)?;
    let group_requests = match (config.fan_out, entry.group_requests) {
        (FanOut::Unicast, Some(address)) => bind_local("group_requests", address)?,
        // Group requests arrive at `requests`. An unbound placeholder keeps the socket ids stable.
        (FanOut::Unicast, None) => Socket::new(Domain::IPV4, Type::DGRAM, None)
            .map_err(system_error)?
            .into(),
        (FanOut::Auto, _) => request_group
            .join(entry.requests)
            .map_err(join_error("request_group"))?,
    };

    let peers = bind_local("peers", entry.peers)?;
    peer_group
        .configure_sender(&peers, config.ttl)
        .map_err(sender_error("peer_group"))?;
    let peer_group_socket = match config.fan_out {
        FanOut::Auto => Some(
            peer_group
                .join(entry.peers)
                .map_err(join_error("peer_group"))?,
        ),
        FanOut::Unicast => None,
    };

    let mut attached = Vec::new();
    if let Some(peer_group_socket) = &peer_group_socket {
        for (group, socket, ttl) in [
            (&request_group, &group_requests, None),
            (&peer_group, peer_group_socket, None),
            (&peer_group, &peers, Some(config.ttl)),
        ] {
            attached.extend(Attachment::new(group, socket, ttl).map_err(system_error)?);
        }
    }

    let options = SocketOptions {
        receive_buffer: config.limits.receive_buffer,
        ..SocketOptions::default()
    };
    let peer_options = SocketOptions {
        datagram_max: options.datagram_max.max(config.packet_max()),
        ..options
    };
    let mut setup = Setup::new(clock);
    setup.set_spin(config.spin());
    assert_eq!(setup.add_socket(requests, options), REQUESTS);
    assert_eq!(setup.add_socket(group_requests, options), GROUP_REQUESTS);
    assert_eq!(setup.add_socket(peers, peer_options), PEERS);
    let count = PEER_GROUP.0 + usize::from(peer_group_socket.is_some());
    if let Some(peer_group_socket) = peer_group_socket {
        assert_eq!(
            setup.add_socket(peer_group_socket, peer_options),
            PEER_GROUP
        );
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
    let sockets = Sockets {
        queues,
        sender,
        datapath_name: provider.name(),
        clock,
        count,
        has_urgent_dscp: false,
    };
    Ok((sockets, attached))
}

impl<D> Network<D> {
    /// Injects the configured loss and duplication, seeded by `stream`, into received datagrams and
    /// client replies. Peer messages are affected only at the receiver, so that they aren't exposed
    /// twice.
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
        // Spread the small stream numbers over all bits.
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
    #[cfg(test)]
    pub(crate) fn plain(datapath: Box<dyn Datapath>, clock: Clock) -> Self {
        let sender = datapath.sender();
        let queues = Protected::new(Network::Plain(datapath), None);
        Self {
            queues,
            sender,
            datapath_name: "",
            clock,
            count: 1,
            has_urgent_dscp: false,
        }
    }

    pub(super) fn datapath(&self) -> &(dyn Datapath + 'static) {
        &**self.queues.inner().inner()
    }

    pub(super) fn datapath_name(&self) -> &'static str {
        self.datapath_name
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

    /// Tells the protector where this node can be reached: at `advertised` and, for wildcard
    /// sockets, at all local `ips`. Also picks the source address of wildcard sockets.
    pub(super) fn set_addresses(&mut self, advertised: &[Addresses], ips: &[IpAddr]) {
        // A NAT drops replies that don't come from the address the client sent to.
        let is_wildcard = self
            .datapath()
            .local_address(REQUESTS)
            .ip()
            .is_unspecified();
        let reply_source = advertised
            .first()
            .map(|addresses| addresses.requests.ip())
            .filter(|ip| is_wildcard && ips.contains(ip) && host::may_be_source(*ip));
        self.sender.set_source(REQUESTS, reply_source);

        // Nodes that have never met know each other only by their advertised addresses. The first
        // of `ips` is the source by default, so it needn't be set.
        let peer_source = advertised.first().map(|addresses| addresses.peers.ip());
        let needs_override = |ip: &IpAddr| {
            is_wildcard && ips.iter().skip(1).any(|other| other == ip) && host::may_be_source(*ip)
        };
        self.sender
            .set_source(PEERS, peer_source.filter(needs_override));

        for socket in [REQUESTS, GROUP_REQUESTS, PEERS] {
            let local = self.datapath().local_address(socket);
            let bound = [local.ip()];
            let ips = if local.ip().is_unspecified() {
                ips
            } else {
                &bound
            };
            let advertised_for_socket = advertised.iter().filter_map(|addresses| match socket {
                REQUESTS => Some(addresses.requests),
                GROUP_REQUESTS => addresses.group_requests,
                _ => Some(addresses.peers),
            });

            // Every host has the loopback addresses, so a packet sealed for one could be replayed
            // to another node.
            let local_ips = ips.iter().filter(|ip| !ip.is_loopback() || socket != PEERS);
            let mut reachable_at: Vec<_> = local_ips
                .map(|ip| Address::new(*ip, local.port()))
                .collect();
            // The protector treats the first address as the source.
            reachable_at.sort_by_key(|address| Some(address.ip()) != peer_source);
            reachable_at.extend(advertised_for_socket);
            if let Some(protector) = self.queues.protector_mut() {
                protector.set_addresses(socket.0, reachable_at);
            }
        }
    }

    pub(super) fn set_members(&mut self, count: usize) {
        if self.has(PEER_GROUP)
            && let Some(protector) = self.queues.protector_mut()
        {
            protector.set_audience(GROUP_REQUESTS.0, count);
            // An aggregator may listen too.
            protector.set_audience(PEER_GROUP.0, count + 1);
        }
    }

    pub(super) fn defer(&mut self, socket: SocketId, deferred: bool) {
        self.queues.inner_mut().inner_mut().defer(socket, deferred);
    }

    /// Sends `batch` to peers. Only urgent batches get a priority DSCP, or snapshots would displace
    /// client traffic.
    ///
    /// The socket keeps its DSCP until a batch needs the other one, so an idle node never changes
    /// it.
    pub(super) fn transmit_to_peers(
        &mut self,
        batch: &mut TransmitBatch,
        is_urgent: bool,
    ) -> io::Result<()> {
        if self.has_urgent_dscp != is_urgent {
            self.has_urgent_dscp = is_urgent;
            let dscp = if is_urgent { URGENT_DSCP } else { 0 };
            // Send anyway if the OS rejects it.
            _ = self.sender.set_dscp(PEERS, dscp);
        }
        self.transmit(batch)
    }

    pub(crate) fn clock(&self) -> Clock {
        self.clock
    }

    pub(crate) fn waker(&self) -> Waker {
        self.datapath().waker()
    }

    pub(super) fn has(&self, socket: SocketId) -> bool {
        socket.0 < self.count
    }

    /// Creates the apply thread's sender, which shares the socket but has its own protector.
    pub(crate) fn reply_sender(
        &self,
        config: &ClusterConfig,
        entry: &NodeEntry,
        protector: Option<ProtectorConfig>,
    ) -> ReplySender {
        // Differs from the network thread's stream, which is just the node id.
        let fault_stream = u64::from(entry.id) | 1 << 32;
        let network = Network::new(Arc::clone(&self.sender), config, fault_stream);
        let protector = protector
            .zip(self.queues.protector())
            .map(|(config, receiver)| PacketProtector::new(config).sending_for(receiver));
        ReplySender {
            datapath: Arc::new(Mutex::new(Some(Protected::new(network, protector)))),
        }
    }

    pub(super) fn counters(&self) -> Vec<(String, u64)> {
        let mut counters = Vec::new();
        for (index, name) in SOCKET_NAMES.into_iter().enumerate().take(self.count) {
            let socket = SocketId(index);
            counters.extend(socket_counters(
                "socket",
                name,
                self.datapath().measured(socket),
            ));
            if let Network::Faulty(faulty) = self.queues.inner() {
                counters.extend(socket_counters(
                    "faults",
                    name,
                    faulty.fault_counters(socket).iter(),
                ));
            }
        }

        if let Some(protector) = self.queues.protector() {
            counters.extend(with_prefix("protector", protector.counters().iter()));
        }
        counters
    }
}

/// Names each counter `component.name.socket`.
fn socket_counters(
    component: &'static str,
    socket: &'static str,
    counters: impl Iterator<Item = (&'static str, u64)>,
) -> impl Iterator<Item = (String, u64)> {
    with_prefix(component, counters).map(move |(name, value)| (format!("{name}.{socket}"), value))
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

#[derive(Debug, Clone)]
pub(crate) struct ReplySender {
    /// `None` once closed. Only that contends for the lock.
    datapath: Arc<Mutex<Option<ReplyDatapath>>>,
}

type ReplyDatapath = Protected<Network<Arc<dyn Sender>>>;

impl ReplySender {
    pub(crate) fn transmit(&mut self, batch: &mut TransmitBatch) -> io::Result<()> {
        match &mut *self.lock() {
            Some(datapath) => datapath.transmit(batch),
            None => Err(io::ErrorKind::NotConnected.into()),
        }
    }

    /// Frees the node's ports, even if a hung thread keeps a clone.
    pub(crate) fn close(&self) {
        *self.lock() = None;
    }

    fn lock(&self) -> MutexGuard<'_, Option<ReplyDatapath>> {
        self.datapath.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn counters(&self) -> Vec<(String, u64)> {
        match self.lock().as_ref().map(|datapath| datapath.inner()) {
            None | Some(Network::Plain(_)) => Vec::new(),
            Some(Network::Faulty(faulty)) => {
                socket_counters("faults", "replies", faulty.fault_counters(REQUESTS).iter())
                    .collect()
            }
        }
    }
}
