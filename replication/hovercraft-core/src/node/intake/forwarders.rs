//! Reports to gateways and routers (protocol.md §9): the members of the group, whether this node is
//! a worker, and the requests that it has refused or answered without executing them. The applier
//! reports the requests that it executes.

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

/// Interval of the reports about members and workers. A router takes a worker for dead after four
/// of them.
const ANNOUNCE_EVERY: Duration = Duration::from_millis(250);

/// The gateways and routers in front of this node, and the reports for them.
#[derive(Debug)]
pub(crate) struct Forwarders {
    addresses: Vec<Address>,
    /// Finished requests that were not reported yet.
    finished: feedback::Outbox,
    /// When to report the members, or this node as a worker, the next time.
    announce_at: Instant,
    /// Whether this node is a worker behind routers.
    registers: bool,
    /// Number of packets of gateways and routers that have arrived at the address for all nodes.
    shared: u64,
}

impl Forwarders {
    /// Creates the state with the configured addresses. The first report is due at once.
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

    /// Notes a packet that has arrived at the address for all nodes.
    pub(crate) fn received_shared(&mut self, from: Address) {
        self.shared += u64::from(self.addresses.contains(&from));
    }

    /// Notes that the group no longer works on a request.
    pub(crate) fn finished(&mut self, request: &RequestHead) {
        if !self.addresses.is_empty() {
            self.finished.answered(Feedback { rid: request.rid, client: request.client });
        }
    }

    /// Reports the requests that have finished since the last call.
    pub(crate) fn flush(&mut self, outbox: &mut Outbox) {
        if self.finished.is_fresh() {
            let addresses = &self.addresses;
            self.finished.flush(&mut |packet| send_to_all(addresses, &packet, outbox));
        }
    }

    /// Time of the next report about the members or this worker; `None` without gateways and
    /// routers.
    pub(crate) fn next_announcement(&self) -> Option<Instant> {
        (!self.addresses.is_empty()).then_some(self.announce_at)
    }

    /// Makes the next report due now, because the members have changed.
    pub(crate) fn announce_now(&mut self, now: Instant) {
        self.announce_at = now;
    }

    /// Reports at regular intervals the `cluster` and its `members`, or that this node is a worker.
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
            group_requests: member.addresses.group_requests.unwrap_or(member.addresses.requests),
        });
        let cluster = Some(cluster).filter(|cluster| cluster.is_complete()).unwrap_or_default();
        let packet = write_nodes(cluster.0, membership.epoch, self.shared, nodes);
        send_to_all(&self.addresses, &packet, out);
    }

    /// Reports to routers that this node is no longer a worker, if it was one.
    pub(crate) fn leave_routers(&self, out: &mut Outbox) {
        if self.registers {
            self.register(true, out);
        }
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::fixture::*;

    /// A node behind two gateways or routers.
    fn behind_two(registers: bool) -> (Parts, Forwarders) {
        let parts =
            Parts::new(|config| (config.forwarders, config.registers) = (vec![address(1), address(2)], registers));
        let forwarders = Forwarders::new(START, &parts.config);
        (parts, forwarders)
    }

    #[test]
    fn the_members_are_reported_at_intervals_and_at_once_after_a_change() {
        let (mut parts, mut forwarders) = behind_two(false);
        for (millis, has_changed, reports) in [(0, false, 2), (249, false, 0), (250, false, 2), (251, true, 2)] {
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
        (1..=3).for_each(|rid| forwarders.finished(&RequestHead { rid, ..request(1).0 }));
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
