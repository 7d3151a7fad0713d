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

/// There is a single timer rather than one per key, because timers are kept in memory.
const TIMER: u64 = 0;

/// With [`BATCH_PAUSE`], this lets the timer remove up to 128,000 values per second.
pub(super) const TIMER_BATCH_MAX: usize = 128;
/// Smaller than the timer's batch, because it delays the write's own reply.
pub(super) const WRITE_BATCH_MAX: usize = 16;
/// Minimum delay after catching up, so that nearby deadlines share one firing. Each takes a log
/// entry of its own, and thus a disk sync on every node.
const COALESCE_DELAY: Duration = Duration::from_millis(50);
pub(super) const BATCH_PAUSE: Duration = Duration::from_millis(1);
/// Writes remove one batch per this many new deadlines. It's less than a batch, so a backlog
/// shrinks.
const DEADLINES_PER_BATCH: u64 = WRITE_BATCH_MAX as u64 / 2;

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
        } else if !context.is_timer_pending(TIMER) {
            // An operator has skipped the timer in format 1. Other writes don't restart it, so that
            // a store whose expiry keeps panicking can still be used without deadlines.
            set_timer(Instant::from_nanos(self.earliest), context);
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
        self.may_be_overdue(context) && self.deadline(key).is_some_and(|it| context.has_passed(it))
    }

    pub(super) fn deadline(&self, key: &[u8]) -> Option<Instant> {
        let deadline = self.deadlines.get(key)?;
        Some(Instant::from_nanos(decode_deadline(&deadline)))
    }

    #[inline]
    pub(super) fn may_be_overdue(&self, context: &QueryContext) -> bool {
        !self.deadlines.is_empty() && context.has_passed(Instant::from_nanos(self.earliest))
    }

    /// Removes up to `keys_max` deadlines that have passed, and returns their keys, oldest first.
    ///
    /// Each key is passed to `prefetch` before anything is deleted. A delete reads the old row, so
    /// on a cold disk the batch would otherwise wait for one read after another.
    pub(super) fn take_batch(
        &mut self,
        keys_max: usize,
        context: &mut Context<'_>,
        prefetch: impl Fn(&[u8]),
    ) -> Vec<Bytes> {
        let start = self.earliest.to_be_bytes();
        let not_due = context.now().as_nanos().saturating_add(1).to_be_bytes();
        let due = self.queue.range(&start[..]..&not_due[..]);
        let mut entries = Vec::from_iter(due.take(keys_max + 1).map(|(entry, _)| entry));

        let next_entry = if entries.len() > keys_max {
            entries.pop()
        } else {
            let later = self.queue.range(&start.max(not_due)[..]..);
            later.take(1).next().map(|(entry, _)| entry)
        };
        if let Some(entry) = next_entry {
            self.earliest = decode_deadline(&entry);
        }

        let keys = Vec::from_iter(entries.iter().map(|entry| entry.slice(size_of::<u64>()..)));
        for key in &keys {
            self.deadlines.prefetch(key);
        }
        for key in &keys {
            prefetch(key);
        }

        for (entry, key) in entries.iter().zip(&keys) {
            self.deadlines.delete(key);
            self.dequeue(entry, context);
        }
        keys
    }

    /// Call this only after the timer's own batch. If writes postponed the timer after their
    /// smaller batches, a steady stream of them would keep it from firing.
    pub(super) fn rearm_timer(&self, context: &mut Context<'_>) {
        if self.queue.is_empty() {
            return;
        }
        let pause = if self.may_be_overdue(context) {
            BATCH_PAUSE
        } else {
            COALESCE_DELAY
        };
        let wake_at = Instant::from_nanos(self.earliest).max(context.now() + pause);
        set_timer(wake_at, context);
    }

    pub(super) fn prefetch(&self, key: &[u8]) {
        if !self.deadlines.is_empty() {
            self.deadlines.prefetch(key);
        }
    }

    pub(super) fn read_view(&self) -> Option<Self> {
        Some(Self {
            deadlines: self.deadlines.read_view()?,
            // Reads don't use the queue.
            queue: ByteTable::new(),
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
        .expect("the store has only this timer");
}
