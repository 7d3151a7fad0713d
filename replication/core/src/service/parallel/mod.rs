//! Services whose requests run on several threads: [`Parallel`]
//! (docs/internals/protocol/services.md#parallel-execution).
//!
//! A write on a worker owns its partitions, and a read shares them. So the compiler rules out data
//! races. One thread executes the same functions with the same partitions, and gets the same
//! results.
//!
//! Each partition keeps its own timers, which travel with it. The applier has one timer for each
//! partition: its id is the partition's number, and its time is that of the partition's next timer.
//!
//! A timer can only declare the partitions of the call that sets it. So a request that overtakes a
//! running write cannot conflict with the timers that this write is about to set.

mod bytewise;
mod lending;
mod needs;
mod parts;
#[cfg(test)]
mod tests;
mod valuewise;

use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;

use r2p2::Instant;

use super::{ClientId, Context, Metrics, PartitionScope, SessionEnd, Timers, Valuewise};
use crate::mixing::mix;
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

/// A service that consists of partitions of the type `S`. Its long requests run on worker threads.
///
/// `Parallel<S>` is a [`Service`](super::Service) if `S` is a [`ParallelService`].
/// `Parallel<S, Bytewise>` is a [`StateMachine`](super::StateMachine) if `S` is a
/// [`ParallelMachine`].
pub struct Parallel<S, Kind = Valuewise> {
    parts: Parts<S>,
    /// For each partition of the service, the time of its next timer that needs several partitions.
    /// The scheduler needs this time even while a write has borrowed the partition with its timers.
    across: Timers,
    /// Restricts the requests that worker threads may execute. It is set while the cluster still
    /// runs an older version of the service, which does not know all requests.
    filter: Option<Filter>,
    kind: PhantomData<fn(Kind)>,
}

impl<S: fmt::Debug, Kind> fmt::Debug for Parallel<S, Kind> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Parallel")
            .field("parts", &self.parts)
            .field("across", &self.across)
            .finish_non_exhaustive()
    }
}

impl<S: Default, Kind: Layer<S>> Default for Parallel<S, Kind> {
    fn default() -> Self {
        Self::new(|_| S::default())
    }
}

impl<S, Kind: Layer<S>> Parallel<S, Kind> {
    /// Creates the initial state of each partition from its number.
    pub fn new(mut partition: impl FnMut(u64) -> S) -> Self {
        Self::whole(
            (0..Kind::COUNT as u64).map(|number| (partition(number), Timers::share(Kind::COUNT))),
        )
    }

    /// Iterates over all partitions, for tests and invariants.
    pub fn iter(&self) -> impl Iterator<Item = &S> {
        self.parts.present().map(|partition| &*partition.state)
    }

    /// Applies `convert` to each partition and its number. Each partition keeps its timers.
    pub(super) fn map<T>(self, convert: impl Fn(S, u64) -> T) -> Parallel<T, Kind>
    where
        Kind: Layer<T>,
    {
        Parallel::whole(
            self.parts
                .into_states()
                .zip(0..)
                .map(|((state, timers), number)| (convert(state, number), timers)),
        )
    }

    fn whole(partitions: impl Iterator<Item = (S, Timers)>) -> Self {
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
        let all = Needs::ALL.of_callback(Kind::COUNT);
        let mut whole = Self::holding(Parts::new(Kind::COUNT, all, partitions.collect()));
        all.iter().for_each(|number| whole.follow_across(number));
        whole
    }

    fn holding(parts: Parts<S>) -> Self {
        Self {
            parts,
            across: Timers::default(),
            filter: None,
            kind: PhantomData,
        }
    }

