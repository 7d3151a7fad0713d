use std::cell::RefCell;
use std::time::Duration;

use bytes::Bytes;
use hovercraft_core::applier::{
    Applier, ApplyPanic, ApplyReport, Committed, Completion, DirectRead, Effect, ExecutedReads,
    GivenUp, LocalReply, RestoreError, SLICE, SlowRead, StateDigest, Step, Work,
};
use hovercraft_core::log::entry::Bundling;
use hovercraft_core::node::{LocalRead, StopReason};
use hovercraft_core::snapshot::{
    SnapshotInfo, SnapshotRequest, SnapshotStoreEvent, SnapshotStoreWork,
};
use hovercraft_core::storage::{StorageError, Stored};
use hovercraft_core::{LogIndex, Node, Output};
use r2p2::{Address, Instant};
use rand::RngExt;

use super::fatal_writes::Watchdog;
use super::service_thread::{Pace, ServiceThread, Stride};
use crate::addresses::PEER_PORT;
use crate::bundles;
use crate::checkers::local_reads::LocalReads;
use crate::checkers::notices::{self, FollowerState};
use crate::checkers::process::ProcessCheckers;
use crate::checkers::replies::{Owed, Replies};
use crate::checkers::restored::Restored;
use crate::checkers::self_check::SelfCheck;
use crate::checkers::{self, Checkers, Violation};
use crate::flight::{Party, message};
use crate::twin::Twin;
use crate::world::datagram::Datagram;
use crate::world::record::tally::{self, CounterTotals};
use crate::world::storage::snapshot_thread::{Job, SnapshotStore};

/// The outcome of [`Process::apply_and_check`].
struct Applied {
    result: Result<Completion, ApplyPanic>,
    /// Whether the service executed a write or a non-local read, which takes service time.
    has_executed_request: bool,
    /// What the applier has sent after its last operation.
    last_packets: Vec<(Address, Bytes)>,
}

/// A read on a view, which executes only when it ends, so that later writes can expose a bad view.
struct RunningRead {
    ends_at: Instant,
    read: Box<SlowRead>,
    reply: Option<Owed>,
}

struct TwinWork {
    work: Work,
    /// The digest that the node's own applier produced for this work.
    digest: Option<StateDigest>,
}

pub(super) struct DrainedOutputs {
    pub(super) sends: Vec<Output>,
    pub(super) replies: Vec<(Address, Bytes)>,
    pub(super) feedback: Vec<(Address, Bytes)>,
    pub(super) sync_duration: Option<Duration>,
    pub(super) snapshot_job_duration: Option<Duration>,
    pub(super) verdict: checkers::Result,
    pub(super) end: DrainEnd,
}

impl DrainedOutputs {
    pub(super) fn new() -> Self {
        Self {
            sends: Vec::new(),
            replies: Vec::new(),
            feedback: Vec::new(),
            sync_duration: None,
            snapshot_job_duration: None,
            verdict: Ok(()),
            end: DrainEnd::Idle(Instant::FAR_FUTURE),
        }
    }

    pub(super) fn record_verdict(&mut self, verdict: checkers::Result) {
        if self.verdict.is_ok() {
            self.verdict = verdict;
        }
    }
}

pub(super) enum DrainEnd {
    Idle(Instant),
    Stopped(StopReason),
    Crashed,
    /// A write has ended the process, which restarts by itself.
    GaveUp(GivenUp),
}

/// Extra appliers that execute the same work as the main one, and must agree with it.
pub(super) struct Shadows {
    pub(super) twin: Option<Twin>,
    pub(super) restored: Option<Restored>,
}

pub(crate) struct Process {
    node: Node,
    applier: Applier,
    thread: ServiceThread,
    slow_reads: Vec<RunningRead>,
    slow_read_time: Duration,
    /// When the applier last flushed, or last got work after being idle.
    batch_started_at: Instant,
    /// How long the applier may batch before flushing: the last work's [slice](Work::slice).
    slice: Duration,
    has_unflushed_replies: bool,
    /// Work held back from the twin until the next flush, because the twin must not reply first.
    twin_queue: Vec<TwinWork>,
    twin: Option<Twin>,
    restored: Option<Restored>,
    self_check: SelfCheck,
    checkers: Option<ProcessCheckers>,
    /// Checks that the applier sends every reply it owes. Created lazily.
    owed_replies: Option<Replies>,
    local_reads: LocalReads,
    may_halt: bool,
    /// The last operation of an entry with failed calls, until their replies are recorded.
    unsettled: Option<Committed>,
    watchdog: Watchdog,
    /// Set when damage or a fatal write has left the applier without a state.
    has_lost_state: bool,
    /// Imitates a separate apply thread: progress is reported only with the node's next input,
    /// unless the node is waiting for it.
    reports_late: bool,
    report_deferred_at: Option<Instant>,
    apply_report: ApplyReport,
    timer_delay: Duration,
    verifies_fast_path: bool,
    /// Whether a progress report has evicted log entries from memory since the last
    /// `verify_fast_path`.
    has_evicted: bool,
}

