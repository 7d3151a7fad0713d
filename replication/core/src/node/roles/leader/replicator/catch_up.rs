//! Limits how fast the leader sends entries to a follower that is catching up, so that they don't
//! congest the network.
//!
//! An Append counts as *in flight* until the follower reports that this Append, or a later one, has
//! arrived. The follower reports an arrival without waiting for its disk or for missing earlier
//! entries, so the reports measure only the network path. Missing entries are reported and
//! retransmitted separately.
//!
//! A timeout declares nothing lost, because the Appends may be in a link's queue. The leader sends
//! an empty Append after them instead, whose arrival report takes them all out of the window. See
//! docs/internals/protocol/loss.md#lost-or-reordered-append.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use r2p2::Instant;
use r2p2::congestion::PathDelay;

use crate::flow::{FLOW_BYTES_MAX, Flow, Queueing};
use crate::id::LogIndex;
use crate::message::Append;

/// Minimum loss timeout. A large body can occupy a slow link for several milliseconds.
const LOSS_TIMEOUT_MIN: Duration = Duration::from_millis(10);

/// Loss timeout before the first round-trip sample.
const INITIAL_LOSS_TIMEOUT: Duration = Duration::from_millis(250);

/// Consecutive acknowledgements that must overtake the Appends in flight before those count as
/// redundant. Fewer could just mean a lost arrival report.
const OVERTAKEN_MIN: u32 = 3;

#[derive(Debug)]
pub(super) struct CatchUp {
    flow: Flow,
    path: PathDelay,
    /// In log order.
    in_flight: VecDeque<InFlightAppend>,
    unacknowledged: VecDeque<Unacknowledged>,
    /// Total bytes in `unacknowledged`, which the follower may have to buffer behind a gap.
    unacknowledged_len: usize,
    highest_sent: LogIndex,
    /// When the latest Append to arrive was sent.
    last_arrival_sent_at: Instant,
    /// Round-trip time of that Append.
    round_trip: Option<Duration>,
    timed_out_at: Instant,
    /// When each gap was last repaired, keyed by the gap's last index.
    repairs: BTreeMap<LogIndex, Instant>,
    last_acked_repair_sent_at: Instant,
    /// When a gap last caused all later entries to be resent.
    restarted_at: Option<Instant>,
    /// Acknowledgements that have covered an Append in flight since the last arrival report.
    overtaking_acks: u32,
}

#[derive(Clone, Copy, Debug)]
struct InFlightAppend {
    prev: LogIndex,
    last: LogIndex,
    len: usize,
    sent_at: Instant,
    /// If set, an arrival report may refer to an earlier copy.
    is_retransmitted: bool,
    /// Whether the follower will report the arrival, which it doesn't if this looks like a shared
    /// Append.
    is_reported: bool,
}

#[derive(Debug)]
struct Unacknowledged {
    last: LogIndex,
    len: usize,
}

impl CatchUp {
    pub(super) fn new() -> Self {
        Self {
            flow: Flow::new(FLOW_BYTES_MAX),
            path: PathDelay::default(),
            in_flight: VecDeque::new(),
            unacknowledged: VecDeque::new(),
            unacknowledged_len: 0,
            highest_sent: 0,
            last_arrival_sent_at: Instant::ZERO,
            round_trip: None,
            timed_out_at: Instant::ZERO,
            repairs: BTreeMap::new(),
            last_acked_repair_sent_at: Instant::ZERO,
            restarted_at: None,
            overtaking_acks: 0,
        }
    }

    pub(super) fn window_bytes(&self) -> usize {
        self.flow.size()
    }

    /// Bytes that may be sent now to a follower that can buffer `buffer_len` bytes.
    pub(super) fn available_bytes(&self, buffer_len: usize) -> usize {
        self.flow
            .available()
            .min(buffer_len.saturating_sub(self.unacknowledged_len))
    }

    /// Time without an arrival report after which the leader asks for one.
    pub(super) fn timeout(&self) -> Duration {
        self.round_trip.map_or(INITIAL_LOSS_TIMEOUT, |round_trip| {
            LOSS_TIMEOUT_MIN.max(round_trip * 2)
        })
    }

    pub(super) fn has_unacknowledged(&self) -> bool {
        !self.unacknowledged.is_empty()
    }

    pub(super) fn last_unacknowledged(&self) -> Option<LogIndex> {
        self.unacknowledged.back().map(|sent| sent.last)
    }

    pub(super) fn round_trip(&self) -> Duration {
        self.round_trip.unwrap_or_default()
    }

    /// Whether the follower acknowledges entries before they arrive, which means that it received
    /// earlier copies and their bodies.
    pub(super) const fn is_overtaken(&self) -> bool {
        self.overtaking_acks >= OVERTAKEN_MIN
    }

    /// The index just before the oldest entry in flight.
    pub(super) fn in_flight_after(&self) -> Option<LogIndex> {
        self.in_flight.front().map(|sent| sent.prev)
    }

