//! Virtual time: the scheduled events of the world, and the clock and the alarm of each process.

pub(super) mod clock;
pub(super) mod event_queue;
pub(super) mod timer;
