use std::collections::BTreeMap;

use crate::Address;
use crate::wire::{Answered, Feedback};

/// Maximum number of streams tracked per sender. A server has one or two, but each restart leaves
/// stale ones behind.
pub const STREAMS_PER_SENDER: usize = 4;

/// Default and maximum size of the deduplication window. Older reports count as duplicates.
pub const WINDOW: u64 = 1024;
const WORDS: usize = (WINDOW / 64) as usize;

/// Deduplicates FEEDBACK at a gateway or router, delivering each report at most once.
///
/// A *stream* is the sequence of reports from one outbox. Up to [`STREAMS_PER_SENDER`] are tracked
/// per sender.
#[derive(Debug)]
pub struct Inbox {
    window: u64,
    /// Keyed by sender and epoch.
    streams: BTreeMap<(Address, u64), Stream>,
    lru_clock: u64,
    counters: InboxCounters,
}

crate::counters! {
    /// Counters of an [`Inbox`]. All but `feedback_unreadable` count reports, not packets.
    pub struct InboxCounters;

    /// New reports of answered requests.
    feedback_accepted,
    /// Reports of answered requests ignored as duplicates, or as older than the deduplication
    /// window.
    feedback_duplicated,
    /// Reports of answered requests that left the deduplication window without having arrived.
    feedback_lost,
    /// FEEDBACK packets whose body is malformed or holds more reports than the header's count.
    feedback_unreadable,
}

#[derive(Debug)]
struct Stream {
    highest: u64,
    /// Bitmap of the window ending at `highest`, indexed by number modulo the window size.
    seen: [u64; WORDS],
    lru_stamp: u64,
}

impl Default for Inbox {
    fn default() -> Self {
        Self::with_window(WINDOW)
    }
}

impl Inbox {
    /// Creates an inbox with the default window.
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates an inbox whose window is `window`, rounded up to a power of two between 64 and
    /// [`WINDOW`].
    pub fn with_window(window: u64) -> Self {
        let window = window.clamp(64, WINDOW).next_power_of_two();
        Self {
            window,
            streams: BTreeMap::new(),
            lru_clock: 0,
            counters: InboxCounters::default(),
        }
    }

    /// Processes a FEEDBACK packet, passing its new items to `deliver`, oldest first.
    pub fn accept(
        &mut self,
        from: Address,
        answered: Answered,
        payload: &[u8],
        deliver: &mut dyn FnMut(Feedback),
    ) {
        let (items, rest) = payload.as_chunks::<{ Feedback::LEN }>();
        let len = items.len() as u64;
        let is_malformed =
            !rest.is_empty() || len > answered.count || answered.count >= u64::MAX - WINDOW;
        if is_malformed {
            self.counters.feedback_unreadable += 1;
            return;
        }
        if len == 0 {
            return;
        }

        let first = answered.count - len + 1;
        self.lru_clock += 1;
        let serial = self.lru_clock;
        let counters = &mut self.counters;
        let stream = self
            .streams
            .entry((from, answered.epoch))
            .or_insert_with(|| Stream {
                // Don't count reports from before the first packet as lost.
                highest: first - 1,
                seen: [u64::MAX; WORDS],
                lru_stamp: serial,
            });
        stream.lru_stamp = serial;

        for (number, item) in (first..).zip(items) {
            let Ok(item) = Feedback::parse(item) else {
                continue;
            };
            if stream.insert(number, self.window, &mut counters.feedback_lost) {
                verify!(
                    stream.contains(number, self.window),
                    "an accepted report is marked as seen"
                );
                counters.feedback_accepted += 1;
                deliver(item);
            } else {
                counters.feedback_duplicated += 1;
            }
        }

        self.evict_streams(from);
    }

    /// Discards all state for the server at `from`.
    pub fn forget(&mut self, from: Address) {
        while let Some((&key, _)) = self.streams.range((from, 0)..=(from, u64::MAX)).next() {
            self.streams.remove(&key);
        }
    }

    /// Returns the number of streams being tracked.
    pub fn streams(&self) -> usize {
        self.streams.len()
    }

    /// Returns the counters.
    pub const fn counters(&self) -> &InboxCounters {
        &self.counters
    }

    fn evict_streams(&mut self, from: Address) {
        let keys = (from, 0)..=(from, u64::MAX);
        loop {
            let streams = self.streams.range(keys.clone());
            if streams.clone().nth(STREAMS_PER_SENDER).is_none() {
                return;
            }

            if let Some((&oldest, _)) = streams.min_by_key(|(_, stream)| stream.lru_stamp) {
                self.streams.remove(&oldest);
            }
        }
    }
}

impl Stream {
    /// `number` must not be older than the window.
    fn contains(&self, number: u64, window: u64) -> bool {
        let (word, bit) = bit_position(number, window);
        number <= self.highest && self.seen[word] & bit != 0
    }

    /// Marks `number` as seen and returns whether it's new. Numbers older than the window never
    /// are.
    fn insert(&mut self, number: u64, window: u64, lost: &mut u64) -> bool {
        if number + window <= self.highest {
            return false;
        }
        if number > self.highest {
            self.advance(number, window, lost);
        }

        let (word, bit) = bit_position(number, window);
        let is_new = self.seen[word] & bit == 0;
        self.seen[word] |= bit;
        is_new
    }

    /// Slides the window up to `number`, adding the numbers that drop out unseen to `lost`.
    fn advance(&mut self, number: u64, window: u64, lost: &mut u64) {
        let distance = number - self.highest;
        if distance >= window {
            // The gap between the old and new windows is lost too. A corrupt number can make it
            // arbitrarily large, so saturate.
            let unseen = self.seen[..(window / 64) as usize]
                .iter()
                .map(|word| u64::from(word.count_zeros()))
                .sum::<u64>();
            *lost = lost
                .saturating_add(unseen)
                .saturating_add(distance - window);
            self.seen = [0; WORDS];
        } else {
            for next in self.highest + 1..=number {
                let (word, bit) = bit_position(next, window);
                if self.seen[word] & bit == 0 {
                    *lost = lost.saturating_add(1);
                }
                self.seen[word] &= !bit;
            }
        }

        self.highest = number;
    }
}

fn bit_position(number: u64, window: u64) -> (usize, u64) {
    let index = number & (window - 1);
    ((index / 64) as usize, 1 << (index % 64))
}
