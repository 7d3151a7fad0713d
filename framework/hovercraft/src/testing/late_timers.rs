use std::cell::{OnceCell, RefCell};

use super::replica::Replica;

const POISONED: &str = "the harness cannot be used after a timer has panicked";

/// A replica whose due timers fire only when the test looks for their effects.
///
/// A test inspects the state through a shared reference, so that has to be able to fire timers and
/// then lend out the replica. It does so by moving the replica from one cell to the other.
pub(super) struct LateTimers {
    unfired: RefCell<Option<Box<Replica>>>,
    fired: OnceCell<Box<Replica>>,
}

impl LateTimers {
    pub(super) fn new(replica: Replica) -> Self {
        Self {
            unfired: RefCell::new(Some(Box::new(replica))),
            fired: OnceCell::new(),
        }
    }

    /// Fires the due timers, and returns the replica.
    pub(super) fn after_timers(&self) -> &Replica {
        let replica = self.fired.get_or_init(|| {
            let mut replica = self.unfired.take().expect(POISONED);
            replica.fire_timers();
            replica
        });
        replica.as_ref()
    }

    /// Returns the replica without firing any timers.
    pub(super) fn get_mut(&mut self) -> &mut Replica {
        let unfired = self.unfired.get_mut();
        if let Some(replica) = self.fired.take() {
            *unfired = Some(replica);
        }
        unfired.as_deref_mut().expect(POISONED)
    }

    /// Reads from the replica without firing any timers.
    pub(super) fn peek<T>(&self, read: impl FnOnce(&Replica) -> T) -> T {
        let unfired = self.unfired.borrow();
        let replica = unfired.as_ref().or(self.fired.get()).expect(POISONED);
        read(replica)
    }
}

impl Drop for LateTimers {
    /// A timer that panics must fail the test even if the test never looks for its effects.
    fn drop(&mut self) {
        if !std::thread::panicking()
            && let Some(replica) = self.unfired.get_mut()
        {
            replica.fire_timers();
        }
    }
}
