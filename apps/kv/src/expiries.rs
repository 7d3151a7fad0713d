//! Tracks when keys expire.
//!
//! Removing many expired values at once would hold up requests. Requests therefore treat an expired
//! value as deleted, and a timer removes such values later, in small batches. If the timer can't
//! keep up, writes remove extra batches.

use std::time::Duration;

use bytes::Bytes;
use hovercraft::service::ByteTable;
use hovercraft::{Context, Instant, QueryContext};
use serde::{Deserialize, Serialize};

/// Each partition has a single timer rather than one per key, because timers are kept in memory.
const TIMER: u64 = 0;

pub(super) const BATCH_MAX: usize = 16;
/// Minimum delay after catching up, so that nearby deadlines share one scan.
const COALESCE_DELAY: Duration = Duration::from_millis(5);
pub(super) const BATCH_PAUSE: Duration = Duration::from_millis(1);
/// Writes remove one batch per this many new deadlines. It's less than a batch, so a backlog
/// shrinks.
const DEADLINES_PER_BATCH: u64 = BATCH_MAX as u64 / 2;

/// Deadlines are in log time, stored as 8 big-endian bytes of nanoseconds.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Expiries {
    deadlines: ByteTable,
    /// Keyed by deadline followed by key, with empty values.
    queue: ByteTable,
    /// Lower bound on all deadlines, which lets most requests skip the lookup.
    earliest: u64,
}

impl Expiries {
    /// `key` must not already have a deadline.
    pub(super) fn insert(&mut self, key: &[u8], expires_at: Instant, context: &mut Context<'_>) {
        if self.queue.is_empty() || expires_at.as_nanos() < self.earliest {
            self.earliest = expires_at.as_nanos();
            set_timer(expires_at, context);
        }

        let deadline = expires_at.as_nanos().to_be_bytes();
        self.deadlines.set(key, &deadline);
        self.queue.set(&[&deadline, key].concat(), &[]);
    }

    /// Returns whether the write that just added a deadline should remove a batch.
    ///
    /// The length of the queue serves as a counter of the writes that add a deadline.
    pub(super) fn should_remove_batch(&self, context: &QueryContext) -> bool {
        self.may_be_overdue(context) && self.queue.len().is_multiple_of(DEADLINES_PER_BATCH)
    }

    #[inline]
    pub(super) fn remove(&mut self, key: &[u8], context: &mut Context<'_>) {
        if !self.deadlines.is_empty() {
            self.remove_slow(key, context);
        }
    }

    #[inline(never)]
    fn remove_slow(&mut self, key: &[u8], context: &mut Context<'_>) {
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

    #[inline]
    pub(super) fn is_overdue(&self, key: &[u8], context: &QueryContext) -> bool {
        if !self.may_be_overdue(context) {
            return false;
        }
        let Some(deadline) = self.deadlines.get(key) else {
            return false;
        };
        context.has_passed(Instant::from_nanos(decode_deadline(&deadline)))
    }

    #[inline]
    pub(super) fn may_be_overdue(&self, context: &QueryContext) -> bool {
        !self.deadlines.is_empty() && context.has_passed(Instant::from_nanos(self.earliest))
    }

    /// Also rearms the timer. A write may thereby postpone an overdue timer, which is harmless
    /// because the write has just done that timer's work.
    pub(super) fn take_batch(&mut self, context: &mut Context<'_>) -> Vec<Bytes> {
        let now = context.now();
        let mut due_entries = Vec::new();
        let mut next_deadline = None;
        for (entry, _) in self.queue.range(&self.earliest.to_be_bytes()[..]..) {
            let deadline = decode_deadline(&entry);
            if deadline > now.as_nanos() || due_entries.len() == BATCH_MAX {
                next_deadline = Some(deadline);
                break;
            }
            due_entries.push(entry);
        }

        let mut batch = Vec::with_capacity(due_entries.len());
        for entry in due_entries {
            let key = entry.slice(size_of::<u64>()..);
            self.deadlines.delete(&key);
            self.dequeue(&entry, context);
            batch.push(key);
        }

        if let Some(deadline) = next_deadline {
            self.earliest = deadline;
            let pause = if self.may_be_overdue(context) {
                BATCH_PAUSE
            } else {
                COALESCE_DELAY
            };
            let wake_at = Instant::from_nanos(deadline).max(now + pause);
            set_timer(wake_at, context);
        }
        batch
    }

    pub(super) fn prefetch(&self, key: &[u8]) {
        if !self.deadlines.is_empty() {
            self.deadlines.prefetch(key);
        }
    }

    pub(super) fn read_view(&self) -> Option<Self> {
        Some(Self {
            deadlines: self.deadlines.read_view()?,
            queue: self.queue.read_view()?,
            ..*self
        })
    }

    pub(super) fn usage(&self) -> u64 {
        self.deadlines.usage() + self.queue.usage()
    }

    pub(super) fn hash(&self) -> u64 {
        self.queue.state_hash()
    }
}

fn decode_deadline(entry: &[u8]) -> u64 {
    let bytes = entry
        .first_chunk()
        .expect("each entry starts with its deadline");
    u64::from_be_bytes(*bytes)
}

fn set_timer(at: Instant, context: &mut Context<'_>) {
    context
        .set_timer(TIMER, at)
        .expect("a partition has only this timer");
}
