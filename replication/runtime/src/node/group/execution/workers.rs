//! The threads that execute long requests. The applier decides which ones
//! (docs/internals/protocol/services.md#parallel-execution).

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::thread::{self, JoinHandle};

use hovercraft_core::applier::{Applier, Job, Plan, Step, Ticket, poll_time};
use hovercraft_core::id::NodeId;
use hovercraft_platform::thread::{Priority, set_priority};
use r2p2_udp::{Clock, TransmitBatch};

use super::OnPanic;
use crate::metrics::telemetry::{Recorder, StageTimes};
use crate::node::RunError;
use crate::node::handoff::JobQueue;
use crate::node::process::REQUESTS;

/// Returns the default for the maximum number of worker threads on a machine with `cores` cores.
///
/// A single core gets one worker too, because the kernel preempts that worker for short requests.
/// With four or more cores, two are left to the network thread and the apply thread.
pub(in crate::node::group) fn default_count(cores: usize) -> usize {
    cores.saturating_sub(2).max(2).min(cores)
}

/// Returns the function that a polling thread calls between two attempts. The function yields the
/// core, and returns whether the thread should go on polling.
pub(super) fn polling(clock: Clock, workers: usize) -> impl FnMut() -> bool {
    let mut end = None;
    move || {
        let now = clock.now();
        let goes_on = now < *end.get_or_insert(now + poll_time(workers));
        if goes_on {
            thread::yield_now();
        }
        goes_on
    }
}

/// The pool of worker threads. It starts a thread only when all existing ones have a job, so short
/// requests never start one.
///
/// If reads on views (frozen copies of the state) occupy all workers, one more thread starts,
/// because a write must not wait for these reads.
pub(super) struct Workers {
    node: NodeId,
    on_panic: OnPanic,
    clock: Clock,
    count_max: usize,
    can_spawn: bool,
    threads: Vec<JoinHandle<()>>,
    queue: Arc<JobQueue<Box<Job>>>,
    /// Wakes the thread that owns the applier.
    wake: Arc<dyn Fn() + Send + Sync>,
    /// Number of jobs that were dispatched to the workers, and whose results the applier has not
    /// collected yet.
    outstanding: usize,
    /// Number of outstanding jobs that are reads on a view (a frozen copy of the state).
    views: usize,
    /// Reads on views (frozen copies of the state) that wait because the maximum number of such
    /// reads is already running.
    parked: VecDeque<Box<Job>>,
    #[expect(
        clippy::vec_box,
        reason = "a job stays in one box from its start to its retirement"
    )]
    finished: Vec<Box<Job>>,
    /// For each scheduled operation that is not executed yet: when it was received, ordered and
    /// committed.
    stage_times: BTreeMap<Ticket, StageTimes>,
}

impl Workers {
    pub(super) fn new(
        (node, on_panic): (NodeId, OnPanic),
        clock: Clock,
        count_max: usize,
        wake: Arc<dyn Fn() + Send + Sync>,
    ) -> Self {
        let (threads, queue, parked, finished, stage_times) = Default::default();
        Self {
            node,
            on_panic,
            clock,
            count_max,
            can_spawn: true,
            threads,
            queue,
            wake,
            outstanding: 0,
            views: 0,
            parked,
            finished,
            stage_times,
        }
    }

    /// Moves the first of `jobs` to the applier's scheduler, with the `plan` from its route.
    pub(super) fn schedule_first(
        &mut self,
        applier: &mut Applier,
        jobs: &mut VecDeque<super::Job>,
        plan: Plan,
    ) {
        let (work, stage_times) = jobs.pop_front().expect("only work is scheduled");
        let ticket = applier.schedule(work, plan);
        self.stage_times
            .extend(stage_times.map(|stage_times| (ticket, stage_times)));
    }

    /// Lets the applier take one step with its scheduled requests, or collects the jobs that worker
    /// threads have finished. Returns false if neither was possible; the caller may then sleep
    /// until the thread pool wakes it.
    pub(super) fn advance(
        &mut self,
        applier: &mut Applier,
        replies: &mut TransmitBatch,
        recorder: &mut Recorder,
    ) -> Result<bool, RunError> {
        match applier.step(&mut |to, packet| replies.push(REQUESTS, to, packet)) {
            Ok(Some(Step::Dispatch(job))) => self.dispatch(job),
            Ok(Some(Step::Executed(ticket, _))) => self.record(ticket, recorder),
            Ok(Some(Step::Retired)) => {}
            Ok(None) => return Ok(self.collect(applier, replies, recorder)),
            Err(panic) => {
                self.stage_times.clear();
                self.on_panic.handle(panic)?;
            }
        }
        Ok(true)
    }

    /// Hands the requests that worker threads have finished back to the applier, which adds their
    /// replies to `replies`. Returns whether there were any.
    pub(super) fn collect(
        &mut self,
        applier: &mut Applier,
        replies: &mut TransmitBatch,
        recorder: &mut Recorder,
    ) -> bool {
        if self.outstanding == 0 {
            return false;
        }
        self.queue.collect(&mut self.finished);
        let count = self.finished.len();
        while let Some(job) = self.finished.pop() {
            self.record(job.ticket(), recorder);
            self.outstanding -= 1;
            if job.is_on_view() {
                self.views -= 1;
                if let Some(next) = self.parked.pop_front() {
                    self.dispatch(next);
                }
            }
            applier.complete(job, &mut |to, packet| replies.push(REQUESTS, to, packet));
        }
        count > 0
    }

    fn record(&mut self, ticket: Ticket, recorder: &mut Recorder) {
        if let Some(stage_times) = self.stage_times.remove(&ticket) {
            recorder.executed(self.clock.now(), Some(stage_times));
        }
    }

    fn dispatch(&mut self, mut job: Box<Job>) {
        if job.is_on_view() && self.views >= self.count_max {
            return self.parked.push_back(job);
        }
        self.views += usize::from(job.is_on_view());
        self.outstanding += 1;
        if self.can_spawn
            && self.threads.len() < self.outstanding.min(self.count_max.max(self.views + 1))
        {
            self.spawn();
        }
        if self.threads.is_empty() {
            job.run();
            self.finished.push(job);
        } else {
            self.queue.push(job);
        }
    }

    fn spawn(&mut self) {
        let queue = Arc::clone(&self.queue);
        let wake = Arc::clone(&self.wake);
        let clock = self.clock;
        let count_max = self.count_max;
        let work = move || {
            set_priority(Priority::Background);
            while let Some(mut job) = queue.take(polling(clock, count_max)) {
                job.run();
                if queue.finish(job) {
                    wake();
                }
            }
        };
        match crate::node::service_thread(format!("{}-worker", self.node)).spawn(work) {
            Ok(thread) => self.threads.push(thread),
            Err(error) => {
                self.can_spawn = false;
                tracing::warn!(
                    node = %self.node, %error, workers = self.threads.len(),
                    "cannot start another worker, so long requests may delay others; raise the \
                     limit of threads"
                );
            }
        }
    }
}

impl Drop for Workers {
    fn drop(&mut self) {
        self.queue.close();
        // A job catches the panics of the service.
        self.threads.drain(..).for_each(|thread| _ = thread.join());
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn every_machine_gets_workers() {
        assert_eq!([1, 2, 4, 8, 64].map(super::default_count), [1, 2, 2, 6, 62]);
    }
}
