//! The conversion of a previous service's state into that of a new service: [`Migration`].

use std::fmt;

use crate::service::idempotency::IdempotencyTable;
use crate::service::{
    Class, IntoStateMachine, Machine, Parallel, ParallelService, QueryContext, Service,
    StateMachine, Typed,
};

/// A previous version of a service, together with a function that converts that version's state to
/// the new service `S`. [`Service::migration`] returns such a value.
///
/// The previous version executes the log until the cluster upgrades. Every replica runs the
/// conversion at the log entry that changes the version.
pub struct Migration<S> {
    version: u32,
    classify: fn(u32, &[u8]) -> Class,
    allow_over_quota: fn(u32, &[u8]) -> bool,
    initial: Box<dyn Fn() -> Box<dyn Machine>>,
    migrate: Migrate<S>,
}

/// Converts the previous service into the new state, and also returns its table of idempotency
/// keys.
type Migrate<S> = Box<dyn Fn(Box<dyn Machine>, &QueryContext) -> (S, IdempotencyTable)>;

impl<S: Service> Migration<S> {
    /// Creates a migration from the service `P`, whose `VERSION` must be lower than that of `S`.
    ///
    /// `initial` returns the initial state with which the previous program was started. `migrate`
    /// must be deterministic, like [`Service::apply`]. Pending timers keep their ids and times.
    pub fn new<P: Service>(
        initial: impl Fn() -> P + 'static,
        migrate: impl Fn(P) -> S + 'static,
    ) -> Self {
        Self::with_context(initial, move |previous, _| migrate(previous))
    }

    /// Like [`new`](Self::new), but `migrate` also gets the context of the upgrade: its time, and a
    /// token and a seed that no other call gets.
    pub fn with_context<P: Service>(
        initial: impl Fn() -> P + 'static,
        migrate: impl Fn(P, &QueryContext) -> S + 'static,
    ) -> Self {
        Self {
            version: P::VERSION,
            classify: Typed::<P>::classify_in,
            allow_over_quota: Typed::<P>::allow_over_quota_in,
            initial: Box::new(move || initial().into_state_machine().into()),
            migrate: Box::new(move |machine, context| {
                let (previous, keys) = machine.into_inner::<Typed<P>>().into_parts();
                (migrate(previous, context), keys)
            }),
        }
    }

    /// Number of the service version whose state this migration converts.
    pub(in crate::service) fn version(&self) -> u32 {
        self.version
    }

    /// Classifies a request as a read or a write, using the rules of the old service from which
    /// this migration converts. `version` is the service version that the cluster currently runs.
    pub(in crate::service) fn classify(&self, version: u32, request: &[u8]) -> Class {
        (self.classify)(version, request)
    }

    /// Whether the previous service allows a write while its tables exceed the quota.
    pub(in crate::service) fn allow_over_quota(&self, version: u32, request: &[u8]) -> bool {
        (self.allow_over_quota)(version, request)
    }

    /// The previous service in its initial state.
    pub(in crate::service) fn initial(&self) -> Box<dyn Machine> {
        (self.initial)()
    }

    /// Converts the previous service's state `previous`, which [`initial`](Self::initial) has
    /// created, into the new service's state. Also returns the idempotency keys that the previous
    /// service has recorded.
    pub(in crate::service) fn run(
        &self,
        previous: Box<dyn Machine>,
        context: &QueryContext,
    ) -> (S, IdempotencyTable) {
        (self.migrate)(previous, context)
    }
}

impl<S: ParallelService> Migration<Parallel<S>> {
    /// Creates a migration that turns each partition of `P` into the partition of `S` with the same
    /// number. `initial` creates the initial state of a partition from its number.
    pub fn by_partition<P: ParallelService>(
        initial: impl Fn(u64) -> P + 'static,
        migrate: impl Fn(P) -> S + 'static,
    ) -> Self {
        Self::by_partition_with_context(initial, move |previous, _| migrate(previous))
    }

    /// Like [`by_partition`](Self::by_partition), but `migrate` also gets the
    /// [context](Self::with_context) of the upgrade, with a different seed for each partition.
    pub fn by_partition_with_context<P: ParallelService>(
        initial: impl Fn(u64) -> P + 'static,
        migrate: impl Fn(P, &QueryContext) -> S + 'static,
    ) -> Self {
        let migrate_all = move |previous: Parallel<P>, context: &QueryContext| {
            previous.map(|state, number| migrate(state, &context.for_upgrade_of(number)))
        };
        Self::with_context(move || Parallel::new(&initial), migrate_all)
    }
}

impl<S> fmt::Debug for Migration<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Migration")
            .field("version", &self.version)
            .finish_non_exhaustive()
    }
}
