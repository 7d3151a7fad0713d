//! Decides which operations share a request (protocol.md §3.8).
//!
//! A bundle only carries the first copies of its operations. Each operation keeps its seq, its rid,
//! its deadline and its room in the windows. The first one is the *carrier*, and has the bundle's
//! timer. The others are *riders*. When anything concerns only some of them, the bundle dissolves,
//! and they continue as if each had been sent alone.

use std::collections::VecDeque;

use bytes::Bytes;

use super::config::ClientConfig;
use super::congestion::Length;
use super::operation::{Operation, Role};
use super::operations::Operations;
use super::outcome::{Kind, Ticket};
use crate::wire::{BundleWriter, ITEM_LEN};

/// Number of operations that a bundle may have at first, and at least.
const LIMIT_MIN: usize = 2;

/// Number of operations that go alone after even the smallest bundle was answered in parts.
const ALONE_FOR: u8 = 32;

/// Number of requests for which bundles stay smaller than one that got no answer.
const CAPPED_FOR: u16 = 1024;

/// The request of several operations.
#[derive(Debug)]
pub(super) struct Bundle {
    /// The operations behind the carrier.
    pub(super) riders: Vec<Ticket>,
    /// The items of all operations.
    pub(super) body: Bytes,
}

/// The operations that have a seq and wait for the end of the caller's turn, and the size of bundles.
///
/// A bundle pays only if its answers can share a packet too. Slow operations, long replies and
/// requests on workers are answered one by one. Most of those go alone, and so spread over the
/// nodes.
#[derive(Debug)]
pub(super) struct Bundles {
    /// By [`Kind`], and oldest first.
    gathered: [VecDeque<Ticket>; 2],
    /// Bytes of the items for all gathered operations.
    len: usize,
    /// Number of operations that the next bundle may have, by [`Kind`].
    limits: [usize; 2],
    /// Number of operations that go alone before the next bundle, by [`Kind`].
    alone: [u8; 2],
    /// A further limit on the operations of a bundle, and the number of requests for which it holds.
    cap: (usize, u16),
    writer: BundleWriter,
}

impl Bundles {
    pub(super) fn new() -> Self {
        Self {
            gathered: Default::default(),
            len: 0,
            limits: [LIMIT_MIN; 2],
            alone: [0; 2],
            cap: (0, 0),
            writer: BundleWriter::default(),
        }
    }

    /// Keeps an operation until the caller asks for packets.
    #[inline]
    pub(super) fn gather(&mut self, ticket: Ticket, kind: Kind, len: usize) {
        self.len += ITEM_LEN + len;
        self.gathered[kind as usize].push_back(ticket);
    }

    /// Returns whether an operation of `len` bytes may leave with those that the windows have just
    /// admitted. Together they then exceed the windows by at most one packet.
    ///
    /// Otherwise each answer would make room for just as many operations as it has ended. Bundles
    /// would shrink under overload, when the nodes need them most.
    #[inline]
    pub(super) fn has_seat(&self, kind: Kind, len: usize, config: &ClientConfig) -> bool {
        let kind = kind as usize;
        self.has_gathered()
            && self.alone[kind] == 0
            && self.gathered[kind].len() < self.limit(kind, config)
            && self.len + ITEM_LEN + len <= Length::short_max(config).min(config.request_max)
    }

    /// Returns whether an operation waits for its first copy.
    #[inline]
    pub(super) fn has_gathered(&self) -> bool {
        self.gathered.iter().any(|gathered| !gathered.is_empty())
    }

    /// Returns whether this operation waits for its first copy.
    pub(super) fn is_gathered(&self, ticket: Ticket) -> bool {
        self.gathered.iter().any(|gathered| gathered.contains(&ticket))
    }

    /// Takes the next request: an operation, and the bundle that it carries, if any.
    #[inline]
    pub(super) fn take(&mut self, operations: &Operations, config: &ClientConfig) -> Option<(Ticket, Option<Bundle>)> {
        let kind = self.gathered.iter().position(|gathered| !gathered.is_empty())?;
        (self.len, self.cap.1) = (0, self.cap.1.saturating_sub(1));
        if self.gathered[kind].len() == 1 || self.alone[kind] > 0 {
            self.alone[kind] = self.alone[kind].saturating_sub(1);
            return Some((self.gathered[kind].pop_front()?, None));
        }
        let limit = self.limit(kind, config);
        let (gathered, room) = (&mut self.gathered[kind], Length::short_max(config).min(config.request_max));
        let carrier = operations.find(gathered[0]);
        // The carrier's timer stands for all, so no rider may be due before it.
        let mut adds = |operation: &Operation| match carrier.map(|first| (first, first.role(), operation.role())) {
            Some((first, Role::Session { client: own, .. }, Role::Session { client, seq })) => {
                client == own
                    && operation.deadline() >= first.deadline()
                    && self.writer.push((operation.rid(), seq), None, operation.body(), room)
            }
            _ => false,
        };
        let candidates = gathered.iter().take(limit);
        let count = candidates.take_while(|ticket| operations.find(**ticket).is_some_and(&mut adds)).count();
        let mut tickets = gathered.drain(..count.max(1));
        let carrier = tickets.next()?;
        let body = || Bytes::copy_from_slice(self.writer.as_bytes());
        let bundle = (count > 1).then(|| Bundle { riders: tickets.collect(), body: body() });
        self.writer.clear();
        Some((carrier, bundle))
    }

    fn limit(&self, kind: usize, config: &ClientConfig) -> usize {
        self.limits[kind].min(config.bundle_max).min(if self.cap.1 > 0 { self.cap.0 } else { usize::MAX })
    }

    /// Records that no copy of a bundle of `sent` operations was answered. If its length is the cause,
    /// each further one of that length would wait for two timeouts too.
    pub(super) const fn unanswered(&mut self, sent: usize) {
        self.cap = (sent.div_ceil(2), CAPPED_FOR);
    }

    /// Records that the first answer to a bundle of `sent` operations has covered `answered` of them.
    pub(super) fn answered(&mut self, kind: Kind, sent: usize, answered: usize) {
        let limit = &mut self.limits[kind as usize];
        // A node also parts answers by chance, when it looks at its network. So one of them takes only
        // a quarter.
        let kept = if answered >= sent { *limit } else { *limit * 3 / 4 };
        *limit = kept.max(2 * answered).max(LIMIT_MIN);
        if answered < LIMIT_MIN && *limit == LIMIT_MIN {
            self.alone[kind as usize] = ALONE_FOR;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_settles_at_twice_the_operations_that_share_an_answer() {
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
