//! Selective retransmission of the packets of a multi-packet request that servers lack
//! (docs/internals/protocol/wire.md#multi-packet-messages).
//!
//! A client never retransmits a long request blindly, because the first transmission may still be
//! in the queue of a link. After a timeout it sends an *inquiry*. Each server answers with an ACK
//! that lists the packets that it lacks, and echoes the time of the inquiry. A listed packet is
//! lost only if it was sent before that time, so it is retransmitted once for all servers.
//!
//! Lost packets are retransmitted in *rounds* of one congestion window. If more are lost, an
//! inquiry follows the round, and its ACK begins the next one. After [`SPARE_ROUNDS`] a timeout
//! comes between the rounds.
//!
//! A server forgets a request when it is complete. So if no server has a part of it, the reply may
//! be under way, and the client waits a little longer before it retransmits everything.

use std::collections::BTreeSet;

use crate::Instant;

/// Extra retransmission rounds that a multi-packet request gets at full speed. After one round per
/// packet plus this many, the client waits for a timeout between rounds. By then some server is
/// evidently losing the retransmissions too, and fast rounds would only take bandwidth from other
/// traffic.
const SPARE_ROUNDS: usize = 24;

/// Tracks which packets of a multi-packet request are lost and must be retransmitted. It is used
/// only for requests that belong to a session.
#[derive(Debug)]
pub(crate) struct Upload {
    packets: Vec<Sent>,
    /// Indices of the request's packets that were lost and have not been retransmitted yet.
    wanted: BTreeSet<u16>,
    /// Send time and number of packets of the latest round of retransmissions, or of the first
    /// transmission.
    round: (Instant, usize),
    /// Number of retransmission rounds since the client last began to send the whole request.
    rounds: usize,
    /// Send time of the latest inquiry (query for missing packets) that any server has answered.
    answered: Instant,
    /// Send time of the latest inquiry (query for missing packets) that found a part of the request
    /// at some server.
    incomplete: Instant,
    phase: Phase,
}

#[derive(Clone, Copy, Debug)]
struct Sent {
    at: Instant,
    /// Whether this packet is retransmitted because a server reported it missing. Such packets are
    /// ignored when judging whether a server is waiting for the rest of the request. That is
    /// because they also reach servers that have already completed and forgotten the request.
    is_repair: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Phase {
    /// No packet waits for retransmission.
    Sent,
    /// A round of retransmissions is in flight, and further packets wait for the next round.
    InRound,
    /// The next round of retransmissions waits for the request's timer.
    Pausing,
    /// No server holds any packet of the request. The client retransmits all packets when the timer
    /// fires.
    Forgotten,
}

/// The part of a request that a client sends.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Part {
    Whole,
    /// No packet of the request, only an inquiry that asks the servers which packets are missing.
    Inquiry,
    /// A round of retransmissions: at most this many of the lost packets.
    Round(usize),
}

/// What the client learns from an ACK that lists missing packets of a request, and its next step.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Report {
    /// Send time of the inquiry (query for missing packets) that the ACK answers, if this is the
    /// first ACK for it.
    pub(crate) inquired: Option<Instant>,
    /// Number of packets that have turned out to be lost.
    pub(crate) lost: usize,
    pub(crate) next: Next,
}

/// The next step of a client after an ACK.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Next {
    /// The ACK needs no action: the client retransmits nothing now, and leaves the request's
    /// retransmission timer as it is.
    Nothing,
    /// The client retransmits the packets of the request that the servers have reported missing, at
    /// once or after a pause.
    Round,
    /// No server holds an incomplete copy of the request, so it may have arrived whole. The client
    /// waits a little longer for the reply before it retransmits all packets.
    AwaitReply,
}

