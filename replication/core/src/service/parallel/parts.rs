use std::ops::{Index, IndexMut};
use std::sync::Arc;

use r2p2::Instant;
use serde::{Serialize, Serializer};

use super::PartitionSet;
use crate::service::{Context, Timers, TooManyTimers};

/// The partitions that a request or timer has declared.
///
/// `parts[n]` is partition `n`, modulo the partition count.
///
/// # Panics
/// Indexing an undeclared partition panics. It does so on every replica, regardless of the number
/// of threads.
#[derive(Debug)]
pub struct Parts<S> {
    count: usize,
    /// The partitions that have a slot in `partitions`. A loan holds only some of the service's.
    held: PartitionSet,
    declared: PartitionSet,
    /// In partition order. A slot is `None` while it is lent to a write.
    partitions: Vec<Option<Partition<S>>>,
}

#[derive(Debug)]
pub(super) struct Partition<S> {
    pub(super) state: Arc<S>,
    pub(super) timers: Timers,
}

impl<S> Partition<S> {
    pub(super) fn split_mut(&mut self) -> (&mut S, &mut Timers) {
        let state = Arc::get_mut(&mut self.state)
            .expect("a write waits for the reads that share its partition");
        (state, &mut self.timers)
    }
}

impl<S> Parts<S> {
    /// Iterates over the declared partitions in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = &S> {
        self.declared.iter().map(|number| &self[number])
    }

    /// Iterates mutably over the declared partitions in ascending order.
    pub fn iter_mut(&mut self) -> impl Iterator<Item = &mut S> {
        let declared = self.declared;
        let slots = self
            .held
            .iter()
            .zip(&mut self.partitions)
            .filter(move |(number, _)| declared.contains(*number));
        slots.map(|(_, slot)| slot.as_mut().expect(NOT_ON_LOAN).split_mut().0)
    }

    pub(super) fn into_states(self) -> impl Iterator<Item = (S, Timers)> {
        self.partitions.into_iter().map(|slot| {
            let Partition { state, timers } = slot.expect(NOT_ON_LOAN);
            let state = Arc::into_inner(state).expect("no read shares the partition");
            (state, timers)
        })
    }

    /// Sets a timer that calls `timer_across` with the same partitions as the current call.
    ///
    /// Otherwise it is an ordinary [timer](Context::set_timer) of the lowest-numbered of these
    /// partitions, which can cancel it or replace it by reusing `id`.
    ///
    /// # Errors
    /// Returns [`TooManyTimers`] if that partition has reached its timer limit.
    pub fn set_timer<E>(
        &mut self,
        context: &mut Context<'_, E>,
        id: u64,
        at: Instant,
    ) -> Result<(), TooManyTimers> {
        context.set_timer(id, at)?;
        let timers = context.timers_mut();
        // The context postpones a deadline that has already passed.
        let at = timers.get(id).unwrap_or(at);
        timers.set_with_mask(id, at, self.declared.0)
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

    /// Copies the partitions in `set` for a read, without their timers.
    pub(super) fn copy(
        &self,
        set: PartitionSet,
        mut copy_state: impl FnMut(&Arc<S>) -> Option<Arc<S>>,
    ) -> Option<Self> {
        let copy_slot = |number| {
            let partition = Partition {
                state: copy_state(&self.partition(number).state)?,
                timers: Timers::default(),
            };
            Some(Some(partition))
        };
        let slots = set.iter().map(copy_slot).collect::<Option<_>>()?;
        Some(Self::new(self.count, set, slots))
    }

    pub(super) fn share(&self, set: PartitionSet) -> Self {
        self.copy(set, |state| Some(Arc::clone(state)))
            .expect("sharing cannot fail")
    }

    pub(super) fn split_off(&mut self, set: PartitionSet) -> Self {
        let slots = set
            .iter()
            .map(|number| self.slot_mut(number).take())
            .collect();
        Self::new(self.count, set, slots)
    }

    pub(super) fn join(&mut self, other: Self) {
        for (number, partition) in other.held.iter().zip(other.partitions) {
            *self.slot_mut(number) = partition;
        }
    }

    pub(super) fn all_partitions(&self) -> impl ExactSizeIterator<Item = &Partition<S>> {
        self.partitions
            .iter()
            .map(|slot| slot.as_ref().expect(NOT_ON_LOAN))
    }

    pub(super) fn state_if_available(&self, number: u64) -> Option<&S> {
        self.partitions[self.slot_index(number)]
            .as_ref()
            .map(|partition| &*partition.state)
    }

    pub(super) fn partition(&self, number: u64) -> &Partition<S> {
        self.partitions[self.slot_index(number)]
            .as_ref()
            .expect(NOT_ON_LOAN)
    }

    pub(super) fn partition_mut(&mut self, number: u64) -> &mut Partition<S> {
        self.slot_mut(number).as_mut().expect(NOT_ON_LOAN)
    }

    fn slot_mut(&mut self, number: u64) -> &mut Option<Partition<S>> {
        let position = self.slot_index(number);
        &mut self.partitions[position]
    }

    fn slot_index(&self, number: u64) -> usize {
        let holds_all = self.partitions.len() == self.count;
        if holds_all {
            return number as usize;
        }

        let held_below = self.held.0 & ((1 << number) - 1);
        held_below.count_ones() as usize
    }

    /// Returns `number` modulo the partition count.
    #[track_caller]
    fn check_declared(&self, number: u64) -> u64 {
        let number = number % self.count as u64;
        assert!(
            self.declared.contains(number),
            "the call uses partition {number}; declare it in `needs`"
        );
        number
    }
}

/// Serializes the declared partitions as a list, so that they can be the state of a
/// [transaction](Context::transaction).
impl<S: Serialize> Serialize for Parts<S> {
    fn serialize<To: Serializer>(&self, serializer: To) -> Result<To::Ok, To::Error> {
        self.iter().collect::<Vec<_>>().serialize(serializer)
    }
}

const NOT_ON_LOAN: &str = "a call waits for the write that borrowed its partition";

impl<S> Index<u64> for Parts<S> {
    type Output = S;

    fn index(&self, number: u64) -> &S {
        &self.partition(self.check_declared(number)).state
    }
}

impl<S> IndexMut<u64> for Parts<S> {
    fn index_mut(&mut self, number: u64) -> &mut S {
        self.partition_mut(self.check_declared(number))
            .split_mut()
            .0
    }
}
