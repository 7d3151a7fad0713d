//! A follower's reorder buffer. See docs/internals/protocol/loss.md#lost-or-reordered-append.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use r2p2::Instant;

use crate::id::{LogIndex, Term};
use crate::message::{Append, AppendEntry, PIECE_LEN, Reject};

/// Limits of [`PendingAppends`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PendingAppendLimits {
    /// Maximum buffered Appends. The highest are evicted first, and later retransmitted.
    pub count_max: usize,
    /// Maximum buffered entries.
    pub entries_max: usize,
    /// Maximum buffered bytes, including bodies.
    pub bytes_max: usize,
    /// How long to allow for reordering before a missing Append counts as lost.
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

/// Appends from one term that are waiting for an earlier Append or a body.
#[derive(Debug)]
pub struct PendingAppends {
    limits: PendingAppendLimits,
    term: Term,
    held: BTreeMap<LogIndex, Held>,
    entries: usize,
    bytes: usize,
    /// Oldest first.
    unreported: VecDeque<Gap>,
}

#[derive(Debug)]
struct Held {
    arrived: Instant,
    append: Append,
}

/// Missing entries, revealed by an Append that starts after `prev`.
#[derive(Debug)]
struct Gap {
    since: Instant,
    prev: LogIndex,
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

    /// Buffers an Append, discarding any from other terms. Returns `false` if one was evicted.
    pub fn hold(&mut self, now: Instant, term: Term, append: Append) -> bool {
        if self.term != term {
            self.clear();
            self.term = term;
        }

        let prev = append.prev;
        let arrived = match self.held.get(&prev) {
            // With the same start, the longer Append contains the shorter.
            Some(old) if old.append.entries.0.len() >= append.entries.0.len() => return true,
            Some(old) => old.arrived,
            None => now,
        };

        let is_new = self.remove(prev).is_none();
        if is_new && self.before(prev).is_none_or(|before| before.last() < prev) {
            if self.unreported.len() >= self.limits.count_max {
                self.unreported.pop_front();
            }
            self.unreported.push_back(Gap { since: now, prev });
        }

        self.entries += append.entries.0.len();
        self.bytes += append.encoded_len();
        self.held.insert(prev, Held { arrived, append });

        // Evict from the end, or a lagging follower would fill the buffer with shared Appends that
        // are far ahead of the ones it needs.
        let mut kept_all = true;
        while self.is_overfull()
            && let Some((&last, _)) = self.held.last_key_value()
        {
            self.remove(last);
            kept_all = false;
        }
        kept_all
    }

    /// Drops Appends that arrived before `oldest` and omit a needed single-piece body.
    pub fn drop_without_bodies(&mut self, oldest: Instant) {
        let is_left_out = |item: &AppendEntry| {
            item.body.is_none()
                && item.entry.needs_body()
                && item.entry.request.body_len as usize <= PIECE_LEN
        };
        let is_stale =
            |held: &Held| held.arrived < oldest && held.append.entries.0.iter().any(is_left_out);

        let stale: Vec<LogIndex> = self
            .held
            .iter()
            .filter(|(_, held)| is_stale(held))
            .map(|(prev, _)| *prev)
            .collect();
        for prev in stale {
            self.remove(prev);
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
        let (_, held) = self.held.range(..prev).next_back()?;
        Some(&held.append)
    }

    /// The Append containing the entry after `index`.
    pub fn following(&self, index: LogIndex) -> Option<&Append> {
        self.before(index + 1)
            .filter(|append| append.last() > index)
    }

    /// Like [`Self::gaps`], but reports each gap only once.
    pub fn take_new_gaps(
        &mut self,
        now: Instant,
        term: Term,
        end: (LogIndex, Term),
    ) -> Vec<Reject> {
        let due = self
            .unreported
            .partition_point(|gap| now.since(gap.since) >= self.limits.timeout);
        let starts: Vec<LogIndex> = self.unreported.drain(..due).map(|gap| gap.prev).collect();
        let is_held = |prev: &LogIndex| self.term == term && self.held.contains_key(prev);
        starts
            .into_iter()
            .filter(is_held)
            .filter_map(|prev| self.gap_before(prev, end))
            .collect()
    }

    /// Returns a rejection for each overdue gap in `term`, in log order. `end` is the index and
    /// term of the log's last entry.
    pub fn gaps(
        &self,
        now: Instant,
        term: Term,
        mut end: (LogIndex, Term),
    ) -> impl Iterator<Item = Reject> {
        self.held
            .values()
            .take_while(move |_| self.term == term)
            .filter_map(move |Held { arrived, append }| {
                let (hint, hint_term) = end;
                end = end.max((append.last(), append.entries_term));
                if append.prev <= hint || now.since(*arrived) < self.limits.timeout {
                    return None;
                }
                Some(Reject {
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
        if hint >= prev {
            return None;
        }
        Some(Reject {
            index: prev,
            hint,
            hint_term,
        })
    }

    /// When [`Self::take_new_gaps`] may next report a gap after log index `last`.
    pub fn next_new_gap(&self, last: LogIndex) -> Option<Instant> {
        let gap = self.unreported.iter().find(|gap| gap.prev > last)?;
        Some(gap.since + self.limits.timeout)
    }

    /// Pops the first Append if it connects to log index `last`. Clears the buffer if the term has
    /// changed.
    pub fn take_ready(&mut self, term: Term, last: LogIndex) -> Option<Append> {
        if self.term != term {
            self.clear();
            return None;
        }

        let (&prev, _) = self.held.first_key_value()?;
        if prev > last {
            return None;
        }
        self.remove(prev)
    }

    /// Pops the first Append if the gap after log index `last` is overdue. Clears the buffer if the
    /// term has changed.
    pub fn take_overdue(&mut self, now: Instant, term: Term, last: LogIndex) -> Option<Append> {
        if self.term != term {
            self.clear();
            return None;
        }

        let (&prev, first) = self.held.first_key_value()?;
        if prev <= last || now.since(first.arrived) < self.limits.timeout {
            return None;
        }
        self.remove(prev)
    }

    /// Whether the buffer is empty.
    pub fn is_empty(&self) -> bool {
        self.held.is_empty()
    }

    /// Number of buffered Appends.
    pub fn len(&self) -> usize {
        self.held.len()
    }

    /// Number of buffered entries.
    pub fn entries(&self) -> usize {
        self.entries
    }

    /// Number of buffered bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// When the gap between log index `last` and the first Append becomes overdue, if there is one.
    pub fn next_overdue(&self, last: LogIndex) -> Option<Instant> {
        let (&prev, first) = self.held.first_key_value()?;
        if prev <= last {
            return None;
        }
        Some(first.arrived + self.limits.timeout)
    }

    /// Drops all Appends.
    pub fn clear(&mut self) {
        self.held.clear();
        self.unreported.clear();
        self.entries = 0;
        self.bytes = 0;
    }

    fn remove(&mut self, prev: LogIndex) -> Option<Append> {
        let Held { append, .. } = self.held.remove(&prev)?;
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
            "the later Append was evicted"
        );
        assert!(held.is_empty());
    }

    #[test]
    fn bytes_at_the_limit_and_one_past_it() {
        for (bytes_max, fits) in [
            (append(1, 2).encoded_len(), true),
            (append(1, 2).encoded_len() - 1, false),
        ] {
            let mut held = PendingAppends::new(PendingAppendLimits {
                bytes_max,
                ..PendingAppendLimits::default()
            });
            assert_eq!(
                (held.hold(Instant::ZERO, 1, append(1, 2)), held.is_empty()),
                (fits, !fits)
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
