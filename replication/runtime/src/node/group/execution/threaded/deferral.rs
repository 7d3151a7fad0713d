//! Holds back entries that other nodes reply to, so that the apply thread gets them in batches.
//!
//! A service that forwards its operations to another process pays for every round trip, so it
//! benefits from larger batches. When another node replies to an entry, no client is waiting for
//! this node to execute it, and the entry can wait for more to arrive.
//!
//! The wait ends as soon as there is any other kind of work, or when a limit on time, operations or
//! bytes is reached. The time limit needs no timer, because the network thread runs on every tick.

use std::time::Duration;

use hovercraft_core::applier::Work;
use hovercraft_core::id::NodeId;
use hovercraft_core::log::entry::EntryKind;
use r2p2::Instant;

/// A batch is released after this time, or when it reaches either limit below.
const DELAY_MAX: Duration = Duration::from_millis(25);
const OPERATIONS_MAX: usize = 32;
const WRITE_BYTES_MAX: usize = 64 << 10;

#[derive(Debug)]
pub(super) struct Deferral {
    deadline: Instant,
    operations: usize,
    write_bytes: usize,
}

impl Deferral {
    /// `now` is when the apply thread was last given work.
    pub(super) fn new(now: Instant) -> Self {
        Self {
            deadline: now + DELAY_MAX,
            operations: 0,
            write_bytes: 0,
        }
    }

    pub(super) fn add(&mut self, work: &Work, me: NodeId) {
        match work {
            Work::Apply(committed)
                if committed.entry.kind == EntryKind::Request && committed.entry.replier != me =>
            {
                self.operations += usize::from(committed.count());
                if !committed.entry.read_only {
                    self.write_bytes += committed.body.len();
                }
            }
            _ => self.deadline = Instant::ZERO,
        }
    }

    pub(super) fn should_hold(&self, now: Instant) -> bool {
        now < self.deadline
            && self.operations < OPERATIONS_MAX
            && self.write_bytes < WRITE_BYTES_MAX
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
        assert!(after(OPERATIONS_MAX - 1, 2, 8).should_hold(Instant::ZERO));
        assert!(!after(OPERATIONS_MAX, 2, 8).should_hold(Instant::ZERO));
        assert!(!after(1, 2, WRITE_BYTES_MAX).should_hold(Instant::ZERO));
        assert!(!after(1, 2, 8).should_hold(Instant::ZERO + DELAY_MAX));
        assert!(!after(1, 1, 8).should_hold(Instant::ZERO));
    }
}