impl Process {
    pub(super) fn new(
        node: Node,
        applier: Applier,
        Shadows { twin, restored }: Shadows,
        checkers: Option<ProcessCheckers>,
        local_reads: LocalReads,
        may_halt: bool,
    ) -> Self {
        let applier = applier.with_running_reads(node.running_reads());
        let self_check = SelfCheck::new(Party::Node(node.me().node().0));
        Self {
            owed_replies: None,
            node,
            applier,
            thread: ServiceThread::new(),
            slow_reads: Vec::new(),
            slow_read_time: Duration::ZERO,
            batch_started_at: Instant::ZERO,
            slice: SLICE,
            has_unflushed_replies: false,
            twin_queue: Vec::new(),
            twin,
            restored,
            self_check,
            checkers,
            local_reads,
            may_halt,
            unsettled: None,
            watchdog: Watchdog::default(),
            has_lost_state: false,
            reports_late: false,
            report_deferred_at: None,
            apply_report: ApplyReport::default(),
            timer_delay: Duration::ZERO,
            verifies_fast_path: false,
            has_evicted: false,
        }
    }

    pub(super) fn set_timer_delay(&mut self, delay: Duration) {
        self.timer_delay = delay;
    }

    pub(super) fn watchdog(&mut self) -> &mut Watchdog {
        &mut self.watchdog
    }

    pub(super) fn randomize_driver(&mut self, rng: &mut impl RngExt) {
        self.reports_late = rng.random_ratio(1, 2);
        self.verifies_fast_path = rng.random_ratio(1, 4);
    }

    pub(crate) fn node(&self) -> &Node {
        &self.node
    }

    pub(super) fn node_mut(&mut self) -> &mut Node {
        &mut self.node
    }

    pub(crate) fn applier(&self) -> &Applier {
        &self.applier
    }

    /// Feeds a datagram to the node, and checks how a peer's message changes its state.
    pub(super) fn receive(
        &mut self,
        now: Instant,
        arrived: Instant,
        datagram: &Datagram,
    ) -> checkers::Result {
        let Datagram {
            destination: address,
            via,
            source: from,
            kind: what,
            ref packet,
            ..
        } = *datagram;
        if address.port() != PEER_PORT {
            self.node
                .handle_client_packet(now, arrived, via, from, packet);
            return Ok(());
        }

        let before = FollowerState::capture(what, self.node.consensus());
        let deliver = |node: &mut Node| node.handle_peer_packet(now, arrived, from, packet);
        if let Some(checkers) = &mut self.checkers
            && ProcessCheckers::should_inspect(what)
            && let Some(message) = message(packet)
        {
            checkers.receive(now, &mut self.node, &message, deliver)?;
        } else {
            deliver(&mut self.node);
        }

        self.observe(now)?;
        if let Some(before) = before
            && let Some(after) = FollowerState::capture(what, self.node.consensus())
        {
            notices::check(self.node.me().node(), before, after)?;
        }
        Ok(())
    }

    pub(super) fn handle_persisted(&mut self, now: Instant, number: u64) {
        if let Some(checkers) = &mut self.checkers {
            checkers.on_persisted(now, number);
        }
        self.node.handle_persisted(now, number);
    }

    pub(super) fn read_locally(&mut self, now: Instant, read: LocalRead) {
        self.local_reads.submitted(&read);
        self.node.read_locally(now, read);
    }

    pub(super) fn local_reads(&mut self) -> &mut LocalReads {
        &mut self.local_reads
    }

    pub(crate) fn mark_command(&mut self) {
        if let Some(checkers) = &mut self.checkers {
            checkers.on_command();
        }
    }

    pub(super) fn observe(&mut self, now: Instant) -> checkers::Result {
        match &mut self.checkers {
            Some(checkers) => checkers.observe(now, &self.node),
            None => Ok(()),
        }
    }

    /// Polls and checks the node's next output.
    ///
    /// `stored` is the node's durable data, if it has a disk.
    pub(super) fn poll_output(
        &mut self,
        now: Instant,
        stored: Option<&Stored>,
        drained: &mut DrainedOutputs,
    ) -> Output {
        // Every input ends with a poll, so this is up to date for the next one.
        self.thread.admit_read(&self.applier);
        match self.thread.running_read() {
            Some(read) => self.node.running_reads().enter(read),
            None => self.node.running_reads().leave(),
        }

        let output = match self.node.poll_output(now) {
            Output::Timeout(due, _)
                if self.verifies_fast_path && due > now && self.node.is_steady() =>
            {
                self.verify_fast_path(now, due, drained)
            }
            output => output,
        };

        if let Some(checkers) = &mut self.checkers {
            let applied = self.applier.applied();
            drained
                .record_verdict(checkers.check_output(now, &self.node, applied, stored, &output));
        }
        drained.record_verdict(self.local_reads.check_output(&self.node, &output));
        output
    }

