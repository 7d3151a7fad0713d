//! Executes independent requests at the same time, with the results of one thread
//! (docs/internals/protocol/services.md#parallel-execution).
//!
//! The scheduler works like the reorder buffer of a processor:
//!
//! 1. Work enters a window in log order, and claims partitions.
//! 2. A request starts when no earlier work has a conflicting claim, and its session is certain to
//!    admit it. No timer may be due that belongs to its partitions or needs several. Its client is
//!    answered as soon as it ends.
//! 3. Work retires in log order, through the same code as without workers. Only this step changes
//!    sessions, cached replies, the applier's timers, message numbers and the applied index.
//!
//! A write that has panicked keeps its claim. So every later request that was answered is
//! independent of it, and gets the same reply when the write is skipped.
//!
//! The scheduler starts no thread and reads no clock. The window is empty while all requests are
//! short.

mod fences;
mod job;
mod slot;

use std::collections::VecDeque;
use std::time::Duration;

use r2p2::wire::{Items, Session, SessionTerms};
use r2p2::{Address, Instant};

use super::health::Health;
use super::reply_writer::Origin;
use super::{ApplierCounters, Committed, LocalQuery, Work};
use crate::id::{LogIndex, NodeId};
use crate::log::entry::{Bundling, EntryKind};
use crate::log::tick_entry::TickEntry;
use crate::panics::catch;
use crate::service::{Access, Caller, Class, ClientId, Partitions, QueryContext};
use crate::session::SessionTable;
use fences::Fences;
use job::Task;
pub use job::{Job, Ticket};
use slot::{Claim, Request, Slot, State};

/// Maximum number of pieces of work in the scheduler's window, a reorder buffer for requests that
/// execute in parallel. Further work waits in the caller's queue.
pub const WINDOW_MAX: usize = 256;
/// Maximum number of reads that run at the same time on their own copies of the service's state. A
/// further read gets no copy, so conflicting writes must wait for it.
pub const VIEWS_MAX: usize = 16;
/// How far execution may advance past a read that is still running on a copy of the service's
/// state, measured by the log entries' timestamps. Later entries wait until the read ends, because
/// the copy keeps old data in memory.
pub const VIEW_AGE_MAX: Duration = Duration::from_secs(1);
/// Maximum number of log entries that may be executed while an earlier read is still running on a
/// copy of the service's state. Further entries wait until the read ends.
const VIEW_ENTRIES_MAX: u64 = 65_536;

/// Minimum cost of a long request. On the applier's thread it would delay other requests by more
/// than the hand-over to a worker takes.
const LONG: Duration = Duration::from_micros(50);
/// Minimum estimated execution time of a request at which running it on a worker thread saves more
/// time than the dispatch takes.
const MEDIUM: Duration = Duration::from_micros(5);
/// Minimum number of worker threads at which the scheduler hands them requests that take only
/// [`MEDIUM`] time to execute. With fewer threads, only longer requests are worth the hand-over.
const SEVERAL_WORKERS: usize = 3;
/// Minimum length from which a chain of requests runs on the scheduler's own thread, to catch up
/// without hand-overs to worker threads. A *chain* is a sequence of requests that all conflict with
/// the first one, and so cannot run in parallel with it.
const CHAIN_MIN: usize = 32;
/// Execution time per request at which the overhead of passing it to a worker thread becomes
/// negligible. Requests that take at least this long run on workers even if they conflict and
/// cannot run in parallel.
const CHAIN_COST_MAX: Duration = Duration::from_millis(5);

/// Returns how long the threads of a node with this number of `workers` poll for jobs and results
/// before they sleep.
///
/// Waking a thread can cost as much as a request of medium length. Without polling, the workers
/// would fall asleep as fast as the applier's thread wakes them.
pub const fn poll_time(workers: usize) -> Duration {
    if workers >= SEVERAL_WORKERS {
        LONG
    } else {
        Duration::ZERO
    }
}

/// Number of queued work items that the scheduler looks ahead, to find a request that can run in
/// parallel with the current one.
const SIGHT: usize = 8;

