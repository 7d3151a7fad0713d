//! The leader's retransmissions of the messages that one client lacks: [`Retransmitter`]
//! (docs/internals/protocol/services.md#events).
//!
//! The leader retransmits a message only because a SACK names it, so a silent client gets none. The
//! retransmissions for one SACK are a *round*, and their packets carry the round's label. A SACK
//! echoes the latest label that has arrived. That gives the round-trip time, and shows that a
//! missing message of an earlier round is lost and not still in transit. So no timeout can
//! retransmit a long message that is still crossing a slow link.
//!
//! A client may send false SACKs, so the congestion window does not bound the leader's work. A
//! [`Budget`] does, together with limits on the SACKs in a period and on the messages in a round.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;
use std::time::Duration;

use r2p2::Instant;
use r2p2::congestion::{InFlight, PathDelay, Window, WindowLimits};
use r2p2::wire::{Sack, Session};

use crate::flow::Queueing;

/// Parameters of the congestion window for retransmissions to a client, in bytes. The window
/// shrinks by one message for each loss, and grows by `unit` in each round trip. So even at a loss
/// rate of 5 %, its size is still 20 times `unit`.
const WINDOW: WindowLimits = WindowLimits {
    unit: 8 << 10,
    initial: 16 << 10,
    min: 8 << 10,
    max: 4 << 20,
};

/// Minimum time from the last retransmission or probe to the next probe. A probe is an empty packet
/// that the leader sends in response to a client's selective acknowledgement (SACK). It triggers
/// another SACK, so without this limit the two would ping-pong at full speed.
const PROBE_AFTER: Duration = Duration::from_millis(5);

/// Mask for the low 15 bits of a retransmission round's number. The packets of the round carry
/// these bits in a 16-bit label. The label's highest bit is always set, because 0 means no label.
const LABEL_BITS: u16 = 0x7fff;

/// Maximum number of messages that are retransmitted for one SACK. The applier executes no entry
/// while it sends them.
const ROUND_MAX: usize = 1024;

/// Maximum number of retransmitted messages in flight to one client. The leader checks these
/// messages against every selective acknowledgement (SACK) from that client.
const FLIGHTS_MAX: usize = 8 * ROUND_MAX;

/// Maximum number of a client's SACKs that the leader processes in one [`PERIOD`]. A client sends
/// half as many.
const SACKS_MAX: u32 = 8;

/// Length of the period for the rate limit on a client's SACKs. A client retransmits a SACK only
/// after a longer time.
const PERIOD: Duration = Duration::from_millis(4);

/// Each new message adds this multiple of its size to the client's retransmission budget. At a loss
/// rate of 30 %, a message of 1 MiB needs six retransmissions.
const RETRANSMISSIONS: usize = 8;

/// Bytes added to a client's retransmission budget each second, so that all messages eventually
/// arrive at any loss rate.
const BYTES_PER_SECOND: f64 = 128_000.0;

/// The bytes that the leader may still retransmit to one client.
#[derive(Clone, Debug)]
struct Budget {
    /// Remaining budget in bytes. It is negative after a message that cost more than was left.
    bytes: f64,
    /// Sequence number of the first message that is not yet counted in this budget. Each new
    /// message to the client raises the budget for retransmissions according to its size.
    next: u64,
    /// Time at which the budget of bytes that the leader may retransmit to this client was last
    /// refilled.
    at: Instant,
}

impl Budget {
    /// Refills the byte budget for retransmissions to a client, in proportion to the elapsed time
    /// and to the size of the messages added since the last refill. `kept` has the numbers of the
    /// unacknowledged messages, and `bytes` is their total size. `cost_of` returns the size of a
    /// message, given its number. The budget is capped at [`RETRANSMISSIONS`] times `bytes`.
    fn grow(
        &mut self,
        now: Instant,
        (kept, bytes): &(Range<u64>, usize),
        cost_of: impl Fn(u64) -> usize,
    ) {
        let new: usize = (self.next.max(kept.start)..kept.end).map(cost_of).sum();
        let added =
            (RETRANSMISSIONS * new) as f64 + now.since(self.at).as_secs_f64() * BYTES_PER_SECOND;
        *self = Self {
            bytes: (self.bytes + added).min((RETRANSMISSIONS * bytes) as f64),
            next: kept.end,
            at: now,
        };
    }

