//! Shows the node which reads the service is executing. See
//! docs/internals/protocol/slow-reads.md.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::log::entry::RequestHead;

/// Names a session's read across retransmissions, whether or not it is part of a bundle.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct ReadName {
    /// Anyone can guess a session id, so the name includes the client's key.
    key: u64,
    client: u64,
    seq: u64,
}

impl ReadName {
    /// Sessionless requests are never retransmitted, and all get seq 0, which no operation has.
    #[inline]
    pub(crate) fn of(request: &RequestHead) -> Self {
        let (client, seq) = request
            .session
            .map_or((0, 0), |session| (session.client, session.seq));
        Self {
            key: request.key,
            client,
            seq,
        }
    }

    pub(crate) const fn key(self) -> u64 {
        self.key
    }
}

/// The reads that an applier is executing, shared with its [`Node`](crate::Node).
///
/// A report can't do this job: by the time a read turns out to be slow, the applier's thread is
/// inside the service. The node looks only after a client has timed out, and an outdated answer
/// costs at most a poll or a second execution.
#[derive(Clone, Debug, Default)]
pub struct RunningReads(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    /// The read on the applier's own thread, unless `seq` is 0. Every read writes these three, so
    /// they aren't behind the lock.
    key: AtomicU64,
    client: AtomicU64,
    seq: AtomicU64,
    /// Reads that have borrowed partitions. Bounded by the scheduler's window.
    in_jobs: Mutex<Vec<ReadName>>,
    /// Reads that have a view or wait for one. Bounded by the limits on those.
    on_views: Mutex<Vec<ReadName>>,
}

impl RunningReads {
    /// Records the read that occupies the applier's thread. The applier does that itself, so only
    /// a driver in virtual time needs to call this.
    #[inline]
    pub fn enter(&self, request: &RequestHead) {
        let name = ReadName::of(request);
        self.0.key.store(name.key, Ordering::Relaxed);
        self.0.client.store(name.client, Ordering::Relaxed);
        self.0.seq.store(name.seq, Ordering::Relaxed);
    }

    /// Undoes [`enter`](Self::enter).
    #[inline]
    pub fn leave(&self) {
        self.0.seq.store(0, Ordering::Relaxed);
    }

    pub(super) fn add_job(&self, request: &RequestHead) {
        lock(&self.0.in_jobs).push(ReadName::of(request));
    }

    pub(super) fn remove_job(&self, request: &RequestHead) {
        let mut names = lock(&self.0.in_jobs);
        if let Some(position) = names.iter().position(|name| *name == ReadName::of(request)) {
            names.swap_remove(position);
        }
    }

    pub(super) fn set_on_views<'a>(&self, requests: impl Iterator<Item = &'a RequestHead>) {
        let mut names = lock(&self.0.on_views);
        names.clear();
        names.extend(requests.map(ReadName::of));
    }

    pub(crate) fn contains(&self, name: ReadName) -> bool {
        let entered = ReadName {
            key: self.0.key.load(Ordering::Relaxed),
            client: self.0.client.load(Ordering::Relaxed),
            seq: self.0.seq.load(Ordering::Relaxed),
        };
        name.seq != 0
            && (name == entered
                || lock(&self.0.in_jobs).contains(&name)
                || lock(&self.0.on_views).contains(&name))
    }
}

fn lock(names: &Mutex<Vec<ReadName>>) -> MutexGuard<'_, Vec<ReadName>> {
    names.lock().unwrap_or_else(PoisonError::into_inner)
}
