//! The type-erased interface through which the scheduler uses a [`Parallel`] service.

use std::any::Any;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use r2p2::Instant;
use r2p2::wire::Items;

use super::{Needs, Parallel, PartitionSet};
use crate::service::table::InForce;
use crate::service::{Class, ClientId, Context, Reply, SessionEnd, Timers};

/// The partitions of a service, which the node lends to its workers. Only [`Parallel`] implements
/// it.
pub trait Partitions {
    /// Estimated time for a request.
    #[doc(hidden)]
    fn cost(&self, request: &[u8]) -> Duration;

    /// Whether each of these `items` of the bundle `body` takes less time than `limit`.
    #[doc(hidden)]
    fn are_shorter(&self, body: &[u8], items: Items<'_>, limit: Duration) -> bool;

    /// The partitions of a request. `None` if no worker can execute it, because it has an
    /// idempotency key or the version in force does not know it.
    #[doc(hidden)]
    fn of_request(&self, request: &[u8]) -> Option<PartitionSet>;

    /// Lets workers execute only the requests that `filter` accepts, or with `None` all again.
    #[doc(hidden)]
    fn restrict(&mut self, filter: Option<Filter>);

    /// The partitions that learn of the beginning or the end of a session.
    #[doc(hidden)]
    fn of_session(&self, client: ClientId, end: Option<SessionEnd>) -> PartitionSet;

    /// Lends partitions. Returns `None` only if a view is wanted and the service offers none.
    #[doc(hidden)]
    fn lend(&mut self, set: PartitionSet, access: Access) -> Option<Box<dyn Loan>>;

    /// Ends an exclusive loan. Other loans end when they are dropped.
    #[doc(hidden)]
    fn take_back(&mut self, loan: Box<dyn Loan>);

    /// Records in `of_job` when the next timer of a partition is due, after a write on a worker has
    /// returned that partition without a panic.
    #[doc(hidden)]
    fn follow_timers(&mut self, partition: u64, of_job: &mut Timers);

    /// Time of the next timer of a partition that no write has borrowed.
    #[doc(hidden)]
    fn next_timer(&self, partition: u64) -> Option<Instant>;

    /// Time of the next timer that needs several partitions, borrowed or not.
    #[doc(hidden)]
    fn next_timer_across(&self) -> Option<Instant>;

    /// Drops the next timer of a partition, because its entry is skipped.
    #[doc(hidden)]
    fn drop_timer(&mut self, partition: u64, of_applier: &mut Timers);
}

/// The rules of an older version in force, as far as workers need them.
#[derive(Clone)]
pub struct Filter {
    accepts: Arc<Accepts>,
    tables: Arc<InForce>,
}

type Accepts = dyn Fn(&[u8]) -> bool + Send + Sync;

impl Filter {
    /// `accepts` decides whether a worker may execute an encoded request.
    pub(in crate::service) fn new(accepts: Arc<Accepts>, tables: &Arc<InForce>) -> Self {
        Self { accepts, tables: Arc::clone(tables) }
    }
}

impl std::fmt::Debug for Filter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Filter").finish_non_exhaustive()
    }
}

/// The way in which a request borrows its partitions.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Access {
    /// For a write. All other calls on these partitions wait.
    Exclusive,
    /// For a read. Writes to these partitions wait.
    Shared,
    /// For a read, which gets a copy. No call waits.
    View,
}

/// Partitions that a job has borrowed from the service.
pub trait Loan: Any + Send {
    /// Executes a request that needs only these partitions.
    fn execute(&mut self, class: Class, context: &mut Context<'_>, request: &Bytes, reply: &mut Reply);
}

/// Gives [`Parallel`] one interface to a [`ParallelService`](super::ParallelService) and a
/// [`ParallelMachine`](super::ParallelMachine). The markers `Valuewise` and `Bytewise` implement
/// it.
#[doc(hidden)]
pub trait Layer<S>: Sized + 'static {
    /// Number of partitions.
    const COUNT: usize;
    /// Estimates the time for an encoded request.
    fn cost(request: &[u8]) -> Duration;
    /// The partitions of an encoded request; `None` if no worker can execute it.
    fn needs(request: &[u8]) -> Option<Needs>;
    /// The partitions that learn of the beginning or the end of a session.
    fn session_needs(client: ClientId, end: Option<SessionEnd>) -> Needs;
    /// Returns a view of a partition.
    fn read_view(state: &S) -> Option<S>;
    /// Executes an encoded request on borrowed partitions.
    fn execute(on: &mut Parallel<S, Self>, class: Class, context: &mut Context<'_>, request: &Bytes, reply: &mut Reply);
}

#[doc(hidden)]
impl<S: Send + Sync + 'static, Kind: Layer<S>> Partitions for Parallel<S, Kind> {
    fn cost(&self, request: &[u8]) -> Duration {
        Kind::cost(request)
    }

    fn are_shorter(&self, body: &[u8], mut items: Items<'_>, limit: Duration) -> bool {
        items.all(|item| Kind::cost(&body[item.body]) < limit)
    }

    fn of_request(&self, request: &[u8]) -> Option<PartitionSet> {
        let needs =
            Kind::needs(request).filter(|_| self.filter.as_ref().is_none_or(|filter| (filter.accepts)(request)))?;
        Some(needs.of_request(Kind::COUNT))
    }

    fn restrict(&mut self, filter: Option<Filter>) {
        self.filter = filter;
    }

    fn of_session(&self, client: ClientId, end: Option<SessionEnd>) -> PartitionSet {
        Kind::session_needs(client, end).of_callback(Kind::COUNT)
    }

    fn lend(&mut self, set: PartitionSet, access: Access) -> Option<Box<dyn Loan>> {
        let parts = match access {
            Access::Exclusive => self.parts.split_off(set),
            Access::Shared => self.parts.share(set),
            Access::View => self.parts.copy(set, |state| Kind::read_view(state).map(Arc::new))?,
        };
        Some(Box::new(Self { filter: self.filter.clone(), ..Self::holding(parts) }))
    }

    fn take_back(&mut self, loan: Box<dyn Loan>) {
        let loan: Box<dyn Any> = loan;
        self.parts.join(loan.downcast::<Self>().expect("a loan returns to its service").parts);
    }

    fn follow_timers(&mut self, partition: u64, of_job: &mut Timers) {
        of_job.follow(partition, self.next_timer(partition));
        self.follow_across(partition);
    }

    fn next_timer(&self, partition: u64) -> Option<Instant> {
        self.parts.partition(partition).timers.next()
    }

    fn next_timer_across(&self) -> Option<Instant> {
        self.across.next()
    }

    fn drop_timer(&mut self, partition: u64, of_applier: &mut Timers) {
        self.take_timer(partition, of_applier);
    }
}

impl<S: Send + Sync + 'static, Kind: Layer<S>> Loan for Parallel<S, Kind> {
    fn execute(&mut self, class: Class, context: &mut Context<'_>, request: &Bytes, reply: &mut Reply) {
        let _layouts = self.filter.as_ref().map(|filter| filter.tables.enter());
        Kind::execute(self, class, context, request, reply);
    }
}
