//! Reorder buffer for Appends that cannot be accepted yet, because an earlier Append or a body is
//! still missing (docs/internals/protocol/normal-case.md#acknowledgement,
//! docs/internals/protocol/loss.md#lost-or-reordered-append).

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use r2p2::Instant;

use crate::id::{LogIndex, Term};
use crate::message::{Append, AppendEntry, PIECE_LEN, Reject};

/// Limits of [`PendingAppends`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PendingAppendLimits {
    /// Maximum number of buffered Appends. Beyond it, the Appends with the highest indices are
    /// dropped, and the leader retransmits them.
    pub count_max: usize,
    /// Maximum number of entries in all buffered Appends.
    pub entries_max: usize,
    /// Maximum total size in bytes of the received Appends that a follower buffers until it can
    /// accept them, including the request bodies in them.
    pub bytes_max: usize,
    /// Time before a missing Append counts as lost. Multicast packets that were only reordered
    /// arrive within this time.
    pub timeout: Duration,
}

impl Default for PendingAppendLimits {
    fn default() -> Self {
        Self {
            count_max: 16_384,
            entries_max: 32_768,
            bytes_max: 32 << 20,
            timeout: Duration::from_millis(1),
        }
    }
}

/// A follower's reorder buffer: the Appends that wait for an earlier Append or for a request body.
/// All are of one term.
#[derive(Debug)]
pub struct PendingAppends {
    limits: PendingAppendLimits,
    term: Term,
    held: BTreeMap<LogIndex, (Instant, Append)>,
    entries: usize,
    bytes: usize,
    /// Gaps that the follower has yet to report to the leader, oldest first. Each item describes
    /// the Append received after the gap: its arrival time, and the log index before its first
    /// entry.
    unreported: VecDeque<(Instant, LogIndex)>,
}

impl PendingAppends {
    /// Creates an empty buffer.
    pub fn new(limits: PendingAppendLimits) -> Self {
        Self {
            limits,
            term: 0,
            held: BTreeMap::new(),
            entries: 0,
            bytes: 0,
            unreported: VecDeque::new(),
        }
    }

    /// Adds an Append of `term`, and drops those of any other term. Returns false if an Append was
    /// dropped for lack of room.
    pub fn hold(&mut self, now: Instant, term: Term, append: Append) -> bool {
        if self.term != term {
            self.clear();
            self.term = term;
        }
        let prev = append.prev;
        let at = match self.held.get(&prev) {
            // Of two Appends with the same start the longer one contains the other.
            Some((_, old)) if old.entries.0.len() >= append.entries.0.len() => return true,
            Some((at, _)) => *at,
            None => now,
        };
        let is_new = self.take(prev).is_none();
        if is_new && self.before(prev).is_none_or(|before| before.last() < prev) {
            if self.unreported.len() >= self.limits.count_max {
                self.unreported.pop_front();
            }
            self.unreported.push_back((now, prev));
        }
        self.entries += append.entries.0.len();
        self.bytes += append.encoded_len();
        self.held.insert(prev, (at, append));
        // The log needs the first Appends first. A follower that catches up would otherwise fill
        // the buffer with the shared Appends, which are far ahead.
        let mut has_room = true;
        while let Some(last) = self
            .held
            .last_key_value()
            .map(|(prev, _)| *prev)
            .filter(|_| self.is_overfull())
        {
            self.take(last);
            has_room = false;
        }
        has_room
    }

    /// Drops the buffered Appends that arrived before `oldest` and omit a short request body (at
    /// most `PIECE_LEN` bytes) that one of their entries needs.
    pub fn drop_without_bodies(&mut self, oldest: Instant) {
        let is_left_out = |item: &AppendEntry| {
            item.body.is_none()
                && item.entry.needs_body()
                && item.entry.request.body_len as usize <= PIECE_LEN
        };
        let lacks_body = |append: &Append| append.entries.0.iter().any(is_left_out);
        let stale = self
            .held
            .iter()
            .filter(|(_, (at, append))| *at < oldest && lacks_body(append));
        for prev in stale.map(|(prev, _)| *prev).collect::<Vec<_>>() {
            self.take(prev);
        }
    }

    fn is_overfull(&self) -> bool {
        let PendingAppendLimits {
            count_max,
            entries_max,
            bytes_max,
            ..
        } = self.limits;
        self.held.len() > count_max || self.entries > entries_max || self.bytes > bytes_max
    }

    /// The last Append that starts before `prev`.
    fn before(&self, prev: LogIndex) -> Option<&Append> {
        self.held
            .range(..prev)
            .next_back()
            .map(|(_, (_, append))| append)
    }

    /// Returns the buffered Append that contains the entry after `index`.
    pub fn following(&self, index: LogIndex) -> Option<&Append> {
        self.before(index + 1)
            .filter(|append| append.last() > index)
    }

