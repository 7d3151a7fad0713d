//! Request execution, either on the network thread or on a separate one.

mod inline;
mod lending;
mod runner;
mod threaded;
mod workers;

use std::time::Duration;

use hovercraft_core::applier::{
    Applier, ApplyPanic, ApplyReport, ExecutedReads, Halt, Queued, StateDigest, WorkQueue,
};
use hovercraft_core::id::{LogIndex, NodeId};
use hovercraft_core::node::Histogram;
use r2p2::Instant;
use r2p2::wire::Mark;
use r2p2_udp::{Clock, TransmitBatch, Waker};

pub(in crate::node) use lending::Executor;
pub(super) use lending::Lending;
pub(super) use threaded::Threaded;
pub(super) use workers::default_count as default_workers;

use super::snapshot_thread::SnapshotStoreHandle;
use crate::metrics::telemetry::{Recorder, StageTimes};
use crate::metrics::{
    IdempotencyCounters, IdempotencyGauges, QueueCounters, QueueGauges, with_prefix,
};
use crate::node::RunError;
use crate::node::local::LocalReplica;

/// Work, which has a tag if this node measures the operation's latency.
pub(super) type Job = Queued<StageTimes>;

fn slow_read_count(applier: &Applier) -> u64 {
    applier.counters().reads_on_views + applier.counters().waits_for_views
}

/// The operations that have just become slow reads aren't answered yet, so they're measured later.
#[inline]
fn exclude_slow_reads(stage_times: &mut Option<StageTimes>, applier: &Applier, count_before: u64) {
    if let Some(times) = stage_times {
        times.exclude(slow_read_count(applier) - count_before);
    }
}

pub(super) struct ExecutionSetup {
    pub(super) applier: Applier,
    pub(super) snapshot_store: SnapshotStoreHandle,
    pub(super) local: LocalReplica,
    pub(super) clock: Clock,
    pub(super) waker: Waker,
    pub(super) node: NodeId,
    pub(super) on_panic: OnPanic,
    pub(super) recorder: Recorder,
}

pub(super) trait Execution: Send {
    fn push(&mut self, job: Job);

    /// Hands queued work to the apply thread, which marks its replies with `load`. Without that
    /// thread, returns the executor for the caller to run.
    fn advance(&mut self, load: Mark) -> Result<Option<Box<Executor>>, RunError>;

    /// Whether [`Execution::advance`] can return an executor. If not, the next two methods have
    /// nothing to do.
    fn lends_executor(&self) -> bool {
        false
    }

    /// Takes back `executor` after its run, or else one that was sent back.
    ///
    /// If it returns `true`, the caller must send `replies` and call
    /// [`Execution::on_replies_sent`].
    fn take_back(
        &mut self,
        _executor: Option<Box<Executor>>,
        _replies: &mut TransmitBatch,
    ) -> Result<bool, RunError> {
        Ok(false)
    }

    fn on_replies_sent(&mut self, _now: Instant) {}

    fn take_progress(&mut self) -> Option<ApplyProgress>;

    /// Whether [`Execution::advance`] would make progress now.
    fn has_work(&self) -> bool;

    /// Whether the network thread may block, in which case it must call [`Execution::resume`]
    /// afterwards.
    ///
    /// The apply thread wakes it only for urgent results, or for any progress if `awaits_progress`
    /// returns `true`.
    fn may_sleep(&self, awaits_progress: &dyn Fn() -> bool) -> bool;

    /// Records that the network thread is awake again and needs no wakeups.
    fn resume(&self);

    fn request_report(&mut self);

    fn take_report(&mut self) -> Option<Report>;

    /// Returns the work queue's counters. The applier's own are in its [`Report`].
    fn counters(&self) -> Vec<(String, u64)>;

    /// Stops executing, and waits for up to `patience` for the current call. Returns `false` if its
    /// thread had to be left behind.
    fn finish(&mut self, patience: Duration) -> Result<bool, RunError>;
}

#[derive(Debug)]
pub(super) struct ApplyProgress {
    /// Every entry up to here has been executed and answered, except that a read on a frozen state
    /// may still be running.
    pub(super) applied: LogIndex,
    /// When the replies were sent.
    pub(super) at: Instant,
    pub(super) apply_report: ApplyReport,
    /// Direct reads executed since the previous `ApplyProgress`.
    pub(super) reads: Option<ExecutedReads>,
    /// The newest state hash, unless already reported. The rare parts are boxed, because every
    /// batch moves this struct several times.
    pub(super) digest: Option<Box<StateDigest>>,
    /// The entry that the service panicked on. Stays set until the state is restored.
    pub(super) halt: Option<Box<Halt>>,
}

impl ApplyProgress {
    fn take_from(applier: &mut Applier, at: Instant) -> Self {
        let applied = applier.applied();
        let apply_report = applier.apply_report();
        let halt = applier.halt().map(Box::new);
        Self {
            applied,
            at,
            apply_report,
            reads: applier.take_executed_reads(),
            digest: applier.take_digest().map(Box::new),
            halt,
        }
    }

