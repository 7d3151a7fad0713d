use std::any::Any;
use std::fmt;
use std::io::Read;
use std::time::Duration;

use bytes::Bytes;

use super::{
    Class, ClientId, Context, Descriptor, KeyUsage, MethodTable, Metrics, Partitions, QueryContext,
    Reply, Rules, SessionEnd, ShortRead, SnapshotView, StateMachine, Timers, Versions, ViewOffer,
};
use crate::service::data::{Data, Detail};
use crate::service::table::Summary;

/// A type-erased [`StateMachine`], which lets the applier, runtime and simulator be compiled once
/// for all services.
///
/// You never need to implement this: every state machine converts [`Into`] a `Box<dyn Machine>`.
/// Each call costs one indirect jump and no allocation.
pub trait Machine: Any + Send {
    /// See [`StateMachine::VERSION`].
    fn version(&self) -> u32;

    /// See [`StateMachine::IN_FLIGHT_MAX`].
    fn in_flight_max(&self) -> usize;

    /// Describes the versions of the service `name` that this binary supports. Fails if no node
    /// could run it.
    fn versions(&self, name: &str) -> Result<Versions, String>;

    /// See [`StateMachine::set_active_version`].
    ///
    /// # Panics
    /// May panic for a version that fails [`Versions::check`].
    fn set_active_version(&mut self, active: &Descriptor);

