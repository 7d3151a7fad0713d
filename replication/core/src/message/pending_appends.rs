//! A follower's reorder buffer (docs/internals/protocol/loss.md#lost-or-reordered-append).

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
    appends: BTreeMap<LogIndex, BufferedAppend>,
    entries: usize,
    bytes: usize,
    unreported_gaps: VecDeque<Gap>,
}

#[derive(Debug)]
struct BufferedAppend {
    arrived_at: Instant,
    append: Append,
}

/// Missing entries, revealed by an Append that starts after `prev`.
#[derive(Debug)]
struct Gap {
    detected_at: Instant,
    prev: LogIndex,
}

impl PendingAppends {
    /// Creates an empty buffer.
    pub fn new(limits: PendingAppendLimits) -> Self {
        Self {
            limits,
            term: 0,
            appends: BTreeMap::new(),
            entries: 0,
            bytes: 0,
            unreported_gaps: VecDeque::new(),
        }
    }

    /// Buffers an Append, discarding any from other terms. Returns `false` if one was evicted.
    pub fn insert(&mut self, now: Instant, term: Term, append: Append) -> bool {
        if self.term != term {
            self.clear();
            self.term = term;
        }

        let prev = append.prev;
        let size = |append: &Append| (append.entries.0.len(), append.encoded_len());
        let arrived = match self.appends.get(&prev) {
            // With the same start, the longer Append contains the shorter. Of two equally long
            // ones, keep the one with the bodies, or those would have to be sent again.
            Some(old) if size(&old.append) >= size(&append) => return true,
            Some(old) => old.arrived_at,
            None => now,
        };

        // The Append reveals a gap if it doesn't connect to the buffered one before it.
        let is_new = self.remove(prev).is_none();
        if is_new
            && self
                .last_before(prev)
                .is_none_or(|earlier| earlier.last() < prev)
        {
            if self.unreported_gaps.len() >= self.limits.count_max {
                self.unreported_gaps.pop_front();
            }
            self.unreported_gaps.push_back(Gap {
                detected_at: now,
                prev,
            });
        }

        self.entries += append.entries.0.len();
        self.bytes += append.encoded_len();
        self.appends.insert(
            prev,
            BufferedAppend {
                arrived_at: arrived,
                append,
            },
        );

        // Evict the highest first, because a lagging follower needs the lowest ones next.
        let mut kept_all = true;
        while self.is_overfull()
            && let Some((&last, _)) = self.appends.last_key_value()
        {
            self.remove(last);
            kept_all = false;
        }
        kept_all
    }

    /// Drops Appends that arrived before `cutoff` and omit a needed single-piece body.
    pub fn drop_without_bodies(&mut self, cutoff: Instant) {
        let omits_body = |item: &AppendEntry| {
            item.body.is_none()
                && item.entry.needs_body()
                && item.entry.request.body_len as usize <= PIECE_LEN
        };
        let is_stale = |held: &BufferedAppend| {
            held.arrived_at < cutoff && held.append.entries.0.iter().any(omits_body)
        };

        let stale: Vec<LogIndex> = self
            .appends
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
        self.appends.len() > count_max || self.entries > entries_max || self.bytes > bytes_max
    }

    fn last_before(&self, prev: LogIndex) -> Option<&Append> {
        // An empty Append would hide an earlier one that extends beyond it.
        self.appends
            .range(..prev)
            .map(|(_, held)| &held.append)
            .rfind(|append| !append.entries.0.is_empty())
    }

    /// The Append containing the entry after `index`.
    pub fn containing_next(&self, index: LogIndex) -> Option<&Append> {
        self.last_before(index + 1)
            .filter(|append| append.last() > index)
    }

    /// Like [`Self::gaps`], but reports each gap only once.
    pub fn take_new_gaps(
        &mut self,
        now: Instant,
        term: Term,
        log_end: (LogIndex, Term),
    ) -> Vec<Reject> {
        let overdue_count = self
            .unreported_gaps
            .partition_point(|gap| now.since(gap.detected_at) >= self.limits.timeout);
        let gap_ends: Vec<LogIndex> = self
            .unreported_gaps
            .drain(..overdue_count)
            .map(|gap| gap.prev)
            .collect();
        let is_buffered = |prev: &LogIndex| self.term == term && self.appends.contains_key(prev);
        gap_ends
            .into_iter()
            .filter(is_buffered)
            .filter_map(|prev| self.gap_before(prev, log_end))
            .collect()
    }

