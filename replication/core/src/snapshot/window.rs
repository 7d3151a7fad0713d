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

/// The window stops growing once chunks wait this long for a disk or CPU at either end, or a round
/// trip if that's longer. That much work in their queue keeps them busy. A larger window would only
/// flood the link once they speed up.
const WAIT_TARGET: Duration = Duration::from_millis(20);

/// Limits the chunks in flight from one source. Grows until the link or a disk is busy, and shrinks
/// on queueing or loss in the network. See docs/internals/protocol/snapshots.md#slow-disks.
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
    /// Repeated after a timeout, without having been declared lost.
    is_probed: bool,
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
        self.available_within(usize::MAX)
    }

    /// Like [`available`](Self::available), for a caller that can only buffer `free_slots` more
    /// chunks.
    pub fn available_within(&self, free_slots: usize) -> usize {
        let free_chunks = (self.flow.available() / CHUNK_LEN).min(free_slots);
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
            is_probed: false,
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
    ///
    /// `waited` is the part of that time that the chunk spent in the source and in our socket.
    pub fn on_received(&mut self, now: Instant, number: u64, waited: Duration) -> Option<Duration> {
        let request = self.requests.remove(&number)?;
        self.chunks_by_seq.remove(&request.seq);
        self.loss_tokens = (self.loss_tokens + 1).min(SMALL_WINDOW_CHUNKS);

        let elapsed = now.since(request.sent_at);
        // A chunk that has waited since before our request answers an earlier one.
        let in_network = elapsed.checked_sub(waited).filter(|_| !request.is_probed);
        let observed = in_network.and_then(|delay| {
            Queueing::observe_last_copy(&mut self.path, now, delay, request.is_retransmitted)
        });
        let queueing = match observed.zip(in_network) {
            Some((Queueing::None, delay)) if waited <= delay.max(WAIT_TARGET) => Queueing::None,
            // The window shrinks by the queue's share of `elapsed`. Scale the queue up, or a slow
            // source would dilute that share.
            Some((Queueing::Standing(excess), delay)) if !delay.is_zero() => {
                Queueing::Standing(elapsed.mul_f64(excess.div_duration_f64(delay)))
            }
            _ => Queueing::Building,
        };
        self.flow
            .on_delivered(now, request.sent_at, CHUNK_LEN, queueing);

        let sample = if request.is_retransmitted || request.is_probed {
            None
        } else {
            Some(elapsed)
        };
        // Either copy of a probe follows all the chunks that were requested before it.
        let is_in_order = observed.is_some() || request.is_probed;
        if is_in_order && request.seq > self.highest_answered_seq {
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

    /// Returns the last `count` chunks requested, for the caller to request again after a timeout.
    ///
    /// Silence doesn't tell a loss from a slow source. But a source answers in order, so once such
    /// a *probe* arrives, any earlier chunk that is still missing has been overtaken. This is TCP's
    /// tail loss probe (RFC 8985).
    pub fn probe(&mut self, count: usize) -> Vec<u64> {
        let last = self.chunks_by_seq.values().rev().take(count).rev();
        let numbers: Vec<u64> = last.copied().collect();
        for number in &numbers {
            if let Some(request) = self.requests.get_mut(number) {
                request.is_probed = true;
            }
        }
        numbers
    }

    /// Resets the window for a new source, and returns the chunks that were in flight.
    pub fn change_source(&mut self, chunks_max: usize) -> Vec<u64> {
        let previous = std::mem::replace(self, Self::new(chunks_max));
        previous.requests.into_keys().collect()
    }

    /// Declares chunks lost, and returns them, if a later request was answered and the reordering
    /// tolerance has passed.
    pub fn take_overtaken(&mut self, now: Instant) -> Vec<u64> {
        let tolerance = self.round_trip * 5 / 4 + REORDER_TOLERANCE;
        let mut lost = Vec::new();
        while let Some(oldest) = self.chunks_by_seq.first_entry()
            && let Some(&request) = self.requests.get(oldest.get())
            && request.seq < self.highest_answered_seq
            && now.since(request.sent_at) > tolerance
        {
            let number = oldest.remove();
            self.requests.remove(&number);

            let is_window_small = self.flow.size() < SMALL_WINDOW_CHUNKS * CHUNK_LEN;
            if is_window_small && self.loss_tokens >= ARRIVALS_PER_RARE_LOSS {
                self.loss_tokens -= ARRIVALS_PER_RARE_LOSS;
            } else {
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

    const NO_WAIT: Duration = Duration::ZERO;
    const MS: Duration = Duration::from_millis(1);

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
                .filter_map(|number| window.on_received(at(sent + 60), number, NO_WAIT))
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
            window.on_received(at(40), 1, NO_WAIT),
            Some(Duration::from_millis(40))
        );
        assert_eq!(
            [51, 52].map(|millis| window.take_overtaken(at(millis))),
            [vec![], vec![0]]
        );

        window.on_requested(at(52), 0);
        assert_eq!(
            (window.on_received(at(53), 0, NO_WAIT), window.probe(9)),
            (None, vec![2])
        );
    }

    #[test]
    fn repeated_chunks_grow_the_window_and_reveal_losses_after_a_change_of_source() {
        let mut window = ChunkWindow::new(1024);
        for number in 0..2 {
            window.on_requested(at(0), number);
        }
        window.on_received(at(40), 0, NO_WAIT);
        assert_eq!(window.change_source(1024), [1]);

        let room = window.available();
        for number in 1..=room as u64 {
            window.on_requested(at(200), number);
        }
        for number in 2..=room as u64 {
            window.on_received(at(240), number, NO_WAIT);
        }
        assert_eq!(window.take_overtaken(at(252)), [1]);
        assert!(window.available() > room);
    }

    #[test]
    fn a_probe_reveals_only_the_chunks_that_do_not_arrive_before_it() {
        let mut window = ChunkWindow::new(50);
        for number in 0..5 {
            window.on_requested(at(0), number);
        }
        assert_eq!(window.probe(2), [3, 4]);
        assert!(window.take_overtaken(at(100)).is_empty());

        window.on_received(at(100), 0, 99 * MS);
        assert_eq!(window.on_received(at(200), 4, NO_WAIT), None);
        assert_eq!(window.take_overtaken(at(200)), [1, 2, 3]);
    }

    /// Requests a window and receives it after so many milliseconds in the network and in the
    /// hosts, for each of `flights`. Returns the final size.
    fn size_after(flights: &[(u32, u32)]) -> usize {
        let mut window = ChunkWindow::new(1024);
        let mut now = Instant::ZERO;
        let mut next = 0;
        for &(in_network, waited) in flights {
            let numbers = next..next + window.available() as u64;
            next = numbers.end;
            for number in numbers.clone() {
                window.on_requested(now, number);
            }
            now += (in_network + waited) * MS;
            for number in numbers {
                window.on_received(now, number, waited * MS);
            }
        }
        window.available()
    }

    #[test]
    fn a_wait_in_the_hosts_never_shrinks_the_window_but_a_long_one_ends_its_growth() {
        assert_eq!(size_after(&[(1, 0), (1, 20), (1, 20)]), 64);
        assert_eq!(size_after(&[(1, 0), (1, 21), (1, 5000)]), 16);
        assert_eq!(size_after(&[(60, 0), (60, 60), (60, 61)]), 32);
    }

    #[test]
    fn a_queue_in_the_network_shrinks_the_window_as_much_behind_a_slow_source() {
        for waited in [0, 500] {
            assert_eq!(size_after(&[(1, 0), (30, waited), (30, waited)]), 8);
        }
    }

    #[test]
    fn chunks_are_requested_in_batches_when_the_buffer_is_the_limit() {
        let window = ChunkWindow::new(50);
        assert_eq!(
            [1, 2, 9].map(|slots| window.available_within(slots)),
            [0, 2, 8]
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
                window.on_received(at(1), 0, NO_WAIT),
                window.available(),
                window.probe(9)
            ),
            (None, room, vec![])
        );
    }
}
