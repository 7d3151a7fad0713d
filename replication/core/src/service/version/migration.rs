use std::fmt;

use crate::service::adapter::Companions;
use crate::service::{
    Class, IntoStateMachine, Machine, Parallel, ParallelService, QueryContext, Service,
    StateMachine, Typed,
};

/// A previous version of a service, and a function that converts its state to `S`.
///
/// Return one from [`Service::migration`]. The previous version keeps executing the log until the
/// cluster upgrades, and every replica then runs the conversion at the entry that changes the
/// version.
pub struct Migration<S> {
    version: u32,
    classify: fn(u32, &[u8]) -> Class,
    allow_over_quota: fn(u32, &[u8]) -> bool,
    initial: Box<dyn Fn() -> Box<dyn Machine>>,
    migrate: Migrate<S>,
}

type Migrate<S> = Box<dyn Fn(Box<dyn Machine>, &QueryContext) -> (S, Companions)>;

impl<S: Service> Migration<S> {
    /// Creates a migration from the service `P`, whose `VERSION` must be lower than that of `S`.
    ///
    /// `initial` must return the initial state that the previous binary started with. `migrate`
    /// must be deterministic, like [`Service::apply`]. Pending timers keep their ids and times.
    pub fn new<P: Service>(
        initial: impl Fn() -> P + 'static,
        migrate: impl Fn(P) -> S + 'static,
    ) -> Self {
        Self::with_context(initial, move |previous, _| migrate(previous))
    }

    /// Like [`new`](Self::new), but also passes `migrate` the upgrade's context, which has its own
    /// time, token and seed.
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
                let (previous, companions) = machine.into_inner::<Typed<P>>().into_parts();
                (migrate(previous, context), companions)
            }),
        }
    }

    pub(in crate::service) fn version(&self) -> u32 {
        self.version
    }

    pub(in crate::service) fn classify(&self, version: u32, request: &[u8]) -> Class {
        (self.classify)(version, request)
    }

    pub(in crate::service) fn allow_over_quota(&self, version: u32, request: &[u8]) -> bool {
        (self.allow_over_quota)(version, request)
    }

    pub(in crate::service) fn initial(&self) -> Box<dyn Machine> {
        (self.initial)()
    }

    pub(in crate::service) fn run(
        &self,
        previous: Box<dyn Machine>,
        context: &QueryContext,
    ) -> (S, Companions) {
        (self.migrate)(previous, context)
    }
}

impl<S: ParallelService> Migration<Parallel<S>> {
    /// Creates a migration that converts each partition of `P` into the same partition of `S`.
    ///
    /// `initial` returns a partition's initial state, given its number.
    pub fn by_partition<P: ParallelService>(
        initial: impl Fn(u64) -> P + 'static,
        migrate: impl Fn(P) -> S + 'static,
    ) -> Self {
        Self::by_partition_with_context(initial, move |previous, _| migrate(previous))
    }

    /// Like [`by_partition`](Self::by_partition), but also passes `migrate` the upgrade's
    /// [context](Self::with_context), with a different seed for each partition.
    pub fn by_partition_with_context<P: ParallelService>(
        initial: impl Fn(u64) -> P + 'static,
        migrate: impl Fn(P, &QueryContext) -> S + 'static,
    ) -> Self {
        let migrate_all = move |previous: Parallel<P>, context: &QueryContext| {
            previous.map(|state, number| migrate(state, &context.for_partition(number)))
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
