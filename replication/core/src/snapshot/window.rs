use std::collections::BTreeMap;
use std::time::Duration;

use r2p2::Instant;
use r2p2::congestion::PathDelay;

use super::CHUNK_LEN;
use crate::flow::{Flow, Queueing};

/// Added to a quarter of the round trip before an overtaken chunk counts as lost.
const REORDER_TOLERANCE: Duration = Duration::from_millis(1);

/// Small windows use a quarter of their size instead.
const BATCH_MIN: usize = 16;

/// Windows below this many chunks tolerate rare losses, which would otherwise end slow start far
/// too early: at 1% datagram loss, after about 17 chunks.
const SMALL_WINDOW_CHUNKS: usize = 64;

/// Arrivals needed per lost chunk for the loss to count as rare.
const ARRIVALS_PER_RARE_LOSS: usize = 8;

/// Limits the chunks in flight from one source. Grows to the bandwidth-delay product, and shrinks
/// on queueing or loss.
#[derive(Debug)]
pub struct ChunkWindow {
    flow: Flow,
    path: PathDelay,
    requests: BTreeMap<u64, ChunkRequest>,
    /// Outstanding chunk numbers by request `seq`.
    chunks_by_seq: BTreeMap<u64, u64>,
    last_seq: u64,
    /// Requests for chunks below this number count as retransmissions.
    first_unrequested: u64,
    highest_answered_seq: u64,
    round_trip: Duration,
    /// Earned by arrivals, and spent on a loss instead of shrinking a small window.
    loss_tokens: usize,
}

#[derive(Clone, Copy, Debug)]
struct ChunkRequest {
    sent_at: Instant,
    seq: u64,
    is_retransmitted: bool,
}

impl ChunkWindow {
    /// Creates a window that grows to `chunks_max` chunks, or at least one.
    pub fn new(chunks_max: usize) -> Self {
        Self {
            flow: Flow::new(chunks_max.max(1).saturating_mul(CHUNK_LEN)),
            path: PathDelay::default(),
            requests: BTreeMap::new(),
            chunks_by_seq: BTreeMap::new(),
            last_seq: 0,
            first_unrequested: 0,
            highest_answered_seq: 0,
            round_trip: Duration::ZERO,
            loss_tokens: ARRIVALS_PER_RARE_LOSS,
        }
    }

    /// Number of chunks to request now. Stays 0 until a batch fits, since each request costs a
    /// datagram.
    pub fn available(&self) -> usize {
        let free_chunks = self.flow.available() / CHUNK_LEN;
        let window_chunks = self.flow.size() / CHUNK_LEN;
        let batch_min = (window_chunks / 4).min(BATCH_MIN);
        if free_chunks >= batch_min {
            free_chunks
        } else {
            0
        }
    }

    /// Number of chunks in flight.
    pub fn in_flight(&self) -> usize {
        self.requests.len()
    }

    /// The highest chunk number in flight.
    pub fn highest(&self) -> Option<u64> {
        self.requests.last_key_value().map(|(number, _)| *number)
    }

    /// The lowest chunk number in flight.
    pub fn lowest(&self) -> Option<u64> {
        self.requests.first_key_value().map(|(number, _)| *number)
    }

    /// Whether this chunk is in flight.
    pub fn is_in_flight(&self, number: u64) -> bool {
        self.requests.contains_key(&number)
    }

    /// The latest round-trip time, or zero before the first sample.
    pub fn round_trip(&self) -> Duration {
        self.round_trip
    }

    /// Treats chunks below `end` as previously requested, so they yield no round-trip sample.
    pub fn mark_requested_below(&mut self, end: u64) {
        self.first_unrequested = self.first_unrequested.max(end);
    }

    /// Records a request for a chunk.
    pub fn on_requested(&mut self, now: Instant, number: u64) {
        if self.is_in_flight(number) {
            return;
        }

        self.last_seq += 1;
        let request = ChunkRequest {
            sent_at: now,
            seq: self.last_seq,
            is_retransmitted: number < self.first_unrequested,
        };
        self.requests.insert(number, request);
        self.chunks_by_seq.insert(request.seq, number);
        self.first_unrequested = self.first_unrequested.max(number.saturating_add(1));
        self.flow.on_sent(now, CHUNK_LEN);

        verify!(
            self.chunks_by_seq.len() == self.requests.len(),
            "each chunk in flight has one sequence number"
        );
        let bytes_in_flight = self.requests.len() * CHUNK_LEN;
        verify!(
            self.flow.available() == self.flow.size().saturating_sub(bytes_in_flight),
            "only the chunks in flight occupy the window"
        );
    }

    /// Records a chunk's arrival. Returns its round-trip time if it was in flight and requested
    /// only once.
    pub fn on_received(&mut self, now: Instant, number: u64) -> Option<Duration> {
        let request = self.requests.remove(&number)?;
        self.chunks_by_seq.remove(&request.seq);
        self.loss_tokens = (self.loss_tokens + 1).min(SMALL_WINDOW_CHUNKS);

        let elapsed = now.since(request.sent_at);
        let observed =
            Queueing::observe_last_copy(&mut self.path, now, elapsed, request.is_retransmitted);
        let queueing = observed.unwrap_or(Queueing::Building);
        self.flow
            .on_delivered(now, request.sent_at, CHUNK_LEN, queueing);

        let sample = if request.is_retransmitted {
            None
        } else {
            Some(elapsed)
        };
        if observed.is_some() && request.seq > self.highest_answered_seq {
            self.highest_answered_seq = request.seq;
            self.round_trip = sample.unwrap_or(self.round_trip);
        }
        sample
    }

