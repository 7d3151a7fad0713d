//! Batches operations into bundles. See docs/internals/protocol/bundles.md.

use std::collections::VecDeque;

use crate::Instant;
use crate::client::config::ClientConfig;
use crate::client::congestion::Length;
use crate::client::ids::RequestId;
use crate::client::outcome::Class;
use crate::client::request::Request;
use crate::congestion::TARGET_DELAY;
use crate::wire::ITEM_LEN;

const BUNDLE_SIZE_MIN: usize = 2;

/// Operations to send unbundled after even the smallest bundle got separate replies.
const UNBUNDLED_RUN_LEN: u8 = 32;

/// This many separate write replies within [`TARGET_DELAY`] show that writes are fast enough for
/// larger bundles.
const BURST_MIN: usize = 4;

/// Initial duration of a [`Cap`], in requests. It's short because overload also leaves bundles
/// unanswered, and overloaded nodes need batching most.
const CAP_DURATION_MIN: u16 = 16;
const CAP_DURATION_MAX: u16 = 1024;

/// Timeouts before splitting a bundle of a size that has worked before. The nodes may have lowered
/// their limit since.
const KNOWN_LENGTH_TIMEOUTS: u32 = 3;

#[derive(Clone, Copy, Debug, Default)]
struct Space {
    operations: usize,
    bytes: usize,
}

#[derive(Debug)]
struct Burst {
    start: Instant,
    replies: usize,
}

/// A temporary limit on the bundle size, after a bundle went unanswered.
#[derive(Debug, Default)]
struct Cap {
    operations: usize,
    requests_left: u16,
    /// Initial value of `requests_left`. Reset by a late reply to `rid`, or by a reply to a bundle
    /// of twice the size after the cap has expired.
    duration: u16,
    unanswered_rid: u16,
}

/// Unsent requests and the adaptive limits on their size. Arrays are indexed by [`Class`].
///
/// Bundling only helps if the replies share a packet too. Slow operations, long replies and work on
/// worker threads are answered separately, so they are mostly sent separately too, which spreads
/// them across the nodes. Short writes always benefit, because every node executes them anyway.
#[derive(Debug)]
pub(crate) struct Bundles {
    /// Oldest first. The last one is open.
    unsent: [VecDeque<RequestId>; 2],
    space: [Space; 2],
    unsent_operations: [usize; 2],
    unsent_bytes: usize,
    size_limits: [usize; 2],
    unbundled_remaining: [u8; 2],
    burst: Burst,
    cap: Cap,
    /// Size in bytes of the largest bundle answered since the last cap was set.
    largest_answered_len: usize,
}

impl Bundles {
    pub(super) fn new() -> Self {
        Self {
            unsent: Default::default(),
            space: Default::default(),
            unsent_operations: [0; 2],
            unsent_bytes: 0,
            size_limits: [BUNDLE_SIZE_MIN; 2],
            unbundled_remaining: [0; 2],
            burst: Burst {
                start: Instant::ZERO,
                replies: 0,
            },
            cap: Cap::default(),
            largest_answered_len: 0,
        }
    }

    #[inline]
    pub(super) fn open_request(&self, class: Class, len: usize) -> Option<RequestId> {
        let space = self.space[class as usize];
        if space.operations == 0 || ITEM_LEN + len > space.bytes {
            return None;
        }
        self.unsent[class as usize].back().copied()
    }

    /// Makes `id` the bundle that new operations of `class` join.
    #[inline]
    pub(super) fn open(&mut self, id: RequestId, class: Class, config: &ClientConfig) {
        let class = class as usize;
        self.cap.requests_left = self.cap.requests_left.saturating_sub(1);

        let operations = if self.unbundled_remaining[class] > 0 {
            1
        } else {
            self.limit(class, config)
        };
        self.space[class] = Space {
            operations,
            bytes: bytes_max(config),
        };
        self.unbundled_remaining[class] = self.unbundled_remaining[class].saturating_sub(1);
        self.unsent[class].push_back(id);
    }

