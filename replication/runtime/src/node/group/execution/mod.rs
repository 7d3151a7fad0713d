//! Request execution, either on the network thread or on a separate one.

mod inline;
mod lending;
mod threaded;
mod workers;

use std::collections::VecDeque;

use hovercraft_core::applier::{
    Applier, ApplyPanic, ApplyReport, Committed, Effect, ExecutedReads, Halt, StateDigest, Work,
};
use hovercraft_core::id::{LogIndex, NodeId};
use hovercraft_core::log::entry::EntryKind;
use hovercraft_core::node::Histogram;
use hovercraft_core::snapshot::SnapshotRequest;
use hovercraft_platform::machine::coarse_nanos;
use r2p2::Instant;
use r2p2::wire::Mark;
use r2p2_udp::{Clock, TransmitBatch, Waker};

pub(in crate::node) use lending::Executor;
pub(super) use lending::Lending;
pub(super) use threaded::Threaded;
pub(super) use workers::default_count as default_workers;

use super::snapshot_store::SnapshotStoreHandle;
use crate::metrics::telemetry::{Recorder, StageTimes};
use crate::metrics::{
    IdempotencyCounters, IdempotencyGauges, QueueCounters, QueueGauges, with_prefix,
};
use crate::node::RunError;
use crate::node::local::LocalReplica;
use crate::node::process::REQUESTS;

#[derive(Debug)]
pub(super) struct Job {
    pub(super) work: Work,
    /// Present if this node measures the operation's latency.
    pub(super) stage_times: Option<StageTimes>,
}

/// Replaces the first job, which must be a bundle, with one job per operation.
fn split_first_bundle(jobs: &mut VecDeque<Job>) {
    let Some(Job {
        work: Work::Apply(bundle),
        stage_times,
    }) = jobs.pop_front()
    else {
        unreachable!("only bundles are split")
    };

    let operations: Vec<_> = bundle.split().collect();
    for operation in operations.into_iter().rev() {
        let stage_times = stage_times.map(|whole| whole.of_operation(operation.part.is_last));
        jobs.push_front(Job {
            work: Work::Apply(operation),
            stage_times,
        });
    }
}

/// Executes and removes the first job, which must not need the snapshot store.
///
/// Entries are executed in place, because moving one copies about 200 bytes. A bundle is
/// interrupted when the [slice](Work::slice) that started at `started_at` runs out, and its
/// remaining operations stay at the front of `jobs`.
///
/// Returns the stage times to record, unless the job was interrupted or the applier is halted.
/// The caller must then [end the lap](Recorder::end_lap), which times the last operation.
fn execute_first(
    applier: &mut Applier,
    jobs: &mut VecDeque<Job>,
    clock: Clock,
    started_at: Instant,
    replies: &mut TransmitBatch,
    recorder: &mut Recorder,
) -> Result<Option<StageTimes>, ApplyPanic> {
    let send = &mut |to, packet| replies.push(REQUESTS, to, packet);
    let slow_reads_before = slow_read_count(applier);
    let Job { work, stage_times } = &mut jobs[0];
    if applier.halted().is_some() {
        *stage_times = None;
    }
    let Work::Apply(committed) = work else {
        let mut job = jobs.pop_front().expect("the queue has a first job");
        applier.handle(job.work, send)?;
        exclude_slow_reads(&mut job.stage_times, applier, slow_reads_before);
        return Ok(job.stage_times);
    };

    // Reading the precise clock would slow a small write by a tenth, so a bundle with writes
    // watches the coarse clock instead. The operation during which that ticks is charged with the
    // whole tick. This is right on average, and an operation that outlasts a tick is never missed.
    // The choice must not depend on how long the operations take, or the totals would be biased.
    let is_sampled = committed.count() > 1 && !committed.entry.read_only;
    let mut last_tick = if is_sampled { coarse_nanos() } else { 0 };
    let mut should_continue = |applier: &mut Applier, operation: &Committed, effect: Effect| {
        let tick = if is_sampled { coarse_nanos() } else { 0 };
        let has_ticked = tick != last_tick;
        if has_ticked {
            recorder.charge_call(applier, tick.saturating_sub(last_tick), stage_times);
            last_tick = tick;
        }

        // Reads always check the precise clock, because slow ones must be answered in parts so that
        // the client spreads them over the nodes.
        let should_check_clock = has_ticked || effect == Effect::Queried;
        if !should_check_clock || operation.part.is_last {
            return true;
        }
        let now = clock.now();
        if !is_sampled {
            recorder.end_lap(applier, now, stage_times);
        }
        now < started_at + operation.slice()
    };

    let tick_started_at = (committed.entry.kind == EntryKind::Tick).then(|| clock.now());
    let result = applier.apply(committed, send, &mut should_continue);
    if is_sampled {
        // Otherwise the end of the lap would charge the whole bundle to its last operation.
        recorder.charge_call(applier, 0, stage_times);
    }
    exclude_slow_reads(stage_times, applier, slow_reads_before);
    let stage_times = *stage_times;
    match result {
        Ok(false) => Ok(None),
        Ok(true) => {
            if let Some(at) = tick_started_at {
                applier.record_tick_duration(clock.now().since(at));
            }
            jobs.pop_front();
            Ok(stage_times)
        }
        Err(panic) => {
            jobs.pop_front();
            Err(panic)
        }
    }
}