    /// Returns a rejection for each overdue gap in `term`, in log order.
    pub fn gaps(
        &self,
        now: Instant,
        term: Term,
        log_end: (LogIndex, Term),
    ) -> impl Iterator<Item = Reject> {
        // The highest entry in the log or in the Appends visited so far.
        let mut highest = log_end;
        self.appends
            .values()
            .take_while(move |_| self.term == term)
            .filter_map(
                move |BufferedAppend {
                          arrived_at: arrived,
                          append,
                      }| {
                    let (hint, hint_term) = highest;
                    highest = highest.max((append.last(), append.entries_term));
                    if append.prev <= hint || now.since(*arrived) < self.limits.timeout {
                        return None;
                    }
                    Some(Reject {
                        index: append.prev,
                        hint,
                        hint_term,
                    })
                },
            )
    }

    /// Returns a rejection for the Append after `prev`, if entries before it are still missing.
    fn gap_before(&self, prev: LogIndex, log_end: (LogIndex, Term)) -> Option<Reject> {
        let (hint, hint_term) = match self.last_before(prev) {
            Some(earlier) => log_end.max((earlier.last(), earlier.entries_term)),
            None => log_end,
        };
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
    pub fn next_gap_deadline(&self, last: LogIndex) -> Option<Instant> {
        let gap = self.unreported_gaps.iter().find(|gap| gap.prev > last)?;
        Some(gap.detected_at + self.limits.timeout)
    }

    /// Pops the first Append if it connects to `last`. A new term clears the buffer.
    pub fn take_ready(&mut self, term: Term, last: LogIndex) -> Option<Append> {
        if self.term != term {
            self.clear();
            return None;
        }

        let (&prev, _) = self.appends.first_key_value()?;
        if prev > last {
            return None;
        }
        self.remove(prev)
    }

    /// Pops the first Append if the gap after `last` is overdue. A new term clears the buffer.
    pub fn take_overdue(&mut self, now: Instant, term: Term, last: LogIndex) -> Option<Append> {
        if self.term != term {
            self.clear();
            return None;
        }

        let (&prev, first) = self.appends.first_key_value()?;
        if prev <= last || now.since(first.arrived_at) < self.limits.timeout {
            return None;
        }
        self.remove(prev)
    }

    /// Whether the buffer is empty.
    pub fn is_empty(&self) -> bool {
        self.appends.is_empty()
    }

    /// Number of buffered Appends.
    pub fn len(&self) -> usize {
        self.appends.len()
    }

    /// Number of buffered entries.
    pub fn entries(&self) -> usize {
        self.entries
    }

    /// Number of buffered bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// When the gap after `last`, if any, becomes overdue.
    pub fn next_overdue(&self, last: LogIndex) -> Option<Instant> {
        let (&prev, first) = self.appends.first_key_value()?;
        if prev <= last {
            return None;
        }
        Some(first.arrived_at + self.limits.timeout)
    }

    /// Drops all Appends.
    pub fn clear(&mut self) {
        self.appends.clear();
        self.unreported_gaps.clear();
        self.entries = 0;
        self.bytes = 0;
    }

    fn remove(&mut self, prev: LogIndex) -> Option<Append> {
        let BufferedAppend { append, .. } = self.appends.remove(&prev)?;
        self.entries -= append.entries.0.len();
        self.bytes -= append.encoded_len();
        if self.appends.is_empty() {
            self.unreported_gaps.clear();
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
        assert!(held.insert(Instant::ZERO, 1, append(6, 2)));
        assert!(held.insert(Instant::ZERO, 1, append(4, 2)));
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
        held.insert(Instant::ZERO, 1, append(6, 1));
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
        held.insert(Instant::ZERO, 1, append(6, 1));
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
        assert!(held.insert(Instant::ZERO, 1, append(1, 2)));
        assert!(held.insert(Instant::ZERO, 1, append(3, 2)));
        assert!(
            !held.insert(Instant::ZERO, 1, append(5, 1)),
            "a third Append"
        );

        assert!(
            held.insert(Instant::ZERO, 1, append(3, 3)),
            "the longer replaces the shorter"
        );
        assert_eq!((held.len(), held.entries), (2, 5));
        assert!(
            held.insert(Instant::ZERO, 1, append(3, 1)),
            "contains nothing new"
        );
        assert_eq!((held.len(), held.entries), (2, 5));

        assert!(
            !held.insert(Instant::ZERO, 1, append(1, 3)),
            "a sixth entry"
        );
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
                (held.insert(Instant::ZERO, 1, append(1, 2)), held.is_empty()),
                (fits, !fits)
            );
        }
    }

    #[test]
    fn each_gap_is_new_once_and_is_listed_until_it_is_closed() {
        let mut held = PendingAppends::new(PendingAppendLimits::default());
        for prev in [4, 6, 10, 14, 12] {
            held.insert(Instant::ZERO, 1, append(prev, 2));
        }

        let due = held.next_gap_deadline(2).unwrap();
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

        held.insert(due, 1, append(8, 2));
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
            skips: Vec::new(),
        }
    }
}