/// Tells the driver (the code that runs the applier) what to do with its oldest pending work.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Route {
    /// Execute the pending work at once on the calling thread, by passing it to the applier's
    /// `handle`, as if there were no worker threads.
    Now,
    /// Pass the work to `schedule`, so that it can run in parallel with other requests. The plan
    /// says which partitions of the service's state the work needs, and how long it is expected to
    /// take.
    Schedule(Plan),
    /// The work is a log entry with several operations. Replace it by its
    /// [operations](Committed::split), and call `route` again. Worker threads take the operations
    /// one by one.
    Split,
    /// The applier cannot take the pending work yet. Keep it, and call `route` again after the next
    /// call of `step`, or after a running job has completed.
    Wait,
}

/// The partitions of the service's state that a work item reads or writes, and its estimated
/// execution time.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Plan {
    claim: Claim,
    cost: Duration,
}

/// Result of one step of the scheduler, which executes independent requests in parallel. For
/// example, it may have a job for a worker thread.
#[derive(Debug)]
pub enum Step {
    /// The caller must hand this job to a worker thread for execution.
    Dispatch(Box<Job>),
    /// The calling thread has executed a scheduled work item itself, instead of a worker thread.
    /// Holds the item's ticket (its id) and its estimated execution time.
    Executed(Ticket, Duration),
    /// A request that had started ahead of its turn is now finished: its results were recorded in
    /// log order.
    Retired,
}

/// Decides when each request of a parallel service starts, and on which thread.
#[derive(Debug)]
pub(super) struct Scheduler {
    me: NodeId,
    workers: usize,
    /// Estimated execution time below which a request is never handed to a worker thread.
    cost_min: Duration,
    window: VecDeque<Slot>,
    /// Ticket (serial number) of the oldest item in `window`, the queue of work that the scheduler
    /// has accepted and not finished.
    first: Ticket,
    /// Index and timestamp of the newest log entry that the scheduler has seen.
    last: (LogIndex, Instant),
    /// Running number of the client operation that was scheduled last.
    number: u64,
    fences: Fences,
    /// Finished jobs, kept so that new jobs can reuse their allocations; at most [`WINDOW_MAX`].
    #[expect(clippy::vec_box, reason = "the boxes are the memory that is kept")]
    spare: Vec<Box<Job>>,
    /// Earliest expiry of the client sessions opened by entries that are scheduled but not applied
    /// yet. It is in log time, the clock that the leader writes into entries.
    expiry_of_new: Instant,
    /// Number of requests at the front of the scheduler's queue that are known to be unable to
    /// start, and the partitions of the service's state that they need. The next search for a
    /// request to start skips them.
    searched: (usize, Claim),
    /// Whether finished work has left the scheduler's queue since the last search for a request
    /// that can start. The requests that `searched` records as blocked may have waited for that
    /// work, so they must be checked again.
    has_retired: bool,
    /// The running reads that use a frozen copy of the service's state. Each element has the read's
    /// id in the scheduler, and the index and timestamp of the log entry at which it reads.
    views: Vec<(Ticket, (LogIndex, Instant))>,
    /// Number of jobs of [`LONG`] cost that have started and are not complete.
    long_jobs: usize,
    /// Whether all scheduled requests conflict with the first one, so that the scheduler accepts no
    /// further work until they have all finished.
    is_draining: bool,
    /// Number of upcoming requests that are known to conflict with an earlier one. They are
    /// executed without another search for an independent request.
    known_dependent: usize,
    /// Whether the next work is already known to be blocked. It waits for room in the scheduler's
    /// reorder buffer, or for a long-running read on an old copy of the state. The flag makes the
    /// counters count each such wait only once.
    is_held_up: bool,
}

/// References to the service, the session table and other execution state, which the caller lends
/// to the scheduler for one call.
pub(super) struct Lender<'a> {
    pub(super) service: &'a mut dyn Partitions,
    pub(super) sessions: &'a mut SessionTable,
    pub(super) counters: &'a mut ApplierCounters,
    /// Index of the last applied log entry, and the number of the last executed operation. They
    /// differ because an entry may hold several operations.
    pub(super) applied: (LogIndex, u64),
    pub(super) health: &'a Health,
    pub(super) reply_max: usize,
    pub(super) origin: Origin,
}

/// A work item that has been removed from the head of the parallel scheduler's queue. Items may
/// execute in any order, but are removed and completed in log order.
pub(super) struct Retired {
    pub(super) ticket: Ticket,
    pub(super) cost: Duration,
    pub(super) work: Work,
    /// The address at which this node reaches the entry's client, if a NAT makes it differ from the
    /// address in the entry.
    pub(super) translated: Option<Address>,
    /// The state of the request, if a job has executed it or still runs it as a read on a copy of
    /// the state; otherwise `None`. Only a write carries its result.
    pub(super) started: Option<Started>,
}

