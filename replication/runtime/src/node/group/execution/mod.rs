//! Interface between the network thread and the code that executes requests, either on the same
//! thread or on another one.

mod inline;
mod threaded;
mod workers;

use std::collections::VecDeque;

use hovercraft_core::applier::{
    Applier, ApplyPanic, ApplyReport, Committed, Effect, ExecutedReads, Halt, StateDigest, Work,
};
use hovercraft_core::id::{LogIndex, NodeId};
use hovercraft_core::node::Histogram;
use hovercraft_core::snapshot::SnapshotWanted;
use hovercraft_platform::machine::coarse_ticks;
use r2p2::Instant;
use r2p2::wire::Mark;
use r2p2_udp::{Clock, TransmitBatch, Waker};

pub(super) use inline::Inline;
pub(super) use threaded::Threaded;
pub(super) use workers::default_count as default_workers;

use super::snapshot_store::SnapshotStoreHandle;
use crate::metrics::telemetry::{Recorder, StageTimes};
use crate::metrics::{QueueCounters, QueueGauges, of_part};
use crate::node::RunError;
use crate::node::local::LocalReplica;
use crate::node::process::REQUESTS;

/// A piece of work for the applier, which executes committed entries. The second element is present
/// if this node measures the operation's latency. It holds the times at which the operation was
/// received, ordered and committed.
pub(super) type Job = (Work, Option<StageTimes>);

/// Replaces the first job, which must be a bundle (a log entry with several operations), by one job
/// for each operation.
fn split_first(jobs: &mut VecDeque<Job>) {
    let Some((Work::Apply(bundle), stage_times)) = jobs.pop_front() else {
        unreachable!("only bundles are split")
    };
    let operations: Vec<_> = bundle.split().collect();
    for operation in operations.into_iter().rev() {
        let stage_times = stage_times.map(|whole| whole.of_operation(operation.part.is_last));
        jobs.push_front((Work::Apply(operation), stage_times));
    }
}

/// Executes the first job, which must not need the snapshot store, and removes it from `jobs`. A
/// log entry is executed in place, because moving it would copy about 200 bytes each time.
///
/// An entry with several operations is interrupted when the time [slice](Work::slice) that started
/// at `begun` is over. Its remaining operations then stay at the front of `jobs`.
///
/// Returns the stage times to record. `None` if the job is not measured or was interrupted, or if
/// the applier has halted and ignores it.
fn execute_first(
    applier: &mut Applier,
    jobs: &mut VecDeque<Job>,
    (clock, begun): (Clock, Instant),
    replies: &mut TransmitBatch,
) -> Result<Option<StageTimes>, ApplyPanic> {
    let send = &mut |to, packet| replies.push(REQUESTS, to, packet);
    let (work, stage_times) = &mut jobs[0];
    let stage_times = stage_times.filter(|_| applier.halted().is_none());
    let Work::Apply(committed) = work else {
        let (work, _) = jobs.pop_front().expect("the queue has a first job");
        applier.handle(work, send)?;
        return Ok(stage_times);
    };

    let mut tick = if committed.count() > 1 {
        coarse_ticks()
    } else {
        0
    };
    let mut goes_on = |_: &mut Applier, operation: &Committed, effect| {
        // The precise clock would cost a short write a tenth of its time. Slow reads must be
        // answered in parts, because their client then spreads them over the nodes.
        let mut has_ticked = || std::mem::replace(&mut tick, coarse_ticks()) != tick;
        let looks = !operation.part.is_last && (effect == Effect::Queried || has_ticked());
        !looks || clock.now() < begun + operation.slice()
    };
    match applier.apply(committed, send, &mut goes_on) {
        Ok(false) => Ok(None),
        Ok(true) => {
            jobs.pop_front();
            Ok(stage_times)
        }
        Err(panic) => {
            jobs.pop_front();
            Err(panic)
        }
    }
}

/// Hands a copy of the state to the snapshot store. A halted applier has no valid state, so the
/// snapshot is skipped.
fn save_snapshot(applier: &Applier, wanted: &SnapshotWanted, snapshot_store: &SnapshotStoreHandle) {
    if applier.halted().is_some() {
        snapshot_store.skip_save();
    } else {
        snapshot_store.save(wanted.clone(), applier.freeze());
    }
}

