//! Shows the node which reads the service is executing, and lets it withdraw queued ones. See
//! docs/internals/protocol/slow-reads.md.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use super::Work;
use crate::id::LogIndex;
use crate::log::entry::RequestHead;
use crate::mixing::mix_bytes;
use crate::panics::lock;

/// Names a session's read across retransmissions, whether or not it is part of a bundle.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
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
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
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
    /// This lock is never held across a call, so neither thread waits for the other's work.
    state: Mutex<State>,
    /// Whether the latest read is still running. Only set under the lock, so that it never vouches
    /// for an earlier read.
    is_blocking: AtomicBool,
    /// Whether anything is withdrawn or refused. Lets every other read avoid asking.
    has_vetoes: AtomicBool,
}

#[derive(Debug, Default)]
struct State {
    /// The read that last started on the applier's own thread.
    latest: ReadName,
    latest_method: MethodTag,
    /// Reads that have borrowed partitions. Bounded by the scheduler's window.
    in_jobs: Vec<(ReadName, MethodTag)>,
    /// Reads that have a view or wait for one. Bounded by the limits on those.
    on_views: Vec<ReadName>,
    /// Those that a worker has begun. Bounded by the workers.
    begun_on_views: Vec<ReadName>,
    /// Those that no client asks about any more. Bounded by the node's retried reads.
    abandoned: BTreeSet<ReadName>,
    /// The copies that must not start. Bounded by the applier's queue.
    withdrawn: BTreeSet<QueuedRead>,
    /// The methods that must not start. Bounded by what the members report.
    refused: BTreeSet<MethodTag>,
}

/// The applier's side.
impl RunningReads {
    /// Records the read that occupies the applier's thread, until [`leave`](Self::leave).
    #[inline]
    pub(super) fn start(&self, request: &RequestHead, method: MethodTag) {
        let mut state = self.state();
        state.latest = ReadName::of(request);
        state.latest_method = method;
        self.0.is_blocking.store(true, Ordering::Relaxed);
    }

    /// Records the method for [`enter`](Self::enter).
    pub(super) fn set_method(&self, method: MethodTag) {
        self.state().latest_method = method;
    }

    /// Records a read whose time is passing in a driver with virtual time, before the applier gets
    /// it.
    pub fn enter(&self, request: &RequestHead) {
        let method = self.state().latest_method;
        self.start(request, method);
    }

    /// Records that no read occupies the applier's thread.
    #[inline]
    pub fn leave(&self) {
        self.0.is_blocking.store(false, Ordering::Relaxed);
    }

    pub(super) fn add_job(&self, request: &RequestHead, method: MethodTag) {
        self.state().in_jobs.push((ReadName::of(request), method));
    }

    pub(super) fn remove_job(&self, request: &RequestHead) {
        let jobs = &mut self.state().in_jobs;
        if let Some(position) = jobs.iter().position(|job| job.0 == ReadName::of(request)) {
            jobs.swap_remove(position);
        }
    }

    pub(super) fn set_on_views<'a>(&self, requests: impl Iterator<Item = &'a RequestHead>) {
        let state = &mut *self.state();
        state.on_views.clear();
        state.on_views.extend(requests.map(ReadName::of));
        state
            .begun_on_views
            .retain(|begun| state.on_views.contains(begun));
    }

    /// The read counts as begun until the applier has replied, so that it's never withdrawn.
    pub(super) fn begin_on_view(&self, name: ReadName) {
        self.state().begun_on_views.push(name);
    }

    pub(super) fn is_abandoned(&self, request: &RequestHead) -> bool {
        self.state().abandoned.contains(&ReadName::of(request))
    }

    /// Whether a client's read of `method` must be dropped without a reply.
    #[inline]
    pub(crate) fn refuses(&self, method: MethodTag) -> bool {
        self.is_vetoed(|state| state.refused.contains(&method))
    }

    /// Whether the node is having the reads of any method dropped, so that one member stays free.
    pub fn is_refusing(&self) -> bool {
        self.is_vetoed(|state| !state.refused.is_empty())
    }

    #[inline]
    pub(crate) fn is_withdrawn(&self, copy: QueuedRead) -> bool {
        self.is_vetoed(|state| state.withdrawn.contains(&copy))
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

    #[inline]
    fn is_vetoed(&self, ask: impl FnOnce(&State) -> bool) -> bool {
        self.0.has_vetoes.load(Ordering::Relaxed) && {
            std::hint::cold_path();
            ask(&self.state())
        }
    }

    #[inline]
    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.0.state)
    }
}

/// The node's side.
impl RunningReads {
    /// Whether a read occupies the applier's thread.
    pub(crate) fn is_blocking(&self) -> bool {
        self.0.is_blocking.load(Ordering::Relaxed)
    }

    /// The read that last started on the applier's thread.
    pub(crate) fn latest(&self) -> ReadName {
        self.state().latest
    }

    /// Returns the reads that writes may have to wait for.
    pub(crate) fn in_the_way(&self) -> Vec<(ReadName, MethodTag)> {
        self.in_the_way_of(&self.state()).collect()
    }

    pub(crate) fn contains(&self, name: ReadName) -> bool {
        let state = self.state();
        !name.is_sessionless()
            && (self.blocks_writes(&state, name) || state.on_views.contains(&name))
    }

    /// Like [`contains`](Self::contains), but without the reads that wait for a view or a worker.
    pub(crate) fn has_begun(&self, name: ReadName) -> bool {
        let state = self.state();
        self.blocks_writes(&state, name) || state.begun_on_views.contains(&name)
    }

    /// The number of reads that have a view or wait for one.
    pub(crate) fn count_on_views(&self) -> usize {
        self.state().on_views.len()
    }

    pub(crate) fn set_abandoned(&self, name: ReadName, is_abandoned: bool) {
        let abandoned = &mut self.state().abandoned;
        if is_abandoned {
            abandoned.insert(name);
        } else {
            abandoned.remove(&name);
        }
    }

    pub(crate) fn set_refused(&self, methods: BTreeSet<MethodTag>) {
        self.change_vetoes(|state| state.refused = methods);
    }

    pub(crate) fn withdraw(&self, copy: QueuedRead) {
        self.change_vetoes(|state| _ = state.withdrawn.insert(copy));
    }

    /// Forgets the withdrawn copies up to the `applied` entry and the `last_direct` read.
    pub(crate) fn forget_withdrawn(&self, applied: LogIndex, last_direct: u64) {
        self.change_vetoes(|state| {
            state.withdrawn.retain(|copy| match *copy {
                QueuedRead::Direct(number) => number > last_direct,
                QueuedRead::Logged(index, _) => index > applied,
            });
        });
    }

    fn change_vetoes(&self, change: impl FnOnce(&mut State)) {
        let mut state = self.state();
        change(&mut state);
        let has_vetoes = !state.withdrawn.is_empty() || !state.refused.is_empty();
        self.0.has_vetoes.store(has_vetoes, Ordering::Relaxed);
    }

    fn blocks_writes(&self, state: &State, name: ReadName) -> bool {
        self.in_the_way_of(state).any(|(read, _)| read == name)
    }

    fn in_the_way_of(&self, state: &State) -> impl Iterator<Item = (ReadName, MethodTag)> {
        let latest = (self.is_blocking()).then_some((state.latest, state.latest_method));
        state.in_jobs.iter().copied().chain(latest)
    }
}