    /// Drops a chunk from the window without a sample, because it came from an earlier source.
    pub fn forget(&mut self, number: u64) {
        if let Some(request) = self.requests.remove(&number) {
            self.chunks_by_seq.remove(&request.seq);
            self.flow.release(CHUNK_LEN);
        }
    }

    /// Declares chunks lost, and returns them, if a later request was answered and the reordering
    /// tolerance has passed.
    pub fn take_overtaken(&mut self, now: Instant) -> Vec<u64> {
        let answered_seq = self.highest_answered_seq;
        let tolerance = self.round_trip * 5 / 4 + REORDER_TOLERANCE;
        self.take_lost(now, |request| {
            request.seq < answered_seq && now.since(request.sent_at) > tolerance
        })
    }

    /// Declares all chunks in flight lost after a timeout, and returns their numbers.
    pub fn take_all(&mut self, now: Instant) -> Vec<u64> {
        self.take_lost(now, |_| true)
    }

    /// Resets the window for a new source, and returns the chunks that were in flight.
    pub fn change_source(&mut self, chunks_max: usize) -> Vec<u64> {
        let previous = std::mem::replace(self, Self::new(chunks_max));
        previous.requests.into_keys().collect()
    }

    /// Removes requests, oldest first, while `is_lost` holds, and returns their chunk numbers.
    fn take_lost(&mut self, now: Instant, is_lost: impl Fn(&ChunkRequest) -> bool) -> Vec<u64> {
        let mut lost = Vec::new();
        while let Some(oldest) = self.chunks_by_seq.first_entry()
            && let Some(&request) = self.requests.get(oldest.get())
            && is_lost(&request)
        {
            let number = oldest.remove();
            self.requests.remove(&number);

            let is_window_small = self.flow.size() < SMALL_WINDOW_CHUNKS * CHUNK_LEN;
            if is_window_small && self.loss_tokens >= ARRIVALS_PER_RARE_LOSS {
                self.loss_tokens -= ARRIVALS_PER_RARE_LOSS;
            } else if self.path.base().is_some() {
                // Shrink only after the first sample: until then, the timeout may just be too
                // short.
                self.flow.on_lost(now, request.sent_at, CHUNK_LEN);
            }

            self.flow.release(CHUNK_LEN);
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
            let numbers = next..next + window.available() as u64;
            next = numbers.end;
            for number in numbers.clone() {
                window.on_requested(at(sent), number);
            }
            assert_eq!(window.available(), 0);
            numbers
                .filter_map(|number| window.on_received(at(sent + 60), number))
                .count()
        });
        assert_eq!(flights, [8, 16, 32, 50, 50]);
    }

    #[test]
    fn only_an_overtaken_chunk_is_lost_and_its_second_copy_measures_nothing() {
        let mut window = ChunkWindow::new(50);
        for number in 0..3 {
            window.on_requested(at(0), number);
        }
        assert_eq!(
            window.on_received(at(40), 1),
            Some(Duration::from_millis(40))
        );
        assert_eq!(
            [51, 52].map(|millis| window.take_overtaken(at(millis))),
            [vec![], vec![0]]
        );

        window.on_requested(at(52), 0);
        assert_eq!(
            (window.on_received(at(53), 0), window.take_all(at(99))),
            (None, vec![2])
        );
    }

    #[test]
    fn repeated_chunks_grow_the_window_and_reveal_losses_after_a_timeout_or_a_change_of_source() {
        for changes_source in [false, true] {
            let mut window = ChunkWindow::new(1024);
            for number in 0..2 {
                window.on_requested(at(0), number);
            }
            window.on_received(at(40), 0);
            window.mark_requested_below(1000);

            let lost = if changes_source {
                window.change_source(1024)
            } else {
                window.take_all(at(200))
            };
            assert_eq!(lost, [1]);

            let room = window.available();
            for number in 1..=room as u64 {
                window.on_requested(at(200), number);
            }
            for number in 2..=room as u64 {
                window.on_received(at(240), number);
            }
            assert_eq!(window.take_overtaken(at(252)), [1]);
            assert!(window.available() > room, "{changes_source}");
        }
    }

    #[test]
    fn a_timeout_before_the_first_round_trip_is_no_loss() {
        let mut window = ChunkWindow::new(50);
        let room = window.available();
        for number in 0..room as u64 {
            window.on_requested(at(0), number);
        }
        assert_eq!(
            (window.take_all(at(32)).len(), window.available()),
            (room, room)
        );
    }

    #[test]
    fn a_chunk_of_an_earlier_source_measures_nothing() {
        let mut window = ChunkWindow::new(50);
        let room = window.available();
        window.on_requested(at(0), 0);
        window.forget(0);
        assert_eq!(
            (
                window.on_received(at(1), 0),
                window.available(),
                window.take_all(at(9))
            ),
            (None, room, vec![])
        );
    }
}
