//! The leader's repetitions of the messages that one client lacks: [`Repair`] (protocol.md §5.10).
//!
//! The leader repeats a message only because a receipt names it, so a silent client gets none. The
//! repetitions for one receipt are a *round*, and their packets have its label. A receipt returns
//! the latest label that has arrived. That gives the round trip, and shows that a missing message of
//! an earlier round is lost and not on its way. So no timeout can repeat a long message that still
//! crosses a narrow link.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;
use std::time::Duration;

use r2p2::Instant;
use r2p2::congestion::{InFlight, PathDelay, Window, WindowLimits};
use r2p2::wire::{Receipt, Session};

/// Limits of the window, in bytes. A loss costs the window one message, and a round trip adds one
/// unit. So at a loss of 5 % it still has 20 units.
const WINDOW: WindowLimits = WindowLimits { unit: 8 << 10, initial: 16 << 10, min: 8 << 10, max: 4 << 20 };

/// Minimum time after a round until a receipt causes a probe. Each probe causes a receipt.
const PROBE_AFTER: Duration = Duration::from_millis(5);

/// The bits of a round's number that its label has. The highest bit is set, because 0 is no label.
const LABEL_BITS: u16 = 0x7fff;

/// The repetitions to one client that are in flight, and their window. It is not replicated.
#[derive(Clone, Debug)]
pub(super) struct Repair {
    window: Window,
    path: PathDelay,
    /// The repetitions in flight, in the order of their rounds.
    flights: VecDeque<Flight>,
    /// Numbers of the messages in `flights`.
    numbers: BTreeSet<u64>,
    /// Cost of the messages in `flights`, in bytes.
    bytes: usize,
    /// Number of the latest round.
    round: u64,
    /// Time of the latest round.
    sent: Option<Instant>,
    /// Number of the latest round whose label a receipt has returned.
    arrived: u64,
    /// Number of the latest receipt.
    receipt: Option<u32>,
}

/// A repeated message that no receipt has shown to be received or lost.
#[derive(Clone, Copy, Debug)]
struct Flight {
    round: u64,
    number: u64,
    sent: Instant,
    cost: usize,
}

/// The packets with which the leader follows a receipt.
#[derive(PartialEq, Eq, Debug)]
pub(super) enum Round {
    /// The messages with these numbers.
    Messages(Vec<u64>),
    /// A probe.
    Probe,
}

impl Repair {
    pub(super) fn new(now: Instant) -> Self {
        // The client may still return a label of an earlier repair, or of an earlier leader.
        let round = now.as_nanos() >> 10;
        Self {
            window: Window::new(WINDOW),
            path: PathDelay::default(),
            flights: VecDeque::new(),
            numbers: BTreeSet::new(),
            bytes: 0,
            round,
            sent: None,
            arrived: round,
            receipt: None,
        }
    }

    /// Takes the receipt `number`, and returns the next round with its label, if one is needed.
    /// The nodes keep the messages `kept`, and `cost_of` returns the cost of one of them in bytes.
    pub(super) fn follow(
        &mut self,
        now: Instant,
        (number, receipt): (u32, &Receipt),
        kept: Range<u64>,
        cost_of: impl Fn(u64) -> usize,
    ) -> Option<(u16, Round)> {
        // An overtaken receipt lacks messages that have arrived since.
        let ahead = number.wrapping_sub(self.receipt.unwrap_or(number)) & Session::UPDATE_NUMBER_MAX;
        if ahead > Session::UPDATE_NUMBER_MAX / 2 {
            return None;
        }
        self.receipt = Some(number);
        self.end_flights(now, receipt);
        let chosen = self.choose(now, receipt, &kept, cost_of);
        if chosen.is_empty() {
            // The probe shows whether the last rounds are lost, and which messages are dropped.
            let is_unclear = receipt.gaps.first().is_some_and(|gap| self.bytes > 0 || gap.start < kept.start);
            let is_due = self.sent.is_none_or(|sent| now.since(sent) >= PROBE_AFTER);
            return (is_unclear && is_due).then(|| (self.begin_round(now), Round::Probe));
        }
        let (label, round) = (self.begin_round(now), self.round);
        for &(number, cost) in &chosen {
            self.flights.push_back(Flight { round, number, sent: now, cost });
            self.numbers.insert(number);
            self.bytes += cost;
        }
        Some((label, Round::Messages(chosen.into_iter().map(|(number, _)| number).collect())))
    }

    /// Begins a round, and returns its label. A probe is a round without messages.
    pub(super) fn begin_round(&mut self, now: Instant) -> u16 {
        (self.round, self.sent) = (self.round + 1, Some(now));
        self.round as u16 | !LABEL_BITS
    }