    fn merge_earlier(&mut self, earlier: Self) {
        // The index moves backwards while the state from before a panic is being restored.
        self.applied = self.applied.max(earlier.applied);
        self.digest = self.digest.take().or(earlier.digest);
        if let Some(mut reads) = earlier.reads {
            reads.merge(self.reads.take().unwrap_or_default());
            self.reads = Some(reads);
        }
    }
}

#[derive(Clone, Default, Debug)]
pub(super) struct Report {
    pub(super) applied: LogIndex,
    /// The state hash at `applied`.
    pub(super) state_hash: Option<u64>,
    /// A table row that the previous build couldn't decode, which makes a rollback unsafe. See
    /// [`Applier::premature_row`].
    pub(super) premature_pair: Option<String>,
    pub(super) counters: Vec<(String, u64)>,
    pub(super) histograms: Vec<Histogram>,
}

impl Report {
    pub(super) fn collect(applier: &Applier, recorder: &Recorder) -> Self {
        let keys = applier.service().key_usage();
        let key_counters = IdempotencyCounters {
            writes_refused: keys.refusals,
        };
        let key_gauges = IdempotencyGauges {
            used_bytes: keys.bytes,
            budget_bytes: applier.settings().key_budget().map_or(0, u64::from),
        };
        let counters = with_prefix("applier", applier.counters().iter())
            .chain(with_prefix("idempotency", key_counters.iter()))
            .chain(with_prefix("idempotency", key_gauges.iter()))
            .chain(with_prefix("operation", recorder.counters.iter()))
            .chain(recorder.method_counters(applier))
            .collect();
        Self {
            applied: applier.applied(),
            state_hash: applier.state_hash(),
            premature_pair: applier.premature_row(),
            counters,
            histograms: recorder.histograms(),
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum OnPanic {
    Stop,
    /// Execute nothing more until the group decides to skip the entry.
    Halt,
}

impl OnPanic {
    pub(super) fn handle(self, panic: ApplyPanic) -> Result<(), RunError> {
        if panic.is_failed_read() {
            // The next table check stops the node with the root cause.
            return Ok(());
        }
        if self == Self::Stop || panic.is_local() {
            return Err(panic.into());
        }
        // The panic may quote a request. An application's own subscriber escapes a string field,
        // but not a message.
        if panic.is_contained {
            tracing::error!(reason = panic.to_string(), "a call has failed");
        } else {
            tracing::error!(reason = panic.to_string(), "execution has halted");
        }
        Ok(())
    }
}

/// Queue length at which optional work, such as replies to retransmissions, is dropped. The client
/// then has to retransmit again.
const OPTIONAL_WORK_LIMIT: usize = 16_384;

/// The applier's work queue. Only optional work is bounded here, because the node already limits
/// entries and direct reads.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    jobs: WorkQueue<StageTimes>,
    peak_len: usize,
    replies_dropped: u64,
}

impl Backlog {
    #[inline]
    pub(super) fn push(&mut self, job: Job) {
        if job.work.is_optional() && self.jobs.len() >= OPTIONAL_WORK_LIMIT {
            self.replies_dropped += 1;
            return;
        }
        self.jobs.push(job);
        self.peak_len = self.peak_len.max(self.jobs.len());
    }

    /// Continues the counters of `earlier`, until this queue is [appended](Self::append) to it.
    fn continue_from(&mut self, earlier: &Self) {
        self.peak_len = earlier.peak_len;
        self.replies_dropped = earlier.replies_dropped;
    }

    fn append(&mut self, continuation: &mut Self) {
        self.replies_dropped = continuation.replies_dropped;
        while let Some(job) = continuation.jobs.pop() {
            self.push(job);
        }
    }

    pub(super) fn counters(&self) -> Vec<(String, u64)> {
        let counters = QueueCounters {
            replies_dropped: self.replies_dropped,
        };
        let gauges = QueueGauges {
            queue_length: self.jobs.len() as u64,
            queue_length_peak: self.peak_len as u64,
        };
        with_prefix("applier", counters.iter().chain(gauges.iter())).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use hovercraft_core::applier::{Committed, Work};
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
        for _ in 0..=OPTIONAL_WORK_LIMIT {
            backlog.push(Work::RetransmitReply { request }.into());
        }
        assert_eq!(
            (backlog.jobs.len(), backlog.replies_dropped),
            (OPTIONAL_WORK_LIMIT, 1)
        );

        let committed = Committed {
            part: hovercraft_core::applier::Part::WHOLE,
            index: 1,
            entry: hovercraft_core::log::entry::Entry::term_start(),
            body: bytes::Bytes::new(),
            received: Instant::ZERO,
            replayed: false,
        };
        backlog.push(Work::Apply(committed).into());
        assert_eq!(
            (backlog.jobs.len(), backlog.replies_dropped),
            (OPTIONAL_WORK_LIMIT + 1, 1)
        );
    }
}
