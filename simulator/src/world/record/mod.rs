pub(super) mod failovers;
pub(super) mod observer;
pub(super) mod tally;
