//! The apply thread, which executes work, sends the replies and then publishes its progress.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender, TryRecvError, bounded, select_biased};
use hovercraft_core::applier::{Applier, ApplyReport, ExecutedReads, Halt, Route, SLICE, Work};
use hovercraft_core::node::StopReason;
use r2p2::Instant;
use r2p2::wire::Mark;
use r2p2_udp::{Clock, TransmitBatch, Waker};

use crate::metrics::telemetry::Recorder;
use crate::node::error::RunError;
use crate::node::group::execution::workers::{Workers, poll_budget};
use crate::node::group::execution::{
    ApplyProgress, ExecutionSetup, Job, OnPanic, Report, execute_first, prefetch, save_snapshot,
    split_first_bundle,
};
use crate::node::group::snapshot_store::SnapshotStoreHandle;
use crate::node::handoff::{ReturnSender, WakeFlag};
use crate::node::local::LocalReplica;
use crate::node::process::{REQUESTS, ReplySender};
use crate::storage::Activity;

/// Jobs per batch. While the tables are cold, at least this many are prefetched ahead of execution.
pub(super) const BATCH_MAX: usize = 64;

/// How long a pipelined service may delay publishing progress while no reply is pending. Publishing
/// can wake the network thread.
const PUBLISH_DELAY_MAX: Duration = Duration::from_millis(5);
/// How often to yield before sleeping, which avoids most wakeups under load.
const YIELDS_BEFORE_SLEEP: usize = 6;

pub(super) enum Item {
    /// A batch of jobs, and the congestion mark for their replies.
    Work(Vec<Job>, Mark),
    ReportRequest,
}

/// The apply thread's end of its channels to the network thread.
struct Inbox<'a> {
    items: &'a Receiver<Item>,
    /// An item that turned up while looking for more work, and must wait for the current batch.
    lookahead: Option<Item>,
    returner: ReturnSender<Vec<Job>>,
}

impl Inbox<'_> {
    fn try_take(&mut self) -> Result<Item, TryRecvError> {
        match self.lookahead.take() {
            Some(item) => Ok(item),
            None => self.items.try_recv(),
        }
    }

    /// Appends the next item to `batch` if it is work, and returns its congestion mark.
    fn extend(&mut self, batch: &mut VecDeque<Job>) -> Option<Mark> {
        match self.try_take().ok()? {
            Item::Work(mut jobs, load) => {
                batch.extend(jobs.drain(..));
                let _ = self.returner.give(jobs);
                Some(load)
            }
            other => {
                self.lookahead = Some(other);
                None
            }
        }
    }
}

pub(super) struct Shared {
    /// The network thread only uses `try_lock`, so it never blocks. If that fails, the apply thread
    /// notifies it again after unlocking.
    pub(super) progress: Mutex<Option<PendingProgress>>,
    pub(super) network: WakeFlag,
    pub(super) stop: AtomicBool,
    pub(super) has_exited: AtomicBool,
}

pub(super) struct PendingProgress {
    pub(super) progress: ApplyProgress,
    is_urgent: bool,
}

impl Shared {
    pub(super) fn new() -> Self {
        Self {
            progress: Mutex::new(None),
            network: WakeFlag::new(),
            stop: AtomicBool::new(false),
            has_exited: AtomicBool::new(false),
        }
    }
}

/// Signals the apply thread's exit, even on a panic.
struct ExitGuard {
    shared: Arc<Shared>,
    waker: Waker,
}

impl Drop for ExitGuard {
    fn drop(&mut self) {
        self.shared.has_exited.store(true, Ordering::Release);
        self.waker.wake();
    }
}

pub(super) struct ApplyThread {
    applier: Applier,
    snapshot_store: SnapshotStoreHandle,
    local: LocalReplica,
    reply_sender: ReplySender,
    clock: Clock,
    waker: Waker,
    shared: Arc<Shared>,
    on_panic: OnPanic,
    recorder: Recorder,
    workers: Workers,
    worker_done: Receiver<()>,
    replies: TransmitBatch,
    last_flush: Instant,
    has_unflushed_work: bool,
    published_report: ApplyReport,
    published_halt: Option<Halt>,
    load: Mark,
}

impl ApplyThread {
    pub(super) fn new(setup: ExecutionSetup, replies: ReplySender, shared: Arc<Shared>) -> Self {
        let ExecutionSetup {
            applier,
            snapshot_store,
            local,
            clock,
            waker,
            node,
            on_panic,
            recorder,
        } = setup;
        let batch = TransmitBatch::new();
        let last_flush = clock.now();
        let (worker_done_sender, worker_done) = bounded(1);

        Self {
            workers: Workers::new(
                node,
                on_panic,
                clock,
                applier.workers(),
                Arc::new(move || _ = worker_done_sender.try_send(())),
            ),
            worker_done,
            applier,
            snapshot_store,
            local,
            reply_sender: replies,
            clock,
            waker,
            shared,
            on_panic,
            recorder,
            replies: batch,
            last_flush,
            has_unflushed_work: false,
            published_report: ApplyReport::default(),
            published_halt: None,
            load: Mark::NONE,
        }
    }

