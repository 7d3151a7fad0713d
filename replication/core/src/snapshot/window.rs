//! The congestion window of a node or an operator that copies a snapshot
//! (docs/internals/protocol/snapshots.md#a-node-falls-behind-or-joins).

use std::collections::BTreeMap;
use std::time::Duration;

use r2p2::Instant;
use r2p2::congestion::PathDelay;

use super::CHUNK_LEN;
use crate::flow::{Flow, Queueing};

/// Tolerance for reordering: how much a chunk may lag behind a later requested one before it counts
/// as lost. A quarter of the round trip is added.
const REORDERING: Duration = Duration::from_millis(1);

/// Number of snapshot chunks that must fit into the free part of the congestion window before more
/// are requested. If a quarter of the window is less than this, that quarter suffices.
const GROUP: usize = 16;

/// Size of the congestion window, in snapshot chunks, below which rare losses do not shrink it. At
/// 1 % datagram loss, one of the first 17 chunks is typically lost, which would end slow start far
/// too early.
const TOLERANT_BELOW: usize = 64;

/// Number of snapshot chunks that must arrive per lost chunk for the loss to count as rare. Rare
/// losses do not shrink a small congestion window.
const ARRIVALS_PER_RARE_LOSS: usize = 8;

/// The congestion window of a snapshot transfer: decides how many chunks may be in flight from one
/// source. It grows to the bandwidth-delay product, and shrinks when chunks wait in a queue or are
/// lost.
#[derive(Debug)]
pub struct ChunkWindow {
    flow: Flow,
    path: PathDelay,
    /// The chunks in flight, by their numbers.
    asked: BTreeMap<u64, Asked>,
    /// The numbers of the chunks in flight, keyed by the order in which they were requested.
    order: BTreeMap<u64, u64>,
    turns: u64,
    /// One more than the highest chunk number that was requested. A request for a lower number
    /// counts as a retransmission.
    fresh: u64,
    /// The highest sequence number (`Asked::turn`) among the chunk requests that were answered, and
    /// the latest unambiguous sample of the round-trip time.
    latest: (u64, Duration),
    /// Token bucket that lets the transfer tolerate occasional random loss. Each snapshot chunk
    /// that arrives adds one token. While the congestion window is small, a loss costs a fixed
    /// number of tokens instead of shrinking the window, provided that enough are left.
    arrivals: usize,
}

#[derive(Clone, Copy, Debug)]
struct Asked {
    at: Instant,
    /// Serial number of the request for this snapshot chunk, in the order in which all chunk
    /// requests were sent.
    turn: u64,
    is_retransmitted: bool,
}

impl ChunkWindow {
    /// Creates the congestion window for downloading a snapshot. It grows to at most `chunks_max`
    /// chunks in flight, and has room for at least one.
    pub fn new(chunks_max: usize) -> Self {
        Self {
            flow: Flow::new(chunks_max.max(1).saturating_mul(CHUNK_LEN)),
            path: PathDelay::default(),
            asked: BTreeMap::new(),
            order: BTreeMap::new(),
            turns: 0,
            fresh: 0,
            latest: (0, Duration::ZERO),
            arrivals: ARRIVALS_PER_RARE_LOSS,
        }
    }

    /// Returns the number of snapshot chunks to request now. It is 0 while the congestion window
    /// has little room, because each request costs a datagram too.
    pub fn room(&self) -> usize {
        let room = self.flow.room() / CHUNK_LEN;
        let size = self.flow.size() / CHUNK_LEN;
        if room >= (size / 4).min(GROUP) {
            room
        } else {
            0
        }
    }

    /// Returns the number of chunks in flight.
    pub fn in_flight(&self) -> usize {
        self.asked.len()
    }

    /// Returns the highest number of a chunk in flight.
    pub fn highest(&self) -> Option<u64> {
        self.asked.last_key_value().map(|(number, _)| *number)
    }