    /// Records a sent Append, which must continue where the previous one ended.
    pub(super) fn record_sent(&mut self, now: Instant, append: &Append, is_reported: bool) {
        let prev = append.prev;
        let last = append.last();
        let len = append.encoded_len();

        self.in_flight.push_back(InFlightAppend {
            prev,
            last,
            len,
            sent_at: now,
            is_retransmitted: prev < self.highest_sent,
            is_reported,
        });

        self.highest_sent = self.highest_sent.max(last);
        self.unacknowledged.push_back(Unacknowledged { last, len });
        self.unacknowledged_len += len;
        self.flow.on_sent(now, len);
    }

    /// Records that the follower has persisted up to `matched` and received an Append ending at
    /// `arrived`. Returns whether any Append left the window.
    pub(super) fn record_ack(
        &mut self,
        now: Instant,
        matched: LogIndex,
        arrived: LogIndex,
    ) -> bool {
        self.release_up_to(matched);

        let oldest = self.in_flight.front();
        if arrived > 0 {
            self.overtaking_acks = 0;
        } else if oldest.is_some_and(|oldest| oldest.is_reported && oldest.last <= matched) {
            self.overtaking_acks = self.overtaking_acks.saturating_add(1);
        }
        if self.in_flight.is_empty() {
            return false;
        }

        // A reported arrival also counts all earlier Appends as delivered.
        let mut delivered_up_to = matched;
        let mut queueing = Queueing::None;
        let reported = self
            .in_flight
            .binary_search_by_key(&arrived, |sent| sent.last);
        if let Ok(position) = reported {
            let sent = self.in_flight[position];
            delivered_up_to = delivered_up_to.max(sent.last);
            let elapsed = now.since(sent.sent_at);
            queueing =
                Queueing::observe_last_copy(&mut self.path, now, elapsed, sent.is_retransmitted)
                    .unwrap_or(Queueing::Building);
        }

        let delivered_count = self
            .in_flight
            .partition_point(|sent| sent.last <= delivered_up_to);
        for sent in self.in_flight.drain(..delivered_count) {
            self.flow
                .on_delivered(now, sent.sent_at, sent.len, queueing);
            self.last_arrival_sent_at = sent.sent_at;

            // The report may be for an earlier copy, which would make the path look too short.
            // After a timeout it may also be for a later Append, and an outage is no round trip.
            let mut round_trip = now.since(sent.sent_at.max(self.timed_out_at));
            if (sent.is_retransmitted || sent.sent_at < self.timed_out_at)
                && let Some(previous) = self.round_trip
            {
                round_trip = round_trip.max(previous);
            }
            self.round_trip = Some(round_trip);
        }

        delivered_count > 0
    }

    /// Forgets the repairs and unacknowledged Appends that `matched` covers.
    fn release_up_to(&mut self, matched: LogIndex) {
        while let Some(repair) = self.repairs.first_entry()
            && *repair.key() <= matched
        {
            self.last_acked_repair_sent_at = self.last_acked_repair_sent_at.max(repair.remove());
        }

        while let Some(oldest) = self.unacknowledged.front()
            && oldest.last <= matched
        {
            self.unacknowledged_len -= oldest.len;
            self.unacknowledged.pop_front();
        }
    }

    /// Records that the Append following `index` arrived out of order.
    ///
    /// If it is in flight and gets no arrival report of its own, all earlier Appends leave the
    /// window so that they can be retransmitted.
    pub(super) fn record_gap(&mut self, index: LogIndex) {
        let Ok(position) = self
            .in_flight
            .binary_search_by_key(&index, |sent| sent.prev)
        else {
            return;
        };
        if self.in_flight[position].is_reported {
            return;
        }

        self.last_arrival_sent_at = self.in_flight[position].sent_at;
        let len = self.in_flight.drain(..position).map(|sent| sent.len).sum();
        self.flow.release(len);
    }

    /// Starts repairing the non-empty gap `prev + 1..=last`, and returns the index after which to
    /// retransmit.
    ///
    /// Followers repeat their reports, so this returns `None` within `wait` of the previous repair
    /// or [restart](Self::record_restart). As in RACK (RFC 8985), a repair counts as lost once a
    /// later one is acknowledged.
    pub(super) fn begin_repair(
        &mut self,
        now: Instant,
        prev: LogIndex,
        last: LogIndex,
        wait: Duration,
    ) -> Option<LogIndex> {
        let is_recent = |at| now.since(at) < wait;
        let may_arrive = |at: &Instant| *at >= self.last_acked_repair_sent_at && is_recent(*at);
        if self.repairs.get(&last).is_some_and(may_arrive)
            || self.restarted_at.is_some_and(is_recent)
        {
            return None;
        }

        // A gap grows with each Append that the follower drops. Skip the prefix whose repairs may
        // still arrive, and replace the other repairs with this one.
        let pending_repairs = self
            .repairs
            .range(prev + 1..last)
            .take_while(|(_, sent_at)| may_arrive(sent_at));
        let repaired_up_to = pending_repairs.last().map_or(prev, |(end, _)| *end);

        while let Some((&end, _)) = self.repairs.range(repaired_up_to + 1..last).next() {
            self.repairs.remove(&end);
        }
        self.repairs.insert(last, now);
        Some(repaired_up_to)
    }

