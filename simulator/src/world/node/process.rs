//! The process of a node: its cores, and the execution of their outputs.

use std::cell::RefCell;
use std::time::Duration;

use bytes::Bytes;
use hovercraft_core::applier::{
    Applier, ApplyPanic, ApplyReport, Committed, DirectRead, Effect, ExecutedReads, LocalReply,
    RestoreError, SLICE, StateDigest, Work,
};
use hovercraft_core::log::entry::Bundling;
use hovercraft_core::node::{LocalRead, StopReason};
use hovercraft_core::snapshot::{SnapshotInfo, SnapshotStoreEvent, SnapshotStoreWork};
use hovercraft_core::storage::{StorageError, Stored};
use hovercraft_core::{Node, Output};
use r2p2::{Address, Instant};
use rand::Rng;

use super::service_thread::{ServiceThread, Waiting};
use crate::addresses::PEER_PORT;
use crate::bundles;
use crate::checkers::local_reads::LocalReads;
use crate::checkers::notices::{self, Knowledge};
use crate::checkers::process::ProcessCheckers;
use crate::checkers::replies::Replies;
use crate::checkers::restored::Restored;
use crate::checkers::self_check::SelfCheck;
use crate::checkers::{self, Checkers, Violation};
use crate::flight::{Party, message};
use crate::twin::Twin;
use crate::world::datagram::Datagram;
use crate::world::record::tally::{self, CounterTotals};
use crate::world::storage::snapshot_store::{Job, SnapshotStore};

/// The collected outputs of a node.
pub(super) struct Drained {
    /// Packets of the node itself, for other nodes and for clients.
    pub(super) sends: Vec<Output>,
    /// Packets for clients from the applier, the part of the node that executes entries.
    pub(super) replies: Vec<(Address, Bytes)>,
    /// FEEDBACK for gateways and routers.
    pub(super) feedback: Vec<(Address, Bytes)>,
    /// Duration of a sync that has begun.
    pub(super) sync: Option<Duration>,
    /// Duration of a snapshot store job that has begun.
    pub(super) snapshot_store: Option<Duration>,
    /// The first violation that the outputs show.
    pub(super) found: checkers::Result,
    pub(super) end: End,
}

impl Drained {
    pub(super) fn new() -> Self {
        Self {
            sends: Vec::new(),
            replies: Vec::new(),
            feedback: Vec::new(),
            sync: None,
            snapshot_store: None,
            found: Ok(()),
            end: End::Waits(Instant::FAR_FUTURE),
        }
    }

    /// Adds the result of a checker.
    pub(super) fn judge(&mut self, found: checkers::Result) {
        if self.found.is_ok() {
            self.found = found;
        }
    }
}

/// Reason why a node has no more outputs.
pub(super) enum End {
    /// The node waits, at most until this time.
    Waits(Instant),
    Stopped(StopReason),
    /// The process has crashed between two outputs, so the next ones are lost.
    Crashed,
}

/// The memory of a node's process.
pub(crate) struct Process {
    node: Node,
    applier: Applier,
    thread: ServiceThread,
    /// Start of the applier's current batch of work: the time of its last flush of replies, or of
    /// its first work after being idle.
    batch_began: Instant,
    /// Time for which the applier may batch work before it flushes its replies: the
    /// [slice](Work::slice) of the last work.
    slice: Duration,
    /// Whether the applier has executed work since its last flush.
    is_unflushed: bool,
    /// The work that the applier has executed since its last flush, with its state digests, kept
    /// for the twin (a second applier with worker threads). The twin must not answer before the
    /// applier.
    for_twin: Vec<(Work, Option<StateDigest>)>,
    /// A second applier that executes the same work on worker threads, and must agree with the
    /// first.
    twin: Option<Twin>,
    /// A further applier that is restored from each snapshot and then executes the same work. It
    /// must agree with the main applier.
    restored: Option<Restored>,
    self_check: SelfCheck,
    /// The checkers for this process; `None` in a world without checks.
    checkers: Option<ProcessCheckers>,
    /// Checks that the applier sends the replies that its work requires. It is created at the first
    /// work, if the checkers are on.
    owed_replies: Option<Replies>,
    local_reads: LocalReads,
    /// See [`HostSettings::may_halt`](crate::world::HostSettings::may_halt).
    may_halt: bool,
    /// Whether a damaged snapshot has left the applier without a state, so that the node stops.
    has_lost_state: bool,
    /// Whether the node learns of executed entries only with its next input, unless it waits for
    /// them. This imitates a separate apply thread.
    reports_late: bool,
    /// Time since which a report of executed entries has been deferred until the node's next input.
    report_left: Option<Instant>,
    /// The applier's last status report that was passed to the node.
    apply_report: ApplyReport,
    /// Whether the node makes an extra [full pass](Self::pass_again) over all its parts before it
    /// sleeps, to check that it has forgotten no work.
    passes_again: bool,
    /// Whether a report of executed entries has evicted entries from the in-memory log since the
    /// last extra full pass (`pass_again`).
    has_evicted: bool,
}

