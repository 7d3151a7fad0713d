//! The execution loop, which every driver of an [`Applier`] runs.

use std::collections::VecDeque;

use super::scheduler::Route;
use super::{Applier, ApplyPanic, Effect, SchedulerAction, ShouldContinue, Ticket, Transmit, Work};
use crate::snapshot::{SnapshotInfo, SnapshotRequest};

/// How many work items ahead of execution are prefetched.
const PREFETCH_MAX: usize = 128;

/// The work that waits for an [`Applier`], and the loop that feeds it.
///
/// A driver [pushes](Self::push) the node's work, whether or not the applier has halted. It then
/// calls [`poll`](Self::poll) and carries out each [`Step`], until that is [`Step::Idle`] or it is
/// time to [flush](Applier::flush). The driver only adds the clock, the threads and the snapshot
/// store.
///
/// The applier is an argument, so that work can be queued while another thread restores it. The
/// queue has no limit of its own, because the node limits all but the
/// [optional](Work::is_optional) work.
#[derive(Debug, Default)]
pub struct WorkQueue<T = ()> {
    items: VecDeque<Queued<T>>,
    /// The number of items at the back that haven't been prefetched. May exceed the length.
    unprefetched: usize,
    overlap: Overlap,
}

/// An item of a [`WorkQueue`].
#[derive(Debug)]
pub struct Queued<T> {
    /// The work, or what remains of a paused bundle.
    pub work: Work,
    /// A read that has waited for a view comes back without its tag.
    pub tag: Option<T>,
}

/// Data that a driver attaches to its work, such as timestamps.
pub trait Tag: Copy {
    /// Returns the tag for one operation of a bundle that is split.
    #[must_use]
    fn of_operation(self, _is_last: bool) -> Self {
        self
    }
}

impl Tag for () {}

/// Which requests may start before earlier entries are applied. Slow reads run on views regardless.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Overlap {
    /// None, so the service sees one operation at a time.
    None,
    /// Those that the service [begins](crate::StateMachine::begin) early. The driver still observes
    /// every operation in log order.
    Pipeline,
    /// Also those that the scheduler gives to workers.
    #[default]
    Full,
}

/// A driver's next step.
#[derive(Debug)]
#[must_use]
pub enum Step<T> {
    /// Call [`WorkQueue::execute`], which executes the [first](WorkQueue::first) item.
    Execute,
    /// [Freeze](Applier::freeze) the state and save it; see [`Work::Snapshot`].
    Snapshot(Box<SnapshotRequest>),
    /// Tell the node that its snapshot wasn't saved, because the applier has halted.
    SnapshotSkipped,
    /// Save a copy of the state, if there is a disk; see [`Work::SetAside`].
    SetAside(Box<SnapshotRequest>),
    /// Replace the state; see [`Work::Install`].
    Install(SnapshotInfo),
    /// Nothing. A bundle has been replaced with its operations, to be scheduled one by one.
    Split,
    /// Nothing. The work with this tag has entered the scheduler. Unless it fails, the ticket comes
    /// back exactly once, in [`SchedulerAction::Executed`] or in a job.
    Scheduled(Ticket, Option<T>),
    /// Run the job or read, if there is one, and then pass it to [`Applier::complete`] or
    /// [`Applier::finish_slow_read`].
    Scheduler(SchedulerAction),
    /// Wait for new work, or for a job or read to finish.
    Idle,
}

/// How far [`WorkQueue::execute`] got.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Completion {
    /// The entry is complete, or the applier has halted and ignored it.
    Applied,
    /// The rest of the bundle is still the first item.
    Paused,
    /// The work was no entry, and had this effect.
    Handled(Effect),
}

impl<T: Tag> WorkQueue<T> {
    /// Creates an empty queue.
    pub const fn new(overlap: Overlap) -> Self {
        Self {
            items: VecDeque::new(),
            unprefetched: 0,
            overlap,
        }
    }

    /// Adds `item` at the back.
    #[inline]
    pub fn push(&mut self, item: impl Into<Queued<T>>) {
        self.items.push_back(item.into());
        self.unprefetched += 1;
    }

    /// Adds `batch` at the back, and returns an empty vector for reuse. An empty queue takes over
    /// the batch's allocation, because moving an item copies about 200 bytes.
    pub fn append(&mut self, mut batch: Vec<Queued<T>>) -> Vec<Queued<T>> {
        self.unprefetched += batch.len();
        if self.items.is_empty() {
            return std::mem::replace(&mut self.items, batch.into()).into();
        }
        self.items.extend(batch.drain(..));
        batch
    }

    /// Removes the first item without executing it.
    #[inline]
    pub fn pop(&mut self) -> Option<Queued<T>> {
        self.items.pop_front()
    }

    /// Undoes [`pop`](Self::pop).
    pub fn put_back(&mut self, item: Queued<T>) {
        self.items.push_front(item);
    }

    /// The oldest item.
    #[inline]
    pub fn first(&self) -> Option<&Queued<T>> {
        self.items.front()
    }

    /// The oldest item, to update its tag.
    #[inline]
    pub fn first_mut(&mut self) -> Option<&mut Queued<T>> {
        self.items.front_mut()
    }

    /// The number of items, without those in the scheduler.
    #[inline]
    pub fn len(&self) -> usize {
        self.items.len()
    }

