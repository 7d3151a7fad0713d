//! The apply thread, which executes work, sends the replies and then publishes its progress.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender, TryRecvError, bounded, select_biased};
use hovercraft_core::applier::{
    Applier, ApplyReport, ExecutedReads, Halt, Overlap, SLICE, WorkQueue,
};
use hovercraft_core::node::StopReason;
use r2p2::Instant;
use r2p2::wire::Mark;
use r2p2_udp::{TransmitBatch, Waker};

use crate::metrics::telemetry::StageTimes;
use crate::node::error::RunError;
use crate::node::group::execution::runner::{Outcome, Runner};
use crate::node::group::execution::workers::{Workers, poll_budget};
use crate::node::group::execution::{ApplyProgress, ExecutionSetup, Job, Report};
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

    /// Appends the next item to `jobs` if it is work, and returns its congestion mark.
    fn extend(&mut self, jobs: &mut WorkQueue<StageTimes>) -> Option<Mark> {
        match self.try_take().ok()? {
            Item::Work(batch, load) => {
                let _ = self.returner.give(jobs.append(batch));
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
    jobs: WorkQueue<StageTimes>,
    runner: Runner,
    local: LocalReplica,
    reply_sender: ReplySender,
    waker: Waker,
    shared: Arc<Shared>,
    worker_done: Receiver<()>,
    replies: TransmitBatch,
    last_flush: Instant,
    /// The end of the last flush, wait or restore.
    busy_since: Instant,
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
        let wake = Arc::new(move || _ = worker_done_sender.try_send(()));

        Self {
            runner: Runner {
                clock,
                on_panic,
                recorder,
                workers: Workers::new(node, clock, applier.workers(), wake),
                snapshot_store,
            },
            worker_done,
            applier,
            jobs: WorkQueue::new(Overlap::Full),
            local,
            reply_sender: replies,
            waker,
            shared,
            busy_since: last_flush,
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
            match next {
                Ok(Item::Work(batch, load)) => {
                    self.load = load;
                    let _ = inbox.returner.give(self.jobs.append(batch));
                }
                Ok(Item::ReportRequest) => {
                    self.flush()?;
                    let mut report = Report::collect(&self.applier, &self.runner.recorder);
                    report.counters.extend(self.reply_sender.counters());
                    // Can't be full, since only one report is requested at a time.
                    let _ = reports.try_send(report);
                    self.wake_network_thread();
                }
                // A worker has finished.
                Err(TryRecvError::Empty) => {}
                Err(TryRecvError::Disconnected) => return Ok(()),
            }

            if !self.execute(&mut inbox)? {
                return Ok(());
            }
        }
    }

    /// Runs until every job has been executed or scheduled, and only the workers can make progress.
    /// Returns `false` if the node is stopping.
    fn execute(&mut self, inbox: &mut Inbox<'_>) -> Result<bool, RunError> {
        let clock = self.runner.clock;
        let mut slice_started_at = None;
        while !self.shared.stop.load(Ordering::Relaxed) {
            if !self.jobs.is_empty() {
                if self.applier.is_cold() {
                    self.top_up(inbox);
                }
                if slice_started_at != Some(self.last_flush) {
                    slice_started_at = Some(self.last_flush);
                    self.jobs.start_slice(&mut self.applier);
                    // This also follows every wait, which must not count as execution time.
                    self.runner.recorder.start_lap(clock.now());
                }
            }

            let slice_start = |slice| {
                if !self.has_unflushed_work && slice > SLICE {
                    // Restart the slice, or time spent asleep since the last flush would split the
                    // first reply.
                    self.last_flush = clock.now();
                }
                self.last_flush
            };
            let (jobs, replies) = (&mut self.jobs, &mut self.replies);
            let outcome = self
                .runner
                .step(&mut self.applier, jobs, replies, slice_start)?;
            let (now, interval) = match outcome {
                Outcome::Executed { now, .. } if self.can_delay_flush() => (now, PUBLISH_DELAY_MAX),
                Outcome::Executed { now, slice } => (now, slice),
                Outcome::Advanced(now) => (now, SLICE),
                Outcome::Queued => continue,
                Outcome::Install(info) => {
                    // The channel closes without a snapshot if the node is stopping or the store
                    // has failed. The snapshot thread reports the failure.
                    let store = &self.runner.snapshot_store;
                    let Ok(opened) = store.open(info).recv() else {
                        break;
                    };
                    if !store.restore(opened, &mut self.applier)? {
                        break;
                    }
                    self.busy_since = clock.now();
                    (self.busy_since, Duration::ZERO)
                }
                Outcome::Idle if self.jobs.is_empty() => return Ok(true),
                Outcome::Idle => {
                    self.flush()?;
                    _ = self.wait_for_item(&crossbeam_channel::never());
                    continue;
                }
            };

            self.has_unflushed_work = true;
            if now >= self.last_flush + interval {
                self.flush()?;
            }
        }
        Ok(false)
    }

    /// Adds the work that has arrived since the batch began, so that it is prefetched. Otherwise
    /// the disk's queue would run empty at the end of every batch.
    fn top_up(&mut self, inbox: &mut Inbox<'_>) {
        // The batch may now go on indefinitely, so workers can't wait for its end.
        self.has_unflushed_work |= self.runner.collect(&mut self.applier, &mut self.replies);
        while self.jobs.len() < BATCH_MAX
            && let Some(load) = inbox.extend(&mut self.jobs)
        {
            self.load = load;
        }
    }

    fn can_delay_flush(&self) -> bool {
        self.applier.has_pipeline()
            && self.replies.is_empty()
            && !self.applier.has_waiting_replies()
    }

    /// Waits for the next item by polling, yielding and finally blocking. Returns `Empty` if a
    /// worker finishes first.
    fn wait_for_item(&mut self, items: &Receiver<Item>) -> Result<Item, TryRecvError> {
        let has_no_input = || self.worker_done.is_empty() && items.is_empty();
        if !self.applier.is_idle() {
            let mut may_poll = poll_budget(self.runner.clock, self.applier.workers());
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

        let item = select_biased! {
            recv(self.worker_done) -> _ => Err(TryRecvError::Empty),
            recv(items) -> item => item.map_err(TryRecvError::from),
        };
        self.busy_since = self.runner.clock.now();
        item
    }

    /// Sends the replies, and only then publishes the applied index.
    fn flush(&mut self) -> Result<(), RunError> {
        self.last_flush = self.runner.clock.now();
        if !self.has_unflushed_work {
            return Ok(());
        }
        self.has_unflushed_work = false;
        self.applier
            .record_busy_time(self.last_flush.since(self.busy_since));

        self.runner
            .snapshot_store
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

        let now = self.runner.clock.now();
        self.runner.recorder.record_replies_sent(now);
        self.runner.recorder.start_lap(now);
        self.busy_since = now;
        self.publish_progress(now);
        Ok(())
    }

    /// Makes the applier's progress available to the network thread, and wakes that thread only if
    /// the progress is urgent or awaited.
    fn publish_progress(&mut self, now: Instant) {
        let mut progress = ApplyProgress::take_from(&mut self.applier, now);
        let previous_report = std::mem::replace(&mut self.published_report, progress.apply_report);
        let halt = progress.halt.as_deref().copied();
        let previous_halt = std::mem::replace(&mut self.published_halt, halt);
        let mut is_urgent = progress.digest.is_some()
            || halt != previous_halt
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
