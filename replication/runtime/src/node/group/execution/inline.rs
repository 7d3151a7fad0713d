//! Executes requests in short runs, between the turns of the network thread.

use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::{Receiver, TryRecvError};
use hovercraft_core::applier::{Applier, RestoreError, Route, SLICE, Work};
use hovercraft_core::node::StopReason;
use r2p2::Instant;
use r2p2_udp::{Clock, TransmitBatch};

use super::workers::Workers;
use super::{
    ApplyProgress, Backlog, ExecutionSetup, Job, OnPanic, Report, execute_first, prefetch,
    save_snapshot, split_first_bundle,
};
use crate::metrics::telemetry::Recorder;
use crate::node::RunError;
use crate::node::group::snapshot_store::SnapshotStoreHandle;
use crate::node::local::LocalReplica;
use crate::node::process::REQUESTS;

/// Limits how long the network thread executes before returning to I/O. A single operation may
/// overrun it, as may a bundle of writes until the coarse clock ticks.
///
/// A run normally lasts one [slice](Work::slice). If work is left over, the next run lasts as long
/// as the I/O in between, up to this limit. Otherwise a node that is catching up would receive
/// entries faster than it executes them.
const RUN_TIME_MAX: Duration = Duration::from_millis(2);

pub(super) struct Inline {
    applier: ApplierSlot,
    progress: Option<ApplyProgress>,
    snapshot_store: SnapshotStoreHandle,
    local: LocalReplica,
    clock: Clock,
    on_panic: OnPanic,
    backlog: Backlog,
    /// When execution last paused with work left over.
    paused_at: Option<Instant>,
    recorder: Recorder,
    workers: Workers,
    /// Nothing can progress until new work arrives or a worker finishes.
    is_waiting: bool,
    /// The number of jobs at the back of the backlog that haven't been prefetched.
    unprefetched: usize,
}

enum ApplierSlot {
    Ready(Box<Applier>),
    /// The snapshot thread is restoring the applier and will send it back. The network thread must
    /// not block on that.
    Restoring(Receiver<Result<Applier, RestoreError>>),
}

impl Inline {
    pub(super) fn new(setup: ExecutionSetup) -> Self {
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
        Self {
            workers: Workers::new(
                node,
                on_panic,
                clock,
                applier.workers(),
                Arc::new(move || waker.wake()),
            ),
            is_waiting: true,
            unprefetched: 0,
            progress: None,
            applier: ApplierSlot::Ready(Box::new(applier)),
            snapshot_store,
            local,
            clock,
            on_panic,
            backlog: Backlog::default(),
            paused_at: None,
            recorder,
        }
    }

    /// Collects the results of other threads without calling the service. Returns whether there is
    /// something to [run](Self::run).
    pub(super) fn collect(&mut self, replies: &mut TransmitBatch) -> Result<bool, RunError> {
        self.take_restored()?;
        let ApplierSlot::Ready(applier) = &mut self.applier else {
            return Ok(false);
        };
        if self.workers.collect(applier, replies, &mut self.recorder) {
            self.is_waiting = false;
        }
        Ok(!self.is_waiting)
    }

    pub(super) fn append(&mut self, continuation: &mut Backlog) {
        self.is_waiting &= continuation.is_empty();
        self.unprefetched += continuation.jobs.len();
        self.backlog.append(continuation);
    }

    pub(super) fn backlog(&self) -> &Backlog {
        &self.backlog
    }

    /// Takes back the applier if its restore has finished, without blocking.
    fn take_restored(&mut self) -> Result<(), RunError> {
        let ApplierSlot::Restoring(restored) = &self.applier else {
            return Ok(());
        };

        match restored.try_recv() {
            Ok(applier) => {
                self.applier = ApplierSlot::Ready(Box::new(applier?));
                self.is_waiting = false;
            }
            // If the snapshot store failed, the applier never comes back and the snapshot thread
            // reports the error.
            Err(TryRecvError::Empty | TryRecvError::Disconnected) => {}
        }
        Ok(())
    }

    pub(super) fn push(&mut self, job: Job) {
        self.backlog.push(job);
        self.unprefetched += 1;
        self.is_waiting = false;
    }