    /// Polls a node again with its fast path disabled, after it asked to sleep until `due`.
    ///
    /// Any urgent work that turns up is a violation: the fast path missed it, and the next tick
    /// would have hidden the stall.
    fn verify_fast_path(
        &mut self,
        now: Instant,
        due: Instant,
        drained: &mut DrainedOutputs,
    ) -> Output {
        // A request expires by the leader's age limit, or by its client's deadline.
        let expired_requests = |node: &Node| {
            let counters = node.counters();
            counters.requests_refused_waited_too_long + counters.requests_refused_abandoned
        };
        let expired_before = expired_requests(&self.node);
        self.node.leave_fast_path();
        let output = self.node.poll_output(now);

        let may_wait = match &output {
            Output::Timeout(at, _) => *at >= due,
            // The failure is rechecked before any read is executed.
            Output::LocalReadFailed { .. } => true,
            Output::Apply(work) => matches!(work, Work::Probe { .. } | Work::Snapshot(_)),
            // A progress report evicts entries from memory, which a leader then reads ahead.
            Output::SnapshotStore(SnapshotStoreWork::ReadWal { .. }) => self.has_evicted,
            Output::SnapshotStore(work) => matches!(work, SnapshotStoreWork::Export),
            Output::Persist(batch) => {
                batch.compacted.is_some() && batch.records.is_empty() && batch.hard_state.is_none()
            }
            _ => expired_requests(&self.node) > expired_before,
        };
        self.has_evicted = false;

        if !may_wait {
            let rule = "a turn leaves only the work that may wait for a tick (architecture.md)";
            let sent = match &output {
                Output::Peers { packet, .. } => message(packet),
                _ => None,
            };
            let what =
                format!("would sleep until {due:?}, but a full pass gives {output:?} {sent:?}");
            drained.record_verdict(Err(Violation::RuleBroken {
                rule,
                node: self.node.me().node(),
                what,
            }));
        }
        output
    }

    /// Queues `work`, and returns whether the caller must [`apply`](Self::apply) it at once.
    pub(super) fn enqueue(
        &mut self,
        now: Instant,
        work: Work,
        service_time: Duration,
        delay: Duration,
    ) -> bool {
        if self.thread.is_idle() {
            self.batch_started_at = now;
        }
        self.thread
            .push(now, work, self.node.me().node(), service_time, delay)
    }

    pub(super) fn service_due(&self) -> Instant {
        let ends = self.slow_reads.iter().map(|read| read.ends_at);
        let due = self.thread.next_finish_at().min(self.watchdog.fires_at());
        ends.fold(due, Ord::min)
    }

    pub(super) fn set_blocking_read_time(&mut self, time: Duration) {
        self.thread.set_read_time(time);
    }

    pub(super) fn set_service_hangs(&mut self, hangs: bool) {
        self.thread.set_hangs(hangs);
    }

    pub(super) fn set_slow_read_time(&mut self, time: Duration) {
        self.slow_read_time = time;
    }

    pub(super) fn run_due_work(
        &mut self,
        now: Instant,
        snapshot_store: &mut SnapshotStore,
        checkers: &mut Checkers,
        drained: &mut DrainedOutputs,
    ) {
        while let Some(pace) = self.thread.first_pace()
            && let due = self.thread.next_finish_at()
            && due <= now
        {
            let fired_before = self.applier.counters().timers_fired;
            let has_executed_request = self.step(now, snapshot_store, checkers, drained);
            self.thread.skip_withdrawn(self.node.running_reads());
            if has_executed_request {
                self.thread.set_busy_until(due);
            }

            // A timer takes as long as a request. How many fire is known only afterwards, so the
            // time is charged to the work that follows.
            let fired = self.applier.counters().timers_fired - fired_before;
            if fired > 0 {
                let duration = pace.service_time() * fired as u32;
                self.applier.record_tick_duration(duration);
                self.thread.set_busy_until(due + duration);
            }
            self.advance_slow_reads(now, snapshot_store, checkers, drained);
        }
        self.advance_slow_reads(now, snapshot_store, checkers, drained);
    }

