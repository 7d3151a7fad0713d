//! Shows the node which reads the service is executing, and lets it withdraw queued ones. See
//! docs/internals/protocol/slow-reads.md.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use super::Work;
use crate::id::LogIndex;
use crate::log::entry::RequestHead;
use crate::mixing::mix_bytes;
use crate::panics::lock;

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

    pub(crate) const fn is_sessionless(self) -> bool {
        self.seq == 0
    }

    pub(crate) const fn key(self) -> u64 {
        self.key
    }
}

/// A hash of a method's name, which is the same in every build and on every node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct MethodTag(pub(crate) u64);

impl MethodTag {
    pub(crate) fn of(name: &str) -> Self {
        Self(mix_bytes(name.as_bytes()))
    }
}

/// One copy of a read in the applier's queue.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum QueuedRead {
    /// By its [number](super::DirectRead::number).
    Direct(u64),
    Logged(LogIndex, ReadName),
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
    /// The latest read on the applier's own thread, and whether it is still running. Every read
    /// writes these five, so they aren't behind a lock.
    key: AtomicU64,
    client: AtomicU64,
    seq: AtomicU64,
    method: AtomicU64,
    is_blocking: AtomicBool,
    /// Reads that have borrowed partitions. Bounded by the scheduler's window.
    in_jobs: Mutex<Vec<(ReadName, MethodTag)>>,
    /// Reads that have a view or wait for one. Bounded by the limits on those.
    on_views: Mutex<Vec<ReadName>>,
    /// Those that a worker has begun. Bounded by the workers.
    begun_on_views: Mutex<Vec<ReadName>>,
    /// Those that no client asks about any more. Bounded by the node's retried reads.
    abandoned: Mutex<BTreeSet<ReadName>>,
    /// The copies that must not start. Bounded by the applier's queue.
    withdrawn: Mutex<BTreeSet<QueuedRead>>,
    /// Lets every other read avoid that lock.
    has_withdrawn: AtomicBool,
    /// The methods that must not start. Bounded by what the members report.
    refused: Mutex<BTreeSet<MethodTag>>,
    /// Lets every read avoid that lock.
    has_refused: AtomicBool,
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
        self.0.is_blocking.store(true, Ordering::Relaxed);
    }

    /// Undoes [`enter`](Self::enter).
    #[inline]
    pub fn leave(&self) {
        self.0.is_blocking.store(false, Ordering::Relaxed);
    }

    /// Records the method of the read that is about to [enter](Self::enter).
    #[inline]
    pub(super) fn set_method(&self, method: MethodTag) {
        self.0.method.store(method.0, Ordering::Relaxed);
    }

    pub(super) fn add_job(&self, request: &RequestHead, method: MethodTag) {
        lock(&self.0.in_jobs).push((ReadName::of(request), method));
    }

    pub(super) fn remove_job(&self, request: &RequestHead) {
        let mut jobs = lock(&self.0.in_jobs);
        if let Some(position) = jobs.iter().position(|job| job.0 == ReadName::of(request)) {
            jobs.swap_remove(position);
        }
    }

    /// Returns the reads that writes may have to wait for.
    pub(crate) fn in_the_way(&self) -> Vec<(ReadName, MethodTag)> {
        let mut reads = lock(&self.0.in_jobs).clone();
        if self.is_blocking() {
            let method = MethodTag(self.0.method.load(Ordering::Relaxed));
            reads.push((self.latest(), method));
        }
        reads
    }

    /// The read counts as begun until the applier has replied, so that it's never withdrawn.
    pub(super) fn begin_on_view(&self, name: ReadName) {
        lock(&self.0.begun_on_views).push(name);
    }

    /// Like [`contains`](Self::contains), but without the reads that wait for a view or a worker.
    pub(crate) fn has_begun(&self, name: ReadName) -> bool {
        self.blocks_writes(name) || lock(&self.0.begun_on_views).contains(&name)
    }

    pub(crate) fn set_refused(&self, methods: BTreeSet<MethodTag>) {
        let has_refused = !methods.is_empty();
        *lock(&self.0.refused) = methods;
        self.0.has_refused.store(has_refused, Ordering::Relaxed);
    }

    /// Whether the node is having the reads of any method dropped, so that one member stays free.
    pub fn is_refusing(&self) -> bool {
        self.0.has_refused.load(Ordering::Relaxed)
    }

    /// Whether a client's read of `method` must be dropped without a reply.
    #[inline]
    pub(crate) fn refuses(&self, method: MethodTag) -> bool {
        self.0.has_refused.load(Ordering::Relaxed) && self.find_refused(method)
    }

    #[cold]
    fn find_refused(&self, method: MethodTag) -> bool {
        lock(&self.0.refused).contains(&method)
    }

    pub(super) fn set_on_views<'a>(&self, requests: impl Iterator<Item = &'a RequestHead>) {
        let mut names = lock(&self.0.on_views);
        names.clear();
        names.extend(requests.map(ReadName::of));
        lock(&self.0.begun_on_views).retain(|begun| names.contains(begun));
    }

    /// The number of reads that have a view or wait for one.
    pub(crate) fn count_on_views(&self) -> usize {
        lock(&self.0.on_views).len()
    }

    pub(crate) fn set_abandoned(&self, name: ReadName, is_abandoned: bool) {
        let mut abandoned = lock(&self.0.abandoned);
        if is_abandoned {
            abandoned.insert(name);
        } else {
            abandoned.remove(&name);
        }
    }

    pub(super) fn is_abandoned(&self, request: &RequestHead) -> bool {
        lock(&self.0.abandoned).contains(&ReadName::of(request))
    }

    /// Whether a read occupies the applier's thread.
    pub(crate) fn is_blocking(&self) -> bool {
        self.0.is_blocking.load(Ordering::Relaxed)
    }

    pub(crate) fn withdraw(&self, copy: QueuedRead) {
        lock(&self.0.withdrawn).insert(copy);
        self.0.has_withdrawn.store(true, Ordering::Relaxed);
    }

    /// Forgets the withdrawn copies up to the `applied` entry and the `last_direct` read.
    pub(crate) fn forget_withdrawn(&self, applied: LogIndex, last_direct: u64) {
        let mut withdrawn = lock(&self.0.withdrawn);
        withdrawn.retain(|copy| match *copy {
            QueuedRead::Direct(number) => number > last_direct,
            QueuedRead::Logged(index, _) => index > applied,
        });
        self.0
            .has_withdrawn
            .store(!withdrawn.is_empty(), Ordering::Relaxed);
    }

    #[inline]
    pub(crate) fn is_withdrawn(&self, copy: QueuedRead) -> bool {
        self.0.has_withdrawn.load(Ordering::Relaxed) && self.find_withdrawn(copy)
    }

    #[cold]
    fn find_withdrawn(&self, copy: QueuedRead) -> bool {
        lock(&self.0.withdrawn).contains(&copy)
    }

    /// Whether the next operation of `work` is a read that the node has withdrawn.
    pub fn will_skip(&self, work: &Work) -> bool {
        match work {
            Work::Query(read) => self.is_withdrawn(QueuedRead::Direct(read.number)),
            Work::Apply(committed) if committed.entry.read_only => {
                committed.operations().advance().is_some_and(|next| {
                    let name = ReadName::of(&next.entry.request);
                    self.is_withdrawn(QueuedRead::Logged(next.index, name))
                })
            }
            _ => false,
        }
    }

    /// The read that last started on the applier's thread.
    pub(crate) fn latest(&self) -> ReadName {
        ReadName {
            key: self.0.key.load(Ordering::Relaxed),
            client: self.0.client.load(Ordering::Relaxed),
            seq: self.0.seq.load(Ordering::Relaxed),
        }
    }

    pub(crate) fn contains(&self, name: ReadName) -> bool {
        name.seq != 0 && (self.blocks_writes(name) || lock(&self.0.on_views).contains(&name))
    }

    fn blocks_writes(&self, name: ReadName) -> bool {
        (self.is_blocking() && name == self.latest())
            || lock(&self.0.in_jobs).iter().any(|job| job.0 == name)
    }
}
