use std::time::Duration;

use bytes::Bytes;
use r2p2::Instant;
use serde::de::Error;
use serde::ser::SerializeSeq as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::{
    Layer, Needs, Parallel, Partitions, Parts, check_partition_count, panic_unimplemented,
    restore_timer,
};
use crate::service::adapter::{execute_read, refuse_unknown};
use crate::service::codec::{decode_request, encode_reply};
use crate::service::{
    Class, ClientId, Context, Method, Metrics, Migration, QueryContext, Reply, Service, SessionEnd,
    Timers, Valuewise,
};

/// A [`Service`] whose state is partitioned, so that writes can run in parallel.
///
/// Choose this before you create a cluster, because it changes how the state is stored. Slow reads
/// need only [`Service::read_view`], which is called on each partition that the read needs.
///
/// Run it as [`Parallel<Self>`], which splits the state into partitions that are each a value of
/// this type. Two requests can run concurrently unless one writes a partition that the other needs.
/// Conflicting requests run in log order, so the results are the same as on a single thread.
///
/// A timer fires in the partition that set it. Each partition has its own timer ids and an equal
/// share of [`TIMERS_MAX`](crate::service::TIMERS_MAX). Use [`Parts::set_timer`] for a timer that
/// spans partitions.
pub trait ParallelService: Service + Sync {
    /// The number of partitions. It must be a power of two up to 64, and is fixed for the life of a
    /// cluster.
    const PARTITIONS: usize = 1;

    /// Estimates how long `request` takes to execute.
    ///
    /// This only selects the thread, so the order of magnitude is enough. Requests of 50 µs or more
    /// run on a worker, as do those of 5 µs or more if several can run concurrently.
    fn cost(request: &Self::Request) -> Duration;

    /// Declares the partitions that `request` accesses.
    ///
    /// This must depend only on the request, and never change between versions.
    fn needs(request: &Self::Request) -> Needs {
        let _ = request;
        Needs::one(0)
    }

    /// Declares the partitions that receive [`Service::session_opened`] (if `end` is `None`) or
    /// [`Service::session_closed`].
    fn session_needs(client: ClientId, end: Option<SessionEnd>) -> Needs {
        let _ = (client, end);
        Needs::ALL
    }

    /// Executes a write that needs [several](Needs::several) or all partitions.
    ///
    /// Timers set through `context` belong to the lowest-numbered of them.
    ///
    /// # Panics
    /// The default implementation panics. See [`Service::apply`] for the consequences.
    fn apply_across(
        parts: &mut Parts<Self>,
        request: Self::Request,
        context: &mut Context<'_, Self::Event>,
    ) -> Self::Reply {
        let _ = (parts, request, context);
        panic_unimplemented("apply_across")
    }

    /// Executes a read that needs [several](Needs::several) or all partitions.
    ///
    /// # Panics
    /// The default implementation panics, so the client gets an error.
    fn query_across(
        parts: &Parts<Self>,
        request: Self::Request,
        context: &QueryContext,
    ) -> Self::Reply {
        let _ = (parts, request, context);
        panic_unimplemented("query_across")
    }

    /// Called when a timer set with [`Parts::set_timer`] fires, with the partitions it was set on.
    ///
    /// # Panics
    /// The default implementation panics. See [`Service::apply`] for the consequences.
    fn timer_across(parts: &mut Parts<Self>, id: u64, context: &mut Context<'_, Self::Event>) {
        let _ = (parts, id, context);
        panic_unimplemented("timer_across")
    }

    /// Returns the [migration](Service::migration) from the previous version, created with
    /// [`Migration::by_partition`].
    fn partition_migration() -> Option<Migration<Parallel<Self>>> {
        None
    }
}

impl<S: ParallelService> Service for Parallel<S> {
    type Request = S::Request;
    type Reply = S::Reply;
    type Event = S::Event;

    const VERSION: u32 = S::VERSION;
    const PARTITION_COUNT: usize = S::PARTITIONS;
    const METHODS: &'static [Method] = S::METHODS;

    fn partition_states(&self) -> impl Iterator<Item: Serialize> {
        self.iter()
    }

    fn oldest_form(request: S::Request) -> S::Request {
        S::oldest_form(request)
    }

    fn classify(request: &S::Request) -> Class {
        S::classify(request)
    }

    fn allow_over_quota(request: &S::Request) -> bool {
        S::allow_over_quota(request)
    }

    fn apply(&mut self, request: S::Request, context: &mut Context<'_, S::Event>) -> S::Reply {
        let needs = S::needs(&request);
        self.execute_write(needs, request, context, S::apply, S::apply_across)
    }