    /// Deducts `cost` bytes and returns `true` if the budget is positive. Otherwise returns
    /// `false`, and deducts nothing.
    fn spend(&mut self, cost: usize) -> bool {
        let is_left = self.bytes > 0.0;
        if is_left {
            self.bytes -= cost as f64;
        }
        is_left
    }
}

/// The leader's state for retransmitting messages to one client: the retransmissions in flight, and
/// their congestion window. It is not replicated.
#[derive(Clone, Debug)]
pub(super) struct Retransmitter {
    window: Window,
    path: PathDelay,
    /// The retransmitted messages that are in flight to the client, oldest first. Messages that
    /// were retransmitted together have the same round number.
    flights: VecDeque<Flight>,
    /// Sequence numbers of the messages whose retransmissions are in flight, as listed in
    /// `flights`.
    numbers: BTreeSet<u64>,
    /// Total size in bytes of the retransmitted messages in `flights`, including a fixed overhead
    /// for each.
    bytes: usize,
    /// Number of the latest round. A round is the retransmissions or the probe sent at one time.
    round: u64,
    /// Time at which the latest retransmissions or probe were sent; `None` before the first.
    sent: Option<Instant>,
    /// Number of the latest round of retransmissions that is known to have reached the client. Each
    /// round carries a label, which the client echoes in its selective acknowledgements.
    arrived: u64,
    /// Serial number of the latest selective acknowledgement (SACK) from the client.
    sack: Option<u32>,
    /// Start of the current rate-limit period, and the number of SACKs processed in it.
    period: (Instant, u32),
    budget: Budget,
}

/// A retransmitted message that no SACK has shown to be received or lost.
#[derive(Clone, Copy, Debug)]
struct Flight {
    round: u64,
    number: u64,
    sent: Instant,
    cost: usize,
}

/// The leader's response to a client's selective acknowledgement (SACK) of the messages that the
/// service has pushed to it.
#[derive(PartialEq, Eq, Debug)]
pub(super) enum Round {
    /// Retransmit the service's messages with these numbers, which the client lacks.
    Messages(Vec<u64>),
    /// A probe: a packet without a message, which makes the client send another selective
    /// acknowledgement (SACK) of the messages that the service has pushed to it.
    Probe,
}

impl Retransmitter {
    pub(super) fn new(now: Instant) -> Self {
        // The client may still return a label of an earlier retransmitter, or of an earlier leader.
        Self::after_round(now, now.as_nanos() >> 10)
    }

    /// Creates a retransmitter that numbers its rounds of retransmissions from `round + 1`.
    pub(super) fn after_round(now: Instant, round: u64) -> Self {
        Self {
            window: Window::new(WINDOW),
            path: PathDelay::default(),
            flights: VecDeque::new(),
            numbers: BTreeSet::new(),
            bytes: 0,
            round,
            sent: None,
            arrived: round,
            sack: None,
            period: (now, 0),
            budget: Budget {
                bytes: 0.0,
                next: 0,
                at: now,
            },
        }
    }