/// The applier, which executes committed entries, and everything that its thread needs to run it.
pub(super) struct Setup {
    pub(super) applier: Applier,
    pub(super) snapshot_store: SnapshotStoreHandle,
    /// Gets the results of local reads.
    pub(super) local: LocalReplica,
    pub(super) clock: Clock,
    /// Wakes the network thread.
    pub(super) waker: Waker,
    pub(super) node: NodeId,
    pub(super) on_panic: OnPanic,
    pub(super) recorder: Recorder,
}

/// Executes committed entries and other work of the node core.
pub(super) trait Execution: Send {
    /// Queues work. It is executed in the order in which it was queued.
    fn push(&mut self, job: Job);

    /// Executes queued work, or hands it to the apply thread. That thread puts `load`, the node's
    /// congestion signal, into its replies.
    ///
    /// Returns whether the calling thread has executed any work. It must then send the replies in
    /// `replies`, and call [`Execution::answered`].
    fn advance(&mut self, replies: &mut TransmitBatch, load: Mark) -> Result<bool, RunError>;

    /// Notes that the network thread has sent the replies to clients that [`Execution::advance`]
    /// produced.
    fn answered(&mut self, now: Instant);

    /// Takes the progress of the applier, or returns `None` if it has done nothing since the last
    /// call.
    fn take_progress(&mut self) -> Option<Progress>;

    /// Whether another call of [`Execution::advance`] would make progress now.
    fn has_work(&self) -> bool;

    /// Returns whether the network thread may block. If so, it must call [`Execution::resume`] when
    /// it wakes up. The thread that executes requests wakes it only for urgent results, or if
    /// `awaits` says that the node is waiting for execution to progress.
    fn may_sleep(&self, awaits: &dyn Fn() -> bool) -> bool;

    /// Tells the executor that the network thread has woken up from its wait, and so need not be
    /// woken for new results.
    fn resume(&self);

    /// Asks the applier for its part of a status report, which [`Execution::take_report`] returns.
    fn request_report(&mut self);

    /// Returns the applier's part of the node's status report, once it is available after a request
    /// for it.
    fn take_report(&mut self) -> Option<Report>;

    /// Returns the counters of the work queue of the applier, which executes committed log entries.
    /// The applier's own counters are not included; they are in its status report.
    fn counters(&self) -> Vec<(String, u64)>;

    /// Stops the execution. Queued work is discarded.
    fn finish(&mut self) -> Result<(), RunError>;
}

/// The progress of executing committed entries, as the applier reports it to the node core.
#[derive(Debug)]
pub(super) struct Progress {
    /// Highest log index up to which every entry has been executed and its reply sent
    /// (docs/internals/protocol/invariants.md#bounded-queues). The one exception is a read that
    /// runs on a frozen copy of the state: it may still be in progress.
    pub(super) applied: LogIndex,
    /// Time at which the replies were sent.
    pub(super) at: Instant,
    pub(super) apply_report: ApplyReport,
    /// The direct reads that have been executed since the previous `Progress`.
    pub(super) reads: Option<ExecutedReads>,
    /// The newest hash of the replicated state. `None` if there is none, or if an earlier
    /// `Progress` has already carried it.
    pub(super) digest: Option<StateDigest>,
    /// The entry on which the service has panicked, if any. It stays set until the service's state
    /// is restored.
    pub(super) halt: Option<Halt>,
}

impl Progress {
    fn of(applier: &mut Applier, at: Instant) -> Self {
        let applied = applier.applied();
        let apply_report = applier.apply_report();
        let halt = applier.halt();
        Self {
            applied,
            at,
            apply_report,
            reads: applier.take_executed_reads(),
            digest: applier.take_digest(),
            halt,
        }
    }

    /// Takes over the results of an `earlier` report that the node has not seen.
    fn absorb(&mut self, earlier: Self) {
        // While the state before a panic is restored, the index is lower than before.
        self.applied = self.applied.max(earlier.applied);
        self.digest = self.digest.or(earlier.digest);
        if let Some(mut reads) = earlier.reads {
            reads.merge(self.reads.take().unwrap_or_default());
            self.reads = Some(reads);
        }
    }
}

