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
use crate::mixing::mix;

#[derive(Default)]
pub(super) struct QueuedReads {
    by_index: VecDeque<Read>,
    names: DigestMap<()>,
}

struct Read {
    index: LogIndex,
    name: Digest,
}

impl QueuedReads {
    #[inline]
    pub(super) fn add(&mut self, index: LogIndex, entry: &Entry) {
        if entry.read_only
            && let Some(name) = name_of(&entry.request)
        {
            self.by_index.push_back(Read { index, name });
            self.names.insert(name, ());
        }
    }

    #[inline]
    pub(super) fn contains(&self, head: &RequestHead) -> bool {
        !self.by_index.is_empty() && name_of(head).is_some_and(|it| self.names.contains_key(&it))
    }

    /// Forgets the reads up to `index`.
    ///
    /// A later retransmission means that the reply was lost, so the read must be executed again.
    #[inline]
    pub(super) fn handle_applied(&mut self, index: LogIndex) {
        while let Some(read) = self.by_index.front()
            && read.index <= index
        {
            self.names.remove(&read.name);
            self.by_index.pop_front();
        }
    }
}

/// A client could make names collide, but only within its own key and the applier's window. So this
/// needs no keyed hash, which would cost 2% of a read.
#[inline]
fn name_of(head: &RequestHead) -> Option<Digest> {
    let session = head.session?;
    let hash = mix(&[session.client, session.seq]);
    Some(Digest(u128::from(head.key) << 64 | u128::from(hash)))
}
