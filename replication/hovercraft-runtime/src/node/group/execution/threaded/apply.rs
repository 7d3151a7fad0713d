//! The apply thread. It executes work, sends the replies itself and then publishes its progress.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender, TryRecvError, bounded, select_biased};
use hovercraft_core::applier::{Agenda, Applier, Route, SLICE, StateDigest, Work};
use hovercraft_core::id::LogIndex;
use hovercraft_core::node::StopReason;
use hovercraft_core::service::{AgreedClock, UnixTime};
use r2p2::Instant;
use r2p2_udp::{Clock, TransmitBatch, Waker};

use crate::metrics::telemetry::Recorder;
use crate::node::error::NodeError;
use crate::node::group::archive::ArchiveHandle;
use crate::node::group::execution::workers::{Workers, polling};
use crate::node::group::execution::{Job, OnPanic, Report, Setup, execute, split_first};
use crate::node::handoff::{AppliedIndex, Returner, WakeFlag};
use crate::node::process::{Answers, REQUESTS};

/// Maximum time that a new applied index waits to be published while no reply is pending, if the
/// service has a pipeline. Each flush wakes the network thread.
const PUBLISH_AFTER: Duration = Duration::from_millis(5);
/// Number of times that the thread yields before it sleeps. Under load, that saves most wake-ups.
const YIELDS: usize = 6;

/// A message from the network thread to the apply thread.
pub(super) enum Item {
    Work(Vec<Job>),
    /// Asks the apply thread for its part of a status report.
    Report,
}

/// State that both threads access.
pub(super) struct Shared {
    pub(super) applied: AppliedIndex,
    pub(super) agenda: SharedAgenda,
    /// The newest hash of the state. The network thread only tries this lock, so it never waits.
    pub(super) digest: Mutex<Option<StateDigest>>,
    /// Index of the entry on which the service has panicked, shifted left by one bit; 0 if there is
    /// none, or the state was restored since. The lowest bit says whether the panic was in a timer.
    pub(super) halted: AtomicU64,
    /// Whether the network thread sleeps.
    pub(super) network: WakeFlag,
    /// Asks the apply thread to stop.
    pub(super) stop: AtomicBool,
    /// Set when the apply thread ends for any reason.
    pub(super) ended: AtomicBool,
}

impl Shared {
    pub(super) fn new(applied: LogIndex) -> Self {
        Self {
            applied: AppliedIndex::new(applied),
            agenda: SharedAgenda::default(),
            digest: Mutex::default(),
            halted: AtomicU64::new(0),
            network: WakeFlag::new(),
            stop: AtomicBool::new(false),
            ended: AtomicBool::new(false),
        }
    }
}

/// The applier's agenda, which the apply thread publishes before the applied index.
///
/// A reader may see parts of two agendas. It soon reads a consistent one, and until then the leader
/// orders at most one needless entry.
#[derive(Debug)]
pub(super) struct SharedAgenda {
    due: AtomicU64,
    clock: [AtomicU64; 2],
    has_messages: AtomicBool,
    has_timers: AtomicBool,
    token_surplus: AtomicU64,
    table_growth: AtomicU64,
}

impl Default for SharedAgenda {
    fn default() -> Self {
        let due = AtomicU64::new(Instant::FAR_FUTURE.as_nanos());
        Self {
            due,
            clock: [AtomicU64::new(0), AtomicU64::new(0)],
            has_messages: AtomicBool::new(false),
            has_timers: AtomicBool::new(false),
            token_surplus: AtomicU64::new(0),
            table_growth: AtomicU64::new(0),
        }
    }
}

impl SharedAgenda {
    fn publish(
        &self,
        Agenda { due, clock: AgreedClock { zero, floor }, has_messages, has_timers, token_surplus, table_growth }: Agenda,
    ) {
        self.due.store(due.as_nanos(), Ordering::Relaxed);
        self.clock[0].store(zero.as_nanos(), Ordering::Relaxed);
        self.clock[1].store(floor.as_nanos(), Ordering::Relaxed);
        self.token_surplus.store(token_surplus, Ordering::Relaxed);
        self.table_growth.store(table_growth, Ordering::Relaxed);
        self.has_timers.store(has_timers, Ordering::Relaxed);
        self.has_messages.store(has_messages, Ordering::Release);
    }