    /// Returns the lowest number of a chunk in flight.
    pub fn lowest(&self) -> Option<u64> {
        self.asked.first_key_value().map(|(number, _)| *number)
    }

    /// Returns whether the chunk with this number is in flight.
    pub fn awaits(&self, number: u64) -> bool {
        self.asked.contains_key(&number)
    }

    /// Returns the latest round trip, or zero before the first chunk has arrived.
    pub fn round_trip(&self) -> Duration {
        self.latest.1
    }

    /// Notes that the chunks below the number `end` were requested before, so that they count as
    /// retransmitted and give no round-trip sample.
    pub fn note_asked_earlier(&mut self, end: u64) {
        self.fresh = self.fresh.max(end);
    }

    /// Notes that a chunk was asked for.
    pub fn ask(&mut self, now: Instant, number: u64) {
        if self.awaits(number) {
            return;
        }
        self.turns += 1;
        self.asked.insert(
            number,
            Asked {
                at: now,
                turn: self.turns,
                is_retransmitted: number < self.fresh,
            },
        );
        self.order.insert(self.turns, number);
        self.fresh = self.fresh.max(number.saturating_add(1));
        self.flow.sent(now, CHUNK_LEN);
        verify!(
            self.order.len() == self.asked.len(),
            "each chunk in flight has one turn"
        );
        verify!(
            self.flow.room()
                == self
                    .flow
                    .size()
                    .saturating_sub(self.asked.len() * CHUNK_LEN),
            "exactly the chunks in flight take room in the window"
        );
    }

    /// Notes that a chunk has arrived. Returns its round trip, if the chunk was in flight and was
    /// asked for only once.
    pub fn arrived(&mut self, now: Instant, number: u64) -> Option<Duration> {
        let asked = self.asked.remove(&number)?;
        self.order.remove(&asked.turn);
        self.arrivals = (self.arrivals + 1).min(TOLERANT_BELOW);
        let round_trip = (!asked.is_retransmitted).then(|| now.since(asked.at));
        // A retransmitted chunk may answer the earlier question. It counts unless it is faster than
        // the path, because after a timeout a whole window of chunks is retransmitted.
        let elapsed = now.since(asked.at);
        let counts =
            !asked.is_retransmitted || self.path.base().is_some_and(|base| elapsed >= base);
        let queue = if counts {
            Queueing::observe(&mut self.path, now, elapsed)
        } else {
            Queueing::Begun
        };
        self.flow.arrived(now, asked.at, CHUNK_LEN, queue);
        if counts && asked.turn > self.latest.0 {
            self.latest = (asked.turn, round_trip.unwrap_or(self.latest.1));
        }
        round_trip
    }

    /// Stops counting the snapshot chunk `number` as in flight, without taking a round-trip sample.
    /// The chunk came from a node that was asked earlier, so it says nothing about the path to the
    /// current source.
    pub fn forget(&mut self, number: u64) {
        if let Some(asked) = self.asked.remove(&number) {
            self.order.remove(&asked.turn);
            self.flow.forget(CHUNK_LEN);
        }
    }

    /// Marks snapshot chunks as lost, and returns their numbers. A chunk is lost if one that was
    /// requested later has arrived, and the time allowed for reordering has passed.
    pub fn take_overtaken(&mut self, now: Instant) -> Vec<u64> {
        let (turn, round_trip) = self.latest;
        self.take_lost(now, |asked| {
            asked.turn < turn && now.since(asked.at) > round_trip * 5 / 4 + REORDERING
        })
    }

    /// Declares all chunks in flight lost, because the source is silent. Returns their numbers.
    pub fn take_all(&mut self, now: Instant) -> Vec<u64> {
        self.take_lost(now, |_| true)
    }

    /// Resets the congestion window, because the snapshot now comes from another node over another
    /// network path. The new window grows to at most `chunks_max` chunks. Returns the numbers of
    /// the chunks that were in flight.
    pub fn change_source(&mut self, chunks_max: usize) -> Vec<u64> {
        std::mem::replace(self, Self::new(chunks_max))
            .asked
            .into_keys()
            .collect()
    }

