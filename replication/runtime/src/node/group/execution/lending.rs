//! Lends the executor to the network thread for one run at a time.
//!
//! If a run is slow, another thread takes over the network and finds the executor away. It then
//! queues the work that arrives, until the executor is sent back. See
//! docs/internals/architecture/runtime.md#threads.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender, bounded};
use hovercraft_core::id::NodeId;
use r2p2::Instant;
use r2p2::wire::Mark;
use r2p2_udp::{TransmitBatch, Waker};

use super::inline::Inline;
use super::{ApplyProgress, Backlog, Execution, ExecutionSetup, Job, Report};
use crate::node::RunError;
use crate::node::group::watchdog::STOP_PATIENCE;

pub(in crate::node::group) struct Lending {
    /// `None` while it is lent.
    executor: Option<Box<Executor>>,
    /// The work that arrives while the executor is lent.
    arrivals: Backlog,
    sent_back: Receiver<Box<Executor>>,
    /// Wakeups had no effect while the executor was away, so it must look for results once more.
    has_returned: bool,
    is_report_requested: bool,
}

/// Everything that a run of the service needs, so that the rest of the node can go on without it.
pub(in crate::node) struct Executor {
    inline: Inline,
    replies: TransmitBatch,
    /// A report calls the service, so it too is made in a run.
    is_report_requested: bool,
    report: Option<Report>,
    failure: Option<RunError>,
    node: NodeId,
    home: Sender<Box<Self>>,
    waker: Waker,
}

impl Executor {
    pub(in crate::node) fn run(&mut self) {
        // Another thread may own the node by now, so a panic can't end it by unwinding.
        let run = AssertUnwindSafe(|| {
            self.inline.run(&mut self.replies)?;
            if self.can_report() {
                self.report = self.inline.report();
                self.is_report_requested = false;
            }
            Ok(())
        });
        match catch_unwind(run) {
            Ok(Ok(())) => {}
            Ok(Err(error)) => self.failure = Some(error),
            Err(_) => {
                self.failure = Some(RunError::Panicked {
                    node: self.node,
                    thread: "network",
                });
            }
        }
    }

    fn can_report(&self) -> bool {
        self.is_report_requested && self.inline.is_ready()
    }

    /// Returns to the node after another thread has taken over the network.
    pub(in crate::node) fn send_back(self: Box<Self>) {
        let home = self.home.clone();
        let waker = self.waker.clone();
        // There is only one executor, so the channel isn't full.
        _ = home.send(self);
        waker.wake();
    }
}

impl Lending {
    pub(in crate::node::group) fn new(setup: ExecutionSetup) -> Self {
        let (home, sent_back) = bounded(1);
        Self {
            executor: Some(Box::new(Executor {
                replies: TransmitBatch::new(),
                is_report_requested: false,
                report: None,
                failure: None,
                node: setup.node,
                home,
                waker: setup.waker.clone(),
                inline: Inline::new(setup),
            })),
            arrivals: Backlog::default(),
            sent_back,
            has_returned: false,
            is_report_requested: false,
        }
    }
}

impl Execution for Lending {
    fn push(&mut self, job: Job) {
        match &mut self.executor {
            Some(executor) => executor.inline.push(job),
            None => self.arrivals.push(job),
        }
    }

    fn advance(&mut self, _: Mark) -> Result<Option<Box<Executor>>, RunError> {
        let Some(executor) = &mut self.executor else {
            return Ok(None);
        };
        self.has_returned = false;
        executor.is_report_requested |= std::mem::take(&mut self.is_report_requested);
        if !executor.inline.collect(&mut executor.replies)? && !executor.can_report() {
            return Ok(None);
        }
        self.arrivals.continue_from(executor.inline.backlog());
        Ok(self.executor.take())
    }

    fn lends_executor(&self) -> bool {
        true
    }

    fn take_back(
        &mut self,
        executor: Option<Box<Executor>>,
        replies: &mut TransmitBatch,
    ) -> Result<bool, RunError> {
        if self.executor.is_some() {
            return Ok(false);
        }
        self.has_returned = executor.is_none();
        let Some(executor) = executor.or_else(|| self.sent_back.try_recv().ok()) else {
            return Ok(false);
        };

        let executor = self.executor.insert(executor);
        if let Some(error) = executor.failure.take() {
            return Err(error);
        }
        executor.inline.append(&mut self.arrivals);
        for reply in executor.replies.drain() {
            replies.push(reply.socket, reply.to, reply.packet);
        }
        Ok(true)
    }

    fn on_replies_sent(&mut self, now: Instant) {
        if let Some(executor) = &mut self.executor {
            executor.inline.on_replies_sent(now);
        }
    }

    fn take_progress(&mut self) -> Option<ApplyProgress> {
        self.executor.as_mut()?.inline.take_progress()
    }

    fn has_work(&self) -> bool {
        self.executor.as_ref().is_some_and(|executor| {
            self.has_returned || self.is_report_requested || executor.inline.has_work()
        })
    }

    fn may_sleep(&self, _: &dyn Fn() -> bool) -> bool {
        true
    }

    fn resume(&self) {}

    fn request_report(&mut self) {
        self.is_report_requested = true;
    }

    fn take_report(&mut self) -> Option<Report> {
        self.executor.as_mut()?.report.take()
    }

    fn counters(&self) -> Vec<(String, u64)> {
        match &self.executor {
            Some(executor) => executor.inline.backlog().counters(),
            None => self.arrivals.counters(),
        }
    }

    fn finish(&mut self, patience: Duration) -> Result<bool, RunError> {
        if self.executor.is_none() {
            // The channel is of no use afterwards. Dropping it also frees an executor that is late.
            let sent_back = std::mem::replace(&mut self.sent_back, bounded(0).1);
            self.executor = sent_back.recv_timeout(patience).ok();
        }
        match &mut self.executor {
            Some(executor) => executor.failure.take().map_or(Ok(true), Err),
            None => Ok(false),
        }
    }
}

impl Drop for Lending {
    fn drop(&mut self) {
        _ = self.finish(STOP_PATIENCE);
    }
}