    pub(super) fn read(&self) -> Agenda {
        let has_messages = self.has_messages.load(Ordering::Acquire);
        let [zero, floor] = [&self.clock[0], &self.clock[1]];
        let [zero, floor] = [zero, floor].map(|time| UnixTime::from_nanos(time.load(Ordering::Relaxed)));
        let due = Instant::from_nanos(self.due.load(Ordering::Relaxed));
        Agenda {
            due,
            clock: AgreedClock { zero, floor },
            has_messages,
            has_timers: self.has_timers.load(Ordering::Relaxed),
            token_surplus: self.token_surplus.load(Ordering::Relaxed),
            table_growth: self.table_growth.load(Ordering::Relaxed),
        }
    }
}

/// Reports the end of the apply thread, whether it returns or panics.
struct EndGuard {
    shared: Arc<Shared>,
    waker: Waker,
}

impl Drop for EndGuard {
    fn drop(&mut self) {
        self.shared.ended.store(true, Ordering::Release);
        self.waker.wake();
    }
}

/// State of the apply thread.
pub(super) struct ApplyThread {
    applier: Applier,
    archive: ArchiveHandle,
    answers: Answers,
    clock: Clock,
    waker: Waker,
    shared: Arc<Shared>,
    on_panic: OnPanic,
    recorder: Recorder,
    workers: Workers,
    /// Gets a message when a worker has finished a job.
    bell: Receiver<()>,
    batch: TransmitBatch,
    last_flush: Instant,
    /// Whether work was executed since the last flush.
    is_unflushed: bool,
}

impl ApplyThread {
    pub(super) fn new(
        Setup { applier, archive, clock, waker, node, on_panic, recorder }: Setup,
        answers: Answers,
        shared: Arc<Shared>,
    ) -> Self {
        let (batch, last_flush) = (TransmitBatch::new(), clock.now());
        let (ring, bell) = bounded(1);
        Self {
            workers: Workers::new((node, on_panic), clock, applier.workers(), Arc::new(move || _ = ring.try_send(()))),
            bell,
            applier,
            archive,
            answers,
            clock,
            waker,
            shared,
            on_panic,
            recorder,
            batch,
            last_flush,
            is_unflushed: false,
        }
    }

    /// Executes work until it is told to stop.
    pub(super) fn run(
        mut self,
        items: &Receiver<Item>,
        reports: &Sender<Report>,
        mut returner: Returner<Vec<Job>>,
    ) -> Result<(), NodeError> {
        let _guard = EndGuard { shared: Arc::clone(&self.shared), waker: self.waker.clone() };
        loop {
            let mut next = items.try_recv();
            if matches!(next, Err(TryRecvError::Empty)) {
                self.flush()?;
                next = self.wait(items);
            }
            let item = match next {
                Ok(item) => item,
                Err(TryRecvError::Empty) => {
                    while self.advance_workers()? {}
                    continue;
                }
                Err(TryRecvError::Disconnected) => return Ok(()),
            };
            match item {
                Item::Work(batch) => {
                    let mut batch = VecDeque::from(batch);
                    if !self.execute_batch(&mut batch)? {
                        return Ok(());
                    }
                    // If the ring has no room, the buffer is dropped.
                    let _ = returner.give(batch.into());
                }
                Item::Report => {
                    self.flush()?;
                    let mut report = Report::of(&self.applier, &self.recorder);
                    report.counters.extend(self.answers.counters());
                    // The channel has room, because the network thread requests the next report
                    // only after it has taken the last one.
                    let _ = reports.try_send(report);
                    self.wake();
                }
            }
        }
    }

    /// Executes or schedules all work of a batch. Returns false if the node stops.
    fn execute_batch(&mut self, batch: &mut VecDeque<Job>) -> Result<bool, NodeError> {
        self.applier.prefetch(batch.iter().map(|(work, _)| work));
        while !batch.is_empty() {
            if self.shared.stop.load(Ordering::Relaxed) {
                return Ok(false);
            }
            let works = batch.iter().map(|(work, _)| work);
            self.applier.look_ahead(works.clone());
            let route = self.applier.route(works);
            if route == Route::Wait {
                if !self.advance_workers()? {
                    self.flush()?;
                    _ = self.wait(&crossbeam_channel::never());
                }
            } else if route == Route::Split {
                split_first(batch);
            } else if let Some(job) =
                batch.pop_front().and_then(|job| self.workers.accept(&mut self.applier, route, job))
                && !self.execute(job, batch)?
            {
                return Ok(false);
            }
        }
        while self.advance_workers()? {}
        Ok(true)
    }

