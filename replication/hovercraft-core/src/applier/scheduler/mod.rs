//! Executes independent requests at the same time, with the results of one thread (protocol.md
//! §5.12).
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
//! independent of it, and gets the same answer when the write is skipped.
//!
//! The scheduler starts no thread and reads no clock. The window is empty while all requests are
//! short.

mod fences;
mod intake;
mod job;
mod slot;

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use r2p2::Instant;

use super::failure::catch;
use super::{ApplierCounters, Work};
use crate::id::{ClusterId, LogIndex, NodeId};
use crate::service::{Access, Class, Effects, Partitions, QueryContext, Reply};
use crate::session::SessionTable;
use fences::Fences;
pub use intake::{Plan, Route};
pub use job::{Job, Ticket};
use slot::{Claim, Request};
pub(super) use slot::{Slot, State};

/// Maximum number of pieces of work in the window. Further work waits with the driver.
pub const WINDOW_MAX: usize = 256;
/// Maximum number of reads that have a view. A further read makes writes wait instead.
pub const VIEWS_MAX: usize = 16;
/// Log time after which entries wait for a read on a view, which keeps old data in memory.
pub const VIEW_AGE_MAX: Duration = Duration::from_secs(1);
/// Number of entries after which further ones wait for a read on a view.
const VIEW_ENTRIES_MAX: u64 = 65_536;
/// Maximum size in bytes of a buffer for replies that is kept for another job.
const SPARE_REPLY_MAX: usize = 4096;

/// Minimum cost of a long request. On the applier's thread it would delay other requests by more
/// than the hand-over to a worker takes.
const LONG: Duration = Duration::from_micros(50);
/// Minimum cost at which parallel execution saves more time than the dispatch takes.
const MEDIUM: Duration = Duration::from_micros(5);
/// Minimum number of workers for requests of [`MEDIUM`] cost to run on them.
const SEVERAL_WORKERS: usize = 3;
/// Minimum length of a chain that runs on the applier's thread, to catch up without hand-overs. A
/// *chain* is a sequence of requests that all conflict with the first one.
const CHAIN_MIN: usize = 32;
/// Cost at which the hand-over is negligible, so that even a chain runs on workers.
const CHAIN_COST_MAX: Duration = Duration::from_millis(5);

/// Time for which the threads of a node with so many workers poll for jobs and results before they
/// sleep.
///
/// Waking a thread can cost as much as a request of medium length. Without polling, the workers
/// would fall asleep as fast as the applier's thread wakes them.
pub const fn poll_time(workers: usize) -> Duration {
    if workers >= SEVERAL_WORKERS { LONG } else { Duration::ZERO }
}

#[derive(Debug)]
pub(super) struct Scheduler {
    me: NodeId,
    pub(super) workers: usize,
    /// Cost below which a request never goes to a worker.
    cost_min: Duration,
    window: VecDeque<Slot>,
    /// Ticket of the first slot.
    first: Ticket,
    /// Index and log time of the newest entry.
    last: (LogIndex, Instant),
    fences: Fences,
    /// Retired jobs whose memory the next ones use; at most [`WINDOW_MAX`].
    #[expect(clippy::vec_box, reason = "the boxes are the memory that is kept")]
    spare: Vec<Box<Job>>,
    /// Lower bound on the expiry of the sessions that were opened through the window.
    expiry_of_new: Instant,
    /// Number of slots that cannot start now, and their claims. New work need not look at them
    /// again.
    searched: (usize, Claim),
    /// Whether a slot has retired since the last search. The searched slots may have waited for it.
    has_retired: bool,
    /// The running reads that have a view, each with its index and log time.
    views: Vec<(Ticket, (LogIndex, Instant))>,
    /// Number of jobs of [`LONG`] cost that have started and are not complete.
    long_jobs: usize,
    /// Whether the window has only dependent requests, and accepts no work until it is empty.
    is_draining: bool,
    /// Number of upcoming requests that are known to form a chain, so that the search for an
    /// independent request can skip them.
    known_dependent: usize,
    /// Whether work is waiting at a limit. It makes each such wait count only once.
    is_held_up: bool,
}

/// The parts of an applier that the scheduler uses.
pub(super) struct Lender<'a> {
    pub(super) service: &'a mut dyn Partitions,
    pub(super) sessions: &'a mut SessionTable,
    pub(super) counters: &'a mut ApplierCounters,
    pub(super) applied: LogIndex,
    pub(super) skip: LogIndex,
    pub(super) is_halted: bool,
    pub(super) reply_max: usize,
    pub(super) origin: (ClusterId, u64),
}