/// The part of a node's status report that comes from executing the log, such as the applied index
/// and the state hash.
#[derive(Clone, Default, Debug)]
pub(super) struct Report {
    pub(super) applied: LogIndex,
    /// Hash of the replicated state at `applied`.
    pub(super) state_hash: Option<u64>,
    /// Names a key-value pair in the service's tables that would make a rollback unsafe, if there
    /// is one. The cluster still runs the old service version, but the old executable could not
    /// decode this pair. See [`Applier::premature_pair`].
    pub(super) premature_pair: Option<String>,
    pub(super) counters: Vec<(String, u64)>,
    pub(super) histograms: Vec<Histogram>,
}

impl Report {
    pub(super) fn of(applier: &Applier, recorder: &Recorder) -> Self {
        let counters = of_part("applier", applier.counters().iter());
        let counters = counters
            .chain(of_part("operation", recorder.counters.iter()))
            .collect();
        Self {
            applied: applier.applied(),
            state_hash: applier.state_hash(),
            premature_pair: applier.premature_pair(),
            counters,
            histograms: recorder.histograms(),
        }
    }
}

/// The node's reaction when the service panics on an entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum OnPanic {
    /// The node stops.
    Stop,
    /// The node executes nothing more, until the group decides to skip the log entry on which the
    /// service has panicked.
    Halt,
}

impl OnPanic {
    /// Reports a panic. Returns an error if the node must stop.
    pub(super) fn handle(self, panic: ApplyPanic) -> Result<(), RunError> {
        if panic.is_failed_read() {
            // The next check of the tables stops the node with the cause.
            return Ok(());
        }
        if self == Self::Stop || panic.is_local() {
            return Err(panic.into());
        }
        tracing::error!("{panic}");
        Ok(())
    }
}

/// Length of the execution queue at which it stops accepting optional work: replies to
/// retransmitted requests. Such work is then dropped, and the client has to send the request again.
const QUEUE_FOR_REPLIES_MAX: usize = 16_384;

/// Queue of work for the applier, which executes requests and sends the replies.
///
/// The queue limits only optional work, because the node already limits entries and direct reads.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    work: VecDeque<Job>,
    len_max: usize,
    replies_dropped: u64,
}

impl Backlog {
    #[inline]
    pub(super) fn push(&mut self, job: Job) {
        if job.0.is_optional() && self.work.len() >= QUEUE_FOR_REPLIES_MAX {
            self.replies_dropped += 1;
            return;
        }
        self.work.push_back(job);
        self.len_max = self.len_max.max(self.work.len());
    }

    pub(super) fn pop(&mut self) -> Option<Job> {
        self.work.pop_front()
    }

    /// Returns the queued jobs, oldest first, so that they can be executed in place.
    pub(super) fn jobs_mut(&mut self) -> &mut VecDeque<Job> {
        &mut self.work
    }

    /// Returns work to the front of the queue, in its original order.
    pub(super) fn put_back(&mut self, work: &mut Vec<Job>) {
        for work in work.drain(..).rev() {
            self.work.push_front(work);
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.work.is_empty()
    }

    pub(super) fn counters(&self) -> Vec<(String, u64)> {
        let counters = QueueCounters {
            replies_dropped: self.replies_dropped,
        };
        let gauges = QueueGauges {
            queue_length: self.work.len() as u64,
            queue_length_peak: self.len_max as u64,
        };
        of_part("applier", counters.iter().chain(gauges.iter())).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use r2p2::{Address, Digest};

    use super::*;
    use hovercraft_core::log::entry::RequestHead;

    #[test]
    fn replies_to_retransmissions_are_limited_and_entries_are_not() {
        let request = RequestHead {
            client: Address::v4(Ipv4Addr::LOCALHOST, 1),
            rid: 1,
            session: None,
            identity: Digest(1),
            body_len: 0,
            ..RequestHead::NONE
        };
        let mut backlog = Backlog::default();
        for _ in 0..=QUEUE_FOR_REPLIES_MAX {
            backlog.push((Work::RetransmitReply { request }, None));
        }
        assert_eq!(
            (backlog.work.len(), backlog.replies_dropped),
            (QUEUE_FOR_REPLIES_MAX, 1)
        );
        let committed = Committed {
            part: hovercraft_core::applier::Part::WHOLE,
            index: 1,
            entry: hovercraft_core::log::entry::Entry::term_start(),
            body: bytes::Bytes::new(),
            received: Instant::ZERO,
            replayed: false,
        };
        backlog.push((Work::Apply(committed), None));
        assert_eq!(
            (backlog.work.len(), backlog.replies_dropped),
            (QUEUE_FOR_REPLIES_MAX + 1, 1)
        );
    }
}