/// The state of a request that has started as a job, possibly before the preceding log entries were
/// applied.
pub(super) enum Started {
    /// The request is a read that has been answered, or that still runs on a copy of the state
    /// partitions that it needs.
    Read,
    /// The request is a write that was executed ahead of earlier log entries, or that panicked. The
    /// job holds the write's reply, and the timers and messages to clients that the write produced.
    Write(Box<Job>),
}

/// The next action of the applier's thread.
pub(super) enum Next {
    /// Remove the [oldest work](Scheduler::pop) from the scheduler's reorder buffer, and finish it
    /// in log order.
    Retire,
    /// Run this job on the applier's own thread, and complete it.
    Run(Box<Job>),
    /// Hand a job to a worker.
    Dispatch(Box<Job>),
}

impl Scheduler {
    pub(super) fn new(me: NodeId, workers: usize) -> Self {
        Self {
            me,
            workers,
            cost_min: if workers >= SEVERAL_WORKERS {
                MEDIUM
            } else {
                LONG
            },
            window: VecDeque::new(),
            first: 0,
            last: (0, Instant::ZERO),
            number: 0,
            fences: Fences::new(),
            spare: Vec::new(),
            expiry_of_new: Instant::FAR_FUTURE,
            searched: Default::default(),
            has_retired: false,
            views: Vec::new(),
            long_jobs: 0,
            is_draining: false,
            known_dependent: 0,
            is_held_up: false,
        }
    }

    /// Number of workers that may get jobs.
    #[inline]
    pub(super) fn workers(&self) -> usize {
        self.workers
    }

    /// Checks the invariants of the parallel scheduler, and returns the violated one as the error.
    /// Its queues must be within their limits. Scheduled work must be in log order, and must not
    /// precede the last applied index `applied`. No running request may access a part of the state
    /// that another running request writes.
    pub(super) fn check(&self, applied: LogIndex) -> Result<(), String> {
        let fits = self.window.len() <= WINDOW_MAX
            && self.views.len() <= VIEWS_MAX
            && self.spare.len() <= WINDOW_MAX;
        invariant!(
            fits,
            "the scheduler's window, views and spare jobs are within their limits"
        );
        let is_ordered = [applied]
            .into_iter()
            .chain(self.window.iter().map(|slot| slot.at.0))
            .is_sorted();
        invariant!(
            is_ordered,
            "scheduled work is in log order, and follows the applied entry"
        );
        let mut borrowed = Claim::default();
        for slot in self
            .window
            .iter()
            .filter(|slot| matches!(slot.state, State::Running))
        {
            let is_free = !slot.claim.conflicts_with(borrowed);
            invariant!(
                is_free,
                "no running request needs a partition that another one writes"
            );
            borrowed.add(slot.claim);
        }
        Ok(())
    }

    /// Whether all scheduled requests have finished. If so, the service's state contains no changes
    /// beyond the applied index.
    #[inline]
    pub(super) fn is_settled(&self) -> bool {
        self.window.is_empty()
    }

    /// Returns whether all scheduled work has finished, including the reads that run on a copy of
    /// the service's state.
    #[inline]
    pub(super) fn is_idle(&self) -> bool {
        self.is_settled() && self.views.is_empty()
    }

    /// Whether `work` can be executed directly, without scheduling: it is too cheap to be worth a
    /// worker thread, and no scheduled work is in flight.
    #[inline]
    pub(super) fn is_bypassed(&self, service: &dyn Partitions, work: &Work) -> bool {
        self.is_idle()
            && match work {
                Work::Apply(
                    bundle @ Committed {
                        entry, body, part, ..
                    },
                ) if is_bundle(work) => {
                    let mut items = Items::new(body, entry.request.operations());
                    items.by_ref().take(part.position.into()).for_each(drop);
                    bundle.count_for(self.me) == 0
                        || catch(|| service.are_shorter(body, items, self.cost_min))
                            .unwrap_or(false)
                }
                _ => Request::of(work, self.me)
                    .is_none_or(|request| cost(service, request.body) < self.cost_min),
            }
    }

