//! Runs independent requests in parallel, with the same results as serial execution.
//!
//! The scheduler works like a CPU's reorder buffer. Work enters a window in log order, and claims
//! the partitions of the state that it needs. A request starts once no earlier claim or session
//! can affect it, and is answered as soon as it finishes. Finished work then *retires*, or
//! leaves the window, in log order. Only this last step updates the applier's replicated state.
//!
//! A write that panics keeps its claim, so later requests for its partitions can't start. Any later
//! request that was already answered is therefore independent of the write, and gets the same reply
//! once the write is skipped.
//!
//! See docs/internals/protocol/services.md#parallel-execution.

mod fences;
mod job;
mod slot;

use std::collections::VecDeque;
use std::time::Duration;

use r2p2::wire::{Items, Session, SessionTerms};
use r2p2::{Address, Instant};

use super::beacon::Running;
use super::calls::Calls;
use super::health::Health;
use super::reader::Finished;
use super::replicated::Replicated;
use super::reply_writer::ReplyWriter;
use super::slow_reads::SlowReads;
use super::{ApplierCounters, Committed, LocalQuery, RunningReads, SlowRead, Transmit, Work};
use crate::id::{LogIndex, NodeId};
use crate::log::entry::{Bundling, Entry, EntryKind, RequestHead};
use crate::log::tick_entry::TickEntry;
use crate::panics::catch;
use crate::service::table::Meter;
use crate::service::{Access, Caller, Class, ClientId, Partitions};
use crate::session::SessionTable;
use fences::Fences;
use job::Task;
pub use job::{Job, Ticket};
use slot::{Claim, LogPoint, Request, Slot, State};

/// Capacity of the scheduler's window. Further work waits in the caller's queue.
pub const WINDOW_MAX: usize = 256;

/// Cost at which running a request inline delays others by more than a handoff to a worker.
const LONG_COST: Duration = Duration::from_micros(50);
/// Cost at which using a worker saves more time than the dispatch takes.
const MEDIUM_COST: Duration = Duration::from_micros(5);
const WORKERS_MIN_FOR_MEDIUM: usize = 3;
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
    if workers >= WORKERS_MIN_FOR_MEDIUM {
        LONG_COST
    } else {
        Duration::ZERO
    }
}

const LOOKAHEAD: usize = 8;

/// How the queue should handle its oldest work.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Route {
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
pub(super) struct Plan {
    claim: Claim,
    cost: Duration,
}

/// The result of one scheduler step.
#[derive(Debug)]
pub enum SchedulerAction {
    /// The caller must hand this job to a worker thread.
    Dispatch(Box<Job>),
    /// The caller must hand this read to a worker thread.
    Read(Box<SlowRead>),
    /// The work with this ticket and estimated cost ran on the calling thread.
    Executed(Ticket, Duration),
    /// The results of a job were recorded in log order.
    Retired,
}

#[derive(Debug)]
pub(super) struct Scheduler {
    me: NodeId,
    workers: usize,
    worker_cost_min: Duration,
    window: VecDeque<Slot>,
    first_ticket: Ticket,
    last_entry: LogPoint,
    last_number: u64,
    fences: Fences,
    #[expect(clippy::vec_box, reason = "the boxes are the allocations being reused")]
    spare_jobs: Vec<Box<Job>>,
    new_sessions_expiry: Instant,
    blocked_prefix: BlockedPrefix,
    /// Whether work has retired since the last search, possibly unblocking skipped slots.
    has_retired: bool,
    running_long_jobs: usize,
    /// Whether new work is held back until a chain has drained from the window.
    is_draining: bool,
    /// Upcoming requests already known to conflict with an earlier one, which skip the lookahead.
    known_conflicts: usize,
    is_stalled: bool,
}

#[derive(Clone, Copy, Debug, Default)]
struct BlockedPrefix {
    len: usize,
    claims: Claim,
}

pub(super) struct BorrowedApplier<'a> {
    pub(super) replicated: &'a mut Replicated,
    pub(super) reply_writer: &'a mut ReplyWriter,
    pub(super) slow_reads: &'a mut SlowReads,
    pub(super) counters: &'a mut ApplierCounters,
    pub(super) calls: &'a mut Calls,
    pub(super) running_reads: &'a RunningReads,
    pub(super) health: &'a Health,
    pub(super) meter: &'a Meter,
}

