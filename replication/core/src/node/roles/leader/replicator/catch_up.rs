//! The window of a follower that catches up
//! (docs/internals/protocol/loss.md#lost-or-reordered-append).
//!
//! An Append is *in flight* until the follower reports that it or a later one has arrived. That
//! report waits neither for the follower's disk nor for a gap in its log, so it measures the path
//! alone. The follower reports its gaps separately, and the leader retransmits only those.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use r2p2::Instant;
use r2p2::congestion::PathDelay;

use crate::flow::{FLOW_BYTES_MAX, Flow, Queueing};
use crate::id::LogIndex;
use crate::message::Append;

/// Minimum timeout after which the Appends in flight to a lagging follower count as lost. It allows
/// for a large request body, which can occupy a slow link for several milliseconds.
const WAIT_MIN: Duration = Duration::from_millis(10);

/// Timeout for catch-up Appends before any round trip is measured. A spurious timeout would stop
/// the doubling of the congestion window for a second.
const WAIT_FIRST: Duration = Duration::from_millis(250);

/// Number of acknowledgements in a row that must overtake the Appends in flight, before these count
/// as needless. Fewer may only mean that the follower's report of an arrival was lost.
const OVERTAKEN_MIN: u32 = 3;

/// Flow control for the Appends that the leader unicasts to one lagging follower until it has
/// caught up.
#[derive(Debug)]
pub(super) struct CatchUp {
    flow: Flow,
    path: PathDelay,
    /// The Appends in flight, in the order of the log.
    flying: VecDeque<Sent>,
    /// Last index and length of each Append that the follower has not acknowledged.
    unacknowledged: VecDeque<(LogIndex, usize)>,
    /// Sum of the lengths in `unacknowledged`, in bytes. The follower may have to buffer that much
    /// after a gap.
    unacknowledged_len: usize,
    /// Highest index that was ever sent.
    highest: LogIndex,
    /// Send time of the latest Append that has reached the follower.
    arrived_sent: Instant,
    /// Round trip of the latest Append that has reached the follower.
    round_trip: Option<Duration>,
    /// For each gap in the follower's log, the time at which the leader last retransmitted the
    /// missing entries. The key is the gap's last index.
    repairs: BTreeMap<LogIndex, Instant>,
    /// Latest time at which the leader retransmitted entries for a gap in the follower's log, among
    /// the retransmissions that the follower has acknowledged.
    acknowledged_repair: Instant,
    /// When a gap last made the leader retransmit all entries from that gap on.
    restarted_at: Option<Instant>,
    /// Number of acknowledgements that have covered an Append in flight, since the follower last
    /// reported the arrival of one.
    overtaken: u32,
}

#[derive(Clone, Copy, Debug)]
struct Sent {
    prev: LogIndex,
    last: LogIndex,
    len: usize,
    at: Instant,
    /// Whether this Append's entries were sent before, so that the follower's report of their
    /// arrival may refer to the earlier copy.
    is_retransmitted: bool,
    /// Whether the lagging follower will report that this Append has arrived. It sends no report if
    /// the Append looks like an ordinary one, which the leader sends to all up-to-date followers at
    /// once.
    is_reported: bool,
}

impl CatchUp {
    /// Creates the leader's flow control for a follower that catches up on the log, with no Append
    /// sent yet.
    pub(super) fn new() -> Self {
        Self {
            flow: Flow::new(FLOW_BYTES_MAX),
            path: PathDelay::default(),
            flying: VecDeque::new(),
            unacknowledged: VecDeque::new(),
            unacknowledged_len: 0,
            highest: 0,
            arrived_sent: Instant::ZERO,
            round_trip: None,
            repairs: BTreeMap::new(),
            acknowledged_repair: Instant::ZERO,
            restarted_at: None,
            overtaken: 0,
        }
    }

    /// Size of the congestion window: the bytes of Appends that may be in flight to this follower
    /// while it catches up.
    pub(super) fn window(&self) -> usize {
        self.flow.size()
    }

    /// Number of bytes that may be sent now to a follower that can buffer `held_max` bytes.
    pub(super) fn room(&self, held_max: usize) -> usize {
        self.flow
            .room()
            .min(held_max.saturating_sub(self.unacknowledged_len))
    }

    /// Time after which the Appends in flight count as lost, unless the follower reports that one
    /// of them has arrived.
    pub(super) fn timeout(&self) -> Duration {
        self.round_trip
            .map_or(WAIT_FIRST, |round_trip| WAIT_MIN.max(round_trip * 2))
    }