    /// Upgrades the state to the newer version `to`, which must have passed [`Versions::check`].
    ///
    /// See [`StateMachine::upgrade`].
    fn upgrade(&mut self, to: &Descriptor, context: &mut Context<'_>) -> Result<(), String>;

    /// Returns [`StateMachine::classify`] as a function of the active version and the request.
    fn classifier(&self) -> fn(u32, &[u8]) -> Class;

    /// Returns [`StateMachine::allow_over_quota`] as a function of the active version and the
    /// request.
    fn quota_filter(&self) -> fn(u32, &[u8]) -> bool;

    /// See [`StateMachine::repeat_reply`].
    fn repeat_reply(&self, request: &[u8], context: &QueryContext, reply: &mut Reply) -> bool;

    /// See [`StateMachine::has_rolled_back`].
    fn has_rolled_back(&self) -> bool;

    /// See [`StateMachine::omit`].
    fn omit(&mut self, request: &Bytes, context: &QueryContext);

    /// See [`StateMachine::record_busy_time`].
    fn record_busy_time(&mut self, duration: Duration);

    /// See [`StateMachine::key_usage`].
    fn key_usage(&self) -> KeyUsage;

    /// See [`StateMachine::apply`].
    fn apply(&mut self, request: &Bytes, context: &mut Context<'_>, reply: &mut Reply);

    /// See [`StateMachine::query`].
    fn query(&self, request: &Bytes, context: &QueryContext, reply: &mut Reply);

    /// See [`StateMachine::view_or_query`].
    fn view_or_query(&self, request: &Bytes, short: ShortRead<'_>) -> Option<ViewOffer>;

    /// See [`StateMachine::begin`].
    fn begin(&mut self, request: &Bytes, context: &QueryContext, class: Class) -> bool;

    /// See [`StateMachine::prefetch`].
    fn prefetch(&self, request: &Bytes);

    /// See [`StateMachine::prefetch_timer`].
    fn prefetch_timer(&self, id: u64);

    /// See [`StateMachine::timer`].
    fn timer(&mut self, id: u64, context: &mut Context<'_>);

    /// See [`StateMachine::session_opened`].
    fn session_opened(&mut self, client: ClientId, context: &mut Context<'_>);

    /// See [`StateMachine::session_closed`].
    fn session_closed(&mut self, client: ClientId, reason: SessionEnd, context: &mut Context<'_>);

    /// See [`StateMachine::state_hash`].
    fn state_hash(&self) -> Option<u64>;

    /// See [`StateMachine::metrics`].
    fn metrics(&self, metrics: &mut Metrics);

    /// See [`StateMachine::methods`].
    fn methods(&self) -> MethodTable;

    /// See [`StateMachine::tables`].
    fn tables(&self, is_needed: bool) -> Option<Summary>;

    /// See [`StateMachine::plain_fields`].
    fn plain_fields(&self) -> Option<Vec<u8>>;

    /// See [`StateMachine::data`].
    fn data(&self, detail: Detail, context: &QueryContext) -> Result<Data<'_>, String>;

    /// See [`StateMachine::view`].
    fn view(&self) -> Box<dyn SnapshotView>;

    /// Replaces the state with one written by a [`view`](Self::view).
    ///
    /// See [`StateMachine::restore_from`].
    fn restore_from(&mut self, from: &mut dyn Read) -> Result<(), String>;

    /// See [`StateMachine::partitions`].
    fn partitions(&mut self) -> Option<&mut dyn Partitions>;

    /// Makes the alarms look at the time of day, which has just been corrected. `context` has the
    /// index of the next call.
    fn wake_alarms(&mut self, context: &QueryContext, timers: &mut Timers);
}

/// Returns whether a [classifier](Machine::classifier) considers `request` a read in `version`. A
/// panic counts as `false`.
pub fn is_read(classify: fn(u32, &[u8]) -> Class, version: u32, request: &[u8]) -> bool {
    crate::panics::catch(|| classify(version, request)) == Ok(Class::Read)
}

impl dyn Machine {
    /// Returns the underlying state machine, for tests and invariants. Panics if it is not an `M`.
    #[track_caller]
    pub fn downcast<M: StateMachine>(&self) -> &M {
        match (self as &dyn Any).downcast_ref::<Adapter<M>>() {
            Some(Adapter(machine)) => machine,
            None => panic!("the service is not a {}", std::any::type_name::<M>()),
        }
    }

    pub(super) fn into_inner<M: StateMachine>(self: Box<Self>) -> M {
        (self as Box<dyn Any>)
            .downcast::<Adapter<M>>()
            .expect("the machine was created from an M")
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

/// Implements [`Machine`] for a [`StateMachine`].
///
/// A blanket impl of [`Machine`] would make the shared method names ambiguous.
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

    fn set_active_version(&mut self, active: &Descriptor) {
        self.0.set_active_version(active);
    }

    fn upgrade(&mut self, to: &Descriptor, context: &mut Context<'_>) -> Result<(), String> {
        let _rules = Rules::enter(context.format());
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
        let _rules = Rules::enter(context.format());
        self.0.repeat_reply(request, context, reply)
    }

    fn has_rolled_back(&self) -> bool {
        self.0.has_rolled_back()
    }

    fn omit(&mut self, request: &Bytes, context: &QueryContext) {
        let _rules = Rules::enter(context.format());
        self.0.omit(request, context);
    }

    fn record_busy_time(&mut self, duration: Duration) {
        self.0.record_busy_time(duration);
    }

    fn key_usage(&self) -> KeyUsage {
        self.0.key_usage()
    }

    fn apply(&mut self, request: &Bytes, context: &mut Context<'_>, reply: &mut Reply) {
        let _rules = Rules::enter(context.format());
        self.0.apply(request, context, reply);
    }

    fn query(&self, request: &Bytes, context: &QueryContext, reply: &mut Reply) {
        let _rules = Rules::enter(context.format());
        self.0.query(request, context, reply);
    }

    fn view_or_query(&self, request: &Bytes, short: ShortRead<'_>) -> Option<ViewOffer> {
        let _rules = short.as_ref().map(|(at, _)| Rules::enter(at.format()));
        self.0.view_or_query(request, short)
    }

    fn begin(&mut self, request: &Bytes, context: &QueryContext, class: Class) -> bool {
        let _rules = Rules::enter(context.format());
        self.0.begin(request, context, class)
    }

    fn prefetch(&self, request: &Bytes) {
        self.0.prefetch(request);
    }

    fn prefetch_timer(&self, id: u64) {
        self.0.prefetch_timer(id);
    }

    fn timer(&mut self, id: u64, context: &mut Context<'_>) {
        let _rules = Rules::enter(context.format());
        self.0.timer(id, context);
    }

    fn session_opened(&mut self, client: ClientId, context: &mut Context<'_>) {
        let _rules = Rules::enter(context.format());
        self.0.session_opened(client, context);
    }

    fn session_closed(&mut self, client: ClientId, reason: SessionEnd, context: &mut Context<'_>) {
        let _rules = Rules::enter(context.format());
        self.0.session_closed(client, reason, context);
    }

    fn state_hash(&self) -> Option<u64> {
        self.0.state_hash()
    }

    fn metrics(&self, metrics: &mut Metrics) {
        self.0.metrics(metrics);
    }

    fn methods(&self) -> MethodTable {
        self.0.methods()
    }

    fn tables(&self, is_needed: bool) -> Option<Summary> {
        self.0.tables(is_needed)
    }

    fn plain_fields(&self) -> Option<Vec<u8>> {
        self.0.plain_fields()
    }

    fn data(&self, detail: Detail, context: &QueryContext) -> Result<Data<'_>, String> {
        self.0.data(detail, context)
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

    fn wake_alarms(&mut self, context: &QueryContext, timers: &mut Timers) {
        match self.0.partitions() {
            Some(partitions) => partitions.wake_alarms(context.now, timers),
            None => timers.wake_alarms(context.now),
        }
    }
}