impl Upload {
    /// Creates the state of a request that is sent `now` as `packets` packets.
    pub(crate) fn new(now: Instant, packets: u16) -> Self {
        Self {
            packets: vec![
                Sent {
                    at: now,
                    is_repair: false
                };
                packets.into()
            ],
            wanted: BTreeSet::new(),
            round: (now, packets.into()),
            rounds: 0,
            answered: now,
            incomplete: Instant::ZERO,
            phase: Phase::Sent,
        }
    }

    /// Returns the number of packets of the request.
    pub(crate) const fn packets(&self) -> u16 {
        self.packets.len() as u16
    }

    /// Returns when the latest round of this request's packets was sent, and how many packets it
    /// had. A round is either the first transmission or one batch of retransmissions.
    pub(crate) const fn round(&self) -> (Instant, usize) {
        self.round
    }

    /// Returns whether the request's timer is set for the next round of retransmissions, and not
    /// for an overdue reply.
    pub(crate) const fn is_round_due(&self) -> bool {
        matches!(self.phase, Phase::Pausing | Phase::Forgotten)
    }

    /// Returns whether so many rounds of retransmissions have failed that the next one must wait
    /// for a timeout.
    pub(crate) const fn is_stuck(&self) -> bool {
        self.rounds >= self.packets.len() + SPARE_ROUNDS
    }

    /// Processes a server's ACK, which lists the `missing` packets of this request among those with
    /// an index below `end`.
    ///
    /// After a timeout, the client asks the servers which packets they lack. If the ACK answers
    /// such an inquiry, `inquired` is the time at which the inquiry was sent. It is `None` if the
    /// ACK answers the request's last packet.
    pub(crate) fn acknowledged(
        &mut self,
        inquired: Option<Instant>,
        missing: &BTreeSet<u16>,
        end: usize,
    ) -> Report {
        let at = inquired
            .or(self.packets.last().map(|last| last.at))
            .unwrap_or(Instant::ZERO);
        let inquired = inquired.filter(|at| *at > self.answered);
        self.answered = inquired.unwrap_or(self.answered);
        // A duplicate of the last packet arrives after its request is complete.
        let end = end.min(self.packets.len() - 1);
        let judged = || {
            (0..)
                .zip(&self.packets)
                .take(end)
                .filter(|(_, sent)| !sent.is_repair)
        };
        let has_part =
            judged().next().is_none() || judged().any(|(packet, _)| !missing.contains(&packet));
        let before = self.wanted.len();
        if has_part {
            self.incomplete = self.incomplete.max(at);
            for (packet, sent) in (0..).zip(&mut self.packets) {
                sent.is_repair |=
                    sent.at <= at && missing.contains(&packet) && self.wanted.insert(packet);
            }
        }
        let is_after_round = at >= self.round.0;
        let (phase, next) = match self.phase {
            Phase::Sent | Phase::Forgotten if !self.wanted.is_empty() => {
                (Phase::Pausing, Next::Round)
            }
            Phase::InRound if is_after_round => (Phase::Pausing, Next::Round),
            Phase::Sent if is_after_round && at > self.incomplete => {
                (Phase::Forgotten, Next::AwaitReply)
            }
            phase => (phase, Next::Nothing),
        };
        self.phase = phase;
        Report {
            inquired,
            lost: self.wanted.len() - before,
            next,
        }
    }

