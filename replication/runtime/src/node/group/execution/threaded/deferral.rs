//! Batches the entries to which other nodes reply, before the apply thread gets them.
//!
//! A service that pipelines operations to another process pays for each round trip, however many
//! entries it carries. No client waits for this node to execute these entries. Any other work ends
//! the wait at once. The limits keep the delay of that work short. The wait needs no timer, because
//! the network thread runs at every tick.

use std::time::Duration;

use hovercraft_core::applier::Work;
use hovercraft_core::id::NodeId;
use hovercraft_core::log::entry::EntryKind;
use r2p2::Instant;

/// Maximum time between two handovers of deferred entries to the apply thread.
const INTERVAL: Duration = Duration::from_millis(25);
/// Number of deferred operations that triggers their immediate handover to the apply thread.
/// Operations that another node answers are deferred, so that they are executed in batches.
const ENTRIES_MAX: usize = 32;
/// Number of bytes of deferred writes at which they are handed to the apply thread immediately.
/// When another node is responsible for replying to a write, this node defers it, in order to
/// execute such writes in batches.
const BYTES_MAX: usize = 64 << 10;

#[derive(Debug)]
pub(super) struct Deferral {
    until: Instant,
    entries: usize,
    bytes: usize,
}

impl Deferral {
    /// Begins a period in which this node delays executing the log entries whose clients are
    /// answered by other nodes. Those entries are later executed as one batch. `now` is when the
    /// apply thread was last given work.
    pub(super) fn new(now: Instant) -> Self {
        Self {
            until: now + INTERVAL,
            entries: 0,
            bytes: 0,
        }
    }

    pub(super) fn add(&mut self, work: &Work, me: NodeId) {
        match work {
            Work::Apply(it) if it.entry.kind == EntryKind::Request && it.entry.replier != me => {
                self.entries += usize::from(it.count());
                self.bytes += if it.entry.read_only { 0 } else { it.body.len() };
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

    /// The deferral of node 1 after writes with this replier and length.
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
        (0..count).for_each(|_| deferral.add(&work, NodeId(1)));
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
