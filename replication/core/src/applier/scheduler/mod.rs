//! Runs independent requests in parallel, with the same results as serial execution.
//!
//! The scheduler works like a CPU's reorder buffer:
//!
//! 1. Work enters a window in log order and claims partitions.
//! 2. A request starts once no earlier claim conflicts with it, its session is certain to admit it,
//!    and no timer is due in its partitions or across partitions. It replies as soon as it
//!    finishes.
//! 3. Work retires in log order, through the same code as without workers. Only this step updates
//!    sessions, cached replies, the applier's timers, event numbers and the applied index.
//!
//! A write that panics keeps its claim, so any later request that was already answered is
//! independent of it and gets the same reply once the write is skipped.
//!
//! The scheduler spawns no threads and reads no clock, and cheap requests bypass it. See
//! docs/internals/protocol/services.md#parallel-execution.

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
use slot::{Claim, LogPoint, Request, Slot, State};

/// Capacity of the scheduler's window. Further work waits in the caller's queue.
pub const WINDOW_MAX: usize = 256;
/// Maximum concurrent reads on views of the state. Further reads block conflicting writes.
pub const VIEWS_MAX: usize = 16;
/// How far log time may advance past a read running on a view, which pins old data in memory.
pub const VIEW_AGE_MAX: Duration = Duration::from_secs(1);
/// Like [`VIEW_AGE_MAX`], in log entries.
const VIEW_ENTRIES_MAX: u64 = 65_536;

/// Cost at which running a request inline delays others by more than a handoff to a worker.
const LONG: Duration = Duration::from_micros(50);
/// Cost at which using a worker saves more time than the dispatch takes.
const MEDIUM: Duration = Duration::from_micros(5);
/// Workers needed before [`MEDIUM`] requests are worth handing off.
const SEVERAL_WORKERS: usize = 3;
/// Length at which a chain (requests that all conflict with the first) runs inline, to catch up
/// without handoffs.
const CHAIN_MIN: usize = 32;
/// Cost at which the handoff is negligible, so that even chains run on workers.
const CHAIN_COST_MAX: Duration = Duration::from_millis(5);

/// How long threads should poll for jobs and results before sleeping.
///
/// A wakeup can cost as much as a medium-sized request. Without polling, workers would fall asleep
/// as fast as the applier could wake them.
pub const fn poll_time(workers: usize) -> Duration {
    if workers >= SEVERAL_WORKERS {
        LONG
    } else {
        Duration::ZERO
    }
}

/// How many queued items to search for one that can run in parallel with the current request.
const LOOKAHEAD: usize = 8;

/// What the driver should do with its oldest pending work.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Route {
    /// Pass it to `handle`, as if there were no workers.
    Now,
    /// Pass it to `schedule`, with this plan.
    Schedule(Plan),
    /// Replace the bundle with its [operations](Committed::split) and call `route` again.
    Split,
    /// Call `route` again after the next `step` or completed job.
    Wait,
}

/// The partitions that a work item accesses, and its estimated execution time.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Plan {
    claim: Claim,
    cost: Duration,
}

/// The result of one scheduler step.
#[derive(Debug)]
pub enum Step {
    /// The caller must hand this job to a worker thread.
    Dispatch(Box<Job>),
    /// The work with this ticket and estimated cost ran on the calling thread.
    Executed(Ticket, Duration),
    /// The results of a job were recorded in log order.
    Retired,
}

/// Decides when, and on which thread, each request of a parallel service runs.
#[derive(Debug)]
pub(super) struct Scheduler {
    me: NodeId,
    workers: usize,
    /// Cheaper requests never go to a worker.
    cost_min: Duration,
    window: VecDeque<Slot>,
    /// Ticket of the front of `window`.
    first: Ticket,
    /// The newest entry seen.
    last: LogPoint,
    /// Number of the last scheduled operation.
    number: u64,
    fences: Fences,
    /// Finished jobs whose allocations can be reused.
    #[expect(clippy::vec_box, reason = "the boxes are the allocations being reused")]
    spare: Vec<Box<Job>>,
    /// Earliest expiry of the sessions opened by entries that are still in the window.
    expiry_of_new: Instant,
    searched: Searched,
    /// Whether work has retired since the last search, possibly unblocking `searched` slots.
    has_retired: bool,
    views: Vec<ViewRead>,
    /// Running jobs that cost at least [`LONG`].
    long_jobs: usize,
    /// Whether new work is held back until a chain has drained from the window.
    is_draining: bool,
    /// Upcoming requests already known to conflict with an earlier one, which skip the lookahead.
    known_dependent: usize,
    /// Whether the next work item is already waiting, so that each wait is counted once.
    is_stalled: bool,
}