    /// Finishes the reads on views that are due, and retries those that wait for a view.
    fn advance_slow_reads(
        &mut self,
        now: Instant,
        snapshot_store: &mut SnapshotStore,
        checkers: &mut Checkers,
        drained: &mut DrainedOutputs,
    ) {
        while !self.has_lost_state {
            if let Some(due) = self.slow_reads.iter().position(|read| read.ends_at <= now) {
                let read = self.slow_reads.remove(due);
                self.finish_slow_read(now, read, drained);
            } else if self.applier.can_retry_read() {
                self.step(now, snapshot_store, checkers, drained);
            } else {
                break;
            }
        }
    }

    fn finish_slow_read(
        &mut self,
        now: Instant,
        running: RunningRead,
        drained: &mut DrainedOutputs,
    ) {
        let RunningRead {
            mut read, reply, ..
        } = running;
        read.run();
        let reply = reply.filter(|_| !read.is_dropped());
        if let Some(store) = self.applier.store()
            && let Err(error) = store.check()
        {
            self.lose_state(error);
            return;
        }

        // The shadows don't send this reply now, so it must not share a packet with others.
        if self.has_unflushed_replies {
            self.flush(now, drained);
        }
        let mut packets = Vec::new();
        let send = &mut |to, packet| packets.push((to, packet));
        self.applier.finish_slow_read(*read, send);
        self.applier.flush(send);

        if let Some(owed) = &mut self.owed_replies {
            owed.expect(reply);
            drained.record_verdict(
                owed.check_sent(&packets)
                    .and_then(|()| owed.check_flushed()),
            );
        }
        drained.replies.extend(packets);
        self.report_local_reads(now, false, drained);
    }

    /// Flushes the replies if they're due. The node must not learn of an applied entry before its
    /// replies have left.
    pub(super) fn end_batch(&mut self, now: Instant, drained: &mut DrainedOutputs) {
        if !self.has_unflushed_replies {
            return;
        }
        if self.thread.is_idle() || self.owes_report() || now >= self.batch_started_at + self.slice
        {
            self.flush(now, drained);
        }
    }

    /// Sends pending replies and FEEDBACK, and checks the replies against the [`Shadows`].
    fn flush(&mut self, now: Instant, drained: &mut DrainedOutputs) {
        self.batch_started_at = now;
        self.has_unflushed_replies = false;

        let first_flushed = drained.replies.len();
        self.applier.flush(&mut |to, packet| {
            if bundles::is_for_client(&packet) {
                drained.replies.push((to, packet));
            } else {
                drained.feedback.push((to, packet));
            }
        });

        let flushed = &drained.replies[first_flushed..];
        let owed_verdict = match &mut self.owed_replies {
            Some(owed) => owed.check_sent(flushed).and_then(|()| owed.check_flushed()),
            None => Ok(()),
        };
        let restored_verdict = match &mut self.restored {
            Some(restored) => restored.flush(flushed, &self.applier),
            None => Ok(()),
        };
        let twin_verdict = match &mut self.twin {
            Some(twin) => {
                twin.expect_packets(flushed);
                self.twin_queue
                    .drain(..)
                    .try_for_each(|TwinWork { work, digest }| twin.enqueue(work, digest))
            }
            None => Ok(()),
        };
        drained.record_verdict(restored_verdict.and(twin_verdict).and(owed_verdict));
    }

    /// Executes and checks all queued work.
    ///
    /// Replies to a bundle are held until [`end_batch`](Self::end_batch).
    pub(super) fn apply(
        &mut self,
        now: Instant,
        snapshot_store: &mut SnapshotStore,
        checkers: &mut Checkers,
        drained: &mut DrainedOutputs,
    ) {
        while !self.thread.is_idle() {
            self.step(now, snapshot_store, checkers, drained);
        }
    }

    /// Takes one step of the applier's loop, and returns whether that took service time. An applier
    /// without a state does nothing.
    fn step(
        &mut self,
        now: Instant,
        snapshot_store: &mut SnapshotStore,
        checkers: &mut Checkers,
        drained: &mut DrainedOutputs,
    ) -> bool {
        let queue = self.thread.queue();
        if self.has_lost_state {
            queue.pop();
            return false;
        }

        queue.start_slice(&mut self.applier);
        let step = queue.poll(&mut self.applier, &mut |_, _| ());
        let step = step.expect("only scheduled work fails in a poll");
        if self.has_unflushed_replies && !matches!(step, Step::Execute) {
            self.flush(now, drained);
        }

        match step {
            Step::Execute => {
                let first = self.thread.queue().first().expect("there is work");
                let work = first.work.clone();
                if work == Work::Reset {
                    self.reset(now, checkers, drained);
                } else if let Work::Resume(..) = work {
                    self.resume(now, checkers, drained);
                } else if self.applier.halted().is_some() {
                    self.execute_while_halted(now, work, checkers, drained);
                } else {
                    return self.run_service(now, work, checkers, drained);
                }
            }
            Step::Install(info) => {
                drained.record_verdict(self.install_snapshot(now, info, snapshot_store, checkers));
                // This fails the local reads that were waiting for a view.
                self.report_local_reads(now, false, drained);
            }
            Step::Snapshot(wanted) => {
                self.take_snapshot(&wanted, snapshot_store, checkers, drained)
            }
            // Only an operator reads that copy.
            Step::SetAside(_) => {}
            Step::SnapshotSkipped => {
                self.node
                    .handle_snapshot_store(now, SnapshotStoreEvent::NotSaved(None));
            }
            step => unreachable!("due work without overlap leads to {step:?}"),
        }
        false
    }

