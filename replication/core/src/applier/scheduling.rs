//! Lets work start before its turn: prefetching, the service's pipeline, and workers.

use std::time::Duration;

use super::scheduler::{BorrowedApplier, NextAction, Plan, Retired, Route, Scheduler};
use super::{
    Applier, ApplyPanic, Committed, DirectRead, Effect, Job, LocalQuery, SchedulerAction, Ticket,
    Transmit, Work,
};
use crate::log::entry::EntryKind;
use crate::panics::catch;

impl Applier {
    /// Lets the service [begin](crate::StateMachine::begin) the first `upcoming` requests early.
    ///
    /// This is optional, and does nothing while earlier requests are in flight. The caller must
    /// then pass exactly that work to [`handle`](Self::handle), in order.
    #[inline]
    pub(super) fn look_ahead<'a>(&mut self, upcoming: impl IntoIterator<Item = &'a Work>) {
        if self.pipeline.needs_refill(self.replicated.last_number()) && self.health.is_healthy() {
            self.pipeline.fill(
                &mut upcoming.into_iter(),
                &mut self.replicated,
                &self.health,
            );
        }
    }

    /// Whether the tables were [cold](super::ApplyReport::is_cold) when the queue last checked.
    #[inline]
    pub fn is_cold(&self) -> bool {
        self.is_cold
    }

    /// How long replies may stay buffered after executing `work`; see [`Work::slice`].
    #[inline]
    pub fn slice(&self, work: &Work) -> Duration {
        // While the tables are cold, replies are batched even though every operation waits for the
        // disk. Otherwise clients would send their next requests one by one, each costing its own
        // sync and datagrams.
        const COLD_SLICE: Duration = Duration::from_millis(2);

        if self.is_cold {
            COLD_SLICE
        } else {
            work.slice()
        }
    }

    /// Lets the service [prefetch](crate::StateMachine::prefetch) keys for `upcoming` requests if
    /// the tables are cold. Calling it is optional.
    pub(super) fn prefetch<'a>(&mut self, upcoming: impl IntoIterator<Item = &'a Work>) {
        self.is_cold = self.store().is_some_and(|store| store.is_cold());
        if !self.is_cold || !self.health.is_healthy() {
            return;
        }

        for work in upcoming {
            match work {
                Work::Apply(committed) if committed.entry.kind == EntryKind::Request => {
                    let is_executed_here = |operation: &Committed| {
                        !operation.entry.read_only
                            || (operation.entry.replier == self.me && !operation.replayed)
                    };
                    for operation in committed.split().filter(is_executed_here) {
                        let result = catch(|| self.service().prefetch(&operation.body));
                        self.counters.record_prefetch(result);
                    }
                }
                Work::Query(DirectRead { body, .. })
                | Work::LocalRead {
                    query: LocalQuery::Request(body),
                    ..
                } => {
                    let result = catch(|| self.service().prefetch(body));
                    self.counters.record_prefetch(result);
                }
                _ => {}
            }
        }
    }

    /// Slow reads go first, or a steady stream of work would starve them.
    #[inline]
    pub(super) fn must_wait_for_reads(&self, work: &Work) -> bool {
        let continues_bundle = || matches!(work, Work::Apply(next) if next.part.position > 0);
        self.slow_reads.has_ready() || (self.has_read_to_retry() && !continues_bundle())
    }

    /// Decides how to execute `work`, which `upcoming` follows.
    #[inline(always)]
    pub(super) fn route<'a>(
        &mut self,
        work: &Work,
        mut upcoming: impl Iterator<Item = &'a Work>,
    ) -> Route {
        if self.must_wait_for_reads(work) {
            return Route::Wait;
        }
        if self.scheduler.can_bypass(&mut self.replicated, work) {
            return Route::Now;
        }

        self.route_by_scheduler(work, &mut upcoming)
    }

    #[inline(never)]
    fn route_by_scheduler(
        &mut self,
        work: &Work,
        upcoming: &mut dyn Iterator<Item = &Work>,
    ) -> Route {
        let (scheduler, mut borrowed) = self.split_for_scheduler();
        scheduler.route(&mut borrowed, work, upcoming)
    }

    /// Queues `work` with the `plan` that [`route`](Self::route) just returned for it.
    ///
    /// Unless the work fails, `step` later yields the ticket exactly once, in
    /// [`SchedulerAction::Executed`] or in a job.
    pub(super) fn schedule(&mut self, work: Work, plan: Plan) -> Ticket {
        let nat_address = match &work {
            Work::Apply(entry) => self.reply_writer.nat_address_for(entry.index),
            _ => None,
        };
        self.scheduler
            .push(self.replicated.sessions(), (work, plan), nat_address)
    }

    /// Starts, executes or retires one scheduled work item, if any is ready.
    pub(super) fn step(
        &mut self,
        send: &mut Transmit<'_>,
    ) -> Result<Option<SchedulerAction>, ApplyPanic> {
        let (scheduler, mut borrowed) = self.split_for_scheduler();
        let Some(next) = scheduler.next_action(&mut borrowed) else {
            return Ok(None);
        };
        Ok(Some(match next {
            NextAction::Retire => self.retire(send)?,
            NextAction::Return(step) => step,
            NextAction::Run(mut job) => {
                job.run();
                let step = SchedulerAction::Executed(job.ticket(), job.cost());
                self.complete(job, send);
                step
            }
        }))
    }

    /// Accepts a job that has [run](Job::run) and replies to its client.
    pub fn complete(&mut self, job: Box<Job>, send: &mut Transmit<'_>) {
        let (scheduler, mut borrowed) = self.split_for_scheduler();
        let finished = scheduler.complete(&mut borrowed, job, send);
        self.report_finished(finished);
    }

    /// Pops the oldest scheduled work and executes whatever a worker hasn't already done.
    fn retire(&mut self, send: &mut Transmit<'_>) -> Result<SchedulerAction, ApplyPanic> {
        let Retired {
            ticket,
            cost,
            work,
            nat_address,
            started,
        } = self.scheduler.pop();
        // Work that has started has yielded its ticket already, and each is yielded only once.
        let step = if started.is_some() {
            SchedulerAction::Retired
        } else {
            SchedulerAction::Executed(ticket, cost)
        };

        match work {
            Work::Query(read) if started.is_some() => {
                self.report_executed(&read);
                self.count_effect(Effect::Queried);
            }
            Work::LocalRead { .. } if started.is_some() => {
                _ = self.count_effect(Effect::ReadLocally)
            }
            Work::Apply(operation) if self.health.is_healthy() => {
                self.execute(&operation, nat_address, started, send, &mut |_, _, _| true)?;
            }
            work => _ = self.handle(work, send)?,
        }
        Ok(step)
    }

    fn split_for_scheduler(&mut self) -> (&mut Scheduler, BorrowedApplier<'_>) {
        let borrowed = BorrowedApplier {
            replicated: &mut self.replicated,
            reply_writer: &mut self.reply_writer,
            slow_reads: &mut self.slow_reads,
            counters: &mut self.counters,
            calls: &mut self.calls,
            running_reads: &self.running_reads,
            health: &self.health,
            meter: &self.meter,
        };
        (&mut self.scheduler, borrowed)
    }
}
