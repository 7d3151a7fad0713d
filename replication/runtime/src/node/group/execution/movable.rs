//! Executes requests on the network thread, unless the node expects a slow read.
//!
//! In that case the whole executor moves to another thread for one run at a time, so that the node
//! keeps sending heartbeats and can tell the client that its read is in progress. See
//! docs/internals/protocol/slow-reads.md#leaving-the-network-thread.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::thread::JoinHandle;
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender, bounded};
use hovercraft_core::id::NodeId;
use hovercraft_platform::thread::own_cpu_wait;
use r2p2::Instant;
use r2p2::wire::Mark;
use r2p2_udp::{Clock, TransmitBatch, Waker};

use super::inline::Inline;
use super::{ApplyProgress, Backlog, Execution, ExecutionSetup, Job, Report};
use crate::node::RunError;

const CPU_WAIT_INTERVAL: Duration = Duration::from_millis(100);

pub(in crate::node::group) struct Movable {
    place: Place,
    /// Started on first use.
    thread: Option<ApplyThread>,
    can_spawn: bool,
    /// While a slow read is expected, the number of jobs that were pushed after it.
    jobs_after_slow_read: Option<usize>,
    /// Wakeups had no effect while the executor was away, so it must look for results once more.
    has_returned: bool,
    has_blocked: bool,
    is_report_requested: bool,
    /// The network thread's total wait for a CPU, as of a recent run.
    cpu_wait: Duration,
    next_cpu_wait_at: Instant,
    clock: Clock,
    waker: Waker,
    node: NodeId,
}

enum Place {
    Here(Box<Inline>),
    /// Holds the work that arrives in the meantime.
    Away(Backlog),
}

struct Run {
    inline: Box<Inline>,
    replies: TransmitBatch,
}

struct ApplyThread {
    runs: Sender<Run>,
    results: Receiver<Result<Run, RunError>>,
    handle: JoinHandle<()>,
}

impl ApplyThread {
    fn spawn(node: NodeId, clock: Clock, waker: Waker) -> io::Result<Self> {
        let (runs, pending) = bounded::<Run>(1);
        let (finished, results) = bounded(1);
        let work = move || {
            for mut run in pending {
                let execute = || run.inline.run(clock.now(), &mut run.replies);
                let result =
                    catch_unwind(AssertUnwindSafe(execute)).unwrap_or(Err(RunError::Panicked {
                        node,
                        thread: "apply",
                    }));
                // A slow request on this thread hasn't blocked the network.
                run.inline.take_overrun();
                _ = finished.send(result.map(|()| run));
                waker.wake();
            }
        };

        let handle = crate::node::service_thread(format!("{node}-apply")).spawn(work)?;
        Ok(Self {
            runs,
            results,
            handle,
        })
    }
}

impl Movable {
    pub(in crate::node::group) fn new(setup: ExecutionSetup) -> Self {
        Self {
            thread: None,
            can_spawn: true,
            jobs_after_slow_read: None,
            has_returned: false,
            has_blocked: false,
            is_report_requested: false,
            cpu_wait: Duration::ZERO,
            next_cpu_wait_at: Instant::ZERO,
            clock: setup.clock,
            waker: setup.waker.clone(),
            node: setup.node,
            place: Place::Here(Box::new(Inline::new(setup))),
        }
    }

    /// Takes the executor back if its run has finished, and returns whether it has.
    fn take_back(&mut self, replies: &mut TransmitBatch) -> Result<bool, RunError> {
        let (Place::Away(backlog), Some(thread)) = (&mut self.place, &self.thread) else {
            return Ok(false);
        };
        let Ok(result) = thread.results.try_recv() else {
            return Ok(false);
        };

        let mut run = result?;
        for reply in run.replies.drain() {
            replies.push(reply.socket, reply.to, reply.packet);
        }
        run.inline.append(std::mem::take(backlog));
        self.place = Place::Here(run.inline);
        self.has_returned = true;
        Ok(true)
    }

