//! Executes requests on a separate apply thread.

mod apply;
mod deferral;
#[cfg(all(test, not(loom)))]
mod tests;

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender, TrySendError, bounded};
use hovercraft_core::applier::Work;
use hovercraft_core::id::NodeId;
use r2p2::wire::Mark;
use r2p2_udp::Clock;

use self::apply::{ApplyThread, BATCH_MAX, Item, Shared};
use self::deferral::Deferral;
use super::{ApplyProgress, Backlog, Execution, ExecutionSetup, Executor, Job, Report};
use crate::node::error::RunError;
use crate::node::group::watchdog::{STOP_PATIENCE, wait_until};
use crate::node::handoff::{ReturnReceiver, return_ring};
use crate::node::process::ReplySender;

/// Channel capacity, in batches. Any more work stays in the backlog.
const BATCHES_MAX: usize = 64;

pub(in crate::node::group) struct Threaded {
    backlog: Backlog,
    /// The last send found the channel full, so the apply thread must wake us when it progresses.
    is_channel_full: bool,
    /// `None` unless the service pipelines operations to another process.
    deferral: Option<Deferral>,
    clock: Clock,
    report_request: ReportRequest,
    to_apply: Option<Sender<Item>>,
    reports: Receiver<Report>,
    returns: ReturnReceiver<Vec<Job>>,
    shared: Arc<Shared>,
    replies: ReplySender,
    node: NodeId,
    thread: Option<JoinHandle<Result<(), RunError>>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ReportRequest {
    None,
    Pending,
    Sent,
}

impl Threaded {
    pub(in crate::node::group) fn spawn(
        setup: ExecutionSetup,
        replies: ReplySender,
    ) -> io::Result<Self> {
        let ExecutionSetup {
            ref applier,
            clock,
            node,
            ..
        } = setup;

        let (to_apply, work) = bounded(BATCHES_MAX);
        // Only one report is requested at a time.
        let (to_network, reports) = bounded(1);
        // A full channel, plus one batch being filled and one being executed.
        let (returner, returns) = return_ring(BATCHES_MAX + 2);
        let shared = Arc::new(Shared::new());

        let has_pipeline = applier.has_pipeline();
        let apply = ApplyThread::new(setup, replies.clone(), Arc::clone(&shared));
        let thread = crate::node::service_thread(format!("{node}-apply"))
            .spawn(move || apply.run(&work, &to_network, returner))?;

        let deferral = has_pipeline.then(|| Deferral::new(clock.now()));
        Ok(Self {
            backlog: Backlog::default(),
            is_channel_full: false,
            deferral,
            clock,
            report_request: ReportRequest::None,
            to_apply: Some(to_apply),
            reports,
            returns,
            shared,
            replies,
            node,
            thread: Some(thread),
        })
    }

    fn try_send(&mut self, item: Item) -> Result<(), Item> {
        // A disconnected channel means that the thread has exited, which `advance` reports.
        let Some(to_apply) = &self.to_apply else {
            return Err(item);
        };
        to_apply.try_send(item).map_err(|error| match error {
            TrySendError::Full(item) | TrySendError::Disconnected(item) => item,
        })
    }

    fn join(&mut self) -> Result<(), RunError> {
        let Some(thread) = self.thread.take() else {
            return Ok(());
        };
        thread.join().unwrap_or(Err(RunError::Panicked {
            node: self.node,
            thread: "apply",
        }))
    }
}

impl Execution for Threaded {
    fn push(&mut self, job: Job) {
        if let Some(deferral) = &mut self.deferral {
            deferral.add(&job.work, self.node);
        }
        self.backlog.push(job);
    }

    /// Sends the backlog to the apply thread in batches, until the channel is full.
    fn advance(&mut self, load: Mark) -> Result<Option<Box<Executor>>, RunError> {
        if self.report_request == ReportRequest::Pending
            && self.try_send(Item::ReportRequest).is_ok()
        {
            self.report_request = ReportRequest::Sent;
        }

        self.is_channel_full = false;
        while self.has_work() {
            let mut batch = self.returns.take().unwrap_or_default();
            let mut operations = 0;
            while operations < BATCH_MAX
                && let Some(job) = self.backlog.jobs.pop()
            {
                operations += match &job.work {
                    Work::Apply(entry) => entry.count().into(),
                    _ => 1,
                };
                batch.push(job);
            }

            if let Err(item) = self.try_send(Item::Work(batch, load)) {
                if let Item::Work(batch, _) = item {
                    for job in batch.into_iter().rev() {
                        self.backlog.jobs.put_back(job);
                    }
                }
                self.is_channel_full = true;
                break;
            }
            if let Some(deferral) = &mut self.deferral
                && self.backlog.jobs.is_empty()
            {
                *deferral = Deferral::new(self.clock.now());
            }
        }

        if self.shared.has_exited.load(Ordering::Acquire) {
            self.join()?;
        }
        Ok(None)
    }

    fn take_progress(&mut self) -> Option<ApplyProgress> {
        let pending = self.shared.progress.try_lock().ok()?.take()?;
        Some(pending.progress)
    }

    fn has_work(&self) -> bool {
        if self.is_channel_full || self.backlog.jobs.is_empty() {
            return false;
        }
        self.deferral
            .as_ref()
            .is_none_or(|deferral| !deferral.should_hold(self.clock.now()))
    }

    fn may_sleep(&self, awaits_progress: &dyn Fn() -> bool) -> bool {
        self.shared
            .network
            .prepare_sleep(self.is_channel_full || awaits_progress())
    }

    fn resume(&self) {
        self.shared.network.awake();
    }

    fn request_report(&mut self) {
        if self.report_request == ReportRequest::None {
            self.report_request = ReportRequest::Pending;
        }
    }

    fn take_report(&mut self) -> Option<Report> {
        let report = self.reports.try_recv().ok()?;
        self.report_request = ReportRequest::None;
        Some(report)
    }

    fn counters(&self) -> Vec<(String, u64)> {
        self.backlog.counters()
    }

    /// The apply thread stops after its current entry or at its next pause.
    fn finish(&mut self, patience: Duration) -> Result<bool, RunError> {
        self.shared.stop.store(true, Ordering::Relaxed);
        self.to_apply = None;
        // Freeing a large state takes time too, but it ends.
        let has_exited = || self.thread.is_none() || self.shared.has_exited.load(Ordering::Acquire);
        if wait_until(self.clock, patience, has_exited) {
            return self.join().map(|()| true);
        }
        self.thread = None;
        self.replies.close();
        Ok(false)
    }
}

impl Drop for Threaded {
    /// Joins the thread if the network thread panicked or never started, and so skipped `finish`.
    fn drop(&mut self) {
        let _ = self.finish(STOP_PATIENCE);
    }
}