    /// Handles items from the network thread until the node stops or execution fails.
    pub(super) fn run(
        mut self,
        items: &Receiver<Item>,
        reports: &Sender<Report>,
        returner: ReturnSender<Vec<Job>>,
    ) -> Result<(), RunError> {
        let _guard = ExitGuard {
            shared: Arc::clone(&self.shared),
            waker: self.waker.clone(),
        };

        Activity::mark_execution_thread();

        let mut inbox = Inbox {
            items,
            lookahead: None,
            returner,
        };
        loop {
            let mut next = inbox.try_take();
            if matches!(next, Err(TryRecvError::Empty)) {
                self.flush()?;
                next = self.wait_for_item(items);
            }
            let item = match next {
                Ok(item) => item,
                Err(TryRecvError::Empty) => {
                    while self.advance_workers()? {}
                    continue;
                }
                Err(TryRecvError::Disconnected) => return Ok(()),
            };

            match item {
                Item::Work(batch, load) => {
                    self.load = load;
                    let mut batch = VecDeque::from(batch);
                    if !self.execute_batch(&mut batch, &mut inbox)? {
                        return Ok(());
                    }
                    let _ = inbox.returner.give(batch.into());
                }
                Item::ReportRequest => {
                    self.flush()?;
                    let mut report = Report::collect(&self.applier, &self.recorder);
                    report.counters.extend(self.reply_sender.counters());
                    // Can't be full, since only one report is requested at a time.
                    let _ = reports.try_send(report);
                    self.wake_network_thread();
                }
            }
        }
    }

    /// Executes or schedules every job in `batch`. Returns `false` if the node is stopping.
    fn execute_batch(
        &mut self,
        batch: &mut VecDeque<Job>,
        inbox: &mut Inbox<'_>,
    ) -> Result<bool, RunError> {
        // The number of jobs at the back of the batch that haven't been prefetched.
        let mut unprefetched = batch.len();
        let mut last_flush = None;
        while !batch.is_empty() {
            if self.shared.stop.load(Ordering::Relaxed) {
                return Ok(false);
            }

            // The tables can turn cold in the middle of a batch. A disk read takes longer than a
            // slice, so it's enough to check after each flush.
            if self.applier.is_cold() || last_flush != Some(self.last_flush) {
                last_flush = Some(self.last_flush);
                unprefetched = self.prefetch(batch, unprefetched, inbox)?;
                // This also follows every wait, which must not count as execution time.
                self.recorder.start_lap(self.clock.now());
            }

            let queued_work = batch.iter().map(|job| &job.work);
            self.applier.look_ahead(queued_work.clone());
            match self.applier.route(queued_work) {
                Route::Now => {
                    if !self.execute_next(batch)? {
                        return Ok(false);
                    }
                }
                Route::Schedule(plan) => {
                    self.workers.schedule_first(&mut self.applier, batch, plan)
                }
                Route::Split => split_first_bundle(batch),
                Route::Wait => {
                    if !self.advance_workers()? {
                        self.flush()?;
                        _ = self.wait_for_item(&crossbeam_channel::never());
                    }
                }
            }
        }

        while self.advance_workers()? {}
        Ok(true)
    }

    /// Prefetches the last `count` jobs if the tables are cold, and returns how many are left.
    ///
    /// It also adds the work that has arrived since the batch began. Otherwise the disk's queue
    /// would run empty at the end of every batch.
    fn prefetch(
        &mut self,
        batch: &mut VecDeque<Job>,
        count: usize,
        inbox: &mut Inbox<'_>,
    ) -> Result<usize, RunError> {
        let len_before = batch.len();
        if self.applier.is_cold() {
            // The batch may now go on indefinitely, so workers can't wait for its end.
            while self.advance_workers()? {}
            while batch.len() < BATCH_MAX
                && let Some(load) = inbox.extend(batch)
            {
                self.load = load;
            }
        }

        let added = batch.len() - len_before;
        Ok(prefetch(&mut self.applier, batch, count + added))
    }

    /// Waits for the next item by polling, yielding and finally blocking. Returns `Empty` if a
    /// worker finishes first.
    fn wait_for_item(&self, items: &Receiver<Item>) -> Result<Item, TryRecvError> {
        let has_no_input = || self.worker_done.is_empty() && items.is_empty();
        if !self.applier.is_idle() {
            let mut may_poll = poll_budget(self.clock, self.applier.workers());
            while has_no_input() && may_poll() {}
        }

        // A pipelined service runs in another process, which needs the CPU.
        let yields = if self.applier.has_pipeline() {
            0
        } else {
            YIELDS_BEFORE_SLEEP
        };
        for _ in 0..yields {
            if !has_no_input() {
                break;
            }
            std::thread::yield_now();
        }

        select_biased! {
            recv(self.worker_done) -> _ => Err(TryRecvError::Empty),
            recv(items) -> item => item.map_err(TryRecvError::from),
        }
    }