    pub(super) fn record_restart(&mut self, now: Instant) {
        self.restarted_at = Some(now);
    }

    pub(super) fn record_loss(&mut self, now: Instant, append: &Append) {
        self.flow
            .on_lost(now, self.last_arrival_sent_at, append.encoded_len());
    }

    /// Records a timeout, and returns the last index in flight.
    pub(super) fn handle_timeout(&mut self, now: Instant) -> Option<LogIndex> {
        self.timed_out_at = now;
        self.in_flight.back().map(|sent| sent.last)
    }

    /// Forgets the Appends in flight and any unacknowledged ones after `index`, before resending
    /// them.
    pub(super) fn rewind_to(&mut self, index: LogIndex) {
        self.flow
            .release(self.in_flight.drain(..).map(|sent| sent.len).sum());

        while let Some(newest) = self.unacknowledged.back()
            && newest.last > index
        {
            self.unacknowledged_len -= newest.len;
            self.unacknowledged.pop_back();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::fixture::*;

    /// Sends three Appends of ten entries each, and also returns the size of one.
    fn sending() -> (CatchUp, usize) {
        let mut catch_up = CatchUp::new();
        let appends = [0, 10, 20].map(|prev| append(prev, blanks(10)));
        for append in &appends {
            catch_up.record_sent(START, append, true);
        }
        (catch_up, appends[0].encoded_len())
    }

    #[test]
    fn appends_after_a_gap_leave_the_window_but_use_capacity_in_the_follower() {
        let (mut catch_up, len) = sending();
        assert!(
            !catch_up.record_ack(at(1), 0, 25),
            "no Append in flight ends there"
        );
        assert!(catch_up.record_ack(at(1), 0, 20));
        assert_eq!(
            (
                catch_up.in_flight_after(),
                catch_up.available_bytes(usize::MAX)
            ),
            (Some(20), catch_up.window_bytes() - len)
        );
        assert_eq!(
            [3 * len, 3 * len + 1].map(|held_max| catch_up.available_bytes(held_max)),
            [0, 1]
        );
    }

    #[test]
    fn a_gap_before_an_append_whose_arrival_would_be_reported_is_about_a_shared_one() {
        let (mut catch_up, _) = sending();
        catch_up.record_gap(10);
        assert_eq!(catch_up.in_flight_after(), Some(0));
    }

    #[test]
    fn three_acknowledgements_in_a_row_without_an_arrival_overtake_the_appends() {
        for (arrived, is_overtaken) in [(0, true), (20, false)] {
            let (mut catch_up, _) = sending();
            for (matched, arrived) in [(10, 0), (10, 0), (20, arrived)] {
                catch_up.record_ack(at(1), matched, arrived);
                assert!(!catch_up.is_overtaken());
            }
            catch_up.record_ack(at(2), 30, 0);
            assert_eq!(catch_up.is_overtaken(), is_overtaken);
        }
    }

    #[test]
    fn a_timeout_frees_no_space_in_the_window_and_is_no_round_trip() {
        let (mut catch_up, len) = sending();
        let before = catch_up.window_bytes();
        catch_up.record_ack(at(1), 10, 10);
        assert_eq!(catch_up.handle_timeout(at(900)), Some(30));
        assert_eq!(catch_up.available_bytes(usize::MAX), before - 2 * len);

        catch_up.record_ack(at(902), 10, 30);
        assert_eq!(
            (catch_up.in_flight_after(), catch_up.round_trip()),
            (None, Duration::from_millis(2))
        );
    }

    #[test]
    fn a_gap_is_repaired_once_in_each_round_trip() {
        let mut catch_up = CatchUp::new();
        let wait = Duration::from_millis(60);
        assert_eq!(
            [0, 59, 60].map(|millis| catch_up.begin_repair(at(millis), 0, 10, wait)),
            [Some(0), None, Some(0)]
        );
    }

    #[test]
    fn a_growing_gap_is_repaired_from_its_beginning_once_in_each_round_trip() {
        let mut catch_up = CatchUp::new();
        let wait = Duration::from_millis(60);
        let repair = |(millis, last)| catch_up.begin_repair(at(millis), 0, last, wait);
        assert_eq!(
            [(0, 10), (1, 20), (59, 30), (60, 40), (61, 50)].map(repair),
            [0, 10, 20, 0, 40].map(Some)
        );
    }
}
