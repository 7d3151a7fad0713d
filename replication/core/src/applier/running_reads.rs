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
        let (client, seq) = request.session.map_or((0, 0), |session| (session.client, session.seq));
        Self { key: request.key, client, seq }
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
    /// Bounded by the applier's limits on jobs and views.
    on_workers: Mutex<Vec<ReadName>>,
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

    /// Counts a read as running on a worker until the result is dropped.
    pub(super) fn on_worker(&self, request: &RequestHead) -> OnWorker {
        let name = ReadName::of(request);
        self.on_workers().push(name);
        OnWorker { reads: self.clone(), name }
    }

    pub(crate) fn contains(&self, name: ReadName) -> bool {
        let entered = ReadName {
            key: self.0.key.load(Ordering::Relaxed),
            client: self.0.client.load(Ordering::Relaxed),
            seq: self.0.seq.load(Ordering::Relaxed),
        };
        name.seq != 0 && (name == entered || self.on_workers().contains(&name))
    }

    fn on_workers(&self) -> MutexGuard<'_, Vec<ReadName>> {
        self.0.on_workers.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[derive(Debug)]
pub(super) struct OnWorker {
    reads: RunningReads,
    name: ReadName,
}

impl Drop for OnWorker {
    fn drop(&mut self) {
        let mut names = self.reads.on_workers();
        if let Some(position) = names.iter().position(|name| *name == self.name) {
            names.swap_remove(position);
        }
    }
}