    /// Executes work that runs no operation. Returns whether that has changed the halt.
    fn execute_unchecked(&mut self) -> bool {
        let halt_before = self.applier.halt();
        let queue = self.thread.queue();
        queue
            .execute(&mut self.applier, &mut |_, _| (), &mut |_, _, _| true)
            .expect("the work runs no operation");
        self.node.handle_halted(self.applier.halt());
        self.applier.halt() != halt_before
    }

    /// Lets the applier finish the entry on which it has halted, and send its replies.
    fn resume(&mut self, now: Instant, checkers: &mut Checkers, drained: &mut DrainedOutputs) {
        let mut packets = Vec::new();
        let send = &mut |to, packet| packets.push((to, packet));
        let queue = self.thread.queue();
        queue
            .execute(&mut self.applier, send, &mut |_, _, _| true)
            .expect("the work runs no operation");
        self.check_settled(packets, checkers, drained);
        self.flush(now, drained);
        self.node.handle_halted(self.applier.halt());
    }

    /// Checks the end of an entry with failed calls, if that has come and has sent `packets`.
    fn check_settled(
        &mut self,
        packets: Vec<(Address, Bytes)>,
        checkers: &mut Checkers,
        drained: &mut DrainedOutputs,
    ) {
        let has_ended = !self.applier.has_failed_calls();
        if let Some(last) = self.unsettled.take_if(|_| has_ended)
            && let Some(owed) = &mut self.owed_replies
        {
            let log = self.node.consensus().log();
            let verdict = log.skip_at(last.index, LogIndex::MAX);
            drained.record_verdict(checkers.check_settled(&self.node, &last, &mut self.applier));
            drained.record_verdict(owed.check_settled(verdict, &self.applier));
            drained.record_verdict(owed.check_sent(&packets));
        }
        if let Some(twin) = &mut self.twin {
            twin.expect_packets(&packets);
        }
        drained.replies.extend(packets);
    }

    fn forget_unsettled(&mut self) {
        self.unsettled = None;
        if let Some(owed) = &mut self.owed_replies {
            owed.forget_unsettled();
        }
    }

    fn execute_while_halted(
        &mut self,
        now: Instant,
        work: Work,
        checkers: &mut Checkers,
        drained: &mut DrainedOutputs,
    ) {
        let has_halt_changed = self.execute_unchecked();
        self.report_local_reads(now, false, drained);
        if !has_halt_changed {
            self.feed_twin_past_panic(work, checkers);
        } else if let Some(twin) = &mut self.twin {
            drained.record_verdict(twin.enqueue(work, None));
        }
    }

    fn take_snapshot(
        &mut self,
        wanted: &SnapshotRequest,
        snapshot_store: &mut SnapshotStore,
        checkers: &mut Checkers,
        drained: &mut DrainedOutputs,
    ) {
        if checkers.is_enabled() {
            drained.record_verdict(checkers.snapshots().check_taken(
                &self.node,
                wanted,
                &self.applier,
            ));
        }
        if let Some(restored) = &mut self.restored {
            drained.record_verdict(restored.restore(&self.applier));
        }

        let frozen = Box::new(self.applier.freeze());
        let is_checkpoint = snapshot_store
            .store()
            .is_some_and(|store| frozen.belongs_in(store));
        let job = if is_checkpoint {
            Job::Checkpoint
        } else {
            Job::Snapshot
        };
        let duration = snapshot_store.push(job(wanted.clone(), frozen));
        drained.snapshot_job_duration = drained.snapshot_job_duration.or(duration);
    }

    /// Executes one stride of `work`, which is first in the queue, and handles storage errors and
    /// panics. Returns whether it took service time.
    fn run_service(
        &mut self,
        now: Instant,
        work: Work,
        checkers: &mut Checkers,
        drained: &mut DrainedOutputs,
    ) -> bool {
        self.slice = self.applier.slice(&work);
        let Applied {
            result,
            has_executed_request,
            last_packets,
        } = self.apply_and_check(now, &work, checkers, drained);

        if let Some(store) = self.applier.store()
            && let Err(error) = store.check()
        {
            self.lose_state(error);
            return has_executed_request;
        }
        if self.watchdog.is_stuck() {
            self.drop_state();
            return has_executed_request;
        }
        self.check_settled(last_packets, checkers, drained);
        self.report_local_reads(now, self.applier.halted().is_none(), drained);

        if result.is_err() && self.may_halt {
            self.desync_restored();
            self.flush(now, drained);
            self.feed_twin_past_panic(work, checkers);
            self.node.handle_halted(self.applier.halt());
            return has_executed_request;
        }

        self.has_unflushed_replies = true;
        if !is_from_bundle(&work) {
            self.flush(now, drained);
        }
        if result.expect("simulated services do not panic") == Completion::Paused {
            self.thread.pace_remainder(self.node.me().node());
        }
        has_executed_request
    }