    /// Returns a `Reject` for each newly overdue gap between the follower's log and the Appends
    /// that it has received out of order. A gap is overdue once the Append after it has been
    /// buffered for the configured timeout. This method returns each gap only once.
    ///
    /// `end` is the index and term of the log's last entry. The result is empty unless the buffered
    /// Appends are of `term`.
    pub fn take_new_gaps(
        &mut self,
        now: Instant,
        term: Term,
        end: (LogIndex, Term),
    ) -> Vec<Reject> {
        let due = self
            .unreported
            .partition_point(|(at, _)| now.since(*at) >= self.limits.timeout);
        let starts: Vec<LogIndex> = self.unreported.drain(..due).map(|(_, prev)| prev).collect();
        let is_held = |prev: &LogIndex| self.term == term && self.held.contains_key(prev);
        starts
            .into_iter()
            .filter(is_held)
            .filter_map(|prev| self.gap_before(prev, end))
            .collect()
    }

    /// Returns a rejection for each gap (missing entries before a buffered Append) that has lasted
    /// too long, in log order. Returns none unless the buffered Appends belong to `term`. `end` is
    /// the index and term of the log's last entry.
    pub fn gaps(
        &self,
        now: Instant,
        term: Term,
        mut end: (LogIndex, Term),
    ) -> impl Iterator<Item = Reject> {
        self.held
            .values()
            .take_while(move |_| self.term == term)
            .filter_map(move |(at, append)| {
                let (hint, hint_term) = end;
                end = end.max((append.last(), append.entries_term));
                let is_overdue = append.prev > hint && now.since(*at) >= self.limits.timeout;
                is_overdue.then_some(Reject {
                    index: append.prev,
                    hint,
                    hint_term,
                })
            })
    }

    fn gap_before(&self, prev: LogIndex, end: (LogIndex, Term)) -> Option<Reject> {
        let (hint, hint_term) = self
            .before(prev)
            .map_or(end, |append| end.max((append.last(), append.entries_term)));
        (hint < prev).then_some(Reject {
            index: prev,
            hint,
            hint_term,
        })
    }

    /// Returns when [`Self::take_new_gaps`] may next report a gap, that is, missing entries before
    /// an Append that this follower has buffered. Only gaps after `last`, the last index of the
    /// follower's log, count.
    pub fn next_new_gap(&self, last: LogIndex) -> Option<Instant> {
        self.unreported
            .iter()
            .find(|(_, prev)| *prev > last)
            .map(|(at, _)| *at + self.limits.timeout)
    }

    /// Removes and returns the first buffered Append, if no gap separates it from `last`, the last
    /// index of the follower's log. If the buffered Appends are of another term than `term`,
    /// discards them all and returns `None`.
    pub fn take_ready(&mut self, term: Term, last: LogIndex) -> Option<Append> {
        if self.term != term {
            self.clear();
            return None;
        }
        let (&prev, _) = self.held.first_key_value()?;
        if prev > last {
            return None;
        }
        self.take(prev)
    }

    /// Removes and returns the buffered Append with the lowest index, if it has waited too long for
    /// missing earlier entries. Those entries would follow `last`, the last index of the follower's
    /// log. Empties the buffer if its Appends are not from `term`.
    pub fn take_overdue(&mut self, now: Instant, term: Term, last: LogIndex) -> Option<Append> {
        if self.term != term {
            self.clear();
            return None;
        }
        let (&prev, (at, _)) = self.held.first_key_value()?;
        if prev <= last || now.since(*at) < self.limits.timeout {
            return None;
        }
        self.take(prev)
    }

    /// Whether the buffer is empty.
    pub fn is_empty(&self) -> bool {
        self.held.is_empty()
    }

    /// Number of Appends in the buffer.
    pub fn len(&self) -> usize {
        self.held.len()
    }

    /// Number of entries in the buffered Appends.
    pub fn entries(&self) -> usize {
        self.entries
    }

    /// Size of the buffered Appends in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Time at which this follower's wait for the entries missing between its log and the first
    /// buffered Append times out. `last` is the last index of the log. Returns `None` if the buffer
    /// is empty or no entries are missing. In the latter case, the Append waits only for a request
    /// body.
    pub fn next_overdue(&self, last: LogIndex) -> Option<Instant> {
        let (&prev, (at, _)) = self.held.first_key_value()?;
        (prev > last).then(|| *at + self.limits.timeout)
    }

    /// Drops all Appends.
    pub fn clear(&mut self) {
        self.held.clear();
        self.unreported.clear();
        (self.entries, self.bytes) = (0, 0);
    }