    /// Whether there are no items. The scheduler may still have work; see [`Applier::is_idle`].
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    /// Checks whether the tables have turned [cold](Applier::is_cold), in which case queued work is
    /// prefetched until they are warm again.
    ///
    /// A disk read takes longer than a [slice](Applier::slice), so one call per slice is enough.
    #[inline]
    pub fn start_slice(&mut self, applier: &mut Applier) {
        // While they are cold, every poll checks.
        if applier.store().is_some() && !applier.is_cold() {
            self.prefetch(applier);
        }
    }

    /// Advances to the next thing that the driver must do.
    ///
    /// # Errors
    /// Like [`Applier::handle`] if scheduled work fails, always with the first panic in log order.
    #[inline(always)]
    pub fn poll(
        &mut self,
        applier: &mut Applier,
        send: &mut Transmit<'_>,
    ) -> Result<Step<T>, ApplyPanic> {
        if applier.is_cold() {
            self.prefetch(applier);
        }

        let Some(Queued { work, .. }) = self.items.front() else {
            if applier.is_idle() {
                return Ok(Step::Idle);
            }
            return self.follow(Route::Wait, applier, send);
        };
        let route = match self.overlap {
            Overlap::Full => applier.route(work, self.upcoming().skip(1)),
            _ if applier.must_wait_for_reads(work) => Route::Wait,
            _ => Route::Now,
        };
        if !matches!(route, Route::Now)
            || matches!(
                work,
                Work::Snapshot(_) | Work::SetAside(_) | Work::Install(_)
            )
        {
            return self.follow(route, applier, send);
        }

        if applier.has_pipeline() && self.overlap != Overlap::None {
            applier.look_ahead(self.upcoming());
        }
        Ok(Step::Execute)
    }

    /// Executes the first item after [`Step::Execute`], and removes it unless it is paused.
    ///
    /// A bundle pauses between operations when `should_continue` returns `false`, or when the
    /// service's pipeline needs refilling. Fails and panics like [`Applier::handle`].
    #[inline(always)]
    pub fn execute(
        &mut self,
        applier: &mut Applier,
        send: &mut Transmit<'_>,
        should_continue: &mut ShouldContinue<'_>,
    ) -> Result<Completion, ApplyPanic> {
        // Entries are executed in place, because moving one copies about 200 bytes.
        let Work::Apply(committed) = &mut self.items[0].work else {
            let work = self.take_first().work;
            return applier.handle(work, send).map(Completion::Handled);
        };
        let result = applier.apply(committed, send, should_continue);
        if matches!(result, Ok(false)) {
            return Ok(Completion::Paused);
        }
        self.items.pop_front();
        result.map(|_| Completion::Applied)
    }

    /// The rest of [`poll`](Self::poll), for everything but work that the applier executes now.
    #[inline(never)]
    fn follow(
        &mut self,
        route: Route,
        applier: &mut Applier,
        send: &mut Transmit<'_>,
    ) -> Result<Step<T>, ApplyPanic> {
        Ok(match route {
            Route::Now => match self.take_first().work {
                Work::Snapshot(_) if applier.halted().is_some() => Step::SnapshotSkipped,
                Work::Snapshot(wanted) => Step::Snapshot(Box::new(wanted)),
                Work::SetAside(wanted) => Step::SetAside(Box::new(wanted)),
                Work::Install(info) => Step::Install(info),
                work => unreachable!("the applier executes {work:?}"),
            },
            Route::Schedule(plan) => {
                let Queued { work, tag } = self.take_first();
                Step::Scheduled(applier.schedule(work, plan), tag)
            }
            Route::Split => {
                self.split_first();
                Step::Split
            }
            Route::Wait => {
                if let Some(read) = applier.take_slow_read() {
                    Step::Scheduler(SchedulerAction::Read(read))
                } else if let Some(read) = applier.take_waiting_read() {
                    self.put_back(read.into());
                    Step::Execute
                } else {
                    applier.step(send)?.map_or(Step::Idle, Step::Scheduler)
                }
            }
        })
    }

    fn split_first(&mut self) {
        let Queued { work, tag } = self.take_first();
        let Work::Apply(bundle) = work else {
            unreachable!("only bundles are split")
        };
        for operation in Vec::from_iter(bundle.split()).into_iter().rev() {
            self.put_back(Queued {
                tag: tag.map(|whole| whole.of_operation(operation.part.is_last)),
                work: Work::Apply(operation),
            });
        }
    }

    #[inline(never)]
    fn prefetch(&mut self, applier: &mut Applier) {
        let len = self.items.len();
        let first = len.saturating_sub(self.unprefetched);
        let end = len.min(PREFETCH_MAX).max(first);
        applier.prefetch(self.items.range(first..end).map(|item| &item.work));
        self.unprefetched = len - if applier.is_cold() { end } else { first };
    }

    #[inline]
    fn upcoming(&self) -> impl Iterator<Item = &Work> {
        self.items.iter().map(|item| &item.work)
    }

    #[inline]
    fn take_first(&mut self) -> Queued<T> {
        self.pop().expect("the first item has been routed")
    }
}

impl<T> From<Work> for Queued<T> {
    fn from(work: Work) -> Self {
        Self { work, tag: None }
    }
}
