//! Services whose requests and replies are values instead of bytes.

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{
    Class, ClientId, Context, Message, Metrics, Migration, Partitions, QueryContext, SessionEnd,
    StateMachine, Typed,
};

/// A deterministic service: the trait that nearly every user implements. Every node of a group runs
/// one copy of it.
///
/// The group puts all requests of its clients into one log. Every node executes the writes of that
/// log in order, each on its own copy, and one node answers the client. A read is executed on one
/// node only.
///
/// The service itself is its state: snapshots contain the fields that serde serializes.
///
/// # Determinism
/// [`apply`](Self::apply) must compute its changes and its reply from three things only: the state,
/// the request and the [`Context`]. Copies that compute anything else diverge. In particular
/// `apply` must not use:
///
/// - a clock: use [`Context::now`](QueryContext::now);
/// - a random number generator with its own seed: use [`Context::seed`](QueryContext::seed);
/// - the iteration order of [`HashMap`](std::collections::HashMap) or `HashSet`, which differs in
///   every process: use a `BTreeMap` or `BTreeSet`;
/// - the environment: files, sockets, environment variables, thread ids or addresses in memory.
///
/// # Limits
/// An encoded request has at most `limits.request_max` bytes, and a reply `limits.reply_max` (64
/// KiB each by default; see [`QueryContext::reply_max`]). Each call should return within a few
/// milliseconds: the node executes no other request meanwhile, unless the service is a
/// [`ParallelService`](super::ParallelService). A state of many megabytes belongs into
/// [tables](crate::table::Table), which may be larger than memory.
pub trait Service: Serialize + DeserializeOwned + Send + 'static {
    /// A request of a client.
    type Request: Message;
    /// The reply to a request.
    type Reply: Message;
    /// Type of the messages that the service pushes to clients, as opposed to replies. Use `()` if
    /// it pushes none.
    type Event: Message;

    /// Version of the service, counted from 1. Raise it with every change of the state, the
    /// requests, the replies or the events, and whenever a request would have another effect; see
    /// [`StateMachine::VERSION`].
    ///
    /// A higher version may append variants to any enum, and add fields with `#[serde(default)]` to
    /// any struct of the state, also in the rows of a table. Every other change of a type needs a
    /// [`migration`](Self::migration). A program that breaks these rules refuses to start. See
    /// `docs/guide/upgrading.md` in the source repository.
    const VERSION: u32 = 1;

    /// Number of partitions into which the service's state is split for parallel execution. It is 0
    /// for every service except [`Parallel`](super::Parallel).
    #[doc(hidden)]
    const PARTITION_COUNT: usize = 0;

    /// Decides whether a request is a read or a write, by the request alone. If in doubt, return
    /// [`Class::Write`]: every node then executes it with [`apply`](Self::apply), which is always
    /// correct, but costs more.
    ///
    /// Clients call this too, to route their requests.
    fn classify(request: &Self::Request) -> Class;

    /// Whether a write may run while the tables exceed the cluster's quota.
    ///
    /// Return `true` for requests that free space, and for those that add a bounded amount, such as
    /// the renewal of a lease. Other writes are refused as not executed. So by default the service
    /// is read-only until an operator raises the quota. A service without tables has no quota.
    ///
    /// Only the leader calls this, so a change needs no new [`VERSION`](Self::VERSION). A panic
    /// counts as `false`.
    fn allow_over_quota(request: &Self::Request) -> bool {
        let _ = request;
        false
    }

    /// Executes a write: changes the state and returns the reply.
    ///
    /// **Changes are not rolled back automatically,** even if the reply is an `Err`: a change made
    /// before a `?` stays. Within [`Context::transaction`], an error rolls back changes to tables,
    /// timers and messages. The service's other fields are never rolled back.
    ///
    /// Every node calls this once for each write, in log order, and again for the newest writes
    /// after a restart. The resulting state and reply must be the same on every node.
    ///
    /// # Panics
    /// A panic would occur on every node, so the cluster halts just before this request. It resumes
    /// once the program is fixed, or when an operator skips the entry with `cluster skip`.
    fn apply(
        &mut self,
        request: Self::Request,
        context: &mut Context<'_, Self::Event>,
    ) -> Self::Reply;

    /// Executes a read: returns the reply and changes nothing. Only the node that answers the
    /// client calls this. The state contains every write that was acknowledged before the client
    /// sent the read. A local read has no client, and its state may be stale.
    ///
    /// # Panics
    /// A panic becomes an error for this client, and the node continues.
    fn query(&self, request: Self::Request, context: &QueryContext) -> Self::Reply;

    /// Names the keys that a request is going to read or write, with
    /// [`Table::prefetch`](crate::table::Table::prefetch). Other threads then read them from the
    /// disk while earlier requests are executed.
    ///
    /// A node calls this only while its table reads wait for the disk, and earlier requests may not
    /// be executed yet. So it must have no other effect.
    fn prefetch(&self, request: &Self::Request) {
        let _ = request;
    }

    /// Called when the timer `id`, which the service has set with [`Context::set_timer`], is due.
    /// All nodes fire due timers in the same order, before they execute the next write.
    fn timer(&mut self, id: u64, context: &mut Context<'_, Self::Event>) {
        let _ = (id, context);
    }

    /// Handles a new session. The client receives messages from now on.
    fn session_opened(&mut self, client: ClientId, context: &mut Context<'_, Self::Event>) {
        let _ = (client, context);
    }

    /// Handles the end of a session. The client is gone, or continues with another id.
    fn session_closed(
        &mut self,
        client: ClientId,
        reason: SessionEnd,
        context: &mut Context<'_, Self::Event>,
    ) {
        let _ = (client, reason, context);
    }

    /// Returns a hash of the state, which replicas compare; see [`StateMachine::state_hash`]. With
    /// `None` they compare the service's tables, if it has any.
    fn state_hash(&self) -> Option<u64> {
        None
    }

    /// Adds gauges and counters that describe the state. The node exports them with its own
    /// metrics.
    ///
    /// A node calls this only when it is scraped, and executes no request meanwhile. So report
    /// totals that the state already has, instead of scanning a table. A partition of a
    /// [`ParallelService`](super::ParallelService) reports its own values, with the label
    /// `partition`.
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
    /// After a panic, this scrape has none of the service's metrics. The node logs it and
    /// continues.
    fn metrics(&self, metrics: &mut Metrics) {
        let _ = metrics;
    }

    /// Returns the previous version of the service, and the function that turns its state into this
    /// one. The result must always be the same. A [`ParallelService`](super::ParallelService)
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
    /// # mod v1 { #[derive(Default, serde::Serialize, serde::Deserialize)] pub struct Account { pub euros: u32 } }
    /// # impl Service for v1::Account { rest!(); }
    /// #[derive(Default, Serialize, Deserialize)]
    /// struct Account { cents: u64 }
    ///
    /// impl Service for Account {
    ///     const VERSION: u32 = 2;
    ///
    ///     fn migration() -> Option<Migration<Self>> {
    ///         Some(Migration::new(v1::Account::default, |old| Self { cents: u64::from(old.euros) * 100 }))
    ///     }
    /// #   rest!();
    /// }
    /// ```
    fn migration() -> Option<Migration<Self>> {
        None
    }

    /// Returns the partitions of the service's state, which worker threads can borrow to execute
    /// requests in parallel. Only [`Parallel`](super::Parallel) has any.
    #[doc(hidden)]
    fn partitions(&mut self) -> Option<&mut dyn Partitions> {
        None
    }
}

/// A type that a node can run: a [`Service`] or a [`StateMachine`].
///
/// `Kind` is [`Valuewise`] for a service and [`Bytewise`] for a state machine. It only keeps the
/// two blanket implementations apart, and the compiler infers it.
pub trait IntoStateMachine<Kind> {
    /// The state machine that executes the log.
    type Machine: StateMachine;

    /// Returns the state machine.
    fn into_state_machine(self) -> Self::Machine;
}

/// Marks types that implement [`Service`], see [`IntoStateMachine`].
#[derive(Debug)]
pub enum Valuewise {}

/// Marks types that implement [`StateMachine`], see [`IntoStateMachine`].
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
