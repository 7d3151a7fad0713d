//! Detection of a failed leader, and the election of the next one.

mod elections;
mod failover;
mod failure_detection;
mod pauses;
