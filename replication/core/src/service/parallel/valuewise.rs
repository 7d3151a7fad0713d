//! Partitions whose requests and replies are values.

use std::time::Duration;

use bytes::Bytes;
use r2p2::Instant;
use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::{Layer, Needs, Parallel, Partitions, Parts, check_count, missing, restore_timer};
use crate::service::adapter::{read, refuse_unknown};
use crate::service::codec::{decode_request, encode_into};
use crate::service::{
    Class, ClientId, Context, Metrics, Migration, QueryContext, Reply, Service, SessionEnd, Timers,
    Valuewise,
};

/// A [`Service`] whose long requests run on worker threads. Start it as [`Parallel<Self>`].
///
/// The service's state is split into partitions, each of which is one value of this type. Two
/// requests run at the same time unless one writes a partition that the other needs. Such
/// conflicting requests run in log order, so the results are the same as with a single thread.
///
/// A timer belongs to the partition that has set it, and fires there. Each partition has its own
/// timer ids, and an equal share of [`TIMERS_MAX`](crate::service::TIMERS_MAX).
/// [`Parts::set_timer`] sets a timer for several partitions.
pub trait ParallelService: Service + Sync {
    /// Number of partitions into which the service's state is split, so that requests on different
    /// partitions can run in parallel. It must be a power of two up to 64, and cannot change during
    /// the life of a cluster.
    const PARTITIONS: usize = 1;

    /// Estimates the time for a request. The order of magnitude suffices: it only chooses the
    /// thread.
    ///
    /// Requests of 50 µs or more run on a worker. Those of 5 µs or more do so if several can run at
    /// once.
    fn cost(request: &Self::Request) -> Duration;

    /// Returns the partitions of the service's state that `request` accesses. The result may depend
    /// only on the request, and must be the same in all versions of the program.
    fn needs(request: &Self::Request) -> Needs {
        let _ = request;
        Needs::one(0)
    }

    /// Declares the partitions that receive a session callback: [`Service::session_opened`] if
    /// `end` is `None`, and otherwise [`Service::session_closed`].
    fn session_needs(client: ClientId, end: Option<SessionEnd>) -> Needs {
        let _ = (client, end);
        Needs::ALL
    }

    /// Returns a copy of this partition (shard) of the service's state. A long read then runs on
    /// the copy while writes continue.
    ///
    /// Short requests wait for this call, so the copy should share memory with the original, as
    /// persistent collections do. If this returns `None`, writes to any partition that the read
    /// uses must wait until the read ends.
    fn read_view(&self) -> Option<Self> {
        None
    }

    /// Executes a write that needs [several](Needs::several) or all partitions of the service's
    /// state. Timers that are set through `context` belong to the lowest-numbered of these
    /// partitions.
    ///
    /// # Panics
    /// The default implementation panics. See [`Service::apply`] for the consequences.
    fn apply_across(
        parts: &mut Parts<Self>,
        request: Self::Request,
        context: &mut Context<'_, Self::Event>,
    ) -> Self::Reply {
        let _ = (parts, request, context);
        missing("apply_across")
    }

    /// Executes a read that needs [several](Needs::several) partitions or all.
    ///
    /// # Panics
    /// The default panics, so the client gets an error.
    fn query_across(
        parts: &Parts<Self>,
        request: Self::Request,
        context: &QueryContext,
    ) -> Self::Reply {
        let _ = (parts, request, context);
        missing("query_across")
    }

    /// Handles the expiry of the timer `id`, which was set with [`Parts::set_timer`]. `parts` are
    /// the partitions (shards) of the state on which that method was called.
    ///
    /// Such a timer is a barrier: once it is due, it waits for all earlier requests, and all later
    /// requests wait for it.
    ///
    /// # Panics
    /// The default implementation panics. See [`Service::apply`] for the consequences.
    fn timer_across(parts: &mut Parts<Self>, id: u64, context: &mut Context<'_, Self::Event>) {
        let _ = (parts, id, context);
        missing("timer_across")
    }

    /// Returns the [migration](Service::migration) from the previous version, made with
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

    fn classify(request: &S::Request) -> Class {
        S::classify(request)
    }

    fn allow_over_quota(request: &S::Request) -> bool {
        S::allow_over_quota(request)
    }

    fn apply(&mut self, request: S::Request, context: &mut Context<'_, S::Event>) -> S::Reply {
        self.write(
            (S::needs(&request), request),
            context,
            S::apply,
            S::apply_across,
        )
    }

    fn query(&self, request: S::Request, context: &QueryContext) -> S::Reply {
        let across = |parts: &Parts<S>, request| S::query_across(parts, request, context);
        self.read(
            (S::needs(&request), request),
            |state, request| state.query(request, context),
            across,
        )
    }

    fn prefetch(&self, request: &S::Request) {
        self.for_present(S::needs(request), |state| state.prefetch(request));
    }

    fn timer(&mut self, partition: u64, context: &mut Context<'_, S::Event>) {
        self.fire(partition, context, S::timer, S::timer_across);
    }

    fn session_opened(&mut self, client: ClientId, context: &mut Context<'_, S::Event>) {
        self.notify((client, None), context, |state, context| {
            state.session_opened(client, context)
        });
    }

    fn session_closed(
        &mut self,
        client: ClientId,
        reason: SessionEnd,
        context: &mut Context<'_, S::Event>,
    ) {
        self.notify((client, Some(reason)), context, |state, context| {
            state.session_closed(client, reason, context)
        });
    }

    fn state_hash(&self) -> Option<u64> {
        self.hash(S::state_hash)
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
        let (request, key) = decode_request(request)?;
        // The table of idempotency keys belongs to no partition.
        key.is_none().then(|| S::needs(&request))
    }

    fn session_needs(client: ClientId, end: Option<SessionEnd>) -> Needs {
        S::session_needs(client, end)
    }

    fn read_view(state: &S) -> Option<S> {
        state.read_view()
    }

    fn execute(
        on: &mut Parallel<S>,
        class: Class,
        context: &mut Context<'_>,
        request: &Bytes,
        reply: &mut Reply,
    ) {
        match (decode_request(request), class) {
            (Some((request, _)), Class::Read) => read(on, request, context, reply),
            (Some((request, _)), Class::Write) => {
                encode_into(&on.apply(request, &mut context.with_events()), reply)
            }
            (None, _) => refuse_unknown(context, reply),
        }
    }
}

impl<S: ParallelService> Serialize for Parallel<S> {
    fn serialize<To: Serializer>(&self, serializer: To) -> Result<To::Ok, To::Error> {
        let partitions = self.parts.present();
        // The state comes last, because the schema lacks what follows a type that validates its
        // input.
        serializer.collect_seq(
            partitions.map(|of| (of.timers.with_partitions().collect::<Vec<_>>(), &*of.state)),
        )
    }
}

impl<'de, S: ParallelService> Deserialize<'de> for Parallel<S> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let stored = Vec::<(Vec<(Instant, u64, u64)>, S)>::deserialize(deserializer)?;
        check_count(stored.len(), S::PARTITIONS).map_err(Error::custom)?;
        let mut partitions = Vec::new();
        for (number, (pending, state)) in (0..).zip(stored) {
            let mut timers = Timers::share(S::PARTITIONS);
            for timer in pending {
                restore_timer(&mut timers, (number, S::PARTITIONS), timer)
                    .map_err(Error::custom)?;
            }
            partitions.push((state, timers));
        }
        Ok(Self::whole(partitions.into_iter()))
    }
}
