//! Selective retransmission of multi-packet requests. See
//! docs/internals/protocol/wire.md#multi-packet-messages.
//!
//! A long request that times out may still be queued on a link, so the client doesn't simply resend
//! it. Instead it sends an *inquiry*, and each server answers with an ACK that lists the packets
//! it's missing. Only packets sent before the inquiry count as lost, so a packet is resent once
//! even if several servers report it.
//!
//! Lost packets are resent in *rounds* of one congestion window each. A server forgets a request
//! once it has received all of it, so a complete request looks the same as one that never arrived.
//! If no server holds any packets, the client therefore waits a little for the reply before
//! resending everything.

use std::collections::BTreeSet;

use crate::Instant;
use crate::client::congestion::Flight;

/// Rounds allowed at full speed, beyond one per packet. Needing more means that a server keeps
/// losing the retransmissions, so we slow down to save bandwidth.
const SPARE_ROUNDS: usize = 24;

#[derive(Debug)]
pub(crate) struct Upload {
    packets: Vec<Sent>,
    lost_packets: BTreeSet<u16>,
    latest_round: Flight,
    rounds_since_restart: usize,
    last_answered_inquiry: Instant,
    /// Timestamp of the latest inquiry that found part of the request on a server.
    last_partial_report: Instant,
    phase: Phase,
}