    fn desync_restored(&mut self) {
        if let Some(restored) = &mut self.restored {
            restored.stop_following();
        }
    }

    fn report_local_reads(
        &mut self,
        now: Instant,
        is_for_twin: bool,
        drained: &mut DrainedOutputs,
    ) {
        let replies: Vec<LocalReply> = self.applier.take_local_replies().collect();
        for reply in replies {
            if let Some(twin) = &mut self.twin
                && is_for_twin
            {
                twin.expect_local_reply(&reply);
            }
            self.node.handle_local_read_finished(now, reply.id);
            drained.record_verdict(self.local_reads.check_executed(
                &self.node,
                &self.applier,
                reply,
            ));
        }
    }

    /// Passes work to the applier, checking each operation.
    ///
    /// The shadows receive a bundle's operations one by one. The exception is a bundle that the
    /// applier finished in this call, which the twin receives whole.
    fn apply_and_check(
        &mut self,
        now: Instant,
        work: &Work,
        checkers: &mut Checkers,
        drained: &mut DrainedOutputs,
    ) -> Applied {
        let Self {
            node,
            applier,
            thread,
            twin_queue: for_twin,
            twin,
            restored,
            owed_replies,
            local_reads,
            slow_reads,
            slow_read_time,
            unsettled,
            watchdog,
            ..
        } = self;

        let mut misses_deadline = false;
        if let Work::Query(read) = work {
            drained.record_verdict(checkers.check_direct_read(
                node,
                applier.applied(),
                &read.request,
            ));
            misses_deadline = read.leader_time >= Some(applier.apply_report().next_expiry);
        }

        let sent = RefCell::new(Vec::new());
        let twin_queue_start = for_twin.len();
        let send = &mut |to, packet| sent.borrow_mut().push((to, packet));
        let probe = checkers.probe();
        let mut has_executed_request = false;
        let mut waits = applier.counters().waits_for_views;

        // Runs after each operation. Returns `false` after a table failure or a fatal write, when
        // the applier must not send anything more.
        let mut check = |applier: &mut Applier, work: Work, effect: Effect| {
            has_executed_request |= matches!(effect, Effect::Wrote | Effect::Queried);
            let packets = sent.take();
            let calls = (probe.take_calls)(applier);
            if applier.store().is_some_and(|store| store.check().is_err()) {
                return false;
            }

            if let Work::Apply(operation) = &work {
                if effect == Effect::Wrote && !watchdog.lets_finish(now, operation) {
                    return false;
                }
                if operation.part.is_last && applier.has_failed_calls() {
                    *unsettled = Some(operation.clone());
                }
            }

            let digest = applier.take_digest();
            if let Some(digest) = digest {
                node.handle_digest(now, digest);
            }

            if let Work::Apply(operation) = &work
                && checkers.is_enabled()
            {
                drained.record_verdict(checkers.check_applied(node, operation, effect, applier));
                checkers.record_state(node, operation, applier);
                if let Some(calls) = &calls {
                    drained.record_verdict(checkers.check_service_calls(
                        node,
                        operation,
                        effect,
                        &calls.completed,
                        applier,
                    ));
                }
            }
            let is_pull = matches!(work, Work::Pull { .. });
            let started = applier.take_slow_read();
            let earlier_waits = std::mem::replace(&mut waits, applier.counters().waits_for_views);
            let is_slow = started.is_some() || waits > earlier_waits;
            let must_skip = node.running_reads().will_skip(&work);
            if must_skip && effect == Effect::Queried {
                drained.record_verdict(Err(Violation::WrongCalls {
                    index: applier.applied(),
                    what: "a read was executed although it had been withdrawn".to_owned(),
                }));
            }
            let may_skip = must_skip || node.running_reads().is_refusing();
            let is_withdrawn = may_skip && effect == Effect::ReadElsewhere;
            let mut reply = None;
            if checkers.is_enabled() && !is_pull && !is_withdrawn {
                let owed_replies =
                    owed_replies.get_or_insert_with(|| Replies::new(node.me().node()));
                let calls = calls.as_ref();
                drained.record_verdict(if is_slow {
                    let owed = owed_replies.check_slow_read(&work, effect, calls, applier);
                    // A waiting read is owed its reply only once it has been retried.
                    owed.map(|owed| reply = owed.filter(|_| waits == earlier_waits))
                } else {
                    owed_replies.check_work(&work, effect, calls, applier)
                });
                drained.record_verdict(owed_replies.check_sent(&packets));
            }

            if let Some(read) = started {
                if let Work::LocalRead { id, .. } = work {
                    drained.record_verdict(local_reads.check_started(node, applier, id));
                }
                let ends_at = now + *slow_read_time;
                slow_reads.push(RunningRead {
                    ends_at,
                    read,
                    reply,
                });
            }
            // Whether a watched read is held depends on when the state was last restored.
            let is_watched = matches!(&work, Work::Query(DirectRead { wait: Some(wait), .. })
                if wait.seen.is_some_and(|seen| seen.index > 0));
            if is_watched {
                drained.replies.extend(packets);
                return true;
            }
            if is_slow || is_withdrawn {
                // The shadows would reply at another time, so they get the read only if it's part
                // of the log.
                let Work::Apply(operation) = &work else {
                    return true;
                };
                if let Some(twin) = twin {
                    twin.expect_slow_read(operation.entry.request.rid);
                }
                if let Some(restored) = restored {
                    restored.stop_following();
                }
            }

            if (probe.is_damaged)(applier) {
                // The shadows didn't suffer this fault, so they can't be compared any more.
                *twin = None;
                *restored = None;
            }
            if let Some(restored) = restored {
                // The copy would end the entry in the same call.
                if applier.has_failed_calls() {
                    restored.stop_following();
                }
                drained.record_verdict(restored.mirror_work(&work, effect, &packets, applier));
            }
            if misses_deadline && effect == Effect::Queried {
                drained.record_verdict(Err(Violation::WrongCalls {
                    index: applier.applied(),
                    what: "a direct read overtook a session expiry that was due".to_owned(),
                }));
            }
            if let Some(twin) = twin {
                twin.expect_packets(if is_pull { &[] } else { &packets });
                for_twin.push(TwinWork { work, digest });
            }

            drained.replies.extend(packets);
            true
        };

        let stride = thread.first_pace().map_or(Stride::Bundle, Pace::stride);
        let mut should_continue = |applier: &mut Applier, operation: &Committed, effect: Effect| {
            let is_healthy = check(applier, Work::Apply(operation.clone()), effect);
            is_healthy && stride == Stride::Bundle
        };
        let result = thread.queue().execute(applier, send, &mut should_continue);
        if let Ok(Completion::Handled(effect)) = result {
            check(applier, work.clone(), effect);
        }

        // Merge a completed bundle's operations back together for the twin.
        if result == Ok(Completion::Applied) && for_twin.len() > twin_queue_start + 1 {
            let bundle = TwinWork {
                work: work.clone(),
                digest: None,
            };
            for_twin.splice(twin_queue_start.., [bundle]);
        }
        // Discard the calls of an operation that panicked.
        (probe.take_calls)(applier);
        Applied {
            result,
            has_executed_request,
            last_packets: sent.take(),
        }
    }

