//! The leader's retransmission of events to one client
//! (docs/internals/protocol/services.md#events).
//!
//! A client reports missing events in a selective acknowledgement (SACK). The leader only
//! retransmits what a SACK asks for, so a silent client gets nothing.
//!
//! The response to one SACK is a *round*, and its packets carry a label. Each SACK echoes the
//! latest label that the client received. The echo gives the leader the round-trip time, and proves
//! that events still missing from earlier rounds were lost. Unlike a timeout, this method never
//! resends a large event that is still crossing a slow link.
//!
//! Clients can lie in SACKs, so the congestion window alone doesn't bound the leader's work. A
//! [`Budget`] does, along with limits on the SACK rate and the size of a round.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;
use std::time::Duration;

use r2p2::Instant;
use r2p2::congestion::{InFlight, PathDelay, Window, WindowLimits};
use r2p2::wire::{Sack, Session};

use crate::flow::Queueing;

/// In bytes. The window shrinks by one event per loss and grows by `unit` per round trip, so it
/// holds 20 units even at 5% loss.
const WINDOW_LIMITS: WindowLimits = WindowLimits {
    unit: 8 << 10,
    initial: 16 << 10,
    min: 8 << 10,
    max: 4 << 20,
};

/// Minimum delay between a round and a probe. Probes and SACKs trigger each other, and would
/// otherwise ping-pong at full speed.
const PROBE_DELAY_MIN: Duration = Duration::from_millis(5);

/// The bits of the round number that go into a label. The top bit is always set, since 0 means
/// none.
const LABEL_MASK: u16 = 0x7fff;

/// Limits the events resent per SACK, because resending delays applying entries.
const EVENTS_PER_ROUND_MAX: usize = 1024;

/// Limits the retransmissions in flight to a client, because each SACK is checked against them.
const FLIGHTS_MAX: usize = 8 * EVENTS_PER_ROUND_MAX;

/// SACKs processed per client and [`RATE_LIMIT_PERIOD`], twice as many as a client sends.
const SACKS_PER_PERIOD_MAX: u32 = 8;

/// Shorter than a client's SACK retransmission interval.
const RATE_LIMIT_PERIOD: Duration = Duration::from_millis(4);

/// Each new event adds this multiple of its size to the budget. At 30% loss, a 1 MiB event needs
/// six retransmissions.
const BUDGET_FACTOR: usize = 8;

/// Steady refill of the budget, so that events eventually arrive at any loss rate.
const REFILL_BYTES_PER_SECOND: f64 = 128_000.0;

#[derive(Clone, Debug)]
struct Budget {
    /// Goes negative if the last event cost more than was left.
    bytes: f64,
    next_uncredited: u64,
    refilled_at: Instant,
}

impl Budget {
    /// Credits the elapsed time and any new events, up to a cap proportional to the backlog.
    fn refill(&mut self, now: Instant, backlog: &Backlog, cost_of: impl Fn(u64) -> usize) {
        let new_events = self.next_uncredited.max(backlog.numbers.start)..backlog.numbers.end;
        let new_bytes: usize = new_events.map(cost_of).sum();
        let event_credit = (BUDGET_FACTOR * new_bytes) as f64;
        let time_credit = now.since(self.refilled_at).as_secs_f64() * REFILL_BYTES_PER_SECOND;
        let credit = event_credit + time_credit;
        let cap = (BUDGET_FACTOR * backlog.bytes) as f64;

        *self = Self {
            bytes: (self.bytes + credit).min(cap),
            next_uncredited: backlog.numbers.end,
            refilled_at: now,
        };
    }

    fn try_spend(&mut self, cost: usize) -> bool {
        // Allow an overdraft, or a large event would have to wait until its whole cost had
        // accumulated.
        if self.bytes > 0.0 {
            self.bytes -= cost as f64;
            return true;
        }
        false
    }
}

/// Retransmission and congestion state for one client. Not replicated.
#[derive(Clone, Debug)]
pub(super) struct Retransmitter {
    window: Window,
    path: PathDelay,
    flights: VecDeque<Flight>,
    numbers_in_flight: BTreeSet<u64>,
    bytes_in_flight: usize,
    /// The latest round, counting probes.
    round: u64,
    last_round_at: Option<Instant>,
    acked_round: u64,
    last_sack_number: Option<u32>,
    period_start: Instant,
    sacks_in_period: u32,
    budget: Budget,
}

#[derive(Clone, Copy, Debug)]
struct Flight {
    round: u64,
    number: u64,
    sent_at: Instant,
    cost: usize,
}

/// The unacknowledged events that are still kept for a client.
pub(super) struct Backlog {
    pub(super) numbers: Range<u64>,
    /// The events' total cost: their sizes, plus a fixed overhead for each.
    pub(super) bytes: usize,
}

#[derive(PartialEq, Eq, Debug)]
pub(super) enum Round {
    Messages(Vec<u64>),
    Probe,
}