/// The next action of the applier's thread.
pub(super) enum Next {
    /// Retire the [first slot](Scheduler::pop).
    Retire,
    /// Run a job and complete it.
    Run(Box<Job>),
    /// Hand a job to a worker.
    Dispatch(Box<Job>),
}

impl Scheduler {
    pub(super) fn new(me: NodeId, workers: usize) -> Self {
        Self {
            me,
            workers,
            cost_min: if workers >= SEVERAL_WORKERS { MEDIUM } else { LONG },
            window: VecDeque::new(),
            first: 0,
            last: (0, Instant::ZERO),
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

    /// Whether the service has exactly the state after the applied index.
    #[inline]
    pub(super) fn is_settled(&self) -> bool {
        self.window.is_empty()
    }

    #[inline]
    pub(super) fn is_idle(&self) -> bool {
        self.is_settled() && self.views.is_empty()
    }

    pub(super) fn next(&mut self, lender: &mut Lender<'_>) -> Option<Next> {
        let first = self.window.front()?;
        let retires = match first.state {
            State::Running => false,
            // Workers get their jobs first, so that they are busy while this thread retires.
            State::Read | State::Written(_) => return self.search(lender).or(Some(Next::Retire)),
            // No earlier entry is left that could exclude the request.
            State::Waiting | State::InOrder => {
                lender.is_halted || !self.suits_worker(first) || !self.may_start(lender, first) || self.leads_chain()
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

    /// Starts the oldest request that can start.
    fn search(&mut self, lender: &mut Lender<'_>) -> Option<Next> {
        if lender.is_halted {
            return None;
        }
        let (mut position, mut earlier) = self.searched;
        let mut found = false;
        for slot in self.window.range(position..) {
            let waits = matches!(slot.state, State::Waiting) || position == 0 && matches!(slot.state, State::InOrder);
            found = waits && !slot.claim.conflicts_with(earlier) && self.may_start(lender, slot);
            if found {
                break;
            }
            let is_write = slot.claim.is_write();
            if !(waits && if is_write { mutated!(WaitingWritesOvertaken) } else { mutated!(WaitingReadsOvertaken) }) {
                earlier.add(slot.claim);
            }
            position += 1;
        }
        self.searched = (position, earlier);
        // If all earlier slots are done, let them retire first. The request may begin a chain,
        // which `next` checks only for the first slot.
        let is_next = self.window.range(..position).all(|slot| matches!(slot.state, State::Read | State::Written(_)));
        (found && (position == 0 || !is_next)).then(|| self.start(lender, position))
    }

    /// Removes the first slot.
    pub(super) fn pop(&mut self) -> (Ticket, Slot) {
        let slot = self.window.pop_front().expect("only a slot in the window retires");
        self.fences.retire(slot.at.0);
        (self.searched.0, self.has_retired) = (self.searched.0.saturating_sub(1), true);
        self.first += 1;
        (self.first - 1, slot)
    }

    /// Takes back a job that has run, with its partitions.
    pub(super) fn complete(&mut self, service: &mut dyn Partitions, mut job: Box<Job>) {
        self.long_jobs -= usize::from(job.cost >= LONG);
        if job.access == Access::View {
            return self.views.retain(|(ticket, _)| *ticket != job.ticket);
        }
        let position = (job.ticket - self.first) as usize;
        if position < self.searched.0 {
            self.searched = Default::default();
        }
        let slot = &mut self.window[position];
        if job.panic.is_none() || mutated!(PanicFreesPartitions) {
            slot.claim = Claim::default();
        }
        slot.state = match job.loan.take() {
            None => State::Read,
            Some(loan) => {
                service.take_back(loan);
                // A write that has panicked will be skipped, so the timers that it has cancelled
                // still count.
                for partition in job.partitions.iter().filter(|_| job.panic.is_none() || mutated!(PanicCancelsTimers)) {
                    service.follow_timers(partition, &mut job.effects.timers);
                }
                State::Written(job)
            }
        };
    }

    /// Keeps the memory of a write that has retired.
    pub(super) fn recycle(&mut self, mut job: Box<Job>) {
        if self.spare.len() < WINDOW_MAX && job.reply.capacity() <= SPARE_REPLY_MAX {
            job.body = Bytes::new();
            job.reply.clear();
            self.spare.push(job);
        }
    }

    /// Whether a request should run on a worker. One of medium cost must not queue behind long
    /// ones.
    fn suits_worker(&self, slot: &Slot) -> bool {
        slot.cost >= LONG || slot.cost >= self.cost_min && self.long_jobs < self.workers
    }

    /// Whether a request whose partitions are free gets the result that it would get in log order.
    fn may_start(&self, lender: &Lender<'_>, slot: &Slot) -> bool {
        let is_admitted = match &slot.work {
            Work::Apply(committed) => {
                let request = &committed.entry.request;
                request.session.is_none_or(|session| lender.sessions.would_admit(session, request.key))
            }
            // The context names the client, which depends on the entry that opens its session.
            Work::Query { request, .. } => request.session.is_none_or(|session| session.client <= lender.applied),
            _ => false,
        };
        let is_due = |timer: Option<Instant>| timer.is_some_and(|at| at <= slot.at.1);
        let has_own_timer = || slot.claim.partitions().iter().any(|number| is_due(lender.service.next_timer(number)));
        is_admitted
            && (!has_own_timer() || mutated!(TimersOvertaken))
            && (!is_due(lender.service.next_timer_across()) || mutated!(TimersAcrossOvertaken))
    }

    /// Whether all requests in the window wait for the first one, so that a hand-over only loses
    /// time.
    fn leads_chain(&mut self) -> bool {
        let Slot { claim, cost, .. } = self.window[0];
        let mut length = 0;
        for slot in self.window.range(1..).filter(|slot| slot.claim != Claim::default()) {
            if !slot.claim.conflicts_with(claim) {
                return false;
            }
            length += usize::from(slot.cost >= self.cost_min);
        }
        self.is_draining |= cost < LONG && length >= CHAIN_MIN;
        cost < LONG || claim.is_write() && cost < CHAIN_COST_MAX && length >= CHAIN_MIN
    }

    fn start(&mut self, lender: &mut Lender<'_>, position: usize) -> Next {
        let is_for_worker = self.suits_worker(&self.window[position]);
        let (ticket, slot) = (self.first + position as u64, &mut self.window[position]);
        let request = Request::of(&slot.work, self.me).expect("only requests start");
        let (partitions, (index, time)) = (slot.claim.partitions(), slot.at);
        let mut view = None;
        if request.class == Class::Read && slot.cost >= LONG {
            if self.views.len() < VIEWS_MAX {
                view = catch(|| lender.service.lend(partitions, Access::View)).ok().flatten();
            }
            lender.counters.long_reads_without_view += u64::from(view.is_none());
        }
        let access = match request.class {
            Class::Read if view.is_some() => Access::View,
            Class::Read => Access::Shared,
            Class::Write => Access::Exclusive,
        };
        let mut head = *request.head;
        let mut caller = lender.sessions.caller(&head);
        if matches!(slot.work, Work::Query { .. }) {
            caller = lender.sessions.reader(&head);
        } else if slot.answer_at.0 == index {
            head.client = slot.answer_at.1;
        }
        let mut spare = self.spare.pop();
        let mut reply =
            spare.as_mut().map_or(Reply::new(0), |spare| std::mem::replace(&mut spare.reply, Reply::new(0)));
        reply.set_limit(lender.reply_max);
        let job = Job {
            ticket,
            cost: slot.cost,
            access,
            loan: view.or_else(|| lender.service.lend(partitions, access)),
            partitions,
            body: request.body.clone(),
            context: QueryContext { caller, ..QueryContext::at(index).with_time(time) },
            answer_to: request.is_answered.then_some(head),
            origin: lender.origin,
            reply,
            effects: Effects::default(),
            panic: None,
        };
        let job = match spare {
            Some(mut spare) => {
                *spare = job;
                spare
            }
            None => Box::new(job),
        };
        slot.state = State::Running;
        if access == Access::View {
            (slot.state, slot.claim) = (State::Read, Claim::default());
            self.views.push((ticket, slot.at));
        }
        self.long_jobs += usize::from(slot.cost >= LONG);
        lender.counters.requests_on_workers += u64::from(is_for_worker);
        if is_for_worker { Next::Dispatch(job) } else { Next::Run(job) }
    }
}
