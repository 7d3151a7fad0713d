//! A time-ordered queue of future events.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use r2p2::Instant;

/// Events ordered by time, and by insertion order among equal times.
#[derive(Clone, Debug)]
pub struct Schedule<E> {
    /// Holds slot numbers rather than events, because a heap moves its elements a lot.
    heap: BinaryHeap<Reverse<HeapEntry>>,
    events: Vec<Option<E>>,
    free_slots: Vec<u32>,
    last_sequence: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct HeapEntry {
    at: Instant,
    sequence: u64,
    slot: u32,
}

impl<E> Default for Schedule<E> {
    fn default() -> Self {
        Self {
            heap: BinaryHeap::new(),
            events: Vec::new(),
            free_slots: Vec::new(),
            last_sequence: 0,
        }
    }
}

impl<E> Schedule<E> {
    /// Adds an event, unless it's scheduled for [`Instant::FAR_FUTURE`].
    pub fn push(&mut self, at: Instant, event: E) {
        if at == Instant::FAR_FUTURE {
            return;
        }

        let slot = self.free_slots.pop().unwrap_or_else(|| {
            self.events.push(None);
            u32::try_from(self.events.len() - 1).expect("fewer than 2^32 events are pending")
        });
        self.events[slot as usize] = Some(event);

        self.last_sequence += 1;
        self.heap.push(Reverse(HeapEntry {
            at,
            sequence: self.last_sequence,
            slot,
        }));
    }

    /// When the next event is due.
    pub fn next_at(&self) -> Option<Instant> {
        self.heap.peek().map(|Reverse(due)| due.at)
    }

    /// Pops the next event if it's due by `end`.
    pub fn pop_until(&mut self, end: Instant) -> Option<(Instant, E)> {
        if self.next_at()? > end {
            return None;
        }
        let Reverse(HeapEntry { at, slot, .. }) = self.heap.pop()?;
        self.free_slots.push(slot);
        self.events[slot as usize].take().map(|event| (at, event))
    }

    /// The pending events, in no particular order.
    pub fn iter(&self) -> impl Iterator<Item = (Instant, &E)> {
        self.heap
            .iter()
            .filter_map(|Reverse(due)| Some((due.at, self.events[due.slot as usize].as_ref()?)))
    }

    /// Reschedules the selected events to no later than `latest`.
    pub fn bring_forward(&mut self, latest: Instant, is_selected: impl Fn(&E) -> bool) {
        let mut pending = std::mem::take(&mut self.heap).into_vec();
        for Reverse(due) in &mut pending {
            let event = self.events[due.slot as usize].as_ref();
            if event.is_some_and(&is_selected) {
                due.at = due.at.min(latest);
            }
        }
        self.heap = pending.into();
    }

    /// Number of pending events.
    pub fn len(&self) -> usize {
        self.heap.len()
    }

    /// Whether no event is pending.
    pub fn is_empty(&self) -> bool {
        self.heap.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn at(nanos: u64) -> Instant {
        Instant::from_nanos(nanos)
    }

    #[test]
    fn events_come_in_order_of_time_and_then_of_addition() {
        let mut schedule = Schedule::default();
        for (nanos, event) in [(5, 'd'), (3, 'a'), (4, 'c'), (3, 'b'), (9, 'e')] {
            schedule.push(at(nanos), event);
        }
        assert_eq!((schedule.next_at(), schedule.len()), (Some(at(3)), 5));

        let mut popped = Vec::new();
        while let Some((_, event)) = schedule.pop_until(at(5)) {
            popped.push(event);
        }
        assert_eq!(popped, ['a', 'b', 'c', 'd']);
        assert_eq!((schedule.next_at(), schedule.len()), (Some(at(9)), 1));
    }

    #[test]
    fn an_event_in_the_far_future_is_not_kept() {
        let mut schedule = Schedule::default();
        schedule.push(Instant::FAR_FUTURE, ());
        assert!(schedule.is_empty());
    }

    #[test]
    fn slots_are_reused() {
        let mut schedule = Schedule::default();
        for round in 0..1000 {
            schedule.push(at(round), [round; 4]);
            schedule.push(at(round), [round; 4]);
            assert_eq!(schedule.pop_until(at(round)), Some((at(round), [round; 4])));
            assert_eq!(schedule.pop_until(at(round)), Some((at(round), [round; 4])));
        }
        assert_eq!(schedule.events.len(), 2);
    }

    proptest! {
        #[test]
        fn events_come_out_as_a_stable_sort_orders_them(
            times in proptest::collection::vec(0u64..20, 0..60),
        ) {
            let mut schedule = Schedule::default();
            for (number, nanos) in times.iter().enumerate() {
                schedule.push(at(*nanos), number);
            }

            let mut expected: Vec<(Instant, usize)> =
                times.iter().enumerate().map(|(n, nanos)| (at(*nanos), n)).collect();
            expected.sort_unstable();
            let popped: Vec<(Instant, usize)> =
                std::iter::from_fn(|| schedule.pop_until(at(20))).collect();
            prop_assert_eq!(popped, expected);
        }
    }
}