impl BorrowedApplier<'_> {
    fn service(&mut self) -> &mut dyn Partitions {
        self.replicated
            .partitions()
            .expect("only a service with partitions schedules work")
    }

    fn sessions(&self) -> &SessionTable {
        self.replicated.sessions()
    }
}

pub(super) struct Retired {
    pub(super) ticket: Ticket,
    pub(super) cost: Duration,
    pub(super) work: Work,
    pub(super) nat_address: Option<Address>,
    pub(super) started: Option<Started>,
}

pub(super) enum Started {
    Read,
    /// A write that finished or panicked. The job holds its reply, timers and events.
    Write(Box<Job>),
}

pub(super) enum NextAction {
    Retire,
    Run(Box<Job>),
    /// Pass this step on to the driver.
    Return(SchedulerAction),
}

impl Scheduler {
    pub(super) fn new(me: NodeId, workers: usize) -> Self {
        Self {
            me,
            workers,
            worker_cost_min: if workers >= WORKERS_MIN_FOR_MEDIUM {
                MEDIUM_COST
            } else {
                LONG_COST
            },
            window: VecDeque::new(),
            first_ticket: 0,
            last_entry: LogPoint {
                index: 0,
                time: Instant::ZERO,
            },
            last_number: 0,
            fences: Fences::new(),
            spare_jobs: Vec::new(),
            new_sessions_expiry: Instant::FAR_FUTURE,
            blocked_prefix: BlockedPrefix::default(),
            has_retired: false,
            running_long_jobs: 0,
            is_draining: false,
            known_conflicts: 0,
            is_stalled: false,
        }
    }

    pub(super) fn check(&self, applied: LogIndex) -> Result<(), String> {
        let is_within_limits =
            self.window.len() <= WINDOW_MAX && self.spare_jobs.len() <= WINDOW_MAX;
        invariant!(
            is_within_limits,
            "the scheduler's window and spare jobs are within their limits"
        );

        let is_ordered = [applied]
            .into_iter()
            .chain(self.window.iter().map(|slot| slot.log_point.index))
            .is_sorted();
        invariant!(
            is_ordered,
            "scheduled work is in log order, and follows the applied entry"
        );

        let mut running_claims = Claim::default();
        let running = self
            .window
            .iter()
            .filter(|slot| matches!(slot.state, State::Running));
        for slot in running {
            let is_free = !slot.claim.conflicts_with(running_claims);
            invariant!(
                is_free,
                "no running request needs a partition that another one writes"
            );
            running_claims.add(slot.claim);
        }
        Ok(())
    }

    /// Whether the window is empty, so that the state has no changes beyond the applied index.
    #[inline]
    pub(super) fn is_drained(&self) -> bool {
        self.window.is_empty()
    }

    /// Whether `work` can skip the scheduler, because it is cheap and nothing is in flight.
    #[inline]
    pub(super) fn can_bypass(&self, replicated: &mut Replicated, work: &Work) -> bool {
        self.workers == 0
            || (self.is_drained()
                && replicated
                    .partitions()
                    .is_none_or(|service| self.is_cheap(service, work)))
    }

    #[inline]
    fn is_cheap(&self, service: &dyn Partitions, work: &Work) -> bool {
        match work {
            Work::Apply(bundle) if is_bundle(work) => {
                let body = &bundle.body;
                let mut items = Items::new(body, bundle.entry.request.operations());
                items
                    .by_ref()
                    .take(bundle.part.position.into())
                    .for_each(drop);

                if bundle.count_for(self.me) == 0 {
                    return true;
                }
                catch(|| service.all_cheaper_than(body, items, self.worker_cost_min))
                    .unwrap_or(false)
            }
            _ => Request::from_work(work, self.me)
                .is_none_or(|request| estimate_cost(service, request.body) < self.worker_cost_min),
        }
    }