    /// Waits for the next item from the network thread. Returns `Empty` if it was woken because a
    /// worker may have finished a job.
    fn wait(&self, items: &Receiver<Item>) -> Result<Item, TryRecvError> {
        let is_quiet = || self.bell.is_empty() && items.is_empty();
        if !self.applier.is_idle() {
            let mut may_poll = polling(self.clock, self.applier.workers());
            while is_quiet() && may_poll() {}
        }
        // A service with a pipeline has a process of its own, which needs the core.
        let yields = if self.applier.has_pipeline() { 0 } else { YIELDS };
        (0..yields).take_while(|_| is_quiet()).for_each(|_| std::thread::yield_now());
        select_biased! {
            recv(self.bell) -> _ => Err(TryRecvError::Empty),
            recv(items) -> item => item.map_err(TryRecvError::from),
        }
    }

    /// Takes one step with the work that is scheduled for workers. Returns whether any step was
    /// possible.
    fn advance_workers(&mut self) -> Result<bool, NodeError> {
        if self.applier.is_idle() || !self.workers.advance(&mut self.applier, &mut self.batch, &mut self.recorder)? {
            return Ok(false);
        }
        self.is_unflushed = true;
        if self.clock.now() >= self.last_flush + SLICE {
            self.flush()?;
        }
        Ok(true)
    }

    /// Executes one piece of work, and returns the rest of a bundle to `upcoming`. Returns false if the
    /// thread must end because the node stops.
    fn execute(&mut self, (work, timeline): Job, upcoming: &mut VecDeque<Job>) -> Result<bool, NodeError> {
        let (mut timeline, slice) = (timeline.filter(|_| self.applier.halted().is_none()), work.slice());
        if !self.is_unflushed && slice > SLICE {
            // The thread may have slept since its last flush, which must not split the first answer.
            self.last_flush = self.clock.now();
        }
        self.is_unflushed = true;
        match work {
            Work::Snapshot(_) | Work::Checkpoint(_) if self.applier.halted().is_some() => {}
            Work::Snapshot(wanted) => self.archive.take(wanted, self.applier.freeze()),
            Work::Checkpoint(wanted) => self.archive.save(wanted, self.applier.freeze()),
            Work::Install(info) => {
                // The channel stays empty if the archive has failed, which it reports itself, or if
                // the node stops.
                let Ok(opened) = self.archive.open(info).recv() else { return Ok(false) };
                if !self.archive.restore(opened, &mut self.applier)? {
                    return Ok(false);
                }
            }
            work => match execute(&mut self.applier, work, (self.clock, self.last_flush), &mut self.batch) {
                Ok(rest) => rest.into_iter().for_each(|rest| upcoming.push_front((rest, timeline.take()))),
                Err(panic) => self.on_panic.handle(panic)?,
            },
        }
        let now = self.clock.now();
        self.recorder.executed(now, timeline);
        let is_lazy = self.applier.has_pipeline() && self.batch.is_empty() && !self.applier.has_waiting_answers();
        if now >= self.last_flush + if is_lazy { PUBLISH_AFTER } else { slice } {
            self.flush()?;
        }
        Ok(true)
    }

    /// Sends the replies and then publishes the applied index.
    fn flush(&mut self) -> Result<(), NodeError> {
        self.last_flush = self.clock.now();
        if !self.is_unflushed {
            return Ok(());
        }
        self.is_unflushed = false;
        self.archive.check_tables().map_err(StopReason::from)?;
        let batch = &mut self.batch;
        self.applier.flush(&mut |to, packet| batch.push(REQUESTS, to, packet));
        if !self.batch.is_empty() {
            self.batch.stamp(self.last_flush);
            self.answers.transmit(&mut self.batch).map_err(NodeError::Sockets)?;
        }
        self.recorder.answered(self.clock.now());
        self.shared.agenda.publish(self.applier.agenda());
        if let Some(digest) = self.applier.take_digest()
            && let Ok(mut newest) = self.shared.digest.lock()
        {
            *newest = Some(digest);
        }
        // While the state before a panic is restored, the index is lower than before.
        self.shared.applied.publish(self.applier.applied().max(self.shared.applied.read()));
        let halt = self
            .applier
            .halt()
            .map_or(0, |halt| halt.index << 6 | u64::from(halt.position) << 1 | u64::from(halt.is_in_timer));
        self.shared.halted.store(halt, Ordering::Release);
        self.wake();
        Ok(())
    }

    fn wake(&self) {
        if self.shared.network.wake() {
            self.waker.wake();
        }
    }
}
