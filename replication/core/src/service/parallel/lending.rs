use std::any::Any;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use r2p2::Instant;
use r2p2::wire::Items;

use super::{Needs, Parallel, PartitionSet};
use crate::service::table::ActiveLayouts;
use crate::service::{Class, ClientId, Context, Reply, SessionEnd, Timers};

/// Lets a node lend a service's partitions to worker threads. Only [`Parallel`] implements this.
pub trait Partitions {
    #[doc(hidden)]
    fn cost(&self, request: &[u8]) -> Duration;

    #[doc(hidden)]
    fn all_cheaper_than(&self, body: &[u8], items: Items<'_>, limit: Duration) -> bool;

    /// Returns the partitions that a request needs, or `None` if it can't run on a worker because
    /// it has an idempotency key or is unknown to the active version.
    #[doc(hidden)]
    fn needed_by_request(&self, request: &[u8]) -> Option<PartitionSet>;

    #[doc(hidden)]
    fn restrict(&mut self, filter: Option<Filter>);

    #[doc(hidden)]
    fn needed_by_new_session(&self, client: ClientId) -> PartitionSet;

    /// Lends `set` to a worker.
    #[doc(hidden)]
    fn lend(&mut self, set: PartitionSet, access: Access) -> Box<dyn Loan>;

    /// Only exclusive loans must be taken back.
    #[doc(hidden)]
    fn take_back(&mut self, loan: Box<dyn Loan>);

    /// Counts the timers of all partitions, none of which may be lent to a write.
    #[doc(hidden)]
    fn timer_count(&self) -> usize;

    /// Discards the partition's next timer, updates its wake-up, and returns the timer's id.
    #[doc(hidden)]
    fn drop_timer(&mut self, partition: u64, wakeups: &mut Timers) -> Option<u64>;

    /// Makes the partition's next timer, which failed at `now`, fire later, updates its wake-up,
    /// and returns the timer's id.
    #[doc(hidden)]
    fn postpone_timer(&mut self, partition: u64, now: Instant, wakeups: &mut Timers)
    -> Option<u64>;

    /// Makes the alarms of all partitions look at the time of day, and updates their wake-ups.
    #[doc(hidden)]
    fn wake_alarms(&mut self, now: Instant, wakeups: &mut Timers);
}

/// Limits workers to the requests and row layouts of an older active version.
#[derive(Clone)]
pub struct Filter {
    accepts: Arc<RequestPredicate>,
    layouts: Arc<ActiveLayouts>,
}

type RequestPredicate = dyn Fn(&[u8]) -> bool + Send + Sync;

impl Filter {
    pub(in crate::service) fn new(
        accepts: Arc<RequestPredicate>,
        tables: &Arc<ActiveLayouts>,
    ) -> Self {
        Self {
            accepts,
            layouts: Arc::clone(tables),
        }
    }
}

impl std::fmt::Debug for Filter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Filter").finish_non_exhaustive()
    }
}

/// How a request borrows its partitions.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Access {
    /// For a write. Blocks all other calls.
    Exclusive,
    /// For a read. Blocks writes.
    Shared,
}

/// Partitions lent to a worker thread.
pub trait Loan: Any + Send {
    /// Executes a request that needs only these partitions.
    fn execute(
        &mut self,
        class: Class,
        context: &mut Context<'_>,
        request: &Bytes,
        reply: &mut Reply,
    );
}

/// Lets [`Parallel`] treat a `ParallelService` and a `ParallelMachine` alike.
#[doc(hidden)]
pub trait Layer<S>: Sized + 'static {
    const COUNT: usize;

    fn cost(request: &[u8]) -> Duration;

    fn needs(request: &[u8]) -> Option<Needs>;

    fn session_needs(client: ClientId, end: Option<SessionEnd>) -> Needs;

    fn execute(
        service: &mut Parallel<S, Self>,
        class: Class,
        context: &mut Context<'_>,
        request: &Bytes,
        reply: &mut Reply,
    );
}

#[doc(hidden)]
impl<S: Send + Sync + 'static, Kind: Layer<S>> Partitions for Parallel<S, Kind> {
    fn cost(&self, request: &[u8]) -> Duration {
        Kind::cost(request)
    }

    fn all_cheaper_than(&self, body: &[u8], mut items: Items<'_>, limit: Duration) -> bool {
        items.all(|item| Kind::cost(&body[item.body]) < limit)
    }

    fn needed_by_request(&self, request: &[u8]) -> Option<PartitionSet> {
        let needs = Kind::needs(request)?;
        if let Some(filter) = &self.filter
            && !(filter.accepts)(request)
        {
            return None;
        }
        Some(needs.for_request(Kind::COUNT))
    }

    fn restrict(&mut self, filter: Option<Filter>) {
        self.filter = filter;
    }

    fn needed_by_new_session(&self, client: ClientId) -> PartitionSet {
        Kind::session_needs(client, None).for_callback(Kind::COUNT)
    }

    fn lend(&mut self, set: PartitionSet, access: Access) -> Box<dyn Loan> {
        let parts = match access {
            Access::Exclusive => self.parts.split_off(set),
            Access::Shared => self.parts.share(set),
        };
        Box::new(Self {
            filter: self.filter.clone(),
            ..Self::from_parts(parts)
        })
    }

    fn take_back(&mut self, loan: Box<dyn Loan>) {
        let loan: Box<dyn Any> = loan;
        let loan = loan
            .downcast::<Self>()
            .expect("a loan returns to its service");
        self.parts.join(loan.parts);
    }

    fn timer_count(&self) -> usize {
        self.parts
            .all_partitions()
            .map(|partition| partition.timers.len())
            .sum()
    }

    fn drop_timer(&mut self, partition: u64, wakeups: &mut Timers) -> Option<u64> {
        self.pop_timer(partition, wakeups).map(|(id, _)| id)
    }

    fn postpone_timer(
        &mut self,
        partition: u64,
        now: Instant,
        wakeups: &mut Timers,
    ) -> Option<u64> {
        let timers = &mut self.parts.partition_mut(partition).timers;
        let timer = timers
            .first_due(now)
            .inspect(|timer| timers.postpone(*timer, now));
        wakeups.set_wakeup(partition, timers.next());
        timer.map(|timer| timer.id())
    }

    fn wake_alarms(&mut self, now: Instant, wakeups: &mut Timers) {
        for partition in 0..Kind::COUNT as u64 {
            let timers = &mut self.parts.partition_mut(partition).timers;
            let before = timers.next();
            timers.wake_alarms(now);
            if timers.next() != before {
                wakeups.set_wakeup(partition, timers.next());
            }
        }
    }
}

impl<S: Send + Sync + 'static, Kind: Layer<S>> Loan for Parallel<S, Kind> {
    fn execute(
        &mut self,
        class: Class,
        context: &mut Context<'_>,
        request: &Bytes,
        reply: &mut Reply,
    ) {
        let _layouts = self.filter.as_ref().map(|filter| filter.layouts.enter());
        let _rules = crate::service::Rules::enter(context.format());
        Kind::execute(self, class, context, request, reply);
    }
}
