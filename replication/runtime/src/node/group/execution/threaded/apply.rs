//! The apply thread. It executes work, sends the replies itself and then publishes its progress.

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
use crate::node::group::execution::workers::{Workers, polling};
use crate::node::group::execution::{
    Job, OnPanic, Progress, Report, Setup, execute_first, save_snapshot, split_first,
};
use crate::node::group::snapshot_store::SnapshotStoreHandle;
use crate::node::handoff::{Returner, WakeFlag};
use crate::node::local::LocalReplica;
use crate::node::process::{REQUESTS, ReplySender};

/// Number of operations and other work items at which a batch for the apply thread is full. That
/// thread prefetches the keys for one batch at a time.
pub(super) const BATCH_MAX: usize = 64;

/// Maximum time for which the apply thread delays reporting a new applied index, if no reply is
/// pending. It delays because a report may wake the network thread. The delay applies only to a
/// service that pipelines its operations to another process.
const PUBLISH_AFTER: Duration = Duration::from_millis(5);
/// Number of times that the thread yields before it sleeps. Under load, that saves most wake-ups.
const YIELDS: usize = 6;

/// A message from the network thread to the apply thread.
pub(super) enum Item {
    /// A batch of jobs to execute, and the congestion signal to put into their replies.
    Work(Vec<Job>, Mark),
    /// Asks the apply thread for its part of a status report.
    Report,
}

/// State that the network thread and the apply thread share.
pub(super) struct Shared {
    /// The apply thread's progress report that the network thread has not taken yet, and whether
    /// the report is urgent. The network thread uses only `try_lock`, so it never waits. If locking
    /// fails, the apply thread notifies the network thread again after releasing the lock.
    pub(super) progress: Mutex<Option<(Progress, bool)>>,
    /// Whether the network thread sleeps.
    pub(super) network: WakeFlag,
    /// Asks the apply thread to stop.
    pub(super) stop: AtomicBool,
    /// Set when the apply thread ends for any reason.
    pub(super) ended: AtomicBool,
}

impl Shared {
    pub(super) fn new() -> Self {
        let (progress, stop, ended) = Default::default();
        Self {
            progress,
            network: WakeFlag::new(),
            stop,
            ended,
        }
    }
}

/// Reports the end of the apply thread, whether it returns or panics.
struct EndGuard {
    shared: Arc<Shared>,
    waker: Waker,
}

impl Drop for EndGuard {
    fn drop(&mut self) {
        self.shared.ended.store(true, Ordering::Release);
        self.waker.wake();
    }
}

/// State of the apply thread.
pub(super) struct ApplyThread {
    applier: Applier,
    snapshot_store: SnapshotStoreHandle,
    local: LocalReplica,
    answers: ReplySender,
    clock: Clock,
    waker: Waker,
    shared: Arc<Shared>,
    on_panic: OnPanic,
    recorder: Recorder,
    workers: Workers,
    /// Gets a message when a worker has finished a job.
    bell: Receiver<()>,
    batch: TransmitBatch,
    last_flush: Instant,
    /// Whether work was executed since the thread last sent its replies and published its progress.
    is_unflushed: bool,
    /// The status that this thread has last published to the network thread. It consists of the
    /// applier's report and, if the service has panicked, the log entry that caused the panic.
    published: (ApplyReport, Option<Halt>),
    load: Mark,
}

impl ApplyThread {
    pub(super) fn new(
        Setup {
            applier,
            snapshot_store,
            local,
            clock,
            waker,
            node,
            on_panic,
            recorder,
        }: Setup,
        answers: ReplySender,
        shared: Arc<Shared>,
    ) -> Self {
        let batch = TransmitBatch::new();
        let last_flush = clock.now();
        let (ring, bell) = bounded(1);
        Self {
            workers: Workers::new(
                (node, on_panic),
                clock,
                applier.workers(),
                Arc::new(move || _ = ring.try_send(())),
            ),
            bell,
            applier,
            snapshot_store,
            local,
            answers,
            clock,
            waker,
            shared,
            on_panic,
            recorder,
            batch,
            last_flush,
            is_unflushed: false,
            published: Default::default(),
            load: Mark::NONE,
        }
    }