    /// Ends the flights that `receipt` shows to be received or lost, and adjusts the window.
    fn end_flights(&mut self, now: Instant, receipt: &Receipt) {
        let age = u64::from((self.round as u16).wrapping_sub(receipt.label) & LABEL_BITS);
        let mut queue = None;
        if receipt.label != 0 && age < self.round - self.arrived {
            self.arrived = self.round - age;
            let first = self.flights.get(self.flights.partition_point(|flight| flight.round < self.arrived));
            let sent = first.filter(|flight| flight.round == self.arrived).map(|flight| flight.sent);
            queue = sent.and_then(|sent| self.path.observe(now, now.since(sent)));
        }
        let (total, mut arriving) = (self.bytes, Vec::new());
        while let Some(&flight) = self.flights.front().filter(|flight| flight.round <= self.arrived) {
            self.flights.pop_front();
            let message = InFlight { sent: flight.sent, cost: flight.cost, total };
            match receipt.lacks(flight.number) {
                true if flight.round == self.arrived => {
                    arriving.push(flight);
                    continue;
                }
                true => self.window.lost(now, message),
                false if flight.number <= receipt.newest => self.window.acknowledged(now, message, queue),
                // The receipt is cut before this message. A later one names it if it is missing.
                false => {}
            }
            self.numbers.remove(&flight.number);
            self.bytes -= flight.cost;
        }
        arriving.into_iter().rev().for_each(|flight| self.flights.push_front(flight));
    }

    /// Returns the oldest missing messages that are not in flight, with their costs, as far as the
    /// window and the client have room.
    fn choose(
        &mut self,
        now: Instant,
        receipt: &Receipt,
        kept: &Range<u64>,
        cost_of: impl Fn(u64) -> usize,
    ) -> Vec<(u64, usize)> {
        let (mut chosen, mut bytes, mut in_flight) = (Vec::new(), self.bytes, self.numbers.iter().peekable());
        for number in receipt.gaps.iter().flat_map(|gap| gap.start.max(kept.start)..gap.end.min(kept.end)) {
            while in_flight.next_if(|other| **other < number).is_some() {}
            if in_flight.peek() == Some(&&number) {
                continue;
            }
            let cost = cost_of(number);
            // The client always accepts the message for which its application waits.
            let has_room = (bytes + cost) as u64 <= receipt.room || number == receipt.taken + 1;
            if !(has_room || mutated!(RoomIgnored))
                || !(self.window.admits(now, bytes, cost) || mutated!(RepairUnlimited))
            {
                break;
            }
            chosen.push((number, cost));
            bytes += cost;
        }
        chosen
    }

    /// Checks the sums against the flights. Returns the violated invariant.
    pub(super) fn check(&self) -> Result<(), String> {
        let bytes: usize = self.flights.iter().map(|flight| flight.cost).sum();
        invariant!(bytes == self.bytes && self.flights.len() == self.numbers.len(), "each repetition counts once");
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const COST: usize = 4 << 10;

    /// Hands in a receipt that lacks `gap` and has room for `room` messages. Returns the label and
    /// the packets of the round, or the label of the receipt and no messages.
    fn follow(repair: &mut Repair, millis: u32, label: u16, gap: Range<u64>, room: usize) -> (u16, Round) {
        let receipt = Receipt { taken: 0, newest: 99, room: (room * COST) as u64, label, gaps: vec![gap] };
        let now = Instant::ZERO + Duration::from_millis(millis.into());
        let round = repair.follow(now, (millis, &receipt), 1..90, |_| COST);
        assert_eq!(repair.check(), Ok(()));
        round.unwrap_or((label, messages(0..0)))
    }

    fn messages(numbers: Range<u64>) -> Round {
        Round::Messages(numbers.collect())
    }

    #[test]
    fn the_window_doubles_with_each_round_that_arrives() {
        let (mut repair, mut label) = (Repair::new(Instant::ZERO), 0);
        for (millis, numbers) in [(0, 1..5), (60, 5..13), (120, 13..29), (180, 29..61), (240, 61..90)] {
            let round;
            (label, round) = follow(&mut repair, millis, label, numbers.start..100, 100);
            assert_eq!(round, messages(numbers));
        }
    }

    #[test]
    fn a_message_is_repeated_again_only_after_a_later_round_has_arrived() {
        let mut repair = Repair::new(Instant::ZERO);
        let (first, round) = follow(&mut repair, 10, 0, 1..3, 100);
        assert_eq!((round, follow(&mut repair, 14, first, 1..2, 100).1), (messages(1..3), messages(0..0)));
        let (probe, round) = follow(&mut repair, 9000, first, 1..2, 100);
        assert_eq!((round, follow(&mut repair, 9001, probe, 1..2, 100).1), (Round::Probe, messages(1..2)));
        assert_eq!(follow(&mut repair, 8999, probe, 1..3, 100).1, messages(0..0), "the receipt is overtaken");
    }

    #[test]
    fn a_client_without_room_gets_only_the_message_for_which_its_application_waits() {
        let round = |gap, room| follow(&mut Repair::new(Instant::ZERO), 0, 0, gap, room).1;
        assert_eq!([round(1..9, 0), round(2..9, 0), round(2..9, 2)], [1..2, 0..0, 2..4].map(messages));
    }
}