    /// Processes a client's selective acknowledgement (SACK) of the messages that the service has
    /// pushed to it. `number` is the SACK's sequence number, which reveals outdated and duplicate
    /// SACKs.
    ///
    /// Returns a label for the packets to send, and either the messages to retransmit or a probe
    /// that asks for another SACK. Returns `None` if nothing is due.
    ///
    /// `kept` has the numbers of the messages that are kept for retransmission, and their total
    /// size in bytes. `cost_of` returns the size of one message. Sizes include a fixed overhead per
    /// message.
    pub(super) fn follow(
        &mut self,
        now: Instant,
        (number, sack): (u32, &Sack),
        kept: (Range<u64>, usize),
        cost_of: impl Fn(u64) -> usize,
    ) -> Option<(u16, Round)> {
        // An overtaken SACK lacks messages that have arrived since.
        let ahead = number.wrapping_sub(self.sack.unwrap_or(number)) & Session::UPDATE_NUMBER_MAX;
        if ahead > Session::UPDATE_NUMBER_MAX / 2 {
            return None;
        }
        if now.since(self.period.0) >= PERIOD {
            self.period = (now, 0);
        }
        // Each follower may pass on a copy.
        let is_copy = ahead == 0 && self.period.1 > 0;
        if is_copy || self.period.1 == SACKS_MAX {
            return None;
        }
        (self.sack, self.period.1) = (Some(number), self.period.1 + 1);
        self.budget.grow(now, &kept, &cost_of);
        let (kept, _) = kept;
        self.end_flights(now, sack);
        let chosen = self.choose(now, sack, &kept, cost_of);
        if chosen.is_empty() {
            // The probe shows whether the last rounds are lost, and which messages are dropped.
            let is_unclear = sack
                .gaps
                .first()
                .is_some_and(|gap| self.bytes > 0 || gap.start < kept.start);
            let is_due = self.sent.is_none_or(|sent| now.since(sent) >= PROBE_AFTER);
            return (is_unclear && is_due).then(|| (self.begin_round(now), Round::Probe));
        }
        verify!(
            chosen
                .iter()
                .all(|(number, _)| kept.contains(number) && !self.numbers.contains(number)),
            "the leader retransmits only kept messages that are not in flight"
        );
        let label = self.begin_round(now);
        let round = self.round;
        for &(number, cost) in &chosen {
            self.flights.push_back(Flight {
                round,
                number,
                sent: now,
                cost,
            });
            self.numbers.insert(number);
            self.bytes += cost;
        }
        Some((
            label,
            Round::Messages(chosen.into_iter().map(|(number, _)| number).collect()),
        ))
    }

    /// Begins a round of retransmissions of the service's messages to this client, and returns a
    /// label that identifies the round. The round's packets carry the label, and the client echoes
    /// it in its SACK. A probe, which only asks for a SACK, is a round without messages.
    pub(super) fn begin_round(&mut self, now: Instant) -> u16 {
        (self.round, self.sent) = (self.round + 1, Some(now));
        self.round as u16 | !LABEL_BITS
    }

    /// Removes the retransmissions in flight that `sack` shows to be received or lost, and adjusts
    /// the congestion window.
    fn end_flights(&mut self, now: Instant, sack: &Sack) {
        let age = u64::from((self.round as u16).wrapping_sub(sack.label) & LABEL_BITS);
        let mut queue = Queueing::None;
        if sack.label != 0 && age < self.round - self.arrived {
            self.arrived = self.round - age;
            let first = self.flights.get(
                self.flights
                    .partition_point(|flight| flight.round < self.arrived),
            );
            let sent = first
                .filter(|flight| flight.round == self.arrived)
                .map(|flight| flight.sent);
            queue = sent.map_or(queue, |sent| {
                Queueing::observe(&mut self.path, now, now.since(sent))
            });
        }
        let total = self.bytes;
        let mut arriving = Vec::new();
        while let Some(&flight) = self
            .flights
            .front()
            .filter(|flight| flight.round <= self.arrived)
        {
            self.flights.pop_front();
            let message = InFlight {
                sent: flight.sent,
                cost: flight.cost,
                total,
            };
            match sack.lacks(flight.number) {
                true if flight.round == self.arrived => {
                    arriving.push(flight);
                    continue;
                }
                true => self.window.lost(now, message),
                false if flight.number <= sack.newest => {
                    queue.adapt(&mut self.window, now, message)
                }
                // The SACK is cut before this message. A later one names it if it is missing.
                false => {}
            }
            self.numbers.remove(&flight.number);
            self.bytes -= flight.cost;
        }
        arriving
            .into_iter()
            .rev()
            .for_each(|flight| self.flights.push_front(flight));
    }