    /// Whether a lagging follower has yet to acknowledge at least one of the Appends that the
    /// leader sent to let it catch up.
    pub(super) fn is_under_way(&self) -> bool {
        !self.unacknowledged.is_empty()
    }

    /// Latest round-trip time of an Append to this lagging follower, or zero if none has been
    /// measured.
    pub(super) fn round_trip(&self) -> Duration {
        self.round_trip.unwrap_or_default()
    }

    /// Whether the follower acknowledges entries before the Appends with them arrive. It has then
    /// received the earlier copies of these entries, and their bodies.
    pub(super) const fn is_overtaken(&self) -> bool {
        self.overtaken >= OVERTAKEN_MIN
    }

    /// The log index that precedes the oldest entry still in flight to this follower; `None` if no
    /// Append is in flight.
    pub(super) fn flying_after(&self) -> Option<LogIndex> {
        self.flying.front().map(|sent| sent.prev)
    }

    /// Records that `append` was sent to the lagging follower. It must continue where the previous
    /// Append ended. `is_reported` says whether the follower will tell the leader when this Append
    /// arrives.
    pub(super) fn sent(&mut self, now: Instant, append: &Append, is_reported: bool) {
        let prev = append.prev;
        let last = append.last();
        let len = append.encoded_len();
        self.flying.push_back(Sent {
            prev,
            last,
            len,
            at: now,
            is_retransmitted: prev < self.highest,
            is_reported,
        });
        self.highest = self.highest.max(last);
        self.unacknowledged.push_back((last, len));
        self.unacknowledged_len += len;
        self.flow.sent(now, len);
    }

    /// Records that the follower has persisted the entries up to `matched`, and has received an
    /// Append that ends at `arrived`. Returns whether any Append is no longer in flight as a
    /// result.
    pub(super) fn acknowledged(
        &mut self,
        now: Instant,
        matched: LogIndex,
        arrived: LogIndex,
    ) -> bool {
        while let Some(repair) = self
            .repairs
            .first_entry()
            .filter(|repair| *repair.key() <= matched)
        {
            self.acknowledged_repair = self.acknowledged_repair.max(repair.remove());
        }
        while let Some(&(_, len)) = self
            .unacknowledged
            .front()
            .filter(|(last, _)| *last <= matched)
        {
            self.unacknowledged.pop_front();
            self.unacknowledged_len -= len;
        }
        let overtakes = self
            .flying
            .front()
            .is_some_and(|oldest| oldest.is_reported && oldest.last <= matched);
        self.overtaken = if arrived > 0 {
            0
        } else {
            self.overtaken.saturating_add(overtakes.into())
        };
        if self.flying.is_empty() {
            return false;
        }
        let named = self
            .flying
            .binary_search_by_key(&arrived, |sent| sent.last)
            .ok()
            .map(|at| self.flying[at]);
        let timed = named.filter(|sent| !sent.is_retransmitted);
        let queue = timed.map_or(Queueing::None, |sent| {
            Queueing::observe(&mut self.path, now, now.since(sent.at))
        });
        let end = matched.max(named.map_or(0, |sent| sent.last));
        let count = self.flying.partition_point(|sent| sent.last <= end);
        for sent in self.flying.drain(..count) {
            self.flow.arrived(now, sent.at, sent.len, queue);
            self.arrived_sent = sent.at;
            // The report may be about an earlier copy, and would make the path look too short.
            let least = self
                .round_trip
                .filter(|_| sent.is_retransmitted)
                .unwrap_or_default();
            self.round_trip = Some(now.since(sent.at).max(least));
        }
        count > 0
    }

    /// Records that the follower has received an Append out of order. `index` is the log index just
    /// before that Append's entries. If it is in flight, and of a kind whose arrival the follower
    /// does not report, all earlier Appends stop counting as in flight. They can then be
    /// retransmitted.
    pub(super) fn note_gap(&mut self, index: LogIndex) {
        let found = self
            .flying
            .binary_search_by_key(&index, |sent| sent.prev)
            .ok();
        let Some(at) = found.filter(|at| !self.flying[*at].is_reported) else {
            return;
        };
        self.arrived_sent = self.flying[at].at;
        self.flow
            .forget(self.flying.drain(..at).map(|sent| sent.len).sum());
    }