/// The front of the window that is known to be blocked, which the next search skips.
#[derive(Clone, Copy, Debug, Default)]
struct Searched {
    len: usize,
    claims: Claim,
}

/// A read that is running on a view of the state.
#[derive(PartialEq, Eq, PartialOrd, Ord, Debug)]
struct ViewRead {
    ticket: Ticket,
    at: LogPoint,
}

/// The applier state that the scheduler borrows for one call.
pub(super) struct Lender<'a> {
    pub(super) service: &'a mut dyn Partitions,
    pub(super) sessions: &'a mut SessionTable,
    pub(super) counters: &'a mut ApplierCounters,
    pub(super) applied: LogIndex,
    /// Number of the last executed operation.
    pub(super) number: u64,
    pub(super) health: &'a Health,
    pub(super) reply_max: usize,
    pub(super) origin: Origin,
}

/// Work popped from the front of the window.
pub(super) struct Retired {
    pub(super) ticket: Ticket,
    pub(super) cost: Duration,
    pub(super) work: Work,
    /// The client's NAT address, if any.
    pub(super) translated: Option<Address>,
    /// Set if the request was run as a job.
    pub(super) started: Option<Started>,
}

pub(super) enum Started {
    /// A read that has been answered or is still running on a view.
    Read,
    /// A write that finished or panicked. The job holds its reply, timers and events.
    Write(Box<Job>),
}