impl Retransmitter {
    pub(super) fn new(now: Instant) -> Self {
        // The client may still echo labels from an earlier retransmitter or leader, so derive the
        // first round from the time, roughly in microseconds.
        Self::with_initial_round(now, now.as_nanos() >> 10)
    }

    pub(super) fn with_initial_round(now: Instant, round: u64) -> Self {
        Self {
            window: Window::new(WINDOW_LIMITS),
            path: PathDelay::default(),
            flights: VecDeque::new(),
            numbers_in_flight: BTreeSet::new(),
            bytes_in_flight: 0,
            round,
            last_round_at: None,
            acked_round: round,
            last_sack_number: None,
            period_start: now,
            sacks_in_period: 0,
            budget: Budget {
                bytes: 0.0,
                next_uncredited: 0,
                refilled_at: now,
            },
        }
    }

    /// Processes the SACK with sequence `number`, returning the round to send, if any, and its
    /// label.
    pub(super) fn handle_sack(
        &mut self,
        now: Instant,
        (number, sack): (u32, &Sack),
        backlog: Backlog,
        cost_of: impl Fn(u64) -> usize,
    ) -> Option<(u16, Round)> {
        if !self.accept_sack(now, number) {
            return None;
        }

        self.budget.refill(now, &backlog, &cost_of);
        let retained = backlog.numbers;
        self.settle_flights(now, sack);

        let chosen = self.select_retransmissions(now, sack, &retained, cost_of);
        if chosen.is_empty() {
            // A probe reveals whether recent rounds were lost, and which events were dropped.
            let needs_probe = sack
                .gaps
                .first()
                .is_some_and(|gap| self.bytes_in_flight > 0 || gap.start < retained.start);
            let is_due = self
                .last_round_at
                .is_none_or(|sent| now.since(sent) >= PROBE_DELAY_MIN);
            if needs_probe && is_due {
                return Some((self.begin_round(now), Round::Probe));
            }
            return None;
        }
        verify!(
            chosen
                .iter()
                .all(|(number, _)| retained.contains(number)
                    && !self.numbers_in_flight.contains(number)),
            "the leader retransmits only kept messages that are not in flight"
        );
        let label = self.begin_round(now);
        let round = self.round;
        for &(number, cost) in &chosen {
            self.flights.push_back(Flight {
                round,
                number,
                sent_at: now,
                cost,
            });
            self.numbers_in_flight.insert(number);
            self.bytes_in_flight += cost;
        }

        let numbers = chosen.into_iter().map(|(number, _)| number).collect();
        Some((label, Round::Messages(numbers)))
    }

    /// Returns `false` if the SACK is stale, a duplicate, or over the rate limit.
    fn accept_sack(&mut self, now: Instant, number: u32) -> bool {
        // A reordered SACK would ask for events that have since arrived.
        let distance = number.wrapping_sub(self.last_sack_number.unwrap_or(number))
            & Session::UPDATE_NUMBER_MAX;
        let is_stale = distance > Session::UPDATE_NUMBER_MAX / 2;
        if is_stale {
            return false;
        }

        if now.since(self.period_start) >= RATE_LIMIT_PERIOD {
            self.period_start = now;
            self.sacks_in_period = 0;
        }

        // Every follower may forward a copy.
        let is_duplicate = distance == 0 && self.sacks_in_period > 0;
        if is_duplicate || self.sacks_in_period == SACKS_PER_PERIOD_MAX {
            return false;
        }

        self.last_sack_number = Some(number);
        self.sacks_in_period += 1;
        true
    }

    pub(super) fn begin_round(&mut self, now: Instant) -> u16 {
        self.round += 1;
        self.last_round_at = Some(now);
        self.round as u16 | !LABEL_MASK
    }

    /// Removes the flights that `sack` shows were received or lost, and updates the window.
    fn settle_flights(&mut self, now: Instant, sack: &Sack) {
        // If the SACK echoes the label of a newer round, take a round-trip sample.
        let rounds_ago = u64::from((self.round as u16).wrapping_sub(sack.label) & LABEL_MASK);
        let mut queueing = Queueing::None;
        if sack.label != 0 && rounds_ago < self.round - self.acked_round {
            self.acked_round = self.round - rounds_ago;
            let position = self
                .flights
                .partition_point(|flight| flight.round < self.acked_round);
            if let Some(flight) = self.flights.get(position)
                && flight.round == self.acked_round
            {
                queueing = Queueing::observe(&mut self.path, now, now.since(flight.sent_at));
            }
        }

        let total = self.bytes_in_flight;
        let mut still_arriving = Vec::new();
        while let Some(&flight) = self.flights.front()
            && flight.round <= self.acked_round
        {
            self.flights.pop_front();
            let message = InFlight {
                sent: flight.sent_at,
                cost: flight.cost,
                total,
            };

            // An event past the end of a truncated SACK is neither lost nor received. If it is
            // missing, a later SACK will say so.
            if sack.is_missing(flight.number) {
                // The client echoes a label as soon as the round's first packet arrives, so the
                // rest may be on its way. Only a later round's label proves a loss.
                if flight.round == self.acked_round {
                    still_arriving.push(flight);
                    continue;
                }
                self.window.lost(now, message);
            } else if flight.number <= sack.newest {
                queueing.adjust_window(&mut self.window, now, message);
            }
            self.numbers_in_flight.remove(&flight.number);
            self.bytes_in_flight -= flight.cost;
        }

        for flight in still_arriving.into_iter().rev() {
            self.flights.push_front(flight);
        }
    }