    /// Decides how `work` proceeds: it enters the scheduler's window of work in progress, waits
    /// outside, runs at once, or is split into its operations.
    pub(super) fn route(
        &mut self,
        lender: &mut Lender<'_>,
        work: &Work,
        upcoming: &mut dyn Iterator<Item = &Work>,
    ) -> Route {
        if matches!(work, Work::ReplyAt(..) | Work::Pull { .. }) {
            return Route::Now;
        }
        if is_bundle(work) {
            return Route::Split;
        }
        if self.outlives_view(work) {
            lender.counters.waits_for_old_views +=
                u64::from(!std::mem::replace(&mut self.is_held_up, true));
            return Route::Wait;
        }
        if self.window.len() >= WINDOW_MAX {
            lender.counters.waits_for_full_window +=
                u64::from(!std::mem::replace(&mut self.is_held_up, true));
            return Route::Wait;
        }
        self.is_held_up = false;
        if !self.window.is_empty() {
            let plan = if self.is_draining {
                None
            } else {
                self.plan(lender, work)
            };
            return plan.map_or(Route::Wait, Route::Schedule);
        }
        (self.last, self.number) = ((lender.applied.0, lender.sessions.time()), lender.applied.1);
        (self.expiry_of_new, self.is_draining) = (Instant::FAR_FUTURE, false);
        match self.plan(lender, work) {
            Some(plan) if self.pays(lender.service, plan, upcoming) => Route::Schedule(plan),
            _ => Route::Now,
        }
    }

    /// Adds work to the scheduler's reorder buffer, and returns its ticket (serial number).
    /// `translated` is the address at which this node reaches the client of the work's log entry,
    /// if a NAT makes it differ from the address in the entry.
    pub(super) fn push(
        &mut self,
        sessions: &SessionTable,
        (work, Plan { claim, cost }): (Work, Plan),
        translated: Option<Address>,
    ) -> Ticket {
        let may_overtake = Request::of(&work, self.me).is_some_and(|request| {
            request
                .head
                .session
                .is_none_or(|session| self.leaves_alone(session))
        });
        if let Work::Apply(Committed {
            index, entry, body, ..
        }) = &work
        {
            (self.last, self.number) = ((*index, self.last.1.max(entry.time)), self.number + 1);
            match (entry.kind, entry.request.session) {
                (EntryKind::Request, Some(session)) => self.fences.push(self.number, session),
                (EntryKind::SessionOpen, nonce) => {
                    let own = Some(SessionTerms::of(nonce).expiry).filter(|own| !own.is_zero());
                    let expiry = sessions
                        .limits()
                        .session_expiry
                        .min(own.unwrap_or(Duration::MAX));
                    self.expiry_of_new = self.expiry_of_new.min(self.last.1 + expiry);
                }
                (EntryKind::Tick, _) => {
                    let updates = TickEntry::parse(body)
                        .into_iter()
                        .flat_map(|tick_entry| tick_entry.updates);
                    // The end of a session excludes every seq.
                    for update in updates.filter(|update| update.end.is_some()) {
                        self.fences.push(
                            self.number,
                            Session {
                                client: update.client,
                                seq: u64::MAX,
                                first_unacked: u64::MAX,
                            },
                        );
                    }
                }
                _ => {}
            }
        }
        let state = if may_overtake {
            State::Waiting
        } else {
            State::InOrder
        };
        self.window.push_back(Slot {
            work,
            state,
            translated,
            at: self.last,
            number: self.number,
            claim,
            cost,
        });
        self.first + self.window.len() as u64 - 1
    }

    /// Returns `false` if an earlier log entry that is still in the scheduler could cause `request`
    /// to be refused, for example as a duplicate. Returns `true` otherwise.
    fn leaves_alone(&self, request: Session) -> bool {
        !guard!("copy-overtakes-original", self.fences.exclude(request)) || mutated!(CopiesOvertake)
    }

    /// Whether `work` is a log entry that must wait, because its index or time is too far ahead of
    /// a read that is still running. The oldest read that runs on a view (a frozen copy of the
    /// state) sets the limit.
    fn outlives_view(&self, work: &Work) -> bool {
        let (Some((_, (index, time))), Work::Apply(next)) = (self.views.iter().min(), work) else {
            return false;
        };
        next.index > index + VIEW_ENTRIES_MAX || next.entry.time > *time + VIEW_AGE_MAX
    }