    /// Gives the twin the operations from the panicking one onwards. Its workers may answer some of
    /// the later ones, and the checkers verify that those replies still hold once the entry is
    /// skipped.
    fn feed_twin_past_panic(&mut self, work: Work, checkers: &mut Checkers) {
        let Some(twin) = &mut self.twin else { return };
        let Work::Apply(committed) = &work else {
            return;
        };
        let Some(halt) = self.applier.halt() else {
            return;
        };

        for operation in committed.split() {
            if (operation.index, operation.part.position) >= (halt.index, halt.position) {
                checkers.record_scheduled(&operation);
                twin.enqueue_after_panic(Work::Apply(operation));
            }
        }
    }

    fn drain_twin(&mut self, checkers: &mut Checkers) -> checkers::Result {
        self.finish_workers()?;
        let Some(twin) = &mut self.twin else {
            return Ok(());
        };
        for packet in twin.take_early_packets() {
            checkers.check_reply(self.node.me().node(), &packet)?;
        }
        Ok(())
    }

    /// Resets the applier, so that it replays its log without the calls that were dropped.
    fn reset(&mut self, now: Instant, checkers: &mut Checkers, drained: &mut DrainedOutputs) {
        if self.has_unflushed_replies {
            self.flush(now, drained);
        }
        drained.record_verdict(self.drain_twin(checkers));
        self.execute_unchecked();
        self.forget_unsettled();
        self.desync_restored();
        checkers.on_replay_from_start(self.node.me().node());

        if let Some(twin) = &mut self.twin {
            drained.record_verdict(twin.enqueue(Work::Reset, None));
            drained.record_verdict(twin.catch_up(&self.applier));
        }
        self.report_local_reads(now, false, drained);
    }

