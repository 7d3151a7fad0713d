//! Decides which operations share a request, which is then called a bundle
//! (docs/internals/protocol/bundles.md).
//!
//! The client appends each short operation to the *open* request of its class (read or write). That
//! request takes operations until it is full, or until the caller asks for packets to send.

use std::collections::VecDeque;

use crate::Instant;
use crate::client::config::ClientConfig;
use crate::client::congestion::Length;
use crate::client::ids::RequestId;
use crate::client::outcome::Class;
use crate::client::request::Request;
use crate::congestion::TARGET_DELAY;
use crate::wire::ITEM_LEN;

/// Initial and minimum value of the adaptive limit on the operations in a bundle (a request with
/// several operations).
const LIMIT_MIN: usize = 2;

/// Number of operations that the client sends individually after batching has failed to pay off.
/// Batching has failed if the nodes answer even the smallest batch with a separate reply for each
/// operation.
const ALONE_FOR: u8 = 32;

/// Minimum number of separate replies to writes that must arrive within [`TARGET_DELAY`] to count
/// as a burst. A burst shows that the writes are quick, so the client may combine more of them into
/// one request.
const BURST_MIN: usize = 4;

/// Minimum number of requests for which the client limits its batch size after a batch of
/// operations got no reply. `CAPPED_MAX` is the maximum. During that time, batches stay smaller
/// than the unanswered one. The limit is brief at first, because overload also leaves batches
/// unanswered, and overloaded nodes need batching most.
const CAPPED_MIN: u16 = 16;
const CAPPED_MAX: u16 = 1024;

/// Number of timeouts after which the client splits a request with several operations into one
/// request per operation. This value applies only if the nodes have answered an equally long or
/// longer combined request before. Splitting may still help, because the nodes may have lowered
/// their length limit since.
const KNOWN_LENGTH_TIMEOUTS: u32 = 3;

/// The client's state for packing several operations into one request, called a bundle. It holds
/// the unsent requests, which accept more operations until the caller takes packets to send. It
/// also holds the adaptive limits on the size of bundles.
///
/// A bundle helps only if its replies can share a packet too. Slow operations, long replies and
/// requests that run on a node's worker threads are answered one by one. The client sends most such
/// operations separately, which spreads them over the nodes. Every node executes writes anyway, so
/// bundles of short writes always help.
#[derive(Debug)]
pub(crate) struct Bundles {
    /// Requests that have not been sent yet, oldest first, in one queue for each [`Class`] (read or
    /// write). New operations are batched into the last request of their queue.
    unsent: [VecDeque<RequestId>; 2],
    /// How many more operations and bytes fit into the unsent request in which the client is
    /// currently batching operations. There is one such request for reads and one for writes,
    /// indexed by [`Class`].
    room: [(usize, usize); 2],
    /// Number of operations that are batched in requests not sent yet. Reads and writes are counted
    /// separately, indexed by [`Class`].
    gathered: [usize; 2],
    /// Total size in bytes of the operations in all unsent requests. It includes the header that
    /// each operation needs when several share a request.
    len: usize,
    /// Maximum number of operations that the client may pack into its next request. Indexed by
    /// [`Class`]: read or write.
    limits: [usize; 2],
    /// Number of operations to send in separate requests before the client again combines several
    /// into one request (a bundle). Indexed by [`Class`]: read or write.
    alone: [u8; 2],
    /// The current burst of replies that each answer a single write instead of a batch: the arrival
    /// time of the first reply, and the number of replies.
    burst: (Instant, usize),
    /// Temporary limit on the operations per request, set after a request with several operations
    /// got no reply. Holds the limit, and the number of further requests to which it applies.
    cap: (usize, u16),
    /// Number of requests for which the latest `cap`, the temporary limit on the operations per
    /// request, was imposed. It is reset to 0 if the request that caused the cap gets a late
    /// bundled reply. It is also reset if, after the cap has expired, a request with at least twice
    /// as many operations as the cap is answered.
    capped_for: u16,
    /// Wire id of the unanswered multi-operation request that made the client set `cap`, its
    /// temporary limit on the operations per request.
    capped_by: u16,
    /// Length in bytes of the longest bundle (a request with several operations) that the nodes
    /// have answered. It is reset to 0 when an unanswered bundle makes the client reduce the bundle
    /// size.
    taken_len: usize,
}

impl Bundles {
    pub(super) fn new() -> Self {
        Self {
            unsent: Default::default(),
            room: [(0, 0); 2],
            gathered: [0; 2],
            len: 0,
            limits: [LIMIT_MIN; 2],
            alone: [0; 2],
            burst: (Instant::ZERO, 0),
            cap: (0, 0),
            capped_for: 0,
            capped_by: 0,
            taken_len: 0,
        }
    }

