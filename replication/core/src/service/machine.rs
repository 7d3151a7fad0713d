//! The type-erased form of a service: [`Machine`].

use std::any::Any;
use std::fmt;
use std::io::Read;

use bytes::Bytes;

use super::{
    Class, ClientId, Context, Descriptor, Metrics, Partitions, QueryContext, Reply, SessionEnd,
    SnapshotView, StateMachine, Versions,
};
use crate::service::table::Summary;

/// A [`StateMachine`] as a trait object, so that the applier, the runtime and the simulator are
/// compiled once for all services.
///
/// Users never implement this trait: every state machine converts [`Into`] a `Box<dyn Machine>`. A
/// call through it costs one indirect jump, and allocates nothing.
pub trait Machine: Any + Send {
    /// Returns [`StateMachine::VERSION`].
    fn version(&self) -> u32;
    /// Returns [`StateMachine::IN_FLIGHT_MAX`].
    fn in_flight_max(&self) -> usize;
    /// Describes the versions of the service that this executable supports. `name` is the service's
    /// name.
    ///
    /// # Errors
    /// If the service cannot run on any node, for example because one of its types cannot be
    /// encoded.
    fn versions(&self, name: &str) -> Result<Versions, String>;
    /// Tells the state machine which service version to assume for its initial state, or for the
    /// next snapshot that it restores. `in_force` describes that version; see
    /// [`StateMachine::follow`].
    ///
    /// # Panics
    /// May panic for a version that fails [`Versions::check`].
    fn follow(&mut self, in_force: &Descriptor);
    /// Upgrades the state to the higher version `to`, which has passed [`Versions::check`].
    ///
    /// # Errors
    /// As for [`StateMachine::upgrade`].
    fn upgrade(&mut self, to: &Descriptor, context: &QueryContext) -> Result<(), String>;
    /// Returns the function that [classifies](StateMachine::classify) a request as a read or a
    /// write. Its arguments are the service version that the cluster runs, and the request.
    fn classifier(&self) -> fn(u32, &[u8]) -> Class;
    /// Returns [`StateMachine::allow_over_quota`], with the arguments of the
    /// [classifier](Self::classifier).
    fn quota_filter(&self) -> fn(u32, &[u8]) -> bool;
    /// Answers a duplicate by its idempotency key; see [`StateMachine::repeat_reply`].
    fn repeat_reply(&self, request: &[u8], context: &QueryContext, reply: &mut Reply) -> bool;
    /// Executes a write; see [`StateMachine::apply`].
    fn apply(&mut self, request: &Bytes, context: &mut Context<'_>, reply: &mut Reply);
    /// Executes a read; see [`StateMachine::query`].
    fn query(&self, request: &Bytes, context: &QueryContext, reply: &mut Reply);
    /// Begins a request that completes later; see [`StateMachine::begin`].
    fn begin(&mut self, request: &Bytes, context: &QueryContext, class: Class) -> bool;
    /// Names the keys that a request is going to read; see [`StateMachine::prefetch`].
    fn prefetch(&self, request: &Bytes);
    /// Handles a timer that is due; see [`StateMachine::timer`].
    fn timer(&mut self, id: u64, context: &mut Context<'_>);
    /// Handles a new session; see [`StateMachine::session_opened`].
    fn session_opened(&mut self, client: ClientId, context: &mut Context<'_>);
    /// Handles the end of a session; see [`StateMachine::session_closed`].
    fn session_closed(&mut self, client: ClientId, reason: SessionEnd, context: &mut Context<'_>);
    /// Returns a hash of the whole state; see [`StateMachine::state_hash`].
    fn state_hash(&self) -> Option<u64>;
    /// Adds the service's gauges and counters; see [`StateMachine::metrics`].
    fn metrics(&self, metrics: &mut Metrics);
    /// Returns a summary of all key-value tables in the service's state; see
    /// [`StateMachine::tables`].
    fn tables(&self, is_needed: bool) -> Option<Summary>;
    /// Returns a view of the whole state; see [`StateMachine::view`].
    fn view(&self) -> Box<dyn SnapshotView>;
    /// Replaces the service's state by the snapshot that is read from `from`, as written by a
    /// snapshot view (a frozen copy of the state).
    ///
    /// # Errors
    /// As for [`StateMachine::restore_from`].
    fn restore_from(&mut self, from: &mut dyn Read) -> Result<(), String>;
    /// Returns the partitions of a parallel service; see [`StateMachine::partitions`].
    fn partitions(&mut self) -> Option<&mut dyn Partitions>;
}

/// Whether the [classifier](Machine::classifier) `classify` takes `request` for a read in this
/// version of the service. A request on which it panics is not one.
pub fn is_read(classify: fn(u32, &[u8]) -> Class, version: u32, request: &[u8]) -> bool {
    crate::panics::catch(|| classify(version, request)) == Ok(Class::Read)
}

impl dyn Machine {
    /// Returns the state machine from which this object was made, for tests and invariants.
    ///
    /// # Panics
    /// If that state machine is not an `M`.
    #[track_caller]
    pub fn downcast<M: StateMachine>(&self) -> &M {
        match (self as &dyn Any).downcast_ref::<Adapter<M>>() {
            Some(Adapter(machine)) => machine,
            None => panic!("the service is not a {}", std::any::type_name::<M>()),
        }
    }

    /// Returns the state machine from which this object was made, which must be an `M`.
    pub(super) fn into_inner<M: StateMachine>(self: Box<Self>) -> M {
        (self as Box<dyn Any>)
            .downcast::<Adapter<M>>()
            .expect("the caller has made the machine from an M")
            .0
    }
}

impl fmt::Debug for dyn Machine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Machine")
            .field("version", &self.version())
            .finish_non_exhaustive()
    }
}

impl<M: StateMachine> From<M> for Box<dyn Machine> {
    fn from(machine: M) -> Self {
        Box::new(Adapter(machine))
    }
}

/// Implements [`Machine`] for a state machine. With a blanket implementation instead, every call of
/// a method that both traits have would be ambiguous.
struct Adapter<M>(M);

impl<M: StateMachine> Machine for Adapter<M> {
    fn version(&self) -> u32 {
        M::VERSION
    }

    fn in_flight_max(&self) -> usize {
        M::IN_FLIGHT_MAX
    }

    fn versions(&self, name: &str) -> Result<Versions, String> {
        Ok(M::versions(name)?.with_engine(&self.0.engine()))
    }

    fn follow(&mut self, in_force: &Descriptor) {
        self.0.follow(in_force);
    }

    fn upgrade(&mut self, to: &Descriptor, context: &QueryContext) -> Result<(), String> {
        self.0
            .upgrade(to, context)
            .map_err(|error| error.to_string())
    }

    fn classifier(&self) -> fn(u32, &[u8]) -> Class {
        M::classify_in
    }

    fn quota_filter(&self) -> fn(u32, &[u8]) -> bool {
        M::allow_over_quota_in
    }

    fn repeat_reply(&self, request: &[u8], context: &QueryContext, reply: &mut Reply) -> bool {
        self.0.repeat_reply(request, context, reply)
    }

    fn apply(&mut self, request: &Bytes, context: &mut Context<'_>, reply: &mut Reply) {
        self.0.apply(request, context, reply);
    }

    fn query(&self, request: &Bytes, context: &QueryContext, reply: &mut Reply) {
        self.0.query(request, context, reply);
    }

    fn begin(&mut self, request: &Bytes, context: &QueryContext, class: Class) -> bool {
        self.0.begin(request, context, class)
    }

    fn prefetch(&self, request: &Bytes) {
        self.0.prefetch(request);
    }

    fn timer(&mut self, id: u64, context: &mut Context<'_>) {
        self.0.timer(id, context);
    }

    fn session_opened(&mut self, client: ClientId, context: &mut Context<'_>) {
        self.0.session_opened(client, context);
    }

    fn session_closed(&mut self, client: ClientId, reason: SessionEnd, context: &mut Context<'_>) {
        self.0.session_closed(client, reason, context);
    }

    fn state_hash(&self) -> Option<u64> {
        self.0.state_hash()
    }

    fn metrics(&self, metrics: &mut Metrics) {
        self.0.metrics(metrics);
    }

    fn tables(&self, is_needed: bool) -> Option<Summary> {
        self.0.tables(is_needed)
    }

    fn view(&self) -> Box<dyn SnapshotView> {
        self.0.view()
    }

    fn restore_from(&mut self, from: &mut dyn Read) -> Result<(), String> {
        self.0.restore_from(from).map_err(|error| error.to_string())
    }

    fn partitions(&mut self) -> Option<&mut dyn Partitions> {
        self.0.partitions()
    }
}