pub(super) enum Next {
    /// [Pop](Scheduler::pop) the oldest work and finish it.
    Retire,
    /// Run and complete this job inline.
    Run(Box<Job>),
    /// Hand this job to a worker.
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
            last: LogPoint {
                index: 0,
                time: Instant::ZERO,
            },
            number: 0,
            fences: Fences::new(),
            spare: Vec::new(),
            expiry_of_new: Instant::FAR_FUTURE,
            searched: Searched::default(),
            has_retired: false,
            views: Vec::new(),
            long_jobs: 0,
            is_draining: false,
            known_dependent: 0,
            is_stalled: false,
        }
    }

    #[inline]
    pub(super) fn workers(&self) -> usize {
        self.workers
    }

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
            .chain(self.window.iter().map(|slot| slot.at.index))
            .is_sorted();
        invariant!(
            is_ordered,
            "scheduled work is in log order, and follows the applied entry"
        );

        let mut borrowed = Claim::default();
        let running = self
            .window
            .iter()
            .filter(|slot| matches!(slot.state, State::Running));
        for slot in running {
            let is_free = !slot.claim.conflicts_with(borrowed);
            invariant!(
                is_free,
                "no running request needs a partition that another one writes"
            );
            borrowed.add(slot.claim);
        }
        Ok(())
    }

    /// Whether the window is empty, so that the state has no changes beyond the applied index.
    #[inline]
    pub(super) fn is_drained(&self) -> bool {
        self.window.is_empty()
    }

    /// Whether all work has finished, including reads on views.
    #[inline]
    pub(super) fn is_idle(&self) -> bool {
        self.is_drained() && self.views.is_empty()
    }

    /// Whether `work` can skip the scheduler, because it is cheap and nothing is in flight.
    #[inline]
    pub(super) fn is_bypassed(&self, service: &dyn Partitions, work: &Work) -> bool {
        if !self.is_idle() {
            return false;
        }

        match work {
            Work::Apply(bundle) if is_bundle(work) => {
                let body = &bundle.body;
                let mut items = Items::new(body, bundle.entry.request.operations());
                items
                    .by_ref()
                    .take(bundle.part.position.into())
                    .for_each(drop);
                bundle.count_for(self.me) == 0
                    || catch(|| service.all_cheaper_than(body, items, self.cost_min))
                        .unwrap_or(false)
            }
            _ => Request::of(work, self.me)
                .is_none_or(|request| cost(service, request.body) < self.cost_min),
        }
    }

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
            return self.stall(&mut lender.counters.waits_for_old_views);
        }
        if self.window.len() >= WINDOW_MAX {
            return self.stall(&mut lender.counters.waits_for_full_window);
        }
        self.is_stalled = false;

        if !self.window.is_empty() {
            if self.is_draining {
                return Route::Wait;
            }
            return self.plan(lender, work).map_or(Route::Wait, Route::Schedule);
        }

        self.last = LogPoint {
            index: lender.applied,
            time: lender.sessions.time(),
        };
        self.number = lender.number;
        self.expiry_of_new = Instant::FAR_FUTURE;
        self.is_draining = false;
        match self.plan(lender, work) {
            Some(plan) if self.is_worth_scheduling(lender.service, plan, upcoming) => {
                Route::Schedule(plan)
            }
            _ => Route::Now,
        }
    }

    fn stall(&mut self, counter: &mut u64) -> Route {
        if !self.is_stalled {
            self.is_stalled = true;
            *counter += 1;
        }
        Route::Wait
    }

    /// Appends `work` to the window. `translated` is the client's NAT address, if any.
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
                .is_none_or(|session| self.is_unfenced(session))
        });
        if let Work::Apply(committed) = &work {
            self.track_entry(sessions, committed);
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

    /// Advances past an entry, recording how it may affect the sessions of later requests.
    #[inline]
    fn track_entry(&mut self, sessions: &SessionTable, committed: &Committed) {
        let entry = &committed.entry;
        self.last.index = committed.index;
        self.last.time = self.last.time.max(entry.time);
        self.number += 1;

        match (entry.kind, entry.request.session) {
            (EntryKind::Request, Some(session)) => self.fences.push(self.number, session),
            (EntryKind::SessionOpen, nonce) => {
                let requested = SessionTerms::of(nonce).expiry;
                let limit = sessions.limits().session_expiry;
                let expiry = if requested.is_zero() {
                    limit
                } else {
                    limit.min(requested)
                };
                self.expiry_of_new = self.expiry_of_new.min(self.last.time + expiry);
            }
            (EntryKind::Tick, _) => {
                let updates = TickEntry::parse(&committed.body)
                    .into_iter()
                    .flat_map(|tick_entry| tick_entry.updates);
                for update in updates.filter(|update| update.end.is_some()) {
                    // Closing a session excludes every seq.
                    let fence = Session {
                        client: update.client,
                        seq: u64::MAX,
                        first_unacked: u64::MAX,
                    };
                    self.fences.push(self.number, fence);
                }
            }
            _ => {}
        }
    }

    /// Whether no entry in the window could get `request` refused, for example as a duplicate.
    fn is_unfenced(&self, request: Session) -> bool {
        !guard!("copy-overtakes-original", self.fences.exclude(request)) || mutated!(CopiesOvertake)
    }

    /// Whether `work` is too far ahead of the oldest read that is running on a view.
    fn outlives_view(&self, work: &Work) -> bool {
        let Some(ViewRead { at, .. }) = self.views.iter().min() else {
            return false;
        };
        let Work::Apply(next) = work else {
            return false;
        };
        next.index > at.index + VIEW_ENTRIES_MAX || next.entry.time > at.time + VIEW_AGE_MAX
    }

    /// Returns `None` if `work` must run alone, because it needs the whole state or affects how
    /// later work is executed.
    fn plan(&self, lender: &mut Lender<'_>, work: &Work) -> Option<Plan> {
        if !lender.health.is_healthy() {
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
            self.last.time.max(committed.entry.time) >= expiry
        ) && !mutated!(ExpiryOvertaken);
        if may_expire || lender.health.skips(committed.index) {
            return None;
        }

        let mut plan = Plan::default();
        let mut claim_callback = |client, end| {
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
            EntryKind::SessionOpen => claim_callback(committed.index, None)?,
            EntryKind::Tick => {
                let tick_entry = TickEntry::parse(&committed.body)
                    .filter(|tick_entry| tick_entry.clock.is_none())?;
                for update in tick_entry.updates.iter() {
                    if update.end.is_some() {
                        claim_callback(update.client, update.end)?;
                    }
                }
            }
        }
        Some(plan)
    }

    fn plan_request(&self, service: &dyn Partitions, work: &Work) -> Option<Plan> {
        let Some(request) = Request::of(work, self.me) else {
            return Some(Plan::default());
        };
        // A panic will recur when the request executes, just as it would without workers.
        let set = catch(|| service.of_request(request.body)).ok()??;
        Some(Plan {
            claim: Claim::new(request.class, set),
            cost: cost(service, request.body),
        })
    }

    /// Whether a request is worth scheduling into an empty window: either it is long, or it is
    /// medium and an upcoming request can run alongside it.
    fn is_worth_scheduling(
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
            .take(LOOKAHEAD)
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

    pub(super) fn next(&mut self, lender: &mut Lender<'_>) -> Option<Next> {
        let first = self.window.front()?;
        let should_retire = match first.state {
            State::Running => false,
            // Dispatch first, to keep the workers busy while this thread retires.
            State::Read | State::Written(_) => return self.search(lender).or(Some(Next::Retire)),
            // No earlier entry remains that could exclude the request.
            State::Waiting | State::InOrder => {
                !lender.health.is_healthy()
                    || !self.suits_worker(first)
                    || !self.may_start(lender, first)
                    || self.leads_chain()
            }
        };
        if should_retire {
            return Some(Next::Retire);
        }

        if std::mem::take(&mut self.has_retired) {
            self.searched = Searched::default();
        }
        self.search(lender)
    }

    /// Starts the oldest waiting request that is allowed to run and has no earlier conflict.
    fn search(&mut self, lender: &mut Lender<'_>) -> Option<Next> {
        if !lender.health.is_healthy() {
            return None;
        }

        let mut position = self.searched.len;
        let mut earlier = self.searched.claims;
        let mut found = false;
        for slot in self.window.range(position..) {
            let is_waiting = matches!(slot.state, State::Waiting)
                || position == 0 && matches!(slot.state, State::InOrder);
            found = is_waiting
                && !guard!("job-overtakes-conflict", slot.claim.conflicts_with(earlier))
                && self.may_start(lender, slot);
            if found {
                break;
            }
            earlier.add(slot.claim);
            position += 1;
        }
        self.searched = Searched {
            len: position,
            claims: earlier,
        };
        // If all earlier slots are done, let them retire first: the request may lead a chain, which
        // `next` only checks for the first slot.
        let is_next = self
            .window
            .range(..position)
            .all(|slot| matches!(slot.state, State::Read | State::Written(_)));
        if !found || position > 0 && is_next {
            return None;
        }
        Some(self.start(lender, position))
    }

    pub(super) fn pop(&mut self) -> Retired {
        let slot = self
            .window
            .pop_front()
            .expect("only a slot in the window retires");
        self.fences.retire(slot.number);
        self.searched.len = self.searched.len.saturating_sub(1);
        self.has_retired = true;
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

    /// Takes back a finished job and returns its partitions to `service`.
    pub(super) fn complete(&mut self, service: &mut dyn Partitions, mut job: Box<Job>) {
        if job.cost() >= LONG {
            self.long_jobs -= 1;
        }
        if job.is_on_view() {
            self.views.retain(|read| read.ticket != job.ticket());
            return;
        }

        let position = (job.ticket() - self.first) as usize;
        if position < self.searched.len {
            self.searched = Searched::default();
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

    pub(super) fn recycle(&mut self, mut job: Box<Job>) {
        if self.spare.len() < WINDOW_MAX && job.clear() {
            self.spare.push(job);
        }
    }

    /// Long requests always use a worker; medium ones only if long ones don't occupy them all.
    fn suits_worker(&self, slot: &Slot) -> bool {
        slot.cost >= LONG || slot.cost >= self.cost_min && self.long_jobs < self.workers
    }

    /// Whether starting the request now gives the same result as in log order, assuming that its
    /// partitions are free.
    fn may_start(&self, lender: &Lender<'_>, slot: &Slot) -> bool {
        let is_admitted = match &slot.work {
            Work::Apply(committed) => {
                let request = &committed.entry.request;
                request
                    .session
                    .is_none_or(|session| lender.sessions.would_admit(session, request.key))
            }
            Work::Query(read) => {
                // A read that misses a deadline waits for its turn and is then postponed.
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

        let is_due = |timer: Option<Instant>| timer.is_some_and(|at| at <= slot.at.time);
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

    /// Whether to run the oldest request inline, because everything else is waiting for it and a
    /// worker would only add latency.
    ///
    /// Starts draining the window if the request is short and the chain is long.
    fn leads_chain(&mut self) -> bool {
        let Slot { claim, cost, .. } = self.window[0];
        let mut length = 0;
        let followers = self
            .window
            .range(1..)
            .filter(|slot| slot.claim != Claim::default());
        for slot in followers {
            if !slot.claim.conflicts_with(claim) {
                return false;
            }
            if slot.cost >= self.cost_min {
                length += 1;
            }
        }

        let is_long_chain = length >= CHAIN_MIN;
        if cost < LONG && is_long_chain {
            self.is_draining = true;
        }
        cost < LONG || claim.is_write() && cost < CHAIN_COST_MAX && is_long_chain
    }

    /// Borrows the partitions for the request at `position` and creates its job.
    fn start(&mut self, lender: &mut Lender<'_>, position: usize) -> Next {
        let is_for_worker = self.suits_worker(&self.window[position]);
        let ticket = self.first + position as u64;
        let slot = &mut self.window[position];
        let request = Request::of(&slot.work, self.me).expect("only requests start");
        let partitions = slot.claim.partitions();
        let mut view = None;
        if request.class == Class::Read && slot.cost >= LONG {
            if self.views.len() < VIEWS_MAX {
                view = catch(|| lender.service.lend(partitions, Access::View))
                    .ok()
                    .flatten();
            }
            if view.is_none() {
                lender.counters.long_reads_without_view += 1;
            }
        }
        let access = match request.class {
            Class::Read if view.is_some() => Access::View,
            Class::Read => Access::Shared,
            Class::Write => Access::Exclusive,
        };

        let mut head = *request.head;
        let (local_read, caller) = match slot.work {
            Work::LocalRead { id, .. } => (Some(id), Caller::NONE),
            _ => (None, lender.sessions.caller(&head)),
        };
        if let Some(address) = slot.translated {
            head.client = address;
        }
        let answer_to = if request.is_answered {
            Some((head, lender.origin.with_timing(slot.work.timing())))
        } else {
            None
        };

        let task = Task {
            ticket,
            cost: slot.cost,
            access,
            loan: view.or_else(|| lender.service.lend(partitions, access)),
            partitions,
            body: request.body.clone(),
            context: QueryContext {
                caller,
                ..QueryContext::at(slot.number).with_time(slot.at.time)
            },
            index: slot.at.index,
            answer_to,
            direct_read: match &slot.work {
                Work::Query(read) => Some(read.clone()),
                _ => None,
            },
            local_read,
        };
        let job = Job::new(task, lender.reply_max, self.spare.pop());

        if access == Access::View {
            slot.state = State::Read;
            slot.claim = Claim::default();
            self.views.push(ViewRead {
                ticket,
                at: slot.at,
            });
        } else {
            slot.state = State::Running;
        }
        if slot.cost >= LONG {
            self.long_jobs += 1;
        }

        if is_for_worker {
            lender.counters.requests_on_workers += 1;
            Next::Dispatch(job)
        } else {
            Next::Run(job)
        }
    }
}

#[inline]
fn is_bundle(work: &Work) -> bool {
    let Work::Apply(committed) = work else {
        return false;
    };
    matches!(committed.entry.request.bundling, Bundling::Bundle { .. })
}

/// The service's estimate of a request's execution time, or zero if it panics.
#[inline]
fn cost(service: &dyn Partitions, request: &[u8]) -> Duration {
    catch(|| service.cost(request)).unwrap_or_default()
}