    /// Returns the unsent request that collects operations of `class`, if it has room for an
    /// operation of `len` bytes.
    #[inline]
    pub(super) fn open_request(&self, class: Class, len: usize) -> Option<RequestId> {
        let (operations, bytes) = self.room[class as usize];
        self.unsent[class as usize]
            .back()
            .copied()
            .filter(|_| operations > 0 && ITEM_LEN + len <= bytes)
    }

    /// Makes the new request `id` the one that collects further operations of `class`.
    #[inline]
    pub(super) fn open(&mut self, id: RequestId, class: Class, config: &ClientConfig) {
        let class = class as usize;
        self.cap.1 = self.cap.1.saturating_sub(1);
        self.room[class] = (
            if self.alone[class] > 0 {
                1
            } else {
                self.limit(class, config)
            },
            bytes_max(config),
        );
        self.alone[class] = self.alone[class].saturating_sub(1);
        self.unsent[class].push_back(id);
    }

    /// Records that an operation of `len` bytes was appended to the unsent request that collects
    /// operations of `class`.
    #[inline]
    pub(super) const fn appended(&mut self, class: Class, len: usize) {
        let (operations, bytes) = self.room[class as usize];
        self.room[class as usize] = (operations - 1, bytes.saturating_sub(ITEM_LEN + len));
        self.gathered[class as usize] += 1;
        self.len += ITEM_LEN + len;
    }

    /// Returns whether an operation of `len` bytes may join the request that the client has
    /// admitted for sending but not yet sent. It may join even if the congestion windows are full,
    /// so they can be exceeded by at most one packet.
    ///
    /// Without this exception, each reply would make room for only as many operations as it has
    /// completed. Requests would carry ever fewer operations under overload, when the nodes need
    /// batching most.
    #[inline]
    pub(super) fn has_seat(&self, class: Class, len: usize, config: &ClientConfig) -> bool {
        let class = class as usize;
        self.has_unsent()
            && self.alone[class] == 0
            && self.gathered[class] < self.limit(class, config)
            && self.len + ITEM_LEN + len <= bytes_max(config)
    }

    /// Returns whether any request waits for its first transmission.
    #[inline]
    pub(super) fn has_unsent(&self) -> bool {
        self.unsent.iter().any(|unsent| !unsent.is_empty())
    }

    /// Returns whether the request `id` waits for its first transmission.
    pub(super) fn is_unsent(&self, id: RequestId) -> bool {
        self.unsent.iter().any(|unsent| unsent.contains(&id))
    }

    /// Removes and returns the next request that waits for its first transmission. The caller must
    /// go on until this returns `None`.
    #[inline]
    pub(super) fn take(&mut self) -> Option<RequestId> {
        (self.gathered, self.len) = ([0; 2], 0);
        self.unsent.iter_mut().find_map(VecDeque::pop_front)
    }

    fn limit(&self, class: usize, config: &ClientConfig) -> usize {
        self.limits[class]
            .min(config.bundle_max)
            .min(if self.cap.1 > 0 {
                self.cap.0
            } else {
                usize::MAX
            })
    }

    /// Returns whether `request`, which has just timed out, must now be split into one request per
    /// operation. The nodes may be unable to accept a request with several operations, for example
    /// because it exceeds their size limit.
    ///
    /// If the nodes have answered a combined request of this length before, the client waits for
    /// more timeouts before it splits. The likelier cause is then a stall, which must not trigger a
    /// retransmission for each operation.
    pub(super) fn dissolves(&self, request: &Request) -> bool {
        let timeouts = || {
            if len_of(request) <= self.taken_len {
                KNOWN_LENGTH_TIMEOUTS
            } else {
                1
            }
        };
        request.operations().len() > 1 && request.attempts() > 1 && request.timeouts() >= timeouts()
    }

    /// Records that a reply packet has answered `answered` operations of `request`. If the request
    /// batches several operations, its first reply adjusts how many operations later requests may
    /// batch.
    #[inline]
    pub(super) fn note_answered(&mut self, request: &mut Request, answered: usize) {
        if request.operations().len() > 1 && !request.was_answered() {
            self.taken(request);
            self.answered(request.class(), request.operations().len(), answered);
        }
        request.set_answered();
    }

    /// Records that the nodes have answered an operation in `bundle`, a request with several
    /// operations. This shows that bundles of that size get through.
    fn taken(&mut self, bundle: &Request) {
        self.taken_len = self.taken_len.max(len_of(bundle));
        if self.cap.1 == 0 && bundle.operations().len() >= 2 * self.cap.0 {
            self.capped_for = 0;
        }
    }

