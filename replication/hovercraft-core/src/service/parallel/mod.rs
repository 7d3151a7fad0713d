//! Services whose requests run on several threads: [`Parallel`] (protocol.md §5.12).
//!
//! A write on a worker owns its partitions, and a read shares them. So the compiler rules out data
//! races. One thread executes the same functions with the same partitions, and gets the same results.
//!
//! Each partition keeps its own timers, which travel with it. The applier has one timer for each
//! partition: its id is the partition's number, and its time is that of the partition's next timer.

mod bytewise;
mod lending;
mod needs;
mod parts;
mod valuewise;

use std::marker::PhantomData;
use std::sync::Arc;

use super::{Context, Timers, Valuewise};
use crate::session::mix;
pub use bytewise::ParallelMachine;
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
/// `Parallel<S, Bytewise>` is a [`StateMachine`](super::StateMachine) if `S` is a [`ParallelMachine`].
#[derive(Debug)]
pub struct Parallel<S, Kind = Valuewise> {
    parts: Parts<S>,
    kind: PhantomData<fn(Kind)>,
}

impl<S: Default, Kind: Layer<S>> Default for Parallel<S, Kind> {
    fn default() -> Self {
        Self::new(|_| S::default())
    }
}

impl<S, Kind: Layer<S>> Parallel<S, Kind> {
    /// Creates the initial state of each partition from its number.
    pub fn new(mut partition: impl FnMut(u64) -> S) -> Self {
        Self::whole((0..Kind::COUNT as u64).map(|number| (partition(number), Timers::share(Kind::COUNT))))
    }

    /// All partitions, for tests and invariants.
    pub fn iter(&self) -> impl Iterator<Item = &S> {
        self.parts.present().map(|partition| &*partition.state)
    }

    fn whole(partitions: impl Iterator<Item = (S, Timers)>) -> Self {
        const {
            let is_valid = Kind::COUNT.is_power_of_two() && Kind::COUNT <= PARTITIONS_MAX;
            assert!(is_valid, "PARTITIONS must be 1, 2, 4, 8, 16, 32 or 64");
        }
        let partitions = partitions.map(|(state, timers)| Some(Partition { state: Arc::new(state), timers }));
        Self::holding(Needs::ALL.of_callback(Kind::COUNT), partitions.collect())
    }

    fn holding(held: PartitionSet, partitions: Vec<Option<Partition<S>>>) -> Self {
        Self { parts: Parts::new(Kind::COUNT, held, partitions), kind: PhantomData }
    }

    /// Makes a call that may change one partition and its timers.
    #[inline]
    fn change_one<E, R>(
        &mut self,
        number: u64,
        context: &mut Context<'_, E>,
        call: impl FnOnce(&mut S, &mut Context<'_, E>) -> R,
    ) -> R {
        let (state, timers) = self.parts.partition_mut(number).exclusive();
        with_timers(number, timers, context, |context| call(state, context))
    }

    /// Makes a call that may change several partitions, and the timers of the first one.
    fn change_several<E, R>(
        &mut self,
        set: PartitionSet,
        context: &mut Context<'_, E>,
        call: impl FnOnce(&mut Parts<S>, &mut Context<'_, E>) -> R,
    ) -> R {
        let mut timers = std::mem::take(&mut self.parts.partition_mut(set.first()).timers);
        let result = with_timers(set.first(), &mut timers, context, |context| call(self.parts.declare(set), context));
        self.parts.partition_mut(set.first()).timers = timers;
        result
    }

    /// Removes the next timer of a partition, and returns its id.
    fn take_timer(&mut self, number: u64, of_applier: &mut Timers) -> Option<u64> {
        let timers = &mut self.parts.partition_mut(number).timers;
        let id = timers.take_due(timers.next()?);
        of_applier.follow(number, timers.next());
        id
    }

    fn hash(&self, of_state: fn(&S) -> Option<u64>) -> Option<u64> {
        let add =
            |hash, partition: &Partition<S>| Some(mix(&[hash, of_state(&partition.state)?, partition.timers.hash()]));
        self.parts.present().try_fold(0, add)
    }
}

/// Makes a call whose context has the timers of a partition, and updates the applier's timer for it.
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

fn check_count(found: usize, expected: usize) -> Result<(), String> {
    if found == expected {
        return Ok(());
    }
    Err(format!("the snapshot has {found} partitions, and this program has {expected}; their number cannot change"))
}

fn missing(method: &str) -> ! {
    panic!("the request needs several partitions, so the service must implement `{method}`")
}
