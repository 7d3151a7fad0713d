//! [`Expiries`]: which keys expire, and when.
//!
//! Requests treat an expired value as deleted, so removing it is background work. A timer removes
//! small batches with pauses in between, which no request has to wait long for. If values expire
//! faster than that, the writes that add deadlines remove further batches.

use std::time::Duration;

use bytes::Bytes;
use hovercraft_core::table::ByteTable;
use hovercraft_core::{Context, Instant, QueryContext};
use serde::{Deserialize, Serialize};

/// Id of the timer that expires keys. Each partition (shard) of the key-value store has only this
/// one timer. A timer per key is avoided because timers are kept in memory.
const TIMER: u64 = 0;

/// Maximum number of expired values that a partition removes at a time.
pub(super) const BATCH_MAX: usize = 16;
/// Time for which the timer collects deadlines after a batch, so that they share a scan.
const COLLECTED_FOR: Duration = Duration::from_millis(5);
/// Pause between two batches while more values are due. Requests run meanwhile.
pub(super) const BATCH_PAUSE: Duration = Duration::from_millis(1);
/// Number of new deadlines that pay for one batch. It is less than a batch, so a backlog shrinks.
const DEADLINES_PER_BATCH: u64 = BATCH_MAX as u64 / 2;

/// The keys whose values expire, with their deadlines. A deadline is stored as 8 bytes, in
/// nanoseconds on the clock with which leaders timestamp log entries.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Expiries {
    /// Maps each expiring key to the time at which its value expires, on the clock that the leader
    /// writes into log entries.
    deadlines: ByteTable,
    /// The expiring keys in deadline order. Each table key is the deadline followed by the key, and
    /// the value is empty.
    queue: ByteTable,
    /// Lower bound on all deadlines, so that most requests need not look theirs up.
    earliest: u64,
}

impl Expiries {
    /// Records the deadline of a key that has none.
    pub(super) fn insert(&mut self, key: &[u8], at: Instant, context: &mut Context<'_>) {
        let deadline = at.as_nanos().to_be_bytes();
        if self.queue.is_empty() || at.as_nanos() < self.earliest {
            self.earliest = at.as_nanos();
            set_timer(at, context);
        }
        self.deadlines.set(key, &deadline);
        self.queue.set(&[&deadline, key].concat(), &[]);
    }

    /// Whether the write that has just added a deadline should remove a batch. The queue cannot
    /// grow without passing such a length, so no counter is needed.
    pub(super) fn is_batch_owed(&self, context: &QueryContext) -> bool {
        self.may_be_overdue(context) && self.queue.len().is_multiple_of(DEADLINES_PER_BATCH)
    }

    /// Forgets the deadline of a key.
    #[inline]
    pub(super) fn remove(&mut self, key: &[u8], context: &mut Context<'_>) {
        if !self.deadlines.is_empty() {
            self.delete(key, context);
        }
    }

    #[inline(never)]
    fn delete(&mut self, key: &[u8], context: &mut Context<'_>) {
        if let Some(deadline) = self.deadlines.delete(key) {
            self.dequeue(&[&deadline, key].concat(), context);
        }
    }

    fn dequeue(&mut self, entry: &[u8], context: &mut Context<'_>) {
        self.queue.delete(entry);
        if self.queue.is_empty() {
            context.cancel_timer(TIMER);
        }
    }

    /// Whether `key` has expired, but the expiry timer has not removed it yet.
    #[inline]
    pub(super) fn is_overdue(&self, key: &[u8], context: &QueryContext) -> bool {
        let has_passed =
            |deadline: Bytes| context.has_passed(Instant::from_nanos(deadline_in(&deadline)));
        self.may_be_overdue(context) && self.deadlines.get(key).is_some_and(has_passed)
    }

    /// Whether any deadline may have passed.
    #[inline]
    pub(super) fn may_be_overdue(&self, context: &QueryContext) -> bool {
        !self.deadlines.is_empty() && context.has_passed(Instant::from_nanos(self.earliest))
    }

    /// Removes and returns the next batch of expired keys, and sets the timer for the one after it.
    pub(super) fn take_batch(&mut self, context: &mut Context<'_>) -> Vec<Bytes> {
        let now = context.now();
        let mut due = Vec::new();
        let mut next = None;
        for (entry, _) in self.queue.range(&self.earliest.to_be_bytes()[..]..) {
            let deadline = deadline_in(&entry);
            if deadline > now.as_nanos() || due.len() == BATCH_MAX {
                next = Some(deadline);
                break;
            }
            due.push(entry);
        }

        let mut batch = Vec::with_capacity(due.len());
        for entry in due {
            let key = entry.slice(size_of::<u64>()..);
            self.deadlines.delete(&key);
            self.dequeue(&entry, context);
            batch.push(key);
        }

        if let Some(deadline) = next {
            self.earliest = deadline;
            let pause = if self.may_be_overdue(context) {
                BATCH_PAUSE
            } else {
                COLLECTED_FOR
            };
            set_timer(Instant::from_nanos(deadline).max(now + pause), context);
        }
        batch
    }

    pub(super) fn prefetch(&self, key: &[u8]) {
        if !self.deadlines.is_empty() {
            self.deadlines.prefetch(key);
        }
    }

    /// Returns a read-only copy for a long-running read. `None` if the tables cannot be copied
    /// cheaply.
    pub(super) fn read_view(&self) -> Option<Self> {
        Some(Self {
            deadlines: self.deadlines.read_view()?,
            queue: self.queue.read_view()?,
            ..*self
        })
    }

    /// Bytes that count against the quota.
    pub(super) fn usage(&self) -> u64 {
        self.deadlines.usage() + self.queue.usage()
    }

    pub(super) fn hash(&self) -> u64 {
        self.queue.state_hash()
    }
}

fn deadline_in(entry: &[u8]) -> u64 {
    u64::from_be_bytes(
        *entry
            .first_chunk()
            .expect("each entry starts with its deadline"),
    )
}

fn set_timer(at: Instant, context: &mut Context<'_>) {
    context
        .set_timer(TIMER, at)
        .expect("a partition has only this timer");
}
