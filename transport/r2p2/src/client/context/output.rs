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

#[derive(Debug)]
struct Transmit {
    target: Target,
    packet: Bytes,
}

#[derive(PartialEq, Eq, PartialOrd, Ord, Debug)]
struct PacedKey {
    due_at: Instant,
    request: RequestId,
    position: usize,
}

#[derive(Debug, Default)]
pub(crate) struct Output {
    transmits: VecDeque<Transmit>,
    paced: BTreeMap<PacedKey, Transmit>,
    completions: VecDeque<Completion>,
}

impl Output {
    pub(super) fn without_packets(self) -> Self {
        Self {
            completions: self.completions,
            ..Self::default()
        }
    }

    pub(crate) fn ready_packets(&self) -> usize {
        self.transmits.len()
    }

    pub(crate) fn is_transmit_queue_full(&self, config: &ClientConfig) -> bool {
        self.transmits.len() + self.paced.len() >= config.transmits_max
    }

    pub(crate) fn is_completion_queue_full(&self, config: &ClientConfig) -> bool {
        self.completions.len() >= config.outstanding_max + config.held_max
    }

    pub(crate) fn send(&mut self, target: Target, packet: Bytes) {
        self.transmits.push_back(Transmit { target, packet });
    }

    #[inline]
    pub(crate) fn send_to_all(&mut self, to: &Destinations<'_>, packet: Bytes) {
        if to.copies.is_empty() && to.fallback_node.is_none() {
            self.send(to.target, packet);
            return;
        }

        self.send(to.target, packet.clone());
        // Give each copy its own allocation so that it's sealed separately. Otherwise nodes would
        // discard it as a duplicate of the group packet.
        for node in to.copies.iter().chain(&to.fallback_node) {
            self.send(Target::Address(*node), Bytes::copy_from_slice(&packet));
        }
    }

    /// Spreads the queued packets after the first `skipped` evenly over the period `over`.
    pub(crate) fn pace(
        &mut self,
        now: Instant,
        id: RequestId,
        to: &Destinations<'_>,
        skipped: usize,
        over: Duration,
    ) {
        let transmits = self.transmits.drain(skipped..);
        let copies_per_packet = 1 + to.copies.len() + usize::from(to.fallback_node.is_some());
        let packets = transmits.len() / copies_per_packet;
        let intervals = packets.saturating_sub(1).max(1) as u32;

        for (position, transmit) in transmits.enumerate() {
            let packet_index = (position / copies_per_packet) as u32;
            let key = PacedKey {
                due_at: now + over * packet_index / intervals,
                request: id,
                position,
            };
            self.paced.insert(key, transmit);
        }
    }

    pub(crate) fn move_to_back(&mut self, positions: Range<usize>) {
        if positions.end < self.transmits.len() {
            self.transmits.make_contiguous()[positions.start..].rotate_left(positions.len());
        }
    }

    #[inline]
    pub(crate) fn is_pacing(&self) -> bool {
        !self.paced.is_empty()
    }

    pub(crate) fn next_paced_at(&self) -> Option<Instant> {
        self.paced.first_key_value().map(|(key, _)| key.due_at)
    }

    #[inline(never)]
    pub(crate) fn release_paced(
        &mut self,
        now: Instant,
        is_outstanding: impl Fn(RequestId) -> bool,
    ) {
        while let Some(first) = self.paced.first_entry()
            && first.key().due_at <= now
        {
            let (key, transmit) = first.remove_entry();
            // The request may have been answered or abandoned while its packets were waiting.
            if is_outstanding(key.request) {
                self.transmits.push_back(transmit);
            }
        }
    }

    #[inline]
    pub(crate) fn complete(&mut self, completion: Completion, counters: &mut ClientCounters) {
        let counter = match &completion.outcome {
            Outcome::Ok(_) => &mut counters.completed_ok,
            Outcome::NotExecuted(_) => &mut counters.completed_not_executed,
            Outcome::Unknown => &mut counters.completed_unknown,
            Outcome::Expired => &mut counters.completed_expired,
            Outcome::ClusterReplaced => &mut counters.completed_cluster_replaced,
            Outcome::TooLarge { .. } => &mut counters.completed_too_large,
            Outcome::ReplyGone => &mut counters.completed_reply_gone,
            Outcome::ServiceError(_) => &mut counters.completed_service_error,
        };
        *counter += 1;
        self.completions.push_back(completion);
    }

    #[inline]
    pub(crate) fn pop(&mut self, counters: &mut ClientCounters) -> Option<ClientOutput> {
        if let Some(Transmit { target, packet }) = self.transmits.pop_front() {
            counters.packets_sent += 1;
            return Some(ClientOutput::Transmit { target, packet });
        }
        self.take_completion().map(ClientOutput::Done)
    }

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
            is_unicast_to_all: false,
            fallback_node: Some(b),
        };
        let mut output = Output::default();
        output.send_to_all(&to, "packet".into());
        let (targets, packets): (Vec<_>, Vec<_>) = output
            .transmits
            .into_iter()
            .map(|transmit| (transmit.target, transmit.packet))
            .unzip();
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
