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

/// Access to the partitions of a service's state, which the node lends to its worker threads for
/// parallel execution. Only [`Parallel`] implements it.
pub trait Partitions {
    /// Estimated time for a request.
    #[doc(hidden)]
    fn cost(&self, request: &[u8]) -> Duration;

    /// Whether the estimated execution time of each of `items`, the operations of the bundled
    /// request `body`, is below `limit`.
    #[doc(hidden)]
    fn are_shorter(&self, body: &[u8], items: Items<'_>, limit: Duration) -> bool;

    /// Returns the partitions (shards of the service's state) that a request needs, or `None` if it
    /// cannot run on a worker thread. That is the case if the request has an idempotency key, or is
    /// unknown to the service version that the cluster runs.
    #[doc(hidden)]
    fn of_request(&self, request: &[u8]) -> Option<PartitionSet>;

    /// Lets workers execute only the requests that `filter` accepts. `None` removes the
    /// restriction.
    #[doc(hidden)]
    fn restrict(&mut self, filter: Option<Filter>);

    /// Returns the partitions (shards of the service's state) that are told when the session of
    /// `client` starts or ends. `end` is `None` for the start, and otherwise the reason for the
    /// end.
    #[doc(hidden)]
    fn of_session(&self, client: ClientId, end: Option<SessionEnd>) -> PartitionSet;

    /// Lends the parts of the service's state that `set` selects to a job on a worker thread.
    /// Returns `None` only if `access` asks for a copy (`View`) and the service does not support
    /// copies.
    #[doc(hidden)]
    fn lend(&mut self, set: PartitionSet, access: Access) -> Option<Box<dyn Loan>>;

    /// Gives the service back the partitions (shards) of its state that a worker thread has
    /// borrowed exclusively. Shared borrows and copies need no such call, and are simply dropped.
    #[doc(hidden)]
    fn take_back(&mut self, loan: Box<dyn Loan>);

    /// Records in `of_job` when the next timer of `partition`, one part of the service's state, is
    /// due. It is called after a worker thread has executed a write on that partition without a
    /// panic, and has given it back.
    #[doc(hidden)]
    fn follow_timers(&mut self, partition: u64, of_job: &mut Timers);

    /// Returns when the next timer of `partition`, a shard of the service's state, is due. `None`
    /// if it has no timer. Must not be called while a running write has borrowed that shard.
    #[doc(hidden)]
    fn next_timer(&self, partition: u64) -> Option<Instant>;

    /// Time of the earliest timer whose callback needs several partitions of the service's state.
    /// It includes the timers of partitions that worker threads are currently using.
    #[doc(hidden)]
    fn next_timer_across(&self) -> Option<Instant>;

    /// Discards the next timer of `partition` (a shard of the service's state) without firing it.
    /// This is needed when the log entry at which the timer would fire is skipped. Also updates the
    /// partition's due time in `of_applier`, the timers of the thread that executes the log.
    #[doc(hidden)]
    fn drop_timer(&mut self, partition: u64, of_applier: &mut Timers);
}

/// Restricts worker threads while the cluster still runs an older version of the service. It
/// determines which requests they may execute, and in which format they write table rows.
#[derive(Clone)]
pub struct Filter {
    accepts: Arc<Accepts>,
    tables: Arc<InForce>,
}

type Accepts = dyn Fn(&[u8]) -> bool + Send + Sync;

impl Filter {
    /// Creates the filter that restricts worker threads while the cluster still runs an older
    /// version of the service. `accepts` decides whether a worker may execute an encoded request.
    /// `tables` gives the table layouts in which workers must write.
    pub(in crate::service) fn new(accepts: Arc<Accepts>, tables: &Arc<InForce>) -> Self {
        Self {
            accepts,
            tables: Arc::clone(tables),
        }
    }
}

impl std::fmt::Debug for Filter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Filter").finish_non_exhaustive()
    }
}

/// The way in which a request borrows the partitions of the service's state that it needs, for
/// example exclusively for a write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Access {
    /// A write borrows partitions of the service's state exclusively. All other calls on these
    /// partitions wait.
    Exclusive,
    /// A read shares partitions of the service's state with other reads. Writes to these partitions
    /// wait.
    Shared,
    /// A read gets its own copy of the state partitions that it needs, so no other call waits for
    /// it.
    View,
}

/// Partitions (independent parts) of the service's state that a worker thread has borrowed to
/// execute requests.
pub trait Loan: Any + Send {
    /// Executes a request that needs only the borrowed partitions of the service's state.
    fn execute(
        &mut self,
        class: Class,
        context: &mut Context<'_>,
        request: &Bytes,
        reply: &mut Reply,
    );
}

/// Adapter through which [`Parallel`] calls either kind of multi-threaded service. The marker type
/// `Valuewise` implements it for a [`ParallelService`](super::ParallelService), and `Bytewise` for
/// a [`ParallelMachine`](super::ParallelMachine).
#[doc(hidden)]
pub trait Layer<S>: Sized + 'static {
    /// Number of partitions (shards) into which the service's state is split.
    const COUNT: usize;
    /// Estimates the time for an encoded request.
    fn cost(request: &[u8]) -> Duration;
    /// Returns the partitions (shards) of the service's state that the encoded `request` accesses.
    /// `None` if the request cannot run on a worker thread.
    fn needs(request: &[u8]) -> Option<Needs>;
    /// Returns the partitions of the service's state that receive the callback for the start (`end`
    /// is `None`) or the end of this client's session.
    fn session_needs(client: ClientId, end: Option<SessionEnd>) -> Needs;
    /// Returns a cheap copy of a partition for a long read, or `None` if the service offers none.
    fn read_view(state: &S) -> Option<S>;
    /// Executes the encoded `request` on `on`, which holds the parts (partitions) of the service's
    /// state that were borrowed for it. Writes the result to `reply`.
    fn execute(
        on: &mut Parallel<S, Self>,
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

    fn are_shorter(&self, body: &[u8], mut items: Items<'_>, limit: Duration) -> bool {
        items.all(|item| Kind::cost(&body[item.body]) < limit)
    }

    fn of_request(&self, request: &[u8]) -> Option<PartitionSet> {
        let needs = Kind::needs(request).filter(|_| {
            self.filter
                .as_ref()
                .is_none_or(|filter| (filter.accepts)(request))
        })?;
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
            Access::View => self
                .parts
                .copy(set, |state| Kind::read_view(state).map(Arc::new))?,
        };
        Some(Box::new(Self {
            filter: self.filter.clone(),
            ..Self::holding(parts)
        }))
    }

    fn take_back(&mut self, loan: Box<dyn Loan>) {
        let loan: Box<dyn Any> = loan;
        self.parts.join(
            loan.downcast::<Self>()
                .expect("a loan returns to its service")
                .parts,
        );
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
    fn execute(
        &mut self,
        class: Class,
        context: &mut Context<'_>,
        request: &Bytes,
        reply: &mut Reply,
    ) {
        let _layouts = self.filter.as_ref().map(|filter| filter.tables.enter());
        Kind::execute(self, class, context, request, reply);
    }
}