    /// Executes work until it is told to stop.
    pub(super) fn run(
        mut self,
        items: &Receiver<Item>,
        reports: &Sender<Report>,
        mut returner: Returner<Vec<Job>>,
    ) -> Result<(), RunError> {
        let _guard = EndGuard {
            shared: Arc::clone(&self.shared),
            waker: self.waker.clone(),
        };
        let mut taken = None;
        loop {
            let mut next = taken.take().map_or_else(|| items.try_recv(), Ok);
            if matches!(next, Err(TryRecvError::Empty)) {
                self.flush()?;
                next = self.wait(items);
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
                    // Only the keys of one batch are read from the disk at once.
                    while self.applier.is_cold() && batch.len() < BATCH_MAX {
                        taken = items.try_recv().ok();
                        let is_work = |item: &mut Item| matches!(item, Item::Work(..));
                        let Some(Item::Work(mut more, load)) = taken.take_if(is_work) else {
                            break;
                        };
                        self.load = load;
                        batch.extend(more.drain(..));
                        let _ = returner.give(more);
                    }
                    if !self.execute_batch(&mut batch)? {
                        return Ok(());
                    }
                    // If the ring has no room, the buffer is dropped.
                    let _ = returner.give(batch.into());
                }
                Item::Report => {
                    self.flush()?;
                    let mut report = Report::of(&self.applier, &self.recorder);
                    report.counters.extend(self.answers.counters());
                    // The channel has room, because the network thread requests the next report
                    // only after it has taken the last one.
                    let _ = reports.try_send(report);
                    self.wake();
                }
            }
        }
    }

    /// Executes all work of a batch, or schedules it for the worker threads. Returns `false` if the
    /// node is stopping.
    fn execute_batch(&mut self, batch: &mut VecDeque<Job>) -> Result<bool, RunError> {
        self.applier.prefetch(batch.iter().map(|(work, _)| work));
        while !batch.is_empty() {
            if self.shared.stop.load(Ordering::Relaxed) {
                return Ok(false);
            }
            let works = batch.iter().map(|(work, _)| work);
            self.applier.look_ahead(works.clone());
            match self.applier.route(works) {
                Route::Now => {
                    if !self.execute(batch)? {
                        return Ok(false);
                    }
                }
                Route::Schedule(plan) => {
                    self.workers.schedule_first(&mut self.applier, batch, plan)
                }
                Route::Split => split_first(batch),
                Route::Wait => {
                    if !self.advance_workers()? {
                        self.flush()?;
                        _ = self.wait(&crossbeam_channel::never());
                    }
                }
            }
        }
        while self.advance_workers()? {}
        Ok(true)
    }

    /// Waits for the next item from the network thread. Returns the error `Empty` if the wait ended
    /// without an item, because a worker thread may have finished a job.
    fn wait(&self, items: &Receiver<Item>) -> Result<Item, TryRecvError> {
        let is_quiet = || self.bell.is_empty() && items.is_empty();
        if !self.applier.is_idle() {
            let mut may_poll = polling(self.clock, self.applier.workers());
            while is_quiet() && may_poll() {}
        }
        // A service with a pipeline has a process of its own, which needs the core.
        let yields = if self.applier.has_pipeline() {
            0
        } else {
            YIELDS
        };
        (0..yields)
            .take_while(|_| is_quiet())
            .for_each(|_| std::thread::yield_now());
        select_biased! {
            recv(self.bell) -> _ => Err(TryRecvError::Empty),
            recv(items) -> item => item.map_err(TryRecvError::from),
        }
    }

    /// Advances the requests that are scheduled for worker threads by one step. Returns whether any
    /// progress was made.
    fn advance_workers(&mut self) -> Result<bool, RunError> {
        if self.applier.is_idle()
            || !self
                .workers
                .advance(&mut self.applier, &mut self.batch, &mut self.recorder)?
        {
            return Ok(false);
        }
        self.is_unflushed = true;
        if self.clock.now() >= self.last_flush + SLICE {
            self.flush()?;
        }
        Ok(true)
    }

    /// Executes the first of `jobs`. If it has several operations and is interrupted, the remaining
    /// ones stay at the front. Returns `false` if the thread must end because the node is stopping.
    fn execute(&mut self, jobs: &mut VecDeque<Job>) -> Result<bool, RunError> {
        let (work, _) = &jobs[0];
        let slice = self.applier.slice(work);
        if !self.is_unflushed && slice > SLICE {
            // The thread may have slept since its last flush, which must not split the first reply.
            self.last_flush = self.clock.now();
        }
        self.is_unflushed = true;

        let mut stage_times = None;
        match work {
            Work::Snapshot(wanted) => {
                save_snapshot(&self.applier, wanted, &self.snapshot_store);
                jobs.pop_front();
            }
            &Work::Install(info) => {
                jobs.pop_front();
                // The channel stays empty if the snapshot store has failed, which it reports
                // itself, or if the node stops.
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
                (self.clock, self.last_flush),
                &mut self.batch,
            ) {
                Ok(times) => stage_times = times,
                Err(panic) => self.on_panic.handle(panic)?,
            },
        }

        let now = self.clock.now();
        self.recorder.executed(now, stage_times);
        let is_lazy = self.applier.has_pipeline()
            && self.batch.is_empty()
            && !self.applier.has_waiting_replies();
        if now >= self.last_flush + if is_lazy { PUBLISH_AFTER } else { slice } {
            self.flush()?;
        }
        Ok(true)
    }

    /// Sends the replies and then publishes the applied index.
    fn flush(&mut self) -> Result<(), RunError> {
        self.last_flush = self.clock.now();
        if !self.is_unflushed {
            return Ok(());
        }
        self.is_unflushed = false;
        self.snapshot_store
            .check_tables()
            .map_err(StopReason::from)?;
        self.local.deliver_replies(&mut self.applier);
        let batch = &mut self.batch;
        self.applier
            .flush(&mut |to, packet| batch.push(REQUESTS, to, packet));
        if !self.batch.is_empty() {
            self.batch.stamp(self.last_flush, self.load);
            self.answers
                .transmit(&mut self.batch)
                .map_err(RunError::Sockets)?;
        }
        let now = self.clock.now();
        self.recorder.answered(now);
        self.publish(now);
        Ok(())
    }

    /// Shares the apply thread's progress, such as the applied index, with the network thread.
    /// Wakes the network thread if the update is urgent or that thread waits for progress.
    fn publish(&mut self, now: Instant) {
        let mut new = Progress::of(&mut self.applier, now);
        let (apply_report, halt) =
            std::mem::replace(&mut self.published, (new.apply_report, new.halt));
        let mut is_urgent = new.digest.is_some()
            || new.halt != halt
            || new.apply_report.is_urgent_after(&apply_report);
        is_urgent |= new.reads.as_ref().is_some_and(ExecutedReads::is_urgent);
        let mut slot = self
            .shared
            .progress
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        if let Some((old, was_urgent)) = slot.take() {
            new.absorb(old);
            is_urgent |= was_urgent;
        }
        *slot = Some((new, is_urgent));
        drop(slot);
        if is_urgent {
            self.wake();
        } else if self.shared.network.note_progress() {
            self.waker.wake();
        }
    }

    fn wake(&self) {
        if self.shared.network.wake() {
            self.waker.wake();
        }
    }
}