    fn install_snapshot(
        &mut self,
        now: Instant,
        info: SnapshotInfo,
        snapshot_store: &mut SnapshotStore,
        checkers: &mut Checkers,
    ) -> checkers::Result {
        let twin_verdict = self.drain_twin(checkers);
        self.forget_unsettled();
        self.desync_restored();

        let to_storage_error = |error| match error {
            RestoreError::Tables(error) => error,
            error => {
                assert!(
                    error.is_damage(),
                    "a frozen state cannot be restored: {error}"
                );
                StorageError::Damaged(error.to_string())
            }
        };
        let result = if snapshot_store.is_in_store(&info) {
            self.applier.resume(&info).map_err(to_storage_error)
        } else {
            snapshot_store.open(&info).and_then(|opened| {
                let mut opened =
                    opened.expect("a snapshot store keeps a snapshot until it is installed");
                self.applier
                    .restore(&mut opened.state)
                    .map_err(to_storage_error)
            })
        };
        if let Err(error) = result {
            self.lose_state(error);
            return twin_verdict;
        }
        assert_eq!(
            self.applier.applied(),
            info.index,
            "the applier must resume at the snapshot's index"
        );

        if let Some(twin) = &mut self.twin {
            twin.install_state(&self.applier);
        }
        let install_verdict = checkers.check_installed(&self.node, info.index, &self.applier);
        self.node.handle_halted(self.applier.halt());
        self.node
            .handle_snapshot_store(now, SnapshotStoreEvent::Installed(info));
        twin_verdict.and(install_verdict)
    }

    fn lose_state(&mut self, error: StorageError) {
        self.drop_state();
        self.node.handle_storage_error(error);
    }

    fn drop_state(&mut self) {
        self.has_lost_state = true;
        self.slow_reads.clear();
        self.has_unflushed_replies = false;
        self.twin = None;
        self.restored = None;
    }

    /// Whether the node has yet to hear of executed entries or direct reads.
    pub(super) fn owes_report(&self) -> bool {
        let has_news =
            self.applier.applied() > self.node.applied() || self.applier.executed_reads().is_some();
        has_news && !self.watchdog.is_stuck()
    }

    /// Whether the progress report can't wait for the node's next input.
    pub(super) fn is_report_due(&mut self) -> bool {
        if !self.owes_report() {
            return false;
        }
        if !self.reports_late || self.node.awaits_applied() {
            return true;
        }

        let has_urgent_reads = self
            .applier
            .executed_reads()
            .is_some_and(ExecutedReads::is_urgent);
        has_urgent_reads
            || self
                .applier
                .apply_report()
                .is_urgent_after(&self.apply_report)
    }

    pub(super) fn defer_report(&mut self, now: Instant) {
        self.report_deferred_at = if self.owes_report() { Some(now) } else { None };
    }

    pub(super) fn deliver_deferred_report(&mut self, now: Instant) {
        if self.report_deferred_at.is_some() && !self.has_unflushed_replies {
            self.report_applied(now);
        }
    }

    /// Tells the node how far the applier has got, and which direct reads it executed.
    pub(super) fn report_applied(&mut self, now: Instant) {
        if self.watchdog.is_stuck() {
            return;
        }
        self.apply_report = self.applier.apply_report();
        // The node learns of timers only from this report, so a later deadline makes them late.
        self.node.handle_apply_report(ApplyReport {
            next_timer: self.apply_report.next_timer + self.timer_delay,
            ..self.apply_report
        });

        let first_index_before = self.node.consensus().log().first();
        let applied_at = self.report_deferred_at.take().unwrap_or(now);
        self.node
            .handle_applied_at(now, applied_at, self.applier.applied());
        if let Some(reads) = self.applier.take_executed_reads() {
            self.node.handle_executed_reads(now, applied_at, reads);
        }

        if self.node.consensus().log().first() > first_index_before {
            self.has_evicted = true;
        }
    }

    pub(crate) fn finish_workers(&mut self) -> checkers::Result {
        match &mut self.twin {
            Some(twin) => twin.catch_up(&self.applier),
            None => Ok(()),
        }
    }

    pub(super) fn check(&mut self) -> checkers::Result {
        self.self_check.run(|| self.node.check())
    }

    pub(crate) fn add_counters(&self, totals: &mut CounterTotals) {
        tally::add_node(totals, &self.node, &self.applier, self.twin.as_ref());
    }
}

fn is_from_bundle(work: &Work) -> bool {
    let request = match work {
        Work::Apply(committed) => &committed.entry.request,
        Work::Query(DirectRead { request, .. }) | Work::RetransmitReply { request } => request,
        _ => return false,
    };
    request.bundling != Bundling::Single
}
