//! Packets and completions that wait for the caller.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;

use crate::Instant;
use crate::client::config::ClientConfig;
use crate::client::counters::ClientCounters;
use crate::client::ids::RequestId;
use crate::client::outcome::{ClientOutput, Completion, Outcome, Target};
use crate::client::request::Destinations;

/// The queues from which the caller takes packets and completions.
#[derive(Debug, Default)]
pub(crate) struct Output {
    transmits: VecDeque<(Target, Bytes)>,
    /// Paced packets of multi-packet requests that are not due yet. The key is (due time, request,
    /// position among the packets of the transmission).
    paced: BTreeMap<(Instant, RequestId, usize), (Target, Bytes)>,
    completions: VecDeque<Completion>,
}

impl Output {
    /// Returns the number of outgoing packets that are ready for the caller to take and send.
    /// Packets that pacing still holds back do not count.
    pub(crate) fn packets(&self) -> usize {
        self.transmits.len()
    }

    /// Returns whether so many outgoing packets are queued that the client must delay new
    /// operations and skip retransmissions.
    pub(crate) fn is_congested(&self, config: &ClientConfig) -> bool {
        self.transmits.len() + self.paced.len() >= config.transmits_max
    }

    /// Returns whether the caller has left so many results of completed operations uncollected that
    /// the client must refuse new operations.
    pub(crate) fn is_neglected(&self, config: &ClientConfig) -> bool {
        self.completions.len() >= config.outstanding_max + config.held_max
    }

    /// Queues a packet for one destination.
    pub(crate) fn send(&mut self, target: Target, packet: Bytes) {
        self.transmits.push_back((target, packet));
    }

    /// Queues a packet for all its destinations.
    #[inline]
    pub(crate) fn send_to_all(&mut self, to: &Destinations<'_>, packet: Bytes) {
        if to.copies.is_empty() && to.in_turn.is_none() {
            return self.send(to.target, packet);
        }
        self.send(to.target, packet.clone());
        // Each copy has its own memory, so it is sealed on its own. Otherwise a node would ignore
        // it as a copy of the packet to all nodes.
        for node in to.copies.iter().chain(&to.in_turn) {
            self.send(Target::Address(*node), Bytes::copy_from_slice(&packet));
        }
    }

    /// Paces the queued packets after the first `skipped` evenly over the time from `now` to
    /// `now + over`. They are one transmission of the request `id`, with each packet queued once
    /// for every destination in `to`.
    pub(crate) fn pace(
        &mut self,
        now: Instant,
        id: RequestId,
        to: &Destinations<'_>,
        skipped: usize,
        over: Duration,
    ) {
        let packets = self.transmits.drain(skipped..);
        let each = 1 + to.copies.len() + usize::from(to.in_turn.is_some());
        let gaps = (packets.len() / each).saturating_sub(1).max(1) as u32;
        self.paced.extend(
            packets
                .enumerate()
                .map(|(at, packet)| ((now + over * (at / each) as u32 / gaps, id, at), packet)),
        );
    }

    /// Moves the queued packets at `positions` to the end of the queue.
    pub(crate) fn send_last(&mut self, positions: Range<usize>) {
        if positions.end < self.transmits.len() {
            self.transmits.make_contiguous()[positions.start..].rotate_left(positions.len());
        }
    }

    /// Returns whether any paced packet waits for its time.
    #[inline]
    pub(crate) fn is_pacing(&self) -> bool {
        !self.paced.is_empty()
    }

    /// Returns the time at which the next paced packet is due.
    pub(crate) fn next_paced(&self) -> Option<Instant> {
        self.paced.first_key_value().map(|((at, ..), _)| *at)
    }

    /// Queues the paced packets that are due, unless their request has ended.
    #[inline(never)]
    pub(crate) fn release(&mut self, now: Instant, is_outstanding: impl Fn(RequestId) -> bool) {
        while let Some(first) = self
            .paced
            .first_entry()
            .filter(|first| first.key().0 <= now)
        {
            let ((_, id, _), packet) = first.remove_entry();
            self.transmits.extend(is_outstanding(id).then_some(packet));
        }
    }

    /// Queues a completion, and counts its outcome.
    #[inline]
    pub(crate) fn complete(&mut self, completion: Completion, counters: &mut ClientCounters) {
        *match &completion.outcome {
            Outcome::Ok(_) => &mut counters.completed_ok,
            Outcome::NotExecuted(_) => &mut counters.completed_not_executed,
            Outcome::Unknown => &mut counters.completed_unknown,
            Outcome::Expired => &mut counters.completed_expired,
            Outcome::ClusterReplaced => &mut counters.completed_cluster_replaced,
            Outcome::TooLarge { .. } => &mut counters.completed_too_large,
            Outcome::ReplyGone => &mut counters.completed_reply_gone,
            Outcome::ServiceError(_) => &mut counters.completed_service_error,
        } += 1;
        self.completions.push_back(completion);
    }

    /// Takes the next packet, or the next completion if no packet waits.
    #[inline]
    pub(crate) fn take(&mut self, counters: &mut ClientCounters) -> Option<ClientOutput> {
        if let Some((target, packet)) = self.transmits.pop_front() {
            counters.packets_sent += 1;
            return Some(ClientOutput::Transmit { target, packet });
        }
        self.take_completion().map(ClientOutput::Done)
    }

    /// Takes the result of the next completed operation. Returns `None` while an outgoing packet
    /// waits for the caller to send it.
    #[inline]
    pub(crate) fn take_completion(&mut self) -> Option<Completion> {
        if self.transmits.is_empty() {
            self.completions.pop_front()
        } else {
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;
    use crate::Address;
    use crate::client::request::Path;

    #[test]
    fn each_copy_of_a_packet_has_its_own_memory() {
        let [a, b] = [1, 2].map(|port| Address::v4(Ipv4Addr::LOCALHOST, port));
        let to = Destinations {
            target: Target::Group,
            path: Path::Full,
            copies: &[a],
            to_each: false,
            in_turn: Some(b),
        };
        let mut output = Output::default();
        output.send_to_all(&to, "packet".into());
        let (targets, packets): (Vec<_>, Vec<_>) = output.transmits.into_iter().unzip();
        assert_eq!(
            targets,
            [Target::Group, Target::Address(a), Target::Address(b)]
        );
        assert!(packets.iter().all(|packet| packet == "packet"));
        assert!(
            packets[0].as_ptr() != packets[1].as_ptr()
                && packets[1].as_ptr() != packets[2].as_ptr()
        );
    }
}
