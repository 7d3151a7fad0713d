pub(super) mod clock;
pub(super) mod event_queue;
pub(super) mod timer;
