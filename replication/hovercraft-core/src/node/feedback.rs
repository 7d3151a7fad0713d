//! Reports to gateways and routers (protocol.md §9): the members of the group, whether this node is
//! a worker, and the requests that it has refused or answered without executing them. The applier
//! reports the requests that it executes.

use std::time::Duration;

use bytes::Bytes;
use r2p2::feedback;
use r2p2::wire::{Feedback, NodeAddresses, write_nodes};
use r2p2::{Address, Instant};

use super::Node;
use super::outbox::Outbox;
use crate::applier::Work;
use crate::config::NodeConfig;
use crate::entry::RequestHead;

/// Interval of the reports about members and workers. A router takes a worker for dead after four
/// of them.
const ANNOUNCE_EVERY: Duration = Duration::from_millis(250);

/// The gateways and routers in front of this node, and the reports for them.
#[derive(Debug)]
pub(super) struct Forwarders {
    addresses: Vec<Address>,
    /// Finished requests that were not reported yet.
    finished: feedback::Outbox,
    /// When to report the members, or this node as a worker, the next time.
    announce_at: Instant,
    /// Number of their packets that have arrived at the address for all nodes.
    shared: u64,
}

impl Forwarders {
    pub(super) fn new(now: Instant, config: &NodeConfig) -> Self {
        Self {
            addresses: config.forwarders.clone(),
            finished: feedback::Outbox::new(config.feedback_epoch),
            announce_at: now,
            shared: 0,
        }
    }

    /// Notes a packet that has arrived at the address for all nodes.
    pub(super) fn received_shared(&mut self, from: Address) {
        self.shared += u64::from(self.addresses.contains(&from));
    }

    /// Notes that the group no longer works on a request.
    pub(super) fn finished(&mut self, request: &RequestHead) {
        if !self.addresses.is_empty() {
            self.finished.answered(Feedback { rid: request.rid, client: request.client });
        }
    }

    /// Reports the requests that have finished since the last call.
    pub(super) fn flush(&mut self, outbox: &mut Outbox) {
        if self.finished.is_fresh() {
            let addresses = &self.addresses;
            self.finished.flush(&mut |packet| send_to_all(addresses, &packet, outbox));
        }
    }

    /// When to call [`Node::announce_to_forwarders`]; `None` without gateways and routers.
    pub(super) fn next_announcement(&self) -> Option<Instant> {
        (!self.addresses.is_empty()).then_some(self.announce_at)
    }

    /// Makes the next report due now, because the members have changed.
    pub(super) fn announce_now(&mut self, now: Instant) {
        self.announce_at = now;
    }

    /// Reports that this node is a worker, or with `leaves` that it is one no longer.
    fn register(&self, leaves: bool, outbox: &mut Outbox) {
        send_to_all(&self.addresses, &self.finished.registration(leaves), outbox);
    }
}

fn send_to_all(addresses: &[Address], packet: &Bytes, outbox: &mut Outbox) {
    for to in addresses {
        outbox.send_to_client(*to, packet.clone());
    }
}

impl Node {
    /// Handles the addresses that a name server states now for the aggregator, and for gateway and
    /// router.
    pub fn handle_role_addresses(&mut self, aggregator: Option<Address>, forwarders: Vec<Address>) {
        self.config.aggregator = aggregator;
        if self.forwarders.addresses != forwarders {
            self.server.set_forwarders(&forwarders);
            self.forwarders.addresses.clone_from(&forwarders);
            self.outbox.apply(Work::Forwarders(forwarders));
        }
    }

    /// Reports the members of the group at regular intervals, or that this node is a worker.
    pub(super) fn announce_to_forwarders(&mut self, now: Instant) {
        if self.forwarders.next_announcement().is_none_or(|at| now < at) {
            return;
        }
        self.forwarders.announce_at = now + ANNOUNCE_EVERY;
        if self.config.registers {
            self.forwarders.register(false, &mut self.outbox);
            return;
        }
        // Learners are named too, because they need the bodies.
        let membership = self.roster.located(self.shareable_membership());
        let nodes = membership.members.values().map(|member| NodeAddresses {
            requests: member.addresses.requests,
            group_requests: member.addresses.group_requests.unwrap_or(member.addresses.requests),
        });
        let cluster = Some(self.cluster()).filter(|cluster| cluster.is_complete()).unwrap_or_default();
        let packet = write_nodes(cluster.0, membership.epoch, self.forwarders.shared, nodes);
        send_to_all(&self.forwarders.addresses, &packet, &mut self.outbox);
    }

    /// Reports to routers that this node is no longer a worker, if it was one.
    pub(super) fn leave_routers(&mut self) {
        if self.config.registers {
            self.forwarders.register(true, &mut self.outbox);
        }
    }
}
