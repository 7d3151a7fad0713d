//! Runs a service's requests on several threads
//! (docs/internals/protocol/services.md#parallel-execution).
//!
//! The service's state is split into partitions, each with its own timers. The applier sees only
//! one *wake-up* timer per partition. The wake-up uses the partition's number as its id, and is due
//! when the partition's earliest timer is.
//!
//! Each wake-up fires one timer, so the count in a tick entry covers all partitions in one order.

mod bytewise;
mod lending;
mod needs;
mod parts;
#[cfg(test)]
mod tests;
mod valuewise;

use std::fmt;
use std::io;
use std::marker::PhantomData;
use std::sync::Arc;

use r2p2::Instant;

use super::{ClientId, Context, Metrics, SessionEnd, Timers, Valuewise};
use crate::mixing::mix;
use crate::service::timers::TooManyTimers;
pub use bytewise::ParallelMachine;
pub(super) use lending::Filter;
use lending::Layer;
pub use lending::Partitions;
pub(crate) use lending::{Access, Loan};
pub(crate) use needs::PartitionSet;
pub use needs::{Needs, PARTITIONS_MAX, partition_of};
use parts::Partition;
pub use parts::Parts;
pub use valuewise::ParallelService;

/// A service split into partitions of type `S`, whose slow requests run on worker threads.
///
/// `Parallel<S>` is a [`Service`](super::Service) if `S` is a [`ParallelService`].
/// `Parallel<S, Bytewise>` is a [`StateMachine`](super::StateMachine) if `S` is a
/// [`ParallelMachine`].
pub struct Parallel<S, Kind = Valuewise> {
    parts: Parts<S>,
    filter: Option<Filter>,
    kind: PhantomData<fn(Kind)>,
}

impl<S: fmt::Debug, Kind> fmt::Debug for Parallel<S, Kind> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Parallel")
            .field("parts", &self.parts)
            .finish_non_exhaustive()
    }
}

impl<S: Default, Kind: Layer<S>> Default for Parallel<S, Kind> {
    fn default() -> Self {
        Self::new(|_| S::default())
    }
}

impl<S, Kind: Layer<S>> Parallel<S, Kind> {
    /// Creates the service, calling `partition` with each partition's number for its initial state.
    pub fn new(mut partition: impl FnMut(u64) -> S) -> Self {
        let numbers = 0..Kind::COUNT as u64;
        Self::from_partitions(
            numbers.map(|number| (partition(number), Timers::per_partition(Kind::COUNT))),
        )
    }

    /// Iterates over all partitions, for tests and invariants.
    pub fn iter(&self) -> impl Iterator<Item = &S> {
        self.parts
            .all_partitions()
            .map(|partition| &*partition.state)
    }

    pub(super) fn map<T>(self, convert: impl Fn(S, u64) -> T) -> Parallel<T, Kind>
    where
        Kind: Layer<T>,
    {
        let states = self.parts.into_states().zip(0..);
        Parallel::from_partitions(
            states.map(|((state, timers), number)| (convert(state, number), timers)),
        )
    }

    /// Assembles a service from the state and timers of all its partitions, in order.
    fn from_partitions(partitions: impl Iterator<Item = (S, Timers)>) -> Self {
        const {
            let is_valid = Kind::COUNT.is_power_of_two() && Kind::COUNT <= PARTITIONS_MAX;
            assert!(is_valid, "PARTITIONS must be 1, 2, 4, 8, 16, 32 or 64");
        }

        let partitions = partitions.map(|(state, timers)| {
            Some(Partition {
                state: Arc::new(state),
                timers,
            })
        });
        let all = Needs::ALL.for_callback(Kind::COUNT);
        Self::from_parts(Parts::new(Kind::COUNT, all, partitions.collect()))
    }

    fn from_parts(parts: Parts<S>) -> Self {
        Self {
            parts,
            filter: None,
            kind: PhantomData,
        }
    }