    /// Returns which parts of the service's state `work` reads or writes, and its estimated
    /// execution time. Returns `None` if `work` must run alone, because it needs the whole state or
    /// changes how later work is executed.
    fn plan(&self, lender: &mut Lender<'_>, work: &Work) -> Option<Plan> {
        if !lender.health.is_sound() {
            return None;
        }
        let expiry = lender
            .sessions
            .next_expiry()
            .unwrap_or(Instant::FAR_FUTURE)
            .min(self.expiry_of_new);
        let committed = match work {
            Work::Apply(committed) => committed,
            Work::Query(read) if read.misses_deadline(expiry) => return None,
            Work::Query(_)
            | Work::LocalRead {
                query: LocalQuery::Request(_),
                ..
            } => {
                return self.plan_request(lender.service, work);
            }
            Work::RetransmitReply { .. } | Work::Probe { .. } | Work::Retransmit { .. } => {
                return Some(Plan::default());
            }
            _ => return None,
        };
        let may_expire = guard!(
            "job-overtakes-expiry",
            self.last.1.max(committed.entry.time) >= expiry
        ) && !mutated!(ExpiryOvertaken);
        if may_expire || lender.health.skips(committed.index) {
            return None;
        }
        let mut plan = Plan::default();
        let mut call_back = |client, end| {
            let set = catch(|| lender.service.of_session(ClientId(client), end)).ok()?;
            plan.claim.add(Claim::new(Class::Write, set));
            Some(())
        };
        match committed.entry.kind {
            EntryKind::Request => return self.plan_request(lender.service, work),
            EntryKind::TermStart => {}
            EntryKind::Membership | EntryKind::Settings => return None,
            // The new session might evict any other.
            EntryKind::SessionOpen
                if lender.sessions.len() + self.window.len()
                    >= lender.sessions.limits().sessions_max =>
            {
                guard!("job-overtakes-eviction");
                return None;
            }
            EntryKind::SessionOpen => call_back(committed.index, None)?,
            EntryKind::Tick => {
                let tick_entry = TickEntry::parse(&committed.body)
                    .filter(|tick_entry| tick_entry.clock.is_none())?;
                for update in tick_entry
                    .updates
                    .iter()
                    .filter(|update| update.end.is_some())
                {
                    call_back(update.client, update.end)?;
                }
            }
        }
        Some(plan)
    }

    fn plan_request(&self, service: &dyn Partitions, work: &Work) -> Option<Plan> {
        let Some(request) = Request::of(work, self.me) else {
            return Some(Plan::default());
        };
        // A panic occurs again when the request is executed, as on a replica without workers.
        let set = catch(|| service.of_request(request.body)).ok()??;
        Some(Plan {
            claim: Claim::new(request.class, set),
            cost: cost(service, request.body),
        })
    }

    /// Whether it pays to schedule a request for the worker threads while no other request is
    /// scheduled. It does if the request takes long, or if it is of medium cost and an upcoming
    /// request can run in parallel with it.
    fn pays(
        &mut self,
        service: &dyn Partitions,
        plan: Plan,
        upcoming: &mut dyn Iterator<Item = &Work>,
    ) -> bool {
        if plan.cost >= LONG || plan.cost < self.cost_min {
            return plan.cost >= self.cost_min;
        }
        if self.known_dependent > 0 {
            self.known_dependent -= 1;
            return false;
        }
        let mut dependent = 0;
        let plans = upcoming
            .take(SIGHT)
            .take_while(|work| !is_bundle(work))
            .map_while(|work| self.plan_request(service, work));
        for other in plans.filter(|other| other.cost >= self.cost_min) {
            if !other.claim.conflicts_with(plan.claim) {
                return true;
            }
            dependent += 1;
        }
        self.known_dependent = dependent;
        false
    }

    /// Returns the scheduler's next action: finish (retire) the oldest pending work in log order,
    /// or start a request on a worker thread or on this thread.
    pub(super) fn next(&mut self, lender: &mut Lender<'_>) -> Option<Next> {
        let first = self.window.front()?;
        let retires = match first.state {
            State::Running => false,
            // Workers get their jobs first, so that they are busy while this thread retires.
            State::Read | State::Written(_) => return self.search(lender).or(Some(Next::Retire)),
            // No earlier entry is left that could exclude the request.
            State::Waiting | State::InOrder => {
                !lender.health.is_sound()
                    || !self.suits_worker(first)
                    || !self.may_start(lender, first)
                    || self.leads_chain()
            }
        };
        if retires {
            return Some(Next::Retire);
        }
        if std::mem::take(&mut self.has_retired) {
            self.searched = Default::default();
        }
        self.search(lender)
    }

