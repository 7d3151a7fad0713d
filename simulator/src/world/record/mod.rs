//! What a run leaves behind: its events, its first violation, and its statistics.

pub(super) mod failovers;
pub(super) mod observer;
pub(super) mod tally;
