//! A ring that returns used buffers to the thread that allocates them.

use std::sync::Arc;

use super::sync::Mutex;

/// Creates a ring with `slots` slots, which must not be 0.
///
/// Recycling buffers is only an optimization, so one is refused if the ring is full or its slot is
/// locked. Neither side ever blocks.
#[must_use]
pub fn return_ring<T: Send>(slots: usize) -> (ReturnSender<T>, ReturnReceiver<T>) {
    assert!(slots > 0, "a ring needs at least one slot");
    let slots: Arc<[Mutex<Option<T>>]> = (0..slots)
        .map(|_| Mutex::new(None))
        .collect::<Vec<_>>()
        .into();

    let returner = ReturnSender {
        slots: Arc::clone(&slots),
        next: 0,
    };
    let returns = ReturnReceiver { slots, next: 0 };
    (returner, returns)
}

/// The sending end of a [`return_ring`].
#[derive(Debug)]
pub struct ReturnSender<T> {
    slots: Arc<[Mutex<Option<T>>]>,
    next: usize,
}

/// The receiving end of a [`return_ring`].
#[derive(Debug)]
pub struct ReturnReceiver<T> {
    slots: Arc<[Mutex<Option<T>>]>,
    next: usize,
}

impl<T: Send> ReturnSender<T> {
    /// Returns a buffer to the other side, or hands it back if the ring is full.
    pub fn give(&mut self, buffer: T) -> Result<(), T> {
        // A locked slot is being emptied and a poisoned one is never reused, so both count as full.
        let Ok(mut slot) = self.slots[self.next].try_lock() else {
            return Err(buffer);
        };
        if slot.is_some() {
            return Err(buffer);
        }

        *slot = Some(buffer);
        drop(slot);
        self.next = (self.next + 1) % self.slots.len();
        Ok(())
    }
}

impl<T: Send> ReturnReceiver<T> {
    /// Takes the oldest returned buffer, if any.
    pub fn take(&mut self) -> Option<T> {
        // A locked slot is being filled, so it counts as empty.
        let buffer = self.slots[self.next].try_lock().ok()?.take()?;
        self.next = (self.next + 1) % self.slots.len();
        Some(buffer)
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    #[test]
    fn buffers_return_in_order_until_the_ring_is_full() {
        let (mut returner, mut returns) = return_ring(2);
        assert_eq!(returns.take(), None);
        for round in 0..5 {
            assert_eq!(returner.give(round), Ok(()));
            assert_eq!(returner.give(round + 10), Ok(()));
            assert_eq!(returner.give(round + 20), Err(round + 20), "full");
            assert_eq!(returns.take(), Some(round));
            assert_eq!(returner.give(round + 30), Ok(()));
            assert_eq!(returns.take(), Some(round + 10));
            assert_eq!(returns.take(), Some(round + 30));
            assert_eq!(returns.take(), None);
        }
    }

    #[test]
    fn remaining_buffers_are_dropped_with_the_ring() {
        let buffer = Arc::new(());
        let (mut returner, returns) = return_ring(4);
        returner.give(Arc::clone(&buffer)).unwrap();
        drop(returns);
        returner.give(Arc::clone(&buffer)).unwrap();
        drop(returner);
        assert_eq!(Arc::strong_count(&buffer), 1);
    }

    #[test]
    #[should_panic(expected = "needs at least one slot")]
    fn a_ring_without_slots_is_rejected() {
        let _ = return_ring::<Vec<u8>>(0);
    }
}

#[cfg(all(test, loom))]
mod loom_tests {
    use loom::thread;

    use super::*;

    /// Every buffer that the ring accepts must arrive exactly once and in order.
    fn check_every_buffer_returns_once(slots: usize, buffers: u32) {
        let (mut returner, mut returns) = return_ring(slots);
        let giver = thread::spawn(move || {
            let refused: Vec<Box<u32>> = (0..buffers)
                .filter_map(|n| returner.give(Box::new(n)).err())
                .collect();
            (returner, refused)
        });
        let mut taken: Vec<u32> = Vec::new();
        for _ in 0..buffers {
            taken.extend(returns.take().map(|buffer| *buffer));
        }
        let (_returner, refused) = giver.join().unwrap();
        while let Some(buffer) = returns.take() {
            taken.push(*buffer);
        }
        assert!(taken.is_sorted(), "{taken:?}");
        let mut all: Vec<u32> = taken
            .into_iter()
            .chain(refused.into_iter().map(|buffer| *buffer))
            .collect();
        all.sort_unstable();
        assert_eq!(all, (0..buffers).collect::<Vec<_>>());
    }

    #[test]
    fn one_slot() {
        loom::model(|| check_every_buffer_returns_once(1, 2));
    }

    #[test]
    fn positions_wrap_around() {
        loom::model(|| check_every_buffer_returns_once(2, 3));
    }
}
