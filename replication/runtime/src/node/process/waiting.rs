//! Socket I/O for a node that is waiting to become a member.

use std::collections::VecDeque;
use std::io;

use bytes::Bytes;
use hovercraft_admin::start::Socket;
use hovercraft_config::ClusterConfig;
use hovercraft_core::membership::{Addresses, Membership};
use hovercraft_core::node::StatusReport;
use r2p2::{Address, Instant};
use r2p2_udp::datapath::{ReceiveBatch, TransmitBatch};

use super::network_changes::{NetworkChange, NetworkChanges};
use super::sockets::{GROUP_REQUESTS, PEER_GROUP, PEERS, REQUESTS};
use super::{Endpoint, PEER_BUDGET};
use crate::node::local::{Attachment, LocalReplica};

/// Drives an [`Endpoint`]'s sockets during [startup](hovercraft_admin::start), and tracks changes
/// to the machine's addresses. It also takes the status requests of this process.
pub struct WaitingSockets<'a> {
    endpoint: &'a mut Endpoint,
    local: Attachment,
    network_changes: NetworkChanges,
    /// The configured nodes, whose routes determine our source address.
    configured: Membership,
    addresses: Addresses,
    batch: ReceiveBatch,
    received: VecDeque<(Socket, Address, Bytes)>,
}

impl<'a> WaitingSockets<'a> {
    /// Borrows the sockets of `endpoint` and starts tracking addresses.
    pub fn new(
        config: &ClusterConfig,
        endpoint: &'a mut Endpoint,
        local: &LocalReplica,
    ) -> io::Result<Self> {
        Ok(Self {
            local: local.attach_waiting(endpoint.waker()),
            network_changes: NetworkChanges::spawn(config, endpoint.entry, Vec::new())?,
            configured: Membership::from_voters(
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

    /// Returns the node's current addresses.
    pub fn addresses(&self) -> Addresses {
        self.addresses
    }

    /// Returns whether this process has asked for the node's status since the last call.
    pub fn take_status_request(&self) -> bool {
        self.local.take_status_request()
    }

    /// Answers all status requests of this process.
    pub fn answer_status(&self, status: &StatusReport) {
        self.local.answer_status(status);
    }

    /// Buffers the datagrams that have arrived, without blocking. Group requests are dropped.
    pub fn read(&mut self) -> io::Result<()> {
        let sockets = &mut self.endpoint.sockets;
        let me = self.endpoint.entry.member();
        let now = sockets.clock().now();
        if self.network_changes.is_due(now) {
            let has_unreachable_member = false;
            let changes = self.network_changes.take(
                now,
                me,
                &self.configured,
                has_unreachable_member,
                sockets,
            );
            for change in changes {
                if let NetworkChange::Node { id, addresses } = change
                    && id == me.node()
                {
                    self.addresses = addresses.first().copied().unwrap_or(self.addresses);
                }
            }
        }

        sockets.wait(Some(Instant::ZERO))?;
        for (id, socket) in [
            (REQUESTS, Some(Socket::Requests)),
            (GROUP_REQUESTS, None),
            (PEERS, Some(Socket::Peers)),
            (PEER_GROUP, Some(Socket::Peers)),
        ] {
            if !sockets.has(id) {
                continue;
            }

            sockets.receive(id, PEER_BUDGET, &mut self.batch)?;
            if let Some(socket) = socket {
                for datagram in self.batch.iter() {
                    let bytes = Bytes::copy_from_slice(datagram.bytes);
                    self.received.push_back((socket, datagram.from, bytes));
                }
            }
            self.batch.clear();
        }
        Ok(())
    }

    /// Takes the next buffered datagram, with its socket and source.
    pub fn take(&mut self) -> Option<(Socket, Address, Bytes)> {
        self.received.pop_front()
    }

    /// Sends a datagram, treating failure as packet loss.
    pub fn send(&mut self, socket: Socket, to: Address, packet: Bytes) {
        let socket = match socket {
            Socket::Peers => PEERS,
            Socket::Requests => REQUESTS,
        };
        let mut batch = TransmitBatch::new();
        batch.push(socket, to, packet);
        _ = self.endpoint.sockets.transmit(&mut batch);
    }
}
