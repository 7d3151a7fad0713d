//! Holds back entries that other nodes reply to, so that the apply thread gets them in batches.
//!
//! A service that pipelines to another process pays per round trip, and no client is waiting for
//! this node to execute these entries. Any other work ends the wait immediately, and the limits
//! bound its delay. No timer is needed, because the network thread runs on every tick.

use std::time::Duration;

use hovercraft_core::applier::Work;
use hovercraft_core::id::NodeId;
use hovercraft_core::log::entry::EntryKind;
use r2p2::Instant;

/// A batch is released after this time, or when it reaches either limit below.
const INTERVAL: Duration = Duration::from_millis(25);
const ENTRIES_MAX: usize = 32;
const BYTES_MAX: usize = 64 << 10;

#[derive(Debug)]
pub(super) struct Deferral {
    until: Instant,
    entries: usize,
    bytes: usize,
}

impl Deferral {
    /// `now` is when the apply thread was last given work.
    pub(super) fn new(now: Instant) -> Self {
        Self {
            until: now + INTERVAL,
            entries: 0,
            bytes: 0,
        }
    }

    /// Counts `work` towards the limits if another node replies to it, and otherwise ends the
    /// deferral.
    pub(super) fn add(&mut self, work: &Work, me: NodeId) {
        match work {
            Work::Apply(committed)
                if committed.entry.kind == EntryKind::Request && committed.entry.replier != me =>
            {
                self.entries += usize::from(committed.count());
                if !committed.entry.read_only {
                    self.bytes += committed.body.len();
                }
            }
            _ => self.until = Instant::ZERO,
        }
    }

    pub(super) fn holds(&self, now: Instant) -> bool {
        now < self.until && self.entries < ENTRIES_MAX && self.bytes < BYTES_MAX
    }
}

#[cfg(test)]
mod tests {
    use hovercraft_core::applier::Committed;
    use hovercraft_core::log::entry::Entry;

    use super::*;

    /// Node 1's deferral after `count` writes with this replier and length.
    fn after(count: usize, replier: u16, len: usize) -> Deferral {
        let entry = Entry {
            kind: EntryKind::Request,
            ..Entry::tick(NodeId(replier), len, Instant::ZERO)
        };
        let work = Work::Apply(Committed {
            index: 1,
            entry,
            body: vec![0; len].into(),
            received: Instant::ZERO,
            replayed: false,
            part: hovercraft_core::applier::Part::WHOLE,
        });
        let mut deferral = Deferral::new(Instant::ZERO);
        for _ in 0..count {
            deferral.add(&work, NodeId(1));
        }
        deferral
    }

    #[test]
    fn only_entries_of_other_repliers_wait_and_only_within_limits() {
        assert!(after(ENTRIES_MAX - 1, 2, 8).holds(Instant::ZERO));
        assert!(!after(ENTRIES_MAX, 2, 8).holds(Instant::ZERO));
        assert!(!after(1, 2, BYTES_MAX).holds(Instant::ZERO));
        assert!(!after(1, 2, 8).holds(Instant::ZERO + INTERVAL));
        assert!(!after(1, 1, 8).holds(Instant::ZERO));
    }
}
