//! Reorder buffer for Appends that cannot be accepted yet, because an earlier Append or a body is
//! still missing (protocol.md §5.5, §7.2).

use std::collections::BTreeMap;
use std::time::Duration;

use r2p2::Instant;

use crate::id::{LogIndex, Term};
use crate::message::Append;

/// Limits of [`PendingAppends`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PendingAppendLimits {
    /// Maximum number of Appends. Further ones are dropped, and the leader retransmits them.
    pub count_max: usize,
    /// Maximum number of entries in them.
    pub entries_max: usize,
    /// Time before a missing Append counts as lost. Multicast packets that were only reordered
    /// arrive within this time.
    pub patience: Duration,
}

impl Default for PendingAppendLimits {
    fn default() -> Self {
        Self { count_max: 256, entries_max: 16_384, patience: Duration::from_millis(1) }
    }
}

/// The Appends that wait, all of one term.
#[derive(Debug)]
pub struct PendingAppends {
    limits: PendingAppendLimits,
    term: Term,
    held: BTreeMap<LogIndex, (Instant, Append)>,
    entries: usize,
}

impl PendingAppends {
    /// Creates an empty buffer.
    pub fn new(limits: PendingAppendLimits) -> Self {
        Self { limits, term: 0, held: BTreeMap::new(), entries: 0 }
    }

    /// Adds an Append of `term`, and drops those of an earlier term. Returns false if there is no
    /// room.
    pub fn hold(&mut self, now: Instant, term: Term, append: Append) -> bool {
        if self.term != term && !mutated!(HeldOutliveTerm) {
            self.clear();
            self.term = term;
        }
        let new = append.entries.0.len();
        let at = match self.held.get(&append.prev) {
            // Of two Appends with the same start the longer one contains the other.
            Some((_, old)) if old.entries.0.len() >= new => return true,
            Some((at, old)) => {
                self.entries -= old.entries.0.len();
                *at
            }
            None => now,
        };
        let count = self.held.len() + usize::from(!self.held.contains_key(&append.prev));
        if count > self.limits.count_max || self.entries + new > self.limits.entries_max {
            self.entries += self.held.get(&append.prev).map_or(0, |(_, old)| old.entries.0.len());
            return false;
        }
        self.entries += new;
        self.held.insert(append.prev, (at, append));
        true
    }

    /// Takes the first Append of `term` if it starts at or before `last`, the end of the log.
    pub fn take_ready(&mut self, term: Term, last: LogIndex) -> Option<Append> {
        if self.term != term && !mutated!(HeldOutliveTerm) {
            self.clear();
            return None;
        }
        let (&prev, _) = self.held.first_key_value()?;
        if prev > last {
            return None;
        }
        self.take(prev)
    }

    /// Takes the first Append of `term` if it starts beyond `last` and the gap has been open for
    /// too long.
    pub fn take_overdue(&mut self, now: Instant, term: Term, last: LogIndex) -> Option<Append> {
        if self.term != term && !mutated!(HeldOutliveTerm) {
            self.clear();
            return None;
        }
        let (&prev, (at, _)) = self.held.first_key_value()?;
        if prev <= last || now.since(*at) < self.limits.patience {
            return None;
        }
        self.take(prev)
    }

    /// Index of the last entry in the buffer.
    #[cfg(feature = "mutations")]
    pub(crate) fn end(&self) -> LogIndex {
        self.held.last_key_value().map_or(0, |(prev, (_, append))| prev + append.entries.0.len() as u64)
    }

    /// Whether the buffer is empty.
    pub fn is_empty(&self) -> bool {
        self.held.is_empty()
    }

    /// Number of Appends in the buffer.
    pub fn len(&self) -> usize {
        self.held.len()
    }

    /// Number of entries in these Appends.
    pub fn entries(&self) -> usize {
        self.entries
    }

    /// Time at which the first gap has been open for too long. An Append that starts at or before
    /// `last` waits for a body and is not behind a gap.
    pub fn next_overdue(&self, last: LogIndex) -> Option<Instant> {
        let (&prev, (at, _)) = self.held.first_key_value()?;
        (prev > last).then(|| *at + self.limits.patience)
    }

    /// Drops all Appends.
    pub fn clear(&mut self) {
        self.held.clear();
        self.entries = 0;
    }

    fn take(&mut self, prev: LogIndex) -> Option<Append> {
        let (_, append) = self.held.remove(&prev)?;
        self.entries -= append.entries.0.len();
        Some(append)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::entry::Entry;
    use crate::message::{AppendEntries, AppendEntry};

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
        let patience = PendingAppendLimits::default().patience;
        let mut held = PendingAppends::new(PendingAppendLimits::default());
        held.hold(Instant::ZERO, 1, append(6, 1));
        assert_eq!(held.next_overdue(5), Some(Instant::ZERO + patience));
        assert_eq!(held.next_overdue(6), None, "there is no gap: the Append waits for a body");
        assert_eq!(held.take_overdue(Instant::ZERO + patience, 1, 6), None);
        assert_eq!(held.take_overdue(Instant::ZERO + patience - Duration::from_nanos(1), 1, 5), None);
        assert!(held.take_overdue(Instant::ZERO + patience, 1, 5).is_some());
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
        let mut held =
            PendingAppends::new(PendingAppendLimits { count_max: 2, entries_max: 5, ..PendingAppendLimits::default() });
        assert!(held.hold(Instant::ZERO, 1, append(1, 2)));
        assert!(held.hold(Instant::ZERO, 1, append(3, 2)));
        assert!(!held.hold(Instant::ZERO, 1, append(5, 1)), "a third Append");
        assert!(held.hold(Instant::ZERO, 1, append(3, 3)), "the longer replaces the shorter");
        assert!(!held.hold(Instant::ZERO, 1, append(3, 4)), "a sixth entry");
        assert_eq!((held.len(), held.entries), (2, 5));
        assert!(held.hold(Instant::ZERO, 1, append(3, 1)), "contains nothing new");
        assert_eq!((held.len(), held.entries), (2, 5));
    }

    fn append(prev: LogIndex, entries: usize) -> Append {
        let entry = AppendEntry { entry: Entry::term_start(), body: None };
        let entries = AppendEntries(vec![entry; entries]);
        Append { prev, prev_term: 1, commit: 0, persisted: 0, arm: 0, entries_term: 1, entries }
    }
}