    /// Chooses which of the service's messages to retransmit to a client: the oldest ones that
    /// `sack` reports missing and that are not in flight. The congestion window, the client's
    /// buffer and its retransmission budget limit the choice. Returns the sequence number and the
    /// cost in bytes of each message.
    fn choose(
        &mut self,
        now: Instant,
        sack: &Sack,
        kept: &Range<u64>,
        cost_of: impl Fn(u64) -> usize,
    ) -> Vec<(u64, usize)> {
        let mut chosen = Vec::new();
        let mut bytes = self.bytes;
        let mut in_flight = self.numbers.iter().peekable();
        for number in sack
            .gaps
            .iter()
            .flat_map(|gap| gap.start.max(kept.start)..gap.end.min(kept.end))
        {
            while in_flight.next_if(|other| **other < number).is_some() {}
            if in_flight.peek() == Some(&&number) {
                continue;
            }
            if chosen.len() == ROUND_MAX || self.flights.len() + chosen.len() == FLIGHTS_MAX {
                break;
            }
            let cost = cost_of(number);
            // The client always accepts the message for which its application waits.
            let has_room = (bytes + cost) as u64 <= sack.room || number == sack.taken + 1;
            if !has_room || !self.window.admits(now, bytes, cost) || !self.budget.spend(cost) {
                break;
            }
            chosen.push((number, cost));
            bytes += cost;
        }
        chosen
    }