    /// Executes a write by passing `input` to one of two functions. Calls `in_one` if `needs` was
    /// made with `Needs::one`, and otherwise `across`, even for a single partition of the service's
    /// state.
    #[inline]
    fn write<Input, E, R>(
        &mut self,
        (needs, input): (Needs, Input),
        context: &mut Context<'_, E>,
        in_one: impl FnOnce(&mut S, Input, &mut Context<'_, E>) -> R,
        across: impl FnOnce(&mut Parts<S>, Input, &mut Context<'_, E>) -> R,
    ) -> R {
        let set = needs.of_request(Kind::COUNT);
        let scope = PartitionScope::new(set, context.tokens_mut().for_write(set));
        let outer = context.replace_scope(scope);
        let result = if needs.is_one {
            self.change_one(set.first(), context, |state, context| {
                in_one(state, input, context)
            })
        } else {
            self.change_several(set, context, |parts, context| across(parts, input, context))
        };
        context.replace_scope(outer);
        result
    }

    /// Executes a read with `in_one` if `needs` was made with `Needs::one`, and otherwise with
    /// `across`.
    #[inline]
    fn read<Input, R>(
        &self,
        (needs, input): (Needs, Input),
        in_one: impl FnOnce(&S, Input) -> R,
        across: impl FnOnce(&Parts<S>, Input) -> R,
    ) -> R {
        let set = needs.of_request(Kind::COUNT);
        if needs.is_one {
            in_one(&self.parts.partition(set.first()).state, input)
        } else {
            across(&self.parts.share(set), input)
        }
    }

    /// Calls `each` for every partition of the service's state that `needs` names, except those
    /// that a write on a worker thread currently owns.
    fn for_present(&self, needs: Needs, each: impl Fn(&S)) {
        needs
            .of_request(Kind::COUNT)
            .iter()
            .filter_map(|number| self.parts.state(number))
            .for_each(each);
    }

    /// Calls `callback` on each partition of the service's state that wants to be notified about
    /// the session of `client`. `end` is `None` if the session has just begun, and otherwise says
    /// why it has ended.
    fn notify<E>(
        &mut self,
        (client, end): (ClientId, Option<SessionEnd>),
        context: &mut Context<'_, E>,
        callback: impl Fn(&mut S, &mut Context<'_, E>),
    ) {
        for number in Kind::session_needs(client, end)
            .of_callback(Kind::COUNT)
            .iter()
        {
            as_callback(PartitionSet(1 << number), context, |context| {
                self.change_one(number, context, &callback)
            });
        }
    }

    /// Runs `call` with exclusive access to the partition `number` of the service's state, and to
    /// that partition's timers.
    #[inline]
    fn change_one<E, R>(
        &mut self,
        number: u64,
        context: &mut Context<'_, E>,
        call: impl FnOnce(&mut S, &mut Context<'_, E>) -> R,
    ) -> R {
        let (state, timers) = self.parts.partition_mut(number).exclusive();
        let result = with_timers(number, timers, context, |context| call(state, context));
        // The call cannot set a timer for several partitions, but it may have cancelled one.
        if !self.across.is_empty() {
            self.follow_across(number);
        }
        result
    }

    /// Runs `call` with write access to the state partitions in `set`. Timers that the call sets or
    /// cancels belong to the first of these partitions.
    fn change_several<E, R>(
        &mut self,
        set: PartitionSet,
        context: &mut Context<'_, E>,
        call: impl FnOnce(&mut Parts<S>, &mut Context<'_, E>) -> R,
    ) -> R {
        let mut timers = std::mem::take(&mut self.parts.partition_mut(set.first()).timers);
        let result = with_timers(set.first(), &mut timers, context, |context| {
            call(self.parts.declare(set), context)
        });
        self.parts.partition_mut(set.first()).timers = timers;
        self.follow_across(set.first());
        result
    }

    /// Fires the next timer of the state partition `number`. Calls `across` if the timer was set
    /// with `Parts::set_timer`, and otherwise `in_one`.
    fn fire<E>(
        &mut self,
        number: u64,
        context: &mut Context<'_, E>,
        in_one: fn(&mut S, u64, &mut Context<'_, E>),
        across: fn(&mut Parts<S>, u64, &mut Context<'_, E>),
    ) {
        match self.take_timer(number, context.timers_mut()) {
            Some((id, PartitionSet(0))) => {
                as_callback(PartitionSet(1 << number), context, |context| {
                    self.change_one(number, context, |state, context| in_one(state, id, context));
                })
            }
            Some((id, set)) => as_callback(set, context, |context| {
                self.change_several(set, context, |parts, context| across(parts, id, context));
            }),
            None => {}
        }
    }

    /// Removes the earliest timer of the partition `number` of the service's state. Returns the
    /// timer's id and the partitions that its handler needs; the set is empty if it needs only its
    /// own partition. `of_applier` has one wake-up timer for each partition, and is updated
    /// accordingly.
    fn take_timer(&mut self, number: u64, of_applier: &mut Timers) -> Option<(u64, PartitionSet)> {
        let timers = &mut self.parts.partition_mut(number).timers;
        let (_, id, partitions) = timers.with_partitions().next()?;
        timers.cancel(id);
        of_applier.follow(number, timers.next());
        self.follow_across(number);
        Some((id, PartitionSet(partitions)))
    }

    /// Updates the recorded time of the next multi-partition timer that belongs to partition
    /// `number` of the service's state. Such a timer accesses several partitions when it fires.
    fn follow_across(&mut self, number: u64) {
        self.across
            .follow(number, self.parts.partition(number).timers.next_across());
    }

    fn collect_metrics(&self, of_state: fn(&S, &mut Metrics), metrics: &mut Metrics) {
        for (number, state) in self.iter().enumerate() {
            of_state(state, &mut metrics.with_label("partition", number));
        }
    }

    fn hash(&self, of_state: fn(&S) -> Option<u64>) -> Option<u64> {
        let add = |hash, partition: &Partition<S>| {
            Some(mix(&[
                hash,
                of_state(&partition.state)?,
                partition.timers.hash(),
            ]))
        };
        self.parts.present().try_fold(0, add)
    }
}

/// Runs `call` with the token and the seed of the next callback on the partitions in `set`.
fn as_callback<E>(
    set: PartitionSet,
    context: &mut Context<'_, E>,
    call: impl FnOnce(&mut Context<'_, E>),
) {
    let scope = PartitionScope::new(set, context.tokens_mut().for_callback(set));
    let outer = context.replace_scope(scope);
    call(context);
    context.replace_scope(outer);
}

/// Runs `call` with a context that holds `timers`, the timers of the service's partition `number`.
/// Then sets the outer context's timer with the id `number` to the time of that partition's next
/// timer.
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
        context.timers_mut().follow(number, timers.next());
    }
    result
}

/// Adds a timer from a snapshot to `timers`. The service's state is split into `count` partitions,
/// and `timers` belongs to partition `number`. `partitions` is a bit mask of the partitions that
/// the timer accesses; an invalid mask is an error.
fn restore_timer(
    timers: &mut Timers,
    (number, count): (u64, usize),
    (at, id, partitions): (Instant, u64, u64),
) -> Result<(), String> {
    timers.set(id, at).map_err(|error| error.to_string())?;
    if partitions == 0 {
        return Ok(());
    }
    if PartitionSet(partitions).first() != number
        || partitions & !Needs::ALL.of_callback(count).0 != 0
    {
        return Err(format!(
            "a timer of partition {number} declares invalid partitions ({partitions:#x})"
        ));
    }
    timers.widen(id, partitions);
    Ok(())
}

fn check_count(found: usize, expected: usize) -> Result<(), String> {
    if found == expected {
        return Ok(());
    }
    Err(format!(
        "the snapshot has {found} partitions, and this program has {expected}; their number \
         cannot change"
    ))
}

fn missing(method: &str) -> ! {
    panic!("the call needs several partitions, so the service must implement `{method}`")
}