    #[inline]
    pub(super) const fn record_append(&mut self, class: Class, len: usize) {
        let space = &mut self.space[class as usize];
        space.operations -= 1;
        space.bytes = space.bytes.saturating_sub(ITEM_LEN + len);
        self.unsent_operations[class as usize] += 1;
        self.unsent_bytes += ITEM_LEN + len;
    }

    /// Returns whether an operation may join an unsent bundle even though the windows are full,
    /// which exceeds them by at most one packet.
    ///
    /// Otherwise each reply would admit only as many operations as it completed, and bundles would
    /// shrink under overload, when the nodes need batching most.
    #[inline]
    pub(super) fn can_join(&self, class: Class, len: usize, config: &ClientConfig) -> bool {
        let class = class as usize;
        self.has_unsent()
            && self.unbundled_remaining[class] == 0
            && self.unsent_operations[class] < self.limit(class, config)
            && self.unsent_bytes + ITEM_LEN + len <= bytes_max(config)
    }

    #[inline]
    pub(super) fn has_unsent(&self) -> bool {
        self.unsent.iter().any(|unsent| !unsent.is_empty())
    }

    pub(super) fn is_unsent(&self, id: RequestId) -> bool {
        self.unsent.iter().any(|unsent| unsent.contains(&id))
    }

    /// Pops the next unsent request. The caller must drain them all.
    #[inline]
    pub(super) fn pop_unsent(&mut self) -> Option<RequestId> {
        self.unsent_operations = [0; 2];
        self.unsent_bytes = 0;
        self.unsent.iter_mut().find_map(VecDeque::pop_front)
    }

    fn limit(&self, class: usize, config: &ClientConfig) -> usize {
        let limit = self.size_limits[class].min(config.bundle_max);
        if self.cap.requests_left > 0 {
            limit.min(self.cap.operations)
        } else {
            limit
        }
    }

    /// Returns whether to split a bundle that timed out, in case the nodes can't accept it.
    ///
    /// If this size has worked before, we wait longer, because the likelier cause is a stall that
    /// shouldn't trigger a retransmission per operation.
    pub(super) fn should_split(&self, request: &Request) -> bool {
        // One timeout is most likely a lost packet, and nodes recognize an unchanged copy.
        if request.operations().len() <= 1 || request.attempts() <= 1 {
            return false;
        }

        let is_known_size = encoded_len(request) <= self.largest_answered_len;
        let timeouts_min = if is_known_size {
            KNOWN_LENGTH_TIMEOUTS
        } else {
            1
        };
        request.timeouts() >= timeouts_min
    }

    /// Adapts the size limits to the first reply packet of a bundle.
    #[inline]
    pub(super) fn record_answered(&mut self, request: &mut Request, answered: usize) {
        if request.operations().len() > 1 && !request.was_answered() {
            self.record_accepted_size(request);
            self.adjust_size_limit(request.class(), request.operations().len(), answered);
        }
        request.set_answered();
    }

    fn record_accepted_size(&mut self, bundle: &Request) {
        self.largest_answered_len = self.largest_answered_len.max(encoded_len(bundle));
        if self.cap.requests_left == 0 && bundle.operations().len() >= 2 * self.cap.operations {
            self.cap.duration = 0;
        }
    }

    /// Caps bundles at half of the `sent` operations. Otherwise, if the size was the cause, every
    /// such bundle would cost two timeouts.
    pub(super) fn on_unanswered(&mut self, rid: u16, sent: usize) {
        if self.cap.requests_left == 0 {
            self.cap.duration = (8 * self.cap.duration).clamp(CAP_DURATION_MIN, CAP_DURATION_MAX);
        }
        self.cap.operations = sent.div_ceil(2);
        self.cap.requests_left = self.cap.duration;
        self.cap.unanswered_rid = rid;
        self.largest_answered_len = 0;
    }