    fn take(&mut self, prev: LogIndex) -> Option<Append> {
        let (_, append) = self.held.remove(&prev)?;
        self.entries -= append.entries.0.len();
        self.bytes -= append.encoded_len();
        if self.held.is_empty() {
            self.unreported.clear();
        }
        Some(append)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::entry::Entry;
    use crate::message::AppendEntries;

    #[test]
    fn releases_in_order_once_the_gap_is_closed() {
        let mut held = PendingAppends::new(PendingAppendLimits::default());
        assert!(held.hold(Instant::ZERO, 1, append(6, 2)));
        assert!(held.hold(Instant::ZERO, 1, append(4, 2)));
        assert_eq!(held.take_ready(1, 3), None);
        assert_eq!(held.take_ready(1, 4).map(|a| a.prev), Some(4));
        assert_eq!(held.take_ready(1, 4), None);
        assert_eq!(held.take_ready(1, 6).map(|a| a.prev), Some(6));
        assert!(held.is_empty());
        assert_eq!(held.entries, 0);
    }

    #[test]
    fn a_gap_is_overdue_at_the_limit_and_not_before() {
        let timeout = PendingAppendLimits::default().timeout;
        let mut held = PendingAppends::new(PendingAppendLimits::default());
        held.hold(Instant::ZERO, 1, append(6, 1));
        assert_eq!(held.next_overdue(5), Some(Instant::ZERO + timeout));
        assert_eq!(
            held.next_overdue(6),
            None,
            "there is no gap: the Append waits for a body"
        );
        assert_eq!(held.take_overdue(Instant::ZERO + timeout, 1, 6), None);
        assert_eq!(
            held.take_overdue(Instant::ZERO + timeout - Duration::from_nanos(1), 1, 5),
            None
        );
        assert!(held.take_overdue(Instant::ZERO + timeout, 1, 5).is_some());
    }

    #[test]
    fn a_new_term_drops_the_appends_of_the_old() {
        let mut held = PendingAppends::new(PendingAppendLimits::default());
        held.hold(Instant::ZERO, 1, append(6, 1));
        assert_eq!(held.take_ready(2, 9), None);
        assert!(held.is_empty());
    }

    #[test]
    fn appends_and_entries_at_the_limit_and_one_past_it() {
        let mut held = PendingAppends::new(PendingAppendLimits {
            count_max: 2,
            entries_max: 5,
            ..PendingAppendLimits::default()
        });
        assert!(held.hold(Instant::ZERO, 1, append(1, 2)));
        assert!(held.hold(Instant::ZERO, 1, append(3, 2)));
        assert!(!held.hold(Instant::ZERO, 1, append(5, 1)), "a third Append");
        assert!(
            held.hold(Instant::ZERO, 1, append(3, 3)),
            "the longer replaces the shorter"
        );
        assert_eq!((held.len(), held.entries), (2, 5));
        assert!(
            held.hold(Instant::ZERO, 1, append(3, 1)),
            "contains nothing new"
        );
        assert_eq!((held.len(), held.entries), (2, 5));
        assert!(!held.hold(Instant::ZERO, 1, append(1, 3)), "a sixth entry");
        assert_eq!(
            held.take_ready(1, 9).map(|first| first.last()),
            Some(4),
            "the later Append has made room"
        );
        assert!(held.is_empty());
    }

    #[test]
    fn bytes_at_the_limit_and_one_past_it() {
        for (bytes_max, has_room) in [
            (append(1, 2).encoded_len(), true),
            (append(1, 2).encoded_len() - 1, false),
        ] {
            let mut held = PendingAppends::new(PendingAppendLimits {
                bytes_max,
                ..PendingAppendLimits::default()
            });
            assert_eq!(
                (held.hold(Instant::ZERO, 1, append(1, 2)), held.is_empty()),
                (has_room, !has_room)
            );
        }
    }

    #[test]
    fn each_gap_is_new_once_and_is_listed_until_it_is_closed() {
        let mut held = PendingAppends::new(PendingAppendLimits::default());
        for prev in [4, 6, 10, 14, 12] {
            held.hold(Instant::ZERO, 1, append(prev, 2));
        }
        let due = held.next_new_gap(2).unwrap();
        let gaps = [(2, 4), (8, 10)].map(|(hint, index)| Reject {
            index,
            hint,
            hint_term: 1,
        });
        assert_eq!(
            [Instant::ZERO, due, due].map(|now| held.take_new_gaps(now, 1, (2, 1))),
            [&[], &gaps[..], &[]]
        );
        assert!(held.gaps(due, 1, (2, 1)).eq(gaps) && held.gaps(due, 2, (2, 1)).eq([]));
        held.hold(due, 1, append(8, 2));
        assert!(held.gaps(due, 1, (2, 1)).eq([gaps[0]]));
    }

    fn append(prev: LogIndex, entries: usize) -> Append {
        let entry = AppendEntry {
            entry: Entry::term_start(),
            body: None,
        };
        let entries = AppendEntries(vec![entry; entries]);
        Append {
            prev,
            prev_term: 1,
            commit: 0,
            persisted: 0,
            arm: 0,
            entries_term: 1,
            entries,
        }
    }
}
