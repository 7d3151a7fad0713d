//! The interface for drivers with worker threads.
//!
//! Such a driver repeats three things:
//!
//! - It asks [`Applier::route`] about its oldest work, and obeys.
//! - If it has no work, or the work must wait, it calls [`Applier::step`].
//! - It passes each job that a worker has run to [`Applier::complete`].
//!
//! When `step` returns `None`, only new work or a job can cause progress.

use std::time::Duration;

use bytes::Bytes;
use r2p2::Address;

use super::answer::{self, Answer};
use super::scheduler::{Job, Lender, Next, Plan, Route, Scheduler, State, Ticket};
use super::{Applier, ApplyPanic, Effect, Work};
use crate::service::Class;

/// Result of [`Applier::step`].
#[derive(Debug)]
pub enum Step {
    /// A worker has to run this job.
    Dispatch(Box<Job>),
    /// The calling thread has executed the work with this ticket and this estimated cost.
    Executed(Ticket, Duration),
    /// A request that was started earlier has retired.
    Retired,
}

impl Applier {
    /// Decides how to execute the first work of `upcoming`. Without any, it returns
    /// [`Route::Wait`].
    #[inline]
    pub fn route<'a>(&mut self, mut upcoming: impl Iterator<Item = &'a Work>) -> Route {
        let Some(work) = upcoming.next() else { return Route::Wait };
        if self.scheduler.workers == 0
            || self.service.partitions().is_none_or(|of| self.scheduler.is_bypassed(of, work))
        {
            return Route::Now;
        }
        let (scheduler, mut lender) = self.lender();
        scheduler.route(&mut lender, work, &mut upcoming)
    }

    /// Accepts work for which [`route`](Self::route) has just returned this plan. The ticket comes
    /// back once: in [`Step::Executed`] or in a job, unless `step` returns an error for it.
    pub fn schedule(&mut self, work: Work, plan: Plan) -> Ticket {
        self.scheduler.push(&self.sessions, (work, plan), self.answer_at)
    }

    /// Number of workers that may get jobs; 0 for a service without partitions.
    pub fn workers(&self) -> usize {
        self.scheduler.workers
    }

    /// Whether all scheduled work has retired, and all jobs are complete.
    #[inline]
    pub fn is_idle(&self) -> bool {
        self.scheduler.is_idle()
    }

    /// Starts, executes or retires one piece of scheduled work, if that is possible now.
    ///
    /// # Errors
    /// As for [`handle`](Self::handle). It is the first panic in log order, with any number of
    /// workers.
    pub fn step(&mut self, send: &mut dyn FnMut(Address, Bytes)) -> Result<Option<Step>, ApplyPanic> {
        if self.scheduler.is_settled() {
            return Ok(None);
        }
        let (scheduler, mut lender) = self.lender();
        let Some(mut next) = scheduler.next(&mut lender) else { return Ok(None) };
        if let Next::Run(job) | Next::Dispatch(job) = &mut next {
            job.context = self.context(job.context.index, job.context.now, job.context.caller);
        }
        Ok(Some(match next {
            Next::Retire => self.retire(send)?,
            Next::Dispatch(job) => Step::Dispatch(job),
            Next::Run(mut job) => {
                job.run();
                let step = Step::Executed(job.ticket(), job.cost());
                self.complete(job, send);
                step
            }
        }))
    }

    /// Takes back a job that has [run](Job::run), and answers its client.
    pub fn complete(&mut self, mut job: Box<Job>, send: &mut dyn FnMut(Address, Bytes)) {
        let index = job.context.index;
        if job.class() == Class::Read
            && let Some(message) = job.panic.take()
        {
            answer::fail_read(index, &message, &mut job.reply, &mut self.counters);
        }
        let status = answer::status_of(&mut job.reply, &mut self.counters);
        if let (Some(request), None) = (&job.answer_to, &job.panic) {
            let answer = Answer { index: Some(index), status, body: job.reply.as_bytes() };
            answer.send(request, job.origin, self.packet_max, &mut self.counters, send);
        }
        let (scheduler, lender) = self.lender();
        scheduler.complete(lender.service, job);
    }

    fn retire(&mut self, send: &mut dyn FnMut(Address, Bytes)) -> Result<Step, ApplyPanic> {
        let (ticket, slot) = self.scheduler.pop();
        let has_started = matches!(slot.state, State::Read | State::Written(_));
        if has_started && matches!(slot.work, Work::Query { .. }) {
            self.counters.count(Effect::Queried);
            return Ok(Step::Retired);
        }
        self.started = has_started.then_some(slot.state);
        let newest = std::mem::replace(&mut self.answer_at, slot.answer_at);
        let handled = self.handle(slot.work, send);
        self.answer_at = newest;
        let is_unused = self.started.take().is_some();
        assert!(!is_unused || self.halted.is_some(), "entry {} has started, but its session refuses it", self.applied);
        handled.map(|_| if has_started { Step::Retired } else { Step::Executed(ticket, slot.cost) })
    }

    fn lender(&mut self) -> (&mut Scheduler, Lender<'_>) {
        let lender = Lender {
            origin: self.origin(),
            service: self.service.partitions().expect("only a service with partitions has workers"),
            sessions: &mut self.sessions,
            counters: &mut self.counters,
            applied: self.applied,
            skip: self.skip,
            is_halted: self.halted.is_some(),
            reply_max: self.settings.reply_max,
        };
        (&mut self.scheduler, lender)
    }
}
