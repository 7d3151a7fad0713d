//! What a node does as a candidate, as the leader and as a follower.
//!
//! | Part | Owns |
//! |---|---|
//! | [`election`] | suspicion of the leader, and turns to campaign |
//! | [`clocks`] | readings of the members' wall clocks, and their jumps |
//! | [`leader`] | ordering, replication, the aggregator; exists only while the node leads |
//! | [`time`] | log time, the time of day, timers, session updates |
//! | [`follower`] | Appends that wait, acknowledgements, commit notices, ForwardIds |
//!
//! A part uses only those above it.

pub(super) mod clocks;
pub(super) mod election;
pub(super) mod follower;
pub(super) mod leader;
pub(super) mod time;
