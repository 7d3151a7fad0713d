//! Decides which operations share a request (protocol.md §3.8).
//!
//! The client appends each short operation to the *open* request of its kind. That request takes
//! operations until it is full, or until the caller asks for packets.

use std::collections::VecDeque;

use super::config::ClientConfig;
use super::congestion::Length;
use super::outcome::Kind;
use super::request::Request;
use super::requests::RequestId;
use crate::Instant;
use crate::congestion::TARGET_DELAY;
use crate::wire::ITEM_LEN;

/// Number of operations that a bundle may have at first, and at least.
const LIMIT_MIN: usize = 2;

/// Number of operations that go alone after even the smallest bundle was answered in parts.
const ALONE_FOR: u8 = 32;

/// Number of single replies within [`TARGET_DELAY`] from which they count as one shared reply.
const BURST_MIN: usize = 4;

/// Number of requests for which bundles stay smaller than one that got no reply, at first and at
/// most. An overload leaves bundles unanswered too, and that is when the nodes need them most.
const CAPPED_MIN: u16 = 16;
const CAPPED_MAX: u16 = 1024;

/// Number of timeouts after which a bundle is still retransmitted as a whole, if the nodes have
/// answered one of its length. They may have lowered their limit since.
const KNOWN_LENGTH_TIMEOUTS: u32 = 3;

/// The requests that wait for the end of the caller's turn, and the size of bundles.
///
/// A bundle pays only if its replies can share a packet too. Slow operations, long replies and
/// requests on workers are answered one by one. Most of those go alone, and so spread over the
/// nodes. Every node executes writes anyway, so bundles of short ones always pay.
#[derive(Debug)]
pub(super) struct Bundles {
    /// By [`Kind`], and oldest first. The last one is the open request.
    unsent: [VecDeque<RequestId>; 2],
    /// Number of operations and bytes for which the open request has room, by [`Kind`].
    room: [(usize, usize); 2],
    /// Number of operations in all unsent requests, by [`Kind`].
    gathered: [usize; 2],
    /// Bytes of the items for all those operations.
    len: usize,
    /// Number of operations that the next bundle may have, by [`Kind`].
    limits: [usize; 2],
    /// Number of operations that go alone before the next bundle, by [`Kind`].
    alone: [u8; 2],
    /// Arrival of the first of the latest single replies to writes, and their number.
    burst: (Instant, usize),
    /// A further limit on the operations of a bundle, and the number of requests for which it holds.
    cap: (usize, u16),
    /// Number of requests for which the latest cap was set, or 0 if a larger bundle was answered since.
    capped_for: u16,
    /// Rid of the bundle that has caused the cap.
    capped_by: u16,
    /// Bytes of the longest bundle that the nodes have answered since the latest one that they have not.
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

    /// Returns the open request, if it has room for an operation of `len` bytes.
    #[inline]
    pub(super) fn open_request(&self, kind: Kind, len: usize) -> Option<RequestId> {
        let (operations, bytes) = self.room[kind as usize];
        self.unsent[kind as usize].back().copied().filter(|_| operations > 0 && ITEM_LEN + len <= bytes)
    }

    /// Makes a new request the open one.
    pub(super) fn open(&mut self, id: RequestId, kind: Kind, config: &ClientConfig) {
        let kind = kind as usize;
        self.cap.1 = self.cap.1.saturating_sub(1);
        self.room[kind] = (if self.alone[kind] > 0 { 1 } else { self.limit(kind, config) }, bytes_max(config));
        self.alone[kind] = self.alone[kind].saturating_sub(1);
        self.unsent[kind].push_back(id);
    }

    /// Records that the open request has taken an operation of `len` bytes.
    #[inline]
    pub(super) const fn appended(&mut self, kind: Kind, len: usize) {
        let (operations, bytes) = self.room[kind as usize];
        self.room[kind as usize] = (operations - 1, bytes.saturating_sub(ITEM_LEN + len));
        self.gathered[kind as usize] += 1;
        self.len += ITEM_LEN + len;
    }

    /// Returns whether an operation of `len` bytes may leave with those that the windows have just
    /// admitted. Together they then exceed the windows by at most one packet.
    ///
    /// Otherwise each reply would make room for just as many operations as it has ended. Bundles
    /// would shrink under overload, when the nodes need them most.
    #[inline]
    pub(super) fn has_seat(&self, kind: Kind, len: usize, config: &ClientConfig) -> bool {
        let kind = kind as usize;
        self.has_unsent()
            && self.alone[kind] == 0
            && self.gathered[kind] < self.limit(kind, config)
            && self.len + ITEM_LEN + len <= bytes_max(config)
    }

    /// Returns whether any request waits for its first copy.
    #[inline]
    pub(super) fn has_unsent(&self) -> bool {
        self.unsent.iter().any(|unsent| !unsent.is_empty())
    }

