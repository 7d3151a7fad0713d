//! Reports to gateways and routers (docs/internals/protocol/flow-control.md): the members of the
//! group, whether this node is a worker, and the requests that it has refused or answered without
//! executing them. The applier reports the requests that it executes.

use std::time::Duration;

use bytes::Bytes;
use r2p2::feedback;
use r2p2::wire::{Feedback, NodeAddresses, write_nodes};
use r2p2::{Address, Instant};

use crate::config::NodeConfig;
use crate::id::ClusterId;
use crate::log::entry::RequestHead;
use crate::membership::Membership;
use crate::node::output::Outbox;

/// Interval at which a node announces itself to the proxies in front of it. It reports the
/// cluster's members to gateways, and registers as a backend server with routers. A router
/// considers a server dead after four intervals without a report.
const ANNOUNCE_EVERY: Duration = Duration::from_millis(250);

/// The gateways and routers that forward clients' requests to this node. It also tracks the reports
/// that the node owes them about finished requests and the group's members.
#[derive(Debug)]
pub(crate) struct Forwarders {
    addresses: Vec<Address>,
    /// The requests that this node has refused or answered without executing them, and has not yet
    /// reported to the gateways and routers.
    finished: feedback::Outbox,
    /// When to next report the membership to gateways and routers, or to register this node with
    /// the routers as a server for their requests.
    announce_at: Instant,
    /// Whether this node registers with routers, as one of the unreplicated servers among which
    /// they distribute requests.
    registers: bool,
    /// Number of packets from gateways and routers that this node has received at the group's
    /// multicast address. The node reports this number back to them.
    shared: u64,
}

impl Forwarders {
    /// Creates the state for this node's reports to the gateways and routers in `config`. The first
    /// announcement of the cluster's members is due at once.
    pub(crate) fn new(now: Instant, config: &NodeConfig) -> Self {
        Self {
            addresses: config.forwarders.clone(),
            finished: feedback::Outbox::new(config.feedback_epoch),
            announce_at: now,
            registers: config.registers,
            shared: 0,
        }
    }

    /// Replaces the addresses of the gateways and routers. Returns whether they have changed.
    pub(crate) fn set_addresses(&mut self, addresses: &[Address]) -> bool {
        let has_changed = self.addresses != addresses;
        self.addresses = addresses.to_vec();
        has_changed
    }

    /// Counts a packet that has arrived at the address on which all nodes receive client requests,
    /// if a gateway or router sent it.
    pub(crate) fn received_shared(&mut self, from: Address) {
        self.shared += u64::from(self.addresses.contains(&from));
    }

    /// Notes that the group has finished with a request, so that the next report tells the gateways
    /// and routers that it is no longer in flight.
    pub(crate) fn finished(&mut self, request: &RequestHead) {
        if !self.addresses.is_empty() {
            self.finished.answered(Feedback {
                rid: request.rid,
                client: request.client,
            });
        }
    }

    /// Tells the gateways and routers which requests this node has refused or answered without
    /// execution since the last call.
    pub(crate) fn flush(&mut self, outbox: &mut Outbox) {
        if self.finished.is_fresh() {
            let addresses = &self.addresses;
            self.finished
                .flush(&mut |packet| send_to_all(addresses, &packet, outbox));
        }
    }

    /// When this node next sends the membership to gateways and routers, or registers with its
    /// routers as an unreplicated server. `None` if it has no gateways or routers.
    pub(crate) fn next_announcement(&self) -> Option<Instant> {
        (!self.addresses.is_empty()).then_some(self.announce_at)
    }

    /// Makes this node's next membership report to gateways and routers due now, because the
    /// members have changed.
    pub(crate) fn announce_now(&mut self, now: Instant) {
        self.announce_at = now;
    }

    /// Periodically sends the `cluster` id and its `members` to the gateways and routers in front
    /// of this node; does nothing until that is due. An unreplicated server behind routers
    /// registers with them instead.
    pub(crate) fn announce(
        &mut self,
        now: Instant,
        cluster: ClusterId,
        members: impl FnOnce() -> Membership,
        out: &mut Outbox,
    ) {
        if self.next_announcement().is_none_or(|at| now < at) {
            return;
        }
        self.announce_at = now + ANNOUNCE_EVERY;
        if self.registers {
            self.register(false, out);
            return;
        }
        // Learners are named too, because they need the bodies.
        let membership = members();
        let nodes = membership.members.values().map(|member| NodeAddresses {
            requests: member.addresses.requests,
            group_requests: member
                .addresses
                .group_requests
                .unwrap_or(member.addresses.requests),
        });
        let cluster = Some(cluster)
            .filter(|cluster| cluster.is_complete())
            .unwrap_or_default();
        let packet = write_nodes(cluster.0, membership.epoch, self.shared, nodes);
        send_to_all(&self.addresses, &packet, out);
    }

    /// Deregisters this node from the routers, if it has registered with them as a server for their
    /// requests.
    pub(crate) fn leave_routers(&self, out: &mut Outbox) {
        if self.registers {
            self.register(true, out);
        }
    }

    /// Tells the routers (load balancers) that they may forward requests to this node, or with
    /// `leaves` that they must stop.
    fn register(&self, leaves: bool, outbox: &mut Outbox) {
        send_to_all(&self.addresses, &self.finished.registration(leaves), outbox);
    }
}

fn send_to_all(addresses: &[Address], packet: &Bytes, outbox: &mut Outbox) {
    for to in addresses {
        outbox.send_to_client(*to, packet.clone());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::fixture::*;

    /// A node behind two gateways or routers.
    fn behind_two(registers: bool) -> (Parts, Forwarders) {
        let parts = Parts::new(|config| {
            (config.forwarders, config.registers) = (vec![address(1), address(2)], registers)
        });
        let forwarders = Forwarders::new(START, &parts.config);
        (parts, forwarders)
    }

    #[test]
    fn the_members_are_reported_at_intervals_and_at_once_after_a_change() {
        let (mut parts, mut forwarders) = behind_two(false);
        for (millis, has_changed, reports) in [
            (0, false, 2),
            (249, false, 0),
            (250, false, 2),
            (251, true, 2),
        ] {
            if has_changed {
                forwarders.announce_now(at(millis));
            }
            forwarders.announce(at(millis), settings().cluster, group, &mut parts.out);
            assert_eq!(parts.outputs().len(), reports, "{millis}");
        }
    }

    #[test]
    fn finished_requests_share_one_report_for_each_gateway() {
        let (mut parts, mut forwarders) = behind_two(false);
        (1..=3).for_each(|rid| {
            forwarders.finished(&RequestHead {
                rid,
                ..request(1).0
            })
        });
        for reports in [2, 0] {
            forwarders.flush(&mut parts.out);
            assert_eq!(parts.outputs().len(), reports);
        }
    }

    #[test]
    fn only_a_worker_tells_routers_that_it_leaves() {
        for (registers, reports) in [(true, 2), (false, 0)] {
            let (mut parts, forwarders) = behind_two(registers);
            forwarders.leave_routers(&mut parts.out);
            assert_eq!(parts.outputs().len(), reports);
        }
    }
}