impl Process {
    pub(super) fn new(
        node: Node,
        applier: Applier,
        (twin, restored): (Option<Twin>, Option<Restored>),
        checkers: Option<ProcessCheckers>,
        local_reads: LocalReads,
        may_halt: bool,
    ) -> Self {
        let self_check = SelfCheck::new(Party::Node(node.me().node().0));
        Self {
            owed_replies: None,
            node,
            applier,
            thread: ServiceThread::default(),
            batch_began: Instant::ZERO,
            slice: SLICE,
            is_unflushed: false,
            for_twin: Vec::new(),
            twin,
            restored,
            self_check,
            checkers,
            local_reads,
            may_halt,
            has_lost_state: false,
            reports_late: false,
            report_left: None,
            apply_report: ApplyReport::default(),
            passes_again: false,
            has_evicted: false,
        }
    }

    /// Chooses at random how this process drives its node: whether it reports executed entries
    /// late, and whether it makes extra full passes. See
    /// [`WorldConfig::varied_drivers`](crate::world::WorldConfig::varied_drivers).
    pub(super) fn draw_habits(&mut self, rng: &mut impl Rng) {
        (self.reports_late, self.passes_again) = (rng.random_ratio(1, 2), rng.random_ratio(1, 4));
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

    /// Hands a datagram to the node.
    pub(super) fn receive(
        &mut self,
        now: Instant,
        arrived: Instant,
        datagram: &Datagram,
    ) -> checkers::Result {
        let Datagram {
            address,
            via,
            from,
            what,
            ref packet,
            ..
        } = *datagram;
        if address.port() != PEER_PORT {
            self.node
                .handle_client_packet(now, arrived, via, from, packet);
            return Ok(());
        }
        let before = Knowledge::at(what, self.node.consensus());
        let deliver = |node: &mut Node| node.handle_peer_packet(now, from, packet);
        let checkers = self
            .checkers
            .as_mut()
            .filter(|_| ProcessCheckers::inspects(what));
        match checkers.and_then(|checkers| Some((checkers, message(packet)?))) {
            Some((checkers, message)) => {
                checkers.receive(now, &mut self.node, &message, deliver)?
            }
            None => deliver(&mut self.node),
        }
        self.observe(now)?;
        if let Some(before) = before
            && let Some(after) = Knowledge::at(what, self.node.consensus())
        {
            notices::check(self.node.me().node(), before, after)?;
        }
        Ok(())
    }

    /// Tells the node that its batches of disk writes up to `number` are durable.
    pub(super) fn handle_persisted(&mut self, now: Instant, number: u64) {
        self.checkers
            .iter_mut()
            .for_each(|checkers| checkers.persisted(now, number));
        self.node.handle_persisted(now, number);
    }

    /// Gives the node a local read.
    pub(super) fn read_locally(&mut self, now: Instant, read: LocalRead) {
        self.local_reads.submitted(&read);
        self.node.read_locally(now, read);
    }

    pub(super) fn local_reads(&mut self) -> &mut LocalReads {
        &mut self.local_reads
    }

    /// Notes that the next step of the node carries out a command of an operator.
    pub(crate) fn note_command(&mut self) {
        self.checkers
            .iter_mut()
            .for_each(ProcessCheckers::commanded);
    }

    /// Checks the steps that the node has just taken.
    pub(super) fn observe(&mut self, now: Instant) -> checkers::Result {
        self.checkers
            .as_mut()
            .map_or(Ok(()), |checkers| checkers.observe(now, &self.node))
    }

    /// Takes the next output of the node, and checks it. `stored` is the durable data on the node's
    /// disk, if it has one.
    pub(super) fn poll_output(
        &mut self,
        now: Instant,
        stored: Option<&Stored>,
        drained: &mut Drained,
    ) -> Output {
        let output = match self.node.poll_output(now) {
            Output::Timeout(due, _) if self.passes_again && due > now && self.node.is_steady() => {
                self.pass_again(now, due, drained)
            }
            output => output,
        };
        if let Some(checkers) = &mut self.checkers {
            drained.judge(checkers.output(
                now,
                &self.node,
                (self.applier.applied(), stored),
                &output,
            ));
        }
        drained.judge(self.local_reads.output(&self.node, &output));
        output
    }

    /// Makes a node in a steady state, which wants to sleep until `due`, poll all its parts once
    /// more, and returns the first output. Reports a violation if that finds work that must not
    /// wait. Such forgotten work would be a stall that the next tick hides.
    fn pass_again(&mut self, now: Instant, due: Instant, drained: &mut Drained) -> Output {
        let too_old = self.node.counters().requests_refused_waited_too_long;
        self.node.unsettle();
        let output = self.node.poll_output(now);
        let may_wait = match &output {
            Output::Timeout(at, _) => *at >= due,
            // The reason for a failure is checked again before any read is executed.
            Output::LocalReadFailed { .. } => true,
            Output::Apply(work) => matches!(work, Work::Probe { .. } | Work::Snapshot(_)),
            // A report of the applier moves entries out of the memory, which a leader then reads
            // ahead.
            Output::SnapshotStore(SnapshotStoreWork::ReadJournal { .. }) => self.has_evicted,
            Output::SnapshotStore(work) => matches!(work, SnapshotStoreWork::Export),
            Output::Persist(batch) => {
                batch.compacted.is_some() && batch.records.is_empty() && batch.hard_state.is_none()
            }
            _ => self.node.counters().requests_refused_waited_too_long > too_old,
        };
        self.has_evicted = false;
        if !may_wait {
            let rule = "a turn leaves only the work that may wait for a tick (architecture.md)";
            let sent = if let Output::Peers { packet, .. } = &output {
                message(packet)
            } else {
                None
            };
            let what =
                format!("would sleep until {due:?}, but a full pass gives {output:?} {sent:?}");
            drained.judge(Err(Violation::RuleBroken {
                rule,
                node: self.node.me().node(),
                what,
            }));
        }
        output
    }

    /// Queues work for a service that needs `service_time` for each request, plus `delay` for this
    /// work. Returns the work if the caller can execute it at once.
    pub(super) fn enqueue(
        &mut self,
        now: Instant,
        work: Work,
        service_time: Duration,
        delay: Duration,
    ) -> Option<Work> {
        if self.thread.is_idle() {
            self.batch_began = now;
        }
        self.thread
            .push(now, work, self.node.me().node(), (service_time, delay))
    }

    /// Returns when the service finishes the oldest work that waits for it.
    pub(super) fn service_due(&self) -> Instant {
        self.thread.due()
    }

    /// Carries out the waiting work whose time has come.
    pub(super) fn serve(
        &mut self,
        now: Instant,
        snapshot_store: &mut SnapshotStore,
        checkers: &mut Checkers,
        drained: &mut Drained,
    ) {
        let served = |applier: &Applier| {
            applier.counters().writes_applied + applier.counters().reads_executed
        };
        while let Some((Waiting { work, pace }, due)) = self.thread.pop(now) {
            let before = served(&self.applier);
            if let Some(work) = self.execute(
                now,
                (work, pace.pauses()),
                snapshot_store,
                checkers,
                drained,
            ) {
                self.thread
                    .resume(Waiting { work, pace }, self.node.me().node());
            }
            if served(&self.applier) > before {
                self.thread.served_until(due);
            }
        }
    }

    /// Flushes the applier's replies if no work waits, the batch has used up its time slice, or
    /// executed entries are unreported. The node must not learn of an applied entry before its
    /// replies have left.
    pub(super) fn end_batch(&mut self, now: Instant, drained: &mut Drained) {
        if self.is_unflushed
            && (self.thread.is_idle() || self.owes_report() || now >= self.batch_began + self.slice)
        {
            self.flush(now, drained);
        }
    }

    /// Sends the applier's waiting replies and FEEDBACK, and checks them against the extra appliers
    /// that shadow it (`twin` and `restored`).
    fn flush(&mut self, now: Instant, drained: &mut Drained) {
        let earlier = drained.replies.len();
        (self.batch_began, self.is_unflushed) = (now, false);
        self.applier.flush(&mut |to, packet| {
            if bundles::has_replies(&packet) {
                &mut drained.replies
            } else {
                &mut drained.feedback
            }
            .push((to, packet));
        });
        let owed_replies = &drained.replies[earlier..];
        let owed = self.owed_replies.as_mut().map_or(Ok(()), |owed| {
            owed.sent(owed_replies).and_then(|()| owed.flushed())
        });
        let restored = self
            .restored
            .as_mut()
            .map_or(Ok(()), |copy| copy.flush(owed_replies, &self.applier));
        let twin = self.twin.as_mut().map_or(Ok(()), |twin| {
            twin.expect(owed_replies);
            self.for_twin
                .drain(..)
                .try_for_each(|(work, digest)| twin.follow(work, digest))
        });
        drained.judge(restored.and(twin).and(owed));
    }

    /// Carries out work for the applier, and checks its results. The replies to a bundle (a request
    /// with several operations) wait for [`end_batch`](Self::end_batch).
    pub(super) fn apply(
        &mut self,
        now: Instant,
        work: Work,
        snapshot_store: &mut SnapshotStore,
        checkers: &mut Checkers,
        drained: &mut Drained,
    ) {
        let mut rest = Some(work);
        while let Some(work) = rest {
            rest = self.execute(now, (work, false), snapshot_store, checkers, drained);
        }
    }

    /// Like [`apply`](Self::apply), but returns the unexecuted rest of a bundle (a request with
    /// several operations). With `pauses`, only its first operation is executed.
    fn execute(
        &mut self,
        now: Instant,
        (work, pauses): (Work, bool),
        snapshot_store: &mut SnapshotStore,
        checkers: &mut Checkers,
        drained: &mut Drained,
    ) -> Option<Work> {
        if self.is_unflushed && matches!(work, Work::Install(_) | Work::Reset | Work::Snapshot(_)) {
            self.flush(now, drained);
        }
        let is_bundled = is_from_bundle(&work);
        match work {
            _ if self.has_lost_state => {}
            Work::Install(info) => drained.judge(self.install(now, info, snapshot_store, checkers)),
            Work::Reset => drained.judge(self.reset(checkers)),
            Work::Snapshot(_) if self.applier.halted().is_some() => {
                self.node
                    .handle_snapshot_store(now, SnapshotStoreEvent::NotSaved(None));
            }
            Work::Query(_) | Work::LocalRead { .. } if self.applier.halted().is_some() => {
                self.applier
                    .handle(work, &mut |_, _| ())
                    .expect("a halted applier executes nothing");
                self.finish_local_reads(now, drained);
            }
            _ if self.applier.halted().is_some() => self.overtake_panic(work, checkers),
            Work::Snapshot(ref wanted) => {
                if checkers.are_on() {
                    drained.judge(
                        checkers
                            .snapshots()
                            .taken(&self.node, wanted, &self.applier),
                    );
                }
                drained.judge(
                    self.restored
                        .as_mut()
                        .map_or(Ok(()), |copy| copy.restore(&self.applier)),
                );
                let frozen = Box::new(self.applier.freeze());
                let is_checkpoint = snapshot_store
                    .store()
                    .is_some_and(|store| frozen.belongs_in(store));
                let job = if is_checkpoint { Job::Save } else { Job::Take };
                let wait = snapshot_store.push(job(wanted.clone(), frozen));
                drained.snapshot_store = drained.snapshot_store.or(wait);
            }
            mut work => {
                self.applier.prefetch([&work]);
                self.slice = self.applier.slice(&work);
                let handled = self.handle(now, (&mut work, pauses), checkers, drained);
                if let Some(Err(error)) = self.applier.store().map(|store| store.check()) {
                    self.lose_state(error);
                    return None;
                }
                self.finish_local_reads(now, drained);
                if handled.is_err() && self.may_halt {
                    self.restored.iter_mut().for_each(Restored::lose_track);
                    self.flush(now, drained);
                    self.overtake_panic(work, checkers);
                    self.node.handle_halted(self.applier.halt());
                    return None;
                }
                self.is_unflushed = true;
                if !is_bundled {
                    self.flush(now, drained);
                }
                return (!handled.expect("simulated services do not panic")).then_some(work);
            }
        }
        None
    }

    /// Checks the results of the local reads that the applier has just executed, and tells the
    /// node.
    fn finish_local_reads(&mut self, now: Instant, drained: &mut Drained) {
        let replies: Vec<LocalReply> = self.applier.take_local_replies().collect();
        for reply in replies {
            if let Some(twin) = self
                .twin
                .as_mut()
                .filter(|_| self.applier.halted().is_none())
            {
                twin.expect_local(&reply);
            }
            self.node.handle_local_read_finished(now, reply.id);
            drained.judge(self.local_reads.executed(&self.node, &self.applier, reply));
        }
    }

    /// Passes work to the applier, and checks each operation. Returns whether the work is complete.
    ///
    /// The applier takes a bundle (a request with several operations) whole. The shadow applier
    /// `restored` takes the operations one by one. So does `twin`, unless the applier has executed
    /// the whole rest of the bundle at once.
    fn handle(
        &mut self,
        now: Instant,
        (work, pauses): (&mut Work, bool),
        checkers: &mut Checkers,
        drained: &mut Drained,
    ) -> Result<bool, ApplyPanic> {
        let Self {
            node,
            applier,
            for_twin,
            twin,
            restored,
            owed_replies,
            ..
        } = self;
        let mut misses_deadline = false;
        if let Work::Query(read) = work {
            drained.judge(checkers.read_directly(node, applier.applied(), &read.request));
            misses_deadline = read.leader_time >= Some(applier.apply_report().due);
        }
        let sent = RefCell::new(Vec::new());
        let earlier = for_twin.len();
        let send = &mut |to, packet| sent.borrow_mut().push((to, packet));
        let probe = checkers.probe();
        // Returns false if a table has failed. The node then stops, and sends nothing more.
        let mut check = |applier: &mut Applier, work: Work, effect| {
            let packets = sent.take();
            let calls = (probe.take_calls)(applier);
            if applier.store().is_some_and(|store| store.check().is_err()) {
                return false;
            }
            let digest = applier.take_digest();
            digest
                .into_iter()
                .for_each(|digest| node.handle_digest(now, digest));
            if let (Work::Apply(operation), true) = (&work, checkers.are_on()) {
                drained.judge(checkers.applied(node, operation, effect, applier));
                checkers.record_state(node, operation, applier);
                if let Some(calls) = &calls {
                    drained.judge(checkers.called(node, (operation, effect), calls, applier));
                }
            }
            let is_pull = matches!(work, Work::Pull { .. });
            if checkers.are_on() && !is_pull {
                let owed_replies =
                    owed_replies.get_or_insert_with(|| Replies::new(node.me().node()));
                drained.judge(owed_replies.handled(&work, effect, calls.as_deref(), applier));
                drained.judge(owed_replies.sent(&packets));
            }
            if (probe.is_damaged)(applier) {
                // The copies have not met the fault.
                (*twin, *restored) = (None, None);
            }
            drained.judge(
                restored
                    .as_mut()
                    .map_or(Ok(()), |copy| copy.follow(&work, effect, &packets, applier)),
            );
            // Workers need not postpone a read for the timer of a partition that it does not use.
            if let Some(twin) = twin
                .as_mut()
                .filter(|_| !(misses_deadline && effect == Effect::ReadPostponed))
            {
                twin.expect(if is_pull { &[] } else { &packets });
                for_twin.push((work, digest));
            }
            drained.replies.extend(packets);
            true
        };
        let handled = if let Work::Apply(committed) = work {
            let mut goes_on = |applier: &mut Applier, operation: &Committed, effect: Effect| {
                check(applier, Work::Apply(operation.clone()), effect) && !pauses
            };
            applier.apply(committed, send, &mut goes_on)
        } else {
            applier
                .handle(work.clone(), send)
                .map(|effect| _ = check(applier, work.clone(), effect))
                .map(|()| true)
        };
        if handled == Ok(true) && for_twin.len() > earlier + 1 {
            for_twin.splice(earlier.., [(work.clone(), None)]);
        }
        // The calls of an operation that has panicked belong to no effect.
        (probe.take_calls)(applier);
        handled
    }

    /// Gives the twin (the shadow applier with worker threads) the operation on which the service
    /// has panicked, and later ones. Its workers may answer later requests, which must get the same
    /// replies when the entry is skipped.
    fn overtake_panic(&mut self, work: Work, checkers: &mut Checkers) {
        let (Some(twin), Work::Apply(committed), Some(halt)) =
            (&mut self.twin, &work, self.applier.halt())
        else {
            return;
        };
        for operation in committed
            .split()
            .filter(|of| (of.index, of.part.position) >= (halt.index, halt.position))
        {
            checkers.scheduled(&operation);
            twin.follow_halted(Work::Apply(operation));
        }
    }

    /// Lets the twin (the shadow applier with worker threads) finish, and checks its replies to
    /// operations that follow a panic of the service.
    fn settle_twin(&mut self, checkers: &mut Checkers) -> checkers::Result {
        self.finish_workers()?;
        let early = self
            .twin
            .as_mut()
            .map(Twin::take_early_packets)
            .unwrap_or_default();
        early
            .iter()
            .try_for_each(|packet| checkers.answered(self.node.me().node(), packet))
    }

    /// Returns the applier to its initial state, because an operator has skipped an entry.
    fn reset(&mut self, checkers: &mut Checkers) -> checkers::Result {
        self.settle_twin(checkers)?;
        self.applier
            .handle(Work::Reset, &mut |_, _| ())
            .expect("a reset executes no entry");
        self.node.handle_halted(self.applier.halt());
        self.restored.iter_mut().for_each(Restored::lose_track);
        checkers.reset(self.node.me().node());
        self.twin.as_mut().map_or(Ok(()), |twin| {
            twin.follow(Work::Reset, None)
                .and(twin.catch_up(&self.applier))
        })
    }

    /// Replaces the state of the applier by a snapshot from the snapshot store.
    fn install(
        &mut self,
        now: Instant,
        info: SnapshotInfo,
        snapshot_store: &mut SnapshotStore,
        checkers: &mut Checkers,
    ) -> checkers::Result {
        let finished = self.settle_twin(checkers);
        self.restored.iter_mut().for_each(Restored::lose_track);
        let of_storage = |error| match error {
            RestoreError::Tables(error) => error,
            error => {
                assert!(
                    error.is_damage(),
                    "a frozen state cannot be restored: {error}"
                );
                StorageError::Damaged(error.to_string())
            }
        };
        let restored = match snapshot_store.is_in_store(&info) {
            true => self.applier.resume(&info).map_err(of_storage),
            false => snapshot_store.open(&info).and_then(|opened| {
                let mut opened =
                    opened.expect("a snapshot store keeps a snapshot until it is installed");
                self.applier.restore(&mut opened.state).map_err(of_storage)
            }),
        };
        if let Err(error) = restored {
            self.lose_state(error);
            return finished;
        }
        assert_eq!(
            self.applier.applied(),
            info.index,
            "the applier continues from the index that the node names"
        );
        self.twin
            .iter_mut()
            .for_each(|twin| twin.install(&self.applier));
        let installed = checkers.installed(&self.node, info.index, &self.applier);
        self.node.handle_halted(None);
        self.node
            .handle_snapshot_store(now, SnapshotStoreEvent::Installed(info));
        finished.and(installed)
    }

    /// Stops the node, because a disk failure has damaged the service's state. Replies that wait
    /// are not sent.
    fn lose_state(&mut self, error: StorageError) {
        (
            self.has_lost_state,
            self.is_unflushed,
            self.twin,
            self.restored,
        ) = (true, false, None, None);
        self.node.handle_storage_error(error);
    }

    /// Returns whether the applier has executed entries or direct reads of which the node does not
    /// know yet.
    pub(super) fn owes_report(&self) -> bool {
        self.applier.applied() > self.node.applied() || self.applier.executed_reads().is_some()
    }

    /// Returns whether the node must be told about newly executed entries now, before its next
    /// input.
    pub(super) fn is_report_due(&mut self) -> bool {
        self.owes_report()
            && (!self.reports_late
                || self.node.awaits_applied()
                || self
                    .applier
                    .executed_reads()
                    .is_some_and(ExecutedReads::is_urgent)
                || self
                    .applier
                    .apply_report()
                    .is_urgent_after(&self.apply_report))
    }

    /// Defers the report of newly executed entries, if there are any, until the node's next input.
    pub(super) fn leave_report(&mut self, now: Instant) {
        self.report_left = self.owes_report().then_some(now);
    }

    /// Gives the node the deferred report of executed entries, unless the applier now has replies
    /// that are not flushed.
    pub(super) fn take_left_report(&mut self, now: Instant) {
        if self.report_left.is_some() && !self.is_unflushed {
            self.report_applied(now);
        }
    }

    /// Tells the node up to which index the applier has executed the log.
    pub(super) fn report_applied(&mut self, now: Instant) {
        self.apply_report = self.applier.apply_report();
        self.node.handle_apply_report(self.apply_report);
        let first = self.node.consensus().log().first();
        let at = self.report_left.take().unwrap_or(now);
        self.node.handle_applied_at(now, at, self.applier.applied());
        if let Some(reads) = self.applier.take_executed_reads() {
            self.node.handle_executed_reads(now, at, reads);
        }
        self.has_evicted |= self.node.consensus().log().first() > first;
    }

    /// Lets the twin (the shadow applier with worker threads) finish its work, and compares its
    /// state with that of the applier.
    pub(crate) fn finish_workers(&mut self) -> checkers::Result {
        self.twin
            .as_mut()
            .map_or(Ok(()), |twin| twin.catch_up(&self.applier))
    }

    /// Lets the node check its own invariants, if that is due.
    pub(super) fn check(&mut self) -> checkers::Result {
        self.self_check.run(|| self.node.check())
    }

    /// Adds the counters of the process to `totals`.
    pub(crate) fn add_counters(&self, totals: &mut CounterTotals) {
        tally::add_node(totals, &self.node, &self.applier, self.twin.as_ref());
    }
}

/// Returns whether this work comes from a bundle (a request with several operations), so that its
/// reply may share a packet with others.
fn is_from_bundle(work: &Work) -> bool {
    let request = match work {
        Work::Apply(committed) => &committed.entry.request,
        Work::Query(DirectRead { request, .. }) | Work::RetransmitReply { request } => request,
        _ => return false,
    };
    request.bundling != Bundling::Alone
}