    /// Returns whether this request waits for its first copy.
    pub(super) fn is_unsent(&self, id: RequestId) -> bool {
        self.unsent.iter().any(|unsent| unsent.contains(&id))
    }

    /// Takes the next request that waits for its first copy. The caller takes all of them.
    #[inline]
    pub(super) fn take(&mut self) -> Option<RequestId> {
        (self.gathered, self.len) = ([0; 2], 0);
        self.unsent.iter_mut().find_map(VecDeque::pop_front)
    }

    fn limit(&self, kind: usize, config: &ClientConfig) -> usize {
        self.limits[kind].min(config.bundle_max).min(if self.cap.1 > 0 { self.cap.0 } else { usize::MAX })
    }

    /// Returns whether a request whose timer fires is a bundle that must dissolve. The nodes may be
    /// unable to take it, for example because it exceeds their limit.
    ///
    /// A known length more likely means a stall, which must not cause a copy for each operation.
    pub(super) fn dissolves(&self, request: &Request) -> bool {
        let timeouts = || if len_of(request) <= self.taken_len { KNOWN_LENGTH_TIMEOUTS } else { 1 };
        request.operations().len() > 1 && request.attempts() > 1 && request.timeouts() >= timeouts()
    }

    /// Records that the nodes have answered an operation of this bundle.
    pub(super) fn taken(&mut self, bundle: &Request) {
        self.taken_len = self.taken_len.max(len_of(bundle));
        if self.cap.1 == 0 && bundle.operations().len() >= 2 * self.cap.0 {
            self.capped_for = 0;
        }
    }

    /// Records that no copy of a bundle of `sent` operations was answered. If its length is the cause,
    /// each further one of that length would wait for two timeouts too. The cap lasts longer each time
    /// that its end has led to another such bundle.
    pub(super) fn unanswered(&mut self, rid: u16, sent: usize) {
        if self.cap.1 == 0 {
            self.capped_for = (8 * self.capped_for).clamp(CAPPED_MIN, CAPPED_MAX);
        }
        (self.cap, self.capped_by, self.taken_len) = ((sent.div_ceil(2), self.capped_for), rid, 0);
    }

    /// Records a shared reply with `rid`. If its bundle has caused the cap, the nodes were only
    /// late. [After a few stalls a client with a small window sends its operations one by one for
    /// minutes.]
    pub(super) const fn shared(&mut self, rid: u16) {
        if rid == self.capped_by {
            (self.cap.1, self.capped_for) = (0, 0);
        }
    }

    /// Records that a reply of `len` bytes to a write has `arrived` alone, while other operations wait.
    /// Workers answer one by one, but writes that end in quick succession are short enough for a bundle.
    pub(super) fn answered_alone(&mut self, arrived: Instant, len: usize, config: &ClientConfig) {
        if BURST_MIN * (ITEM_LEN + len) > bytes_max(config) {
            return;
        }
        let (began, count) = self.burst;
        self.burst = if arrived.since(began) < TARGET_DELAY { (began, count + 1) } else { (arrived, 1) };
        if self.burst.1 >= BURST_MIN {
            let kind = Kind::Write as usize;
            (self.limits[kind], self.alone[kind]) = (self.limits[kind].max(2 * self.burst.1), 0);
        }
    }

    /// Records that the first reply to a bundle of `sent` operations has covered `answered` of
    /// them.
    pub(super) fn answered(&mut self, kind: Kind, sent: usize, answered: usize) {
        let limit = &mut self.limits[kind as usize];
        // A node also parts replies by chance, when it looks at its network. So one of them takes
        // only a quarter.
        let kept = if answered >= sent { *limit } else { *limit * 3 / 4 };
        *limit = kept.max(2 * answered).max(LIMIT_MIN);
        if answered < LIMIT_MIN && *limit == LIMIT_MIN {
            self.alone[kind as usize] = ALONE_FOR;
        }
    }
}

/// Returns the bytes of the items of a bundle.
fn len_of(bundle: &Request) -> usize {
    bundle.operations().iter().map(|operation| ITEM_LEN + operation.body.len()).sum()
}

/// Returns the bytes that the items of a bundle may have.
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
                bundles.answered_alone(Instant::from_nanos(number * micros * 1000), len, &ClientConfig::default());
            }
            assert_eq!(bundles.limits, [LIMIT_MIN, limit]);
        }
    }

    #[test]
    fn the_limit_settles_at_twice_the_operations_that_share_a_reply() {
        let mut bundles = Bundles::new();
        for shared in [16, 1, 5, 1] {
            for _ in 0..12 {
                let sent = bundles.limits[Kind::Read as usize];
                bundles.answered(Kind::Read, sent, shared.min(sent));
            }
            assert_eq!(bundles.limits[Kind::Read as usize], 2 * shared);
            assert_eq!(bundles.limits[Kind::Write as usize], LIMIT_MIN);
        }
    }
}
