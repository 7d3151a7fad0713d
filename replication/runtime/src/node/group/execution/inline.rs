//! Executes requests in short runs, between the turns of the network thread.

use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::{Receiver, TryRecvError};
use hovercraft_core::applier::{Applier, RestoreError, SLICE};
use hovercraft_core::node::StopReason;
use r2p2::Instant;
use r2p2_udp::TransmitBatch;

use super::runner::{Outcome, Runner};
use super::workers::Workers;
use super::{ApplyProgress, Backlog, ExecutionSetup, Job, Report};
use crate::node::RunError;
use crate::node::local::LocalReplica;
use crate::node::process::REQUESTS;

/// Limits how long the network thread executes before returning to I/O. A single operation may
/// overrun it, as may a bundle of writes until the coarse clock ticks.
///
/// A run normally lasts one [slice](Applier::slice). If work is left over, the next run lasts as
/// long as the I/O in between, up to this limit. Otherwise a node that is catching up would receive
/// entries faster than it executes them.
const RUN_TIME_MAX: Duration = Duration::from_millis(2);

pub(super) struct Inline {
    applier: ApplierSlot,
    progress: Option<ApplyProgress>,
    runner: Runner,
    local: LocalReplica,
    backlog: Backlog,
    /// When execution last paused with work left over.
    paused_at: Option<Instant>,
    /// Nothing can progress until new work arrives or a worker finishes.
    is_waiting: bool,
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
        let wake = Arc::new(move || waker.wake());
        Self {
            runner: Runner {
                clock,
                on_panic,
                recorder,
                workers: Workers::new(node, clock, applier.workers(), wake),
                snapshot_store,
            },
            is_waiting: true,
            progress: None,
            applier: ApplierSlot::Ready(Box::new(applier)),
            local,
            backlog: Backlog::default(),
            paused_at: None,
        }
    }

    /// Collects the results of other threads without calling the service. Returns whether there is
    /// something to [run](Self::run).
    pub(super) fn collect(&mut self, replies: &mut TransmitBatch) -> Result<bool, RunError> {
        self.take_restored()?;
        let ApplierSlot::Ready(applier) = &mut self.applier else {
            return Ok(false);
        };
        if self.runner.collect(applier, replies) {
            self.is_waiting = false;
        }
        Ok(!self.is_waiting)
    }

    pub(super) fn append(&mut self, continuation: &mut Backlog) {
        self.is_waiting &= continuation.jobs.is_empty();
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
        self.is_waiting = false;
    }

    /// Executes queued jobs until the time slice runs out or none can proceed, then collects their
    /// replies and progress.
    pub(super) fn run(&mut self, replies: &mut TransmitBatch) -> Result<(), RunError> {
        let started_at = self.runner.clock.now();
        // Run for at least as long as the I/O since the last pause took.
        let io_time = self.paused_at.map_or(Duration::ZERO, |paused_at| {
            started_at.since(paused_at).min(RUN_TIME_MAX)
        });
        let earliest_deadline = started_at + io_time;
        let mut deadline = earliest_deadline.max(started_at + SLICE);

        let mut now = started_at;
        let jobs = &mut self.backlog.jobs;
        self.runner.recorder.start_lap(now);
        if let ApplierSlot::Ready(applier) = &mut self.applier {
            jobs.start_slice(applier);
        }
        while now < deadline
            && let ApplierSlot::Ready(applier) = &mut self.applier
        {
            match self.runner.step(applier, jobs, replies, |_| started_at)? {
                Outcome::Executed { now: at, slice } => {
                    now = at;
                    deadline = earliest_deadline.max(started_at + slice);
                }
                Outcome::Advanced(at) => now = at,
                Outcome::Queued => {}
                Outcome::Install(info) => {
                    applier.record_busy_time(now.since(started_at));
                    self.progress = Some(ApplyProgress {
                        halt: None,
                        ..ApplyProgress::take_from(applier, now)
                    });
                    let placeholder = ApplierSlot::Restoring(crossbeam_channel::never());
                    if let ApplierSlot::Ready(applier) =
                        std::mem::replace(&mut self.applier, placeholder)
                    {
                        let restored = self.runner.snapshot_store.install(info, *applier);
                        self.applier = ApplierSlot::Restoring(restored);
                    }
                }
                Outcome::Idle => {
                    self.is_waiting = true;
                    break;
                }
            }
        }

        let has_work_left = now >= deadline && !self.backlog.jobs.is_empty();
        self.paused_at = has_work_left.then_some(now);
        if let ApplierSlot::Ready(applier) = &mut self.applier {
            applier.record_busy_time(now.since(started_at));
            applier.flush(&mut |to, packet| replies.push(REQUESTS, to, packet));
            let mut progress = ApplyProgress::take_from(applier, now);
            if let Some(earlier) = self.progress.take() {
                progress.merge_earlier(earlier);
            }
            self.progress = Some(progress);
            self.is_waiting |= self.backlog.jobs.is_empty() && applier.is_idle();
        }

        // After a failed table read the replies may be wrong, so they must not be sent.
        if let Err(error) = self.runner.snapshot_store.check_tables() {
            replies.clear();
            return Err(StopReason::from(error).into());
        }
        if let ApplierSlot::Ready(applier) = &mut self.applier {
            self.local.deliver_replies(applier);
        }
        Ok(())
    }

    pub(super) fn on_replies_sent(&mut self, now: Instant) {
        self.runner.recorder.record_replies_sent(now);
    }

    pub(super) fn take_progress(&mut self) -> Option<ApplyProgress> {
        // Taking a `None` would copy all of its bytes.
        self.progress.as_ref()?;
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
        Some(Report::collect(applier, &self.runner.recorder))
    }
}