#[derive(Clone, Copy, Debug)]
struct Sent {
    sent_at: Instant,
    /// Whether a server reported this packet missing. Repairs also reach servers that have
    /// completed and forgotten the request, so holding one doesn't mean that a server is waiting
    /// for the rest.
    is_repair: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Phase {
    Sent,
    /// A round is in flight, with more packets waiting.
    InRound,
    Pausing,
    /// No server holds any packet, so all are resent when the timer fires.
    Forgotten,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Part {
    Whole,
    Inquiry,
    /// Up to this many lost packets.
    Round(usize),
}

/// The packets of a request to send next.
#[derive(PartialEq, Eq, Debug)]
pub(crate) struct Selection {
    pub(crate) packets: Vec<u16>,
    /// Whether an inquiry must follow the packets.
    pub(crate) needs_inquiry: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct AckReport {
    /// Timestamp of the inquiry, if this is its first ACK.
    pub(crate) inquired_at: Option<Instant>,
    pub(crate) newly_lost: usize,
    pub(crate) next: NextStep,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum NextStep {
    Nothing,
    Round,
    /// The request may have arrived in full, so wait before resending it.
    AwaitReply,
}

impl Upload {
    pub(crate) fn new(now: Instant, packets: u16) -> Self {
        let sent = Sent {
            sent_at: now,
            is_repair: false,
        };
        Self {
            packets: vec![sent; packets.into()],
            lost_packets: BTreeSet::new(),
            latest_round: Flight {
                sent_at: now,
                packets: packets.into(),
            },
            rounds_since_restart: 0,
            last_answered_inquiry: now,
            last_partial_report: Instant::ZERO,
            phase: Phase::Sent,
        }
    }

    pub(crate) const fn packets(&self) -> u16 {
        self.packets.len() as u16
    }

    pub(crate) const fn latest_round(&self) -> Flight {
        self.latest_round
    }

    /// Returns whether the timer is for the next round rather than an overdue reply.
    pub(crate) const fn is_round_due(&self) -> bool {
        matches!(self.phase, Phase::Pausing | Phase::Forgotten)
    }

    /// Returns whether further rounds must wait for a timeout. See [`SPARE_ROUNDS`].
    pub(crate) const fn is_stuck(&self) -> bool {
        self.rounds_since_restart >= self.packets.len() + SPARE_ROUNDS
    }

    /// The ACK lists the `missing` packets below index `end`. `inquired` is the echoed inquiry
    /// timestamp, or `None` if the request's last packet triggered the ACK.
    pub(crate) fn on_ack(
        &mut self,
        inquired: Option<Instant>,
        missing: &BTreeSet<u16>,
        end: usize,
    ) -> AckReport {
        let acked_at = inquired
            .or(self.packets.last().map(|last| last.sent_at))
            .unwrap_or(Instant::ZERO);
        let inquired_at = inquired.filter(|at| *at > self.last_answered_inquiry);
        self.last_answered_inquiry = inquired_at.unwrap_or(self.last_answered_inquiry);

        // Check whether the server holds any of the original transmission. Ignore the last packet,
        // because a duplicate of it can arrive after the request completed.
        let end = end.min(self.packets.len() - 1);
        let originals = || {
            (0..)
                .zip(&self.packets)
                .take(end)
                .filter(|(_, sent)| !sent.is_repair)
        };
        let is_partly_received = originals().next().is_none()
            || originals().any(|(packet, _)| !missing.contains(&packet));

        let wanted_before = self.lost_packets.len();
        if is_partly_received {
            self.last_partial_report = self.last_partial_report.max(acked_at);
            for (packet, sent) in (0..).zip(&mut self.packets) {
                // A packet that we have resent since may still be on its way. Without this check,
                // it would be resent once for each server that reports it.
                let is_lost = sent.sent_at <= acked_at && missing.contains(&packet);
                if is_lost && self.lost_packets.insert(packet) {
                    sent.is_repair = true;
                }
            }
        }

        let is_after_round = acked_at >= self.latest_round.sent_at;
        let (phase, next) = match self.phase {
            Phase::Sent | Phase::Forgotten if !self.lost_packets.is_empty() => {
                (Phase::Pausing, NextStep::Round)
            }
            Phase::InRound if is_after_round => (Phase::Pausing, NextStep::Round),
            // No server has reported a part of the request. Either all of it was lost, or it is
            // complete and the reply is on its way.
            Phase::Sent if is_after_round && acked_at > self.last_partial_report => {
                (Phase::Forgotten, NextStep::AwaitReply)
            }
            phase => (phase, NextStep::Nothing),
        };
        self.phase = phase;

        AckReport {
            inquired_at,
            newly_lost: self.lost_packets.len() - wanted_before,
            next,
        }
    }

    /// Selects the packets to send `now`.
    pub(crate) fn select_packets(&mut self, now: Instant, part: Part) -> Selection {
        let limit = match part {
            Part::Inquiry => {
                return Selection {
                    packets: Vec::new(),
                    needs_inquiry: true,
                };
            }
            Part::Whole => usize::MAX,
            Part::Round(limit) => limit,
        };
        if part == Part::Whole || self.phase == Phase::Forgotten {
            self.lost_packets = (0..self.packets()).collect();
            self.rounds_since_restart = 0;
            for sent in &mut self.packets {
                sent.is_repair = false;
            }
        }

        // Oldest first, so that a server that keeps losing the first packets can't starve the
        // packets that another server needs.
        let mut chosen = Vec::from_iter(self.lost_packets.iter().copied());
        chosen.sort_by_key(|packet| self.packets[usize::from(*packet)].sent_at);
        chosen.truncate(limit);
        chosen.sort_unstable();
        for packet in &chosen {
            self.lost_packets.remove(packet);
            self.packets[usize::from(*packet)].sent_at = now;
        }

        self.latest_round = Flight {
            sent_at: now,
            packets: chosen.len(),
        };
        self.rounds_since_restart += 1;
        self.phase = if self.lost_packets.is_empty() {
            Phase::Sent
        } else {
            Phase::InRound
        };
        Selection {
            packets: chosen,
            needs_inquiry: self.phase == Phase::InRound,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(nanos: u64) -> Instant {
        Instant::from_nanos(nanos)
    }

    fn ack(
        upload: &mut Upload,
        inquired: Option<u64>,
        missing: impl IntoIterator<Item = u16>,
    ) -> (usize, NextStep) {
        let AckReport {
            newly_lost: lost,
            next,
            ..
        } = upload.on_ack(inquired.map(at), &missing.into_iter().collect(), 8);
        (lost, next)
    }

    #[test]
    fn a_lost_packet_is_retransmitted_once_for_all_servers_and_all_earlier_inquiries() {
        let mut upload = Upload::new(at(1), 8);
        assert_eq!(ack(&mut upload, None, [2, 5, 900]), (2, NextStep::Round));
        assert_eq!(
            upload.select_packets(at(10), Part::Round(32)),
            Selection {
                packets: vec![2, 5],
                needs_inquiry: false
            }
        );
        assert_eq!(
            [None, Some(5)].map(|inquired| ack(&mut upload, inquired, [2, 5])),
            [(0, NextStep::Nothing); 2]
        );
        assert_eq!(ack(&mut upload, Some(20), [2]), (1, NextStep::Round));
        assert!(upload.is_round_due());
    }

    #[test]
    fn only_the_ack_for_its_own_inquiry_ends_a_round() {
        let mut upload = Upload::new(at(1), 8);
        assert_eq!(ack(&mut upload, Some(5), 3..8), (5, NextStep::Round));
        assert_eq!(
            upload.select_packets(at(10), Part::Round(2)),
            Selection {
                packets: vec![3, 4],
                needs_inquiry: true
            }
        );
        assert_eq!(ack(&mut upload, Some(7), 2..8), (1, NextStep::Nothing));
        assert_eq!(ack(&mut upload, Some(10), 5..8), (0, NextStep::Round));
        assert_eq!(
            upload.select_packets(at(20), Part::Round(4)),
            Selection {
                packets: vec![2, 5, 6, 7],
                needs_inquiry: false
            }
        );
    }

    #[test]
    fn packets_that_are_lost_again_wait_behind_the_others() {
        let mut upload = Upload::new(at(1), 8);
        ack(&mut upload, Some(5), [0, 1, 6]);
        assert_eq!(
            upload.select_packets(at(10), Part::Round(2)).packets,
            [0, 1]
        );
        ack(&mut upload, Some(10), [0, 1]);
        assert_eq!(
            upload.select_packets(at(20), Part::Round(2)).packets,
            [0, 6]
        );
    }

    #[test]
    fn an_upload_is_stuck_after_one_round_for_each_packet_and_the_spare_ones() {
        let mut upload = Upload::new(at(1), 8);
        for time in 1..=32 {
            assert_eq!(
                (upload.is_stuck(), ack(&mut upload, Some(time), [3])),
                (false, (1, NextStep::Round))
            );
            upload.select_packets(at(time + 1), Part::Round(1));
        }
        assert!(upload.is_stuck());
    }

    #[test]
    fn a_duplicate_of_the_last_packet_shows_no_loss() {
        assert_eq!(
            ack(&mut Upload::new(at(1), 8), Some(5), 0..7),
            (0, NextStep::AwaitReply)
        );
    }

    #[test]
    fn all_packets_are_repeated_if_no_server_has_more_than_repairs() {
        let mut upload = Upload::new(at(1), 8);
        ack(&mut upload, Some(5), [0]);
        assert_eq!(
            ack(&mut upload, Some(5), 0..8),
            (0, NextStep::Nothing),
            "another server has a part"
        );
        upload.select_packets(at(10), Part::Round(32));
        assert_eq!(ack(&mut upload, Some(20), 1..8), (0, NextStep::AwaitReply));
        assert_eq!(
            upload.select_packets(at(30), Part::Round(32)).packets.len(),
            8
        );
    }
}
