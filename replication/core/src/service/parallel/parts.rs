//! The partitions that one call receives: [`Parts`].

use std::ops::{Index, IndexMut};
use std::sync::Arc;

use r2p2::Instant;
use serde::{Serialize, Serializer};

use super::PartitionSet;
use crate::service::{Context, Timers, TooManyTimers};

/// Gives a request or a timer access to the partitions (independent parts of the service's state)
/// that it has declared it needs. `parts[n]` is the partition with the number `n` modulo the
/// service's partition count.
///
/// # Panics
/// Indexing panics for a partition that was not declared. It does so on every replica, with any
/// number of threads.
#[derive(Debug)]
pub struct Parts<S> {
    /// Number of partitions of the whole service.
    count: usize,
    /// The set that says which partitions of the service's state the field `partitions` holds.
    held: PartitionSet,
    declared: PartitionSet,
    /// The partitions (shards) of the service's state, ordered by partition number. An element is
    /// `None` while a write has borrowed that partition.
    partitions: Vec<Option<Partition<S>>>,
}

#[derive(Debug)]
pub(super) struct Partition<S> {
    pub(super) state: Arc<S>,
    pub(super) timers: Timers,
}

impl<S> Partition<S> {
    pub(super) fn exclusive(&mut self) -> (&mut S, &mut Timers) {
        (
            Arc::get_mut(&mut self.state)
                .expect("a write waits for the reads that share its partition"),
            &mut self.timers,
        )
    }
}

impl<S> Parts<S> {
    /// Iterates over the partitions (shards of the service's state) that the current request or
    /// timer has declared it needs, in the order of their numbers.
    pub fn iter(&self) -> impl Iterator<Item = &S> {
        self.declared.iter().map(|number| &self[number])
    }

    /// Iterates over the partitions of the service's state that the current call has declared it
    /// will access, ordered by number.
    pub fn iter_mut(&mut self) -> impl Iterator<Item = &mut S> {
        let declared = self.declared;
        let places = self
            .held
            .iter()
            .zip(&mut self.partitions)
            .filter(move |(number, _)| declared.0 >> number & 1 == 1);
        places.map(|(_, place)| place.as_mut().expect(PRESENT).exclusive().0)
    }

    /// Consumes the partitions, and yields the state and the timers of each. No request may have
    /// borrowed a partition.
    pub(super) fn into_states(self) -> impl Iterator<Item = (S, Timers)> {
        let partitions = self
            .partitions
            .into_iter()
            .map(|place| place.expect(PRESENT));
        partitions.map(|of| {
            (
                Arc::into_inner(of.state).expect("no read shares the partition"),
                of.timers,
            )
        })
    }

    /// Sets the timer `id` to fire at `at`. It fires by calling the service's `timer_across`, with
    /// access to the same partitions of the state as the current call.
    ///
    /// In all other respects it is an ordinary [timer](Context::set_timer) of the lowest-numbered
    /// of these partitions. That partition can cancel it, or replace it by a timer of its own with
    /// the same id.
    ///
    /// # Errors
    /// [`TooManyTimers`] if that partition has no room for another timer.
    pub fn set_timer<E>(
        &mut self,
        context: &mut Context<'_, E>,
        id: u64,
        at: Instant,
    ) -> Result<(), TooManyTimers> {
        context.set_timer(id, at)?;
        context.timers_mut().widen(id, self.declared.0);
        Ok(())
    }

    pub(super) fn new(
        count: usize,
        held: PartitionSet,
        partitions: Vec<Option<Partition<S>>>,
    ) -> Self {
        Self {
            count,
            held,
            declared: held,
            partitions,
        }
    }

    pub(super) fn declare(&mut self, set: PartitionSet) -> &mut Self {
        self.declared = set;
        self
    }

    /// Returns the state partitions in `set` for use by a read request, each duplicated by the
    /// function `copy`. `None` if `copy` returns `None` for any of them.
    pub(super) fn copy(
        &self,
        set: PartitionSet,
        copy: impl Fn(&Arc<S>) -> Option<Arc<S>>,
    ) -> Option<Self> {
        let of = |number| {
            Some(Some(Partition {
                state: copy(&self.partition(number).state)?,
                timers: Timers::default(),
            }))
        };
        Some(Self::new(
            self.count,
            set,
            set.iter().map(of).collect::<Option<_>>()?,
        ))
    }

    pub(super) fn share(&self, set: PartitionSet) -> Self {
        self.copy(set, |state| Some(Arc::clone(state)))
            .expect("sharing cannot fail")
    }

    pub(super) fn split_off(&mut self, set: PartitionSet) -> Self {
        Self::new(
            self.count,
            set,
            set.iter().map(|number| self.place(number).take()).collect(),
        )
    }

    pub(super) fn join(&mut self, other: Self) {
        for (number, partition) in other.held.iter().zip(other.partitions) {
            *self.place(number) = partition;
        }
    }

    pub(super) fn present(&self) -> impl ExactSizeIterator<Item = &Partition<S>> {
        self.partitions
            .iter()
            .map(|place| place.as_ref().expect(PRESENT))
    }

    /// The state of a partition; `None` while a write has borrowed it.
    pub(super) fn state(&self, number: u64) -> Option<&S> {
        self.partitions[self.position(number)]
            .as_ref()
            .map(|partition| &*partition.state)
    }

    pub(super) fn partition(&self, number: u64) -> &Partition<S> {
        self.partitions[self.position(number)]
            .as_ref()
            .expect(PRESENT)
    }

    pub(super) fn partition_mut(&mut self, number: u64) -> &mut Partition<S> {
        self.place(number).as_mut().expect(PRESENT)
    }

    fn place(&mut self, number: u64) -> &mut Option<Partition<S>> {
        let position = self.position(number);
        &mut self.partitions[position]
    }

    fn position(&self, number: u64) -> usize {
        let is_whole = self.partitions.len() == self.count;
        if is_whole {
            number as usize
        } else {
            (self.held.0 & ((1 << number) - 1)).count_ones() as usize
        }
    }

    #[track_caller]
    fn checked(&self, number: u64) -> u64 {
        let number = number % self.count as u64;
        assert!(
            self.declared.0 >> number & 1 == 1,
            "the call uses partition {number}; declare it in `needs`"
        );
        number
    }
}

/// Serializes, as a list, the partitions of the service's state that the current request may
/// access. This allows them to be the state of a [transaction](Context::transaction).
impl<S: Serialize> Serialize for Parts<S> {
    fn serialize<To: Serializer>(&self, serializer: To) -> Result<To::Ok, To::Error> {
        self.iter().collect::<Vec<_>>().serialize(serializer)
    }
}

const PRESENT: &str = "a call waits for the write that has its partition";

impl<S> Index<u64> for Parts<S> {
    type Output = S;

    fn index(&self, number: u64) -> &S {
        &self.partition(self.checked(number)).state
    }
}

impl<S> IndexMut<u64> for Parts<S> {
    fn index_mut(&mut self, number: u64) -> &mut S {
        self.partition_mut(self.checked(number)).exclusive().0
    }
}