    /// Advances the scheduled requests by one step, and returns whether anything happened.
    fn advance_workers(&mut self) -> Result<bool, RunError> {
        if self.applier.is_idle() {
            return Ok(false);
        }
        let has_advanced =
            self.workers
                .advance(&mut self.applier, &mut self.replies, &mut self.recorder)?;
        if !has_advanced {
            return Ok(false);
        }

        self.has_unflushed_work = true;
        let now = self.clock.now();
        self.recorder.end_lap(&mut self.applier, now, &mut None);
        if now >= self.last_flush + SLICE {
            self.flush()?;
        }
        Ok(true)
    }

    /// Executes the first job, or part of it if it's a bundle. Returns `false` if the node is
    /// stopping.
    fn execute_next(&mut self, jobs: &mut VecDeque<Job>) -> Result<bool, RunError> {
        let work = &jobs[0].work;
        let slice = self.applier.slice(work);
        if !self.has_unflushed_work && slice > SLICE {
            // Restart the slice, or time spent asleep since the last flush would split the first
            // reply.
            self.last_flush = self.clock.now();
        }
        self.has_unflushed_work = true;

        let mut stage_times = None;
        match work {
            Work::Snapshot(wanted) => {
                save_snapshot(&self.applier, wanted, &self.snapshot_store);
                jobs.pop_front();
            }
            &Work::Install(info) => {
                jobs.pop_front();
                // The channel closes without a snapshot if the node is stopping or the store has
                // failed. The snapshot thread reports the failure.
                let Ok(opened) = self.snapshot_store.open(info).recv() else {
                    return Ok(false);
                };
                if !self.snapshot_store.restore(opened, &mut self.applier)? {
                    return Ok(false);
                }
            }
            _ => match execute_first(
                &mut self.applier,
                jobs,
                self.clock,
                self.last_flush,
                &mut self.replies,
                &mut self.recorder,
            ) {
                Ok(times) => stage_times = times,
                Err(panic) => self.on_panic.handle(panic)?,
            },
        }

        let now = self.clock.now();
        self.recorder
            .end_lap(&mut self.applier, now, &mut stage_times);
        self.recorder.record_executed(now, stage_times);

        let can_delay_flush = self.applier.has_pipeline()
            && self.replies.is_empty()
            && !self.applier.has_waiting_replies();
        let interval = if can_delay_flush {
            PUBLISH_DELAY_MAX
        } else {
            slice
        };
        if now >= self.last_flush + interval {
            self.flush()?;
        }
        Ok(true)
    }

    /// Sends the replies, and only then publishes the applied index.
    fn flush(&mut self) -> Result<(), RunError> {
        self.last_flush = self.clock.now();
        if !self.has_unflushed_work {
            return Ok(());
        }
        self.has_unflushed_work = false;

        self.snapshot_store
            .check_tables()
            .map_err(StopReason::from)?;
        self.local.deliver_replies(&mut self.applier);

        let batch = &mut self.replies;
        self.applier
            .flush(&mut |to, packet| batch.push(REQUESTS, to, packet));
        if !self.replies.is_empty() {
            self.replies.stamp(self.last_flush, self.load);
            self.reply_sender
                .transmit(&mut self.replies)
                .map_err(RunError::Sockets)?;
        }

        let now = self.clock.now();
        self.recorder.record_replies_sent(now);
        self.recorder.start_lap(now);
        self.publish_progress(now);
        Ok(())
    }

    /// Makes the applier's progress available to the network thread, and wakes that thread only if
    /// the progress is urgent or awaited.
    fn publish_progress(&mut self, now: Instant) {
        let mut progress = ApplyProgress::take_from(&mut self.applier, now);
        let previous_report = std::mem::replace(&mut self.published_report, progress.apply_report);
        let previous_halt = std::mem::replace(&mut self.published_halt, progress.halt);
        let mut is_urgent = progress.digest.is_some()
            || progress.halt != previous_halt
            || progress.apply_report.is_urgent_after(&previous_report);
        is_urgent |= progress
            .reads
            .as_ref()
            .is_some_and(ExecutedReads::is_urgent);

        let mut slot = self
            .shared
            .progress
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        if let Some(pending) = slot.take() {
            progress.merge_earlier(pending.progress);
            is_urgent |= pending.is_urgent;
        }
        *slot = Some(PendingProgress {
            progress,
            is_urgent,
        });
        drop(slot);

        if is_urgent {
            self.wake_network_thread();
        } else if self.shared.network.signal_progress() {
            self.waker.wake();
        }
    }

    fn wake_network_thread(&self) {
        if self.shared.network.wake() {
            self.waker.wake();
        }
    }
}
