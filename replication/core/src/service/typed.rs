use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{
    Class, ClientId, Context, Message, Method, Metrics, Migration, Partitions, QueryContext,
    SessionEnd, StateMachine, Typed,
};

/// A deterministic, replicated service.
///
/// Most applications let `#[hovercraft::service]` implement this trait from their methods, and add
/// only callbacks such as [`timer`](Self::timer). Implement it yourself for a generic or
/// [partitioned](super::ParallelService) service, as the `hovercraft::service` module explains.
///
/// Every node runs a replica of the service. Writes go through a shared log, so all replicas
/// execute them in the same order, and one replica answers the client. A read runs on a single
/// replica.
///
/// The implementing type is the state: a snapshot contains whichever fields serde serializes.
///
/// # Determinism
/// A write must depend only on the state, the request and the [`Context`], or the replicas will
/// diverge. In particular, avoid:
///
/// - clocks: use [`Context::now`](QueryContext::now);
/// - self-seeded random number generators: use [`Context::seed`](QueryContext::seed);
/// - iterating over a [`HashMap`](std::collections::HashMap) or `HashSet`, whose order differs
///   between processes: use a `BTreeMap` or `BTreeSet`. A node refuses them in the state, in
///   events, and in the requests and replies of writes;
/// - `f64::ln`, `sin`, `powf` and the like, whose last digit can differ between platforms, unlike
///   that of arithmetic and `sqrt`;
/// - the environment: files, sockets, environment variables, thread ids and memory addresses.
///
/// # Limits
/// - Encoded requests and replies are limited by `limits.request_max` and `limits.reply_max`, both
///   64 KiB by default. See [`QueryContext::reply_max`].
/// - Each call should return within a few milliseconds, because it blocks all other requests.
///   Implement [`read_view`](Self::read_view) for slower reads, and
///   [`ParallelService`](super::ParallelService) for slower writes.
/// - Keep more than a few megabytes of state in [tables](crate::service::table::Table), which may
///   be larger than memory.
pub trait Service: Serialize + DeserializeOwned + Send + 'static {
    /// The type of client requests.
    type Request: Message;
    /// The type of replies.
    type Reply: Message;
    /// The type of events that the service pushes to clients, or `()` if there are none.
    type Event: Message;

    /// The version of the service, starting at 1.
    ///
    /// Increment it whenever you change the state, request, reply or event types, or the effect of
    /// a request. See [`StateMachine::VERSION`] for how a cluster switches versions.
    ///
    /// A new version may append variants to any enum, and add `#[serde(default)]` fields to any
    /// struct in the state, including table rows. In a request, reply or event, they also need
    /// [`Since`](super::Since). Any other change to a type needs a
    /// [`migration`](Self::migration). A binary that breaks these rules refuses to start. See
    /// `docs/guide/upgrading.md` in the source repository.
    const VERSION: u32 = 1;

    #[doc(hidden)]
    const PARTITION_COUNT: usize = 0;

    /// Empty unless the service uses `#[hovercraft::service]`. In the order of the source code.
    #[doc(hidden)]
    const METHODS: &'static [Method] = &[];

    /// Whether `#[hovercraft::service]` has [marked](super::marks) each change to a field.
    #[doc(hidden)]
    const IS_MARKED: bool = false;

    /// Drops the arguments that were added to a method if they have their default values. A new
    /// client's request is then the same as an old one's, and works before the version switch.
    #[doc(hidden)]
    #[inline]
    fn oldest_form(request: Self::Request) -> Self::Request {
        request
    }

    /// Yields the state of each partition, or else the whole state.
    #[doc(hidden)]
    fn partition_states(&self) -> impl Iterator<Item: Serialize> {
        std::iter::once(self)
    }

    /// Decides whether a request is a read or a write, based on the request alone.
    ///
    /// If in doubt, return [`Class::Write`]. That is always correct but more expensive, because
    /// every node then [applies](Self::apply) the request.
    ///
    /// Clients also call this to route their requests.
    fn classify(request: &Self::Request) -> Class;

    /// Returns whether a write may run while the tables exceed the cluster's quota.
    ///
    /// Return `true` for requests that free space or add only a bounded amount, such as a lease
    /// renewal. Other writes are refused without being executed, so by default the service is
    /// read-only until an operator raises the quota. Services without tables have no quota.
    ///
    /// Only the leader calls this, so you can change it without a new [`VERSION`](Self::VERSION). A
    /// panic is treated as `false`.
    fn allow_over_quota(request: &Self::Request) -> bool {
        let _ = request;
        false
    }

    /// Executes a write, updating the state and returning the reply.
    ///
    /// Every node calls this once per write in log order, and replays recent writes after a
    /// restart. The resulting state and reply must be the same on every node.
    ///
    /// If you implement this yourself, an `Err` in the reply rolls nothing back: anything you
    /// changed before a `?` stays changed. Wrap the work in a [`Context::transaction`] for that.
    ///
    /// # Panics
    /// The call changes nothing, its client gets an error, and the cluster keeps serving.
    fn apply(
        &mut self,
        request: Self::Request,
        context: &mut Context<'_, Self::Event>,
    ) -> Self::Reply;

    /// Executes a read, and returns the reply.
    ///
    /// Only the node that answers the client calls this. The state includes every write that was
    /// acknowledged before the client sent the read. A local read has no client and may see stale
    /// state.
    ///
    /// # Panics
    /// The client gets an error, and the node keeps running.
    fn query(&self, request: Self::Request, context: &QueryContext) -> Self::Reply;

    /// Returns a copy of the state if `request` is a slow read, such as a report.
    ///
    /// A worker thread then runs [`query`](Self::query) on the copy, or *view*, while the node
    /// executes later requests. With `None`, the read runs on the state itself and they wait.
    ///
    /// The view must give the same reply to `request` as `self` does now, but may leave out the
    /// fields that the request doesn't use. Other requests wait for this call, so keep it cheap:
    /// use [`Table::read_view`](crate::service::table::Table::read_view) for tables, and an `Arc`
    /// or a persistent collection for other large data.
    ///
    /// Views aren't stored or replicated, so you can add or change this method in a rolling
    /// restart, without a new [`VERSION`](Self::VERSION).
    ///
    /// ```
    /// # use hovercraft_core::service::{Class, Context, QueryContext, Service};
    /// # use hovercraft_core::service::table::Table;
    /// # #[derive(serde::Serialize, serde::Deserialize)]
    /// # struct Shop { orders: Table<u64, u32> }
    /// # #[derive(serde::Serialize, serde::Deserialize)]
    /// # enum Request { Order(u64), Report }
    /// # impl Service for Shop {
    /// #     type Request = Request; type Reply = (); type Event = ();
    /// #     fn classify(_: &Request) -> Class { Class::Read }
    /// #     fn apply(&mut self, _: Request, _: &mut Context) {}
    /// #     fn query(&self, _: Request, _: &QueryContext) {}
    /// fn read_view(&self, request: &Request) -> Option<Self> {
    ///     match request {
    ///         Request::Report => Some(Self { orders: self.orders.read_view()? }),
    ///         _ => None,
    ///     }
    /// }
    /// # }
    /// ```
    ///
    /// # Panics
    /// A panic is treated as `None`.
    fn read_view(&self, request: &Self::Request) -> Option<Self> {
        let _ = request;
        None
    }

    /// Prefetches the table keys that `request` will read or write.
    ///
    /// Call [`Table::prefetch`](crate::service::table::Table::prefetch) for each key, so that it is
    /// loaded in the background while earlier requests execute. This must have no other effect,
    /// because a node only calls it while table reads are waiting for the disk, and possibly before
    /// earlier requests have run.
    ///
    /// # Panics
    /// A panic only ends this call, and is counted in `applier.prefetches_panicked`.
    fn prefetch(&self, request: &Self::Request) {
        let _ = request;
    }

    /// Prefetches the table keys that the due timer `id` will read or write.
    ///
    /// This is [`prefetch`](Self::prefetch) for timers, and has the same rules. The timer may still
    /// be cancelled before it fires.
    fn prefetch_timer(&self, id: u64) {
        let _ = id;
    }

    /// Called when a timer set with [`Context::set_timer`] fires.
    ///
    /// A timer fires once, never early, and in the same order on all nodes. Requests may run while
    /// it is overdue, so compare the deadline wherever it has to be exact.
    fn timer(&mut self, id: u64, context: &mut Context<'_, Self::Event>) {
        let _ = context;
        // A panic keeps the timer pending, so the alarms ring once the service is fixed.
        assert!(
            !super::is_alarm_timer(id),
            "the service has alarms, but no `timer` that calls their `take_due`"
        );
    }

    /// Called when a client opens a session. From then on, it can receive events.
    fn session_opened(&mut self, client: ClientId, context: &mut Context<'_, Self::Event>) {
        let _ = (client, context);
    }

    /// Called when a session ends. If the client comes back, it has a new id.
    fn session_closed(
        &mut self,
        client: ClientId,
        reason: SessionEnd,
        context: &mut Context<'_, Self::Event>,
    ) {
        let _ = (client, reason, context);
    }

    /// Returns a hash of the state, which replicas compare to detect divergence.
    ///
    /// With the default, `None`, they compare the service's tables, and the encoding of its other
    /// fields. They do the latter less often as those grow, so a hash that you update with each
    /// write finds a difference in a large state sooner. See [`StateMachine::state_hash`].
    fn state_hash(&self) -> Option<u64> {
        None
    }

    /// Reports gauges and counters that describe the state, which the node exports with its own
    /// metrics.
    ///
    /// This runs only during a scrape, but blocks requests meanwhile, so report totals that you
    /// already keep rather than scanning a table. Each partition of a
    /// [`ParallelService`](super::ParallelService) reports its own values, under a `partition`
    /// label.
    ///
    /// ```
    /// # use hovercraft_core::service::{Class, Context, Metrics, QueryContext, Service};
    /// # #[derive(serde::Serialize, serde::Deserialize)]
    /// # struct Seats { holds: Vec<u32>, sold: u64 }
    /// # impl Service for Seats {
    /// #     type Request = (); type Reply = (); type Event = ();
    /// #     fn classify(_: &()) -> Class { Class::Write }
    /// #     fn apply(&mut self, _: (), _: &mut Context) {}
    /// #     fn query(&self, _: (), _: &QueryContext) {}
    /// fn metrics(&self, metrics: &mut Metrics) {
    ///     metrics.gauge("seats_held", "Seats on hold.", self.holds.len());
    ///     metrics.counter("seats_sold_total", "Seats sold.", self.sold);
    /// }
    /// # }
    /// ```
    ///
    /// # Panics
    /// The node logs the panic and keeps running, but omits the service's metrics from that scrape.
    fn metrics(&self, metrics: &mut Metrics) {
        let _ = metrics;
    }

    /// Returns the previous version of the service, and a function that converts its state to this
    /// one.
    ///
    /// This must always return the same migration. A [`ParallelService`](super::ParallelService)
    /// implements `partition_migration` instead.
    ///
    /// ```
    /// # use hovercraft_core::service::{Class, Context, Migration, QueryContext, Service};
    /// # use serde::{Deserialize, Serialize};
    /// # macro_rules! rest { () => {
    /// #     type Request = (); type Reply = (); type Event = ();
    /// #     fn classify(_: &()) -> Class { Class::Write }
    /// #     fn apply(&mut self, _: (), _: &mut Context) {}
    /// #     fn query(&self, _: (), _: &QueryContext) {}
    /// # } }
    /// # mod v1 {
    /// #     #[derive(Default, serde::Serialize, serde::Deserialize)]
    /// #     pub struct Account { pub euros: u32 }
    /// # }
    /// # impl Service for v1::Account { rest!(); }
    /// #[derive(Default, Serialize, Deserialize)]
    /// struct Account { cents: u64 }
    ///
    /// impl Service for Account {
    ///     const VERSION: u32 = 2;
    ///
    ///     fn migration() -> Option<Migration<Self>> {
    ///         Some(Migration::new(v1::Account::default, |old| Self {
    ///             cents: u64::from(old.euros) * 100,
    ///         }))
    ///     }
    /// #   rest!();
    /// }
    /// ```
    fn migration() -> Option<Migration<Self>> {
        None
    }

    /// Called when the cluster switches from version `from` to
    /// [`context.version()`](QueryContext::version).
    ///
    /// Every node calls this once, in the log entry of the switch, after it has reset the new
    /// fields or run the [migration](Self::migration). Like a [timer](Self::timer), it may change
    /// the state, set timers and send events. Requests wait meanwhile, so leave long work to a
    /// timer. A cluster that is founded at this version has no switch, and never calls it.
    ///
    /// Compare both versions, because a cluster may skip one, and because a later build has to
    /// repeat what this one did if it executes the same entry:
    ///
    /// ```
    /// # use hovercraft_core::service::{Class, Context, QueryContext, Service};
    /// # #[derive(serde::Serialize, serde::Deserialize)]
    /// # struct Orders;
    /// # const BACKFILL: u64 = 0;
    /// # impl Service for Orders {
    /// #     type Request = (); type Reply = (); type Event = ();
    /// #     const VERSION: u32 = 2;
    /// #     fn classify(_: &()) -> Class { Class::Write }
    /// #     fn apply(&mut self, _: (), _: &mut Context) {}
    /// #     fn query(&self, _: (), _: &QueryContext) {}
    /// fn upgraded(&mut self, from: u32, context: &mut Context<'_>) {
    ///     if from < 2 && context.version() >= 2 {
    ///         context.set_timer(BACKFILL, context.now()).expect("there is no other timer");
    ///     }
    /// }
    /// # }
    /// ```
    ///
    /// After a migration, `from` is the version of the service that it converts. If the cluster ran
    /// an even earlier one, that service's own `upgraded` is called first. Each partition of a
    /// [`ParallelService`](super::ParallelService) gets its own call, with its own timers.
    ///
    /// # Panics
    /// The entry can't be skipped, so the cluster halts until you deploy a fix.
    fn upgraded(&mut self, from: u32, context: &mut Context<'_, Self::Event>) {
        let _ = (from, context);
    }

    #[doc(hidden)]
    fn partitions(&mut self) -> Option<&mut dyn Partitions> {
        None
    }
}

/// A type that a node can run: a [`Service`] or a [`StateMachine`].
///
/// `Kind` is [`Valuewise`] for a service and [`Bytewise`] for a state machine. It only exists to
/// keep the two blanket implementations apart, and is always inferred.
pub trait IntoStateMachine<Kind> {
    /// The state machine that executes the log.
    type Machine: StateMachine;

    /// Converts `self` into its state machine.
    fn into_state_machine(self) -> Self::Machine;
}

/// Marker for [`Service`] types. See [`IntoStateMachine`].
#[derive(Debug)]
pub enum Valuewise {}

/// Marker for [`StateMachine`] types. See [`IntoStateMachine`].
#[derive(Debug)]
pub enum Bytewise {}

impl<S: Service> IntoStateMachine<Valuewise> for S {
    type Machine = Typed<S>;

    fn into_state_machine(self) -> Typed<S> {
        Typed::new(self)
    }
}

impl<M: StateMachine> IntoStateMachine<Bytewise> for M {
    type Machine = M;

    fn into_state_machine(self) -> M {
        self
    }
}
