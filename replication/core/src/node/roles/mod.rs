//! The candidate, leader and follower roles.
//!
//! | Module | Responsibility |
//! |---|---|
//! | [`election`] | Leader failure detection and campaign scheduling |
//! | [`clocks`] | Wall-clock readings of the members, and clock jumps |
//! | [`leader`] | Ordering, replication and the aggregator (only while the node leads) |
//! | [`time`] | Log time, time of day, timers and session updates |
//! | [`follower`] | Pending Appends, acknowledgements, commit notices and ForwardIds |
//!
//! Each module depends only on those listed before it.

pub(super) mod clocks;
pub(super) mod election;
pub(super) mod follower;
pub(super) mod leader;
pub(super) mod time;