    /// Checks the bookkeeping of the messages being retransmitted to one client. The byte total,
    /// the set of message numbers and the order of retransmission rounds must agree with the
    /// retransmissions in flight. The error names the violated invariant.
    pub(super) fn check(&self) -> Result<(), String> {
        let bytes: usize = self.flights.iter().map(|flight| flight.cost).sum();
        invariant!(
            bytes == self.bytes && self.flights.len() == self.numbers.len(),
            "each retransmission counts once"
        );
        invariant!(
            self.flights
                .iter()
                .all(|of| self.numbers.contains(&of.number)),
            "each flight is found by its number"
        );
        let rounds = self
            .flights
            .iter()
            .map(|flight| flight.round)
            .chain([self.round]);
        invariant!(
            rounds.is_sorted() && self.arrived <= self.round,
            "the flights are in the order of their rounds"
        );
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const COST: usize = 4 << 10;

    /// Hands in a SACK that lacks `gap` and has room for `room` messages. Returns the label and the
    /// packets of the round, or the label of the SACK and no messages.
    fn follow(
        retransmitter: &mut Retransmitter,
        millis: u32,
        label: u16,
        gap: Range<u64>,
        room: usize,
    ) -> (u16, Round) {
        let sack = Sack {
            taken: 0,
            newest: 99,
            room: (room * COST) as u64,
            label,
            gaps: vec![gap],
        };
        let now = Instant::ZERO + Duration::from_millis(millis.into());
        let round = retransmitter.follow(now, (millis, &sack), (1..90, 89 * COST), |_| COST);
        assert_eq!(retransmitter.check(), Ok(()));
        round.unwrap_or((label, messages(0..0)))
    }

    fn messages(numbers: Range<u64>) -> Round {
        Round::Messages(numbers.collect())
    }

    #[test]
    fn the_window_doubles_with_each_round_that_arrives() {
        let mut retransmitter = Retransmitter::new(Instant::ZERO);
        let mut label = 0;
        for (millis, numbers) in [
            (0, 1..5),
            (60, 5..13),
            (120, 13..29),
            (180, 29..61),
            (240, 61..90),
        ] {
            let round;
            (label, round) = follow(&mut retransmitter, millis, label, numbers.start..100, 100);
            assert_eq!(round, messages(numbers));
        }
    }

    #[test]
    fn a_message_is_retransmitted_again_only_after_a_later_round_has_arrived() {
        let mut retransmitter = Retransmitter::new(Instant::ZERO);
        let (first, round) = follow(&mut retransmitter, 10, 0, 1..3, 100);
        assert_eq!(
            (round, follow(&mut retransmitter, 14, first, 1..2, 100).1),
            (messages(1..3), messages(0..0))
        );
        let (probe, round) = follow(&mut retransmitter, 9000, first, 1..2, 100);
        assert_eq!(
            (round, follow(&mut retransmitter, 9001, probe, 1..2, 100).1),
            (Round::Probe, messages(1..2))
        );
        assert_eq!(
            follow(&mut retransmitter, 8999, probe, 1..3, 100).1,
            messages(0..0),
            "the SACK is overtaken"
        );
    }

    /// The client confirms each round. It asks for the lower and the upper half of its messages in
    /// turn, so its window only grows.
    #[test]
    fn false_sacks_cause_a_bounded_number_of_retransmissions() {
        let count = 4000;
        let cost = 128;
        let mut retransmitter = Retransmitter::new(Instant::ZERO);
        let mut label = 0;
        let mut retransmitted = Vec::new();
        for millis in 0..500 {
            let start = 1 + u64::from(millis % 2) * count / 2;
            let gap = start..start + count / 2;
            let sack = Sack {
                taken: 0,
                newest: count,
                room: u64::MAX,
                label,
                gaps: vec![gap],
            };
            let now = Instant::ZERO + Duration::from_millis(millis.into());
            let kept = 1..count + 1;
            let mut sent = 0;
            if let Some((next, round)) =
                retransmitter.follow(now, (millis, &sack), (kept, count as usize * cost), |_| {
                    cost
                })
            {
                label = next;
                sent = if let Round::Messages(numbers) = round {
                    numbers.len()
                } else {
                    0
                };
            }
            retransmitted.push(sent);
        }
        assert_eq!(retransmitted.iter().max(), Some(&ROUND_MAX));
        assert!(
            retransmitted.iter().sum::<usize>() <= RETRANSMISSIONS * count as usize + 501,
            "{retransmitted:?}"
        );
        assert!(
            retransmitted[490..].iter().sum::<usize>() > 0,
            "the repair goes on slowly"
        );
    }

    #[test]
    fn a_flood_of_sacks_is_ignored_until_the_period_ends() {
        let mut retransmitter = Retransmitter::new(Instant::ZERO);
        let mut is_followed = |now, number: u32, lacking: u64| {
            let gap = lacking..lacking + 1;
            let sack = Sack {
                newest: 99,
                room: 1 << 20,
                gaps: vec![gap],
                ..Sack::default()
            };
            retransmitter
                .follow(now, (number, &sack), (1..100, 99 * 128), |_| 128)
                .is_some()
        };
        assert!(
            is_followed(Instant::ZERO, 1, 1) && !is_followed(Instant::ZERO, 1, 2),
            "the second is a copy"
        );
        let followed = (2..50)
            .filter(|number| is_followed(Instant::ZERO, *number, (*number).into()))
            .count();
        assert_eq!(followed as u32, SACKS_MAX - 1);
        assert!(is_followed(Instant::ZERO + PERIOD, 50, 50));
    }

    #[test]
    fn a_client_without_room_gets_only_the_message_for_which_its_application_waits() {
        let round = |gap, room| follow(&mut Retransmitter::new(Instant::ZERO), 0, 0, gap, room).1;
        assert_eq!(
            [round(1..9, 0), round(2..9, 0), round(2..9, 2)],
            [1..2, 0..0, 2..4].map(messages)
        );
    }
}