    /// Lifts the cap if the bundle that caused it gets a late shared reply. Otherwise a few stalls
    /// would leave a client with a small window unbundled for minutes.
    pub(crate) const fn on_bundled_reply(&mut self, rid: u16) {
        if rid == self.cap.unanswered_rid {
            self.cap.requests_left = 0;
            self.cap.duration = 0;
        }
    }

    /// Records a separate write reply of `len` bytes.
    ///
    /// Servers with worker threads answer every write separately, so a burst of such replies also
    /// raises the limit.
    pub(super) fn on_separate_reply(
        &mut self,
        arrived: Instant,
        len: usize,
        config: &ClientConfig,
    ) {
        // Replies of this size wouldn't share a packet anyway.
        if BURST_MIN * (ITEM_LEN + len) > bytes_max(config) {
            return;
        }

        if arrived.since(self.burst.start) < TARGET_DELAY {
            self.burst.replies += 1;
        } else {
            self.burst = Burst {
                start: arrived,
                replies: 1,
            };
        }

        if self.burst.replies >= BURST_MIN {
            let class = Class::Write as usize;
            self.size_limits[class] = self.size_limits[class].max(2 * self.burst.replies);
            self.unbundled_remaining[class] = 0;
        }
    }

    /// Adjusts the limit after the first reply to a bundle `answered` some of the `sent`
    /// operations.
    pub(crate) fn adjust_size_limit(&mut self, class: Class, sent: usize, answered: usize) {
        let limit = &mut self.size_limits[class as usize];
        // Shrink by only a quarter, because a node also splits replies whenever it happens to poll
        // the network.
        let reduced = if answered >= sent {
            *limit
        } else {
            *limit * 3 / 4
        };
        // Allow twice what came back together, or the limit could never grow.
        *limit = reduced.max(2 * answered).max(BUNDLE_SIZE_MIN);

        if answered < BUNDLE_SIZE_MIN && *limit == BUNDLE_SIZE_MIN {
            self.unbundled_remaining[class as usize] = UNBUNDLED_RUN_LEN;
        }
    }
}

fn encoded_len(bundle: &Request) -> usize {
    bundle
        .operations()
        .iter()
        .map(|operation| ITEM_LEN + operation.body.len())
        .sum()
}

fn bytes_max(config: &ClientConfig) -> usize {
    Length::short_max(config).min(config.request_max)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cap_lasts_longer_only_if_its_end_leads_to_another_one() {
        let mut bundles = Bundles::new();
        let lengths = [(); 4].map(|()| {
            for rid in 0..3 {
                bundles.on_unanswered(rid, 8);
            }
            std::mem::take(&mut bundles.cap.requests_left)
        });
        assert_eq!(lengths, [16, 128, 1024, 1024]);
        bundles.on_bundled_reply(2);
        bundles.on_unanswered(3, 8);
        assert_eq!((bundles.cap.operations, bundles.cap.requests_left), (4, 16));
    }

    #[test]
    fn single_answers_to_writes_let_bundles_grow_only_if_they_are_short_and_close() {
        for (micros, len, limit) in [
            (100, 8, 40),
            (1000, 8, BUNDLE_SIZE_MIN),
            (100, 1000, BUNDLE_SIZE_MIN),
        ] {
            let mut bundles = Bundles::new();
            for number in 100..200 {
                bundles.on_separate_reply(
                    Instant::from_nanos(number * micros * 1000),
                    len,
                    &ClientConfig::default(),
                );
            }
            assert_eq!(bundles.size_limits, [BUNDLE_SIZE_MIN, limit]);
        }
    }

    #[test]
    fn the_limit_settles_at_twice_the_operations_that_share_a_reply() {
        let mut bundles = Bundles::new();
        for shared in [16, 1, 5, 1] {
            for _ in 0..12 {
                let sent = bundles.size_limits[Class::Read as usize];
                bundles.adjust_size_limit(Class::Read, sent, shared.min(sent));
            }
            assert_eq!(bundles.size_limits[Class::Read as usize], 2 * shared);
            assert_eq!(bundles.size_limits[Class::Write as usize], BUNDLE_SIZE_MIN);
        }
    }
}
