//! [`Expiries`]: which keys expire, and when.

use bytes::Bytes;
use hovercraft_core::table::ByteTable;
use hovercraft_core::{Context, Instant};
use serde::{Deserialize, Serialize};

/// Id of the timer that expires keys. Each partition (shard) of the key-value store has only this
/// one timer. A timer per key is avoided because timers are kept in memory.
const TIMER: u64 = 0;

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
    /// Lower bound on all expiry deadlines, at which searches of `queue` start. A search from the
    /// beginning would have to skip all keys that were deleted since the table was last saved to
    /// disk.
    earliest: u64,
}

impl Expiries {
    /// Records the deadline of a key that has none.
    pub(super) fn insert(&mut self, key: &[u8], at: Instant, context: &mut Context<'_>) {
        let deadline = at.as_nanos().to_be_bytes();
        self.earliest = if self.queue.is_empty() { at.as_nanos() } else { self.earliest.min(at.as_nanos()) };
        self.deadlines.set(key, &deadline);
        self.queue.set(&[&deadline, key].concat(), &[]);
        self.set_timer(context);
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
            self.queue.delete(&[&deadline, key].concat());
            if self.queue.is_empty() {
                context.cancel_timer(TIMER);
            }
        }
    }

    /// Whether `key` has expired at `now`, but the expiry timer has not removed it yet.
    #[inline]
    pub(super) fn is_overdue(&self, key: &[u8], now: Instant) -> bool {
        let has_passed = |deadline: Bytes| deadline[..] <= now.as_nanos().to_be_bytes()[..];
        self.may_be_overdue(now) && self.deadlines.get(key).is_some_and(has_passed)
    }

    /// Whether any deadline may have passed.
    #[inline]
    pub(super) fn may_be_overdue(&self, now: Instant) -> bool {
        !self.deadlines.is_empty() && self.earliest <= now.as_nanos()
    }

    /// Removes and returns a key that has expired, if there is one. Sets the timer to the earliest
    /// deadline, which may be that of the returned key.
    pub(super) fn take_due(&mut self, context: &mut Context<'_>) -> Option<Bytes> {
        let (first, _) = self.queue.range(&self.earliest.to_be_bytes()[..]..).next()?;
        self.earliest = u64::from_be_bytes(*first.first_chunk()?);
        self.set_timer(context);
        if self.earliest > context.now().as_nanos() {
            return None;
        }
        let key = first.slice(size_of::<u64>()..);
        self.remove(&key, context);
        Some(key)
    }

    pub(super) fn prefetch(&self, key: &[u8]) {
        if !self.deadlines.is_empty() {
            self.deadlines.prefetch(key);
        }
    }

    /// Returns a read-only copy for a long-running read. `None` if the tables cannot be copied
    /// cheaply.
    pub(super) fn read_view(&self) -> Option<Self> {
        Some(Self { deadlines: self.deadlines.read_view()?, queue: self.queue.read_view()?, ..*self })
    }

    /// Bytes that count against the quota.
    pub(super) fn usage(&self) -> u64 {
        self.deadlines.usage() + self.queue.usage()
    }

    pub(super) fn hash(&self) -> u64 {
        self.queue.state_hash()
    }

    fn set_timer(&self, context: &mut Context<'_>) {
        context.set_timer(TIMER, Instant::from_nanos(self.earliest)).expect("a partition has only this timer");
    }
}
