//! Keeps gateways and routers informed of the membership, of workers, and of requests that finished
//! without being executed. The applier reports the executed ones.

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

/// Interval between membership reports or worker registrations. A router considers a worker dead
/// after four missed intervals.
const ANNOUNCE_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Debug)]
pub(crate) struct Forwarders {
    addresses: Vec<Address>,
    finished: feedback::Outbox,
    next_announce_at: Instant,
    is_worker: bool,
    group_packets: u64,
}

impl Forwarders {
    pub(crate) fn new(now: Instant, config: &NodeConfig) -> Self {
        Self {
            addresses: config.forwarders.clone(),
            finished: feedback::Outbox::new(config.feedback_epoch),
            next_announce_at: now,
            is_worker: config.registers,
            group_packets: 0,
        }
    }

    /// Returns whether the addresses have changed.
    pub(crate) fn set_addresses(&mut self, addresses: &[Address]) -> bool {
        let has_changed = self.addresses != addresses;
        self.addresses = addresses.to_vec();
        has_changed
    }

    pub(crate) fn count_group_packet(&mut self, from: Address) {
        if self.addresses.contains(&from) {
            self.group_packets += 1;
        }
    }

    /// Releases the credit of `request` with the next report.
    pub(crate) fn finished(&mut self, request: &RequestHead) {
        if !self.addresses.is_empty() {
            self.finished.answered(Feedback {
                rid: request.rid,
                client: request.client,
            });
        }
    }

    pub(crate) fn flush(&mut self, outbox: &mut Outbox) {
        if self.finished.has_unsent() {
            let addresses = &self.addresses;
            self.finished
                .flush(&mut |packet| send_to_all(addresses, &packet, outbox));
        }
    }

    pub(crate) fn next_announcement(&self) -> Option<Instant> {
        if self.addresses.is_empty() {
            return None;
        }
        Some(self.next_announce_at)
    }

    pub(crate) fn announce_now(&mut self, now: Instant) {
        self.next_announce_at = now;
    }

    /// Reports the membership, or registers this node as a worker, when that is due.
    pub(crate) fn announce(
        &mut self,
        now: Instant,
        cluster: ClusterId,
        members: impl FnOnce() -> Membership,
        out: &mut Outbox,
    ) {
        if self.next_announcement().is_none_or(|due| now < due) {
            return;
        }

        self.next_announce_at = now + ANNOUNCE_INTERVAL;
        if self.is_worker {
            self.send_registration(false, out);
            return;
        }

        // Include learners, which need the bodies too.
        let membership = members();
        let nodes = membership.members.values().map(|member| {
            let addresses = &member.addresses;
            NodeAddresses {
                requests: addresses.requests,
                group_requests: addresses.group_requests.unwrap_or(addresses.requests),
            }
        });
        let cluster = if cluster.is_complete() {
            cluster
        } else {
            ClusterId::default()
        };
        let packet = write_nodes(cluster.0, membership.epoch, self.group_packets, nodes);
        send_to_all(&self.addresses, &packet, out);
    }

    pub(crate) fn leave_routers(&self, out: &mut Outbox) {
        if self.is_worker {
            self.send_registration(true, out);
        }
    }

    fn send_registration(&self, is_leaving: bool, outbox: &mut Outbox) {
        let packet = self.finished.registration(is_leaving);
        send_to_all(&self.addresses, &packet, outbox);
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
            config.forwarders = vec![address(1), address(2)];
            config.registers = registers;
        });
        let forwarders = Forwarders::new(START, &parts.config);
        (parts, forwarders)
    }

    #[test]
    fn the_members_are_reported_at_intervals_and_immediately_after_a_change() {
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
        for rid in 1..=3 {
            forwarders.finished(&RequestHead {
                rid,
                ..request(1).0
            });
        }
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