    /// Starts a run on the apply thread, if there is anything to do.
    fn send_away(&mut self) -> Result<(), RunError> {
        let (Place::Here(inline), Some(thread)) = (&mut self.place, &self.thread) else {
            return Ok(());
        };
        let mut replies = TransmitBatch::new();
        if !inline.collect(&mut replies)? {
            return Ok(());
        }

        let away = Place::Away(inline.backlog().continuation());
        if let Place::Here(inline) = std::mem::replace(&mut self.place, away) {
            // The thread lives as long as this sender, and has no other run.
            _ = thread.runs.send(Run { inline, replies });
        }
        Ok(())
    }
}

impl Execution for Movable {
    fn push(&mut self, job: Job) {
        if let Some(jobs) = &mut self.jobs_after_slow_read {
            *jobs += 1;
        }
        match &mut self.place {
            Place::Here(inline) => inline.push(job),
            Place::Away(backlog) => backlog.push(job),
        }
    }

    fn advance(&mut self, replies: &mut TransmitBatch, _: Mark) -> Result<bool, RunError> {
        let Place::Here(inline) = &mut self.place else {
            return self.take_back(replies);
        };
        self.has_returned = false;
        if self
            .jobs_after_slow_read
            .is_some_and(|jobs| inline.has_work_before(jobs))
        {
            return self.send_away().map(|()| false);
        }
        self.jobs_after_slow_read = None;
        if !inline.collect(replies)? {
            return Ok(false);
        }

        let mut now = self.clock.now();
        if now >= self.next_cpu_wait_at {
            self.cpu_wait = own_cpu_wait().unwrap_or_default();
            now = self.clock.now();
            self.next_cpu_wait_at = now + CPU_WAIT_INTERVAL;
        }
        inline.run(now, replies)?;

        // On a busy machine, a short request looks slow if the thread was preempted in it.
        if let Some(overrun) = inline.take_overrun()
            && overrun + self.cpu_wait >= own_cpu_wait().unwrap_or_default()
            && self.can_spawn
        {
            self.has_blocked = true;
            tracing::info!(
                node = %self.node,
                took = ?self.clock.now().since(now),
                "the service blocked the network thread; it runs on its own thread from now on"
            );
        }
        Ok(true)
    }

    fn on_replies_sent(&mut self, now: Instant) {
        if let Place::Here(inline) = &mut self.place {
            inline.on_replies_sent(now);
        }
    }

    fn expect_slow_read(&mut self) {
        if self.thread.is_none() && self.can_spawn {
            match ApplyThread::spawn(self.node, self.clock, self.waker.clone()) {
                Ok(thread) => self.thread = Some(thread),
                Err(error) => {
                    self.can_spawn = false;
                    tracing::warn!(
                        node = %self.node,
                        %error,
                        "cannot start a thread for the service, so slow reads may cause \
                         elections; raise the limit on threads"
                    );
                }
            }
        }
        self.jobs_after_slow_read = self.thread.is_some().then_some(0);
    }

    fn take_blocking_request(&mut self) -> bool {
        std::mem::take(&mut self.has_blocked)
    }

    fn take_progress(&mut self) -> Option<ApplyProgress> {
        match &mut self.place {
            Place::Here(inline) => inline.take_progress(),
            Place::Away(_) => None,
        }
    }

    fn has_work(&self) -> bool {
        matches!(&self.place, Place::Here(inline) if self.has_returned || inline.has_work())
    }

    fn may_sleep(&self, _: &dyn Fn() -> bool) -> bool {
        true
    }

    fn resume(&self) {}

    fn request_report(&mut self) {
        self.is_report_requested = true;
    }

    fn take_report(&mut self) -> Option<Report> {
        let report = match &self.place {
            Place::Here(inline) if self.is_report_requested => inline.report()?,
            _ => return None,
        };
        self.is_report_requested = false;
        Some(report)
    }

    fn counters(&self) -> Vec<(String, u64)> {
        match &self.place {
            Place::Here(inline) => inline.backlog().counters(),
            Place::Away(backlog) => backlog.counters(),
        }
    }

    fn finish(&mut self) -> Result<(), RunError> {
        let Some(ApplyThread {
            runs,
            results,
            handle,
        }) = self.thread.take()
        else {
            return Ok(());
        };
        drop(runs);
        // The thread catches panics, and reports them as results.
        _ = handle.join();
        results.try_recv().map_or(Ok(()), |result| result.map(drop))
    }
}

impl Drop for Movable {
    fn drop(&mut self) {
        _ = self.finish();
    }
}