    /// Records that the request `rid`, which bundled `sent` operations, got no reply to any
    /// transmission. Temporarily caps later requests at half as many operations.
    ///
    /// The request's length may be the cause, and then every equally long request would also wait
    /// for two timeouts. The cap lasts longer each time that another bundled request goes
    /// unanswered after the cap has expired.
    pub(super) fn unanswered(&mut self, rid: u16, sent: usize) {
        if self.cap.1 == 0 {
            self.capped_for = (8 * self.capped_for).clamp(CAPPED_MIN, CAPPED_MAX);
        }
        (self.cap, self.capped_by, self.taken_len) = ((sent.div_ceil(2), self.capped_for), rid, 0);
    }

    /// Records that the request `rid` got a bundled reply, one packet for several operations. If
    /// the client limited its batch size because this request seemed lost, lifts that limit, since
    /// the reply was only late.
    ///
    /// Otherwise, after a few stalls, a client with a small congestion window would send its
    /// operations one by one for minutes.
    pub(crate) const fn shared(&mut self, rid: u16) {
        if rid == self.capped_by {
            (self.cap.1, self.capped_for) = (0, 0);
        }
    }

    /// Records that a write's reply of `len` bytes came in a packet of its own at the time
    /// `arrived`, while other operations were waiting. A server with worker threads answers each
    /// write separately. If many such replies arrive in a burst, the writes are evidently quick, so
    /// the client batches more of them into one request.
    pub(super) fn answered_alone(&mut self, arrived: Instant, len: usize, config: &ClientConfig) {
        if BURST_MIN * (ITEM_LEN + len) > bytes_max(config) {
            return;
        }
        let (began, count) = self.burst;
        self.burst = if arrived.since(began) < TARGET_DELAY {
            (began, count + 1)
        } else {
            (arrived, 1)
        };
        if self.burst.1 >= BURST_MIN {
            let class = Class::Write as usize;
            (self.limits[class], self.alone[class]) = (self.limits[class].max(2 * self.burst.1), 0);
        }
    }

    /// Adjusts the maximum number of operations that the client batches into one request of this
    /// `class` (read or write). A request had `sent` operations, and its first reply answered
    /// `answered` of them. The limit may shrink if that reply was partial, but is always at least
    /// twice `answered`.
    pub(crate) fn answered(&mut self, class: Class, sent: usize, answered: usize) {
        let limit = &mut self.limits[class as usize];
        // A node also parts replies by chance, when it looks at its network. So one of them takes
        // only a quarter.
        let kept = if answered >= sent {
            *limit
        } else {
            *limit * 3 / 4
        };
        *limit = kept.max(2 * answered).max(LIMIT_MIN);
        if answered < LIMIT_MIN && *limit == LIMIT_MIN {
            self.alone[class as usize] = ALONE_FOR;
        }
    }
}

/// Returns the total size in bytes of the operations batched in the request `bundle`, including the
/// header of each operation.
fn len_of(bundle: &Request) -> usize {
    bundle
        .operations()
        .iter()
        .map(|operation| ITEM_LEN + operation.body.len())
        .sum()
}

/// Returns the maximum total length in bytes of the operations that are packed into one request,
/// including the header of each operation.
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
            (0..3).for_each(|rid| bundles.unanswered(rid, 8));
            std::mem::take(&mut bundles.cap.1)
        });
        assert_eq!(lengths, [16, 128, 1024, 1024]);
        bundles.shared(2);
        bundles.unanswered(3, 8);
        assert_eq!(bundles.cap, (4, 16));
    }

    #[test]
    fn single_answers_to_writes_let_bundles_grow_only_if_they_are_short_and_close() {
        for (micros, len, limit) in [(100, 8, 40), (1000, 8, LIMIT_MIN), (100, 1000, LIMIT_MIN)] {
            let mut bundles = Bundles::new();
            for number in 100..200 {
                bundles.answered_alone(
                    Instant::from_nanos(number * micros * 1000),
                    len,
                    &ClientConfig::default(),
                );
            }
            assert_eq!(bundles.limits, [LIMIT_MIN, limit]);
        }
    }

    #[test]
    fn the_limit_settles_at_twice_the_operations_that_share_a_reply() {
        let mut bundles = Bundles::new();
        for shared in [16, 1, 5, 1] {
            for _ in 0..12 {
                let sent = bundles.limits[Class::Read as usize];
                bundles.answered(Class::Read, sent, shared.min(sent));
            }
            assert_eq!(bundles.limits[Class::Read as usize], 2 * shared);
            assert_eq!(bundles.limits[Class::Write as usize], LIMIT_MIN);
        }
    }
}