    /// Returns the numbers and costs of the oldest missing events that fit the window, the client's
    /// buffer and the budget.
    fn select_retransmissions(
        &mut self,
        now: Instant,
        sack: &Sack,
        retained: &Range<u64>,
        cost_of: impl Fn(u64) -> usize,
    ) -> Vec<(u64, usize)> {
        let mut chosen = Vec::new();
        let mut bytes = self.bytes_in_flight;
        let mut in_flight = self.numbers_in_flight.iter().peekable();
        let missing = sack
            .gaps
            .iter()
            .flat_map(|gap| gap.start.max(retained.start)..gap.end.min(retained.end));

        for number in missing {
            // Both sequences ascend, so one pass finds the events that are already in flight.
            while in_flight.next_if(|other| **other < number).is_some() {}
            if in_flight.peek() == Some(&&number) {
                continue;
            }
            if chosen.len() == EVENTS_PER_ROUND_MAX
                || self.flights.len() + chosen.len() == FLIGHTS_MAX
            {
                break;
            }

            let cost = cost_of(number);
            // The client always accepts the event that its application is waiting for.
            let has_space = (bytes + cost) as u64 <= sack.room || number == sack.taken + 1;
            if !has_space || !self.window.admits(now, bytes, cost) {
                break;
            }
            if !self.budget.try_spend(cost) {
                break;
            }
            chosen.push((number, cost));
            bytes += cost;
        }
        chosen
    }

    pub(super) fn check(&self) -> Result<(), String> {
        let bytes: usize = self.flights.iter().map(|flight| flight.cost).sum();
        invariant!(
            bytes == self.bytes_in_flight && self.flights.len() == self.numbers_in_flight.len(),
            "each retransmission counts once"
        );
        invariant!(
            self.flights
                .iter()
                .all(|flight| self.numbers_in_flight.contains(&flight.number)),
            "each flight is found by its number"
        );

        let rounds = self
            .flights
            .iter()
            .map(|flight| flight.round)
            .chain([self.round]);
        invariant!(
            rounds.is_sorted() && self.acked_round <= self.round,
            "the flights are in the order of their rounds"
        );
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const COST: usize = 4 << 10;

    /// Feeds in a SACK with one `gap` and buffer space for `room` events. If that starts no round,
    /// returns `label` and an empty one.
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
        let round = retransmitter.handle_sack(
            now,
            (millis, &sack),
            Backlog {
                numbers: 1..90,
                bytes: 89 * COST,
            },
            |_| COST,
        );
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
    fn an_event_is_retransmitted_again_only_after_a_later_round_has_arrived() {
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

    /// The client confirms every round and alternately asks for each half of its events, so its
    /// window only grows.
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
            if let Some((next, round)) = retransmitter.handle_sack(
                now,
                (millis, &sack),
                Backlog {
                    numbers: kept,
                    bytes: count as usize * cost,
                },
                |_| cost,
            ) {
                label = next;
                sent = if let Round::Messages(numbers) = round {
                    numbers.len()
                } else {
                    0
                };
            }
            retransmitted.push(sent);
        }

        assert_eq!(retransmitted.iter().max(), Some(&EVENTS_PER_ROUND_MAX));
        assert!(
            retransmitted.iter().sum::<usize>() <= BUDGET_FACTOR * count as usize + 501,
            "{retransmitted:?}"
        );
        assert!(
            retransmitted[490..].iter().sum::<usize>() > 0,
            "retransmission continues slowly"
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
                .handle_sack(
                    now,
                    (number, &sack),
                    Backlog {
                        numbers: 1..100,
                        bytes: 99 * 128,
                    },
                    |_| 128,
                )
                .is_some()
        };

        assert!(
            is_followed(Instant::ZERO, 1, 1) && !is_followed(Instant::ZERO, 1, 2),
            "the second is a copy"
        );
        let followed = (2..50)
            .filter(|number| is_followed(Instant::ZERO, *number, (*number).into()))
            .count();
        assert_eq!(followed as u32, SACKS_PER_PERIOD_MAX - 1);
        assert!(is_followed(Instant::ZERO + RATE_LIMIT_PERIOD, 50, 50));
    }

    #[test]
    fn a_client_with_a_full_inbox_gets_only_the_event_for_which_its_application_waits() {
        let round = |gap, room| follow(&mut Retransmitter::new(Instant::ZERO), 0, 0, gap, room).1;
        assert_eq!(
            [round(1..9, 0), round(2..9, 0), round(2..9, 2)],
            [1..2, 0..0, 2..4].map(messages)
        );
    }
}