    fn take_lost(&mut self, now: Instant, is_lost: impl Fn(&Asked) -> bool) -> Vec<u64> {
        let mut lost = Vec::new();
        while let Some(oldest) = self.order.first_entry() {
            let Some(asked) = self.asked.get(oldest.get()).copied().filter(&is_lost) else {
                break;
            };
            let number = oldest.remove();
            self.asked.remove(&number);
            if self.arrivals >= ARRIVALS_PER_RARE_LOSS
                && self.flow.size() < TOLERANT_BELOW * CHUNK_LEN
            {
                self.arrivals -= ARRIVALS_PER_RARE_LOSS;
            } else if self.path.base().is_some() {
                // A timeout from before the first measurement may be shorter than the round trip.
                // Taken for a loss, it would end the doubling of the window.
                self.flow.lost(now, asked.at, CHUNK_LEN);
            }
            self.flow.forget(CHUNK_LEN);
            lost.push(number);
        }
        lost
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(millis: u64) -> Instant {
        Instant::ZERO + Duration::from_millis(millis)
    }

    #[test]
    fn the_window_doubles_in_each_round_trip_up_to_its_limit() {
        let mut window = ChunkWindow::new(50);
        let mut next = 0;
        let flights = [0, 60, 120, 180, 240].map(|sent| {
            let numbers = next..next + window.room() as u64;
            next = numbers.end;
            numbers
                .clone()
                .for_each(|number| window.ask(at(sent), number));
            assert_eq!(window.room(), 0);
            numbers
                .filter_map(|number| window.arrived(at(sent + 60), number))
                .count()
        });
        assert_eq!(flights, [8, 16, 32, 50, 50]);
    }

    #[test]
    fn only_an_overtaken_chunk_is_lost_and_its_second_copy_measures_nothing() {
        let mut window = ChunkWindow::new(50);
        (0..3).for_each(|number| window.ask(at(0), number));
        assert_eq!(window.arrived(at(40), 1), Some(Duration::from_millis(40)));
        assert_eq!(
            [51, 52].map(|millis| window.take_overtaken(at(millis))),
            [vec![], vec![0]]
        );
        window.ask(at(52), 0);
        assert_eq!(
            (window.arrived(at(53), 0), window.take_all(at(99))),
            (None, vec![2])
        );
    }

    #[test]
    fn repeated_chunks_grow_the_window_and_reveal_losses_after_a_timeout_or_a_change_of_source() {
        for changes_source in [false, true] {
            let mut window = ChunkWindow::new(1024);
            (0..2).for_each(|number| window.ask(at(0), number));
            window.arrived(at(40), 0);
            window.note_asked_earlier(1000);
            let lost = if changes_source {
                window.change_source(1024)
            } else {
                window.take_all(at(200))
            };
            assert_eq!(lost, [1]);
            let room = window.room();
            (1..=room as u64).for_each(|number| window.ask(at(200), number));
            (2..=room as u64).for_each(|number| _ = window.arrived(at(240), number));
            assert_eq!(window.take_overtaken(at(252)), [1]);
            assert!(window.room() > room, "{changes_source}");
        }
    }

    #[test]
    fn a_timeout_before_the_first_round_trip_is_no_loss() {
        let mut window = ChunkWindow::new(50);
        let room = window.room();
        (0..room as u64).for_each(|number| window.ask(at(0), number));
        assert_eq!((window.take_all(at(32)).len(), window.room()), (room, room));
    }

    #[test]
    fn a_chunk_of_an_earlier_source_measures_nothing() {
        let mut window = ChunkWindow::new(50);
        let room = window.room();
        window.ask(at(0), 0);
        window.forget(0);
        assert_eq!(
            (
                window.arrived(at(1), 0),
                window.room(),
                window.take_all(at(9))
            ),
            (None, room, vec![])
        );
    }
}
