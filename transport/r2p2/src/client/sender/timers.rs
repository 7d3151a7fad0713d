use crate::Instant;
use crate::client::ids::RequestId;

/// At most one timer per request. Nearly every timer is cancelled by a reply, so the heap tracks
/// positions to avoid searching.
#[derive(Debug)]
pub(super) struct Timers {
    heap: Vec<Timer>,
    /// Indexed by [`RequestId::slot`].
    positions: Vec<Option<u32>>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Timer {
    pub(super) at: Instant,
    pub(super) id: RequestId,
}

impl Timers {
    pub(super) const fn new() -> Self {
        Self {
            heap: Vec::new(),
            positions: Vec::new(),
        }
    }

    pub(super) const fn len(&self) -> usize {
        self.heap.len()
    }

    #[inline]
    pub(super) fn first(&self) -> Option<Timer> {
        self.heap.first().copied()
    }

    /// Looks up by slot, so the timer may be another request's.
    pub(super) fn get(&self, id: RequestId) -> Option<Timer> {
        let position = self.positions.get(id.slot()).copied().flatten()?;
        Some(self.heap[position as usize])
    }

    #[inline]
    pub(super) fn set(&mut self, id: RequestId, at: Instant) {
        if self.positions.len() <= id.slot() {
            self.positions.resize(id.slot() + 1, None);
        }

        let timer = Timer { at, id };
        let position = match self.positions[id.slot()] {
            Some(position) => position as usize,
            None => {
                self.heap.push(timer);
                self.heap.len() - 1
            }
        };
        self.sift(position, timer);
    }

    #[inline]
    pub(super) fn cancel(&mut self, id: RequestId) {
        let Some(position) = self.positions.get_mut(id.slot()).and_then(Option::take) else {
            return;
        };
        if let Some(last) = self.heap.pop()
            && (position as usize) < self.heap.len()
        {
            self.sift(position as usize, last);
        }
    }

    /// Stores `timer` at `position` and restores the heap order.
    #[inline]
    fn sift(&mut self, mut position: usize, timer: Timer) {
        while position > 0 && timer < self.heap[(position - 1) / 2] {
            let parent = (position - 1) / 2;
            self.place(position, self.heap[parent]);
            position = parent;
        }
        while let Some(child) = self.earlier_child(position)
            && self.heap[child] < timer
        {
            self.place(position, self.heap[child]);
            position = child;
        }
        self.place(position, timer);
    }

    #[inline]
    fn earlier_child(&self, position: usize) -> Option<usize> {
        let left = 2 * position + 1;
        match self.heap.get(left..)? {
            [] => None,
            [first, second, ..] if second < first => Some(left + 1),
            _ => Some(left),
        }
    }

    #[inline]
    fn place(&mut self, position: usize, timer: Timer) {
        self.heap[position] = timer;
        self.positions[timer.id.slot()] = Some(position as u32);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn timers_fire_in_the_order_of_time_and_id(
            steps in prop::collection::vec(
                (0..40_u32, prop::option::weighted(0.7, 0..30_u64)),
                0..300,
            ),
        ) {
            let mut timers = Timers::new();
            let mut model = BTreeMap::new();
            for (slot, nanos) in steps {
                let id = RequestId::new(u64::from(100 - slot), slot);
                if let Some(at) = nanos.map(Instant::from_nanos) {
                    timers.set(id, at);
                    model.insert(id, Timer { at, id });
                } else {
                    timers.cancel(id);
                    model.remove(&id);
                }
                prop_assert_eq!(timers.get(id), model.get(&id).copied());
                prop_assert_eq!(timers.first(), model.values().copied().min());
            }

            let mut expected: Vec<_> = model.into_values().collect();
            expected.sort_unstable();
            for timer in expected {
                prop_assert_eq!(timers.first(), Some(timer));
                timers.cancel(timer.id);
            }
            prop_assert_eq!(timers.len(), 0);
        }
    }
}
