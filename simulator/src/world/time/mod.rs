//! Virtual time: the event queue, and each process's clock and timer.

pub(super) mod clock;
pub(super) mod event_queue;
pub(super) mod timer;