    /// Executes a write on the partitions that it needs.
    ///
    /// Calls `in_one` for a `Needs::one`, and `across` otherwise.
    #[inline]
    fn execute_write<Input, E, R>(
        &mut self,
        needs: Needs,
        input: Input,
        context: &mut Context<'_, E>,
        in_one: impl FnOnce(&mut S, Input, &mut Context<'_, E>) -> R,
        across: impl FnOnce(&mut Parts<S>, Input, &mut Context<'_, E>) -> R,
    ) -> R {
        let set = needs.for_request(Kind::COUNT);
        if needs.is_single {
            self.with_partition_mut(set.first(), context, |state, context| {
                in_one(state, input, context)
            })
        } else {
            self.with_partitions_mut(set, context, |parts, context| across(parts, input, context))
        }
    }

    #[inline]
    fn execute_read<Input, R>(
        &self,
        needs: Needs,
        input: Input,
        in_one: impl FnOnce(&S, Input) -> R,
        across: impl FnOnce(&Parts<S>, Input) -> R,
    ) -> R {
        let set = needs.for_request(Kind::COUNT);
        if needs.is_single {
            in_one(&self.parts.partition(set.first()).state, input)
        } else {
            across(&self.parts.share(set), input)
        }
    }

    /// Combines the views of the partitions that a read needs, if each of them offers one.
    #[inline]
    fn view_of(&self, needs: Needs, read_view: impl Fn(&S) -> Option<S>) -> Option<Self> {
        let set = needs.for_request(Kind::COUNT);
        // Most reads are short, so ask one partition before setting up the copy.
        let mut first = Some(read_view(self.parts.state_if_available(set.first())?)?);
        let view = |state: &Arc<S>| first.take().or_else(|| read_view(state)).map(Arc::new);
        self.parts.copy(set, view).map(Self::from_parts)
    }

    fn for_each_available(&self, needs: Needs, visit: impl Fn(&S)) {
        for number in needs.for_request(Kind::COUNT).iter() {
            if let Some(state) = self.parts.state_if_available(number) {
                visit(state);
            }
        }
    }

    /// Runs a session callback on each interested partition.
    ///
    /// `end` is `None` for a new session.
    fn run_session_callback<E>(
        &mut self,
        client: ClientId,
        end: Option<SessionEnd>,
        context: &mut Context<'_, E>,
        callback: impl Fn(&mut S, &mut Context<'_, E>),
    ) {
        let set = Kind::session_needs(client, end).for_callback(Kind::COUNT);
        for number in set.iter() {
            self.run_callback(number, context, &callback);
        }
    }

    /// Runs one partition's share of a callback, with a seed of its own.
    fn run_callback<E, R>(
        &mut self,
        number: u64,
        context: &mut Context<'_, E>,
        callback: impl FnOnce(&mut S, &mut Context<'_, E>) -> R,
    ) -> R {
        let call = context.for_partition(number);
        self.with_partition_mut(number, &mut context.with_call(call), callback)
    }

    /// Runs `call` with mutable access to one partition and its timers.
    #[inline]
    fn with_partition_mut<E, R>(
        &mut self,
        number: u64,
        context: &mut Context<'_, E>,
        call: impl FnOnce(&mut S, &mut Context<'_, E>) -> R,
    ) -> R {
        let (state, timers) = self.parts.partition_mut(number).split_mut();
        with_timers(number, timers, context, |context| call(state, context))
    }

    /// Runs `call` with mutable access to the partitions in `set`, and to the timers of the first
    /// one.
    fn with_partitions_mut<E, R>(
        &mut self,
        set: PartitionSet,
        context: &mut Context<'_, E>,
        call: impl FnOnce(&mut Parts<S>, &mut Context<'_, E>) -> R,
    ) -> R {
        let first = set.first();
        *context.spans_partitions() = true;
        let mut timers = std::mem::take(&mut self.parts.partition_mut(first).timers);
        let result = with_timers(first, &mut timers, context, |context| {
            call(self.parts.declare(set), context)
        });

        self.parts.partition_mut(first).timers = timers;
        result
    }

    /// Calls `prefetch` for the partition's next timers, on each partition that they need.
    ///
    /// A due wake-up doesn't say how many of these timers are due, so each partition gets an equal
    /// share of a fixed number. The others are still the next to fire.
    fn prefetch_next_timers(&self, number: u64, prefetch: fn(&S, u64)) {
        const TIMERS_AHEAD: usize = 2 * PARTITIONS_MAX;

        let owner = self.parts.partition(number);
        let timers = owner.timers.iter_with_partitions();
        for (_, id, partitions) in timers.take(TIMERS_AHEAD / Kind::COUNT) {
            if partitions == 0 {
                prefetch(&owner.state, id);
            }
            for number in PartitionSet(partitions).iter() {
                prefetch(&self.parts.partition(number).state, id);
            }
        }
    }

    /// Fires the partition's next timer.
    ///
    /// Calls `across` if the timer was set with `Parts::set_timer`, and `in_one` otherwise.
    fn fire_next_timer<E>(
        &mut self,
        number: u64,
        context: &mut Context<'_, E>,
        in_one: fn(&mut S, u64, &mut Context<'_, E>),
        across: fn(&mut Parts<S>, u64, &mut Context<'_, E>),
    ) {
        let Some((id, set)) = self.pop_timer(number, context.timers_mut()) else {
            return;
        };
        if let Some(trail) = context.trail() {
            trail.name_timer(id, number);
        }

        if set == PartitionSet::EMPTY {
            self.with_partition_mut(number, context, |state, context| in_one(state, id, context));
        } else {
            self.with_partitions_mut(set, context, |parts, context| across(parts, id, context));
        }
    }

    /// Pops the partition's earliest timer and updates its wake-up.
    ///
    /// Returns the earliest timer's id and declared partitions, which are empty for an ordinary
    /// timer.
    fn pop_timer(&mut self, number: u64, wakeups: &mut Timers) -> Option<(u64, PartitionSet)> {
        let timers = &mut self.parts.partition_mut(number).timers;
        let (_, id, partitions) = timers.iter_with_partitions().next()?;
        let timer = timers.save(id);
        timers.cancel(id);
        wakeups.set_wakeup(number, timers.next());
        Some((timer.id_for_service(), PartitionSet(partitions)))
    }

    fn collect_metrics(&self, collect: fn(&S, &mut Metrics), metrics: &mut Metrics) {
        for (number, state) in self.iter().enumerate() {
            collect(state, &mut metrics.with_label("partition", number));
        }
    }

    fn combined_hash(&self, state_hash: fn(&S) -> Option<u64>) -> Option<u64> {
        let mut hash = 0;
        for partition in self.parts.all_partitions() {
            let state = state_hash(&partition.state)?;
            hash = mix(&[hash, state, partition.timers.timer_hash()]);
        }
        Some(hash)
    }
}

/// Runs `call` with a partition's `timers` swapped into the context, then updates its wake-up.
#[inline]
fn with_timers<E, R>(
    number: u64,
    timers: &mut Timers,
    context: &mut Context<'_, E>,
    call: impl FnOnce(&mut Context<'_, E>) -> R,
) -> R {
    std::mem::swap(timers, context.timers_mut());
    let result = call(context);
    std::mem::swap(timers, context.timers_mut());

    if timers.next() != context.timers_mut().get(number) {
        context.timers_mut().set_wakeup(number, timers.next());
    }
    result
}

#[derive(Debug, thiserror::Error)]
enum PartitionRestoreError {
    #[error(
        "the snapshot has {found} partitions, but this build has {expected}; their number cannot \
         change"
    )]
    CountChanged { found: usize, expected: usize },
    #[error("a timer of partition {number} declares invalid partitions ({partitions:#x})")]
    InvalidTimer { number: u64, partitions: u64 },
    #[error(transparent)]
    TooManyTimers(#[from] TooManyTimers),
    #[error("the snapshot is truncated: {0}")]
    Truncated(io::Error),
    #[error("more bytes follow the end of a partition")]
    TrailingBytes,
}

/// Adds a snapshot's timer to partition `number` of `count`. A `partitions` mask of 0 means an
/// ordinary timer.
fn restore_timer(
    timers: &mut Timers,
    number: u64,
    count: usize,
    (at, id, partitions): (Instant, u64, u64),
) -> Result<(), PartitionRestoreError> {
    let all = Needs::ALL.for_callback(count);
    let has_unknown_partitions = partitions & !all.0 != 0;
    let has_other_owner = partitions != 0 && PartitionSet(partitions).first() != number;
    if has_other_owner || has_unknown_partitions {
        return Err(PartitionRestoreError::InvalidTimer { number, partitions });
    }
    Ok(timers.load((at, id, partitions))?)
}

fn check_partition_count(found: usize, expected: usize) -> Result<(), PartitionRestoreError> {
    if found == expected {
        return Ok(());
    }
    Err(PartitionRestoreError::CountChanged { found, expected })
}

fn panic_unimplemented(method: &str) -> ! {
    panic!("the call needs several partitions, so the service must implement `{method}`")
}
