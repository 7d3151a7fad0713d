//! The sockets of a starting node that waits to become a member of a cluster.

use std::collections::VecDeque;
use std::io;

use bytes::Bytes;
use hovercraft_admin::start::Socket;
use hovercraft_config::ClusterConfig;
use hovercraft_core::membership::{Addresses, Membership};
use r2p2::{Address, Instant};
use r2p2_udp::datapath::{ReceiveBatch, TransmitBatch};

use super::network_changes::{NetworkChange, NetworkChanges};
use super::sockets::{GROUP_REQUESTS, PEER_GROUP, PEERS, REQUESTS};
use super::{Endpoint, PEER_BUDGET};

/// Reads and writes the sockets of an [`Endpoint`] while the node runs its
/// [start](hovercraft_admin::start) protocol. Meanwhile it tracks changes of the machine's
/// addresses.
pub struct WaitingSockets<'a> {
    endpoint: &'a mut Endpoint,
    network_changes: NetworkChanges,
    /// The nodes listed in the configuration. The IP routes to them determine this node's source
    /// address.
    configured: Membership,
    addresses: Addresses,
    batch: ReceiveBatch,
    /// The datagrams of the last [`read`](Self::read), at most [`PEER_BUDGET`] of each socket.
    received: VecDeque<(Socket, Address, Bytes)>,
}

impl<'a> WaitingSockets<'a> {
    /// Borrows the sockets of `endpoint`, and begins to track the addresses of the machine.
    pub fn new(config: &ClusterConfig, endpoint: &'a mut Endpoint) -> io::Result<Self> {
        Ok(Self {
            network_changes: NetworkChanges::spawn(config, endpoint.entry, Vec::new())?,
            configured: Membership::of_voters(
                config
                    .nodes
                    .iter()
                    .map(|entry| (entry.member(), entry.addresses())),
            ),
            addresses: endpoint.entry.addresses(),
            batch: ReceiveBatch::new(),
            received: VecDeque::new(),
            endpoint,
        })
    }

    /// The present addresses of the node.
    pub fn addresses(&self) -> Addresses {
        self.addresses
    }

    /// Reads the datagrams that have arrived, without blocking. Client requests that were multicast
    /// to the whole group are dropped.
    pub fn read(&mut self) -> io::Result<()> {
        let sockets = &mut self.endpoint.sockets;
        let me = self.endpoint.entry.member();
        let now = sockets.clock().now();
        if self.network_changes.is_due(now) {
            for change in self
                .network_changes
                .take(now, (me, &self.configured), false, sockets)
            {
                if let NetworkChange::Node { id, addresses } = change
                    && id == me.node()
                {
                    self.addresses = addresses.first().copied().unwrap_or(self.addresses);
                }
            }
        }
        sockets.wait(Some(Instant::ZERO))?;
        let requests = Some(Socket::Requests);
        let peers = Some(Socket::Peers);
        for (id, socket) in [
            (REQUESTS, requests),
            (GROUP_REQUESTS, None),
            (PEERS, peers),
            (PEER_GROUP, peers),
        ] {
            if sockets.has(id) {
                sockets.receive(id, PEER_BUDGET, &mut self.batch)?;
                let copies = self
                    .batch
                    .iter()
                    .filter_map(|got| Some((socket?, got.from, Bytes::copy_from_slice(got.bytes))));
                self.received.extend(copies);
                self.batch.clear();
            }
        }
        Ok(())
    }

    /// Takes the next datagram that `read` has buffered: the socket, the sender's address and the
    /// payload.
    pub fn take(&mut self) -> Option<(Socket, Address, Bytes)> {
        self.received.pop_front()
    }

    /// Sends a datagram. A failure counts as its loss.
    pub fn send(&mut self, socket: Socket, to: Address, packet: Bytes) {
        let mut batch = TransmitBatch::new();
        batch.push(
            if socket == Socket::Peers {
                PEERS
            } else {
                REQUESTS
            },
            to,
            packet,
        );
        _ = self.endpoint.sockets.transmit(&mut batch);
    }
}
