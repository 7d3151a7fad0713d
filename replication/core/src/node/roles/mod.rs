//! The candidate, leader and follower roles.
//!
//! Each module depends only on those before it in this order: [`election`], [`clocks`], [`leader`],
//! [`timer_pacer`], [`time`], [`follower`].

pub(super) mod clocks;
pub(super) mod election;
pub(super) mod follower;
pub(super) mod leader;
pub(super) mod time;
mod timer_pacer;
