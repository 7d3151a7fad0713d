//! Receiving end of numbered FEEDBACK, used by gateways and routers.

use std::collections::BTreeMap;

use crate::Address;
use crate::wire::{Answered, Feedback};

/// Limit on the streams (separately numbered sequences of FEEDBACK) remembered per sender. A server
/// has one or two streams, and each restart leaves old ones behind.
pub const STREAMS_PER_SENDER: usize = 4;

/// Default and maximum size of the sliding window that detects duplicate reports. Servers report
/// each answered request to a gateway or router, and number these reports. The window ends at the
/// highest number received. Reports with numbers below the window count as duplicates.
pub const WINDOW: u64 = 1024;
const WORDS: usize = (WINDOW / 64) as usize;

/// Deduplicates FEEDBACK, in which servers report answered requests to a gateway or router. It
/// passes on every answered request at most once, however the packets are reordered or duplicated.
///
/// It holds at most [`STREAMS_PER_SENDER`] streams (numbered sequences) for each sender whose
/// packets the owner passes in.
#[derive(Debug)]
pub struct Inbox {
    /// Length of the window in which duplicate reports of answered requests are detected, in
    /// sequence numbers. Each sender's numbered stream of reports has its own window.
    window: u64,
    /// Deduplication state for each numbered sequence of FEEDBACK, by the sender's address and
    /// epoch (the random id of its numbering).
    streams: BTreeMap<(Address, u64), Stream>,
    serial: u64,
    counters: InboxCounters,
}

crate::counters! {
    /// Counters of an [`Inbox`], which receives the servers' reports of the requests that they have
    /// answered. All counters except `feedback_unreadable` count reported requests.
    pub struct InboxCounters;

    /// Servers' reports of answered requests that were new, and were passed on to the gateway or
    /// router.
    feedback_accepted,
    /// Reports of an answered request that were ignored as duplicates: they were received before,
    /// or are older than the deduplication window.
    feedback_duplicated,
    /// Reports of answered requests that a server numbered but that never arrived. A report counts
    /// as lost when its number leaves the window of recent numbers.
    feedback_lost,
    /// Malformed FEEDBACK packets: the body is not a list of reports of answered requests, or has
    /// more reports than the packet's count states.
    feedback_unreadable,
}

#[derive(Debug)]
struct Stream {
    /// Highest sequence number received in this server's reports of answered requests.
    highest: u64,
    /// Bitmap of the received FEEDBACK sequence numbers in the deduplication window that ends at
    /// `highest`. Number n has the bit n modulo the window size.
    seen: [u64; WORDS],
    /// Value of the counter `Inbox::serial` when this sender's stream of FEEDBACK packets was last
    /// used. It serves to find the least recently used stream.
    used: u64,
}

impl Default for Inbox {
    fn default() -> Self {
        Self::with_window(WINDOW)
    }
}

impl Inbox {
    /// Creates an inbox that has received nothing.
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates an inbox for the servers' numbered reports of answered requests. It detects
    /// duplicates among the last `window` sequence numbers. `window` is a power of two from 64 to
    /// [`WINDOW`].
    pub fn with_window(window: u64) -> Self {
        let window = window.clamp(64, WINDOW).next_power_of_two();
        Self {
            window,
            streams: BTreeMap::new(),
            serial: 0,
            counters: InboxCounters::default(),
        }
    }