    /// Finds and starts the oldest waiting request that may run now and conflicts with no earlier
    /// request in the scheduler.
    fn search(&mut self, lender: &mut Lender<'_>) -> Option<Next> {
        if !lender.health.is_sound() {
            return None;
        }
        let (mut position, mut earlier) = self.searched;
        let mut found = false;
        for slot in self.window.range(position..) {
            let waits = matches!(slot.state, State::Waiting)
                || position == 0 && matches!(slot.state, State::InOrder);
            found = waits
                && !guard!("job-overtakes-conflict", slot.claim.conflicts_with(earlier))
                && self.may_start(lender, slot);
            if found {
                break;
            }
            earlier.add(slot.claim);
            position += 1;
        }
        self.searched = (position, earlier);
        // If all earlier slots are done, let them retire first. The request may begin a chain,
        // which `next` checks only for the first slot.
        let is_next = self
            .window
            .range(..position)
            .all(|slot| matches!(slot.state, State::Read | State::Written(_)));
        (found && (position == 0 || !is_next)).then(|| self.start(lender, position))
    }

    /// Removes the oldest work from the scheduler's queue, and returns it for the applier to
    /// finish.
    pub(super) fn pop(&mut self) -> Retired {
        let slot = self
            .window
            .pop_front()
            .expect("only a slot in the window retires");
        self.fences.retire(slot.number);
        (self.searched.0, self.has_retired) = (self.searched.0.saturating_sub(1), true);
        self.first += 1;
        let started = match slot.state {
            State::Read => Some(Started::Read),
            State::Written(job) => Some(Started::Write(job)),
            State::InOrder | State::Waiting | State::Running => None,
        };
        Retired {
            ticket: self.first - 1,
            cost: slot.cost,
            work: slot.work,
            translated: slot.translated,
            started,
        }
    }

    /// Takes back a request that a worker thread has executed, and returns the state partitions
    /// that it had borrowed to `service`.
    pub(super) fn complete(&mut self, service: &mut dyn Partitions, mut job: Box<Job>) {
        self.long_jobs -= usize::from(job.cost() >= LONG);
        if job.is_on_view() {
            return self.views.retain(|(ticket, _)| *ticket != job.ticket());
        }
        let position = (job.ticket() - self.first) as usize;
        if position < self.searched.0 {
            self.searched = Default::default();
        }
        let slot = &mut self.window[position];
        if !job.has_panicked() {
            slot.claim = Claim::default();
        }
        slot.state = if job.return_partitions(service) {
            State::Written(job)
        } else {
            State::Read
        };
    }

    /// Keeps the job of a finished write, so that a later job can reuse its memory.
    pub(super) fn recycle(&mut self, mut job: Box<Job>) {
        if self.spare.len() < WINDOW_MAX && job.clear() {
            self.spare.push(job);
        }
    }

    /// Whether a request should run on a worker. A long request always does. A request of medium
    /// cost does only if long requests do not occupy all workers.
    fn suits_worker(&self, slot: &Slot) -> bool {
        slot.cost >= LONG || slot.cost >= self.cost_min && self.long_jobs < self.workers
    }

    /// Whether the request in `slot` may start now, because it is certain to get the same result as
    /// in log order. The caller has checked that the state partitions which it needs are free.
    fn may_start(&self, lender: &Lender<'_>, slot: &Slot) -> bool {
        let is_admitted = match &slot.work {
            Work::Apply(committed) => {
                let request = &committed.entry.request;
                request
                    .session
                    .is_none_or(|session| lender.sessions.would_admit(session, request.key))
            }
            Work::Query(read) => {
                // In its turn, a read that misses a deadline is postponed.
                let timers = slot
                    .claim
                    .partitions()
                    .iter()
                    .filter_map(|number| lender.service.next_timer(number));
                let due = timers.chain(lender.service.next_timer_across()).min();
                lender.sessions.may_read_directly(&read.request)
                    && !due.is_some_and(|due| read.misses_deadline(due))
            }
            Work::LocalRead {
                query: LocalQuery::Request(_),
                ..
            } => true,
            _ => false,
        };
        let is_due = |timer: Option<Instant>| timer.is_some_and(|at| at <= slot.at.1);
        let has_own_timer = || {
            slot.claim
                .partitions()
                .iter()
                .any(|number| is_due(lender.service.next_timer(number)))
        };
        is_admitted
            && (!guard!("job-overtakes-timer", has_own_timer()) || mutated!(TimersOvertaken))
            && !guard!(
                "job-overtakes-shared-timer",
                is_due(lender.service.next_timer_across())
            )
    }

