//! Detecting a failed leader and electing the next one.

mod elections;
mod failover;
mod failure_detection;
mod pauses;
