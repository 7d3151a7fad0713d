//! Carries out the steps of the applier's loop, with a clock, worker threads and a snapshot store.

use std::time::Duration;

use hovercraft_core::applier::{
    Applier, ApplyPanic, Committed, Completion, Effect, Step, Work, WorkQueue,
};
use hovercraft_core::log::entry::EntryKind;
use hovercraft_core::snapshot::SnapshotInfo;
use hovercraft_platform::machine::coarse_nanos;
use r2p2::Instant;
use r2p2_udp::{Clock, TransmitBatch};

use super::workers::Workers;
use super::{Job, OnPanic, exclude_slow_reads, slow_read_count};
use crate::metrics::telemetry::{Recorder, StageTimes};
use crate::node::RunError;
use crate::node::group::snapshot_thread::SnapshotStoreHandle;
use crate::node::process::REQUESTS;

/// The part of execution that is the same on every thread. Its callers only decide when to flush,
/// how to wait, and where to restore a snapshot.
pub(super) struct Runner {
    pub(super) clock: Clock,
    pub(super) on_panic: OnPanic,
    pub(super) recorder: Recorder,
    pub(super) workers: Workers,
    pub(super) snapshot_store: SnapshotStoreHandle,
}

pub(super) enum Outcome {
    /// Work with this [slice](Applier::slice) was executed until `now`.
    Executed { now: Instant, slice: Duration },
    /// The scheduler or the snapshot store has made progress until this time.
    Advanced(Instant),
    /// Work was only rearranged, so there is nothing to flush.
    Queued,
    /// The caller must restore this snapshot.
    Install(SnapshotInfo),
    /// Nothing can progress until new work arrives or a worker finishes.
    Idle,
}

impl Runner {
    /// Takes one step. If that executes work, `slice_start` gets the length of its slice, and
    /// returns when the slice has started.
    #[inline(always)]
    pub(super) fn step(
        &mut self,
        applier: &mut Applier,
        jobs: &mut WorkQueue<StageTimes>,
        replies: &mut TransmitBatch,
        slice_start: impl FnOnce(Duration) -> Instant,
    ) -> Result<Outcome, RunError> {
        let slow_reads_before = slow_read_count(applier);
        let send = &mut |to, packet| replies.push(REQUESTS, to, packet);
        match jobs.poll(applier, send) {
            Ok(Step::Execute) => {
                let slice = applier.slice(&jobs.first().expect("there is work").work);
                let started_at = slice_start(slice);
                let recorder = &mut self.recorder;
                let mut stage_times = None;
                match execute_first(applier, jobs, self.clock, started_at, replies, recorder) {
                    Ok(times) => stage_times = times,
                    Err(panic) => self.on_panic.handle(panic)?,
                }

                let now = self.clock.now();
                self.recorder.end_lap(applier, now, &mut stage_times);
                self.recorder.record_executed(now, stage_times);
                return Ok(Outcome::Executed { now, slice });
            }
            Ok(Step::Snapshot(wanted)) => self.snapshot_store.save(*wanted, applier.freeze()),
            Ok(Step::SnapshotSkipped) => self.snapshot_store.skip_save(),
            Ok(Step::SetAside(wanted)) => self.snapshot_store.set_aside(&wanted, applier),
            Ok(Step::Install(info)) => return Ok(Outcome::Install(info)),
            Ok(Step::Split) => return Ok(Outcome::Queued),
            Ok(Step::Scheduled(ticket, stage_times)) => {
                self.workers.track(ticket, stage_times);
                return Ok(Outcome::Queued);
            }
            Ok(Step::Scheduler(action)) => {
                self.workers
                    .handle(action, applier, slow_reads_before, &mut self.recorder);
            }
            Ok(Step::Idle) => {
                if applier.is_idle() || !self.collect(applier, replies) {
                    return Ok(Outcome::Idle);
                }
            }
            Err(panic) => {
                self.workers.forget_tickets();
                self.on_panic.handle(panic)?;
            }
        }

        let now = self.clock.now();
        self.recorder.end_lap(applier, now, &mut None);
        Ok(Outcome::Advanced(now))
    }

    /// Hands finished jobs to the applier, and returns whether there were any.
    #[inline]
    pub(super) fn collect(&mut self, applier: &mut Applier, replies: &mut TransmitBatch) -> bool {
        self.workers.collect(applier, replies, &mut self.recorder)
    }
}

/// Executes and times the first job. A bundle is interrupted when the [slice](Work::slice) that
/// started at `started_at` runs out.
///
/// Returns the stage times to record, unless the job was interrupted or the applier is halted.
/// The caller must then [end the lap](Recorder::end_lap), which times the last operation.
#[inline(always)]
pub(super) fn execute_first(
    applier: &mut Applier,
    jobs: &mut WorkQueue<StageTimes>,
    clock: Clock,
    started_at: Instant,
    replies: &mut TransmitBatch,
    recorder: &mut Recorder,
) -> Result<Option<StageTimes>, ApplyPanic> {
    let send = &mut |to, packet| replies.push(REQUESTS, to, packet);
    let slow_reads_before = slow_read_count(applier);
    let Job { work, tag } = jobs.first().expect("there is work");
    let mut stage_times = tag.filter(|_| applier.halted().is_none());
    let committed = match work {
        Work::Apply(committed) => Some(committed),
        _ => None,
    };

    // Reading the precise clock would slow a small write by a tenth, so a bundle with writes
    // watches the coarse clock instead. The operation during which that ticks is charged with the
    // whole tick. This is right on average, and an operation that outlasts a tick is never missed.
    // The choice must not depend on how long the operations take, or the totals would be biased.
    let is_sampled = committed.is_some_and(|it| it.count() > 1 && !it.entry.read_only);
    let mut last_tick = if is_sampled { coarse_nanos() } else { 0 };
    let mut should_continue = |applier: &mut Applier, operation: &Committed, effect: Effect| {
        let tick = if is_sampled { coarse_nanos() } else { 0 };
        let has_ticked = tick != last_tick;
        if has_ticked {
            recorder.charge_call(applier, tick.saturating_sub(last_tick), &mut stage_times);
            last_tick = tick;
        }

        // Reads always check the precise clock, because slow ones must be answered in parts so that
        // the client spreads them over the nodes.
        let should_check_clock = has_ticked || effect == Effect::Queried;
        if !should_check_clock || operation.part.is_last {
            return true;
        }
        let now = clock.now();
        if !is_sampled {
            recorder.end_lap(applier, now, &mut stage_times);
        }
        now < started_at + operation.slice()
    };

    let is_tick = committed.is_some_and(|it| it.entry.kind == EntryKind::Tick);
    let is_waiting_read = matches!(work, Work::Query(read) if read.wait.is_some());
    let timed_since = (is_tick || is_waiting_read).then(|| clock.now());
    let result = jobs.execute(applier, send, &mut should_continue);
    if is_sampled {
        // Otherwise the end of the lap would charge the whole bundle to its last operation.
        recorder.charge_call(applier, 0, &mut stage_times);
    }
    exclude_slow_reads(&mut stage_times, applier, slow_reads_before);
    if result? == Completion::Paused {
        jobs.first_mut().expect("the bundle stays queued").tag = stage_times;
        return Ok(None);
    }

    match timed_since {
        Some(at) if is_tick => applier.record_tick_duration(clock.now().since(at)),
        Some(at) => applier.record_waiting_time(clock.now().since(at)),
        None => {}
    }
    Ok(stage_times)
}