/// How far ahead of execution jobs are prefetched.
const PREFETCH_JOBS_MAX: usize = 128;

/// Prefetches some of the last `pending` jobs if the tables are cold, and returns how many are left.
#[inline]
fn prefetch(applier: &mut Applier, jobs: &VecDeque<Job>, pending: usize) -> usize {
    let first = jobs.len().saturating_sub(pending);
    let end = jobs.len().min(PREFETCH_JOBS_MAX).max(first);
    applier.prefetch(jobs.range(first..end).map(|job| &job.work));
    jobs.len() - if applier.is_cold() { end } else { first }
}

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

fn save_snapshot(
    applier: &Applier,
    wanted: &SnapshotRequest,
    snapshot_store: &SnapshotStoreHandle,
) {
    if applier.halted().is_some() {
        snapshot_store.skip_save();
    } else {
        snapshot_store.save(wanted.clone(), applier.freeze());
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

    fn finish(&mut self) -> Result<(), RunError>;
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
    /// The newest state hash, unless already reported.
    pub(super) digest: Option<StateDigest>,
    /// The entry that the service panicked on. Stays set until the state is restored.
    pub(super) halt: Option<Halt>,
}

impl ApplyProgress {
    fn take_from(applier: &mut Applier, at: Instant) -> Self {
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

    fn merge_earlier(&mut self, earlier: Self) {
        // The index moves backwards while the state from before a panic is being restored.
        self.applied = self.applied.max(earlier.applied);
        self.digest = self.digest.or(earlier.digest);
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
        tracing::error!(reason = panic.to_string(), "execution has halted");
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
    jobs: VecDeque<Job>,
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
        self.jobs.push_back(job);
        self.peak_len = self.peak_len.max(self.jobs.len());
    }

    pub(super) fn pop(&mut self) -> Option<Job> {
        self.jobs.pop_front()
    }

    pub(super) fn jobs_mut(&mut self) -> &mut VecDeque<Job> {
        &mut self.jobs
    }

    pub(super) fn put_back(&mut self, jobs: &mut Vec<Job>) {
        for job in jobs.drain(..).rev() {
            self.jobs.push_front(job);
        }
    }

    /// Continues the counters of `earlier`, until this queue is [appended](Self::append) to it.
    fn continue_from(&mut self, earlier: &Self) {
        self.peak_len = earlier.peak_len;
        self.replies_dropped = earlier.replies_dropped;
    }

    fn append(&mut self, continuation: &mut Self) {
        self.replies_dropped = continuation.replies_dropped;
        while let Some(job) = continuation.pop() {
            self.push(job);
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.jobs.is_empty()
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
            backlog.push(Job {
                work: Work::RetransmitReply { request },
                stage_times: None,
            });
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
        backlog.push(Job {
            work: Work::Apply(committed),
            stage_times: None,
        });
        assert_eq!(
            (backlog.jobs.len(), backlog.replies_dropped),
            (OPTIONAL_WORK_LIMIT + 1, 1)
        );
    }
}