    /// Decides whether to retransmit the entries from `prev + 1` to `last`, which a follower has
    /// reported missing. If so, records the retransmission and returns the index after which it
    /// must begin. The gap must not be empty.
    ///
    /// The follower repeats its report, so this returns `None` until `wait` has passed since the
    /// previous retransmission or a [restart](Self::note_restart) of sending. As in RACK (RFC
    /// 8985), a retransmission counts as lost at once if a later one was acknowledged.
    ///
    /// A gap grows with each Append that the follower does not keep. Its beginning is left out
    /// while the retransmissions for earlier reports may still arrive. The new repair replaces the
    /// other repairs within the gap.
    pub(super) fn begin_repair(
        &mut self,
        now: Instant,
        prev: LogIndex,
        last: LogIndex,
        wait: Duration,
    ) -> Option<LogIndex> {
        let is_recent = |at| now.since(at) < wait;
        let may_arrive = |at: &Instant| *at >= self.acknowledged_repair && is_recent(*at);
        if self.repairs.get(&last).is_some_and(may_arrive)
            || self.restarted_at.is_some_and(is_recent)
        {
            return None;
        }
        let arriving = self
            .repairs
            .range(prev + 1..last)
            .take_while(|(_, at)| may_arrive(at));
        let repaired = arriving.last().map_or(prev, |(end, _)| *end);
        while let Some((&end, _)) = self.repairs.range(repaired + 1..last).next() {
            self.repairs.remove(&end);
        }
        self.repairs.insert(last, now);
        Some(repaired)
    }

    /// Notes that the leader sends all unacknowledged entries again, which repairs every gap.
    pub(super) fn note_restart(&mut self, now: Instant) {
        self.restarted_at = Some(now);
    }

    /// Shrinks the congestion window, because the follower has reported `append` as missing.
    pub(super) fn lost(&mut self, now: Instant, append: &Append) {
        self.flow.lost(now, self.arrived_sent, append.encoded_len());
    }

    /// Treats all Appends in flight as lost. Returns the index before their first entry; `None` if
    /// there are none.
    pub(super) fn timed_out(&mut self, now: Instant) -> Option<LogIndex> {
        let prev = self.flying_after()?;
        for sent in &self.flying {
            self.flow.lost(now, sent.at, sent.len);
        }
        self.go_back(prev);
        Some(prev)
    }

    /// Forgets the Appends in flight and all unacknowledged Appends after `index`, because they
    /// will be retransmitted.
    pub(super) fn go_back(&mut self, index: LogIndex) {
        self.flow
            .forget(self.flying.drain(..).map(|sent| sent.len).sum());
        while let Some(&(_, len)) = self.unacknowledged.back().filter(|(last, _)| *last > index) {
            self.unacknowledged.pop_back();
            self.unacknowledged_len -= len;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::fixture::*;

    /// Three Appends of ten entries are in flight. Also returns the length of one.
    fn sending() -> (CatchUp, usize) {
        let mut catch_up = CatchUp::new();
        let appends = [0, 10, 20].map(|prev| append(prev, blanks(10)));
        appends
            .iter()
            .for_each(|append| catch_up.sent(START, append, true));
        (catch_up, appends[0].encoded_len())
    }

    #[test]
    fn appends_behind_a_gap_leave_the_window_but_take_room_in_the_follower() {
        let (mut catch_up, len) = sending();
        assert!(
            !catch_up.acknowledged(at(1), 0, 25),
            "no Append in flight ends there"
        );
        assert!(catch_up.acknowledged(at(1), 0, 20));
        assert_eq!(
            (catch_up.flying_after(), catch_up.room(usize::MAX)),
            (Some(20), catch_up.window() - len)
        );
        assert_eq!(
            [3 * len, 3 * len + 1].map(|held_max| catch_up.room(held_max)),
            [0, 1]
        );
    }

    #[test]
    fn a_gap_before_an_append_whose_arrival_would_be_reported_is_about_a_shared_one() {
        let (mut catch_up, _) = sending();
        catch_up.note_gap(10);
        assert_eq!(catch_up.flying_after(), Some(0));
    }

    #[test]
    fn three_acknowledgements_in_a_row_without_an_arrival_overtake_the_appends() {
        for (arrived, is_overtaken) in [(0, true), (20, false)] {
            let (mut catch_up, _) = sending();
            for (matched, arrived) in [(10, 0), (10, 0), (20, arrived)] {
                catch_up.acknowledged(at(1), matched, arrived);
                assert!(!catch_up.is_overtaken());
            }
            catch_up.acknowledged(at(2), 30, 0);
            assert_eq!(catch_up.is_overtaken(), is_overtaken);
        }
    }

    #[test]
    fn a_timeout_loses_only_the_appends_in_flight() {
        let (mut catch_up, len) = sending();
        let before = catch_up.window();
        catch_up.acknowledged(at(1), 10, 10);
        assert_eq!(
            [catch_up.timed_out(at(9)), catch_up.timed_out(at(9))],
            [Some(10), None]
        );
        assert_eq!(catch_up.room(usize::MAX), before - 2 * len);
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