    /// Processes a FEEDBACK packet, in which the server at `from` lists requests that it has
    /// answered. `answered` is the header extension that numbers the items in `payload`. Passes the
    /// items that were not seen before to `take`, oldest first.
    pub fn accept(
        &mut self,
        from: Address,
        answered: Answered,
        payload: &[u8],
        take: &mut dyn FnMut(Feedback),
    ) {
        let items = payload.chunks_exact(Feedback::LEN);
        let len = items.len() as u64;
        if !items.remainder().is_empty()
            || len > answered.count
            || answered.count >= u64::MAX - WINDOW
        {
            self.counters.feedback_unreadable += 1;
            return;
        }
        if len == 0 {
            return;
        }
        let first = answered.count - len + 1;
        self.serial += 1;
        let serial = self.serial;
        let counters = &mut self.counters;
        let stream = self
            .streams
            .entry((from, answered.epoch))
            .or_insert_with(|| Stream {
                // Numbers before the first packet received do not count as lost.
                highest: first - 1,
                seen: [u64::MAX; WORDS],
                used: serial,
            });
        stream.used = serial;
        for (number, item) in (first..).zip(items) {
            let Ok(item) = Feedback::parse(item) else {
                continue;
            };
            if stream.is_new(number, self.window, &mut counters.feedback_lost) {
                verify!(
                    stream.has(number, self.window),
                    "a number that has counted is remembered"
                );
                counters.feedback_accepted += 1;
                take(item);
            } else {
                counters.feedback_duplicated += 1;
            }
        }
        self.forget_streams(from);
    }

    /// Forgets which FEEDBACK (numbered reports of answered requests) has arrived from the server
    /// `from`.
    pub fn forget(&mut self, from: Address) {
        while let Some((&key, _)) = self.streams.range((from, 0)..=(from, u64::MAX)).next() {
            self.streams.remove(&key);
        }
    }

    /// Returns the number of numbered sequences of FEEDBACK packets for which this inbox keeps
    /// deduplication state.
    pub fn streams(&self) -> usize {
        self.streams.len()
    }

    /// Returns the counters.
    pub const fn counters(&self) -> &InboxCounters {
        &self.counters
    }

    /// Forgets the least recently used streams (numbered sequences of FEEDBACK messages) of the
    /// server `from`, while it has more than `STREAMS_PER_SENDER`.
    fn forget_streams(&mut self, from: Address) {
        let range = || (from, 0)..=(from, u64::MAX);
        while self
            .streams
            .range(range())
            .nth(STREAMS_PER_SENDER)
            .is_some()
        {
            let oldest = self
                .streams
                .range(range())
                .min_by_key(|(_, stream)| stream.used)
                .map(|(key, _)| *key);
            if let Some(oldest) = oldest {
                self.streams.remove(&oldest);
            }
        }
    }
}

impl Stream {
    /// Returns whether the FEEDBACK with the sequence number `number` was already received.
    /// `number` must not be older than the last `window` numbers, which are all that is tracked.
    fn has(&self, number: u64, window: u64) -> bool {
        let (word, bit) = place(number, window);
        number <= self.highest && self.seen[word] & bit != 0
    }

    /// Records the sequence number of a server's report that it has answered a request, and returns
    /// whether the report is new. Only the latest `window` numbers are tracked, and older ones
    /// never count as new. Numbers that leave that range without having arrived are added to
    /// `lost`.
    fn is_new(&mut self, number: u64, window: u64, lost: &mut u64) -> bool {
        if number + window <= self.highest {
            return false;
        }
        if number > self.highest {
            if number - self.highest >= window {
                // The whole window moves: every number in it that was never received is lost, and
                // so is every number between the old and the new window.
                // A damaged number can be anything, so the sum may exceed 64 bits.
                let unseen = self.seen[..(window / 64) as usize]
                    .iter()
                    .map(|word| u64::from(word.count_zeros()))
                    .sum::<u64>();
                *lost = lost
                    .saturating_add(unseen)
                    .saturating_add(number - self.highest - window);
                self.seen = [0; WORDS];
            } else {
                for passed in self.highest + 1..=number {
                    let (word, bit) = place(passed, window);
                    *lost = lost.saturating_add(u64::from(self.seen[word] & bit == 0));
                    self.seen[word] &= !bit;
                }
            }
            self.highest = number;
        }
        let (word, bit) = place(number, window);
        let is_new = self.seen[word] & bit == 0;
        self.seen[word] |= bit;
        is_new
    }
}

fn place(number: u64, window: u64) -> (usize, u64) {
    let at = number & (window - 1);
    ((at / 64) as usize, 1 << (at % 64))
}
