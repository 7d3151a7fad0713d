//! Worker threads for long requests, which the applier selects.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::thread::{self, JoinHandle};

use hovercraft_core::applier::{Applier, Job, SchedulerAction, SlowRead, Ticket, poll_time};
use hovercraft_core::id::NodeId;
use hovercraft_platform::thread::{Priority, set_priority};
use r2p2_udp::{Clock, TransmitBatch};

use super::exclude_slow_reads;
use crate::metrics::telemetry::{Recorder, StageTimes};
use crate::node::handoff::JobQueue;
use crate::node::process::REQUESTS;

/// Returns the default limit on worker threads.
///
/// With four or more cores, two are left for the network and apply threads. Even a single core gets
/// a worker, because the kernel preempts it for short requests.
pub(in crate::node::group) fn default_count(cores: usize) -> usize {
    cores.saturating_sub(2).max(2).min(cores)
}

/// Returns a closure to call between polls. It yields the CPU and says whether to keep polling.
pub(super) fn poll_budget(clock: Clock, workers: usize) -> impl FnMut() -> bool {
    let mut deadline = None;
    move || {
        let now = clock.now();
        let keep_polling = now < *deadline.get_or_insert(now + poll_time(workers));
        if keep_polling {
            thread::yield_now();
        }
        keep_polling
    }
}

enum Request {
    Job(Box<Job>),
    Read(Box<SlowRead>),
}

struct Task {
    request: Request,
    /// How long the request ran, without its waits in the queues.
    nanos: u64,
}

impl Task {
    fn run(&mut self, clock: Clock) {
        let started_at = clock.now();
        match &mut self.request {
            Request::Job(job) => job.run(),
            Request::Read(read) => read.run(),
        }
        self.nanos = clock.now().as_nanos().saturating_sub(started_at.as_nanos());
    }
}

/// The worker pool. Threads start only when all existing ones are busy, so short requests never
/// start one.
///
/// If reads on views (frozen copies of the state) occupy every worker, one extra thread starts so
/// that writes don't wait for them.
pub(super) struct Workers {
    node: NodeId,
    clock: Clock,
    count_max: usize,
    can_spawn: bool,
    threads: Vec<JoinHandle<()>>,
    queue: Arc<JobQueue<Task>>,
    wake: Arc<dyn Fn() + Send + Sync>,
    /// Jobs dispatched but not yet collected.
    outstanding: usize,
    outstanding_view_reads: usize,
    /// Reads on views that exceed the limit of `count_max`.
    parked_view_reads: VecDeque<Box<SlowRead>>,
    finished: Vec<Task>,
    stage_times: BTreeMap<Ticket, StageTimes>,
}

impl Workers {
    pub(super) fn new(
        node: NodeId,
        clock: Clock,
        count_max: usize,
        wake: Arc<dyn Fn() + Send + Sync>,
    ) -> Self {
        Self {
            node,
            clock,
            count_max,
            can_spawn: true,
            threads: Vec::new(),
            queue: Arc::default(),
            wake,
            outstanding: 0,
            outstanding_view_reads: 0,
            parked_view_reads: VecDeque::new(),
            finished: Vec::new(),
            stage_times: BTreeMap::new(),
        }
    }

    /// Keeps the times of scheduled work until it has run.
    pub(super) fn track(&mut self, ticket: Ticket, stage_times: Option<StageTimes>) {
        if let Some(stage_times) = stage_times {
            self.stage_times.insert(ticket, stage_times);
        }
    }

    /// After a panic, not all tickets come back.
    pub(super) fn forget_tickets(&mut self) {
        self.stage_times.clear();
    }

    /// The caller must [end the lap](Recorder::end_lap) afterwards.
    pub(super) fn handle(
        &mut self,
        action: SchedulerAction,
        applier: &mut Applier,
        slow_reads_before: u64,
        recorder: &mut Recorder,
    ) {
        match action {
            SchedulerAction::Dispatch(job) => self.dispatch(Request::Job(job)),
            SchedulerAction::Read(read) => self.dispatch_read(read),
            SchedulerAction::Executed(ticket, _) => {
                let mut stage_times = self.stage_times.remove(&ticket);
                exclude_slow_reads(&mut stage_times, applier, slow_reads_before);
                if stage_times.is_some() {
                    let now = self.clock.now();
                    recorder.end_lap(applier, now, &mut stage_times);
                    recorder.record_executed(now, stage_times);
                }
            }
            SchedulerAction::Retired => {}
        }
    }

    /// Hands finished jobs to the applier, and returns whether there were any.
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
        let finished_count = self.finished.len();
        let send = &mut |to, packet| replies.push(REQUESTS, to, packet);
        while let Some(task) = self.finished.pop() {
            self.outstanding -= 1;
            let mut stage_times = match task.request {
                Request::Job(job) => {
                    let stage_times = self.stage_times.remove(&job.ticket());
                    applier.complete(job, send);
                    stage_times
                }
                Request::Read(read) => {
                    self.outstanding_view_reads -= 1;
                    if let Some(next) = self.parked_view_reads.pop_front() {
                        self.dispatch_read(next);
                    }
                    let stage_times = read.received().map(StageTimes::of_slow_read);
                    applier.finish_slow_read(*read, send);
                    stage_times
                }
            };
            recorder.charge_call(applier, task.nanos, &mut stage_times);
            if stage_times.is_some() {
                recorder.record_executed(self.clock.now(), stage_times);
            }
        }
        finished_count > 0
    }

    fn dispatch_read(&mut self, read: Box<SlowRead>) {
        if self.outstanding_view_reads >= self.count_max {
            self.parked_view_reads.push_back(read);
        } else {
            self.outstanding_view_reads += 1;
            self.dispatch(Request::Read(read));
        }
    }

    /// Hands `request` to a worker, starting one if needed. If no thread can be started, it runs on
    /// the calling thread.
    fn dispatch(&mut self, request: Request) {
        let mut job = Task { request, nanos: 0 };
        self.outstanding += 1;

        let threads_max = self.count_max.max(self.outstanding_view_reads + 1);
        if self.can_spawn && self.threads.len() < self.outstanding.min(threads_max) {
            self.spawn_worker();
        }

        if self.threads.is_empty() {
            job.run(self.clock);
            self.finished.push(job);
        } else {
            self.queue.push(job);
        }
    }

    fn spawn_worker(&mut self) {
        let queue = Arc::clone(&self.queue);
        let wake = Arc::clone(&self.wake);
        let clock = self.clock;
        let count_max = self.count_max;
        let work = move || {
            set_priority(Priority::Background);
            while let Some(mut job) = queue.take(poll_budget(clock, count_max)) {
                job.run(clock);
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
                     limit on threads"
                );
            }
        }
    }
}

impl Drop for Workers {
    fn drop(&mut self) {
        self.queue.close();
        // A call may never return. The watchdog waits for those that matter, and a busy thread
        // exits when its call returns.
        if self.outstanding > 0 {
            return;
        }
        // Joining can't fail on a service panic, because jobs catch those.
        for thread in self.threads.drain(..) {
            _ = thread.join();
        }
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn every_machine_gets_workers() {
        assert_eq!([1, 2, 4, 8, 64].map(super::default_count), [1, 2, 2, 6, 62]);
    }
}