    fn query(&self, request: S::Request, context: &QueryContext) -> S::Reply {
        self.execute_read(
            S::needs(&request),
            request,
            |state, request| state.query(request, context),
            |parts, request| S::query_across(parts, request, context),
        )
    }

    fn read_view(&self, request: &S::Request) -> Option<Self> {
        self.view_of(S::needs(request), |state| state.read_view(request))
    }

    fn prefetch(&self, request: &S::Request) {
        self.for_each_available(S::needs(request), |state| state.prefetch(request));
    }

    fn prefetch_timer(&self, partition: u64) {
        self.prefetch_next_timers(partition, S::prefetch_timer);
    }

    fn timer(&mut self, partition: u64, context: &mut Context<'_, S::Event>) {
        self.fire_next_timer(partition, context, S::timer, S::timer_across);
    }

    fn session_opened(&mut self, client: ClientId, context: &mut Context<'_, S::Event>) {
        self.run_session_callback(client, None, context, |state, context| {
            state.session_opened(client, context)
        });
    }

    fn session_closed(
        &mut self,
        client: ClientId,
        reason: SessionEnd,
        context: &mut Context<'_, S::Event>,
    ) {
        self.run_session_callback(client, Some(reason), context, |state, context| {
            state.session_closed(client, reason, context)
        });
    }

    fn state_hash(&self) -> Option<u64> {
        self.combined_hash(S::state_hash)
    }

    fn metrics(&self, metrics: &mut Metrics) {
        self.collect_metrics(S::metrics, metrics);
    }

    fn migration() -> Option<Migration<Self>> {
        assert!(
            S::migration().is_none(),
            "a ParallelService implements `partition_migration` instead of `migration`"
        );
        S::partition_migration()
    }

    fn upgraded(&mut self, from: u32, context: &mut Context<'_, S::Event>) {
        for number in 0..S::PARTITIONS as u64 {
            self.run_callback(number, context, |state, context| {
                state.upgraded(from, context)
            });
        }
    }

    fn partitions(&mut self) -> Option<&mut dyn Partitions> {
        Some(self)
    }
}

impl<S: ParallelService> Layer<S> for Valuewise {
    const COUNT: usize = S::PARTITIONS;

    fn cost(request: &[u8]) -> Duration {
        decode_request(request).map_or(Duration::ZERO, |(request, _)| S::cost(&request))
    }

    fn needs(request: &[u8]) -> Option<Needs> {
        match decode_request(request)? {
            (request, None) => Some(S::needs(&request)),
            // Idempotency keys are stored outside the partitions.
            (_, Some(_)) => None,
        }
    }

    fn session_needs(client: ClientId, end: Option<SessionEnd>) -> Needs {
        S::session_needs(client, end)
    }

    fn execute(
        service: &mut Parallel<S>,
        class: Class,
        context: &mut Context<'_>,
        request: &Bytes,
        reply: &mut Reply,
    ) {
        let Some((request, _)) = decode_request(request) else {
            refuse_unknown(context, reply);
            return;
        };

        match class {
            Class::Read => execute_read(service, request, context, reply),
            Class::Write => {
                let value = service.apply(request, &mut context.with_events());
                encode_reply(&value, context, reply);
            }
        }
    }
}

impl<S: ParallelService> Serialize for Parallel<S> {
    fn serialize<To: Serializer>(&self, serializer: To) -> Result<To::Ok, To::Error> {
        serializer.collect_seq(self.parts.all_partitions().map(|partition| {
            let timers = TimerList(&partition.timers);
            // The state goes last, because schema tracing stops at a type that validates its input.
            (timers, &*partition.state)
        }))
    }
}

/// Reads the timers only when it is serialized, so that the periodic search for tables skips them.
struct TimerList<'a>(&'a Timers);

impl Serialize for TimerList<'_> {
    fn serialize<To: Serializer>(&self, serializer: To) -> Result<To::Ok, To::Error> {
        let mut list = serializer.serialize_seq(Some(self.0.stored_len()))?;
        for timer in self.0.stored() {
            list.serialize_element(&timer)?;
        }
        list.end()
    }
}

impl<'de, S: ParallelService> Deserialize<'de> for Parallel<S> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let stored = Vec::<(Vec<(Instant, u64, u64)>, S)>::deserialize(deserializer)?;
        check_partition_count(stored.len(), S::PARTITIONS).map_err(Error::custom)?;

        let mut partitions = Vec::new();
        for (number, (stored_timers, state)) in (0..).zip(stored) {
            let mut timers = Timers::per_partition(S::PARTITIONS);
            for timer in stored_timers {
                restore_timer(&mut timers, number, S::PARTITIONS, timer).map_err(Error::custom)?;
            }
            partitions.push((state, timers));
        }
        Ok(Self::from_partitions(partitions.into_iter()))
    }
}
