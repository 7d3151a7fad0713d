//! Deduplicates the reads of sessions that wait for the applier of an unreplicated node
//! (docs/internals/protocol/loss.md#retransmission).
//!
//! A session remembers only writes, and the node has no log in which it could find a read. Without
//! this table it would execute every retransmission, and a queue of reads would keep multiplying.

use std::collections::VecDeque;

use r2p2::Digest;

use crate::collections::digest_map::DigestMap;
use crate::id::LogIndex;
use crate::log::entry::{Entry, RequestHead};

/// The identities of the reads that wait for execution on an unreplicated node, for deduplication.
/// The applier's limit on unexecuted operations bounds their number.
#[derive(Default)]
pub(super) struct ReadsAlone {
    by_index: VecDeque<(LogIndex, Digest)>,
    identities: DigestMap<()>,
}

impl ReadsAlone {
    /// Records a request that was handed over for execution, if it is a read within a client
    /// session. Its retransmissions can then be recognised while it waits.
    #[inline]
    pub(super) fn add(&mut self, index: LogIndex, entry: &Entry) {
        if entry.read_only && entry.request.session.is_some() {
            self.by_index.push_back((index, entry.request.identity));
            self.identities.insert(entry.request.identity, ());
        }
    }

    /// Whether a read with the same identity as `head` already waits for execution.
    #[inline]
    pub(super) fn contains(&self, head: &RequestHead) -> bool {
        !self.by_index.is_empty() && self.identities.contains_key(&head.identity)
    }

    /// Stops filtering duplicates of the reads up to `index`, which have now been executed. If a
    /// client retransmits such a read later, its reply was lost, so the read must be executed
    /// again.
    #[inline]
    pub(super) fn applied(&mut self, index: LogIndex) {
        while let Some((_, identity)) = self.by_index.front().filter(|(read, _)| *read <= index) {
            self.identities.remove(identity);
            self.by_index.pop_front();
        }
    }
}
