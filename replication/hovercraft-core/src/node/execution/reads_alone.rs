//! The reads of sessions that wait for the applier of an unreplicated node (protocol.md §7.8).
//!
//! A session remembers only writes, and the node has no log in which it could find a read. Without
//! this table it would execute every copy, and a queue of reads would multiply itself.

use std::collections::VecDeque;

use r2p2::Digest;

use crate::collections::digest_map::DigestMap;
use crate::id::LogIndex;
use crate::log::entry::{Entry, RequestHead};

/// The identities of the waiting reads. The window of the applier limits their number.
#[derive(Default)]
pub(super) struct ReadsAlone {
    by_index: VecDeque<(LogIndex, Digest)>,
    identities: DigestMap<()>,
}

impl ReadsAlone {
    /// Notes a request that the applier was given, if it is the read of a session.
    #[inline]
    pub(super) fn add(&mut self, index: LogIndex, entry: &Entry) {
        if entry.read_only && entry.request.session.is_some() {
            self.by_index.push_back((index, entry.request.identity));
            self.identities.insert(entry.request.identity, ());
        }
    }

    /// Whether a copy of this request waits.
    #[inline]
    pub(super) fn contains(&self, head: &RequestHead) -> bool {
        !self.by_index.is_empty() && self.identities.contains_key(&head.identity)
    }

    /// Forgets the reads up to `index`. A later copy shows that their reply was lost.
    #[inline]
    pub(super) fn applied(&mut self, index: LogIndex) {
        while let Some((_, identity)) = self.by_index.front().filter(|(read, _)| *read <= index) {
            self.identities.remove(identity);
            self.by_index.pop_front();
        }
    }
}