    /// Executes queued jobs until the time slice runs out or none can proceed, then collects their
    /// replies and progress.
    pub(super) fn run(&mut self, replies: &mut TransmitBatch) -> Result<(), RunError> {
        let started_at = self.clock.now();
        // Run for at least as long as the I/O since the last pause took.
        let io_time = self.paused_at.map_or(Duration::ZERO, |paused_at| {
            started_at.since(paused_at).min(RUN_TIME_MAX)
        });
        let earliest_deadline = started_at + io_time;
        let mut deadline = earliest_deadline.max(started_at + SLICE);

        let mut now = started_at;
        let mut is_first = true;
        self.recorder.start_lap(now);
        while now < deadline
            && let ApplierSlot::Ready(applier) = &mut self.applier
        {
            let jobs = self.backlog.jobs_mut();
            // A disk read takes longer than a slice, so warm tables need only one check per run.
            let may_be_cold = std::mem::take(&mut is_first) && applier.store().is_some();
            if may_be_cold || applier.is_cold() {
                self.unprefetched = prefetch(applier, jobs, self.unprefetched);
            }

            match applier.route(jobs.iter().map(|job| &job.work)) {
                Route::Now => {}
                Route::Schedule(plan) => {
                    self.workers.schedule_first(applier, jobs, plan);
                    continue;
                }
                Route::Split => {
                    split_first_bundle(jobs);
                    continue;
                }
                Route::Wait => {
                    self.is_waiting = applier.is_idle()
                        || !self.workers.advance(applier, replies, &mut self.recorder)?;
                    if self.is_waiting {
                        break;
                    }
                    now = self.clock.now();
                    self.recorder.end_lap(applier, now, &mut None);
                    continue;
                }
            }

            let work = &jobs[0].work;
            deadline = earliest_deadline.max(started_at + applier.slice(work));
            let mut stage_times = None;
            match work {
                Work::Snapshot(wanted) => {
                    save_snapshot(applier, wanted, &self.snapshot_store);
                    jobs.pop_front();
                }
                &Work::Install(info) => {
                    jobs.pop_front();
                    self.progress = Some(ApplyProgress {
                        halt: None,
                        ..ApplyProgress::take_from(applier, now)
                    });
                    let placeholder = ApplierSlot::Restoring(crossbeam_channel::never());
                    if let ApplierSlot::Ready(applier) =
                        std::mem::replace(&mut self.applier, placeholder)
                    {
                        self.applier =
                            ApplierSlot::Restoring(self.snapshot_store.install(info, *applier));
                    }
                }
                _ => {
                    applier.look_ahead(jobs.iter().map(|job| &job.work));
                    let recorder = &mut self.recorder;
                    match execute_first(applier, jobs, self.clock, started_at, replies, recorder) {
                        Ok(times) => stage_times = times,
                        Err(panic) => self.on_panic.handle(panic)?,
                    }
                }
            }

            now = self.clock.now();
            if let ApplierSlot::Ready(applier) = &mut self.applier {
                self.recorder.end_lap(applier, now, &mut stage_times);
            }
            self.recorder.record_executed(now, stage_times);
        }

        let has_work_left = now >= deadline && !self.backlog.is_empty();
        self.paused_at = has_work_left.then_some(now);
        if let ApplierSlot::Ready(applier) = &mut self.applier {
            applier.flush(&mut |to, packet| replies.push(REQUESTS, to, packet));
            let mut progress = ApplyProgress::take_from(applier, now);
            if let Some(earlier) = self.progress.take() {
                progress.merge_earlier(earlier);
            }
            self.progress = Some(progress);
            self.is_waiting |= self.backlog.is_empty() && applier.is_idle();
        }

        // After a failed table read the replies may be wrong, so they must not be sent.
        if let Err(error) = self.snapshot_store.check_tables() {
            replies.clear();
            return Err(StopReason::from(error).into());
        }
        if let ApplierSlot::Ready(applier) = &mut self.applier {
            self.local.deliver_replies(applier);
        }
        Ok(())
    }

    pub(super) fn on_replies_sent(&mut self, now: Instant) {
        self.recorder.record_replies_sent(now);
    }

    pub(super) fn take_progress(&mut self) -> Option<ApplyProgress> {
        self.progress.take()
    }

    pub(super) fn is_ready(&self) -> bool {
        matches!(self.applier, ApplierSlot::Ready(_))
    }

    pub(super) fn has_work(&self) -> bool {
        self.is_ready() && !self.is_waiting
    }

    pub(super) fn report(&self) -> Option<Report> {
        let ApplierSlot::Ready(applier) = &self.applier else {
            return None;
        };
        Some(Report::collect(applier, &self.recorder))
    }
}