    /// Whether the oldest scheduled request should run on the calling thread instead of a worker
    /// thread. It does so only if all other scheduled requests are waiting for it, because a worker
    /// would then only add delay.
    ///
    /// If the request is short and many others are waiting, this method also sets `is_draining`.
    /// The scheduler then accepts no new work until they have finished.
    fn leads_chain(&mut self) -> bool {
        let Slot { claim, cost, .. } = self.window[0];
        let mut length = 0;
        for slot in self
            .window
            .range(1..)
            .filter(|slot| slot.claim != Claim::default())
        {
            if !slot.claim.conflicts_with(claim) {
                return false;
            }
            length += usize::from(slot.cost >= self.cost_min);
        }
        self.is_draining |= cost < LONG && length >= CHAIN_MIN;
        cost < LONG || claim.is_write() && cost < CHAIN_COST_MAX && length >= CHAIN_MIN
    }

    /// Starts the request at `position` in the scheduler's queue: borrows the partitions of the
    /// service's state that it needs, and creates its job. The result says whether a worker thread
    /// or this thread runs the job.
    fn start(&mut self, lender: &mut Lender<'_>, position: usize) -> Next {
        let is_for_worker = self.suits_worker(&self.window[position]);
        let ticket = self.first + position as u64;
        let slot = &mut self.window[position];
        let request = Request::of(&slot.work, self.me).expect("only requests start");
        let partitions = slot.claim.partitions();
        let (index, time) = slot.at;
        let mut view = None;
        if request.class == Class::Read && slot.cost >= LONG {
            if self.views.len() < VIEWS_MAX {
                view = catch(|| lender.service.lend(partitions, Access::View))
                    .ok()
                    .flatten();
            }
            lender.counters.long_reads_without_view += u64::from(view.is_none());
        }
        let access = match request.class {
            Class::Read if view.is_some() => Access::View,
            Class::Read => Access::Shared,
            Class::Write => Access::Exclusive,
        };
        let mut head = *request.head;
        let local_read = if let Work::LocalRead { id, .. } = slot.work {
            Some(id)
        } else {
            None
        };
        let caller = if local_read.is_some() {
            Caller::NONE
        } else {
            lender.sessions.caller(&head)
        };
        if let Some(address) = slot.translated {
            head.client = address;
        }
        let task = Task {
            ticket,
            cost: slot.cost,
            access,
            loan: view.or_else(|| lender.service.lend(partitions, access)),
            partitions,
            body: request.body.clone(),
            context: QueryContext {
                caller,
                ..QueryContext::at(slot.number).with_time(time)
            },
            index,
            answer_to: request
                .is_answered
                .then_some((head, lender.origin.with_timing(slot.work.timing()))),
            direct_read: if let Work::Query(read) = &slot.work {
                Some(read.clone())
            } else {
                None
            },
            local_read,
        };
        let job = Job::new(task, lender.reply_max, self.spare.pop());
        slot.state = State::Running;
        if access == Access::View {
            (slot.state, slot.claim) = (State::Read, Claim::default());
            self.views.push((ticket, slot.at));
        }
        self.long_jobs += usize::from(slot.cost >= LONG);
        lender.counters.requests_on_workers += u64::from(is_for_worker);
        if is_for_worker {
            Next::Dispatch(job)
        } else {
            Next::Run(job)
        }
    }
}

/// Whether `work` is a bundle (an entry with several operations). Only single operations are
/// scheduled for parallel execution.
#[inline]
fn is_bundle(work: &Work) -> bool {
    matches!(work, Work::Apply(of) if matches!(of.entry.request.bundling, Bundling::Bundle { .. }))
}

/// The service's estimate of the time for a request; zero if the service panics.
#[inline]
fn cost(service: &dyn Partitions, request: &[u8]) -> Duration {
    catch(|| service.cost(request)).unwrap_or_default()
}