    /// Selects the packets of a multi-packet request that the caller must send `now`. `part` asks
    /// for all packets, a limited number of the lost ones, or none. Returns the packet numbers, and
    /// whether the caller must then ask the servers which packets are still missing.
    pub(crate) fn take(&mut self, now: Instant, part: Part) -> (Vec<u16>, bool) {
        let room = match part {
            Part::Inquiry => return (Vec::new(), true),
            Part::Whole => usize::MAX,
            Part::Round(room) => room,
        };
        if part == Part::Whole || self.phase == Phase::Forgotten {
            (self.wanted, self.rounds) = ((0..self.packets()).collect(), 0);
            self.packets
                .iter_mut()
                .for_each(|sent| sent.is_repair = false);
        }
        // The longest wait comes first. Failure that this prevents: one server loses the first
        // packets again and again, and those that another one lacks are never sent.
        let mut chosen = Vec::from_iter(self.wanted.iter().copied());
        chosen.sort_by_key(|packet| self.packets[usize::from(*packet)].at);
        chosen.truncate(room);
        chosen.sort_unstable();
        for packet in &chosen {
            self.wanted.remove(packet);
            self.packets[usize::from(*packet)].at = now;
        }
        (self.round, self.rounds) = ((now, chosen.len()), self.rounds + 1);
        self.phase = if self.wanted.is_empty() {
            Phase::Sent
        } else {
            Phase::InRound
        };
        (chosen, self.phase == Phase::InRound)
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
    ) -> (usize, Next) {
        let Report { lost, next, .. } =
            upload.acknowledged(inquired.map(at), &missing.into_iter().collect(), 8);
        (lost, next)
    }

    #[test]
    fn a_lost_packet_is_retransmitted_once_for_all_servers_and_all_earlier_inquiries() {
        let mut upload = Upload::new(at(1), 8);
        assert_eq!(ack(&mut upload, None, [2, 5, 900]), (2, Next::Round));
        assert_eq!(upload.take(at(10), Part::Round(32)), (vec![2, 5], false));
        assert_eq!(
            [None, Some(5)].map(|inquired| ack(&mut upload, inquired, [2, 5])),
            [(0, Next::Nothing); 2]
        );
        assert_eq!(ack(&mut upload, Some(20), [2]), (1, Next::Round));
        assert!(upload.is_round_due());
    }

    #[test]
    fn only_the_ack_for_its_own_inquiry_ends_a_round() {
        let mut upload = Upload::new(at(1), 8);
        assert_eq!(ack(&mut upload, Some(5), 3..8), (5, Next::Round));
        assert_eq!(upload.take(at(10), Part::Round(2)), (vec![3, 4], true));
        assert_eq!(ack(&mut upload, Some(7), 2..8), (1, Next::Nothing));
        assert_eq!(ack(&mut upload, Some(10), 5..8), (0, Next::Round));
        assert_eq!(
            upload.take(at(20), Part::Round(4)),
            (vec![2, 5, 6, 7], false)
        );
    }

    #[test]
    fn packets_that_are_lost_again_wait_behind_the_others() {
        let mut upload = Upload::new(at(1), 8);
        ack(&mut upload, Some(5), [0, 1, 6]);
        assert_eq!(upload.take(at(10), Part::Round(2)).0, [0, 1]);
        ack(&mut upload, Some(10), [0, 1]);
        assert_eq!(upload.take(at(20), Part::Round(2)).0, [0, 6]);
    }

    #[test]
    fn an_upload_is_stuck_after_one_round_for_each_packet_and_the_spare_ones() {
        let mut upload = Upload::new(at(1), 8);
        for time in 1..=32 {
            assert_eq!(
                (upload.is_stuck(), ack(&mut upload, Some(time), [3])),
                (false, (1, Next::Round))
            );
            upload.take(at(time + 1), Part::Round(1));
        }
        assert!(upload.is_stuck());
    }

    #[test]
    fn a_duplicate_of_the_last_packet_shows_no_loss() {
        assert_eq!(
            ack(&mut Upload::new(at(1), 8), Some(5), 0..7),
            (0, Next::AwaitReply)
        );
    }

    #[test]
    fn all_packets_are_repeated_if_no_server_has_more_than_repairs() {
        let mut upload = Upload::new(at(1), 8);
        ack(&mut upload, Some(5), [0]);
        assert_eq!(
            ack(&mut upload, Some(5), 0..8),
            (0, Next::Nothing),
            "another server has a part"
        );
        upload.take(at(10), Part::Round(32));
        assert_eq!(ack(&mut upload, Some(20), 1..8), (0, Next::AwaitReply));
        assert_eq!(upload.take(at(30), Part::Round(32)).0.len(), 8);
    }
}
