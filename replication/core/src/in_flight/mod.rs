//! Bookkeeping for requests in flight through a node.

pub mod fetcher;
pub mod repliers;
pub mod sessionless_dedup;
pub mod unordered;
mod usual_delay;