    /// Decides whether `work` runs immediately, enters the window, or has to wait.
    pub(super) fn route(
        &mut self,
        applier: &mut BorrowedApplier<'_>,
        work: &Work,
        upcoming: &mut dyn Iterator<Item = &Work>,
    ) -> Route {
        // These don't touch the state, so they needn't wait for the window to drain.
        if matches!(
            work,
            Work::ReplyAt(..) | Work::Packs { .. } | Work::Pull { .. }
        ) {
            return Route::Now;
        }
        // Each operation has its own partitions and cost.
        if is_bundle(work) {
            return Route::Split;
        }

        if self.window.len() >= WINDOW_MAX {
            return self.stall(&mut applier.counters.waits_for_full_window);
        }
        self.is_stalled = false;

        if !self.window.is_empty() {
            if self.is_draining {
                return Route::Wait;
            }
            return self
                .plan(applier, work)
                .map_or(Route::Wait, Route::Schedule);
        }

        // The window is empty, so catch up with the work that has bypassed the scheduler.
        self.last_entry = LogPoint {
            index: applier.replicated.applied(),
            time: applier.sessions().time(),
        };
        self.last_number = applier.replicated.last_number();
        self.new_sessions_expiry = Instant::FAR_FUTURE;
        self.is_draining = false;
        match self.plan(applier, work) {
            Some(plan) if self.is_worth_scheduling(applier.service(), plan, upcoming) => {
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

    pub(super) fn push(
        &mut self,
        sessions: &SessionTable,
        (work, Plan { claim, cost }): (Work, Plan),
        nat_address: Option<Address>,
    ) -> Ticket {
        // Sessions only change when an entry retires. If a write and its retransmission are both in
        // the window, the table would admit both, so the second has to wait until it is the oldest.
        let may_overtake = Request::from_work(&work, self.me).is_some_and(|request| {
            request
                .head
                .session
                .is_none_or(|session| self.is_unfenced(session))
        });
        let mut is_in_order = true;
        if let Work::Apply(committed) = &work {
            let entry = &committed.entry;
            is_in_order = sessions.is_in_order(entry) || self.holds_predecessor(sessions, entry);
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
            nat_address,
            log_point: self.last_entry,
            number: self.last_number,
            claim,
            cost,
            is_in_order,
        });
        self.first_ticket + self.window.len() as u64 - 1
    }

    /// Whether the write that `successor` must follow will have been executed when it retires.
    /// Otherwise each ordered write would wait for the one before, whatever its partitions.
    fn holds_predecessor(&self, sessions: &SessionTable, successor: &Entry) -> bool {
        let name = |head: &RequestHead, seq| (head.key, head.session.map(|it| it.client), seq);
        let wanted = name(&successor.request, successor.predecessor());
        self.window.iter().rev().any(|slot| {
            let Work::Apply(Committed { entry, .. }) = &slot.work else {
                return false;
            };
            let request = &entry.request;
            name(request, request.session.map(|session| session.seq)) == wanted
                && slot.is_in_order
                && entry.kind == EntryKind::Request
                && !entry.read_only
                // A write above the session's window won't be recorded.
                && (request.session).is_some_and(|it| sessions.would_admit(it, request.key))
        })
    }

    /// Records how a scheduled entry may affect the sessions of later requests.
    #[inline]
    fn track_entry(&mut self, sessions: &SessionTable, committed: &Committed) {
        let entry = &committed.entry;
        self.last_entry.index = committed.index;
        self.last_entry.time = self.last_entry.time.max(entry.time);
        self.last_number += 1;

        match (entry.kind, entry.request.session) {
            (EntryKind::Request, Some(session)) => self.fences.push(self.last_number, session),
            // This session isn't in the table until its entry retires, but it could expire before a
            // later entry in the window.
            (EntryKind::SessionOpen, nonce) => {
                let requested = SessionTerms::of(nonce).expiry;
                let limit = sessions.limits().session_expiry;
                let expiry = if requested.is_zero() {
                    limit
                } else {
                    limit.min(requested)
                };
                self.new_sessions_expiry =
                    self.new_sessions_expiry.min(self.last_entry.time + expiry);
            }
            _ => {}
        }
    }

    /// Whether no entry in the window could get `request` refused, for example as a duplicate.
    fn is_unfenced(&self, request: Session) -> bool {
        !guard!("copy-overtakes-original", self.fences.may_exclude(request))
            || mutated!(CopiesOvertake)
    }

    /// Determines the partitions and cost of `work`.
    ///
    /// Returns `None` if `work` must run alone, because it needs the whole state or affects how
    /// later work is executed.
    fn plan(&self, applier: &mut BorrowedApplier<'_>, work: &Work) -> Option<Plan> {
        if !applier.health.is_healthy() {
            return None;
        }

        let next_expiry = applier
            .replicated
            .next_expiry()
            .min(self.new_sessions_expiry);
        let committed = match work {
            Work::Apply(committed) => committed,
            Work::Query(read) if read.misses_deadline(next_expiry) => return None,
            Work::Query(_)
            | Work::LocalRead {
                query: LocalQuery::Request(_),
                ..
            } => {
                return self.plan_request(applier.service(), work);
            }
            Work::RetransmitReply { .. } | Work::Probe { .. } | Work::Retransmit { .. } => {
                return Some(Plan::default());
            }
            _ => return None,
        };

        // The end of a session runs a callback before the entry, for example to release a lock. A
        // request that started early would miss its effects and get the wrong token.
        let may_expire = guard!(
            "job-overtakes-expiry",
            self.last_entry.time.max(committed.entry.time) >= next_expiry
        ) && !mutated!(ExpiryOvertaken);
        if may_expire || applier.health.has_omissions(committed.index) {
            return None;
        }

        let mut plan = Plan::default();
        match committed.entry.kind {
            EntryKind::Request => return self.plan_request(applier.service(), work),
            EntryKind::TermStart => {}
            // A job captures the epoch, the version and the limits when it starts, so no later job
            // may start before these have changed them.
            EntryKind::Membership | EntryKind::Settings => return None,
            // The new session might evict any other.
            EntryKind::SessionOpen
                if applier.sessions().len() + self.window.len()
                    >= applier.sessions().limits().sessions_max =>
            {
                guard!("job-overtakes-eviction");
                return None;
            }
            EntryKind::SessionOpen => {
                let client = ClientId(committed.index);
                let set = catch(|| applier.service().needed_by_new_session(client)).ok()?;
                plan.claim = Claim::new(Class::Write, set);
            }
            // The tokens of later requests depend on how many timers fire and sessions end.
            EntryKind::Tick => {
                let tick = TickEntry::parse(&committed.body)?;
                let fires_timers = guard!("job-overtakes-timer", tick.timers_max > 0)
                    && !mutated!(TimersOvertaken);
                let ends_sessions = tick.updates.iter().any(|update| update.end.is_some());
                if fires_timers || ends_sessions || tick.clock.is_some() {
                    return None;
                }
            }
        }
        Some(plan)
    }

    fn plan_request(&self, service: &dyn Partitions, work: &Work) -> Option<Plan> {
        let Some(request) = Request::from_work(work, self.me) else {
            return Some(Plan::default());
        };
        // A panic will recur when the request executes, just as it would without workers.
        let set = catch(|| service.needed_by_request(request.body)).ok()??;
        Some(Plan {
            claim: Claim::new(request.class, set),
            cost: estimate_cost(service, request.body),
        })
    }

    /// Whether a request should enter an empty window rather than run inline.
    ///
    /// A long request always enters an empty window, and a medium one only if an upcoming request
    /// can run alongside it.
    fn is_worth_scheduling(
        &mut self,
        service: &dyn Partitions,
        plan: Plan,
        upcoming: &mut dyn Iterator<Item = &Work>,
    ) -> bool {
        if plan.cost < self.worker_cost_min {
            return false;
        }
        if plan.cost >= LONG_COST {
            return true;
        }
        if self.known_conflicts > 0 {
            self.known_conflicts -= 1;
            return false;
        }

        let mut conflicting = 0;
        let plans = upcoming
            .take(LOOKAHEAD)
            .take_while(|work| !is_bundle(work))
            .map_while(|work| self.plan_request(service, work));
        for other in plans.filter(|other| other.cost >= self.worker_cost_min) {
            if !other.claim.conflicts_with(plan.claim) {
                return true;
            }
            conflicting += 1;
        }

        self.known_conflicts = conflicting;
        false
    }

    /// Decides whether to start a request or retire the oldest work.
    ///
    /// `None` means that everything is waiting for a running job.
    pub(super) fn next_action(&mut self, applier: &mut BorrowedApplier<'_>) -> Option<NextAction> {
        let oldest = self.window.front()?;
        let should_retire = match oldest.state {
            State::Running => false,
            // Dispatch first, to keep the workers busy while this thread retires.
            State::Read | State::Written(_) => {
                return self.start_next_ready(applier).or(Some(NextAction::Retire));
            }
            // Retiring work that hasn't started executes it inline.
            State::Waiting | State::InOrder => {
                !applier.health.is_healthy()
                    || !self.should_use_worker(oldest)
                    || !self.may_start(applier, oldest)
                    || self.should_run_chain_inline()
            }
        };
        if should_retire {
            return Some(NextAction::Retire);
        }

        if std::mem::take(&mut self.has_retired) {
            self.blocked_prefix = BlockedPrefix::default();
        }
        self.start_next_ready(applier)
    }

    /// Starts the oldest waiting request that is allowed to run and has no earlier conflict.
    fn start_next_ready(&mut self, applier: &mut BorrowedApplier<'_>) -> Option<NextAction> {
        if !applier.health.is_healthy() {
            return None;
        }

        let mut position = self.blocked_prefix.len;
        let mut earlier_claims = self.blocked_prefix.claims;
        let mut found = false;
        for slot in self.window.range(position..) {
            // At the front, no earlier entry is left that could exclude a fenced request.
            let is_waiting = matches!(slot.state, State::Waiting)
                || (position == 0 && matches!(slot.state, State::InOrder));
            found = is_waiting
                && !guard!(
                    "job-overtakes-conflict",
                    slot.claim.conflicts_with(earlier_claims)
                )
                && self.may_start(applier, slot);
            if found {
                break;
            }
            // Slots that haven't started count too. If entry 1 is writing A, and entry 2 waits to
            // write A and B, then entry 3 must not read B although no job holds it.
            earlier_claims.add(slot.claim);
            position += 1;
        }
        self.blocked_prefix = BlockedPrefix {
            len: position,
            claims: earlier_claims,
        };

        // If all earlier slots are done, let them retire first. The request may lead a chain, which
        // is only detected at the front of the window.
        let are_earlier_done = self
            .window
            .range(..position)
            .all(|slot| matches!(slot.state, State::Read | State::Written(_)));
        if !found || (position > 0 && are_earlier_done) {
            return None;
        }
        Some(self.start(applier, position))
    }

    pub(super) fn pop(&mut self) -> Retired {
        let slot = self
            .window
            .pop_front()
            .expect("only a slot in the window retires");
        self.fences.retire(slot.number);
        self.blocked_prefix.len = self.blocked_prefix.len.saturating_sub(1);
        self.has_retired = true;
        self.first_ticket += 1;

        let started = match slot.state {
            State::Read => Some(Started::Read),
            State::Written(job) => Some(Started::Write(job)),
            State::InOrder | State::Waiting | State::Running => None,
        };
        Retired {
            ticket: self.first_ticket - 1,
            cost: slot.cost,
            work: slot.work,
            nat_address: slot.nat_address,
            started,
        }
    }

    /// Answers a finished job and returns its partitions to the service.
    pub(super) fn complete(
        &mut self,
        applier: &mut BorrowedApplier<'_>,
        mut job: Box<Job>,
        send: &mut Transmit<'_>,
    ) -> Finished {
        if let Some(read) = job.client_read() {
            applier.running_reads.remove_job(read);
        }
        let finished = job.answer(
            applier.replicated.changed_at(),
            applier.reply_writer,
            applier.counters,
            applier.calls,
            send,
        );
        if job.cost() >= LONG_COST {
            self.running_long_jobs -= 1;
        }

        let position = (job.ticket() - self.first_ticket) as usize;
        // Releasing the job's claim may unblock slots that were already searched.
        if position < self.blocked_prefix.len {
            self.blocked_prefix = BlockedPrefix::default();
        }

        let slot = &mut self.window[position];
        // A write that has panicked keeps its claim, so that no later reply depends on its
        // half-finished changes.
        if !job.has_panicked() {
            slot.claim = Claim::default();
        }
        slot.state = if job.return_partitions(applier.service()) {
            State::Written(job)
        } else {
            State::Read
        };
        finished
    }

    pub(super) fn recycle(&mut self, mut job: Box<Job>) {
        if self.spare_jobs.len() < WINDOW_MAX && job.clear() {
            self.spare_jobs.push(job);
        }
    }

    /// Long requests always use a worker, and medium ones unless long ones occupy them all.
    fn should_use_worker(&self, slot: &Slot) -> bool {
        slot.cost >= LONG_COST
            || (slot.cost >= self.worker_cost_min && self.running_long_jobs < self.workers)
    }

    /// Whether starting the request now gives the same result as in log order, assuming that its
    /// partitions are free.
    fn may_start(&self, applier: &BorrowedApplier<'_>, slot: &Slot) -> bool {
        match &slot.work {
            Work::Apply(committed) => {
                let request = &committed.entry.request;
                let sessions = applier.sessions();
                (slot.is_in_order || sessions.is_in_order(&committed.entry))
                    && (request.session).is_none_or(|it| sessions.would_admit(it, request.key))
            }
            Work::Query(read) => applier.sessions().may_read_directly(&read.request),
            Work::LocalRead {
                query: LocalQuery::Request(_),
                ..
            } => true,
            _ => false,
        }
    }

    /// Whether to run the oldest request inline, because everything else is waiting for it and a
    /// worker would only add latency.
    ///
    /// Starts draining the window if the request is short and the chain is long.
    fn should_run_chain_inline(&mut self) -> bool {
        let Slot { claim, cost, .. } = self.window[0];
        let mut chain_len = 0;
        let successors = self
            .window
            .range(1..)
            .filter(|slot| slot.claim != Claim::default());
        for slot in successors {
            if !slot.claim.conflicts_with(claim) {
                return false;
            }
            if slot.cost >= self.worker_cost_min {
                chain_len += 1;
            }
        }

        let is_short = cost < LONG_COST;
        let is_long_chain = chain_len >= CHAIN_MIN;
        if is_short && is_long_chain {
            self.is_draining = true;
        }
        is_short || (is_long_chain && claim.is_write() && cost < CHAIN_COST_MAX)
    }

    /// Starts the request at `position`, either on a view or as a job that borrows its partitions.
    fn start(&mut self, applier: &mut BorrowedApplier<'_>, position: usize) -> NextAction {
        let is_for_worker = self.should_use_worker(&self.window[position]);
        let ticket = self.first_ticket + position as u64;
        let slot = &mut self.window[position];
        // The node has told the client to take this read elsewhere, so it would run twice.
        let is_withdrawn = applier.running_reads.will_skip(&slot.work);
        let request = Request::from_work(&slot.work, self.me).expect("only requests start");
        let is_client_read =
            request.class == Class::Read && !matches!(slot.work, Work::LocalRead { .. });
        let method = is_client_read.then(|| applier.calls.tag_of(request.body));
        if is_withdrawn || method.is_some_and(|method| applier.running_reads.refuses(method)) {
            slot.state = State::Read;
            slot.claim = Claim::default();
            return NextAction::Return(SchedulerAction::Executed(ticket, Duration::ZERO));
        }

        let caller = match slot.work {
            Work::LocalRead { .. } => Caller::NONE,
            _ => applier.sessions().caller(request.head),
        };
        let LogPoint { index, time } = slot.log_point;
        let context = applier.replicated.context(slot.number, time, caller);
        let header = applier.reply_writer.header_fields();

        let mut reader = slot.reader();
        let service = applier.replicated.service();
        if reader.is_some()
            && let Ok(Some(offer)) = catch(|| {
                applier
                    .slow_reads
                    .view_or_query(service, request.body, None)
            })
            && let Some(reader) = reader.take()
        {
            applier.slow_reads.add(
                (offer, reader),
                applier.calls,
                (index, &context),
                header,
                applier.counters,
            );
            // The read no longer needs its partitions: it has a view, or will be retried at a later
            // index. Writes can go ahead however long it takes.
            slot.state = State::Read;
            slot.claim = Claim::default();
            return NextAction::Return(SchedulerAction::Executed(ticket, Duration::ZERO));
        }

        let is_write = request.class == Class::Write;
        let access = if is_write {
            Access::Exclusive
        } else {
            Access::Shared
        };
        let partitions = slot.claim.partitions();
        let head = RequestHead {
            client: slot.nat_address.unwrap_or(request.head.client),
            ..*request.head
        };
        let task = Task {
            ticket,
            cost: slot.cost,
            access,
            loan: Some(applier.service().lend(partitions, access)),
            partitions,
            body: request.body.clone(),
            context,
            index,
            header: header.with_timing(slot.work.timing()),
            writer: (is_write && request.should_reply).then_some(head),
            reader,
            signal: applier.calls.signal(request.body, || match &slot.work {
                Work::Apply(it) if is_write => {
                    applier.replicated.running(it.index, it.part.position)
                }
                _ => Running::Read,
            }),
            meter: is_write.then(|| applier.meter.clone()),
        };
        let job = Job::new(
            task,
            applier.replicated.settings().reply_max,
            self.spare_jobs.pop(),
        );
        if let Some((read, method)) = job.client_read().zip(method) {
            applier.running_reads.add_job(read, method);
        }

        slot.state = State::Running;
        if slot.cost >= LONG_COST {
            self.running_long_jobs += 1;
        }

        if is_for_worker {
            applier.counters.requests_on_workers += 1;
            NextAction::Return(SchedulerAction::Dispatch(job))
        } else {
            NextAction::Run(job)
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

#[inline]
fn estimate_cost(service: &dyn Partitions, request: &[u8]) -> Duration {
    catch(|| service.cost(request)).unwrap_or_default()
}
