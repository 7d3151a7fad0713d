//! Keeps an unreplicated node from queueing a session's read again when the client retransmits it.
//!
//! Sessions remember only writes, and an unreplicated node has no log in which to look for a read.
//! This module therefore keeps a table of the queued reads. Without it, every retransmission would
//! be executed, so a backlog would cause retransmissions that in turn lengthen the backlog. See
//! docs/internals/protocol/loss.md#retransmission.

use std::collections::VecDeque;

use r2p2::Digest;

use crate::collections::digest_map::DigestMap;
use crate::id::LogIndex;
use crate::log::entry::{Entry, RequestHead};

#[derive(Default)]
pub(super) struct QueuedReads {
    by_index: VecDeque<Read>,
    identities: DigestMap<()>,
}

struct Read {
    index: LogIndex,
    identity: Digest,
}

impl QueuedReads {
    #[inline]
    pub(super) fn add(&mut self, index: LogIndex, entry: &Entry) {
        if entry.read_only && entry.request.session.is_some() {
            let identity = entry.request.identity;
            self.by_index.push_back(Read { index, identity });
            self.identities.insert(identity, ());
        }
    }

    #[inline]
    pub(super) fn contains(&self, head: &RequestHead) -> bool {
        !self.by_index.is_empty() && self.identities.contains_key(&head.identity)
    }

    /// Forgets the reads up to `index`.
    ///
    /// A later retransmission means that the reply was lost, so the read must be executed again.
    #[inline]
    pub(super) fn handle_applied(&mut self, index: LogIndex) {
        while let Some(read) = self.by_index.front()
            && read.index <= index
        {
            self.identities.remove(&read.identity);
            self.by_index.pop_front();
        }
    }
}
