//! A run's events, first violation and statistics.

pub(super) mod failovers;
pub(super) mod observer;
pub(super) mod tally;
